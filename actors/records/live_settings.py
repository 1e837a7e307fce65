"""The settings of one section of aip.yaml that are in force. They follow the file.

the file changed and is valid    in force within `LOOK_EVERY_S`; the audit log records the differences
it is invalid                    the former settings stay in force, also for new processes; the audit log records the reason
it was never valid               `unread` is in force, which the owner chooses on the safe side
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

from aip.base.system.private_file import write_private
from aip.storage.settings import Home
from aip.storage.settings.current import kept_at, last_good, stamp
from aip.storage.settings.file import FILE, Section, SettingsInvalid, flat, section

LOOK_EVERY_S = 0.5  # Three system calls each time.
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
        self._kept = kept_at(home, name)
        self._seen: Stamp | None = None
        self._is_refused = False
        kept = last_good(home, name, type(unread))
        self.value = type(unread)() if kept is None else kept
        self.poll()
        if self._is_refused and kept is None:
            self.value = unread

    def poll(self) -> bool:
        """Apply a change of the file. True if other settings are in force now."""
        seen = tuple(map(stamp, (self._home.root / FILE, self._home.root / f"{self._name}.yaml")))
        if seen == self._seen:
            return False
        self._seen = seen
        try:
            found = section(self._home, self._name, type(self.value))
        except SettingsInvalid as error:
            self._is_refused = True
            detail = {"section": self._name, "error": str(error)[:ERROR_CHARS_MAX]}
            self._note("settings.refused", FILE, detail)
            return False
        self._is_refused = False
        if found == self.value:
            return False
        self._note("settings.changed", FILE, {"section": self._name, "now": _changes(self.value, found)})
        self.value = found
        try:
            self._kept.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(self._kept, found.model_dump_json(), replace=True, sync=False)
        except OSError as error:
            # It is in force anyway; only a process that starts on a broken file would miss it.
            self._note("settings.not_kept", FILE, {"section": self._name, "error": str(error)})
        return True


def _changes(old: Section, new: Section) -> dict[str, Any]:
    """The differences by name. Texts are omitted: the address of a receiver may be as secret as a key."""
    before, after = flat(old.model_dump(mode="json")), flat(new.model_dump(mode="json"))
    return {
        name: after.get(name) if isinstance(after.get(name), int | float) else "changed"
        for name in sorted(before.keys() | after.keys())
        if before.get(name) != after.get(name)
    }
