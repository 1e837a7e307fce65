"""The tasks of a run: their units of work, votes, gates, counts of dependencies, and attempts in flight.

These classes are plain data, with methods that keep their counters consistent. `run_state.Run` updates them as it applies each
event.

A *unit* is one piece of a task's work. A plain task has a single unit, numbered 0. A `for_each` has one unit per item, and a
vote has one per item and voter.

    phase of a unit     may become
    IDLE                ACTIVE, FAILED (no attempt could be made)
    ACTIVE              DONE, FAILED, DELAYED
    DELAYED             ACTIVE, FAILED
    DONE, FAILED        final until a person retries the task; an `only_failed` retry keeps the finished units

Besides the plan's tasks, a run has generated tasks. They collect bids (`assign: {mode: market}`), undo finished work, clean
up an interrupted unit, or ask for an approval. They are executed like any other task, with attempts and retries. A generated
task is named after the task that it serves, plus a suffix such as `.approval`. Names in a plan cannot contain a dot, so the
names never collide.

Memory. A unit takes one byte for its phase, four bytes for its count of attempts, and one list entry for its result. Only
running items and items awaiting a retry take more. A `for_each` over 100,000 items takes about 1.3 MB, plus its results.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ...errors import AgentFailed, ErrorRecord, to_record
from ...runtime.waits import AnyWait, WaitRequest
from ..expressions.expression import Template
from ..plan import (
    BID,
    CREDITS,
    Gate,
    Market,
    Method,
    Plan,
    Position,
    Retry,
    Role,
    TaskSpec,
    Tolerance,
    Vote,
    When,
)
from ..vote import Award, Tally, vote_key
from . import run_events as ev
from .run_lifecycle import TaskState

COMPENSATION_SUFFIX = ".compensate"
CLEAN_UP_SUFFIX = ".clean-up"  # For a task with several items or voters, `-NUMBER` follows this suffix.
MESSAGES_CLEAN_UP = "messages" + CLEAN_UP_SUFFIX  # The name of the task that cleans up a service's messages.
# Clean-ups have their own retry policy, since the task's might allow too few attempts to survive a crash.
CLEAN_UP_RETRY = Retry(attempts=5)
BIDS_SUFFIX = ".bids"
# Each suffix is followed by a number, since one task may need several approvals and answers.
APPROVAL_SUFFIX = ".approval"
QUESTION_SUFFIX = ".question"
DOUBT_SUFFIX = ".doubt"
EVENT_SUFFIX = ".event"
# The most characters of call arguments that the open gates of one task or item show. Further requests wait for a later attempt.
CALLS_CHARS_MAX = 2 * 2**20

IDLE, ACTIVE, DELAYED, DONE, FAILED = range(5)
"""The phases of a unit. A DELAYED unit may start again at a known time."""


@dataclass(slots=True, eq=False)
class Units:
    """The state of a task's units of work: one for each `for_each` item and voter. A retry by a person starts a new instance."""

    count: int
    phases: bytearray = field(init=False)
    attempts: array[int] = field(init=False)
    values: list[ev.Value | None] = field(init=False)
    cursor: int = 0  # The index of the first unit of work that has never started; `count` if all have.
    # The time at which each delayed unit of work may start again, by its index.
    delays: dict[int, float] = field(default_factory=dict)
    running: int = 0
    done: int = 0
    failed: int = 0
    # The number of units of work whose outcomes were kept when a person retried the task. `done` and `failed` include them.
    kept: int = 0
    kept_failed: int = 0
    first_error: ErrorRecord | None = None

    def __post_init__(self) -> None:
        self.phases = bytearray(self.count)
        self.attempts = array("I", bytes(4 * self.count))
        self.values = [None] * self.count

    @property
    def ended(self) -> bool:
        return self.done + self.failed == self.count

    def waiting(self) -> list[int]:
        """Return the indices of the units of work that are neither running nor finished."""
        return [unit for unit, phase in enumerate(self.phases) if phase in (IDLE, DELAYED)]

    def start(self, unit: int) -> None:
        if self.phases[unit] == IDLE:
            self._move_cursor(unit)
        else:
            del self.delays[unit]
        self.phases[unit] = ACTIVE
        self.attempts[unit] += 1
        self.running += 1

    def finish(self, unit: int, value: ev.Value) -> None:
        self.phases[unit] = DONE
        self.values[unit] = value
        self.running -= 1
        self.done += 1

    def fail(self, unit: int, error: ErrorRecord) -> None:
        """Mark the unit of work with index `unit` as permanently failed, whether it is running, delayed or not yet started."""
        if self.phases[unit] == ACTIVE:
            self.running -= 1
        elif self.phases[unit] == DELAYED:
            del self.delays[unit]
        else:
            self._move_cursor(unit)
        self.phases[unit] = FAILED
        self.failed += 1
        self.first_error = self.first_error or error

    def delay(self, unit: int, until_s: float, *, counted: bool) -> None:
        """Let the unit of work `unit` start again at `until_s`. The ended attempt uses up a retry only if `counted` is true."""
        self.phases[unit] = DELAYED
        self.delays[unit] = until_s
        self.running -= 1
        if not counted:
            self.attempts[unit] -= 1

    def next_generation(self, kept: list[int]) -> Units:
        """Return the state for a retry of the task. The units of work in `kept` keep their results, and all others start over."""
        fresh = Units(self.count)
        for unit in kept:
            fresh.phases[unit], fresh.values[unit] = self.phases[unit], self.values[unit]
        fresh.done, fresh.failed = fresh.phases.count(DONE), fresh.phases.count(FAILED)
        fresh.kept, fresh.kept_failed = len(kept), fresh.failed
        fresh._move_cursor(-1)
        return fresh

    def _move_cursor(self, unit: int) -> None:
        """Move `cursor` to the first unit of work after `unit` that has never started, or to the end."""
        following = self.phases.find(IDLE, unit + 1)
        self.cursor = self.count if following < 0 else following


class Votes:
    """The votes of one task, by item. A vote without `for_each` has one item.

    The task has one unit of work for each item and voter: unit u is the answer of voter `u % voters` about item `u // voters`.

        1. When all voters on an item have answered or failed for good, the item is `complete`, and its votes can be counted.
        2. When its tally is recorded, the item is decided, or counts as failed.

    A failed voter casts no vote. If the votes on an item produce no decision, it counts as a failed `for_each` item.

    Memory. An item takes four bytes until its votes are counted. After that it also has a tally. Most tallies in a long list
    are equal, and equal tallies are stored only once.
    """

    __slots__ = (
        "_outstanding",
        "_tallies_by_content",
        "complete",
        "decisions",
        "first_error",
        "tallies",
        "undecided",
        "voters",
    )

    def __init__(self, items: int, voters: int) -> None:
        self.voters = voters
        # Items whose voters have all ended and whose votes are not counted yet.
        self.complete: set[int] = set()
        self.tallies: list[Tally | None] = [None] * items
        self.decisions: Counter[str] = Counter()  # The number of items with each decision.
        self.undecided = 0
        self.first_error: ErrorRecord | None = None
        self._outstanding = array("I", [voters]) * items
        self._tallies_by_content: dict[tuple[object, ...], Tally] = {}

    @property
    def decided(self) -> int:
        return self.decisions.total()

    def voter_ended(self, unit: int) -> None:
        item = unit // self.voters
        self._outstanding[item] -= 1
        if not self._outstanding[item]:
            self.complete.add(item)

    def record(self, item: int, tally: Tally, error: ErrorRecord | None) -> None:
        """Record an item's `tally`; `error` says why there is no decision. Raises KeyError unless `item` is in `complete`."""
        self.complete.remove(item)
        key = (tally.decision.__class__, tally.decision, tally.price, *tally.counts.items())
        self.tallies[item] = self._tallies_by_content.setdefault(key, tally)
        if tally.decision is None:
            self.undecided += 1
            self.first_error = self.first_error or error
        else:
            self.decisions[vote_key(tally.decision)] += 1

    def decided_items(self) -> list[int]:
        return [item for item, tally in enumerate(self.tallies) if tally and tally.decision is not None]

    def next_generation(self) -> Votes:
        """Return the votes for a retry of the task. Decided items keep their tallies, and all others are voted on again."""
        fresh = Votes(len(self.tallies), self.voters)
        for item, tally in enumerate(self.tallies):
            if tally is not None and tally.decision is not None:
                fresh.tallies[item] = tally
                fresh.decisions[vote_key(tally.decision)] += 1
                fresh._outstanding[item] = 0
        return fresh


@dataclass(slots=True, eq=False)
class GateState:
    """An open or decided gate."""

    question: str
    expires_at_s: float | None
    decision: str | None = None
    by: str = ""
    role: str = ""
    note: str = ""
    answer: bytes | None = None
    decided_at_s: float = 0.0
    # The lease number of the newest attempt when the gate was decided. Attempts up to this number did not see the decision.
    lease_last: int = 0


class Repeat(NamedTuple):
    """The properties that a repeated attempt inherits from the previous attempt, after a crash, a sleep or an approval."""

    arguments_sha256: bytes
    replica: int
    # The names of the gates whose decisions the next attempt waits for. It is empty for a repeat after a crash.
    gates: tuple[str, ...] = ()
    is_asleep: bool = False
    # The agent's address, if the registry chose the agent. The next attempt must go to the same agent, which has the record of
    # the steps completed so far.
    found: str = ""


class Approval(NamedTuple):
    """A request for approval, with the numbers of the task and of its unit of work (such as an item) that made it."""

    asked: AnyWait
    task: int
    unit: int


class Unfinished(NamedTuple):
    """The last attempt at a task or item whose work has begun and has not ended."""

    task: str
    unit: int
    attempt: str
    number: int
    replica: int
    arguments_sha256: bytes
    is_first: bool
    found: str = ""


class TaskRun:
    """The state of one task in one run. It is reset when a person retries the task."""

    __slots__ = (
        "added",
        "adder",
        "bids",
        "charged_ahead",
        "cleans",
        "deadline_at_s",
        "dependants",
        "error",
        "expired",
        "failed_needs",
        "finished_at_s",
        "gate",
        "generation",
        "limited_by",
        "name",
        "needs",
        "number",
        "ok_needs",
        "open_needs",
        "renewals",
        "reservation",
        "skip_reason",
        "skipped_needs",
        "source",
        "spec",
        "spent",
        "started_at_s",
        "state",
        "units",
        "votes",
        "worked_s",
    )

    def __init__(
        self, spec: TaskSpec, number: int, limited_by: tuple[str, ...] = (), generation: int = 1
    ) -> None:
        self.spec = spec
        self.name = spec.name
        self.number = number  # The task's index in `Run.order`.
        self.limited_by = limited_by  # The task's labels whose concurrency the plan limits.
        self.needs: list[TaskRun] = []
        self.dependants: list[TaskRun] = []
        self.bids: TaskRun | None = None  # The task that collects the bids, if this task is auctioned.
        self.adder: TaskRun | None = None  # The task that added this task to the run.
        self.added: list[TaskRun] = []  # The tasks that this task's attempts have added.
        # If this is a clean-up task, the interrupted work that it cancels.
        self.cleans: Unfinished | None = None
        self.source = ""  # For an added task, its definition as JSON.
        self.generation = generation - 1
        # By how many generations an item is ahead of the task, because a person has let it start anew in a selection.
        self.renewals: dict[int, int] = {}
        self.begin_generation()

    def generation_of(self, unit: int) -> int:
        """Return the generation that the unit's idempotency key and the ids of its attempts carry."""
        return self.generation + self.renewals.get(unit, 0)

    def begin_generation(self) -> None:
        """Reset the task. Each retry by a person begins a new generation."""
        self.generation += 1
        self.state = TaskState.PENDING
        self.units: Units | None = None
        self.votes: Votes | None = None
        self.gate: GateState | None = None
        self.error: ErrorRecord | None = None
        self.skip_reason = ""
        self.started_at_s: float | None = None
        self.finished_at_s: float | None = None
        self.deadline_at_s: float | None = None
        self.worked_s = 0.0  # The duration of all attempts together.
        self.spent: dict[str, int] = {}
        # The part of `spent` that running attempts have already been charged. Their final reports will list it again, so it is
        # subtracted from those reports.
        self.charged_ahead: dict[str, int] = {}
        self.expired = False  # True once the result was deleted after its `ttl`.
        # The id of the task's budget reservation; "" if the task has no budget of its own.
        self.reservation = ""
        self.count_needs()

    def begin_generation_of_failed(self, selected: Collection[int] = ()) -> None:
        """Reset the task for a retry of its failed or `selected` items. Finished items keep their results.

        The task is ready at once. Its `if` was already true, and its list of items stays the same.
        """
        units, votes, kept = self.units, self.votes, self.finished_units(selected)
        assert units is not None
        self.begin_generation()
        self.units = units.next_generation(kept)
        self.votes = None if votes is None else votes.next_generation()
        self.state = TaskState.READY

    def finished_units(self, selected: Collection[int] = ()) -> list[int]:
        """Return the indices of the units of work whose results an `only_failed` retry keeps.

        These belong to the succeeded items. If items are `selected`, they are all others that have succeeded or failed.

        An empty list means that the whole task runs again. That happens if every item has succeeded, or if the results were
        deleted. It also happens if the task's agents have added tasks. The run does not record which item added which task, and
        a repeated item may add different tasks.
        """
        units, votes = self.units, self.votes
        if units is None or self.expired or any(task.spec.role is not Role.APPROVAL for task in self.added):
            return []
        if selected:
            again = set(selected)
            kept = [unit for unit, phase in enumerate(units.phases) if phase >= DONE and unit not in again]
        elif votes is None:
            kept = [unit for unit, phase in enumerate(units.phases) if phase == DONE]
        else:
            kept = [
                item * votes.voters + voter for item in votes.decided_items() for voter in range(votes.voters)
            ]
        return kept if len(kept) < units.count else []

    def is_finished(self, unit: int) -> bool:
        """Return whether the item to which `unit` belongs has its result. That of a vote is the decision."""
        if self.units is None or unit >= self.units.count:
            return False
        if self.votes is None:
            return self.units.phases[unit] == DONE
        tally = self.votes.tallies[unit // self.votes.voters]
        return tally is not None and tally.decision is not None

    @property
    def has_finished_work(self) -> bool:
        """Whether the task has succeeded, or some of its items have."""
        items = self.votes.decided if self.votes else self.units.done if self.units else 0
        return self.state is TaskState.SUCCEEDED or (self.spec.for_each is not None and items > 0)

    # Units and votes

    def create_units(self, items: int) -> None:
        """Create the task's units of work: one for each item, or in a vote, one for each pair of item and voter."""
        voters = self.spec.voter_count
        self.units = Units(items * voters)
        if self.spec.vote is not None:
            self.votes = Votes(items, voters)

    def unit_ended(self, unit: int) -> None:
        if self.votes is not None:
            self.votes.voter_ended(unit)

    @property
    def is_lost(self) -> bool:
        """Whether the task must fail, because more of its items have failed than `allow_failures` permits."""
        if self.votes is not None:
            failed = self.votes.undecided
        elif self.units is not None:
            # Failures that a retry has left out count only at the end, or the selected items could never start.
            failed = self.units.failed - (0 if self.units.ended else self.units.kept_failed)
        else:
            return False
        return failed > 0 and failed > self.failures_allowed

    @property
    def failures_allowed(self) -> int:
        rule = self.spec.allow_failures
        if rule is None or self.units is None:
            return 0
        return rule.of(self.units.count // self.spec.voter_count)

    @property
    def first_error(self) -> ErrorRecord | None:
        """The error of the first item that failed."""
        items = self.votes or self.units
        if isinstance(items, Units) and items.kept_failed and items.first_error is None:
            message = f"{self.name} still has failed items that the retry left out: {items.kept_failed}"
            return to_record(AgentFailed(message, hint="retry the task without a selection", task=self.name))
        return items.first_error if items is not None else None

    @property
    def vote_closes_at_s(self) -> float | None:
        rule = self.spec.vote
        if rule is None or rule.deadline_s is None or self.started_at_s is None:
            return None
        return self.started_at_s + rule.deadline_s

    @property
    def is_clean_up(self) -> bool:
        return self.cleans is not None or self.name == MESSAGES_CLEAN_UP

    @property
    def is_in_flight(self) -> bool:
        return self.units is not None and bool(self.units.running)

    def budget_left(self) -> dict[str, int]:
        """Return what remains of the task's own budget, by unit."""
        return {unit: amount - self.spent.get(unit, 0) for unit, amount in self.spec.budget.items()}

    def shared_budget_left(self) -> dict[str, int]:
        """Return what remains of the task's own budget after its spending and that of all the tasks that it has added."""
        left, family = Counter(self.spec.budget), [self]
        for task in family:
            left.subtract(task.spent)
            family += task.added
        return {unit: max(0, left[unit]) for unit in self.spec.budget}

    def lineage(self) -> list[TaskRun]:
        """Return this task, the task that has added it, and so on up to a task of the plan."""
        tasks = [self]
        while (adder := tasks[-1].adder) is not None:
            tasks.append(adder)
        return tasks

    # Agents

    def award(self, unit: int) -> Award | None:
        """Return the winner of the auction for the item `unit`, with the price in credits, or None if there is no winner."""
        bids = self.bids
        if bids is None or bids.votes is None or bids.spec.vote is None:
            return None
        tally = bids.votes.tallies[unit]
        if tally is None or not isinstance(tally.decision, str):
            return None
        if bids.spec.vote.unit != CREDITS:
            # This auction is in dollars, not credits. The winning agent charges the dollars to the budget itself, so the price
            # in credits is 0.
            return Award(tally.decision, 0)
        if tally.price is not None:
            return Award(tally.decision, tally.price)
        others = [price for name, price in tally.counts.items() if name != tally.decision]
        return Award(tally.decision, min(others, default=bids.spec.vote.max_price))

    def agent_of(self, unit: int) -> str | None:
        """Return the name of the agent for this task's unit of work `unit`, or None if the registry chooses the agent."""
        if self.bids is None:
            return self.spec.agent if self.spec.vote is None else self.spec.agent_of(unit)
        award = self.award(unit)
        return None if award is None else award.winner

    # Dependencies

    def count_needs(self) -> None:
        self.open_needs = self.ok_needs = self.failed_needs = self.skipped_needs = 0
        for need in self.needs:
            if need.state.terminal:
                self._count_need(need.state)
            else:
                self.open_needs += 1

    def need_ended(self, state: TaskState) -> None:
        self.open_needs -= 1
        self._count_need(state)

    def _count_need(self, state: TaskState) -> None:
        if state is TaskState.SUCCEEDED:
            self.ok_needs += 1
        elif state is TaskState.SKIPPED:
            self.skipped_needs += 1
        else:
            self.failed_needs += 1

    def downstream(self) -> list[TaskRun]:
        """Return this task and all its direct and indirect dependants, sorted by task number."""
        return downstream([self])


def downstream(starts: Iterable[TaskRun]) -> list[TaskRun]:
    """Return the tasks in `starts` and all their direct and indirect dependants, sorted by task number."""
    reached = {task.number: task for task in starts}
    open_tasks = list(reached.values())
    while open_tasks:
        for task in open_tasks.pop().dependants:
            if task.number not in reached:
                reached[task.number] = task
                open_tasks.append(task)
    return [reached[number] for number in sorted(reached)]


def task_snapshot(task: TaskRun) -> dict[str, Any]:
    """Return the state of a task as plain values, so that two runs can be compared."""
    apart = ("spec", "needs", "dependants", "bids", "adder", "added", "units", "votes", "gate")
    plain = {name: getattr(task, name) for name in TaskRun.__slots__ if name not in apart}
    plain["needs"] = [need.name for need in task.needs]
    plain["added"] = [added.name for added in task.added]
    for key, kind in (("units", Units), ("votes", Votes), ("gate", GateState)):
        part = getattr(task, key)
        plain[key] = part and {name: getattr(part, name) for name in kind.__slots__}
    return plain


def downstream_with_added(starts: Iterable[TaskRun]) -> list[TaskRun]:
    """Return the tasks in `starts`, their dependants and all tasks that any of these added, transitively, by task number."""
    tasks = downstream(starts)
    while True:
        numbers = {task.number for task in tasks}
        more = [added for task in tasks for added in task.added if added.number not in numbers]
        if not more:
            return tasks
        tasks = downstream([*tasks, *more])


class Attempt:
    """One attempt in flight. `lease` is its fencing token: no other attempt of this run ever has the same one."""

    __slots__ = (
        "agent",
        "arguments_sha256",
        "expires_at_s",
        "found",
        "id",
        "lease",
        "number",
        "price",
        "progress_at_s",
        "replica",
        "started_at_s",
        "task",
        "unit",
        "waited_s",
        "waits_since_s",
    )

    def __init__(
        self, run_id: str, task: TaskRun, event: ev.AttemptStarted, expires_at_s: float | None
    ) -> None:
        self.id = f"{run_id}/{task.name}/{event.unit}/{task.generation_of(event.unit)}.{event.attempt}"
        self.lease = event.lease
        self.task = task
        self.unit = event.unit
        self.agent = task.agent_of(event.unit)
        self.found = ""  # The address of the agent that the registry chose; journaled at the attempt's end.
        self.number = event.attempt
        self.replica = event.replica
        self.started_at_s = event.at_s
        # The time of the attempt's last progress report. It is not journaled, since the attempt does not survive a crash.
        self.progress_at_s = event.at_s
        # The time since which the attempt's child run has been waiting for approvals or sleeping. This is not journaled.
        self.waits_since_s: float | None = None
        self.waited_s = 0.0
        self.expires_at_s = expires_at_s
        self.arguments_sha256 = event.arguments_sha256
        award = None if task.bids is None else task.award(event.unit)
        self.price = 0 if award is None else award.price  # The credits paid if the attempt succeeds.

    @property
    def silent_at_s(self) -> float | None:
        """The time at which the attempt counts as lost unless it reports progress; None without a heartbeat."""
        heartbeat_s = self.task.spec.heartbeat_s
        return None if heartbeat_s is None else self.progress_at_s + heartbeat_s


# Tasks that AIP generates: bids, compensations, clean-ups and approvals


def with_bids(tasks: Mapping[str, TaskSpec]) -> list[TaskSpec]:
    """Return the tasks in order, with a task that collects bids inserted before each auctioned task."""
    specs: list[TaskSpec] = []
    for task in tasks.values():
        if task.market is not None:
            specs.append(bids_task(task, task.market))
            task = replace(task, needs=(*task.needs, task.name + BIDS_SUFFIX))
        specs.append(task)
    return specs


def bids_task(task: TaskSpec, market: Market) -> TaskSpec:
    """Build the task that collects bids for `task`. Every bidder names a price for each item, and the lowest bid wins.

    The new task succeeds even if an item gets no valid bid. That item then fails in `task` itself, with the reason.
    """
    request = {
        "capability": task.capability,
        "arguments": task.arguments.source,
        "max_price": market.max_price if market.unit == CREDITS else {market.unit: market.max_price},
    }
    return replace(
        task,
        name=task.name + BIDS_SUFFIX,
        agent=None,
        capability=BID,
        arguments=Template(request),
        # Bids are not retried: an agent that does not answer in time has made no bid.
        retry=Retry(attempts=1),
        timeout_s=market.bid_timeout_s,
        deadline_s=None,
        idempotency_key=None,
        vote=Vote(
            market.bidders,
            quorum=1,
            method=Method.AUCTION,
            by_reputation=market.by_reputation,
            max_price=market.max_price,
            unit=market.unit,
        ),
        budget={},
        role=Role.BIDS,
        max_parallel=None,
        allow_failures=Tolerance(percent=100.0),
        heartbeat_s=None,
        output=None,
        compensate=None,
        market=None,
        rates=None,
    )


def compensation_task(task: TaskSpec, after: tuple[str, ...]) -> TaskSpec:
    """Build the task that undoes `task`. It starts when the tasks in `after` have ended, in whatever state."""
    undo = task.compensate
    assert undo is not None, f"task {task.name} has no compensation"
    return TaskSpec(
        name=task.name + COMPENSATION_SUFFIX,
        agent=undo.agent,
        capability=undo.capability,
        arguments=undo.arguments,
        needs=after,
        when=When.ALWAYS,
        retry=undo.retry,
        timeout_s=undo.timeout_s,
        position=undo.position,
        role=Role.UNDO,
        priority=task.priority,
        labels=task.labels,
    )


def clean_up_task(task: TaskRun, unit: int) -> TaskSpec:
    """Build a task that cleans up after an interrupted call of a durable capability.

    The call belongs to item or voter number `unit` of `task`. The new task resends the call's message, marked as cancelled. If
    `task` runs another plan, the new task cancels that run and waits for its end, which the run's own time-outs bound.
    """
    spec, is_one = task.spec, task.spec.for_each is None and task.spec.vote is None
    return TaskSpec(
        name=task.name + CLEAN_UP_SUFFIX + ("" if is_one else f"-{unit}"),
        agent=task.agent_of(unit),
        capability=spec.capability,
        arguments=Template({}),
        when=When.ALWAYS,
        retry=CLEAN_UP_RETRY,
        timeout_s=None if spec.plan else spec.timeout_s,
        plan=spec.plan,
        position=spec.position,
        role=Role.UNDO,
        priority=spec.priority,
        labels=spec.labels,
        may=spec.may,
    )


def messages_task() -> TaskSpec:
    """Build the task that cancels a service's pending messages through the broker.

    The task ends once the agents that were handling those messages have cleaned up.
    """
    return TaskSpec(
        name=MESSAGES_CLEAN_UP,
        arguments=Template({}),
        when=When.ALWAYS,
        retry=CLEAN_UP_RETRY,
        position=Position("plan.yaml", 1, 1),
        role=Role.UNDO,
    )


def approval_task(task: TaskSpec, name: str, asked: WaitRequest) -> TaskSpec:
    """Build the gate that asks a person to approve a call of `task`, or to answer its agent's question."""
    # The question quotes data from the call, so break up any `${{` that would be evaluated as an expression.
    question = Template(asked.question.replace("${{", "$ {{"))
    return TaskSpec(
        name=name,
        arguments=Template({}),
        when=When.ALWAYS,
        retry=Retry(attempts=1),
        gate=Gate(question, asked.approvers, asked.expires_s, "deny", asked.schema),
        position=task.position,
        role=Role.APPROVAL,
        priority=task.priority,
    )


def tasks_read_late(plan: Plan) -> frozenset[str]:
    """Return the tasks whose results are read by the plan's outputs, by compensations or by `finally` tasks."""
    templates = list(plan.outputs.values())
    templates += [task.compensate.arguments for task in plan.tasks.values() if task.compensate]
    for task in plan.closing.values():
        read = (task.arguments, task.condition, task.for_each, task.idempotency_key)
        templates += [template for template in read if template is not None]
    return frozenset(name for template in templates for name in template.tasks)
