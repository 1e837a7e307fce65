"""Measures from earlier runs how long work takes and what it costs.

The measurements come from each run's plan and its events, as `aip run events` shows them. Times and costs are keyed by agent
class and capability, so that a renamed task keeps its history. Other measurements are keyed by task name: item counts, how
often an `if` is true, and people's response times.

An attempt's duration should exclude its wait for the agent, but the journal records only when the attempt was sent. An agent
replica works on one attempt at a time. So a queued attempt is timed from the end of the previous attempt on its replica. Only
successful attempts count.

Means and variances are weighted exponentially, and the newest value has the weight SHARE. See West, "Updating mean and variance
estimates", CACM 22(9), 1979.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..plan import Plan, TaskSpec

SHARE = 0.2  # The newest value's weight in the exponential moving average, which spans about ten values.
RUNS_MAX = 50  # The maximum number of runs that are read. Older runs would have negligible weight.

WorkKey = tuple[str, str]  # The agent's `use` ("" if the registry chose the agent) and the capability.


@dataclass(slots=True)
class Estimate:
    """A running mean and variance of a number that is not negative."""

    mean: float = 0.0
    variance: float = 0.0
    count: int = 0

    def add(self, value: float) -> None:
        self.count += 1
        if self.count == 1:
            self.mean = value
            return
        # Early values get equal weights, so that the first one does not dominate.
        share = max(SHARE, 1 / self.count)
        distance = value - self.mean
        self.mean += share * distance
        self.variance = (1 - share) * (self.variance + share * distance * distance)


@dataclass(slots=True)
class Measured:
    """Statistics from earlier runs: durations, costs, item counts, and how long people took to decide."""

    seconds: dict[WorkKey, Estimate] = field(default_factory=dict)
    costs: dict[WorkKey, dict[str, Estimate]] = field(default_factory=dict)
    items: dict[str, Estimate] = field(default_factory=dict)
    # How often each task's `if` was true, as the mean of 1 and 0.
    taken: dict[str, Estimate] = field(default_factory=dict)
    decisions_s: dict[str, Estimate] = field(default_factory=dict)
    runs: int = 0


def work_of(plan: Plan, task: TaskSpec, unit: int = 0) -> WorkKey:
    """Return the key for the measurements of `task`: (agent class, capability). In a vote, `unit` selects the voter."""
    agent = task.vote.voters[task.voter_of(unit)] if task.vote else task.agent
    spec = plan.agents.get(agent or "")
    return (spec.use if spec else "", task.capability or "")


def measure(runs: Iterable[tuple[Plan, Iterable[Mapping[str, Any]]]]) -> Measured:
    """Compute the measurements of these runs, which must be ordered oldest first."""
    measured = Measured()
    for plan, events in runs:
        _EventReader(plan, measured).read(events)
        measured.runs += 1
    return measured


class _EventReader:
    """Adds the events of one run to the measurements."""

    def __init__(self, plan: Plan, found: Measured) -> None:
        self._plan = plan
        self._found = found
        self._open: dict[int, tuple[TaskSpec, int, tuple[str, int], float]] = {}
        self._free_at: dict[tuple[str, int], float] = {}
        self._gates: dict[str, float] = {}

    def read(self, events: Iterable[Mapping[str, Any]]) -> None:
        for event in events:
            task = self._plan.tasks.get(str(event.get("task", "")))
            match event["event"]:
                case "attempt_started" if task is not None:
                    agent = task.vote.voters[task.voter_of(event["unit"])] if task.vote else task.agent or ""
                    place = (agent, event["replica"])
                    self._open[event["lease"]] = (task, event["unit"], place, event["at_s"])
                case "attempt_succeeded":
                    self._succeeded(event)
                case "attempt_failed" | "attempt_fenced":
                    ended = self._open.pop(event["lease"], None)
                    if ended is not None:
                        self._free_at[ended[2]] = event["at_s"]
                case "map_expanded" if task is not None:
                    self._found.items.setdefault(task.name, Estimate()).add(event["count"])
                    self._condition(task, True)
                case "task_ready" if task is not None:
                    self._condition(task, True)
                case "task_skipped" if task is not None and event.get("reason") == "its `if` is false":
                    self._condition(task, False)
                case "gate_opened" if task is not None:
                    self._gates[task.name] = event["at_s"]
                case "gate_decided" if task is not None and task.name in self._gates:
                    waited_s = event["at_s"] - self._gates.pop(task.name)
                    self._found.decisions_s.setdefault(task.name, Estimate()).add(waited_s)
                case _:
                    pass

    def _succeeded(self, event: Mapping[str, Any]) -> None:
        opened = self._open.pop(event["lease"], None)
        if opened is None:
            return
        task, unit, place, started_s = opened
        at_s = event["at_s"]
        began_s = max(started_s, self._free_at.get(place, started_s))
        self._free_at[place] = at_s
        work = work_of(self._plan, task, unit)
        self._found.seconds.setdefault(work, Estimate()).add(max(at_s - began_s, 0.0))
        costs = self._found.costs.setdefault(work, {})
        for name in costs.keys() | event.get("spent", {}).keys():
            costs.setdefault(name, Estimate()).add(event.get("spent", {}).get(name, 0))

    def _condition(self, task: TaskSpec, held: bool) -> None:
        if task.condition is not None:
            self._found.taken.setdefault(task.name, Estimate()).add(float(held))
