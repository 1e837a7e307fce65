"""Tests without a model: a scripted one, and a transcript that is played."""

import json
from pathlib import Path
from typing import Any

import pytest

import aip
from aip.errors import ApprovalDenied, InvalidPayload, NotFound
from aip.models import RateLimited
from aip.orchestration.stored_runs.transcript_view import view
from aip.testing import ScriptedModel, configured, platform, play, tool_call

made: list[str] = []


class Shop(aip.Agent):
    @aip.capability("ticket.open")
    async def open(self, text: str) -> int:
        made.append("ticket")
        return 7


class Support(aip.LLMAgent):
    instructions = "You are the shop's support."
    model = "writer"
    tools = ("shop.ticket",)
    memory = {"turns_max": 3}  # noqa: RUF012
    thing = "a lamp"

    @aip.capability
    async def order(self, order_id: str) -> str:
        made.append("order")
        return self.thing

    @aip.capability(effect=True, approval=aip.Approval("role:editor", when="usd > 50"))
    async def refund(self, order_id: str, usd: float) -> str:
        made.append("refund")
        return "refunded"


REFUND = tool_call("refund", order_id="A17", usd=80)
LOOP = ([tool_call("order", order_id="A17"), tool_call("ticket_open", text="broken")], REFUND, "It is done.")


@pytest.fixture(autouse=True)
def fresh() -> None:
    made.clear()


@pytest.mark.parametrize(("decision", "read"), [(True, "refunded"), ("too late", "denied this: too late")])
async def test_a_script_calls_tools_and_the_approver_decides(decision: Any, read: str) -> None:
    model = ScriptedModel("writer", *LOOP)
    async with platform(Support, Shop, model, approver=lambda _: decision) as p:
        assert await p.call("support/ada", "ask", prompt="Refund A17") == "It is done."
    assert [one.arguments for one in p.approvals] == [{"order_id": "A17", "usd": 80}]
    assert model.requests[2]["messages"][-1]["content"].endswith(read)
    assert len(model.requests) == 3


async def test_a_denial_fails_a_call_that_is_not_durable() -> None:
    async with platform(Support, approver=lambda _: False) as p:
        with pytest.raises(ApprovalDenied):
            await p.call("support/ada", "refund", order_id="A17", usd=80)
    assert made == []


async def test_a_script_has_values_functions_errors_streams_and_an_end() -> None:
    script = ({"ok": True}, lambda request: request["messages"][-1]["content"], RateLimited("slow down"))
    thinker = configured(aip.LLMAgent, "thinker", model="writer")
    typed = configured(aip.LLMAgent, "typed", model="writer", output={"type": "object"})
    async with platform(thinker, typed, ScriptedModel("writer", *script)) as p:
        assert await p.call("typed/a", "ask", prompt="?") == {"ok": True}
        parts = [part async for part in p.stream("thinker/a", "ask_stream", prompt="two words")]
        assert [part.get("delta") for part in parts] == ["two ", "words", None]
        with pytest.raises(RateLimited):
            await p.call("thinker/a", "ask", prompt="?")
        with pytest.raises(aip.AgentFailed, match="asked for answer 4, and its script has 3"):
            await p.call("thinker/a", "ask", prompt="?")


async def saved(capability: str = "ask") -> dict[str, Any]:
    """The transcript of the second turn of a conversation."""
    async with platform(Support, Shop, ScriptedModel("writer", "Hi.", *LOOP), approver=lambda _: True) as p:
        await p.call("support/ada", "ask", prompt="Hello")
        await p.call("support/ada", capability, prompt="Refund A17")
    made.clear()
    return json.loads(json.dumps(view(list(p.steps.table.logs.values())[-1], whole=True)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_a_transcript_is_played_without_a_model_a_tool_or_an_effect(
    tmp_path: Path, encoding: str
) -> None:
    path = tmp_path / "refund.json"
    path.write_text(json.dumps(await saved(), indent=1), encoding=encoding, newline="\r\n")
    assert await play(Support, path) == "It is done."
    assert made == []


async def test_stream_transcript_can_be_played() -> None:
    assert (await play(Support, await saved("ask_stream")))[-1]["answer"] == "It is done."


class Ruder(Support):
    instructions = "Be brief."


class Changed(Support):
    thing = "a chair"


class Shouting(Support):
    @aip.capability
    async def ask(self, prompt: str, ctx: aip.Context) -> str:
        return (await super().ask(prompt, ctx)).upper()


@pytest.mark.parametrize(
    ("agent", "live", "said"),
    [
        (Ruder, (), r'step 1: the model is sent .*"Be brief.".* instead of .*shop\'s support'),
        (Changed, ("order",), r"step 4: the model is sent .*a chair.* instead of .*a lamp"),
        (Shouting, (), "it answers 'IT IS DONE.' instead of 'It is done.'"),
        (configured(Support, steps_max=1), (), "it ends in llm.steps_exhausted"),
    ],
)
async def test_agent_that_deviates_from_the_transcript_fails_at_that_step(
    agent: Any, live: tuple, said: str
) -> None:
    with pytest.raises(AssertionError, match=said):
        await play(agent, await saved(), live=live)
    assert made == list(live)


async def test_inexact_play_allows_other_instructions_but_not_other_tool_arguments() -> None:
    transcript = await saved()
    assert await play(Ruder, transcript, exact=False) == "It is done."
    next(one for one in transcript["steps"] if one["capability"] == "refund")["request"]["usd"] = 8
    with pytest.raises(AssertionError, match=r"refund with .*80.* is not on record; step 5 has .*8"):
        await play(Support, transcript, exact=False)
    assert made == []


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "not JSON"),
        ("[]", "not a transcript"),
        ('{"version": 2, "capability": 1, "arguments": 1, "steps": 1}', "version 2"),
    ],
)
async def test_a_file_that_is_no_transcript_is_named(tmp_path: Path, text: str, said: str) -> None:
    with pytest.raises(NotFound):
        await play(Support, tmp_path / "it.json")
    (tmp_path / "it.json").write_text(text)
    with pytest.raises(InvalidPayload, match=said):
        await play(Support, tmp_path / "it.json")
