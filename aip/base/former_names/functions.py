"""Functions that released modules exported, and that AIP itself no longer uses."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def entry_hash(entry: Mapping[str, Any]) -> str:
    """Return the hash of an audit entry."""
    canonical = import_module("aip.base.formats.canonical_json").canonical
    return hashlib.sha256(canonical({key: entry[key] for key in entry if key != "hash"})).hexdigest()


def cosign(note: str, signer: Any, at_s: int) -> str:
    """Add a witness's signature to a signed note."""
    text, _ = import_module("aip.governance.audit.signed_note")._parts(note)
    return note + str(signer.line(text, at_s))


def stored_runs(home: Any, only: Callable[[str], bool] = lambda run: True) -> Any:
    """Return the index rows of the runs in a data directory, newest first."""
    return import_module("aip.orchestration.stored_runs.index").RunIndex(home).rows(only)
