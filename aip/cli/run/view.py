"""Parses the JSON view of a run, as produced by `aip.orchestration.views.run_view`, into typed values.

This is the only CLI module that depends on that JSON's field names. The JSON may come from a platform of another version, so
missing fields default to empty values and unknown fields are ignored.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ...base.formats.amounts import dollars
from ...base.ids import council_of
from ...errors import UsageError
from ...orchestration.machine.run_lifecycle import ENDED
from ..framework import text

Json = Mapping[str, Any]

# The error codes of tasks that were ended by a cancellation or a kill order.
INTERRUPTED = ("undelivered.cancelled", "refused.killed")
RATE_ITEMS_MIN = 50  # A rate of fewer items would mostly measure the start of the agents.
TERMINAL_TASKS = frozenset({"succeeded", "failed", "skipped", "cancelled"})


@dataclass(frozen=True, slots=True)
class TaskView:
    name: str
    state: str
    agent: str = ""
    attempts: int = 0
    started_at_s: float | None = None
    finished_at_s: float | None = None
    total: int | None = None  # The number of `for_each` items; None for a plain task, or while still unknown.
    done: int = 0
    failed: int = 0
    # The agent's progress message, the decision of a gate or vote, or why the task was skipped.
    text: str = ""
    fraction: float | None = None
    error: Json | None = None
    critical: bool = False
    kept: int = 0  # The items that had ended before a person's retry.
    asking: int = 0  # The items that wait for a person.

    @property
    def terminal(self) -> bool:
        return self.state in TERMINAL_TASKS

    def took_s(self, now_s: float) -> float | None:
        if self.started_at_s is None:
            return None
        return max((now_s if self.finished_at_s is None else self.finished_at_s) - self.started_at_s, 0.0)

    def outlook(self, now_s: float) -> str:
        """Return the rest of a line that counts items: how many wait for a person, their rate, and the time left."""
        words = f", {self.asking} waiting for a person" if self.asking else ""
        passed, took_s = self.done + self.failed + self.asking, self.took_s(now_s) or 0.0
        if self.state != "running" or passed - self.kept < RATE_ITEMS_MIN or took_s < 1:
            return words
        rate = (passed - self.kept) / took_s
        pace = (
            f"{rate:.0f}/s"
            if rate >= 10
            else f"{rate * 60:.0f}/min"
            if rate >= 1 / 6
            else f"{rate * 3600:.0f}/h"
        )
        return f"{words}, {pace}, about {text.duration(round(((self.total or 0) - passed) / rate))} left"


@dataclass(frozen=True, slots=True)
class GateView:
    task: str
    question: str
    approvers: tuple[str, ...] = ()
    takes_answer: bool = False  # Whether this is an agent's question rather than an approval.
    doubt: str = ""  # The id of the effect in doubt that the task waits for, if any.

    @property
    def council(self) -> str:
        return council_of(self.approvers)

    def command(self, run_id: str) -> str:
        """Return the `aip` command with which a person can unblock this waiting task."""
        if self.doubt:
            from ...runtime.waits import how_to_resolve

            return how_to_resolve(self.doubt)
        return f"aip council show {self.council}" if self.council else f"aip approve {run_id}/{self.task}"


@dataclass(frozen=True, slots=True)
class BudgetView:
    unit: str
    spent: int
    reserved: int
    limit: int | None


@dataclass(frozen=True, slots=True)
class RunView:
    run_id: str
    plan: str
    state: str
    reason: str = ""
    moved_by: str = ""  # The cause of the last state change. Not in the JSON; see `last_moved_by`.
    submitted_by: str = ""
    started_at_s: float | None = None
    finished_at_s: float | None = None
    tasks: tuple[TaskView, ...] = ()
    gates: tuple[GateView, ...] = ()
    budget: tuple[BudgetView, ...] = ()
    error: Json | None = None
    outputs: Any = None
    in_flight: int = 0
    slots: str = ""  # Describes the node slots that the run is waiting or paying for.
    waiting: tuple[str, ...] = ()  # One line for each model or tool server with queued calls.
    serves: tuple[str, ...] = ()  # For a service, the names under which its agents can be called.

    @property
    def terminal(self) -> bool:
        return self.state in ENDED

    @property
    def at_rest(self) -> bool:
        """Whether the run has ended, or will make no progress until someone acts or calls it."""
        return (
            self.terminal
            or self.state in ("held", "serving")
            or (self.state == "paused" and not self.in_flight)
        )

    def elapsed_s(self, now_s: float) -> float | None:
        if self.started_at_s is None:
            return None
        return max((now_s if self.finished_at_s is None else self.finished_at_s) - self.started_at_s, 0.0)

    @property
    def failed_tasks(self) -> list[TaskView]:
        """The tasks that failed on their own, rather than because of a cancellation or a kill order."""
        ignored = INTERRUPTED if self.state in ("cancelled", "killed") else ()
        return [
            task
            for task in self.tasks
            if task.state == "failed" and (task.error or {}).get("code") not in ignored
        ]

    @property
    def cause(self) -> Json | None:
        """The error that explains why the run failed or paused."""
        if self.error:
            return self.error
        if self.state == "paused" and self.moved_by == "budget":
            return {"code": "refused.budget", "message": self.reason}
        return None

    @property
    def lacking_unit(self) -> str:
        """The budget unit (such as `usd`) that ran out, according to the run's pause reason; else the budget's first unit."""
        units = [text.unit_name(budget.unit) for budget in self.budget]
        named = [text.unit_name(word) for word in self.reason.split()]
        return next((unit for unit in units if unit in named), units[0] if units else "UNIT")


def read(view: Json) -> RunView:
    """Parse the JSON view of a run into a `RunView`."""
    critical = {str(step.get("task")) for step in view.get("critical_path") or ()}
    spend = view.get("spend") or {}
    spent, reserved, limits = (spend.get(name) or {} for name in ("spent", "reserved", "limits"))
    # A gate that an item has opened is named `TASK.KIND-NUMBER`.
    named = (str(gate.get("task", "")).rpartition(".") for gate in view.get("gates") or ())
    asking = Counter(task for task, _, kind in named if not kind.startswith("event"))
    return RunView(
        run_id=str(view.get("run", "")),
        plan=str(view.get("plan", "")),
        state=str(view.get("state", "")),
        reason=str(view.get("reason") or ""),
        submitted_by=str(view.get("submitted_by") or ""),
        started_at_s=view.get("accepted_at_s"),
        finished_at_s=view.get("finished_at_s"),
        tasks=tuple(
            _task(name, task, name in critical, asking[name])
            for name, task in (view.get("tasks") or {}).items()
        ),
        gates=tuple(_gate(gate) for gate in view.get("gates") or ()),
        budget=tuple(
            BudgetView(unit, int(spent.get(unit, 0)), int(reserved.get(unit, 0)), limits.get(unit))
            for unit in sorted({**limits, **spent}, key=lambda unit: "." in unit)
        ),
        error=view.get("error"),
        outputs=view.get("outputs"),
        in_flight=int(view.get("in_flight") or 0),
        slots=_slots(view.get("slots") or {}),
        waiting=tuple(map(_waiting, view.get("waiting") or ())),
        serves=tuple(map(str, view.get("serves") or ())),
    )


def _waiting(found: Json) -> str:
    calls, reason = int(found.get("calls") or 0), str(found.get("reason")).replace("_", " ")
    return f"{calls:,} {'call waits' if calls == 1 else 'calls wait'} for the {reason} of {found.get('name')}"


def _slots(found: Json) -> str:
    if not found or "problem" in found:
        return str(found.get("problem", ""))
    if found.get("price") is not None:
        return f"pays {dollars(found['price'])} an hour for a slot of {found['kind']}"
    bid = "" if found.get("bid") is None else f", and bids {dollars(found['bid'])} an hour"
    return f"waits for slots of {found['kind']}{bid}"


def _task(name: str, task: Json, critical: bool, gates: int) -> TaskView:
    items = task.get("items") or {}
    progress = task.get("progress") or {}
    return TaskView(
        name=name,
        state=str(task.get("state", "")),
        agent=str(task.get("agent") or task.get("capability") or ""),
        attempts=int(task.get("attempts") or 0),
        started_at_s=task.get("started_at_s"),
        finished_at_s=task.get("finished_at_s"),
        total=items.get("total"),
        done=int(items.get("done", 0)),
        failed=int(items.get("failed", 0)),
        text=_task_text(task, progress),
        fraction=progress.get("fraction"),
        error=task.get("error"),
        critical=critical,
        kept=int(items.get("kept", 0)),
        asking=min(gates, int(items.get("waiting_for_retry", 0))),
    )


def _task_text(task: Json, progress: Json) -> str:
    if task.get("skipped_because"):
        return str(task["skipped_because"])
    if task.get("gate"):
        gate = task["gate"]
        # No person has decided, or that person is not known here.
        if gate.get("by") == "aip" and gate.get("note"):
            return f"{'goes on' if gate.get('decision') == 'approve' else 'denied'}, since {gate['note']}"
        return f"{_DECIDED.get(gate.get('decision'), gate.get('decision'))} by {gate.get('by')}"
    if task.get("sleeps_until_s") and not progress:
        return f"sleeps until {text.moment(task['sleeps_until_s'])}"
    if task.get("vote"):
        counts = task["vote"].get("counts") or {}
        return f"{task['vote'].get('decision')} ({', '.join(f'{count} {answer}' for answer, count in counts.items())})"
    if task.get("votes"):
        return _ballots(task["votes"])
    return str(progress.get("text") or "")


def _ballots(votes: Json) -> str:
    """Summarize a `for_each` task that votes on each item, such as `7 yes, 2 no`. The most frequent decision comes first."""
    counts = dict(votes.get("decisions") or {})
    counts |= {name: votes[name] for name in ("others", "undecided") if votes.get(name)}
    return ", ".join(f"{count} {decision}" for decision, count in counts.items())


_DECIDED = {"approve": "approved", "deny": "denied"}


def check_task(view: Json, task: str) -> str:
    """Return `task` if the run has a task of that name. Otherwise raise `UsageError` with the run's task names."""
    names = list(view.get("tasks") or {})
    if task in names:
        return task
    raise UsageError(f"run {view.get('run')} has no task {task!r}", hint=f"it has: {', '.join(names[:12])}")


def last_moved_by(events: Iterable[Json]) -> str:
    """Return who caused the run's last state change: a person, or "budget" if the budget ran out."""
    moves = deque((event for event in events if event.get("event") == "run_moved"), 1)
    return str(moves[0].get("by", "")) if moves else ""


def log_line(entry: Json, *, with_source: bool = True) -> str:
    """Format an agent's log entry as one line: time, level, task or agent, and text."""
    at_s = entry.get("at")
    when = text.clock_time(at_s) if isinstance(at_s, int | float) else " " * 8
    source = f"{entry.get('task') or entry.get('agent') or '':<16} " if with_source else ""
    level = str(entry.get("level") or "info").lower()
    return text.line(f"{when} {level:<7} {source}{entry.get('text', '')}", text.BLOCK_CHARS_MAX)


def _gate(gate: Json) -> GateView:
    return GateView(
        str(gate.get("task", "")),
        str(gate.get("question", "")),
        tuple(map(str, gate.get("approvers") or ())),
        "schema" in gate,
        text.line(str(gate.get("doubt", ""))),
    )
