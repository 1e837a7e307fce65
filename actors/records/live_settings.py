"""Keeps the active settings of one aip.yaml section up to date as the file changes.

state of the file                result
a valid change                   the new settings apply within `LOOK_EVERY_S`; the audit log records the differences
an invalid change                the former settings stay in force, also for new processes; the audit log records the reason
no valid file so far             the caller's safe defaults (the parameter `unread`) apply
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

from aip.base.system.private_file import write_private
from aip.storage.settings import Home
from aip.storage.settings.current import kept_at, last_good, stamp
from aip.storage.settings.file import FILE, Section, SettingsInvalid, flat, section

LOOK_EVERY_S = 0.5  # The polling interval. Each poll costs three system calls.
ERROR_CHARS_MAX = 2_000

M = TypeVar("M", bound=Section)
Stamp = tuple[tuple[int, int, int] | None, ...]


class LiveSettings(Generic[M]):
    def __init__(
        self, home: Home, name: str, unread: M, note: Callable[[str, str, Mapping[str, Any]], None]
    ) -> None:
        self._home = home
        self._name = name
        self._note = note
        self._paths = home.root / FILE, home.root / f"{name}.yaml"
        self._kept = kept_at(home, name)
        self._seen: Stamp | None = None
        self._is_refused = False
        saved = last_good(home, name, type(unread))
        self.value = type(unread)() if saved is None else saved
        self.poll()
        if self._is_refused and saved is None:
            self.value = unread

    def poll(self) -> bool:
        """Reload the section if the file has changed. Return True if the active settings changed."""
        seen = tuple(map(stamp, self._paths))
        if seen == self._seen:
            return False
        self._seen = seen
        try:
            loaded = section(self._home, self._name, type(self.value))
        except SettingsInvalid as error:
            self._is_refused = True
            detail = {"section": self._name, "error": str(error)[:ERROR_CHARS_MAX]}
            self._note("settings.refused", FILE, detail)
            return False
        self._is_refused = False
        if loaded == self.value:
            return False
        self._note("settings.changed", FILE, {"section": self._name, "now": _changes(self.value, loaded)})
        self.value = loaded
        try:
            self._kept.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(self._kept, loaded.model_dump_json(), replace=True, sync=False)
        except OSError as error:
            # Saving a copy of the settings failed, but the new settings still apply. The copy is needed only by a process that
            # starts while aip.yaml is invalid.
            self._note("settings.not_kept", FILE, {"section": self._name, "error": str(error)})
        return True


def _changes(old: Section, new: Section) -> dict[str, Any]:
    """Map each changed setting to its new value if that is a number, or else to "changed", since a URL may be secret."""
    before, after = flat(old.model_dump(mode="json")), flat(new.model_dump(mode="json"))
    return {
        name: after.get(name) if isinstance(after.get(name), int | float) else "changed"
        for name in sorted(before.keys() | after.keys())
        if before.get(name) != after.get(name)
    }
