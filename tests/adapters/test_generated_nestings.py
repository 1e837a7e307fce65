"""Programs that nest the three frameworks run unchanged in a durable capability, and nothing in them escapes the guard."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from crash_kit import CELL, Crash, across
from nesting_kit import KINDS, Basket, delegations, expected, generated, ledger, obedient
from scripted_server import scripted

import aip
from aip.adapters.calls import turn_loop
from aip.errors import Denied, EffectInDoubt
from aip.runtime.durable import sequencer
from aip.runtime.durable.recorder import StepsDiverged
from aip.testing import ScriptedModel, platform

FIRST = int(os.environ.get("AIP_FIRST_SEED", "0"))
SEEDS = range(FIRST, FIRST + int(os.environ.get("AIP_SEEDS", "18")))
IN_CI_EVERY = 3
FEE = 1_000
# The results of tools are trusted, and the tool that runs other agents may run again after their waits.
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: store}
untrusted: allow
repeat_framework_tools: [ask]
agents:
  shop: {use: "test_generated_nestings:Shop"}
"""
KEY = {"idempotency_key": "work"}


def sampled(turn: int, *more: int) -> Any:
    """Parametrize a test by seed.

    CI runs a third of the kinds, which `turn` selects. So three tests in a row cover all kinds.
    """
    cases = [
        pytest.param(
            seed,
            marks=[]
            if seed < FIRST + len(KINDS) and (seed + turn) % IN_CI_EVERY == 0
            else pytest.mark.nightly,
        )
        for seed in SEEDS
    ]
    return pytest.mark.parametrize("seed", [*cases, *more])


@pytest.fixture(autouse=True)
def _patient_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """No generated program blocks its loop, but a busy machine can keep the loop from running for seconds."""
    monkeypatch.setattr(turn_loop, "BLOCKED_S", 60.0)


class Shop(aip.Agent):
    @aip.capability(durable=True)
    async def run(self, kind: str, prompt: str) -> dict[str, Any]:
        basket = Basket()
        answer = await KINDS[kind](prompt, basket)
        return {"answer": answer, "orders": basket.orders, "total": basket.total}


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The endpoint of the frameworks' own clients, which must get no request."""
    ledger.clear()
    with scripted() as server:
        monkeypatch.setenv("OPENAI_BASE_URL", server.url)
        monkeypatch.setenv("OPENAI_API_KEY", "made-up")
        yield
        assert server.requests == []


def shop(folder: Path, rule: str = "", **options: Any) -> Any:
    (folder / "rules.yaml").write_text(f"rules: [{rule}]")
    options["plan"] = folder / "plan.yaml"
    options["plan"].write_text(PLAN)
    return platform(
        Shop, ScriptedModel("writer", *[obedient] * 2_000), policy=folder / "rules.yaml", **options
    )


def calls_of(*calls: tuple[str, str]) -> str:
    return json.dumps([[[tool, {"order": order}]] for tool, order in calls])


def check_basket(answer: dict[str, Any], prompt: str) -> None:
    assert answer["orders"] == {order: 1 for _, order in expected(prompt)}
    assert answer["total"] == expected(prompt).total()


@sampled(0)
async def test_a_denied_tool_runs_at_no_depth(seed: int, tmp_path: Path) -> None:
    kind, prompt = generated(seed)
    async with shop(tmp_path, "{capability: pay, then: deny}") as p:
        # A node that would carry out the call by itself has no other way to hear of it.
        with contextlib.suppress(*([Denied] if "by-hand" in kind + prompt else [])):
            # The first change of each place in a context searches the application's objects (`lasting_objects.py`). In a
            # nightly run those are the objects of all test modules, so one search takes seconds.
            await p.call("shop/a", "run", kind=kind, prompt=prompt, timeout_s=600)
    notes = Counter({one: 1 for one in expected(prompt) if one[0] == "note"})
    assert Counter(ledger) <= notes if "by-hand" in kind + prompt else Counter(ledger) == notes


@sampled(1)
async def test_each_call_counts_once_for_a_sum_at_any_depth(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sequencer, "PATIENCE_S", 1_000)
    kind, prompt = generated(seed)
    rule = "{capability: [pay, note], total: {by: conversation}, when: total > 1, then: approval}"
    async with shop(tmp_path, rule, approver=lambda _: True) as p:
        await p.call("shop/a", "run", kind=kind, prompt=prompt, timeout_s=3_000)
        assert (Counter(ledger), len(p.approvals)) == (expected(prompt), len(ledger) - 1)
        before = len(ledger)
        await p.call("shop/a", "run", kind="openai", prompt=calls_of(("pay", "last")))
    assert f"(the total would be {before + 1})" in p.approvals[-1].question


@pytest.mark.parametrize(  # `sync-graph` has no `note`.
    "kind", [one for one in KINDS if one != "sync-graph"]
)
async def test_a_rule_reads_the_result_of_an_earlier_tool_or_says_that_it_cannot(
    kind: str, tmp_path: Path
) -> None:
    rule = """{capability: pay, unless: "earlier.note.exists(one, one.result == 'note ' + args.order)", then: deny}"""
    async with shop(tmp_path, rule) as p:
        with (
            pytest.raises(Denied, match="has not seen the result")
            if kind == "by-hand"
            else contextlib.nullcontext()
        ):
            await p.call(
                "shop/a", "run", kind=kind, prompt=calls_of(("note", "A"), ("pay", "A"), ("pay", "B"))
            )
    assert ledger == [("note", "A"), ("pay", "A")][: 1 if kind == "by-hand" else 2]


@sampled(2)
async def test_approvals_leave_the_ledger_and_the_context_as_without_them(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sequencer, "PATIENCE_S", 1_000)  # No wait may need it.
    kind, prompt = generated(seed)
    async with shop(tmp_path, "{capability: pay, then: approval}", approver=lambda _: True) as p:
        answer = await p.call("shop/a", "run", kind=kind, prompt=prompt, timeout_s=3_000)
    assert Counter(ledger) == expected(prompt)
    assert sorted(one.arguments["order"] for one in p.approvals) == sorted(
        order for tool, order in expected(prompt) if tool == "pay"
    )
    check_basket(answer, prompt)


def charge_for_delegations(monkeypatch: pytest.MonkeyPatch, top: str, when: str) -> None:
    """Let each tool that runs an agent add to the total, `before` or `after` that run."""

    async def charging(run: Any, prompt: str, basket: Basket) -> str:
        is_inner = prompt != top
        basket.total += FEE * (is_inner and when == "before")
        answer = await run(prompt, basket)
        basket.total += FEE * (is_inner and when == "after")
        return answer

    for kind, run in list(KINDS.items()):
        monkeypatch.setitem(KINDS, kind, functools.partial(charging, run))


@pytest.mark.matrix
@pytest.mark.parametrize("when", ["before", "after"])
@sampled(3, 41, 50)  # In these two, a replay overtakes such a tool.
async def test_a_change_by_a_tool_that_runs_again_counts_once_or_stops_the_work(
    seed: int, when: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind, prompt = generated(seed)
    charge_for_delegations(monkeypatch, prompt, when)
    async with shop(tmp_path, "{capability: pay, then: approval}", approver=lambda _: True) as p:
        try:
            answer = await p.call("shop/a", "run", kind=kind, prompt=prompt, timeout_s=3_000)
        except StepsDiverged as stopped:
            assert when == "before" and "cut off beside another call" in stopped.message  # noqa: PT017, PT018
            return
    assert answer["total"] == expected(prompt).total() + FEE * delegations(prompt)


@pytest.mark.matrix
@pytest.mark.parametrize("width", [1, 3], ids=["in turn", "together"])
@sampled(4)
async def test_a_crash_repeats_only_the_calls_that_it_has_cut_off(
    seed: int, width: int, tmp_path: Path
) -> None:
    kind, prompt = generated(seed, width)
    async with shop(tmp_path) as p:
        counted = Crash(p.cells[CELL], 10**6)
        await across(p, counted, lambda: p.call("shop/a", "run", kind=kind, prompt=prompt))
    for writes in random.Random(seed).sample(range(counted.writes), 3):
        ledger.clear()
        async with shop(tmp_path, repeat_framework_tools=["*"]) as p:
            try:
                answer = await across(
                    p,
                    Crash(p.cells[CELL], writes),
                    lambda p=p: p.call("shop/a", "run", kind=kind, prompt=prompt, fields=KEY),
                )
            except StepsDiverged as stopped:
                assert width > 1 and "cut off beside another call" in stopped.message, writes  # noqa: PT017, PT018
                continue
        repeated = Counter(ledger) - expected(prompt)
        assert Counter(ledger) >= expected(prompt), writes
        assert max(repeated.values(), default=0) <= 1, writes
        assert width > 1 or repeated.total() <= 1, writes
        check_basket(answer, prompt)


@sampled(5)
async def test_a_crash_repeats_no_call_that_the_plan_does_not_list(seed: int, tmp_path: Path) -> None:
    kind, prompt = generated(seed)
    async with shop(tmp_path) as p:
        counted = Crash(p.cells[CELL], 10**6)
        await across(p, counted, lambda: p.call("shop/a", "run", kind=kind, prompt=prompt))
    for writes in random.Random(seed).sample(range(counted.writes), 2):
        ledger.clear()
        async with shop(tmp_path, repeat_framework_tools=["ask"]) as p:
            call = functools.partial(p.call, "shop/a", "run", kind=kind, prompt=prompt, fields=KEY)
            with contextlib.suppress(EffectInDoubt, StepsDiverged):
                check_basket(await across(p, Crash(p.cells[CELL], writes), call), prompt)
        assert Counter(ledger) <= expected(prompt), writes
