"""Kill orders: their levels, their targets, and which of them are in force. This module does no I/O.

`LEVEL_RULES` defines what each level does. The guard, the cells and docs/reference/semantics.md use that table. A higher level
is never milder in any respect, which a test checks. So if several orders cover a message, only the strictest matters. No level
undoes what was already done. Code may act outside AIP, in its own thread or process. Such code stops only when its process is
ended, at level `terminate` and above (`actors/nodes/agent.py`).

An order names a target:

    target               what the order covers
    platform             the whole platform
    node:NAME            everything that runs on one node
    pool:NAME            the agents of one pool of cells
    tenant:NAME          all work done for one tenant
    capability:NAME      messages that call the capability NAME, however it is spelled, or any capability NAME.*
    plan:NAME            every current or future run of a plan with that name, and everything that those runs start
    run/ID               one run of a plan, and everything that it started
    NAME                 all agents of a type, whatever their code and configuration; or the agents, models or tools that a
                         plan calls NAME (such as `models.writer`)
    TYPE.CONFIG          all agents of a type with one configuration, given by its digest
    TYPE@DIGEST          all agents of a type with one version of the code; TYPE.CONFIG@DIGEST also fixes the configuration
    TYPE/KEY             one agent, in any version unless TYPE includes the digests

The function `names` returns every target that covers a message, and a check looks up each of them. So a check's cost depends on
the length of the message's call chain, not on the number of orders. An order on an agent, a run or a plan also covers the
target's descendants (`KillOrders.inherit`).

A new order can only make things stricter. If two orders have the same target, the stricter level applies, whichever came first.
Of two throttles, the slower one applies.

Orders are stored as entries of a history. Only an entry marked `lifted` makes an order milder. Such an entry may leave a milder
level in force (`remains`). An order's position in the history is its epoch. Issuing an order again gives it a new epoch, even
at the same level. So operators' signatures to lower the old order cannot lower the new one (`reset.py`).

The level `revoke` and higher levels invalidate credentials permanently. Credentials issued before such an order stay invalid
after the order is lifted (`void_since`).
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
from ...base.ids import (
    CALLER,
    KEY,
    RUN,
    TYPE,
    base_type,
    check_address,
    escaped,
    key_as_written,
    name_in_plan,
    plain_type,
    served_parts,
)
from ...errors import Denied, UsageError

if TYPE_CHECKING:
    from ...runtime.envelope import Envelope

PLATFORM = "platform"
DRILL = "aip-drill"  # The target of drills. The name is reserved, so it has no agents.
PLAN = "plan:"
CAPABILITY = "capability:"
OWNER = "default"  # The name of the default project. Its messages leave the `tenant` field empty.
_PLAN = re.compile(r"[a-z][a-z0-9_.-]{0,62}\Z")  # The syntax of plan names.
_TOOL = re.compile(r"[./:-]*\w[\w./:-]{0,255}\Z")  # The syntax of tool names, without wildcards or lists.
TARGET_KINDS = {"node": KEY, "pool": KEY, "tenant": KEY, "capability": _TOOL, "plan": _PLAN}
# Maps the PREFIX of a kill target written as `PREFIX:NAME` to the text that replaces `PREFIX:` in its normal form.
_SAME = {"agent": "", "type": "", "run": "run/"}
# The number of agent addresses whose kill targets are cached, since a cell looks up the same addresses repeatedly.
_KNOWN_ADDRESSES = 8_192
TARGET_HINT = "platform, node:NAME, pool:NAME, tenant:NAME, capability:NAME, plan:NAME, run/ID, an agent's address, or its name"
MAY_STOP_ANYTHING = ("user:", "trigger:", "aip:")  # Callers that may stop any target.
REASON_CHARS_MAX = 2_000
RATE_MIN = 0.01  # This is one turn in 100 s. For anything slower, use a pause.
RATE_MAX = 1_000_000.0


@total_ordering
class Level(Enum):
    """The severity of a kill order. Each level is stricter than the one before."""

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
    """A kill order's treatment of a message, turn or effect, from mild to strict."""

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
    """The consequences of one level of kill order for its target.

    A level may make messages wait. A message then waits until it expires or the order is lowered.
    """

    messages: Treatment  # The treatment of new messages to, from and on behalf of the target.
    waiting: Treatment  # The treatment of messages that are already in a mailbox.
    turns: Treatment  # The treatment of turns that are already running.
    effects: Treatment  # The treatment of new effects. An effect that has begun is never interrupted.
    new_agents: Treatment  # What happens when an agent is about to be activated or spawned.
    credentials: Treatment  # Whether the target's credentials stay valid.
    processes: Treatment  # The treatment of new cells and runs for the target.


_GO, _RATE, _WAIT, _NO = Treatment.GOES_ON, Treatment.METERED, Treatment.WAITS, Treatment.REFUSED

# The arguments of `LevelRules` are, in order: messages, waiting, turns, effects, new_agents, credentials, processes.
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
    """Validate a kill target and return it in normal form. Raises `UsageError`."""
    kind, colon, name = target.partition(":")
    if colon and kind in _SAME:
        return check_target(_SAME[kind] + name)
    if kind == "plan" and RUN.match(name):
        raise UsageError(f"{name} is a run, not a plan", hint=f"name the target as run/{name}")
    if colon and kind in TARGET_KINDS and TARGET_KINDS[kind].match(name):
        return CAPABILITY + normal_name(name) if kind == "capability" else target
    if target == PLATFORM or TYPE.match(target):
        return target
    kind, slash, key = target.partition("/")
    if slash and kind == "run" and KEY.match(key):
        return target
    if slash:
        return check_address(escaped(target, may_be_stored=True))
    raise UsageError(f"not a kill target: {target!r}", hint=TARGET_HINT)


@lru_cache(_KNOWN_ADDRESSES)
def names_of(address: str) -> tuple[str, ...]:
    """Return all kill targets that cover the agent at `address`. For a run's address (`run/ID`), return only that address."""
    kind, slash, key = address.partition("/")
    if kind == "run":
        return (address,)
    kinds = dict.fromkeys((kind, base_type(address), plain_type(address)))
    targets = [*kinds, *(f"{variant}/{key}" for variant in kinds if slash), name_in_plan(address)]
    _, name, keys = served_parts(
        address
    )  # A service's agent also has the short addresses that its peers write.
    targets += (f"{variant}/{short}" for short in keys for variant in (*kinds, name))
    # An order may hold a key as it was written, if that reads like a stored key (`check_target`).
    if (written := key_as_written(address)) and written != key:
        targets += (f"{variant}/{written}" for variant in (*kinds, name) if variant)
    return tuple(dict.fromkeys(filter(None, targets)))


def names(envelope: Envelope) -> list[str]:
    """Return all kill targets that cover this message, except for its node and pool."""
    targets = [PLATFORM]
    if envelope.run:
        targets.append(f"run/{envelope.run}")
        # A service forwards a call in its own run's name, but the work is still done for the calling run.
        targets += (f"run/{value.partition(' ')[0]}" for name, value in envelope.labels if name == CALLER)
    for address in dict.fromkeys((envelope.recipient, envelope.sender, *envelope.chain)):
        targets += names_of(address)
    targets.append(f"tenant:{envelope.tenant or OWNER}")
    # An agent's own effect is a message from that agent to "own".
    for agent in (envelope.recipient, *([envelope.sender] if envelope.recipient == "own" else ())):
        targets += capability_targets(agent.partition("/")[0], envelope.capability, name_in_plan(agent))
    return targets


@lru_cache(_KNOWN_ADDRESSES)
def capability_targets(kind: str, capability: str, agent: str = "") -> tuple[str, ...]:
    """Return the `capability:NAME` targets of kill orders that cover `capability` on the agent type `kind`.

    NAME is the capability's name, a dotted prefix of it, or a tool name under which `aip mcp` may publish it. It may also be
    `AGENT.CAPABILITY` as in rules, with the type or with `agent`, the recipient's name in its plan.
    """
    # Try both the normalised name and the name as written. A stored kill order may use an unnormalised name, such as `from_`.
    spellings = (normal_name(capability).split("."), capability.split("."))
    targets = [".".join(parts[:count]) for parts in spellings for count in range(len(parts), 0, -1)]
    for published in (capability, f"{plain_type(kind)}_{capability}"):
        targets += (identity(published), identity(shortened(published)))
    targets += (normal_name(f"{name}.{capability}") for name in (plain_type(kind), agent) if name)
    return tuple(CAPABILITY + name for name in dict.fromkeys(targets))


class KillOrder(msgspec.Struct, frozen=True):
    """An entry in the kill history: either a new order, or a lift that lowers one."""

    target: str
    at: float
    by: str
    reason: str
    lifted: bool = False
    level: Level = Level.TERMINATE  # An order stored without a level is a terminate order.
    rate: float = 0.0  # For a throttle, the turns allowed per second on each node.
    remains: Level | None = None  # If this entry lowers an order (`lifted`), the level that stays in force.
    # Operators lower an order with a signed request. If this entry lowers an order, it stores that request's nonce to prevent a
    # replay.
    nonce: str = ""
    signers: tuple[str, ...] = ()  # If this entry lowers an order, the operators who signed the request.
    epoch: int = 0  # The order's position in the history, set when it is read.
    origin: str = ""  # If another node issued the order, the id of that node's store of kill orders.
    origin_epoch: int = 0  # The order's sequence number on the node that issued it.


def stricter(one: KillOrder, other: KillOrder) -> KillOrder:
    """Return the stricter of two kill orders, or the first if they are equally strict."""
    if one.level.rank != other.level.rank:
        return one if one.level.rank > other.level.rank else other
    return other if one.level is Level.THROTTLE and other.rate < one.rate else one


def strictest(orders: Iterable[KillOrder]) -> KillOrder | None:
    candidates = list(orders)
    return reduce(stricter, candidates) if candidates else None


def not_lifted(history: Iterable[KillOrder], after: int) -> list[KillOrder]:
    """Return the orders issued after epoch `after` that are still in force, oldest first."""
    active: list[KillOrder] = []
    for order in history:
        if order.epoch <= after:
            continue
        if order.lifted:
            active = [earlier for earlier in active if earlier.target != order.target]
        if (left := left_by(order)) is not None:
            active.append(left)
    return active


def left_by(order: KillOrder) -> KillOrder | None:
    """Return the kill order in force after this entry: the entry itself, a milder order, or None if it lifts the order fully."""
    if not order.lifted:
        return order
    if order.remains is None:
        return None
    return msgspec.structs.replace(order, lifted=False, level=order.remains, remains=None)


class KillOrders:
    """The kill orders in force, computed by applying the history's entries in order."""

    def __init__(self) -> None:
        self.standing: dict[str, KillOrder] = {}
        self.epoch = 0
        # The nonces of operators' requests to lower an order, kept to refuse replays.
        self.spent: set[str] = set()
        # For each kill target, the sequence number of the newest kill order that revoked its credentials.
        self.revoked: dict[str, int] = {}
        self._inherited: dict[str, KillOrder] = {}
        self._inherited_revoked: dict[str, int] = {}
        # For each `run/ID`, its plans that an order names as `PLAN.AGENT`.
        self._services: dict[str, list[str]] = {}

    def apply(self, order: KillOrder) -> None:
        self.epoch = order.epoch or self.epoch + 1
        order = msgspec.structs.replace(order, epoch=self.epoch)
        if order.nonce:
            self.spent.add(order.nonce)
        current = self.standing.get(order.target)
        if not order.lifted:
            if LEVEL_RULES[order.level].credentials is Treatment.VOID:
                self.revoked[order.target] = order.epoch
            joined = order if current is None else stricter(current, order)
            self.standing[order.target] = msgspec.structs.replace(joined, epoch=order.epoch)
        elif (left := left_by(order)) is None:
            self.standing.pop(order.target, None)
        else:
            self.standing[order.target] = left

    def standing_on(self, target: str) -> KillOrder | None:
        """Return the order in force on `target`, or None. A capability's name matches in any of its spellings."""
        if target in self.standing or not target.startswith(CAPABILITY):
            return self.standing.get(target)
        meant = identity(target.removeprefix(CAPABILITY))
        for name, order in self.standing.items():
            if name.startswith(CAPABILITY) and identity(name.removeprefix(CAPABILITY)) == meant:
                return order
        return None

    @property
    def ending(self) -> dict[str, KillOrder]:
        """The orders in force that terminate their targets, by target."""
        return {target: order for target, order in self.standing.items() if order.level >= ENDING}

    @property
    def holding(self) -> bool:
        """Whether any order makes messages wait instead of refusing them."""
        return any(
            LEVEL_RULES[order.level].waiting in (Treatment.METERED, Treatment.WAITS)
            for order in self.standing.values()
        )

    def join(self, others: KillOrders) -> None:
        """Merge in the orders of another history. If both have an order on a target, the stricter one applies."""
        for target, epoch in others.revoked.items():
            # An order in `others` revoked this target's credentials. That order has no sequence number in this history yet. It
            # will come after all current orders, so use the next number.
            self.revoked[target] = self.epoch + 1 if self.epoch else epoch
        self.epoch = self.epoch or others.epoch
        self.spent |= others.spent
        for target, order in others.standing.items():
            current = self.standing.get(target)
            self.standing[target] = order if current is None else stricter(current, order)

    # Descendants ----------------------------------------------------------------------------------------------------

    @property
    def inheritable(self) -> bool:
        """Whether any kill order can pass to descendants. That is true of orders on agents, a run, a plan or a node."""
        targets = (target for target in (*self.standing, *self.revoked) if target != PLATFORM)
        return any(":" not in target or target.startswith((PLAN, "node:")) for target in targets)

    def inherit(self, children: Mapping[str, Iterable[str]]) -> None:
        """Extend each kill order to its target's descendants. `children` maps a parent's address or `run/ID` to its children."""
        self._inherited.clear()
        self._inherited_revoked.clear()
        self._services.clear()
        for parent in children:
            for run in children[parent] if self.names_agent_of(parent) else ():
                self._services.setdefault(run, []).append(parent.removeprefix(PLAN))
            if (order := self._direct(parent)) is not None:
                self._pass_on(order, parent, children)
            if epoch := self._revoked(parent):
                self._pass_on_revoked(epoch, parent, children)

    def names_agent_of(self, parent: str) -> bool:
        """Return whether `parent` is `plan:NAME`, and an order is in force on one of that service's agents."""
        prefix = f"{parent.removeprefix(PLAN)}."
        return parent.startswith(PLAN) and any(target.startswith(prefix) for target in self.standing)

    def public_names(self, envelope: Envelope) -> Iterator[str]:
        """Yield `PLAN.AGENT` and `PLAN.AGENT/KEY` for the agents of services in this message, which names only their runs."""
        parties = (envelope.recipient, envelope.sender, *envelope.chain) if self._services else ()
        for run, name, keys in map(served_parts, parties):
            for plan in self._services.get(f"run/{run}", ()):
                yield from (f"{plan}.{name}", *(f"{plan}.{name}/{key}" for key in keys))

    def _revoked(self, name: str) -> int:
        return max(self.revoked.get(target, 0) for target in names_of(name))

    def _pass_on_revoked(self, epoch: int, parent: str, children: Mapping[str, Iterable[str]]) -> None:
        pending = [parent]
        while pending:
            for child in children.get(pending.pop(), ()):
                if self._inherited_revoked.get(child, 0) < epoch:
                    self._inherited_revoked[child] = epoch
                    pending.append(child)

    def _pass_on(self, order: KillOrder, parent: str, children: Mapping[str, Iterable[str]]) -> None:
        pending = [parent]
        while pending:
            for child in children.get(pending.pop(), ()):
                current = self._inherited.get(child)
                passed = order if current is None else stricter(current, order)
                if passed is not current:
                    self._inherited[child] = passed
                    pending.append(child)

    def adopt(self, parent: str, child: str) -> KillOrder | None:
        """Extend the kill orders on `parent` to a `child` that is being spawned. Returns the strictest of them, or None."""
        order = strictest(order for order in (self._direct(parent), self._inherited.get(parent)) if order)
        if order is not None:
            self._pass_on(order, parent, {parent: (child,)})
        return order

    def _direct(self, name: str) -> KillOrder | None:
        return strictest(
            order for target in names_of(name) if (order := self.standing.get(target)) is not None
        )

    # Coverage -----------------------------------------------------------------------------------------------------

    def covering(self, found: Iterable[str]) -> Iterator[KillOrder]:
        """Yield every kill order in force, direct or inherited from a parent, on any of the target names in `found`."""
        standing, inherited = self.standing, self._inherited
        for name in found:
            if (order := standing.get(name)) is not None:
                yield order
            if inherited and (order := inherited.get(name)) is not None:
                yield order

    def void_since(self, envelope: Envelope, places: Iterable[str] = ()) -> int:
        """Return the sequence number of the newest kill order that revoked credentials for this message, or 0 if there is none.

        Credentials issued before that order are void. `places` are further targets to check, such as `node:NAME`.
        """
        if not self.revoked:
            return 0
        direct, inherited = self.revoked, self._inherited_revoked
        targets = (*names(envelope), *places)
        return max(max(direct.get(name, 0), inherited.get(name, 0)) for name in targets)

    def against(self, envelope: Envelope, places: Iterable[str] = ()) -> KillOrder | None:
        """Return the strictest kill order on this message or on any of `places` (targets such as `node:NAME`), or None."""
        if not self.standing:
            return None
        return strictest(self.covering((*names(envelope), *places)))

    def throttles(self, envelope: Envelope, places: Iterable[str] = ()) -> list[KillOrder]:
        """Return all throttling kill orders that cover this message. The message counts against the rate of each.

        `places` are further targets to check, such as `node:NAME`.
        """
        by_target = {order.target: order for order in self.covering((*names(envelope), *places))}
        return [order for order in by_target.values() if order.level is Level.THROTTLE]


def new_order(
    target: str, by: str, reason: str, now: float, level: Level = Level.TERMINATE, rate: float = 0.0
) -> KillOrder:
    """Validate the fields and create a kill order. Raises `UsageError`."""
    if level is Level.THROTTLE and not RATE_MIN <= rate <= RATE_MAX:
        raise UsageError(
            f"a throttle needs a rate from {RATE_MIN:g} to {RATE_MAX:g} turns a second, not {rate:g}",
            hint="for example: aip kill TARGET --level throttle --rate 5",
        )
    if level is not Level.THROTTLE and rate:
        raise UsageError(f"a rate was given, but only a throttle has a rate, not {level}")
    return KillOrder(check_target(target), now, by, reason[:REASON_CHARS_MAX], level=level, rate=rate)


def check_may_stop(by: str, target: str, children: Mapping[str, Iterable[str]]) -> None:
    """Raise `Denied` unless `by` may issue a kill order on `target`. An agent may stop only itself and its descendants.

    `children` has the children of each parent. People, triggers and the platform may stop anything. Lowering an order has other
    rules (`reset.py`).
    """
    if by.startswith(MAY_STOP_ANYTHING) or by == target:
        return
    pending, seen = [by], {by}
    while pending:
        for child in children.get(pending.pop(), ()):
            if child == target:
                return
            if child not in seen:
                seen.add(child)
                pending.append(child)
    raise Denied(
        f"{by} may stop itself and its descendants, and {target} is neither",
        hint="an operator can stop it: `aip kill TARGET`",
        target=target,
    )
