"""Remembers the names of a project's business keys, so that a renamed key does not free its values (semantics E15).

A claim is stored under a hash of its key's name and value (`business_keys.py`). After `pay` has become `transfer`, a paid
invoice looks new. But `ship` may rightly follow `charge` under one order's id, and the name of a `ctx.effect` shows only when it
runs. So the shard notes which release has used which names, and *holds* a request that may be an earlier key in another form:

    the request has                  and an earlier key has        it is held
    another name                     its class, or its place       if the earlier key has taken the same value
    other arguments in `once_per`    its name                      always, since the values cannot be compared
    no key                           its capability                always

A key's *place* is the last part of its name, in one plan. It outlasts the renaming of a class or of a tool server.

An earlier key holds nothing if the running code still declares it, or if one release has used both keys. Work that takes the
old branch of a `ctx.patched` counts as a release of its own, since that branch may keep an old name.

A held request neither acts nor takes a claim. It waits as for an effect in doubt, with one row in the inbox for each pair of
keys. Each change of a project's names closes these rows, and their work asks again. A person makes such a change by *retiring*
the earlier name, or by declaring its *successor*, which then shares its claims.

This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from ...base.ids import plain_type
from ...errors import NotFound, UsageError
from ..ports import KeyName, KeyUse
from .checkpoint_records import NamesRecord
from .shared_keys import BUSINESS

NAMES_MAX = 256  # Beyond this many names of one class, the oldest is forgotten. Code may compute its names.
RELEASES_KEPT = 64  # An earlier release is forgotten if another one has used all its names.
EARLIER = "earlier"  # The release of the names that only the audit log shows.
TOOL_SERVERS = "tool-server"  # The class of all MCP servers, which `KeyName.server` tells apart.
_NAMED = re.compile(r"(?:\A|:)once:([^/ ]+)/")


class Names(msgspec.Struct, array_like=True):
    """The names of one project's keys."""

    used: list[KeyName] = []  # The oldest comes first. A retired name is removed.
    releases: dict[str, set[KeyName]] = {}  # The names that each release has used, also the retired ones.
    successors: dict[str, str] = {}


class KeyNames:
    """The names of one project, where `namesakes` has the names of each renamed class (`BusinessKeys`)."""

    def __init__(self, project: str, names: Names, namesakes: Mapping[str, list[str]]) -> None:
        self._project, self._names, self._namesakes = project, names, namesakes

    def _kinds(self, kind: str) -> list[str]:
        return self._namesakes.get(f"{self._project}/{kind}", [kind])

    def in_namesakes(self, name: str) -> list[str]:
        """Return a key's name under all names of its class, the oldest first."""
        kind, dot, rest = name.partition(".")
        return [other + dot + rest for other in self._kinds(kind)]

    def aliases(self, name: str) -> list[str]:
        """Return all names that share their claims with `name`, beginning with `in_namesakes`."""
        found, pairs = self.in_namesakes(name), self._names.successors.items()
        for known in found:  # The list grows meanwhile.
            for other in (new if old == known else old for old, new in pairs if known in (old, new)):
                found += [alias for alias in self.in_namesakes(other) if alias not in found]
        return found

    def of_class(self, kind: str) -> tuple[KeyName, ...]:
        kinds = self._kinds(kind)
        return tuple(key for key in self._names.used if key.kind in kinds)

    def of_plan(self, plan: str) -> tuple[KeyName, ...]:
        return tuple(key for key in self._names.used if key.plan == plan != "")

    def earlier_forms(self, use: KeyUse) -> Iterator[KeyName]:
        """Yield each earlier key that the request may stand for."""
        asked, releases = use.asked, self._names.releases
        own = self.aliases(asked.name)
        apart = {*use.declared, *_forms(use.beside), *_forms(releases.get(use.release, ()))}
        for keys in releases.values():
            if any(key.name in own and (key.by == asked.by or not key.by) for key in keys):
                apart |= _forms(keys)
        apart = {(alias, by) for name, by in apart for alias in self.aliases(name)}
        names = {name for name, _ in apart}
        for other in self._names.used:
            is_of_class = other.kind in self._kinds(asked.kind) and other.server == asked.server
            is_of_plan = other.plan == asked.plan or not (other.plan and asked.plan)
            if not asked.name:
                is_its_key = is_of_class and is_of_plan and other.by and other.capability == asked.capability
                may_be = is_its_key and other.name not in names
            elif other.name in own:
                has_other_by = (
                    other.by and asked.by and (other.name, other.by) not in apart and other.by != asked.by
                )
                may_be = has_other_by and is_of_plan and other.name in self.in_namesakes(asked.name)
            else:
                has_place = other.plan == asked.plan != "" and _place(other) == _place(asked)
                may_be = (is_of_class or has_place) and other.name not in names
            if may_be:
                yield other

    def decide_use(self, use: KeyUse) -> NamesRecord | None:
        """Return the record that notes the names of a request which is not held, or None if they are known."""
        known = self._names.releases.get(use.release, ())
        new = tuple(key for key in dict.fromkeys((*use.beside, use.asked)) if key.name and key not in known)
        return NamesRecord(self._project, use.release, new) if new else None

    def decide_retire(self, name: str, successor: str = "") -> NamesRecord:
        """Return the record that retires a name, or gives it a successor. Raises `NotFound` and `UsageError`.

        A successor may follow any name, since the keys of an earlier format may have names that are not known.
        """
        if successor in self.aliases(name):
            raise UsageError(f"{name} and {successor} are one key already", hint="name another successor")
        known = [*dict.fromkeys(key.name for key in self._names.used)]
        if not successor and set(known).isdisjoint(self.in_namesakes(name)):
            raise NotFound(
                f"no business key has the name {name!r:.200}, or it is retired already",
                hint=f"the latest names are: {', '.join(known[-20:]) or 'none'}",
            )
        if successor and name in self._names.successors:
            raise UsageError(
                f"{name} has the successor {self._names.successors[name]} already",
                hint=f"give that name a successor: aip effects retire {self._names.successors[name]} --successor {successor}",
            )
        return NamesRecord(self._project, retired=name, successor=successor)

    def apply(self, record: NamesRecord) -> None:
        names = self._names
        if record.successor:
            names.successors[record.retired] = record.successor
        elif record.retired:
            names.used = [key for key in names.used if key.name not in self.in_namesakes(record.retired)]
        if not record.used:
            return
        names.used += [key for key in record.used if key not in names.used]
        names.releases[record.release] = {*names.releases.pop(record.release, ()), *record.used}
        for kind in {key.kind for key in record.used}:
            if forgotten := {*[key for key in names.used if key.kind == kind][:-NAMES_MAX]}:
                names.used = [key for key in names.used if key not in forgotten]
                names.releases = {release: keys - forgotten for release, keys in names.releases.items()}
        for release in [*names.releases][:-RELEASES_KEPT]:
            keys = names.releases[release]
            if any(keys <= others for other, others in names.releases.items() if other != release):
                del names.releases[release]


def name_in(agent: str, key: str) -> KeyName | None:
    """Return the name of the business key under which the audit log shows an act of `agent`, if `key` is one."""
    if BUSINESS not in key or not (match := _NAMED.search(key)):
        return None
    (owner, _, last), kind = match[1].rpartition("."), plain_type(agent)
    return KeyName(match[1], kind, owner if kind == TOOL_SERVERS else "", capability=last)


def _forms(keys: Iterable[KeyName]) -> set[tuple[str, tuple[str, ...]]]:
    return {(key.name, key.by) for key in keys}


def _place(key: KeyName) -> str:
    return key.name.rpartition(".")[2]


def why_held(asked: KeyName, other: KeyName) -> str:
    """Return the cause of a hold, and its cures. The text has no value of a key."""
    retire, by = f"`aip effects retire {other.name}", ", ".join(other.by)
    if not asked.name:
        return (
            f"{asked.capability} has happened once per {by} as {other.name}, and now has no key, so it could act again. "
            f"Deploy it with its `once_per`, or give the key up with {retire}`"
        )
    if asked.by and asked.name == other.name:
        return (
            f"{other.name} has happened once per {by}, and is now asked for once per {', '.join(asked.by)}, so it could act "
            f"again. Deploy it with the earlier `once_per`, or accept the new one with {retire}`"
        )
    return (
        f"{asked.name} is asked for a value that {other.name} has taken, and may be that key under a new name. "
        f"If it is, run {retire} --successor {asked.name}`. If it is another act, run {retire}`"
    )
