"""Encrypts the content and the personal values of notes, before the log has them (`aip/governance/audit/content.py`)."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property, lru_cache

import msgspec

from aip.errors import AIPError
from aip.governance.audit import Note
from aip.governance.audit.content import holder_of, split
from aip.governance.audit.entry_fields import unended_effects
from aip.governance.audit.erasure import Disclosure, Vault
from aip.governance.audit.lookup import about_effects
from aip.governance.audit.segments import log_path
from aip.runtime.envelope import masked
from aip.runtime.turns.audit_note import PERSONAL
from aip.storage.settings import Home

from ..ipc.platform_keys import credentials_of

RUNS_MAX = 10_000  # Whose submitters are cached.


class Sealer:
    def __init__(self, home: Home, vault: Vault) -> None:
        self._home, self._vault, self._salt = home, vault, credentials_of(home).salt
        self._submitter = lru_cache(RUNS_MAX)(self._read_submitter)

    def is_needed(self, note: Note) -> bool:
        return PERSONAL in note.detail or bool(
            split(note.kind, note.detail, lambda key: masked(key, self._salt))[1]
        )

    def sealed(self, note: Note) -> Note:
        facts, content = split(note.kind, note.detail, self._mask)
        if content:
            person = holder_of(note.kind, note.subject, facts, self._submitter)
            note = self._vault.with_content(msgspec.structs.replace(note, detail=facts), person, content)
        return self._vault.sealed(note)

    def _mask(self, key: str) -> str:
        hidden = masked(key, self._salt)
        return key if hidden == key else self._open_keys.get(key, hidden)

    @cached_property
    def _open_keys(self) -> dict[str, str]:
        """An effect ends under the key with which it began, which an earlier version has not masked."""
        with suppress(AIPError, OSError):
            shown, begun = (
                Disclosure.of(self._home),
                unended_effects(about_effects(log_path(self._home.audit))),
            )
            return {shown(dict(one))["detail"].get("key"): one["detail"].get("key") for one in begun}
        return {}

    def _read_submitter(self, run: str) -> str:
        """Empty for a service, which works for others."""
        from ..records.run_spec import ownership

        try:
            known = ownership(self._home, run)
        except (AIPError, OSError, msgspec.DecodeError):
            return ""
        if known.submitted_by.startswith("run/"):
            return self._submitter(known.submitted_by.removeprefix("run/"))
        return known.submitted_by if known.submitted_by.startswith("user:") and not known.serves else ""
