"""`aip project offer`: what a project sells, and what is no offer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from aip.cli.main import aip
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import Offer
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
