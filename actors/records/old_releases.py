"""The earlier releases of a service on which begun messages finish, after `aip submit --update --finish-old` (semantics R14).

    step                                                                                     in
    1  The check of the update names the messages that do not fit, or that it cannot try.    `client/deployment/old_work.py`
    2  The update's one write stores them, with the pools of the release that it replaces.   `root/service_updates.py`
    3  A cell passes each call on to the release that it belongs to.                         `runtime/addresses.py`
    4  The two releases take turns with an agent's one record.                               `shard/old_work.py`
    5  A message leaves the list when it has ended, and a release with its last message.     `root/old_releases.py`

A message stays at each agent at which it has unfinished work, so that a caller and its callee remain of one release. Its calls
to other agents get the new code. It still passes the service's run, whose present rules, budget and kill orders apply.

Each later release is compared with the old ones (`old_work.py`). Work that can no longer stay is held if it does not fit.
"""

from __future__ import annotations

import time
from collections.abc import Container, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from aip.base.ids import served_parts

from .pool import PoolSpec

if TYPE_CHECKING:
    from aip.runtime.transcripts.transcript import Work
    from aip.storage.settings import Home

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
