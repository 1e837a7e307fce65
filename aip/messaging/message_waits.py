"""Reads from the waits of a message whether its work is durable, when it is due, and what people have decided or answered."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from ..errors import ApprovalDenied, ErrorRecord, Sleeping, UsageError
from ..runtime.guard.approval import denial_in
from ..runtime.guard.correction import corrections
from ..runtime.guard.question import decode_answers
from ..runtime.guard.transitions import check_in_time
from ..runtime.waits import OF_DURABLE_WORK, approval_in
from .chat_log import Decision, Turn, call_of
from .states import WAITING, MessageProgress, State, answered, unanswered, unheld, with_decided


def is_of_durable_work(wait: ErrorRecord) -> bool:
    """Return whether the error `wait` shows that a message's work is durable. Only durable work can wait in some ways.

    The agent's manifest also says whether the agent is durable. It is not consulted, because an upgrade may have changed it.
    """
    if OF_DURABLE_WORK in wait.details:
        return True
    if asked := approval_in(wait):
        return asked.goes_on
    return wait.code == Sleeping.code and "order" not in wait.details


def decisions_between(turn: Turn, before: MessageProgress, after: MessageProgress) -> Iterator[Decision]:
    """Yield a `Decision` for each approval of `turn` that was open in `before` and is no longer open in `after`."""
    for wait in () if after.before else unheld(before).waits:
        if any(left.name == wait.name for left in after.waits) or (asked := wait.approval) is None:
            continue
        arguments = None
        with suppress(msgspec.DecodeError):
            arguments = msgspec.json.decode("".join(asked.pieces))
        about = after.at, asked.capability, call_of(asked.capability, arguments, turn.output.events)
        has_ended = after.error is not None and after.error.code == ApprovalDenied.code
        denial = after.error if has_ended else denial_in(decode_answers(after.answers), wait.name)
        if grant := next((given for given in after.approved if given.digest == wait.name), None):
            yield Decision("approved", next(corrections([grant]), grant).by, *about)
        elif denial:
            by = str(denial.details.get("by") or "")
            yield Decision("denied" if by else "expired", by, *about)
        else:
            yield Decision("withdrawn", "", *about)


def is_timed(progress: MessageProgress) -> bool:
    """Return whether a message waits outside its delivery queue until `due_at`."""
    if progress.before:
        return False
    return progress.state in WAITING and (progress.state is not State.ASKING or bool(progress.waits))


def after_answers(id: str, progress: MessageProgress, answers: bytes, now: float) -> dict[str, Any]:
    """Return the changes that a person's answers make to the progress of the message `id`, or raise why they cannot."""
    if progress.state is not State.ASKING and all(wait.kind != "question" for wait in progress.waits):
        raise UsageError(
            f"message {id} has no open question", hint=f"check its state with `aip messages show {id}`"
        )
    for wait in progress.waits:
        if wait.kind == "question":
            check_in_time(id, wait.due_at, now)
    decoded = decode_answers(answers)
    waits = tuple(filter(None, (unanswered(wait, decoded) for wait in progress.waits)))
    return {
        "answers": answers,
        "waits": waits,
        "decided": with_decided(progress, *answered(progress, decoded)),
    }
