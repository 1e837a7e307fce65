"""Messages whose work waits for people: for approvals (`aip.runtime.guard.approval`), answers, and outcomes of effects in doubt.

`aip.runtime.guard.transitions` says how a wait ends, and what follows. Work that goes on has its message delivered again, with
all grants and answers that it has got so far. Other work ends as refused, or as expired if no person has ended it.

Work may wait for several things (`aip.runtime.waits`). The first that ends has the message delivered again. The others stay open
meanwhile, with their ids and times, and are withdrawn if that attempt no longer asks for them.

A decision names the approval that it is about, so one that is repeated cannot decide the next approval of the same message.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from ..errors import (
    AIPError,
    ApprovalDenied,
    ApprovalNeeded,
    Denied,
    ErrorRecord,
    InputNeeded,
    from_record,
    to_record,
)
from ..runtime.guard import approval, transitions
from ..runtime.guard.approval import COMMENT_CHARS_MAX, CORRECTED, in_durable_work
from ..runtime.guard.question import decode_answers, encode_answers
from ..runtime.guard.transitions import TRANSITIONS, Decision, Ending, Next, Verdict
from ..runtime.waits import Asked, approval_in, doubt_in, event_in, records
from .messages import KEPT_S, RETRY_AFTER_S, Messages, QueueFull, Written
from .states import Decided, Message, Progress, State, Wait, age_from, unanswered, with_decided
from .timers import AHEAD_S_MAX, wakes_at

HELD_MAX = 200_000  # Of one project.
HELD_BYTES_MAX = 2**30  # Of all that wait in it. Each may show 128 KiB of arguments, which are in memory.
APPROVALS_MAX = 100  # Of one message: all of them travel with each call that its work makes.
WAITS_BYTES_MAX = 2 * 2**20  # Of one message at a time. Further approvals are asked for as these are decided.


class TooManyApprovals(QueueFull):
    """Too many approvals wait in this project."""

    code = "refused.queue_full.approvals"
    default_hint = "decide some of those that wait: `aip approve` lists them"


def asked_in(error: ErrorRecord | None) -> Asked | None:
    """The approval that an error asks for; None for any other error."""
    asked = approval_in(error)
    return asked if asked and asked.approvers else None


def waits_of(message: Message, progress: Progress) -> tuple[Wait, ...]:
    """The open waits of a message. Up to version 4 the journal has only one, as the error."""
    if progress.waits or progress.error is None or progress.state not in (State.HELD, State.ASKING):
        return progress.waits
    return tuple(_waits_in(progress.error, progress.at, age_from(message, progress)))


def _waits_in(error: ErrorRecord, now: float, since: float) -> Iterator[Wait]:
    """A spent budget is left out: the attempt after these waits meets it again."""
    for one in records(error):
        if asked := asked_in(one):
            yield Wait("approval", asked.digest, one, now, now + (asked.expires_s or KEPT_S))
        elif one.code == InputNeeded.code:
            yield Wait("question", "", one, now, since + KEPT_S)
        elif doubt := doubt_in(one):
            yield Wait("doubt", doubt, one, now, now + AHEAD_S_MAX)
        elif (due_at := wakes_at(one, now)) is not None:
            yield Wait("sleep", "", one, now, due_at)


def awaited(message: Message, progress: Progress) -> dict[str, Asked]:
    """The open approvals of a message, by their digests."""
    return {one.name: asked for one in waits_of(message, progress) if (asked := asked_in(one.error))}


def check_room(messages: Messages) -> None:
    """Raises `TooManyApprovals`."""
    if _is_full(messages):
        limit = (
            f"{HELD_MAX} pending approvals"
            if len(messages.held) >= HELD_MAX
            else f"{HELD_BYTES_MAX >> 20} MiB of pending approvals"
        )
        raise TooManyApprovals(f"limit of {limit} reached in this project", retry_after_s=RETRY_AFTER_S)


def _is_full(messages: Messages) -> bool:
    return len(messages.held) >= HELD_MAX or messages.pending_bytes >= HELD_BYTES_MAX


def hold(messages: Messages, id: str, error: ErrorRecord, began: Progress, now: float) -> Written | None:
    """Let a message wait for all that its attempt has ended with; None if that is nothing for people.

    `began` is its progress at the start of the attempt. Raises the error with which the attempt fails instead.
    """
    message, progress = messages.get(id)
    found = list(_waits_in(error, now, age_from(message, progress)))
    if all(one.kind == "sleep" for one in found):
        return None
    answers, before = decode_answers(progress.answers), {one.name: one for one in progress.waits if one.name}
    room = APPROVALS_MAX - len({grant.digest for grant in progress.approved})
    waits, size_bytes, has_news = dict[tuple[str, object], Wait](), 0, False
    for wait in found:
        if wait.name and _is_decided(wait, progress):
            _check_decided(wait, progress, began)
            has_news = True
            continue
        if progress.answers != began.answers and (left := unanswered(wait, answers)) != wait:
            has_news = True
            if left is None:
                continue
            wait = left
        if wait.kind == "approval":
            if room <= 0 and not waits:
                raise Denied(
                    f"the work of this message has had {APPROVALS_MAX} approvals, the limit",
                    hint="divide it among several messages",
                )
            if room <= 0 or size_bytes > WAITS_BYTES_MAX:
                continue
            room, size_bytes = room - 1, size_bytes + len(msgspec.msgpack.encode(wait))
        waits.setdefault((wait.kind, event_in(wait.error) or wait.name), before.get(wait.name, wait))
    kept = tuple(waits.values())
    if has_news:
        return messages.move(id, State.ACCEPTED, now, error=None, due_at=0.0, waits=kept)
    is_held = any(one.name for one in kept)
    if is_held and not before and _is_full(messages):
        if doubt_in(error):
            return None  # It fails with its own error, which no retry follows.
        check_room(messages)
    state, due_at = State.HELD if is_held else State.ASKING, min(one.due_at for one in kept)
    return messages.move(
        id, state, now, error=kept[0].error, due_at=due_at, failures=0, stalls=0, lease="", waits=kept
    )


def _is_decided(wait: Wait, progress: Progress) -> bool:
    asked = asked_in(wait.error)
    approvers = asked.approvers if asked else ()  # Two rules may ask different persons about one effect.
    given = (one.by for one in progress.approved if one.digest == wait.name)
    is_given = any(by in approvers or by.startswith(CORRECTED) for by in given)
    return is_given or wait.name in decode_answers(progress.answers)


def _check_decided(wait: Wait, progress: Progress, began: Progress) -> None:
    """Raises the error that ends work which asks for what is decided, unless the decision came during its attempt."""
    asked, error = asked_in(wait.error), from_record(wait.error)
    if asked and not asked.goes_on and isinstance(error, ApprovalNeeded):
        denied = in_durable_work(error, decode_answers(progress.answers))
        if isinstance(denied, ApprovalDenied):
            raise denied
    if not _is_decided(wait, began):
        return
    if asked is None:
        raise error
    raise Denied(
        f"the work asks again for an approval that was decided: {asked.question[:200]}",
        hint="an agent between the message and this call may have dropped the decision",
    )


def ending_of(
    messages: Messages, id: str, digest: str, decision: Decision, now: float
) -> tuple[Asked, Ending]:
    """The approval that a person decides, and its ending. Raises as `transitions.decide`."""
    message, progress = messages.get(id)
    waits = {one.name: one for one in waits_of(message, progress) if one.kind == "approval"}
    if digest not in waits or (asked := asked_in(waits[digest].error)) is None:
        why = "waits for another one" if waits else f"is {progress.state}"
        raise transitions.not_open(f"{id}/{digest}", f"its message {why}")
    return asked, transitions.decide(f"{id}/{digest}", asked, decision, waits[digest].due_at, now)


def decide(messages: Messages, id: str, digest: str, decision: Decision, now: float) -> Written:
    """End an approval by a person's decision. Raises as `transitions.decide`."""
    return _end_approval(messages, id, *ending_of(messages, id, digest, decision, now), now)


def resolved(messages: Messages, id: str, doubt: str, now: float) -> Written:
    """Go on with a message whose effect is no longer in doubt."""
    answers = messages.get(id)[1].answers
    with suppress(AIPError):  # The mark only stops work that names the same doubt for ever.
        answers = encode_answers(decode_answers(answers) | {doubt: True})
    return _go_on(messages, id, doubt, now, answers=answers)


def expire(messages: Messages, id: str, wait: Wait, now: float) -> Written:
    """End a wait whose time is over. A sleep is a wait for an event that has only its deadline."""
    if asked := asked_in(wait.error):
        return _end_approval(messages, id, asked, Ending(Verdict.EXPIRE), now)
    if TRANSITIONS["event" if wait.kind == "sleep" else wait.kind][Verdict.EXPIRE] is Next.REPEATED:
        return messages.resume(id, now)
    return messages.stop(id, State.EXPIRED, now, error=wait.error)


def _end_approval(messages: Messages, id: str, asked: Asked, ending: Ending, now: float) -> Written:
    progress, sequel = messages.get(id)[1], transitions.follows(asked, ending)
    is_held = progress.state is State.HELD  # An attempt is not cut off: it ends when it asks again.
    decided = with_decided(progress, Decided(asked))
    if sequel.goes_on or not is_held:
        try:
            answers = progress.answers
            if sequel.answers:
                answers = encode_answers({**decode_answers(answers), **sequel.answers})
        except AIPError:  # Without room among the answers the work ends.
            if not is_held:
                raise
        else:
            approved = (*progress.approved, *sequel.grants)
            return _go_on(
                messages, id, asked.digest, now, answers=answers, approved=approved, decided=decided
            )
    error = to_record(approval.denied(ending.by, ending.comment[:COMMENT_CHARS_MAX]))
    return messages.stop(id, State.REFUSED if ending.by else State.EXPIRED, now, error=error, decided=decided)


def _go_on(messages: Messages, id: str, name: str, now: float, **changes: Any) -> Written:
    left = tuple(one for one in messages.get(id)[1].waits if one.name != name)
    return messages.resume(id, now, waits=left, **changes)
