"""Streams from the public bug reports of other projects."""

import json

import pytest
from model_kit import model
from scripted_server import USAGE, Raw, scripted

from aip.errors import AIPError
from aip.testing import platform


def event(document):
    return b"data: %b\n\n" % json.dumps(document).encode()


def chunk(text, finish=None, **more):
    return event({"choices": [{"delta": {"content": text}, "finish_reason": finish}], **more})


async def answer_to(stream, **config):
    with scripted(Raw(stream, "text/event-stream")) as server:
        async with platform(model(server, retries=0, **config)) as p:
            parts = p.stream("models.writer/a", "chat_stream", messages=[{"role": "user", "content": "Hi"}])
            return [part async for part in parts][-1]


@pytest.mark.parametrize(
    "error",
    [
        {"type": "error", "error": "it failed"},
        {"object": "error", "message": "it failed"},
        {"type": "error", "message": "it failed"},
    ],
)
async def test_an_error_before_done_is_no_answer(error):
    """After github.com/Mantitup-Org/vista/issues/84."""
    with pytest.raises(AIPError, match="it failed"):
        await answer_to(chunk("It is 1") + event(error) + b"data: [DONE]\n\n")


async def test_a_last_line_without_its_end_is_read():
    """After github.com/vultisig/vultisig-sdk/pull/231."""
    stream = b": ping\n\n" + chunk("It is 1") + chunk("20.", "stop", usage=USAGE).rstrip()
    answer = await answer_to(stream.replace(b"data: ", b"data:"))
    assert (answer["text"], answer["usage"]["tokens"]) == ("It is 120.", 17)


async def test_a_byte_order_mark_hides_no_text():
    assert (await answer_to(b"\xef\xbb\xbf" + chunk("1") + chunk("20", "stop")))["text"] == "120"


async def test_no_call_of_a_cut_batch_is_handed_out():
    """After github.com/OpenRouterTeam/typescript-agent/pull/125."""
    calls = [
        {"type": "function_call", "name": "pay", "arguments": text} for text in ('{"usd": 1}', '{"usd": 2')
    ]
    response = {"output": calls, "incomplete_details": {"reason": "max_output_tokens"}}
    with pytest.raises(AIPError, match="the call of pay was cut off"):
        await answer_to(event({"type": "response.incomplete", "response": response}), api="responses")


def call_delta(index, arguments, **named):
    function = {"arguments": arguments, **({"name": "pay"} if named else {})}
    return event({"choices": [{"delta": {"tool_calls": [{"index": index, "function": function, **named}]}}]})


def arguments_in(answer):
    return [json.loads(call["arguments"]) for call in answer["tool_calls"]]


async def test_of_two_calls_with_one_index_and_one_id_neither_passes_for_the_only_one():
    """After github.com/diegosouzapw/OmniRoute/issues/11044."""
    stream = call_delta(0, '{"usd": 1}', id="c") + call_delta(0, '{"usd": 2}', id="c")
    (call,) = (await answer_to(stream + chunk("", "tool_calls")))["tool_calls"]
    assert call["arguments"] == '{"usd": 1}{"usd": 2}'  # This is no JSON, so no tool runs.


async def test_interleaved_pieces_go_to_their_own_calls():
    """After github.com/maximhq/bifrost/issues/1829."""
    stream = call_delta(0, '{"usd"', id="a") + call_delta(1, '{"usd"', id="b")
    stream += call_delta(0, ": 1}") + call_delta(1, ": 2}") + chunk("", "tool_calls")
    assert arguments_in(await answer_to(stream)) == [{"usd": 1}, {"usd": 2}]


async def test_a_call_whose_pieces_have_new_ids_keeps_its_arguments():
    """After github.com/poolsideai/pool/issues/9."""
    stream = call_delta(0, "", id="a")
    for id, arguments in ("b", '{"usd"'), ("c", ": 1}"):
        piece = {"index": 0, "id": id, "function": {"arguments": arguments}}
        stream += event({"choices": [{"delta": {"tool_calls": [piece]}}]})
    assert arguments_in(await answer_to(stream + chunk("", "tool_calls"))) == [{"usd": 1}]


async def test_a_call_whose_pieces_have_new_ids_and_its_name_is_refused():
    """Its first piece would otherwise run as a call of its own, with the default arguments."""
    stream = b"".join(
        call_delta(0, text, id=id) for id, text in zip("abc", ["", '{"usd"', ": 1}"], strict=True)
    )
    with pytest.raises(AIPError, match="parts of one call"):
        await answer_to(stream + chunk("", "tool_calls"))


async def test_calls_that_share_an_id_get_ids_of_their_own():
    stream = b"".join(call_delta(index, "{}", id=id) for index, id in enumerate(["c_2", "c", "c"]))
    calls = (await answer_to(stream + chunk("", "tool_calls")))["tool_calls"]
    assert [call["id"] for call in calls] == ["c_2", "c", "c_2_2"]


async def test_content_may_be_a_list_of_parts():
    """After github.com/livekit/agents/pull/6625."""
    thinking = {"type": "thinking", "thinking": [{"type": "text", "text": "Hm."}]}
    stream = chunk([thinking]) + chunk([{"type": "text", "text": "It is 1"}]) + chunk("20.", "stop")
    assert (await answer_to(stream))["text"] == "It is 120."


async def test_the_halves_of_an_emoji_are_joined():
    """After github.com/elizaOS/eliza/issues/30904."""
    assert (await answer_to(chunk("Hi \ud83d") + chunk("\ude00!", "stop")))["text"] == "Hi \U0001f600!"
    written_out = "\\ud83d"
    assert (await answer_to(chunk(written_out) + chunk(" \U0001f600", "stop")))[
        "text"
    ] == f"{written_out} \U0001f600"
