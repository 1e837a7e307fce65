"""A model that the code names is answered by a model of the plan, and a private one never by chance."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain_openai import ChatOpenAI
from model_kit import model
from openai import AsyncOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from scripted_server import Reply, Say, Server, scripted

import aip
from aip.adapters import openai_agents
from aip.adapters.calls.turn_limits import current_turn_limits
from aip.adapters.vendors.chat_completions import completion
from aip.adapters.vendors.model_choice import plan_model_for
from aip.errors import Sleeping, UserError
from aip.runtime.turns.agent_type import AgentType
from aip.testing import ScriptedModel, platform

FRAMEWORKS = ["openai-agents", "pydantic-ai", "langchain"]


async def asked(framework: str, name: str, url: str | None = None) -> str:
    if framework == "langchain":
        return (await ChatOpenAI(model=name, base_url=url).ainvoke("Hi")).text
    if framework == "pydantic-ai":
        own: Any = OpenAIChatModel(name, provider=OpenAIProvider(base_url=url)) if url else f"openai:{name}"
        return (await pydantic_ai.Agent(own).run("Hi")).output
    own = agents.OpenAIChatCompletionsModel(name, AsyncOpenAI(base_url=url)) if url else name
    config = agents.RunConfig(tracing_disabled=True)
    return (await agents.Runner.run(agents.Agent("clerk", model=own), "Hi", run_config=config)).final_output


class Program(aip.Agent):
    @aip.capability(durable=True)
    async def run(self, framework: str, names: list[str], url: str | None = None) -> list[str]:
        return list(await asyncio.gather(*(asked(framework, name, url) for name in names)))

    @aip.capability(durable=True)
    async def twice(self, framework: str, ctx: aip.Context) -> list[str]:
        first = await asked(framework, "gpt-4o")
        await ctx.sleep(3_600)
        return [first, await asked(framework, "gpt-4o")]

    @aip.capability(durable=True)
    async def chosen(self, name: str, options: dict[str, Any]) -> str:
        return await plan_model_for(current_turn_limits(), name, **options)

    @aip.capability
    async def chosen_in_passing(self, name: str) -> str:
        return await plan_model_for(current_turn_limits(), name, of_framework=True)


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """The endpoint of the frameworks' own clients, which must get no request."""
    with scripted() as server:
        for name in ("OPENAI_BASE_URL", "OPENAI_API_BASE", "ANTHROPIC_BASE_URL", "ANTHROPIC_API_URL"):
            monkeypatch.setenv(name, server.url)
        monkeypatch.setenv("OPENAI_API_KEY", "made-up")
        yield server
        assert server.requests == []


def saying(name: str, **options: Any) -> ScriptedModel:
    return ScriptedModel(name, *[name] * 9, **options)


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_each_name_reaches_its_model(framework: str) -> None:
    with scripted(Say("by its vendor's name")) as server:
        models = saying("writer"), saying("quick", serves=["gpt-*-mini"]), model(server, "models.other")
        async with platform(Program, *models) as p:
            names = ["gpt-5-mini", "small-1", "quick", "gpt-4o"]
            answers = await p.check_replay("program/a", "run", framework=framework, names=names)
    assert answers == ["quick", "by its vendor's name", "quick", "writer"]


@pytest.mark.matrix
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("serves", [[], ["small-*"]])
async def test_a_private_model_is_rerouted_only_by_a_serves_pattern(
    framework: str, serves: list[str]
) -> None:
    usage = {"tokens": 2, "input_tokens": 1, "output_tokens": 1}
    reply = completion({"text": "private", "tool_calls": [], "finish": "stop", "usage": usage}, "small-1")
    with scripted(Reply(reply)) as private, scripted(Say("cloud")) as cloud:
        async with platform(Program, model(cloud, serves=serves), ungoverned="allow") as p:
            answers = await p.call(
                "program/a", "run", framework=framework, names=["small-1"], url=private.url
            )
    assert answers == ["cloud" if serves else "private"]


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_private_model_of_the_plan_is_governed(framework: str) -> None:
    with scripted(Say("private")) as private:
        async with platform(
            Program, saying("writer"), model(private, "models.own"), budget={}, ungoverned="allow"
        ) as p:
            answers = await p.call(
                "program/a", "run", framework=framework, names=["small-1"], url=private.url
            )
            assert (answers, p.spent["tokens"]) == (["private"], 17)


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_waiting_work_keeps_its_model_choice_after_a_plan_change(framework: str) -> None:
    writer, quick = saying("writer"), saying("quick")
    async with platform(Program, writer, quick) as p:
        work = {"framework": framework, "fields": {"idempotency_key": "work"}}
        with pytest.raises(Sleeping):
            await p.call("program/a", "twice", **work)
        quick.config["serves"].append("*")
        p.skip_time = True
        assert await p.call("program/a", "twice", **work) == ["writer", "writer"]
        assert await p.call("program/a", "twice", framework=framework) == ["quick", "quick"]
    assert len(writer.requests) == 2


@pytest.mark.parametrize(
    ("models", "options", "found"),
    [
        (["judge", "writer"], {"of_framework": True}, "writer"),
        (["judge"], {"of_framework": True}, "judge"),
        (["judge", "quick"], {"of_framework": True}, ""),
        ([], {"of_framework": True}, ""),
        (["writer"], {}, ""),
        (["writer"], {"of_framework": True, "base_url": "https://api.openai.com/v1/"}, "writer"),
        (["writer"], {"of_framework": True, "base_url": "model:Mine"}, ""),
        (["writer"], {"of_framework": True, "needs_search": True}, ""),
    ],
)
async def test_the_default_model_answers_a_framework(
    models: list[str], options: dict[str, Any], found: str
) -> None:
    async with platform(Program, *map(saying, models)) as p:
        assert await p.call("program/a", "chosen", name="gpt-4o", options=options) == found


async def test_the_default_model_answers_a_search_if_allowed() -> None:
    async with platform(Program, saying("writer", web_search=True)) as p:
        options = {"of_framework": True, "needs_search": True}
        assert await p.call("program/a", "chosen", name="gpt-4o", options=options) == "writer"


async def test_non_durable_work_has_no_default_model() -> None:
    async with platform(Program, saying("writer"), saying("quick", serves=["o3"])) as p:
        assert await p.call("program/a", "chosen_in_passing", name="gpt-4o") == ""
        assert await p.call("program/a", "chosen_in_passing", name="o3") == "quick"


async def test_nested_agents_use_the_outer_agents_model_unless_another_serves_them() -> None:
    @agents.function_tool
    async def consult() -> str:
        return f"{await asked('pydantic-ai', 'gpt-4o')} {await asked('langchain', 'o3')}"

    kind = openai_agents.agent_of(agents.Agent("desk", tools=[consult]), model="judge")
    script = aip.testing.tool_call("consult"), "judge", lambda request: request["messages"][-1]["content"]
    others = saying("writer"), saying("quick", serves=["o3"])
    async with platform(kind, ScriptedModel("judge", *script), *others) as p:
        assert await p.call("desk/a", "ask", prompt="Hi") == "judge quick"


def test_code_that_needs_a_key_at_import_gets_a_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "demands_key.py").write_text("import os\nKEY = os.environ['SHOP_API_KEY']\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UserError) as raised:
        AgentType("clerk", "demands_key:Clerk").load()
    assert "export SHOP_API_KEY" in raised.value.hint
