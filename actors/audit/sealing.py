"""Encrypts content and personal values in audit events before they are logged (`aip/governance/audit/content.py`)."""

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

RUNS_MAX = 10_000  # The maximum number of runs whose submitters are cached.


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
        """Return `{plain idempotency key: the key as it was logged}` for the unfinished effects.

        Older logs hold these keys in plain text. The entries for an effect's start and end must use the same form of the key.
        """
        with suppress(AIPError, OSError):
            disclose, begun = (
                Disclosure.of(self._home),
                unended_effects(about_effects(log_path(self._home.audit))),
            )
            return {disclose(dict(entry))["detail"].get("key"): entry["detail"].get("key") for entry in begun}
        return {}

    def _read_submitter(self, run: str) -> str:
        """Return the user who submitted a run, or "" for a service, which works on behalf of others."""
        from ..records.run_spec import ownership

        try:
            owner = ownership(self._home, run)
        except (AIPError, OSError, msgspec.DecodeError):
            return ""
        if owner.submitted_by.startswith("run/"):
            return self._submitter(owner.submitted_by.removeprefix("run/"))
        return owner.submitted_by if owner.submitted_by.startswith("user:") and not owner.serves else ""
