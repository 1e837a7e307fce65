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

# Version 2 takes snapshots, which an earlier AIP would not read.
FORM = Form((Lift(),))
TYPE_DECLARED, TYPE_RETRACTED = 1, 2


class TypeRecord(msgspec.Struct, frozen=True):
    name: str
    pool: str
    manifest: dict[str, Any]
    at: float
    in_plans_only: bool = True  # No class was deployed by itself as this type.


class DeployedTypes:
    """The deployed types by name: the state that the journal gives."""

    def __init__(self) -> None:
        self.by_name: dict[str, TypeRecord] = {}

    def apply(self, record: Record) -> None:
        if record.kind == TYPE_DECLARED:
            known = msgspec.msgpack.decode(record.payload, type=TypeRecord)
            self.by_name[known.name] = known
        elif record.kind == TYPE_RETRACTED:
            self.by_name.pop(record.payload.decode(), None)

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(list(self.by_name.values()))

    def restore(self, snapshot: bytes) -> None:
        for known in msgspec.msgpack.decode(snapshot, type=list[TypeRecord]):
            self.by_name[known.name] = known


def deployed_types(folder: Path) -> dict[str, TypeRecord]:
    """The deployed types, read from the registry's journal without the registry."""
    found = DeployedTypes()
    replay(open_copy(folder, FORM), found)
    return found.by_name


def current_types(
    types: Iterable[TypeRecord], project: str = "", names: Sequence[str] = ()
) -> dict[str, TypeRecord]:
    """The newest version of each type of a project, by the name that people use for it.

    Types that only plans have are left out, unless they are among `names`, which are then the only ones. Raises `NotFound` for
    a name that no type has.
    """
    newest = {
        base_type(one.name): one
        for one in types
        if project_of(one.name) == project and (names or not one.in_plans_only)
    }
    shared = Counter(map(plain_type, newest))
    found = {plain_type(base) if shared[plain_type(base)] == 1 else base: one for base, one in newest.items()}
    if not names:
        return found
    if missing := [name for name in names if name not in found]:
        raise unknown(missing[0])
    return {name: found[name] for name in names}


def may_be_durable(manifest: Mapping[str, Any], capability: str) -> bool:
    """Whether a capability records its steps. One that an open-ended agent does not describe may do so."""
    described = manifest.get("capabilities", {}).get(capability)
    return bool(manifest.get("open_ended") if described is None else described.get("durable"))
