"""The plans of examples and templates are safe as shipped, and `aip plan check` warns of triggers that are not."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.orchestration.parse import parse
from aip.orchestration.parse.agents import models_of
from aip.orchestration.parse.triggers import trigger_warnings
from aip.runtime.guard.sessions import PLAN_SETTING

ROOT = Path(__file__).parents[2]
FILES = sorted([*ROOT.glob("examples/**/*.yaml"), *ROOT.glob("aip/cli/templates/*/*.yaml.tmpl")])
PLANS = [path for path in FILES if "kind: Plan" in path.read_text()]
MODEL = "{base_url: 'http://127.0.0.1:8080/v1', model: small, prices: {input: 1, output: 1}}"


@pytest.mark.parametrize("path", PLANS, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_shipped_plan_limits_what_strangers_can_cause(path: Path) -> None:
    plan = parse(path.read_text().replace("%NAME%", "desk").replace("%MODEL%", MODEL).encode(), path.name)
    assert not [*trigger_warnings(plan)]
    has_model = bool([*models_of(plan.agents.values())])
    if has_model and (plan.triggers or any(name.startswith("tools.") for name in plan.agents)):
        assert PLAN_SETTING in plan.labels, "its model reads outside text"
    if has_model and plan.serves:
        assert any(not name.startswith("triggers.") for name in plan.limits.budget), (
            "its callers can spend without end"
        )
    for trigger in plan.typed_triggers:
        assert any(name.startswith(f"triggers.{trigger.name}.") for name in plan.limits.budget)
        assert trigger.kind == "cron" or trigger.role == "user"
