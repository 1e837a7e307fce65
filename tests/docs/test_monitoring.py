"""Metrics are named in five places; the table in `aip.telemetry.metrics` is the one that the others keep to."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml
from generators.dashboards import write as write_dashboards

from aip.storage.settings import DEFAULT_LIMITS
from aip.telemetry.metrics import metric_of

ROOT = Path(__file__).parents[2]
PRODUCTION = (ROOT / "docs" / "operate" / "production.md").read_text(encoding="utf-8")
RULES = yaml.safe_load((ROOT / "configs/prometheus/rules.yaml").read_text())["groups"][0]["rules"]
DASHBOARDS = sorted((ROOT / "configs/grafana").glob("*.json"))


def expressions() -> list[tuple[str, str]]:
    found = [(rule["alert"], rule["expr"]) for rule in RULES]
    for path in DASHBOARDS:
        for panel in json.loads(path.read_text())["panels"]:
            found += [(f"{path.stem}: {panel['title']}", target["expr"]) for target in panel["targets"]]
    return found


@pytest.mark.parametrize(("where", "expression"), expressions())
def test_every_queried_metric_and_label_exists(where: str, expression: str) -> None:
    names = re.findall(r"\baip_\w+", expression)
    assert names, where
    for name in names:
        assert metric_of(name) is not None, f"{where}: {name}"
    labels = {metric.label for name in names if (metric := metric_of(name))} | {"node", "le"}
    asked = re.findall(r"by \((\w+)\)", expression) + re.findall(r"[{,](\w+)[!=]", expression)
    assert set(asked) <= labels, where


def test_the_dashboards_are_as_their_script_writes_them(tmp_path: Path) -> None:
    write_dashboards(tmp_path)
    assert {path.name for path in DASHBOARDS} == {path.name for path in tmp_path.iterdir()}
    for path in DASHBOARDS:
        assert path.read_text() == (tmp_path / path.name).read_text(), "run scripts/generate/dashboards"


def test_every_alert_says_what_to_do() -> None:
    told = re.findall(r"^\| `(Aip\w+)` \| (\w+) \| .+ \| .+ \|$", PRODUCTION, re.M)
    assert told == [(rule["alert"], rule["labels"]["severity"]) for rule in RULES]


def test_a_mailbox_alert_comes_before_the_mailbox_is_full() -> None:
    (rule,) = (rule for rule in RULES if rule["alert"] == "AipMailboxFull")
    threshold = int(rule["expr"].rpartition("> ")[2])
    assert 0.5 * DEFAULT_LIMITS.mailbox_max < threshold < DEFAULT_LIMITS.mailbox_max
