"""A configuration of the shipped policy that is not whole is refused with the place of its fault."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from aip.governance.policy.config_faults import EXAMPLE, config_faults
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.policy.load_gate import pass_gate
from aip.governance.policy.rollout import configured, read, shipped


def strict() -> Any:
    return json.loads((shipped() / "strict" / "config.json").read_text())


@pytest.mark.parametrize(
    ("damage", "named"),
    [
        (lambda config: config["approvals"][1].pop("expires"), "`approvals[1].expires` is missing"),
        (
            lambda config: config["limits"]["rates_per_s_max"].update(call="10"),
            "`limits.rates_per_s_max.call` is a text, not a number",
        ),
        (lambda config: config.pop("sequences"), "`sequences` is missing"),
    ],
)
def test_configuration_fault_is_named(damage: Callable[[Any], object], named: str) -> None:
    damage(config := strict())
    with pytest.raises(BundleRejected, match=re.escape(named)):
        pass_gate(configured(read(shipped()), config), read(shipped()))


def test_shipped_configurations_have_no_faults() -> None:
    engine = RegoCppEngine(tests=True)
    engine.load(read(shipped()))
    for config in (strict(), engine.evaluate("aip/config", {})):
        assert list(config_faults(config, engine.evaluate(EXAMPLE, {}))) == []
