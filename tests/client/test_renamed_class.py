"""Unfinished work keeps its records when a release renames the class of its agent, and when the next takes that back (A6)."""

import itertools
import runpy
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from children_kit import until

import aip
from aip.errors import AIPError

SOURCE = Path(__file__).parent / "stranded_app" / "stranded_shop.py"
ACTS = [act for act in runpy.run_path(str(SOURCE))["ACTS"] if act not in ("read", "nothing")]
CASES = {f"order-{n}": case for n, case in enumerate(itertools.product(("plain", "durable"), ACTS))}
NAMES = [("Clerk", "Bank"), ("Teller", "Vault")]
# Work that is not durable knows its earlier calls by the callee's class.
STOPPED = [("plain", act) for act in ("callee", "callee's callee", "own tool")]


@pytest.fixture
def release(tmp_path, monkeypatch):
    monkeypatch.setenv("STRANDED_DATA", str(tmp_path))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    (app := tmp_path / "app").mkdir()

    @contextmanager
    def release(clerk, bank, edit=lambda source: source):
        source = edit(SOURCE.read_text()).replace("Clerk", clerk).replace("Bank", bank)
        (app / "renamed_shop.py").write_text(source)
        agents = f"{{clerk: {{use: 'renamed_shop:{clerk}'}}, bank: {{use: 'renamed_shop:{bank}'}}}}"
        head = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\n"
        (app / "plan.yaml").write_text(f"{head}agents: {agents}\n")
        try:
            with aip.embed(app / "plan.yaml", home=tmp_path / "home") as platform:
                yield platform
        finally:
            sys.modules.pop("renamed_shop", None)

    return release


def call(platform, order):
    kind, act = CASES[order]
    with suppress(AIPError):
        arguments = {"order": order, "act": act, "end": "outage"}
        platform.call(f"shop.clerk/{order}", kind, arguments, idempotency_key=order)


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize("names", [NAMES, [*NAMES, NAMES[0]]], ids=["renamed", "renamed back"])
def test_no_act_is_repeated_after_a_class_is_renamed(release, tmp_path, names):
    for earlier in names[:-2]:
        with release(*earlier) as platform:
            platform.call("shop.clerk/first", "entries")
    with release(*names[-2]) as platform:
        for order in CASES:
            call(platform, order)
        until(lambda: not platform.messages("accepted") + platform.messages("working"))
    with release(*names[-1]) as platform:
        for order in CASES:
            (tmp_path / f"{order}.open").touch()
            call(platform, order)
        until(lambda: not platform.messages("accepted") + platform.messages("working"))
        found = {}
        for order, (kind, act) in CASES.items():
            ledger = [line.split()[0] for line in (tmp_path / order).read_text().splitlines()]
            acts = ledger.count("first") + platform.call(f"shop.clerk/{order}", "entries")
            found[kind, act] = acts, ledger.count("last")
        until(lambda: len(platform.stranded_work()) >= len(STOPPED))
        listed = {CASES[row["key"]]: row["cause"] for row in platform.stranded_work()}
    assert found == {case: (1, case not in STOPPED) for case in CASES.values()}
    assert listed == dict.fromkeys(STOPPED, "steps.diverged")


def test_a_call_stays_listed_if_its_repeat_diverges(release, tmp_path):
    order = next(order for order, case in CASES.items() if case == ("durable", "effect"))
    with release(*NAMES[0]) as platform:
        call(platform, order)
    (tmp_path / f"{order}.open").touch()
    with release(*NAMES[0], lambda source: source.replace('effect("first"', 'effect("wire"')) as platform:
        call(platform, order)
        assert until(platform.stranded_work)[0]["cause"] == "steps.diverged"
    assert (tmp_path / order).read_text().splitlines() == ["first", "reached"]
