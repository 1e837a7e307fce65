"""Indexes by age what a project's messages are waiting for, so that a page of the approval inbox is always fast to list.

A *row* is one open request, such as an approval or a question. Each row is in several of the lists below. Each list is split
into sorted sublists, called *lanes*. A lane holds the rows with the same kind of request and the same agent type.

    list               the rows that it contains
    "private"          those whose message belongs to a person's conversation
    "shared"           all other rows
    an `Audience`      those that this group of people may approve or answer
    ("of", PERSON)     those from the conversations of PERSON
    ("by", PERSON)     those that PERSON requested, and so may approve only as the platform's owner
    ("not", PERSON)    those that PERSON requested under `exclude_requester`, and so may never approve
    ("event", QUEUE)   those that wait for an event from QUEUE
    ("doubt", ID)      those that wait for the outcome of this effect
    ("equal", GROUP)   those approvals that may be equal requests (`open_doubts.py`)

To build a page, the index merges the lanes that the requesting person may see. Only the "of", "by" and "not" lists are ever read
completely, in order to count the total number of rows.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from itertools import chain, islice
from typing import Literal, NamedTuple

from ..base.ids import event_queue, plain_type
from ..base.principals import any_user_like, folded
from ..runtime.guard.approvers import barred
from ..runtime.guard.conversations import conversation_owner, owner_name
from ..runtime.guard.credential import person_of
from ..runtime.guard.row_index import Entry, Lane, Lanes, merged
from ..runtime.guard.stranded_index import StrandedIndex
from ..runtime.guard.waiting import Reader, WaitQuery, shown, waits_in
from ..runtime.state.doubt import CLOSED_MAX
from ..runtime.state.open_doubts import MENTIONED_MAX, groups_of
from ..runtime.waits import (
    OPERATORS,
    AnyWait,
    ApprovalWait,
    ExternalEventWait,
    QuestionWait,
    records,
    wait_in,
)
from .approvals import waits_of
from .event_ids import is_trigger
from .messages import Messages
from .states import Message, MessageProgress, State, Wait
from .timers import stranded, wakes_at


class Audience(NamedTuple):
    names: tuple[str, ...]  # The approvers, or for a question the sender of its message.
    is_question: bool
    is_of_call: bool
    is_shared: bool
    requester: str  # The result of `any_user_like`.


class _Listed(NamedTuple):
    audience: Audience
    lane: tuple[str, str]
    excluded: tuple[str, str]  # The name of the row's "by" or "not" list.
    owners: frozenset[str]
    event: str
    doubt: str
    amounts: dict[str, int]  # The amount that the call would add to each running total, by the total's key.
    groups: tuple[str, ...]

    @property
    def lists(self) -> list[Hashable]:
        named = [
            *(("of", owner) for owner in self.owners),
            self.excluded,
            ("event", self.event),
            ("doubt", self.doubt),
        ]
        return [
            "shared" if self.audience.is_shared else "private",
            self.audience,
            *(name for name in named if name[1]),
            *(("equal", group) for group in self.groups),
        ]


class Found(NamedTuple):
    # A pair per request in the inbox: its id, and whether the viewer may approve or answer it. If there is a further page, the
    # list has one entry more than the page size.
    rows: list[tuple[str, bool]]
    total: int


def open_waits(message: Message, progress: MessageProgress) -> tuple[Wait, ...]:
    """Return a message's open waits. For a sleeping message, return its waits for outside events, parsed from its error."""
    if progress.state is not State.SCHEDULED or progress.error is None:
        return waits_of(message, progress)
    events = (record for record in records(progress.error) if isinstance(wait_in(record), ExternalEventWait))
    return tuple(
        Wait("sleep", "", record, progress.at, due_at)
        for record in events
        if (due_at := wakes_at(record, progress.at))
    )


def asks(message: Message, wait: Wait) -> Iterator[tuple[str, AnyWait]]:
    """Yield (inbox row id, request) for each request in `wait`. Each question is a request of its own; a plain sleep has none."""
    return ((f"{message.id}/{asked.digest}", asked) for asked in waits_in(wait.error))


class WaitIndex:
    def __init__(self, messages: Messages) -> None:
        """Follow the changes of `messages`, which must still be empty, since existing waits are not indexed."""
        self._messages = messages
        self._of_message: dict[str, tuple[tuple[Wait, ...], list[Entry]]] = {}
        self._rows: dict[str, _Listed] = {}
        self._lists: dict[Hashable, Lanes[tuple[str, str]]] = {}
        # Maps an approver's name to the groups of approvers that include that name. All roles share one key, "role:".
        self._audiences: dict[str, set[Audience]] = {}
        # Policies can limit totals across calls. Maps each total's key to (number of waiting calls, their combined amount).
        self.sums: dict[str, tuple[int, int]] = {}
        # The latest approvals in each group of equal requests, with their times. A restart keeps those that it replays.
        self._approved: dict[str, list[Entry]] = {}
        self.on_event_wait: Callable[[str], None] = lambda queue: None
        messages.on_wait = self._changed

    def _changed(self, id: str) -> None:
        message, progress = self._messages.get(id)
        waits, (before, entries) = open_waits(message, progress), self._of_message.get(id, ((), []))
        if waits == before:
            return
        for entry in entries:
            if any(entry[1] == f"{id}/{grant.digest}" for grant in progress.approved):
                self._note_approved((progress.at, entry[1]))
            self._remove(entry)
        self._of_message.pop(id, None)
        if waits:
            rows = {row: (wait.asked_at, asked) for wait in waits for row, asked in asks(message, wait)}
            self._of_message[id] = (
                waits,
                [self._add(message, (at, row), asked) for row, (at, asked) in rows.items()],
            )

    def _add(self, message: Message, entry: Entry, asked: AnyWait) -> Entry:
        owners = frozenset(filter(None, map(conversation_owner, (message.sender, message.recipient))))
        is_question = isinstance(asked, QuestionWait)
        names = (message.sender,) if is_question else asked.approvers
        if (
            asked.kind == "question"
            and not owners
            and (is_trigger(message.sender) or not message.sender.startswith("client/"))
        ):
            names, is_question = OPERATORS, False  # No person sent the message, so the operators answer.
        agent, excluded, totals = (
            (asked.agent, asked.excluded, asked.totals) if isinstance(asked, ApprovalWait) else ("", "", ())
        )
        requester = person_of(message.credential)
        audience = Audience(names, is_question, bool(agent), not owners, any_user_like(requester))
        queue = event_queue(asked.event) if isinstance(asked, ExternalEventWait) else ""
        lane = asked.kind, agent.partition("/")[0] or plain_type(message.recipient)
        amounts = {total.key: total.amount for total in totals}
        groups = groups_of(shown(asked).get("request_digest", ""))
        person = folded(excluded or barred(asked, requester))
        doubt = asked.digest if asked.kind == "doubt" else ""
        listed = self._rows[entry[1]] = _Listed(
            audience, lane, ("not" if excluded else "by", person), owners, queue, doubt, amounts, groups
        )
        self._count(listed, 1)
        for name in listed.lists:
            self._lists.setdefault(name, Lanes()).add(lane, entry)
        for name in names:
            self._audiences.setdefault(_key(name), set()).add(audience)
        if queue:
            self.on_event_wait(queue)
        return entry

    def _count(self, listed: _Listed, sign: int) -> None:
        for key, amount in listed.amounts.items():
            calls, amounts = self.sums.pop(key, (0, 0))
            if calls + sign:
                self.sums[key] = calls + sign, amounts + sign * amount

    def _note_approved(self, entry: Entry) -> None:
        for group in self._rows[entry[1]].groups:
            self._approved[group] = [*self._approved.pop(group, ()), entry][-MENTIONED_MAX:]
            if len(self._approved) > 2 * CLOSED_MAX:  # Each request is in two groups.
                del self._approved[next(iter(self._approved))]

    def requests_in(self, group: str) -> list[tuple[str, float | None]]:
        """Return the ids of a group's latest approved requests with their times, and of its oldest waiting ones with None."""
        waiting = islice(merged(self._lists.get(("equal", group), {}).values(), ()), MENTIONED_MAX + 1)
        return [*((id, at) for at, id in self._approved.get(group, ())), *((id, None) for _, id in waiting)]

    def waiting_for(self, name: str, kind: Literal["event", "doubt"] = "event") -> Iterator[str]:
        """Yield the ids of the messages that wait for an event from this queue or for this doubt, oldest first."""
        return (row.partition("/")[0] for _, row in merged(self._lists.get((kind, name), {}).values(), ()))

    def _remove(self, entry: Entry) -> None:
        listed = self._rows.pop(entry[1])
        self._count(listed, -1)
        for name in listed.lists:
            self._lists[name].remove(listed.lane, entry)
            if not self._lists[name]:
                del self._lists[name]
        for key in () if listed.audience in self._lists else {*map(_key, listed.audience.names)}:
            self._audiences[key].remove(listed.audience)
            if not self._audiences[key]:
                del self._audiences[key]

    def find(
        self,
        reader: Reader,
        query: WaitQuery,
        sender: str,
        decides: Callable[[Audience], bool],
        is_owner: bool = False,
    ) -> Found:
        """Return one page of the open requests that match `query` and are visible to `reader`.

        `sender` is the reader's address. `decides(audience)` returns whether the reader belongs to that group of approvers.
        """
        person, owner = folded(reader.person), owner_name(reader.person)
        named = (self._audiences.get(key, ()) for key in ("role:", _key(person), _key(sender)))
        own = {
            audience for audience in set[Audience]().union(*named) if reader.may_decide and decides(audience)
        }

        requested = [("not", person)] if is_owner else [("not", person), ("by", person)]

        def is_mine(entry: Entry) -> bool:
            return (listed := self._rows[entry[1]]).audience in own and listed.excluded not in requested

        def is_seen(entry: Entry) -> bool:
            listed = self._rows[entry[1]]
            if not query.takes(*listed.lane) or (reader.sees == "conversations" and listed.owners != {owner}):
                return False
            is_readable = reader.sees == "all" or (reader.sees != "none" and listed.owners <= {owner})
            return is_mine(entry) or (query.all and is_readable)

        def lanes(*names: Hashable) -> list[Lane]:
            lists = (self._lists[name] for name in names if name in self._lists)
            return [lane for by_lane in lists for key, lane in by_lane.items() if query.takes(*key)]

        def count(*names: Hashable, fits: Callable[[Entry], bool] | None = None) -> int:
            return sum(len(lane) if fits is None else sum(map(fits, lane)) for lane in lanes(*names))

        def count_mine(audiences: set[Audience]) -> int:
            return count(*audiences) - count(
                *requested, fits=lambda entry: self._rows[entry[1]].audience in audiences
            )

        mine, others = lanes(*own), list[Lane]()
        if query.id or reader.sees == "conversations":
            of_message = self._of_message.get(query.id.partition("/")[0], ((), []))[1]
            few = (entry for entry in of_message if "/" not in query.id or entry[1] == query.id)
            mine = others = [sorted(filter(is_seen, few if query.id else chain(*lanes(("of", owner)))))]
            total = len(mine[0])
        elif not query.all or reader.sees == "none":
            total = count_mine(own)
        elif reader.sees == "all":
            others, total = lanes("shared", "private"), count("shared", "private")
        else:
            others = lanes("shared", ("of", owner))
            total = count("shared") + count_mine({group for group in own if not group.is_shared})
            total += count(("of", owner), fits=lambda entry: is_seen(entry) and not is_mine(entry))
        rank, start = (place := query.start())[0], place[1:]
        first = (
            (entry for entry in merged(mine, start if rank == 0 else ()) if is_mine(entry))
            if rank <= 0
            else ()
        )
        later = (
            (entry for entry in merged(others, start if rank == 1 else ()) if not is_mine(entry))
            if rank <= 1
            else ()
        )
        page = islice(filter(is_seen, chain(first, later)), query.limit + 1)
        return Found([(entry[1], is_mine(entry)) for entry in page], total)


def _key(name: str) -> str:
    return "role:" if name.startswith("role:") else name.casefold()


class DroppedTimes(StrandedIndex):
    """Indexes the dropped times of the timers in `messages`, which must still be empty."""

    def __init__(self, messages: Messages) -> None:
        super().__init__()
        self.of_timer: dict[str, str] = {}  # The id of each timer's row.
        messages.on_dropped = self._changed

    def _changed(self, timer: Message, progress: MessageProgress | None) -> None:
        # A timer that is set again hands its row on to the new one.
        if (before := self.get(self.of_timer.pop(timer.id, ""))) and before.message == timer.id:
            self.put(before.id, None)
        if progress and progress.dropped:
            work = stranded(timer, progress.dropped)
            self.of_timer[timer.id] = work.id
            self.put(work.id, work)
