"""`aip upgrade`: standing agents go on with new code, once each; whatever stops on the way, exactly one version is in charge."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import aip
import aip.testing
from aip.errors import Fenced, Upgraded
from aip.runtime.ports import Activated
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import decode_record, encode_record

OLD, NEW, NEWER = "book@aaaaaaaaaaaa", "book@bbbbbbbbbbbb", "book@cccccccccccc"
RUN = "r-01jd5x0000abcdefgh"


class Shard:
    """The table behind a journal: `crash` forgets all but that, or all but a snapshot."""

    def __init__(self) -> None:
        self.table = CheckpointTable()
        self.journal: list[bytes] = []

    def keep(self, record: Any) -> None:
        if record is not None:
            self.journal.append(encode_record(record))
            self.table.apply(record)

    def activate(self, agent: str, cell: str = "cell", epoch: int = 1, force: bool = False) -> Activated:
        answer, record = self.table.decide_activate(agent, cell, epoch, force)
        self.keep(record)
        return answer

    def save(self, agent: str, incarnation: int, state: bytes) -> None:
        self.keep(self.table.decide_save(agent, incarnation, state))

    def release(self, agent: str, incarnation: int) -> None:
        self.keep(self.table.decide_release(agent, incarnation))

    def succeed(self, successor: str, *older: str) -> None:
        self.keep(self.table.upgrades.decide_succeed(successor, older))

    def live(self, agent: str, state: bytes, cell: str = "cell") -> int:
        """Activate an agent, save its state and release it."""
        incarnation = self.activate(agent, cell).incarnation
        self.save(agent, incarnation, state)
        self.release(agent, incarnation)
        return incarnation

    def crash(self, snapshot: bool) -> None:
        if snapshot:
            self.table = CheckpointTable.restore(self.table.snapshot())
            return
        self.table = CheckpointTable()
        for record in self.journal:
            self.table.apply(decode_record(record))


def test_the_new_version_goes_on_with_the_old_state_under_a_higher_incarnation() -> None:
    shard = Shard()
    shard.live(f"{OLD}/lobby", b"one")
    last = shard.live(f"{OLD}/lobby", b"two")
    shard.succeed(NEW, OLD)
    assert shard.table.upgrades.count_inherited(NEW) == (1, 0)
    assert shard.activate(f"{NEW}/lobby") == Activated(last + 1, b"two", written_by=OLD)
    assert shard.activate(f"{OLD}/lobby") == Activated(successor=f"{NEW}/lobby")
    with pytest.raises(Fenced):
        shard.save(f"{OLD}/lobby", last, b"late")


@pytest.mark.parametrize("snapshot", [False, True])
def test_recoded_run_migrates_only_its_own_agents(snapshot: bool) -> None:
    shard = Shard()
    mine, others = f"{RUN}.book.0", "r-01jd5x0000zzzzzzzz.book.0"
    for key in (mine, others, "lobby"):
        last = shard.live(f"{OLD}/{key}", b"one")
    shard.keep(shard.table.decide_begin(f"{OLD}/{mine}", last, "pay", False)[1])
    shard.succeed(f"{NEW}/{RUN}", f"{OLD}/{RUN}")
    shard.crash(snapshot)
    assert shard.table.upgrades.count_inherited(f"{NEW}/{RUN}") == (1, 0)
    assert shard.activate(f"{OLD}/{mine}") == Activated(successor=f"{NEW}/{mine}")
    assert shard.activate(f"{NEW}/{mine}") == Activated(last + 1, b"one", written_by=OLD)
    assert shard.table.decide_begin(f"{NEW}/{mine}", last + 1, "pay", False)[0].status == "doubt"
    for key in (others, "lobby"):
        assert shard.activate(f"{OLD}/{key}").state == b"one"
        assert shard.activate(f"{NEW}/{key}").state is None


def steps(shard: Shard) -> Iterator[None]:
    """An upgrade of an agent that is at work, step by step."""
    old = shard.activate(f"{OLD}/lobby", "old-cell").incarnation
    shard.save(f"{OLD}/lobby", old, b"kept")
    yield
    shard.succeed(NEW, OLD)
    yield
    shard.release(f"{OLD}/lobby", old)
    yield
    new = shard.activate(f"{NEW}/lobby", "new-cell").incarnation
    yield
    shard.save(f"{NEW}/lobby", new, b"kept")
    yield
    shard.release(f"{NEW}/lobby", new)
    yield


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("stop_after", range(1, 7))
def test_after_a_crash_at_any_step_one_version_is_in_charge_and_has_the_state(
    stop_after: int, snapshot: bool
) -> None:
    shard = Shard()
    for done, _ in enumerate(steps(shard), start=1):
        if done == stop_after:
            break
    shard.crash(snapshot)
    # Every cell has ended, too. Each version is asked for by a caller who knows nothing.
    answers = [shard.activate(f"{kind}/lobby", f"{kind}-next", 2, force=True) for kind in (OLD, NEW)]
    in_charge = [answer for answer in answers if answer.incarnation]
    if stop_after == 1:  # Not begun: the old one lives, and nobody can know the new one by name yet.
        assert answers[0].state == b"kept"
        return
    assert len(in_charge) == 1
    assert in_charge[0].state == b"kept"
    assert answers[0].successor == f"{NEW}/lobby"


def test_an_agent_at_work_finishes_before_its_successor_begins() -> None:
    shard = Shard()
    old = shard.activate(f"{OLD}/lobby", "old-cell", 3).incarnation
    shard.succeed(NEW, OLD)
    assert shard.table.upgrades.outdated() == {"old-cell": {f"{OLD}/lobby": old}}
    waiting = Activated(held_by="old-cell", epoch=3, predecessor=f"{OLD}/lobby")
    assert shard.activate(f"{NEW}/lobby", "new-cell") == waiting
    assert shard.activate(f"{NEW}/lobby", "new-cell", 3, force=True) == waiting
    shard.save(f"{OLD}/lobby", old, b"its last words")
    shard.release(f"{OLD}/lobby", old)
    assert shard.table.upgrades.outdated() == {}
    assert shard.activate(f"{NEW}/lobby", "new-cell").state == b"its last words"


def test_agents_of_runs_keep_their_code() -> None:
    shard = Shard()
    shard.live(f"{OLD}/{RUN}.writer.0", b"mine")
    shard.live(f"{OLD}/john.doe", b"standing")
    shard.succeed(NEW, OLD)
    assert shard.activate(f"{OLD}/{RUN}.writer.0").state == b"mine"
    assert shard.activate(f"{NEW}/{RUN}.writer.0").state is None
    assert shard.activate(f"{NEW}/john.doe").state == b"standing"


def test_new_version_agent_called_before_the_upgrade_restarts_with_the_old_state() -> None:
    shard = Shard()
    shard.live(f"{OLD}/lobby", b"old")
    early = shard.activate(f"{NEW}/lobby", "new-cell").incarnation
    shard.succeed(NEW, OLD)
    assert shard.table.upgrades.outdated() == {"new-cell": {f"{NEW}/lobby": early}}
    with pytest.raises(Fenced):
        shard.save(f"{NEW}/lobby", early, b"empty")
    assert shard.activate(f"{NEW}/lobby", "new-cell").state == b"old"


def test_new_version_agent_with_its_own_state_keeps_it() -> None:
    shard = Shard()
    shard.live(f"{OLD}/lobby", b"old")
    shard.live(f"{NEW}/lobby", b"own")
    shard.succeed(NEW, OLD)
    assert shard.table.upgrades.count_inherited(NEW) == (0, 1)
    assert shard.activate(f"{NEW}/lobby").state == b"own"
    assert shard.activate(f"{OLD}/lobby").successor == f"{NEW}/lobby"


def test_successive_upgrades_can_return_to_an_earlier_version() -> None:
    shard = Shard()
    first = shard.live(f"{OLD}/lobby", b"old")
    shard.succeed(NEW, OLD)
    shard.succeed(NEWER, NEW, OLD)  # Nobody woke it in between.
    assert shard.activate(f"{OLD}/lobby").successor == f"{NEWER}/lobby"
    third = shard.activate(f"{NEWER}/lobby")
    assert third == Activated(first + 1, b"old", written_by=OLD)
    shard.save(f"{NEWER}/lobby", third.incarnation, b"newer")
    shard.release(f"{NEWER}/lobby", third.incarnation)
    shard.succeed(OLD, NEWER, NEW)
    assert shard.activate(f"{NEWER}/lobby").successor == f"{OLD}/lobby"
    assert shard.activate(f"{OLD}/lobby") == Activated(third.incarnation + 1, b"newer", written_by=NEWER)
    assert shard.table.upgrades.decide_succeed(OLD, [NEWER, NEW]) is None


def test_an_effect_that_ended_after_the_upgrade_is_known_to_the_successor() -> None:
    shard = Shard()
    old = shard.activate(f"{OLD}/lobby", "old-cell").incarnation
    shard.keep(shard.table.decide_begin(f"{OLD}/lobby", old, "mail:1", False)[1])
    shard.succeed(NEW, OLD)
    shard.activate(
        f"{OLD}/lobby", "new-cell", 1, force=True
    )  # It did not come to an end: its successor goes on without it.
    new = shard.activate(f"{NEW}/lobby", "new-cell").incarnation
    assert shard.table.decide_begin(f"{NEW}/lobby", new, "mail:1", False)[0].status == "doubt"
    shard.keep(shard.table.decide_end(f"{OLD}/lobby", "mail:1", b"sent"))
    assert shard.table.decide_begin(f"{NEW}/lobby", new, "mail:1", False)[0].result == b"sent"


class Book(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.lines = list(ctx.restored or ())

    @aip.capability
    async def sign(self, line: str, seconds: float, ctx: aip.Context) -> int:
        await asyncio.sleep(seconds)
        self.lines.append(line)
        await ctx.checkpoint(self.lines)
        return len(self.lines)


class Dated(Book):
    """The next version: each line has a date, and older ones get none."""

    async def on_upgrade(self, state: Any, version: str) -> Any:
        return [f"{line} ({version[:4]})" for line in state]

    @aip.capability
    async def read(self) -> list[str]:
        return self.lines


class Visitor(aip.Agent):
    @aip.capability
    async def visit(self, book: str, ctx: aip.Context) -> Any:
        return await ctx.call(book, "sign", {"line": "visited", "seconds": 0.0})


def test_new_version_migrates_the_old_state_and_the_old_address_is_forwarded() -> None:
    async def story() -> None:
        old, new = aip.testing.configured(Book, OLD), aip.testing.configured(Dated, NEW)
        async with aip.testing.platform(old, new, Visitor) as p:
            assert await p.call(f"{OLD}/lobby", "sign", line="first", seconds=0.0) == 1
            at_work = asyncio.ensure_future(p.call(f"{OLD}/lobby", "sign", line="second", seconds=0.3))
            await asyncio.sleep(0.05)
            record = p.checkpoints.table.upgrades.decide_succeed(NEW, [OLD])
            assert record is not None
            p.checkpoints.table.apply(record)
            reading = asyncio.ensure_future(p.call(f"{NEW}/lobby", "read"))
            assert await at_work == 2
            host = p.cells["cell-test-0"].host
            await host.stop(host.agents[f"{OLD}/lobby"])
            assert await reading == ["first (aaaa)", "second (aaaa)"]
            with pytest.raises(Upgraded) as told:
                await p.call(f"{OLD}/lobby", "sign", line="lost?", seconds=0.0)
            assert told.value.details["address"] == f"{NEW}/lobby"
            assert await p.call("visitor/ada", "visit", book=f"{OLD}/lobby") == 3
            await p.tell(f"{OLD}/lobby", "sign", line="told", seconds=0.0)
            await p.tell(f"{OLD}/lobby", "sign", line="and told", seconds=0.0)
            async with asyncio.timeout(60):
                while (await p.call(f"{NEW}/lobby", "read"))[3:] != ["told", "and told"]:
                    await asyncio.sleep(0.01)

    asyncio.run(story())
