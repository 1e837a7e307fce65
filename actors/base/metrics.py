"""Metrics of the platform: each process reports to its node agent, which adds the numbers up and exports them through Ray.

`aip.telemetry.metrics` defines the metrics. Once a second `MetricsReporter` reads the counters that a process keeps anyway. It
also counts the process's audit entries. The only extra work per message is to record the duration of each call and turn
(`aip.runtime.delivery.calls`).

    a process  ── new numbers, once a second ──►  node agent  ──►  ray.util.metrics, for Prometheus to scrape from Ray's agent
                                                       ▲
                                                       └── `aip metrics`, `aip top`: the same numbers without Prometheus

An embedded platform has no exporter. There a process reports only after an audit event, and when `aip metrics` asks.

All metrics are exported as Ray gauges, because Ray's other metric types do not fit. A Ray counter cannot be initialised to 0,
so Prometheus would miss its first increment. A Ray histogram accepts only one duration at a time, and Ray's agent then replays
each duration separately.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from http.client import HTTPConnection, HTTPException
from typing import Any, Protocol

import msgspec

from aip.base.system import resident_bytes
from aip.errors import AIPError
from aip.governance.audit.feed import AuditFeed
from aip.orchestration.breaker import Breakers, BreakerState
from aip.runtime.hosting.cell import Cell
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.tick import Ticker, next_tick
from aip.telemetry.metrics import (
    Measure,
    MetricsReport,
    NodeMetrics,
    ProcessMetrics,
    ProcessUsage,
    histogram,
    label_of,
    metric_of,
    noted,
)

from ..clients.node import NodeClient, NodeTotals
from ..ipc.paths import NodePaths
from ..ipc.peers import Peers
from ..ipc.request import handles

TELL_EVERY_S = 1.0
TELL_TIMEOUT_S = 1.0  # This limit keeps a frozen node agent from delaying the process or its shutdown.
EXPORT_EVERY_S = 5.0  # Ray exports every 10 s.
SCRAPE_EVERY_S = 300.0  # A scrape takes Ray's agent a tenth of a second or more.
SCRAPE_TIMEOUT_S = 30.0


class Measured(Protocol):
    """The interface that `MetricsReporter` needs from a process."""

    name: str
    site: NodePaths
    feed: AuditFeed
    peers: Peers

    @property
    def role(self) -> str: ...

    def measures(self) -> Iterable[Measure]: ...


class MetricsReporter:
    """Reports the metrics of one process."""

    def __init__(self, process: Measured) -> None:
        self._process = process
        self._tally = ProcessMetrics()
        self._telling = asyncio.Lock()
        self._ticker, self._has_news = Ticker(), False
        process.feed.on_note = self._noted

    def _noted(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        if (measure := noted(kind, subject, detail)) is not None:
            self._tally.add(measure)
        self._has_news = True
        self._ticker.wake()

    async def run(self) -> None:
        while True:
            await self._ticker.next(
                lambda: self._has_news or not self._process.site.is_embedded, TELL_EVERY_S
            )
            self._has_news = False
            await self.tell()

    async def tell(self) -> None:
        process = self._process
        async with self._telling:
            measures = (*self._own(), *process.measures())
            costs = time.time(), resident_bytes(), time.process_time()
            report = self._tally.report(
                ProcessUsage(process.name, process.role, os.getpid(), *costs), measures
            )
            try:
                async with asyncio.timeout(TELL_TIMEOUT_S):
                    await NodeClient(process.peers, process.site.node).measured.once(report)
            except AIPError, NotSent, CellLost:
                return  # The node agent is down or restarted; the next report includes these numbers.
            except TimeoutError:
                pass  # The report may still arrive, and sending its numbers again would count them twice.
            self._tally.arrived(report)

    def _own(self) -> Iterator[Measure]:
        """Yield the metrics that every process has."""
        role, feed = self._process.role, self._process.feed
        yield Measure("aip_processes", 1, role)
        yield Measure("aip_process_memory_bytes", resident_bytes(), role)
        yield Measure("aip_process_cpu_seconds_total", time.process_time(), role)
        yield Measure("aip_audit_lag_seconds", feed.lag_s())
        yield Measure("aip_audit_dropped_total", feed.dropped)


def exporter() -> str:
    """Return the host and port at which Prometheus scrapes Ray's agent on this node."""
    import ray

    here = ray.get_runtime_context().get_node_id()
    node = next(node for node in ray.nodes() if node["NodeID"] == here)
    return f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}"


async def keep_scraping() -> None:
    """Scrape Ray's agent on this node periodically, in case no Prometheus does.

    The agent drops the gauges of an exited process only during a scrape, and would otherwise keep 75 KB for every run. Source:
    `open_telemetry_metric_recorder.py` of Ray 2.61.
    """
    while True:
        await asyncio.sleep(SCRAPE_EVERY_S)
        with contextlib.suppress(OSError, HTTPException):  # Ray may run without its exporter.
            await asyncio.to_thread(_scrape)


def _token_headers() -> dict[str, str]:
    """Return the headers with Ray's token, which the exporter requires if another program started Ray."""
    from ray._private.authentication.http_token_authentication import get_auth_headers_if_auth_enabled

    return dict(get_auth_headers_if_auth_enabled({}))


def _scrape() -> None:
    host, _, port = exporter().rpartition(":")
    with contextlib.closing(HTTPConnection(host, int(port), timeout=SCRAPE_TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics", headers=_token_headers())
        connection.getresponse().read()


def cell_measures(cell: Cell, breakers: Breakers) -> Iterator[Measure]:
    """Yield the metrics of a process that hosts agents."""
    host = cell.host
    waiting = host.waiting_mail()
    yield Measure("aip_agents", len(host.agents))
    yield Measure("aip_agents_ended_total", host.ended)
    yield Measure("aip_turns", len(host.turns))
    yield Measure("aip_calls", len(cell.calls))
    yield Measure("aip_mailbox_messages", sum(waiting.values()))
    yield Measure("aip_mailbox_messages_max", max(waiting.values(), default=0))
    for breaker in breakers:
        if breaker.state is not BreakerState.CLOSED:
            yield Measure("aip_circuits", 1, breaker.state)
    yield from histogram("aip_turn_seconds", host.took)
    yield from histogram("aip_call_seconds", cell.took)


class MetricsCollector:
    """Sums the metrics of a node's processes. It runs in the node agent."""

    def __init__(self, node: str, *, collect: Callable[[], Awaitable[None]] | None = None) -> None:
        """`collect` makes all processes report. A node that has it has no exporter."""
        self._collect = collect
        self._node = node
        self._totals = NodeMetrics()
        self._gauges: dict[str, Any] = {}
        self._exporter = ""

    @handles(NodeClient.measured)
    async def _measured(self, report: MetricsReport, /) -> None:
        self._totals.add(report, time.monotonic())

    @handles(NodeClient.metrics)
    async def _metrics(self) -> NodeTotals:
        if self._collect is not None:
            await self._collect()
        elif not self._exporter:
            self._exporter = await asyncio.to_thread(exporter)
        now = time.monotonic()
        processes = [
            msgspec.to_builtins(report.process) | {"node": self._node} for report in self._totals.latest(now)
        ]
        return {"series": [*self._totals.measures(now)], "processes": processes, "exporter": self._exporter}

    async def export(self) -> None:
        while True:
            await next_tick(EXPORT_EVERY_S)
            for name, value, label in self._totals.measures(time.monotonic()):
                tags = {"node": self._node}
                if key := label_of(name):
                    tags[key] = label
                self._gauge(name, tuple(tags)).set(value, tags)

    def _gauge(self, name: str, tags: tuple[str, ...]) -> Any:
        from ray.util.metrics import Gauge

        gauge = self._gauges.get(name)
        if gauge is None:
            metric = metric_of(name)
            gauge = self._gauges[name] = Gauge(name, metric.help if metric else "", tags)
        return gauge
