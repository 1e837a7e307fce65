"""The meter of a process: what it reads of a cell, and what becomes of a report that nobody takes."""

import asyncio
import random
from types import SimpleNamespace
from typing import Any, ClassVar

import msgspec
import pytest

import aip
import aip.testing
from aip.actors.base import metrics
from aip.actors.base.metrics import MetricsReporter, cell_measures
from aip.errors import AIPError
from aip.orchestration.breaker import BreakerConfig, Breakers
from aip.runtime.ports import CellLost, NotSent
from aip.telemetry.metrics import Measure, MetricsReport


class Slow(aip.Agent):
    has_begun: ClassVar[asyncio.Event]
    may_end: ClassVar[asyncio.Event]

    @aip.capability
    async def rest(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @aip.capability
    async def hold(self, seconds: float) -> None:
        Slow.has_begun.set()
        await Slow.may_end.wait()
        await asyncio.sleep(seconds)


async def test_cell_metrics_report_agents_turns_and_durations() -> None:
    Slow.has_begun, Slow.may_end = asyncio.Event(), asyncio.Event()
    async with aip.testing.platform(Slow) as platform:
        (cell,) = platform.cells.values()

        def read() -> dict[tuple[str, str], float]:
            found = cell_measures(cell, Breakers(BreakerConfig(), random.Random(0)))
            return {(name, label): value for name, value, label in found}

        await platform.call("slow/a", "rest", seconds=0.02)
        calls = [asyncio.ensure_future(platform.call("slow/b", "hold", seconds=0.05)) for _ in range(3)]
        await Slow.has_begun.wait()
        busy = read()
        assert (busy["aip_agents", ""], busy["aip_turns", ""], busy["aip_calls", ""]) == (2, 1, 3)
        assert (busy["aip_mailbox_messages", ""], busy["aip_mailbox_messages_max", ""]) == (2, 2)
        Slow.may_end.set()
        await asyncio.gather(*calls)
        quiet = read()
        assert (quiet["aip_turns", ""], quiet["aip_turn_seconds_count", ""]) == (0, 4)
        assert quiet["aip_turn_seconds_bucket", "0.016384"] == 0
        assert 0.17 <= quiet["aip_turn_seconds_sum", ""] <= quiet["aip_call_seconds_sum", ""]
        await cell.host.stop(cell.host.agents["slow/a"])
        assert read()["aip_agents_ended_total", ""] == 1


class NodeAgent:
    """Answers as it is told to, and keeps what it took."""

    def __init__(self) -> None:
        self.trouble: BaseException | None = None
        self.frozen = False
        self.lost = 0.0

    async def request(self, name: str, method: str, payload: bytes) -> bytes:
        assert (name, method) == ("node-7", "measured")
        if self.trouble is not None:
            raise self.trouble
        report = msgspec.msgpack.decode(payload, type=MetricsReport)
        self.lost += sum(one.value for one in report.grown if one.name == "aip_messages_lost_total")
        if self.frozen:
            await asyncio.Event().wait()
        return b""


@pytest.fixture
def node() -> NodeAgent:
    return NodeAgent()


@pytest.fixture
def meter(node: NodeAgent) -> MetricsReporter:
    feed = SimpleNamespace(heard=None, dropped=0, lag_s=lambda: 0.0)
    process: Any = SimpleNamespace(
        name="cell-a", role="cell", site=SimpleNamespace(node="node-7"), feed=feed, peers=node
    )
    process.measures = lambda: (Measure("aip_agents", 2),)
    return MetricsReporter(process)


@pytest.mark.parametrize("trouble", [NotSent("node-7"), CellLost("node-7"), AIPError("not now")])
async def test_an_undelivered_metrics_report_is_merged_into_the_next(
    meter: MetricsReporter, node: NodeAgent, trouble: Exception
) -> None:
    lost: Any = meter._process.feed.on_note
    lost("tell.lost", "b/1", {})
    node.trouble = trouble
    await meter.tell()
    lost("tell.lost", "b/1", {})
    node.trouble = None
    await meter.tell()
    await meter.tell()
    assert node.lost == 2


async def test_a_frozen_node_agent_neither_blocks_reporting_nor_gets_duplicates(
    meter: MetricsReporter, node: NodeAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "TELL_TIMEOUT_S", 0.01)
    heard: Any = meter._process.feed.on_note
    heard("tell.lost", "b/1", {})
    node.frozen = True
    async with asyncio.timeout(60):
        await meter.tell()
    node.frozen = False
    await meter.tell()
    assert node.lost == 1


async def test_rays_agent_is_scraped_again_after_it_did_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: asyncio.Queue[bytes] = asyncio.Queue()

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.put_nowait(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1") as server:
        monkeypatch.setattr(metrics, "exporter", lambda: f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        monkeypatch.setattr(metrics, "_token_headers", lambda: {"Authorization": "Bearer of-ray"})
        monkeypatch.setattr(metrics, "SCRAPE_EVERY_S", 0.01)
        monkeypatch.setattr(metrics, "SCRAPE_TIMEOUT_S", 1.0)
        scraping = asyncio.create_task(metrics.keep_scraping())
        async with asyncio.timeout(30):
            for request in (await asked.get(), await asked.get()):
                assert request.startswith(b"GET /metrics HTTP/1.1\r\n")
                assert b"Authorization: Bearer of-ray" in request
        scraping.cancel()
