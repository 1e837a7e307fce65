"""The section `retention` of aip.yaml: how long finished work is kept. Data without a setting is kept forever."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

from pydantic import Field

from ...base.system.private_file import write_private
from ..stores.store import Store
from . import Home
from .file import FILE, Section, section

NAME = "retention"
DAYS_MAX = 36_600

# The initial aip.yaml of a new data directory.
NEW_HOME = """\
# The settings of this platform. `aip settings sample` shows all that there are.

# Days until old data is removed. Delete a line to keep that kind for good. `aip gc --dry-run` shows what is due.
retention:
  runs_days: 30            # after a run's end, with its results, logs, agents' states and idempotency key
  conversations_days: 365  # after the last turn of a chat
  code_days: 7             # after code was last submitted, if nothing uses it
  audit_days: 183          # until segments of the audit log move to audit/archive/; none is deleted
"""


class RetentionSettings(Section):
    """Days until old data is removed; unset means never. A new data directory's aip.yaml sets initial values."""

    runs_days: Annotated[
        float | None,
        Field(
            gt=0,
            le=DAYS_MAX,
            description="After a run's end. Its results, logs, agents' states and idempotency key go with it.",
        ),
    ] = None
    conversations_days: Annotated[
        float | None,
        Field(gt=0, le=DAYS_MAX, description="After the last turn of a chat conversation."),
    ] = None
    code_days: Annotated[
        float | None,
        Field(gt=0, le=DAYS_MAX, description="After code was last submitted, if nothing uses it."),
    ] = None
    audit_days: Annotated[
        float | None,
        Field(
            gt=0,
            le=DAYS_MAX,
            description="Until segments of the audit log move to audit/archive/. None is deleted.",
        ),
    ] = None

    def days_of(self, store: Store) -> float | None:
        """Return the days for which a store keeps its data, or None if it keeps data forever or by its own rules."""
        times = [getattr(self, name) for name in store.retention.settings]
        return max(times) if times and all(times) else None


def load(home: Home) -> RetentionSettings:
    """Read the `retention` section. Raises `SettingsInvalid`, which names the line and the setting."""
    return section(home, NAME, RetentionSettings)


def write_defaults(home: Home) -> None:
    """Write the initial aip.yaml of a new data directory, unless the file already exists."""
    if not (home.root / FILE).is_symlink():
        with suppress(FileExistsError):
            write_private(home.root / FILE, NEW_HOME)
