"""Agents of all frameworks are agents of AIP: with the same guard, budget and kill switch."""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, INSTRUCTIONS, Library, find, results
from model_kit import model
from scripted_server import Raw, Say, Stall, Status, scripted
from skipped_deadlines import DEADLINE_S, expired

from aip.adapters import StepsExhausted
from aip.errors import (
    AgentFailed,
    AIPError,
    BudgetExceeded,
    DeadlineExceeded,
    InvalidPayload,
    Killed,
    UnknownCapability,
    UsageError,
)
from aip.models import CallLimitReached, Garbage, RateLimited
from aip.runtime.envelope import Envelope
from aip.testing import configured, platform

each_framework = pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)


@each_framework
async def test_a_framework_agent_uses_the_plans_model(framework: Any) -> None:
    with scripted(Say("Paris")) as server:
        async with platform(framework.kind(tools=()), model(server)) as p:
            assert await p.call("reader/a", "ask", prompt="Capital of France?") == "Paris"
    (request,) = server.requests
    assert request["model"] == "small-1", "which model answers is the plan's to say"
    assert [(said["role"], said["content"]) for said in request["messages"]] == [
        ("system", INSTRUCTIONS),
        ("user", "Capital of France?"),
    ]


@each_framework
async def test_tools_are_other_agents_capabilities_called_through_the_guard(framework: Any) -> None:
    with scripted(Say(calls=(find("Moby Dick"),)), Say("1851")) as server:
        async with platform(framework.kind(), Library, model(server), budget={"tokens": 10_000}) as p:
            assert await p.call("reader/a", "ask", prompt="When?") == "1851"
            (key,) = await p.call("library/any", "keys_seen")
            assert p.spent["tool_calls"] == 1
    assert key, "a tool's effects need a key that a repeated attempt has too"
    (offered, _) = server.requests[0]["tools"]
    assert offered["function"]["name"] == "book_find"
    assert offered["function"]["description"] == "Find a book by its title."
    assert offered["function"]["parameters"]["required"] == ["title"]
    assert json.loads(results(server.requests[1])[0]) == {"title": "Moby Dick", "year": 1851}


@each_framework
async def test_a_repeated_attempt_does_not_call_its_tools_again(framework: Any) -> None:
    with scripted(
        Say(calls=(find("A"),)), Say(calls=(find("A"),)), Raw(b"?"), Say(calls=(find("A"),)), Say("x")
    ) as server:
        async with platform(framework.kind(), Library, model(server, retries=0)) as p:
            with pytest.raises(Garbage):
                await p.call("reader/a", "ask", prompt="x", fields={"idempotency_key": "task-1"})
            await p.call("reader/a", "ask", prompt="x", fields={"idempotency_key": "task-1"})
            first, second, *again = await p.call("library/any", "keys_seen")
    assert first != second, "of one attempt, the same call twice is two pieces of work"
    assert len({first, second, *again}) == 3, "it goes on behind them, with a third call"


@each_framework
async def test_a_denial_goes_back_to_the_model_as_text(framework: Any) -> None:
    with scripted(Say(calls=(("book_burn", {"title": "X"}),)), Say("I may not")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            assert await p.call("reader/a", "ask", prompt="Burn it") == "I may not"
    assert results(server.requests[1]) == ["refused: only the librarian burns books"]


@each_framework
async def test_invalid_tool_arguments_are_reported_to_the_model(framework: Any) -> None:
    with scripted(Say(calls=(("book_find", {"name": "X"}),)), Say("well")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            assert await p.call("reader/a", "ask", prompt="x") == "well"
            assert await p.call("library/any", "keys_seen") == []
    assert "title" in results(server.requests[1])[0]


@each_framework
async def test_a_stream_yields_text_deltas_and_ends_with_the_answer(framework: Any) -> None:
    with scripted(Say(calls=(find("X"),)), Say("it is found")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            parts = [part async for part in p.stream("reader/a", "ask_stream", prompt="x")]
    assert [part["delta"] for part in parts if "delta" in part] == ["it ", "is ", "found"]
    assert parts[-1] == {"answer": "it is found", "usage": {"tokens": 34, "usd_micro": 44, "requests": 2}}


@each_framework
async def test_closing_a_stream_closes_the_connection_to_the_model(framework: Any) -> None:
    with scripted(Stall("one two three")) as server:
        async with platform(framework.kind(tools=()), model(server)) as p:
            parts: Any = p.stream("reader/a", "ask_stream", prompt="x")
            assert "delta" in await anext(parts)
            await parts.aclose()
            assert await asyncio.to_thread(server.closed_early.wait, 60)


@each_framework
async def test_a_cancelled_ask_closes_the_connection_to_the_model(framework: Any) -> None:
    with scripted(Stall()) as server:
        async with platform(framework.kind(tools=()), model(server)) as p:
            asking = asyncio.ensure_future(p.call("reader/a", "ask", prompt="x"))
            while not server.requests:
                await asyncio.sleep(0.01)
            asking.cancel()
            assert await asyncio.to_thread(server.closed_early.wait, 60)


@each_framework
async def test_a_deadline_reaches_into_a_tool(framework: Any) -> None:
    def is_in_tool() -> bool:
        (cell,) = p.cells.values()
        return any(turn.envelope.capability == "book.wait" for turn in cell.host.turns.values())

    with scripted(Say(calls=(("book_wait", {}),)), Say("late")) as server:
        async with platform(framework.kind(tools=["library.book.wait"]), Library, model(server)) as p:
            call = p.call("reader/a", "ask", prompt="x", timeout_s=DEADLINE_S)
            with pytest.raises(DeadlineExceeded):
                await expired(call, once=is_in_tool, platform=p)
    assert len(server.requests) == 1


# What ends it ---------------------------------------------------------------------------------------------------------


@each_framework
async def test_a_spent_budget_stops_the_agent_between_model_calls(framework: Any) -> None:
    dear = {"prompt_tokens": 3_000, "completion_tokens": 99}
    with scripted(Say(calls=(find("X"),), usage=dear), Say("no")) as server:
        async with platform(framework.kind(), Library, model(server), budget={"tokens": 3_500}) as p:
            with pytest.raises(BudgetExceeded):
                await p.call("reader/a", "ask", prompt="x")
            assert p.spent["tokens"] == 3_099
    assert len(server.requests) == 1


@each_framework
async def test_a_tool_call_over_budget_stops_the_agent_even_if_the_framework_catches_it(
    framework: Any,
) -> None:
    with scripted(Say(calls=(find("X"),)), Say("free after all")) as server:
        async with platform(framework.kind(), Library, model(server), budget={"tool_calls": 0}) as p:
            with pytest.raises(BudgetExceeded):
                await p.call("reader/a", "ask", prompt="x")
    assert len(server.requests) == 1, "no model is paid to talk about it"


class Warden:
    """A check of the guard, as policy and kill have theirs."""

    name = "warden"

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        return Killed("the library is closed") if envelope.capability == "book.find" else None


@each_framework
async def test_a_kill_order_stops_the_agent_and_is_not_shown_to_the_model(framework: Any) -> None:
    with scripted(Say(calls=(find("X"),)), Say("never mind")) as server:
        async with platform(framework.kind(), Library, model(server), checks=[Warden()]) as p:
            with pytest.raises(Killed, match="the library is closed"):
                await p.call("reader/a", "ask", prompt="x")
    assert len(server.requests) == 1


@each_framework
async def test_an_agent_stays_within_its_own_budget(framework: Any) -> None:
    dear = {"prompt_tokens": 3_000, "completion_tokens": 99}
    kind = configured(framework.kind(), budget={"tokens": 3_500})
    with scripted(Say(calls=(find("X"),), usage=dear), Say("no")) as server:
        async with platform(kind, Library, model(server)) as p:
            with pytest.raises(CallLimitReached):
                await p.call("reader/a", "ask", prompt="x")
    assert len(server.requests) == 1


@each_framework
async def test_a_model_that_always_finds_another_call_runs_out_of_steps(framework: Any) -> None:
    with scripted(lambda request: Say(calls=(find(f"book {len(request['messages'])}"),))) as server:
        async with platform(configured(framework.kind(), steps_max=4), Library, model(server)) as p:
            with pytest.raises(StepsExhausted) as caught:
                await p.call("reader/a", "ask", prompt="x")
    assert 2 <= len(server.requests) <= 4
    assert caught.value.details["framework"] == str(framework)
    assert "adapter_kit.py:" in caught.value.details["location"], "the author's own line"


@pytest.mark.matrix
@each_framework
@pytest.mark.parametrize(
    ("entry", "error"), [(Status(429), RateLimited), (Raw(b"\x00"), Garbage)], ids=["429", "garbage"]
)
async def test_endpoint_errors_surface_as_the_model_agents_errors(
    framework: Any, entry: Any, error: type[Exception]
) -> None:
    with scripted(entry) as server:
        async with platform(framework.kind(tools=()), model(server, retries=0)) as p:
            with pytest.raises(error):
                await p.call("reader/a", "ask", prompt="x")
    assert len(server.requests) == 1, "only the model agent tries again, and it reserves each attempt"


# Configuration --------------------------------------------------------------------------------------------------------


@each_framework
async def test_a_plan_may_say_which_model_and_which_tools(framework: Any) -> None:
    kind = configured(framework.kind(), "critic", model="big", tools=["library"])
    with scripted(Say("yes")) as server:
        async with platform(kind, Library, model(server, "models.big")) as p:
            assert await p.call("critic/a", "ask", prompt="x") == "yes"
    assert {tool["function"]["name"] for tool in server.requests[0]["tools"]} == {
        "book_find",
        "book_burn",
        "book_wait",
        "keys_seen",
    }


@each_framework
async def test_a_tool_can_be_selected_by_capability(framework: Any) -> None:
    with scripted(Say(calls=(find("Omoo"),)), Say("1847")) as server:
        kind = configured(framework.kind(), tools=["capability:book.find"])
        async with platform(kind, Library, model(server)) as p:
            assert await p.call("reader/a", "ask", prompt="When?") == "1847"
            assert len(await p.call("library/any", "keys_seen")) == 1


@pytest.mark.matrix
@each_framework
@pytest.mark.parametrize("injected", ["book_wait", "keys_seen", "models.writer.chat", "tools.git.push"])
async def test_a_tool_that_was_injected_is_never_called(framework: Any, injected: str) -> None:
    """Whatever a model was talked into, only what was offered leads to a call: here the framework answers it by itself."""
    with scripted(Say(calls=((injected, {"title": "x"}),)), Say("no")) as server:
        async with platform(framework.kind(), Library, model(server)) as p:
            with contextlib.suppress(
                AgentFailed
            ):  # The OpenAI SDK ends the run instead of telling its model.
                assert await p.call("reader/a", "ask", prompt="x") == "no"
            assert await p.call("library/any", "keys_seen") == []
    assert injected not in [tool["function"]["name"] for tool in server.requests[0]["tools"]]


@pytest.mark.matrix
@each_framework
@pytest.mark.parametrize(
    ("config", "error", "says"),
    [
        ({"tools": ["a b"]}, UsageError, "is not a tool"),
        ({"tools": ["library.book.write"]}, UnknownCapability, "has no capability 'book.write'"),
        ({"steps": 3}, InvalidPayload, "steps"),
    ],
)
async def test_a_wrong_configuration_fails_before_any_model_call(
    framework: Any, config: Any, error: type[Exception], says: str
) -> None:
    with scripted(Say("x")) as server:
        async with platform(configured(framework.kind(), **config), Library, model(server)) as p:
            with pytest.raises(error, match=says):
                await p.call("reader/a", "ask", prompt="x")
    assert server.requests == []


@each_framework
def test_agent_of_refuses_invalid_options(framework: Any) -> None:
    with pytest.raises(UsageError, match="is not a tool"):
        framework.kind(tools=["not a tool"])
    with pytest.raises(UsageError, match="steps_max=0"):
        framework.kind(steps_max=0)
    with pytest.raises(UsageError, match="what one run may use"):
        framework.kind(model=None)
