"""Stores the keys and secrets of the head's data directory in a Kubernetes Secret, since replicas never contain them.

The head writes the Secret when a file changes, and the other pods copy it into their data directories. So an erased key is
removed from all volumes, and the files survive the deletion of the Secret. Files of an encrypted data directory stay encrypted.

The Secret also holds the Ray token, which is new for each head. A head that finds a different token has been replaced, and
stops writing.
"""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from aip.actors.launch.volume import private_files

from ...base.system.private_file import shred, write_private
from ...consensus.file_treatment import Treatment, treatment_of
from ...errors import Corrupt, PlatformUnavailable
from ...storage.settings import Home
from .api import SECRETS, Api, Json

FILES, TOKEN = "files", "ray-token"  # The keys of the Secret's data.
FILES_BYTES_MAX = 1_000_000  # A Secret holds at most 1 MiB.
ENTRY_BYTES = 10  # The overhead of encoding the lengths of a path and its content.
PERSONS = "keys/persons/"

Files = Mapping[str, bytes]


class KeySecret:
    def __init__(self, api: Api, name: str, home: Home, say: Callable[[str], None]) -> None:
        self._api = api
        self._name = name
        self._home = home
        self._say = say
        self._token = ""  # The Ray token of this pod, while it is the head.
        self._stored: Files | None = None

    async def fetch(self, *, with_files: bool) -> str:
        """Return the head's Ray token. If `with_files` is true, also copy any key files from the Secret to this pod."""
        data = _data(await self._api.get(SECRETS, self._name))
        if with_files and FILES in data:
            await asyncio.to_thread(_write_files, self._home, _decoded(data[FILES]))
        return data.get(TOKEN, b"").decode()

    async def take_over(self, *, with_files: bool) -> str:
        """Write a new Ray token to the Kubernetes Secret, and return the token.

        The former head stops writing the Secret when it sees the new token. If `with_files` is true, also copy the key files
        from the Secret to this pod.
        """
        self._token, self._stored = secrets.token_hex(32), None
        await self._replace(await self._api.get(SECRETS, self._name), TOKEN, self._token.encode())
        await self.fetch(with_files=with_files)
        return self._token

    async def store(self) -> None:
        """Write the local key files to the Secret if they have changed. Raises `PlatformUnavailable`."""
        files = await asyncio.to_thread(_read_files, self._home)
        if files == self._stored:
            return
        secret = await self._api.get(SECRETS, self._name)
        if _data(secret).get(TOKEN, self._token.encode()) != self._token.encode():
            raise PlatformUnavailable(
                f"this pod was replaced: the Secret {self._name} belongs to another head", hint=""
            )
        fitting = _fitting(files)
        await self._replace(secret, FILES, msgspec.msgpack.encode(fitting))
        self._stored = files
        if len(fitting) < len(files):
            self._say(
                f"the Secret {self._name} is full at {FILES_BYTES_MAX:,} bytes: {len(files) - len(fitting):,} "
                "keys are only on this pod's volume, and the next head will lack them"
            )

    async def _replace(self, secret: Json, key: str, value: bytes) -> None:
        changed = {TOKEN: self._token.encode(), key: value}
        data = (secret.get("data") or {}) | {
            name: base64.b64encode(raw).decode() for name, raw in changed.items()
        }
        if await self._api.replace(SECRETS, secret | {"data": data}) is None:
            raise PlatformUnavailable(
                f"write conflict: another writer has changed the Secret {self._name}", hint=""
            )


def _data(secret: Json) -> dict[str, bytes]:
    return {key: base64.b64decode(value) for key, value in (secret.get("data") or {}).items()}


def _decoded(data: bytes) -> Files:
    hint = "restore the Secret from a backup, or remove its data: the pods' volumes have copies"
    try:
        files = msgspec.msgpack.decode(data, type=dict[str, bytes])
    except msgspec.DecodeError as error:
        raise Corrupt(f"the Secret with the platform's keys is damaged: {error}", hint=hint) from None
    for path in files:
        if {"", ".", ".."} & set(path.split("/")) or treatment_of(path) is not Treatment.PRIVATE:
            raise Corrupt(f"the Secret names a file that is not a key or secret: {path[:200]!r}", hint=hint)
    return files


def _fitting(files: Files) -> Files:
    """Return the files that fit in a Secret. Persons' keys are dropped first, since a platform can start without them."""
    fitting, room_bytes = {}, FILES_BYTES_MAX
    for path in sorted(files, key=lambda path: (path.startswith(PERSONS), len(files[path]), path)):
        size_bytes = len(path.encode()) + len(files[path]) + ENTRY_BYTES
        if size_bytes <= room_bytes:
            fitting[path], room_bytes = files[path], room_bytes - size_bytes
    return fitting


def _read_files(home: Home) -> Files:
    files = {}
    for path in private_files(home):
        with suppress(FileNotFoundError):  # The file may have been erased in the meantime.
            files[path.relative_to(home.root).as_posix()] = path.read_bytes()
    return files


def _write_files(home: Home, files: Files) -> None:
    present = _read_files(home)
    for path in present.keys() - files.keys():
        shred(home.root / path)
    for path, data in files.items():
        if present.get(path) != data:
            for folder in reversed((home.root / path).parents[: path.count("/")]):
                folder.mkdir(mode=0o700, exist_ok=True)
            write_private(home.root / path, data, replace=True)
