"""Remembers the names of a project's lasting keys, so that an edited key does not free its values (semantics E15).

A claim is stored under a hash of its key's name and value (`business_keys.py`). After `pay` has become `transfer`, a paid
invoice looks new. But `ship` may rightly follow `charge` under one order's id, and the name of a `ctx.effect` shows only when it
runs. So the shard notes which release has used which names, and has one rule, in whichever way a key is made:

    A new act is *held* if another key of its plan or class has acted for the same value or the same call (`key_traces.py`),
    unless the two keys are known to be two acts.

They are two acts if the running code still declares the other key, or if one release has used both. Work that takes the
old branch of a `ctx.patched` counts as a release of its own, since that branch may keep an old name. A release may also keep an
old name on one road, and rename it on another. So two names from `ctx.once` in one class must have come with the same release,
or one piece of work must have used both.

A business key that keeps its place and changes its form has no values to compare, so all its requests are held. That is one
with other arguments in `once_per`, and one whose capability or effect now has no key.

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

NAMES_MAX = (
    256  # Beyond this many names of one class and scope, the oldest is forgotten. Code may compute its names.
)
RELEASES_KEPT = 64  # An earlier release is forgotten if another one has used all its names.
EARLIER = "earlier"  # The release of the names that only the audit log shows.
TOOL_SERVERS = "tool-server"  # The class of all MCP servers, which `KeyName.server` tells apart.
OF_AGENT, OF_PLAN = "agent", "plan"  # The scopes of older keys (`KeyName`).
_NAMED = re.compile(r"(?:\A|:)once:([^/ ]+)/")


class Names(msgspec.Struct, array_like=True):
    """The names of one project's keys."""

    used: list[KeyName] = []  # The oldest comes first. A retired name is removed.
    releases: dict[str, set[KeyName]] = {}  # The names that each release has used, also the retired ones.
    successors: dict[str, str] = {}
    first_releases: dict[str, str] = {}  # The release that has first used each name.
    together: set[tuple[str, str]] = set()  # Sorted pairs of names that one piece of work has used.
    retirements: dict[str, int] = {}  # How often a person has retired each name.


class KeyNames:
    """The names of one project, where `namesakes` has the names of each renamed class (`BusinessKeys`)."""

    def __init__(self, project: str, names: Names, namesakes: Mapping[str, list[str]]) -> None:
        self._project, self._names, self._namesakes = project, names, namesakes
        if not names.first_releases:  # An earlier format has not noted them.
            names.first_releases = {key.name: EARLIER for key in names.used}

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

    def _in_use_with(self, use: KeyUse) -> set[tuple[str, tuple[str, ...]]]:
        """Return the name and arguments of each key that the code declares, or that one release has used with the asked one."""
        asked, own, forms = use.asked, self.aliases(use.asked.name), {*use.declared, *_forms(use.beside)}
        for release, keys in self._names.releases.items():
            if release in (use.release, use.plan_release) or any(
                key.name and key.name in own and (key.by == asked.by or not key.by) for key in keys
            ):
                forms |= _forms(keys)
        return {(alias, by) for name, by in forms for alias in self.aliases(name)}

    def _is_of_class(self, asked: KeyName, other: KeyName) -> bool:
        return other.kind in self._kinds(asked.kind) and other.server == asked.server

    def changed_form(self, use: KeyUse) -> KeyName | None:
        """Return the business key whose place the request has, with other arguments in `once_per` or without a key."""
        asked = use.asked
        if asked.name and not asked.by:
            return None
        for other in self._names.used:
            if not self._is_of_class(asked, other) or (other.plan and asked.plan not in ("", other.plan)):
                continue
            if asked.name:
                has_changed = other.name in self.in_namesakes(asked.name) and other.by not in ((), asked.by)
                has_changed = has_changed and (other.name, other.by) not in self._in_use_with(use)
            elif asked.effect:
                has_changed = self._has_lost(use, other)
            else:
                has_changed = bool(other.by) and other.capability == asked.capability
                has_changed = has_changed and other.name not in dict(self._in_use_with(use))
            if has_changed:
                return other
        return None

    def suspects(self, use: KeyUse) -> Iterator[tuple[KeyName, bool]]:
        """Yield each other key that the request may stand for, the likeliest first, and whether one release used both."""
        asked, own, in_use = use.asked, self.aliases(use.asked.name), dict(self._in_use_with(use))
        at_hand = {alias for name, _ in (*use.declared, *_forms(use.beside)) for alias in self.aliases(name)}
        if not asked.name:  # No name vouches for an act without a key, so its own form does.
            in_use |= dict(
                _forms(key for keys in self._names.releases.values() if asked in keys for key in keys)
            )
        for other in sorted(
            self._names.used, key=lambda key: (key.capability != asked.capability, key.by != asked.by)
        ):
            if other.name in own or other.name in at_hand:
                continue
            is_of_class = self._is_of_class(asked, other)
            if other.name not in in_use:
                # The author's own text has never held beyond its plan.
                spans_plans = OF_AGENT not in (asked.scope, other.scope) or other.plan == asked.plan
                if other.plan == asked.plan != "" or (is_of_class and spans_plans):
                    yield other, False
            elif (
                is_of_class
                and _is_once(asked)
                and _is_once(other)
                and not self._are_two_acts(use, other.name)
            ):
                yield other, True

    def _has_lost(self, use: KeyUse, other: KeyName) -> bool:
        """Return whether an effect without a key had the key `other`, and no release is known to make it in both ways."""
        asked, names = use.asked, self.aliases(other.name)
        has_moved = other.capability != asked.capability
        return other in use.lost and not any(
            key.name in names and (has_moved or key.capability == asked.capability)
            for release, keys in self._names.releases.items()
            if release == use.release or asked in keys
            for key in keys
        )

    def _are_two_acts(self, use: KeyUse, other: str) -> bool:
        """Return whether the request's name and `other` have come together, or work or a person has told them apart."""
        names, first = self._names, self._names.first_releases
        return any(
            first.get(own, use.release) == first.get(name, use.release)
            or _pair(own, name) in names.together
            or not names.retirements.keys().isdisjoint((own, name))
            for own in self._known_aliases(use.asked.name)
            for name in self._known_aliases(other)
        )

    def _known_aliases(self, name: str) -> list[str]:
        return [alias for alias in self.aliases(name) if alias in self._names.first_releases] or [name]

    def retirements(self, name: str) -> int:
        return sum(self._names.retirements.get(alias, 0) for alias in self.in_namesakes(name))

    def decide_use(self, use: KeyUse, of_work: Iterable[str] = ()) -> NamesRecord | None:
        """Return the record that notes the names of a request which is not held, or None if they are known.

        `of_work` has the names under which the request's work has taken the same value in other calls.
        """
        asked, releases = use.asked, filter(None, (use.release, use.plan_release))
        known = [self._names.releases.get(release, ()) for release in releases]
        keys = (key for key in dict.fromkeys((*use.beside, asked)) if key.name or key.effect)
        new = tuple(key for key in keys if not all(key in used for used in known))
        others = {*of_work, *(key.name for key in use.beside if _is_once(key))} if _is_once(asked) else ()
        pairs = tuple(_pair(asked.name, name) for name in sorted(others) if not self._are_two_acts(use, name))
        if not (new or pairs):
            return None
        return NamesRecord(self._project, use.release, new, together=pairs, plan_release=use.plan_release)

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
        if successor and any(key.scope and key.name in (name, successor) for key in self._names.used):
            raise UsageError(
                "only business keys can share their values, since an older key has no claims",
                hint=f"cancel the held work that has happened already, and then run: aip effects retire {name}",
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
            names.retirements[record.retired] = names.retirements.get(record.retired, 0) + 1
        names.together.update(record.together)
        if not record.used:
            return
        names.used += [key for key in record.used if key.name and key not in names.used]
        names.first_releases = {
            key.name: record.release for key in record.used if key.name
        } | names.first_releases
        for release in filter(None, (record.release, record.plan_release)):
            names.releases[release] = {*names.releases.pop(release, ()), *record.used}
        for group in {(key.kind, key.scope) for key in record.used}:
            if forgotten := {*[key for key in names.used if (key.kind, key.scope) == group][:-NAMES_MAX]}:
                names.used = [key for key in names.used if key not in forgotten]
                names.releases = {release: keys - forgotten for release, keys in names.releases.items()}
                gone = {key.name for key in forgotten} - {key.name for key in names.used}
                names.first_releases = {
                    name: at for name, at in names.first_releases.items() if name not in gone
                }
                names.together = {pair for pair in names.together if gone.isdisjoint(pair)}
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


def _pair(first: str, second: str) -> tuple[str, str]:
    return min(first, second), max(first, second)


def _is_once(key: KeyName) -> bool:
    return bool(key.name) and not (key.by or key.scope)


def effect_of(key: KeyName) -> str:
    """Return the name of the effect that has used a key from `ctx.once`, or "" for any other key."""
    return (key.effect or key.name.rpartition(".")[2]) if _is_once(key) else ""


def why_held(asked: KeyName, other: KeyName, has_its_value: bool = False) -> str:
    """Return the cause of a hold, and its cures. The text has no value of a key."""
    retire, by = f"`aip effects retire {other.name}", ", ".join(other.by)
    if has_its_value:
        return (
            f"{asked.name} is asked for a value that {other.name} has taken, and may be that key under a new name. "
            f"If it is, run {retire} --successor {asked.name}`. If it is another act, run {retire}`"
        )
    if not asked.name and asked.effect == effect_of(other) != "":
        return (
            f"the effect {asked.effect} has happened once per value as {other.name}, and now has no `ctx.once`, so it could "
            f"act again. Deploy it with its `ctx.once`, or give the key up with {retire}`"
        )
    if not (asked.name or asked.effect):
        return (
            f"{asked.capability} has happened once per {by} as {other.name}, and now has no key, so it could act again. "
            f"Deploy it with its `once_per`, or give the key up with {retire}`"
        )
    if asked.name == other.name and asked.by and other.by:
        return (
            f"{other.name} has happened once per {by}, and is now asked for once per {', '.join(asked.by)}, so it could act "
            f"again. Deploy it with the earlier `once_per`, or accept the new one with {retire}`"
        )
    if asked.name == other.name:
        return (
            f"an equal request has had another value in the key {other.name} under an earlier release, so it could "
            f"act again. Deploy it with the earlier key, or accept the new values with {retire}`"
        )
    return (
        f"{asked.name or asked.effect} is asked for a value or a call for which {other.name} has acted, and may be that act "
        f"with an edited key. If it is, cancel the held work, or deploy the earlier key. If it is another act, run {retire}`"
    )
