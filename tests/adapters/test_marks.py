"""Agents of all frameworks mark a cut answer, and their models learn how the conversation began."""

import pytest
from adapter_kit import FRAMEWORKS, Library, find
from model_kit import model
from scripted_server import Say, scripted

from aip.adapters.calls.request_view import View
from aip.models.input.chat_history import CUT_MARK
from aip.testing import platform

pytestmark = pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)
GREETED = [{"role": "assistant", "content": "A17 is late."}]


async def test_a_truncated_answer_is_marked(framework):
    with scripted(Say("It is 1", finish="length")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            answer = await p.call("reader/a", "ask", prompt="How much?")
            parts = [
                part async for part in p.stream("reader/b", "ask_stream", prompt="Why?", history=GREETED)
            ]
    assert answer == "".join(part.get("delta", "") for part in parts) == "It is 1" + CUT_MARK
    assert "A17 is late." in server.requests[1]["messages"][1]["content"]


async def test_work_that_was_recorded_without_the_greeting_goes_on(framework, monkeypatch, tmp_path):
    (rules := tmp_path / "rules.yaml").write_text(
        "rules: [{name: held, capability: library.book.find, then: approval}]"
    )
    begin_with = View.begin_with
    monkeypatch.setattr(View, "begin_with", lambda *_: None)

    def upgrade(_):
        monkeypatch.setattr(View, "begin_with", begin_with)
        return True

    with scripted(Say(calls=(find("X"),)), Say("Found.")) as server:
        async with platform(framework.kind(), Library, model(server), policy=rules, approver=upgrade) as p:
            await p.call("reader/a", "ask_stream", prompt="A book?", history=GREETED)
    first, second = map(str, server.requests)
    assert ("A17" in first, "A17" in second, "1851" in second) == (False, True, True)
