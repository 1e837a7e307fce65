"""Derives reputation evidence about agents from a run's journal. The same journal always yields the same evidence.

    event                                            evidence on the agent
    an attempt succeeds                              good reliability and responsiveness
    an attempt fails by the agent's fault            bad reliability; also bad quality if its output was invalid
    an attempt misses its deadline                   bad responsiveness
    the agent is asked to vote or bid                good cooperativeness for a valid answer; bad if invalid, late or failed
    a task that it won at an auction finally fails   bad cooperativeness
    another task grades its work (`rates`)           quality and honesty, as graded
    a person reviews its work (`rates`)              good quality if approved, bad if denied

A failure counts as the agent's fault by default. The exceptions are error codes for a caller's mistake, a refusal, a platform
problem or an outside service's problem. An attempt is ignored if a newer one superseded it, or if its agent had no process.
Bidding does not affect reliability. No agent is rated by another agent of its own type.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..base.ids import record_name
from ..errors import AIPError, Corrupt, DeadlineExceeded
from ..orchestration import vote
from ..orchestration.machine import run_events as ev
from ..orchestration.machine.run_state import Run
from ..orchestration.machine.run_tasks import Attempt, TaskRun
from ..orchestration.machine.run_values import Load, OutputInvalid
from ..orchestration.plan import Plan, Role
from ..runtime import codec
from .reputation import NO_EVIDENCE, Beta, Factor, Marks

# Errors whose code begins with one of these words are not the agent's fault.
NOT_ITS_FAULT = frozenset(
    {
        "artifact",
        "capability",
        "effect",
        "expression",
        "gate",
        "input",
        "journal",
        "payload",
        "plan",
        "platform",
        "policy",
        "refused",
        "result",
        "state",
        "undelivered",
        "user",
        "work",
    }
)
# Error codes with these prefixes count only against the failing service agent (`models.NAME` or `tools.NAME`). They never count
# against the agent that called the service.
OF_SERVICES = frozenset({"model", "tool"})
GOOD, BAD = Beta(1.0, 0.0), Beta(0.0, 1.0)

Address = Callable[[str, int], str]  # Maps an agent's name in the plan and its replica number to its address.


def marks_of(plan: Plan, events: Iterable[ev.AnyEvent], address: Address, load: Load) -> dict[str, Marks]:
    """Return the reputation evidence that a run yields for its agents, keyed by `record_name`. `load` fetches large results.

    Raises `Corrupt` if an event contradicts those before it.
    """
    reader = _MarkCollector(plan, address, load)
    for event in events:
        try:
            reader.read(event)
        except LookupError as error:
            raise Corrupt(f"the journal of a run does not fit its plan at the event {event!r}") from error
    return reader.marks


class _MarkCollector:
    def __init__(self, plan: Plan, address: Address, load: Load) -> None:
        self.marks: dict[str, Marks] = {}
        self._run = Run(plan)
        self._address = address
        self._load = load
        # `_workers[task][number]` is the agent that completed that part of the task.
        self._workers: dict[str, dict[int, str]] = {}

    def read(self, event: ev.AnyEvent) -> None:
        match event:
            case ev.AttemptSucceeded():
                self._succeeded(self._run.in_flight[event.lease], event)
            case ev.AttemptFailed():
                self._failed(self._run.in_flight[event.lease], event)
            # Only a person's review rates the work. "aip" marks a decision made automatically at a deadline.
            case ev.GateDecided() if event.by != "aip":
                mark = GOOD if event.decision == "approve" else BAD
                for worker in self._rated(self._run.tasks[event.task], 0):
                    self._mark(worker, Factor.QUALITY, mark)
            case ev.RunRetried():
                for task in self._run.retry_scope.again_from(*event.tasks):
                    self._workers.pop(task.name, None)
        self._run.apply(event)

    def _mark(self, subject: str, factor: Factor, mark: Beta) -> None:
        marks = self.marks.setdefault(subject, {})
        marks[factor] = marks.get(factor, NO_EVIDENCE).plus(mark)

    def _worker(self, attempt: Attempt, found: str) -> str:
        """Return the name under which the reputation of the attempt's agent is stored.

        Return "" if the attempt runs another plan.

        If the plan does not name the attempt's agent, `found` is used: the agent named in the attempt's journal event.
        """
        if attempt.agent is None:
            return record_name(found) if found else ""
        return record_name(self._address(attempt.agent, attempt.replica))

    def _succeeded(self, attempt: Attempt, event: ev.AttemptSucceeded) -> None:
        worker, task = self._worker(attempt, event.agent), attempt.task
        if not worker or task.is_clean_up:
            return
        self._workers.setdefault(task.name, {})[attempt.unit] = worker
        self._mark(worker, Factor.RESPONSIVENESS, GOOD)
        if task.spec.role is not Role.BIDS:
            self._mark(worker, Factor.RELIABILITY, GOOD)
        if task.spec.vote is not None:
            valid = vote.valid_vote(self._value(event.value), task.spec.vote) is not None
            self._mark(worker, Factor.COOPERATIVENESS, GOOD if valid else BAD)
        if task.spec.rates is not None:
            self._grade(worker, task, attempt.unit, self._value(event.value))

    def _failed(self, attempt: Attempt, event: ev.AttemptFailed) -> None:
        worker, task, code = self._worker(attempt, event.agent), attempt.task, event.error.code
        is_late, is_fault = code == DeadlineExceeded.code, is_own_fault(code, worker)
        if not worker or not (is_late or is_fault) or event.error.details.get(ev.UNPLACED):
            return
        if is_late:
            self._mark(worker, Factor.RESPONSIVENESS, BAD)
        elif task.spec.role is not Role.BIDS:
            self._mark(worker, Factor.RELIABILITY, BAD)
        if code == OutputInvalid.code:
            self._mark(worker, Factor.QUALITY, BAD)
        is_final = event.again_at_s is None
        if is_final and (task.spec.vote is not None or task.bids is not None):
            self._mark(worker, Factor.COOPERATIVENESS, BAD)

    def _value(self, value: ev.Value) -> object:
        """Decode or load a result. Returns None if it no longer exists."""
        try:
            return codec.decode(value) if isinstance(value, bytes) else self._load(value)
        except AIPError:
            return None

    # Grades

    def _grade(self, rater: str, task: TaskRun, unit: int, answer: object) -> None:
        grades = answer if isinstance(answer, dict) else {}
        quality, honest = grades.get("quality"), grades.get("honest")
        for worker in self._rated(task, task.spec.item_of(unit)):
            if worker == rater:
                continue
            if isinstance(quality, int | float) and not isinstance(quality, bool) and 0 <= quality <= 1:
                self._mark(worker, Factor.QUALITY, Beta(float(quality), 1.0 - quality))
            if isinstance(honest, bool):
                self._mark(worker, Factor.HONESTY, GOOD if honest else BAD)

    def _rated(self, task: TaskRun, item: int) -> set[str]:
        """Return the agents whose work `task` grades. These are the agents that worked on the task named in `task.spec.rates`.

        Both tasks may loop over equally many items (`for_each`). In that case, return only the agents that worked on item
        number `item`.
        """
        if task.spec.rates is None:
            return set()
        rated = self._run.tasks[task.spec.rates]
        workers = self._workers.get(rated.name, {})
        if task.spec.for_each is None or rated.spec.for_each is None or _items(task) != _items(rated):
            return set(workers.values())
        return {worker for unit, worker in workers.items() if rated.spec.item_of(unit) == item}


def is_own_fault(code: str, worker: str) -> bool:
    """Return whether a failure with this error code lowers the reputation of `worker`, the agent that failed."""
    word = code.partition(".")[0]
    return worker.startswith(f"{word}s.") if word in OF_SERVICES else word not in NOT_ITS_FAULT


def _items(task: TaskRun) -> int:
    return 0 if task.units is None else task.units.count // task.spec.voter_count
