"""A run keeps the prices that its models had when it was submitted."""

from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from genai_prices.types import ModelPrice

from aip.actors.records.run_spec import RunSpec, read_spec, write_spec
from aip.client.deployment.build import prepare
from aip.client.deployment.upgrade import with_current_code
from aip.errors import PlanInvalid
from aip.models.profiles import catalogue as model_catalogue
from aip.orchestration.parse import parse
from aip.storage.settings import Home

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\nmodels: {w: 'openai:gpt-6-sol'}\n"
INNER = HEAD + "tasks: {t: {agent: models.w, capability: chat, with: {messages: []}}}\n"
PLAN = HEAD + "agents: {a: {use: agents:A}}\ntasks: {t: {agent: a, capability: a}, u: {plan: inner.yaml}}\n"
CODE = "import aip\n\nclass A(aip.Agent):\n    @aip.capability\n    async def a(self) -> int:\n        return 1\n"


def input_prices(spec: RunSpec) -> list[int]:
    """Of the model of the plan, and of that of the plan that it runs."""
    configs: dict[str, Any] = {kind: one for use in spec.pools for kind, one in use.spec.configs.items()}
    inner = [price for one in spec.plans.values() for price in input_prices(one)]
    return [configs[spec.types["models.w"]]["prices"]["input"], *inner]


def test_a_newer_catalogue_changes_new_runs_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home, folder = Home(tmp_path / "home"), tmp_path / "plan"
    folder.mkdir()
    for name, text in {"plan.yaml": PLAN, "inner.yaml": INNER, "agents.py": CODE}.items():
        (folder / name).write_text(text)

    def submitted() -> RunSpec:
        return prepare(home, PLAN.encode(), "plan.yaml", folder, {})

    first = submitted()
    write_spec(home, first)
    dearer = ModelPrice(input_mtok=Decimal(9), output_mtok=Decimal(9))
    monkeypatch.setattr(model_catalogue.find("openai", "gpt-6-sol"), "prices", dearer)
    assert input_prices(submitted()) == [9_000_000] * 2
    assert input_prices(read_spec(home, first.run)) == [2_000_000] * 2

    # The catalogue drops the model. The stored plan is still read, and the run can get new code.
    monkeypatch.setattr(model_catalogue, "find", lambda *_: None)
    with pytest.raises(PlanInvalid):
        submitted()
    assert "models.w" in parse(first.plan_source, first.plan_file).agents
    (folder / "agents.py").write_text(CODE.replace("1", "2"))
    resumed = with_current_code(home, {"run": first.run, "state": "failed", "in_flight": 0, "tasks": {}})
    assert resumed is not None
    assert input_prices(resumed) == [2_000_000] * 2
    assert resumed.types["models.w"] == first.types["models.w"]
