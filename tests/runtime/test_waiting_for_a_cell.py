"""Messages whose receivers have no cell share one request for it, and are not retried meanwhile (O1, O3, D5)."""

from __future__ import annotations

import asyncio
import random
from unittest.mock import Mock

import pytest
from simulation.clock import VirtualLoop

from aip.errors import NotFound, PlatformUnavailable
from aip.runtime.delivery.placement import CellRecord, Membership, Placement
from aip.runtime.delivery.router import BACKOFF, Router
from aip.runtime.envelope import Ack, Envelope, Kind, decode_frame, encode
from aip.runtime.executor import Tasks
from aip.runtime.ports import NotSent
from aip.storage.settings import DEFAULT_LIMITS

CELL = "cell-pool-0"


class Sender:
    """A router whose only peer is `CELL`. It counts its requests for a cell and its retries."""

    def __init__(self, **pins):
        self.loop, self.pins = asyncio.get_running_loop(), pins
        self.placement = Placement(self.membership(1))
        self.woken, self.arrived, self.retries, self.sequence = [], [], 0, 0
        self.refusal, self.peer = None, "open"
        self.tasks = Tasks("client-a", Mock())
        self.router = Router(
            "client-a",
            1,
            locator=self.placement,
            transport=self,
            audit=Mock(),
            clock=self.loop.time,
            limits=DEFAULT_LIMITS,
            tasks=self.tasks,
            handle=lambda _, reply: self.router.calls.apply_reply(self.router.calls.get(reply.id), reply),
            wake=self.wake,
        )
        offer_again = self.router._offer_again

        def counted(recipient):
            self.retries += 1
            offer_again(recipient)

        self.router._offer_again = counted

    def membership(self, epoch, *cells):
        records = tuple(CellRecord(cell, "pool", "node-0", epoch) for cell in cells)
        return Membership(epoch, {"pool": records}, {"door": "pool", "bell": "pool"}, self.pins)

    def publish(self, *cells):
        gone = [record.cell_id for record in self.placement.membership.cells()]
        self.placement.offer(self.membership(self.placement.epoch + 1, *cells))
        for cell in gone:
            self.router.cell_ended(cell)
        self.router.moved()

    async def wake(self, address):
        self.woken.append(address)
        if self.refusal and address.startswith("door"):
            raise self.refusal

    async def transmit(self, cell, frame):
        items = decode_frame(frame).items
        if self.peer == "gone":
            await asyncio.sleep(0.01)
            raise NotSent(cell)
        if self.peer == "closing":
            return encode(Ack(full=list(range(len(items)))))
        self.arrived += [item.sequence for item in items]
        return encode(Ack())

    def call(self, recipient, timeout_s=600.0):
        self.sequence += 1
        envelope = Envelope(
            f"call-{self.sequence}",
            Kind.CALL,
            "client/a",
            recipient,
            "knock",
            b"",
            sequence=self.sequence,
            deadline=self.loop.time() + timeout_s,
            origin="client-a",
        )
        call = self.router.calls.open(envelope, self.loop.time())
        self.router.route(envelope)
        return call.future

    async def wait(self, seconds):
        """Let time pass, with the sweeps of a cell."""
        for _ in range(round(seconds * 10)):
            await asyncio.sleep(0.1)
            self.router.retry_overdue(self.loop.time())


def in_virtual_time(story):
    loop = VirtualLoop(random.Random(1))
    try:
        asyncio.set_event_loop(loop)
        return loop.run_until_complete(story())
    finally:
        asyncio.set_event_loop(None)
        loop.close()


def test_ten_times_the_receivers_cost_no_more_requests_retries_or_tasks_while_they_wait():
    async def costs(count):
        sender = Sender()
        for number in range(count):
            sender.call(f"door/{number}")
        await sender.wait(10.5)
        waiting = len(sender.woken), sender.retries, len(sender.tasks.running)
        sender.publish(CELL)
        await sender.wait(0.1)
        assert sorted(sender.arrived) == list(range(1, count + 1))
        assert (len(sender.tasks.running), sender.router.stalls.any) == (0, False)
        return waiting

    assert in_virtual_time(lambda: costs(300)) == in_virtual_time(lambda: costs(3_000)) == (11, 10, 1)


def test_each_type_and_each_pinned_agent_has_a_request_and_a_refusal_fails_only_its_own_calls():
    async def story():
        sender = Sender(**{"bell/own": "cell-pool-p1"})
        sender.refusal = NotFound("no such type")
        doors = [sender.call(f"door/{number}") for number in range(5)]
        bells = [sender.call(f"bell/{key}") for key in ("a", "b", "own")]
        await sender.wait(0.1)
        assert sorted(sender.woken) == ["bell/a", "bell/own", "door/0"]
        assert [type(door.exception()) for door in doors] == [NotFound] * 5
        assert not any(bell.done() for bell in bells)
        later = sender.call("door/0")
        await sender.wait(0.1)
        assert isinstance(later.exception(), NotFound)
        sender.router.give_up(PlatformUnavailable("the platform has ended"))
        assert [type(bell.exception()) for bell in bells] == [PlatformUnavailable] * 3
        await sender.wait(0.1)
        assert not sender.tasks.running

    in_virtual_time(story)


def test_the_requests_outlast_an_absent_orchestrator_and_end_with_the_last_deadline():
    async def story():
        sender = Sender()
        sender.refusal = PlatformUnavailable("the orchestrator did not answer")
        calls = [sender.call(f"door/{number}", timeout_s=4.5) for number in range(50)]
        await sender.wait(20)
        assert {call.exception().code for call in calls} == {"undelivered.deadline"}
        assert (len(sender.woken), sender.router.stalls.size, len(sender.tasks.running)) == (5, 0, 0)

    in_virtual_time(story)


def test_a_sweep_of_a_busy_loop_does_not_multiply_the_retries_of_a_full_mailbox():
    async def story():
        sender = Sender()
        sender.peer = "closing"
        sender.publish(CELL)
        sender.call("door/a")
        for _ in range(20):
            await asyncio.sleep(0.03)
            sender.router.retry_overdue(float("inf"))
        await asyncio.sleep(1)
        sender.retries = 0
        await asyncio.sleep(10 * BACKOFF.max_s)
        assert 9 <= sender.retries <= 11

    in_virtual_time(story)


@pytest.mark.parametrize("published_after_s", [step * 0.007 for step in range(12)])
def test_calls_that_meet_the_end_of_a_process_reach_the_next_one_once_and_in_order(published_after_s):
    async def story():
        sender = Sender()
        sender.peer = "closing"
        sender.publish(CELL)
        calls = [sender.call("door/a")]
        await sender.wait(0.2)
        sender.peer = "gone"
        await sender.wait(0.1)
        calls.append(sender.call("door/a"))
        await asyncio.sleep(published_after_s)
        sender.publish()
        calls.append(sender.call("door/a"))
        await sender.wait(0.5)
        sender.peer = "open"
        sender.publish(CELL)
        await sender.wait(0.5)
        assert sender.arrived == [1, 2, 3]
        assert not any(call.done() for call in calls)

    in_virtual_time(story)
