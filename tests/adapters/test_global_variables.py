"""W23: a change to a global variable that a crash loses is said, or stops the work."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import agents
import httpx
import pydantic_ai
import pytest
from langchain.agents import create_agent
from nesting_kit import graph_input, obedient
from vendor_kit import running, vendors

from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.inference import global_variables
from aip.runtime.inference.context_changes import ContextChanges
from aip.runtime.inference.global_variables import WatchedVariables
from aip.runtime.inference.shared_values import closure_of
from aip.runtime.turns import reachability
from aip.testing import ScriptedModel, platform

PROMPT = json.dumps([[["take", {"order": "Ada's parcel"}]], [["check_out", {"order": "A"}]]])
CART: dict[str, list[str]] = {"items": []}
NUMBERS = itertools.count()
TABLE: list[dict[str, int]] = []
CLIENT: httpx.Client | None = None
TOTAL = 0


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    CART["items"].clear()
    with vendors(monkeypatch):
        yield


def put(order: str) -> None:
    CART["items"].append(order)


def take(order: str, why: str = "") -> str:
    """Put an order into the cart."""
    put(order)
    return "taken"


def check_out(order: str, why: str = "") -> str:
    """Pay for the cart."""
    return f"paid for {len(CART['items'])}"


async def with_openai(_: Any) -> Any:
    tools: Any = [agents.function_tool(take), agents.function_tool(check_out)]
    return (await agents.Runner.run(agents.Agent(name="a", model="gpt-4o", tools=tools), PROMPT)).final_output


async def with_pydantic(_: Any) -> Any:
    return (await pydantic_ai.Agent("openai:gpt-4o", tools=[take, check_out]).run(PROMPT)).output


async def with_langchain(_: Any) -> Any:
    graph: Any = create_agent("openai:gpt-4o", [take, check_out])
    return (await graph.ainvoke(graph_input(PROMPT)))["messages"][-1].text


@pytest.mark.matrix
@pytest.mark.parametrize("program", [with_openai, with_pydantic, with_langchain])
@pytest.mark.parametrize(
    ("listed", "restarts", "outcome"),
    [([], True, "stops"), (["take"], True, "warns"), (None, True, "warns"), ([], False, "goes on")],
)
async def test_a_replay_in_another_process_reports_lost_global_changes(
    program: Any,
    listed: list[str] | None,
    restarts: bool,
    outcome: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def approver(_: Any) -> bool:
        if restarts:
            monkeypatch.setattr(global_variables, "_LOADED", "another")
        return True

    (tmp_path / "rules.yaml").write_text("rules: [{capability: check_out, then: approval}]")
    model = ScriptedModel("writer", *[obedient] * 9, serves=["*"])
    options: Any = {"policy": tmp_path, "approver": approver, "repeat_framework_tools": listed}
    said = "take has changed the global variable CART in a process that has ended"
    async with platform(running(program), model, **options) as p:
        if outcome == "stops":
            with pytest.raises(StepsDiverged, match=said):
                await p.call("app/a", "durable")
        else:
            assert (await p.call("app/a", "durable")).startswith("Done")
    assert (said in caplog.text, len(CART["items"])) == (outcome == "warns", 1)


def counts() -> None:
    next(NUMBERS)


def adds() -> None:
    global TOTAL
    TOTAL += 1


def connects() -> None:
    global CLIENT
    CLIENT = CLIENT or httpx.Client()


def reads() -> int:
    return len(TABLE)


class Settings:
    def __getattr__(self, name: str) -> str:
        return {"region": "eu"}[name]


SETTINGS = Settings()


def asks_settings() -> str:
    return SETTINGS.region


class Shop:
    def __call__(self) -> None:
        self.note()

    def note(self) -> None:
        put("A")


@pytest.mark.parametrize(
    ("code", "roots", "changed"),
    [
        (counts, [], ["NUMBERS"]),
        (adds, [], ["TOTAL"]),
        (Shop(), [], ["CART"]),
        (Shop(), [CART], []),  # It is the context, which a replay restores.
        (connects, [], []),
        (reads, [], []),
        (asks_settings, [], []),
    ],
)
def test_only_data_changes_to_global_variables_are_detected(
    code: Any, roots: list[Any], changed: list[str]
) -> None:
    watched = WatchedVariables([code], ContextChanges().begin("call", roots, None))
    code()
    assert watched.changed() == changed


def test_the_cost_of_a_call_does_not_grow_with_a_large_table(monkeypatch: pytest.MonkeyPatch) -> None:
    looked, costs = [], []
    for module in (global_variables, reachability):
        monkeypatch.setattr(module, "form_of", lambda kind, was=module.form_of: looked.append(1) or was(kind))
    for rows in (10_000, 100_000):
        monkeypatch.setitem(globals(), "TABLE", [{"row": one} for one in range(rows)])
        looked.clear()
        assert len(closure_of(reads)) == 1
        WatchedVariables([reads], ContextChanges().begin("call", [], None)).changed()
        costs.append(len(looked))
    assert costs[0] == costs[1] < 3 * global_variables.WATCHED_MAX
