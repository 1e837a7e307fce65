"""`aip project`: changes are in the audit log, with and without a running platform."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from click.testing import Result
from platform_double import Double

from aip.errors import PlatformUnavailable
from aip.governance.audit import log_path, read, verify
from aip.governance.projects import ProjectStore
from aip.storage.settings import Home

Type = Callable[..., Result]


def test_without_a_platform_the_command_writes_the_log_itself(
    home: Home, platform: Double, typed: Type
) -> None:
    platform.up = False
    assert typed("project create acme").exit_code == 0
    shown = typed("project key acme --for user:ada").stdout.strip()
    (key_id,) = ProjectStore(home).page().keys
    assert typed(f"project key acme --revoke {key_id}").exit_code == 0
    log = log_path(home.audit)
    told = [(entry["kind"], entry["subject"]) for entry in read(log) if entry["number"] >= 0]
    assert told == [
        ("project.made", "acme"),
        ("credential.issued", "user:ada"),
        ("credential.revoked", "user:ada"),
    ]
    assert all(entry["detail"]["by"].startswith("user:") for entry in read(log) if entry["number"] >= 0)
    assert shown.split("_", 2)[2] not in log.read_text()
    assert verify(log).ok


def test_a_change_that_cannot_be_recorded_is_not_made(
    home: Home, platform: Double, typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[Any] = []

    def ask(name: str, method: str, timeout_s: float = 30.0, /, **arguments: Any) -> None:
        asked.append((name, method, arguments["batch"]))
        if len(asked) > 1:
            raise PlatformUnavailable("the log does not answer")

    monkeypatch.setattr(platform, "ask", ask)
    assert typed("project create acme").exit_code == 0
    assert asked[0][:2] == ("audit", "enter")
    assert typed("project create north").exit_code != 0
    assert [*ProjectStore(home).page().projects] == ["acme"]


def test_money_is_shown_in_dollars_and_stored_in_micro_dollars(
    home: Home, platform: Double, typed: Type
) -> None:
    platform.up = False
    typed("project create acme")
    assert typed("project quota acme usd=1.50 slots=2000").stdout == "acme: slots=2000, usd=1.50, weight 1\n"
    assert "slots=2000, usd=1.50" in typed("project list").stdout
    assert "usd          0.00 of 1.50 today" in typed("project show acme").stdout
    told = json.loads(typed("project quota acme usd=2 -o json").stdout)
    assert told["quota"]["usd_a_day"] == 2_000_000


def test_the_use_of_a_project_comes_from_the_running_platform(
    home: Home, platform: Double, typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Agents that calls woke are in no file."""
    platform.up = False
    typed("project create acme")
    platform.up = True
    use = {"agents": 1, "slots": 50, "usd_a_day": 250_000, "stored_bytes": 0}
    monkeypatch.setattr(platform, "ask", lambda name, method, /, **arguments: dict(use))
    shown = typed("project show acme").stdout
    assert "slots        50\n" in shown
    assert "usd          0.25 today\n" in shown
    assert json.loads(typed("project show acme -o json").stdout)["use"] == use


def test_a_key_that_names_users_points_to_the_plans_daily_budget(platform: Double, typed: Type) -> None:
    platform.up = False
    made, refused = (
        typed(f"project key default --role user --for user:shop --names-users{more}")
        for more in ("", " --budget usd=5")
    )
    assert (made.exit_code, refused.exit_code) == (0, 2)
    assert all("limits.budget.per_day" in one.stderr for one in (made, refused))
