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

DIFFERENCES_MAX = 20  # Of one value.
DEPTH_MAX = 64  # The limit of a payload (`Limits.payload_depth_max`).
CELL_CHARS_MAX = 120

MISSING: Any = object()

Open = Callable[[Any], Any]


def differences(a: Any, b: Any, path: str = "$", depth: int = 0) -> Iterator[dict[str, Any]]:
    """The differences between two JSON values, from the outside in.

    Each has `path`, and `a` and `b` if that side has a value there.
    """
    if depth < DEPTH_MAX and isinstance(a, Mapping) and isinstance(b, Mapping):
        for key in [*a, *(key for key in b if key not in a)]:
            yield from differences(a.get(key, MISSING), b.get(key, MISSING), f"{path}.{key}", depth + 1)
    elif depth < DEPTH_MAX and isinstance(a, list) and isinstance(b, list):
        for index, (left, right) in enumerate(zip_longest(a, b, fillvalue=MISSING)):
            yield from differences(left, right, f"{path}[{index}]", depth + 1)
    elif digest(a) != digest(b):
        yield {name: one for name, one in (("path", path), ("a", a), ("b", b)) if one is not MISSING}


def digest(value: Any) -> str:
    """SHA-256 of the value as canonical JSON, "" for `MISSING`. 1 and 1.0 differ; the order of keys does not matter."""
    if value is MISSING:
        return ""
    data = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False, default=repr)
    return hashlib.sha256(data.encode("utf-8", "surrogatepass")).hexdigest()


@dataclass(slots=True)
class TaskRecord:
    """A task of a run, in its last generation, as its journal records it."""

    state: str = "pending"
    attempts: int = 0
    began_s: float | None = None
    ended_s: float | None = None
    spent: dict[str, int] = field(default_factory=dict)
    # By unit: the hash of the last attempt's arguments.
    arguments: dict[int, str] = field(default_factory=dict)
    values: dict[int, Any] = field(default_factory=dict)  # By unit.
    decision: Any = None  # Of a gate.
    tallies: dict[int, Any] = field(default_factory=dict)  # Of a vote, by item.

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
    """A run, as its journal records it."""

    run: str = ""
    plan_digest: str = ""
    inputs: Any = None
    state: str = ""
    accepted_s: float | None = None
    finished_s: float | None = None
    outputs: Any = None
    spent: dict[str, int] = field(default_factory=dict)
    tasks: dict[str, TaskRecord] = field(default_factory=dict)  # In the order in which they ended.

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
    """The state of a run after all events of its journal."""
    found = RunRecord(run_id)
    charged_ahead: dict[str, Counter[str]] = defaultdict(Counter)  # By task; its next reports have it too.
    running: dict[int, tuple[str, int]] = {}  # By lease: the task and its unit.
    for event in events:
        match event["event"]:
            case "run_accepted":
                found.plan_digest, found.inputs = event["plan_digest"], event["inputs"]
                found.accepted_s = event["at_s"]
            case "run_moved":
                found.state = event["state"]
            case "run_finished":
                found.state, found.outputs, found.finished_s = event["state"], event["outputs"], event["at_s"]
            case "task_ready" | "map_expanded":
                found.tasks[event["task"]] = TaskRecord("ready")  # Replaces an earlier generation.
            case "run_retried" if event.get("only_failed"):
                # Finished items are kept; results of the others are overwritten.
                old = found.tasks[event["task"]]
                new = TaskRecord("ready", arguments=old.arguments, values=old.values, tallies=old.tallies)
                found.tasks[event["task"]] = new
            case "attempt_started":
                task = found.tasks.setdefault(event["task"], TaskRecord())
                running[event["lease"]] = (event["task"], event["unit"])
                task.state, task.attempts = "running", task.attempts + 1
                task.began_s = event["at_s"] if task.began_s is None else task.began_s
                task.arguments[event["unit"]] = event["arguments_sha256"]
            case "attempt_succeeded" | "attempt_failed":
                name, unit = running.pop(event["lease"], ("", 0))
                if name in found.tasks:
                    if "value" in event:
                        found.tasks[name].values[unit] = event["value"]
                    reported = Counter(event.get("spent") or {})
                    _add_spending(found, found.tasks[name], reported - charged_ahead[name])
                    charged_ahead[name] -= reported
            case "calls_charged":
                task = found.tasks.get(event.get("task", ""), TaskRecord())
                _add_spending(found, task, event["spent"])
                if event.get("in_report"):
                    charged_ahead[event["task"]].update(event["spent"])
            case "attempt_fenced":
                name, _ = running.pop(event["lease"], ("", 0))
                charged_ahead.pop(name, None)
                found.tasks[name].attempts -= 1  # A crash of the platform does not count as an attempt.
            case "gate_decided":
                found.tasks[event["task"]].decision = event["decision"]
            case "vote_tallied":
                tally = event["tally"]  # It has to be comparable, even if another version of AIP wrote it.
                plain = tally if isinstance(tally, Mapping | list) else repr(tally)
                found.tasks[event["task"]].tallies[event["item"]] = plain
            case "task_ended" | "task_skipped":
                task = found.tasks.pop(event["task"], TaskRecord())
                task.state, task.ended_s = event.get("state", "skipped"), event["at_s"]
                found.tasks[event["task"]] = task
    return found


def _add_spending(found: RunRecord, task: TaskRecord, spent: dict[str, int]) -> None:
    for name, amount in spent.items():
        task.spent[name] = task.spent.get(name, 0) + amount
        found.spent[name] = found.spent.get(name, 0) + amount


def compare(a: RunRecord, b: RunRecord, opened: Open = lambda value: value) -> dict[str, Any]:
    """The comparison as JSON. `opened` returns the content of an artifact's reference, and any other value unchanged."""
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
    some = [] if same else list(islice(differences(opened(a), opened(b)), DIFFERENCES_MAX))
    return {"same": same, "differences": some}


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
    """The first task, in the order in which A's ended, with another outcome.

    Its dependencies had equal outcomes, so it contains the cause: the agent if the arguments were equal, else the plan, its
    inputs or its expressions.
    """
    for task in tasks:
        if task["same"]:
            continue
        name = task["task"]
        left, right = a.tasks.get(name), b.tasks.get(name)
        if left is None or right is None:
            return {"task": name, "why": f"only in {(a if right is None else b).run}"}
        units = sorted({*left.arguments, *right.arguments})
        for unit in units:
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

    Exit code 0 if the outcomes are the same, else 1. Attempts, durations and spending are shown but do not count.
    """
    with session.runs() as known:
        left, right = (fold(run, known.events(run)) for run in (one.find(known) for one in (a, b)))
        found = compare(left, right, opener(session.home))
    show_value(session, found, lambda: show(session, found))
    if not found["same_outcome"]:
        click.get_current_context().exit(ExitCode.FAILED)


def opener(home: Home) -> Open:
    """A function that returns the content of an artifact's reference.

    The reference of a deleted artifact is returned unchanged.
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
            return value  # Deleted, or a value of an agent that looks like a reference.

    return opened


def show(session: Session, found: Json) -> None:
    for side in "ab":
        run = found[side]
        took = text.duration(run["took_s"])
        session.write(text.line(f"{side}  {run['run']}  {run['state']}  {took}  {_spent(run['spent'])}"))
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
    for one in found:
        left, right = (
            text.line(text.compact_json(one[side]), CELL_CHARS_MAX) if side in one else "nothing"
            for side in "ab"
        )
        yield text.line(f"{one['path']}  {left} | {right}")


def _spent(spent: Mapping[str, int]) -> str:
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
    Column("SPENT A", _side_cell("a", "spent", _spent)),
    Column("SPENT B", _side_cell("b", "spent", _spent)),
)
