"""Quotas of projects: their limits, their current use, and the check of a new run or agent against both.

    quota          limits
    agents         the live agents, and those that unfinished runs may start
    slots          the capacity of the cells that host those agents; a cell with room for N agents takes N slots
    usd_a_day      the micro-dollars spent per UTC day
    stored_bytes   the records, logs and results of the project's runs, and its memories

A run is checked against all four quotas when it is submitted or retried. A call outside a run is checked against the first
three. A run's whole spending limit is reserved when the run starts. So a project with a `usd_a_day` quota accepts only runs
that have a spending limit.

**The current use** (`ProjectUsage`) has two sources. Runs are registered as they begin and end. The caller passes in the live
agents (`LiveAgents`).

    resource   counted as
    agents     for each unfinished run, the larger of its planned and its live agents; plus all other live agents
    slots      for each pool of cells, the larger of the planned and the occupied slots
    money      today's (UTC) spending of ended runs and of calls, plus the whole limit of each unfinished run

Runs of the same code share cells, and shared slots count once (`SlotUsage`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field

import msgspec

from ...base.formats.amounts import dollars, figure
from ...errors import BudgetExceeded

USD = "usd_micro"
DAY_S = 86_400


class QuotaExceeded(BudgetExceeded):
    """The project's quota has too little left for this run or call (429).

    `details` has the quota's name (`what`), and the amounts `used`, `asked` and allowed (`quota`).
    """

    code = "refused.quota"
    retryable = True
    default_hint = "wait until runs of the project have ended, or ask its owner: `aip project quota`"


class Quota(msgspec.Struct, frozen=True):
    """The limits of a project. None means unlimited."""

    agents: int | None = None
    slots: int | None = None
    usd_a_day: int | None = None
    stored_bytes: int | None = None


PoolAgents = Mapping[str, tuple[int, int]]  # Maps each pool to its number of agents and the agents per cell.


class SlotBid(msgspec.Struct, frozen=True):
    """A run's bid for slots on nodes of one `kind`.

    `usd_micro` is the maximum price per slot and hour. `deadline_s` is the run's time limit, which caps the total cost.
    """

    kind: str
    usd_micro: int
    deadline_s: float


class Demand(msgspec.Struct, frozen=True):
    """The maximum resources that a run may use according to its plan. `usd_micro` is None if the plan sets no spending limit."""

    agents: int = 0
    slots: int = 0  # The slots that the run's cells need if they are not shared with other runs.
    usd_micro: int | None = None
    # Maps each pool of cells to (the run's agents in it, the agents per cell).
    rooms: dict[str, tuple[int, int]] = {}
    # The pools that need a special kind of node. Their slots are counted apart from those of ordinary nodes.
    apart: tuple[str, ...] = ()
    # The kind of node that each pool of cells in `self.apart` needs, in the same order.
    kinds: tuple[str, ...] = ()
    bid: SlotBid | None = None

    def ordinary(self) -> Demand:
        """Return the resources that the run needs on ordinary nodes, leaving out the pools that need a special kind of node."""
        return self._only(self.rooms.keys() - set(self.apart)) if self.apart else self

    def on(self, kind: str) -> Demand:
        """Return the resources that the run needs on nodes of `kind`. Its bid for slots is kept only if it is for that kind."""
        part = self._only(
            {pool for pool, pool_kind in zip(self.apart, self.kinds, strict=False) if pool_kind == kind}
        )
        return part if part.bid and part.bid.kind == kind else msgspec.structs.replace(part, bid=None)

    def _only(self, pools: Set[str]) -> Demand:
        usage = SlotUsage()
        usage.add({pool: room for pool, room in self.rooms.items() if pool in pools})
        return msgspec.structs.replace(self, slots=usage.slots, rooms=usage.pools(), apart=(), kinds=())


class Use(msgspec.Struct, frozen=True):
    """The resources that a project currently uses, in the units of `Quota`."""

    agents: int = 0
    slots: int = 0
    usd_a_day: int = 0
    stored_bytes: int = 0


def check(project: str, quota: Quota, used: Use, then: Use, demand: Demand) -> None:
    """Raise `QuotaExceeded` if a new run does not fit the quota. `used` is the usage without the run, and `then` with it."""
    for what in ("agents", "slots"):
        most, before, after = (getattr(amounts, what) for amounts in (quota, used, then))
        if most is not None and after > most:
            raise exceeded(project, what, most, before, after - before, getattr(demand, what))
    if quota.usd_a_day is not None:
        if demand.usd_micro is None:
            raise QuotaExceeded(
                f"project {project} has a quota of money, so it refuses this plan, which has no spending limit",
                hint="limit the run's spending in the plan: limits.budget.usd, or limits.budget.per_day.usd",
                what="usd_a_day",
                retry=False,
            )
        if then.usd_a_day > quota.usd_a_day:
            raise exceeded(project, "usd_a_day", quota.usd_a_day, used.usd_a_day, demand.usd_micro)


def check_stored(project: str, quota: Quota, stored_bytes: int) -> None:
    """Raise `QuotaExceeded` if the project's storage quota is used up."""
    if quota.stored_bytes is not None and stored_bytes >= quota.stored_bytes:
        raise exceeded(project, "stored_bytes", quota.stored_bytes, stored_bytes, 1)


def exceeded(project: str, what: str, most: int, used: int, asked: int, alone: int = 0) -> QuotaExceeded:
    """Build the `QuotaExceeded` error for the quota named `what`, whose limit is `most`.

    `asked` is the additional amount requested. `alone` is the amount that the run would need if it shared no cells.
    """
    needed = max(asked, alone)
    # Waiting helps if the request is no larger than the whole quota. Storage is the exception: ended runs keep their data.
    fits_later = needed <= most and what != "stored_bytes"
    unit = "usd" if what == "usd_a_day" else what
    if what == "usd_a_day":
        use = f"used {dollars(used)} of its {dollars(most)} a day, and this takes {dollars(asked)}"
        enough = figure(USD, needed).replace(",", "")
    else:
        use = f"{used} of {most} {what} in use, and this takes up to {asked if fits_later else needed}"
        enough = f"{needed}"
    if fits_later:
        wait = "it is 00:00 UTC" if what == "usd_a_day" else "some of it is free"
        hint = f"wait until {wait}, or ask the platform's owner: `aip project quota {project} {unit}=…`"
    elif what == "stored_bytes":
        hint = f"runs keep their records: ask the platform's owner for more, `aip project quota {project} {unit}=…`"
    else:
        hint = (
            f"waiting does not help, the whole quota is too small: {_LESS[what]}, "
            f"or ask the platform's owner for more: `aip project quota {project} {unit}={enough}`"
        )
    return QuotaExceeded(
        f"project {project} has {use}",
        hint=hint,
        what=what,
        used=used,
        asked=asked,
        quota=most,
        retry=fits_later,
    )


_LESS = {
    "agents": "give the plan fewer `replicas`",
    "slots": "give its agents a smaller `density`",
    "usd_a_day": "let it spend less (`limits.budget.usd`)",
}


# Current use ------------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class LiveAgents:
    """A project's live agents: their number per run ("" for agents outside runs), and their slots per pool of cells."""

    agents: Counter[str] = field(default_factory=Counter)
    slots: Counter[str] = field(default_factory=Counter)


NO_AGENTS = LiveAgents()


class ProjectUsage:
    """Tracks one project's usage of agents, slots and money. It does no I/O."""

    def __init__(self) -> None:
        self.unfinished: dict[str, Demand] = {}
        self._ended: dict[str, tuple[float, int]] = {}  # The end time and the spending of each ended run.
        self._planned = SlotUsage()
        # `of_today(run, now, whole)` returns how much an ended run spent today. `whole` is the run's total spending.
        self.of_today: Callable[[str, float, int], int] = lambda run, now, whole: whole
        self._day = 0.0  # The start of the current day. Runs that ended earlier are forgotten.

    def began(self, run: str, demand: Demand) -> None:
        """Add a run's `demand` to the project's usage, when the run is submitted or an ended run is resumed."""
        self.withdrawn(run)
        self._ended.pop(run, None)
        self.unfinished[run] = demand
        self._planned.add(demand.rooms)

    def ended(self, run: str, at: float, usd_micro: int) -> None:
        self.withdrawn(run)
        self._ended[run] = at, usd_micro

    def withdrawn(self, run: str) -> None:
        """Release the resources reserved for a run that has ended, or did not begin after all."""
        demand = self.unfinished.pop(run, None)
        if demand is not None:
            self._planned.remove(demand.rooms)

    def demand_of(self, run: str) -> Demand | None:
        """Return the resources reserved for an unfinished run, or None if there is no such run."""
        return self.unfinished.get(run)

    def usd_micro(self, now: float) -> int:
        """Return today's micro-dollars: the spending of ended runs plus the limits of unfinished runs."""
        today = now - now % DAY_S
        if today != self._day:
            self._day = today
            self._ended = {run: (at, usd) for run, (at, usd) in self._ended.items() if at >= today}
        spent = sum(self.of_today(run, now, usd) for run, (at, usd) in self._ended.items() if at >= today)
        return spent + sum(demand.usd_micro or 0 for demand in self.unfinished.values())

    def use(self, now: float, living: LiveAgents = NO_AGENTS, called_usd_micro: int = 0) -> Use:
        agents, slots = self.agents_and_slots(living)
        return Use(agents, slots, self.usd_micro(now) + called_usd_micro)

    def agents_and_slots(self, living: LiveAgents) -> tuple[int, int]:
        agents = living.agents.total() + sum(
            max(0, demand.agents - living.agents[run]) for run, demand in self.unfinished.items()
        )
        slots = self._planned.slots + sum(
            max(0, there - self._planned.of(pool)) for pool, there in living.slots.items()
        )
        return agents, slots

    def admit(
        self,
        project: str,
        quota: Quota,
        run: str,
        demand: Demand,
        now: float,
        living: LiveAgents,
        called: int,
    ) -> None:
        """Reserve `demand` for a run if it fits the quota. Otherwise raise `QuotaExceeded` and change nothing.

        `called` is the amount in micro-dollars that calls outside runs have spent today.
        """
        before = self.unfinished.get(run), self._ended.get(run)
        self.withdrawn(run)
        self._ended.pop(run, None)
        used = self.use(now, living, called)
        self.began(run, demand)
        try:
            check(project, quota, used, self.use(now, living, called), demand)
        except QuotaExceeded:
            self.withdrawn(run)
            if before[0] is not None:
                self.began(run, before[0])
            elif before[1] is not None:
                self._ended[run] = before[1]
            raise

    def admit_agents(
        self,
        project: str,
        quota: Quota,
        pool: str,
        density: int,
        runs: Iterable[str],
        living: LiveAgents,
        here: int,
    ) -> list[QuotaExceeded | None]:
        """Check new agents against the quota, and return a refusal or None for each. Admitted agents are added to `living`.

        `runs` holds each new agent's run. `density` is the number of agents per cell in `pool`, and `here` is the number of
        agents already in that pool.
        """
        agents_used, slots_used = self.agents_and_slots(living)
        answers: list[QuotaExceeded | None] = []
        for run in runs:
            planned = self.unfinished[run].agents if run in self.unfinished else 0
            agent = 0 if living.agents[run] < planned else 1
            there = max(self._planned.of(pool), living.slots[pool])
            slots = max(0, -(-(here + 1) // density) * density - there)
            refusal = None
            if agent and quota.agents is not None and agents_used + agent > quota.agents:
                refusal = exceeded(project, "agents", quota.agents, agents_used, agent)
            elif slots and quota.slots is not None and slots_used + slots > quota.slots:
                refusal = exceeded(project, "slots", quota.slots, slots_used, slots)
            else:
                here += 1
                living.agents[run] += 1
                living.slots[pool] = max(living.slots[pool], there + slots)
                agents_used += agent
                slots_used += slots
            answers.append(refusal)
        return answers


class SlotUsage:
    """Counts agents by pool, and the slots that their cells occupy."""

    def __init__(self) -> None:
        self._agents: dict[str, int] = {}
        self._density: dict[str, int] = {}
        self.slots = 0

    def pools(self) -> dict[str, tuple[int, int]]:
        return {pool: (agents, self._density[pool]) for pool, agents in self._agents.items()}

    def of(self, pool: str) -> int:
        """Return the number of slots that one pool's cells occupy."""
        return _cells(self._agents.get(pool, 0), self._density.get(pool, 1))

    def add(self, pools: PoolAgents) -> None:
        self._change(pools, 1)

    def remove(self, pools: PoolAgents) -> None:
        self._change(pools, -1)

    def _change(self, pools: PoolAgents, sign: int) -> None:
        for pool, (agents, density) in pools.items():
            self.slots -= self.of(pool)
            self._density[pool] = density
            self._agents[pool] = self._agents.get(pool, 0) + sign * agents
            self.slots += self.of(pool)
            if not self._agents[pool]:
                del self._agents[pool], self._density[pool]

    def slots_with(self, pools: PoolAgents, density_max: float) -> int:
        """Return the slots that the cells of up to `density_max` agents would occupy if the agents in `pools` were added."""
        self.add(pools)
        slots = sum(self.of(pool) for pool, density in self._density.items() if density <= density_max)
        self.remove(pools)
        return slots


def _cells(agents: int, density: int) -> int:
    return -(-agents // density) * density
