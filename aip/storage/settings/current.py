"""Gives a process read-only access to the current settings of one section of aip.yaml.

One process watches each section, records its changes and stores the last valid settings (`actors/records/live_settings.py`).
While the file is invalid, every reader uses those stored settings.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Generic, TypeVar

from pydantic import ValidationError

from .. import stores
from . import Home
from .file import FILE, Section, SettingsInvalid, section

M = TypeVar("M", bound=Section)


class CurrentSettings(Generic[M]):
    def __init__(self, home: Home, name: str, model: type[M]) -> None:
        self._home = home
        self._name = name
        self._model = model
        self._path = home.root / FILE
        self._seen: tuple[int, int, int] | None = None
        self._value = model()

    def get(self) -> M:
        """Return the current settings. This costs one system call while the file is unchanged."""
        if (seen := stamp(self._path)) != self._seen:
            self._seen = seen
            try:
                self._value = section(self._home, self._name, self._model)
            except SettingsInvalid:
                self._value = last_good(self._home, self._name, self._model) or self._value
        return self._value


def kept_at(home: Home, name: str) -> Path:
    return stores.IN_FORCE.at(home) / f"{name}.json"


def last_good(home: Home, name: str, model: type[M]) -> M | None:
    """Return a section's last valid settings, or None if only the defaults were ever in force."""
    try:
        return model.model_validate_json(kept_at(home, name).read_bytes())
    except FileNotFoundError, ValidationError:  # The file may be from a version with different settings.
        return None


def stamp(path: os.PathLike[str]) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
