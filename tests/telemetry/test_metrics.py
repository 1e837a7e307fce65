"""Metrics: counts of a process, sums of a node, and the text for Prometheus."""

from __future__ import annotations

import re

import pytest

from aip.runtime.delivery.calls import Durations
from aip.telemetry.metrics import (
    LABELS_MAX,
    METRICS,
    OTHER,
    SILENT_AFTER_S,
    Kind,
    Measure,
    MetricsReport,
    NodeMetrics,
    ProcessMetrics,
    ProcessUsage,
    histogram,
    label_of,
    noted,
    prometheus_text,
)


def teller(process: str) -> ProcessUsage:
    return ProcessUsage(process, process.partition("-")[0], 7, 1.0, 100, 0.5)


def report(process: str, *measures: Measure) -> MetricsReport:
    return ProcessMetrics().report(teller(process), measures)


def value(totals: NodeMetrics, name: str, label: str = "", now_s: float = 0.0) -> float:
    (found,) = (one.value for one in totals.measures(now_s) if (one.name, one.label) == (name, label))
    return found


def test_totals_keep_counters_and_drop_gauges_of_an_ended_process() -> None:
    totals = NodeMetrics()
    totals.add(report("cell-a", Measure("aip_agents", 3), Measure("aip_agents_ended_total", 5)), 0.0)
    totals.add(report("cell-b", Measure("aip_agents", 4), Measure("aip_agents_ended_total", 1)), 0.0)
    assert (value(totals, "aip_agents"), value(totals, "aip_agents_ended_total")) == (7, 6)
    later = SILENT_AFTER_S + 1
    totals.add(report("cell-b", Measure("aip_agents", 4)), later)
    assert value(totals, "aip_agents", now_s=later) == 4
    assert value(totals, "aip_agents_ended_total", now_s=later) == 6


def test_gauge_that_is_no_longer_reported_is_zero() -> None:
    totals = NodeMetrics()
    totals.add(report("run-1", Measure("aip_runs", 1, "held")), 0.0)
    totals.add(report("run-1", Measure("aip_runs", 1, "running")), 1.0)
    assert (value(totals, "aip_runs", "held"), value(totals, "aip_runs", "running")) == (0, 1)


def test_mailbox_depth_is_aggregated_as_a_maximum() -> None:
    totals = NodeMetrics()
    for cell, depth in (("cell-a", 10), ("cell-b", 900), ("cell-c", 0)):
        totals.add(report(cell, Measure("aip_mailbox_messages_max", depth)), 0.0)
    assert value(totals, "aip_mailbox_messages_max") == 900


def test_only_undelivered_counts_are_resent_in_the_next_report() -> None:
    tally, totals = ProcessMetrics(), NodeMetrics()
    tally.add(Measure("aip_messages_lost_total", 2))
    tally.report(teller("cell-a"), ())  # Lost on its way.
    tally.add(Measure("aip_messages_lost_total", 1))
    second = tally.report(teller("cell-a"), ())
    totals.add(second, 0.0)
    tally.arrived(second)
    totals.add(tally.report(teller("cell-a"), ()), 1.0)
    assert value(totals, "aip_messages_lost_total") == 3


def test_label_cardinality_is_bounded() -> None:
    totals = NodeMetrics()
    for number in range(LABELS_MAX + 10):
        totals.add(report("cell-a", Measure("aip_messages_refused_total", 1, f"mine.{number}")), 0.0)
    found = [one for one in totals.measures(0.0) if one.name == "aip_messages_refused_total"]
    assert len(found) == LABELS_MAX + 1
    assert value(totals, "aip_messages_refused_total", OTHER) == 10


def test_counter_is_exported_as_zero_before_its_first_increment() -> None:
    """`increase()` of a series that appears with 1 is 0: the first loss would raise no alert."""
    fresh = NodeMetrics()
    assert value(fresh, "aip_supervisors_gave_up_total") == 0
    assert value(fresh, "aip_processes_lost_total", "cell") == 0


def test_unknown_metric_name_raises_when_reported() -> None:
    with pytest.raises(KeyError, match="aip_agentz"):
        report("cell-a", Measure("aip_agentz", 1))


@pytest.mark.parametrize(
    ("entry", "counted"),
    [
        (("flush", "cell-a#1", {"admitted": 40, "root": ""}), Measure("aip_messages_admitted_total", 40)),
        (
            ("message.refused", "b/1", {"code": "refused.denied"}),
            Measure("aip_messages_refused_total", 1, "refused.denied"),
        ),
        (("process.ended", "cell-a-1", {"exit": "abnormal"}), Measure("aip_processes_lost_total", 1, "cell")),
        (("process.ended", "cell-a-1", {"exit": "normal"}), None),
        (("effect.unknown", "b/1", {}), Measure("aip_effects_total", 1, "unknown")),
        (("effect.connectors", "effects", {}), None),
        (("speaker.refused", "kill", {"why": {"a": 2, "b": 3}}), Measure("aip_speakers_refused_total", 5)),
    ],
)
def test_audit_entries_map_to_counters(entry: tuple[str, str, dict[str, object]], counted: Measure) -> None:
    assert noted(*entry) == counted


def test_durations_are_told_apart_by_powers_of_two_and_their_sum_is_exact() -> None:
    took = Durations()
    for duration_s in (0.0, 0.000_003, 0.001, 0.001, 0.5, 4_000.0):
        took.add(duration_s)
    assert [bucket for bucket, count in enumerate(took.counts) for _ in range(count)] == [
        0,
        2,
        10,
        10,
        19,
        32,
    ]
    assert took.sum_s == pytest.approx(4_000.502_003)
    upto = {one.label: one.value for one in histogram("aip_call_seconds", took) if one.label}
    assert (upto["6.4e-05"], upto["0.001024"], upto["0.524288"], upto["+Inf"]) == (2, 4, 5, 6)


def test_the_text_has_each_metric_once_with_its_help_and_a_histogram_in_order() -> None:
    took = Durations()
    took.add(0.1)
    told = [*histogram("aip_call_seconds", took), Measure("aip_agents", 3), Measure("aip_new_one", 1)]
    lines = list(prometheus_text({"node-b": told, "node-a": [Measure("aip_runs", 1, 'he"ld')]}))
    assert 'aip_runs{node="node-a",state="he\\"ld"} 1' in lines
    assert 'aip_agents{node="node-b"} 3' in lines
    bounds = [match[1] for line in lines if (match := re.search(r'_bucket.*le="([^"]+)"', line))]
    assert bounds == sorted(bounds, key=float)
    assert bounds[-1] == "+Inf"
    calls = [line for line in lines if "aip_call_seconds" in line]
    assert (calls[0].split()[:2], calls[-1]) == (["#", "HELP"], 'aip_call_seconds_count{node="node-b"} 1')
    assert not [line for line in lines if "aip_new_one" in line], "a newer node knows more than this table"


def test_metric_names_follow_prometheus_conventions() -> None:
    for name, metric in METRICS.items():
        assert name.endswith("_total") == (metric.kind is Kind.COUNTER), name
        assert name.endswith("_seconds") or metric.kind is not Kind.HISTOGRAM, name
        assert metric.help.endswith("."), name
        assert label_of(f"{name}_bucket" if metric.kind is Kind.HISTOGRAM else name) == (
            "le" if metric.kind is Kind.HISTOGRAM else metric.label
        )


def test_the_reports_of_ended_processes_are_dropped_without_a_scraper() -> None:
    totals = NodeMetrics()
    for number in range(100):
        totals.add(report(f"run-{number}"), number * (SILENT_AFTER_S + 1))
    assert [*totals._latest] == ["run-99"]
