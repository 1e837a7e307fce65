"""Groups failed and delayed messages by cause and agent, so that a person can deal with them (semantics Q19).

A *dead letter* is a message that ended as failed, refused or expired without anyone being notified. A chat turn is never a dead
letter, because its user saw the error. Neither is work that an approver denied. A dead letter stays listed until it is retried
or dismissed, however long that takes. Once it is overdue, it moves to the paged map of its journal, and counts towards no limit.
Memory then holds a *stub*, which has only what the indexes need.

A *stalled* message is waiting out an external problem (`retries.py`). Stalled messages are grouped in the same way, since a bad
API key or an exhausted budget also needs a person.

AIP's console and its notifications list the groups every two seconds, so a listing must be cheap. Its cost depends on the
number of causes and agents, but not on the number of messages or of their people.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from ..base.ids import is_channel, new_id, plain_type
from ..errors import ApprovalDenied, ErrorRecord, UsageError
from ..runtime.failure_selection import Selection
from ..runtime.guard.conversations import conversation_owner, owner_name
from ..runtime.guard.credential import person_of
from ..runtime.guard.row_index import SOMEBODY, Lanes
from ..runtime.journal.paged_map import PagedMap
from .addresses import is_url
from .event_ids import is_trigger
from .retries import person_waits
from .states import AGAIN, ENDED, Message, MessageProgress, State

STALLED_AFTER_S = 600.0  # A shorter outage does not need a person's attention.


class Group(NamedTuple):
    cause: str
    agent: str
    person: str = ""  # The person for whom the work is done; "" for an event or the platform's owner.
    owners: tuple[str, ...] = ()  # The owners of the conversations that sent or received the messages.


def is_chosen(group: Group, chosen: Selection) -> bool:
    if chosen.person and any(owner != owner_name(chosen.person) for owner in group.owners):
        return False
    is_allowed = not chosen.person or chosen.is_admin or group.person in ("", chosen.person)
    return is_allowed and _is_under(group.cause, chosen.cause) and _is_under(group.agent, chosen.agent)


def _is_under(name: str, wanted: str) -> bool:
    return not wanted or f"{name}.".startswith(f"{wanted}.")


def needs_person(message: Message, progress: MessageProgress) -> bool:
    """Return whether a failed, refused or expired message is a dead letter. This does not check whether it was retried."""
    error = progress.error
    is_denied = error is not None and error.code == ApprovalDenied.code and error.details.get("by")
    return not (progress.is_dismissed or is_denied or person_waits(message))


def group_of(message: Message, cause: str) -> Group:
    """Return the group under which a message that failed for `cause` is listed.

    The group omits the key in the recipient's address, and any URL, since these may contain user data.
    """
    to = message.recipient
    agent = "webhook" if is_url(to) else to if is_channel(to) or message.keep_s else plain_type(to)
    person = "" if is_trigger(message.sender) else person_of(message.credential)
    return Group(cause, agent, person, tuple(filter(None, map(conversation_owner, (message.sender, to)))))


def to_disk(pages: PagedMap, message: Message, progress: MessageProgress) -> tuple[Message, MessageProgress]:
    """Store an ended message that waits for a person, and return its stub."""
    pages.put(key_on_disk(message.id), msgspec.msgpack.encode((message, progress)))
    error = progress.error and ErrorRecord(progress.error.code, "")
    return msgspec.structs.replace(message, payload=b"", said=()), MessageProgress(
        progress.state,
        progress.at,
        error=error,
        is_dismissed=not needs_person(message, progress),
        dropped=progress.dropped,
        is_on_disk=True,
    )


def from_disk(pages: PagedMap, id: str) -> tuple[Message, MessageProgress]:
    """Return the message that a stub stands for. Raises `Corrupt` if its page is damaged."""
    return msgspec.msgpack.decode(pages.get(key_on_disk(id)) or b"", type=tuple[Message, MessageProgress])


def key_on_disk(id: str) -> bytes:
    return b"m" + id.encode()


def _common(group: Group) -> Group:
    return group._replace(person=group.person and SOMEBODY, owners=(SOMEBODY,) if group.owners else ())


def _remove[K, V](index: dict[K, dict[V, None]], key: K, member: V) -> None:
    del index[key][member]
    if not index[key]:
        del index[key]


class Groups:
    """An index of message ids by group, in insertion order. `lanes` has each group that `chosen` yields, sorted by time."""

    def __init__(self) -> None:
        self.members: dict[Group, dict[str, None]] = {}
        self.lanes = Lanes[Group]()
        self._groups: dict[str, tuple[Group, float]] = {}
        # This has the same ids without regard to people. `_named` has the groups that name each person or owner.
        self._common: dict[Group, dict[str, None]] = {}
        self._named: dict[str, dict[Group, None]] = {}

    def chosen(self, chosen: Selection) -> Iterator[tuple[Group, dict[str, None]]]:
        """Yield the selected ids by cause and agent, in as few parts as the rights of the selection's person allow."""
        whole = {group: ids for group, ids in self._common.items() if is_chosen(group, chosen)}
        yield from whole.items()
        names = (chosen.person, owner_name(chosen.person)) if chosen.person else ()
        for group in {group: None for name in names for group in self._named.get(name, ())}:
            if _common(group) not in whole and is_chosen(group, chosen):
                yield group, self.members[group]

    def __contains__(self, id: str) -> bool:
        return id in self._groups

    def __iter__(self) -> Iterator[str]:
        return iter(self._groups)

    def __len__(self) -> int:
        return len(self._groups)

    def filed(self, id: str) -> tuple[Group, float]:
        """Return a message's group, and the time since which it waits."""
        return self._groups[id]

    def put(self, id: str, group: Group, since_s: float) -> None:
        if self._groups.get(id) != (group, since_s):
            self.discard(id)
            self._groups[id] = group, since_s
            for lane in {group, _common(group)}:
                self.lanes.add(lane, (since_s, id))
            self.members.setdefault(group, {})[id] = self._common.setdefault(_common(group), {})[id] = None
            for name in {group.person, *group.owners}:
                self._named.setdefault(name, {})[group] = None

    def discard(self, id: str) -> None:
        if id in self._groups:
            group, since_s = self._groups.pop(id)
            for lane in {group, _common(group)}:
                self.lanes.remove(lane, (since_s, id))
            _remove(self._common, _common(group), id)
            _remove(self.members, group, id)
            for name in () if group in self.members else {group.person, *group.owners}:
                _remove(self._named, name, group)


def copy_for_retry(
    message: Message, progress: MessageProgress, now: float, rng: random.Random, budget: str
) -> Message:
    """Return the new message that retries an ended one. Raises `UsageError` if that one is open or has an answer."""
    if progress.state not in ENDED - {State.DONE}:
        raise UsageError(
            f"cannot retry: message {message.id} is {progress.state}",
            hint="only messages that ended without an answer can be sent again",
        )
    return msgspec.structs.replace(
        message,
        id=new_id("m", now, rng),
        accepted_at=now,
        key=f"{message.id}/{AGAIN}",
        event=message.event_key,
        work=message.work or message.id,
        budget=budget,
        timer=None,
        scheduled_at=message.planned,
        causes=message.as_cause,
        held_s=0.0,
    )
