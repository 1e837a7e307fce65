"""The guard's checks against kill orders.

    method         called when                                           result if refused
    enters         a new message is sent, or a waiting one begins        Killed
    waits          a mailbox asks whether to hold a message back         True
    begin          a message begins, to count it against its throttles   never refuses
    peek           running work asks whether it must end                 Killed
    effect         an effect is about to begin                           Killed, LeaseLapsed or SiteAlone
    unleased       a request to a model is about to be sent              LeaseLapsed
    credential     a credential is used on behalf of a message           Killed
    record_spawn   an agent is about to spawn another                    never refuses
    stop           an agent ends itself or one of its descendants        Denied (raised, not returned)

In a cluster, a node needs a lease to show that it has all kill orders (`lease.py`). While the lease has lapsed, messages wait
and effects are refused.

A revision counter in shared memory changes with each new order, and the orders are then read again (`fence.py`). With no order
in force, a check is one call and two comparisons (about 100 ns). Otherwise a check's cost grows with the length of the
message's call chain, but not with the number of orders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableSequence
from typing import TYPE_CHECKING

from ...errors import Killed, Refused, UsageError
from .fence import Fence
from .lease import HOLDER_WORD, LeaseLapsed, SiteAlone
from .orders import (
    ENDING,
    LEVEL_RULES,
    NO_ORDER,
    PLATFORM,
    KillOrder,
    KillOrders,
    Level,
    LevelRules,
    Treatment,
    check_may_stop,
    names_of,
    new_order,
    strictest,
)

if TYPE_CHECKING:
    from ...runtime.envelope import Envelope

NO_MESSAGES = frozenset(level for level, rules in LEVEL_RULES.items() if rules.messages >= Treatment.REFUSED)
NO_TURNS = frozenset(level for level, rules in LEVEL_RULES.items() if rules.turns >= Treatment.STOPPED)
NO_EFFECTS = frozenset(level for level, rules in LEVEL_RULES.items() if rules.effects >= Treatment.REFUSED)
# The node's kill switch state includes one page of shared memory. Throttles may use this many of its 64-bit integers. The other
# four hold the revision counter and three expiry times (`lease.py`).
RATE_WORDS = HOLDER_WORD - 1
EARLY_S = 0.25  # A turn that a throttle delays may begin this long before its scheduled time.
_MICRO = 1_000_000


class KillCheck:
    name = "kill"

    def __init__(
        self,
        revision: Callable[[], int],
        orders: Callable[[], KillOrders],
        *,
        places: tuple[str, ...] = (),
        pace: MutableSequence[int] | None = None,
        on_spawn: Callable[[str, str], None] | None = None,
        invalidate: Callable[[], None] | None = None,
        lapsed: Callable[[], bool] | None = None,
        holder_lapsed: Callable[[], bool] = bool,
        alone_until: Callable[[], int] = lambda: 0,
        write: Callable[[KillOrder], None] | None = None,
        children: Callable[[], Mapping[str, Iterable[str]]] = dict,
    ) -> None:
        self._revision = revision
        self._read = orders
        self._places = places  # The kill targets for where this process runs: `node:NAME`, `pool:NAME`.
        self._pace = ThrottleRate([0] * RATE_WORDS if pace is None else pace)
        self._on_spawn = on_spawn
        self._invalidate = invalidate
        self._lapsed, self._holder_lapsed = lapsed, holder_lapsed
        self._alone_until = alone_until
        self._write = write
        self._children = children
        self._known = -1
        self._orders = KillOrders()
        self._holding = False
        self._any = False
        self._changes = 0

    @classmethod
    def at(cls, fence: Fence, places: tuple[str, ...] = (), *, has_database: bool = False) -> KillCheck:
        """Create a check that reads this node's kill orders from their store, `fence`.

        `places` names where this process runs, as `node:NAME` and `pool:NAME`. Orders on those targets apply too.
        With `has_database`, the process is part of a holder, and works only while that has its lease.
        """
        return cls(
            fence.revision,
            fence.orders,
            places=places,
            pace=fence.pace,
            on_spawn=fence.record_spawn,
            invalidate=fence.invalidate,
            lapsed=(lambda: fence.lease.holder_lapsed() or fence.lease.lapsed())
            if has_database
            else fence.lease.lapsed,
            holder_lapsed=fence.lease.holder_lapsed if has_database else bool,
            alone_until=lambda: fence.lease.alone_until,
            write=fence.write,
            children=fence.children,
        )

    # Checks of the guard ------------------------------------------------------------------------------------------

    def enters(self, envelope: Envelope, now: float) -> Killed | None:
        if self._revision() != self._known:
            self.refresh()
        return self._refused(envelope, NO_MESSAGES) if self._any else None

    def peek(self, envelope: Envelope, now: float) -> Killed | None:
        if self._revision() != self._known:
            self.refresh()
        return self._refused(envelope, NO_TURNS) if self._any else None

    def effect(self, envelope: Envelope, now: float) -> Refused | None:
        if self._revision() != self._known:
            self.refresh()
        if self._any:
            order = self._orders.against(envelope, (*self._places, *self._orders.public_names(envelope)))
            if order is not None and order.level in NO_EFFECTS:
                return refusal(order)
        if self._lapsed is not None and self._lapsed():
            return self.unleased() or LeaseLapsed(
                "this node's lease from the kill switch has run out: no effect begins here"
            )
        if 0 < self._alone_until() < now:
            return SiteAlone("this site has not heard from its headquarters for too long: no effect begins")
        return None

    def unleased(self) -> LeaseLapsed | None:
        if not self._holder_lapsed():
            return None
        return LeaseLapsed(
            "this holder's lease in the database has run out: no effect or model call begins here",
            hint="the work goes on with the next holder: see `aip status`",
        )

    def credential(self, envelope: Envelope, issued: int) -> Killed | None:
        """Return a refusal if a kill order has revoked the credential used for this message, or else None.

        `issued` dates the credential: it was the newest kill order's sequence number when the credential was issued. Only later
        orders can revoke the credential. Lowering an order does not restore a credential.
        """
        void_since = self.orders.void_since(envelope, self._places)
        if issued >= void_since:
            return None
        return Killed(
            f"a credential of {envelope.recipient} was issued before order {void_since} revoked it",
            hint="a credential issued after the order was lowered is valid: `aip kill status`",
            issued=issued,
            void_since=void_since,
        )

    def _refused(self, envelope: Envelope, levels: frozenset[Level]) -> Killed | None:
        order = self._orders.against(envelope, (*self._places, *self._orders.public_names(envelope)))
        return None if order is None or order.level not in levels else refusal(order)

    def changes(self) -> int:
        """Return a counter that increases whenever the kill orders may have changed, so that callers know when to check again."""
        if self._revision() != self._known:
            self.refresh()
        return self._changes

    def holds(self) -> bool:
        """Return whether kill orders may hold back any message. A mailbox calls this before it checks individual messages."""
        if self._revision() != self._known:
            self.refresh()
        return self._holding or (self._lapsed is not None and self._lapsed())

    def waits(self, envelope: Envelope, now: float) -> bool:
        if not self.holds():
            return False
        if self._lapsed is not None and self._lapsed():
            return True
        order = self._orders.against(envelope, self._places)
        treatment = Treatment.GOES_ON if order is None else LEVEL_RULES[order.level].waiting
        if treatment is Treatment.METERED:
            throttles = self._orders.throttles(envelope, self._places)
            return any(self._pace.due(throttle, now) > now for throttle in throttles)
        return treatment is Treatment.WAITS

    def begin(self, envelope: Envelope, now: float) -> None:
        if self.holds():
            for throttle in self._orders.throttles(envelope, self._places):
                self._pace.count(throttle, now)

    def record_spawn(self, parent: str, child: str) -> None:
        if self._on_spawn is not None:
            self._on_spawn(parent, child)
        if self._revision() != self._known:
            self.refresh()  # Reload the orders, in case they were last read before this spawn was recorded.
        if self._any and (
            self._orders.adopt(parent, child) is not None or self._orders.names_agent_of(parent)
        ):
            self._changes += 1
            if self._invalidate is not None:
                self._invalidate()

    def stop(self, by: str, target: str, reason: str, now: float) -> None:
        """Issue a kill order by which an agent stops itself or a descendant. Raises `Denied` or `UsageError`.

        The order is in force when this returns.
        """
        if self._write is None:
            raise UsageError(
                "kill orders cannot be issued in this process",
                hint="an operator can issue one with `aip kill TARGET`",
            )
        order = new_order(target, by, reason, now)
        check_may_stop(by, order.target, self._children())
        self._write(order)

    # Checks of supervisors and issuers of credentials ------------------------------------------------------------------

    def rules(self, *names: str) -> LevelRules:
        """Return the rules of the strictest kill order that covers any of these agents, runs, pools or tenants."""
        order = self.order_on(*names)
        return NO_ORDER if order is None else LEVEL_RULES[order.level]

    def order_on(self, *names: str) -> KillOrder | None:
        """Return the strictest kill order that covers any of these names or the whole platform, or None."""
        targets = [target for name in names for target in (names_of(name) if "/" in name else (name,))]
        return strictest(self.orders.covering((PLATFORM, *self._places, *targets)))

    def level(self, envelope: Envelope) -> str:
        """Return the level of the strictest kill order that covers this message, or `none`. Policies get this as input."""
        if self._revision() != self._known:
            self.refresh()
        order = self._orders.against(envelope, self._places) if self._any else None
        return "none" if order is None else str(order.level)

    @property
    def standing(self) -> Mapping[str, KillOrder]:
        """The kill orders in force that terminate their targets, by target."""
        return self.orders.ending

    @property
    def orders(self) -> KillOrders:
        if self._revision() != self._known:
            self.refresh()
        return self._orders

    def epoch(self) -> int:
        """Return the sequence number of the newest kill order that this node has. All nodes use the same numbering."""
        return self.orders.epoch

    def refresh(self) -> None:
        # Read the revision first: an order written meanwhile then causes another read.
        revision = self._revision()
        self._orders = self._read()
        self._any = bool(self._orders.standing)
        self._holding = self._orders.holding
        self._known = revision
        self._changes += 1


def refusal(order: KillOrder) -> Killed:
    done = "was killed" if order.level >= ENDING else f"is under {order.level}"
    why = f": {order.reason}" if order.reason else ""
    return Killed(f"{order.target} {done} by {order.by}{why}", target=order.target, level=str(order.level))


class ThrottleRate:
    """Enforces the rate of a throttling kill order across all processes of a node.

    It uses the leaky-bucket algorithm GCRA (ITU-T I.371). An integer in shared memory holds the time at which the next turn is
    due, in microseconds. Cells check waiting messages only ten times a second. To allow higher rates than that, a turn may
    begin up to `EARLY_S` before it is due.

    The integer is updated without compare-and-swap. So two turns in the same microsecond may count as one, and the rate may be
    exceeded a little. To limit a rate within one process, see `runtime/token_bucket.py`.
    """

    def __init__(self, words: MutableSequence[int]) -> None:
        self._words = words

    def due(self, order: KillOrder, now: float) -> float:
        """Return the earliest time at which the next turn under this throttle may begin."""
        due = self._words[order.epoch % len(self._words)] / _MICRO
        # `due` may lie further ahead than this throttle's rate allows. Then another throttle shares the same memory slot, or
        # the clock was set back. In both cases, ignore `due`.
        return due - EARLY_S if due - now <= EARLY_S + 1 / order.rate + 1e-3 else now

    def count(self, order: KillOrder, now: float) -> None:
        due = max(now, self.due(order, now) + EARLY_S)
        self._words[order.epoch % len(self._words)] = int((due + 1 / order.rate) * _MICRO)
