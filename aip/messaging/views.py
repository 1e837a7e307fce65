"""Messages, leases and webhooks as plain maps: the form in which the broker shows them to clients and protocols."""

from __future__ import annotations

from typing import Any

import msgspec

from ..runtime import codec
from .messages import ENDED, Message, Progress, State
from .webhooks import Webhook


def listed(message: Message, progress: Progress) -> dict[str, Any]:
    """A message as lists show it."""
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
        "due_at": progress.due_at if progress.state is State.ACCEPTED and progress.due_at else None,
    }


def whole(message: Message, progress: Progress) -> dict[str, Any]:
    """A message with its content and its outcome."""
    return {
        **listed(message, progress),
        "arguments": codec.decode(message.payload),
        "said": [codec.decode(one) for one in message.said],
        "answer": codec.decode(progress.answer) if progress.answer else None,
        "error": None if progress.error is None else msgspec.structs.asdict(progress.error),
    }


def taken(message: Message, progress: Progress) -> dict[str, Any]:
    """A message as its consumer gets it."""
    return {
        "message": message.id,
        "sender": message.sender,
        "content": codec.decode(message.payload),
        "accepted_at": message.accepted_at,
        "failures": progress.failures,
        "lease": progress.lease,
        "until": progress.due_at,
    }


def webhook(webhook: Webhook) -> dict[str, Any]:
    return {"webhook": webhook.id, "url": webhook.url, "form": webhook.form, "config": webhook.config}
