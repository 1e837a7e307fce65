"""Messages that need a person, in groups of one cause and one agent (semantics Q19). Pure.

A *dead letter* has ended as failed, refused or expired, and nobody was told. So these are none: a turn of a conversation, whose
person has got the error, and work that an approver has denied. A dead letter stays one until it is retried or dismissed.

Stalled messages (`retries.py`) are grouped alike, since a key or a budget needs a person too.

The console and the notifications ask every two seconds, so a list costs as much as it has groups, however large these are.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from ..base.ids import is_channel, plain_type
from ..errors import ApprovalDenied
from ..runtime.failure_selection import Selection
from ..runtime.guard.conversations import conversation_owner, owner_name
from ..runtime.guard.credential import person_of
from .addresses import is_url
from .event_ids import is_trigger
from .retries import person_waits

if TYPE_CHECKING:
    from .states import Message, Progress

FAILED_KEPT_S = 30 * 86_400.0  # Of a dead letter: as long as a transcript, and longer than a holiday.
STALLED_AFTER_S = 600.0  # A shorter outage needs nobody.


class Group(NamedTuple):
    cause: str
    agent: str
    person: str = ""  # For whom the work is done; "" for an event, and for the platform's owner.
    owners: tuple[str, ...] = ()  # Of the conversations at its ends.


def is_chosen(group: Group, chosen: Selection) -> bool:
    if chosen.person and any(owner != owner_name(chosen.person) for owner in group.owners):
        return False
    is_allowed = not chosen.person or chosen.is_admin or group.person in ("", chosen.person)
    return is_allowed and _is_under(group.cause, chosen.cause) and _is_under(group.agent, chosen.agent)


def _is_under(name: str, wanted: str) -> bool:
    return not wanted or f"{name}.".startswith(f"{wanted}.")


def needs_person(message: Message, progress: Progress) -> bool:
    """Whether a message that has failed, was refused or has expired is a dead letter, unless it was retried."""
    error = progress.error
    is_denied = error is not None and error.code == ApprovalDenied.code and error.details.get("by")
    return not (progress.is_dismissed or is_denied or person_waits(message))


def group_of(message: Message, cause: str) -> Group:
    """An agent's key and a URL are left out: they may be data."""
    to = message.recipient
    agent = "webhook" if is_url(to) else to if is_channel(to) or message.keep_s else plain_type(to)
    person = "" if is_trigger(message.sender) else person_of(message.credential)
    return Group(cause, agent, person, tuple(filter(None, map(conversation_owner, (message.sender, to)))))


class Groups:
    """Ids of messages by their groups, each in the order in which they came."""

    def __init__(self) -> None:
        self.members: dict[Group, dict[str, None]] = {}
        self._groups: dict[str, Group] = {}

    def __contains__(self, id: str) -> bool:
        return id in self._groups

    def __iter__(self) -> Iterator[str]:
        return iter(self._groups)

    def __len__(self) -> int:
        return len(self._groups)

    def put(self, id: str, group: Group) -> None:
        if self._groups.get(id) != group:
            self.discard(id)
            self._groups[id] = group
            self.members.setdefault(group, {})[id] = None

    def discard(self, id: str) -> None:
        if (group := self._groups.pop(id, None)) is not None:
            del self.members[group][id]
            if not self.members[group]:
                del self.members[group]
