"""The Grafana dashboards, as panels that can be read: `scripts/generate/dashboards` writes them as the JSON that Grafana imports.

A test sees to it that every name in an expression is in `aip.telemetry.metrics`, and that the files are as written here.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

COLUMNS, WIDTH, HEIGHT = 24, 8, 8  # Grafana's grid has 24 columns: three panels a row.
QUANTILES = (0.5, 0.95, 0.99)


class Panel(NamedTuple):
    title: str
    unit: str  # As Grafana names it; "short" is a plain number.
    queries: Sequence[tuple[str, str]]  # PromQL, and the legend.


def by(label: str, expression: str) -> list[tuple[str, str]]:
    return [(f"sum by ({label}) ({expression})", f"{{{{{label}}}}}")]


def total(*names: str) -> list[tuple[str, str]]:
    """Gauges, each added up over the nodes."""
    return [(f"sum({name})", name.removeprefix("aip_").replace("_", " ")) for name in names]


def rate(*names: str) -> list[tuple[str, str]]:
    return [
        (
            f"sum(rate({name}[$__rate_interval]))",
            name.removeprefix("aip_").removesuffix("_total").replace("_", " "),
        )
        for name in names
    ]


def quantiles(name: str) -> list[tuple[str, str]]:
    buckets = f"sum by (le) (rate({name}_bucket[$__rate_interval]))"
    return [(f"histogram_quantile({share}, {buckets})", f"{share:.0%}") for share in QUANTILES]


DASHBOARDS: dict[str, tuple[str, Sequence[Panel]]] = {
    "overview": (
        "AIP: overview",
        (
            Panel("Runs", "short", by("state", "aip_runs")),
            Panel("Agents and turns", "short", total("aip_agents", "aip_turns")),
            Panel("Kill orders that stand", "short", by("level", "aip_kill_orders")),
            Panel("Messages a second", "ops", rate("aip_messages_admitted_total", "aip_messages_refused_total")),
            Panel("Time of a turn", "s", quantiles("aip_turn_seconds")),
            Panel("Processes lost in an hour", "short", by("role", "increase(aip_processes_lost_total[1h])")),
            Panel("Processes", "short", by("role", "aip_processes")),
            Panel("Memory", "bytes", by("node", "aip_process_memory_bytes")),
            Panel("Processor cores in use", "short", by("node", "rate(aip_process_cpu_seconds_total[$__rate_interval])")),
        ),
    ),
    "agents": (
        "AIP: agents and messages",
        (
            Panel("Agents in memory", "short", by("node", "aip_agents")),
            Panel("Activations a second", "ops", rate("aip_agents_started_total", "aip_agents_ended_total")),
            Panel(
                "Starts that failed, loops that were blocked",
                "ops",
                rate("aip_agent_start_failures_total", "aip_loops_blocked_total"),
            ),
            Panel("Time of a turn", "s", quantiles("aip_turn_seconds")),
            Panel("Time of a call", "s", quantiles("aip_call_seconds")),
            Panel("Calls that wait", "short", total("aip_calls")),
            Panel(
                "Waiting mail",
                "short",
                [*total("aip_mailbox_messages"), ("max(aip_mailbox_messages_max)", "in the fullest mailbox")],
            ),
            Panel("Circuits that are not closed", "short", by("state", "aip_circuits")),
            Panel("Messages that are ready", "short", by("service", "aip_backlog_messages")),
            Panel("Age of the oldest ready message", "s", [("max by (service) (aip_backlog_oldest_seconds)", "{{service}}")]),
            Panel("Messages lost", "ops", rate("aip_messages_lost_total")),
        ),
    ),
    "governance": (
        "AIP: governance",
        (
            Panel("Refusals by code", "ops", by("code", "rate(aip_messages_refused_total[$__rate_interval])")),
            Panel("Kill orders that stand", "short", by("level", "aip_kill_orders")),
            Panel("Orders that a receiver was not told", "ops", rate("aip_notifications_failed_total")),
            Panel("Effects by outcome", "ops", by("outcome", "rate(aip_effects_total[$__rate_interval])")),
            Panel("Effects under way in the gateway", "short", total("aip_effects_under_way")),
            Panel("Effects that are kept", "short", by("connector", "aip_effects_kept")),
            Panel(
                "Messages that have failed or stalled",
                "short",
                [("sum(aip_messages_failed)", "failed"), ("sum(aip_messages_stalled)", "stalled")],
            ),
            Panel("Stranded work", "short", by("kind", "aip_work_stranded")),
            Panel("Speakers and policies refused", "ops", rate("aip_speakers_refused_total", "aip_policies_refused_total")),
            Panel("How far the audit log is behind", "s", [("max by (node) (aip_audit_lag_seconds)", "{{node}}")]),
            Panel("Age of the last backup", "s", [("max(aip_backup_age_seconds)", "age")]),
            Panel("Entries not signed yet", "short", total("aip_audit_unsigned")),
            Panel(
                "Audit log",
                "short",
                [*total("aip_audit_entries"), ("sum(aip_audit_dropped_total)", "entries given up")],
            ),
        ),
    ),
    "runs": (
        "AIP: runs and money",
        (
            Panel("Runs by state", "short", by("state", "aip_runs")),
            Panel("Runs that ended in an hour", "short", by("state", "increase(aip_runs_ended_total[1h])")),
            Panel("Attempts under way", "short", total("aip_attempts")),
            Panel(
                "Dollars an hour",
                "currencyUSD",
                [('sum(rate(aip_spent_total{unit="usd_micro"}[15m])) * 3600 / 1e6', "spent")],
            ),
            Panel(
                "Dollars in a day",
                "currencyUSD",
                [('sum(increase(aip_spent_total{unit="usd_micro"}[1d])) / 1e6', "spent")],
            ),
            Panel(
                "Other units a second",
                "ops",
                by("unit", 'rate(aip_spent_total{unit!="usd_micro"}[$__rate_interval])'),
            ),
        ),
    ),
}  # fmt: skip


def dashboard(name: str) -> dict[str, Any]:
    title, panels = DASHBOARDS[name]
    return {
        "uid": f"aip-{name}",
        "title": title,
        "tags": ["aip"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [{"name": "datasource", "type": "datasource", "query": "prometheus"}]},
        "panels": list(_panels(panels)),
    }


def _panels(panels: Sequence[Panel]) -> Iterator[dict[str, Any]]:
    source = {"type": "prometheus", "uid": "${datasource}"}
    a_row = COLUMNS // WIDTH
    for number, panel in enumerate(panels):
        yield {
            "id": number + 1,
            "type": "timeseries",
            "title": panel.title,
            "datasource": source,
            "gridPos": {"x": number % a_row * WIDTH, "y": number // a_row * HEIGHT, "w": WIDTH, "h": HEIGHT},
            "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
            "targets": [
                {
                    "refId": chr(ord("A") + index),
                    "datasource": source,
                    "expr": expression,
                    "legendFormat": legend,
                }
                for index, (expression, legend) in enumerate(panel.queries)
            ],
        }


def write(folder: Path) -> None:
    for name in DASHBOARDS:
        (folder / f"{name}.json").write_text(json.dumps(dashboard(name), indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
