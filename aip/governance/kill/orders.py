"""Kill orders: their levels, their targets, and which of them stand. Pure.

`LEVEL_RULES` defines what each level does; the guard, the cells and docs/reference/semantics.md use it. From level to level no
rule gets milder (`Treatment` is ordered from mild to strict, and a test checks the table), so of several orders that cover a
message only the strictest matters. No level takes back what was done, or reaches a thread or process that acts outside AIP before
its process is ended (terminate and above, `actors/nodes/agent.py`).

An order names a target:

    platform             the whole platform
    node:NAME            what lives on one node
    pool:NAME            the agents of one pool of cells
    tenant:NAME          what is done for one tenant
    capability:NAME      messages that ask for this capability in any spelling, or for one in the domain NAME
    plan:NAME            every run of the plans of that name, active or submitted later, with all that they start
    run/ID               one run of a plan, with what it started
    NAME                 all agents of a type, whatever their code and configuration; or a plan's agents of that name, with its
                         models and tools (`models.writer`)
    TYPE.CONFIG          all agents of a type with one configuration; TYPE@DIGEST, TYPE.CONFIG@DIGEST: of one version
    TYPE/KEY             one agent; without its digests in any version

`names` returns every name that covers a message. A check looks each of them up, so its cost depends on the length of the
message's chain, not on the number of orders. An order on an agent, a run or a plan also covers its descendants
(`KillOrders.inherit`).

Raising only makes things stricter: of two orders for one target the stricter level stands, of two throttles the slower one, in
whatever order they came. Only a lift (`lifted`) makes an order milder, and it may leave a milder level standing (`remains`).
Each order has an epoch, its place in the history. Raising an order again gives it a new epoch, even at the same level, so that
signatures to lower the old order do not lower the new one (`reset.py`).

`revoke` and above make credentials void beyond their lift: credentials issued before stay void (`void_since`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum
from functools import lru_cache, reduce, total_ordering
from typing import TYPE_CHECKING

import msgspec

from ...base.formats.spelling import identity, normal_name, shortened
from ...base.ids import KEY, RUN, TYPE, base_type, check_address, name_in_plan, plain_type
from ...errors import Denied, UsageError

if TYPE_CHECKING:
    from ...runtime.envelope import Envelope

PLATFORM = "platform"
DRILL = "aip-drill"  # A reserved name without agents, for drills.
PLAN = "plan:"
CAPABILITY = "capability:"
OWNER = "default"  # The home's own project. Its messages name no tenant.
_PLAN = re.compile(r"[a-z][a-z0-9_.-]{0,62}\Z")  # As plans are named.
_TOOL = re.compile(r"[./:-]*\w[\w./:-]{0,255}\Z")  # As servers name tools. No pattern, no list.
TARGET_KINDS = {"node": KEY, "pool": KEY, "tenant": KEY, "capability": _TOOL, "plan": _PLAN}
_SAME = {"agent": "", "type": "", "run": "run/"}  # Accepted prefixes that a target does not need.
_KNOWN_ADDRESSES = 8_192  # Cached names of addresses, since a cell asks for the same ones again and again.
TARGET_HINT = "platform, node:NAME, pool:NAME, tenant:NAME, capability:NAME, plan:NAME, run/ID, an agent's address, or its name"
MAY_STOP_ANYTHING = ("user:", "trigger:", "aip:")  # Callers that may stop any target.
REASON_CHARS_MAX = 2_000
RATE_MIN = 0.01  # One turn in 100 s. Use a pause for less.
RATE_MAX = 1_000_000.0


@total_ordering
class Level(Enum):
    """The level of an order. Each is stricter than the one before."""

    THROTTLE = "throttle"
    PAUSE = "pause"
    QUARANTINE = "quarantine"
    DRAIN = "drain"
    TERMINATE = "terminate"
    REVOKE = "revoke"
    LOCKDOWN = "lockdown"

    rank: int

    def __init__(self, word: str) -> None:
        self.rank = len(type(self).__members__)

    def __lt__(self, other: object) -> bool:
        return self.rank < other.rank if isinstance(other, Level) else NotImplemented

    def __str__(self) -> str:
        return str(self.value)


class Treatment(IntEnum):
    """The effect of an order on a message, turn or effect, from mild to strict."""

    GOES_ON = 0
    METERED = 1
    WAITS = 2
    REFUSED = 3
    STOPPED = 4
    VOID = 5

    @property
    def words(self) -> str:
        return _WORDS[self]


_WORDS = {
    Treatment.GOES_ON: "goes on",
    Treatment.METERED: "at the order's rate",
    Treatment.WAITS: "waits",
    Treatment.REFUSED: "refused",
    Treatment.STOPPED: "stopped",
    Treatment.VOID: "void",
}


@dataclass(frozen=True, slots=True)
class LevelRules:
    """The rules of a level for its target. Messages wait in the mailbox until the order is lowered or their deadline passes."""

    messages: Treatment  # New messages to, from and on behalf of the target.
    waiting: Treatment  # Messages that are in a mailbox already.
    turns: Treatment  # Running turns.
    effects: Treatment  # Effects that have not begun. An effect that has begun is never interrupted.
    new_agents: Treatment  # Activations and spawns.
    credentials: Treatment  # Tokens and leases that the target holds.
    processes: Treatment  # New cells and runs for the target.


_GO, _RATE, _WAIT, _NO = Treatment.GOES_ON, Treatment.METERED, Treatment.WAITS, Treatment.REFUSED

#                                    messages waiting turns         effects new agents credentials processes
LEVEL_RULES: dict[Level, LevelRules] = {
    Level.THROTTLE: LevelRules(_RATE, _RATE, _GO, _GO, _RATE, _GO, _GO),
    Level.PAUSE: LevelRules(_WAIT, _WAIT, _GO, _GO, _WAIT, _GO, _GO),
    Level.QUARANTINE: LevelRules(_WAIT, _WAIT, _GO, _NO, _WAIT, _GO, _GO),
    Level.DRAIN: LevelRules(_NO, _NO, _GO, _NO, _NO, _GO, _GO),
    Level.TERMINATE: LevelRules(_NO, _NO, Treatment.STOPPED, _NO, _NO, _GO, _GO),
    Level.REVOKE: LevelRules(_NO, _NO, Treatment.STOPPED, _NO, _NO, Treatment.VOID, _GO),
    Level.LOCKDOWN: LevelRules(_NO, _NO, Treatment.STOPPED, _NO, _NO, Treatment.VOID, _NO),
}
NO_ORDER = LevelRules(_GO, _GO, _GO, _GO, _GO, _GO, _GO)

ENDING = Level.TERMINATE  # From this level on running turns are stopped, and runs end as killed.


def check_target(target: str) -> str:
    """The target in its normal form. Raises `UsageError`."""
    kind, colon, name = target.partition(":")
    if colon and kind in _SAME:
        return check_target(_SAME[kind] + name)
    if kind == "plan" and RUN.match(name):
        raise UsageError(f"{name} is a run, not a plan", hint=f"run/{name}")
    if colon and kind in TARGET_KINDS and TARGET_KINDS[kind].match(name):
        return CAPABILITY + normal_name(name) if kind == "capability" else target
    if target == PLATFORM or TYPE.match(target):
        return target
    kind, slash, key = target.partition("/")
    if slash and kind == "run" and KEY.match(key):
        return target
    if slash:
        return check_address(target)
    raise UsageError(f"not a kill target: {target!r}", hint=TARGET_HINT)


@lru_cache(_KNOWN_ADDRESSES)
def names_of(address: str) -> tuple[str, ...]:
    """Every name of a target that covers this agent. A run has one name."""
    kind, slash, key = address.partition("/")
    if kind == "run":
        return (address,)
    kinds = dict.fromkeys((kind, base_type(address), plain_type(address)))
    found = [*kinds, *(f"{one}/{key}" for one in kinds if slash), name_in_plan(address)]
    return tuple(dict.fromkeys(filter(None, found)))


def names(envelope: Envelope) -> list[str]:
    """Every name of a target that covers this message, except for its node and pool."""
    found = [PLATFORM]
    if envelope.run:
        found.append(f"run/{envelope.run}")
    for address in dict.fromkeys((envelope.recipient, envelope.sender, *envelope.chain)):
        found += names_of(address)
    found.append(f"tenant:{envelope.tenant or OWNER}")
    found += capability_targets(envelope.recipient.partition("/")[0], envelope.capability)
    return found


@lru_cache(_KNOWN_ADDRESSES)
def capability_targets(kind: str, capability: str) -> tuple[str, ...]:
    """The targets that cover a capability of a type: itself, its domains, and the names that `aip mcp` may publish it under."""
    # As it is sent, too: stored orders may have a name such as `from_`, which is not its own normal form.
    spellings = (normal_name(capability).split("."), capability.split("."))
    found = [".".join(parts[:count]) for parts in spellings for count in range(len(parts), 0, -1)]
    for published in (capability, f"{plain_type(kind)}_{capability}"):
        found += (identity(published), identity(shortened(published)))
    return tuple(CAPABILITY + name for name in dict.fromkeys(found))


class KillOrder(msgspec.Struct, frozen=True):
    """An entry of the history: an order that was raised, or its lift."""

    target: str
    at: float
    by: str
    reason: str
    lifted: bool = False
    level: Level = Level.TERMINATE  # Orders from before there were levels mean this.
    rate: float = 0.0  # Of a throttle: turns a second on each node.
    remains: Level | None = None  # Of a lift: the level that still stands.
    nonce: str = ""  # Of a lift: of the reset, which cannot be used again.
    signers: tuple[str, ...] = ()  # Of a lift: the operators who signed the reset.
    epoch: int = 0  # Its place in the history, set when it is read.
    origin: str = ""  # The identity of the fence where it was raised, if on another node,
    origin_epoch: int = 0  # and its epoch there.


def stricter(one: KillOrder, other: KillOrder) -> KillOrder:
    """The stricter of two orders, or the first if they are equal."""
    if one.level.rank != other.level.rank:
        return one if one.level.rank > other.level.rank else other
    return other if one.level is Level.THROTTLE and other.rate < one.rate else one


def strictest(orders: Iterable[KillOrder]) -> KillOrder | None:
    found = list(orders)
    return reduce(stricter, found) if found else None


def not_lifted(history: Iterable[KillOrder], after: int) -> list[KillOrder]:
    """The orders behind this epoch that still stand, in the order of the history."""
    found: list[KillOrder] = []
    for order in history:
        if order.epoch <= after:
            continue
        if order.lifted:
            found = [one for one in found if one.target != order.target]
        if (left := left_by(order)) is not None:
            found.append(left)
    return found


def left_by(order: KillOrder) -> KillOrder | None:
    """The order that stands after this entry of the history, or None."""
    if not order.lifted:
        return order
    if order.remains is None:
        return None
    return msgspec.structs.replace(order, lifted=False, level=order.remains, remains=None)


class KillOrders:
    """All standing orders, folded from the history."""

    def __init__(self) -> None:
        self.standing: dict[str, KillOrder] = {}
        self.epoch = 0
        self.spent: set[str] = set()  # Nonces of resets.
        # By target: the epoch of the newest order that made its credentials void.
        self.revoked: dict[str, int] = {}
        self._inherited: dict[str, KillOrder] = {}
        self._inherited_revoked: dict[str, int] = {}

    def apply(self, order: KillOrder) -> None:
        self.epoch = order.epoch or self.epoch + 1
        order = msgspec.structs.replace(order, epoch=self.epoch)
        if order.nonce:
            self.spent.add(order.nonce)
        known = self.standing.get(order.target)
        if not order.lifted:
            if LEVEL_RULES[order.level].credentials is Treatment.VOID:
                self.revoked[order.target] = order.epoch
            joined = order if known is None else stricter(known, order)
            self.standing[order.target] = msgspec.structs.replace(joined, epoch=order.epoch)
        elif (left := left_by(order)) is None:
            self.standing.pop(order.target, None)
        else:
            self.standing[order.target] = left

    def standing_on(self, target: str) -> KillOrder | None:
        """The order that a person means by a target; for a capability, also one that was raised under another spelling."""
        if target in self.standing or not target.startswith(CAPABILITY):
            return self.standing.get(target)
        meant = identity(target.removeprefix(CAPABILITY))
        for known, order in self.standing.items():
            if known.startswith(CAPABILITY) and identity(known.removeprefix(CAPABILITY)) == meant:
                return order
        return None

    @property
    def ending(self) -> dict[str, KillOrder]:
        """The orders that end what they cover."""
        return {target: order for target, order in self.standing.items() if order.level >= ENDING}

    @property
    def holding(self) -> bool:
        """Whether any order makes messages wait instead of refusing them."""
        return any(
            LEVEL_RULES[order.level].waiting in (Treatment.METERED, Treatment.WAITS)
            for order in self.standing.values()
        )

    def join(self, others: KillOrders) -> None:
        """Add the orders of another history. For one target the stricter order stands."""
        for target, epoch in others.revoked.items():
            # This history will get the entry later: behind all that it has.
            self.revoked[target] = self.epoch + 1 if self.epoch else epoch
        self.epoch = self.epoch or others.epoch
        self.spent |= others.spent
        for target, order in others.standing.items():
            known = self.standing.get(target)
            self.standing[target] = order if known is None else stricter(known, order)

    # Descendants ----------------------------------------------------------------------------------------------------

    @property
    def inheritable(self) -> bool:
        """Whether an order stands that descendants inherit: on an agent, a type, a run or a plan."""
        found = (target for target in (*self.standing, *self.revoked) if target != PLATFORM)
        return any(":" not in target or target.startswith(PLAN) for target in found)

    def inherit(self, children: Mapping[str, Iterable[str]]) -> None:
        """Extend orders to descendants. `children` has the children of each parent, by address or `run/ID`."""
        self._inherited.clear()
        self._inherited_revoked.clear()
        for parent in children:
            if (order := self._direct(parent)) is not None:
                self._pass_on(order, parent, children)
            if epoch := self._revoked(parent):
                self._pass_on_revoked(epoch, parent, children)

    def _revoked(self, name: str) -> int:
        return max(self.revoked.get(known, 0) for known in names_of(name))

    def _pass_on_revoked(self, epoch: int, parent: str, children: Mapping[str, Iterable[str]]) -> None:
        left = [parent]
        while left:
            for child in children.get(left.pop(), ()):
                if self._inherited_revoked.get(child, 0) < epoch:
                    self._inherited_revoked[child] = epoch
                    left.append(child)

    def _pass_on(self, order: KillOrder, parent: str, children: Mapping[str, Iterable[str]]) -> None:
        left = [parent]
        while left:
            for child in children.get(left.pop(), ()):
                known = self._inherited.get(child)
                passed = order if known is None else stricter(known, order)
                if passed is not known:
                    self._inherited[child] = passed
                    left.append(child)

    def adopt(self, parent: str, child: str) -> KillOrder | None:
        """Extend the orders on a parent to a child that is being spawned."""
        order = strictest(order for order in (self._direct(parent), self._inherited.get(parent)) if order)
        if order is not None:
            self._pass_on(order, parent, {parent: (child,)})
        return order

    def _direct(self, name: str) -> KillOrder | None:
        return strictest(order for known in names_of(name) if (order := self.standing.get(known)) is not None)

    # Coverage -----------------------------------------------------------------------------------------------------

    def covering(self, found: Iterable[str]) -> Iterator[KillOrder]:
        """Every order that covers one of these names."""
        standing, inherited = self.standing, self._inherited
        for name in found:
            if (order := standing.get(name)) is not None:
                yield order
            if inherited and (order := inherited.get(name)) is not None:
                yield order

    def void_since(self, envelope: Envelope, places: Iterable[str] = ()) -> int:
        """The epoch before which credentials on behalf of this message are void, or 0."""
        if not self.revoked:
            return 0
        direct, inherited = self.revoked, self._inherited_revoked
        found = (*names(envelope), *places)
        return max(max(direct.get(name, 0), inherited.get(name, 0)) for name in found)

    def against(self, envelope: Envelope, places: Iterable[str] = ()) -> KillOrder | None:
        """The strictest order that covers this message or one of the places."""
        if not self.standing:
            return None
        return strictest(self.covering((*names(envelope), *places)))

    def throttles(self, envelope: Envelope, places: Iterable[str] = ()) -> list[KillOrder]:
        """Every throttle that covers this message, which counts against each of them."""
        found = {order.target: order for order in self.covering((*names(envelope), *places))}
        return [order for order in found.values() if order.level is Level.THROTTLE]


def new_order(
    target: str, by: str, reason: str, now: float, level: Level = Level.TERMINATE, rate: float = 0.0
) -> KillOrder:
    """A new order with checked fields. Raises `UsageError`."""
    if level is Level.THROTTLE and not RATE_MIN <= rate <= RATE_MAX:
        raise UsageError(
            f"a throttle needs a rate from {RATE_MIN:g} to {RATE_MAX:g} turns a second, not {rate:g}",
            hint="aip kill TARGET --level throttle --rate 5",
        )
    if level is not Level.THROTTLE and rate:
        raise UsageError(f"only a throttle has a rate, not {level}")
    return KillOrder(check_target(target), now, by, reason[:REASON_CHARS_MAX], level=level, rate=rate)


def check_may_stop(by: str, target: str, children: Mapping[str, Iterable[str]]) -> None:
    """Check that `by` may raise an order on `target`: an agent may stop itself and its descendants. Raises `Denied`.

    `children` has the children of each parent. People, triggers and the platform may stop anything. Lowering an order has other
    rules (`reset.py`).
    """
    if by.startswith(MAY_STOP_ANYTHING) or by == target:
        return
    left, seen = [by], {by}
    while left:
        for child in children.get(left.pop(), ()):
            if child == target:
                return
            if child not in seen:
                seen.add(child)
                left.append(child)
    raise Denied(
        f"{by} may stop itself and its descendants, and {target} is neither",
        hint="an operator can stop it: `aip kill TARGET`",
        target=target,
    )
