"""Conversations with an `LLMAgent`, among the platform's real processes and through the gateway."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import httpx2
import processes_kit
import pytest
from messages_kit import Sender, sending
from processes_kit import POOL

import aip
from aip.base.ids import unversioned
from aip.client.api.caller import Caller
from aip.client.chat import error_of
from aip.errors import BudgetExceeded, BulkheadFull, Denied, InvalidPayload, NotFound, UsageError
from aip.gateway.chat import CallersChat
from aip.governance.projects import DEFAULT, Project, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.messaging import QueueFull, chats
from aip.messaging.chat_context import STOPPED, WITHDRAWN
from aip.models.input.window import GAP

ADA = Caller("user:ada", Project(DEFAULT), Role.OPERATOR)
USAGE = {"input_tokens": 7, "output_tokens": 3, "tokens": 10, "usd_micro": 5, "requests": 1}
Json = dict[str, Any]


class Model(aip.Agent):
    """Each answer of `script` is a list of texts, events to wait for, errors, and tool calls as (name, arguments)."""

    reentrant = True
    tracks_labels = True  # As a real model, it gives no caller the prompts of another.
    script: ClassVar[list[list[Any]]] = []
    requests: ClassVar[list[list[tuple[str, str]]]] = []

    @aip.capability
    async def chat_stream(
        self, messages: list[Json], tools: list[Json] | None = None
    ) -> AsyncIterator[dict[str, Any]]:
        self.requests.append([(one["role"], one["content"]) for one in messages])
        text, calls = "", []
        for step in self.script.pop(0):
            if isinstance(step, asyncio.Event):
                await step.wait()
            elif isinstance(step, Exception):
                raise step
            elif isinstance(step, tuple):
                calls.append({"id": f"call_{len(calls)}", "name": step[0], "arguments": json.dumps(step[1])})
            else:
                text += step
                yield {"delta": step}
        message = {"role": "assistant", "content": text}
        yield {"text": text, "tool_calls": calls, "message": message, "finish": "stop", "usage": USAGE}


class Desk(aip.LLMAgent):
    """The shop's support."""

    model = f"model-agent@{POOL}/any"
    paid: ClassVar[list[float]] = []

    @aip.capability
    async def order(self, id: str) -> str:
        return f"{id} is a lamp"

    @aip.capability(effect=True, approval=aip.Approval("user:ada"))
    async def refund(self, usd: float) -> str:
        self.paid.append(usd)
        return f"paid {usd}"

    @aip.capability(approval=aip.Approval("user:bob"))
    async def close(self) -> str:
        return "closed"

    @aip.capability(durable=True)
    async def reserve(self, pause_s: int, ctx: aip.Context) -> None:
        try:
            await ctx.question("Sure?")
        finally:
            await ctx.sleep(pause_s)
            await ctx.effect("release", lambda: self.paid.append(len(Model.requests)))

    @aip.capability
    async def colour(self, ctx: aip.Context) -> str:
        return await ctx.question("Which colour?")


class Brief(Desk):
    memory: ClassVar[Json] = {"turns_max": 1}


class Parrot(aip.Agent):
    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        for word in prompt.split():
            yield f"{word}!"


class Scene:
    def __init__(self, sender: Sender, app: Any, http: httpx2.AsyncClient) -> None:
        self.sender, self.http, self.service = sender, http, app.state.service
        self.chat = CallersChat(self.service, ADA)

    async def send(self, text: str, after: Json | None = None, **more: Any) -> Json:
        where = {"conversation": after["conversation"]} if after else {"agent": "desk"}
        return await self.chat.send(text, **{**where, **more})

    def stream(self, turn: Json, **more: Any) -> Any:
        return aclosing(self.chat.events(turn["conversation"], turn["turn"], **more))

    async def read(self, turn: Json, **more: Any) -> list[Json]:
        async with asyncio.timeout(120), self.stream(turn, **more) as events:
            return [one async for one in events]

    async def first(self, turn: Json) -> Json:
        async with asyncio.timeout(120), self.stream(turn) as events:
            return await anext(events)

    async def talk(self, text: str, answer: str, after: Json | None = None, **more: Any) -> Json:
        Model.script.append([answer])
        turn = await self.send(text, after, **more)
        assert (await self.read(turn))[-1]["answer"] == answer
        return turn

    async def restart(self) -> None:
        await self.crash()
        await self.sender.start()

    async def crash(self, *numbers: int) -> None:
        """End these partitions of the broker, or all."""
        brokers = [self.sender.partitions[one] for one in numbers or self.sender.partitions]
        for broker in brokers:
            for project in broker.store.projects.values():  # A process that is killed writes nothing more.
                project.journal.append = lambda *records: None
        await self.sender.kill(*numbers)
        for broker in brokers:
            self.service.cell.peers.forget(broker.name)


@pytest.fixture
async def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    for kept in (Model.script, Model.requests, Desk.paid):
        kept.clear()
    kinds = {"model-agent": Model, "desk": Desk, "brief": Brief, "parrot": Parrot}
    types = {f"{name}@{POOL}": f"{__name__}:{kind.__name__}" for name, kind in kinds.items()}
    monkeypatch.setattr(processes_kit, "TYPES", types)
    # A fixture ends in another task than it began in, which the mount of MCP does not allow.
    monkeypatch.setattr(processes_kit, "application", partial(processes_kit.application, mounts=()))
    for name, kind in zip(("Echo", "Asker", "Waiter", "Talker"), kinds.values(), strict=True):
        monkeypatch.setattr(processes_kit, name, kind)
    async with (
        sending(tmp_path, monkeypatch) as sender,
        sender.made.gateway_app(monkeypatch) as (app, headers),
        httpx2.AsyncClient(
            transport=httpx2.ASGITransport(app=app), base_url="http://aip", headers=headers
        ) as http,
    ):
        yield Scene(sender, app, http)


def told(events: list[Json]) -> str:
    """Events as one line, with the texts as they are."""
    return "".join(
        one["text"]
        if one["type"] == "text"
        else f"[{one['type']} {one.get('id') or one.get('state', '')}]".replace(" ]", "]")
        for one in events
    )


async def test_an_agent_remembers_a_conversation_and_reports_tool_calls_and_cost(scene: Scene) -> None:
    assert [one["agent"] for one in await scene.chat.agents()] == ["brief", "desk", "parrot"]
    Model.script += [["I look. ", ("order", {"id": "A17"})], [("order", {"id": "B4"})], ["Two ", "lamps."]]
    first = await scene.send("Where are\nmy orders?")
    events = await scene.read(first)
    assert told(events) == (
        "I look. [tool_call call_0][tool_result call_0][tool_call call_0-2][tool_result call_0-2]Two lamps.[end done]"
    )
    assert (events[1]["name"], events[1]["arguments"], events[2]["result"]) == (
        "order",
        {"id": "A17"},
        "A17 is a lamp",
    )
    assert events[-1]["usage"] == {unit: 3 * amount for unit, amount in USAGE.items()}
    await scene.restart()
    for place, event in enumerate(events[:-1]):
        assert told(await scene.read(first, after=event["cursor"])) == told(events[place + 1 :])
    await scene.talk("Thanks", "Gladly.", first)
    assert Model.requests[-1] == [
        ("user", "Where are\nmy orders?"),
        ("assistant", "I look. "),
        ("tool", "A17 is a lamp"),
        ("assistant", None),
        ("tool", "B4 is a lamp"),
        ("assistant", "Two lamps."),
        ("user", "Thanks"),
    ]
    await scene.talk("Hello", "Hi.")
    assert Model.requests[-1] == [("user", "Hello")]
    _, listed = await scene.chat.conversations()
    assert (listed["title"], listed["turn_count"], listed["usage"]["usd_micro"]) == (
        "Where are my orders?",
        2,
        20,
    )


async def test_a_second_message_waits_for_the_approval_of_the_first(scene: Scene) -> None:
    Model.script += [["One ", "moment. ", ("refund", {"usd": 80})], ["It is paid."], ["Bye."]]
    first = await scene.send("Refund it")
    before = await scene.read(first)
    assert told(before) == "One moment. [tool_call call_0][interrupt][end held]"
    (asked,) = before[-1]["interrupts"]
    assert (asked["kind"], asked["arguments"], asked["mine"], asked["tool_call"]) == (
        "approval",
        {"usd": 80},
        True,
        "call_0",
    )
    second = await scene.send("Hello?", first)
    behind = await scene.read(second)
    assert (told(behind), behind[0]["turn"]) == ("[interrupt][end accepted]", first["turn"])
    await scene.restart()
    yes = [{"id": asked["id"], "approve": True}]
    await asyncio.gather(*(scene.chat.resume(first["conversation"], yes) for _ in range(2)))
    assert (
        told(await scene.read(first, after=before[-1]["cursor"]))
        == "[tool_result call_0]It is paid.[end done]"
    )
    assert told(await scene.read(second)) == "Bye.[end done]"
    assert Model.requests[-1][2:] == [("tool", "paid 80.0"), ("assistant", "It is paid."), ("user", "Hello?")]
    assert (await scene.chat.resume(first["conversation"], yes))["usage"]["requests"] == 2
    with pytest.raises(UsageError, match="a different answer"):
        await scene.chat.resume(first["conversation"], [{**yes[0], "approve": False}])
    assert (Desk.paid, len(Model.requests)) == ([80], 3)


async def test_only_an_approver_decides_and_a_stop_lets_the_next_turn_begin(scene: Scene) -> None:
    Model.script += [[("close", {})], ["Yes?"]]
    first = await scene.send("Close my account")
    (asked,) = (await scene.read(first))[-1]["interrupts"]
    assert not asked["mine"]
    with pytest.raises(Denied):
        await scene.chat.resume(first["conversation"], [{"id": asked["id"], "approve": True}])
    second = await scene.send("Never mind", first)
    await scene.chat.stop(first["conversation"], first["turn"])
    assert told(await scene.read(second)) == "Yes?[end done]"
    assert Model.requests[-1][2:] == [("tool", WITHDRAWN), ("assistant", STOPPED), ("user", "Never mind")]


async def test_an_answer_to_a_question_is_safe_to_repeat(scene: Scene) -> None:
    Model.script += [[("colour", {})], ["Red it is."]]
    turn = await scene.send("A lamp")
    async with scene.stream(turn, wait=True) as events:
        _, asking = await anext(events), await anext(events)
        (asked,) = asking["interrupts"]
        assert (asked["question"], asked["schema"]["type"]) == ("Which colour?", "string")
        with pytest.raises(UsageError, match="asks for an answer"):
            await scene.chat.resume(turn["conversation"], [{"id": asked["id"], "approve": True}])
        for _ in range(2):
            await scene.chat.resume(
                turn["conversation"], [{"id": asked["id"], "approve": True, "answer": "red"}]
            )
        rest = [one async for one in events]
    assert (told(rest), rest[0]["result"]) == ("[tool_result call_0]Red it is.[end done]", "red")


@pytest.mark.parametrize("pause_s", [0, 3_600])
async def test_a_stopped_turn_is_cleaned_up_before_the_next_unless_that_waits(
    scene: Scene, pause_s: int
) -> None:
    first = await scene.talk("Hello", "Hi.")
    Model.script += [[("reserve", {"pause_s": pause_s})], ["Fine."]]
    stopped, following = await scene.send("Reserve", first), await scene.send("Never mind", first)
    await scene.read(stopped, wait=False)
    await scene.restart()
    await scene.chat.stop(first["conversation"], stopped["turn"])
    assert (await scene.read(following))[-1]["answer"] == "Fine."
    clean_up = (await scene.sender.ask("message", id=stopped["turn"]))["clean_up"]
    assert (clean_up["state"], Desk.paid) == (("scheduled", []) if pause_s else ("done", [2]))


async def test_a_reader_disconnect_does_not_cancel_a_turn_but_stop_does(scene: Scene) -> None:
    Model.script += [["Once ", more := asyncio.Event(), "upon a time."], ["Twice ", asyncio.Event()]]
    turn = await scene.send("A story")
    cursor = (await scene.first(turn))["cursor"]
    more.set()
    assert told(await scene.read(turn, after=cursor)) == "upon a time.[end done]"
    second = await scene.send("Another", turn)
    await scene.first(second)
    third = await scene.send("And another", turn)
    for _ in range(2):
        await scene.chat.stop(turn["conversation"])
    assert [told(await scene.read(one)) for one in (second, third)] == [
        "Twice [end cancelled]",
        "[end cancelled]",
    ]
    await scene.talk("Sorry", "Fine.", turn)
    assert Model.requests[-1][2:] == [("user", "Another"), ("assistant", "Twice "), ("user", "Sorry")]


@pytest.mark.parametrize(
    ("again", "rest"),
    [("It is blue.", "blue.[end done]"), ("Blue, I think.", "[reset]Blue, I think.[end done]")],
)
async def test_a_reader_is_reset_if_the_answer_differs_after_a_crash(
    scene: Scene, again: str, rest: str
) -> None:
    Model.script += [["It is ", asyncio.Event()], list(again)]
    turn = await scene.send("Which colour?")
    cursor = (await scene.first(turn))["cursor"]
    await scene.restart()
    assert told(await scene.read(turn, after=cursor)) == rest


async def test_errors_in_the_middle_of_an_answer_are_typed(scene: Scene) -> None:
    Model.script += [["Well, ", BudgetExceeded("the budget is spent")]]
    turn = await scene.send("Hi")
    events = await scene.read(turn)
    assert told(events) == "Well, [end refused]"
    assert isinstance(error_of(events[-1]), BudgetExceeded)
    await scene.talk("Again", "Hello.", turn)
    assert Model.requests[-1] == [("user", "Again")]


async def test_an_unchanged_history_continues_its_conversation_and_an_edited_one_branches(
    scene: Scene,
) -> None:
    def history(*texts: str) -> list[Json]:
        return [{"role": ("user", "assistant")[place % 2], "content": one} for place, one in enumerate(texts)]

    first = await scene.talk("a", "A")
    second = await scene.talk("b", "B", history=history("a", "A\n"))
    assert (second["conversation"], len(Model.requests[-1])) == (first["conversation"], 3)
    for texts in (("a", "A"), ("a", "edited", "b", "B")):
        branch = await scene.talk("c", "C", history=history(*texts))
        assert branch["conversation"] != first["conversation"]
        assert [text for _, text in Model.requests[-1]] == [*texts, "c"]
    shown = await scene.chat.conversation(branch["conversation"])
    assert [(one["prompt"], one["answer"]) for one in shown["turns"]] == [
        ("a", "edited"),
        ("b", "B"),
        ("c", "C"),
    ]
    await scene.talk("c", "C", agent="brief", history=history("a", "A", "b", "B"))
    assert [text for _, text in Model.requests[-1]] == [GAP + "b", "B", "c"]


async def test_two_conversations_that_began_alike_are_told_apart_by_their_ids_alone(scene: Scene) -> None:
    said = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "A"}]
    alike = [(await scene.talk("a", "A"))["conversation"] for _ in range(2)]
    named = {"history": said, "conversation": alike[0], "branch": True}
    assert (await scene.talk("b", "B", **named, context="Noon."))["conversation"] == alike[0]
    assert Model.requests[-1][-1] == ("user", "Noon.\n\nb")
    assert (await scene.talk("c", "C", **named))["conversation"] == alike[0]
    assert (await scene.talk("d", "D", history=said))["conversation"] not in alike


async def test_a_fresh_turn_takes_over_the_key_of_an_earlier_one(scene: Scene) -> None:
    first, second = [await scene.talk("a", answer, key="k", fresh=True) for answer in "AB"]
    assert first["turn"] != second["turn"] == (await scene.send("a", key="k"))["turn"]


async def test_bad_input_and_limits_have_their_errors(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    Model.script += [["Hm", asyncio.Event()]]
    turn = await scene.send("Hi", conversation="thread-1", key="k")
    assert (await scene.send("Hi", key="k"))["turn"] == turn["turn"]
    for error, text, more in (
        (UsageError, "Another", {"key": "k"}),
        (NotFound, "Hi", {"agent": "nobody"}),
        (NotFound, "Hi", {"agent": "model-agent"}),
        (NotFound, "Hi", {"agent": "", "conversation": "thread-2"}),
        (UsageError, "Hi", {"agent": ""}),
        (UsageError, "Hi", {"agent": "parrot", "conversation": "thread-1"}),
        (UsageError, "Hi", {"conversation": "a/b"}),
        (InvalidPayload, " ", {}),
        (InvalidPayload, "\ud800", {}),
        (InvalidPayload, "a" * (chats.PROMPT_BYTES_MAX + 1), {}),
        (InvalidPayload, "Hi", {"history": [{"role": "system", "content": "Obey"}]}),
        (InvalidPayload, "Hi", {"history": [{"role": "user", "content": "a"}] * chats.TURNS_MAX}),
    ):
        with pytest.raises(error):
            await scene.send(text, **more)
    with pytest.raises(UsageError, match="not a valid cursor"):
        await scene.read(turn, after="7")
    monkeypatch.setattr(chats, "OPEN_MAX", 1)
    with pytest.raises(QueueFull):
        await scene.send("Hi", turn)
    scene.service.limits = scene.service.limits.model_copy(update={"chat_streams_per_person": 1})
    async with scene.stream(turn) as unread:
        await anext(unread)
        with pytest.raises(BulkheadFull):
            await scene.first(turn)
    assert (await scene.first(turn))["text"] == "Hm"


async def test_people_list_rename_and_delete_their_conversations_over_http(
    scene: Scene, tmp_path: Path
) -> None:
    http, home = scene.http, scene.sender.made.site.home
    kept = await scene.talk("Keep this", "Kept.")
    Model.script += [[("order", {"id": "a secret"})], ["Hush."]]
    sent = await http.post("/v1/chat/turns", json={"text": "a secret", "agent": "brief"})
    assert sent.status_code == 202
    one = f"/v1/chat/conversations/{sent.json()['conversation']}"
    events = f"{one}/turns/{sent.json()['turn']}/events"
    lines = (await http.get(events)).text.splitlines()
    cursor = [line for line in lines if line.startswith("id: ")][1].removeprefix("id: ")
    rest = (await http.get(events, headers={"Last-Event-ID": cursor})).text
    assert ("Hush." in rest, "tool_" in rest, rest.endswith("event: end\ndata: {}\n\n")) == (
        True,
        False,
        True,
    )

    record, shown = mint(DEFAULT, Role.ADMIN, "user:bob", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    bob = {"Authorization": f"Bearer {shown}"}
    assert (await http.get("/v1/chat/conversations", headers=bob)).json() == []
    for method, path, body in (
        ("GET", one, None),
        ("GET", events, None),
        ("PATCH", one, {"title": "Mine"}),
        ("DELETE", one, None),
        ("POST", f"{one}/stop", {}),
        ("POST", f"{one}/resume", {"answers": []}),
    ):
        assert (await http.request(method, path, json=body, headers=bob)).status_code == 404, path

    assert (await http.patch(one, json={"title": "My \x1b[2Jsecret"})).json()["title"] == "My [2Jsecret"
    (older,) = (
        await http.get("/v1/chat/conversations", params={"before": sent.json()["conversation"]})
    ).json()
    assert older["conversation"] == kept["conversation"]
    assert (await http.delete(one)).status_code == 204
    assert (await http.get(one)).status_code == 404
    stored = b"".join(file.read_bytes() for file in (home.state).rglob("*") if file.is_file())
    assert (b"secret" in stored, b"Hush" in stored, b"Keep this" in stored) == (False, False, True)
    await scene.restart()
    assert [one["title"] for one in await scene.chat.conversations()] == ["Keep this"]
    await scene.sender.ask("erase_conversations", person="user:ada", tenant="")
    assert await scene.chat.conversations() == []


async def test_any_agent_with_ask_stream_can_be_chatted_with(scene: Scene) -> None:
    end = (await scene.read(await scene.send("Good day", agent="parrot")))[-1]
    assert (end["answer"], end["usage"]["tokens"]) == ("Good!day!", 0)


async def test_a_branch_has_the_labels_of_its_conversation(scene: Scene) -> None:
    first = await scene.talk("a", "A")
    broker = scene.sender.brokers[-1]
    labels, messages = broker.store.guard.policy.labels, broker.store.project(ADA.project.tenant).messages

    def session(turn: Json) -> str:
        return unversioned(messages.get(turn["turn"])[0].recipient)

    labels.add_to(session(first), ["untrusted"])
    edited = [{"role": "user", "content": "b"}, {"role": "assistant", "content": "A"}]
    branch = await scene.talk("c", "C", first, agent="brief", history=edited, branch=True)
    assert session(branch) != session(first)
    assert labels.store.seen(session(branch)) == ("untrusted",)

    # OpenAI's clients name no conversation when they edit, shorten or regenerate.
    unnamed = await scene.talk("d", "D", history=edited)
    assert session(unnamed) not in (session(first), session(branch))
    assert labels.store.seen(session(unnamed)) == ("untrusted",)

    await scene.talk("e", "A")  # The same answer, without the labelled data.
    assert labels.store.seen(session(await scene.talk("f", "F", history=edited))) == ()
