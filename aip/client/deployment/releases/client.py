"""Takes a release from a web server or a folder, if enough keys have signed it. `tuf.ngclient` verifies, in the order that TUF
demands; this module has the way to the server and its limits.

`AIP_HOME/releases/known` keeps what was verified, so that an older release is refused, and one that is already here is not
fetched again.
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
READ_S = 30.0  # Between two pieces of a file.
FILE_S = 600.0  # The largest release over a line of 600 kbit/s. A server that sends slowly for ever must not block upgrades.
REDIRECTS_MAX = 5  # Of one file. Hosts of releases send each to a store of their own, in one or two steps.
FILE_CHUNK_BYTES = 2**18
ROOT_BYTES_MAX = 512_000  # As in `UpdaterConfig`, whose limits apply to all other metadata.

# The first that fits counts.
_REFUSALS: tuple[tuple[type[Exception], type[ReleaseRefused]], ...] = (
    (tuf.UnsignedMetadataError, ReleaseUnsigned),
    (tuf.ExpiredMetadataError, ReleaseExpired),
    (tuf.BadVersionNumberError, ReleaseOlder),
    (tuf.DownloadLengthMismatchError, ReleaseTooLarge),
    (tuf.RepositoryError, ReleaseAltered),
    (tuf.DownloadError, ReleaseUnreachable),
    (OSError, ReleaseUnreachable),  # It cannot be stored here, such as on a full disk.
)


@contextmanager
def release(home: Home, source: str) -> Iterator[Path]:
    """A folder with the code of the current release at a URL or in a folder, while the block runs.

    Raises `ReleaseRefused`, and `NotFound` if this home has no root to begin with.
    """
    url = url_of(source)
    try:
        with root_file(home).open("rb") as file:
            root = file.read(ROOT_BYTES_MAX + 1)
    except FileNotFoundError:
        raise NotFound(
            f"this platform does not know whose releases to take: there is no {root_file(home)}",
            hint="copy metadata/1.root.json of the repository there, from somebody you trust",
        ) from None
    known = root_file(home).with_name("known")
    with updater(known, root, f"{url}/metadata", known, f"{url}/targets") as found:
        archive = download(found, CODE).read_bytes()
    with tempfile.TemporaryDirectory(prefix="aip-release-") as folder:
        unpack(archive, Path(folder))
        yield Path(folder)


@contextmanager
def updater(
    known: Path, root: bytes, metadata_url: str, targets: Path, targets_url: str = ""
) -> Iterator[Updater]:
    """A client of one repository, whose errors are `ReleaseRefused`. `known` is the folder of verified metadata, `targets` that
    of verified files."""
    known.mkdir(mode=0o700, parents=True, exist_ok=True)
    limits = httpx2.Timeout(READ_S, connect=CONNECT_S)
    with held(known), httpx2.Client(timeout=limits, follow_redirects=False) as http:
        try:
            client = Updater(
                *(str(known), metadata_url, str(targets), targets_url or None),
                Fetcher(http),
                UpdaterConfig(root_max_length=ROOT_BYTES_MAX),
                bootstrap=root,
            )
        except tuf.RepositoryError as error:
            raise Corrupt(
                f"the root that this platform begins with is invalid: {error}",
                hint="copy root.json again, from somebody you trust",
            ) from error
        try:
            yield client
        except (tuf.RepositoryError, tuf.DownloadError, OSError) as error:
            refusal = next(ours for theirs, ours in _REFUSALS if isinstance(error, theirs))
            raise refusal(f"the release is refused: {error or 'a file is invalid'}") from error


def download(updater: Updater, name: str) -> Path:
    """A verified file of the repository. It is fetched only if it has changed."""
    found = updater.get_targetinfo(name)
    if found is None:
        raise ReleaseAltered(f"this repository has no {name}", hint="`aip release make` writes one")
    if found.length > ARCHIVE_BYTES_MAX:
        raise ReleaseTooLarge(f"{name} has {found.length} bytes, the limit is {ARCHIVE_BYTES_MAX}")
    return Path(updater.find_cached_target(found) or updater.download_target(found))


class Fetcher(FetcherInterface):
    """Reads files over HTTP or from a folder. `tuf` counts their bytes, and ends the transfer at the limit of each file."""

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
        """The answer behind redirects to https, whose body is not read yet. Signatures vouch for it, wherever it is from."""
        place = httpx2.URL(url)
        for _ in range(REDIRECTS_MAX + 1):
            # Uncompressed, because the limits apply to the bytes that are signed.
            request = self._http.build_request("GET", place, headers={"Accept-Encoding": "identity"})
            response = self._http.send(request, stream=True)
            if response.next_request is None:
                return response
            response.close()  # Unread: the client's own way to follow reads a body of any size.
            place = response.next_request.url
            if place.scheme != "https":
                shown = str(place.copy_with(query=None, fragment=None))[:200]  # A query may have a token.
                raise tuf.DownloadError(f"{url} redirects to {shown}, which is not https: give that address")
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
