"""W22: the three frameworks within each other on the real platform, across `kill -9` and an approval, and in a sandbox."""

from __future__ import annotations

import itertools
import shutil
import sys
import threading
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import kill9, pids, until
from scripted_server import USAGE, Say, scripted

from aip.actors.sandboxed import host_features
from aip.compute.sandbox import Demand

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(600)]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: unchanged}}
untrusted: allow
limits: {{budget: {{tokens: 10000000}}}}
models:
  writer: {{base_url: "{url}", model: small-1, timeout: 5m}}
agents:
  shop: {{use: "unchanged_shop:Shop", isolation: {isolation}}}
tasks:
  buy: {{agent: shop, capability: buy, with: {{ledger: "{ledger}"}}, timeout: 5m, retry: {{attempts: 4}}}}
outputs:
  lines: "${{{{ tasks.buy.output }}}}"
"""
LINES = ["reserve", "pay", "ship"]
REQUESTS = 9
needs_sandbox = pytest.mark.skipif(
    bool(host_features().missing(Demand())), reason="this machine cannot close a sandbox"
)


class Model:
    """Calls the tools that a prompt names, in turn. It holds the requests in `holds`, once each."""

    def __init__(self, *holds):
        self.holds, self.held, self._wordings = list(holds), [], itertools.count()

    def __call__(self, request):
        messages, why = request["messages"], f"wording {next(self._wordings)}"
        prompt = next(one["content"] for one in messages if one["role"] == "user")
        done = sum(one["role"] == "tool" for one in messages)
        if (prompt, done) in self.holds:
            self.holds.remove((prompt, done))
            self.held.append(killed := threading.Event())
            killed.wait(120)
        match prompt.split()[done:]:
            case ["task"]:
                return Say(calls=(("task", {"description": "order ship", "subagent_type": "clerk"}),))
            case [name, *_]:
                return Say(calls=((name, {"why": why}),))
        return Say(why)


@pytest.fixture(autouse=True)
def no_plans_module_before_the_sdks(monkeypatch):
    """Tests of the examples put folders with an agents.py on the path, which `submit` hands on."""
    monkeypatch.setattr(sys, "path", [one for one in sys.path if not (Path(one) / "agents.py").is_file()])


def bought(platform, folder, model, isolation, ledger="", doubts=None):
    """The view of the finished run, its questions to the approver, and the number of the model's requests."""
    shutil.copytree(Path(__file__).parent / "agents_unchanged", folder, dirs_exist_ok=True)
    asked = []

    def ended():
        while model.held:
            cell = next(one["cell"] for one in platform.agents(run) if f"{run}.shop" in one["address"])
            kill9(pids(platform)[cell])
            model.held.pop().set()
        for doubt in [] if doubts is None else platform.approvals(all=True):
            if (doubt["kind"], doubt["run"]) == ("doubt", run):
                platform.resolve_effect(doubt["id"], False)
                doubts.append(doubt["capability"])
        view = platform.run(run)
        for gate in (one for one in view["gates"] if doubts is None or "doubt" not in one):
            platform.decide(run, gate["task"], True)
            asked.append(gate["question"])
        return view if view["state"] in ("succeeded", "failed") else None

    with scripted(model) as server:
        server.http.handle_error = lambda *_: None  # A killed client reads no answer.
        plan = PLAN.format(url=server.url, isolation=isolation, ledger=ledger)
        (folder / "plan.yaml").write_text(
            f"{plan}repeat_framework_tools: [{'task, order' if doubts is None else 'task'}]"
        )
        run = platform.submit(folder / "plan.yaml", {})
        view = until(ended, 500)
    assert view["state"] == "succeeded", view["error"]
    assert (view["outputs"]["lines"], len(asked)) == (LINES, 1)
    return view, len(server.requests)


def test_a_deep_agent_repeats_no_tool_of_its_sub_agent_after_kill_9(platform, tmp_path):
    model, ledger = Model(("reserve", 1), ("order ship", 2)), tmp_path / "ledger"
    _, requests = bought(platform, tmp_path / "app", model, "process", ledger)
    assert (ledger.read_text().split(), model.holds) == (LINES, [])
    assert REQUESTS <= requests <= REQUESTS + 2


@pytest.mark.nightly
@needs_sandbox
def test_in_a_sandbox_each_request_is_paid_and_an_approval_keeps_the_context(platform, tmp_path):
    view, requests = bought(platform, tmp_path, Model(), "container")
    assert (requests, view["spend"]["spent"]["tokens"]) == (REQUESTS, REQUESTS * USAGE["total_tokens"])


@pytest.mark.nightly
@pytest.mark.parametrize("isolation", ["process", pytest.param("container", marks=needs_sandbox)])
def test_a_tool_that_the_plan_does_not_list_waits_after_kill_9_and_after_a_wait(
    platform, tmp_path, isolation
):
    bought(platform, tmp_path, Model(("reserve", 1)), isolation, doubts=(doubts := []))
    assert doubts == ["order", "order"]
