"""The limits on the chat streams of a gateway."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from ..client.api.caller import Caller
from ..errors import BulkheadFull
from ..governance.projects import Role
from .settings import Limits

RETRY_AFTER_S = 1.0
# The default limits on open streams per person. Roles other than `user` get more, since a front end may share one key among all
# its users.
STREAMS_OF_END_USER, STREAMS_OF_OTHERS = 1_000, 10_000
# The maximum number of chat messages in flight to the broker. The broker replies to requests in order. So with more messages in
# flight, a request about an approval would wait longer behind them.
SENT_AT_ONCE = 128


class ChatLoad:
    """Counts the open chat streams of all callers, and limits concurrent sends and deletions."""

    def __init__(self) -> None:
        # The number of open streams by project and person.
        self._streams: Counter[tuple[str, str]] = Counter()
        self._count = 0
        self.sending = asyncio.Semaphore(SENT_AT_ONCE)
        self.deleting = asyncio.Lock()  # Each deletion rewrites journals that all people share.

    @contextmanager
    def counted(self, caller: Caller, limits: Limits) -> Iterator[None]:
        """Count a stream as open within the context. Raises `BulkheadFull` at the limit."""
        owner = caller.project.name, caller.person
        default = STREAMS_OF_END_USER if caller.role is Role.USER else STREAMS_OF_OTHERS
        for count, most, subject in (
            (self._streams[owner], limits.chat_streams_per_person or default, "you have"),
            (self._count, limits.chat_streams, "the gateway has"),
        ):
            if count >= most:
                raise BulkheadFull(
                    f"{subject} reached the limit of {most} open chat streams",
                    hint="the turn keeps running: request its events again later",
                    retry_after_s=RETRY_AFTER_S,
                )
        self._streams[owner] += 1
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1
            self._streams[owner] -= 1
            if not self._streams[owner]:
                del self._streams[owner]
