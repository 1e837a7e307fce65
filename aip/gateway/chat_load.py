"""The limits on the chat streams of a gateway."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from ..errors import BulkheadFull
from .auth import Caller
from .settings import Limits

RETRY_AFTER_S = 1.0


class ChatLoad:
    """The open streams of all callers, and their turns to delete."""

    def __init__(self) -> None:
        self._streams: Counter[tuple[str, str]] = Counter()  # By project and person.
        self._count = 0
        self.deleting = asyncio.Lock()  # Each deletion rewrites journals that all people share.

    @contextmanager
    def counted(self, caller: Caller, limits: Limits) -> Iterator[None]:
        """Count a stream while it lasts. Raises `BulkheadFull`."""
        whose = caller.project.name, caller.person
        for count, most, what in (
            (self._streams[whose], limits.chat_streams_per_person, "you have"),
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
