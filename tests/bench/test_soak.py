"""`scripts/soak` finds growth, lost work and repeated work. The soak test itself runs each night."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from soak_parts.load import ledger_faults
from soak_parts.verdict import MIB, ProcessUse, Quarters, Sample

HOUR_S = 3_600
ROOT = ProcessUse("orchestrator", 50 * MIB, 50 * MIB, 30, 0.0)
RAY = ProcessUse("raylet", 900 * MIB, 900 * MIB, 900, 0.0)
DISK = {"state/shard": 500 * MIB, "runs": 2 * MIB}

Change = Callable[[Sample], Sample]


def hour(change: Change = lambda sample: sample) -> Quarters:
    """A platform that does an operation a second, and of which only the audit log grows."""
    samples = [
        Sample(at, at, at * 0.1, {1: ROOT, 2: RAY}, {**DISK, "audit": at * 9_000}, dict.fromkeys(DISK, 50))
        for at in range(0, HOUR_S + 1, 10)
    ]
    return Quarters([change(one) for one in samples], HOUR_S)


def growing(quarters: Quarters) -> set[str]:
    figures = (*quarters.totals(), *quarters.folders(), *quarters.processes())
    return {one.name for one in figures if not one.is_level}


def with_root(sample: Sample, **more: int) -> Sample:
    return replace(sample, processes={1: replace(ROOT, **more), 2: RAY})


def with_disk(sample: Sample, part: str, size_bytes: float) -> Sample:
    return replace(sample, disk_bytes={**sample.disk_bytes, part: int(size_bytes)})


def test_a_platform_whose_audit_log_alone_grows_is_level() -> None:
    assert growing(hour()) == set()


def test_growth_in_the_first_quarter_and_a_journal_between_snapshots_are_level() -> None:
    assert growing(hour(lambda one: with_root(one, anonymous_bytes=min(one.operations, 900) * MIB))) == set()
    assert growing(hour(lambda one: with_disk(one, "state/shard", one.at_s % 700 * MIB))) == set()


@pytest.mark.parametrize(
    ("change", "found"),
    [
        (
            lambda one: with_root(one, anonymous_bytes=50 * MIB + one.operations * 4_000),
            {"memory of orchestrator"},
        ),
        (lambda one: with_root(one, pss_bytes=one.operations * 90_000), {"memory"}),
        (lambda one: with_root(one, open_files=30 + one.operations // 100), {"open files of orchestrator"}),
        (lambda one: with_root(one, open_files=one.operations), {"open files", "open files of orchestrator"}),
        (lambda one: with_disk(one, "runs", one.at_s * 1_000), {"disk of runs"}),
        (lambda one: with_disk(one, "runs", one.at_s * MIB), {"disk of runs", "disk, without the audit log"}),
        (lambda one: with_disk(one, "audit", one.at_s**2), {"audit log for each operation"}),
        (lambda one: replace(one, files={"runs": one.operations // 100}), {"files in runs"}),
        (lambda one: replace(one, cpu_s=one.at_s**1.2), {"processor time for each operation"}),
    ],
)
def test_a_leak_is_named_even_if_the_total_hides_it(change: Change, found: set[str]) -> None:
    assert growing(hour(change)) == found


def test_a_process_that_restarts_does_not_pass_as_level() -> None:
    quarters = hour(lambda one: replace(one, processes={1 if one.at_s < 2_000 else 3: ROOT, 2: RAY}))
    assert quarters.ended(lambda name: False, killed=()) == ["orchestrator"]
    assert quarters.ended(lambda name: False, killed={1}) == []
    assert hour().ended(lambda name: False, killed=()) == []


def test_a_load_that_has_stopped_gets_no_verdict() -> None:
    with pytest.raises(ValueError, match="no operations"):
        hour(lambda one: replace(one, operations=min(one.operations, 2_000)))


def test_the_ledger_shows_lost_and_repeated_effects() -> None:
    effects = {"a": "written", "b": "in doubt", "c": "in doubt"}
    assert ledger_faults(["a", "b"], effects) == []
    assert ledger_faults(["b", "b", "d"], effects) == [
        "a is lost",
        "b was done 2 times",
        "d was never acknowledged",
    ]
