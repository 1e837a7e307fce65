"""The checks of `scripts/cluster/kubernetes` notice a loss, and use the manifest's names. No test starts a cluster."""

from __future__ import annotations

import importlib
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[3]
BOOKED = {"state": "done", "answer": "booked"}
IN_DOUBT = {"state": "done", "answer": "in doubt"}


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(ROOT / "scripts" / "cluster")
    return importlib.import_module("k8s_faults")


def broken(report: Any) -> list[str]:
    return [promise for promise, held in report.promises.items() if not held]


def test_the_script_uses_the_names_of_the_manifest(checks: Any) -> None:
    text = (ROOT / "configs" / "kubernetes" / "deployment.yaml").read_text()
    kinds = {document["kind"]: document for document in yaml.safe_load_all(text)}
    names = {kinds[kind]["metadata"]["name"] for kind in ("StatefulSet", "Service", "Lease")}
    assert names == {checks.platform.NAME}
    spec = kinds["StatefulSet"]["spec"]
    assert spec["replicas"] == len(checks.platform.PODS)
    assert spec["selector"]["matchLabels"] == {"app": "aip"}
    assert [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]] == ["data"]
    assert [container["name"] for container in spec["template"]["spec"]["containers"]] == ["aip"]


@pytest.mark.parametrize(
    ("message", "arrivals", "expected"),
    [
        (BOOKED, 1, []),
        (IN_DOUBT, 0, []),
        (IN_DOUBT, 1, []),
        (None, 0, ["messages: each acknowledged one was handled"]),
        ({"state": "failed"}, 0, ["messages: each acknowledged one was handled"]),
        (BOOKED, 0, ["effects: each that is reported as done has arrived"]),
        (BOOKED, 2, ["effects: none has arrived twice"]),
    ],
)
def test_a_lost_message_or_a_repeated_effect_breaks_a_promise(
    checks: Any, message: Any, arrivals: int, expected: list[str]
) -> None:
    def request(path: str) -> Any:
        if message is None:
            raise checks.Refused("message.unknown", path)
        return message

    books = SimpleNamespace(entries=lambda: Counter(["entry"] * arrivals))
    report = checks.FaultReport("fault", print)
    checks.check_messages(checks.Scene(SimpleNamespace(request=request), books, ""), {"entry": "m-1"}, report)
    assert broken(report) == expected


@pytest.mark.parametrize(("code", "holds"), [("refused.killed", True), ("deadline", False), ("", False)])
def test_only_a_refusal_by_the_kill_switch_shows_an_order(checks: Any, code: str, holds: bool) -> None:
    def call(agent: str, capability: str) -> None:
        if code:
            raise checks.Refused(code, agent)

    report = checks.FaultReport("fault", print)
    checks.check_orders(SimpleNamespace(call=call), ["clerk/1"], report)
    assert list(report.promises.values()) == [holds]
