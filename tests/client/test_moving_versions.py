"""A plan that moves from `aip/v2` to `aip/v3` keeps its agents' records and its waiting work. The host is embedded."""

import json
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from warm_python import WARM_PYTHON

sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("models", "compute/sandbox")]
from sandbox_kit import needs_container
from scripted_server import Say, scripted

CODE = """
import uuid

from pydantic import BaseModel

import aip
from aip.agent.context import turn_of

def charge() -> str:
    return uuid.uuid4().hex

class Note(BaseModel):
    text: str = ""

class Till(aip.Agent):
    @aip.capability
    async def settle(self, ctx: aip.Context) -> list[str]:
        return [await ctx.effect("charge", charge, key="order-1"), turn_of(ctx).behaviours.version]

    @aip.capability(durable=True)
    async def wait(self, event: str, ctx: aip.Context, note: Note | None = None) -> str:
        await ctx.wait_for_event(event)
        return turn_of(ctx).behaviours.version

class Stated(Till, api_version="aip/v3"): ...
"""
PROGRAM = """
import json, time
import aip

def until(condition):
    while not (value := condition()):
        time.sleep(0.02)
    return value

with aip.embed("plan.yaml", home="../home") as p:
"""


@pytest.fixture
def release(tmp_path):
    """Start an application whose plan has this version, run `program` in it, and return its `result`."""
    (app := tmp_path / "app").mkdir()
    (app / "till.py").write_text(CODE)

    def run(version, plan, program):
        (app / "plan.yaml").write_text(f"apiVersion: {version}\nkind: Plan\nmetadata: {{name: shop}}\n{plan}")
        source = PROGRAM + textwrap.indent(textwrap.dedent(program), "    ") + "\nprint(json.dumps(result))"
        ran = subprocess.run(
            [WARM_PYTHON, "-c", source], cwd=app, capture_output=True, text=True, check=False, timeout=120
        )
        assert ran.returncode == 0, ran.stderr
        assert "start without their state" not in ran.stderr
        return json.loads(ran.stdout.splitlines()[-1])

    return run


def test_a_service_keeps_its_effects_and_its_waiting_work_keeps_its_version(release):
    plan = "untrusted: allow\nagents: {till: {use: 'till:Till'}}"
    first, waiting = release(
        "aip/v2",
        plan,
        """
        lossy = {"event": "old", "note": {"txet": "a field that aip/v3 would refuse"}}
        result = [p.call("shop.till/a", "settle"), p.send("shop.till/a", lossy, "wait", idempotency_key="k")]
        until(lambda: [row["state"] for row in p.transcripts()["transcripts"]] == ["waiting"])
        """,
    )
    second, answers, recorded = release(
        "aip/v3",
        plan,
        f"""
        ids = [{waiting!r}, p.send("shop.till/b", {{"event": "new"}}, "wait")]
        p.send_event("old"), p.send_event("new")
        answers = [until(lambda: p.message(id)["ended_at"] and p.message(id))["answer"] for id in ids]
        views = [p.transcript(row["id"]) for row in p.transcripts()["transcripts"]]
        recorded = {{view["arguments"]["event"]: view["attempts"][-1]["api_version"] for view in views}}
        result = [p.call("shop.till/a", "settle"), answers, recorded]
        """,
    )
    assert (first[1], second) == ("aip/v2", [first[0], "aip/v3"])
    assert answers == ["aip/v2", "aip/v3"]
    assert recorded == {"old": "aip/v2", "new": "aip/v3"}


def test_an_agent_with_a_key_keeps_its_effects_there_and_back(release):
    plan = (
        "agents: {till: {use: 'till:Till', key: main}}\ntasks: {pay: {agent: till, capability: settle}}\n"
        "outputs: {paid: '${{ tasks.pay.output }}'}"
    )
    submit = 'result = p.result(p.submit("plan.yaml", {}))["paid"]'
    receipt, _ = release("aip/v2", plan, submit)
    for version in ("aip/v3", "aip/v2"):
        assert release(version, plan, f'p.upgrade(".")\n{submit}') == [receipt, version]


def test_an_llm_agent_with_a_key_keeps_its_conversation(release):
    with scripted(Say("Noted.")) as server:
        plan = (
            f"inputs: {{prompt: {{type: string}}}}\nmodels: {{small: {{base_url: '{server.url}', model: m}}}}\n"
            "agents: {friend: {use: 'aip.models:LLMAgent', key: ada, config: {model: small, memory: {turns_max: 7}}}}\n"
            "tasks: {ask: {agent: friend, capability: ask, with: {prompt: '${{ inputs.prompt }}'}}}"
        )
        for version in ("aip/v2", "aip/v3"):
            release(version, plan, f'result = p.result(p.submit("plan.yaml", {{"prompt": "{version}"}}))')
    asked = [message["content"] for message in server.requests[-1]["messages"] if message["role"] == "user"]
    assert asked == ["aip/v2", "aip/v3"]


@pytest.mark.parametrize("isolation", ["cell", "container"])
def test_a_class_and_a_child_plan_have_their_own_version(release, tmp_path, isolation):
    if isolation == "container":
        needs_container()

    def agent(kind):
        return f"{{use: 'till:{kind}', isolation: {isolation}}}"

    (tmp_path / "app" / "child.yaml").write_text(
        f"apiVersion: aip/v3\nkind: Plan\nmetadata: {{name: child}}\nagents: {{till: {agent('Till')}}}\n"
        "tasks: {pay: {agent: till, capability: settle}}\noutputs: {paid: '${{ tasks.pay.output }}'}"
    )
    plan = (
        f"agents: {{till: {agent('Till')}, stated: {agent('Stated')}}}\n"
        "tasks: {a: {agent: till, capability: settle}, b: {agent: stated, capability: settle}, c: {plan: child.yaml}}\n"
        "outputs: {a: '${{ tasks.a.output }}', b: '${{ tasks.b.output }}', c: '${{ tasks.c.output.paid }}'}"
    )
    outputs = release("aip/v2", plan, 'result = p.result(p.submit("plan.yaml", {}))')
    assert [outputs[task][1] for task in "abc"] == ["aip/v2", "aip/v3", "aip/v3"]
