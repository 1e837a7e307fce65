"""Notifications of work that waits for people: which are due, and what they say (semantics K14). Pure.

The waiting work is durable already, so only the keys of what each receiver has heard are journaled. After a crash or an outage a
receiver gets what still waits, and no arguments are stored a second time. Of texts that agents or users wrote, an event has only
a call's arguments, and only if its work is known to have seen no labelled data.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode

from ...runtime.notifications import Failed, NotificationQueue, Record, Settled
from .events import WAITING, encode
from .settings import NotifySettings, Receiver

ARGUMENTS_CHARS_MAX = 1_000  # The console shows them all.
IDS_MAX = 100  # Of a summary.
WINDOW_S = 60.0
BUDGET_QUIET_S = 86_400.0  # A service's limit is spent whenever it has refused its last call, which may change with each call.
TITLES = {
    "approval": "Approval needed",
    "question": "Answer needed",
    "login": "Login needed",
    "doubt": "Effect in doubt",
    "budget": "Budget spent",
    "failed": "Messages failed",
    "stalled": "Messages stalled",
    "rollback": "Update rolled back",
}

Change = tuple[
    str, list[str], bool
]  # A receiver, keys, and whether it has heard of them or they are forgotten.


class Waiting(NamedTuple):
    """`id` is that of `aip approve`; another `occasion` makes it news again. `facts` has names and numbers only."""

    kind: str
    id: str
    project: str
    about: str
    facts: Mapping[str, Any]
    arguments: Any = None
    occasion: Any = None
    is_private: bool = False  # It is in a person's conversation.

    def concerns(self, receiver: Receiver) -> bool:
        """A question or a login outside of conversations has nobody in front of it, so those who approve hear of it too."""
        is_unattended = self.kind in ("question", "login") and not self.is_private
        is_wanted = self.kind in receiver.events or (is_unattended and "approval" in receiver.events)
        return is_wanted and self.project == receiver.project

    @property
    def key(self) -> str:
        return f"{'limit' if 'limit' in self.facts else self.kind}-{_digest(self.id, self.occasion)}"


def _digest(*about: Any) -> str:
    return hashlib.sha256(json.dumps(about).encode()).hexdigest()[:32]


class Heard(defaultdict[str, set[str]]):
    """By receiver, the keys that need no further notification."""

    def __init__(self) -> None:
        super().__init__(set)

    def apply(self, receiver: str, keys: Iterable[str], is_heard: bool) -> None:
        (self[receiver].update if is_heard else self[receiver].difference_update)(keys)


class Announcer:
    """Fills a queue of its own, so that no kill order waits behind an approval. `keep` journals a change of `heard`."""

    def __init__(self, heard: Heard, keep: Callable[[Change], None], source: str) -> None:
        self.outbox = NotificationQueue()
        self._heard, self._keep, self._source = heard, keep, source
        self._covers: dict[tuple[str, str], list[str]] = {}  # By receiver and id of a queued notification.
        self._recent: defaultdict[str, deque[float]] = defaultdict(deque)
        self._summed_at: dict[str, float] = {}
        self._gone_at: dict[str, float] = {}

    def update(
        self, found: Iterable[Waiting], settings: NotifySettings, now: float, is_whole: bool = True
    ) -> None:
        """Queue the news among what waits. Only a list that `is_whole` shows that something waits no longer."""
        waiting = {one.key: one for one in found}
        if is_whole:
            self._forget(waiting, now)
        for name, receiver in settings.receivers.items():
            if (first := self.outbox.head(name)) is not None and not first.left:
                continue
            news = [
                one for key, one in waiting.items() if one.concerns(receiver) and key not in self._heard[name]
            ]
            for group in self._groups(name, news, receiver.per_minute, now):
                event = self._event(group, receiver, settings.console_url, now)
                self._covers[name, event["id"]] = [one.key for one in group]
                for record in self.outbox.queue(event["id"], encode(event), [name], now):
                    self.outbox.apply(record)

    def settle(self, records: Iterable[Record]) -> None:
        for one in records:
            if isinstance(one, Settled):
                self._change(one.receiver, self._covers.pop((one.receiver, one.id), []), True)
            elif isinstance(one, Failed) and one.left:  # The other addresses have heard.
                self._change(
                    one.receiver,
                    [
                        key
                        for key in self._covers.get((one.receiver, one.id), ())
                        if key not in self._heard[one.receiver]
                    ],
                    True,
                )

    def is_due(self, one: Waiting, settings: NotifySettings) -> bool:
        """Whether a receiver has yet to hear of it."""
        return any(
            one.concerns(to) and one.key not in self._heard[name] for name, to in settings.receivers.items()
        )

    def _change(self, receiver: str, keys: list[str], is_heard: bool) -> None:
        if keys:
            self._heard.apply(receiver, keys, is_heard)
            self._keep((receiver, keys, is_heard))

    def _forget(self, waiting: Mapping[str, Waiting], now: float) -> None:
        for (name, id), keys in list(self._covers.items()):
            if waiting.keys().isdisjoint(keys):
                del self._covers[name, id]
                self.outbox.apply(Settled(name, id, told=False))
        gone = set[str]().union(*self._heard.values()) - waiting.keys()
        self._gone_at = {key: self._gone_at.get(key, now) for key in gone if key.startswith("limit")}
        gone -= {key for key, at in self._gone_at.items() if now - at < BUDGET_QUIET_S}
        for name, heard in self._heard.items():
            self._change(name, sorted(heard & gone), False)

    def _groups(self, name: str, news: list[Waiting], per_minute: int, now: float) -> list[list[Waiting]]:
        """One notification for each if the minute has room for all; else one for all, once a minute."""
        recent = self._recent[name]
        while recent and recent[0] <= now - WINDOW_S:
            recent.popleft()
        if len(recent) + len(news) <= per_minute:
            recent.extend([now] * len(news))
            return [[one] for one in news]
        if now - self._summed_at.get(name, -WINDOW_S) < WINDOW_S:
            return []
        self._summed_at[name] = now
        return [news]

    def _event(self, group: Sequence[Waiting], receiver: Receiver, url: str, now: float) -> dict[str, Any]:
        first, query = group[0], {"project": receiver.project}
        if len(group) > 1:
            kind, id = "summary", f"summary-{_digest(*sorted(one.key for one in group))}"
            title = f"{len(group)} more things wait for a person"
            data = {**Counter(one.kind for one in group), "ids": [one.id for one in group[:IDS_MAX]]}
        else:
            kind, id, title = first.kind, first.key, f"{TITLES[first.kind]}: {first.about[:200]}"
            data = {"id": first.id, **{name: one for name, one in first.facts.items() if one}}
            query["approval"] = first.id
            if receiver.arguments and first.arguments is not None:
                text = json.dumps(first.arguments, ensure_ascii=False)
                data["arguments"] = (
                    text if len(text) <= ARGUMENTS_CHARS_MAX else f"{len(text)} characters, in the console"
                )
        return {
            "specversion": "1.0",
            "id": id,
            "source": self._source,
            "type": WAITING + kind,
            "subject": title,
            "time": datetime.fromtimestamp(now, UTC).isoformat().replace("+00:00", "Z"),
            "datacontenttype": "application/json",
            "data": {"project": receiver.project, **data, "link": f"{url}/console?{urlencode(query)}"},
        }
