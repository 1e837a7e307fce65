"""The events of a run: what its journal holds, as one tagged union.

An event records something that has already happened. Applying the events in order (`run_state.Run.apply`) gives the state of
the run. This needs no clock, user code or random numbers, because the events store all values from those sources. Examples are
the time of a retry, the expiry of a gate, and the number of items.

    subject     events
    the start   RunAccepted (has the plan's text, so that the journal can be read without any other file)
    the run     RunMoved RunEnding CompensationBegan ClosingBegan RunFinished RunRetried RunResumed RunReleased
                BudgetRaised BudgetReserved CallsCharged ShareChanged ServiceUpdated
    a task      TaskReady MapExpanded TaskSkipped GateOpened GateDecided VoteTallied TaskEnded OutputExpired TasksAdded
    a unit      UnitFailed (no attempt could be made, for example because the arguments could not be evaluated)
                CostCounted (the unit's agent, or an agent that it has called, has spent money or tokens)
                ApprovalAsked (an attempt needs a person's approval, or an answer to its agent's question)
    an attempt  AttemptStarted AttemptSucceeded AttemptFailed AttemptFenced

A *unit* is one piece of a task's work, such as an item of a `for_each` (`run_tasks`). `MapExpanded` records how many items a
task has, and `TaskReady` how many units. An attempt is identified by its *lease*, a number that only grows within a run. A
result that arrives with an outdated lease is ignored.

Large payloads are not journaled. A result above `Limits.inline_bytes_max` is stored as an `ArtifactRef`, and a gate's question
is cut to that size. Arguments are stored only as a hash, since they can be computed again from recorded outputs.

Journals on disk store these structs as arrays. So tags and the order of fields must never change. Add new fields at the end,
with a default.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from ...errors import BudgetExceeded, Corrupt, ErrorRecord, UsageError
from ...runtime.journal.log import Journal
from ...runtime.journal.records import Form, Lift, Record
from ...runtime.waits import WaitRequest
from ..artifact import ArtifactRef
from ..vote import Tally
from .run_lifecycle import RunState, TaskState

# This detail of an error marks an attempt that timed out while its agent had no process, or was cancelled before it reached one.
UNPLACED = "unplaced"

JOURNAL_VERSION = 1

Value = bytes | ArtifactRef
"""A task's result: inline MessagePack if it is small, or else a reference to an artifact."""


class Event(msgspec.Struct, frozen=True, array_like=True, tag_field="event"):
    at_s: float


class RunAccepted(Event, frozen=True, array_like=True, tag="run_accepted"):
    version: int
    run_id: str
    plan_digest: str
    plan_source: str
    inputs: Value
    submitted_by: str


class RunMoved(Event, frozen=True, array_like=True, tag="run_moved"):
    """The run's state changed to RUNNING, PAUSED or HELD (waiting for approvals). `reason` is a text for display."""

    state: RunState
    by: str
    reason: str = ""


class RunEnding(Event, frozen=True, array_like=True, tag="run_ending"):
    """The run is ending, and starts no new attempts.

    If `reach_running` is true, attempts in flight are cancelled, and their reports are ignored after `grace_until_s`.
    """

    state: RunState
    error: ErrorRecord
    by: str
    reach_running: bool
    grace_until_s: float


class CompensationBegan(Event, frozen=True, array_like=True, tag="compensation_began"):
    """The plan's main tasks have ended, and the run begins to undo some of them.

    `tasks` names them in the order in which they will be undone. The run will end with `state` and `error`.
    """

    tasks: list[str]
    state: RunState
    error: ErrorRecord | None
    # The (task name, unit number) of each piece of interrupted durable work, which is cleaned up before the compensations. With
    # `has_messages`, a service's pending messages are cleaned up too.
    clean_ups: tuple[tuple[str, int], ...] = ()
    has_messages: bool = False


class ClosingBegan(Event, frozen=True, array_like=True, tag="closing_began"):
    """The tasks of `finally` begin. The run will end with `state` and `error`, or as failed if one of these tasks fails."""

    state: RunState
    error: ErrorRecord | None


class RunFinished(Event, frozen=True, array_like=True, tag="run_finished"):
    state: RunState
    outputs: Value | None = None
    error: ErrorRecord | None = None


class RunRetried(Event, frozen=True, array_like=True, tag="run_retried"):
    """A person retries the run from `task`: that task and all its dependants are reset and run again.

    With `only_failed`, the task is ready at once, and its finished `for_each` items keep their results. No `MapExpanded` event
    follows in that case, on purpose. An older AIP ignores `only_failed`, and so would run all items again. But it requires
    `MapExpanded`, so it rejects the journal instead.
    """

    task: str
    by: str
    only_failed: bool = False
    # The retried tasks that keep their idempotency keys, approvals and answers. A task is listed if the person requested this.
    # It is also listed if it failed because its agent's replay diverged from the recorded steps.
    continued: tuple[str, ...] = ()
    # A parent resumes its child from all unfinished tasks at once, which are `task` and these. `task` is "" if there is none,
    # so that only `finally` and the outputs are tried again.
    others: tuple[str, ...] = ()
    others_only_failed: tuple[str, ...] = ()  # Those of `others` whose finished items keep their results.
    follows: bool = (
        False  # True if a person has retried a child run of `task`. Its other children are not resumed.
    )
    # With `only_failed`, the items of `task` that a person has selected. All others that have ended keep their outcomes.
    items: tuple[int, ...] = ()
    # If true, `items` get new keys and lose their approvals and answers, although `task` is listed in `continued`.
    renews_items: bool = False

    @property
    def tasks(self) -> tuple[str, ...]:
        return (self.task, *self.others) if self.task else ()

    @property
    def keeping_items(self) -> set[str]:
        return {*self.others_only_failed, *([self.task] if self.only_failed else [])}


class RunResumed(Event, frozen=True, array_like=True, tag="run_resumed"):
    """The further attempt `attempt` of the parent's task has taken over this child run, and lends it a budget up to `limits`."""

    by: str
    attempt: str
    limits: dict[str, int]


class RunReleased(Event, frozen=True, array_like=True, tag="run_released"):
    """A person let the run continue after a restore from a backup.

    `held_s` is the time between the backup and this event. All of the run's deadlines are postponed by that time.
    """

    held_s: float
    by: str


class BudgetRaised(Event, frozen=True, array_like=True, tag="budget_raised"):
    """The run's budget limits for these units were raised to these amounts."""

    amounts: dict[str, int]
    by: str


class ServiceUpdated(Event, frozen=True, array_like=True, tag="service_updated"):
    """A service continues with this plan and these inputs. `limits` is its complete budget."""

    plan_digest: str
    plan_source: str
    inputs: Value
    limits: dict[str, int]
    counted_from_s: float  # The time from which the service's deadline counts.
    by: str


class BudgetReserved(Event, frozen=True, array_like=True, tag="budget_reserved"):
    """An agent began a call that may cost up to `amounts`. A `CallsCharged` with this reservation settles it."""

    reservation: str
    account: str
    amounts: dict[str, int]


class CallsCharged(Event, frozen=True, array_like=True, tag="calls_charged"):
    """Calls have spent the budget amounts in `spent`. `task` made the calls; it is empty for outside calls to a service.

    If `since_s` is set, this event replaces all `CallsCharged` events since that time, and holds their sum (`ServiceHistory`).
    """

    spent: dict[str, int]
    since_s: float | None = None
    task: str = ""
    reservation: str = ""
    in_report: bool = False  # True if the attempt's result will list these amounts again; they count once.


class ShareChanged(Event, frozen=True, array_like=True, tag="share_changed"):
    """A share of the budget (`ctx.split`) was opened or charged. `spent` is its total, which includes the shares within it."""

    account: str
    limits: dict[str, int]
    spent: dict[str, int]


class TaskReady(Event, frozen=True, array_like=True, tag="task_ready"):
    task: str
    units: int


class MapExpanded(Event, frozen=True, array_like=True, tag="map_expanded"):
    task: str
    count: int


class TaskSkipped(Event, frozen=True, array_like=True, tag="task_skipped"):
    task: str
    reason: str


class GateOpened(Event, frozen=True, array_like=True, tag="gate_opened"):
    task: str
    question: str
    expires_at_s: float | None


class GateDecided(Event, frozen=True, array_like=True, tag="gate_decided"):
    task: str
    decision: str  # "approve" | "deny"
    by: str
    note: str = ""
    # The role that entitled the person to decide, such as role:editor. Empty if the gate names the person.
    role: str = ""
    answer: bytes | None = (
        # An answer to a question (MessagePack), or an approver's edits to the arguments and the policy totals they saw (JSON).
        None
    )


class VoteTallied(Event, frozen=True, array_like=True, tag="vote_tallied"):
    """The votes on one item were counted. `error` is the reason if there is no decision. Without `for_each` the item is 0."""

    task: str
    tally: Tally
    item: int = 0
    error: ErrorRecord | None = None


class TaskEnded(Event, frozen=True, array_like=True, tag="task_ended"):
    task: str
    state: TaskState
    error: ErrorRecord | None = None


class OutputExpired(Event, frozen=True, array_like=True, tag="output_expired"):
    """The artifacts of the task's result were released: its `ttl` is over, and no task that is still to run needs them."""

    task: str


class TasksAdded(Event, frozen=True, array_like=True, tag="tasks_added"):
    """An attempt of `task` has added these tasks: JSON in the language of `tasks:` (`parse.plan_file.parse_added`)."""

    task: str
    source: bytes


class UnitFailed(Event, frozen=True, array_like=True, tag="unit_failed"):
    task: str
    unit: int
    error: ErrorRecord


class CostCounted(Event, frozen=True, array_like=True, tag="cost_counted"):
    """Work for a unit has cost these amounts. This is for display, also without a budget, and charges no budget.

    It is cost number `number` of the cell `holder`.
    """

    task: str
    unit: int
    cost: dict[str, int]
    holder: str
    number: int


class ApprovalAsked(Event, frozen=True, array_like=True, tag="approval_asked"):
    """One call of `task` waits for a decision on the request `asked`. `unit` is the index of the call's item or voter.

    `gate` names the task that represents the wait. That task is new, unless an earlier attempt has made the same request. A
    call may wait for several gates. Once any is decided, the call is sent again to the same agent replica, with the same
    arguments.
    """

    task: str
    unit: int
    gate: str
    asked: WaitRequest
    replica: int
    arguments_sha256: bytes
    agent: str = ""  # The agent's address, if the registry chose the agent and the work must resume there.
    # If a concurrent branch of the agent's call is in `ctx.sleep`, the time at which that sleep ends.
    wakes_at_s: float | None = None


class AttemptStarted(Event, frozen=True, array_like=True, tag="attempt_started"):
    task: str
    unit: int
    attempt: int
    lease: int
    replica: int
    arguments_sha256: bytes


class AttemptSucceeded(Event, frozen=True, array_like=True, tag="attempt_succeeded"):
    lease: int
    value: Value
    spent: dict[str, int] = {}
    agent: str = ""  # The address of the agent, if the registry chose it, or the id of the child run.


class AttemptFailed(Event, frozen=True, array_like=True, tag="attempt_failed"):
    """An attempt ended without a result. Its work may start again at `again_at_s`; None means that it failed permanently.

    `counted` says whether the attempt counts towards `retry.attempts`. An attempt that waits for a person, for budget or for
    the end of a sleep also ends with this event, uncounted.
    """

    lease: int
    error: ErrorRecord
    again_at_s: float | None = None
    counted: bool = True
    spent: dict[str, int] = {}
    agent: str = ""  # The address of the agent, if the registry chose it.

    @property
    def is_wait(self) -> bool:
        """Whether the attempt waits for a person or for the end of a sleep, and has not failed."""
        return not self.counted and self.error.code != BudgetExceeded.code


class AttemptFenced(Event, frozen=True, array_like=True, tag="attempt_fenced"):
    """The attempt was in flight when the run's process crashed or was stopped. Its result is ignored, and it uses up no retry."""

    lease: int


AnyEvent = (
    RunAccepted
    | RunMoved
    | RunEnding
    | CompensationBegan
    | ClosingBegan
    | RunFinished
    | RunRetried
    | RunResumed
    | RunReleased
    | BudgetRaised
    | ServiceUpdated
    | BudgetReserved
    | CallsCharged
    | ShareChanged
    | TaskReady
    | MapExpanded
    | TaskSkipped
    | GateOpened
    | GateDecided
    | VoteTallied
    | TaskEnded
    | OutputExpired
    | TasksAdded
    | UnitFailed
    | CostCounted
    | ApprovalAsked
    | AttemptStarted
    | AttemptSucceeded
    | AttemptFailed
    | AttemptFenced
)

# The journal format has 13 versions. Each adds something that an earlier AIP cannot read. Version 2: `CallsCharged`. 3:
# `BudgetReserved`. 4: `ServiceUpdated`. 5: work that waits for several approvals at once. 6: tasks that clean up cancelled
# work. 7: `RunReleased`, and the policy totals (such as daily spending) shown to an approver. 8: child runs that are resumed.
# 9: marks in values (`runtime/marks.py`). 10: `ShareChanged`, and approvals that allow their requester.
# 11: the compensation of a half-finished `for_each`. 12: the retry of a compensation. 13: `CostCounted`, and the
# retry of selected items.
FORM = Form((Lift(),) * 12)
RECORD = 1  # The journal record kind that holds an event.
DAY_S = 86_400.0  # Days are counted in UTC.
# A service keeps this many shares, since nothing shows that one has ended. Each takes about a kilobyte while it is open.
SHARES_KEPT_MAX = 10_000

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[AnyEvent] = msgspec.msgpack.Decoder(AnyEvent)
_decode_history = msgspec.msgpack.Decoder(list[tuple[int, bytes]]).decode


def encode(event: AnyEvent) -> bytes:
    return _encoder.encode(event)


def decode(record: bytes) -> AnyEvent:
    """Decode the event in a journal record. Raises `Corrupt`, since an unreadable record must never be skipped."""
    try:
        event = _decoder.decode(record)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupt(f"a record of the run's journal is not an event: {error}") from None
    if isinstance(event, RunAccepted) and event.version != JOURNAL_VERSION:
        raise Corrupt(
            f"this run's journal has version {event.version}, this AIP reads version {JOURNAL_VERSION}",
            hint="open the run with the AIP that wrote it",
        )
    return event


def last_plan(events: Sequence[AnyEvent]) -> RunAccepted | ServiceUpdated | None:
    """Return the event that holds the run's current plan, or None if the run was never accepted."""
    if not events or not isinstance(events[0], RunAccepted):
        return None
    return next((event for event in reversed(events) if type(event) is ServiceUpdated), events[0])


def recorded(journal: Journal, after: int = 0) -> Iterator[tuple[int, AnyEvent]]:
    """Yield (index, event) for each event in a run's journal after the index `after`.

    If a service's journal has been compacted, the events of its `ServiceHistory` snapshot come first.
    """
    try:
        records = journal.replay(after)
    except UsageError:
        history = ServiceHistory()
        if (snapshot := journal.newest_snapshot()) is not None:
            history.restore(snapshot.state)
        yield from (entry for entry in history.events if entry[0] > after)
        records = journal.replay()
    for record in records:
        if record.kind == RECORD:
            yield record.index, decode(record.payload)


def keep_share[T](shares: dict[str, T], account: str, share: T, is_of_service: bool = True) -> None:
    """Store the latest state of a share. A service forgets the one that has been unchanged for the longest time."""
    shares.pop(account, None)
    shares[account] = share
    if is_of_service and len(shares) > SHARES_KEPT_MAX:
        del shares[next(iter(shares))]


class ServiceHistory:
    """The compacted events of a service, as stored in its journal's snapshots. A day's spending is merged into one event.

    A service answers calls for months, and each paid call adds events. To limit their number, settled budget reservations are
    dropped, and only the last plan update and the last event of each share are kept. All other events are kept, since they
    result from people's actions.
    """

    def __init__(self) -> None:
        # (journal index, event) pairs. An event that sums up several charges has the index of the last charge.
        self._events: list[tuple[int, AnyEvent]] = []
        self._shares: dict[str, tuple[int, AnyEvent]] = {}

    @property
    def events(self) -> list[tuple[int, AnyEvent]]:
        return sorted([*self._events, *self._shares.values()], key=lambda entry: entry[0])

    def add(self, index: int, event: AnyEvent) -> None:
        if isinstance(event, CallsCharged) and not event.task:
            event = self._summed(event)
        elif isinstance(event, ServiceUpdated):
            self._events[:] = [entry for entry in self._events if not isinstance(entry[1], ServiceUpdated)]
        self._keep(index, event)

    def _keep(self, index: int, event: AnyEvent) -> None:
        if isinstance(event, ShareChanged):
            keep_share(self._shares, event.account, (index, event))
        else:
            self._events.append((index, event))

    def _summed(self, event: CallsCharged) -> CallsCharged:
        """Merge a charge with the previous charge of its day, and return the sum.

        The previous charge and the settled reservation are removed from `events`.
        """
        events = self._events
        for place in reversed(range(len(events)) if event.reservation else ()):
            earlier = events[place][1]
            if isinstance(earlier, BudgetReserved) and earlier.reservation == event.reservation:
                del events[place]
                break
        place = len(events) - 1
        while place > 0 and isinstance(events[place][1], BudgetReserved):
            place -= 1
        before = events[place][1] if events else None
        if not isinstance(before, CallsCharged) or before.task or before.at_s // DAY_S != event.at_s // DAY_S:
            return CallsCharged(event.at_s, event.spent, event.since_s)
        del events[place]
        since_s = before.at_s if before.since_s is None else before.since_s
        return CallsCharged(event.at_s, dict(Counter(before.spent) + Counter(event.spent)), since_s)

    def restore(self, snapshot: bytes) -> None:
        self._events, self._shares = [], {}
        for index, event in _decode_history(snapshot):
            self._keep(index, decode(event))

    def apply(self, record: Record) -> None:
        if record.kind == RECORD:
            self.add(record.index, decode(record.payload))

    def snapshot(self) -> bytes:
        return _encoder.encode([(index, encode(event)) for index, event in self.events])


def to_json(event: AnyEvent) -> dict[str, Any]:
    """Convert an event to a dict for `aip run events`. Inline results are decoded, and hashes become hexadecimal."""
    plain: dict[str, Any] = {"event": event.__struct_config__.tag}
    for name in event.__struct_fields__:
        value = getattr(event, name)
        if name == "arguments_sha256":
            value = value.hex()
        elif name == "source":
            value = msgspec.json.decode(value)
        elif isinstance(value, bytes):
            value = msgspec.msgpack.decode(value)
        elif isinstance(value, msgspec.Struct):
            value = {field: getattr(value, field) for field in value.__struct_fields__}
        plain[name] = value
    return plain
