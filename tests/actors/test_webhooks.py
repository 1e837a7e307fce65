"""Webhooks of messages: which URLs are allowed, and what they are told."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from messages_kit import sending
from processes_kit import POOL

from aip.actors.broker.webhooks import WebhookSender
from aip.errors import Denied, UsageError
from aip.governance.effects.webhook import signatures
from aip.governance.projects import DEFAULT, ProjectStore
from aip.governance.projects.project import check_use
from aip.runtime.notifications import Delivery, NotDelivered, NotificationQueue, Record
from aip.storage.settings import Home

WAITER = f"waiter@{POOL}/live.1"


def grant(home: Home, url: str) -> None:
    with ProjectStore(home).changed(lambda changes: None) as page:
        project = page.project(DEFAULT)
        page.put(msgspec.structs.replace(project, uses=(*project.uses, check_use(f"origin:{url}"))))


@asynccontextmanager
async def receiver(*statuses: int) -> AsyncIterator[tuple[str, list[tuple[dict[str, str], Any]]]]:
    """A server on loopback that answers these statuses in turn, then 200: its origin, and what was posted to it."""
    heard: list[tuple[dict[str, str], Any]] = []
    left = list(statuses)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()[1:]
        headers = {
            name.lower(): value.strip() for name, _, value in (line.partition(":") for line in head if line)
        }
        body = await reader.readexactly(int(headers["content-length"]))
        heard.append((headers, json.loads(body)))
        status = left.pop(0) if left else 200
        pause = "Retry-After: 900\r\n" if status == 429 else ""
        writer.write(f"HTTP/1.1 {status} x\r\n{pause}content-length: 0\r\n\r\n".encode())
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", heard


async def test_a_webhook_goes_to_granted_origins_and_public_addresses_only(tmp_path: Path) -> None:
    home = Home(tmp_path)

    async def resolve(host: str, port: int) -> list[str]:
        return {"inside.example": ["10.0.0.7"], "hooks.example": ["93.184.215.14"]}[host]

    sender = WebhookSender(home, resolve)
    for url in ("http://10.0.0.7/hook", "https://inside.example/", "https://hooks.example/"):
        with pytest.raises(Denied, match="may not send webhooks"):
            await sender.check("", url)
        grant(home, url.removesuffix("/hook"))
    with pytest.raises(Denied, match="no public address"):
        await sender.check("", "https://inside.example/hook")
    await sender.check("", "https://hooks.example/hook?room=4")
    await sender.check("", "http://10.0.0.7/hook")  # The grant names the address.
    with pytest.raises(UsageError):
        await sender.check("", "file:///etc/passwd")


async def test_each_change_of_a_message_is_posted_in_order_also_by_the_next_broker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Q7."""
    async with sending(tmp_path, monkeypatch) as sender, receiver(200, 500) as (origin, heard):
        grant(sender.made.site.home, origin)
        id = await sender.send(WAITER, "Which dish?", "order")
        await sender.until(id, "asking")
        made = await sender.ask("add_webhook", id=id, url=f"{origin}/hook", config={"secret": "s" * 24})
        await until(lambda: heard)
        await sender.kill()
        await sender.start()
        await sender.ask("answer", id=id, answers={"q": "soup"})
        await sender.until(id, "asking")  # It was no answer to this question.
        await sender.ask("cancel", id=id)
        await until(lambda: heard[-1][1]["type"] == "message.cancelled")
        assert await sender.ask("remove_webhook", id=id, webhook=made["webhook"]) == made
        assert await sender.ask("webhooks", id=id) == []
    told = dict.fromkeys((headers["webhook-id"], body["type"]) for headers, body in heard)
    assert len(told) < len(heard), "the second was answered by an error, and sent again"
    assert [type for _, type in told] == [
        f"message.{state}" for state in ("asking", "accepted", "working", "asking", "cancelled")
    ]
    headers, body = heard[0]
    signed = signatures(
        "s" * 24,
        headers["webhook-id"],
        int(headers["webhook-timestamp"]),
        json.dumps(body, separators=(",", ":")).encode(),
    )
    assert headers["webhook-signature"] == signed
    assert body["data"]["message"] == id
    assert all(one["timestamp"] == int(one["data"]["changed_at"]) for _, one in heard)


async def until(condition: Callable[[], Any]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


async def test_retry_after_pauses_all_requests_to_that_webhook_url(
    tmp_path: Path,
) -> None:
    home, queue, records = Home(tmp_path), NotificationQueue(), list[Record]()
    sender = WebhookSender(home)
    async with receiver(429) as (origin, heard):
        grant(home, origin)
        delivery = Delivery(
            queue,
            {"hook": lambda one: sender.post("", f"{origin}/hook", {}, one.body)},
            keep=records.extend,
            note=lambda *_: None,
            clock=lambda: 0.0,
            rng=random.Random(1),
        )
        delivery.post("n-1", b"{}", ["hook"])
        running = asyncio.ensure_future(delivery.run())
        await until(lambda: len(records) == 2)
        running.cancel()
        assert 900 <= queue.notifications()[0].due_at <= 990
        with pytest.raises(NotDelivered, match="asked for a pause") as held:
            await sender.post("", f"{origin}/hook", {}, b"{}")
        assert 0 < held.value.details["retry_after_s"] <= 900
        assert len(heard) == 1
        await sender.post("", f"{origin}/other", {}, b"{}")
