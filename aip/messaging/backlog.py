"""Counts the open messages of a project by agent type, for `aip status`, the console and the metrics.

    count      messages
    ready      accepted and not running, also before a retry; and those that wait out an outage, a budget or a pause
    running    an attempt is under way, or a queue's consumer has a lease
    waiting    timers, sleeping work, and work that waits for a person or an outside event

The *backlog* is the messages that are ready. Every change of a message updates the counts, so the cost of reading them depends
on the number of agent types, and not on the number of messages. Outside events, queued effects and posts to URLs are left out.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from ..base.ids import EVENTS, is_channel, served_parts, type_of
from ..runtime.outages import service_away
from .addresses import is_url
from .states import ENDED, Message, MessageProgress, State, age_from

if TYPE_CHECKING:
    from ..results.status import Backlog, ServiceBacklog

# A heap is rebuilt once it has this many entries more than twice the times that are in use.
STALE_TIMES_MAX = 64
KINDS = ("ready", "running", "waiting")


def kind_in_backlog(message: Message, progress: MessageProgress) -> str:
    """Return the one of `KINDS` under which a message is counted, or "" if it is not counted."""
    to, state = message.recipient, progress.state
    if state in ENDED or message.keep_s or to.startswith(EVENTS) or is_url(to):
        return ""
    is_ready = state is State.ACCEPTED or (state is State.SCHEDULED and progress.is_stalled)
    return "ready" if is_ready else "running" if state is State.WORKING else "waiting"


class _Counts:
    """The open messages of one agent type."""

    def __init__(self) -> None:
        self.by_kind: Counter[str] = Counter()
        self.outages: Counter[str] = Counter()  # The ready messages that wait for a service, by its name.
        # The number of ready messages, by the time since which they are ready.
        self._ready: Counter[float] = Counter()
        self._times: list[float] = []  # A heap of those times. It may contain stale entries.

    def add_ready(self, since: float, count: int) -> None:
        if since not in self._ready:
            heapq.heappush(self._times, since)
        self._ready[since] += count
        if not self._ready[since]:
            self._ready.pop(since)
            if len(self._times) > 2 * len(self._ready) + STALE_TIMES_MAX:
                self._times = sorted(self._ready)

    def shown(self, now: float) -> Backlog:
        while self._times and self._times[0] not in self._ready:
            heapq.heappop(self._times)
        backlog: Backlog = {
            "ready": self.by_kind["ready"],
            "oldest_s": max(0.0, now - self._times[0]) if self._times else 0.0,
            "running": self.by_kind["running"],
            "waiting": self.by_kind["waiting"],
        }
        return {**backlog, "outages": dict(self.outages)} if self.outages else backlog


class BacklogIndex:
    def __init__(self) -> None:
        # The counts are kept by the recipients' address, with a placeholder for the agent's key.
        self._counts: dict[str, _Counts] = {}

    def count(self, message: Message, progress: MessageProgress, count: int) -> None:
        """Add `count` messages that have this recipient and progress. A negative `count` removes them."""
        if not (kind := kind_in_backlog(message, progress)):
            return
        if (counts := self._counts.get(address := _without_key(message.recipient))) is None:
            counts = self._counts[address] = _Counts()
        counts.by_kind[kind] += count
        if is_ready := kind == "ready":
            # A failed attempt does not make a message younger, but the end of a wait does.
            counts.add_ready(max(age_from(message, progress), 0.0 if progress.error else progress.at), count)
        if is_ready and progress.is_stalled and (service := service_away(progress.error)):
            counts.outages[service] += count
            if not counts.outages[service]:
                del counts.outages[service]
        if not counts.by_kind.total():
            del self._counts[address]

    def shown(self, now: float) -> Iterator[tuple[str, Backlog]]:
        """Yield the counts of each agent type or queue, with an address that stands for its recipients."""
        return ((address, counts.shown(now)) for address, counts in self._counts.items())


def _without_key(address: str) -> str:
    """Replace an agent's key, which may be user data, by a placeholder. A queue keeps its name."""
    run, name, _ = served_parts(address)
    return address if is_channel(address) else f"{type_of(address)}/{f'{run}.{name}:any' if run else 'any'}"


def by_service(rows: Iterable[ServiceBacklog]) -> list[ServiceBacklog]:
    """Add up the rows of each service, which may come from several agent types and partitions."""
    services: dict[tuple[str, str], ServiceBacklog] = {}
    for row in rows:
        if (total := services.setdefault((row["project"], row["service"]), row)) is not row:
            _add(total, row)
            for agent, counts in row["agents"].items():
                if total["agents"].setdefault(agent, counts) is not counts:
                    _add(total["agents"][agent], counts)
    return [services[key] for key in sorted(services)]


def _add(total: Backlog, more: Backlog) -> None:
    for kind in ("ready", "running", "waiting"):
        total[kind] += more[kind]
    total["oldest_s"] = max(total["oldest_s"], more["oldest_s"])
    if "outages" in more:
        total["outages"] = dict(Counter(total.get("outages", {})) + Counter(more["outages"]))
