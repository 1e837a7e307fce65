"""A busy agent moves after its turn, and is taken by force only from a cell that does not answer (A3, A4).

Time is the simulator's: a turn of minutes costs nothing here, and nothing here depends on how fast the machine is.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence

import msgspec
import pytest
from simulation.clock import VirtualLoop

import aip
import aip.testing
from aip.errors import AgentLost, AIPError, Deadlock, Fenced, PlatformUnavailable
from aip.runtime import codec
from aip.runtime.delivery.placement import CellRecord, Membership, Placement
from aip.runtime.envelope import Kind, decode_frame
from aip.runtime.hosting.cell import Cell
from aip.runtime.hosting.claims import HAND_OVER_WAIT_S
from aip.runtime.ports import Activated
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import FORM, decode_record, encode_record

STARTS: list[tuple[float, str]] = []
LINES: list[int] = []


class Slow(aip.Agent):
    """Counts; `work` takes as long as it is told, then checkpoints."""

    async def on_start(self, ctx: aip.Context) -> None:
        self.value = ctx.restored or 0
        STARTS.append((asyncio.get_running_loop().time(), ctx.agent))

    @aip.capability
    async def work(self, seconds: float, ctx: aip.Context) -> int:
        await asyncio.sleep(seconds)
        self.value += 1
        await ctx.checkpoint(self.value)
        return self.value


class Shared(Slow):
    reentrant = True

    @aip.capability
    async def roundabout(self, seconds: float, ctx: aip.Context) -> int:
        await asyncio.sleep(seconds)
        return await ctx.call("relay/a", "relay", {"to": ctx.agent, "capability": "work"})


class Relay(aip.Agent):
    @aip.capability
    async def relay(self, to: str, ctx: aip.Context, capability: str = "relay", seconds: float = 0) -> int:
        await asyncio.sleep(seconds)
        return await ctx.call(to, capability, {"seconds": 0} if capability == "work" else {"to": to})


def virtual(story: Callable[[], Awaitable[None]], monkeypatch: pytest.MonkeyPatch) -> None:
    loop = VirtualLoop(random.Random(1))
    monkeypatch.setattr("time.time", loop.clock)
    STARTS.clear()
    try:
        asyncio.set_event_loop(loop)
        loop.run_until_complete(asyncio.wait_for(story(), 3_600))
    finally:
        asyncio.set_event_loop(None)
        loop.close()


def moves(platform: aip.testing.TestPlatform, kind: str = "slow") -> str:
    """An agent of the first cell that belongs to the second one as soon as there is one."""
    two = Placement(of_two(platform))
    return next(name for n in range(100) if two.locate(name := f"{kind}/{n}") == "cell-test-1")


def of_two(platform: aip.testing.TestPlatform) -> Membership:
    pool = tuple(
        CellRecord(cell_id=f"cell-test-{n}", pool="test", node="here", generation=1) for n in range(2)
    )
    return Membership(epoch=2, pools={"test": pool}, types=platform.membership.types)


async def join(platform: aip.testing.TestPlatform) -> None:
    """The second cell comes, and both learn of it."""
    platform.add_cell("cell-test-1").start()
    platform.placement.offer(of_two(platform))
    for cell in platform.cells.values():
        cell.moved([])


async def outcome(call: Awaitable[object]) -> object:
    try:
        return await call
    except AIPError as error:
        return type(error)


@pytest.mark.parametrize("seconds", [HAND_OVER_WAIT_S * 0.8, HAND_OVER_WAIT_S * 30])
def test_an_agent_moves_after_its_turn_with_its_state_and_its_mail(seconds, monkeypatch):
    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            name, began_s = moves(p), asyncio.get_running_loop().time()

            def work(seconds):
                return asyncio.ensure_future(p.call(name, "work", seconds=seconds, timeout_s=600))

            calls = [work(seconds), work(0), work(0)]
            await asyncio.sleep(1)
            await join(p)
            assert await asyncio.gather(*calls, work(0), work(0)) == [1, 2, 3, 4, 5]
            assert [name in cell.host.agents for cell in p.cells.values()] == [False, True]
            assert STARTS[-1][0] - began_s == pytest.approx(seconds, abs=0.5)
            assert not p.audit.of("agent.hand_over_timeout")

    virtual(story, monkeypatch)


def test_an_agent_is_taken_by_force_from_a_cell_that_does_not_answer(monkeypatch):
    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            name = moves(p)
            running = asyncio.ensure_future(outcome(p.call(name, "work", seconds=30)))
            await asyncio.sleep(1)
            monkeypatch.setattr(p.cells["cell-test-0"].host, "claimed", lambda claim: None)
            await join(p)
            assert await p.call(name, "work", seconds=0) == 1
            assert await running is Fenced
            assert len(p.audit.of("agent.hand_over_timeout")) == 1

    virtual(story, monkeypatch)


def test_a_reentrant_agent_goes_on_in_its_old_cell_until_it_is_idle(monkeypatch):
    async def story() -> None:
        async with aip.testing.platform(Shared, Relay) as p:
            name = moves(p, "shared")
            running = asyncio.ensure_future(p.call(name, "roundabout", seconds=40))
            await asyncio.sleep(1)
            await join(p)
            async with asyncio.timeout(1):
                assert await asyncio.gather(*(p.call(name, "work", seconds=0) for _ in range(3))) == [1, 2, 3]
            assert await running == 4, "its callee has called it back"
            assert len(STARTS) == 1
            assert await p.call(name, "work", seconds=0) == 5
            assert [name in cell.host.agents for cell in p.cells.values()] == [False, True]
            assert not p.audit.of("agent.fenced")

    virtual(story, monkeypatch)


def test_a_deadlock_is_found_while_one_of_its_agents_moves(monkeypatch):
    async def story() -> None:
        async with aip.testing.platform(Relay) as p:
            one, other = moves(p, "relay"), "relay/other"
            calls = [p.call(one, "relay", to=other, seconds=2), p.call(other, "relay", to=one, seconds=2)]
            ends = asyncio.gather(*map(outcome, calls))
            await asyncio.sleep(1)
            await join(p)
            async with asyncio.timeout(10):
                assert await ends == [Deadlock, Deadlock]

    virtual(story, monkeypatch)


def test_a_cell_with_an_old_membership_waits_before_it_takes_a_holder_for_dead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The holder was granted the agent under epoch 2, of which this cell has not heard: it may well live (A4′)."""

    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            await p.checkpoints.activate("slow/a", "cell-test-1", 2, False)
            asked = asyncio.ensure_future(p.call("slow/a", "work", seconds=0))
            await asyncio.sleep(HAND_OVER_WAIT_S / 2)
            assert not STARTS, "it took the agent from a holder it cannot know"
            p.placement.offer(
                msgspec.structs.replace(p.membership, epoch=2)
            )  # Without cell-test-1: it is gone.
            p.cells["cell-test-0"].moved([])
            assert await asked == 1
            assert p.checkpoints.table.incarnation("slow/a") == 2

    virtual(story, monkeypatch)


def test_activation_fails_as_unavailable_if_no_newer_membership_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            await p.checkpoints.activate("slow/a", "cell-test-1", 2, False)
            assert await outcome(p.call("slow/a", "work", seconds=0)) is PlatformUnavailable
            assert p.checkpoints.table.incarnation("slow/a") == 1

    virtual(story, monkeypatch)


def test_forced_activation_needs_an_epoch_at_least_the_holders() -> None:
    table = CheckpointTable()

    def ask(cell: str, epoch: int, force: bool) -> Activated:
        answer, record = table.decide_activate("slow/a", cell, epoch, force)
        if record is not None:
            table.apply(decode_record(encode_record(record)))
        return answer

    assert ask("one", 5, False) == Activated(1)
    assert ask("two", 9, False) == Activated(held_by="one", epoch=5)
    assert ask("two", 4, True) == Activated(held_by="one", epoch=5)
    assert ask("two", 5, True) == Activated(2)
    table = CheckpointTable.restore(table.snapshot())
    assert ask("one", 4, True) == Activated(held_by="two", epoch=5)


def test_records_and_snapshots_from_before_epochs_are_read() -> None:
    older = FORM.lifts[0].state(msgspec.msgpack.encode({"slow/a": [3, "one", b"x", {}]}))
    table = CheckpointTable.restore(older)
    assert table.decide_activate("slow/a", "two", 0, False)[0] == Activated(held_by="one")
    table.apply(decode_record(msgspec.msgpack.encode(["a", "slow/b", 7, "one"])))
    assert table.decide_activate("slow/b", "two", 0, True)[0] == Activated(8)


OLD, MIDDLE, NEW, CALLER = "cell-test-1", "cell-test-2", "cell-test-3", "client-1"


class Three:
    """Three cells of one pool, each with a list of cells of its own, and a caller that is in none of these lists."""

    def __init__(self, platform: aip.testing.TestPlatform) -> None:
        self._platform, self._epoch = platform, 1
        self.placements: dict[str, Placement] = {}
        self.cells = {name: self._add(name) for name in (OLD, MIDDLE, NEW, CALLER)}
        self._sequences = itertools.count(1)
        self.publish(OLD)

    def _add(self, name: str) -> Cell:
        shared = self._platform.placement
        self._platform.placement = self.placements[name] = Placement(Membership(epoch=0))
        cell = self._platform.add_cell(name)
        self._platform.placement = shared
        cell.start()
        return cell

    def publish(self, owner: str, *, to: Sequence[str] = (), gone: Sequence[str] = ()) -> None:
        """Give all agents to `owner`, in the list of each cell or of the cells `to`."""
        self._epoch += 1
        pool = tuple(
            CellRecord(cell_id=name, pool="test", node="here", generation=1, slots=int(name == owner))
            for name in (OLD, MIDDLE, NEW)
            if name not in gone
        )
        membership = Membership(
            epoch=self._epoch, pools={"test": pool}, types=self._platform.membership.types
        )
        for name in to or self.cells:
            self.placements[name].offer(membership)
            self.cells[name].moved(list(gone))

    def delay(self, source: str, destination: str, by_s: float) -> None:
        receive = self.cells[destination].receive

        async def late(frame: bytes) -> bytes:
            await asyncio.sleep(by_s * (decode_frame(frame).source == source))
            return await receive(frame)

        self.cells[destination].receive = late  # type: ignore[method-assign]

    async def call(self, seconds: float) -> asyncio.Future[object]:
        caller, arguments = self.cells[CALLER], {"seconds": seconds}
        envelope = caller.request(f"client/{CALLER}", next(self._sequences), "slow/a", "work", arguments)
        call = asyncio.ensure_future(outcome(caller.dispatch(envelope)))
        await asyncio.sleep(0.01)
        return call


def test_a_call_survives_the_exit_of_its_first_cell_if_the_next_one_learnt_of_the_move_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            three = Three(p)
            three.delay(OLD, NEW, 0.1)
            first, second = await three.call(0.1), await three.call(5)
            three.publish(NEW, to=[OLD, CALLER])
            leaving = asyncio.ensure_future(three.cells[OLD].stop())
            await asyncio.sleep(0.5)
            three.publish(NEW)
            await leaving
            three.publish(NEW, gone=[OLD])
            assert [await first, await second] == [codec.encode(1), codec.encode(2)]

    virtual(story, monkeypatch)


@pytest.mark.parametrize(("gone", "expected"), [(MIDDLE, codec.encode(2)), (NEW, AgentLost)])
def test_the_caller_watches_the_last_cell_of_a_call_whichever_notice_comes_last(
    gone: str, expected: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            three = Three(p)
            three.delay(MIDDLE, CALLER, 0.5)
            _, second = await three.call(0.1), await three.call(5)
            three.publish(MIDDLE, to=[OLD])
            three.publish(NEW, to=[MIDDLE, NEW, CALLER])
            await asyncio.sleep(2)
            three.publish(OLD if gone == NEW else NEW, to=[CALLER], gone=[gone])
            assert await second == expected

    virtual(story, monkeypatch)


class Diary(aip.Agent):
    @aip.capability
    async def write(self, line: int, ctx: aip.Context) -> None:
        LINES.append(line)


@pytest.mark.parametrize("seed", range(60))
def test_tells_keep_their_order_while_the_cells_learn_of_a_move(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)

    async def learn(three: Three, cell: str) -> None:
        await asyncio.sleep(rng.uniform(0, 0.6))
        three.publish(NEW, to=[cell])

    async def story() -> None:
        async with aip.testing.platform(Diary) as p:
            three = Three(p)
            sender = three.cells[rng.choice([CALLER, MIDDLE, NEW, OLD])]
            for source, destination in itertools.permutations(three.cells, 2):
                three.delay(source, destination, rng.choice([0, 0.01, 0.2]))
            # All cells get the same list under one epoch, each at its own time.
            monkeypatch.setattr(Three, "_epoch", property(lambda _: 3, lambda *_: None), raising=False)
            learning = asyncio.gather(*(learn(three, cell) for cell in three.cells))
            for line in range(1, 31):
                await sender.dispatch_tell(
                    sender.request("client/a", line, "diary/a", "write", {"line": line}, kind=Kind.TELL)
                )
                await asyncio.sleep(rng.choice([0, 0.01, 0.1]))
            await learning
            await asyncio.sleep(30)
            assert list(range(1, 31)) == LINES
            assert "diary/a" in three.cells[NEW].host.agents or not three.cells[OLD].host.agents
            assert not sender.router.tells

    LINES.clear()
    virtual(story, monkeypatch)


@pytest.mark.parametrize("caller_knows", [True, False], ids=["the next cell is known", "it is known later"])
def test_a_call_that_an_exiting_cell_returns_is_not_overtaken_while_that_cell_is_still_listed(
    caller_knows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with aip.testing.platform(Slow) as p:
            three = Three(p)
            first, returned = await three.call(0.1), await three.call(0)
            three.publish("nobody", to=[OLD])
            if caller_knows:
                three.publish(NEW, to=[NEW, CALLER])
            await three.cells[OLD].stop()
            await asyncio.sleep(0.1)
            three.publish(NEW)
            later = await three.call(0)
            await asyncio.sleep(1)
            three.publish(NEW, gone=[OLD])
            assert [await first, await returned, await later] == [codec.encode(n) for n in (1, 2, 3)]

    virtual(story, monkeypatch)
