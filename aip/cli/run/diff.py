"""`aip run diff`: compares two runs, and finds the first task that differs.

Two runs have the same outcome if they and all their tasks ended in the same states with equal outputs. Attempts, durations and
spending are shown but do not count.

Outputs are compared by content. A result that is stored as an artifact is compared by its hash, and is opened to show the
differences if it still exists.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice, zip_longest
from typing import Any

import click

from ...errors import AIPError
from ...storage.settings import Home
from ..framework import text
from ..framework.arguments import RUN, RunAddress
from ..framework.command import Command
from ..framework.exit_code import ExitCode
from ..framework.output import Column, Row, show_rows, show_value
from ..framework.session import Json, Session

DIFFERENCES_MAX = 20  # The maximum number of differences reported for one value.
DEPTH_MAX = 64  # The nesting limit of a payload (`Limits.payload_depth_max`).
CELL_CHARS_MAX = 120

MISSING: Any = object()

Open = Callable[[Any], Any]


def differences(a: Any, b: Any, path: str = "$", depth: int = 0) -> Iterator[dict[str, Any]]:
    """Yield the differences between two JSON values, descending into objects and lists.

    Each difference has a `path`, plus `a` and `b` for each side that has a value at that path.
    """
    if depth < DEPTH_MAX and isinstance(a, Mapping) and isinstance(b, Mapping):
        for key in [*a, *(key for key in b if key not in a)]:
            yield from differences(a.get(key, MISSING), b.get(key, MISSING), f"{path}.{key}", depth + 1)
    elif depth < DEPTH_MAX and isinstance(a, list) and isinstance(b, list):
        for index, (left, right) in enumerate(zip_longest(a, b, fillvalue=MISSING)):
            yield from differences(left, right, f"{path}[{index}]", depth + 1)
    elif digest(a) != digest(b):
        yield {name: value for name, value in (("path", path), ("a", a), ("b", b)) if value is not MISSING}


def digest(value: Any) -> str:
    """Return the SHA-256 of a value as canonical JSON, or "" for `MISSING`. 1 and 1.0 differ; key order is ignored."""
    if value is MISSING:
        return ""
    data = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False, default=repr)
    return hashlib.sha256(data.encode("utf-8", "surrogatepass")).hexdigest()


@dataclass(slots=True)
class TaskRecord:
    """The state of one task of a run, rebuilt from the journal. Attempts before the last `aip retry` do not count."""

    state: str = "pending"
    attempts: int = 0
    began_s: float | None = None
    ended_s: float | None = None
    spent: dict[str, int] = field(default_factory=dict)
    # The hash of the last attempt's arguments, by unit (the item of a `for_each`).
    arguments: dict[int, str] = field(default_factory=dict)
    values: dict[int, Any] = field(default_factory=dict)  # The task's results, by unit.
    decision: Any = None  # The decision, if the task is a gate.
    tallies: dict[int, Any] = field(default_factory=dict)  # The tallies by item, if the task is a vote.

    @property
    def took_s(self) -> float | None:
        return None if self.began_s is None or self.ended_s is None else self.ended_s - self.began_s

    @property
    def outcome(self) -> list[Any]:
        decided = [self.tallies[item] for item in sorted(self.tallies)] or self.decision
        return [self.state, decided, [[unit, self.values[unit]] for unit in sorted(self.values)]]

    def to_json(self) -> dict[str, Any]:
        values = [[unit, self.values[unit]] for unit in sorted(self.values)]
        return {
            "state": self.state,
            "attempts": self.attempts,
            "took_s": self.took_s,
            "spent": self.spent,
            "output_sha256": digest(values) if values else None,
        }


@dataclass(slots=True)
class RunRecord:
    """The state of a run, rebuilt from its journal."""

    run: str = ""
    plan_digest: str = ""
    inputs: Any = None
    state: str = ""
    accepted_s: float | None = None
    finished_s: float | None = None
    outputs: Any = None
    spent: dict[str, int] = field(default_factory=dict)
    # Ordered by the time at which each task ended.
    tasks: dict[str, TaskRecord] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        took_s = None
        if self.accepted_s is not None and self.finished_s is not None:
            took_s = self.finished_s - self.accepted_s
        return {
            "run": self.run,
            "plan_digest": self.plan_digest,
            "state": self.state,
            "took_s": took_s,
            "spent": self.spent,
        }


def fold(run_id: str, events: Iterable[Json]) -> RunRecord:
    """Apply all events of a run's journal, and return the resulting state."""
    record = RunRecord(run_id)
    # Spending can be reported twice: first in a `calls_charged` event, and again in the attempt's result. This holds each
    # task's amounts from those events, which are later subtracted from the result.
    charged_ahead: dict[str, Counter[str]] = defaultdict(Counter)
    running: dict[int, tuple[str, int]] = {}  # The task and unit of each running attempt, by lease.
    for event in events:
        match event["event"]:
            case "run_accepted":
                record.plan_digest, record.inputs = event["plan_digest"], event["inputs"]
                record.accepted_s = event["at_s"]
            case "run_moved":
                record.state = event["state"]
            case "run_finished":
                record.state, record.outputs, record.finished_s = (
                    event["state"],
                    event["outputs"],
                    event["at_s"],
                )
            case "task_ready" | "map_expanded":
                # After a retry, this replaces the old record.
                record.tasks[event["task"]] = TaskRecord("ready")
            case "run_retried":
                # Keep the results of finished items. The results of the other items are overwritten.
                first = [event["task"]] if event.get("only_failed") else []
                for name in (*first, *event.get("others_only_failed", ())):
                    old = record.tasks[name]
                    record.tasks[name] = TaskRecord(
                        "ready", arguments=old.arguments, values=old.values, tallies=old.tallies
                    )
            case "attempt_started":
                task = record.tasks.setdefault(event["task"], TaskRecord())
                running[event["lease"]] = (event["task"], event["unit"])
                task.state, task.attempts = "running", task.attempts + 1
                task.began_s = event["at_s"] if task.began_s is None else task.began_s
                task.arguments[event["unit"]] = event["arguments_sha256"]
            case "attempt_succeeded" | "attempt_failed":
                name, unit = running.pop(event["lease"], ("", 0))
                if name in record.tasks:
                    if "value" in event:
                        record.tasks[name].values[unit] = event["value"]
                    reported = Counter(event.get("spent") or {})
                    _add_spending(record, record.tasks[name], reported - charged_ahead[name])
                    charged_ahead[name] -= reported
            case "calls_charged":
                task = record.tasks.get(event.get("task", ""), TaskRecord())
                _add_spending(record, task, event["spent"])
                if event.get("in_report"):
                    charged_ahead[event["task"]].update(event["spent"])
            case "attempt_fenced":
                name, _ = running.pop(event["lease"], ("", 0))
                charged_ahead.pop(name, None)
                record.tasks[name].attempts -= 1  # A crash of the platform does not count as an attempt.
            case "gate_decided":
                record.tasks[event["task"]].decision = event["decision"]
            case "vote_tallied":
                tally = event["tally"]
                plain = tally if isinstance(tally, Mapping | list) else repr(tally)
                record.tasks[event["task"]].tallies[event["item"]] = plain
            case "task_ended" | "task_skipped":
                task = record.tasks.pop(event["task"], TaskRecord())
                task.state, task.ended_s = event.get("state", "skipped"), event["at_s"]
                record.tasks[event["task"]] = task
    return record


def _add_spending(found: RunRecord, task: TaskRecord, spent: dict[str, int]) -> None:
    for name, amount in spent.items():
        task.spent[name] = task.spent.get(name, 0) + amount
        found.spent[name] = found.spent.get(name, 0) + amount


def compare(a: RunRecord, b: RunRecord, opened: Open = lambda value: value) -> dict[str, Any]:
    """Compare two runs and return the result as JSON. `opened` resolves an artifact reference to its content."""
    tasks = [_task(name, a.tasks.get(name), b.tasks.get(name), opened) for name in {**a.tasks, **b.tasks}]
    same_outputs = digest(a.outputs) == digest(b.outputs)
    same = a.state == b.state and same_outputs and all(task["same"] for task in tasks)
    return {
        "a": a.to_json(),
        "b": b.to_json(),
        "same_outcome": same,
        "same_plan": a.plan_digest == b.plan_digest,
        "inputs": _values(a.inputs, b.inputs, opened),
        "outputs": _values(a.outputs, b.outputs, opened),
        "tasks": tasks,
        "first_divergence": _first_divergence(a, b, tasks),
    }


def _values(a: Any, b: Any, opened: Open) -> dict[str, Any]:
    same = digest(a) == digest(b)
    diffs = [] if same else list(islice(differences(opened(a), opened(b)), DIFFERENCES_MAX))
    return {"same": same, "differences": diffs}


def _task(name: str, a: TaskRecord | None, b: TaskRecord | None, opened: Open) -> dict[str, Any]:
    row: dict[str, Any] = {"task": name, "a": a and a.to_json(), "b": b and b.to_json()}
    row["same"] = a is not None and b is not None and digest(a.outcome) == digest(b.outcome)
    row["differences"] = []
    if a is not None and b is not None and not row["same"]:
        for unit in sorted({*a.values, *b.values}):
            left, right = a.values.get(unit, MISSING), b.values.get(unit, MISSING)
            if digest(left) != digest(right):
                root = "$" if len(a.values) <= 1 and len(b.values) <= 1 else f"$[{unit}]"
                row["differences"] += differences(opened(left), opened(right), root)
        row["differences"] = row["differences"][:DIFFERENCES_MAX]
    return row


def _first_divergence(a: RunRecord, b: RunRecord, tasks: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the first task whose outcome differs between the runs `a` and `b`, with the likely reason.

    `tasks` is sorted by when each task ended in `a`. The first differing task therefore has dependencies with equal outcomes.
    If the task got the same arguments in both runs, its agent caused the difference. Otherwise the cause is the plan, the
    plan's inputs or the plan's expressions.
    """
    for task in tasks:
        if task["same"]:
            continue
        name = task["task"]
        left, right = a.tasks.get(name), b.tasks.get(name)
        if left is None or right is None:
            return {"task": name, "why": f"only in {(a if right is None else b).run}"}
        for unit in sorted({*left.arguments, *right.arguments}):
            if left.arguments.get(unit) != right.arguments.get(unit):
                return {"task": name, "unit": unit, "why": "other arguments"}
            if digest(left.values.get(unit, MISSING)) != digest(right.values.get(unit, MISSING)):
                return {"task": name, "unit": unit, "why": "same arguments, another result"}
        return {"task": name, "why": "ended otherwise" if left.state != right.state else "decided otherwise"}
    return None


@click.command(
    "diff",
    cls=Command,
    examples="""
    aip run diff r-01jd r-01je
    aip run diff last r-01jd -o json
    """,
)
@click.argument("a", metavar="RUN_A", type=RUN)
@click.argument("b", metavar="RUN_B", type=RUN)
def diff(session: Session, a: RunAddress, b: RunAddress) -> None:
    """Compare two runs: their plans, inputs, and the outcome of each task.

    Exit code 0 if the outcomes are the same, otherwise 1. Attempts, durations and spending are shown but not compared.
    """
    with session.runs() as runs:
        left, right = (fold(run, runs.events(run)) for run in (address.find(runs) for address in (a, b)))
        comparison = compare(left, right, opener(session.home))
    show_value(session, comparison, lambda: show(session, comparison))
    if not comparison["same_outcome"]:
        click.get_current_context().exit(ExitCode.FAILED)


def opener(home: Home) -> Open:
    """Return a function that resolves an artifact reference to its content.

    Other values, and references to deleted artifacts, are returned unchanged.
    """
    from ...orchestration.artifact import ArtifactRef, ArtifactStore
    from ...runtime import codec

    store = ArtifactStore(home.artifacts)

    def opened(value: Any) -> Any:
        if not isinstance(value, Mapping) or value.keys() != {"sha256", "size_bytes"}:
            return value
        try:
            return codec.decode(store.get(ArtifactRef(value["sha256"], value["size_bytes"])))
        except AIPError:
            # The artifact was deleted, or `value` is ordinary data that has the keys of a reference.
            return value

    return opened


def show(session: Session, found: Json) -> None:
    for side in "ab":
        run = found[side]
        took = text.duration(run["took_s"])
        session.write(
            text.line(f"{side}  {run['run']}  {run['state']}  {took}  {amounts_line(run['spent'])}")
        )
    session.write(f"plan     {'same' if found['same_plan'] else 'DIFFERS'}")
    for name in ("inputs", "outputs"):
        session.write(f"{name:<8} {'same' if found[name]['same'] else 'DIFFER'}")
        for line in difference_lines(found[name]["differences"]):
            session.write(f"         {line}")
    show_rows(session, found["tasks"], TASK_COLUMNS, nothing="neither run has started a task")
    for task in found["tasks"]:
        for line in difference_lines(task["differences"]):
            session.write(text.line(f"{task['task']}  {line}"))
    first = found["first_divergence"]
    if first is not None:
        unit = f" unit {first['unit']}" if first.get("unit") else ""
        session.say(f"first difference: {first['task']}{unit}, {first['why']}")
    elif found["same_outcome"]:
        session.say("same outcome")


def difference_lines(found: Iterable[Json]) -> Iterator[str]:
    for item in found:
        left, right = (
            text.line(text.compact_json(item[side]), CELL_CHARS_MAX) if side in item else "nothing"
            for side in "ab"
        )
        yield text.line(f"{item['path']}  {left} | {right}")


def amounts_line(spent: Mapping[str, int]) -> str:
    return ", ".join(f"{text.unit_name(unit)} {text.amount(unit, amount)}" for unit, amount in spent.items())


def _side_cell(
    side: str, name: str, shown: Callable[[Any], object] = lambda value: value
) -> Callable[[Row], object]:
    def cell(row: Row) -> object:
        task = row.get(side)
        return "" if task is None else shown(task.get(name))

    return cell


TASK_COLUMNS = (
    Column("TASK", lambda row: row["task"]),
    Column("OUTCOME", lambda row: "same" if row["same"] else "differs"),
    Column("A", _side_cell("a", "state")),
    Column("B", _side_cell("b", "state")),
    Column("ATTEMPTS A", _side_cell("a", "attempts"), right=True),
    Column("ATTEMPTS B", _side_cell("b", "attempts"), right=True),
    Column("TOOK A", _side_cell("a", "took_s", text.duration), right=True),
    Column("TOOK B", _side_cell("b", "took_s", text.duration), right=True),
    Column("SPENT A", _side_cell("a", "spent", amounts_line)),
    Column("SPENT B", _side_cell("b", "spent", amounts_line)),
)
