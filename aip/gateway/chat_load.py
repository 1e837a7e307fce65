"""The limits on the chat streams of a gateway."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from ..errors import BulkheadFull
from ..governance.projects import Role
from .auth import Caller
from .settings import Limits

RETRY_AFTER_S = 1.0
STREAMS_OF_END_USER, STREAMS_OF_OTHERS = 1_000, 10_000  # A front end may have one key for all.
SENT_AT_ONCE = 128  # The broker answers in order, and an approval must not wait behind all new turns.


class ChatLoad:
    """The open streams of all callers, and their turns to send and to delete."""

    def __init__(self) -> None:
        self._streams: Counter[tuple[str, str]] = Counter()  # By project and person.
        self._count = 0
        self.sending = asyncio.Semaphore(SENT_AT_ONCE)
        self.deleting = asyncio.Lock()  # Each deletion rewrites journals that all people share.

    @contextmanager
    def counted(self, caller: Caller, limits: Limits) -> Iterator[None]:
        """Count a stream while it lasts. Raises `BulkheadFull`."""
        whose = caller.project.name, caller.person
        own = STREAMS_OF_END_USER if caller.role is Role.USER else STREAMS_OF_OTHERS
        for count, most, what in (
            (self._streams[whose], limits.chat_streams_per_person or own, "you have"),
            (self._count, limits.chat_streams, "the gateway has"),
        ):
            if count >= most:
                raise BulkheadFull(
                    f"{what} {most} open streams of conversations, the limit",
                    hint="the turn goes on: ask for its events again later",
                    retry_after_s=RETRY_AFTER_S,
                )
        self._streams[whose] += 1
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1
            self._streams[whose] -= 1
            if not self._streams[whose]:
                del self._streams[whose]
