"""Defines the platform's metrics, sums them over processes, and formats them for Prometheus.

`METRICS` is the single table of metric names. `aip metrics`, the export through Ray, docs/reference/metrics.md, the dashboards
and the alert rules all follow it. Each is generated from the table or checked against it.

A metric has at most one label, whose values come from a small set: a state, a code, a role, a unit. Agents, runs and pools are
never labels, since their number is unbounded.

Each node has one *node agent*, a process that sums the node's metrics. There are three types of metric:

    COUNTER     never shrinks until the node agent restarts; it keeps the counts of ended processes
    GAUGE       the value now: the sum over the node's processes, or their maximum if `greatest` is set
    HISTOGRAM   durations in seconds, in buckets that double in size; its counters are NAME_bucket, NAME_sum and NAME_count

Each process sends its node agent a report once a second. These classes take part:

    ProcessMetrics   counts events that no other code counts, and remembers what its process has reported
    MetricsReport    holds each counter's increase since the last delivered report, and each gauge's current value
    NodeMetrics      sums the reports in the node agent

Reports carry increases, so a sum never shrinks when a process exits. A scraper would treat a shrinking sum as a counter reset.
A killed process loses the counts of its last second.

If a report is not acknowledged, the next report repeats its counts. This never counts anything twice. A delivered report goes
unacknowledged only if the node agent dies, and its sums are then lost too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

from ..runtime.delivery.calls import Durations

# The range of reported histogram buckets, from 64 µs to nine minutes. Each bucket is one series per node.
LE_FIRST, LE_LAST = 6, 29
# The maximum number of distinct values of a label, since agents and plans can invent any codes and units.
LABELS_MAX = 64
OTHER = "other"
SILENT_AFTER_S = 10.0  # Gauges exclude a process that has not reported for this long.


class Kind(StrEnum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class Metric:
    name: str
    kind: Kind
    help: str
    label: str = ""
    # The label values that are known in advance. They are reported as 0 from the start.
    values: tuple[str, ...] = ()
    greatest: bool = False


class Measure(NamedTuple):
    """One sample from a process. For a counter, the value is the total since the process started."""

    name: str
    value: float
    label: str = ""  # The label's value. Its name is in `METRICS`.


Series = tuple[str, str]  # A series name and the value of its label.
_C, _G, _H = Kind.COUNTER, Kind.GAUGE, Kind.HISTOGRAM
_CHILDREN = (
    "audit",
    "bank",
    "broker",
    "cell",
    "checkpoint",
    "council",
    "effects",
    "kill",
    "node",
    "registry",
    "run",
)
_WAITS = ("rate_limit", "concurrency", "capacity")
_OUTCOMES = ("done", "failed", "refused", "unknown")
METRICS: Mapping[str, Metric] = {
    metric.name: metric
    for metric in (
        # Processes
        Metric("aip_processes", _G, "Live processes of the platform.", "role"),
        Metric("aip_process_memory_bytes", _G, "Resident memory of the platform's processes.", "role"),
        Metric("aip_process_cpu_seconds_total", _C, "Processor time used by the platform's processes.", "role"),
        Metric("aip_processes_lost_total", _C, "Processes that died; a supervisor restarts them.", "role", _CHILDREN),
        Metric("aip_supervisors_gave_up_total", _C, "Supervisors that stopped restarting for a while, after too many restarts."),
        Metric("aip_root_started_seconds", _G, "Unix time at which the orchestrator last started."),
        Metric("aip_clock_ahead_seconds", _G, "How far the node's wall clock is ahead of the control node's; behind is below 0."),
        Metric("aip_consensus_members_missing", _G, "Mirrors that are wanted, and have no voting member that answers."),
        Metric("aip_consensus_majority_lost", _G, "1 while the mirrors have no majority, and durable work waits."),
        Metric("aip_consensus_failing", _G, "1 while an error blocks the replication of the data directory."),
        Metric("aip_database_uncommitted_seconds", _G, "Age of the oldest write that PostgreSQL has not committed; 0 under 3 s."),
        Metric("aip_backup_age_seconds", _G, "Age of the last backup, scheduled or made by hand; absent before the first."),
        Metric("aip_backup_late", _G, "1 while a backup is overdue; without a schedule, once the last is a week old."),
        Metric("aip_backup_failing", _G, "1 while the last scheduled backup or its command has failed."),
        # Agents and messages
        Metric("aip_agents", _G, "Agents in memory."),
        Metric("aip_agents_started_total", _C, "Agents that were activated."),
        Metric("aip_agents_ended_total", _C, "Activations that ended: idle, handed over, or their run was over."),
        Metric("aip_agent_start_failures_total", _C, "Agents whose start failed."),
        Metric("aip_loops_blocked_total", _C, "Times that an agent blocked the event loop of its cell."),
        Metric("aip_turns", _G, "Turns in progress."),
        Metric("aip_turn_seconds", _H, "Time from a message leaving its mailbox to the end of its turn."),
        Metric("aip_calls", _G, "Calls between agents that wait for their answer."),
        Metric("aip_call_seconds", _H, "Time from a call passing the guard to its answer or error."),
        Metric("aip_mailbox_messages", _G, "Messages queued in the mailboxes of busy agents."),
        Metric("aip_mailbox_messages_max", _G, "Messages in the fullest mailbox.", greatest=True),
        Metric("aip_messages_admitted_total", _C, "Messages that passed the guard."),
        Metric("aip_messages_refused_total", _C, "Messages that were refused.", "code"),
        Metric("aip_messages_lost_total", _C, "Tells that were lost with their receiver."),
        Metric("aip_circuits", _G, "Circuit breakers that are not closed.", "state"),
        Metric("aip_vendor_calls", _G, "Calls that models and tool servers are working on."),
        Metric("aip_vendor_calls_waiting", _G, "Calls that wait for a model or a tool server.", "reason", _WAITS),
        Metric("aip_vendor_refusals_total", _C, "Requests that a model's endpoint refused for its rate limit."),
        # Governance
        Metric("aip_kill_orders", _G, "Kill orders in force.", "level"),
        Metric("aip_notifications_failed_total", _C, "Failed attempts to notify a receiver of a kill order."),
        Metric("aip_effects_begun_total", _C, "Effects whose intent was recorded."),
        Metric("aip_effects_total", _C, "Effects by outcome; `unknown` is in doubt.", "outcome", _OUTCOMES),
        Metric("aip_effects_under_way", _G, "Effects in progress at the effect gateway."),
        Metric("aip_effects_kept", _G, "Effects queued for an unreachable receiver, or behind others.", "connector"),
        Metric("aip_backlog_messages", _G, "Messages that are ready and do not run, by PROJECT/SERVICE.", "service"),
        Metric("aip_backlog_oldest_seconds", _G, "Age of the oldest message that is ready.", "service", greatest=True),
        Metric("aip_messages_failed", _G, "Dead letters that nobody has retried or dismissed."),
        Metric("aip_messages_stalled", _G, "Messages that wait out an outage, a refused key, a budget or a pause."),
        Metric("aip_work_stranded", _G, "Failed runs, abandoned calls, failing updates, and timers with dropped times.", "kind"),
        Metric("aip_work_overdue_seconds", _G, "Age of the oldest undecided work if over 30 days, or else 0.", "kind"),
        Metric("aip_speakers_refused_total", _C, "Requests between processes that failed authentication."),
        Metric("aip_policies_refused_total", _C, "Policies that were rejected."),
        Metric("aip_audit_entries", _G, "Entries of the audit log."),
        Metric("aip_audit_unsigned", _G, "Entries that no signed checkpoint covers yet."),
        Metric("aip_audit_lag_seconds", _G, "Age of the oldest entry that has not reached the log.", greatest=True),
        Metric("aip_audit_dropped_total", _C, "Entries dropped because the audit log was unavailable too long."),
        # Runs and money
        Metric("aip_runs", _G, "Runs that have a process; a run that only waits has none.", "state"),
        Metric("aip_runs_ended_total", _C, "Runs that ended.", "state"),
        Metric("aip_budgets", _G, "Budgets of runs that are `low` (80 % spent), or `spent` and refuse calls.", "state"),
        Metric("aip_person_budgets", _G, "The same for the budgets of single people.", "state"),
        Metric("aip_budget_calls_waiting", _G, "Calls of runs that wait for budget which other calls have reserved."),
        Metric("aip_attempts", _G, "Attempts of tasks in progress."),
        Metric("aip_spent_total", _C, "Spending of runs with a budget; `usd_micro` is millionths of a dollar.", "unit"),
    )
}  # fmt: skip
_BY_SERIES = {
    series: metric
    for metric in METRICS.values()
    for series in (
        (metric.name,)
        if metric.kind is not _H
        else (f"{metric.name}_bucket", f"{metric.name}_sum", f"{metric.name}_count")
    )
}


def metric_of(series: str) -> Metric | None:
    """Return the metric of a series. A histogram has three series, and any other metric has one."""
    return _BY_SERIES.get(series)


def label_of(series: str) -> str:
    """Return the name of a series' label, or "" if it has none."""
    return "le" if series.endswith("_bucket") else _BY_SERIES[series].label


def histogram(name: str, durations: Durations) -> Iterator[Measure]:
    """Yield the counters of a histogram. Buckets are cumulative, as Prometheus expects."""
    upto = list(accumulate(durations.counts))
    for bucket in range(LE_FIRST, LE_LAST + 1):
        yield Measure(f"{name}_bucket", upto[bucket], str(2**bucket / 1e6))
    yield Measure(f"{name}_bucket", upto[-1], "+Inf")
    yield Measure(f"{name}_sum", durations.sum_s)
    yield Measure(f"{name}_count", upto[-1])


# Counted from audit entries ---------------------------------------------------------------------------------------------


_COUNTED = {
    "agent.started": "aip_agents_started_total",
    "agent.start_failed": "aip_agent_start_failures_total",
    "agent.blocked_loop": "aip_loops_blocked_total",
    "border.refused": "aip_speakers_refused_total",
    "effect.begun": "aip_effects_begun_total",
    "notify.failed": "aip_notifications_failed_total",
    "policy.not_taken": "aip_policies_refused_total",
    "policy.rejected": "aip_policies_refused_total",
    "supervisor.gave_up": "aip_supervisors_gave_up_total",
    "tell.lost": "aip_messages_lost_total",
}


def noted(kind: str, subject: str, detail: Mapping[str, Any]) -> Measure | None:
    """Return the counter increment that an audit entry causes, if any."""
    if (name := _COUNTED.get(kind)) is not None:
        return Measure(name, 1)
    match kind:
        case "flush":
            return Measure("aip_messages_admitted_total", detail["admitted"])
        case "message.refused":
            return Measure("aip_messages_refused_total", 1, detail["code"])
        case "run.ended":
            return Measure("aip_runs_ended_total", 1, detail["state"])
        case "speaker.refused":
            return Measure("aip_speakers_refused_total", sum(detail["why"].values()))
        case "process.ended" if detail["exit"] == "abnormal":
            return Measure("aip_processes_lost_total", 1, subject.partition("-")[0])
    area, _, outcome = kind.partition(".")
    return Measure("aip_effects_total", 1, outcome) if area == "effect" and outcome in _OUTCOMES else None


# Sums over processes ----------------------------------------------------------------------------------------------------


class ProcessUsage(msgspec.Struct, frozen=True):
    """The identity, memory use and processor time of the process that sends a report."""

    process: str
    role: str
    pid: int
    at_s: float  # Unix time on the process's own clock, for computing usage between two reports.
    memory_bytes: int
    cpu_s: float


class MetricsReport(msgspec.Struct, frozen=True, array_like=True):
    process: ProcessUsage
    grown: list[Measure]
    now: list[Measure]


class ProcessMetrics:
    """Collects the metrics of one process. An instance belongs to one event loop."""

    def __init__(self) -> None:
        self._counted: Counter[Series] = Counter()
        self._reported: dict[Series, float] = {}

    def add(self, measure: Measure) -> None:
        self._counted[measure.name, measure.label] += measure.value  # type: ignore[assignment]  # Counts of seconds, too.

    def report(self, process: ProcessUsage, measures: Iterable[Measure]) -> MetricsReport:
        """Build a report of counter increments and current gauges. Increments are repeated until `arrived` is called."""
        grown, now = [], []
        counted = (Measure(name, total, label) for (name, label), total in self._counted.items())
        for measure in (*counted, *measures):
            metric = metric_of(measure.name)
            if metric is None:
                raise KeyError(f"{measure.name} is not in the table of metrics")
            if metric.kind is Kind.GAUGE:
                now.append(measure)
                continue
            reported = self._reported.get((measure.name, measure.label))
            if reported is None or measure.value > reported:
                grown.append(measure._replace(value=measure.value - (reported or 0)))
        return MetricsReport(process, grown, now)

    def arrived(self, report: MetricsReport) -> None:
        for name, more, label in report.grown:
            self._reported[name, label] = self._reported.get((name, label), 0) + more


class NodeMetrics:
    """Sums the metrics of all processes on one node."""

    def __init__(self) -> None:
        # Counters start at 0, because a scraper misses the first increment of a new series.
        self._grown: dict[Series, float] = {
            (metric.name, label): 0
            for metric in METRICS.values()
            if metric.kind is Kind.COUNTER and (metric.values or not metric.label)
            for label in metric.values or ("",)
        }
        self._latest: dict[str, tuple[float, MetricsReport]] = {}
        # Every gauge ever reported. A gauge that no process reports any more is shown as 0.
        self._gauges: dict[Series, None] = {}
        self._labels: Counter[str] = Counter()  # The number of distinct label values, by metric name.

    def add(self, report: MetricsReport, now_s: float) -> None:
        if report.process.process not in self._latest:
            self.latest(now_s)  # This forgets the processes that have ended, even if no scraper ever asks.
        self._latest[report.process.process] = now_s, report
        for measure in report.grown:
            series = self._series(measure, self._grown)
            self._grown[series] = self._grown.get(series, 0) + measure.value
        for measure in report.now:
            self._gauges[self._series(measure, self._gauges)] = None

    def _series(self, measure: Measure, known: dict[Series, float] | dict[Series, None]) -> Series:
        series = measure.name, measure.label
        if series in known:
            return series
        if self._labels[measure.name] >= LABELS_MAX:
            return measure.name, OTHER
        self._labels[measure.name] += 1
        return series

    def latest(self, now_s: float) -> list[MetricsReport]:
        """Return the last report of each process that is still reporting."""
        for process in [name for name, (at, _) in self._latest.items() if now_s - at > SILENT_AFTER_S]:
            del self._latest[process]
        return [report for _, report in self._latest.values()]

    def measures(self, now_s: float) -> Iterator[Measure]:
        """Yield the current value of every series of this node."""
        gauges = dict.fromkeys(self._gauges, 0.0)
        for report in self.latest(now_s):
            for measure in report.now:
                series = measure.name, measure.label
                if series not in gauges:
                    series = measure.name, OTHER
                before = gauges[series]
                greatest = METRICS[measure.name].greatest
                gauges[series] = max(before, measure.value) if greatest else before + measure.value
        for (name, label), value in (*self._grown.items(), *gauges.items()):
            yield Measure(name, value, label)


# Prometheus -------------------------------------------------------------------------------------------------------------


def prometheus_text(nodes: Mapping[str, Iterable[Measure]]) -> Iterator[str]:
    """Yield all metrics in Prometheus' text format, in table order, with a `node` label on each series.

    https://prometheus.io/docs/instrumenting/exposition_formats/, 0.0.4
    """
    samples: dict[str, list[tuple[str, Measure]]] = {name: [] for name in METRICS}
    for node, measures in nodes.items():
        for measure in measures:
            # A node of a newer version may have more metrics.
            if (metric := metric_of(measure.name)) is not None:
                samples[metric.name].append((node, measure))
    for name, metric in METRICS.items():
        if samples[name]:
            yield f"# HELP {name} {_escaped(metric.help)}"
            yield f"# TYPE {name} {metric.kind}"
            order = _in_order if metric.kind is Kind.HISTOGRAM else _by_label
            yield from (_line(node, measure) for node, measure in sorted(samples[name], key=order))


def _by_label(series: tuple[str, Measure]) -> tuple[str, str]:
    return series[0], series[1].label


def _in_order(series: tuple[str, Measure]) -> tuple[str, bool, float]:
    """Return a sort key that puts a node's buckets in ascending order, followed by its sum and count."""
    node, measure = series
    return node, not measure.label, float(measure.label or 0)


def _line(node: str, measure: Measure) -> str:
    labels = f'node="{_quoted(node)}"'
    if name := label_of(measure.name):
        labels += f',{name}="{_quoted(measure.label)}"'
    value = int(measure.value) if measure.value == int(measure.value) else measure.value
    return f"{measure.name}{{{labels}}} {value}"


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _quoted(text: str) -> str:
    return _escaped(text).replace('"', r"\"")
