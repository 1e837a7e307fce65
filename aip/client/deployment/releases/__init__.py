"""Signed code releases, stored in a repository of The Update Framework (TUF).

People sign a release, any web server can serve it, and platforms verify it.

    path in the repository      content
    metadata/N.root.json        the trusted keys. Platforms verify each version N in turn, so all versions are kept.
    metadata/N.targets.json     the release: hash and length of the code, signed by enough signers
    metadata/N.snapshot.json    the number of the current release, signed by a publisher
    metadata/timestamp.json     the number of the current snapshot, re-signed regularly by a publisher
    targets/SHA256.code.zip     the code
    draft/                      root.json and targets.json while they wait for signatures

The platform's owner installs the first list of trusted keys as `AIP_HOME/releases/root.json`. The platform verifies a release
before it changes any agent, and refuses the release in these cases:

    problem                                                                          error
    a release older than one already seen, or a mix of different releases            ReleaseOlder
    an expired release (so a server cannot hide newer releases for long)             ReleaseExpired
    a release with too few valid signatures                                          ReleaseUnsigned
    changed or truncated files                                                       ReleaseAltered
    files above the size limits                                                      ReleaseTooLarge

These checks hold unless an attacker steals enough keys to reach the signing threshold. With a stolen publisher key, an attacker
can hide new releases, but cannot mix parts of different releases.

Source: https://theupdateframework.github.io/specification/latest/. `repository.py` writes, `client.py` reads.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urlsplit

from ....base.system.extras import install_command
from ....errors import AIPError, Unavailable, UsageError
from ....storage import stores
from ....storage.settings import DEFAULT_LIMITS, Home

CODE = "code.zip"
# The archive can be larger than the bundle: it adds file names, and data that is already compressed grows slightly.
ARCHIVE_BYTES_MAX = DEFAULT_LIMITS.bundle_bytes_max * 5 // 4


class ReleaseRefused(AIPError):
    """The platform refuses a signed release: the base of the `release.*` errors."""

    code = "release"


class ReleaseOlder(ReleaseRefused):
    """The release is older than a release that this platform has already seen, or mixes parts of two releases."""

    code = "release.older"
    default_hint = (
        "the server has an old copy: publish again. To roll back to older code, make a new release of it"
    )


class ReleaseExpired(ReleaseRefused):
    """The release has expired. Its publisher did not renew it in time, or the server is withholding a newer release."""

    code = "release.expired"
    default_hint = "its publisher renews it: aip release publish FOLDER --key FILE"


class ReleaseUnsigned(ReleaseRefused):
    """The release has too few valid signatures."""

    code = "release.unsigned"
    default_hint = "do not use this code before you know why; `aip release root FOLDER` shows who has signed"


class ReleaseAltered(ReleaseRefused):
    """The release was changed or truncated after it was signed."""

    code = "release.altered"
    default_hint = "try again in a minute, in case it was being published; then ask its publisher"


class ReleaseTooLarge(ReleaseRefused):
    """The release is larger than its signed length, or larger than 40 MiB."""

    code = "release.too_large"
    default_hint = "no release is that large: ask its publisher what the server sends"


class ReleaseUnreachable(ReleaseRefused):
    """The release cannot be fetched.

    The server did not answer, redirected more than five times or to plain HTTP, or took more than ten minutes for a file.
    """

    code = "release.unreachable"
    retryable = True
    default_hint = "try again later; the agents keep their code"


def url_of(source: str) -> str:
    """Return the URL of a release repository, given as a URL or a folder. Raises `UsageError`."""
    if "://" not in source:
        if not Path(source).is_dir():
            raise UsageError(f"there is no folder {source}", hint="name a folder, or a URL such as https://…")
        return Path(source).resolve().as_uri()
    url = urlsplit(source)
    if url.scheme not in ("https", "http", "file") or (url.scheme != "file" and not url.hostname):
        raise UsageError(
            f"the URL lacks a host, or releases cannot be fetched over {url.scheme}://",
            hint="use https://, http:// or a folder",
        )
    if url.username or url.password or url.query or url.fragment:
        raise UsageError(
            "a URL of releases must not have a password or a query, which would appear in logs",
            hint="copy the files here by other means, and name their folder",
        )
    return source.rstrip("/")


def root_file(home: Home) -> Path:
    """Return the path of `root.json`, the platform's initial list of keys that are trusted for releases.

    If that file exists, `aip upgrade` accepts only signed releases.
    """
    return stores.RELEASES.at(home) / "root.json"


def require_tuf() -> None:
    """Raise `Unavailable` if the `tuf` library is not installed."""
    if find_spec("tuf") is None:
        raise Unavailable(
            "signed releases need the `tuf` library of The Update Framework, which is not installed",
            hint=install_command("releases"),
        )
