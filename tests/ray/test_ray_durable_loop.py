"""W1, W2, W7: `kill -9` at the steps of a model's loop (order, ticket, refund with an approval, answer).

The model and the shop's tools are one server on loopback. It holds the request of a step until the test has killed its victim.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from aip.errors import NotFound

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from hosts_kit import Application, hosting
from ray_kit import kill9, pids, until
from rewording_model import MODEL_CALLS, TOOLS, rewording, step_of
from scripted_server import USAGE, Reply, Server, scripted

from aip.actors.ipc.peers import host_of
from aip.actors.launch import launcher
from aip.actors.records import processes
from aip.client import Platform, connect
from aip.models import ModelAgent
from aip.models.chat import checked_request
from aip.models.meter import bound
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = ("model 0", "order", "model 1", "ticket", "model 2", "approval", "refund", "model 3")
VICTIMS = ("cell", "model", "run", "shard", "ray")  # `model` is the cell of the model's agent.
AGENTS = {
    "LLMAgent": "loop_agents:Support",
    "pydantic-ai": "loop_pydantic:support",
    "openai-agents": "loop_openai:support",
    "langgraph": "loop_graph:support",
}
OUTPUT_TOKENS = 50
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: loop}}
limits: {{budget: {{tokens: 10000000}}}}
models:
  writer: {{base_url: "{url}", model: small-1, max_output_tokens: {output_tokens}, timeout: 5m}}
agents:
  shop: {{use: "loop_agents:Shop", config: {{url: "{url}"}}}}
  support: {{use: "{agent}"}}
tasks:
  help: {{agent: support, capability: ask, with: {{prompt: My lamp is broken.}}, timeout: 5m, retry: {{attempts: 6}}}}
outputs:
  answer: "${{{{ tasks.help.output }}}}"
"""


class Outside:
    """The script of the server. `kills` has the victim for the first request of a step."""

    def __init__(self, kills: dict[str, str]) -> None:
        self.kills = dict(kills)
        self.steps: list[tuple[str, dict[str, Any]]] = []
        self.held: list[tuple[str, threading.Event]] = []

    def __call__(self, request: dict[str, Any]) -> Any:
        step = request.get("tool") or f"model {step_of(request)}"
        self.steps.append((step, request))
        if victim := self.kills.pop(step, None):
            self.held.append((victim, killed := threading.Event()))
            killed.wait(120)
        return Reply({}) if step in TOOLS else rewording(request)


class Target:
    """A platform whose processes are killed, and which starts again if all were."""

    def __init__(self, platform: Platform, stack: ExitStack | None = None) -> None:
        self.platform = platform
        self._stack = stack

    def kill(self, victim: str, run: str) -> None:
        home = self.platform.home
        if victim == "ray":
            assert self._stack is not None, "the shared platform must live"
            for use in processes.process_costs(home):
                with suppress(ProcessLookupError):
                    kill9(use.pid)
            until(lambda: launcher.find(home) is None)
            self._stack.close()
            self.platform = self._stack.enter_context(connect(home, start=True, idle_stop_s=0))
            return
        if victim in ("cell", "model"):
            wanted = f"{run}.{'support' if victim == 'cell' else 'models.writer'}"
            name = next(one["cell"] for one in self.platform.agents(run) if wanted in one["address"])
        else:
            name = f"run-{run}" if victim == "run" else "checkpoint-0"
        self.kill_process(name)

    def kill_process(self, name: str) -> None:
        kill9(pids(self.platform)[name])


class EmbeddedTarget(Target):
    """A platform inside an application. The victim `ray` stands for that whole application."""

    def __init__(self, platform: Platform, application: Application) -> None:
        super().__init__(platform)
        self.application = application

    def kill(self, victim: str, run: str) -> None:
        if victim == "ray":
            self.application.kill()
            self.application.start()
        else:
            super().kill(victim, run)

    def kill_process(self, name: str) -> None:
        self.application.kill_process(
            host_of(name, self.platform.record.in_force.run_hosts) if name.startswith("run-") else name
        )


@pytest.fixture(scope="module")
def own() -> Iterator[Target]:
    home = Home(Path(tempfile.mkdtemp(prefix="aip-test-")))
    try:
        with ExitStack() as stack:
            yield Target(stack.enter_context(connect(home, start=True, idle_stop_s=0)), stack)
    finally:
        launcher.stop(home)
        shutil.rmtree(home.root, ignore_errors=True)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    """One address for all cases: a plan with another one is new code, which is inspected and imported again."""
    with scripted() as server:
        server.http.handle_error = lambda *_: None  # A killed client reads no answer.
        yield server


@pytest.fixture(autouse=True)
def no_plans_module_before_the_sdks(monkeypatch):
    """Tests of the examples put folders with an agents.py on the path, which `submit` hands on."""
    monkeypatch.setattr(sys, "path", [one for one in sys.path if not (Path(one) / "agents.py").is_file()])


def written_plan(server: Server, folder: Path, agent: str) -> Path:
    shutil.copytree(Path(__file__).parent / "agents_loop", folder, dirs_exist_ok=True)
    plan = folder / "plan.yaml"
    plan.write_text(PLAN.format(url=server.url, agent=AGENTS[agent], output_tokens=OUTPUT_TOKENS))
    return plan


def prove(target: Target, server: Server, folder: Path, agent: str, kills: dict[str, str]) -> None:
    """Run the loop to its end with these kills, and check what the server has counted."""
    outside, approved = Outside(kills), []

    def ended() -> dict[str, Any] | None:
        while outside.held:
            victim, killed = outside.held.pop()
            target.kill(victim, run)
            killed.set()
        view = target.platform.run(run)
        for gate in view["gates"]:
            if "doubt" in gate:
                assert kills.get("refund") in ("cell", "run", "ray"), gate
                with suppress(NotFound):  # It may have ended by itself.
                    target.platform.resolve_effect(gate["doubt"], True, "refunded")
                continue
            if victim := outside.kills.pop("approval", None):
                target.kill(victim, run)
            target.platform.decide(run, gate["task"], True)
            approved.append(gate["question"])
        return view if view["state"] in ("succeeded", "failed") else None

    server.script[:] = [outside]
    run = target.platform.submit(written_plan(server, folder, agent), {})
    view = until(ended, 500)
    assert not outside.kills, view["error"]

    (refund,) = [request for step, request in outside.steps if step == "refund"]
    (question,) = approved
    assert f'"{refund["why"]}"' in question
    assert view["state"] == "succeeded", view["error"]
    assert view["outputs"]["answer"].endswith(": refunded")

    counts = Counter(step for step, _ in outside.steps)
    for step, count in counts.items():
        assert count <= 1 + (step in kills and kills[step] != "shard"), f"W1: {counts}"
    calls = {(step, request["why"], request["key"]) for step, request in outside.steps if step in TOOLS}
    assert len(calls) == len(TOOLS), f"W2: {calls}"

    # A call that was cut off costs its report, or else its reservation (L4).
    asked = [(step, request) for step, request in outside.steps if step not in TOOLS]
    cut_off = {step: reservation(request) for step, request in asked if counts[step] > 1}
    assert len(asked) - len(cut_off) == MODEL_CALLS - (view["state"] == "failed")
    counted, spent = USAGE["total_tokens"] * len(asked), view["spend"]["spent"].get("tokens", 0)
    in_full = counted + sum(most - USAGE["total_tokens"] for most in cut_off.values())
    if {"model", "ray"} & {kills.get(step) for step in cut_off}:
        assert spent == in_full
    assert counted <= spent <= in_full
    assert not view["spend"]["reserved"]


def reservation(request: dict[str, Any]) -> int:
    config = ModelAgent.Config(base_url="http://127.0.0.1", model="small-1", max_output_tokens=OUTPUT_TOKENS)
    most = bound(checked_request(request["messages"], request["tools"], None, None, None, None, None), config)
    return most.tokens


def test_a_loop_whose_shard_cell_and_run_are_killed_pays_the_approved_refund_once(platform, server, tmp_path):
    prove(
        Target(platform),
        server,
        tmp_path,
        "LLMAgent",
        {"order": "shard", "model 2": "cell", "model 3": "run"},
    )


@pytest.mark.nightly
@pytest.mark.apart
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(
    ("agent", "victim"),
    [(agent, victim) for agent in AGENTS for victim in VICTIMS if agent == "LLMAgent" or victim == "cell"],
)
def test_a_kill_at_any_step_repeats_that_step_at_most(own, server, tmp_path, agent, step, victim):
    """A framework runs only in the cell. The two tests below kill its other processes."""
    prove(own, server, tmp_path, agent, {step: victim})


@contextmanager
def embedded_target(
    form: str, agent: str, server: Server, tmp_path_factory
) -> Iterator[tuple[EmbeddedTarget, str]]:
    home, plan = (
        Home(tmp_path_factory.mktemp("home")),
        written_plan(server, tmp_path_factory.mktemp("loop"), agent),
    )
    try:
        with hosting(form, home, plan) as application, connect(home, lazy=True) as platform:
            yield EmbeddedTarget(platform, application.start()), agent
    finally:
        launcher.stop(home)


@pytest.fixture(scope="module", params=AGENTS)
def embedded(request, server, tmp_path_factory) -> Iterator[tuple[EmbeddedTarget, str]]:
    with embedded_target("embedded", request.param, server, tmp_path_factory) as found:
        yield found


@pytest.fixture(scope="module", params=AGENTS)
def in_database(request, server, tmp_path_factory) -> Iterator[tuple[EmbeddedTarget, str]]:
    with embedded_target("database", request.param, server, tmp_path_factory) as found:
        yield found


@pytest.mark.nightly
@pytest.mark.apart
@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("step", STEPS)
def test_kill_at_any_step_repeats_at_most_that_step_inside_an_application(embedded, server, step, victim):
    target, agent = embedded
    prove(target, server, target.application.plan.parent, agent, {step: victim})


@pytest.mark.nightly
@pytest.mark.apart
@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("step", STEPS)
def test_kill_at_any_step_repeats_at_most_that_step_with_a_database(in_database, server, step, victim):
    """C8: the application's death also deletes its disk."""
    target, agent = in_database
    prove(target, server, target.application.plan.parent, agent, {step: victim})


def test_a_tool_that_is_no_effect_keeps_its_key_when_its_machine_is_lost(server, tmp_path_factory):
    """W2, C8: the holder commits nothing unasked here, and dies before a client's request could cause a commit."""
    with embedded_target("database", "LLMAgent", server, tmp_path_factory) as (target, agent):
        application, outside = target.application, Outside({})
        application.evaluate("setattr(sys.modules['aip.consensus.replicator'], 'SEND_EVERY_S', 600.0)")
        holder, submitted = application.process, threading.Event()

        def answer(request):
            submitted.wait(120)
            if request.get("tool") == "order":
                holder.kill()
            return outside(request)

        server.script[:] = [answer]
        target.platform.submit(written_plan(server, application.plan.parent, agent), {})
        submitted.set()
        holder.wait(120)
        target.kill("ray", "")
        until(lambda: any(step == "ticket" for step, _ in outside.steps))

    steps = [step for step, _ in outside.steps]
    assert steps[:5] == ["model 0", "order", "order", "model 1", "ticket"]
    assert outside.steps[1] == outside.steps[2]
