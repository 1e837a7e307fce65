"""Agents of all frameworks take the history of a chat, and tell of their tool calls."""

from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, INSTRUCTIONS, Library, find
from model_kit import model
from scripted_server import Say, scripted

import aip
from aip.adapters import pydantic_ai
from aip.errors import InputNeeded
from aip.messaging.chat_output import Answering
from aip.messaging.chats import Output
from aip.runtime import codec
from aip.runtime.envelope import Kind
from aip.runtime.guard.question import encode_answers, questions_in
from aip.testing import configured, platform

HISTORY = [{"role": "user", "content": "I like whales."}, {"role": "assistant", "content": "Noted."}]


@pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)
async def test_a_turn_has_its_history_calls_and_usage(framework: Any) -> None:
    with scripted(Say("Wait. ", calls=(find("X"),)), Say("it is found")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            answering = Answering(Output())
            async for part in p.stream("reader/a", "ask_stream", prompt="A book?", history=HISTORY):
                answering.add(part)
    output = answering.output()
    said = [(one["role"], one["content"]) for one in server.requests[0]["messages"]]
    assert said == [
        ("system", INSTRUCTIONS),
        ("user", "I like whales."),
        ("assistant", "Noted."),
        ("user", "A book?"),
    ]
    _, call, result, text = output.events
    assert (call.kind, call.name, call.text) == ("tool_call", "book_find", '{"title":"X"}')
    assert (result.kind, result.id, result.name, "1851" in result.text) == (
        "tool_result",
        call.id,
        "book_find",
        True,
    )
    assert text.text == "it is found"
    assert (output.usage["input_tokens"] + output.usage["output_tokens"], output.usage["usd_micro"]) == (
        34,
        44,
    )


@pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)
async def test_the_model_of_each_framework_reads_a_file(framework: Any) -> None:
    with scripted(Say("Read.")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            await p.call(
                "reader/a", "ask", prompt="What is it?", files=[aip.File("a.txt", "Call me Ishmael")]
            )
    assert "Call me Ishmael" in str(server.requests[0]["messages"][-1])


class Asking(aip.Agent):
    @aip.capability("book.find")
    async def find(self, title: str, ctx: aip.Context) -> str:
        return title if title == "X" else await ctx.question("Which one?")


@pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)
async def test_a_reader_gets_only_new_events_after_a_question(framework: Any) -> None:
    script = Say("First this. ", calls=(find("X"),)), Say("Now that. ", calls=(find("Y"),)), Say("Done")
    kinds = framework.kind(tools=["library.book.find"]), configured(Asking, "library")

    async def attempt(answering: Answering, answers: dict[str, str]) -> None:
        fields = {"idempotency_key": "m-1", "answers": encode_answers(answers)}
        asked = {"prompt": "A book?", "history": HISTORY}
        cell, envelope = p._envelope("reader/a", "ask_stream", asked, Kind.STREAM, None, fields)
        async for part in cell.dispatch_stream(envelope):
            answering.add(codec.decode(part))
        answering.log.finish()

    with scripted(*script) as server:
        async with platform(*kinds, model(server)) as p:
            with pytest.raises(InputNeeded) as needed:
                await attempt(first := Answering(Output()), {})
            await attempt(second := Answering(first.output()), {questions_in(needed.value)[0].id: "the red"})
    rest = [(one.kind, one.text) for one, _ in second.log.after(first.log.end) or ()]
    assert rest == [("tool_result", "the red"), ("text", "Done")]
    assert (len(server.requests), second.output().usage["requests"]) == (3, 3)


async def test_a_system_prompt_of_pydantic_ai_stays_before_a_history() -> None:
    from pydantic_ai import Agent

    kind = pydantic_ai.agent_of(Agent(system_prompt="Be brief.", name="reader"))
    with scripted(Say("Yes")) as server:
        async with platform(kind, model(server)) as p:
            assert [part async for part in p.stream("reader/a", "ask_stream", prompt="?", history=HISTORY)]
    assert server.requests[0]["messages"][0] == {"role": "system", "content": "Be brief."}
