"""Leases, which let a kill order stop effects even on unreachable nodes. This module does no I/O.

    platform        how kill orders are stored
    one node        the node's own store is authoritative; no lease is needed, and an order needs no running process
    several nodes   each node copies the store on the kill switch's node (`fence.py`), and needs a lease for its effects

Each node's supervising process (the node agent) keeps renewing the lease with the kill switch. The request reports the orders
issued on that node. The response holds the orders that the node lacks, and a new lease term. The node agent first stores the
orders durably. It then writes the term's end into shared memory, for guards and the effect gateway to read.

Suppose that the kill switch has an order from time t on. Whatever the network does, one of two cases applies:

    case                         result
    a term requested before t    ends at t + LIFE_S - MARGIN_S at the latest, since a term starts at its request
    a term requested after t     arrives together with the order, so the node obeys the order before it uses the term

So no effect begins against the order on any node later than t + LIFE_S. When a term ends without renewal, effects are refused
(`LeaseLapsed`, retryable). Messages then wait up to their deadline, but running turns continue.

Merging two nodes' histories of orders never makes an order milder. An entry that lifts an order affects only earlier orders in
the kill switch's history. So operators lift only orders that they could see. An order issued on another node cannot be lifted
before it reaches that history.

    expiry time in shared memory     meaning
    0                                no lease is needed here
    at most one term ahead           effects may begin until then
    anything else                    the lease has lapsed, or the value is from before the last boot

Leases use `BOOT_CLOCK`, which keeps counting while a machine sleeps. Its readings are never compared between machines. The
guarantee has two exceptions. A virtual machine may be paused together with its clock. Or a process may stall for more than
`MARGIN_S` between checking the lease and committing an effect.

An order issued on a disconnected node applies there at once. It applies elsewhere after that node reconnects.

Source: Gray, Cheriton, "Leases" (SOSP 1989).
"""

from __future__ import annotations

import time
from collections.abc import Callable, MutableSequence

import msgspec

from ...base.system import BOOT_CLOCK
from ...errors import Refused, UsageError
from .orders import KillOrder

# The lease duration, which is the maximum time until a kill order takes effect on a disconnected node.
LIFE_S = 2.0
# A lease ends this much early, to allow for clock drift of up to 5% and the time between check and commit.
MARGIN_S = 0.1
WAIT_S = 0.5  # The time between lease renewals, unless a new kill order arrives. Each renewal is a long poll.
ASK_TIMEOUT_S = 0.9  # The timeout of a request to renew the lease. Two attempts fit into one lease.
# The maximum kill orders per response. A node gets no lease until it has received every order that it lacks.
ORDERS_MAX = 1_000
WORD = 511  # The index of the lease's expiry time among the node's 64-bit integers in shared memory.
# A platform may follow the kill orders of a headquarters platform (`site.py`). Without contact to headquarters, its effects
# stop at a set time. This is the index of that time in shared memory.
ALONE_WORD = 510
# With a database, this is the index of the time at which the holder's lease ends (`actors/database/holder.py`).
HOLDER_WORD = 509
NANO = 1_000_000_000
_NEEDED = 1  # An expiry time long past. Unlike 0, it means that the node needs a lease and has none.


def boot_ns() -> int:
    return time.clock_gettime_ns(BOOT_CLOCK)


class LeaseLapsed(Refused):
    """This node has lost contact with the kill switch and may have missed an order, so it refuses effects (guarantee K9)."""

    code = "refused.lease"
    retryable = True
    default_hint = "the node's lease from the kill switch has run out: `aip kill status` on the switch's node"


class SiteAlone(Refused):
    """This platform refuses effects, because it has not reached its headquarters platform for too long.

    It follows the kill orders of headquarters, and may have missed one. See guarantee K11, and `site.py`.
    """

    code = "refused.alone"
    retryable = True
    default_hint = "effects go on when headquarters answers: `aip status` says what is wrong"


class FenceChanged(UsageError):
    """The kill switch no longer matches this node's copy of the kill orders. Either it has lost orders, or it was replaced.

    The node accepts no orders from this kill switch. The node also gets no lease, so it refuses effects.
    """

    code = "user.fence_changed"
    default_hint = "restore state/kill on the kill switch's node from its snapshot"


class NodeReport(msgspec.Struct, frozen=True):
    """A node agent's report of the processes, cells and agents on its node."""

    epoch: int = 0  # The sequence number of the newest kill order that the node has stored.
    processes: int = 0
    cells: int = 0
    agents: int = 0
    mail: int = 0  # The number of messages that wait for busy agents.
    memory_bytes: int = 0
    silent: tuple[str, ...] = ()  # The names of the node's processes that do not respond.
    # False on the control node, which holds the authoritative kill orders and needs no lease.
    has_lease: bool = True
    ahead_s: float = 0.0  # How far the node's wall clock is ahead of the platform's time.
    blocked: dict[str, str] = {}  # The agent and line that have long blocked each of these cells.


class Renewal(msgspec.Struct, frozen=True, array_like=True):
    node: str
    fence: str  # The unique id of the node's own store of kill orders.
    after: int  # The sequence number of the newest kill order that the node has received.
    # Kill orders issued on the node that the kill switch has not recorded yet.
    raised: tuple[KillOrder, ...] = ()
    # How long the kill switch may delay its answer, waiting for a new order (a long poll).
    wait_s: float = WAIT_S
    census: NodeReport = NodeReport()  # The node's status, for display only. It does not affect the lease.


class Grant(msgspec.Struct, frozen=True, array_like=True):
    fence: str  # The unique id of the kill switch's store of kill orders.
    epoch: int  # The sequence number of the newest kill order.
    orders: tuple[KillOrder, ...]  # The kill orders that the node does not have yet.
    # The lease duration, counted from the node's request. It is 0 if the missing kill orders did not all fit in this response.
    life_s: float
    waited_s: float = 0.0  # How long the switch waited for a new order before it answered.
    # The Unix time at which effects stop if the headquarters platform stays unreachable (`site.py`). 0 means never.
    alone_until: int = 0


class LeaseWord:
    """Reads and writes two deadlines in shared memory. Effects stop when either deadline passes.

    One is the expiry of the node's lease. The other, `alone_until`, limits how long this platform may work without reaching its
    headquarters platform (`site.py`).
    """

    def __init__(self, words: MutableSequence[int], now_ns: Callable[[], int] = boot_ns) -> None:
        self._words = words
        self._now_ns = now_ns

    def lapsed(self) -> bool:
        until_ns = self._words[WORD]
        return until_ns != 0 and not 0 < until_ns - self._now_ns() <= LIFE_S * NANO

    def hold_until(self, until_ns: int) -> None:
        self._words[HOLDER_WORD] = until_ns

    def holder_lapsed(self) -> bool:
        """Return whether the holder's lease has ended. A holder that wakes from a freeze may not have noticed that yet."""
        return 0 < self._words[HOLDER_WORD] <= self._now_ns()

    @property
    def alone_until(self) -> int:
        """The Unix time at which effects stop if the headquarters platform stays unreachable (`site.py`). 0 means never."""
        return self._words[ALONE_WORD]

    @alone_until.setter
    def alone_until(self, at: int) -> None:
        self._words[ALONE_WORD] = at

    def require(self) -> None:
        """Make effects on this node depend on a lease.

        An existing lease is kept, so restarting the node agent interrupts nothing.
        """
        if not self._words[WORD]:
            self._words[WORD] = _NEEDED

    def waive(self) -> None:
        self._words[WORD] = 0

    def extend(self, until_ns: int) -> None:
        """Extend the lease. It is never shortened, since responses may arrive in any order."""
        if self.lapsed() or until_ns > self._words[WORD]:
            self._words[WORD] = until_ns
