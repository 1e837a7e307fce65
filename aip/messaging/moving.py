"""Moves conversations and their messages between the states of partitions that deliver nothing meanwhile. Pure.

No record describes a move: it is stored by a snapshot, which is whole or absent. Whatever is copied again is left as it is, so
a move can be repeated, also with another number of partitions.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence

import msgspec

from . import webhooks
from .chat_log import Chat
from .messages import Messages, Snapshot
from .states import ENDED, Message


class MovableMessages(Messages):
    """After `freeze` only its conversations, `frozen` and `snapshot` are up to date."""

    def freeze(self) -> None:
        self.frozen = self.parts()
        self._ids = {message.id for message, _ in self.frozen.kept}

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(msgspec.structs.replace(self.frozen, stored=self.chats.stored()))

    def kept(self) -> Iterable[Message]:
        """In the order of their acceptance."""
        return (message for message, _ in self.frozen.kept)

    def copy_messages(self, source: MovableMessages, ids: Collection[str]) -> None:
        own, new = self.frozen, _only(source.frozen, set(ids) - self._ids)
        kept = list(heapq.merge(own.kept, new.kept, key=lambda one: one[0].accepted_at))
        ended_at = {message.id: progress.at for message, progress in kept if progress.state in ENDED}
        order = [*own.order, *new.order]
        ended = sorted((id for id in order if id in ended_at), key=ended_at.__getitem__)
        hooks = webhooks.Snapshot(
            [*own.webhooks.webhooks, *new.webhooks.webhooks],
            [*own.webhooks.queue, *new.webhooks.queue],
            max(own.webhooks.number, new.webhooks.number),
        )
        order = [*ended, *(id for id in order if id not in ended_at)]
        self.frozen = msgspec.structs.replace(own, kept=kept, order=order, webhooks=hooks)
        self._ids.update(ids)

    def remove_messages(self, ids: Collection[str]) -> None:
        self._ids.difference_update(ids)
        self.frozen = _only(self.frozen, self._ids)

    def copy_chat(self, chat: Chat) -> None:
        """Call it when the messages of its turns are here."""
        if self.chats.head(chat.sender, chat.id) is None:
            self.chats.add(msgspec.structs.replace(chat, usage={}))
            for turn in chat.turns:
                if turn.id not in self._ids:
                    self.chats.forget(turn.id)

    def remove_chat(self, chat: Chat) -> None:
        self.chats.apply(self.chats.delete(chat)[1])


def of_people(partitions: Sequence[MovableMessages]) -> set[str]:
    """The ids of the messages that belong to the partitions of their senders: turns, and their clean-ups and retries."""
    found = {message.id for one in partitions[1:] for message in one.kept()}
    for message in partitions[0].kept():
        cancels = message.cancels
        is_turn = any(message.id in one.chats for one in partitions)
        if is_turn or message.retry_of in found or (cancels and (cancels.is_turn or cancels.id in found)):
            found.add(message.id)
    return found


def _only(whole: Snapshot, ids: Collection[str]) -> Snapshot:
    hooks = [one for one in whole.webhooks.webhooks if one.message in ids]
    receivers = {one.receiver for one in hooks}
    queue = [one for one in whole.webhooks.queue if one.receiver in receivers]
    return msgspec.structs.replace(
        whole,
        kept=[one for one in whole.kept if one[0].id in ids],
        order=[id for id in whole.order if id in ids],
        webhooks=webhooks.Snapshot(hooks, queue, whole.webhooks.number),
    )
