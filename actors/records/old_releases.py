"""The earlier releases of a service on which begun messages finish, after `aip submit --update --finish-old` (semantics R14).

    step                                                                                     in
    1  The check of the update names the messages that do not fit, or that it cannot try.    `client/deployment/old_work.py`
    2  The update's one write stores them, with the pools of the release that it replaces.   `root/service_updates.py`
    3  A cell passes each call on to the release that it belongs to.                         `runtime/addresses.py`
    4  The two releases take turns with an agent's one record.                               `shard/old_work.py`
    5  A message leaves the list when it has ended, and a release with its last message.     `root/old_releases.py`

A message stays at each agent at which it has unfinished work, so that a caller and its callee remain of one release. Its calls
to other agents get the new code. It still passes the service's run, whose present rules, budget and kill orders apply.

Each later release is compared with the old ones again. Work that can no longer stay is held if it does not fit, as by default.
"""

from __future__ import annotations

import time
from collections.abc import Container, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from aip.base.ids import plain_type, served_parts

from .pool import PoolSpec

if TYPE_CHECKING:
    from aip.runtime.transcripts.transcript import Work
    from aip.storage.settings import Home

    from .run_spec import RunSpec

SEARCH_S_MAX = 30.0


class OldRelease(msgspec.Struct, frozen=True):
    bundle: str
    replaced_s: float  # When the check of the update began.
    types: dict[str, str]  # The types of the agents that may finish work, by their names in the plan.
    pools: list[PoolSpec]
    keys: frozenset[str]  # The business keys that its code declares.
    # A digest of the schema of each agent's `State`. An agent that has no `State`, or has `on_upgrade`, has none.
    state_shapes: dict[str, str] = {}
    work: dict[
        str, frozenset[str]
    ] = {}  # The keys in the addresses of its agents, by the id of each message.
    # The types that have followed its own, and whether it can go on with a state that they have written.
    later: dict[str, bool] = {}
    is_settled: bool = False  # Whether the turns that ran during the update have ended.

    def has(self, work: Work) -> bool:
        return work.agent.partition("/")[2] in self.work.get(work.labels.get("message", ""), ())

    def with_work(self, works: Iterable[Work]) -> OldRelease:
        """Return this release with those of `works` that belong to a message and to one of its agents."""
        kept = dict(self.work)
        for work in works:
            if (message := work.labels.get("message")) and served_parts(work.agent)[1] in self.types:
                kept[message] = kept.get(message, frozenset()) | {work.agent.partition("/")[2]}
        return replace(self, work=kept)

    def only(self, names: Container[str], messages: Container[str]) -> OldRelease:
        """Return this release with only these agents and messages."""
        work = {
            message: frozenset(key for key in keys if served_parts(f"/{key}")[1] in names)
            for message, keys in self.work.items()
            if message in messages
        }
        return replace(
            self,
            types={name: kind for name, kind in self.types.items() if name in names},
            work={message: keys for message, keys in work.items() if keys},
        )

    def hindrance(self, name: str, new: RunSpec) -> str:
        """Return why the agent `name` of this release cannot finish work beside the release `new`, or ""."""
        if name not in self.types:
            return "its agent is reentrant, or is no agent that the service's callers address by a key"
        if name not in new.serves or plain_type(new.types[name]) != plain_type(self.types[name]):
            return "the update removes its agent, or gives it a class of another name"
        if new.types[name] == self.types[name]:
            return "the update does not change its agent's code"
        if new.manifests()[name].get("reentrant"):
            return "the update makes its agent reentrant"
        if added := _keys(new) - self.keys:
            return f"the old code would act without the new business key {min(added)}"
        return ""


def leaving(running: RunSpec, now: float) -> OldRelease:
    """Describe the running release of a service, with no work yet."""
    manifests = running.manifests()
    # A reentrant agent may wait for a call to itself, which the other release could not answer meanwhile.
    types = {name: running.types[name] for name in running.serves if not manifests[name].get("reentrant")}
    return OldRelease(running.bundle, now, types, [use.spec for use in running.pools], _keys(running))


def _keys(spec: RunSpec) -> frozenset[str]:
    from .declared_keys import keys_of_plan  # Imported late: the parser of plans is slow to import.

    return frozenset(f"{key.name} by {', '.join(key.by)}" for key in keys_of_plan(spec) if key.name)


def in_force(spec: RunSpec) -> list[OldRelease]:
    """Return a service's old releases, without the agents whose present code no update has compared with them."""
    return [
        old.only({name for name in old.types if spec.types.get(name) in old.later}, old.work)
        for old in spec.old_releases
    ]


def carried(releases: Iterable[OldRelease], known: RunSpec, fresh: RunSpec) -> tuple[OldRelease, ...]:
    """Return what remains of these releases after an update from `known` to `fresh`."""
    remaining = []
    for old in releases:
        # A release in between may have given the state another meaning, so a difference lasts.
        later = {
            fresh.types[name]: old.later.get(known.types[name], True)
            and old.state_shapes.get(name) == fresh.state_shapes.get(name, "")
            for name in old.types
            if not old.hindrance(name, fresh)
        }
        names = {name for name in old.types if fresh.types.get(name) in later}
        remaining.append(replace(old.only(names, old.work), later=old.later | later))
    return tuple(old for old in remaining if old.work or (old.types and not old.is_settled))


def unfinished_work(home: Home, run: str, since_s: float = 0.0) -> Iterator[tuple[Work, str]]:
    """Yield the durable work of a run that has neither succeeded nor failed, with its state, the latest first."""
    from aip.orchestration.stored_runs.transcript_reader import LISTED_MAX
    from aip.orchestration.stored_runs.transcripts import transcript_reader

    reader, until_s = transcript_reader(home), time.monotonic() + SEARCH_S_MAX
    before: str | None = ""
    while before is not None and time.monotonic() < until_s:
        page = reader.transcripts(run=run, since_s=since_s, limit=LISTED_MAX, before=before)
        for row in page["transcripts"]:
            if row["state"] not in ("succeeded", "failed") and (log := reader.log(row["id"])):
                yield log.work, row["state"]
        before = page["next"]
