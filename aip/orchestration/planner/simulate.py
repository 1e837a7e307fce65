"""Predicts how long a plan will take and what it will cost, before it runs.

The simulation uses the same state machine as real runs (`RunMachine`), with a clock that jumps from event to event. Only the
agents are simulated. An attempt waits for a free replica, and works for a time drawn from earlier measurements (`history`). It
then reports success and its cost. So concurrency limits, priorities, replicas, timeouts, votes, budgets and the order of starts
behave exactly as in a real run.

Tasks produce no data, so expressions over their results are not evaluated. A `for_each` has as many items as in earlier runs.
An `if` is true as often as in earlier runs, unless it depends only on the inputs. Approvals take as long as in earlier runs.
Values that were never measured are guessed, and the result lists each guess.

    reported figure  meaning
    critical path    the slowest chain of tasks; a task with several items takes at least as long as its slowest item,
                     and at least the total time of its items divided by the number that can run at once
    lower bound      the least time that any schedule could take (`lower_bound`)

Not simulated: agent failures and retries, network delays, and the time that processes take to start.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import heappop, heappush
from itertools import accumulate, count
from statistics import fmean
from typing import Any

from ...errors import AIPError, UsageError
from ...runtime import codec
from ...runtime.guard.transitions import Decider, Decision
from ..expressions.expression import Template
from ..graph import Edges, critical_path, order
from ..machine import run_messages as msg
from ..machine.run import RunMachine
from ..plan import Plan, TaskSpec
from .history import Estimate, Measured, work_of

DEFAULT_S = 1.0  # The assumed duration of work that has no measurements and no timeout.
TIMEOUT_SHARE = 0.1  # Unmeasured work is assumed to take this fraction of its timeout.
ASSUMED_SPREAD = 0.5  # The standard deviation of an assumed duration, as a fraction of its mean.
ITEMS_ASSUMED = 10
# The maximum number of events in one simulated run. A `for_each` over 100,000 items causes 400,000 events.
EVENTS_MAX = 2_000_000
RUNS_MAX = 10_000


@dataclass(frozen=True, slots=True)
class Forecast:
    """The result of one simulated run. `outcome` is its last state, which is PAUSED if the budget ran out."""

    makespan_s: float
    bound_s: float
    path: tuple[str, ...]
    busy_s: Mapping[str, float]
    cost: Mapping[str, int]
    outcome: str


@dataclass(frozen=True, slots=True)
class Summary:
    """Statistics over many simulated runs. `path` is their most frequent critical path."""

    runs: int
    makespan_p50_s: float
    makespan_p95_s: float
    bound_p50_s: float
    ratio_p50: float  # The median of a run's total duration divided by its lower bound.
    ratio_p95: float
    path: tuple[str, ...]
    path_share: float
    cost_p50: Mapping[str, int]
    cost_p95: Mapping[str, int]
    bottleneck: str
    utilisation: Mapping[str, float]  # The fraction of time that each agent's replicas were busy.
    outcomes: Mapping[str, int]
    assumed: tuple[str, ...]


@dataclass(slots=True)
class Model:
    """The durations, costs and item counts that a simulation uses in place of real agents and data.

    `assumed` lists the values that were guessed instead of measured. `unknown_s` is the duration of work that has no
    measurements. If it is None, the duration is estimated from the task's timeout, and listed in `assumed`.
    """

    plan: Plan
    measured: Measured
    inputs: Mapping[str, Any]
    assumed: dict[str, str] = field(default_factory=dict)
    unknown_s: float | None = None

    def seconds(self, task: TaskSpec, unit: int) -> Estimate:
        estimate = self.measured.seconds.get(work_of(self.plan, task, unit))
        if estimate is not None:
            return estimate
        if self.unknown_s is not None:
            return Estimate(self.unknown_s, 0.0, 0)
        mean = DEFAULT_S if task.timeout_s is None else task.timeout_s * TIMEOUT_SHARE
        why = "" if task.timeout_s is None else f", a tenth of its timeout of {task.timeout_s:g} s"
        self.assumed[task.name] = f"{task.name} takes {mean:g} s{why}"
        return Estimate(mean, (mean * ASSUMED_SPREAD) ** 2, 1)

    def weights(self) -> dict[str, float]:
        """Return the expected duration of each task, which determines the order of starts."""
        return {task.name: self._expected_s(task) for task in self.plan.tasks.values()}

    def _expected_s(self, task: TaskSpec) -> float:
        if task.gate is not None:
            return 0.0
        units = self.items(task)
        return self.seconds(task, 0).mean * units / max(min(units, self.parallel(task)), 1)

    def items(self, task: TaskSpec) -> int:
        """Return how many calls the task makes: its number of `for_each` items times its number of voters."""
        if task.for_each is None:
            return task.voter_count
        value = self._from_inputs(task.for_each)
        if isinstance(value, list | tuple):
            return len(value) * task.voter_count
        estimate = self.measured.items.get(task.name)
        if estimate is None:
            self.assumed[f"{task.name} items"] = f"{task.name} has {ITEMS_ASSUMED} items"
        return (ITEMS_ASSUMED if estimate is None else round(estimate.mean)) * task.voter_count

    def parallel(self, task: TaskSpec) -> int:
        """Return how many attempts of the task can run at the same time."""
        agents = task.vote.voters if task.vote else (task.agent,)
        specs = [self.plan.agents.get(name or "") for name in dict.fromkeys(agents)]
        replicas = [spec.replicas_max for spec in specs if spec is not None]
        slots = min(self.plan.limits.concurrency, task.max_parallel or self.plan.limits.concurrency)
        return max(1, min(slots, sum(replicas)) if replicas else slots)

    def holds(self, task: TaskSpec, rng: random.Random) -> bool:
        assert task.condition is not None
        value = self._from_inputs(task.condition)
        if isinstance(value, bool):
            return value
        estimate = self.measured.taken.get(task.name)
        if estimate is None:
            self.assumed[f"{task.name} if"] = f"the `if` of {task.name} holds"
        return estimate is None or rng.random() < estimate.mean

    def decision_s(self, task: TaskSpec, rng: random.Random) -> float:
        estimate = self.measured.decisions_s.get(task.name)
        if estimate is None:
            self.assumed[f"{task.name} gate"] = f"{task.name} is approved at once"
            return 0.0
        return drawn(estimate, rng)

    def _from_inputs(self, template: Template) -> Any:
        """Evaluate a template if it depends only on constants and inputs; otherwise return None."""
        if any(not name.startswith("inputs.") for name in template.references):
            return None
        try:
            return template.evaluate({"inputs": dict(self.inputs)})
        except AIPError:
            return None  # The template may need an input that was not given to the simulation.


def forecast(
    plan: Plan,
    measured: Measured,
    *,
    runs: int,
    seed: int,
    inputs: Mapping[str, Any] | None = None,
    workers: int | None = None,
    weights: Mapping[str, float] | None = None,
) -> Summary:
    """Simulate `runs` runs with consecutive seeds, and summarise them. `weights` is passed to `RunMachine`."""
    if not 1 <= runs <= RUNS_MAX:
        raise UsageError(f"1 to {RUNS_MAX} runs can be simulated, not {runs}")
    if workers is not None:
        if workers < 1:
            raise UsageError(f"a run needs at least one worker, not {workers}")
        plan = replace(plan, limits=replace(plan.limits, concurrency=workers))
    model = Model(plan, measured, inputs or {})
    forecasts = [simulate(model, seed + number, weights) for number in range(runs)]
    return _summary(plan, forecasts, tuple(model.assumed.values()))


def simulate(model: Model, seed: int, weights: Mapping[str, float] | None = None) -> Forecast:
    """Simulate one run of the model's plan. `weights` is passed to `RunMachine`."""
    return _Simulation(model, random.Random(seed), weights).run()


def _summary(plan: Plan, found: Sequence[Forecast], assumed: tuple[str, ...]) -> Summary:
    spans = sorted(run.makespan_s for run in found)
    ratios = sorted(run.makespan_s / run.bound_s if run.bound_s > 0 else 1.0 for run in found)
    paths = Counter(run.path for run in found)
    units = sorted({unit for run in found for unit in run.cost})
    costs = {unit: sorted(run.cost.get(unit, 0) for run in found) for unit in units}
    used = {
        name: sum(run.busy_s.get(name, 0.0) for run in found)
        / max(sum(run.makespan_s for run in found) * spec.replicas_max, 1e-12)
        for name, spec in plan.agents.items()
    }
    path, often = paths.most_common(1)[0]
    return Summary(
        runs=len(found),
        makespan_p50_s=quantile(spans, 0.5),
        makespan_p95_s=quantile(spans, 0.95),
        bound_p50_s=quantile(sorted(run.bound_s for run in found), 0.5),
        ratio_p50=quantile(ratios, 0.5),
        ratio_p95=quantile(ratios, 0.95),
        path=path,
        path_share=often / len(found),
        cost_p50={unit: round(quantile(amounts, 0.5)) for unit, amounts in costs.items()},
        cost_p95={unit: round(quantile(amounts, 0.95)) for unit, amounts in costs.items()},
        bottleneck=max(used, key=lambda name: used[name], default=""),
        utilisation=used,
        outcomes=dict(Counter(run.outcome for run in found)),
        assumed=assumed,
    )


def quantile(ordered: Sequence[float], part: float) -> float:
    """Return a quantile of sorted values by the nearest-rank method, so the result is one of the values."""
    return ordered[max(math.ceil(part * len(ordered)), 1) - 1]


def drawn(estimate: Estimate, rng: random.Random) -> float:
    """Draw a random duration with this mean and variance. It is log-normal: never negative, with a long right tail."""
    if estimate.mean <= 0 or estimate.variance <= 0:
        return max(estimate.mean, 0.0)
    log_variance = math.log(1 + estimate.variance / estimate.mean**2)
    return rng.lognormvariate(math.log(estimate.mean) - log_variance / 2, math.sqrt(log_variance))


def skeleton(model: Model, rng: random.Random) -> Plan:
    """Return a copy of `model.plan` that can run without real data.

    The copy has the same tasks, agents and limits. `model` supplies the length of each `for_each` and the value of each `if`.
    """
    return replace(
        model.plan,
        tasks=_bare(model, model.plan.tasks, rng),
        closing=_bare(model, model.plan.closing, rng),
        outputs={},
    )


def _bare(model: Model, specs: Mapping[str, TaskSpec], rng: random.Random) -> dict[str, TaskSpec]:
    """Return simplified copies of `specs` for a simulation.

    They have no arguments, heartbeats, output rules or compensations, and `model` supplies their item counts and conditions.
    """
    tasks = {}
    for task in specs.values():
        items = None
        if task.for_each is not None:
            items = Template([None] * (model.items(task) // task.voter_count))
        condition = None if task.condition is None else Template(model.holds(task, rng))
        gate = task.gate and replace(task.gate, question=Template("?"), approvers=())
        tasks[task.name] = replace(
            task,
            arguments=Template({}),
            for_each=items,
            condition=condition,
            idempotency_key=None,
            gate=gate,
            heartbeat_s=None,
            output=None,
            compensate=None,
        )
    return tasks


class _Simulation:
    """The agents, the people and the clock of one simulated run."""

    def __init__(self, model: Model, rng: random.Random, weights: Mapping[str, float] | None) -> None:
        self._model = model
        self._rng = rng
        self._plan = skeleton(model, rng)
        self._tasks = {**self._plan.tasks, **self._plan.closing}
        self._machine = RunMachine(self._plan, load=_no_artifact, rng=rng, weights=weights)
        self._now_s = 0.0
        self._numbers = count()
        self._agenda: list[tuple[float, int, msg.Input]] = []
        self._free_at: dict[tuple[str, int], float] = {}
        # Maps each lease to (task, agent, start time, end time).
        self._began: dict[int, tuple[str, str | None, float, float]] = {}
        self._took: dict[str, list[float]] = {name: [] for name in self._tasks}
        self._busy: dict[str, float] = {}
        self._cost: dict[str, int] = {}

    def run(self) -> Forecast:
        self._perform(self._machine.accept("simulated", "", codec.encode({}), "simulation", 0.0))
        for _ in range(EVENTS_MAX):
            state = self._machine.run.state
            if not self._agenda or state is None or state.terminal:
                break
            at_s, _, input = heappop(self._agenda)
            self._now_s = max(self._now_s, at_s)
            if isinstance(input, msg.Succeeded) and input.lease not in self._machine.run.in_flight:
                continue  # The machine abandoned this attempt after a timeout or at the end of the run.
            self._count(input)
            self._perform(self._machine.handle(input, self._now_s))
        else:
            raise UsageError(f"the plan is too large to simulate: a run has more than {EVENTS_MAX} events")
        return self._forecast()

    def _perform(self, step: msg.Step) -> None:
        for command in step.commands:
            match command:
                case msg.Dispatch():
                    self._work(command)
                case msg.CancelAttempt():
                    self._stop(command.lease)
                case msg.SetTimer():
                    self._note(command.at_s, msg.Tick())
                case msg.OpenGate():
                    waited_s = self._model.decision_s(self._tasks[command.task], self._rng)
                    decision = msg.Decide(command.task, Decision(True), Decider("simulation", is_owner=True))
                    self._note(self._now_s + waited_s, decision)
                case _:
                    pass

    def _note(self, at_s: float, input: msg.Input) -> None:
        heappush(self._agenda, (at_s, next(self._numbers), input))

    def _work(self, dispatch: msg.Dispatch) -> None:
        """Schedule an attempt's simulated result. The attempt waits for a free replica, unless its task names no agent."""
        task = self._tasks[dispatch.task]
        starts_s = self._now_s
        if dispatch.agent is not None:
            starts_s = max(starts_s, self._free_at.get((dispatch.agent, dispatch.replica), 0.0))
        ends_s = starts_s + drawn(self._model.seconds(task, dispatch.unit), self._rng)
        if dispatch.agent is not None:
            self._free_at[dispatch.agent, dispatch.replica] = ends_s
        self._began[dispatch.lease] = (dispatch.task, dispatch.agent, starts_s, ends_s)
        value = codec.encode({"vote": "yes"} if task.vote else None)
        spent = self._spent(task, dispatch.unit)
        self._note(ends_s, msg.Succeeded(dispatch.attempt, dispatch.lease, value, spent))

    def _spent(self, task: TaskSpec, unit: int) -> dict[str, int]:
        costs = self._model.measured.costs.get(work_of(self._plan, task, unit), {})
        return {name: amount for name, cost in costs.items() if (amount := round(drawn(cost, self._rng))) > 0}

    def _count(self, input: msg.Input) -> None:
        if isinstance(input, msg.Succeeded):
            self._account(input.lease, self._now_s)
            for unit, amount in input.spent.items():
                self._cost[unit] = self._cost.get(unit, 0) + amount

    def _stop(self, lease: int) -> None:
        """Stop simulating the cancelled attempt `lease`, and free its agent replica early.

        If later attempts are already scheduled on that replica, their times stay as they are.
        """
        _, agent, starts_s, ends_s = self._began[lease]
        self._account(lease, max(min(self._now_s, ends_s), starts_s))
        for place, free_at in self._free_at.items():
            if place[0] == agent and free_at == ends_s:
                self._free_at[place] = max(self._now_s, starts_s)

    def _account(self, lease: int, until_s: float) -> None:
        task, agent, starts_s, _ = self._began.pop(lease)
        self._took[task].append(until_s - starts_s)
        self._busy[agent or "any"] = self._busy.get(agent or "any", 0.0) + until_s - starts_s

    def _forecast(self) -> Forecast:
        plan, run = self._plan, self._machine.run
        spans = {name: self._span_s(self._tasks[name], took) for name, took in self._took.items()}
        spans |= {name: self._waited_s(name) for name, task in plan.tasks.items() if task.gate}
        path, _ = critical_path(plan, spans)
        # The tasks of `finally` wait for all others.
        bound_s = self._bound_s(plan.tasks, spans) + self._bound_s(plan.closing, spans)
        end_s = run.finished_at_s if run.finished_at_s is not None else self._now_s
        return Forecast(
            makespan_s=end_s,
            bound_s=bound_s,
            path=tuple(path),
            busy_s=dict(self._busy),
            cost=dict(self._cost),
            outcome=str(run.state),
        )

    def _bound_s(self, specs: Mapping[str, TaskSpec], spans: Mapping[str, float]) -> float:
        """Return a lower bound on the duration of these tasks, leaving out those that did not run."""
        work = {
            name: Work(spans[name], self._took[name], "" if task.vote else task.agent or "")
            for name, task in specs.items()
            if self._took[name] or task.gate is not None
        }
        needs = {name: task.needs for name, task in specs.items()}
        replicas = {name: spec.replicas_max for name, spec in self._plan.agents.items()}
        return lower_bound(needs, work, self._plan.limits.concurrency, replicas)

    def _span_s(self, task: TaskSpec, took: list[float]) -> float:
        """Return the shortest time in which the task could finish, given the duration of each of its calls in `took`."""
        return max(max(took, default=0.0), sum(took) / self._model.parallel(task))

    def _waited_s(self, name: str) -> float:
        task = self._machine.run.tasks[name]
        if task.gate is None or task.gate.decision is None or task.finished_at_s is None:
            return 0.0
        return 0.0 if task.started_at_s is None else task.finished_at_s - task.started_at_s


def _no_artifact(ref: Any) -> Any:
    raise AIPError(f"cannot load artifact {ref}: a simulated run stores no artifacts")


@dataclass(frozen=True, slots=True)
class Work:
    """The measured work of a task: its shortest possible duration, the duration of each of its calls, and its agent."""

    least_s: float
    units_s: Sequence[float] = ()
    agent: str = ""


def lower_bound(needs: Edges, work: Mapping[str, Work], slots: int, replicas: Mapping[str, int]) -> float:
    """Return a lower bound on the time that the tasks in `work` take if `slots` calls can run at once.

    Dependencies outside `work` are ignored. The usual bound, max(critical path, total work / slots), is too low if a plan
    narrows to one task and widens again, since slots are idle in between. So the plan is cut at such tasks, and the bounds of
    the pieces are added. This assumes that calls are never interrupted, and that all slots are equally fast.
    """
    graph = {
        name: [need for need in wanted if need in work] for name, wanted in needs.items() if name in work
    }
    return sum((_of_piece(piece, graph, work, slots, replicas) for piece in pieces(graph)), 0.0)


def pieces(needs: Edges) -> list[list[str]]:
    """Split the tasks, in topological order, into groups that must run one after the other.

    The cuts are at tasks that can run alongside no other task. Each such task forms its own group.
    """
    names = order(needs)
    place = {name: index for index, name in enumerate(names)}
    # The position of each task's first dependant; infinite if it has none.
    first_after = [math.inf] * len(names)
    last_before = [-1] * len(names)  # The position of each task's last dependency.
    for name, wanted in needs.items():
        at = place[name]
        for need in wanted:
            first_after[place[need]] = min(first_after[place[need]], at)
            last_before[at] = max(last_before[at], place[need])
    # `reached_from[i]` is the minimum of `last_before[i:]`. So each task from position i on has a dependency at or after that
    # position.
    reached_from: list[float] = [math.inf] * (len(names) + 1)
    for index in reversed(range(len(names))):
        reached_from[index] = min(reached_from[index + 1], last_before[index])
    result: list[list[str]] = []
    piece: list[str] = []
    leads_to = -1.0  # The latest position at which any task seen so far has its first dependant.
    for index, name in enumerate(names):
        if leads_to <= index <= reached_from[index + 1]:
            result += [piece, [name]]
            piece = []
        else:
            piece.append(name)
        leads_to = max(leads_to, first_after[index])
    return [part for part in (*result, piece) if part]


def pigeonhole(units_s: Iterable[float], slots: int) -> float:
    """Return a lower bound on the time that independent jobs with the durations `units_s` take on `slots` parallel slots.

    With m slots, some slot must run k + 1 of the k·m + 1 longest jobs. That takes at least as long as the k + 1 shortest jobs
    of that group. The total duration divided by m is another lower bound. That bound and the case k = 0 are from Graham, 1969.
    """
    longest = sorted(units_s, reverse=True)
    sums = list(accumulate(longest, initial=0.0))
    least = sums[-1] / slots
    # Each iteration takes the k·slots + 1 longest jobs, for k = 0, 1, and so on. Some slot must run k + 1 of these jobs. `last`
    # is k·slots, the index of the shortest of them.
    for last in range(0, len(longest), slots):
        least = max(least, sums[last + 1] - sums[last - last // slots])
    return least


def _of_piece(
    piece: Sequence[str], needs: Edges, work: Mapping[str, Work], slots: int, replicas: Mapping[str, int]
) -> float:
    ends: dict[str, float] = {}
    for name in piece:  # Compute each task's earliest end. Dependencies outside `piece` have already ended.
        ends[name] = work[name].least_s + max((ends.get(need, 0.0) for need in needs[name]), default=0.0)
    by_agent: dict[str, list[float]] = {}
    for name in piece:
        by_agent.setdefault(work[name].agent, []).extend(work[name].units_s)
    everything = [took_s for units_s in by_agent.values() for took_s in units_s]
    of_agents = (
        pigeonhole(units_s, replicas[name]) for name, units_s in by_agent.items() if name in replicas
    )
    return max(pigeonhole(everything, slots), *ends.values(), *of_agents)


def weights(plan: Plan, measured: Measured, inputs: Mapping[str, Any]) -> dict[str, float] | None:
    """Return each task's weight, which is its expected duration in seconds. Return None if no task was measured.

    A run uses the weights to decide which tasks start first. An unmeasured task gets the mean of the measured ones. `forecast`
    guesses from the task's timeout instead, but that guess could outweigh every measured task.

    The journal records the order of starts. So replaying a journal gives the same state with any weights, or with none.
    """
    works = [work_of(plan, task) for task in plan.tasks.values() if task.gate is None]
    means = [measured.seconds[work].mean for work in works if work in measured.seconds]
    if not means:
        return None
    return Model(plan, measured, inputs, unknown_s=fmean(means)).weights()
