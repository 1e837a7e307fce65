"""Builds notifications about items that wait for a person, such as approval requests (semantics K14).

The module also decides when each notification is due. It does no I/O.

The waiting items are already stored durably. So the journal records only which items were reported to each receiver. After a
crash or an outage, a receiver is notified of the items that still wait.

A notification contains no text from agents or users, unless its receiver asks for a call's arguments. Even then they are left
out if the run or conversation may have seen labelled data.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode

from ...runtime import stranded
from ...runtime.notifications import Failed, NotificationQueue, Record, Settled
from .events import WAITING, encode
from .settings import NotifySettings, Receiver

ARGUMENTS_CHARS_MAX = 1_000  # Longer arguments are shown only in the console.
IDS_MAX = 100  # The maximum number of ids listed in a summary notification.
WINDOW_S = 60.0
# A "budget spent" notification is not repeated for this long, since a service's budget can alternate between spent and
# available with every call.
BUDGET_QUIET_S = 86_400.0
TITLES = {
    "approval": "Approval needed",
    "question": "Answer needed",
    "login": "Login needed",
    "doubt": "Effect in doubt",
    "budget": "Budget spent",
    "failed": "Messages failed",
    "stalled": "Messages stalled",
    "failed_run": "Run failed",
    "abandoned": "Call abandoned",
    "dropped": "Planned times dropped",
    "failing_update": "Update fails",
    "rollback": "Update rolled back",
    "chat": "New message in a conversation",
}

# A journal record: (receiver, keys of waiting items, True to mark them as notified or False to forget them).
Change = tuple[str, list[str], bool]


class Waiting(NamedTuple):
    """An item that waits for a person, such as an approval request, a question or a run with a spent budget.

    `id` is the argument for `aip approve`. `occasion` tells repeated waits with the same `id` apart, so that each gets a
    notification. `facts` holds details for the notification, limited to names and numbers.
    """

    kind: str
    id: str
    project: str
    about: str
    facts: Mapping[str, Any]
    arguments: Any = None
    occasion: Any = None
    is_private: bool = False  # Whether the item belongs to a person's conversation.

    def concerns(self, receiver: Receiver) -> bool:
        """Return whether the receiver subscribes to this item.

        A receiver that subscribes to approvals also gets the questions and login requests that belong to no conversation, since
        no user would see those in a chat. One that subscribes to `failed` also gets stranded work. A failing update
        also goes to the subscribers of `rollback`.
        """
        is_unattended = self.kind in ("question", "login") and not self.is_private
        event = "failed" if self.kind in stranded.KINDS else self.kind
        is_wanted = event in receiver.events or (is_unattended and "approval" in receiver.events)
        is_wanted |= self.kind == "failing_update" and "rollback" in receiver.events
        return is_wanted and self.project == receiver.project

    @property
    def key(self) -> str:
        return f"{'limit' if 'limit' in self.facts else self.kind}-{_digest(self.id, self.occasion)}"


def _digest(*about: Any) -> str:
    return hashlib.sha256(json.dumps(about).encode()).hexdigest()[:32]


class Heard(defaultdict[str, set[str]]):
    """For each receiver, the keys of the waiting items that need no further notification."""

    def __init__(self) -> None:
        super().__init__(set)

    def apply(self, receiver: str, keys: Iterable[str], is_heard: bool) -> None:
        (self[receiver].update if is_heard else self[receiver].difference_update)(keys)


class Announcer:
    """Queues notifications about items that wait for a person, such as approval requests.

    These notifications have their own queue, so they never delay the notifications about kill orders. `heard` tracks which
    items were reported to each receiver. The callback `keep` journals each change to `heard`.
    """

    def __init__(self, heard: Heard, keep: Callable[[Change], None], source: str) -> None:
        self.outbox = NotificationQueue()
        self._heard, self._keep, self._source = heard, keep, source
        # Maps (receiver, notification id) to the keys of the waiting items that the queued notification reports.
        self._covers: dict[tuple[str, str], list[str]] = {}
        self._recent: defaultdict[str, deque[float]] = defaultdict(deque)
        self._summed_at: dict[str, float] = {}
        self._gone_at: dict[str, float] = {}

    def update(
        self, found: Iterable[Waiting], settings: NotifySettings, now: float, is_whole: bool = True
    ) -> None:
        """Queue notifications for new waiting items. Items missing from `found` count as resolved only if `is_whole` is true."""
        waiting = {item.key: item for item in found}
        if is_whole:
            self._forget(waiting, now)
        for name, receiver in settings.receivers.items():
            if (first := self.outbox.head(name)) is not None and not first.left:
                continue
            news = [
                item
                for key, item in waiting.items()
                if item.concerns(receiver) and key not in self._heard[name]
            ]
            for group in self._groups(name, news, receiver.per_minute, now):
                event = self._event(group, receiver, settings.console_url, now)
                self._covers[name, event["id"]] = [item.key for item in group]
                for record in self.outbox.queue(event["id"], encode(event), [name], now):
                    self.outbox.apply(record)

    def settle(self, records: Iterable[Record]) -> None:
        for record in records:
            if isinstance(record, Settled):
                self._change(record.receiver, self._covers.pop((record.receiver, record.id), []), True)
            # The mail server refused only some addresses (`left`). Others got the mail, so mark the mail's items as reported.
            elif isinstance(record, Failed) and record.left:
                self._change(
                    record.receiver,
                    [
                        key
                        for key in self._covers.get((record.receiver, record.id), ())
                        if key not in self._heard[record.receiver]
                    ],
                    True,
                )

    def is_due(self, one: Waiting, settings: NotifySettings) -> bool:
        """Return whether any receiver still has to be notified of this item."""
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
        """Split `news` into groups, one for each notification to the receiver `name`.

        Within the limit `per_minute`, each item is its own group. Beyond it, all items form one summary, at most once a minute.
        """
        recent = self._recent[name]
        while recent and recent[0] <= now - WINDOW_S:
            recent.popleft()
        if len(recent) + len(news) <= per_minute:
            recent.extend([now] * len(news))
            return [[item] for item in news]
        if now - self._summed_at.get(name, -WINDOW_S) < WINDOW_S:
            return []
        self._summed_at[name] = now
        return [news]

    def _event(self, group: Sequence[Waiting], receiver: Receiver, url: str, now: float) -> dict[str, Any]:
        first, query = group[0], {"project": receiver.project}
        if len(group) > 1:
            kind, id = "summary", f"summary-{_digest(*sorted(item.key for item in group))}"
            title = f"{len(group)} more things wait for a person"
            data = {**Counter(item.kind for item in group), "ids": [item.id for item in group[:IDS_MAX]]}
        else:
            kind, id, title = first.kind, first.key, f"{TITLES[first.kind]}: {first.about[:200]}"
            data = {"id": first.id, **{name: value for name, value in first.facts.items() if value}}
            query |= (
                {"chat": first.about, "conversation": first.facts["conversation"]}
                if kind == "chat"
                else {"approval": first.id}
            )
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
