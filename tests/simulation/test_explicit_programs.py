"""Generated programs for the rules of aip/v2 and aip/v3, with their source and without it."""

from __future__ import annotations

import inspect

import pytest
from simulation.programs import FAMILIES, simulate
from simulation.programs.loading import loaded

from aip.agent import state
from aip.runtime.durable import explicit_steps, introspection, keyless
from aip.runtime.turns import own_effect


def run(seed, family="", version="aip/v3", **options):
    return simulate(seed, family=family, shrinks=False, api_version=version, **options)


@pytest.mark.parametrize("version", ["aip/v3", pytest.param("aip/v2", marks=pytest.mark.nightly)])
@pytest.mark.parametrize("family", FAMILIES)
def test_careful_programs_finish_and_careless_ones_never_act_wrongly(family, version):
    results = [run(seed, family, version, without_source_every=4) for seed in range(20)]
    broken = [(result.seed, result.violations) for result in results if result.violations]
    assert not broken, (
        f"scripts/simulate programs --api-version {version} --family {family} --verbose SEED: {broken}"
    )
    assert {kind for result in results for kind in +result.checked} == {
        "careful",
        "careless",
        "without source",
    }


def test_a_program_without_source_has_none():
    with (
        loaded("def work():\n    pass\n", has_source=False) as module,
        pytest.raises(OSError, match="source"),
    ):
        inspect.getsource(module.work)


def by_source(rules, name, arguments, plain=explicit_steps.ExplicitSteps._key_of):
    frames = (frame.frame for frame in inspect.stack(0) if frame.filename.endswith("generated.py"))
    has_source = any(introspection.function_of(frame.f_code) for frame in frames)
    return plain(rules, name, arguments if has_source else b"")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("family", "planted"),
    [
        ("repeats", (keyless.KeylessKeys, "covers", lambda *_: False)),
        ("payments", (own_effect, "has_failed", lambda _: True)),
        ("state", (state, "marked", lambda agent, saved: saved)),
        ("items", (explicit_steps.ExplicitSteps, "_key_of", by_source)),
    ],
)
def test_a_broken_rule_is_found(family, planted, monkeypatch):
    monkeypatch.setattr(*planted)
    assert any(run(seed, family).violations for seed in range(200))


@pytest.mark.parametrize("seed", [100, 169, 171, 211, 1042, 9007592, 9015128, 249856992])
def test_regression_seeds_have_no_violations(seed):
    assert run(seed).violations == []
