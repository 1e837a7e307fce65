"""Node capacity: refuses a run at its submission if no node of this cluster, present or future, could take its agents.

Future nodes are those that an autoscaler's configuration file allows. Sometimes the future nodes are unknown. On Kubernetes,
only the Ray operator has that configuration. With a fixed list of hosts, some hosts may still be starting. In these cases no
run is refused, and a run's cells wait for a node instead.

A run is never refused for lack of general-purpose nodes. Such a node can be added at any time, and most clusters begin without
one. If such nodes exist, and all are too small for one of its cells, the run's submitter, its log and its status get a warning.
That cell waits for a larger node, and takes no slots from other runs meanwhile.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from aip.errors import Unavailable
from aip.storage.settings import Home

from ..nodes.cluster import SLOTS, slots_of, with_slots
from ..records.platform import autoscaler_file, read_record
from ..records.run_spec import PoolUse, RunSpec
from .colocation import room, slots_of_cell

BOOTSTRAP = "~/ray_bootstrap_config.yaml"  # The autoscaler's configuration on a head that `ray up` started.

NodeCapacity = Sequence[Mapping[str, float]]  # The total resources of each node or node type.


class NoSuchNode(Unavailable):
    """A plan's agents need a larger node, or another kind of node, than this cluster has or can add."""

    code = "user.unavailable.node"


class SlotRequest(NamedTuple):
    """A number of slots on one node of a kind."""

    agents: str
    kind: str
    slots: int
    together: bool

    def problem(self, largest: int) -> str:
        return f"cannot place {self.agents}: they want {self.slots} slots on one node, and the largest has {largest}"

    @property
    def cure(self) -> str:
        return "lower their `density`" + (", or leave `together` out" if self.together else "")


def refuse_unplaceable(run: RunSpec, offers: NodeCapacity | None, density: int) -> str:
    """Raise `NoSuchNode` if this run, or one that it starts, needs more slots on one node than any node has.

    Return a warning instead if a larger general-purpose node would do, or else "". `density` is the number of agents per cell
    for pools without their own.
    """
    if offers is None:
        return ""
    for request, largest in _too_large(run, offers, density):
        if request.kind and not largest:
            offer = f"--resources='{{\"{slots_of(request.kind)}\": {request.slots}}}'"
            raise NoSuchNode(
                f"cannot place {request.agents}: there is no node of the kind {request.kind}, and none can be added",
                hint=f"start one with `ray start {offer}`, see docs/operate/cluster.md; or remove the agent's `node` setting",
            )
        if largest and (request.kind or request.together):
            raise NoSuchNode(request.problem(largest), hint=request.cure)
    return warn_of_size(run, offers, density)


def warn_of_size(run: RunSpec, offers: NodeCapacity, density: int) -> str:
    """Return a warning if some agents of this run need a larger node than those of their kind in `offers`, or else ""."""
    for request, largest in _too_large(run, offers, density):
        if largest:
            return f"{request.problem(largest)}. They wait: add a larger node, or cancel this run and {request.cure}"
    return ""


def _too_large(run: RunSpec, offers: NodeCapacity, density: int) -> Iterator[tuple[SlotRequest, int]]:
    """Yield each request that no node can meet, with the slots of the largest node of its kind."""
    for request in slot_requests(run, density):
        largest = int(max((offer.get(slots_of(request.kind), 0) for offer in offers), default=0))
        if request.slots > largest:
            yield request, largest


def slot_requests(run: RunSpec, density: int) -> Iterator[SlotRequest]:
    groups: dict[str, list[PoolUse]] = {}
    for use in run.pools:
        if use.spec.node or use.spec.together or not use.spec.at_control:
            groups.setdefault(use.spec.together or use.spec.pool, []).append(use)
    for uses in groups.values():
        spec, pools = uses[0].spec, {use.spec.pool for use in uses}
        agents = ", ".join(name for name, kind in run.types.items() if kind.partition("@")[2] in pools)
        slots = room(uses, density)[slots_of(spec.node)] if spec.together else slots_of_cell(uses[0], density)
        yield SlotRequest(agents, spec.node, int(slots), bool(spec.together))
    for inner in run.plans.values():
        yield from slot_requests(inner, density)


def node_capacity(home: Home, living: Iterable[Mapping[str, Any]]) -> NodeCapacity | None:
    """Return the resources of the running nodes and of those that can be added, or None if the latter are unknown."""
    running = [node["Resources"] for node in living]
    configuration = _configuration(home)
    coming = None if configuration is None else to_come(configuration, len(running))
    return None if coming is None else [*running, *coming]


def slots_in_reach(home: Home, living: Iterable[Mapping[str, Any]], kind: str) -> int:
    """Return the number of slots of a node kind on the running nodes, and on those that the autoscaler is known to add."""
    running = [int(node["Resources"].get(slots_of(kind), 0)) for node in living]
    return sum(running) + sum(nodes_to_add(home, running, kind) or ())


def nodes_to_add(home: Home, running: Iterable[int], kind: str) -> list[int] | None:
    """Return the slots of each node of a kind that the autoscaler can still add, or None if that is unknown.

    `running` has the slots of each running node of that kind.
    """
    try:
        config = _configuration(home)
    except OSError, yaml.YAMLError:
        return None
    # A Ray that AIP has joined may have an autoscaler whose configuration is elsewhere.
    if config is None or (not config and (record := read_record(home)) is not None and record.is_guest):
        return None
    most, allowed = config.get("max_workers", 0), Counter[int]()
    for spec in config.get("available_node_types", {}).values():
        if slots := int(with_slots(spec.get("resources", {})).get(slots_of(kind), 0)):
            allowed[slots] += min(spec.get("max_workers", most), most)
    return list((allowed - Counter(running)).elements())


def to_come(configuration: Mapping[str, Any], living: int) -> NodeCapacity | None:
    """Return the resources of each node type that the autoscaler's `configuration` allows it to add.

    A configuration may list fixed hosts instead. Then return None until all of them have joined, and [] afterwards. `living` is
    the number of running nodes.
    """
    hosts = configuration.get("provider", {}).get("worker_ips")
    if hosts is not None:
        return None if living <= len(hosts) else []  # `living` counts the head, but `hosts` omits it.
    types = configuration.get("available_node_types", {}).values()
    return [with_slots(spec.get("resources", {})) for spec in types if spec.get("max_workers", 1)]


def will_declare_slots(home: Home) -> bool:
    """Return whether the autoscaler's configuration gives `agent_slots` to a type of node, even if it gives 0."""
    try:
        types = (_configuration(home) or {}).get("available_node_types", {})
    except OSError, yaml.YAMLError:
        return False
    return any(SLOTS in spec.get("resources", {}) for spec in types.values())


def _configuration(home: Home) -> Mapping[str, Any] | None:
    record = read_record(home)
    if record is not None and not record.is_guest:
        path = Path(autoscaler_file(record))
    elif "KUBERNETES_SERVICE_HOST" in os.environ:
        return None
    else:
        path = Path(os.path.expanduser(BOOTSTRAP))
    try:
        return _parsed(path.read_text())
    except FileNotFoundError:
        return {}


@lru_cache(maxsize=1)  # The file is read every second while a pool lacks cells, and parsing it is slow.
def _parsed(text: str) -> Mapping[str, Any]:
    return yaml.safe_load(text) or {}
