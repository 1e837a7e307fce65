"""A service's limits, the fairness among keys and the flow of a backlog, on a virtual clock."""

import asyncio
import itertools
import random
from collections import Counter

import pytest
from simulation.clock import VirtualLoop

from aip.errors import AgentFailed, PlatformUnavailable
from aip.messaging import Delivery, Message, Messages, views
from aip.messaging.admission import (
    ATTENDED_STARTING_MAX,
    REMOTE_CELLS_MAX,
    RUNNING_MAX,
    STARTING_MAX,
    STARTING_PER_CELL,
    WAY_S,
    Admission,
    key_of,
)
from aip.messaging.failures import STALLED_AFTER_S
from aip.messaging.priorities import PASSED_MAX
from aip.messaging.start_times import StartTimes, start_record
from aip.messaging.states import ENDED
from aip.runtime import codec
from aip.runtime.addresses import AddressBook, Service
from aip.runtime.delivery.placement import Membership
from aip.runtime.failure_selection import Selection
from aip.runtime.service_limits import BY_AGENT, BY_SENDER, Limit, MessageLimits

RUN, POOL, OWN = "r-" + "1" * 18, "5" * 12, "mailer@" + "a" * 12
BY_CUSTOMER = "arguments.customer"


class Shop:
    """A broker, and an agent that takes `wake_s` to start a message and `work_s` to handle it."""

    def __init__(self, limits=None, work_s=1.0, wake_s=0.0):
        self.loop, self.rng = asyncio.get_running_loop(), random.Random(1)
        self.work_s, self.wake_s = lambda: work_s, lambda: wake_s
        self.serve(limits)
        self.numbers, self.tasks, self.tasks_max = itertools.count(), set(), 0
        self.starts, self.running, self.most = [], Counter(), Counter()
        self.failure_chance, self.is_away = 0.0, False
        self.open(Messages())

    def serve(self, limits, is_paused=False):
        limits = {"mailer": limits} if limits else {}
        service = Service("shop", {"mailer": OWN}, RUN, POOL, is_paused=is_paused, limits=limits)
        self.book = AddressBook(Membership(0, services=(service,)))

    def open(self, messages):
        self.messages, shared = messages, {"clock": self.loop.time, "start_task": self.task}
        self.admission = Admission(messages, lambda *_: None, self.addresses, **shared)
        self.delivery = Delivery(
            messages, lambda *_: None, self.attempt, rng=self.rng, admission=self.admission, **shared
        )
        self.delivery.serve_all()

    async def crash(self):
        snapshot, messages = self.messages.snapshot(), Messages()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        messages.restore(snapshot)
        self.open(messages)

    def task(self, work):
        self.tasks.add(task := asyncio.ensure_future(work))
        task.add_done_callback(self.tasks.discard)
        self.tasks_max = max(self.tasks_max, len(self.tasks))

    async def addresses(self):
        if self.is_away:
            raise PlatformUnavailable("the orchestrator restarts")
        return self.book

    async def attempt(self, message, answers):
        customer = codec.decode(message.payload)["customer"]
        await asyncio.sleep(self.wake_s())
        self.starts.append((self.loop.time(), customer, message.id))
        self.admission.started(message.id)
        self.running.update((customer, "all"))
        self.most |= self.running
        try:
            await asyncio.sleep(self.work_s())
        finally:
            self.running.subtract((customer, "all"))
        if self.rng.random() < self.failure_chance:
            raise AgentFailed("by chance")
        return b"\xc0"

    def send(self, customer, count=1, to="shop.mailer@" + POOL + "/{}", priority="", by="client/a"):
        for number in itertools.islice(self.numbers, count):
            payload = codec.encode({"customer": customer})
            message = Message(
                f"m-{number}", by, to.format(number), "mail", payload, self.loop.time(), priority=priority
            )
            self.delivery.write(*self.messages.accept(message))
            self.delivery.serve(message.line)
        return message.id

    async def drained(self):
        while not self.delivery.is_idle:
            await asyncio.sleep(1)
        await asyncio.sleep(5)
        assert all(progress.state in ENDED for _, progress in self.messages.listed())
        assert (self.tasks, self.admission._lanes, self.admission._reserved) == (set(), {}, {})

    def most_starts(self, period_s, customer=None):
        times = [at for at, whose, _ in self.starts if customer in (None, whose)]
        return max(sum(at <= other < at + period_s - 1e-6 for other in times) for at in times)


def run(main):
    loop = VirtualLoop(random.Random(0))
    loop.run_until_complete(main)
    loop.close()


def virtual(test):
    return lambda: run(test())


@pytest.mark.parametrize("seed", range(20))
def test_no_limit_is_exceeded_and_each_message_ends(seed):
    """Q23."""

    async def main():
        rng = random.Random(seed)
        whole, each = Limit(rng.randint(2, 8), rng.randint(5, 20), 10.0), Limit(2, rng.randint(1, 6), 7.0)
        shop = Shop(MessageLimits(whole, each, BY_CUSTOMER))
        shop.failure_chance = 0.2
        shop.work_s, shop.wake_s = lambda: rng.choice((0, 0.1, 3)), lambda: rng.choice((0, 0, 0.5, 12))
        for _ in range(30):
            id = shop.send(rng.choice("abcde"), rng.choice((1, 1, 9)))
            if rng.random() < 0.2:
                shop.delivery.cancel(id)
            await asyncio.sleep(rng.choice((0, 0.3, 5)))
        await shop.drained()
        assert shop.most["all"] <= whole.concurrency
        assert shop.most_starts(10.0) <= whole.starts
        for customer in {customer for _, customer, _ in shop.starts}:
            assert shop.most[customer] <= 2
            assert shop.most_starts(7.0, customer) <= each.starts

    run(main())


@virtual
async def test_a_limit_is_used_in_full():
    shop = Shop(MessageLimits(Limit(starts=10, period_s=60.0)), work_s=500.0)
    shop.send("a", 35)
    await shop.drained()
    assert Counter(round(at - shop.starts[0][0]) for at, _, _ in shop.starts) == {
        0: 10,
        60: 10,
        120: 10,
        180: 5,
    }


@virtual
async def test_one_customers_burst_delays_another_by_one_turn():
    """Q24."""
    shop = Shop(MessageLimits(Limit(concurrency=1), key=BY_CUSTOMER))
    shop.send("big", 500)
    await asyncio.sleep(2.5)
    shop.send("small", 2)
    await shop.drained()
    assert [customer for _, customer, _ in shop.starts[3:8]] == ["big", "small", "big", "small", "big"]


@virtual
async def test_every_address_of_an_agent_counts_towards_its_limits():
    shop = Shop(MessageLimits(Limit(concurrency=1)))
    for address in ("shop.mailer@" + POOL + "/{}", OWN + "/" + RUN + ".mailer:{}", OWN + "/{}"):
        shop.send("a", 3, address)
    await shop.drained()
    assert (len(shop.starts), shop.most["all"]) == (9, 1)


@virtual
async def test_limits_hold_across_a_crash_and_interrupted_work_keeps_its_place():
    """Q23."""
    shop = Shop(MessageLimits(Limit(2, 5, 3_600.0), key=BY_CUSTOMER), work_s=10.0)
    for customer in "aabcdefg":
        shop.send(customer)
    await asyncio.sleep(15)
    interrupted = [id for _, _, id in shop.starts[2:]]
    await shop.crash()
    await asyncio.sleep(3_000)
    assert sorted(id for _, _, id in shop.starts[4:]) == sorted(interrupted)
    await shop.drained()
    assert shop.most["all"] == 2


@virtual
async def test_an_update_of_the_limits_applies_to_the_messages_that_wait():
    shop = Shop(MessageLimits(Limit(starts=1, period_s=86_400.0)))
    shop.send("a", 10)
    await asyncio.sleep(100)
    assert len(shop.starts) == 1
    shop.serve(MessageLimits(each=Limit(concurrency=3), key=BY_CUSTOMER))
    await asyncio.sleep(100)
    assert (len(shop.starts), shop.most["a"]) == (10, 3)


@virtual
async def test_nothing_starts_while_the_limits_are_unknown_or_the_service_is_paused():
    limits = MessageLimits(Limit(concurrency=2))
    shop = Shop(limits)
    shop.is_away = True
    shop.send("a", 5)
    await asyncio.sleep(100)
    shop.is_away = False
    shop.serve(limits, is_paused=True)
    await asyncio.sleep(100)
    assert not shop.starts
    shop.serve(limits)
    await shop.drained()
    assert len(shop.starts) == 5


@virtual
async def test_a_cancelled_message_frees_its_queue_for_another_key():
    shop = Shop(MessageLimits(each=Limit(starts=1, period_s=86_400.0), key=BY_CUSTOMER))
    _, blocked, _ = (shop.send(customer, to=f"shop.mailer@{POOL}/one") for customer in "aab")
    await asyncio.sleep(100)
    shop.delivery.cancel(blocked)
    await asyncio.sleep(1)
    assert [customer for _, customer, _ in shop.starts] == ["a", "b"]


@pytest.mark.parametrize("count", [500, 5_000])
def test_a_backlog_holds_no_task_for_a_message_that_waits(count):
    """Q25."""

    async def main():
        shop = Shop(work_s=0.0, wake_s=0.01)
        shop.send("a", count)
        await shop.drained()
        assert len(shop.starts) == count
        assert shop.tasks_max <= 2 * STARTING_MAX + 2

    run(main())


@virtual
async def test_long_work_without_limits_all_runs_at_once():
    shop = Shop(work_s=60.0, wake_s=0.01)
    shop.send("a", 2_000)
    await shop.drained()
    assert shop.most["all"] == 2_000 < RUNNING_MAX


@pytest.mark.parametrize(
    ("source", "key"),
    [
        ("agent", "ada"),
        ("sender", "client/bob"),
        ("arguments.order.customer", "7"),
        ("arguments.order.lines.1", "tea"),
        ("arguments.order.lines.2", ""),
        ("arguments.order.customer.name", ""),
        ("arguments.missing", ""),
    ],
)
def test_the_key_of_a_message(source, key):
    payload = codec.encode({"order": {"customer": 7.0, "lines": ["milk", "tea"]}})
    assert key_of(Message("m-1", "client/bob", "a/ada", "do", payload, 0.0), "a/ada", source) == key


@pytest.mark.parametrize("count", [300, 3_000])
def test_a_clock_that_moves_between_two_tickets_does_not_open_the_window(count):
    async def main():
        shop, reads = Shop(work_s=0.0, wake_s=0.1), itertools.count()
        shop.admission._clock = lambda: shop.loop.time() + next(reads) * 1e-9
        shop.send("a", count)
        await shop.drained()
        assert shop.tasks_max <= 2 * STARTING_MAX + 2

    run(main())


@pytest.mark.parametrize(
    ("cells", "is_attended", "window"),
    [
        (0, False, STARTING_MAX),
        (3, False, 3 * STARTING_PER_CELL),
        (100, False, REMOTE_CELLS_MAX * STARTING_PER_CELL),
        (8, True, ATTENDED_STARTING_MAX),
    ],
)
def test_each_cell_on_another_node_gets_a_window_of_attempts(cells, is_attended, window):
    async def main():
        shop = Shop(work_s=0.0, wake_s=0.5)
        shop.admission.remote_cells = lambda recipient: cells
        if is_attended:
            shop.admission.make_way()
        shop.send("a", 2_000)
        await asyncio.sleep(0.4)
        assert sum(progress.state == "working" for _, progress in shop.messages.listed()) == window
        await shop.drained()

    run(main())


@pytest.mark.parametrize(("count", "cells"), [(300, 0), (3_000, 8)])
def test_a_blocked_service_gets_one_window_of_attempts_however_long_it_waits(count, cells):
    async def main():
        shop = Shop(work_s=0.0)
        shop.admission.remote_cells = lambda recipient: cells
        until = shop.loop.time() + 600
        shop.wake_s = lambda: max(0.0, until - shop.loop.time())
        shop.admission.is_blocked = lambda service, kind: kind == "shop.mailer@" and shop.loop.time() < until
        shop.send("a", count)
        await asyncio.sleep(599)
        assert sum(progress.state == "working" for _, progress in shop.messages.listed()) == STARTING_MAX
        await shop.drained()
        assert len(shop.starts) == count

    run(main())


@pytest.mark.parametrize("count", [300, 3_000])
def test_messages_in_their_backoff_share_one_task(count):
    async def main():
        shop = Shop(work_s=0.0)
        shop.failure_chance = 1.0
        shop.send("a", count)
        while any(progress.failures < 3 for _, progress in shop.messages.listed()):
            await asyncio.sleep(1)
        assert (len(shop.starts), len(shop.tasks), shop.delivery.is_idle) == (3 * count, 1, False)
        shop.failure_chance = 0.0
        await shop.drained()
        assert len(shop.starts) == 4 * count

    run(main())


@virtual
async def test_a_backlog_makes_way_for_people_but_keeps_half_of_the_time():
    shop = Shop(work_s=0.0, wake_s=0.01)
    shop.admission.make_way()
    began = shop.loop.time()
    shop.send("a", 5_000)
    await asyncio.sleep(2 * WAY_S)
    assert min(at for at, *_ in shop.starts) >= began + WAY_S
    while shop.loop.time() < began + 8:
        shop.admission.make_way()
        await asyncio.sleep(WAY_S)
    assert shop.tasks_max <= 2 * ATTENDED_STARTING_MAX + 2
    assert len(shop.starts) > 2_000
    await shop.drained()


@pytest.mark.parametrize("expires", [False, True])
def test_a_longer_period_does_not_revive_earlier_starts(expires):
    starts = StartTimes()
    for at in range(10):
        starts.apply(start_record(b"all", 1.0, at / 10)[1])
    if expires:
        starts.expire(60.0)
    assert starts.next_start(b"all", Limit(0, 2, 3_600.0), 0) < 60
    for at in 60.0, 61.5:
        starts.apply(start_record(b"all", 3_600.0, at)[1])
    assert [starts.next_start(b"all", Limit(0, most, 3_600.0), 0) for most in (2, 3)] == [3_660.0, 0.0]


@pytest.fixture
def small_cap(monkeypatch):
    monkeypatch.setattr("aip.messaging.admission.RUNNING_MAX", 100)
    monkeypatch.setattr("aip.messaging.admission.RUNNING_STEP", 10)


def test_messages_that_wait_for_each_other_may_outnumber_the_default_cap(small_cap):
    """Q25. Each of 250 messages sends another to its own agent type, and waits for the answer."""

    class Parents(Shop):
        async def attempt(self, message, answers):
            await super().attempt(message, answers)
            if codec.decode(message.payload)["customer"] == "parent":
                child = self.send("child")
                async with asyncio.timeout(3_600):
                    while self.messages.get(child)[1].state not in ENDED:
                        await asyncio.sleep(1)
            return b"\xc0"

    async def main():
        shop = Parents()
        shop.send("parent", 250)
        await shop.drained()
        assert Counter((progress.state, progress.failures) for _, progress in shop.messages.listed()) == {
            ("done", 0): 500
        }

    run(main())


@pytest.mark.parametrize(("limits", "most"), [(None, 100), (MessageLimits(Limit(concurrency=120)), 120)])
def test_the_default_cap_holds_while_attempts_end_and_a_written_one_always(small_cap, limits, most):
    """Q23, Q25."""

    async def main():
        shop = Shop(limits)
        shop.work_s = lambda: 600.0 if limits else shop.rng.uniform(0, 60)
        shop.send("a", 2_000)
        await shop.drained()
        assert shop.most["all"] == most

    run(main())


def test_the_default_cap_returns_after_it_has_given_way(small_cap):
    async def main():
        shop = Shop(work_s=100.0)
        shop.send("a", 150)
        shop.send("a", 2, to=f"shop.mailer@{POOL}/0")  # These keep the lane in use.
        await asyncio.sleep(200)
        assert shop.most["all"] == 150
        shop.most.clear()
        shop.work_s = lambda: 5.0
        shop.send("a", 500)
        await shop.drained()
        assert shop.most["all"] == 100

    run(main())


@pytest.mark.parametrize(("limits", "count"), [(MessageLimits(Limit(concurrency=1)), 5), (None, 500)])
def test_messages_that_wait_out_a_pause_without_attempts_are_listed_as_stalled(limits, count):
    """Q17."""

    async def main():
        def listed():
            rows = views.failures(shop.messages, Selection(), shop.loop.time())
            return [(row["kind"], row["cause"], row["agent"], row["count"]) for row in rows]

        shop = Shop(work_s=100.0)
        shop.serve(limits, is_paused=True)
        last = shop.send("a", count)
        await asyncio.sleep(STALLED_AFTER_S - 1)
        assert listed() == []
        await asyncio.sleep(2)
        shop.delivery.cancel(last)
        assert (listed(), shop.starts) == ([("stalled", "pause", "shop.mailer", count - 1)], [])
        await shop.crash()
        await asyncio.sleep(1)
        assert listed() == [("stalled", "pause", "shop.mailer", count - 1)]
        shop.serve(limits)
        await asyncio.sleep(5)
        assert listed() == []
        await shop.drained()

    run(main())


KEYS = pytest.mark.parametrize("key", [BY_AGENT, BY_SENDER, BY_CUSTOMER])
ONE_AGENT = f"shop.mailer@{POOL}/one"


def order_of(shop):
    return [id for _, _, id in shop.starts]


@KEYS
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("backlog", "urgent"), [("", "high"), ("low", "high"), ("low", "")])
def test_an_urgent_message_passes_a_backlog(key, restarts, backlog, urgent):
    """Q29."""

    async def main():
        shop = Shop(MessageLimits(Limit(concurrency=1), key=key))
        shop.send("a", 50, priority=backlog)
        await asyncio.sleep(2.5)
        ids = [shop.send("a", priority=urgent) for _ in range(3)]
        if restarts:
            await shop.crash()
        await shop.drained()
        assert order_of(shop)[3 + restarts :][:3] == ids

    run(main())


@KEYS
@pytest.mark.parametrize("each", [Limit(), Limit(concurrency=1)])
def test_no_priority_starves(key, each):
    """Q29."""

    async def main():
        shop, priorities = Shop(MessageLimits(Limit(concurrency=1), each, key)), {}
        for priority in ("low", "", "high") * 100:
            priorities[shop.send("a", priority=priority)] = priority
        await shop.drained()
        begun = [priorities[id] for id in order_of(shop)[:100]]
        assert begun.count("high") >= 80
        for at in range(len(begun) - PASSED_MAX - 2):
            assert set(begun[at : at + PASSED_MAX + 2]) == {"low", "", "high"}

    run(main())


@pytest.mark.parametrize(
    ("key", "senders"), [(BY_AGENT, "aaa"), (BY_AGENT, "abc"), (BY_SENDER, "aaa"), (BY_CUSTOMER, "aaa")]
)
def test_an_urgent_message_pulls_the_earlier_ones_of_its_agent_along(key, senders):
    """Q29."""

    async def main():
        shop, ids = Shop(MessageLimits(Limit(concurrency=1), key=key)), []
        shop.send("a", 50)
        for sender, priority in zip(senders, ("low", "", "high"), strict=True):
            await asyncio.sleep(0.1)
            ids.append(shop.send("a", to=ONE_AGENT, priority=priority, by=f"client/{sender}"))
        await shop.drained()
        assert [id for id in order_of(shop)[:7] if id in ids] == ids

    run(main())


@pytest.mark.parametrize("seed", range(20))
def test_whatever_their_priorities_the_messages_of_an_agent_start_once_and_in_order(seed):
    """Q29."""

    async def main():
        rng, sent = random.Random(seed), {}
        key = rng.choice((BY_AGENT, BY_SENDER, BY_CUSTOMER))
        shop = Shop(MessageLimits(Limit(rng.randint(1, 4)), Limit(1, rng.choice((0, 3)), 5.0), key))
        shop.work_s = lambda: rng.choice((0, 0.1, 3))
        for _ in range(120):
            to, priority = f"shop.mailer@{POOL}/{rng.randrange(12)}", rng.choice(("low", "", "high"))
            sent.setdefault(to, []).append(shop.send(rng.choice("abc"), to=to, priority=priority))
            await asyncio.sleep(rng.choice((0, 0, 0.3)))
        await shop.drained()
        for ids in sent.values():
            assert [id for id in order_of(shop) if id in ids] == ids
        assert not any(shop.messages.priorities._counts.values())

    run(main())
