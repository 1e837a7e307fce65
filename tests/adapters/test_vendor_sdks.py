"""A request of a vendor's own SDK goes through the plan's models where it can, and is reported where it cannot."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import anthropic
import openai
import pydantic
import pytest
from chat_kit import obedient
from crash_kit import CELL, Crash, across
from google import genai
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_openai import ChatOpenAI
from scripted_server import Server
from vendor_kit import reported, running, vendors

import aip
from aip.adapters import current_context
from aip.errors import BudgetExceeded, Denied, InputNeeded, UsageError
from aip.runtime.turns.ungoverned import BLOCKS, UNSERVED, UngovernedRefused
from aip.testing import ScriptedModel, platform

HELLO: Any = [{"role": "user", "content": "Hello"}]
PROMPT: Any = [{"role": "user", "content": "do: note=A pay=B+note=C"}]
SCHEMA = {"type": "object", "properties": {"order": {"type": "string"}}}
TOOLS = ("note", "pay")
CLAUDE: Any = {"model": "claude-x", "max_tokens": 99}
IN_STEPS = False
ledger: list[str] = []


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    ledger.clear()
    with vendors(monkeypatch) as server:
        yield server


def writer(*script: Any) -> ScriptedModel:
    return ScriptedModel("writer", *(script or [obedient] * 20), serves=["gpt-*", "claude-*"])


async def carry_out(name: str, arguments: Any) -> str:
    line = f"{name} {(json.loads(arguments) if isinstance(arguments, str) else arguments)['order']}"
    if IN_STEPS:
        await current_context().step(name, ledger.append, line)
    else:
        ledger.append(line)
    return "done"


async def sent(client: Any, method: str, how: str, final: str, **request: Any) -> Any:
    """The whole answer: of the asynchronous or the synchronous client, at once or by the SDK's reader of streams."""
    resource = client
    for name in method.split("."):
        resource = getattr(resource, name)
    if how == "async":
        return await resource.create(**request)
    if how == "async stream":
        async with resource.stream(**request) as stream:
            return await getattr(stream, final)()

    def in_thread() -> Any:
        if how == "sync":
            return resource.create(**request)
        with resource.stream(**request) as stream:
            return getattr(stream, final)()

    return await asyncio.to_thread(in_thread)


def of_openai(how: str) -> Any:
    return openai.AsyncOpenAI() if how.startswith("async") else openai.OpenAI()


async def completions(how: str) -> Any:
    messages = list(PROMPT)
    tools = [{"type": "function", "function": {"name": one, "parameters": SCHEMA}} for one in TOOLS]
    while True:
        request: Any = {"model": "gpt-4o", "messages": messages, "tools": tools}
        reply = await sent(of_openai(how), "chat.completions", how, "get_final_completion", **request)
        messages.append(message := reply.choices[0].message)
        if not message.tool_calls:
            return message.content
        for call in message.tool_calls:
            result = await carry_out(call.function.name, call.function.arguments)
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})


async def responses(how: str, is_chained: bool = False) -> Any:
    tools = [{"type": "function", "name": one, "parameters": SCHEMA} for one in TOOLS]
    request: Any = {"model": "gpt-4o", "input": list(PROMPT), "tools": tools, "instructions": "Obey."}
    while True:
        reply = await sent(of_openai(how), "responses", how, "get_final_response", **request)
        results = [
            {
                "type": "function_call_output",
                "call_id": one.call_id,
                "output": await carry_out(one.name, one.arguments),
            }
            for one in reply.output
            if one.type == "function_call"
        ]
        if not results:
            return reply.output_text
        if is_chained:
            request |= {"previous_response_id": reply.id, "input": results}
        else:
            request["input"] += [*reply.output, *results]


async def chained_responses(how: str) -> Any:
    return await responses(how, is_chained=True)


async def messages(how: str) -> Any:
    client = anthropic.AsyncAnthropic() if how.startswith("async") else anthropic.Anthropic()
    tools = [{"name": one, "input_schema": SCHEMA} for one in TOOLS]
    request = {**CLAUDE, "messages": list(PROMPT), "tools": tools, "system": "Obey."}
    while True:
        reply = await sent(client, "messages", how, "get_final_message", **request)
        if reply.stop_reason != "tool_use":
            return reply.content[0].text
        results = [
            {"type": "tool_result", "tool_use_id": one.id, "content": await carry_out(one.name, one.input)}
            for one in reply.content
        ]
        request["messages"] += [
            {"role": "assistant", "content": reply.content},
            {"role": "user", "content": results},
        ]


each_loop = pytest.mark.parametrize("loop", [completions, responses, chained_responses, messages])
each_way = pytest.mark.parametrize("how", ["async", "sync", "async stream", "sync stream"])


def shop(program: Any, model: ScriptedModel, folder: Path, rule: str) -> Any:
    (folder / "rules.yaml").write_text(f"rules: [{rule}]")
    return platform(running(program), model, policy=folder, approver=lambda _: True, untrusted="allow")


@pytest.mark.matrix
@each_loop
@each_way
async def test_an_own_loop_waits_for_an_approval_and_asks_nothing_twice(
    vendor: Server, tmp_path: Path, loop: Any, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "IN_STEPS", True)
    model = writer()
    async with shop(lambda _: loop(how), model, tmp_path, "{capability: pay, then: approval}") as p:
        assert await p.call("app/a", "durable") == "It is done."
        assert (vendor.requests, reported(p), len(p.approvals)) == ([], [], 1)
    assert ledger == ["note A", "pay B", "note C"]
    assert len(model.requests) == 3
    roles = [one["role"] for one in model.requests[-1]["messages"] if one["role"] != "system"]
    assert roles == ["user", "assistant", "tool", "assistant", "tool", "tool"]


@pytest.mark.matrix
@each_loop
@each_way
async def test_an_own_loop_stops_rather_than_repeat_a_call_after_an_approval(
    tmp_path: Path, loop: Any, how: str
) -> None:
    async with shop(lambda _: loop(how), writer(), tmp_path, "{capability: pay, then: approval}") as p:
        with pytest.raises(
            UsageError, match=r"pay needs an approval.* has carried out note, and would do that again"
        ):
            await p.call("app/a", "durable")
    assert (ledger, p.approvals) == (["note A"], [])


async def test_an_own_loop_waits_for_the_approval_of_its_first_call(tmp_path: Path) -> None:
    rule = "{capability: note, when: \"args.order == 'A'\", then: approval}"
    async with shop(lambda _: completions("async"), writer(), tmp_path, rule) as p:
        assert await p.call("app/a", "durable") == "It is done."
    assert (ledger, len(p.approvals)) == (["note A", "pay B", "note C"], 1)


@pytest.mark.matrix
@each_loop
@each_way
async def test_a_deny_rule_keeps_a_call_from_an_own_loop(tmp_path: Path, loop: Any, how: str) -> None:
    async with shop(lambda _: loop(how), writer(), tmp_path, "{capability: pay, then: deny}") as p:
        with pytest.raises(Denied):
            await p.call("app/a", "plain")
    assert ledger == ["note A"]


@pytest.mark.parametrize(
    ("loop", "how"), [(completions, "sync"), (chained_responses, "async"), (messages, "async stream")]
)
async def test_a_crash_repeats_at_most_the_request_that_it_cuts_off(
    vendor: Server, loop: Any, how: str
) -> None:
    async def crashed(writes: int) -> Crash:
        async with platform(
            running(lambda _: loop(how)), model := writer(), untrusted="allow", repeat_framework_tools=TOOLS
        ) as p:
            crash, fields = Crash(p.cells[CELL], writes), {"idempotency_key": "work"}
            assert await across(p, crash, lambda: p.call("app/a", "durable", fields=fields)) == "It is done."
        assert len(model.requests) <= 4, writes
        return crash

    count = (await crashed(10**6)).writes
    for writes in (count // 3, count // 2, count - 2):
        await crashed(writes)
    assert vendor.requests == []


async def hello(client: Any = None, model: str = "gpt-4o", **more: Any) -> Any:
    reply = await (client or openai.AsyncOpenAI()).chat.completions.create(
        model=model, messages=HELLO, **more
    )
    return reply.choices[0].message.content


@pytest.mark.matrix
@pytest.mark.parametrize("kind", ["step", "effect"])
@pytest.mark.parametrize("model", ["gpt-4o", "unserved"])
async def test_requests_within_and_after_a_step_are_replayed(kind: str, model: str) -> None:
    async def program(ctx: aip.Context) -> Any:
        async def ask() -> Any:
            return await hello(model=model)

        said = [await getattr(ctx, kind)("ask", ask), await ask(), await ask()]
        await ctx.step("between", lambda: 1)
        await ctx.question("Go on?", name="go")
        return [*said, await getattr(ctx, kind)("again", ask)]

    async with platform(running(program), writer(*"abcdefg"), ungoverned="allow") as p:
        with pytest.raises(InputNeeded):
            await p.call("app/a", "durable", fields={"idempotency_key": "k"})
        p.answers["go"] = "yes"
        said = await p.call("app/a", "durable", fields={"idempotency_key": "k"})
    assert said == (list("abcd") if model == "gpt-4o" else ["from the vendor"] * 4)


class City(pydantic.BaseModel):
    name: str


async def test_structured_output_and_raw_replies(vendor: Server) -> None:
    async def program(ctx: aip.Context) -> Any:
        client, claude = openai.AsyncOpenAI(), anthropic.AsyncAnthropic()
        chat = await client.chat.completions.parse(model="gpt-4o", messages=HELLO, response_format=City)
        response = await client.responses.parse(model="gpt-4o", input="Hello", text_format=City)
        message = await claude.messages.parse(**CLAUDE, messages=HELLO, output_format=City)
        raw = await client.chat.completions.with_raw_response.create(model="gpt-4o", messages=HELLO)
        chunks = await client.chat.completions.create(model="gpt-4o", messages=HELLO, stream=True)
        streamed = "".join([one.choices[0].delta.content or "" async for one in chunks])
        cities: Any = [chat.choices[0].message.parsed, response.output_parsed, message.parsed_output]
        return [*(one.name for one in cities), raw.parse().choices[0].message.content, streamed]

    model = writer(*['{"name": "Oslo"}'] * 3, "raw", "in parts")
    async with platform(running(program), model) as p:
        assert await p.call("app/a", "plain") == [*["Oslo"] * 3, "raw", "in parts"]
    assert vendor.requests == []


async def test_the_retries_of_the_sdk_do_not_repeat_a_spent_budget(vendor: Server) -> None:
    def spent(request: Any) -> Any:
        raise BudgetExceeded("spent")

    async def program(ctx: aip.Context) -> Any:
        return await anthropic.AsyncAnthropic(max_retries=5).messages.create(**CLAUDE, messages=HELLO)

    async with platform(running(program), model := writer(*[spent] * 9)) as p:
        with pytest.raises(BudgetExceeded):
            await p.call("app/a", "plain")
    assert (len(model.requests), vendor.requests) == (1, [])


async def blocking() -> Any:
    return openai.OpenAI().chat.completions.create(model="gpt-4o", messages=HELLO)


async def of_google() -> Any:
    with genai.Client() as client:
        return await client.aio.models.generate_content(model="gemini-3", contents="Hello")


PASSING = {
    ("model other", UNSERVED): lambda: hello(model="other"),
    ("model gpt-4o", "logprobs: this is not supported by the plan's model"): lambda: hello(logprobs=True),
    ("model gpt-4o", BLOCKS): blocking,
    ("openai /moderations", "no model of the plan answers /moderations"): lambda: (
        openai.AsyncOpenAI().moderations.create(input="Hello")
    ),
    ("model claude-x", "top_k: this is not supported by the plan's model"): lambda: (
        anthropic.AsyncAnthropic().messages.create(**CLAUDE, messages=iter(HELLO), extra_body={"top_k": 3})
    ),
    ("model gemini-3", "AIP does not translate the requests of google.genai"): of_google,
}


@pytest.mark.parametrize("report", PASSING)
async def test_other_sdk_requests_are_reported_or_refused(vendor: Server, report: tuple[str, str]) -> None:
    async def program(ctx: aip.Context) -> None:
        await PASSING[report]()

    async with platform(running(program), writer(), ungoverned="refuse") as p:
        with pytest.raises(UngovernedRefused):
            await p.call("app/a", "durable")
    assert vendor.requests == []
    async with platform(running(program), writer(), ungoverned="allow") as p:
        await p.call("app/a", "durable")
        assert (reported(p), len(vendor.requests)) == ([report], 1)
    assert "Hello" in str(vendor.requests)


@pytest.mark.parametrize(
    ("key", "setting", "answer"),
    [(None, "allow", "of the plan"), ("own", "allow", "from the vendor"), ("own", "refuse", "of the plan")],
)
async def test_a_matching_model_name_alone_does_not_reroute_a_client_with_its_own_key(
    key: str | None, setting: Any, answer: str
) -> None:
    program = running(lambda _: hello(openai.AsyncOpenAI(api_key=key), "writer"))
    async with platform(program, ScriptedModel("writer", "of the plan"), ungoverned=setting) as p:
        assert await p.call("app/a", "durable") == answer


async def test_an_id_from_another_turn_goes_to_no_vendor(vendor: Server) -> None:
    async def program(ctx: aip.Context) -> None:
        more: Any = {"previous_response_id": ledger[0]} if ledger else {}
        ledger.append((await openai.AsyncOpenAI().responses.create(model="gpt-4o", input="Hi", **more)).id)

    async with platform(running(program), writer("Hello")) as p:
        await p.call("app/a", "plain")
        with pytest.raises(UsageError, match="previous_response_id"):
            await p.call("app/a", "plain")
    assert vendor.requests == []


class Wrapper(BaseChatModel):
    _llm_type = "wrapper"

    def _generate(self, *given: Any, **options: Any) -> ChatResult:
        reply = openai.OpenAI().chat.completions.create(model="gpt-4o", messages=HELLO)
        return ChatResult(generations=[ChatGeneration(message=AIMessage(reply.choices[0].message.content))])


async def test_a_request_that_its_framework_has_reported_goes_out_as_it_is() -> None:
    async def program(ctx: aip.Context) -> Any:
        return [(await Wrapper().ainvoke("Hello")).content, await hello()]

    async with platform(running(program), writer("of the plan"), ungoverned="allow") as p:
        assert await p.call("app/a", "plain") == ["from the vendor", "of the plan"]
        assert reported(p) == [("model Wrapper", UNSERVED)]


@pytest.mark.parametrize("ask", [hello, lambda: ChatOpenAI(model="gpt-4o").ainvoke("Hello")])
async def test_no_request_leaves_without_a_key(
    vendor: Server, monkeypatch: pytest.MonkeyPatch, ask: Any
) -> None:
    monkeypatch.delenv("OPENAI_API_KEY")
    async with platform(running(lambda _: ask()), ungoverned="allow") as p:
        with pytest.raises(UsageError, match="gpt-4o has no API key") as raised:
            await p.call("app/a", "plain")
    assert "serves: [gpt-4o]" in raised.value.hint
    assert vendor.requests == []


async def test_clients_without_keys_reach_the_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OPENAI_API_KEY")
    monkeypatch.delenv("ANTHROPIC_API_KEY")

    async def program(ctx: aip.Context) -> Any:
        return [await completions("async"), await messages("sync")]

    async with platform(running(program), writer(), untrusted="allow", repeat_framework_tools=TOOLS) as p:
        assert await p.call("app/a", "plain") == ["It is done."] * 2


async def test_a_task_that_outlives_its_turn_keeps_its_client() -> None:
    ended, tasks = asyncio.Event(), []

    async def later() -> Any:
        await ended.wait()
        return await hello()

    async def program(ctx: aip.Context) -> None:
        tasks.append(asyncio.ensure_future(later()))

    async with platform(running(program), writer("of the plan"), ungoverned="allow") as p:
        await p.call("app/a", "plain")
        await asyncio.sleep(0.05)
        ended.set()
        assert await tasks[0] == "from the vendor"
        assert len(reported(p)) == 1


def ask_in_process() -> Any:
    return openai.OpenAI().chat.completions.create(model="gpt-4o", messages=HELLO).choices[0].message.content


async def test_a_process_that_a_turn_starts_keeps_its_client() -> None:
    def program(ctx: aip.Context) -> Any:
        forking = multiprocessing.get_context("fork")
        answers = forking.Queue()
        child = forking.Process(target=lambda: answers.put(ask_in_process()))
        child.start()
        try:
            first = answers.get(timeout=60)
        finally:
            child.kill()
        with ProcessPoolExecutor(1, forking) as pool:
            return [first, pool.submit(ask_in_process).result()]

    async with platform(running(program), writer()) as p:
        assert await p.call("app/a", "in_thread", timeout_s=100) == ["from the vendor"] * 2


@pytest.mark.parametrize("is_async", [False, True])
async def test_litellm_is_reported_once(
    vendor: Server, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    monkeypatch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")  # Else its import downloads prices.
    litellm = pytest.importorskip("litellm")

    async def program(ctx: aip.Context) -> None:
        if is_async:
            await litellm.acompletion(model="openai/gpt-4o", messages=HELLO)
        else:
            await asyncio.to_thread(litellm.completion, "openai/gpt-4o", HELLO)

    async with platform(running(program), writer(), ungoverned="refuse") as p:
        with pytest.raises(UngovernedRefused):
            await p.call("app/a", "plain")
    async with platform(running(program), writer()) as p:
        await p.call("app/a", "plain")
        assert reported(p) == [("model openai/gpt-4o", "AIP does not translate the requests of litellm")]
    assert len(vendor.requests) == 1
