"""Names the Ray resource for which a pool's cell waits. Does no I/O.

The orchestrator puts the text into its status, into the logs of the pool's runs, and into the membership, from which a caller
adds it to the error of a call that has run out of time. The work keeps waiting, since a node may join at any moment.
"""

from __future__ import annotations

from collections.abc import Mapping

from aip.results.platform import Unplaced

from ..nodes.cluster import SLOTS

# How long a cell waits before that is reported. The cell whose place it takes may still be exiting.
UNPLACED_AFTER_S = 2.0
# How long a cell waits before Ray is asked what other programs hold. A cell that is starting holds its own resources.
ASK_RAY_AFTER_S = 10.0
# The plan key that sets how much a cell needs of a resource. Slots follow from `density`.
PLAN_KEYS = {"CPU": "resources.cpu", "memory": "resources.memory"}

Resources = Mapping[str, float]


def missing(
    agents: str, needs: Resources, totals: Mapping[str, Resources], free: Mapping[str, Resources]
) -> Unplaced | None:
    """Return what keeps a cell that `needs` these resources from all nodes, or None if a node has them free."""
    lacking = {
        node: [name for name in needs if left.get(name, 0) < needs[name]] for node, left in free.items()
    }
    if not all(lacking.values()) or not needs:
        return None
    # The node that comes closest decides. One without the cell's kind of slots is no candidate.
    closest = min(
        lacking,
        key=lambda node: (bool(needs.keys() - PLAN_KEYS.keys() - totals[node].keys()), len(lacking[node])),
        default="",
    )
    resource = min(lacking.get(closest, needs), key=PLAN_KEYS.__contains__)
    usable = [total for total in totals.values() if needs.keys() - PLAN_KEYS.keys() <= total.keys()]
    amount, largest = needs[resource], max((total.get(resource, 0) for total in usable), default=0)
    lower = f"lower `{PLAN_KEYS.get(resource, 'density')}` in the plan"
    if largest >= amount:
        fact, hint = "no node has that much free", f"add a node, end other work that holds it, or {lower}"
    elif largest:
        fact, hint = f"the largest node has {_amount(resource, largest)}", f"add a larger node, or {lower}"
    elif resource in PLAN_KEYS:
        fact, hint = "no node for these agents has any", f"add a node that has it, or {lower}"
    else:
        fact = "no node has any" + ", or processors for agents" * (resource == SLOTS)
        hint = f"add a node: ray start --address HEAD:PORT --resources='{{\"{resource}\": {max(amount, 2_000):.0f}}}'"
    problem = f"cannot place {agents}: a cell needs {_amount(resource, amount)} of Ray's resource {resource}, and {fact}"
    return {"agents": agents, "resource": resource, "problem": problem, "hint": hint}


def _amount(resource: str, amount: float) -> str:
    return f"{amount / 2**20:,.0f} MiB" if resource == "memory" else f"{amount:,g}"
