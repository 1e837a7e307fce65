"""The inputs of a run's state machine (`run.RunMachine`), and its outputs: steps with events, commands and refusals.

Inputs are reports of agents, requests from people, and clock ticks. A report names its attempt and that attempt's fencing token
(`lease`). It may arrive twice, late, or from an attempt that the run has abandoned; the machine filters these, so the sender
need not. The guard has already checked whether a person may pause or cancel a run, and that the name in `by` is authentic.

Commands are performed once the events of the same step are in the journal. After a crash they are issued again, so a command
may be performed twice. That is safe: a dispatch carries an idempotency key and a fencing token, and all other commands are
idempotent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ...errors import ErrorRecord
from ...runtime.guard.approval import NO_GRANTS, Grants
from ...runtime.guard.transitions import Decider, Decision
from ..artifact import ArtifactRef
from ..budget import CountCost as CountCost
from .run_events import AnyEvent, Value
from .run_lifecycle import RunState

# Inputs


class Tick(msgspec.Struct, frozen=True):
    """Tells the machine that time has passed, so that it handles whatever is due."""


class Succeeded(msgspec.Struct, frozen=True):
    attempt: str
    lease: int
    value: Value
    spent: dict[str, int] = {}


class Failed(msgspec.Struct, frozen=True):
    attempt: str
    lease: int
    error: ErrorRecord
    spent: dict[str, int] = {}


class AgentFound(msgspec.Struct, frozen=True):
    """The registry has chosen an attempt's agent, or its child run has succeeded. `address` is journaled with its outcome."""

    attempt: str
    lease: int
    address: str


class AttemptProgress(msgspec.Struct, frozen=True):
    """An attempt's progress report, for display. It is never journaled, so a crash loses it."""

    attempt: str
    lease: int
    text: str = ""
    fraction: float | None = None


class Waiting(msgspec.Struct, frozen=True):
    """The child run that an attempt started has begun or stopped waiting, for an approval or for a sleep to end.

    The attempt's timeout is paused while the child run waits.
    """

    attempt: str
    lease: int
    is_waiting: bool


class Resolved(msgspec.Struct, frozen=True):
    """The effect whose id is `doubt` had an unknown outcome, which is now known."""

    doubt: str
    may_have_happened: bool = True


class Decide(msgspec.Struct, frozen=True):
    """A decision on the gate `task`. If the gate lists approvers, the list must include the decider or one of their roles."""

    task: str
    decision: Decision
    decider: Decider


class Cancel(msgspec.Struct, frozen=True):
    by: str
    reason: str = ""
    # True if the run is a service whose agents have unfinished durable calls, which must be cancelled too.
    has_messages: bool = False


class Kill(msgspec.Struct, frozen=True):
    """A kill order is in force against this run."""

    by: str
    reason: str = ""


class Release(msgspec.Struct, frozen=True):
    """A person ends the hold of a run that was restored from a backup."""

    by: str


class Pause(msgspec.Struct, frozen=True):
    by: str
    reason: str = ""


class Resume(msgspec.Struct, frozen=True):
    """Resume a paused run. `budget` holds the new limit of each unit to raise; lowering a limit is refused."""

    by: str
    budget: dict[str, int] = {}


class RetryFrom(msgspec.Struct, frozen=True):
    """Run a task and its dependants again. With `only_failed`, its finished items keep their results if possible."""

    task: str
    by: str
    only_failed: bool = False
    fresh: bool = False  # If true, start over even if a task's replay has diverged from its recorded steps.
    # If true, the retried task keeps its idempotency keys, so its recorded steps and effects are not repeated.
    keep: bool = False
    items: tuple[int, ...] = ()  # If any are given, the other items that have ended keep their outcomes.


class Redo(msgspec.Struct, frozen=True):
    """Send the waiting work of a task again, since a person has had some of its recorded steps forgotten."""

    task: str
    by: str


class ResumeChild(msgspec.Struct, frozen=True):
    """The attempt `attempt` of the parent's task takes over this child run, and lends it a budget up to `limits`."""

    by: str
    attempt: str
    limits: dict[str, int] = {}


class FollowChild(msgspec.Struct, frozen=True):
    """A person has retried the child run for which `task` has failed."""

    task: str
    by: str


class AddTasks(msgspec.Struct, frozen=True):
    """A running attempt adds tasks to the run.

    `source` holds them as JSON, in the format of a plan's `tasks:`. A task is ignored if an earlier request has already added
    it.
    """

    attempt: str
    source: bytes


class Reserve(msgspec.Struct, frozen=True):
    """An agent begins a call that may cost up to `amounts`. It is charged in full if the run ends before a `Charge` arrives."""

    reservation: str
    account: str
    amounts: dict[str, int]


class ChangeShare(msgspec.Struct, frozen=True):
    """A share of the budget has these limits, and has spent this total."""

    account: str
    limits: dict[str, int]
    spent: dict[str, int]


class Charge(msgspec.Struct, frozen=True):
    """Charges the amounts in `spent` to the run's budget, and settles `reservation` if it is set.

    `task` names the task whose calls spent them. It is empty for outside calls to the plan's agents.
    """

    spent: dict[str, int]
    task: str = ""
    reservation: str = ""
    is_restored: bool = False  # The amounts come from the log of a restore, so no attempt will report them.


Input = (
    Tick
    | Succeeded
    | Failed
    | AgentFound
    | AttemptProgress
    | Waiting
    | Decide
    | Resolved
    | Release
    | Cancel
    | Kill
    | Pause
    | Resume
    | RetryFrom
    | Redo
    | ResumeChild
    | FollowChild
    | AddTasks
    | Reserve
    | Charge
    | ChangeShare
    | CountCost
)
Spending = Reserve | Charge | ChangeShare | CountCost

# Commands


class Dispatch(msgspec.Struct, frozen=True):
    """A command to send an attempt's message to an agent. The result must be submitted with the same `attempt` and `lease`."""

    attempt: str
    lease: int
    task: str
    unit: int
    number: int  # 1 for the first attempt at this task or item, 2 for the second, and so on.
    agent: str | None  # The agent's name in the plan; None lets the registry choose by capability.
    replica: int
    capability: str | None
    arguments: Any
    idempotency_key: str
    deadline_s: float | None  # A point in time: the earliest deadline of attempt, task and plan.
    timeout_s: float | None
    budget_account: str
    budget: dict[str, int]  # What remains of the task's own `budget`, by unit, such as tokens.
    labels: Mapping[str, str] = {}  # The plan's and task's labels, which policies see on the envelope.
    approved: Grants = NO_GRANTS
    answers: Mapping[str, Any] = {}  # Answers to the agents' earlier questions (`runtime/guard/question.py`).
    found: str = ""  # For work that resumes after a wait, the agent that the registry chose before the wait.
    # If this message cancels earlier work, that work's (task, attempt id).
    cancels: tuple[str, str] | None = None


class StartRun(msgspec.Struct, frozen=True):
    """Run another plan, with `arguments` as its inputs. The end of that run is the end of this attempt.

    It is reported like any other attempt: as Succeeded with the run's outputs, or as Failed with its error. `CancelAttempt`
    cancels the run, unless another attempt follows. A run that was started under the same `idempotency_key` before is
    continued, not started again.
    """

    attempt: str
    lease: int
    task: str
    unit: int
    number: int
    plan: str  # The plan file's path as written in the parent plan, relative to the parent's file.
    arguments: Any
    idempotency_key: str
    deadline_s: float | None
    # The parent task's budget account. The child run borrows its budget from this account, so it cannot spend more than the
    # parent has left.
    budget_account: str
    budget: dict[str, int]
    labels: Mapping[str, str] = {}
    round: int = 0  # `round` and `may_be_removed` are those of `run_children.Child`.
    may_be_removed: bool = False
    resumes: bool = False  # Whether this attempt resumes the run that an earlier attempt has begun.
    cancels: str = ""  # For a clean-up, the task whose run it cancels.


class CancelAttempt(msgspec.Struct, frozen=True):
    attempt: str
    lease: int
    reason: str


class OpenGate(msgspec.Struct, frozen=True):
    task: str
    question: str
    approvers: tuple[str, ...]
    expires_at_s: float | None


class ReportApproval(msgspec.Struct, frozen=True):
    """Write the decision on an approval to the audit log. `task` names the approval's gate."""

    task: str


class SetTimer(msgspec.Struct, frozen=True):
    """Send a Tick at this time. A later SetTimer for an earlier time replaces this one; an extra Tick does no harm."""

    at_s: float


class Finish(msgspec.Struct, frozen=True):
    """The run has ended. `value` is its encoded outputs; if it is an `ArtifactRef`, first store `data` as that artifact."""

    state: RunState
    outputs: dict[str, Any] | None
    value: Value | None
    data: bytes
    error: ErrorRecord | None


class CollectArtifacts(msgspec.Struct, frozen=True):
    """The run no longer needs these artifacts."""

    refs: tuple[ArtifactRef, ...]


Command = (
    Dispatch | StartRun | CancelAttempt | OpenGate | ReportApproval | SetTimer | Finish | CollectArtifacts
)


class Refusal(msgspec.Struct, frozen=True):
    """An input that was refused and changed nothing, such as a decision on a gate that is not open."""

    input: Any
    error: ErrorRecord


class Step(msgspec.Struct):
    """The result of one step. The caller journals `events`, performs `commands` in order, then sends the errors in `refusals`."""

    events: list[AnyEvent] = []
    commands: list[Command] = []
    refusals: list[Refusal] = []
