"""Invariants of runs under random plans, orders of events, and crashes."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st
from ledger_invariants import check_ledger
from run_kit import PERMANENT, QUICK, TRANSIENT, World, closing, plan, task, undo

from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine import run_events as ev, run_messages as cmd, run_messages as inp
from aip.orchestration.machine.run_lifecycle import TaskState
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import COMPENSATION_SUFFIX, compensation_task, with_bids
from aip.orchestration.plan import (
    Gate,
    Market,
    OnExceeded,
    Plan,
    Priority,
    Retry,
    Role,
    TaskSpec,
    Tolerance,
    Vote,
    When,
)
from aip.runtime import codec
from aip.runtime.backoff import Backoff
from aip.runtime.guard.transitions import Decider, Decision

STEPS_MAX = 2_000
LIMIT = 200


@st.composite
def specs(draw: st.DrawFn, number: int) -> TaskSpec:
    needs = draw(st.lists(st.integers(0, number - 1), max_size=3, unique=True)) if number else []
    fields: dict[str, Any] = {
        "when": draw(st.sampled_from(list(When))),
        "retry": Retry(draw(st.integers(1, 3)), Backoff(draw(st.sampled_from([0.0, 2.0])))),
        "timeout_s": draw(st.sampled_from([None, None, 3.0])),
        "deadline_s": draw(st.sampled_from([None, None, 8.0])),
        "budget": draw(st.sampled_from([{}, {}, {"tokens": 20}, {"tokens": 60}])),
        "priority": draw(st.sampled_from(list(Priority))),
        "labels": draw(st.sampled_from([{}, {}, {"kind": "x"}, {"kind": "x", "host": "y"}])),
        "heartbeat_s": draw(st.sampled_from([None, None, 4.0])),
        "compensate": draw(st.sampled_from([None, None, undo(), undo(retry=QUICK, timeout_s=5.0)])),
    }
    match draw(
        st.sampled_from(["plain", "plain", "plain", "map", "vote", "voted map", "market", "gate", "if"])
    ):
        case "map":
            fields["for_each"] = Template(list(range(draw(st.integers(0, 5)))))
            fields["max_parallel"] = draw(st.sampled_from([None, 1, 2]))
            fields["allow_failures"] = draw(st.sampled_from([None, Tolerance(1), Tolerance(percent=40.0)]))
        case "vote":
            fields["vote"] = Vote(("worker",) * 3, quorum=2)
        case "voted map":
            fields["for_each"] = Template(list(range(draw(st.integers(0, 4)))))
            fields["vote"] = Vote(("worker",) * draw(st.integers(1, 3)), quorum=1)
            fields["allow_failures"] = draw(st.sampled_from([None, Tolerance(2)]))
        case "market":
            fields |= {"agent": None, "budget": {}, "market": Market(("worker", "other"), 10, 3.0)}
            fields["for_each"] = draw(st.sampled_from([None, Template([1, 2])]))
        case "gate":
            expires_s = draw(st.sampled_from([None, 5.0]))
            fields["gate"] = Gate(Template("go?"), (), expires_s, draw(st.sampled_from(["approve", "deny"])))
            fields |= {"budget": {}, "compensate": None}
        case "if":
            fields["condition"] = Template(
                draw(st.sampled_from(["${{ true }}", "${{ false }}", "${{ inputs.none }}"]))
            )
    names = [f"t{need}" for need in needs]
    seen = {name: f"${{{{ tasks.{name}.output }}}}" for name in names}
    return task(f"t{number}", *names, with_=seen, **fields)


@st.composite
def plans(draw: st.DrawFn) -> Plan:
    tasks = [draw(specs(number)) for number in range(draw(st.integers(1, 8)))]
    return plan(
        *tasks,
        concurrency=draw(st.integers(1, 4)),
        budget={"tokens": LIMIT},
        deadline_s=draw(st.sampled_from([None, None, 30.0])),
        on_exceeded=draw(st.sampled_from(list(OnExceeded))),
        concurrency_by_label={"kind=x": draw(st.integers(1, 2)), "host=y": 1},
        closing=draw(st.sampled_from([(), (closing("tidy"), closing("tell", "tidy", timeout_s=5.0))])),
        outputs={"last": f"${{{{ tasks.t{len(tasks) - 1}.output }}}}"},
    )


class Watch:
    """Reads the journal as an outsider and knows nothing of the machine."""

    def __init__(self, a_plan: Plan) -> None:
        self.plan = a_plan
        self.specs = {one.name: one for one in with_bids(a_plan.tasks)} | dict(a_plan.closing)
        for one in a_plan.tasks.values():
            if one.compensate is not None:
                self.specs[one.name + COMPENSATION_SUFFIX] = compensation_task(one, ())

    def check(self, world: World) -> None:
        self._check_state(world.machine.run)
        generation: Counter[str] = Counter()
        ends: dict[tuple[str, int], TaskState] = {}
        finished: set[tuple[str, int, int]] = set()
        ended: set[tuple[str, int, int]] = set()
        tallied: dict[tuple[str, int, int], bool] = {}
        flying: dict[int, tuple[str, int, int]] = {}
        succeeded: list[str] = []
        undoing: list[str] | None = None  # In the order that was announced.
        undone: list[str] = []  # In the order in which they were begun.
        for record in world.journal:
            event = ev.decode(record)
            match event:
                case ev.AttemptStarted(task=name, unit=unit, lease=lease):
                    key = (name, generation[name], unit)
                    assert key not in finished, "a finished unit started again"
                    assert key not in flying.values(), "two attempts of one unit at a time"
                    assert (name, generation[name]) not in ends, "a task that has ended started again"
                    assert not flying or lease > max(flying), "leases grow"
                    flying[lease] = key
                    assert len(flying) <= self.plan.limits.concurrency
                    self._check_parallel([one for one, _, _ in flying.values()])
                    if self.specs[name].role is Role.UNDO:
                        assert undoing is not None, "undone before the work was over"
                        undone += [name] if name not in undone else []
                        assert undone == undoing[: len(undone)], (
                            "undone in another order than that of success, reversed"
                        )
                        assert len(flying) == 1, "one thing is undone at a time"
                        continue
                    assert self.specs[name].role is Role.CLOSE or undoing is None, (
                        "work began after undoing had"
                    )
                    self._check_released(name, generation, ends)
                case ev.AttemptSucceeded(lease=lease):
                    ended.add(flying[lease])
                    finished.add(flying.pop(lease))
                case ev.AttemptFailed(lease=lease, again_at_s=None):
                    ended.add(flying.pop(lease))
                case ev.AttemptFailed(lease=lease) | ev.AttemptFenced(lease=lease):
                    del flying[lease]
                case ev.UnitFailed(task=name, unit=unit):
                    ended.add((name, generation[name], unit))
                case ev.VoteTallied(task=name, item=item, tally=tally):
                    rule = self.specs[name].vote
                    assert rule is not None
                    voters = [
                        (name, generation[name], item * len(rule.voters) + n) for n in range(len(rule.voters))
                    ]
                    assert ended.issuperset(voters), "counted before every voter of the item had ended"
                    assert tally.valid == len(finished.intersection(voters)), "a vote was lost or made up"
                    assert (name, generation[name], item) not in tallied, "counted twice"
                    tallied[name, generation[name], item] = tally.decision is not None
                case ev.TaskEnded(task=name, state=state):
                    spec, now = self.specs[name], (name, generation[name])
                    done = [key for key in tallied if tallied[key]] if spec.vote else finished
                    has_items = spec.for_each is not None and any(key[:2] == now for key in done)
                    if (state is TaskState.SUCCEEDED or has_items) and spec.role is Role.WORK:
                        succeeded.append(name)
                    if self.specs[name].vote is not None and state is TaskState.SUCCEEDED:
                        self._check_decided(
                            name, [tallied.get((name, generation[name], n)) for n in range(5)]
                        )
                    self._end(ends, name, generation, state)
                case ev.TaskSkipped(task=name):
                    self._end(ends, name, generation, TaskState.SKIPPED)
                case ev.CompensationBegan(tasks=names, state=state):
                    assert not flying, "undone while work was in flight"
                    assert state in ("failed", "cancelled")
                    assert all((one, generation[one]) in ends for one in self.plan.tasks), "work left open"
                    undoable = [one for one in reversed(succeeded) if self.specs[one].compensate is not None]
                    assert names == undoable, "what had succeeded is undone, the last one first"
                    undoing = [one + COMPENSATION_SUFFIX for one in names]
                case ev.ClosingBegan():
                    undoing = undoing or []
                    assert undone == undoing, "closed before all was undone"
                case ev.RunRetried(task=name, only_failed=only_failed):
                    begun = [one.removesuffix(COMPENSATION_SUFFIX) for one in undone]
                    assert not only_failed or name not in _downstream(self.plan, *begun), (
                        "given something else"
                    )
                    for again in _downstream(self.plan, name, *begun):
                        generation[again] += 1
                    for again, spec in self.specs.items():
                        generation[again] += spec.role in (Role.UNDO, Role.CLOSE)
                    succeeded = [one for one in succeeded if (one, generation[one]) in ends]
                    if only_failed:  # What its items came to counts in the next generation, too.
                        self._keep(name, generation[name], finished, ended, tallied)
                    undoing, undone = None, []
                    flying = {lease: key for lease, key in flying.items() if generation[key[0]] == key[1]}

    def _keep(
        self, name: str, now: int, finished: set[Any], ended: set[Any], tallied: dict[Any, bool]
    ) -> None:
        rule = self.specs[name].vote
        if rule is None:
            kept = [unit for one, made, unit in finished if (one, made) == (name, now - 1)]
        else:
            items = [
                item
                for (one, made, item), held in tallied.items()
                if (one, made, held) == (name, now - 1, True)
            ]
            tallied.update({(name, now, item): True for item in items})
            kept = [item * len(rule.voters) + n for item in items for n in range(len(rule.voters))]
        assert kept, "there was nothing to keep"
        finished.update((name, now, unit) for unit in kept)
        ended.update((name, now, unit) for unit in kept)

    def _check_parallel(self, names: list[str]) -> None:
        """Neither a task nor a label has more attempts in flight than it may."""
        for name, count in Counter(names).items():
            assert count <= (self.specs[name].max_parallel or count), f"{name} has {count} at the same time"
        labels = Counter(f"{key}={text}" for name in names for key, text in self.specs[name].labels.items())
        for label, most in self.plan.limits.concurrency_by_label.items():
            assert labels[label] <= most, f"{labels[label]} attempts are labelled {label}"

    def _check_decided(self, name: str, decided: list[bool | None]) -> None:
        """A vote has succeeded: every item is counted, and has a decision but for those that may do without."""
        spec = self.specs[name]
        items = 1 if spec.for_each is None else len(spec.for_each.source)
        assert None not in decided[:items]
        assert decided[items:] == [None] * (5 - items)
        assert decided.count(False) <= (spec.allow_failures.of(items) if spec.allow_failures else 0)

    def _end(self, ends: dict[Any, TaskState], name: str, generation: Counter[str], state: TaskState) -> None:
        assert (name, generation[name]) not in ends, "one terminal state for a generation"
        ends[name, generation[name]] = state

    def _check_released(self, name: str, generation: Counter[str], ends: dict[Any, TaskState]) -> None:
        spec = self.specs[name]
        states = [ends.get((need, generation[need])) for need in spec.needs]
        assert None not in states, "released before its dependencies ended"
        bad = [state for state in states if state in (TaskState.FAILED, TaskState.CANCELLED)]
        if spec.when is When.ALL_OK:
            assert all(state is TaskState.SUCCEEDED for state in states)
        elif spec.when is When.NONE_FAILED:
            assert not bad
        elif spec.when is When.ANY_OK:
            assert not states or TaskState.SUCCEEDED in states

    def _check_state(self, run: Run) -> None:
        check_ledger(run.ledger)
        statement = run.ledger.statement(run.id)
        assert statement.spent.get("tokens", 0) + statement.reserved.get("tokens", 0) <= LIMIT
        assert len(run.in_flight) <= run.plan.limits.concurrency
        assert run.open_count == sum(not one.state.terminal for one in run.order)
        assert run.waiting_count == sum(one.state is TaskState.WAITING for one in run.order)
        assert run.delayed_count == sum(len(one.units.delays) for one in run.order if one.units)
        loads = Counter(label for attempt in run.in_flight.values() for label in attempt.task.limited_by)
        assert run.label_loads == {label: loads[label] for label in run.label_loads}
        for one in run.order:
            flying = sum(attempt.task is one for attempt in run.in_flight.values())
            assert flying == (one.units.running if one.units else 0)
            assert one.state.terminal or not (one.votes and one.votes.complete), "votes left uncounted"
            assert one.open_needs == sum(not need.state.terminal for need in one.needs)


def _downstream(a_plan: Plan, *names: str) -> set[str]:
    found = set(names)
    # In the plans of this file a task comes after all that it needs.
    for one in with_bids(a_plan.tasks):
        if found & set(one.needs):
            found.add(one.name)
    return found


def _answer(world: World, rng: random.Random) -> None:
    """One report about one attempt in flight; sometimes twice, sometimes from an attempt long given up."""
    one = world.open[rng.choice(list(world.open))]
    if rng.random() < 0.1 and world.dispatched:
        one = rng.choice(world.dispatched)
    spent = {"tokens": rng.randint(0, 10)} if one.budget else {}
    spent = {unit: min(amount, max(one.budget.get(unit, 0), 0)) for unit, amount in spent.items()}
    spec = world.machine.run.tasks[one.task].spec if one.task in world.machine.run.tasks else None
    if spec is not None and spec.for_each is not None and spent:
        spent = {}  # Items share one reservation; the budget leases limit what they spend of it.
    draw = rng.random()
    report: inp.Input
    if draw < 0.65 and spec is not None and spec.role is Role.BIDS:
        report = inp.Succeeded(one.attempt, one.lease, codec.encode({"price": rng.randint(0, 10)}))
    elif draw < 0.65:
        value = {"vote": rng.choice(["a", "b", True])} if spec is not None and spec.vote else draw
        report = inp.Succeeded(one.attempt, one.lease, codec.encode(value), spent)
    else:
        report = inp.Failed(one.attempt, one.lease, TRANSIENT if draw < 0.9 else PERMANENT, spent)
    world.open.pop(one.lease, None)
    world.tell(*[report] * rng.choice([1, 1, 2]))


def _act(world: World, rng: random.Random) -> None:
    """A person does something, mostly something that makes no sense at the moment."""
    names = list(world.plan.tasks)
    acts: list[inp.Input] = [
        inp.Pause("ada"),
        inp.Resume("ada"),
        inp.Decide(rng.choice(names), Decision(rng.choice([True, False])), Decider("ada", is_owner=True)),
    ]
    if rng.random() < 0.1:
        acts += [
            inp.Cancel("ada"),
            inp.Kill("ada"),
            inp.RetryFrom(rng.choice(names), "ada", rng.random() < 0.5),
        ]
    world.tell(rng.choice(acts))


def _push_on(world: World, rng: random.Random) -> None:
    """Whatever stands in the way of the end: a pause, an undecided gate, a budget that is used up for good."""
    waiting = [name for name, state in world.states().items() if state == "waiting"]
    if world.state == "paused":
        reason = world.machine.run.reason
        world.tell(inp.Cancel("ada") if "not enough" in reason else inp.Resume("ada"))
    elif waiting and rng.random() < 0.5:
        world.tell(
            inp.Decide(
                rng.choice(waiting), Decision(rng.choice([True, False])), Decider("ada", is_owner=True)
            )
        )
    else:
        world.wait(rng.choice([0.5, 2.0, 11.0]))


def drive(world: World, rng: random.Random, *, crashes: bool, durable: int = 1) -> None:
    """To the end of the run. No crash loses any of the first `durable` records."""
    watch = Watch(world.plan)
    for _ in range(STEPS_MAX):
        if world.machine.run.state is not None and world.machine.run.state.terminal:
            break
        draw = rng.random()
        if crashes and draw < 0.1:
            # Records of the last step may be lost from its end; none before it was acknowledged.
            world.crash(rng.randint(max(len(world.journal) - 3, durable), len(world.journal)))
        elif draw < 0.2:
            _act(world, rng)
        elif draw < 0.8 and world.open:
            _answer(world, rng)
        else:
            _push_on(world, rng)
        watch.check(world)
    assert world.machine.run.state is not None
    assert world.machine.run.state.terminal, f"the run does not end: {world.states()}"
    assert all(one.state.terminal for one in world.machine.run.order)
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


@settings(max_examples=150, deadline=None)
@given(plans(), st.integers(0, 2**32))
def test_every_random_run_ends_with_a_complete_journal(a_plan: Plan, seed: int) -> None:
    drive(World(a_plan), random.Random(seed), crashes=False)


@settings(max_examples=150, deadline=None)
@given(plans(), st.integers(0, 2**32))
def test_every_random_run_ends_despite_crashes(a_plan: Plan, seed: int) -> None:
    drive(World(a_plan), random.Random(seed), crashes=True)


@settings(max_examples=12, deadline=None)  # Each of them is some hundred runs.
@given(plans(), st.integers(0, 2**32))
def test_a_crash_at_every_event_boundary_comes_to_an_end_too(a_plan: Plan, seed: int) -> None:
    world = World(a_plan)
    drive(world, random.Random(seed), crashes=False)
    whole = list(world.journal)
    for boundary in range(1, len(whole)):
        again = World(a_plan, start=False)
        again.now_s = ev.decode(whole[boundary - 1]).at_s
        again.journal = whole[:boundary]
        again.crash()
        Watch(a_plan).check(again)
        drive(again, random.Random(seed), crashes=False)


@settings(max_examples=40, deadline=None)
@given(plans(), st.integers(0, 2**32))
def test_a_retry_from_any_task_of_an_ended_run_ends_again(a_plan: Plan, seed: int) -> None:
    rng = random.Random(seed)
    world = World(a_plan)
    drive(world, rng, crashes=True)
    name = rng.choice(list(a_plan.tasks))
    again = {one.name for one in world.machine.run.retry_scope.again_from(name)}
    assert again >= _downstream(a_plan, name)
    kept = {one: world.machine.output(one) for one in set(a_plan.tasks) - again}
    world.tell(inp.RetryFrom(name, "ada", only_failed=rng.random() < 0.7))
    # A person's act is fsynced before it is answered, and with it all that came before.
    drive(world, rng, crashes=True, durable=len(world.journal))
    assert {one: world.machine.output(one) for one in kept} == kept


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(one, marks=pytest.mark.nightly) for one in range(4, 20))]
)
def test_a_fan_out_ends_the_same_with_and_without_crashes(seed: int) -> None:
    fan = plan(
        task("head"),
        *(task(f"m{n}", "head", with_={"n": n}) for n in range(8)),
        task("sink", *(f"m{n}" for n in range(8)), with_=[f"${{{{ tasks.m{n}.output }}}}" for n in range(8)]),
        outputs={"all": "${{ tasks.sink.output }}"},
    )

    def answer(one: cmd.Dispatch) -> Any:
        return one.arguments if one.task == "sink" else one.task

    quiet = World(fan)
    quiet.run_through(answer)
    rng, stormy = random.Random(seed), World(fan)
    while stormy.state != "succeeded":
        if rng.random() < 0.3:
            stormy.crash()
        one = stormy.open.pop(rng.choice(list(stormy.open)))
        stormy.tell(inp.Succeeded(one.attempt, one.lease, codec.encode(answer(one))))
    assert stormy.finish.outputs == quiet.finish.outputs
    started = Counter(one.task for one in quiet.dispatched)
    assert set(started.values()) == {1}


def test_replay_evaluates_no_expressions() -> None:
    world = World(plan(task("a"), task("b", "a", with_="${{ tasks.a.output }}")))
    world.run_through(lambda _: 1)

    class Nobody:
        def __getattr__(self, name: str) -> Any:
            raise AssertionError("user code was asked on replay")

    silent = {name: replace(one, arguments=Nobody()) for name, one in world.plan.tasks.items()}
    run = Run(replace(world.plan, tasks=silent))
    for record in world.journal:
        run.apply(ev.decode(record))
    assert run.snapshot() == world.machine.run.snapshot()
