"""W11: a turn's tree has the steps of nested agents, as far as its viewer may read them."""

import time
from functools import partial
from pathlib import Path
from typing import Any

import agents
import msgspec
import pytest
from chat_kit import chat
from test_approvals_and_handoffs import PAYER

import aip
from aip.adapters import openai_agents
from aip.errors import NotFound
from aip.models.meter import Usage
from aip.orchestration.stored_runs import transcript_tree
from aip.orchestration.stored_runs.transcript_reader import TranscriptReader, Viewer
from aip.orchestration.stored_runs.transcript_tree import tree
from aip.runtime.transcripts.files import TranscriptFiles
from aip.runtime.transcripts.step_log import Log
from aip.testing import ScriptedModel, platform, tool_call


class Relay(aip.Agent):
    @aip.capability(durable=True)
    async def down(self, levels: int, ctx: aip.Context) -> int:
        if not levels:
            return await ctx.step("bottom", lambda: 0)
        below = f"{ctx.agent.partition('/')[0]}/n{levels}"
        return int(await ctx.call(below, "down", {"levels": levels - 1})) + 1


def filed(state: Path, running: Any) -> list[Log]:
    logs: list[Log] = [
        msgspec.structs.replace(one, touched_s=time.time()) for one in running.steps.table.logs.values()
    ]
    TranscriptFiles(state).write(logs, time.time())
    return logs


async def test_the_steps_of_a_frameworks_sub_agent_lie_within_its_call(tmp_path: Path) -> None:
    kind = openai_agents.agent_of(
        agents.Agent("front", tools=[agents.Agent("payer").as_tool("payer", "Pays.")])
    )
    async with chat(kind, tool_call("payer", input="Pay."), "Paid.", "Done.") as talk:
        await talk.say("Pay A.")
    (log,) = filed(tmp_path, talk.platform)
    found = tree(TranscriptReader(tmp_path), log.work.id)
    steps = [one for one in found["steps"] if one["kind"] != "step"]
    assert [(one["capability"], one["depth"]) for one in steps] == [
        ("chat_stream", 0),
        ("payer", 0),
        ("chat", 1),
        ("chat_stream", 0),
    ]


async def test_a_step_that_has_waited_begins_with_its_wait_and_so_does_the_call_around_it(
    tmp_path: Path,
) -> None:
    kind = openai_agents.agent_of(agents.Agent("front", tools=[PAYER.as_tool("payer", "Pays.")]))
    async with chat(
        kind,
        tool_call("payer", input="Pay."),
        tool_call("pay", order="A"),
        "Paid.",
        "Done.",
        repeats=["payer"],
    ) as talk:
        await talk.say("Pay A.")
    (log,) = filed(tmp_path, talk.platform)
    steps = {one["capability"]: one for one in tree(TranscriptReader(tmp_path), log.work.id)["steps"]}
    assert (
        steps["payer"]["first_at_s"]
        <= steps["pay"]["first_at_s"]
        == steps["pay"]["approvals"][0]["asked_at_s"]
    )


async def test_a_transcript_has_the_total_cost_that_its_tree_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.models.scripted.Usage", partial(Usage, input_tokens=7))

    class Asker(aip.LLMAgent):
        model = "writer"

    class Front(aip.Agent):
        @aip.capability(durable=True)
        async def work(self, ctx: aip.Context) -> None:
            await ctx.call("asker/a", "ask", {"prompt": "Is it so?"})

    async with platform(Front, Asker, ScriptedModel("writer", "It is.")) as running:
        await running.call("front/a", "work")
    front, reader = filed(tmp_path, running)[0].work.id, TranscriptReader(tmp_path)
    shown = reader.transcript(front)
    assert shown["total_usage"] == tree(reader, front)["total_usage"]
    assert shown["total_usage"]["tokens"] > shown["usage"]["tokens"] == 0


async def test_the_tree_follows_calls_until_permissions_damage_or_limits_stop_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with platform(Relay) as running:
        assert await running.call("relay/a", "down", levels=2) == 2
    top, middle, bottom = filed(tmp_path, running)
    files, admin = TranscriptFiles(tmp_path), Viewer("", "user:eve", is_admin=True)

    def shown(viewer: Viewer | None) -> tuple[list[tuple[int, str]], bool]:
        found = tree(TranscriptReader(tmp_path, viewer), top.work.id)
        return [(one["depth"], one["transcript"]) for one in found["steps"]], found["is_partial"]

    whole = [*enumerate(one.work.id for one in (top, middle, bottom))]
    assert shown(None) == shown(admin) == (whole, False)
    for stranger in (Viewer("", "user:eve"), Viewer("acme", "user:eve", is_admin=True)):
        with pytest.raises(NotFound):
            shown(stranger)
    bottom.work = msgspec.structs.replace(bottom.work, is_private=True)
    files.write([bottom], time.time())
    assert (shown(None), shown(admin)) == ((whole, False), (whole[:2], False))
    files.path(bottom.work.id).write_bytes(b"torn")
    assert shown(None) == (whole[:2], True)
    monkeypatch.setattr(transcript_tree, "LOOKS_MAX", 0)
    assert shown(None) == (whole[:1], True)
