"""The stream of an answer's parts, as Server-Sent Events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from aip.gateway import requests
from aip.gateway.requests import BEAT, END, PartStream


async def never() -> Any:
    await asyncio.Event().wait()


async def test_part_never_overtakes_the_heartbeat_that_starts_a_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent, beginning = list[Any](), asyncio.Event()

    async def parts() -> AsyncGenerator[int]:
        await beginning.wait()
        yield 1

    async def send(message: Any) -> None:
        if "status" in message:
            monkeypatch.undo()
            beginning.set()
            await asyncio.sleep(0.01)
        sent.append(message.get("status") or message["body"])

    monkeypatch.setattr(requests, "BEAT_S", 0.0)
    await PartStream(parts())({"type": "http", "headers": []}, never, send)
    assert sent == [200, BEAT, b"data: 1\n\n", END]


@pytest.mark.parametrize("count", [10, 100])
async def test_a_part_costs_no_task(count: int) -> None:
    tasks = set()

    async def parts() -> AsyncGenerator[int]:
        for number in range(count):
            tasks.add(asyncio.current_task())
            yield number

    await PartStream(parts())({"type": "http", "headers": []}, never, lambda _: asyncio.sleep(0))
    assert len(tasks) == 1
