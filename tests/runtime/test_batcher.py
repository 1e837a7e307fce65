"""Requests that share a message: in order, each with an answer of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from aip.errors import AIPError, Fenced, InvalidPayload, PlatformUnavailable
from aip.runtime import batcher
from aip.runtime.batcher import Batcher


class Other:
    """The other side: answers a request with itself in capitals when it is let."""

    def __init__(self) -> None:
        self.messages: list[list[bytes]] = []
        self.open = asyncio.Event()
        self.refuses: dict[bytes, AIPError] = {}
        self.fails: AIPError | None = None
        self.most = 1_000

    async def send(self, requests: list[bytes]) -> Sequence[bytes | AIPError]:
        self.messages.append(requests)
        await self.open.wait()
        if self.fails is not None:
            error, self.fails = self.fails, None
            raise error
        return [self.refuses.get(request, request.upper()) for request in requests[: self.most]]


async def test_requests_queued_during_a_send_share_the_next_batch() -> None:
    other = Other()
    gathered = Batcher(other.send)
    first = [gathered.submit(b"a"), gathered.submit(b"b")]
    await asyncio.sleep(0)
    later = [gathered.submit(letter.encode()) for letter in "cdefg"]
    await asyncio.sleep(0)
    assert other.messages == [[b"a", b"b"]]
    other.open.set()
    assert await asyncio.gather(*first, *later) == [letter.encode() for letter in "ABCDEFG"]
    assert other.messages == [[b"a", b"b"], [b"c", b"d", b"e", b"f", b"g"]]


async def test_refusal_fails_one_request_and_a_lost_batch_fails_only_its_requests() -> None:
    other = Other()
    other.open.set()
    other.refuses[b"b"] = Fenced("an older incarnation")
    gathered = Batcher(other.send)
    found = await asyncio.gather(*map(gathered.submit, (b"a", b"b", b"c")), return_exceptions=True)
    assert (found[0], type(found[1]), found[2]) == (b"A", Fenced, b"C")
    other.open.clear()
    other.fails = PlatformUnavailable("it ended")
    lost = [gathered.submit(b"d"), gathered.submit(b"e")]
    await asyncio.sleep(0)
    behind = gathered.submit(b"f")
    other.open.set()
    assert [type(error) for error in await asyncio.gather(*lost, return_exceptions=True)] == [
        PlatformUnavailable
    ] * 2
    assert await behind == b"F"


async def test_unanswered_requests_are_resent_before_later_ones() -> None:
    other = Other()
    other.most = 2
    gathered = Batcher(other.send)
    asked = [gathered.submit(letter.encode()) for letter in "abcde"]
    await asyncio.sleep(0)
    asked.append(gathered.submit(b"f"))
    other.open.set()
    assert await asyncio.gather(*asked) == [letter.encode() for letter in "ABCDEF"]
    assert other.messages == [[b"a", b"b", b"c", b"d", b"e"], [b"c", b"d", b"e", b"f"], [b"e", b"f"]]
    other.most = 0
    with pytest.raises(PlatformUnavailable):
        await gathered.submit(b"g")


async def test_cancelled_request_is_dropped_from_the_batch() -> None:
    other = Other()
    gathered = Batcher(other.send)
    first = gathered.submit(b"a")
    await asyncio.sleep(0)
    gone, stays = gathered.submit(b"b"), gathered.submit(b"c")
    gone.cancel()
    other.open.set()
    assert (await first, await stays) == (b"A", b"C")
    assert other.messages == [[b"a"], [b"c"]]


async def test_a_message_is_bounded_in_bytes_and_in_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "MESSAGE_BYTES_MAX", 10)
    monkeypatch.setattr(batcher, "REQUESTS_MAX", 3)
    other = Other()
    other.open.set()
    gathered = Batcher(other.send)
    with pytest.raises(InvalidPayload):
        await gathered.submit(b"x" * 11)
    await asyncio.gather(*map(gathered.submit, (b"x" * 6, b"y" * 6, b"a", b"b", b"c", b"d")))
    assert [len(message) for message in other.messages] == [1, 3, 2]


async def test_each_request_is_looked_at_once_however_many_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    class Counted(asyncio.Future):
        looks = 0

        def done(self) -> bool:
            Counted.looks += 1
            return super().done()

    other = Other()
    other.open.set()
    gathered = Batcher(other.send)
    monkeypatch.setattr(batcher, "REQUESTS_MAX", 10)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "create_future", Counted)
        answers = [gathered.submit(b"a") for _ in range(1_000)]
    await answers[-1]
    assert Counted.looks <= 3 * len(answers)


async def test_no_caller_waits_for_a_message_whose_sending_was_cancelled() -> None:
    async def cancelled(requests: list[bytes]) -> list[bytes]:
        raise asyncio.CancelledError

    answer = Batcher(cancelled).submit(b"a")
    await asyncio.wait([answer])
    assert answer.cancelled()
