"""Endpoints of different vendors (`vendors.py`): each is understood, and each failure has an error, a cost and a hint."""

import json
from typing import Any

import pytest
from model_kit import model
from scripted_server import Raw, Reply, scripted
from vendors import FAILURES, VENDORS, Failure, Vendor, endpoint, events

import aip
from aip.models import LLMAgent, RateLimited, Unreachable
from aip.runtime.turns.agent_type import AgentType
from aip.testing import configured, platform

HELLO = [{"role": "user", "content": "hello"}]
each_vendor = pytest.mark.parametrize("vendor", VENDORS, ids=lambda vendor: vendor.name)
each_failure = pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: failure.name)


class Adder(aip.Agent):
    @aip.capability
    async def add(self, a: int, b: int) -> int:
        return a + b


def thinker(**config: Any) -> AgentType:
    return configured(LLMAgent, "thinker", {"model": "writer", "tools": ["adder.add"], **config})


@each_vendor
async def test_both_calls_of_an_answer_are_made_and_the_next_step_is_taken(vendor: Vendor) -> None:
    for streamed in (False, True):
        with scripted(endpoint(vendor)) as server:
            async with platform(
                thinker(), Adder, model(server, **vendor.config), budget={"tokens": 10**6}
            ) as p:
                if streamed:
                    parts = [part async for part in p.stream("thinker/a", "ask_stream", prompt="add them")]
                    assert parts[-1]["answer"] == "".join(part.get("delta", "") for part in parts) == "3 30"
                else:
                    assert await p.call("thinker/a", "ask", prompt="add them") == "3 30"
                assert p.spent["tokens"] == 2 * vendor.tokens
        assert len(server.requests) <= vendor.requests + 1


@each_vendor
async def test_a_conversation_goes_on_after_the_death_of_its_cell(vendor: Vendor) -> None:
    with scripted(endpoint(vendor)) as server:
        async with platform(thinker(memory={"turns_max": 4}), Adder, model(server)) as p:
            await p.call("thinker/a", "ask", prompt="add them")
            lost = p.cells.pop("cell-test-0")
            p.add_cell("cell-test-0", generation=lost.generation + 1).start()
            assert (
                await p.call("thinker/a", "ask", prompt="and again") == "3 30"
            )  # Refused, were anything lost.
            assert [message["content"] for message in server.requests[-1]["messages"][2:6]] == [
                "3",
                "30",
                "3 30",
                "and again",
            ]
            await lost.stop()


def as_stream(reply: Reply) -> Reply | Raw:
    """The same failure from an endpoint that streams: an error status and an error in the body come as they are."""
    if reply.status != 200 or "choices" not in reply.document:
        return reply
    (choice,) = reply.document["choices"]
    return events([choice["message"]], choice["finish_reason"], reply.document["usage"])


@each_failure
async def test_each_failure_has_its_own_error_and_is_paid_once_at_most(failure: Failure) -> None:
    for capability in ("chat", "chat_stream"):
        with scripted(failure.reply if capability == "chat" else as_stream(failure.reply)) as server:
            async with platform(model(server, retries=1), budget={"tokens": 10_000}) as p:
                with pytest.raises(failure.error) as caught:
                    if capability == "chat":
                        await p.call("models.writer/any", capability, messages=HELLO)
                    else:
                        _ = [part async for part in p.stream("models.writer/any", capability, messages=HELLO)]
                assert p.spent.get("tokens", 0) == failure.tokens
        assert type(caught.value) is failure.error
        assert caught.value.retryable == caught.value.retried
        assert failure.hint in caught.value.hint
        # What was read cannot be unsaid: a stream that has begun is not begun again.
        assert len(server.requests) == failure.requests


async def test_a_vendor_that_breaks_off_after_some_words_is_not_asked_again() -> None:
    # OpenRouter, "Handling errors during streaming": an event with `error` beside choices that end with `error`.
    gone = {"error": {"code": 502, "message": "gone"}, "choices": [{"delta": {}, "finish_reason": "error"}]}
    with scripted(events([{"content": "half"}, gone], "stop")) as server:
        async with platform(model(server)) as p:
            parts = []
            with pytest.raises(Unreachable, match="gone"):
                async for part in p.stream("models.writer/any", "chat_stream", messages=HELLO):
                    parts.append(part)
    assert parts == [{"delta": "half"}]
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (Reply({"error": {"message": "later"}}, 429, {"retry-after": "90"}), RateLimited),
        (Reply({"error": {"message": "later"}}, 503, {"retry-after": "90"}), Unreachable),
        (
            Reply({"error": {"message": "later"}}, 429, {"retry-after-ms": "90000", "retry-after": "1"}),
            RateLimited,
        ),
    ],
)
async def test_long_retry_after_is_raised_to_the_caller(reply: Reply, error: type[Exception]) -> None:
    with scripted(reply) as server:
        async with platform(thinker(tools=[]), model(server)) as p:
            with pytest.raises(error, match="a pause of 90 s") as caught:
                await p.call("thinker/a", "ask", prompt="x")
    assert len(server.requests) == 1
    assert isinstance(caught.value, aip.AIPError)
    assert caught.value.details["retry_after_s"] == 90


async def test_a_field_that_was_refused_is_not_sent_again() -> None:
    openai = VENDORS[0]
    with scripted(endpoint(openai)) as server:
        async with platform(model(server)) as p:
            for _ in range(3):
                await p.call("models.writer/any", "chat", messages=HELLO)
    assert ["max_tokens" in request for request in server.requests] == [True, False, False, False]


async def test_arguments_that_are_no_json_do_not_spoil_the_next_request() -> None:
    broken = {"id": "c", "type": "function", "function": {"name": "add", "arguments": "{a: 1}"}}
    ollama = next(vendor for vendor in VENDORS if vendor.name == "ollama")
    vendor = Vendor("ollama", "", {"role": "assistant", "tool_calls": [broken]}, [], ollama.refuses)
    with scripted(endpoint(vendor)) as server:
        async with platform(thinker(), Adder, model(server)) as p:
            assert "must be one JSON object" in await p.call("thinker/a", "ask", prompt="x")
    assert json.loads(server.requests[1]["messages"][-2]["tool_calls"][0]["function"]["arguments"]) == {}
