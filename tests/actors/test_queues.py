"""Queues and topics of the broker, among the platform's real processes."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from pathlib import Path

import pytest
from messages_kit import sending
from processes_kit import POOL
from test_webhooks import grant, receiver

from aip.errors import Denied, NotFound, UsageError
from aip.governance.kill import Level
from aip.governance.kill.operations import raise_order
from aip.messaging.queues import LeaseEnded
from aip.runtime.backoff import Backoff

ECHO = f"echo@{POOL}/live.1"


async def test_each_subscriber_of_a_topic_gets_a_message_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sending(tmp_path, monkeypatch) as sender, receiver(500) as (origin, heard):
        with pytest.raises(Denied):
            await sender.ask("subscribe", topic="topic/news", to=f"{origin}/hook")
        with pytest.raises(NotFound):
            await sender.ask("subscribe", topic="topic/news", to="nobody/1")
        with pytest.raises(UsageError):
            await sender.ask("subscribe", topic="news/all", to=ECHO)
        grant(sender.made.site.home, origin)
        for to in (ECHO, "queue/orders", f"{origin}/hook"):
            await sender.ask("subscribe", topic="topic/news", to=to)
        id = await sender.send("topic/news", {"n": 3}, key="k")
        assert await sender.send("topic/news", {"n": 3}, key="k") == id
        shown = await sender.until(id, "done")
        copies = {one["to"]: one["message"] for one in shown["answer"]}
        assert (await sender.until(copies[ECHO], "done"))["answer"] == 3
        await sender.until(copies[f"{origin}/hook"], "done")
        assert [body["data"]["content"] for _, body in heard] == [{"n": 3}] * 2, (
            "the first answer was an error"
        )
        (taken,) = await sender.ask("take", queue="queue/orders")
        assert (taken["message"], taken["content"], taken["sender"]) == (
            copies["queue/orders"],
            {"n": 3},
            "client/user:ada",
        )
        assert len(await sender.ask("messages")) == 4
        await sender.ask("unsubscribe", topic="topic/news", to=ECHO)
        assert len(await sender.ask("subscriptions", topic="topic/news")) == 2


async def test_copies_that_do_not_fit_into_the_project_together_are_each_made_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Q9. Later copies take the room of those that have ended, whose idempotency keys are then forgotten."""
    monkeypatch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 45_000)
    monkeypatch.setattr("aip.messaging.message_limits.RETRY_AFTER_S", 0.01)
    monkeypatch.setattr("aip.messaging.retries.BACKOFF", Backoff(initial_s=0.2, max_s=0.2))
    queues, got = [f"queue/{number}" for number in range(9)], Counter[str]()
    async with sending(tmp_path, monkeypatch) as sender:
        for queue in queues:
            await sender.ask("subscribe", topic="topic/news", to=queue)
        id = await sender.send("topic/news", "x" * 10_000)
        while len(got) < len(queues) and max(got.values(), default=1) == 1:
            for queue in queues:
                for taken in await sender.ask("take", queue=queue):
                    got[queue] += 1
                    await sender.ask("settle", id=taken["message"], lease=taken["lease"])
        assert got == Counter(queues)
        assert [copy["to"] for copy in (await sender.until(id, "done"))["answer"]] == queues


async def test_a_restart_stops_a_publication_whose_copies_are_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 45_000)
    monkeypatch.setattr("aip.messaging.message_limits.RETRY_AFTER_S", 0.01)
    monkeypatch.setattr("aip.messaging.retries.BACKOFF", Backoff(initial_s=0.2, max_s=0.2))
    queues, got = [f"queue/{number}" for number in range(20)], Counter[str]()
    async with sending(tmp_path, monkeypatch) as sender:
        for queue in queues:
            await sender.ask("subscribe", topic="topic/news", to=queue)
        id = await sender.send("topic/news", "x" * 10_000)
        while len(got) < 7:
            for queue in queues:
                for taken in await sender.ask("take", queue=queue):
                    got[queue] += 1
                    await sender.ask("settle", id=taken["message"], lease=taken["lease"])
        await sender.kill()
        await sender.start()
        assert "when the broker restarted" in (await sender.until(id, "failed"))["error"]["message"]
        assert [await sender.ask("take", queue=queue) for queue in got] == [[]] * len(got)


async def test_consumers_wait_for_messages_and_their_leases_outlive_the_broker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.messaging.retries.BACKOFF", Backoff(initial_s=600.0, max_s=600.0))
    async with sending(tmp_path, monkeypatch) as sender:
        waiting = asyncio.ensure_future(sender.ask("take", queue="queue/orders", wait_s=60.0))
        await asyncio.sleep(0)
        sent = [await sender.send("queue/orders", f"order {n}") for n in range(3)]
        ((first,), (second,)) = await waiting, await sender.ask("take", queue="queue/orders")
        assert [first["message"], second["message"]] == sent[:2]
        await sender.kill()
        await sender.start()
        assert (await sender.ask("settle", id=sent[0], lease=first["lease"]))["state"] == "done"
        back = await sender.ask("settle", id=sent[1], lease=second["lease"], error="no such order")
        assert (back["state"], back["error"]["message"]) == ("accepted", "no such order")
        with pytest.raises(LeaseEnded):
            await sender.ask("settle", id=sent[1], lease=second["lease"])
        taken = await sender.ask("take", queue="queue/orders", count=9)
        assert [one["message"] for one in taken] == sent[2:], "the other one is due after a pause"


async def test_a_kill_order_refuses_queued_messages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with sending(tmp_path, monkeypatch) as sender:
        home = sender.made.site.home
        with pytest.raises(UsageError):
            await sender.send("queue/", "tea")
        id = await sender.send("queue/orders", "tea")
        raise_order(home, "queue/orders", "", "user:ada", time.time(), Level.PAUSE)
        assert await sender.ask("take", queue="queue/orders") == []
        assert (await sender.ask("message", id=id))["state"] == "accepted"
        raise_order(home, "queue/orders", "", "user:ada", time.time())
        assert await sender.ask("take", queue="queue/orders") == []
        shown = await sender.ask("message", id=id)
        assert (shown["state"], shown["error"]["code"]) == ("refused", "refused.killed")


async def test_an_agent_sends_to_queues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with sending(tmp_path, monkeypatch) as sender:
        letters = "[['', {order: 1}], ['', {order: 2}]]"
        await sender.made.run(
            f"  post: {{agent: asker, capability: post, with: {{to: queue/orders, letters: {letters}}}}}"
        )
        taken = await sender.ask("take", queue="queue/orders", count=9)
        assert [one["content"] for one in taken] == [{"order": 1}, {"order": 2}]
