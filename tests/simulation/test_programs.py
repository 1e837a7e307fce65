"""E2, W1, W7, W8, W14 to W16: generated programs and tool calls against the ledger of their world."""

from __future__ import annotations

import inspect
import linecache
from collections import Counter

import pytest
from simulation.programs import FAMILIES, simulate, tools
from simulation.programs.loading import loaded

from aip.agent import state
from aip.runtime.durable import explicit_steps, replay
from aip.runtime.state import repeat_table
from aip.runtime.transcripts import typed_values
from aip.runtime.turns import own_effect


@pytest.mark.parametrize("seeds", [15, pytest.param(200, marks=pytest.mark.nightly)])
def test_no_program_acts_wrongly_and_the_unchanged_ones_finish(seeds: int) -> None:
    results = [
        simulate(seed, family="branches", shrinks=False)
        for seed in (*range(seeds), 23, 420, 813, 3250, 3889, 4326, 7585, 9791)
    ]
    assert [(one.seed, one.violations) for one in results if one.violations] == []
    assert sum(one.outcomes["done"] for one in results) > 0.6 * seeds
    assert set(sum((one.injected for one in results), Counter())) == {
        "crash",
        "kill desk",
        "kill bank",
        "update",
    }


@pytest.mark.parametrize("family", FAMILIES[1:-1])
@pytest.mark.parametrize("seeds", [40, pytest.param(100, marks=pytest.mark.nightly)])
def test_careful_programs_finish_rightly_and_careless_ones_never_act_wrongly(family: str, seeds: int) -> None:
    results = [simulate(seed, family=family, shrinks=False, without_source_every=4) for seed in range(seeds)]
    broken = [(one.seed, one.violations) for one in results if one.violations]
    assert not broken, f"scripts/simulate programs --family {family} --verbose {broken[0][0]}: {broken}"
    stops = {"cancel", "kill"}
    more = {"state": {"other message"}, "cancellation": stops, "events": stops}.get(family, set())
    injected = set(sum((one.injected for one in results), Counter()))
    assert injected == {"crash", "kill desk", "passivation", "update", *more}
    assert {kind for one in results for kind in +one.checked} == {"careful", "careless", "without source"}


def test_a_seed_repeats_its_events() -> None:
    def digests() -> list[str]:
        return [simulate(seed, shrinks=False).digest for seed in range(2 * len(FAMILIES))]

    assert digests() == digests()


@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(6, 16))]
)
def test_no_tool_call_is_repeated_or_cut_off(seed: int) -> None:
    assert tools.simulate(seed).violations == []


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["types", "failures"])
def test_a_planted_fault_is_found_and_shrunk(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    add = replay.Records.add

    def without_errors(records, step) -> None:
        step.is_replayed &= step.ended is not None and step.ended.error is None
        add(records, step)

    if fault == "types":
        monkeypatch.setattr(typed_values, "pack", lambda value: value)
    else:
        monkeypatch.setattr(replay.Records, "add", without_errors)
    found = next(
        one for seed in range(200) if (one := simulate(seed, family="branches", shrinks=False)).violations
    )
    shrunk = simulate(found.seed, family="branches")
    assert shrunk.violations[0].row == found.violations[0].row
    assert len(shrunk.tail[0][1]) < len(found.tail[0][1])


@pytest.mark.parametrize("seed", [60, 124, 126, 248, 362, 407, 1811, 5177, 10024])
def test_regression_event_races_have_no_violations(seed: int) -> None:
    assert simulate(seed, family="events", shrinks=False).violations == []


def test_a_program_without_source_has_none():
    with (
        loaded("def work():\n    pass\n", has_source=False) as module,
        pytest.raises(OSError, match="source"),
    ):
        inspect.getsource(module.work)


def by_source(rules, name, arguments, plain=explicit_steps.KeylessActs._key_of):
    frames = (frame.frame for frame in inspect.stack(0) if frame.filename.endswith("generated.py"))
    has_source = any(frame.f_code.co_filename in linecache.cache for frame in frames)
    return plain(rules, name, arguments if has_source else b"")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("family", "planted"),
    [
        ("repeats", (repeat_table.KeylessKeys, "covers", lambda *_: False)),
        ("payments", (own_effect, "has_failed", lambda _: True)),
        ("state", (state, "marked", lambda agent, saved: saved)),
        ("items", (explicit_steps.KeylessActs, "_key_of", by_source)),
    ],
)
def test_a_broken_rule_is_found(family, planted, monkeypatch):
    monkeypatch.setattr(*planted)
    assert any(simulate(seed, family=family, shrinks=False).violations for seed in range(200))


@pytest.mark.parametrize("seed", [100, 169, 171, 211, 1042, 9007592, 9015128, 249856992])
def test_regression_seeds_have_no_violations(seed):
    assert simulate(seed, shrinks=False).violations == []
