"""A node cell makes model and tool server calls directly from its callers' node, so that prompts bypass the control node.

The agent for a model or a remote tool server is stateless. It keeps a single address, but has an instance on each node: a
cell's calls go to the node cell on its own node (`Membership.local`), and all other calls go to the control node. Because the
address is the same, kill orders, policies and records see one agent. A node cell runs only AIP's code, takes no slots, and ends
after the last ordinary cell on its node.

Such an agent stays on the control node if it uses a loopback address, cloud credentials, or an address for which the control
node has a proxy or its own certificates. This does not apply if it sets `calls_from: caller`, or if the other node is on the
same host. A tool server that opens sessions stays too, unless it sets `calls_from: caller`. Tool servers that are local
programs, or have `effects`, a `login` or `sampling`, always stay. Special nodes, such as `gpu`, get no node cells.
"""

from __future__ import annotations

import os
import urllib.request
from collections.abc import Collection, Mapping
from typing import Any
from urllib.parse import urlsplit

from aip import secret

from ..ipc.paths import CONTROL
from ..nodes.cluster import is_ordinary
from ..records.pool import Pool, PoolSpec

STARTED_WITHIN_S = (
    # Calls wait this long for a node cell to start. After that they use the control node until the cell is running.
    20.0
)
Nodes = Mapping[str, Mapping[str, Any]]


def portable_types(spec: PoolSpec, is_same_host: bool) -> set[str]:
    """Return the pool's types whose outbound calls may be made from another node."""
    from aip.orchestration.egress import (
        is_here,  # Imported late: this loads the plan parser, and single-node platforms never get here.
    )
    from aip.orchestration.parse.agents import AT_CONTROL_KEYS, MODEL_AGENTS, TOOL_SERVER

    portable = set()
    for kind, entry in spec.types.items():
        config = spec.configs.get(kind, {})
        url, written = config.get("base_url") or config.get("url"), config.get("calls_from")
        if (
            entry not in (*MODEL_AGENTS, TOOL_SERVER)
            or not url
            or written == "control"
            or any(map(config.get, AT_CONTROL_KEYS))
        ):
            continue
        is_cloud = config.get("api_key", "").startswith("cloud:")
        if written or is_same_host or not (is_here(url) or is_cloud or _has_own_route(url)):
            portable.add(kind)
    return portable


def _has_own_route(url: str) -> bool:
    parts, proxies = urlsplit(url), urllib.request.getproxies_environment()
    return (
        parts.hostname in ("0.0.0.0", "::")  # noqa: S104 - as a destination it is this machine
        or (parts.scheme == "https" and not os.environ.keys().isdisjoint(("SSL_CERT_FILE", "SSL_CERT_DIR")))
        or (
            not proxies.keys().isdisjoint((parts.scheme, "all"))
            and not urllib.request.proxy_bypass(parts.netloc)
        )
    )


def follow_callers(
    pool: Pool, pools: Collection[Pool], living: Nodes, leaving: Collection[str], now: float
) -> None:
    """Request a cell of `pool`, which serves models or tools, on each node that hosts their callers. Update `pool.local`."""
    nodes = {
        member.node
        for other in pools
        if not other.spec.at_control
        for member in other.members.values()
        if pool.node_cell(member.node) in pool.wanted
        or (member.node not in leaving and not other.runs.isdisjoint(pool.runs))
    }
    portable: dict[bool, set[str]] = {}
    wanted, pool.local = {}, {}
    for node in sorted(nodes & living.keys() - {CONTROL}):
        same = living[node]["NodeManagerAddress"] == living[CONTROL]["NodeManagerAddress"]
        if same not in portable:
            portable[same] = portable_types(pool.spec, same)
        if portable[same] and is_ordinary(living[node]):
            cell = pool.node_cell(node)
            wanted[cell] = now if cell in pool.members else pool.node_cells.get(cell, now)
            if now - wanted[cell] < STARTED_WITHIN_S:
                pool.local[node] = dict.fromkeys(portable[same] - pool.with_sessions, cell)
    pool.wanted = pool.wanted.difference(pool.node_cells).union(wanted)
    pool.node_cells = wanted


def may_read(name: str, reader: PoolSpec | None, specs: Collection[PoolSpec]) -> bool:
    """Return whether a cell on another node may read a secret. A model's key goes only to AIP's own agents that use it."""
    from aip.orchestration.parse.agents import MODEL_AGENTS

    def has(config: Mapping[str, Any]) -> bool:
        values = (config.get("api_key"), *config.get("headers", {}).values())
        return any(str(value).endswith(secret.PREFIX + name) for value in values)

    if reader is not None and reader.at_control and any(map(has, reader.configs.values())):
        return True
    return not any(
        spec.types.get(kind) in MODEL_AGENTS and has(config)
        for spec in specs
        for kind, config in spec.configs.items()
    )
