"""One table of conversations, for `LLMAgent` and each adapter. Each framework alone is the oracle."""

import asyncio
import json
import re
from typing import Any

import agents
import openai
import pydantic_ai
import pytest
from adapter_kit import INSTRUCTIONS, react, results
from chat_kit import AGENT, chat, obedient, wanted
from langchain_core.messages import AIMessage, convert_to_openai_messages
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.types import Command, interrupt
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from scripted_server import Reply, Say, _completion, scripted

import aip
import aip.secret
from aip.adapters import langgraph, openai_agents, pydantic_ai as adapted
from aip.errors import Sleeping
from aip.models.errors import PromptTooLong
from aip.runtime.durable import recorder
from aip.testing import tool_call

done: list[str] = []
NO = "refused"

SCENARIOS = {
    "talk": ["Hello.", "And again."],
    "a result of an earlier turn": ["do: book=A", "Which id was that?"],
    "calls at once": ["do: book=A+book=B", "Thanks."],
    "an approval between other work": ["do: book=A refund=A book=B", "Thanks."],
    "a denial": ["do: refund=bad book=A"],
    "the same approval twice": ["do: refund=A", "do: refund=A"],
    "a denial beside an approval": ["do: refund=bad+refund=B"],
}


@pytest.fixture(autouse=True)
def fresh() -> None:
    done.clear()


async def book(order: str) -> str:
    """Book an order."""
    if order == "slow":
        await asyncio.Event().wait()
    if order == "secret":
        return f"see ?key={aip.secret.resolve('secret:SHOP_KEY')}"
    done.append(f"book {order}")
    return "x" * 60_000 + "the end" if order == "large" else f"{order}-{done.count(done[-1])}".ljust(300, ".")


async def refund(order: str) -> str:
    """Pay an order back."""
    done.append(f"refund {order}")
    return f"refunded {order}"


class Native(aip.LLMAgent):
    instructions, model = INSTRUCTIONS, "writer"

    @aip.capability
    async def book(self, order: str) -> str:
        return await book(order)

    @aip.capability(approval=aip.Approval("role:operator"))
    async def refund(self, order: str) -> str:
        return await refund(order)


PYDANTIC: Any = pydantic_ai.Agent(
    instructions=INSTRUCTIONS,
    tools=[book, pydantic_ai.Tool(refund, requires_approval=True)],
    output_type=[str, pydantic_ai.DeferredToolRequests],
)
SDK = agents.Agent(
    "support",
    instructions=INSTRUCTIONS,
    tools=[agents.function_tool(book), agents.function_tool(refund, needs_approval=True)],
)


def graph(model: Any, _: Any = None) -> Any:
    @tool("refund")
    async def asking(order: str) -> str:
        """Pay an order back."""
        return await refund(order) if interrupt(f"Refund {order}?") and order != "bad" else NO

    return react(model, [tool(book), asking])


async def pydantic_alone(client: Any, prompts: list[str]) -> int:
    model, history, asked = (
        OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client)),
        list[Any](),
        0,
    )
    for prompt in prompts:
        result = await PYDANTIC.run(prompt, model=model, message_history=history)
        while not isinstance(result.output, str):
            said = {
                one.tool_call_id: "bad" not in one.args or pydantic_ai.ToolDenied(NO)
                for one in result.output.approvals
            }
            asked += len(said)
            result = await PYDANTIC.run(
                model=model,
                message_history=result.all_messages(),
                deferred_tool_results=result.output.build_results(approvals=said),
            )
        history = result.all_messages()
    return asked


async def sdk_alone(client: Any, prompts: list[str]) -> int:
    config = agents.RunConfig(model=agents.OpenAIChatCompletionsModel("m", client), tracing_disabled=True)
    history, asked = list[Any](), 0
    for prompt in prompts:
        result = await agents.Runner.run(
            SDK, [*history, {"role": "user", "content": prompt}], run_config=config
        )
        while result.interruptions:
            state = result.to_state()
            for one in result.interruptions:
                asked += 1
                state.reject(one, rejection_message=NO) if "bad" in str(one.arguments) else state.approve(one)
            result = await agents.Runner.run(SDK, state, run_config=config)
        history = result.to_input_list()
    return asked


async def graph_alone(client: Any, prompts: list[str]) -> int:
    class Model:
        def bind_tools(self, tools: Any) -> Any:
            return self

        async def ainvoke(self, messages: Any) -> Any:
            reply = await client.chat.completions.create(
                model="m", messages=convert_to_openai_messages(messages)
            )
            said = reply.choices[0].message.model_dump()
            return AIMessage(
                said["content"] or "", additional_kwargs={"tool_calls": said["tool_calls"] or []}
            )

    made, config, asked = graph(Model()).copy({"checkpointer": InMemorySaver()}), {"thread_id": "t"}, 0
    for prompt in prompts:
        result = await made.ainvoke({"messages": [("user", prompt)]}, config)
        while "__interrupt__" in result:
            asked += 1
            result = await made.ainvoke(Command(resume=True), config)
    return asked


KINDS = {
    "LLMAgent": (Native, pydantic_alone),
    "pydantic-ai": (adapted.agent_of(PYDANTIC), pydantic_alone),
    "openai-agents": (openai_agents.agent_of(SDK), sdk_alone),
    "langgraph": (langgraph.agent_of(graph), graph_alone),
}
each_kind = pytest.mark.parametrize("kind", KINDS)


def read(request: dict[str, Any]) -> list[Any]:
    """What the model reads: texts, and calls with their results. The words of a denial differ."""
    said = {one.get("tool_call_id"): one.get("content") for one in request["messages"]}
    found: list[Any] = []
    for one in request["messages"]:
        if one["role"] != "tool" and one.get("content"):
            found.append((one["role"], one["content"]))
        for call in one.get("tool_calls") or ():
            found.append(
                (
                    call["function"]["name"],
                    json.loads(call["function"]["arguments"]),
                    said[call["id"]].partition(":")[0],
                )
            )
    return found


@pytest.mark.matrix
@each_kind
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_model_requests_and_tool_calls_match_the_bare_framework(kind: str, scenario: str) -> None:
    def answer(request: dict[str, Any]) -> Reply:
        said = wanted(request)
        say = Say(said) if isinstance(said, str) else Say(calls=tuple(said), first_call=len(results(request)))
        return Reply({**_completion(say), "model": "m"})

    here, alone = KINDS[kind]
    with scripted(answer) as server:
        async with openai.AsyncOpenAI(base_url=server.url, api_key="none") as client:
            asked = await alone(client, SCENARIOS[scenario])
    expected = sorted(done)
    done.clear()
    async with chat(here) as talk:
        for prompt in SCENARIOS[scenario]:
            assert await talk.say(prompt, ["true"] * 2) == "It is done."
            assert len(talk.deltas) > 1, "the answer is streamed"
    assert sorted(done) == expected
    assert len(talk.platform.approvals) + len(talk.questions) == asked
    assert list(map(read, talk.requests)) == list(map(read, server.requests))


@each_kind
async def test_the_model_reads_a_result_without_its_secret(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_KEY", "key-4711-0815")
    async with chat(KINDS[kind][0]) as talk:
        await talk.say("do: book=secret")
    assert talk.requests[-1]["messages"][-1]["content"] == "see ?key=[secret]"


@each_kind
async def test_no_tool_runs_under_tool_choice_none_even_if_the_model_calls_one(kind: str) -> None:
    async with chat(KINDS[kind][0]) as talk:
        await talk.say("do: book=A", tool_choice="none")
    assert not done
    assert "tools" not in talk.requests[0] or talk.requests[0]["tool_choice"] == "none"


@each_kind
async def test_a_tool_result_is_streamed_while_another_call_still_runs(kind: str) -> None:
    async with chat(KINDS[kind][0]) as talk, asyncio.timeout(120):
        async for part in talk.platform.stream(
            AGENT, "ask_stream", prompt="do: book=slow+book=A", history=[]
        ):
            if "result" in part:
                break
    assert part["result"].startswith("A-1")


def nested(model: Any, _: Any) -> Any:
    async def inner(state: Any) -> Any:
        return await built.ainvoke(state)

    built = graph(model)
    return StateGraph(MessagesState).add_node(inner).set_entry_point("inner").compile()


@pytest.mark.parametrize(
    "kind", [*(kind for kind, _ in list(KINDS.values())[1:]), langgraph.agent_of(nested)]
)
async def test_a_tool_starts_after_its_call_is_read(kind: Any) -> None:
    class Slow(kind):  # type: ignore[misc]
        async def parts(self, *given: Any) -> Any:
            async for part in super().parts(*given):
                if "call" in part:
                    await asyncio.sleep(0.1)
                    done.append("read")
                yield part

    async with chat(Slow) as talk:
        await talk.say("do: book=A book=B")
    assert done == ["read", "book A", "read", "book B"]


def within(size_bytes: int, think: Any) -> Any:
    return lambda request: (
        PromptTooLong("too long") if len(json.dumps(request["messages"])) > size_bytes else think(request)
    )


@each_kind
async def test_a_chat_continues_after_exceeding_the_context_window(kind: str) -> None:
    async with chat(KINDS[kind][0], *[within(12_000, obedient)] * 100) as talk:
        await talk.say("I am Ada.")
        await talk.say("do: book=large")
        assert ("user", "I am Ada.") in read(talk.requests[-1])
        for _ in range(5):
            await talk.say("word " * 500)
        await talk.say("do: refund=A", ["true"])
    assert done == ["book large", "refund A"]


@each_kind
async def test_the_model_can_page_through_a_truncated_result(kind: str) -> None:
    def reader(request: dict[str, Any]) -> Any:
        if not (said := results(request)):
            return tool_call("book", order="large")
        if len(said) == 1:
            return tool_call("read_more", id=re.findall(r'id="(\w+)"', said[0])[0], offset=60_000)
        return tool_call("refund", order=said[1]) if len(said) == 2 and "refund" not in said[1] else said[-1]

    async with chat(KINDS[kind][0], *[within(30_000, reader)] * 20) as talk:
        assert await talk.say("Read it.", ["true"]) == "refunded the end"
    assert done == ["book large", "refund the end"]


@pytest.mark.parametrize("kind", list(KINDS)[:3])
async def test_an_agent_loop_continues_in_a_new_attempt_before_its_deadline(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def late(request: dict[str, Any]) -> Any:
        monkeypatch.setattr(recorder, "RENEWED_BEFORE_S", 3_600)
        return obedient(request)

    fields = {"idempotency_key": "m-1", "labels": (("message", "m-1"),)}
    asked: Any = {"prompt": "do: book=A book=B", "fields": fields, "timeout_s": 3_600}
    async with chat(KINDS[kind][0], late, obedient, obedient) as talk:
        with pytest.raises(Sleeping):
            await talk.platform.call(AGENT, "ask", **asked)
        assert done == ["book A"]
        assert await talk.platform.call(AGENT, "ask", **asked) == "It is done."
    assert done == ["book A", "book B"]


async def cost_of_a_step(kind: str, steps: int) -> tuple[float, ...]:
    """Requests, entries and their bytes, in an ask that overflows its window and is replayed at its end."""

    def work(request: dict[str, Any]) -> Any:
        name = "book" if len(done) < steps - 2 else "refund"
        return tool_call(name, order=str(len(done))) if len(done) < steps - 1 else "It is done."

    done.clear()
    sizes = []
    limit = steps * 2 if kind == "langgraph" else steps
    async with chat(KINDS[kind][0], *[within(12_000, work)] * steps * 9, steps_max=limit) as talk:
        store: Any = talk.platform.steps
        append = store.append

        def counted(*arguments: Any) -> Any:
            sizes.append(len(arguments[3]))
            return append(*arguments)

        store.append = counted
        await talk.say("Work.", ["true"])
    assert len(done) == len(set(done)) == steps - 1
    return len(talk.requests) / steps, len(sizes) / steps, sum(sizes) / steps


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "steps"),
    [("LLMAgent", 200), *((kind, 50) for kind in list(KINDS)[1:])],
)
async def test_a_step_costs_the_same_in_an_ask_ten_times_as_long(kind: str, steps: int) -> None:
    short, long = await cost_of_a_step(kind, steps), await cost_of_a_step(kind, steps * 10)
    assert all(many <= 1.25 * few for few, many in zip(short, long, strict=True)), (short, long)
    assert long[0] < 1.25, "few requests are refused"
