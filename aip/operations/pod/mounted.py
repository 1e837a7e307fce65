"""Copies settings and access keys from a mounted Secret into the head's data directory.

A file is copied only when its content in the Secret changes, so an edit of the head's copy persists until then. An invalid file
is never copied, because it would be replicated and prevent every later head from starting.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Callable
from pathlib import Path, PurePath

import msgspec

from ...base.system.private_file import write_private
from ...errors import AIPError
from ...gateway import settings as gateway_settings
from ...governance.projects import ProjectStore
from ...governance.projects.project_store import Record
from ...storage import stores
from ...storage.settings import Home
from ...storage.settings.file import check

SETTINGS: dict[str, Callable[[Home], object]] = {"aip.yaml": check, "gateway.yaml": gateway_settings.load}


class MountedFiles:
    def __init__(self, folder: Path, home: Home, say: Callable[[str], None]) -> None:
        self._folder = folder
        self._home = home
        self._say = say
        self._refused: set[str] = set()

    def copy(self, record: Record | None = None) -> None:
        """Copy the mounted files that have changed. Access keys are copied only if `record`, an audit log callback, is given."""
        path = stores.MOUNTED.at(self._home)
        copied = msgspec.json.decode(path.read_bytes(), type=dict[str, str]) if path.exists() else {}
        for name in (*SETTINGS, PurePath(stores.PROJECTS.path).name):
            try:
                data = (self._folder / name).read_bytes()
            except FileNotFoundError:
                continue
            digest = hashlib.sha256(data).hexdigest()
            if digest != copied.get(name) and digest not in self._refused and self._put(name, data, record):
                copied[name] = digest
                self._home.state.mkdir(mode=0o700, exist_ok=True)
                write_private(path, msgspec.json.encode(copied), replace=True)
                self._say(f"copied {self._folder / name}")

    def _put(self, name: str, data: bytes, record: Record | None) -> bool:
        with tempfile.TemporaryDirectory() as folder:
            draft = Home(Path(folder))
            draft.state.mkdir()
            ((draft.state if name == PurePath(stores.PROJECTS.path).name else draft.root) / name).write_bytes(
                data
            )
            try:
                wanted = ProjectStore(draft).page()
                if name in SETTINGS:
                    SETTINGS[name](draft)
            except AIPError as error:
                self._refused.add(hashlib.sha256(data).hexdigest())
                self._say(f"{self._folder / name} is invalid, and is ignored: {error.message}")
                return False
        if name in SETTINGS:
            write_private(self._home.root / name, data, replace=True)
        elif record is not None:
            with ProjectStore(self._home).changed(record) as page:
                page.projects, page.keys = wanted.projects, wanted.keys
        return name in SETTINGS or record is not None
