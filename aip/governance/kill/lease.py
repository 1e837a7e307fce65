"""Leases: they make a kill order hold on nodes that it cannot reach. Pure.

    one node        its fence is the authority: it needs no lease, and killing needs no running process
    several nodes   each node has a fence of its own, which follows the history of the kill switch's (`fence.py`, `shared.jsonl`)

The node agent renews the lease: it reports orders that were raised on its node, and receives the orders that it lacks and a
term. It stores the orders first (durable, then visible), then writes the end of the term into the fence page, where every guard
and the effect gateway read it. For an order that stands on the switch's node from the moment t, whatever the network does:

    a term requested before t    ends at t + LIFE_S - MARGIN_S at the latest, since it counts from the request
    a term requested after t     came with the order, which stood on the node before that term began

So no effect begins on any node later than t + LIFE_S. After the end of a term, effects are refused (`LeaseLapsed`, retryable)
and messages wait up to their deadline; running turns go on. Merging histories never makes an order milder: a lift comes at its
place in the switch's history, so it lowers what its signers saw, and later orders of this node stand until the switch's history
has them.

    word in the page        0                          no lease is needed here
                            a time within a term       effects may begin until then
                            anything else              lapsed; also a word from before the machine was booted

The clock also counts while a machine sleeps (`BOOT_CLOCK`), and is only compared with itself. Two cases are not covered: a
virtual machine that is stopped from outside together with its clock, and a process that gets no processor for more than
`MARGIN_S` between its last check and the commit. An order raised on a disconnected node holds there at once, and elsewhere
after it reconnects.

Source: Gray, Cheriton, "Leases" (SOSP 1989).
"""

from __future__ import annotations

import time
from collections.abc import Callable, MutableSequence

import msgspec

from ...base.system import BOOT_CLOCK
from ...errors import Refused, UsageError
from .orders import KillOrder

LIFE_S = 2.0  # The longest time until an order holds on a disconnected node.
MARGIN_S = 0.1  # Part of it: for clocks that drift apart by up to 5 %, and from the last check to the commit.
WAIT_S = 0.5  # Between renewals without new orders: the round trip, and for the rest a wait at the switch.
ASK_TIMEOUT_S = 0.9  # Of one renewal. Two of them fit into a term.
ORDERS_MAX = 1_000  # Of one answer. A node that lacks more gets no term until it has them all.
WORD = 511  # Its place in the fence page.
ALONE_WORD = 510  # That of the time when the effects of a site end (`site.py`).
NANO = 1_000_000_000
_NEEDED = 1  # A time long past.


def boot_ns() -> int:
    return time.clock_gettime_ns(BOOT_CLOCK)


class LeaseLapsed(Refused):
    """This node has lost contact with the kill switch, so no effect begins on it (guarantee K9)."""

    code = "refused.lease"
    retryable = True
    default_hint = "the node's lease from the kill switch has run out: `aip kill status` on the switch's node"


class SiteAlone(Refused):
    """This site has not heard from its headquarters for too long, so no effect begins (guarantee K11)."""

    code = "refused.alone"
    retryable = True
    default_hint = "effects go on when headquarters answers: `aip status` says what is wrong"


class FenceChanged(UsageError):
    """This node's kill fence has orders that the kill switch lacks, or comes from another kill switch.

    The node stores nothing and gets no term.
    """

    code = "user.fence_changed"
    default_hint = "restore state/kill on the kill switch's node from its snapshot"


class NodeReport(msgspec.Struct, frozen=True):
    """Counts of the cells and agents on a node, by its node agent."""

    epoch: int = 0  # The last epoch of the kill switch's history on its fence.
    processes: int = 0
    cells: int = 0
    agents: int = 0
    mail: int = 0  # Messages that wait for busy agents.
    memory_bytes: int = 0
    silent: tuple[str, ...] = ()  # Processes that do not respond.
    has_lease: bool = True  # False on the control node, whose fence is the authority.
    ahead_s: float = 0.0  # Its wall clock, of the platform's time.


class Renewal(msgspec.Struct, frozen=True, array_like=True):
    node: str
    fence: str  # The identity of the node's own fence.
    after: int  # As far as the node has merged the switch's history.
    raised: tuple[KillOrder, ...] = ()  # On that node, and not in the switch's history yet.
    wait_s: float = WAIT_S  # For news, where there is none yet.
    census: NodeReport = NodeReport()  # For people. The lease does not depend on it.


class Grant(msgspec.Struct, frozen=True, array_like=True):
    fence: str  # The identity of the switch's.
    epoch: int  # Its newest.
    orders: tuple[KillOrder, ...]  # Those behind `after`, each with its epoch.
    life_s: float  # From when it was asked for; 0 where `orders` are not all that the node lacks.
    waited_s: float = 0.0  # At the switch, for news.
    alone_until: int = 0  # As `LeaseWord.alone_until`.


class LeaseWord:
    """The end of the term, in a word of the fence page; beside it the time when the effects of a site end."""

    def __init__(self, words: MutableSequence[int], now_ns: Callable[[], int] = boot_ns) -> None:
        self._words = words
        self._now_ns = now_ns

    def lapsed(self) -> bool:
        until_ns = self._words[WORD]
        return until_ns != 0 and not 0 < until_ns - self._now_ns() <= LIFE_S * NANO

    @property
    def alone_until(self) -> int:
        """When effects end without a word from headquarters, in seconds since 1970; 0: never."""
        return self._words[ALONE_WORD]

    @alone_until.setter
    def alone_until(self, at: int) -> None:
        self._words[ALONE_WORD] = at

    def require(self) -> None:
        """Require a term from now on. A running term stays valid, for a restarted node agent."""
        if not self._words[WORD]:
            self._words[WORD] = _NEEDED

    def waive(self) -> None:
        self._words[WORD] = 0

    def extend(self, until_ns: int) -> None:
        """Extend the term. It never gets shorter, since answers may arrive in any order."""
        if self.lapsed() or until_ns > self._words[WORD]:
            self._words[WORD] = until_ns
