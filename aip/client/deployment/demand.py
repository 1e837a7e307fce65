"""Computes how much of its project's quota a plan needs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from aip.actors.records.run_spec import PoolUse

from ...base.formats.amounts import usd_a_day
from ...governance.projects import Demand, SlotBid
from ...governance.projects.quota import SlotUsage
from ...orchestration.plan import Plan


def demand_of(
    plan: Plan, types: Mapping[str, str], pools: Collection[PoolUse], inner: Iterable[Demand], density: int
) -> Demand:
    """Return the maximum resources that a run of this plan can use, including the runs that it starts (`inner`).

    `density` is the number of agents per process for pools that do not set their own.
    """
    agents_of: Counter[str] = Counter()
    for name, kind in types.items():
        agents_of[kind.partition("@")[2]] += plan.agents[name].replicas_max
    rooms = {
        use.spec.pool: (agents_of[use.spec.pool], 1 if use.dedicated else use.spec.density or density)
        for use in pools
        # Agents on the head node do not count against the project's quota of slots.
        if not use.spec.at_control
    }
    apart = {use.spec.pool: use.spec.node for use in pools if use.spec.node}
    all_rooms = SlotUsage()
    all_rooms.add(rooms)
    agents = agents_of.total()
    for demand in inner:
        all_rooms.add(demand.rooms)
        apart.update(zip(demand.apart, demand.kinds, strict=True))
        agents += demand.agents
    usd = usd_a_day(plan.limits.budget)
    kinds = tuple(apart[pool] for pool in sorted(apart))
    return Demand(agents, all_rooms.slots, usd, all_rooms.pools(), tuple(sorted(apart)), kinds, _bid(plan))


def _bid(plan: Plan) -> SlotBid | None:
    limits = plan.limits
    for kind, usd_micro in limits.slot_price.items():
        assert limits.deadline_s is not None  # The parser rejects `slot_price` without `deadline`.
        return SlotBid(kind, usd_micro, limits.deadline_s)
    return None
