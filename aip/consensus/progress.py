"""The leader's view of a follower: how far its log matches, and how much may be sent to it.

    state        sends                                            becomes
    PROBE        one append at a time, to find where logs agree   REPLICATE when an append is accepted
    REPLICATE    appends, without waiting for responses           PROBE when an append is refused or lost
    SNAPSHOT     nothing until the snapshot has arrived            PROBE or REPLICATE

`match` is always less than `next`: the follower has the entries up to `match`, and later entries before `next` are in flight.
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
        """`sent_max` and `sent_bytes_max` limit the unacknowledged appends. A `sent_bytes_max` of 0 means no byte limit."""
        self.match = match
        self.next = next
        self.flow = Flow.PROBE
        self.sent_commit = 0
        self.pending_snapshot = 0
        self.is_active = False  # Whether the follower has responded since the last quorum check.
        self.is_waiting = False  # Whether sending is paused until a response or the next heartbeat.
        # The last index and the size of each append in flight.
        self._sent: deque[tuple[int, int]] = deque()
        self._sent_bytes = 0
        self._sent_max = sent_max
        self._sent_bytes_max = sent_bytes_max

    @property
    def sent(self) -> int:
        """The number of appends in flight."""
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
        """Release the in-flight appends up to `index`, which the follower has acknowledged."""
        while self._sent and self._sent[0][0] <= index:
            self._sent_bytes -= self._sent.popleft()[1]

    def learns_by(self, commit: int) -> bool:
        """Return whether sending the leader's commit index `commit` could advance the follower's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def advance(self, index: int) -> bool:
        """Record an acknowledgement up to `index`. Returns False if it is stale."""
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.is_waiting = False
        return True

    def retreat(self, refused: int, hint: int) -> bool:
        """Record that the follower rejected the entries after index `refused`. Returns False if the rejection is stale.

        `hint` is the follower's guess of the last index at which the two logs match.
        """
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
