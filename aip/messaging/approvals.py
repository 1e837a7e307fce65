"""Messages that are held until a person approves something that their work wants to do (`aip.runtime.approval`).

    approved            the message is delivered again, with all approvals that its work has got so far
    denied, or late     durable work gets the denial among its answers, and goes on; other work ends as refused, or expired

A decision names the approval that it is about, so one that is repeated cannot decide the next approval of the same message.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

import msgspec

from ..errors import AIPError, ApprovalDenied, ApprovalNeeded, Denied, ErrorRecord, UsageError, to_record
from ..runtime.approval import COMMENT_CHARS_MAX, Asked, Grant, denial
from ..runtime.question import decode_answers, encode_answers
from .messages import KEPT_S, RETRY_AFTER_S, Messages, Progress, QueueFull, State, Written

HELD_MAX = 1_000  # Of one project. Each may show 128 KiB of arguments, which are in memory.
APPROVALS_MAX = 100  # Of one message: all of them travel with each call that its work makes.


class TooManyApprovals(QueueFull):
    """Too many approvals wait in this project."""

    code = "refused.queue_full.approvals"
    default_hint = "decide some of those that wait: `aip approve` lists them"


def asked_in(error: ErrorRecord | None) -> Asked | None:
    """The approval that an error asks for; None for any other error."""
    if error is not None and error.code == ApprovalNeeded.code:
        with suppress(msgspec.ValidationError):  # The error is an agent's own.
            asked = msgspec.convert(error.details.get("approval"), Asked)
            return asked if asked.approvers else None
    return None


def awaited(progress: Progress) -> Asked | None:
    """The approval for which a message is held."""
    return asked_in(progress.error) if progress.state is State.HELD else None


def check_room(messages: Messages) -> None:
    """Raises `TooManyApprovals`."""
    if len(messages.held) >= HELD_MAX:
        raise TooManyApprovals(
            f"limit of {HELD_MAX} pending approvals reached in this project", retry_after_s=RETRY_AFTER_S
        )


def hold(messages: Messages, id: str, error: ErrorRecord, asked: Asked, now: float) -> Written:
    """Let a message wait for an approval. Raises the error with which its attempt fails instead."""
    progress = messages.get(id)[1]
    approved = {grant.digest for grant in progress.approved}
    # Two rules may ask different persons about one effect.
    is_given = any(one.digest == asked.digest and one.by in asked.approvers for one in progress.approved)
    if is_given or asked.digest in decode_answers(progress.answers):
        raise Denied(
            f"the work asks again for an approval that was decided: {asked.question[:200]}",
            hint="an agent between the message and this call may have dropped the decision",
        )
    if len(approved) >= APPROVALS_MAX:
        raise Denied(
            f"the work of this message has had {APPROVALS_MAX} approvals, the limit",
            hint="divide it among several messages",
        )
    check_room(messages)
    due_at = now + (asked.expires_s or KEPT_S)
    return messages.move(id, State.HELD, now, error=error, due_at=due_at, failures=0, lease="")


def approver(asked: Asked, by: str, roles: Collection[str]) -> str:
    """The one of the approvers that a person with these roles is; "" for none."""
    if by in asked.approvers:
        return by
    return next((f"role:{role}" for role in sorted(roles) if f"role:{role}" in asked.approvers), "")


def decide(
    messages: Messages,
    id: str,
    digest: str,
    approve: bool,
    by: str,
    roles: Collection[str],
    comment: str,
    now: float,
) -> Written:
    """A person's decision. Raises `UsageError` for one that is late or repeated, and `Denied` for the wrong person's."""
    progress = messages.get(id)[1]
    asked = awaited(progress)
    if asked is None or asked.digest != digest or now >= progress.due_at:
        why = (
            f"it is {progress.state}"
            if asked is None
            else "it waits for another one"
            if asked.digest != digest
            else "its time is over"
        )
        raise UsageError(
            f"message {id} does not wait for this approval: {why}",
            hint="`aip approve` lists your pending approvals",
        )
    if not (named := approver(asked, by, roles)):
        raise Denied(
            f"{by} may not decide on message {id}",
            hint=f"ask one of its approvers: {', '.join(asked.approvers)}",
            approvers=list(asked.approvers),
        )
    if not approve:
        return _deny(messages, id, asked, by, comment[:COMMENT_CHARS_MAX], now)
    grants = (Grant(digest, one) for one in dict.fromkeys((by, named)))
    return messages.resume(id, now, approved=(*progress.approved, *grants))


def expire(messages: Messages, id: str, now: float) -> Written:
    """End the wait of a held message whose time is over."""
    asked = awaited(messages.get(id)[1])
    assert asked is not None
    return _deny(messages, id, asked, "", "", now)


def _deny(messages: Messages, id: str, asked: Asked, by: str, comment: str, now: float) -> Written:
    if asked.goes_on:
        answers = decode_answers(messages.get(id)[1].answers) | {asked.digest: denial(by, comment)}
        with suppress(AIPError):  # Without room among the answers the work ends.
            return messages.resume(id, now, answers=encode_answers(answers))
    what = f"{by} denied this" if by else "nobody approved this in time"
    error = ApprovalDenied(f"{what}: {comment}" if comment else what, by=by, comment=comment)
    return messages.move(id, State.REFUSED if by else State.EXPIRED, now, error=to_record(error))
