"""Gates, queues and exchanges of several cells against simulated vendors, on a virtual clock (L6 to L8, L9, L10)."""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st
from simulation.clock import VirtualLoop

from aip.models.admission import Admission, lane_of
from aip.models.chat import Answer, Request, read_answer
from aip.models.config import ModelConfig
from aip.models.errors import CutOff, RateLimited
from aip.models.exchange import Exchange, SharedModel
from aip.models.meter import Usage
from aip.models.rate_headers import RateHeaders
from aip.models.routing.model_calls import ModelCalls
from aip.models.routing.vendor_call import vendor_call
from aip.models.routing.vendor_gate import SILENT_S, ConcurrencyReport, Share, VendorGates, divide
from aip.runtime.backoff import ends_chat_turn
from aip.runtime.envelope import Envelope
from aip.storage.settings import DEFAULT_LIMITS

PERSON = f"desk/user:ada+{'0' * 32}"


def now() -> float:
    return asyncio.get_running_loop().time()


def virtual(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**arguments: Any) -> None:
        async def until_idle() -> None:
            await test(**arguments)
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

        loop = VirtualLoop(random.Random(0))
        loop.run_until_complete(until_idle())
        loop.close()

    return run


class Vendor:
    """Allows `per_s` calls of 100 tokens a second, in the way that `kind` names."""

    def __init__(self, kind: str, per_s: float = 20, burst_s: float = 5, takes_s: float = 2) -> None:
        self.kind, self.per_s, self.burst_s, self.takes_s = kind, per_s, burst_s, takes_s
        self.left, self.at = per_s * burst_s, 0.0
        self.open = self.open_most = self.refused = self.cut_off = 0
        self.used, self.last_at = 0.0, 0.0
        self.rng, self.headers = random.Random(1), RateHeaders()

    def _wait_s(self, size: float) -> float:
        full, before, self.at = self.per_s * self.burst_s, self.at, now()
        match self.kind:
            case "none" | "serial":
                return 0
            case "picky":
                return self.burst_s if size > 10 else 0
            case "closed":
                return self.burst_s
            case "random":
                return self.rng.random() < 0.03
            case "concurrent":
                return self.open >= self.per_s * self.takes_s
            case "window":
                self.left = full if before // self.burst_s < now() // self.burst_s else self.left
                return 0 if self.left >= size else self.burst_s - now() % self.burst_s
        self.left = min(full, self.left + (now() - before) * self.per_s)
        return max(0, size - self.left) / self.per_s

    async def send(self, request: Request, timeout_s: float) -> Answer:
        tokens = int(request.messages[0]["content"])
        await asyncio.sleep(0.03)
        if wait_s := self._wait_s(tokens / 100):
            self.refused += 1
            raise RateLimited(
                "429", after_s=None if self.kind in ("silent", "concurrent") else math.ceil(wait_s)
            )
        self.left, self.used, self.last_at = self.left - tokens / 100, self.used + tokens / 100, now()
        told = {"limit": int(100 * self.per_s * self.burst_s), "remaining": int(100 * self.left)}
        told["reset"] = f"{self.burst_s - self.left / self.per_s:.3f}s"
        self.open += 1
        self.open_most = max(self.open_most, self.open)
        takes_s = self.takes_s * (self.open if self.kind == "serial" else self.rng.uniform(0.8, 1.2))
        await asyncio.sleep(min(takes_s, timeout_s))
        self.open -= 1
        if takes_s > timeout_s:
            self.cut_off += 1
            raise CutOff("late")
        if self.kind == "headers":
            self.headers.newest = {f"x-ratelimit-{name}-tokens": str(value) for name, value in told.items()}
        usage = {"prompt_tokens": tokens - 1, "completion_tokens": 1}
        return read_answer(
            msgspec.json.encode(
                {"choices": [{"message": {"content": "ok"}, "finish_reason": "stop"}], "usage": usage}
            )
        )


class Fleet:
    def __init__(self, vendor: Vendor, cells: int = 3, **config: Any) -> None:
        self.vendor, self.gates, self.reports, self.rng = vendor, VendorGates(), 0, random.Random(2)
        self.config = ModelConfig(base_url="http://localhost/v1", model="m", retries=0, **config)
        fence = SimpleNamespace(**dict.fromkeys(("holds", "enters", "begin", "unleased"), lambda *_: None))
        self.cells = [
            SimpleNamespace(
                extension=ModelCalls(partial(self._share, str(n))),
                tasks=SimpleNamespace(start=asyncio.ensure_future),
                guard=SimpleNamespace(fence=fence),
                limits=DEFAULT_LIMITS,
                clock=now,
                postpone=lambda *_: None,
            )
            for n in range(cells)
        ]

    async def _share(self, cell: str, reports: list[ConcurrencyReport]) -> list[Share]:
        self.reports += 1
        await asyncio.sleep(self.rng.uniform(0, 0.02))
        shares = self.gates.share(cell, reports, now())
        await asyncio.sleep(self.rng.uniform(0, 0.02))
        return shares

    async def work(
        self, item: int, calls: int = 1, run: str = "r", by: str = "a/b", tokens: int = 0
    ) -> float:
        """Returns how long it took."""
        began = now()
        turn = SimpleNamespace(
            cell=self.cells[item % len(self.cells)],
            envelope=Envelope("id", 0, by, "m/m", "chat", b"", run=run, chain=(by,)),
            labels={"attempt": f"work[{item}]"},
            run=run,
            agent="models.writer/any",
            started=began,
            remaining_s=lambda: math.inf,
        )
        model, held = SharedModel(self.vendor, self.config, self.rng), SimpleNamespace(settle=dict)

        @asynccontextmanager
        async def reserve(**_: int) -> Any:
            if run == "poor":
                await asyncio.sleep(300)
            yield held

        for _ in range(calls):
            request = Request(({"role": "user", "content": str(tokens or self.rng.randint(50, 150))},))
            with vendor_call(turn, lane_of(self.config)) as call:
                gate = Admission(call, self.config, self.vendor.headers, falls_back=False)
                await Exchange(model, gate, reserve, call.remaining_s).chat(request)
        return now() - began

    def batch(self, items: int, calls: int = 1) -> asyncio.Future[list[float]]:
        return asyncio.gather(*(self.work(item, calls) for item in range(items)))


@pytest.mark.parametrize("cells", [pytest.param(1, marks=pytest.mark.nightly), 3])
@pytest.mark.parametrize(
    ("kind", "per_s", "burst_s", "items"),
    [
        ("bucket", 2, 2.5, 80),
        ("bucket", 0.05, 60, 30),
        pytest.param("bucket", 12, 60, 2_000, marks=pytest.mark.nightly),
        pytest.param("bucket", 20, 1, 1_500, marks=pytest.mark.nightly),
        ("silent", 10, 2, 800),
        pytest.param("window", 5, 60, 1_400, marks=pytest.mark.nightly),
        ("window", 10, 5, 800),
        pytest.param("window", 10, 1, 800, marks=pytest.mark.nightly),
        ("concurrent", 5, 0, 500),
        ("headers", 12, 60, 2_000),
    ],
)
@virtual
async def test_a_batch_finds_the_rate_and_nothing_fails(
    kind: str, per_s: float, burst_s: float, items: int, cells: int
) -> None:
    vendor = Vendor(kind, per_s, burst_s)
    await Fleet(vendor, cells).batch(items)
    used = vendor.used / (per_s * (vendor.last_at + (0 if kind == "window" else burst_s)))
    # Without any reserve for bursts, each try of a higher rate costs a pause.
    assert used >= (0.8 if (kind, burst_s) in (("window", 1), ("concurrent", 0)) else 0.9)
    assert vendor.refused <= 30 + items * (0.1 if kind == "headers" else 0.4)


@pytest.mark.nightly
@virtual
async def test_a_few_random_refusals_do_not_keep_the_rate_from_growing() -> None:
    await Fleet(vendor := Vendor("random")).batch(3_000)
    assert vendor.open_most > 100


@pytest.mark.parametrize("limit", [1, 2, 7, 100])
@virtual
async def test_a_written_concurrency_holds_across_cells_and_a_restart_of_the_gates(limit: int) -> None:
    fleet = Fleet(Vendor("none"), concurrency=limit)
    batch = fleet.batch(20 * limit)
    await asyncio.sleep(9)
    assert {key[1:] for key in fleet.gates.waiting()} == {("models.writer", "concurrency")}
    fleet.gates = VendorGates(now() + SILENT_S)
    assert max(await batch) < 52
    assert fleet.vendor.open_most == limit


@virtual
async def test_the_window_grows_for_a_slow_model_and_not_for_a_server_that_queues() -> None:
    slow, serial = Vendor("none", takes_s=62), Vendor("serial", takes_s=4)
    await asyncio.gather(Fleet(slow).batch(500), Fleet(serial).batch(300))
    assert slow.open_most > 100
    assert not serial.cut_off


@virtual
async def test_chat_and_a_small_run_pass_a_batch_and_begun_work_ends_first() -> None:
    fleet = Fleet(Vendor("bucket", 10))
    batch = fleet.batch(400, calls=3)
    await asyncio.sleep(20)
    assert {reason for _, _, reason in fleet.gates.waiting()} == {"rate_limit"}
    assert max([await fleet.work(n, by=PERSON, tokens=2_000) for n in range(5)]) < 8
    assert await fleet.work(0, run="small") < 8
    took = sorted(await batch)
    assert took[100] < took[-1] / 2


@virtual
async def test_calls_that_wait_for_their_budget_leave_their_slots_to_other_runs() -> None:
    fleet = Fleet(Vendor("none"), concurrency=4)
    poor = asyncio.gather(*(fleet.work(item, run="poor") for item in range(50)))
    await asyncio.sleep(1)
    assert await fleet.work(0) < 15
    await poor
    assert fleet.vendor.open_most == 4


@virtual
async def test_a_request_that_never_fits_fails_alone() -> None:
    fleet = Fleet(Vendor("silent", 10))
    batch = fleet.batch(600)
    with pytest.raises(RateLimited):
        await fleet.work(0, tokens=10**6)
    assert max(await batch) < 70


@pytest.mark.matrix
@pytest.mark.parametrize("by", [PERSON, "a/b"])
@pytest.mark.parametrize("pause_s", [1, 10, 60, 600])
@virtual
async def test_large_prompts_that_the_vendor_refuses_delay_no_chat(pause_s: int, by: str) -> None:
    fleet, large = Fleet(Vendor("picky", burst_s=pause_s), cells=1), []
    for _ in range(3):
        large.append(asyncio.ensure_future(fleet.work(0, by=by, tokens=5_000)))
        await asyncio.sleep(1)
        assert max([await fleet.work(0, by=PERSON) for _ in range(60)]) < 5
        large[-1].cancel()
        await fleet.work(0, by=PERSON)
    await asyncio.gather(*large, return_exceptions=True)


@pytest.mark.matrix
@pytest.mark.parametrize("others", [0, 5])
@pytest.mark.parametrize(("pause_s", "ends_s"), [(10, 91), (60, 91), (600, 1), (86_400, 1)])
@virtual
async def test_a_chat_gets_its_error_soon(pause_s: int, ends_s: int, others: int) -> None:
    fleet = Fleet(Vendor("closed", burst_s=pause_s), cells=1)
    batch = asyncio.gather(*map(fleet.work, range(others)), return_exceptions=True)
    await asyncio.sleep(1)
    began = now()
    with pytest.raises(RateLimited) as raised:
        await fleet.work(0, by=PERSON)
    assert now() - began < ends_s
    assert ends_chat_turn(raised.value.details)
    await batch


@virtual
async def test_a_vendor_that_refuses_everything_is_given_up() -> None:
    fleet = Fleet(Vendor("concurrent", 0))
    ends = await asyncio.gather(*map(fleet.work, range(300)), return_exceptions=True)
    assert Counter(map(type, ends)) == {RateLimited: 300}
    assert 900 < now() < 3_600


@pytest.mark.parametrize("calls", [100, 1_000])
@virtual
async def test_reports_do_not_grow_with_the_calls(calls: int) -> None:
    fleet = Fleet(Vendor("none"), concurrency=1_000)
    await fleet.batch(calls, calls=3)
    assert fleet.reports < 80


@given(st.integers(0, 100), st.lists(st.integers(0, 50), max_size=6))
def test_shares_are_fair_and_add_up(total: int, demands: list[int]) -> None:
    shares = divide(total, demands)
    assert sum(shares) == min(total, sum(demands))
    assert all(
        one == most or max(shares) - 1 <= one < most for one, most in zip(shares, demands, strict=True)
    )


def allowed(name: str, *values: str, **more: str) -> float | None:
    headers = RateHeaders()
    headers.newest = dict(zip(map(name.format, ("limit", "remaining", "reset")), values, strict=True)) | more
    return headers.allowed_per_s(Usage(90, 10), 1)


def test_headers_are_read_as_their_vendors_write_them() -> None:
    for reset in ("1m37s", "97", "97000ms", "0h1m37.0s"):
        assert allowed("x-ratelimit-{}-tokens", "10000", "300", reset) == pytest.approx(1)
    name, date = "anthropic-ratelimit-output-tokens-{}", "Wed, 12 Aug 2026 20:46:00 GMT"
    assert allowed(name, "10000", "300", "2026-08-12T20:47:37Z", date=date) == pytest.approx(10)
    assert allowed("x-ratelimit-{}-requests", "14400", "14370", "2m59.56s") == math.inf
    assert allowed("x-ratelimit-{}-tokens", "-1", "-1", "0") is None


@given(st.lists(st.text() | st.text("0123456789") | st.text("019.hms-:TZ"), min_size=3, max_size=3))
def test_no_header_stops_the_calls(values: list[str]) -> None:
    per_s = allowed("x-ratelimit-{}-tokens", *values)
    assert per_s is None or per_s > 0
