"""The agent types that are deployed, as the registry's journal keeps them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from aip.base.ids import base_type, plain_type, project_of
from aip.runtime.journal.log import open_copy
from aip.runtime.journal.records import Form, Lift, Record
from aip.runtime.journal.state_journal import replay

from .name_resolution import unknown

# Version 2 of the journal format adds snapshots, which an older AIP cannot read.
FORM = Form((Lift(),))
TYPE_DECLARED, TYPE_RETRACTED = 1, 2


class TypeRecord(msgspec.Struct, frozen=True):
    name: str
    pool: str
    manifest: dict[str, Any]
    at: float
    in_plans_only: bool = True  # True if only plans use this type, and the class was never deployed alone.
    # The plans whose runs have brought this type, each with the names that it gives to such agents.
    plans: dict[str, list[str]] = {}


class DeployedTypes:
    """The deployed types by name, rebuilt from the registry's journal."""

    def __init__(self) -> None:
        self.by_name: dict[str, TypeRecord] = {}

    def apply(self, record: Record) -> None:
        if record.kind == TYPE_DECLARED:
            declared = msgspec.msgpack.decode(record.payload, type=TypeRecord)
            self.by_name[declared.name] = declared
        elif record.kind == TYPE_RETRACTED:
            self.by_name.pop(record.payload.decode(), None)

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(list(self.by_name.values()))

    def restore(self, snapshot: bytes) -> None:
        for declared in msgspec.msgpack.decode(snapshot, type=list[TypeRecord]):
            self.by_name[declared.name] = declared


def deployed_types(folder: Path) -> dict[str, TypeRecord]:
    """Read the deployed types directly from the registry's journal, without calling the registry."""
    types = DeployedTypes()
    replay(open_copy(folder, FORM), types)
    return types.by_name


def current_types(
    types: Iterable[TypeRecord], project: str = "", names: Sequence[str] = ()
) -> dict[str, TypeRecord]:
    """Return the newest version of each of a project's types, keyed by its user-facing name.

    If `names` is given, only those types are returned, and an unknown name raises `NotFound`. Otherwise types that only plans
    use are left out.
    """
    newest = {
        base_type(record.name): record
        for record in types
        if project_of(record.name) == project and (names or not record.in_plans_only)
    }
    shared = Counter(map(plain_type, newest))
    current = {
        plain_type(base) if shared[plain_type(base)] == 1 else base: record for base, record in newest.items()
    }
    if not names:
        return current
    if missing := [name for name in names if name not in current]:
        raise unknown(missing[0])
    return {name: current[name] for name in names}


def may_be_durable(manifest: Mapping[str, Any], capability: str) -> bool:
    """Return whether `capability` may be durable work or may call some. Such work needs a clean-up.

    An `open_ended` agent also accepts capabilities that are missing from its manifest. Those count as durable.
    """
    described = manifest.get("capabilities", {}).get(capability)
    if described is None:
        return bool(manifest.get("open_ended"))
    return bool(described.get("durable") or (described.get("calls") and not described.get("effect")))
