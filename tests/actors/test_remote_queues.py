"""`RemotePlatform` on queues and topics, against the gateway's routes and a real broker."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx2
import pytest
from processes_kit import processes

from aip.actors.broker.process import Broker
from aip.actors.clients.broker import BrokerClient
from aip.client import Place, RemotePlatform


def use_a_queue(platform: RemotePlatform) -> None:
    assert platform.subscribe("topic/news", "queue/orders")["to"] == "queue/orders"
    assert [one["topic"] for one in platform.subscriptions("topic/news")] == ["topic/news"]
    platform.unsubscribe("topic/news", "queue/orders")
    assert platform.subscriptions() == []

    id = platform.send("queue/orders", "tea")
    (taken,) = platform.take_messages("queue/orders", count=2)
    assert (taken["message"], taken["content"]) == (id, "tea")
    assert platform.settle_message(id, taken["lease"])["state"] == "done"


async def test_a_remote_program_subscribes_takes_and_settles(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    async with processes(tmp_path, 1, monkeypatch) as made:
        broker = Broker(made.site, BrokerClient.process, 1)
        await broker.open()
        async with made.gateway_app(monkeypatch) as (app, headers):

            async def answer(request: httpx2.Request) -> httpx2.Response:
                found = await httpx2.ASGITransport(app=app).handle_async_request(request)
                return httpx2.Response(found.status_code, headers=found.headers, content=await found.aread())

            transport = httpx2.MockTransport(
                lambda request: asyncio.run_coroutine_threadsafe(answer(request), loop).result()
            )
            place = Place("http://127.0.0.1", headers["Authorization"].removeprefix("Bearer "))
            with RemotePlatform(place, transport) as platform:
                await asyncio.to_thread(use_a_queue, platform)
        await broker.closing()
        for task in list(broker._tasks):
            task.cancel()
        await broker.endpoint.close()
