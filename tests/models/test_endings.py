"""Every way in which an answer can end has a declared meaning, and an unknown one is never a success."""

import json
from typing import get_args

import pytest
from api_fakes import FAKES
from model_kit import model
from scripted_server import USAGE, Raw, Reply, Say, scripted
from vendors import events

from aip import models
from aip.client.deployment.model_settings import with_prices
from aip.models import answer_checks, endings, responses
from aip.models.chat import Request
from aip.models.proxy.exchange import AnswerReader
from aip.orchestration.parse import parse
from aip.testing import platform

WRITER = "models.writer/any"
CALLED = {"id": "c", "type": "function", "function": {"name": "order", "arguments": "{}"}}
AFTER_A_TOOL = [
    {"role": "user", "content": "Refund B"},
    {"role": "assistant", "content": None, "tool_calls": [CALLED]},
    {"role": "tool", "tool_call_id": "c", "content": "a lamp"},
]
REFUND = (("refund", {"order": "B"}),)
whole_and_streamed = pytest.mark.parametrize("streamed", [False, True], ids=["whole", "streamed"])


async def answer_of(server, streamed, **config):
    async with platform(model(server, **config)) as p:
        if streamed:
            return [part async for part in p.stream(WRITER, "chat_stream", messages=AFTER_A_TOOL)][-1]
        return await p.call(WRITER, "chat", messages=AFTER_A_TOOL)


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr("aip.models.exchange.pause_s", lambda *_: 0.0)


def words_in(annotation):
    if isinstance(annotation, str):
        return {annotation}
    return {word for part in get_args(annotation) for word in words_in(part)}


def test_every_reason_in_the_locked_sdks_has_a_meaning():
    from anthropic.types import StopReason
    from anthropic.types.beta import BetaStopReason
    from botocore.loaders import Loader
    from google.genai.types import FinishReason
    from openai.types.chat import chat_completion, chat_completion_chunk
    from openai.types.responses import ResponseStatus, response

    lists = [
        words_in(StopReason),
        words_in(BetaStopReason),
        words_in(chat_completion.Choice.model_fields["finish_reason"].annotation),
        words_in(chat_completion_chunk.Choice.model_fields["finish_reason"].annotation),
        words_in(response.IncompleteDetails.model_fields["reason"].annotation),
        words_in(ResponseStatus) - {"failed", "incomplete", *responses.UNFINISHED},
        {reason.value.lower() for reason in FinishReason},
        set(Loader().load_service_model("bedrock-runtime", "service-2")["shapes"]["StopReason"]["enum"]),
    ]
    declared = [*endings.FINISHES, *endings.BROKEN, *endings.MALFORMED]
    assert all(lists)
    assert len(declared) == len(set(declared))
    assert not set().union(*lists).difference(declared), "give these a meaning in aip/models/endings.py"


@whole_and_streamed
@pytest.mark.parametrize(
    ("api", "first"),
    [
        ("chat", Say(finish="function_call_filter: MALFORMED_FUNCTION_CALL")),
        ("chat", Say(finish="tool_calls")),
        ("chat", Say(calls=(("refund", {"order": "A"}),), finish="a_new_reason")),
        ("messages", Say(calls=(("refund", {"order": "A"}),), finish="schema_enforcement_failed")),
        ("messages", Say(finish="server_timeout")),
        ("responses", Say(finish="reasoning_deadline_exceeded")),
        ("responses", Say(finish="a_new_reason")),
    ],
)
async def test_an_unusable_ending_is_discarded_and_the_model_is_asked_again(api, first, streamed):
    script = [first, Say(calls=REFUND)]
    with scripted(*(script if api == "chat" else [FAKES[api](*script)])) as server:
        answer = await answer_of(server, streamed, api=api)
    assert [json.loads(call["arguments"]) for call in answer["tool_calls"]] == [{"order": "B"}]
    assert (answer["finish"], answer["usage"]["requests"]) == ("tool_calls", 2)


@whole_and_streamed
@pytest.mark.parametrize("finish", ["a_new_reason", "OTHER", "tool_calls"])
async def test_text_with_an_unusable_ending_is_no_answer(finish, streamed):
    with scripted(Say("I will now", finish=finish)) as server, pytest.raises(models.Garbage, match=finish):
        await answer_of(server, streamed, retries=1)
    assert len(server.requests) == (1 if streamed else 2)  # The reader of a stream has the text already.


@pytest.mark.parametrize(
    "nothing",
    [Reply({"choices": [{"message": {}}], "usage": USAGE}), Raw(b"data: [DONE]\n\n", "text/event-stream")],
)
async def test_silence_without_a_reason_is_no_answer_to_a_tools_result(nothing):
    with scripted(nothing, Say("Paid.")) as server:
        assert (await answer_of(server, isinstance(nothing, Raw)))["text"] == "Paid."


async def test_an_answer_with_only_thinking_is_asked_for_once_more():
    thinks = events([{"reasoning_content": "Hm."}], "stop")
    with scripted(thinks, Say("Paid."), thinks) as server:
        assert (await answer_of(server, True))["text"] == "Paid."
        with pytest.raises(models.EmptyAnswer):
            await answer_of(server, True)
    assert len(server.requests) == 4


@whole_and_streamed
@pytest.mark.parametrize("second", ["Paid.", ""])
async def test_a_model_that_writes_no_token_after_a_tools_result_is_asked_once_more(second, streamed):
    no_tokens = {"prompt_tokens": 158_731, "total_tokens": 158_731}
    with scripted(Say("", usage=no_tokens), Say(second, usage=no_tokens)) as server:
        assert (await answer_of(server, streamed))["text"] == second
    assert len(server.requests) == 2


@pytest.mark.parametrize(("limit", "finish"), [(5, "length"), (6, "stop")])
async def test_a_stop_at_exactly_the_output_limit_is_a_cut(limit, finish):
    with scripted(Say("Quail", finish="stop")) as server:
        assert (await answer_of(server, False, max_output_tokens=limit))["finish"] == finish


def test_the_proxy_reads_the_usage_of_a_malformed_call_that_has_no_message():
    reader = AnswerReader("chat", is_stream=False)
    reader.feed(
        json.dumps({"choices": [{"finish_reason": "MALFORMED_FUNCTION_CALL"}], "usage": USAGE}).encode()
    )
    assert reader.usage(is_whole=True) == USAGE
    assert isinstance(answer_checks.ending_error(reader.answer), models.Garbage)


@whole_and_streamed
async def test_a_plan_declares_its_servers_word_for_done_as_the_error_says(streamed):
    with scripted(Say("Paid.", finish="Finished")) as server:
        with pytest.raises(models.Garbage) as raised:
            await answer_of(server, streamed, retries=0)
        assert "`done_reasons: [finished]`" in raised.value.hint
        answer = await answer_of(server, streamed, done_reasons=["finished"])
    assert (answer["text"], answer["finish"], "warning" in answer) == ("Paid.", "stop", False)


@pytest.mark.parametrize(
    ("word", "problems"), [("finished", 0), ("none", 0), ("MAX_TOKENS", 1), ("abort", 1)]
)
def test_a_plan_cannot_declare_a_known_failure_as_done(word, problems):
    settings = {"base_url": "http://127.0.0.1:1/v1", "model": "m", "done_reasons": [word]}
    written = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "p"}, "models": {"m": settings}}
    plan = parse(json.dumps(written | {"agents": {"a": {"use": "a:A"}}}).encode(), "plan.yaml")
    assert len(with_prices(plan, 0.0, {})[1]) == problems


@whole_and_streamed
async def test_text_without_a_reason_fails_unless_the_plan_declares_that_its_server_sends_none(streamed):
    whole = Reply({"choices": [{"message": {"content": "Paid."}, "finish_reason": None}]})
    with scripted(events([{"content": "Paid."}], None) if streamed else whole) as server:
        with pytest.raises(models.Garbage, match="has no finish reason") as raised:
            await answer_of(server, streamed, retries=0)
        assert "`done_reasons: [none]`" in raised.value.hint
        assert "warning" not in await answer_of(server, streamed, done_reasons=["none"])
        with pytest.raises(models.CutOff):
            await answer_of(server, streamed, provider="ollama", retries=0)


async def test_an_empty_answer_to_a_tools_result_has_a_warning():
    with scripted(Say("")) as server:
        assert "may be unfinished" in (await answer_of(server, False))["warning"]


@whole_and_streamed
@pytest.mark.parametrize(("name", "sent"), [("gemini-2.5-flash", "any__3d"), ("small-1", "3d")])
async def test_only_gemini_sees_another_name_for_a_tool_that_begins_with_a_digit(name, sent, streamed):
    tools = [{"type": "function", "function": {"name": tool}} for tool in ("3d", "_3d")]
    called = {**CALLED, "function": {"name": "3d", "arguments": "{}"}}
    messages = [AFTER_A_TOOL[0], {**AFTER_A_TOOL[1], "tool_calls": [called]}, AFTER_A_TOOL[2]]
    asked = {"messages": messages, "tools": tools, "tool_choice": tools[0]}
    with scripted(Say(calls=((sent, {}), ("_3d", {})))) as server:
        async with platform(model(server, model=name)) as p:
            if streamed:
                *_, answer = [part async for part in p.stream(WRITER, "chat_stream", **asked)]
            else:
                answer = await p.call(WRITER, "chat", **asked)
    (body,) = server.requests
    named = body["tools"][0], body["tool_choice"], body["messages"][1]["tool_calls"][0]
    assert {entry["function"]["name"] for entry in named} == {sent}
    assert [call["function"]["name"] for call in answer["message"]["tool_calls"]] == ["3d", "_3d"]


@pytest.mark.parametrize(
    ("arguments", "finish", "tokens", "code"),
    [
        ("", "tool_calls", 50, "model.output_limit"),
        ("", "", 7, "model.cut_off"),
        ("{}", "", 50, None),
        ("", "tool_calls", 7, None),
    ],
)
def test_a_call_that_may_be_cut_does_not_run_with_its_defaults(arguments, finish, tokens, code):
    tool = {"type": "function", "function": {"name": "refund", "parameters": {"properties": {"order": {}}}}}
    request = Request(messages=({"role": "user", "content": "Go."},), tools=(tool,))
    message = {
        "tool_calls": [
            {"id": "1", "type": "function", "function": {"name": "refund", "arguments": arguments}}
        ]
    }
    usage = {"prompt_tokens": 1, "completion_tokens": tokens}
    reader = AnswerReader("chat", is_stream=True, hides_usage=False)
    chunk = {"choices": [{"index": 0, "delta": message, "finish_reason": finish or None}], "usage": usage}
    reader.feed(f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n".encode())
    reader.usage(is_whole=True)
    error = answer_checks.answer_error(answer_checks.cut_at(reader.answer, 50), request, 50)
    assert (error and error.code) == code


def test_a_relays_own_stop_hides_no_cut():
    reader = AnswerReader("chat", is_stream=True, hides_usage=False)
    for delta, finish in (({"content": "half"}, "length"), ({}, "stop")):
        reader.feed(
            f"data: {json.dumps({'choices': [{'index': 0, 'delta': delta, 'finish_reason': finish}]})}\n\n".encode()
        )
    reader.feed(b"data: [DONE]\n\n")
    reader.usage(is_whole=True)
    assert reader.answer.finish == "length"
