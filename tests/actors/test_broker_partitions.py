"""Chats in several partitions of the broker (Q22), among the platform's real processes."""

from __future__ import annotations

import asyncio
import math
import random
import time
from contextlib import AsyncExitStack
from typing import Any

import msgspec
import pytest
import test_chat
from retention_kit import Aging
from test_chat import ADA, Desk, Json, Model, Scene, scene  # noqa: F401

import aip
from aip import File
from aip.actors.broker import partitions, rebalance
from aip.actors.clients.backlog import BacklogClient
from aip.actors.clients.broker import BrokerClient
from aip.actors.clients.broker_partition import PartitionClient
from aip.actors.ipc.request import Client, Request
from aip.base.ids import event_queue, sender_of
from aip.client.api import Operations
from aip.client.api.caller import Caller
from aip.errors import Denied, NotFound, PlatformUnavailable
from aip.gateway.chat import CallersChat
from aip.gateway.messages import CallersMessages
from aip.governance.projects import Project, Role
from aip.messaging import Webhook
from aip.messaging.messages import folder
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.failure_selection import Selection
from aip.runtime.guard.waiting import Reader, WaitQuery
from aip.runtime.partitions import OtherPartition, partition_of
from aip.storage import stores
from aip.storage.settings import Home

# ruff: noqa: F811

PEOPLE = {"user:ada": 0, "user:cy": 1, "user:bob": 2}  # With their partitions among three.
CLIENTS: list[BrokerClient] = []


class Patient(Desk):
    @aip.capability(durable=True)
    async def expect(self, name: str, ctx: aip.Context) -> Any:
        return await ctx.wait_for_event(name, timeout="1h")

    @aip.capability
    async def remind(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"id": "Elm Street"}, "order", after="1h")

    @aip.capability(effect=True, approval=aip.Approval("user:dan"))
    async def pay(self, usd: float) -> str:
        self.paid.append(usd)
        return "paid"


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(test_chat, "Desk", Patient)
    monkeypatch.setattr(test_chat, "Patient", Patient, raising=False)
    CLIENTS.clear()

    def made(client: BrokerClient, *arguments: Any, **options: Any) -> None:
        CLIENTS.append(client)
        Client.__init__(client, *arguments, **options)

    monkeypatch.setattr(BrokerClient, "__init__", made)


def of(scene: Scene, person: str) -> Scene:
    """The scene as another person has it."""
    other = Scene.__new__(Scene)
    vars(other).update(vars(scene), chat=CallersChat(scene.service, Caller(person, ADA.project, ADA.role)))
    return other


async def divide(scene: Scene, count: int) -> BrokerClient:
    await scene.crash()
    scene.sender.count = count
    await scene.sender.start()
    for client in CLIENTS:  # Otherwise they would first wait for a partition that is gone.
        client._count = min(client._count, count)
    return BrokerClient(scene.sender.cell.peers)


async def waits(scene: Scene, call: tuple[str, Json]) -> Json:
    Model.script.append([call])
    turn = await scene.send("Do it")
    await scene.read(turn, wait=False)
    return turn


def holders(scene: Scene, person: str) -> list[int]:
    stored = {number: one.store.project("").messages.chats for number, one in scene.sender.partitions.items()}
    return [number for number, chats in stored.items() if any(chats.of(sender_of(person)))]


def on_disk(scene: Scene, text: bytes) -> bool:
    home = scene.sender.made.site.home
    files = (one for top in (stores.MESSAGES, stores.PARTITIONS) for one in top.at(home).rglob("*"))
    return any(one.is_file() and text in one.read_bytes() for one in files)


def test_each_request_has_one_route() -> None:
    declared = {one for one in vars(BrokerClient).values() if isinstance(one, Request)} | {
        BacklogClient.backlog
    }
    routed = [*partitions.BY_PERSON, *partitions.BY_ID, *partitions.MERGED, *partitions.OF_FIRST]
    routed.remove(BrokerClient.dismiss_failed)  # With an id, or without.
    assert sorted(one.name for one in routed) == sorted(one.name for one in declared)


def test_a_persons_partition_never_changes_and_people_are_spread_evenly() -> None:
    assert {one: partition_of(sender_of(one), 3) for one in PEOPLE} == PEOPLE
    found = [partition_of(sender_of(f"user:p{number}"), 4) for number in range(4_000)]
    assert all(900 < found.count(one) < 1_100 for one in range(4))


async def test_a_turn_passes_only_its_persons_partition_once_the_client_knows_it(scene: Scene) -> None:
    await divide(scene, 3)
    for person in PEOPLE:
        await of(scene, person).talk("Hello", f"Hello {person}")
    assert {person: holders(scene, person) for person in PEOPLE} == {one: [at] for one, at in PEOPLE.items()}

    await scene.crash(0, 1)
    bob = of(scene, "user:bob")
    link = await bob.chat.upload(File("a.txt", b"mine"))
    await bob.talk("Again", "Still here", await bob.talk("Hello", "Yes"))
    assert (await bob.chat.download(link)).data == b"mine"
    await scene.sender.start()
    with pytest.raises(NotFound):
        await of(scene, "user:cy").chat.download(link)


async def test_a_partition_refuses_requests_meant_for_another_partition(scene: Scene) -> None:
    await divide(scene, 3)
    peers, ada = scene.sender.cell.peers, ["", "user:ada", ""]
    for request in (*partitions.OF_FIRST, *partitions.MERGED):
        with pytest.raises(OtherPartition):
            await peers.request("broker-1", request.name, b"\x80")
    asked = {"who": ada, "agent": "", "limit": 1, "before": ""}
    with pytest.raises(OtherPartition):
        await peers.request("broker-1", "chat_list", msgspec.msgpack.encode(asked))
    with pytest.raises(SenderNotAllowed):
        await PartitionClient(peers).erase_of_chat("", "0" * 32)
    with pytest.raises(SenderNotAllowed):
        await BrokerClient(peers).in_use()


async def test_messages_are_found_in_all_partitions_and_a_member_finds_only_their_own(scene: Scene) -> None:
    broker = await divide(scene, 3)
    turns = {person: (await of(scene, person).talk("Hello", "Hi"))["turn"] for person in PEOPLE}
    listed = await broker.messages(agent="desk", limit=1)
    while "next" in listed[-1]:
        listed += await broker.messages(agent="desk", limit=1, before=listed[-1]["next"])
    assert [row["message"] for row in listed] == [*turns.values()][::-1]
    (bobs,) = await broker.messages(person="Bob")
    assert bobs["message"] == turns["user:bob"]

    async def found(role: Role, tenant: str = "", **filters: Any) -> list[tuple[str, bool]]:
        caller = Caller("user:ada", Project(tenant) if tenant else ADA.project, role)
        rows = await CallersMessages(scene.service, caller).perform(Operations.messages, limit=1, **filters)
        return [(row["message"], "next" in row) for row in rows]

    assert await found(Role.OPERATOR) == [(turns["user:ada"], False)]
    for filters in ({"person": "bob"}, {"agent": bobs["recipient"]}, {"since_s": bobs["accepted_at"]}):
        assert await found(Role.OPERATOR, **filters) == await found(Role.ADMIN, "acme", **filters) == []
        assert await found(Role.ADMIN, **filters) == [(bobs["message"], False)]


async def test_approvers_see_and_decide_the_waits_of_all_partitions(scene: Scene) -> None:
    broker = await divide(scene, 3)
    turns = {one: await waits(of(scene, one), ("pay", {"usd": at})) for one, at in PEOPLE.items()}
    ids = [one["turn"] for one in turns.values()]
    assert [one["message"] for one in await broker.waiting("user:dan")] == ids
    assert [one["message"] for one in await broker.messages(limit=2)] == ids[:0:-1]
    assert await broker.chat_people("", math.inf) == sorted(PEOPLE)
    assert (await broker.sent("client/user:bob"))["total"] == 1
    first = await broker.waits(Reader("user:dan"), WaitQuery(limit=2))
    rest = await broker.waits(Reader("user:dan"), WaitQuery(after=first["next"], limit=2))
    assert ([one["message"] for one in first["rows"] + rest["rows"]], first["total"], rest["next"]) == (
        ids,
        3,
        "",
    )

    await scene.restart()
    for (person, turn), wait in zip(turns.items(), await broker.waiting("user:dan"), strict=True):
        Model.script.append(["Paid."])
        await broker.decide(wait["message"], wait["approval"], True, "user:dan")
        assert (await of(scene, person).read(turn))[-1]["answer"] == "Paid."
    assert Desk.paid == [0, 1, 2]
    for id, tenant in (("m-unknown", None), (ids[1], "acme")):
        with pytest.raises(NotFound):
            await broker.message(id, tenant)


async def test_the_open_messages_of_all_partitions_add_up_within_their_project(scene: Scene) -> None:
    broker = BacklogClient((await divide(scene, 3)).peers)
    for person, at in PEOPLE.items():
        await waits(of(scene, person), ("pay", {"usd": at}))
    await scene.restart()
    (row,) = await broker.backlog()
    assert [counts["waiting"] for counts in (row, *row["agents"].values())] == [3, 3]
    assert await broker.backlog("acme") == []


async def test_requests_that_need_an_unavailable_partition_fail(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = await divide(scene, 3)
    cy, bob = [await of(scene, one).talk("Hello", "Yes") for one in ("user:cy", "user:bob")]
    await scene.crash(1)
    assert (await broker.message(bob["turn"]))["state"] == "done"
    for one in scene.sender.partitions[0].store.partitions.others:
        monkeypatch.setattr(one, "timeout_s", 0.1)
    for request in (broker.messages(), broker.message(cy["turn"]), broker.erase_conversations("user:cy", "")):
        with pytest.raises(PlatformUnavailable, match="broker-1"):
            await request


async def test_failed_turns_of_all_partitions_are_one_row(scene: Scene) -> None:
    broker = await divide(scene, 3)
    row = {"kind": "failed", "cause": "x", "agent": "a", "project": "", "count": 2, "first_at": 5.0}
    row |= {"last_at": 6.0, "expires_at": 15.0, "messages": ["m-1"], "error": "earlier"}
    later = row | {"first_at": 7.0, "last_at": 8.0, "expires_at": 17.0, "messages": ["m-2"], "error": "later"}
    merged = partitions.MERGED[BrokerClient.failures]([[row], [later, later | {"agent": "b"}]], {})
    assert merged[0] == row | {"count": 4, "last_at": 8.0, "messages": ["m-2", "m-1"], "error": "later"}
    assert [one["agent"] for one in merged] == ["a", "b"]

    Model.script.append([Denied("not today")])
    bob = of(scene, "user:bob")
    turn = await bob.send("Hello")
    assert (await bob.read(turn))[-1]["state"] == "refused"
    assert (await broker.retry_failed(Selection(), "user:ada"))["left"] == 0
    Model.script.append(["Now."])
    again = await broker.retry(turn["turn"], fresh=True)
    assert (await scene.sender.until(again["message"], "done"))["answer"][-1]["answer"] == "Now."


@pytest.mark.matrix
@pytest.mark.parametrize("away", [None, 0, 2])
@pytest.mark.parametrize("is_early", [False, True])
async def test_an_outside_event_wakes_a_turn_of_another_partition(
    scene: Scene, away: int | None, is_early: bool
) -> None:
    await divide(scene, 3)
    bob, sender = of(scene, "user:bob"), scene.sender
    Model.script += [[("expect", {"name": "paid"})], ["Thanks."]]
    if is_early:
        await sender.send(event_queue("paid"), {"data": 7})
    turn = await bob.send("Wait")
    if not is_early:
        await sender.until(turn["turn"], "scheduled")
        if away == 2:
            await scene.crash(2)
        await sender.send(event_queue("paid"), {"data": 7})
        if away == 0:
            await scene.crash(0)
        await sender.start()
    assert (await bob.read(turn, wait=True))[-1]["answer"] == "Thanks."
    assert Model.requests[-1][-1] == ("tool", "7")


async def test_timers_keep_a_conversation_alive_and_are_deleted_with_it(scene: Scene) -> None:
    broker, bob, old = await divide(scene, 3), of(scene, "user:bob"), Aging(scene.sender)
    Model.script.append([("remind", {})])
    with_timer = await bob.talk("Remind me", "Sure")
    await bob.talk("Oak Street", "Yes")
    assert len(await broker.messages(state="scheduled")) == 1

    assert await old.remover.remove_conversations(time.time(), "user:ada") == 1
    assert [one["conversation"] for one in await bob.chat.conversations()] == [with_timer["conversation"]]
    assert on_disk(scene, b"Elm Street")
    assert not on_disk(scene, b"Oak Street")
    await bob.chat.delete(with_timer["conversation"])
    assert await broker.messages() == []
    assert not on_disk(scene, b"Elm Street")
    old.kill()


async def test_a_timer_set_during_deletion_is_removed_before_the_conversation(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker, bob = await divide(scene, 3), of(scene, "user:bob")
    turn = await bob.talk("Hello", "Yes")
    peers, left = scene.sender.partitions[2].peers, []
    request = peers.request_with_retry

    async def meanwhile(name: str, method: str, *more: Any, **options: Any) -> bytes:
        if method != "erase_of_chat":
            return await request(name, method, *more, **options)
        is_first = not left
        if not holders(scene, "user:bob"):  # A crash now would leave what is still there.
            left.append(len(await broker.messages(state="scheduled")))
        answer = await request(name, method, *more, **options)
        if is_first and not left:
            left.append("set")
            Model.script.append([("remind", {})])
            await bob.talk("Remind me", "Sure", turn)
            assert len(await broker.messages(state="scheduled")) == 1
        return answer

    monkeypatch.setattr(peers, "request_with_retry", meanwhile)
    await bob.chat.delete(turn["conversation"])
    assert left == ["set", 0]
    assert not on_disk(scene, b"Elm Street")


async def test_an_erasure_reaches_each_partition(scene: Scene) -> None:
    broker, bob = await divide(scene, 3), of(scene, "user:bob")
    Model.script.append([("remind", {})])
    link = await bob.chat.upload(File("a.txt", b"mine"))
    await bob.talk("Oak Street", "Sure")
    assert await broker.erase_conversations("user:bob", "") == 2
    assert not on_disk(scene, b"Street")
    with pytest.raises(NotFound):
        await bob.chat.download(link)


async def test_a_persons_files_stay_while_a_message_of_theirs_waits_in_the_first_partition(
    scene: Scene,
) -> None:
    await divide(scene, 3)
    broker, swept = scene.sender.partitions[2], []
    project = broker.store.project("")

    async def sweep(busy: Any, has_ended: Any) -> None:
        swept.append(busy())

    await scene.sender.cell.send("queue/later", "text", by="user:bob")
    project.files.sweep = sweep
    project.files._root.mkdir(parents=True, exist_ok=True)
    await broker._expire(project)
    await scene.crash(0)
    broker.store.partitions.first.timeout_s = 0.1
    await broker._expire(project)
    assert swept[-1:] == [{"client/user:bob"}]


# Another number of partitions ---------------------------------------------------------------------------------------------


async def fill(scene: Scene) -> dict[str, Json]:
    """Give each person conversations in several states. Returns their turns that wait for an approval."""
    held = {}
    for at, person in enumerate(PEOPLE):
        own = of(scene, person)
        await own.talk("two", "2", await own.talk(f"one of {person}", "1", key="first"))
        Model.script.append([("remind", {})])
        await own.talk("Remind me", "Sure")
        held[person] = await waits(own, ("pay", {"usd": at}))
        await own.send("And then?", held[person])
        project = scene.sender.partitions[partition_of(sender_of(person), scene.sender.count)].store.project(
            ""
        )
        hook = Webhook(held[person]["turn"], "w-1", "http://127.0.0.1:1/", "messages")
        await project.commit(project.messages.webhooks.add(hook, time.time()))
    return held


async def everything(scene: Scene, broker: BrokerClient) -> list[Any]:
    listed = await broker.messages()
    found = [
        listed,
        await broker.waiting("user:dan"),
        [await broker.webhooks(one["message"]) for one in listed],
    ]
    for chat in (of(scene, one).chat for one in PEOPLE):
        found += [await chat.conversation(one["conversation"]) for one in await chat.conversations()]
    return found


async def finish(scene: Scene, broker: BrokerClient, held: dict[str, Json]) -> None:
    for (person, turn), wait in zip(held.items(), await broker.waiting("user:dan"), strict=True):
        own = of(scene, person)
        assert holders(scene, person) == [partition_of(sender_of(person), scene.sender.count)]
        Model.script += [["Paid."], ["That is all."]]
        await broker.decide(wait["message"], wait["approval"], True, "user:dan")
        last = (await own.chat.conversation(turn["conversation"]))["turns"][-1]
        assert (await own.read({**turn, "turn": last["turn"]}, wait=True))[-1]["answer"] == "That is all."
        assert ("assistant", "Paid.") in Model.requests[-1]
        assert (await own.send(f"one of {person}", key="first"))["answer"] == "1"
    assert Desk.paid == [0, 1, 2]


@pytest.mark.parametrize("counts", [(3,), (4, 2), (3, 1)])
async def test_conversations_and_pending_work_move_when_the_partition_count_changes(
    scene: Scene, counts: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebalance, "BATCH_BYTES", 5_000)
    held = await fill(scene)
    before = await everything(scene, BrokerClient(scene.sender.cell.peers))
    for count in counts:
        broker = await divide(scene, count)
        assert await everything(scene, broker) == before
    home = scene.sender.made.site.home
    assert sorted(one.name for one in stores.PARTITIONS.at(home).glob("*/*")) == list(
        map(str, range(1, count))
    )
    await finish(scene, broker, held)
    await broker.erase_conversations("user:bob", "")
    assert not on_disk(scene, b"one of user:bob")


async def test_the_marks_of_ended_conversations_outlast_their_partition(tmp_path: Any) -> None:
    home = Home(tmp_path)
    await rebalance.rebalance(home, 2, "a test")
    async with AsyncExitStack() as stack:
        leaving = rebalance._open(stack, folder(home, "default", 1), "a test")
        leaving.messages.chats.map.put(b"xexpired", b"1")
        leaving.messages.chats.map.put(b"ydeleted", b"1")
        await leaving.store()
    await rebalance.rebalance(home, 1, "a test")
    async with AsyncExitStack() as stack:
        chats = rebalance._open(stack, folder(home, "default", 0), "a test").messages.chats
        assert (chats.expired(), chats.followed()) == ({"expired": True}, ["deleted"])


class Crash(Exception):
    pass


async def test_repeated_crashes_during_rebalancing_lose_and_duplicate_nothing(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebalance, "BATCH_BYTES", 1)
    held, home, rng = await fill(scene), scene.sender.made.site.home, random.Random(1)
    before = await everything(scene, BrokerClient(scene.sender.cell.peers))
    store, left, crashes = rebalance._Journal.store, 0, 0

    async def crashing(journal: Any) -> None:
        nonlocal left
        if (left := left - 1) == 0:
            raise Crash
        await store(journal)

    monkeypatch.setattr(rebalance._Journal, "store", crashing)
    for _ in range(12):
        await scene.crash()
        for _ in range(4):
            left = rng.randint(1, 14)
            try:
                await rebalance.rebalance(home, rng.randint(1, 4), "a test")
            except Crash:
                crashes += 1
        left = -1
        broker = await divide(scene, rng.randint(1, 4))
        assert await everything(scene, broker) == before
    assert crashes > 24
    await finish(scene, broker, held)


async def test_a_crash_while_the_last_journal_is_removed_leaves_nothing_after_the_next_start(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await divide(scene, 2)
    await of(scene, "user:cy").talk("Hello", "Yes")
    await scene.crash()
    home, sync = scene.sender.made.site.home, rebalance.sync_folder

    def crashing(path: Any) -> None:
        if any(home.state.glob(".*.part")):
            raise Crash
        sync(path)

    with monkeypatch.context() as patch:
        patch.setattr(rebalance, "sync_folder", crashing)
        with pytest.raises(Crash):
            await rebalance.rebalance(home, 1, "a test")
    await divide(scene, 1)
    assert not any(home.state.glob("*partitions*"))
    assert holders(scene, "user:cy") == [0]


async def test_a_start_with_the_same_number_opens_no_journal_of_another_partition(scene: Scene) -> None:
    await divide(scene, 3)
    turn = await of(scene, "user:bob").talk("Hello", "Yes")
    await scene.crash(0)
    async with asyncio.timeout(60):
        await scene.sender.start()
    assert (await BrokerClient(scene.sender.cell.peers).message(turn["turn"]))["answer"] == "Yes"
