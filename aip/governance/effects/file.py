"""The file connector, which writes files below one folder, either completely or not at all.

    ctx.effect("reports", {"path": "2026/q3.md", "text": "…"})                          replace (or make) a file
    ctx.effect("reports", {"path": "log.jsonl", "text": "…\\n", "mode": "append"})
    {"mode": "create"} is refused if the file exists; {"mode": "remove"} takes no text
    → {"path": "2026/q3.md", "bytes": 120}

The path is opened one component at a time with O_NOFOLLOW, starting at the configured root folder. So a symbolic link below the
root is refused, even if it is created during the effect.

The mode `replace` writes and syncs a temporary file, and renames that file when the gateway commits the effect. `create`
hard-links the temporary file instead, which fails if the name exists. `append` is one `write` to a regular file. It refuses a
pipe, a device, or a file with several hard links. The effect counts as done once the file and its folder are synced.

A power cut may leave an append incomplete. The folders above the root are not checked, and are the operator's responsibility.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from ...base.system import sync_file
from .connector import ConnectorConfig, EffectFailed, NotAllowed, Prepared, Request
from .vault import Vault

DEPTH_MAX = 16
NAME_BYTES_MAX = 255  # The maximum file name length that common file systems accept.
FILE_BYTES_MAX = 2**30
WRITE_BYTES_MAX = 8 * 2**20  # A larger write would not fit in the request message.
FOLDER_MODE = 0o700
_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
Mode = Literal["replace", "create", "append", "remove"]


class FileConfig(ConnectorConfig):
    connector: Literal["file"] = "file"
    root: Path
    modes: tuple[Mode, ...] = Field(default=("replace", "create", "append"), min_length=1)
    make_folders: bool = True
    write_bytes_max: int = Field(default=2**20, ge=0, le=WRITE_BYTES_MAX)
    # Appends may not grow a file beyond this.
    file_bytes_max: int = Field(default=64 * 2**20, ge=0, le=FILE_BYTES_MAX)
    permissions: int = Field(default=0o600, ge=0, le=0o777)

    @field_validator("root")
    @classmethod
    def _is_whole(cls, value: Path) -> Path:
        if not value.is_absolute():
            raise ValueError("the root must be an absolute path, which starts with /")
        return value


class FileRequest(Request):
    path: str
    text: str | bytes | None = None
    mode: Mode = "replace"

    @field_validator("path")
    @classmethod
    def _stays_below(cls, value: str) -> str:
        parts = value.split("/")
        if len(parts) > DEPTH_MAX:
            raise ValueError(f"the path is more than {DEPTH_MAX} folders deep")
        for part in parts:
            if part in ("", ".", "..") or not part.isprintable():
                raise ValueError(
                    "expected a path below the root: names joined by `/`, none of them empty, `.` or `..`"
                )
            if len(part.encode()) > NAME_BYTES_MAX:
                raise ValueError(f"a name in the path has more than {NAME_BYTES_MAX} bytes")
        return value

    @model_validator(mode="after")
    def _has_its_text(self) -> FileRequest:
        if (self.text is None) is not (self.mode == "remove"):
            raise ValueError("every mode needs `text`, except the mode `remove`, which takes none")
        return self

    def content(self) -> bytes:
        return self.text.encode() if isinstance(self.text, str) else self.text or b""


class FileConnector:
    kind: ClassVar[str] = "file"

    def __init__(self, config: FileConfig, vault: Vault) -> None:
        self.config = config

    def check(self, request: Any) -> FileRequest:
        wish: FileRequest = FileRequest.of(request)
        if wish.mode not in self.config.modes:
            raise NotAllowed(f"{wish.mode} is not among the modes of this connector")
        size = len(wish.content())
        if size > self.config.write_bytes_max:
            raise NotAllowed(
                f"the write is too large: {size} bytes exceed {self.config.write_bytes_max} (`write_bytes_max`)"
            )
        return wish

    def describe(self, wish: FileRequest) -> str:
        size = "" if wish.mode == "remove" else f" with {len(wish.content())} bytes"
        return f"{wish.mode} file {self.config.root.name}/{wish.path}{size}"

    async def prepare(self, wish: FileRequest, key: str, now: float) -> Prepared:
        # The temporary file is named after the effect's key, so a retry replaces the file that an interrupted attempt left
        # behind.
        write = _Write(self.config, wish, f".aip-{key[:32]}")
        try:
            await asyncio.to_thread(write.open)
        except BaseException:
            await write.discard()
            raise
        return write


class _Write:
    """A prepared change to one file. `discard` closes its file descriptors."""

    def __init__(self, config: FileConfig, wish: FileRequest, draft: str) -> None:
        self._config = config
        self._wish = wish
        self._name = wish.path.rpartition("/")[2]
        self._draft = draft
        self._data = wish.content()
        self._folder = self._file = -1
        self._has_draft = False

    def open(self) -> None:
        with _system_errors(self._wish.path):
            self._folder = _walk(self._config, self._wish.path.split("/")[:-1])
            if self._wish.mode == "append":
                self._open_end()
            elif self._wish.mode != "remove":
                self._write_draft()

    def commit(self) -> None:
        folder, name = self._folder, self._name
        try:
            match self._wish.mode:
                case "replace":
                    os.rename(self._draft, name, src_dir_fd=folder, dst_dir_fd=folder)
                    self._has_draft = False
                case "create":
                    os.link(self._draft, name, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False)
                case "remove":
                    os.unlink(name, dir_fd=folder)
                case "append":
                    self._append()
        except OSError as error:
            # The failed system call is atomic, so the file is unchanged. (A partial append raises `RuntimeError` instead.)
            raise EffectFailed(f"{self._wish.path}: {error.strerror}") from None

    async def result(self) -> dict[str, Any]:
        await asyncio.to_thread(self._sync)
        return {"path": self._wish.path, "bytes": len(self._data)}

    async def discard(self) -> None:
        await asyncio.to_thread(self._close)

    def _append(self) -> None:
        written = os.write(self._file, self._data)
        if written != len(self._data):
            raise RuntimeError(f"only {written} of {len(self._data)} bytes were written")

    def _sync(self) -> None:
        if self._wish.mode == "append":
            sync_file(self._file)
        sync_file(self._folder)

    def _close(self) -> None:
        if self._has_draft:
            with suppress(FileNotFoundError):
                os.unlink(self._draft, dir_fd=self._folder)
            self._has_draft = False
        for descriptor in (self._file, self._folder):
            if descriptor >= 0:
                os.close(descriptor)
        self._file = self._folder = -1

    def _open_end(self) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
        self._file = os.open(self._name, flags, self._config.permissions, dir_fd=self._folder)
        status = os.fstat(self._file)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1:
            raise NotAllowed(
                f"cannot append: {self._wish.path} is not a plain file, or has more than one hard link"
            )
        if status.st_size + len(self._data) > self._config.file_bytes_max:
            raise NotAllowed(f"{self._wish.path} would exceed {self._config.file_bytes_max} bytes")

    def _write_draft(self) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._draft, dir_fd=self._folder)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        self._file = os.open(self._draft, flags, self._config.permissions, dir_fd=self._folder)
        self._has_draft = True
        view = memoryview(self._data)
        while view:
            view = view[os.write(self._file, view) :]
        sync_file(self._file)


def _walk(config: FileConfig, folders: list[str]) -> int:
    """Open the target folder from the root without following symbolic links, and return its descriptor."""
    at = os.open(config.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    for name in folders:
        try:
            if config.make_folders:
                with suppress(FileExistsError):
                    os.mkdir(name, FOLDER_MODE, dir_fd=at)
            below = os.open(name, _FOLDER, dir_fd=at)
        finally:
            os.close(at)
        at = below
    return at


@contextmanager
def _system_errors(path: str) -> Iterator[None]:
    """Convert an `OSError` into a connector error. Nothing was changed by then, except that folders may have been created."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.ENOTDIR, errno.ENXIO):
            raise NotAllowed(f"{path}: a part of the path is a link, or has the wrong file type") from None
        raise EffectFailed(f"{path}: {error.strerror}") from None
