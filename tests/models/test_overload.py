"""Calls that wait for a vendor, through real cells and HTTP (L6 to L8, D1)."""

import asyncio
import random
import threading
import time
from typing import Any

import pytest
from model_kit import model
from scripted_server import Say, Status, scripted
from skipped_deadlines import skip

import aip
from aip.errors import AgentLost, AIPError, DeadlineExceeded, Killed
from aip.governance.kill import Level
from aip.models import RateLimited
from aip.models.admission import Admission
from aip.orchestration.breaker import BreakerCheck, BreakerConfig, Breakers
from aip.runtime.envelope import Envelope
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing import platform

HELLO = [{"role": "user", "content": "Hello"}]
WRITER = "models.writer/any"
BUSY = Status(429, {"retry-after": "0.2"})


class Asker(aip.Agent):
    @aip.capability
    async def ask(self, ctx: aip.Context) -> Any:
        return (await ctx.model("writer").chat(messages=HELLO))["text"]

    @aip.capability
    async def by_own_tool(self, ctx: aip.Context) -> Any:
        return await ctx.call_own("ask", {})

    @aip.capability
    async def lead(self, ctx: aip.Context, timeout_s: float | None = None) -> Any:
        """The second call waits in a mailbox."""
        return await asyncio.gather(
            *(ctx.call("asker/b", "by_own_tool", {}, timeout_s=timeout_s) for _ in "12")
        )


@pytest.mark.parametrize("capability", ["chat", "chat_stream"])
async def test_a_rate_limit_uses_no_retry_and_costs_nothing(capability: str) -> None:
    with scripted(BUSY, BUSY, Say("sea")) as server:
        async with platform(model(server, retries=0), budget={"tokens": 10_000}) as p:
            parts = [part async for part in p.stream(WRITER, capability, messages=HELLO)]
            assert (parts[-1]["text"], p.spent["tokens"]) == ("sea", 17)


async def test_a_limit_of_the_day_is_left_to_the_retry_of_the_task() -> None:
    with scripted(Status(429, {"retry-after": "40000"})) as server:
        async with platform(model(server)) as p:
            with pytest.raises(RateLimited) as caught:
                await p.call(WRITER, "chat", messages=HELLO)
    assert (caught.value.details["retry_after_s"], len(server.requests)) == (40_000, 1)


@pytest.mark.parametrize("is_refused", [True, False], ids=["rate_limit", "slow_answer"])
async def test_default_deadline_is_paused_while_waiting_for_a_model(
    is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """D1′."""
    wait_s = round(DEFAULT_LIMITS.call_timeout_s) + 10
    waiting, waited, failed = threading.Event(), threading.Event(), Admission.failed

    def note_refusal(*given: Any) -> bool:
        waiting.set()
        return failed(*given)

    def answer_late(_: Any) -> Say:
        waiting.set()
        waited.wait(60)
        return Say("sea")

    monkeypatch.setattr(Admission, "failed", note_refusal)
    slow = Status(429, {"retry-after": str(wait_s)}) if is_refused else answer_late
    with scripted(Say("warm"), slow, Say("sea")) as server:
        async with platform(Asker, model(server, timeout_s=600), cells=3) as p:
            await p.call(WRITER, "chat", messages=HELLO)
            call = asyncio.ensure_future(p.call_with("asker/a", "lead", {}, timeout_s=600))
            assert await asyncio.to_thread(waiting.wait, 60)
            # Deadlines are extended in steps, so the clock must not pass them in one jump.
            for _ in range(wait_s):
                skip(1, p)
                await asyncio.sleep(0.001)
            waited.set()
            assert await call == ["sea", "sea"]


async def test_explicit_timeout_is_not_paused_while_waiting_for_a_model() -> None:
    """D1′."""
    with scripted(Status(429, {"retry-after": "40"})) as server:
        async with platform(Asker, model(server)) as p:
            for _ in range(2):  # The second refusal stops the gate.
                with pytest.raises(RateLimited):
                    await p.call("asker/a", "ask", timeout_s=30)
            with pytest.raises(DeadlineExceeded):
                await p.call("asker/a", "lead", timeout_s=0.5)
    assert len(server.requests) == 2


@pytest.mark.parametrize("level", [Level.PAUSE, Level.DRAIN, Level.TERMINATE])
async def test_a_kill_order_holds_for_a_call_that_has_waited(level: Level) -> None:
    loop, ordered = asyncio.get_running_loop(), asyncio.Event()

    def order(_: Any) -> Status:
        loop.call_soon_threadsafe(p.kill, WRITER, level)
        loop.call_soon_threadsafe(ordered.set)
        return BUSY

    with scripted(order, Say("sea")) as server:
        async with platform(model(server)) as p:
            call = asyncio.ensure_future(p.call(WRITER, "chat", messages=HELLO))
            await ordered.wait()
            await asyncio.wait([call], timeout=1 if level is Level.PAUSE else None)
            assert len(server.requests) == 1
            p.lift(WRITER)
            if level is Level.PAUSE:
                assert (await call)["text"] == "sea"
            else:
                assert isinstance(call.exception(), Killed)


async def test_a_call_waits_for_its_model_if_the_fallback_is_down() -> None:
    with scripted(BUSY, BUSY, Say("sea")) as first, scripted(Status(500)) as second:
        models = model(first, fallback=["second"]), model(second, "models.second", retries=0)
        async with platform(Asker, *models) as p:
            assert await p.call("asker/a", "ask") == "sea"
    assert len(second.requests) == 1


@pytest.mark.parametrize("words", [200, 2_000])
async def test_the_parts_of_a_stream_do_not_grow_with_its_chunks(words: int) -> None:
    with scripted(Say("a " * words + "end")) as server:
        async with platform(model(server)) as p:
            await p.call(WRITER, "chat", messages=HELLO)
            began = time.monotonic()
            *parts, whole = [part async for part in p.stream(WRITER, "chat_stream", messages=HELLO)]
    assert "".join(part["delta"] for part in parts) == whole["text"]
    assert len(parts) <= 12 + 20 * (time.monotonic() - began)


@pytest.mark.parametrize(
    "error", [RateLimited("429"), DeadlineExceeded("late", waited=True), AgentLost("node")]
)
def test_overload_and_one_lost_process_open_no_circuit(error: AIPError) -> None:
    check = BreakerCheck(Breakers(BreakerConfig(), random.Random(0)))
    call = Envelope("id", 0, "a/b", WRITER, "chat", b"")
    for _ in range(500):
        check.settle(call, 100.0, 2.0, error)
    assert check.peek(call, 100.0) is None
