"""Agents of all frameworks take the history of a chat, and tell of their tool calls."""

from __future__ import annotations

from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, INSTRUCTIONS, Library, find
from model_kit import model
from scripted_server import Say, scripted

from aip.adapters import pydantic_ai
from aip.messaging.chat_output import Answering
from aip.messaging.chats import Output
from aip.testing import platform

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


async def test_a_system_prompt_of_pydantic_ai_stays_before_a_history() -> None:
    from pydantic_ai import Agent

    kind = pydantic_ai.agent_of(Agent(system_prompt="Be brief.", name="reader"))
    with scripted(Say("Yes")) as server:
        async with platform(kind, model(server)) as p:
            assert [part async for part in p.stream("reader/a", "ask_stream", prompt="?", history=HISTORY)]
    assert server.requests[0]["messages"][0] == {"role": "system", "content": "Be brief."}
