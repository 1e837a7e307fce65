"""`aip project offer`: what a project sells, and what is no offer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from aip.actors.records.deployed_types import FORM, TYPE_DECLARED, TypeRecord
from aip.actors.records.name_resolution import resolve_offered
from aip.cli.main import aip
from aip.errors import UsageError
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import Offer
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage import stores
from aip.storage.settings import Home


def test_a_project_sells_a_capability_until_it_withdraws_it(tmp_path: Path) -> None:
    def typed(*words: str, code: int = 0) -> Any:
        done = CliRunner().invoke(aip, ["--home", str(tmp_path), "project", *words, "-o", "json"])
        assert done.exit_code == code, done.output
        return json.loads(done.stdout or "null")

    typed("create", "acme")
    typed("create", "beta")
    typed("offer", "acme", "translate", "translator.text.turn", "--price", "$0.002", "--to", "beta")
    offers = ProjectStore(Home(tmp_path)).page().project("acme").offers
    assert offers == {"translate": Offer("translator", "text.turn", 2_000, ("beta",))}
    assert typed("show", "acme")["offers"]["translate"]["usd_micro"] == 2_000
    for wrong in (
        ("translate", "translator"),
        ("translate", "Translator.turn"),
        ("trans/late", "translator.turn"),
        ("translate", "translator.turn", "--price", "0.0000001"),
        ("translate", "translator.turn", "--price", "free"),
        ("translate", "translator.turn", "--to", "nobody"),
        ("other", "--withdraw"),
    ):
        typed("offer", "acme", *wrong, code=2)
    assert ProjectStore(Home(tmp_path)).page().project("acme").offers == offers
    typed("offer", "acme", "translate", "--withdraw")
    assert not ProjectStore(Home(tmp_path)).page().project("acme").offers


def test_a_public_offer_needs_a_price(tmp_path: Path) -> None:
    def typed(*words: str) -> tuple[int, str]:
        done = CliRunner().invoke(aip, ["--home", str(tmp_path), "project", *words])
        return done.exit_code, done.output

    typed("create", "acme")
    assert "add --price" in typed("offer", "acme", "echo", "greeter.echo", "--to", "anyone")[1]
    said = typed("offer", "acme", "echo", "greeter.echo", "--price", "0.01", "--to", "anyone")
    assert said[0] == 0
    assert "without its service" not in said[1]
    assert "echo.ask of the agent store" in typed("offer", "acme", "ask", "store.echo.ask")[1]
    assert "gateway.yaml has `payments`" in said[1]
    assert ProjectStore(Home(tmp_path)).page().project("acme").offers["echo"].anyone
    assert "also to anonymous clients" in typed("show", "acme")[1]
    assert typed("create", "anyone")[0] == 2


def test_an_ambiguous_offer_is_refused_until_it_names_its_plan(tmp_path: Path) -> None:
    journal = Journal(DiskStorage(stores.REGISTRY.at(Home(tmp_path)), "test"), form=FORM)
    for pool, plan in (("0" * 12, "letters"), ("1" * 12, "trial")):
        record = TypeRecord(f"llm-agent@{pool}", pool, {}, 0.0, plans={plan: ["translator"]})
        journal.append(TYPE_DECLARED, msgspec.msgpack.encode(record))
    journal.sync()
    journal.close()
    offer = ["--home", str(tmp_path), "project", "offer", "default", "translate", "translator.ask"]
    refused = CliRunner().invoke(aip, offer)
    assert refused.exit_code == 2
    assert "from the plans letters, trial" in refused.output
    assert "--plan letters" in refused.output
    assert not ProjectStore(Home(tmp_path)).page().project("default").offers
    assert CliRunner().invoke(aip, [*offer, "--plan", "letters"]).exit_code == 0
    assert ProjectStore(Home(tmp_path)).page().project("default").offers["translate"].plan == "letters"


def row(kind: str, **plans: list[str]) -> dict[str, Any]:
    return {"type": kind, "plans": plans, "names": [name for names in plans.values() for name in names]}


@pytest.mark.parametrize(
    ("types", "plan", "sold"),
    [
        ([row("echo@1", a=[]), row("echo@2", a=[])], "", "echo@2"),  # A newer release of one plan.
        ([row("echo@1", a=[]), row("echo@2", a=[], b=[])], "", "echo@2"),  # Two plans with the same code.
        ([row("echo@1"), row("echo@2", a=[])], "", "echo@2"),  # An earlier release recorded no plan.
        ([row("echo@1", a=[]), row("other@2", b=[])], "", "echo@1"),
        ([row("echo@1", a=[]), row("echo@acme.2", b=[])], "", "echo@1"),
        ([row("echo@1", a=[]), row("echo@2", b=[])], "", None),
        ([row("echo@1", a=[], b=[]), row("echo@2", b=[])], "", None),
        ([row("llm@1", a=["echo"]), row("echo@2", b=[])], "", None),
        ([row("llm@1", a=["echo"]), row("echo@2", b=[])], "a", "llm@1"),
        ([row("echo@1", a=[]), row("echo@2", a=[]), row("echo@3", b=[])], "a", "echo@2"),
    ],
)
def test_an_offer_is_ambiguous_if_plans_differ_on_its_agent(
    types: list[Any], plan: str, sold: str | None
) -> None:
    if sold is None:
        with pytest.raises(UsageError, match="ambiguous offer: agents named echo come from the plans a, b"):
            resolve_offered("echo", plan, types, "")
    else:
        assert resolve_offered("echo", plan, types, "") == sold
