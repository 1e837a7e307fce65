"""Where node cells and further cells of a pool go (N11, N12)."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from aip.actors.cell.process import BUSY_WITHOUT_THREADS
from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.root.membership import membership
from aip.actors.root.node_cells import STARTED_WITHIN_S, follow_callers, may_read, portable_types
from aip.actors.root.spreading import BUSY_FOR_S, IdleCores, Spreading
from aip.base.system import idle_cpu_s, is_linux
from aip.orchestration.parse.agents import MODEL_AGENT, TOOL_SERVER
from aip.runtime.delivery.placement import Placement
from aip.storage.settings import DEFAULT_LIMITS, Limits

FAR, NEAR = "http://vendor.example/v1", "http://localhost:11434/v1"


@pytest.fixture(autouse=True)
def proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://proxy.example")
    monkeypatch.setenv("no_proxy", "vendor.example")


def own(**config: Any) -> PoolSpec:
    entry = MODEL_AGENT if "base_url" in config else TOOL_SERVER
    return PoolSpec("m", {"model": entry}, "", configs={"model": config}, at_control=True)


def running(spec: PoolSpec, node: str, limits: Limits = DEFAULT_LIMITS) -> Pool:
    pool = Pool(spec, 0, limits)
    pool.hold("r", 1)
    pool.want((), (), 0)
    pool.joined(f"cell-{spec.pool}-0", node, 1)
    return pool


def nodes(*names: str, kind: str = "agent") -> dict[str, Any]:
    return {
        name: {"NodeManagerAddress": name, "Resources": {"CPU": 1, f"{kind}_slots": 2_000}} for name in names
    }


@pytest.mark.parametrize(
    ("config", "on_other_host", "on_same_host"),
    [
        ({"base_url": FAR}, True, True),
        ({"base_url": FAR, "calls_from": "control"}, False, False),
        ({"base_url": FAR, "api_key": "cloud:azure"}, False, True),
        ({"base_url": "http://behind-the-proxy.example"}, False, True),
        ({"base_url": NEAR}, False, True),
        ({"base_url": NEAR, "calls_from": "caller"}, True, True),
        ({"url": FAR}, True, True),
        ({"url": FAR, "effects": ["pay"]}, False, False),
        ({"url": FAR, "login": "secret:L"}, False, False),
        ({"command": ["git"]}, False, False),
    ],
)
def test_only_portable_model_configurations_run_on_other_nodes(
    config: Any, on_other_host: bool, on_same_host: bool
) -> None:
    assert [bool(portable_types(own(**config), same)) for same in (False, True)] == [
        on_other_host,
        on_same_host,
    ]


def test_a_node_cell_comes_and_goes_with_the_agents_of_its_node() -> None:
    models, agents = running(own(base_url=FAR), "node-0"), running(PoolSpec("a", {}, "/code"), "node-b")

    def owners(now: float, kind: str = "agent") -> list[str | None]:
        follow_callers(models, [models, agents], nodes("node-0", "node-b", kind=kind), (), now)
        return [
            Placement(membership(1, {"m": models}, {}), node).locate("model/x")
            for node in ("node-0", "node-b")
        ]

    assert owners(0, "edge") == ["cell-m-0", "cell-m-0"]
    assert owners(0) == ["cell-m-0", None]
    assert owners(STARTED_WITHIN_S) == ["cell-m-0", "cell-m-0"]
    models.joined("cell-m-nb", "node-b", 1)
    assert owners(30) == ["cell-m-0", "cell-m-nb"]
    agents.left("cell-a-0", bool)
    assert (owners(31), models.wanted) == (["cell-m-0", "cell-m-0"], {"cell-m-0"})


def test_the_keys_of_a_model_are_for_its_pool() -> None:
    models, agents = (
        own(base_url=FAR, api_key="secret:K", headers={"x": "Bearer secret:H"}),
        PoolSpec("a", {}, "/code"),
    )
    assert [may_read(name, agents, [models]) for name in ("K", "H", "OTHER")] == [False, False, True]
    assert may_read("K", models, [models])


def test_busy_cells_get_a_node_and_waiting_calls_do_not() -> None:
    pool = running(PoolSpec("a", {}, "/code"), "node-b")
    spreading, one, two = (
        Spreading([pool, running(own(base_url=FAR), "node-0")]),
        nodes("node-b"),
        nodes("node-b", "node-c"),
    )
    pool.load["cell-a-0"], pool.waiting, pool.busy["cell-a-0"] = 5_000, 4_900, 0.1
    for now in (0, 100):
        assert not any((spreading.grow_busy([pool], one, now), spreading.short))
        assert (spreading.cells_max(pool, 100, one, now, [2_000]), spreading.short) == (1, {})
    pool.busy["cell-a-0"], pool.waiting = 1.0, 0
    for now in (200, 200 + BUSY_FOR_S):
        assert not spreading.grow_busy([pool], one, now)
    assert list(spreading.short.values()) == [2_500]
    spreading.short.clear()
    assert spreading.grow_busy([pool], two, 300) == [pool]
    assert (spreading.choose(pool, "cell-a-1", two), spreading.short) == ("node-c", {})


@pytest.mark.parametrize(("waits_s", "grows"), [(2, True), (8, False)])
def test_bursts_that_wait_only_for_a_moment_get_a_node(waits_s, grows) -> None:
    pool = running(PoolSpec("a", {}, "/code"), "node-b")
    spreading, found = Spreading([pool, running(own(base_url=FAR), "node-0")]), set()
    pool.load["cell-a-0"] = 5_000
    for now in range(100):
        pool.waiting = 5_000 * (now % 10 < waits_s)
        spreading.cells_max(pool, 100, nodes("node-b"), now, [2_000])
        found.update(spreading.short.values())
    assert (4_000 in found) is grows


def cells_after(idle_cores: float | None, *pools: Pool, busy: float = 1.0) -> list[int]:
    """The cells of these pools, each with 5,000 agents, after a second with so many idle cores."""
    readings = iter((None, None) if idle_cores is None else (100.0, 100.0 + idle_cores))
    cores = IdleCores(lambda: next(readings))
    cores.look(0)
    cores.look(1)
    for pool in pools:
        pool.load[f"cell-{pool.spec.pool}-0"] = 5_000
        pool.busy[f"cell-{pool.spec.pool}-0"] = busy
        pool.resize(1, cores.cells_max(pool, 4))
    return [len(pool.serving()) for pool in pools]


@pytest.mark.parametrize(
    ("idle_cores", "cells"),
    [(0.0, [1, 1]), (0.7, [1, 1]), (0.85, [2, 1]), (4.0, [4, 2]), (30.0, [4, 4]), (None, [4, 4])],
)
def test_pools_of_one_machine_add_a_cell_only_for_an_idle_core(
    idle_cores: float | None, cells: list[int]
) -> None:
    pools = (running(PoolSpec(name, {}, "/code"), "node-0") for name in "ab")
    assert cells_after(idle_cores, *pools) == cells


@pytest.mark.parametrize(("busy", "cells"), [(0.5, 1), (BUSY_WITHOUT_THREADS, 4)])
def test_mostly_idle_agents_get_no_further_cell_on_one_machine(busy: float, cells: int) -> None:
    assert cells_after(8.0, running(PoolSpec("a", {}, "/code"), "node-0"), busy=busy) == [cells]


def test_a_density_that_was_set_is_obeyed_without_an_idle_core() -> None:
    by_plan = running(PoolSpec("a", {}, "/code", density=500), "node-0")
    by_settings = running(PoolSpec("b", {}, "/code"), "node-0", Limits(density=100))
    assert cells_after(0.0, by_plan, by_settings) == [4, 4]


@pytest.mark.skipif(not is_linux(), reason="only Linux tells")
def test_idle_time_is_that_of_the_usable_processors(monkeypatch: pytest.MonkeyPatch) -> None:
    table = "cpu  2 0 2 900 90 0\ncpu0 1 0 1 600 60 0\ncpu1 1 0 1 300 30 0\nintr 7\n"
    monkeypatch.setattr(Path, "read_text", lambda _: table)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {1})
    assert idle_cpu_s() == 330 / os.sysconf("SC_CLK_TCK")
