"""Messages, leases and webhooks as plain maps: the form in which the broker shows them to clients and protocols."""

from __future__ import annotations

from typing import Any

import msgspec

from ..errors import from_record
from ..results.messages import (
    MessageRow,
    MessageView,
    SubscriptionView,
    TakenMessage,
    WaitingMessage,
    WebhookView,
)
from ..runtime import codec
from ..runtime.approval import Asked
from ..runtime.question import questions_in
from .approvals import awaited
from .messages import ENDED, KEPT_S, Message, Progress, State, age_from
from .topics import Subscription
from .webhooks import Webhook

_DUE = State.ACCEPTED, State.HELD, State.SCHEDULED


def listed(message: Message, progress: Progress) -> MessageRow:
    return {
        "message": message.id,
        "state": str(progress.state),
        "sender": message.sender,
        "recipient": message.recipient,
        "capability": message.capability,
        "conversation": message.conversation,
        "accepted_at": message.accepted_at,
        "changed_at": progress.at,
        "ended_at": progress.at if progress.state in ENDED else None,
        "failures": progress.failures,
        "due_at": progress.due_at if progress.state in _DUE and progress.due_at else None,
        "timer": message.timer.key if message.timer else "",
        "every_s": (message.timer and message.timer.every_s) or None,
    }


def whole(message: Message, progress: Progress) -> MessageView:
    return {
        **listed(message, progress),
        "arguments": codec.decode(message.payload),
        "said": [codec.decode(one) for one in message.said],
        "answer": codec.decode(progress.answer) if progress.answer else None,
        "error": None if progress.error is None else msgspec.structs.asdict(progress.error),
        "approval": waiting(message, progress) if progress.state is State.HELD else None,
    }


def waiting(message: Message, progress: Progress) -> WaitingMessage:
    """The approval or the question for which a message waits."""
    approval = awaited(progress)
    questions = questions_in(from_record(progress.error)) if progress.error and not approval else ()
    asked = approval or Asked(
        run="", digest="", question=questions[0].text if questions else "", approvers=()
    )
    shown: WaitingMessage = {
        "message": message.id,
        "project": message.tenant,
        "sender": message.sender,
        "recipient": message.recipient,
        "asked_at": progress.at,
        "kind": "approval" if approval else "question",
        "expires_at": progress.due_at if approval else age_from(message, progress) + KEPT_S,
        "approval": asked.digest,
        "question": asked.question,
        "approvers": list(asked.approvers),
        "agent": asked.agent,
        "capability": asked.capability,
        "arguments": _arguments(asked),
        "run": asked.run or message.run,
    }
    return shown if approval else {**shown, "questions": msgspec.to_builtins(list(questions))}


def _arguments(asked: Asked) -> Any:
    try:
        return asked.arguments
    except (ValueError, RecursionError):  # An agent's own error must not break the list of all.
        return "".join(asked.pieces)


def audited(message: Message, asked: Asked) -> dict[str, Any]:
    """An approval as the audit log names it. Its digest stands for the arguments."""
    detail = {
        "digest": asked.digest,
        "approvers": list(asked.approvers),
        "sender": message.sender,
        "agent": asked.agent or message.recipient,
        "capability": asked.capability or message.capability,
        "run": asked.run or message.run,
    }
    return {**detail, "tenant": message.tenant} if message.tenant else detail


def taken(message: Message, progress: Progress) -> TakenMessage:
    return {
        "message": message.id,
        "sender": message.sender,
        "content": codec.decode(message.payload),
        "accepted_at": message.accepted_at,
        "failures": progress.failures,
        "lease": progress.lease,
        "until": progress.due_at,
    }


def webhook(webhook: Webhook) -> WebhookView:
    return {"webhook": webhook.id, "url": webhook.url, "form": webhook.form, "config": webhook.config}


def subscription(one: Subscription) -> SubscriptionView:
    return {"topic": one.topic, "to": one.to, "capability": one.capability, "by": one.by}
