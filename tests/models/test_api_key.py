"""A model's key changes while the model runs."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from model_kit import KEY, model
from scripted_server import Say, Status, scripted

from aip.models import Rejected, Unreachable
from aip.models.api_key import AHEAD_S, EXPIRED_S, PAUSE_S, ApiKey, Token
from aip.testing import platform

HELLO = [{"role": "user", "content": "hello"}]
BUDGET = {"tokens": 10**6, "usd_micro": 10**6}
WAIT_S = 60.0


class Source:
    """Keys that last an hour, on a clock that the test moves."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.readings = 0
        self.is_down = False
        self.may_answer = threading.Event()
        self.may_answer.set()
        self.key = ApiKey(self.read, pause_s=PAUSE_S, clock=lambda: self.now_s)

    def read(self) -> Token:
        self.readings += 1
        self.may_answer.wait(WAIT_S)
        if self.is_down:
            raise Unreachable("down")
        return Token(f"key-{self.readings}", self.now_s + 3_600)


async def test_concurrent_calls_share_one_key_fetch() -> None:
    source = Source()
    assert set(await asyncio.gather(*(source.key.current(WAIT_S) for _ in range(50)))) == {"key-1"}
    assert all(await asyncio.gather(*(source.key.renewed("key-1", WAIT_S) for _ in range(50))))
    assert await source.key.renewed("key-1", WAIT_S)  # A refusal that comes late.
    source.now_s = 3_600 - EXPIRED_S
    assert set(await asyncio.gather(*(source.key.current(WAIT_S) for _ in range(50)))) == {"key-3"}
    assert source.key.hide("key-1 key-2 key-3") == "[secret] [secret] [secret]"


async def test_a_key_is_renewed_ahead_and_serves_until_its_end_if_that_fails() -> None:
    source = Source()
    await source.key.current(WAIT_S)
    source.now_s, source.is_down = 3_600 - AHEAD_S, True
    assert await source.key.current(WAIT_S) == "key-1"
    with pytest.raises(Unreachable):
        await source.key.renewed("key-1", WAIT_S)  # Joins the reading that has begun.
    assert await source.key.current(WAIT_S) == "key-1"
    source.now_s, source.is_down = source.now_s + PAUSE_S, False
    assert await source.key.current(WAIT_S) == "key-1"
    assert await source.key.renewed("key-1", WAIT_S)
    assert (await source.key.current(WAIT_S), source.readings) == ("key-3", 3)


async def test_an_endpoint_that_refuses_every_key_does_not_flood_the_login_service() -> None:
    source = Source()
    renewed = [await source.key.renewed(await source.key.current(WAIT_S), WAIT_S) for _ in range(20)]
    assert (sum(renewed), source.readings) == (1, 2)


async def test_key_fetch_outlives_cancelled_callers() -> None:
    source = Source()
    source.may_answer.clear()
    cancelled = asyncio.create_task(source.key.current(WAIT_S))
    with pytest.raises(Unreachable, match="could not be fetched within"):
        await source.key.current(0.01)
    cancelled.cancel()
    source.may_answer.set()
    assert (await source.key.current(WAIT_S), source.readings) == ("key-1", 1)


@pytest.mark.parametrize("capability", ["chat", "chat_stream"])
async def test_a_secret_that_has_changed_is_sent_after_a_401_and_only_the_answer_is_paid(
    capability: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rotate(request: dict[str, Any]) -> Status:
        monkeypatch.setenv("WRITER_KEY", "sk-next")
        return Status(401)

    with scripted(rotate, Say("hi")) as server:
        async with platform(model(server, retries=0), budget=BUDGET) as p:
            if capability == "chat":
                answer = await p.call("models.writer/any", capability, messages=HELLO)
            else:
                answer = [one async for one in p.stream("models.writer/any", capability, messages=HELLO)][-1]
    assert [one["authorization"] for one in server.headers] == [f"Bearer {KEY}", "Bearer sk-next"]
    assert (answer["text"], answer["usage"]["requests"], p.spent["tokens"]) == ("hi", 1, 17)


async def test_unchanged_secret_is_not_retried_after_a_401() -> None:
    with scripted(Status(401)) as server:
        async with platform(model(server)) as p:
            with pytest.raises(Rejected, match="401"):
                await p.call("models.writer/any", "chat", messages=HELLO)
    assert len(server.requests) == 1


async def test_rotated_key_is_tried_once_and_the_error_hides_both_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def rotate(request: dict[str, Any]) -> Status:
        monkeypatch.setenv("WRITER_KEY", f"sk-next-{len(server.requests)}")
        return Status(401, message=f"neither {KEY} nor sk-next-1")

    with scripted(rotate) as server:
        async with platform(model(server), budget=BUDGET) as p:
            with pytest.raises(Rejected, match=r"neither \[secret\] nor \[secret\]"):
                await p.call("models.writer/any", "chat", messages=HELLO)
    assert (len(server.requests), p.spent.get("tokens", 0)) == (2, 0)


async def test_a_secret_in_a_header_is_read_again_too(monkeypatch: pytest.MonkeyPatch) -> None:
    def rotate(request: dict[str, Any]) -> Status:
        monkeypatch.setenv("WRITER_KEY", "sk-next")
        return Status(401)

    with scripted(rotate, Say("hi")) as server:
        async with platform(model(server, api_key="", headers={"X-Key": "secret:WRITER_KEY"})) as p:
            await p.call("models.writer/any", "chat", messages=HELLO)
    assert [one["x-key"] for one in server.headers] == [KEY, "sk-next"]
