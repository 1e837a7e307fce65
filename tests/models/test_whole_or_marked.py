"""Answers, histories and summaries are whole, or say what they lack. A stopped stream costs what it can have used."""

import pytest
from model_kit import PRICES, model
from scripted_server import Reply, Say, scripted

import aip
from aip.errors import AIPError
from aip.models.exchange import CONTINUATIONS_MAX
from aip.models.history import for_endpoint
from aip.models.input.chat_history import CUT_MARK
from aip.models.input.window import GAP
from aip.models.meter import Bound, StreamMeter
from aip.models.prices import Prices
from aip.models.summary import INCOMPLETE
from aip.testing import configured, platform

HI = [{"role": "user", "content": "Hi"}]
SEARCH = {"type": "server_tool_use", "id": "srvtoolu_1", "name": "web_search", "input": {"query": "rain"}}
FOUND = {"type": "web_search_tool_result", "tool_use_id": "srvtoolu_1", "content": []}


def clerk(**config):
    return configured(aip.LLMAgent, "clerk", {"model": "writer", **config})


def piece(reason, *blocks):
    return Reply({"stop_reason": reason, "content": blocks, "usage": {"input_tokens": 9, "output_tokens": 1}})


@pytest.mark.parametrize("capability", ["chat", "chat_stream"])
async def test_a_paused_answer_is_continued_and_goes_back_whole(capability):
    first, last = {"type": "text", "text": "So: "}, {"type": "text", "text": "rain."}
    cited = {**last, "citations": [{"url": "https://example.com"}]}
    with scripted(
        piece("pause_turn", SEARCH), piece("pause_turn", FOUND, first), piece("end_turn", cited)
    ) as server:
        async with platform(model(server, api="messages", web_search=True)) as p:
            *_, answer = [
                part async for part in p.stream("models.writer/a", capability, messages=HI, web_search={})
            ]
            await p.call("models.writer/a", "chat", messages=[*HI, answer["message"], *HI], web_search={})
    assert (answer["text"], answer["finish"], answer["usage"]["tokens"]) == ("So: rain.", "stop", 30)
    assert answer["citations"][0]["start_index"] == len("So: ")
    sent_back = [request["messages"][1]["content"] for request in server.requests[1:]]
    assert sent_back == [[SEARCH], [SEARCH, FOUND, first], [SEARCH, FOUND, first, last]]


async def test_continuations_have_a_limit():
    with scripted(piece("pause_turn", SEARCH)) as server:
        async with platform(model(server, api="messages", web_search=True)) as p:
            with pytest.raises(AIPError, match="still paused"):
                await p.call("models.writer/a", "chat", messages=HI, web_search={})
    assert len(server.requests) == 1 + CONTINUATIONS_MAX


async def test_the_caller_and_the_next_turn_read_that_an_answer_was_cut():
    with scripted(Say("It is 1", finish="length")) as server:
        async with platform(clerk(memory={"turns_max": 1}), model(server)) as p:
            for prompt in "abc":
                assert await p.call("clerk/a", "ask", prompt=prompt) == "It is 1" + CUT_MARK
    assert [message["content"] for message in server.requests[2]["messages"]] == [
        GAP + "b",
        "It is 1" + CUT_MARK,
        "c",
    ]


async def test_truncated_number_is_not_a_valid_output():
    with scripted(Say("1", finish="length")) as server:
        async with platform(clerk(output={"type": "integer"}), model(server)) as p:
            with pytest.raises(AIPError, match="cut off"):
                await p.call("clerk/a", "ask", prompt="How much?")


@pytest.mark.parametrize("summary", [Say("Ada owes 1", finish="length"), Say("long " * 1_000)])
async def test_a_summary_that_breaks_off_says_so(summary):
    with scripted(lambda request: summary if "Summarise" in str(request) else Say("ok")) as server:
        async with platform(clerk(memory={"turns_max": 1, "summary": True}), model(server)) as p:
            for prompt in "abc":
                await p.call("clerk/a", "ask", prompt=prompt)
    assert INCOMPLETE in server.requests[-1]["messages"][0]["content"]


def test_a_translated_answer_keeps_its_refusal_and_marks_its_picture():
    message = {
        "role": "assistant",
        "refusal": "No.",
        "content": [{"type": "image_url", "image_url": "data:,"}],
    }
    (sent,) = for_endpoint([message], "any", as_written=False)
    assert sent["content"] == "No.\n[Not shown: a part of the type image_url.]"


@pytest.mark.parametrize(
    ("texts_at_s", "stop_at_s", "output_tokens"),
    [([], 2, 3_000), (range(1, 61), 60, 2_300), ([1, 5], 6, 7_010), ([], 60, 16_000)],
)
def test_a_stopped_stream_costs_its_text_and_its_silence(texts_at_s, stop_at_s, output_tokens):
    meter = StreamMeter(iter([0, *texts_at_s, stop_at_s]).__next__)
    for _ in texts_at_s:
        meter.add("word ")
    used = meter.stopped(Bound(100, 16_000, 16_100, 32_100), Prices(**PRICES))
    assert (used.output_tokens, used.usd_micro, used.reported) == (
        output_tokens,
        100 + 2 * output_tokens,
        False,
    )
