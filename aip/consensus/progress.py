"""The progress of a follower in the eyes of its leader: how far its log agrees, and how much may be sent to it.

    state        sends                                            becomes
    PROBE        one append at a time, to find where logs agree   REPLICATE with an answer
    REPLICATE    appends before earlier ones are answered         PROBE when one is refused or lost
    SNAPSHOT     nothing until the snapshot is there              PROBE, REPLICATE

`match` < `next` always: the follower has the entries up to `match`, and those before `next` are on their way.
"""

from __future__ import annotations

from collections import deque
from enum import Enum


class Flow(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    def __init__(self, next: int, sent_max: int, sent_bytes_max: int, match: int = 0) -> None:
        """`sent_max` and `sent_bytes_max` limit the appends that are not answered yet; no limit in bytes for 0."""
        self.match = match
        self.next = next
        self.flow = Flow.PROBE
        self.sent_commit = 0
        self.pending_snapshot = 0
        self.is_active = False  # It was heard of since the last check.
        self.is_waiting = False  # For an answer, or the next heartbeat.
        # The last index and the bytes of each append on its way.
        self._sent: deque[tuple[int, int]] = deque()
        self._sent_bytes = 0
        self._sent_max = sent_max
        self._sent_bytes_max = sent_bytes_max

    @property
    def sent(self) -> int:
        """The number of appends that are on their way."""
        return len(self._sent)

    @property
    def is_full(self) -> bool:
        return self.sent >= self._sent_max or 0 < self._sent_bytes_max <= self._sent_bytes

    @property
    def is_paused(self) -> bool:
        return self.is_waiting or self.flow is Flow.SNAPSHOT

    def _begin(self, flow: Flow) -> None:
        self.flow, self.is_waiting, self.pending_snapshot = flow, False, 0
        self._sent.clear()
        self._sent_bytes = 0

    def probe(self) -> None:
        snapshot = self.pending_snapshot if self.flow is Flow.SNAPSHOT else 0
        self._begin(Flow.PROBE)
        self.next = max(self.match, snapshot) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def replicate(self) -> None:
        self._begin(Flow.REPLICATE)
        self.next = self.match + 1

    def send_snapshot(self, index: int) -> None:
        self._begin(Flow.SNAPSHOT)
        self.pending_snapshot = self.sent_commit = index
        self.next = index + 1

    def append_sent(self, entries: int, size_bytes: int) -> None:
        if self.flow is Flow.PROBE:
            self.is_waiting = self.is_waiting or entries > 0
            return
        if entries:
            self.next += entries
            self._sent.append((self.next - 1, size_bytes))
            self._sent_bytes += size_bytes
        self.is_waiting = self.is_full

    def answered(self, index: int) -> None:
        """Everything up to `index` has arrived."""
        while self._sent and self._sent[0][0] <= index:
            self._sent_bytes -= self._sent.popleft()[1]

    def learns_by(self, commit: int) -> bool:
        """Whether hearing of this commit index can advance the follower's own."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def advance(self, index: int) -> bool:
        """Take note of an answer. False for one that is outdated."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.is_waiting = False
        return True

    def retreat(self, refused: int, hint: int) -> bool:
        """Take note of a refused append behind the entry `refused`. False for an answer that is outdated."""
        if self.flow is Flow.REPLICATE:
            if refused <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != refused:
                return False
            self.next = max(min(refused, hint + 1), self.match + 1)
            self.is_waiting = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True
