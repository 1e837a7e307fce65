"""A call that meets an outage goes to the next model, through the guard again."""

import random
import time
from typing import Any

import pytest
from model_kit import model
from scripted_server import Drop, Half, Raw, Reply, Say, Stall, Status, scripted

import aip
from aip.errors import AIPError, BudgetExceeded, Denied, InputNeeded, Killed
from aip.models import CallLimitReached, CutOff, LLMAgent, Rejected, Unreachable
from aip.orchestration.breaker import BreakerCheck, BreakerConfig, Breakers, BreakerState
from aip.orchestration.parse import parse
from aip.orchestration.parse.check import check
from aip.runtime.envelope import Envelope
from aip.testing import configured, platform

HELLO = [{"role": "user", "content": "Hello"}]
DOWN = Status(503)


class Asker(aip.Agent):
    @aip.capability
    async def chat_with(self, ctx: aip.Context, limit: dict[str, int] | None = None) -> Any:
        return await ctx.model("writer").chat(messages=HELLO, limit=limit)

    @aip.capability
    async def stream_with(self, ctx: aip.Context) -> list[Any]:
        return [part async for part in ctx.stream("models.writer", "chat_stream", {"messages": HELLO})]

    @aip.capability
    async def narrowly(self, ctx: aip.Context) -> Any:
        return await ctx.only("models.writer.*").model("writer").chat(messages=HELLO)

    @aip.capability
    async def hastily(self, ctx: aip.Context) -> Any:
        return await ctx.call("models.writer", "chat", {"messages": HELLO}, timeout_s=3)


class Border:
    """Denies the calls of some models, and keeps all that it sees."""

    name = "border"

    def __init__(self, *closed: str) -> None:
        self.closed = closed
        self.seen: list[Envelope] = []

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        self.seen.append(envelope)
        return Denied("this data stays here") if envelope.recipient.startswith(self.closed) else None


def two(first: Any, second: Any) -> tuple[Any, ...]:
    return model(first, fallback=["second"]), model(second, "models.second", retries=0)


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (DOWN, "model.unreachable"),
        (Status(429, {"retry-after": "30"}), "model.rate_limited"),
        (Reply({"error": {"code": "insufficient_quota"}}, 429), "model.quota"),
        (Drop(), "model.cut_off"),
        (Raw(b"{no JSON"), "model.garbage"),
    ],
)
async def test_after_an_outage_the_next_model_answers_and_says_so(failure: Any, code: str) -> None:
    with scripted(failure) as first, scripted(Say("Hi there")) as second:
        async with platform(Asker, *two(first, second), budget={"tokens": 10**6}) as p:
            whole = await p.call("asker/a", "chat_with")
            *deltas, last = await p.call("asker/a", "stream_with")
            assert p.spent["tokens"] == whole["usage"]["tokens"] + last["usage"]["tokens"]
    assert "".join(part["delta"] for part in deltas) == "Hi there"
    for answer in (whole, last):
        assert (answer["text"], answer["model"]) == ("Hi there", "second")
        assert answer["instead_of"] == [{"model": "writer", "code": code}]


async def test_the_first_model_is_asked_again_with_the_next_call() -> None:
    with scripted(DOWN, Say("back")) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second)) as p:
            await p.call("asker/a", "chat_with")
            answer = await p.call("asker/a", "chat_with")
    assert answer["model"] == "writer"
    assert "instead_of" not in answer


async def test_retries_that_the_plan_asks_for_come_before_the_fallback() -> None:
    with scripted(DOWN, Say("back")) as first:
        async with platform(Asker, model(first, fallback=["second"], retries=1)) as p:
            assert (await p.call("asker/a", "chat_with"))["model"] == "writer"


async def test_a_task_or_a_client_that_calls_the_model_gets_the_fallback_too() -> None:
    with scripted(DOWN) as first, scripted(Say("Hi")) as second:
        async with platform(*two(first, second), budget={"tokens": 10**6}) as p:
            whole = await p.call("models.writer/any", "chat", messages=HELLO)
            parts = [part async for part in p.stream("models.writer/any", "chat_stream", messages=HELLO)]
            assert p.spent["tokens"] == 2 * 17
    assert whole["model"] == parts[-1]["model"] == "second"
    assert whole["instead_of"] == [{"model": "writer", "code": "model.unreachable"}]


async def test_an_open_circuit_sends_the_call_on_without_asking_the_first_model() -> None:
    breakers = Breakers(BreakerConfig(open_s=300.0), random.Random(0))
    breakers.of(("models.writer", "chat")).enter(BreakerState.OPEN, time.time())
    with scripted(Say("no")) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second), checks=[BreakerCheck(breakers)]) as p:
            answer = await p.call("asker/a", "chat_with")
    assert answer["instead_of"] == [{"model": "writer", "code": "refused.circuit_open"}]
    assert first.requests == []


@pytest.mark.nightly
async def test_a_model_that_is_silent_for_all_the_time_of_a_call_is_passed_over() -> None:
    with scripted(Stall()) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second)) as p:
            assert (await p.call("asker/a", "hastily"))["model"] == "second"


async def test_the_second_call_is_the_callers_own_message() -> None:
    border = Border()
    with scripted(DOWN) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second), checks=[border], budget={"tokens": 10**6}) as p:
            await p.call("asker/a", "chat_with", fields={"labels": (("data", "pii"),)})
    one, other = (one for one in border.seen if one.capability == "chat")
    assert other.recipient == "models.second/any"
    for field in ("sender", "credential", "labels", "budget", "run", "causation", "payload"):
        assert getattr(other, field) == getattr(one, field)


async def test_data_that_may_not_leave_does_not_reach_the_fallback() -> None:
    with scripted(DOWN) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second), checks=[Border("models.second")]) as p:
            with pytest.raises(Unreachable, match="its fallback second: this data stays here"):
                await p.call("asker/a", "chat_with")
        async with platform(Asker, *two(first, second)) as p:
            with pytest.raises(Unreachable) as raised:
                await p.call("asker/a", "narrowly")
    assert raised.value.details["models"][1]["code"] == "refused.credential"
    assert second.requests == []


async def test_fallbacks_of_fallbacks_come_first_and_each_model_is_asked_once() -> None:
    with scripted(DOWN) as down, scripted(Say("Hi")) as up:
        models = (
            model(down, fallback=["b", "denied", "c", "d"], retries=0),
            model(down, "models.b", fallback=["c", "writer"], retries=0),
            model(down, "models.c", retries=0),
            model(up, "models.denied"),
            model(up, "models.d"),
        )
        async with platform(Asker, *models, checks=[Border("models.denied")]) as p:
            answer = await p.call("asker/a", "chat_with")
    assert [one["model"] for one in answer["instead_of"]] == ["writer", "b", "c", "denied"]
    assert (answer["model"], len(down.requests), len(up.requests)) == ("d", 3, 1)


async def test_a_kill_order_a_denial_a_spent_budget_and_a_wrong_request_are_no_outage() -> None:
    with scripted(Status(400)) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second)) as p:
            with pytest.raises(Rejected):
                await p.call("asker/a", "chat_with")
            p.kill("models.writer/any")
            with pytest.raises(Killed):
                await p.call("asker/a", "chat_with")
        async with platform(Asker, *two(first, second), checks=[Border("models.writer")]) as p:
            with pytest.raises(Denied):
                await p.call("asker/a", "chat_with")
        async with platform(Asker, *two(first, second), budget={"tokens": 10}) as p:
            with pytest.raises(BudgetExceeded):
                await p.call("asker/a", "chat_with")
    assert second.requests == []


async def test_a_stream_that_has_begun_does_not_fall_back() -> None:
    with scripted(Half("Once upon")) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second)) as p:
            with pytest.raises(CutOff):
                await p.call("asker/a", "stream_with")
    assert second.requests == []


async def test_the_limit_of_a_call_holds_for_all_its_models_together() -> None:
    with scripted(Drop()) as first, scripted(Say("Hi")) as second:
        async with platform(Asker, *two(first, second)) as p:
            with pytest.raises(CallLimitReached) as raised:
                await p.call("asker/a", "chat_with", limit={"tokens": 1_000})
    assert raised.value.details["usage"]["tokens"] > 500, "the broken attempt was charged in full"
    assert second.requests == []


class Careful(LLMAgent):
    model = "writer"

    @aip.capability
    async def confirm(self, ctx: aip.Context) -> bool:
        return bool(await ctx.question("Sure?", bool, name="sure"))


async def test_a_repeated_attempt_gets_the_recorded_answer_of_the_fallback() -> None:
    key = {"idempotency_key": "work"}
    with scripted(DOWN, Say("done")) as first, scripted(Say(calls=(("confirm", {}),))) as second:
        async with platform(configured(Careful), *two(first, second)) as p:
            with pytest.raises(InputNeeded):
                await p.call("careful/a", "ask", prompt="Go", fields=key)
            p.answers["sure"] = True
            assert await p.call("careful/a", "ask", prompt="Go", fields=key) == "done"
    assert [len(request["messages"]) for request in first.requests] == [1, 3]
    assert len(second.requests) == 1


async def test_the_opaque_fields_of_one_vendor_reach_no_other_and_go_back_to_their_own() -> None:
    call = {"id": "c1", "type": "function", "function": {"name": "confirm", "arguments": "{}"}}
    signed = {**call, "extra_content": {"google": {"thought_signature": "SIGNED-BY-FIRST"}}}
    message = {"role": "assistant", "reasoning_content": "THOUGHT-OF-FIRST", "tool_calls": [signed]}
    of_first = Reply({"choices": [{"message": message, "finish_reason": "tool_calls"}]})
    blocks = [
        {"type": "thinking", "thinking": "THOUGHT-OF-SECOND", "signature": "SIGNED-BY-SECOND"},
        {"type": "tool_use", "id": "c2", "name": "confirm", "input": {}},
    ]
    of_second = Reply({"type": "message", "role": "assistant", "content": blocks, "stop_reason": "tool_use"})
    with scripted(of_first, DOWN, Say("done")) as first, scripted(of_second) as second:
        models = model(first, fallback=["second"]), model(second, "models.second", api="messages")
        async with platform(Careful, *models, answers={"sure": True}) as p:
            assert await p.call("careful/a", "ask", prompt="Go") == "done"
    to_first, to_second = str(first.requests[-1]), str(second.requests)
    assert "c1" in to_second
    assert "FIRST" not in to_second
    assert "c2" in to_first
    assert "SECOND" not in to_first
    assert "SIGNED-BY-FIRST" in to_first
    assert "THOUGHT-OF-FIRST" in to_first


@pytest.mark.parametrize(
    ("fallbacks", "said"),
    [
        ({"a": "b, c", "b": "c"}, []),
        ({"a": "bb"}, ["models.a.fallback: the plan has no model"]),
        ({"a": "a"}, ["leads back to it: a → a"]),
        ({"a": "b", "b": "c", "c": "b"}, ["b → c → b", "c → b → c"]),
    ],
)
def test_the_check_of_a_plan_refuses_unknown_models_and_circles(
    fallbacks: dict[str, str], said: list[str]
) -> None:
    models = "".join(
        f"  {name}: {{base_url: 'http://127.0.0.1:1/v1', model: m, fallback: [{fallbacks.get(name, '')}]}}\n"
        for name in "abc"
    )
    agents = "agents: {x: {use: 'aip.models:LLMAgent', config: {model: a}}}\n"
    source = f"apiVersion: aip/v3\nkind: Plan\nmetadata: {{name: p}}\n{agents}models:\n{models}"
    problems = check(parse(source.encode(), "plan.yaml"), {})
    assert len(problems) == len(said)
    assert all(words in problem.message for words, problem in zip(said, problems, strict=True))
