"""The limits on a project's messages, how a message counts towards them, and the batch that enforces them."""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

import msgspec

from ..errors import Refused
from ..runtime.new_message import KEY_CHARS_MAX, key_too_long
from .states import UNANSWERED, Message, MessageProgress, State

# The maximum number of queued messages per recipient. A longer queue means that the recipient is too slow.
WAITING_MAX = 10_000
# The maximum number of queued effects per connector: one every six seconds for a week.
KEPT_EFFECTS_MAX = 100_000
SIZE_BYTES_MAX = 256 * 2**20  # The maximum total size of a project's messages in memory.
OVERHEAD_BYTES = 1_000  # The memory that a message takes in addition to its content.
# The maximum total size of the messages kept for answered chat turns. Their conversations store the same content, so the oldest
# messages can be deleted.
ANSWERED_BYTES_MAX = 16 * 2**20
RETRY_AFTER_S = 5.0  # The retry delay that `QueueFull` suggests to the sender.

Written = tuple[int, bytes]
_key = attrgetter("key")


class QueueFull(Refused):
    """Too many messages wait for this recipient, or in this project. Nothing was accepted."""

    code = "refused.queue_full"
    retryable = True
    default_hint = "send again later; `aip messages list` shows what waits"


class Ahead:
    """A batch of new messages for one journal write. Limits and duplicate checks take the batch so far into account."""

    __slots__ = ("accepted", "by_key", "forgotten", "size_bytes", "waiting", "written")

    def __init__(self) -> None:
        self.written: list[Written] = []
        # The accepted messages, in runs with the same sender, recipient and time.
        self.accepted: list[list[Message]] = []
        self.waiting: dict[str, int] = {}  # The number of accepted messages, by recipient.
        self.by_key: dict[str, Message] = {}
        self.forgotten: dict[str, None] = {}  # Ended messages that are evicted to make room for the batch.
        self.size_bytes = 0  # The bytes that the batch adds, minus those freed by evicting old messages.

    def add(
        self,
        alike: list[Message],
        queued: int,
        used_bytes: int,
        ended: Iterator[tuple[str, int]],
        *,
        frees_space: bool,
        has_failed: bool,
    ) -> list[str]:
        """Count new messages for one recipient, and return the ids to evict for them. If they do not fit, raise and count none.

        Args:
            queued: The number of stored messages that wait for the recipient.
            used_bytes: The size of the stored messages that count towards `SIZE_BYTES_MAX`.
            ended: The id and size of each message that may be evicted, oldest first.
            frees_space: Whether the messages are accepted even above the size limit.
            has_failed: Whether the project has dead letters.
        """
        for message in alike:
            if len(message.given_key) > KEY_CHARS_MAX and not message.retry_of:
                raise key_too_long(message.given_key)
        recipient = alike[0].recipient
        waiting = self.waiting.get(recipient, 0) + len(alike)
        waiting_max = KEPT_EFFECTS_MAX if alike[0].keep_s else WAITING_MAX
        if queued + waiting > waiting_max:
            raise QueueFull(
                f"queue full: {waiting_max} messages wait for {recipient}, the limit",
                retry_after_s=RETRY_AFTER_S,
            )
        size_bytes, evicted = self.size_bytes + sum(map(size_of, alike)), []
        while used_bytes + size_bytes > SIZE_BYTES_MAX and (oldest := next(ended, None)):
            evicted.append(oldest[0])
            size_bytes -= oldest[1]
        if used_bytes + size_bytes > SIZE_BYTES_MAX and not frees_space:
            raise QueueFull(
                f"the open and failed messages of this project take {SIZE_BYTES_MAX >> 20} MiB, the limit",
                hint="retry or dismiss the messages listed by `aip messages failed`" if has_failed else "",
                retry_after_s=RETRY_AFTER_S,
            )
        self.forgotten.update(dict.fromkeys(evicted))
        self.size_bytes, self.waiting[recipient] = size_bytes, waiting
        self.by_key.update(zip(map(_key, alike), alike, strict=True))
        self.accepted.append(alike)
        return evicted


def size_of(message: Message, progress: MessageProgress | None = None) -> int:
    if progress and progress.is_on_disk:
        return 0
    size_bytes = OVERHEAD_BYTES + len(message.payload) + len(message.credential)
    if message.said:
        size_bytes += sum(map(len, message.said))
    if progress and (progress.waits or progress.state is State.HELD or progress.state in UNANSWERED):
        size_bytes += len(msgspec.msgpack.encode((progress.error, progress.waits))) + len(progress.before)
    if progress and progress.left_out:
        size_bytes += sum(map(len, progress.left_out))
    if progress and progress.decided:
        size_bytes += len(msgspec.msgpack.encode(progress.decided))
    return size_bytes + len(progress.answer) + len(progress.answers) if progress else size_bytes


KEPT_S = 7 * 86_400.0  # How long a message may stay unfinished, and how long it is kept after it has ended.
