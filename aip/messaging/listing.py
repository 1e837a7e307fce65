"""Selects the messages for one page of a list (`aip/runtime/work_filter.py`).

A page is full unless it is the last, and its last row then has the cursor `next`. The cursor names that row, so it reveals no
message that is hidden from the reader.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from functools import cache
from operator import attrgetter, itemgetter

from ..base.ids import name_of_key, person_name
from ..errors import UsageError
from ..results.messages import MessageRow
from ..runtime.guard.conversations import is_of_another
from ..runtime.guard.credential import person_of
from ..runtime.work_filter import AgentPattern, WorkFilter
from .backlog import KINDS, kind_in_backlog
from .states import Message, MessageProgress, State

_accepted_at = attrgetter("accepted_at")


def candidates(accepted: Iterable[Message], before: str) -> list[Message]:
    """Return the messages that follow the cursor `before`, newest first. `accepted` is in the order of acceptance."""
    ordered = sorted(accepted, key=_accepted_at)  # This is quick, since they are nearly sorted.
    if before:
        at_s, id = _place(before)
        start, end = (search(ordered, at_s, key=_accepted_at) for search in (bisect_left, bisect_right))
        # A batch has one time. If the cursor's message was deleted, its batch is listed again, so that no row is lost.
        del ordered[next((place for place in range(start, end) if ordered[place].id == id), end) :]
    return ordered[::-1]


def _place(cursor: str) -> tuple[float, str]:
    at_s, _, id = cursor.partition("-")
    if not (id and at_s.replace(".", "", 1).isdecimal()):
        raise UsageError(
            f"invalid cursor for a list of messages: {cursor[:80]!r}",
            hint="use the `next` value of the previous page's last row",
        )
    return float(at_s), id


def selector(
    wanted: WorkFilter, pattern: AgentPattern, public: Callable[[str], str], member: str
) -> Callable[[Message, MessageProgress], bool]:
    """Return a test for the messages to list. It judges each address and each credential only once.

    `public` returns the public form of an address. `member` is the reader, if other people's conversations are hidden from them.
    """
    is_of_backlog = wanted.state in KINDS  # A backlog counts a message only for its recipient.
    if wanted.state and not is_of_backlog and wanted.state not in State:
        raise UsageError(
            f"no message has the state {wanted.state!r:.40}", hint=f"use one of {', '.join((*State, *KINDS))}"
        )
    person = person_name(wanted.person)
    # A row shows its sender, but not for whom an agent has sent it. A member must not learn that about others from a filter.
    reads_credential = not member or person_name(member) == person
    is_named = cache(lambda address: pattern.fits(address) or pattern.fits(public(address)))
    is_hidden = cache(lambda address: is_of_another(address, member))
    is_from = cache(lambda sender: person_name(name_of_key(sender.removeprefix("client/"))) == person)
    is_for = cache(lambda credential: reads_credential and person_name(person_of(credential)) == person)

    def fits(message: Message, progress: MessageProgress) -> bool:
        return (
            wanted.state in ("", kind_in_backlog(message, progress) if is_of_backlog else progress.state)
            and wanted.overlaps(message.accepted_at, progress.at)
            and (
                not pattern.name
                or is_named(message.recipient)
                or (not is_of_backlog and is_named(message.sender))
            )
            and (not person or is_from(message.sender) or is_for(message.credential))
            and not (member and (is_hidden(message.sender) or is_hidden(message.recipient)))
            and not (message.cancels and progress.state is State.DONE)  # This clean-up needs no attention.
        )

    return fits


def page(rows: Iterable[MessageRow], limit: int) -> list[MessageRow]:
    """Return the newest `limit` of these rows, which may be the pages of several partitions."""
    newest = sorted(rows, key=itemgetter("accepted_at"), reverse=True)
    has_more = any([row.pop("next", "") for row in newest]) or len(newest) > limit  # noqa: C419 - Each cursor is removed.
    del newest[limit:]
    if has_more and newest:
        newest[-1]["next"] = f"{newest[-1]['accepted_at']!r}-{newest[-1]['message']}"
    return newest
