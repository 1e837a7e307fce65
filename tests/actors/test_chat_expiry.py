"""Conversations expire with the states of their agents, unless they are in use."""

from __future__ import annotations

import time
from typing import Any

import pytest
from retention_kit import Aging
from test_chat import ADA, Model, Scene, scene  # noqa: F401

from aip.actors.broker.expiry import erase_ended_chats
from aip.messaging import Message, State
from aip.messaging.chats import Chat, given_turns
from aip.models.input.chat_history import Exchange
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.new_message import Timer

# ruff: noqa: F811


async def test_idle_conversations_expire_and_those_in_use_stay(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = Aging(scene.sender)
    idle, resumed = await scene.talk("Elm Street", "ok"), await scene.talk("two", "ok")
    Model.script.append([("close", {})])
    waiting = await scene.send("close it")
    await scene.read(waiting, wait=False)
    before_s = time.time()
    recent = await scene.talk("four", "ok")
    chats = scene.sender.brokers[-1].store.project("").messages.chats
    spawned = {chat.id: old.give_state(f"{chat.address}.1-1") for chat in chats.of("client/user:ada")}
    request = old.root.peers.request_with_retry

    async def meanwhile(name: str, method: str, *more: Any, **options: Any) -> bytes:
        if method == "expire_chats":
            await scene.talk("back again", "ok", resumed)
        return await request(name, method, *more, **options)

    monkeypatch.setattr(old.root.peers, "request_with_retry", meanwhile)
    assert await old.remover.remove_conversations(before_s, "user:ada") == 1

    kept = {one["conversation"] for one in (resumed, waiting, recent)}
    assert {chat.id for chat in chats.of("client/user:ada")} == kept
    assert not any(
        b"Elm Street" in path.read_bytes() for path in (old.home.state / "broker").rglob("[sp]*-*")
    )
    for cell in scene.sender.made.cell_processes():  # An agent in memory is forgotten after it has left.
        for activation in [
            one for one in cell.cell.host.agents.values() if one.address in spawned[idle["conversation"]]
        ]:
            await cell.cell.host.stop(activation)
    old.restart()
    await old.remover.forget_agents()
    assert {id for id, agent in spawned.items() if old.has_state(agent)} == kept
    assert (old.declarations.to_forget, old.log.kinds["conversations.expired"]) == (set(), 1)
    old.kill()


@pytest.mark.parametrize("is_temporary", [False, True])
@pytest.mark.parametrize("has_failed", [False, True])
async def test_a_conversation_stays_until_its_reminder_is_done_or_dismissed(
    scene: Scene, is_temporary: bool, has_failed: bool
) -> None:
    old, project = Aging(scene.sender), scene.sender.brokers[-1].store.project("")
    messages, agent = project.messages, f"desk@1/{conversation_key('user:ada', 'c')}"
    chat = Chat("client/user:ada", "c", "desk", agent, "Hello", 1.0, 1.0, is_temporary=is_temporary)
    project.delivery.hold()
    project.delivery.write(
        *messages.chats.send(chat, agent, *given_turns([Exchange("Remind me", "Sure", {})], 1.0))
    )
    timer = Timer("dentist", at=time.time() + 3_600)
    project.delivery.write(*messages.accept(Message("m-1", agent, agent, "remind", b"", 1.0, timer=timer)))
    if has_failed:
        project.delivery.write(messages.move("m-1", State.EXPIRED, 2.0))

    async def is_kept() -> bool:
        project.delivery.write(*messages.outdated(time.time()))
        await old.remover.remove_conversations(0.0 if is_temporary else time.time(), "user:ada")
        return messages.chats.head("client/user:ada", "c") is not None

    assert await is_kept()
    project.delivery.write(*([messages.dismiss("m-1")] if has_failed else messages.cancel("m-1", 3.0)))
    assert not await is_kept()
    old.kill()


async def test_the_broker_is_no_larger_after_ten_times_as_many_expired_conversations(scene: Scene) -> None:
    old, folder = Aging(scene.sender), scene.sender.made.site.home.state / "broker"
    prompt_bytes, sizes = 40_000, []
    for age in range(20):
        before_s = time.time()
        for number in range(3):
            await scene.talk(f"{age:02} {number} {'x' * prompt_bytes}", "ok")
        await old.remover.remove_conversations(before_s, "user:ada")
        broker = scene.sender.brokers[-1]
        messages = broker.store.project("").messages
        await erase_ended_chats(broker, broker.store, broker.store.project(""))
        files = [path.stat().st_size for path in folder.rglob("*") if path.is_file()]
        entries, pages = len(list(messages.chats.map.scan(b""))), len(messages.named_pages())
        assert pages <= entries  # Random ids decide how the entries share pages.
        sizes.append((len(messages), (entries, len(files) - pages), sum(files)))
    old.kill()

    young, aged = sizes[1], sizes[-1]
    assert young[0] == aged[0] == 3
    assert aged[1] == young[1]
    assert aged[2] < young[2] + prompt_bytes / 10
