"""Finds the stored business keys, sums, states and messages that a release would leave behind (`update_check.py`).

Each finding comes from the store, so it does not matter how many releases ago a thing was stored. All journals are read as
copies, and so no platform has to run.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import filterfalse
from typing import NamedTuple

from aip.actors.records.declared_keys import keys_of_plan
from aip.actors.records.pool import run_of, service_pool_name
from aip.actors.records.run_spec import RunSpec
from aip.actors.records.unfinished import latest_run

from ...base.formats.spelling import identity
from ...base.ids import base_type, is_standing, lineage, name_in_plan, plain_type, project_of
from ...governance.policy import rule_memory
from ...governance.policy.rule_series import Series, replaced_by
from ...messaging import messages
from ...messaging.fit import wrong_names, wrong_values
from ...messaging.states import ENDED, Message
from ...migrations import key_names
from ...migrations.rule_sums import series_of_run
from ...runtime.journal.log import open_copy
from ...runtime.journal.state_journal import replay
from ...runtime.ports import KeyName
from ...runtime.state.checkpoint import CheckpointTable, ShardState
from ...runtime.state.checkpoint_records import FORM
from ...runtime.state.passivated_agents import STATE
from ...storage import stores
from ...storage.settings import Home
from .keyed_agents import KEEP, LEAVES, keyed_names, left_behind, with_inner

NAMED_MAX = 5


class Finding(NamedTuple):
    """One kind of harm. `harm` continues a sentence whose subject is the release, and `items` name the things concerned."""

    harm: str
    items: Sequence[str]
    cure: str

    def __str__(self) -> str:
        more = [f"and {len(self.items) - NAMED_MAX:,} more"] * (len(self.items) > NAMED_MAX)
        return "\n  ".join([f"{self.harm}:", *self.items[:NAMED_MAX], *more])


class Orphans:
    """Compares the release `new` with the store. `running` is the service or class that it replaces, if there is one."""

    def __init__(self, home: Home, new: RunSpec, running: RunSpec | None) -> None:
        self._home, self._new, self._running = home, new, running
        self._before = running.types if running else {}
        self._service = service_pool_name(new.project, new.plan)

    @cached_property
    def _table(self) -> CheckpointTable:
        replay(open_copy(stores.CHECKPOINTS.at(self._home), FORM), state := ShardState())
        if state.table.business.lacks_names:
            for record in key_names.survey(self._home, key_names.declared_keys(self._home)):
                state.table.apply(record)
        return state.table

    def findings(self) -> list[Finding]:
        return [
            found
            for found in (self.keys(), self._sums(), self._states(), self._keyed_states(), self._messages())
            if found.items
        ]

    def keys(self) -> Finding:
        """Find the stored keys from `once_per` that the release lacks. Those from `ctx.once` show only at run time."""
        for name in self._before.keys() & self._new.types.keys():  # A renamed class keeps its keys.
            self._table.business.rename(self._new.types[name], [self._before[name]])
        names, lost = self._table.business.names_of(self._new.project), list[KeyName]()
        for spec in with_inner(self._new):
            declared = {(identity(key.name), key.by) for key in keys_of_plan(spec)}
            of_classes = (key for kind in spec.types.values() for key in names.of_class(plain_type(kind)))
            for key in (*names.of_plan(spec.plan), *(key for key in of_classes if not key.plan)):
                own = {identity(name) for name in names.in_namesakes(key.name)}
                others = {identity(name) for name in names.aliases(key.name)} - own
                if key.by and not any(
                    name in others or (name in own and by == key.by) for name, by in declared
                ):
                    lost.append(key)
        return Finding(
            "would no longer find what was done once, and could do that again",
            sorted({f"under {key.name} by {', '.join(key.by)}" for key in lost}),
            "keep `once_per` with its arguments and its name, which `once_as` can give; or declare a new name with "
            "`aip effects retire NAME --successor NEW`; or give the key up with `aip effects retire NAME`",
        )

    def _sums(self) -> Finding:
        """Find the sums that no rule counts any more, if a new sum takes their place and cannot be sure of their amounts."""
        lost, now = list[Series](), time.time()
        earlier = {series for spec in with_inner(self._running) for series in series_of_run(spec)}
        for spec in with_inner(self._new):
            if not (declared := series_of_run(spec)) - earlier:
                continue
            replay(
                open_copy(stores.RULE_MEMORY.at(self._home), rule_memory.FORM),
                kept := rule_memory.RuleMemory(),
            )
            kept.name_sums(earlier, now)
            counting = {series for series, times in kept.series.items() if not times.has_ended(now)}
            for heir in declared - earlier - counting:
                lost += filterfalse(heir.covers, replaced_by(heir, declared, kept.series, now))
        return Finding(
            "would begin a sum with another `of`, fewer groups or a longer period, which may lack what these have counted",
            sorted({*map(str, lost)}),
            "keep a rule with that `capability` and `total` beside the new one, until its period has ended; "
            "or force the release, and the new sum goes on from their present totals",
        )

    @cached_property
    def _keyed(self) -> dict[str, str]:
        """The plan's name for each class whose agents belong to no run, by its type without the code's digest."""
        return {
            base_type(spec.types[name]): name
            for spec in filter(None, (self._running, self._new))
            for name in keyed_names(spec)
            if name in self._new.types
        }

    def _name_of(self, address: str) -> str:
        """Return the plan's name for the agent at an address, or "" if the release has nothing to do with it."""
        if not is_standing(address):
            return name_in_plan(address) if self._running and run_of(address) == self._running.run else ""
        kind, names = base_type(address), {*self._before, *(self._running.earlier if self._running else ())}
        if kind.removeprefix(f"{self._new.plan}.") in names - {kind}:
            return kind.removeprefix(f"{self._new.plan}.")
        return self._keyed.get(kind, "") if project_of(address) == self._new.project else ""

    @cached_property
    def states(self) -> dict[str, list[str]]:
        """The addresses of the agents that have a checkpoint, by their names in the plan."""
        store, runs = self._table.store, [self._running.run] if self._running and self._running.run else []
        standing = (kind for kind in store.standing() if base_type(kind) in self._keyed)
        # A service's agent stays under the address of an earlier run until its next message.
        versions = self._table.succession.of_service(self._service) if self._new.serves else ()
        inherited = {lineage(f"{version}.") for version in versions}
        found: dict[str, list[str]] = {}
        for address in store.of_lineages({*map(lineage, store.of_runs(runs)), *standing, *inherited}, STATE):
            if name := name_in_plan(address) if lineage(address) in inherited else self._name_of(address):
                found.setdefault(name, []).append(address)
        return found

    def _states(self) -> Finding:
        """Find the states of agents that the release removes, or that an earlier one has removed and that may be back."""
        types, before = (
            self._new.types,
            self._before.keys() or self._table.succession.last_names(self._service),
        )
        added = {plain_type(kind) for name, kind in types.items() if name not in before}
        lost = [
            f"{name}, with {len(agents):,}"
            for name, agents in sorted(self.states.items())
            if name not in types and (name in before or plain_type(agents[0]) in added)
        ]
        return Finding(
            "would leave behind the stored states of agents that it no longer has",
            lost,
            "keep the agent's name in the plan, since states follow that name, also to another class",
        )

    def _keyed_states(self) -> Finding:
        """An update moves the agents with a `key` by their names, but a submission does not."""
        stored = self._table.store.standing().keys() - self._table.succession.successors.keys()
        last = "" if self._running else latest_run(self._home, self._new.project, self._new.plan)
        return Finding(LEAVES, left_behind(self._home, self._new, last, stored.__contains__), KEEP)

    def _messages(self) -> Finding:
        """Find the accepted messages and timers that the release's capabilities would not take."""
        new, old = self._new.manifests(), self._running.manifests() if self._running else {}
        found: dict[str, list[str]] = {}
        for message in _open_messages(self._home, self._new.project):
            if not (name := self._name_of(message.recipient)) or name.startswith(("models.", "tools.")):
                continue
            faults = wrong_names(new.get(name), message)
            if name in old:
                # Bad input is no fault of the release. A timer counts anyway, since an earlier release may have broken it.
                known = [
                    *(() if message.timer else wrong_names(old[name], message)),
                    *wrong_values(old[name], message),
                ]
                faults = [
                    fault for fault in (*faults, *wrong_values(new.get(name), message)) if fault not in known
                ]
            for fault in faults[:1]:
                found.setdefault(f"{name}.{message.capability} {fault}", []).append(message.id)
        return Finding(
            "would stop accepted messages or timers",
            [
                f"{text} ({ids[0]}{f' and {len(ids) - 1:,} more' * (len(ids) > 1)})"
                for text, ids in found.items()
            ],
            "keep the agent, the capability and its parameters, and give new ones a default; or let these messages end "
            "first, or cancel them: `aip messages cancel ID`",
        )


def _open_messages(home: Home, project: str) -> Iterator[Message]:
    for folder in (messages.folder(home, project), *stores.PARTITIONS.at(home, project).glob("*")):
        replay(open_copy(folder, messages.FORM), stored := messages.Messages())
        for message, progress in stored.listed():
            if progress.state not in ENDED and not message.keep_s:
                yield message
