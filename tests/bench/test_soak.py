"""`scripts/soak` finds growth, lost work and repeated work. The soak itself runs each night."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import psutil
import pytest
from soak.faults import Fault, Outage, freeze
from soak.load import ledger_faults
from soak.payables import DENIED_EVERY, LARGE_EVERY, Invoice, lost_work, wrong_payments
from soak.verdict import MIB, ProcessUse, Quarters, Sample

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


def test_audit_log_growth_alone_is_no_leak() -> None:
    assert growing(hour()) == set()


@pytest.mark.parametrize("at_s", [1_200, 3_200])
@pytest.mark.parametrize(("power", "found"), [(1, set()), (2, {"audit log for each operation"})])
def test_the_compression_of_the_audit_log_neither_is_nor_hides_a_leak(
    at_s: int, power: int, found: set[str]
) -> None:
    def compressed(one: Sample) -> Sample:
        change = 0.2 if one.at_s == at_s else -0.8 if one.at_s > at_s else 0.0  # For a moment it has both.
        return with_disk(one, "audit", 9_000 * (one.at_s**power + change * at_s**power))

    assert growing(hour(compressed)) == found


def test_warm_up_growth_and_journal_growth_between_snapshots_are_no_leak() -> None:
    assert growing(hour(lambda one: with_root(one, anonymous_bytes=min(one.operations, 900) * MIB))) == set()
    assert growing(hour(lambda one: with_disk(one, "state/shard", one.at_s % 700 * MIB))) == set()


def test_a_sample_in_the_middle_of_a_compaction_is_no_growth() -> None:
    """For a moment the folder has the old snapshot and the new one."""
    assert (
        growing(hour(lambda one: with_disk(one, "state/shard", (32 if one.at_s == 3_000 else 21) * MIB)))
        == set()
    )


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


@pytest.mark.parametrize(
    ("every_s", "each", "found"),
    [(60, 5, set()), (60, 7, {"files in temporary/r"}), (10, 5, {"files in temporary/r"})],
)
def test_ray_may_keep_the_logs_of_the_latest_ended_processes(
    every_s: int, each: int, found: set[str]
) -> None:
    def change(one: Sample) -> Sample:
        ended = int(one.at_s // every_s)
        return replace(
            one, processes={**one.processes, 3 + ended: ROOT}, files={"temporary/r": 140 + each * ended}
        )

    assert growing(hour(change)) == found


@pytest.mark.parametrize(("each_bytes", "found"), [(1_000, set()), (2_000, {"disk of state/broker"})])
def test_the_broker_may_grow_by_the_messages_that_it_has_to_keep(each_bytes: int, found: set[str]) -> None:
    def change(one: Sample) -> Sample:
        one = replace(one, kept=one.operations, files={"state/broker": 1})
        return with_disk(one, "state/broker", one.kept * each_bytes)

    assert growing(hour(change)) == found


def test_an_unexpected_process_restart_is_reported() -> None:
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


def invoice(number: int, state: str = "done", **more: Any) -> Invoice:
    return Invoice(number, **{"sent_s": 0.0, "acknowledged_s": 1.0, "ended_s": 2.0, "state": state, **more})


@pytest.mark.parametrize(
    ("one", "is_paid", "found"),
    [
        (invoice(2), True, ""),
        (invoice(DENIED_EVERY), False, ""),
        (invoice(2, "", acknowledged_s=None), False, ""),
        (invoice(1, "failed", code="model.unreachable", is_listed=True), False, ""),
        (invoice(2, ""), True, "has not ended"),
        (invoice(2), False, "is done, but not paid"),
        (invoice(1, "failed"), False, "is failed, but not listed"),
        (invoice(2, "failed", code="model.unreachable", is_listed=True), False, "did not wait for the model"),
    ],
)
def test_an_acknowledged_invoice_is_paid_or_listed(one: Invoice, is_paid: bool, found: str) -> None:
    lost = list(lost_work([one], {one.name: [1.5]} if is_paid else {}))
    assert [found in text for text in lost] == [True] * bool(found)


def test_the_payments_show_repetitions_and_missing_approvals() -> None:
    approved, early, unasked = (
        invoice(LARGE_EVERY * n, approved_s=at) for n, at in ((1, 1), (2, 3), (3, None))
    )
    invoices = [invoice(1), invoice(2), approved, early, unasked]
    payments = {one.name: [2.0] for one in invoices} | {"invoice-2": [2.0, 3.0], "invoice-0": [2.0]}
    assert list(wrong_payments(invoices, payments)) == [
        "invoice-2 was paid 2 times",
        f"{early.name} was paid without an approval",
        f"{unasked.name} was paid without an approval",
        "invoice-0 was paid, but never sent",
    ]


def test_an_outage_is_the_longest_gap_after_its_fault() -> None:
    invoices = [
        invoice(1, "failed"),
        invoice(2, sent_s=10.0, acknowledged_s=14.0, ended_s=18.0, was_in_doubt=True),
        invoice(3, "failed", sent_s=11.0, acknowledged_s=15.0, ended_s=16.0),
    ]
    assert Outage.of(invoices, {"invoice-2": [17.0]}, 10.0, 18.0) == Outage(4.0, 7.0, 7.0, 1, 1)


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", "print(input())"], stdin=-1, stdout=-1) as process:
        yield process
        process.kill()


def test_a_process_that_stays_frozen_is_reported_and_resumed(child: subprocess.Popen[bytes]) -> None:
    assert freeze([psutil.Process(child.pid)], within_s=0.1) is None
    assert child.communicate(b"thawed\n")[0] == b"thawed\n"


def test_a_frozen_process_that_is_ended_passes(child: subprocess.Popen[bytes]) -> None:
    process = psutil.Process(child.pid)
    threading.Timer(0.1, process.kill).start()
    assert freeze([process], within_s=200) is not None


@pytest.mark.parametrize("text", ["kill", "outage:long", "burn:broker", "freeze:"])
def test_a_misspelled_fault_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is no fault"):
        Fault.parse(text)
