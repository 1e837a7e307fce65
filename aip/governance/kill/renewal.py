"""Both sides of renewing a node's lease (`lease.py`).

The kill switch grants the lease, and the node stores it beside its own copy of the kill orders (`fence.py`).
"""

from __future__ import annotations

from ...errors import UsageError
from .fence import Fence
from .lease import LIFE_S, MARGIN_S, NANO, ORDERS_MAX, WAIT_S, FenceChanged, Grant, LeaseWord, Renewal
from .orders import KillOrder


class LeaseIssuer:
    """Answers the nodes' lease renewals, and sends each node the kill orders that it lacks."""

    def __init__(self, fence: Fence) -> None:
        self._fence = fence
        self._revision = -1
        self._history: list[KillOrder] = []

    def answer(self, renewal: Renewal) -> Grant:
        identity = self._fence.identity()
        if renewal.fence == identity:
            raise UsageError(
                f"{renewal.node} must not share the folder of kill orders (the fence) with the kill switch's own node",
                hint="give each node an AIP_HOME on a disk of its own: shared memory does not work across a network",
            )
        if renewal.raised:
            self._fence.adopt(renewal.fence, renewal.raised)
        # Read the revision before the history, so that an order written in between is picked up by the next renewal.
        revision = self._fence.revision()
        if revision != self._revision:
            self._history = list(self._fence.history())
            self._revision = revision
        history = self._history
        orders = tuple(history[renewal.after : renewal.after + ORDERS_MAX])
        is_complete = renewal.after + len(orders) == len(history)
        return Grant(identity, len(history), orders, LIFE_S if is_complete else 0.0)

    @property
    def epoch(self) -> int:
        """The number of entries in the history of kill orders. It is updated whenever a node's lease renewal is answered."""
        return len(self._history)


class LeaseHolder:
    """Renews the lease of a node."""

    def __init__(self, node: str, fence: Fence, word: LeaseWord) -> None:
        self._node = node
        self._fence = fence
        self._word = word
        self._revision = -1
        self._after = 0
        self._unreported: tuple[KillOrder, ...] = ()
        # The last renewal's network round trip: its duration, minus the time that the kill switch delayed its answer.
        self.way_s = 0.0
        word.require()

    def renewal(self) -> Renewal:
        fence, revision = self._fence, self._fence.revision()
        if revision != self._revision:
            self._after, self._unreported = fence.merged(), tuple(fence.unreported()[:ORDERS_MAX])
            self._revision = revision
        wait_s = max(0.0, WAIT_S - self.way_s)
        return Renewal(self._node, fence.identity(), self._after, self._unreported, wait_s)

    def accept(self, grant: Grant, renewal: Renewal, asked_ns: int) -> bool:
        """Apply the kill switch's response (`grant`) to a lease request (`renewal`), and return whether the lease was extended.

        The response's kill orders are stored first. The lease counts from `asked_ns`, the time of the request. Raises
        `FenceChanged` if the kill switch has lost orders or was replaced.
        """
        self._fence.follow(grant.fence)
        self._word.alone_until = grant.alone_until
        if grant.epoch < renewal.after:
            raise FenceChanged(
                f"kill orders were lost: the kill switch has {grant.epoch}, but has already sent this node {renewal.after} orders"
            )
        merged = self._fence.merge(grant.orders) if grant.orders else renewal.after
        if merged < grant.epoch or not grant.life_s:
            return False
        self._word.extend(asked_ns + int((grant.life_s - MARGIN_S) * NANO))
        return True
