"""The broker's part of the inbox history (`aip/gateway/rest/decisions.py`).

It audits answers, and returns requests that have been approved or denied.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from aip.messaging.states import Message, MessageProgress, answered
from aip.runtime.guard.conversations import conversation_owner
from aip.runtime.guard.credential import person_of

from ..base.process import Process, only_clients
from ..clients.broker import BrokerClient
from ..ipc.request import handles
from .store import MessageStore


class BrokerHistory:
    def __init__(self, store: MessageStore) -> None:
        self._store = store

    @handles(BrokerClient.decided)
    async def _decided(self, id: str, digest: str, tenant: str) -> tuple[bytes, bool]:
        only_clients("read past decisions")
        message, progress = self._store.find(id, tenant).messages.get(id)
        match = next(
            (decision for decision in reversed(progress.decided) if decision.asked.digest == digest), None
        )
        is_private = any(map(conversation_owner, (message.sender, message.recipient)))
        return msgspec.msgpack.encode(match), is_private


def note_answers(
    broker: Process,
    store: MessageStore,
    before: tuple[Message, MessageProgress],
    answers: Mapping[str, Any],
    by: str,
) -> None:
    """Audit who answered a message's questions (the owner if `by` is empty). Neither questions nor answers are logged."""
    (message, progress), owner = before, store.guard.policy.credentials.owner
    for reply in answered(progress, answers):
        detail = {
            "digest": reply.asked.digest,
            "decision": "answered" if reply.answer else "declined",
            "by": by or owner,
            "person": person_of(message.credential) or owner,
            "agent": message.recipient,
            "capability": message.capability,
            **({"tenant": message.tenant} if message.tenant else {}),
        }
        broker.feed.note("question.answered", message.id, detail)
