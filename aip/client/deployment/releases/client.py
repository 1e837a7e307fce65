"""Downloads a release from a web server or a folder, if enough keys have signed it.

`tuf.ngclient` does the verification, in the order that TUF requires; this module provides the transport and its limits.

`AIP_HOME/releases/known` stores what has been verified, so that an older release is refused and a cached release is not
downloaded again.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

import httpx2
from tuf.api import exceptions as tuf
from tuf.ngclient import FetcherInterface, Updater, UpdaterConfig

from ....base.system.private_file import unforwarded
from ....base.system.tls import trusting
from ....compute.bundle import unpack
from ....errors import Corrupt, NotFound
from ....storage.at_rest import held
from ....storage.settings import Home
from . import (
    ARCHIVE_BYTES_MAX,
    CODE,
    ReleaseAltered,
    ReleaseExpired,
    ReleaseOlder,
    ReleaseRefused,
    ReleaseTooLarge,
    ReleaseUnreachable,
    ReleaseUnsigned,
    root_file,
    url_of,
)

CONNECT_S = 10.0
READ_S = 30.0  # The timeout between two chunks of a file.
# The time limit per file: enough for the largest release at 600 kbit/s. A slow server must not block upgrades.
FILE_S = 600.0
# The maximum number of redirects per file. Release hosts usually redirect once or twice, to their storage servers.
REDIRECTS_MAX = 5
FILE_CHUNK_BYTES = 2**18
ROOT_BYTES_MAX = 512_000  # The same limit as in `UpdaterConfig`, whose defaults apply to all other metadata.

# Maps errors of `tuf` to refusals. The first matching entry wins.
_REFUSALS: tuple[tuple[type[Exception], type[ReleaseRefused]], ...] = (
    (tuf.UnsignedMetadataError, ReleaseUnsigned),
    (tuf.ExpiredMetadataError, ReleaseExpired),
    (tuf.BadVersionNumberError, ReleaseOlder),
    (tuf.DownloadLengthMismatchError, ReleaseTooLarge),
    (tuf.RepositoryError, ReleaseAltered),
    (tuf.DownloadError, ReleaseUnreachable),
    # An `OSError` means that the download could not be saved, for example because the disk is full.
    (OSError, ReleaseUnreachable),
)


@contextmanager
def release(home: Home, source: str) -> Iterator[Path]:
    """Yield a temporary folder with the code of the current release in `source`, a URL or a folder.

    Raises `ReleaseRefused`, or `NotFound` if the data directory has no trusted root.
    """
    url = url_of(source)
    try:
        with root_file(home).open("rb") as file:
            root = file.read(ROOT_BYTES_MAX + 1)
    except FileNotFoundError:
        raise NotFound(
            f"this platform does not know whose releases to trust: there is no {root_file(home)}",
            hint="copy metadata/1.root.json of the repository there, from somebody you trust",
        ) from None
    known = root_file(home).with_name("known")
    with updater(known, root, f"{url}/metadata", known, f"{url}/targets") as client:
        archive = download(client, CODE).read_bytes()
    with tempfile.TemporaryDirectory(prefix="aip-release-") as folder:
        unpack(archive, Path(folder))
        yield Path(folder)


@contextmanager
def updater(
    known: Path, root: bytes, metadata_url: str, targets: Path, targets_url: str = ""
) -> Iterator[Updater]:
    """Yield a TUF client for one repository, and convert its errors to `ReleaseRefused`.

    `known` is the folder for verified metadata, and `targets` the folder for verified files.
    """
    known.mkdir(mode=0o700, parents=True, exist_ok=True)
    limits = httpx2.Timeout(READ_S, connect=CONNECT_S)
    with (
        unforwarded(known, "fetch a release"),
        held(known),
        httpx2.Client(verify=trusting(), timeout=limits, follow_redirects=False) as http,
    ):
        try:
            client = Updater(
                *(str(known), metadata_url, str(targets), targets_url or None),
                Fetcher(http),
                UpdaterConfig(root_max_length=ROOT_BYTES_MAX),
                bootstrap=root,
            )
        except tuf.RepositoryError as error:
            raise Corrupt(
                f"this platform's initial trusted root is invalid: {error}",
                hint="copy root.json again, from somebody you trust",
            ) from error
        try:
            yield client
        except (tuf.RepositoryError, tuf.DownloadError, OSError) as error:
            refusal = next(ours for theirs, ours in _REFUSALS if isinstance(error, theirs))
            raise refusal(f"the release is refused: {error or 'a file is invalid'}") from error


def download(updater: Updater, name: str) -> Path:
    """Return the path of a verified file from the repository, downloading the file only if it has changed."""
    target = updater.get_targetinfo(name)
    if target is None:
        raise ReleaseAltered(
            f"this repository has no {name} in its release", hint="create a release with `aip release make`"
        )
    if target.length > ARCHIVE_BYTES_MAX:
        raise ReleaseTooLarge(f"{name} has {target.length} bytes, the limit is {ARCHIVE_BYTES_MAX}")
    return Path(updater.find_cached_target(target) or updater.download_target(target))


class Fetcher(FetcherInterface):
    """Reads files over HTTP or from a folder. `tuf` counts the bytes, and aborts a transfer at the file's size limit."""

    def __init__(self, http: httpx2.Client) -> None:
        self._http = http

    def _fetch(self, url: str) -> Iterator[bytes]:
        return _from_folder(url) if url.startswith("file:") else self._from_server(url)

    def _from_server(self, url: str) -> Iterator[bytes]:
        until = time.monotonic() + FILE_S
        try:
            with closing(self._followed(url)) as response:
                if response.status_code != 200:
                    raise tuf.DownloadHTTPError(
                        f"{url} was answered with {response.status_code}", response.status_code
                    )
                for chunk in response.iter_raw():
                    if time.monotonic() > until:
                        raise tuf.SlowRetrievalError(f"{url} took longer than {FILE_S:g} s")
                    yield chunk
        except httpx2.TimeoutException as error:
            raise tuf.SlowRetrievalError(f"{url} took too long: {type(error).__name__}") from error
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            raise tuf.DownloadError(f"{url}: {error}") from error

    def _followed(self, url: str) -> httpx2.Response:
        """Follow HTTPS redirects and return the response with its body unread.

        Any host is acceptable, since the files are signed.
        """
        place = httpx2.URL(url)
        for _ in range(REDIRECTS_MAX + 1):
            # Disable HTTP compression, because the size limits apply to the uncompressed file.
            request = self._http.build_request("GET", place, headers={"Accept-Encoding": "identity"})
            response = self._http.send(request, stream=True)
            if response.next_request is None:
                return response
            # Close without reading. The HTTP client's own redirect handling would read a body of any size.
            response.close()
            place = response.next_request.url
            if place.scheme != "https":
                # Drop the query, which may contain a token.
                target = str(place.copy_with(query=None, fragment=None))[:200]
                raise tuf.DownloadError(
                    f"{url} redirects to {target}, which is not https: if you trust it, use the target URL directly"
                )
        raise tuf.DownloadError(f"{url} redirects more than {REDIRECTS_MAX} times")


def _from_folder(url: str) -> Iterator[bytes]:
    path = url2pathname(urlsplit(url).path)
    try:
        with open(path, "rb") as file:
            while chunk := file.read(FILE_CHUNK_BYTES):
                yield chunk
    except FileNotFoundError as error:
        raise tuf.DownloadHTTPError(f"there is no {path}", 404) from error
    except OSError as error:
        raise tuf.DownloadError(f"cannot read {path}: {error.strerror}") from error
