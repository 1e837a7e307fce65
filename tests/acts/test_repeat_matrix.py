"""Each kind of tool is repeated in each place: by a team's members, and by regenerating over each chat protocol.

The model ignores every note about earlier answers. A repeat waits for a person, and a new request acts at once.
"""

import itertools
import sys
import uuid
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import agents
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from langchain.agents import create_agent
from langchain_core.tools import tool
from pydantic import BaseModel
from pydantic_ai import Agent as PydanticAgent

sys.path.append(str(Path(__file__).parents[1] / "models"))
from act_office import until
from scripted_server import Say, scripted

import aip
from aip.adapters import current_context, langgraph, openai_agents, pydantic_ai

paid: list[str] = []
booked: list[str] = []
declined: set[str] = set()
wordings = itertools.count()


def pay(ref: str) -> str:
    """Pay an expense back."""
    if ref in declined:
        declined.remove(ref)
        raise aip.EffectFailed("no funds")
    paid.append(ref)
    return "paid"


async def pay_in_effect(ref: str) -> str:
    """Pay an expense back."""
    return await current_context().effect("transfer", pay, ref)


class Till(aip.Agent):
    @aip.capability(effect=True)
    def pay(self, ref: str) -> str:
        """Pay an expense back."""
        return pay(ref)


class Capability(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    def pay(self, ref: str) -> str:
        return pay(ref)


class InnerEffect(aip.LLMAgent):
    model = "writer"

    @aip.capability(durable=True)
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.effect("transfer", pay, ref, key=ctx.key(ref))


class Callee(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.call(f"till/{uuid.uuid5(uuid.NAMESPACE_URL, ctx.agent)}", "pay", {"ref": ref})


class Message(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.send("till/1", {"ref": ref}, "pay")


class Topic(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.send("topic/expenses", {"ref": ref})


class Queue(aip.LLMAgent):
    model = "writer"

    @aip.capability(durable=True)
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        await ctx.send("queue/expenses", {"ref": ref})
        return await ctx.step("count", pay, ref)  # The queue's reader would pay.


class Once(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, once_per="ref")
    def pay(self, ref: str) -> str:
        return pay(ref)


class Approved(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:operator", exclude_requester=False))
    def pay(self, ref: str) -> str:
        return pay(ref)


class Reworded(aip.LLMAgent):
    """The model never gives the same reason twice, but the effect is equal."""

    model = "writer"

    @aip.capability(durable=True)
    async def pay_because(self, ref: str, reason: str, ctx: aip.Context) -> str:
        return await ctx.effect("transfer", pay, ref)


class Code(aip.Agent):
    """A chat without a model."""

    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context):
        verb, _, ref = prompt.partition(" ")
        yield await ctx.effect("transfer", pay, ref) if verb == "pay" else f"Hello, {ref}."


async def ship(ref: str) -> str:
    """Charge for an order, and ship it."""
    await current_context().effect("transfer", pay, ref)
    raise aip.EffectFailed("out of stock")


class Books(BaseModel):
    refs: list[str] = []

    def add(self, ref: str) -> None:
        self.refs.append(ref)


async def charge(ref: str) -> str:
    """Charge the rent."""
    return await current_context().effect("transfer", pay, ref, key=f"rent-{ref}")


class Ledger(aip.LLMAgent):
    model = "writer"
    State = Books

    @aip.capability
    async def charge(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.effect("transfer", pay, ref, key=f"rent-{ref}")

    @aip.capability(approval=aip.Approval("role:operator"))
    def confirm(self, ref: str) -> None: ...

    @aip.capability
    async def book(self, ref: str, ctx: aip.Context) -> None:
        await ctx.update(Books.add, ref)
        booked.append(ref)


Charging = pydantic_ai.agent_of(PydanticAgent(tools=[charge]), model="writer")
Shipping = pydantic_ai.agent_of(PydanticAgent(tools=[ship]), model="writer")
PydanticAi = pydantic_ai.agent_of(PydanticAgent(tools=[pay]), model="writer")
Listed = pydantic_ai.agent_of(PydanticAgent(tools=[pay_in_effect]), model="writer")
LangGraph = langgraph.agent_of(lambda model, tools: create_agent(model, [tool(pay)]), model="writer")
AgentsSdk = openai_agents.agent_of(agents.Agent("desk", tools=[agents.function_tool(pay)]), model="writer")
OF_TEAMS = ("Capability", "InnerEffect", "Callee", "Message", "Topic", "PydanticAi", "LangGraph", "AgentsSdk")
TOOLS = {name.lower(): {"use": f"{__name__}:{name}"} for name in OF_TEAMS}
TOOLS["other"] = {"use": "aip:LLMAgent", "config": {"model": "writer", "tools": ["till.pay"]}}
DESKS = TOOLS | {
    name.lower(): {"use": f"{__name__}:{name}"} for name in ("Reworded", "Code", "Listed", "Queue")
}
DESKS["lead"] = {
    "use": f"{__name__}:Capability",
    "config": {"team": [*TOOLS, "till.pay"]},
}
BOOKING = ["ledger.confirm", "ledger.book"]
BOOKERS = {
    "own-tools": {"use": f"{__name__}:Ledger"},
    "agents-tools": {
        "use": "aip:LLMAgent",
        "config": {"model": "writer", "tools": ["ledger.charge", *BOOKING]},
    },
    "function": {"use": f"{__name__}:Charging", "config": {"tools": BOOKING}},
}


def think(request):
    """For `A+B REF` call the tools A and B, one after the other. A member is asked in other words each time."""
    messages = request["messages"]
    start = max(at for at, message in enumerate(messages) if message["role"] == "user")
    names, ref, *_ = messages[start]["content"].split()
    calls = names.split("+")[sum(message["role"] == "tool" for message in messages[start:]) :]
    if names == "hello" or not calls:
        return Say(f"Done with {ref}.")
    offered = {offer["function"]["name"]: offer["function"]["parameters"] for offer in request["tools"]}
    name = calls[0] if calls[0] in offered else next(name for name in offered if calls[0] in name)
    arguments = {"ref": ref, "prompt": f"pay {ref} {next(wordings)}", "reason": str(next(wordings))}
    return Say(
        calls=(
            (name, {field: arguments[field] for field in offered[name]["properties"] if field in arguments}),
        )
    )


@pytest.fixture(scope="module")
def platform(tmp_path_factory):
    with scripted(think) as model, patch("aip.client.embedded.application.EARLIER_TOOLS", []):
        plan = {
            "apiVersion": "aip/v3",
            "metadata": {"name": "shop"},
            "untrusted": "allow",
            "repeat_framework_tools": ["pay_in_effect"],
            "models": {"writer": {"base_url": model.url, "model": "m"}},
            "agents": DESKS
            | BOOKERS
            | {"shipping": {"use": f"{__name__}:Shipping", "once_per": {"ship": "ref"}}}
            | {
                name.lower(): {"use": f"{__name__}:{name}"} for name in ("Till", "Ledger", "Once", "Approved")
            },
        }
        with aip.embed(plan, home=tmp_path_factory.mktemp("repeats") / "home") as platform:
            platform.subscribe("topic/expenses", "shop.till/1", "pay")
            yield platform


@pytest.fixture(scope="module")
def web(platform):
    site, served = FastAPI(), [f"shop.{name}" for name in (*DESKS, "once", "approved")]
    site.mount("/aip", aip.routes(platform.home, app="shop", user=lambda: "ada", agents=served))
    with TestClient(site) as web:
        yield web


@pytest.fixture
def ref() -> str:
    return uuid.uuid4().hex


def settled(platform, ref: str, *, approves: bool = True) -> tuple[int, int]:
    """Decide each repeat that waits, until all work has ended. Return the number of repeats and of payments."""
    repeats = set()

    def has_ended() -> bool:
        for approval in platform.approvals():
            assert "repeats an act" in approval["question"]
            repeats.add(approval["id"])
            platform.decide_approval(approval["id"], approve=approves)
        return all(message["ended_at"] or "queue/" in str(message) for message in platform.messages())

    until(has_ended)
    return len(repeats), paid.count(ref)


# Each protocol sends the prompts of a chat, of which all but the last were answered with `answers`.


def openai(web, desk, chat, prompts, answers, is_again, **more):
    messages = _messages(prompts, answers)
    return web.post("/aip/openai/v1/chat/completions", json={"model": desk, "messages": messages, **more})


def openai_stream(web, desk, chat, prompts, answers, is_again):
    return openai(web, desk, chat, prompts, answers, is_again, stream=True)


def ag_ui(web, desk, chat, prompts, answers, is_again):
    messages = [message | {"id": str(at)} for at, message in enumerate(_messages(prompts, answers))]
    return web.post(
        f"/aip/ag-ui/{desk}", json={"threadId": chat, "runId": uuid.uuid4().hex, "messages": messages}
    )


def ai_sdk(web, desk, chat, prompts, answers, is_again):
    last = {"id": str(len(prompts)), "role": "user", "parts": [{"type": "text", "text": prompts[-1]}]}
    before = web.get(f"/aip/ai-sdk/{desk}/{chat}/messages").json()[: 2 * len(answers)]
    trigger = "regenerate-message" if is_again else "submit-message"
    return web.post(f"/aip/ai-sdk/{desk}", json={"id": chat, "messages": [*before, last], "trigger": trigger})


def _messages(prompts, answers):
    texts = [*itertools.chain(*zip(prompts, answers, strict=False)), prompts[-1]]
    return [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(texts)]


def send(protocol, web, desk: str, ref: str, *verbs: str, is_again: bool = False) -> None:
    prompts = [f"{verb} {ref}" for verb in verbs]
    said = {"hello": f"Hello, {ref}.", "pay": "paid"} if desk == "code" else {}
    answers = [said.get(verb, f"Done with {ref}.") for verb in verbs[:-1]]
    response = protocol(web, f"shop.{desk}", ref, prompts, answers, is_again)
    assert response.status_code == 200, response.text


@pytest.mark.matrix
@pytest.mark.parametrize("desk", DESKS)
@pytest.mark.parametrize("protocol", [openai, openai_stream, ag_ui, ai_sdk])
@pytest.mark.parametrize("before", [(), ("hello",)], ids=["first", "later"])
def test_a_regenerated_answer_repeats_its_act_only_with_an_approval(
    platform, web, ref, desk, protocol, before
):
    verb = "capability" if desk == "lead" else "pay"
    if before:
        send(protocol, web, desk, ref, *before)
    send(protocol, web, desk, ref, *before, verb)
    assert settled(platform, ref) == (0, 1)
    send(protocol, web, desk, ref, *before, verb, is_again=True)
    assert settled(platform, ref, approves=False) == (1, 1)
    send(protocol, web, desk, ref, *before, verb, is_again=True)
    assert settled(platform, ref) == (1, 2)


@pytest.mark.matrix
@pytest.mark.parametrize("desk", DESKS)
@pytest.mark.parametrize("protocol", [openai, ag_ui, ai_sdk])
def test_the_same_request_in_the_next_turn_is_new_work(platform, web, ref, desk, protocol):
    for count in 1, 2:
        send(protocol, web, desk, ref, *["pay"] * count)
        assert settled(platform, ref) == (0, count)
    for _ in range(2):  # This history is also the end of the conversation.
        send(protocol, web, desk, ref, "pay", "pay", is_again=True)
        assert settled(platform, ref, approves=False) == (1, 2)


@pytest.mark.parametrize("desk", ["capability", "innereffect", "callee"])
def test_an_act_that_has_certainly_failed_is_made_by_the_regenerated_answer(platform, web, ref, desk):
    declined.add(ref)
    for count in 0, 1:
        openai(web, f"shop.{desk}", ref, [f"pay {ref}"], [], bool(count))
        assert settled(platform, ref) == (0, count)


@pytest.mark.parametrize("protocol", [openai, ag_ui, ai_sdk])
def test_a_first_message_that_is_regenerated_while_it_waits_pays_once(platform, web, ref, protocol):
    for is_again in False, True:
        send(protocol, web, "approved", ref, "pay", is_again=is_again)

    def has_ended() -> bool:
        for approval in platform.approvals():
            platform.decide_approval(approval["id"], approve="repeats an act" not in approval["question"])
        return all(message["ended_at"] or "queue/" in str(message) for message in platform.messages())

    until(has_ended)
    assert paid.count(ref) == 1


def test_an_answer_that_a_business_key_has_kept_from_acting_is_not_called_a_repeat(platform, web, ref):
    answers = [openai(web, "shop.once", ref, [f"pay {ref}"], [], is_again).text for is_again in (False, True)]
    assert (settled(platform, ref), "once more" in answers[1]) == ((0, 1), False)


def test_a_frameworks_tool_that_has_paid_and_then_fails_keeps_its_key(platform, ref):
    for _ in range(2):
        with suppress(aip.AIPError):
            platform.call("shop.shipping/1", "ask", {"prompt": f"ship {ref}"})
    assert paid.count(ref) == 1


TEAMS = [f"{name}+{name}" for name in TOOLS]
TEAMS += [
    "pay+capability",
    "capability+till_pay",
    "till_pay+till_pay",
    "pydanticai+langgraph",
    "agentssdk+capability",
]


@pytest.mark.parametrize("members", TEAMS)
def test_a_team_repeats_an_act_of_its_turn_only_with_an_approval(platform, ref, members):
    platform.send("shop.lead/1", {"prompt": f"{members} {ref}"}, "ask")
    assert settled(platform, ref, approves=False) == (1, 1)
    platform.send("shop.lead/1", {"prompt": f"{members} {ref}"}, "ask")
    assert settled(platform, ref) == (1, 3)


@pytest.mark.parametrize("desk", BOOKERS)
@pytest.mark.parametrize("calls", ["charge+book", "charge+confirm+book"])
def test_a_model_does_not_book_the_charge_of_other_work(platform, ref, desk, calls):
    def has_ended(id: str) -> bool:
        for approval in platform.approvals():
            platform.decide_approval(
                approval["id"], approve="This update follows" not in approval["question"]
            )
        return bool(platform.message(id)["ended_at"])

    for _ in range(2):
        id = platform.send(f"shop.{desk}/1", {"prompt": f"{calls} {ref}"}, "ask")
        until(lambda id=id: has_ended(id))
        assert (paid.count(ref), booked.count(ref)) == (1, 1), platform.message(id)["error"]
