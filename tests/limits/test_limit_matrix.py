"""Each kind of limit binds each road, across an approval and a restart (semantics R4′, R4⁗, W34). The host is embedded.

A cell is a service whose work tries to pay five times. Its second payment waits for an approval. Meanwhile the platform restarts,
and two hours pass. Each limit then lets exactly three payments through, except the time-out of one hour.
The call of a capability as a method is refused, and so has no row here but in `tests/agent/test_method_calls.py`.
"""

import json
import shutil
import sys
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
import time_machine
from limits_outside import outside_world

import aip

HOUR_S = 3_600
THREE = [1, 2, 3]
LLM_AGENT = "aip.models:LLMAgent"
TILL = {"till": {"use": "limited:Till"}}

# The agents that each road needs beside the manager. The manager runs a framework, its own loop and a connector by itself.
ROADS = {
    "own_tool": {"payer": {"use": "limited:OwnTool"}},
    "own_tool_with_cost": {"payer": {"use": "limited:OwnToolWithCost"}},
    "agent_as_tool": {"payer": {"use": LLM_AGENT, "config": {"model": "writer", "tools": ["till"]}}, **TILL},
    "team_member": {"payer": {"use": LLM_AGENT, "config": {"model": "writer", "team": ["till.pay"]}}, **TILL},
    "mcp_tool": {"payer": {"use": LLM_AGENT, "config": {"model": "writer", "tools": ["tools.bank"]}}},
    "connector": {},
    "pydantic_ai": {},
    "openai_agents": {},
    "langchain": {},
    "own_loop": {},
}
# Another service has its own rules, so only the caller's budget is tried with it.
FAR = {
    "other_service": {
        "payer": {"use": LLM_AGENT, "config": {"model": "writer", "tools": ["capability:far_pay"]}}
    }
}
FAR_PLAN = {
    "apiVersion": "aip/v3",
    "kind": "Plan",
    "metadata": {"name": "far"},
    "agents": {"till": {"use": "limited:FarTill"}},
}
# The keys of the plan, the further rule, and the arguments of the work, by which each limit is set.
LIMITS = {
    "tool_calls": {"plan": {"limits": {"budget": {"tool_calls": 3}}}},
    "tool_calls_per_day": {"plan": {"limits": {"budget": {"per_day": {"tool_calls": 3}}}}},
    "share": {"plan": {"limits": {"budget": {"tool_calls": 100}}}, "work": {"share": 3}},
    "rule": {"rule": {"when": "NUMBER > 3"}},
    "total": {"rule": {"total": {"by": "project"}, "when": "total > 3"}},
    "time_out": {"work": {"timeout_s": HOUR_S}, "paid": [1]},
}
OF_TEAMS = {
    "team_budget": {"team": {"tokens": 350_000}},
    "team_budget_in_a_budget": {
        "plan": {"limits": {"budget": {"tokens": 10**7}}},
        "team": {"tokens": 350_000},
    },
}
SETTINGS = LIMITS | OF_TEAMS


def until(condition):
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.05)
    return value


def name_of(limit, road):
    return f"{limit}-{road}".replace("_", "-")


def write_plan(folder, url, limit, road):
    name, setting, agents = name_of(limit, road), SETTINGS[limit], json.loads(json.dumps((ROADS | FAR)[road]))
    number = "args.json.number" if road == "connector" else "args.number"
    rules = [{"when": "NUMBER == 2", "then": "approval"}]
    rules += [{**setting["rule"], "then": "deny"}] if "rule" in setting else []
    rules = [{**rule, "capability": "pay", "when": rule["when"].replace("NUMBER", number)} for rule in rules]
    (folder / f"{name}.rules.yaml").write_text(json.dumps({"runtime_tools": ["pay"], "rules": rules}))
    if "team" in setting:
        agents["payer"]["config"]["budget"] = setting["team"]
    model = {"base_url": f"{url}/v1", "model": "gpt-4o", "prices": {"input": 1, "output": 1}}
    plan = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": name},
        "untrusted": "allow",
        "rules": f"{name}.rules.yaml",
        "models": {"writer": model},
        "agents": {"manager": {"use": "limited:Manager", "effects": ["pay"]}, **agents},
        **({"tools": {"bank": {"url": f"{url}/mcp", "allow": ["*"]}}} if road == "mcp_tool" else {}),
        **setting.get("plan", {}),
    }
    (path := folder / f"{name}.yaml").write_text(json.dumps(plan))
    return path


@pytest.fixture(scope="module")
def restarted(request, tmp_path_factory):
    """Bring the work of all chosen cells to its approval, restart once, and yield the platform, the bank and the messages."""
    tests = [item for item in request.session.items if "restarted" in item.fixturenames]
    chosen = [item.callspec.params for item in tests if not item.get_closest_marker("skip")]
    cells, root = [(cell["limit"], cell["road"]) for cell in chosen], tmp_path_factory.mktemp("limits")
    folder, home = shutil.copytree(Path(__file__).parent / "limits_app", root / "app"), root / "home"
    with ExitStack() as stack:
        outside, patch = (
            stack.enter_context(outside_world()),
            stack.enter_context(pytest.MonkeyPatch.context()),
        )
        patch.setenv("LIMITS_BANK", f"{outside.url}/pay")
        patch.setattr(sys, "path", [*sys.path])
        patch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
        stack.callback(sys.modules.pop, "limited", None)
        home.mkdir(mode=0o700)
        allow = [{"url": f"{outside.url}/pay", "methods": ["POST"]}]
        connector = {"connector": "http", "allow": allow, "private": ["127.0.0.1/32"]}
        (home / "effects.yaml").write_text(json.dumps({"connectors": {"pay": connector}}))
        (first := folder / "far.yaml").write_text(json.dumps(FAR_PLAN))
        others = [write_plan(folder, outside.url, *cell) for cell in cells]
        morning = datetime.now(UTC).replace(hour=6).timestamp() + 24 * HOUR_S  # A daily limit must not renew.
        clock, messages = stack.enter_context(time_machine.travel(morning)), {}
        with aip.embed(first, home=home) as platform:
            for run in [platform.submit(plan, {}) for plan in others]:
                until(lambda run=run: platform.run(run)["state"] == "serving")
            for limit, road in cells:
                work = {"cell": (name := name_of(limit, road)), "road": road, "share": 0, "timeout_s": None}
                messages[name] = platform.send(
                    f"{name}.manager/a", work | SETTINGS[limit].get("work", {}), "manage"
                )
            for id in messages.values():
                until(
                    lambda id=id: (message := platform.message(id))["state"] == "held" or message["ended_at"]
                )
        clock.shift(2 * HOUR_S)
        yield stack.enter_context(aip.embed(first, home=home)), outside, messages


@pytest.mark.matrix
@pytest.mark.parametrize("road", ROADS)
@pytest.mark.parametrize("limit", LIMITS)
def test_a_limit_binds_a_road_across_a_restart(restarted, limit, road):
    check(*restarted, limit, road)


@pytest.mark.parametrize(("limit", "road"), [(limit, "team_member") for limit in OF_TEAMS])
def test_a_teams_budget_binds_its_members_across_a_restart(restarted, limit, road):
    check(*restarted, limit, road)


@pytest.mark.parametrize(("limit", "road"), [("tool_calls", "other_service")])
def test_the_caller_counts_the_tool_of_another_service(restarted, limit, road):
    check(*restarted, limit, road)


def check(platform, outside, messages, limit, road):
    name = name_of(limit, road)

    def requests():
        return [row["id"] for row in platform.approvals() if messages[name] in json.dumps(row)]

    assert outside.paid[name] == [1], platform.message(messages[name])
    if limit != "time_out":
        platform.decide_approval(*requests(), True)
    message = until(lambda: (message := platform.message(messages[name]))["ended_at"] and message)
    assert outside.paid[name] == SETTINGS[limit].get("paid", THREE), message["error"]
    assert message["state"] == "done", message["error"]
    assert requests() == []
