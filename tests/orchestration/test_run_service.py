"""Plans without tasks: their runs answer calls until somebody ends them."""

from __future__ import annotations

import pytest
from run_kit import World

from aip.errors import PlanInvalid, UsageError
from aip.orchestration.machine import run_events as ev, run_messages as inp
from aip.orchestration.parse import parse
from aip.orchestration.plan import Plan
from aip.orchestration.views.run_view import view
from aip.runtime import codec

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: desk}\n"
HELPER = 'agents: {helper: {use: "agents:Helper"}}\n'


def service(more: str = "", agents: str = HELPER) -> Plan:
    return parse((HEAD + agents + more).encode(), "desk.yaml")


def problems(text: str) -> list[str]:
    with pytest.raises(PlanInvalid) as caught:
        parse((HEAD + text).encode(), "desk.yaml")
    return [one["message"] for one in caught.value.details["problems"]]


def test_a_plan_without_tasks_serves_from_its_first_step_on_and_shows_its_names() -> None:
    world = World(service("limits: {budget: {tokens: 100}}\n"))
    assert (world.state, world.dispatched) == ("serving", [])
    assert view(world.machine)["serves"] == ["desk.helper"]
    world.tell(inp.Pause("ada"))
    assert world.state == "paused"
    world.tell(inp.Resume("ada"))
    assert world.state == "serving"


def test_service_spending_survives_a_crash() -> None:
    world = World(service("limits: {budget: {tokens: 100}}\n"))
    world.tell(inp.Charge({"tokens": 30}))
    world.tell(inp.Charge({"tokens": 12, "other": 0}))
    world.tell(inp.Charge({"tokens": 0}))
    before = len(world.journal)
    world.crash()
    assert (world.state, len(world.journal)) == ("serving", before)
    run = world.machine.run
    assert run.spent == {"tokens": 42}
    assert run.ledger.available(run.id, "tokens") == 58


@pytest.mark.parametrize("end", [inp.Cancel("ada"), inp.Kill("ada")])
def test_a_service_ends_when_a_person_ends_it(end: inp.Input) -> None:
    world = World(service())
    world.tell(end)
    assert world.state == {"Cancel": "cancelled", "Kill": "killed"}[type(end).__name__]
    assert world.finish is not None


def test_service_deadline_ends_the_run_and_runs_finally() -> None:
    close = "finally: {close: {agent: helper, capability: close}}\nlimits: {deadline: 1h}\n"
    world = World(service(close))
    world.wait(3_599.0)
    assert world.state == "serving"
    world.wait(2.0)
    assert world.state == "closing"
    world.run_through()
    assert [one.task for one in world.dispatched] == ["close"]
    assert world.state == "failed"


def test_models_tools_and_agents_with_a_key_are_not_called_by_the_name_of_the_plan() -> None:
    agents = """
agents:
  helper: {use: "agents:Helper"}
  notes: {use: "agents:Notes", key: shared}
models: {writer: {base_url: "http://127.0.0.1:1/v1", model: small}}
"""
    assert service(agents=agents).serves == ("helper",)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "tasks"),
        ('agents: {notes: {use: "a:B", key: shared}}\n', "tasks"),
        (HELPER + 'outputs: {a: "1"}\n', "a plan without tasks has no outputs"),
        (HELPER + "limits: {concurrency: 3}\n", "limits.concurrency is about tasks"),
        (HELPER + "limits: {on_exceeded: fail}\n", "limits.on_exceeded is about tasks"),
        (HELPER.replace("Helper", 'Helper", isolation: process, node: "x')[:-1], "no processes of their own"),
        (HELPER.replace("helper:", f"{'h' * 60}:"), "is too long for the name"),
        (HELPER + "tasks: {}\n", "a task"),
    ],
)
def test_invalid_keys_in_a_plan_without_tasks_are_refused(text: str, said: str) -> None:
    assert any(said in one for one in problems(text)), problems(text)


def update(world: World, more: str = "", agents: str = HELPER) -> None:
    plan = service(more, agents)
    world.take(world.machine.update(plan, HEAD + agents + more, codec.encode({}), "bob", world.now_s))
    world.plan = plan


@pytest.mark.parametrize(
    ("budget", "limits"),
    [
        ("{tokens: 100, messages: 9}", {"tokens": 200, "messages": 9}),
        ("{tokens: 1000}", {"tokens": 1000}),
        ("{tokens: 10}", {"tokens": 10}),
        ("{messages: 9}", {"messages": 9}),
    ],
)
def test_an_update_keeps_the_spending_and_a_raised_limit_that_the_plan_does_not_change(
    budget: str, limits: dict[str, int]
) -> None:
    world = World(service("limits: {budget: {tokens: 100}}\n"))
    world.tell(inp.Charge({"tokens": 250}), inp.Resume("ada", {"tokens": 200}))
    update(world, f"limits: {{budget: {budget}}}\n", 'agents: {other: {use: "agents:Other"}}\n')
    for _ in ("as it runs", "from its journal"):
        shown = view(world.machine)
        assert (shown["state"], shown["serves"]) == ("serving", ["desk.other"])
        assert (shown["spend"]["limits"], shown["spend"]["spent"]) == (limits, {"tokens": 250})
        world.crash()


def test_a_deadline_that_an_update_changes_counts_from_the_update() -> None:
    world = World(service("limits: {deadline: 2h}\n"))
    world.wait(7_000.0)
    update(world, "limits: {deadline: 1h}\nfinally: {close: {agent: helper, capability: close}}\n")
    world.wait(3_000.0)
    update(world, "limits: {deadline: 1h}\nfinally: {sweep: {agent: helper, capability: close}}\n")
    world.crash()
    world.wait(599.0)
    assert world.state == "serving"
    world.wait(2.0)
    assert [one.task for one in world.dispatched] == ["sweep"]
    with pytest.raises(UsageError, match="cannot be updated"):
        update(world)


def test_a_paused_service_stays_paused_and_its_history_keeps_the_last_update() -> None:
    world = World(service())
    world.tell(inp.Pause("ada"))
    for tokens in (1, 2, 2):
        update(world, f"limits: {{budget: {{tokens: {tokens}}}}}\n")
    assert world.state == "paused"
    history, events = ev.ServiceHistory(), [*map(ev.decode, world.journal)]
    for index, event in enumerate(events):
        history.add(index, event)
    assert sum(isinstance(one, ev.ServiceUpdated) for one in events) == 2
    assert [one.limits for _, one in history.events if isinstance(one, ev.ServiceUpdated)] == [{"tokens": 2}]
