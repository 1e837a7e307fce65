"""Concurrent requests to a process on another node share their Ray calls. A double stands in for Ray."""

from __future__ import annotations

import asyncio

import pytest

from aip.actors.ipc.shared_calls import SHARED_BYTES_MAX, SharedCalls, answer_all, outcome_of
from aip.errors import Denied, NotFound
from aip.runtime.ports import CellLost, NotSent


class Remote:
    """A process, and the sizes of the calls that have reached it. `failure` ends a batch after `groups` of answers."""

    def __init__(self) -> None:
        self.sizes: list[int] = []
        self.go, self.failure, self.groups = asyncio.Event(), None, 0
        self.handlers = {"echo": self.echo, "wait": self.wait, "deny": self.deny, "end": self.end}
        self.calls = SharedCalls("broker", self.send_one, self.send_many)

    async def echo(self, payload):
        await asyncio.sleep(0)
        return payload

    async def wait(self, payload):
        await self.go.wait()
        return payload

    async def deny(self, payload):
        raise Denied("no")

    async def end(self, payload):
        raise asyncio.CancelledError

    async def send_one(self, method, payload):
        self.sizes.append(1)
        return await self.handlers[method](payload)

    async def send_many(self, calls, on_answer):
        self.sizes.append(len(calls))
        groups = answer_all(self.handlers, calls)
        while not self.failure or self.groups:
            if (group := await anext(groups, None)) is None:
                return
            self.groups -= 1
            for answered in group:
                on_answer(answered.place, outcome_of(answered, "broker"))
        raise self.failure

    def ask(self, *methods, payload=b""):
        return [asyncio.ensure_future(self.calls.request(method, payload)) for method in methods]


async def outcomes(requests):
    ended = await asyncio.gather(*requests, return_exceptions=True)
    return [type(outcome) for outcome in ended]


async def test_ten_thousand_requests_take_a_few_calls_and_get_their_own_answers():
    remote, payloads = Remote(), [b"%d" % number for number in range(10_000)]
    assert await asyncio.gather(*(remote.calls.request("echo", one) for one in payloads)) == payloads
    assert len(remote.sizes) == 11


async def test_a_request_that_waits_holds_up_neither_its_batch_nor_the_next():
    remote = Remote()
    alone, waiting, quick = remote.ask("wait", "wait", "echo")
    await quick
    await asyncio.gather(*remote.ask("echo", "echo"))
    assert (remote.sizes, alone.done(), waiting.done()) == ([1, 2, 2], False, False)
    remote.go.set()
    await asyncio.gather(alone, waiting)


async def test_each_request_of_a_batch_has_its_own_error():
    requests = Remote().ask("echo", "deny", "nothing", "end", "echo")
    assert await outcomes(requests) == [bytes, Denied, NotFound, CellLost, bytes]


@pytest.mark.parametrize(
    ("failure", "groups", "expected"),
    [
        (NotSent, 0, [NotSent, NotSent]),
        (CellLost, 0, [CellLost, CellLost]),
        (CellLost, 1, [bytes, CellLost]),
        (NotSent, 1, [bytes, CellLost]),
    ],
)
async def test_a_request_counts_as_not_sent_only_if_its_batch_has_had_no_answer(failure, groups, expected):
    remote = Remote()
    remote.failure, remote.groups = failure("broker"), groups
    alone, *batch = remote.ask("wait", "echo", "wait")
    assert await outcomes(batch) == expected
    remote.go.set()
    await alone


async def test_a_cancelled_caller_leaves_the_others_their_answers():
    remote = Remote()
    alone, unsent, sent, waiting, quick = remote.ask("wait", "wait", "wait", "wait", "echo")
    await asyncio.sleep(0)
    unsent.cancel()
    await quick
    sent.cancel()
    remote.go.set()
    assert await outcomes([alone, waiting]) == [bytes, bytes]


async def test_a_large_request_has_a_call_of_its_own():
    remote = Remote()
    await asyncio.gather(*remote.ask("echo", "echo", "echo", payload=bytes(SHARED_BYTES_MAX + 1)))
    assert remote.sizes == [1, 1, 1]
