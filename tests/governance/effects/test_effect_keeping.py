"""Effects that are kept: each arrives once and in order, whichever process ends between two steps (semantics E9)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec
import pytest
from effects_kit import PLATFORM_KEY, Bell, Ring, Wish, World
from simulation.clock import NoThreads, VirtualLoop
from simulation.disk import SimulatedDisk

from aip.actors.broker.kept_effects import KeptEffects
from aip.actors.clients.broker import Offer
from aip.errors import (
    AIPError,
    Denied,
    ErrorRecord,
    InvalidPayload,
    Killed,
    PlatformUnavailable,
    from_record,
    to_record,
)
from aip.governance.effects.connector import ConnectorConfig, ConnectorLimits, EffectFailed
from aip.governance.effects.gateway import Gateway, Ruling
from aip.governance.effects.request_auth import Stamp, StampVerifier, cell_key, signed
from aip.governance.effects.store_and_forward import KEEP_S_MAX, KEPT, KeptEffect
from aip.messaging import Delivery, Message, Messages, QueueFull
from aip.messaging.message_limits import KEPT_S
from aip.runtime.journal.log import DiskFull
from aip.runtime.journal.state_journal import StateJournal

KEEP_S = 86_400.0
encode = msgspec.msgpack.encode


class ShopConfig(ConnectorConfig):
    @property
    def keep_s(self) -> float:
        return KEEP_S


class Shop(Bell):
    """A connector to a receiver that recognises repeats. Its line may be down."""

    def __init__(self, outside: Outside, alive: Callable[[], Awaitable[None]]) -> None:
        super().__init__(ShopConfig(rate_per_s=1e5, burst=10**5), lambda step: None)
        self.outside = outside
        self.alive = alive

    def keeps(self, wish: Wish) -> bool:
        return True

    def takes(self, result: Any) -> bool:
        return bool(result["status"] == 200)

    async def prepare(self, wish: Wish, key: str, now: float) -> Ring:
        await self.alive()
        if self.outside.away:
            raise EffectFailed("no line")
        return Sale(self, wish, key)


class Sale(Ring):
    def commit(self) -> None:
        self.status = 503 if self._bell.outside.busy else 200  # type: ignore[attr-defined]
        if self.status == 200:
            self._bell.outside.take(self._key, self._wish.say)  # type: ignore[attr-defined]

    async def result(self) -> Any:
        await self._bell.alive()  # type: ignore[attr-defined]
        if self._bell.outside.loses():  # type: ignore[attr-defined]
            raise ConnectionResetError("the answer is lost")
        return {"status": self.status}


class Outside:
    def __init__(self, rng: random.Random) -> None:
        self.away = self.busy = False
        self.loss = 0.0  # The share of answers that are lost.
        self.rng = rng
        self.taken: dict[str, str] = {}  # By key: the first time counts.

    def take(self, key: str, say: str) -> None:
        self.taken.setdefault(key, say)

    def loses(self) -> bool:
        return self.rng.random() < self.loss


class Process:
    """A process that ends as by kill -9: what it has begun never goes on."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.ended = asyncio.Event()

    async def alive(self) -> None:
        await asyncio.sleep(self._rng.random() * 0.01)
        if self.ended.is_set():
            await asyncio.Event().wait()

    async def answer(self, work: Awaitable[Any]) -> Any:
        """The answer to a request that another process has sent, which notices the end. Errors travel as records."""
        task, end = asyncio.ensure_future(work), asyncio.ensure_future(self.ended.wait())
        await asyncio.wait({task, end}, return_when=asyncio.FIRST_COMPLETED)
        if self.ended.is_set():
            raise PlatformUnavailable("the process has ended")
        end.cancel()
        try:
            return task.result()
        except AIPError as error:
            raise from_record(to_record(error)) from None


class Broker:
    """The part of the broker that keeps effects, over its real journal."""

    def __init__(self, site: Site) -> None:
        self.process = Process(site.rng)
        self.site = site
        self.messages = Messages()
        self.journal = StateJournal(
            site.disk, self.messages, executor=NoThreads(), start_task=self.task, snapshot_records=50
        )
        self.delivery = Delivery(
            self.messages,
            self.journal.append,
            self.deliver,
            clock=site.loop.clock,
            rng=site.rng,
            start_task=self.task,
        )
        self.projects = {"default": self}
        self.clock, self.rng, self.kill_check, self.peers = site.loop.clock, site.rng, site, self
        self.kept = KeptEffects(self, self)  # type: ignore[arg-type]
        self.delivery.serve(*self.messages.lines())

    def task(self, work: Any) -> None:
        self.site.tasks.append(asyncio.ensure_future(work))

    def project(self, tenant: str) -> Any:
        return self

    async def keep(self, messages: Sequence[Message]) -> list[str | AIPError]:
        """As the broker does it."""
        answers: list[str | AIPError] = []
        for one in messages:
            try:
                self.delivery.write(*self.messages.accept(one))
                answers.append(one.id)
            except AIPError as error:
                answers.append(error)
        await self.journal.durable()
        self.delivery.serve(*(one.line for one in messages))
        return answers

    async def deliver(self, message: Message, answers: bytes) -> bytes:
        await self.process.alive()
        await self.kept.send(message)
        await self.process.alive()
        return b""

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        await self.process.alive()
        if method == "want_effects":
            return b""
        effect, credential = msgspec.msgpack.decode(payload, type=tuple[KeptEffect, str])
        gateway = self.site.gateway
        await gateway.process.answer(gateway.send_kept(effect, credential))
        await self.process.alive()
        return b""


class SiteGateway(Gateway):
    process: Process


class Site(World):
    """A shop's effect gateway and broker, which end and come back."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        self.loop, self.rng = loop, random.Random(seed)
        self.tasks: list[asyncio.Future[Any]] = []
        self.disk = SimulatedDisk(self.rng)
        self.outside = Outside(self.rng)
        self.held = False
        super().__init__()
        self.broker = Broker(self)

    def restarted(self) -> SiteGateway:
        process = Process(self.rng)
        shop = Shop(self.outside, process.alive)
        ports = Ports(self, process)
        made = SiteGateway(
            {"bell": shop},
            stamps=StampVerifier(PLATFORM_KEY, lambda: self.fence.word),
            grants=self,
            policy=self,
            fence=self.fence,
            ledger=ports,
            audit=self,
            vault=self.vault,
            clock=self.loop.clock,
            keeper=ports,
        )
        made.process, self.gateway = process, made
        return made

    def waits(self, envelope: Any, now: float) -> bool:
        return self.held

    def crash(self) -> None:
        """End one of the two, or both by a power cut."""
        which = self.rng.choice(("gateway", "broker", "power"))
        if which != "broker":
            self.gateway.process.ended.set()  # type: ignore[attr-defined]
            self.restarted()
        if which != "gateway":
            self.broker.process.ended.set()
            self.disk = self.disk.kill() if which == "broker" else self.disk.power_cut()
            self.broker = Broker(self)

    async def sell(self, till: int, number: int) -> Any:
        """One sale, tried again under its key as a run does it."""
        agent, data = f"till@0123456789ab/{till}", encode({"say": f"{till}/{number}"})
        while True:
            self.counter += 1
            now = self.loop.clock()
            stamp = Stamp(
                "cell-1",
                1,
                agent,
                1,
                "m-1",
                self.fence.word,
                now,
                str(self.counter),
                "bell",
                str(number),
                now + 30,
            )
            made = signed(stamp, cell_key(PLATFORM_KEY, "cell-1", 1), data)
            gateway = self.gateway
            try:
                return await gateway.process.answer(gateway.perform(made, data))  # type: ignore[attr-defined]
            except PlatformUnavailable:
                await asyncio.sleep(self.rng.random())


class Ports:
    """Ledger and keeper of one gateway's process."""

    def __init__(self, site: Site, process: Process) -> None:
        self._site, self._process = site, process

    async def begin_effect(self, *arguments: Any) -> Any:
        return await self._call(self._site.begin_effect, *arguments)

    async def end_effect(self, *arguments: Any) -> Any:
        return await self._call(self._site.end_effect, *arguments)

    async def keep_behind(self, effect: KeptEffect, credential: str) -> bool:
        return await self._offer(Offer(encode(effect), credential, may_leave=True))

    async def keep(self, effect: KeptEffect, credential: str, away: str) -> None:
        await self._offer(Offer(encode(effect), credential, away=away))

    async def _offer(self, offer: Offer) -> bool:
        (kept,) = await self._ask(lambda kept: kept._keep([offer]))
        if isinstance(kept, ErrorRecord):
            raise from_record(kept)
        return bool(kept)

    async def _call(self, method: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        await self._process.alive()
        answer = await method(*arguments)
        await self._process.alive()
        return answer

    async def _ask(self, method: Callable[[KeptEffects], Awaitable[Any]]) -> Any:
        """As `request_with_retry`: again, while the broker is being restarted."""
        while True:
            await self._process.alive()
            broker = self._site.broker
            try:
                answer = await broker.process.answer(method(broker.kept))
            except PlatformUnavailable:
                continue
            await self._process.alive()
            return answer


def simulated(story: Callable[[Site], Awaitable[None]], seed: int = 0) -> None:
    loop = VirtualLoop(random.Random(seed))

    async def told() -> None:
        site = Site(loop, seed)
        for till in range(3):
            await site.checkpoints.activate(f"till@0123456789ab/{till}", "cell-1", 0, False)
        try:
            await story(site)
        finally:
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in others:
                    task.cancel()
                await asyncio.gather(*others, return_exceptions=True)

    asyncio.set_event_loop(loop)
    try:
        loop.run_until_complete(told())
    finally:
        asyncio.set_event_loop(None)
        loop.close()


@pytest.mark.parametrize("seed", range(40))
def test_every_effect_arrives_once_and_in_order_despite_crashes(seed: int) -> None:
    async def story(site: Site) -> None:
        site.outside.loss = 0.1

        async def till(number: int) -> None:
            for sale in range(20):
                await site.sell(number, sale)
                await asyncio.sleep(site.rng.random() * 4)

        async def weather() -> None:
            while True:
                await asyncio.sleep(site.rng.random() * 20)
                site.outside.away, site.outside.busy = site.rng.random() < 0.5, site.rng.random() < 0.3
                if site.rng.random() < 0.6:
                    site.crash()

        troubled = asyncio.ensure_future(weather())
        await asyncio.gather(*map(till, range(3)))
        troubled.cancel()
        site.outside.away = site.outside.busy = False
        while site.broker.messages.waiting():
            await asyncio.sleep(1.0)
        for number in range(3):
            sold = [say for say in site.outside.taken.values() if say.startswith(f"{number}/")]
            assert sold == [f"{number}/{sale}" for sale in range(20)]

    simulated(story, seed)


def test_only_the_first_effect_probes_an_unreachable_destination() -> None:
    async def story(site: Site) -> None:
        site.outside.away = True
        assert await site.sell(0, 0) == KEPT
        assert site.kinds() == ["effect.begun", "effect.kept"]
        assert [await site.sell(till, 1) for till in range(3)] == [KEPT] * 3
        assert site.kinds()[2:] == ["effect.kept"] * 3
        assert await site.sell(0, 0) == KEPT, "its outcome is recorded"
        site.outside.away = False
        while site.broker.messages.waiting():
            await asyncio.sleep(1.0)
        assert await site.sell(0, 2) == {"status": 200}

    simulated(story)


def test_kill_orders_and_policy_are_rechecked_when_a_kept_effect_is_sent() -> None:
    async def story(site: Site) -> None:
        site.outside.away = site.held = True
        for till in range(3):
            await site.sell(till, 0)
        site.outside.away = False
        await asyncio.sleep(100)
        assert not site.outside.taken, "an order holds all of them back"
        site.fence.standing.append("till@0123456789ab/0")
        site.held = False
        site.ruling = Ruling(False, ("not any more",))
        await asyncio.sleep(100)
        states = {one.sender[-1]: progress for one, progress in site.broker.messages.listed()}
        assert {str(progress.state) for progress in states.values()} == {"refused"}
        assert [states[till].error.code for till in "01"] == [Killed.code, Denied.code]  # type: ignore[union-attr]
        assert not site.outside.taken

    simulated(story)


def test_undelivered_effects_expire_without_another_attempt() -> None:
    async def story(site: Site) -> None:
        site.outside.away = True
        for sale in range(3):
            await site.sell(0, sale)
        await asyncio.sleep(KEEP_S + 100)
        assert [str(progress.state) for _, progress in site.broker.messages.listed()] == ["expired"] * 3

    simulated(story)


@pytest.mark.parametrize("error", [QueueFull("full"), DiskFull("full")])
def test_without_room_new_effects_are_refused_and_kept_ones_stay(error: AIPError) -> None:
    async def story(site: Site) -> None:
        site.outside.away = True
        await site.sell(0, 0)
        accept = site.broker.messages.accept

        def full(message: Message) -> Any:
            raise error

        site.broker.messages.accept = full  # type: ignore[method-assign]
        with pytest.raises(type(error)):
            await site.sell(0, 1)
        assert site.kinds()[2:] == ["effect.refused" if isinstance(error, QueueFull) else "effect.failed"]
        site.broker.messages.accept = accept  # type: ignore[method-assign]
        site.outside.away = False
        while site.broker.messages.waiting():
            await asyncio.sleep(1.0)
        assert await site.sell(0, 1) == {"status": 200}
        assert list(site.outside.taken.values()) == ["0/0", "0/1"]

    simulated(story)


def test_beyond_the_rate_of_a_connector_effects_leave_later() -> None:
    async def story(site: Site) -> None:
        limits = site.gateway._limits["bell"] = ConnectorLimits("bell", 2, 5.0, 3, site.loop.clock())
        answers = [await site.sell(0, sale) for sale in range(10)]
        assert {"status": 200} in answers
        assert KEPT in answers
        while site.broker.messages.waiting():
            await asyncio.sleep(0.1)
        assert list(site.outside.taken.values()) == [f"0/{sale}" for sale in range(10)]
        assert limits is site.gateway._limits["bell"]

    simulated(story)


def test_a_key_belongs_to_one_request_also_when_it_is_kept() -> None:
    async def story(site: Site) -> None:
        site.outside.away = True
        await site.sell(0, 0)
        data = encode({"say": "another"})
        now = site.loop.clock()
        stamp = Stamp("cell-1", 1, "till@0123456789ab/0", 1, "m", 0, now, "other", "bell", "0", now + 30)
        with pytest.raises(InvalidPayload, match="another request"):
            await site.gateway.perform(signed(stamp, cell_key(PLATFORM_KEY, "cell-1", 1), data), data)

    simulated(story)


def test_no_effect_is_kept_for_longer_than_the_broker_keeps_messages() -> None:
    assert KEEP_S_MAX == KEPT_S


async def test_a_kept_effect_is_dated_when_it_was_asked_for() -> None:
    world, dates = World(), list[float]()

    def asked_at(at: float) -> Bell:
        dates.append(at)
        return world.bell

    world.bell.asked_at = asked_at  # type: ignore[attr-defined]
    request = encode({"say": "hello"})
    stamp = world.stamp(request)
    world.now += 3_600
    await world.gateway.send_kept(KeptEffect("rings", msgspec.Raw(request), "0" * 64, KEEP_S, (), stamp), "")
    assert (dates, len(world.bell.rung)) == ([stamp.at], 1)
