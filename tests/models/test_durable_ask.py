"""W1 to W4: the loop of an `LLMAgent` goes on where it was, with a model that never says the same twice."""

import itertools
from typing import Any

import pytest
from model_kit import model
from scripted_server import Raw, Say, scripted

import aip
from aip.errors import ApprovalNeeded, InputNeeded, to_record
from aip.models import Garbage, LLMAgent
from aip.models.input.window import READ_TOOL
from aip.runtime.guard.approval import APPROVED, Grant, denial, label
from aip.runtime.transcripts.transcript import Transcript, decode_entry
from aip.runtime.waits import approval_in
from aip.testing import configured, platform
from aip.testing.local_platform import RUN

KEY = {"idempotency_key": "work"}
made: list[str] = []
words = itertools.count()


class Support(LLMAgent):
    model = "writer"
    steps_max = 100
    memory = {"turns_max": 5}  # noqa: RUF012

    @aip.capability
    async def order(self, why: str) -> str:
        made.append("order")
        return f"a lamp, looked up {next(words)} " + "." * 200

    @aip.capability
    async def check(self, why: str, ctx: aip.Context) -> str:
        return str(await ctx.question("Is it broken?", bool, name="broken"))

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, why: str) -> str:
        made.append(f"refund {why}")
        return "refunded"


def doing(request: dict[str, Any]) -> Say:
    """Calls the tools that the last question names, one at each step."""
    messages = request["messages"]
    last = max(place for place, one in enumerate(messages) if one["role"] == "user")
    left = messages[last]["content"].split()[sum(one["role"] == "tool" for one in messages[last:]) :]
    if not left or left[0] == "hello":
        return Say(f"answer {next(words)} after {messages[-1]['content']}")
    return Say(calls=((left[0], {"why": f"wording {next(words)}"}),))


@pytest.fixture(autouse=True)
def fresh() -> None:
    made.clear()


async def approval_of(p, prompt: str):
    with pytest.raises(ApprovalNeeded) as raised:
        await p.call("support/a", "ask", prompt=prompt, fields=KEY)
    return approval_in(to_record(raised.value), RUN)


async def test_after_an_approval_the_call_that_was_shown_is_made_and_no_step_is_paid_again() -> None:
    with scripted(doing) as server:
        async with platform(Support, model(server), budget={"tokens": 10**6}) as p:
            question = await approval_of(p, "order refund")
            await p.call("support/a", "ask", prompt="hello")  # The conversation goes on meanwhile.
            fields = KEY | {"labels": ((APPROVED, label([Grant(question.digest, "role:editor")])),)}
            answers = {
                await p.call("support/a", "ask", prompt="order refund", fields=fields) for _ in range(2)
            }
            assert p.spent["tokens"] == 17 * 4
            await p.call("support/a", "ask", prompt="hello")
    assert made == ["order", f"refund {question.arguments['why']}"]
    assert len(answers) == 1, "a caller that lost the answer gets it again"
    asked_before = [one["content"] for one in server.requests[-1]["messages"] if one["role"] == "user"]
    assert asked_before == ["hello", "order refund", "hello"]


async def test_the_model_reads_a_denial_with_its_comment() -> None:
    with scripted(doing) as server:
        async with platform(Support, model(server)) as p:
            p.answers[(await approval_of(p, "refund")).digest] = denial("user:ada", "it works")
            answer = await p.call("support/a", "ask", prompt="refund", fields=KEY)
    assert answer.endswith("refused: user:ada denied this: it works")
    assert made == []


async def test_a_stream_goes_on_after_a_question() -> None:
    with scripted(doing) as server:
        async with platform(Support, model(server)) as p:

            async def read() -> list[Any]:
                cell, envelope = p._envelope(
                    "support/a", "ask_stream", {"prompt": "order check"}, 2, None, KEY
                )
                return [part async for part in cell.dispatch_stream(envelope)]

            with pytest.raises(InputNeeded):
                await read()
            p.answers["broken"] = True
            first, again = await read(), await read()
    assert (len(server.requests), made) == (3, ["order"])
    assert first[-1] == again[-1]


@pytest.mark.parametrize("rejected", [False, True], ids=["failed", "rejected by its run"])
async def test_a_retry_asks_the_model_anew_after_the_last_tool(rejected: bool) -> None:
    schema = {"type": "object", "required": ["ok"]}
    ends = (Say('{"ok": 1}'),) if rejected else (Say("no JSON"), Raw(b"?"))
    with scripted(doing, *ends, Say('{"ok": 2}')) as server:
        async with platform(configured(Support, output=schema), model(server, retries=0)) as p:

            def attempt(number: int):
                fields = KEY | {"labels": (("attempt", f"r/t/0/1.{number}"),)}
                return p.call("support/a", "ask", prompt="order", fields=fields)

            if rejected:
                assert [await attempt(1), await attempt(1)] == [{"ok": 1}] * 2
            else:
                with pytest.raises(Garbage):
                    await attempt(1)
            assert await attempt(2) == {"ok": 2}
    assert made == ["order"]


async def test_bytes_grow_with_the_length_of_a_loop_and_each_request_can_be_read_whole() -> None:
    sizes = []
    for steps in (5, 50):
        with scripted(doing) as server:
            async with platform(Support, model(server)) as p:
                await p.call("support/a", "ask", prompt="order " * steps)
                (log,) = p.steps.table.logs.values()
        sizes.append(sum(map(len, log.entries)) / steps)
        assert len(log.entries) == 4 * steps + 6
    assert sizes[1] <= sizes[0] < 2_500
    transcript = Transcript(map(decode_entry, log.entries))
    requests = [transcript.request(step) for step in transcript.steps.values() if step.begun.kind == "model"]
    assert [(one["messages"], one["tools"]) for one in requests] == [
        (one["messages"], [*one["tools"], READ_TOOL]) for one in server.requests
    ]
