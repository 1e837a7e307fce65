"""Suspends and resumes messages whose work waits for a person.

A *wait* is for an approval (`aip.runtime.guard.approval`), for an answer, or for the unknown outcome of an effect.

`aip.runtime.guard.transitions` defines how a wait ends, and what follows. If the work continues, its message is delivered again
with all approvals and answers so far. Otherwise the message ends as refused, or as expired if no person decided.

Work may have several waits (`aip.runtime.waits`). When the first ends, the message is delivered again. The other waits stay
open, and keep their ids and times. They are withdrawn if the new attempt no longer requests them.

Each decision identifies the approval that it is for. So a decision that is sent twice cannot settle the message's next
approval.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any

import msgspec

from ..errors import AIPError, Denied, ErrorRecord, InputNeeded, from_record, to_record
from ..runtime.guard import approval, transitions
from ..runtime.guard.approval import COMMENT_CHARS_MAX, CORRECTED, denial_in
from ..runtime.guard.approvers import END_USERS, without_confirmation
from ..runtime.guard.credential import person_of
from ..runtime.guard.question import decode_answers, encode_answers
from ..runtime.guard.transitions import TRANSITIONS, Decider, Decision, Ending, Next, Verdict
from ..runtime.waits import ApprovalWait, DoubtWait, records, wait_in
from .message_limits import KEPT_S, RETRY_AFTER_S, QueueFull, Written
from .messages import Messages
from .states import Decided, Message, MessageProgress, State, Wait, age_from, unanswered, with_decided
from .timers import AHEAD_S_MAX, wakes_at

HELD_MAX = 200_000  # The limit per project on messages that await an approval or an effect's outcome.
# The maximum total size of a project's messages that await a person. Each may keep 128 KiB of call arguments in memory.
HELD_BYTES_MAX = 2**30
# The maximum number of approvals for one message. All of them are sent with each call that the message's work makes.
APPROVALS_MAX = 100
# The maximum total size of one message's pending approval requests. Further approvals are requested after earlier ones are
# decided.
WAITS_BYTES_MAX = 2 * 2**20


class TooManyApprovals(QueueFull):
    """The project has too many pending approvals."""

    code = "refused.queue_full.approvals"
    default_hint = "decide some of those that wait: `aip approve` lists them"


def waits_of(message: Message, progress: MessageProgress) -> tuple[Wait, ...]:
    """Return the open waits of a message. Up to journal version 4, a message has a single wait, stored as its error."""
    if progress.waits or progress.error is None or progress.state not in (State.HELD, State.ASKING):
        return progress.waits
    return tuple(_waits_in(progress.error, progress.at, age_from(message, progress)))


def _waits_in(error: ErrorRecord, now: float, since: float) -> Iterator[Wait]:
    """Yield a `Wait` for each approval, question, unknown effect outcome and sleep in `error`.

    An attempt raises such an error to say what its work is waiting for.

    The work may also be waiting for budget. No `Wait` is yielded for that, since the next attempt reports it again.
    """
    for record in records(error):
        if isinstance(asked := wait_in(record), ApprovalWait) and asked.approvers:
            yield Wait("approval", asked.digest, record, now, now + (asked.expires_s or KEPT_S))
        elif isinstance(asked, DoubtWait):
            yield Wait("doubt", asked.digest, record, now, now + AHEAD_S_MAX)
        elif record.code == InputNeeded.code:
            yield Wait("question", "", record, now, since + KEPT_S)
        elif (due_at := wakes_at(record, now)) is not None:
            yield Wait("sleep", "", record, now, due_at)


def awaited(message: Message, progress: MessageProgress) -> dict[str, ApprovalWait]:
    """Return the open approval requests of a message, by digest."""
    return {wait.name: asked for wait in waits_of(message, progress) if (asked := wait.approval)}


def check_room(messages: Messages) -> None:
    """Raise `TooManyApprovals` if the project has reached its limit of pending approvals."""
    if _is_full(messages):
        limit = (
            f"{HELD_MAX} pending approvals"
            if len(messages.held) >= HELD_MAX
            else f"{HELD_BYTES_MAX >> 20} MiB of pending approvals"
        )
        raise TooManyApprovals(
            f"cannot wait for approval: limit of {limit} reached in this project", retry_after_s=RETRY_AFTER_S
        )


def _is_full(messages: Messages) -> bool:
    return len(messages.held) >= HELD_MAX or messages.pending_bytes >= HELD_BYTES_MAX


def hold(
    messages: Messages, id: str, error: ErrorRecord, began: MessageProgress, now: float
) -> Written | None:
    """Return the journal record that suspends the message `id` until a person responds.

    `error` is what the message's attempt raised, and says what the work is waiting for. Return None if nothing in `error` needs
    a person. `began` is the message's progress at the start of the attempt. Raises `AIPError` if the attempt must fail instead.
    """
    message, progress = messages.get(id)
    requested = list(_waits_in(error, now, age_from(message, progress)))
    if all(wait.kind == "sleep" for wait in requested):
        return None
    answers, before = (
        decode_answers(progress.answers),
        {wait.name: wait for wait in progress.waits if wait.name},
    )
    room = APPROVALS_MAX - len({grant.digest for grant in progress.approved})
    waits, size_bytes, has_news = dict[tuple[str, object], Wait](), 0, False
    for wait in requested:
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
                    f"this message has reached the limit of {APPROVALS_MAX} approvals",
                    hint="divide the work among several messages",
                )
            if room <= 0 or size_bytes > WAITS_BYTES_MAX:
                continue
            room, size_bytes = room - 1, size_bytes + len(msgspec.msgpack.encode(wait))
        # Questions and sleeps have no name, and count as one wait each. A wait for an event is told apart by its value.
        waits.setdefault((wait.kind, wait.name or wait_in(wait.error)), before.get(wait.name, wait))
    open_waits = tuple(waits.values())
    if has_news:
        return messages.move(id, State.ACCEPTED, now, error=None, due_at=0.0, waits=open_waits)
    is_held = any(wait.name for wait in open_waits)
    if is_held and not before and _is_full(messages):
        if isinstance(wait_in(error), DoubtWait):
            return None  # Too many messages already wait for people, so this one fails without a retry.
        check_room(messages)
    state, due_at = State.HELD if is_held else State.ASKING, min(wait.due_at for wait in open_waits)
    return messages.move(
        id,
        state,
        now,
        error=open_waits[0].error,
        due_at=due_at,
        failures=0,
        stalls=0,
        lease="",
        waits=open_waits,
    )


def _is_decided(wait: Wait, progress: MessageProgress) -> bool:
    # Two policy rules may require different approvers for the same effect. So an approval counts only if it came from an
    # approver whom this request lists.
    approvers = asked.approvers if (asked := wait.approval) else ()
    grantors = [grant.by for grant in progress.approved if grant.digest == wait.name]
    confirmer = next((by for by, role in pairwise(grantors) if role == END_USERS), "")
    counted = without_confirmation(grantors, confirmer, approvers)
    is_given = any(by in approvers or by.startswith(CORRECTED) for by in counted)
    return is_given or wait.name in decode_answers(progress.answers)


def _check_decided(wait: Wait, progress: MessageProgress, began: MessageProgress) -> None:
    """Raise an error if an attempt asks for a decision that it already had.

    `wait` is the attempt's request. `began` is the message's progress at the start of the attempt, and `progress` is its
    progress now.

    Some work cannot continue after a denial. For such work, raise `ApprovalDenied` even if the denial arrived during the
    attempt.
    """
    asked = wait.approval
    if asked and not asked.goes_on and (denied := denial_in(decode_answers(progress.answers), asked.digest)):
        raise denied
    if not _is_decided(wait, began):
        return
    if asked is None:
        raise from_record(wait.error)
    raise Denied(
        f"the work asks again for an approval that was decided: {asked.question[:200]}",
        hint="an agent in the chain of calls may not have passed the decision on",
    )


def ending_of(
    messages: Messages, id: str, digest: str, decision: Decision, decider: Decider, now: float
) -> tuple[ApprovalWait, Ending]:
    """Return the approval request that a decision refers to, and its outcome. Raises the errors of `transitions.decide`."""
    message, progress = messages.get(id)
    waits = {wait.name: wait for wait in waits_of(message, progress) if wait.kind == "approval"}
    if digest not in waits or (asked := waits[digest].approval) is None:
        why = "has no such open approval, but waits for another one" if waits else f"is {progress.state}"
        raise transitions.not_open(f"{id}/{digest}", f"the message {why}")
    due_at, requester = waits[digest].due_at, person_of(message.credential)
    return asked, transitions.decide(f"{id}/{digest}", asked, decision, decider, due_at, now, requester)


def decide(
    messages: Messages, id: str, digest: str, decision: Decision, decider: Decider, now: float
) -> Written:
    """Return the journal record that applies a person's decision to the approval `digest` of the message `id`.

    Raises the errors of `transitions.decide`.
    """
    return _end_approval(messages, id, *ending_of(messages, id, digest, decision, decider, now), now)


def resolved(messages: Messages, id: str, doubt: str, now: float) -> Written:
    """Resume a message now that the outcome of the effect with the id `doubt` is known."""
    answers = messages.get(id)[1].answers
    # Note among the message's answers that the effect's outcome is known. If the work then waits for that outcome again, it
    # fails instead of looping. The message can resume without this note, so an encoding error is ignored.
    with suppress(AIPError):
        answers = encode_answers(decode_answers(answers) | {doubt: True})
    return _go_on(messages, id, doubt, now, answers=answers)


def expire(messages: Messages, id: str, wait: Wait, now: float) -> Written:
    """Return the journal record that ends `wait`, whose time is up.

    Depending on the kind of wait, the message `id` resumes or expires. After a sleep, it resumes.
    """
    if asked := wait.approval:
        return _end_approval(messages, id, asked, Ending(Verdict.EXPIRE), now)
    if TRANSITIONS["event" if wait.kind == "sleep" else wait.kind][Verdict.EXPIRE] is Next.REPEATED:
        return messages.resume(id, now)
    return messages.stop(id, State.EXPIRED, now, error=wait.error)


def _end_approval(messages: Messages, id: str, asked: ApprovalWait, ending: Ending, now: float) -> Written:
    progress, sequel = messages.get(id)[1], transitions.follows(asked, ending)
    # This function ends a message only if it is suspended. If an attempt is running, the outcome is only recorded. That attempt
    # ends the message later, when it requests the same approval again.
    is_held = progress.state is State.HELD
    decided = with_decided(progress, Decided(asked))
    if sequel.goes_on or not is_held:
        try:
            answers = progress.answers
            if sequel.answers:
                answers = encode_answers({**decode_answers(answers), **sequel.answers})
        except AIPError:  # The answers are too large to store, so end the message instead of resuming it.
            if not is_held:
                raise
        else:
            approved = (*progress.approved, *sequel.grants)
            return _go_on(
                messages, id, asked.digest, now, answers=answers, approved=approved, decided=decided
            )
    error = to_record(approval.denied(ending.by, ending.decision.comment[:COMMENT_CHARS_MAX]))
    return messages.stop(id, State.REFUSED if ending.by else State.EXPIRED, now, error=error, decided=decided)


def _go_on(messages: Messages, id: str, name: str, now: float, **changes: Any) -> Written:
    left = tuple(wait for wait in messages.get(id)[1].waits if wait.name != name)
    return messages.resume(id, now, waits=left, **changes)
