"""Moves conversations and their messages between broker partitions while delivery is stopped.

A move has no journal record: it is stored by an atomic snapshot. Copying something again changes nothing, so a move can be
repeated, even with a different number of partitions.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Sequence

import msgspec

from . import webhooks
from .chat_log import Chat
from .failures import key_on_disk
from .messages import Messages, Snapshot
from .states import ENDED, Message


class MovableMessages(Messages):
    """The messages of one broker partition, while conversations are moved between partitions.

    After `freeze`, only `chats`, `frozen` and `snapshot()` are up to date.
    """

    def freeze(self) -> None:
        self.frozen = self.parts()
        self._ids = {message.id for message, _ in self.frozen.kept}

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(msgspec.structs.replace(self.frozen, stored=self.chats.stored()))

    def kept(self) -> Iterable[Message]:
        """Return the messages of the `frozen` snapshot, in the order in which they were accepted."""
        return (message for message, _ in self.frozen.kept)

    def copy_messages(self, source: MovableMessages, ids: Collection[str]) -> None:
        own, new = self.frozen, _only(source.frozen, set(ids) - self._ids)
        whole = (source.get(pair[0].id) if pair[1].is_on_disk else pair for pair in new.kept)
        kept = list(heapq.merge(own.kept, whole, key=lambda pair: pair[0].accepted_at))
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
        for message, progress in self.frozen.kept:
            if progress.is_on_disk and message.id in ids:
                self.chats.map.put(key_on_disk(message.id), None)
        self._ids.difference_update(ids)
        self.frozen = _only(self.frozen, self._ids)

    def copy_chat(self, chat: Chat) -> None:
        """Copy a conversation into this partition. Copy the messages of its turns first."""
        if self.chats.head(chat.sender, chat.id) is None:
            self.chats.add(msgspec.structs.replace(chat, usage={}))
            for turn in chat.turns:
                if turn.id not in self._ids:
                    self.chats.forget(turn.id)

    def copy_marks(self, source: MovableMessages) -> None:
        """Copy the marks of deleted and expired conversations. Any partition can erase what those have left."""
        for kind in (b"x", b"y"):
            for key, value in source.chats.map.scan(kind):
                self.chats.map.put(key, value)

    def remove_chat(self, chat: Chat) -> None:
        self.chats.apply(self.chats.delete(chat)[1])


def of_people(partitions: Sequence[MovableMessages]) -> set[str]:
    """Return the ids of the messages that belong in the same broker partition as their sender's conversations.

    These are chat turns, and the messages that clean up after them or retry them.
    """
    ids = {message.id for part in partitions[1:] for message in part.kept()}
    for message in partitions[0].kept():
        cancels = message.cancels
        is_turn = any(message.id in part.chats for part in partitions)
        if is_turn or message.retry_of in ids or (cancels and (cancels.is_turn or cancels.id in ids)):
            ids.add(message.id)
    return ids


def _only(whole: Snapshot, ids: Collection[str]) -> Snapshot:
    hooks = [hook for hook in whole.webhooks.webhooks if hook.message in ids]
    receivers = {hook.receiver for hook in hooks}
    queue = [queued for queued in whole.webhooks.queue if queued.receiver in receivers]
    return msgspec.structs.replace(
        whole,
        kept=[pair for pair in whole.kept if pair[0].id in ids],
        order=[id for id in whole.order if id in ids],
        webhooks=webhooks.Snapshot(hooks, queue, whole.webhooks.number),
    )
