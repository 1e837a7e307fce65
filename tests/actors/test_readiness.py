"""F2, F5: new work begins only while it can be journaled and audited. The disk's verdict and the supervisor are the test's."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from messages_kit import Sender, sending
from processes_kit import POOL, Log, Root

from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.records import membership
from aip.actors.records.health import Pulse
from aip.actors.root.readiness import Readiness
from aip.actors.runs.full_disk import across_full_disk
from aip.actors.shard.process import CheckpointShard
from aip.base.system import birth_of
from aip.errors import Corrupt, DeadlineExceeded, PlatformUnavailable
from aip.runtime.journal.disk_space import Reserve
from aip.runtime.journal.log import DiskFull, JournalFailed

ECHO = f"echo@{POOL}/live.1"


class World:
    def __init__(self, sender: Sender, patch: pytest.MonkeyPatch) -> None:
        self.sender, self.has_room, self.requests = sender, True, 0
        self.root, log, self.shard = (
            next(one for one in sender.made._opened if isinstance(one, kind))
            for kind in (Root, Log, CheckpointShard)
        )
        patch.setattr(Reserve, "keep", lambda _: self.has_room)
        patch.setattr("aip.actors.clients.ready_gate.ASK_AGAIN_S", 0.01)
        patch.setattr("aip.actors.root.readiness.ANSWER_S", 60.0)
        self.control: Any = SimpleNamespace(living={"audit": None}, start_errors={}, names={"audit"})
        self.readiness = Readiness(self.root, self.control, lambda: None, self._publish)
        log.methods["writable"] = log.methods["ping"]
        self.root.methods |= OrchestratorClient.admit.by(self._admit)
        self.root.methods |= OrchestratorClient.ready.by(self.readiness.ready)

    async def _admit(self) -> None:
        self.requests += 1
        await self.readiness.admit()

    def _publish(self, is_closed: bool) -> None:
        old = self.root.membership
        self.root.membership = msgspec.structs.replace(old, epoch=old.epoch + 1, is_closed=is_closed)
        for cell in filter(None, (self.sender.cell, self.sender.brokers[-1].store.cell._cell)):
            membership.adopt(cell.placement, cell._cell, msgspec.msgpack.encode(self.root.membership))

    async def fill(self) -> None:
        self.has_room = False
        await self.readiness.look()

    def end_audit_log(self) -> None:
        del self.control.living["audit"]
        self.readiness.audit_log_changed()

    async def echo(self, n: int = 1, timeout_s: float = 60.0) -> Any:
        return await self.sender.cell.call(ECHO, "echo", {"n": n}, timeout_s)

    async def until_asked(self, times: int) -> None:
        async with asyncio.timeout(60):
            while self.requests < times:
                await asyncio.sleep(0.01)


@pytest.fixture
async def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    async with sending(tmp_path, monkeypatch) as sender:
        made = World(sender, monkeypatch)
        await made.readiness.ready()
        yield made


async def test_a_full_disk_refuses_calls_and_messages_until_the_first_one_after_it(world: World) -> None:
    assert (await world.echo(), world.requests) == (1, 0)
    await world.fill()
    for work in (world.echo, world.readiness.ready, lambda: world.sender.send(ECHO, {"n": 1}, "echo")):
        with pytest.raises(DiskFull):
            await work()
    with pytest.raises(DiskFull):
        await anext(world.sender.cell.stream(ECHO, "echo", {}, 60.0))
    world.has_room = True
    assert await world.echo() == 1
    await world.readiness.ready()


async def test_an_accepted_message_waits_for_disk_space_without_a_failed_attempt(world: World) -> None:
    await world.sender.until(await world.sender.send(ECHO, {"n": 1}, "echo"), "done")
    broker = world.sender.brokers[-1]
    checked = await broker.store.admitted([world.sender.cell.new_message(ECHO, {}, "echo", by="user:ada")])
    await world.fill()
    (id,) = await broker.store.keep(checked)
    await world.until_asked(3)
    assert (await world.sender.ask("message", id=id))["state"] == "accepted"
    world.has_room = True
    assert (await world.sender.until(str(id), "done"))["failures"] == 0


async def test_calls_wait_for_a_restarting_audit_log_until_their_deadline(world: World) -> None:
    world.end_audit_log()
    with pytest.raises(DeadlineExceeded):
        await world.echo(timeout_s=0.05)
    calls = asyncio.gather(*map(world.echo, range(20)))
    await world.until_asked(1)
    with pytest.raises(PlatformUnavailable, match="has not started"):
        await world.readiness.ready()
    assert not calls.done()
    world.control.living["audit"] = None
    world.readiness.audit_log_changed()
    assert (await calls, world.requests) == (list(range(20)), 1)


async def test_no_call_is_answered_while_the_audit_log_cannot_start(world: World) -> None:
    world.end_audit_log()
    failure: Any = RuntimeError("as Ray wraps it")
    failure.cause = Corrupt("the tail was cut", hint="move the folder away")
    world.control.start_errors["audit"] = failure
    for work in (world.echo, world.readiness.ready, world.readiness.audited):
        with pytest.raises(PlatformUnavailable, match=r"cannot start.*the tail was cut") as refused:
            await work()
        assert refused.value.hint == "move the folder away"


async def test_a_journal_whose_disk_has_failed_closes_the_platform(world: World) -> None:
    journal = world.shard._journal.journal
    with pytest.raises(JournalFailed):
        journal._fail(OSError("input/output error"))
    try:
        for work in (world.readiness.ready, world.echo):
            with pytest.raises(JournalFailed):
                await work()
    finally:
        journal._state = "open"


async def test_an_attempt_is_repeated_after_a_full_disk_but_not_for_a_write_that_is_too_large(
    world: World,
) -> None:
    gate, tries = world.sender.cell.gate, itertools.count(1)

    async def work() -> int:
        if (number := next(tries)) < 3:
            raise DiskFull("no room")
        return number

    with pytest.raises(DiskFull):
        await across_full_disk(gate, work)
    world.has_room = False
    attempt = asyncio.ensure_future(across_full_disk(gate, work))
    await world.until_asked(2)
    assert not attempt.done()
    world.has_room = True
    assert await attempt == 3


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"beat_ns": 1}, "broker has been silent for"),
        ({"birth": 0}, "broker is being restarted"),
        ({"thread": 0}, "broker is being restarted"),
        ({"thread": 0, "beat_ns": 0}, "broker is still starting"),
    ],
)
async def test_the_platform_is_not_ready_without_its_broker_but_refuses_no_call(
    world: World, change: dict[str, int], text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    beating = Pulse("broker", os.getpid(), birth_of(os.getpid()) or 0, thread=1, beat_ns=2**62)
    pulses = [replace(beating, **change)]
    monkeypatch.setattr("aip.actors.root.readiness.SILENT_S", 0.0)
    monkeypatch.setattr("aip.actors.root.readiness.read_pulses", lambda *_: pulses)
    with pytest.raises(PlatformUnavailable, match=text):
        await world.readiness.ready()
    assert await world.echo() == 1
    pulses[0] = beating
    await world.readiness.ready()
