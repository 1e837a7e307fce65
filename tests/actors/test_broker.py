"""The broker with the platform's real processes: what it accepted is delivered, also by its successor."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from click.testing import CliRunner
from messages_kit import Sender, sending
from processes_kit import POOL, Waiter

from aip.actors.launch.ray_head import free_port
from aip.cli.framework import platforms
from aip.cli.main import aip as command
from aip.client.deployment.project_use import stored_by
from aip.client.interface import Place
from aip.errors import NotFound, UnknownCapability, UsageError
from aip.orchestration.stored_runs import stored_run

ECHO, WAITER = f"echo@{POOL}/live.1", f"waiter@{POOL}/live.1"


@pytest.fixture
async def sender(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Sender]:
    async with sending(tmp_path, monkeypatch) as one:
        yield one


async def test_a_message_is_delivered_once_for_each_key_and_its_answer_is_kept(sender: Sender) -> None:
    id = await sender.send(ECHO, {"n": 3}, key="k")
    assert await sender.send(ECHO, {"n": 3}, key="k") == id
    shown = await sender.until(id, "done")
    assert (shown["answer"], shown["arguments"], shown["sender"]) == (3, {"n": 3}, "client/user:ada")
    assert [one["message"] for one in await sender.ask("messages", tenant="")] == [id]
    assert await sender.ask("messages", tenant="acme") == []
    with pytest.raises(NotFound):
        await sender.ask("message", id=id, tenant="acme")
    assert stored_by(sender.made.site.home, "") > 0


async def test_a_message_to_an_unknown_agent_or_capability_is_refused_at_once(sender: Sender) -> None:
    with pytest.raises(NotFound):
        await sender.send(f"nobody@{POOL}/1", {})
    with pytest.raises(UnknownCapability, match="ask"):
        await sender.send(WAITER, {})
    assert await sender.ask("messages") == []


async def test_accepted_messages_survive_a_broker_restart_and_can_be_cancelled(sender: Sender) -> None:
    waiting = await sender.send(WAITER, "killed", "wait")
    behind = await sender.send(WAITER, {"to": 2}, "count")
    async with asyncio.timeout(60):
        while "killed" not in Waiter.begun:
            await asyncio.sleep(0.01)
    await sender.kill()
    await sender.start()
    async with asyncio.timeout(60):
        while Waiter.begun.count("killed") < 2:
            await asyncio.sleep(0.01)
    assert (await sender.ask("cancel", id=waiting))["state"] == "cancelled"
    assert (await sender.until(behind, "done"))["answer"] == 2


def posting(to: str, letters: str, until: str = "") -> str:
    """A run with a budget, whose agent sends messages to a waiter."""
    arguments = f"{{to: {WAITER}-{to}, letters: {letters}, until: '{until}'}}"
    return f"  post: {{agent: asker, capability: post, with: {arguments}}}\nlimits: {{budget: {{tokens: 100}}}}\n"


async def test_the_run_whose_agent_sends_a_message_pays_for_the_work(sender: Sender) -> None:
    """Q6."""
    run = await sender.made.run(posting("paid", "[[pay, {tokens: 60}], [pay, {tokens: 1}]]", "paid 1"))
    assert stored_run(sender.made.site.home, run)["spend"]["spent"]["tokens"] >= 60


async def test_the_run_pays_for_messages_of_tasks_that_have_ended(sender: Sender) -> None:
    post = posting("later", "[[pay, {tokens: 30}], [pay, {tokens: 31}], [pay, {tokens: 2}]]").replace(
        "limits",
        f"""  then:
    agent: asker
    capability: post
    with: {{to: "{WAITER}-later", letters: [], until: paid 2}}
    needs: [post]
limits""",
    )
    run = await sender.made.run(post)
    assert stored_run(sender.made.site.home, run)["spend"]["spent"]["tokens"] >= 61


async def test_a_message_fails_where_the_run_that_pays_for_it_has_ended(sender: Sender) -> None:
    """Q6."""
    await sender.made.run(posting("poor", "[[wait, late], [pay, {tokens: 1}]]", "late"))
    late, waiting = await sender.ask("messages")
    with contextlib.suppress(UsageError):  # If its delivery began after the run's end, it was refused, too.
        await sender.ask("cancel", id=waiting["message"])
    shown = await sender.until(late["message"], "refused")
    assert "has ended" in shown["error"]["message"]
    again = await sender.ask("retry", id=late["message"])
    await sender.until(again["message"], "done")


async def test_aip_messages_works_through_a_gateway(
    sender: Sender, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_port()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    async def typed(*words: str, code: int = 0) -> Any:
        arguments = ["--context", "there", "messages", *words, "-o", "json"]
        done = await asyncio.to_thread(CliRunner().invoke, command, arguments)
        assert done.exit_code == code, done.output
        return json.loads(done.stdout or "null")

    async with sender.made.gateway_app(monkeypatch, port) as (_, headers):
        place = Place(f"http://127.0.0.1:{port}", headers["Authorization"].removeprefix("Bearer "))
        platforms.save(platforms.Contexts(places={"there": place}))
        asked = (await typed("send", f"{WAITER}-menu", "Which dish?", "--capability", "order"))["message"]
        await sender.until(asked, "asking")
        assert (await typed("answer", asked, "soup"))["state"] in ("accepted", "working", "done")
        await sender.until(asked, "done")
        assert (await typed("show", asked))["answer"] == "soup"
        waiting = (await typed("send", f"{WAITER}-menu", "here", "--capability", "wait"))["message"]
        assert (await typed("cancel", waiting))["state"] == "cancelled"
        again = (await typed("retry", waiting))["message"]
        assert [one["message"] for one in await typed("list")] == [again, waiting, asked]
        assert [one["message"] for one in await typed("list", "--state", "done")] == [asked]
        await typed("subscribe", "topic/news", "queue/orders")
        await typed("subscribe", "topic/news", WAITER, "--capability", "count")
        assert [one["to"] for one in await typed("subscriptions")] == ["queue/orders", WAITER]
        await typed("unsubscribe", "topic/news", WAITER)
        await typed("send", "topic/news", "Tea")
        while not (taken := await typed("take", "queue/orders", "--lease", "5m")):
            await asyncio.sleep(0.01)
        ((id, lease),) = [(one["message"], one["lease"]) for one in taken if one["content"] == "Tea"]
        assert (await typed("settle", id, lease))["state"] == "done"
        await typed("settle", id, lease, code=4)
        await typed("retry", asked, code=2)
        await typed("show", "m-0", code=2)
        await typed("cancel", again)


async def test_the_gateway_takes_messages_and_says_when_a_full_queue_has_room(
    sender: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.WAITING_MAX", 1)
    async with sender.made.gateway_app(monkeypatch) as (app, headers):
        transport = httpx2.ASGITransport(app=app)
        async with httpx2.AsyncClient(transport=transport, base_url="http://aip", headers=headers) as http:
            body = {"target": WAITER, "message": "over HTTP", "capability": "wait"}
            first = await http.post("/v1/messages", json=body, headers={"Idempotency-Key": "k"})
            again = await http.post("/v1/messages", json=body, headers={"Idempotency-Key": "k"})
            full = await http.post("/v1/messages", json=body)
    assert (first.status_code, first.json()) == (202, again.json())
    assert (full.status_code, full.json()["code"]) == (429, "refused.queue_full")
    assert int(full.headers["Retry-After"]) > 0
    assert (await sender.ask("cancel", id=first.json()["message"], tenant=""))["state"] == "cancelled"
