"""An agent's code that exits, panics, cancels or blocks: its own task fails at once, and its neighbours in the cell work on."""

import asyncio
import contextlib
import dataclasses
import sys
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, ClassVar

import pytest
from skipped_deadlines import DEADLINE_S, expired

import aip
import aip.testing
from aip.errors import AgentFailed, DeadlineExceeded, UsageError
from aip.runtime import executor
from aip.storage.settings import DEFAULT_LIMITS


class Panic(BaseException):
    """As pyo3's `PanicException`: a library's own, and no `Exception`."""


ENDS: dict[str, Callable[[], Any]] = {
    "SystemExit": lambda: sys.exit(3),
    "KeyboardInterrupt": KeyboardInterrupt,
    "GeneratorExit": GeneratorExit,
    "Panic": lambda: Panic("lock poisoned"),
    "CancelledError": asyncio.CancelledError,
    "StopIteration": StopIteration,
}


def end(how: str) -> None:
    raise ENDS[how]()


async def end_later(how: str) -> None:
    await asyncio.sleep(0)
    end(how)


class Rude(aip.Agent):
    """Ends in each place where an author's code runs."""

    failures: ClassVar[list[str]] = []

    async def on_start(self, ctx: aip.Context) -> None:
        if how := self.config.get("on_start"):
            end(how)

    async def on_stop(self, ctx: aip.Context) -> None:
        if how := self.config.get("on_stop"):
            end(how)

    async def on_failure(self, ctx: aip.Context, error: Exception) -> None:
        assert isinstance(error, Exception)
        Rude.failures.append(str(error))
        if how := self.config.get("on_failure"):
            end(how)

    @aip.capability
    async def directly(self, how: str) -> None:
        end(how)

    @aip.capability
    def in_thread(self, how: str) -> None:
        end(how)

    @aip.capability
    async def streamed(self, how: str) -> AsyncIterator[int]:
        yield 1
        end(how)

    @aip.capability
    async def in_group(self, how: str) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(end_later(how))
            group.create_task(asyncio.sleep(60))

    @aip.capability
    async def gathered(self, how: str) -> None:
        await asyncio.gather(end_later(how), asyncio.sleep(0))

    @aip.capability
    async def in_effect(self, how: str, ctx: aip.Context) -> None:
        await ctx.effect("outside", end, how)

    @aip.capability
    async def work(self) -> str:
        return "done"


class Neighbour(aip.Agent):
    gate: ClassVar[asyncio.Event]

    @aip.capability
    async def work(self) -> str:
        await Neighbour.gate.wait()
        return "done"


@pytest.fixture
async def gate() -> asyncio.Event:
    Neighbour.gate = asyncio.Event()
    return Neighbour.gate


@pytest.mark.parametrize("how", ENDS)
@pytest.mark.parametrize("where", ["directly", "in_thread", "streamed", "in_group", "gathered", "in_effect"])
async def test_exit_or_cancellation_in_an_agent_fails_only_that_call(
    gate: asyncio.Event, where: str, how: str
) -> None:
    if (where, how) == ("in_group", "CancelledError"):
        pytest.skip("a task that is cancelled is no failure of its group")
    async with aip.testing.platform(Rude, Neighbour) as p:
        beside = asyncio.ensure_future(p.call("neighbour/a", "work"))
        with pytest.raises(AgentFailed) as caught:
            await p.call("rude/a", where, how=how)
        assert how in caught.value.message
        assert caught.value.details["location"]
        assert await p.call("rude/a", "work") == "done", "the agent itself goes on, too"
        gate.set()
        assert await beside == "done"
        assert not p.audit.of("cell.task_failed")


@pytest.mark.parametrize("how", ENDS)
async def test_exit_or_cancellation_in_on_start_fails_the_callers(how: str) -> None:
    kind = aip.testing.configured(Rude, "starting", {"on_start": how})
    async with aip.testing.platform(kind, Rude) as p:
        for _ in range(2):
            with pytest.raises(AgentFailed, match=how):
                await p.call("starting/a", "work")
        assert await p.call("rude/a", "work") == "done"


@pytest.mark.parametrize("how", ENDS)
async def test_agent_restarts_after_an_exit_or_cancellation_in_on_stop(how: str) -> None:
    kind = aip.testing.configured(Rude, "stopping", {"on_stop": how})
    async with aip.testing.platform(kind) as p:
        (cell,) = p.cells.values()
        assert await p.call("stopping/a", "work") == "done"
        await cell.host.stop(cell.host.agents["stopping/a"])
        assert [how in detail["error"] for _, detail in p.audit.of("agent.stop_failed")] == [True]
        assert await p.call("stopping/a", "work") == "done"


@pytest.mark.parametrize("how", ENDS)
async def test_agent_continues_after_an_exit_or_cancellation_in_on_failure(how: str) -> None:
    kind = aip.testing.configured(Rude, "failing", {"on_failure": how})
    async with aip.testing.platform(kind) as p:
        with pytest.raises(AgentFailed, match="SystemExit: 3"):
            await p.call("failing/a", "directly", how="SystemExit")
        assert await p.call("failing/a", "work") == "done"
        assert [how in detail["error"] for _, detail in p.audit.of("agent.on_failure_failed")] == [True]


async def test_a_task_that_is_cancelled_before_it_begins_leaves_no_warning(recwarn: Any) -> None:
    class Hasty(aip.Agent):
        @aip.capability
        async def begin(self) -> bool:
            task = asyncio.ensure_future(end_later("SystemExit"))
            task.cancel()
            await asyncio.wait([task])
            return task.cancelled()

    async with aip.testing.platform(Hasty) as p:
        assert await p.call("hasty/a", "begin")
    # Garbage of other tests in this process may warn of something else meanwhile.
    assert [warning for warning in recwarn if "never awaited" in str(warning.message)] == []


# Cancellations ----------------------------------------------------------------------------------------------------------


class Counting(aip.Agent):
    @aip.capability
    async def fail(self) -> int:
        """A TaskGroup that fails while its parent waits at its end leaves a cancellation (Python 3.11 and 3.12)."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(end_later("StopIteration"))
        except ExceptionGroup:
            pass
        return 1

    @aip.capability
    async def leave_one(self, undelivered: bool = False) -> int:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        if not undelivered:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        return task.cancelling()

    @aip.capability
    async def count(self) -> int:
        task = asyncio.current_task()
        assert task is not None
        return task.cancelling()

    @aip.capability
    async def cancelled(self, first: bool = False) -> None:
        if first:
            await self.leave_one()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    @aip.capability(timeout_s=0.01)
    async def slow(self) -> None:
        await self.leave_one()
        await asyncio.sleep(60)


@pytest.mark.parametrize("undelivered", [False, True])
async def test_a_turn_leaves_no_cancellation_to_the_next_one(undelivered: bool) -> None:
    """D1: every message gets an answer, whatever the one before it did to the task that serves both."""
    async with aip.testing.platform(Counting) as p:
        assert await p.call("counting/a", "fail") == 1
        assert await p.call("counting/a", "leave_one", undelivered=undelivered) == 1
        assert await p.call("counting/a", "count") == 0
        for first in (False, True):
            with pytest.raises(AgentFailed, match="CancelledError"):
                await p.call("counting/a", "cancelled", first=first)
        assert await p.call("counting/a", "count") == 0


async def test_a_capabilitys_timeout_holds_after_a_cancellation_that_was_left() -> None:
    async with aip.testing.platform(Counting) as p:
        with pytest.raises(DeadlineExceeded, match="still at slow"):
            await p.call("counting/a", "slow")


# Threads ----------------------------------------------------------------------------------------------------------------


class Blocking(aip.Agent):
    reentrant = True
    gate: ClassVar[threading.Event]

    @aip.capability
    def block(self) -> None:
        Blocking.gate.wait()

    @aip.capability
    async def block_aside(self) -> None:
        await asyncio.to_thread(Blocking.gate.wait)

    @aip.capability
    def quick(self) -> str:
        return "done"

    @aip.capability
    async def quick_aside(self) -> str:
        return await asyncio.to_thread(str, "done")


@pytest.fixture
async def blocked(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[threading.Event]:
    monkeypatch.setattr(executor, "LEFT_MAX", 3)
    Blocking.gate = threading.Event()
    yield Blocking.gate
    Blocking.gate.set()


TWO_THREADS = dataclasses.replace(DEFAULT_LIMITS, threads_max=2)


async def begin(p: aip.testing.TestPlatform, count: int) -> list[asyncio.Future[None]]:
    """Begin `count` calls, each of which blocks a thread."""
    (cell,) = p.cells.values()
    calls = []
    for number in range(count):
        calls.append(asyncio.ensure_future(p.call("blocking/slow", "block")))
        async with asyncio.timeout(60):
            while len(cell.threads) <= number:
                await asyncio.sleep(0.001)
    return calls


async def test_a_blocking_call_that_was_given_up_takes_no_thread_from_others(
    blocked: threading.Event,
) -> None:
    async with aip.testing.platform(Blocking, limits=TWO_THREADS) as p:
        for call in await begin(p, 2):
            call.cancel()
        assert await p.call("blocking/other", "quick") == "done"


async def test_abandoned_to_thread_call_takes_no_thread_from_others() -> None:
    Blocking.gate = threading.Event()
    try:
        async with aip.testing.platform(Blocking) as p, asyncio.timeout(60):
            for _ in range(33):  # An event loop's own executor has 32 threads at most.
                with pytest.raises(DeadlineExceeded):
                    await p.call("blocking/slow", "block_aside", timeout_s=0.01)
            assert await p.call("blocking/other", "quick_aside") == "done"
    finally:
        Blocking.gate.set()


async def test_error_for_too_many_abandoned_threads_names_their_agents(
    blocked: threading.Event,
) -> None:
    async with aip.testing.platform(Blocking, limits=TWO_THREADS) as p:
        (cell,) = p.cells.values()
        for count in (1, 2, 3):
            (*_, call) = [asyncio.ensure_future(p.call("blocking/slow", "block"))]
            while len(cell.threads) < count:
                await asyncio.sleep(0.001)
            call.cancel()
            await asyncio.wait([call])
        with pytest.raises(executor.NoThread, match=r"the limit: blocking/slow: block \(3\)"):
            await p.call("blocking/other", "quick")
        blocked.set()
        while len(cell.threads):
            await asyncio.sleep(0.001)
        assert await p.call("blocking/other", "quick") == "done"


async def test_timeout_waiting_for_a_thread_names_the_busy_agents(
    blocked: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "OVERDUE_S", 600.0)
    async with aip.testing.platform(Blocking, limits=TWO_THREADS) as p:
        (cell,) = p.cells.values()
        calls = await begin(p, 2)
        with pytest.raises(
            DeadlineExceeded, match=r"busy during the whole wait, with blocking/slow: block \(2\)"
        ):
            # The cell's clock stays, so only the wait for a thread ends, which is due just before the call's deadline.
            call = p.call("blocking/other", "quick", timeout_s=DEADLINE_S)
            await expired(call, once=lambda: cell.threads._places._waiters)
        blocked.set()
        await asyncio.gather(*calls)


# Frames -----------------------------------------------------------------------------------------------------------------


class Number(float):
    """As numpy's float64: a float, and nothing that a frame can carry as it is."""


class Word(str):
    """As numpy's str_."""

    __slots__ = ()


HALF = "caf\udce9"  # What `os.listdir` makes of a Latin-1 name.


class Odd(aip.Agent):
    reentrant = True

    @aip.capability
    async def do(self, what: str, ctx: aip.Context) -> str:
        match what:
            case "error":
                raise ValueError(HALF, 2**90)
            case "typed":
                raise UsageError(HALF, hint=HALF, where={HALF: 2**90})
            case "progress":
                await ctx.progress(Number(0.5), Word(HALF))
            case "timeout":
                return str(await ctx.call("odd/b", "echo", {"text": "b"}, timeout_s=Number(5)))
            case "words":
                return str(await ctx.call(Word("odd/b"), Word("echo"), {"text": "b"}, idempotency_key=HALF))
        return "b"

    @aip.capability
    async def echo(self, text: str) -> str:
        await asyncio.sleep(0)
        return text


@pytest.mark.parametrize("what", ["error", "typed", "progress", "timeout", "words"])
async def test_unencodable_reply_does_not_fail_others_in_its_frame(what: str) -> None:
    """All that goes from one cell to another at a time is one frame."""
    async with aip.testing.platform(Odd, cells=2) as p:
        await asyncio.gather(*(p.call(f"odd/{key}", "echo", text="") for key in "abcdefgh"))
        assert len({cell for cell in p.cells if p.cells[cell].host.agents}) == 2
        odd = [
            asyncio.ensure_future(p.call(f"odd/{key}", "do", what=what, timeout_s=20)) for key in "abcdefgh"
        ]
        others = [
            asyncio.ensure_future(p.call(f"odd/{key}", "echo", text=key, timeout_s=20)) for key in "abcdefgh"
        ]
        assert await asyncio.gather(*others) == list("abcdefgh")
        for outcome in await asyncio.gather(*odd, return_exceptions=True):
            if what in ("error", "typed"):
                assert isinstance(outcome, AgentFailed | UsageError)
                assert r"caf\udce9" in outcome.message
            else:
                assert outcome == "b"


class Sink(aip.Agent):
    reentrant = True
    heard: ClassVar[int] = 0

    @aip.capability
    async def hear(self) -> None:
        Sink.heard += 1


class Flood(aip.Agent):
    @aip.capability
    async def pour(self, count: int, ctx: aip.Context) -> int:
        """The most messages that were sent and not handled."""
        await ctx.call("sink/a", "hear")
        most = 0
        for sent in range(2, count + 2):
            await ctx.tell("sink/a", "hear")
            most = max(most, sent - Sink.heard)
        return most


async def test_a_flood_of_tells_to_a_reentrant_agent_makes_its_sender_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """O3."""
    monkeypatch.setattr(Sink, "heard", 0)
    async with aip.testing.platform(Sink, Flood) as p:
        assert await p.call("flood/a", "pour", count=10_000) <= 3_000


async def test_a_capability_that_hangs_holds_up_only_its_own_calls(
    blocked: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """O6."""
    monkeypatch.setattr(executor, "OVERDUE_S", 0.01)
    async with aip.testing.platform(Blocking, limits=TWO_THREADS) as p:
        (cell,) = p.cells.values()
        calls = await begin(p, 2)
        calls += [asyncio.ensure_future(p.call(f"blocking/n{number}", "block")) for number in range(20)]
        for _ in range(5):
            assert await p.call("blocking/other", "quick") == "done"
        assert len(cell.threads) == 2
        blocked.set()
        await asyncio.gather(*calls)
        blocked.clear()
        monkeypatch.setattr(executor, "OVERDUE_S", 600.0)
        calls = await begin(p, 2)
        with pytest.raises(DeadlineExceeded):  # No place was freed twice.
            await p.call("blocking/other", "quick", timeout_s=0.2)
        blocked.set()
        await asyncio.gather(*calls)


async def test_a_capability_that_leaves_threads_behind_is_refused_before_the_others(
    blocked: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """O6."""
    monkeypatch.setattr(executor, "LEFT_EACH_MAX", 2)
    async with aip.testing.platform(Blocking, limits=TWO_THREADS) as p:
        for call in (calls := await begin(p, 2)):
            call.cancel()
        await asyncio.wait(calls)
        with pytest.raises(executor.NoThread, match=r"blocking/slow: block \(2\)"):
            await p.call("blocking/other", "block")
        assert await p.call("blocking/other", "quick") == "done"
