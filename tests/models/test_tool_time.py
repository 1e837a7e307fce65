"""The time limit of a model's tool, and an effect that outlasts it."""

import asyncio
import dataclasses

import pytest
from model_kit import model
from scripted_server import Say, scripted
from skipped_deadlines import DEADLINE_S, expired

import aip
from aip.errors import DeadlineExceeded, EffectInDoubt
from aip.models import LLMAgent
from aip.models.input.model_tools import Reference, chosen, offered
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing import configured, platform

HASTY = dataclasses.replace(DEFAULT_LIMITS, call_timeout_s=DEADLINE_S)
hanging: list[str] = []


class Bank(aip.Agent):
    @aip.capability(timeout_s=600)
    async def audit(self, ctx: aip.Context) -> bool:
        return ctx.remaining_s > 500

    @aip.capability
    async def look(self) -> None:
        hanging.append("look")
        await asyncio.Event().wait()

    @aip.capability(effect=True)
    async def pay(self) -> None:
        hanging.append("pay")
        await asyncio.Event().wait()


async def ask(tool: str) -> str:
    hanging.clear()
    with scripted(
        Say(calls=((tool, {}),)), lambda request: Say(request["messages"][-1]["content"])
    ) as server:
        clerk = configured(LLMAgent, "clerk", model="writer", tools=["bank"])
        async with platform(clerk, Bank, model(server), limits=HASTY) as p:
            call = p.call("clerk/a", "ask", prompt="go", timeout_s=3_600)
            return await (call if tool == "audit" else expired(call, once=lambda: hanging, platform=p))


async def test_a_tool_gets_the_time_that_its_capability_names() -> None:
    assert await ask("audit") == "true"


async def test_the_model_reads_that_a_tool_was_too_slow() -> None:
    assert (await ask("look")).startswith("error: ")


async def test_an_effect_that_was_too_slow_ends_the_ask_in_doubt() -> None:
    with pytest.raises(EffectInDoubt):
        await ask("pay")


def test_deadline_leaves_only_an_effect_tool_in_doubt() -> None:
    tools = offered(chosen(Reference.parse("bank"), Bank().describe()))
    late = DeadlineExceeded("no answer")
    assert isinstance(tools["pay"].outcome_of(late), EffectInDoubt)
    assert tools["look"].outcome_of(late) is late
