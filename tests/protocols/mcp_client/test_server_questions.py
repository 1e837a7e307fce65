"""Outside servers that ask during their work: a person through the caller, a model of the plan on the turn's budget."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from forked import forked
from skipped_deadlines import DEADLINE_S, expired, skip

import aip
import aip.testing
from aip.errors import AIPError, BudgetExceeded, DeadlineExceeded, InputNeeded
from aip.protocols.mcp.connection import ROUNDS_MAX
from aip.protocols.mcp.tool_server import ToolServer
from aip.protocols.mcp.untrusted import ToolFailed
from aip.runtime.guard.question import encode_answers, questions_in

pytestmark = pytest.mark.usefixtures("fork_server")

COMMAND = forked(Path(__file__).with_name("asking.py"))
both_eras = pytest.mark.parametrize("protocol", ["2025-11-25", "auto"])


class Writer(aip.Agent):
    """In the place of a plan's model."""

    @aip.capability
    async def chat(self, messages: list[dict[str, Any]], max_output_tokens: int, ctx: aip.Context) -> Any:
        await self.think()
        await ctx.spend(tokens=max_output_tokens)
        return {"text": f"{messages}", "finish": "length"}

    async def think(self) -> None:
        """A test may let time pass here."""


@asynccontextmanager
async def asking(budget: int = 1_000, **config: Any) -> AsyncIterator[aip.testing.TestPlatform]:
    server = aip.testing.configured(
        ToolServer, name="tools.x", config={"name": "x", "command": COMMAND, **config}
    )
    writer = aip.testing.configured(Writer, name="models.writer")
    async with aip.testing.platform(
        server, writer, budget={"tokens": budget, "tool_calls": 100}, untrusted="allow"
    ) as platform:
        yield platform


async def call(platform: aip.testing.TestPlatform, tool: str, answers: dict[str, Any] | None = None) -> Any:
    fields = {"answers": encode_answers(answers or {}), "idempotency_key": "k"}
    return (await platform.call("tools.x/any", tool, fields=fields))["said"]


@both_eras
async def test_a_question_for_a_person_goes_to_the_caller(protocol: str) -> None:
    async with asking(protocol=protocol) as platform:
        with pytest.raises(InputNeeded) as caught:
            await call(platform, "book")
        [asked] = questions_in(caught.value)
        assert asked.text == "x asks: How many seats?"
        assert asked.schema["properties"] == {"seats": {"type": "integer"}}
        said = await call(platform, "book", {asked.id: {"seats": 2}})
        assert (said["action"], said["content"]) == ("accept", {"seats": 2})
        # Since 2026-07-28 a question ends the server's own work, which goes on with the answer.
        assert (await call(platform, "calls"))["book"] == (1 if protocol == "2025-11-25" else 2)
        fields = {"answers": encode_answers({asked.id: None}), "idempotency_key": "another"}
        assert (await platform.call("tools.x/any", "book", fields=fields))["said"]["action"] == "decline"


@both_eras
async def test_a_call_is_made_again_for_an_answer_that_comes_late(
    protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.protocols.mcp.open_call.FOLLOWED_WITHIN_S", 0.0)
    async with asking(protocol=protocol) as platform:
        with pytest.raises(InputNeeded) as caught:
            await call(platform, "book")
        await asyncio.sleep(0.1)
        [asked] = questions_in(caught.value)
        assert (await call(platform, "book", {asked.id: {"seats": 2}}))["content"] == {"seats": 2}
        assert (await call(platform, "calls"))["book"] > 1


@both_eras
async def test_a_tool_with_effects_may_ask_before_it_acts(protocol: str) -> None:
    async with asking(protocol=protocol, effects=["book"]) as platform:
        with pytest.raises(InputNeeded) as caught:
            await call(platform, "book")
        [asked] = questions_in(caught.value)
        for _ in range(2):
            assert (await call(platform, "book", {asked.id: {"seats": 2}}))["content"] == {"seats": 2}
        assert len(platform.audit.of("effect.done")) == 1


async def test_waiting_for_an_answer_does_not_count_toward_the_tool_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    thinking = []

    async def slowly(writer: Writer) -> None:
        skip(DEADLINE_S + 1)
        await asyncio.sleep(0.001)

    async def for_ever(writer: Writer) -> None:
        thinking.append(asyncio.current_task())
        await asyncio.Event().wait()

    async with asking(protocol="2025-11-25", sampling="writer", timeout_s=DEADLINE_S) as platform:
        monkeypatch.setattr(Writer, "think", slowly)
        assert await call(platform, "haiku")
        monkeypatch.setattr(Writer, "think", for_ever)
        with pytest.raises(DeadlineExceeded):  # The caller's own deadline ends the answer, too.
            await expired(
                platform.call("tools.x/any", "haiku", timeout_s=DEADLINE_S),
                once=lambda: thinking,
                platform=platform,
            )
        await asyncio.wait(thinking)
        assert platform.spent["tokens"] == 50


@both_eras
async def test_a_model_of_the_plan_answers_on_the_budget_of_the_turn(protocol: str) -> None:
    async with asking(protocol=protocol, sampling="writer") as platform:
        said = await call(platform, "haiku")
        assert "'content': 'short'" in said["content"]["text"]
        assert "'content': 'a haiku'" in said["content"]["text"]
        assert (said["model"], said["stop_reason"]) == ("writer", "maxTokens")
        assert platform.spent["tokens"] == 50
    async with asking(protocol=protocol, sampling="writer", budget=10) as platform:
        with pytest.raises(BudgetExceeded):
            await call(platform, "haiku")
        assert await call(platform, "calls")  # The server goes on.


@both_eras
async def test_unsupported_server_requests_are_declined_or_fail(protocol: str) -> None:
    async with asking(protocol=protocol) as platform:
        assert (await call(platform, "open"))["action"] == "decline"
        for tool in ("haiku", "roots"):
            with pytest.raises(ToolFailed):
                await call(platform, tool)


async def test_a_server_that_asks_for_ever_is_stopped() -> None:
    answers: dict[str, Any] = {}
    async with asking() as platform:
        with pytest.raises(ToolFailed, match="asked for input 16 times"):
            for _ in range(ROUNDS_MAX + 1):
                try:
                    await call(platform, "again", answers)
                except InputNeeded as needed:
                    answers |= {one.id: {"seats": 1} for one in questions_in(needed)}


async def test_the_answer_to_the_last_allowed_round_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.protocols.mcp.connection.ROUNDS_MAX", 1)
    async with asking() as platform:
        assert (await call(platform, "open"))["action"] == "decline"


async def test_concurrent_calls_never_get_each_others_questions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.protocols.mcp.connection.ALONE_WITHIN_S", 0.2)
    async with asking(protocol="2025-11-25") as platform:
        ends = await asyncio.gather(*(call(platform, "book") for _ in range(2)), return_exceptions=True)
        # Each fails or asks its own question, depending on whether the two have met.
        assert all(isinstance(end, AIPError) for end in ends)
        with pytest.raises(InputNeeded):  # One alone is asked.
            await call(platform, "book")
