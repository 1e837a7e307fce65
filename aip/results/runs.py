"""Result types for runs, and for their tasks, events and logs."""

from typing import Any, NotRequired, TypedDict

from . import ErrorView
from .approvals import ApprovalDetails, TotalRow  # noqa: F401 - the OpenAPI document resolves inherited fields here

RunEvent = dict[str, Any]  # Has the keys `index`, `event` and `at_s`, plus the fields of that kind of event.


class TaskView(TypedDict):
    """A task as shown in its run's view. `items` counts the task's `for_each` items or its voters.

    `spent` is what the task has taken from a budget. `cost` has the `usd_micro` and `tokens` of its agents and their callees,
    also without a budget, and over all retries.
    """

    state: str
    generation: int
    agent: str | None
    capability: str | None
    attempts: int
    started_at_s: float | None
    finished_at_s: float | None
    error: ErrorView | None
    position: str
    role: NotRequired[str]
    expired: NotRequired[bool]
    skipped_because: NotRequired[str]
    sleeps_until_s: NotRequired[float]
    items: NotRequired[dict[str, int]]
    vote: NotRequired[dict[str, Any]]
    votes: NotRequired[dict[str, Any]]
    gate: NotRequired[dict[str, Any]]
    progress: NotRequired[dict[str, Any]]
    spent: NotRequired[dict[str, int]]
    cost: NotRequired[dict[str, int]]
    for_each: NotRequired[bool]


class GateView(ApprovalDetails):
    """A point at which a run waits for a person.

    With `schema` it is an agent's question. With `for_task` it is an approval for that task.
    """

    task: str
    question: str
    approvers: list[str]
    expires_at_s: float | None
    default: str | None
    schema: NotRequired[Any]
    # Increases each time a person retries the task; absent before the first retry.
    generation: NotRequired[int]
    excluded: NotRequired[
        str
    ]  # The requester, who may not approve this gate, since it has `exclude_requester`.
    requester: NotRequired[str]  # The requester, who may approve this gate only as the platform's owner.
    doubt: NotRequired[str]  # The id of the effect with an unknown outcome that the run waits for.
    for_task: NotRequired[str]
    goes_on: NotRequired[bool]
    agent: NotRequired[str]
    capability: NotRequired[str]
    arguments: NotRequired[Any]
    event: NotRequired[str]  # The name of the external event that the run waits for.


class Spend(TypedDict):
    """A run's spent and reserved amounts and its limits, each by budget unit."""

    spent: dict[str, int]
    reserved: dict[str, int]
    limits: dict[str, int]


class Waiting(TypedDict):
    """Calls that wait for the model or tool server `name`. `reason` is `rate_limit`, `concurrency` or `capacity`.

    If `reason` is `budget`, they wait for budget that other calls of the plan `name` have reserved.
    """

    name: str
    reason: str
    calls: int


class RunView(TypedDict):
    """The complete state of a run, without its tasks' inputs and results. A run that has not started lacks the optional keys."""

    run: str
    plan: str
    state: str
    reason: str
    accepted_at_s: float | None
    finished_at_s: float | None
    tasks: dict[str, TaskView]
    gates: list[GateView]
    critical_path: NotRequired[list[dict[str, Any]]]
    version: NotRequired[int]
    moved_by: NotRequired[str]
    released_at_s: NotRequired[float]  # The time of the run's last retry, or of its release after a restore.
    error: NotRequired[ErrorView | None]
    submitted_by: NotRequired[str]
    in_flight: NotRequired[int]
    spend: NotRequired[Spend]
    efficiency: NotRequired[float | None]
    stale_reports: NotRequired[int]
    outputs: NotRequired[Any]
    plan_file: NotRequired[str]
    fsyncs: NotRequired[int]
    is_waiting: NotRequired[bool]
    wakes_at_s: NotRequired[float]
    serves: NotRequired[list[str]]
    # The `provider` and `model` of each model, and its `cloud` if it has one, by its name in the plan.
    models: NotRequired[dict[str, dict[str, str]]]
    folders: NotRequired[dict[str, str]]  # The addresses of the agents for `knowledge` and `skills`, by name.
    # Present only if the run is a rehearsal. `code` and `plan` hold digests, and `untried` lists the untested changes.
    # `rules_only` means that no model is called. `has_new_rules` means that the plan's rules or the policy changed.
    # `keeps_policy` means that the rehearsal uses the active policy's configuration.
    rehearsal: NotRequired[dict[str, Any]]
    slots: NotRequired[Any]
    waiting: NotRequired[list[Waiting]]


class RunRow(TypedDict):
    """A run as lists show it. `project` is "" for the default project, and None while the run is being submitted."""

    run: str
    plan: str
    state: str
    reason: str
    submitted_by: str
    accepted_at_s: float | None
    finished_at_s: float | None
    tasks: int
    tasks_done: int
    tasks_failed: int
    error: str
    usd_micro: int
    usd_micro_max: int | None
    gates: list[GateView]
    out_of_budget: bool
    project: str | None
    released_at_s: NotRequired[float]


class AttemptView(TypedDict):
    unit: int
    attempt: int
    state: str
    agent: str
    started_at_s: float
    finished_at_s: float | None
    error: dict[str, Any] | None
    spent: dict[str, int]


class TaskDetail(TypedDict):
    """A task's attempts, and the truncated input and output of one of its `for_each` items or voters (number `unit`).

    If an item was asked for, the attempts are that item's.
    """

    task: str
    needs: list[str]
    unit: int
    units: int
    input: dict[str, Any] | None
    output: dict[str, Any] | None
    attempts: list[AttemptView]
    attempts_total: int
    files: list[dict[str, Any]]
    error: NotRequired[ErrorView | None]  # The last error of this unit, unless it has succeeded since.
    source: NotRequired[dict[str, Any] | None]


class ItemRow(TypedDict):
    """One item of a `for_each`. `input` is the item itself, and `index` counts from 0.

    `state` is `not_started`, `running`, `waiting`, `succeeded`, `failed`, or `interrupted` if its task has ended before it.
    `cause` is the code of its `error`. A waiting item has `waits_for`: `approval`, `question`, `login`, `doubt`, `event`,
    `sleep`, `budget` or `retry`. `question` is what a person is asked, and `gate` names that request in the run's `gates`.

    `took_s` is the time of its attempts, without the waits between them. `usd_micro` and `tokens` are its whole cost: that of
    every attempt and retry, with the agents and models that it has called. `unavailable` says why a value is missing.
    """

    index: int
    input: Any
    state: str
    result: Any
    error: str
    cause: str
    waits_for: str
    question: str
    gate: str
    attempts: int
    started_at_s: float | None
    finished_at_s: float | None
    took_s: float
    usd_micro: int
    tokens: int
    unavailable: str


class ItemPage(TypedDict):
    """A page of a task's items. `total` counts those that fit the filter, and `states` and `causes` count all.

    `next` and `previous` are the `start` of the neighbouring pages, or None.
    """

    task: str
    items: list[ItemRow]
    total: int
    next: int | None
    previous: int | None
    states: dict[str, int]
    causes: dict[str, int]


class Exported(TypedDict):
    """A table that was written. `cut` counts the cells that were too long for a sheet, and end with a mark."""

    task: str
    file: str
    rows: int
    columns: list[str]
    cut: int


class LogLine(TypedDict):
    """A line that an agent logged or printed. `owner` is the person whose conversation the agent was serving."""

    at: float
    agent: str
    task: str
    level: str
    text: str
    owner: NotRequired[str]
    person: NotRequired[str]  # The person for whom a shared agent was working.


class MadeEffect(TypedDict):
    """An effect of a task, read from the audit log. `unit` is the task's item, or None if the effect's key names no item.

    `state` is `done`, `kept` (stored for later delivery), `raised` (failed, but may have acted), or `unknown`.
    """

    task: str
    unit: int | None
    effect: str
    agent: str
    key: str
    at_s: float
    state: str


class RetryEffects(TypedDict):
    """The effects that a retry may repeat.

    The first 1,000 are listed, and `total` counts all. `why_not_kept` is the reason why the retry cannot avoid repeating them,
    or "" if it can.
    """

    effects: list[MadeEffect]
    total: int
    why_not_kept: str
    # Always true: a retry skips the effects that were already performed, unless it is requested with `fresh`.
    keeps_by_default: NotRequired[bool]
    tasks: NotRequired[list[str]]  # The tasks that run again.
    # For a `for_each`, the number of items that run, and how many of those have `succeeded` or have `never_ended`.
    items: NotRequired[dict[str, int]]
    has_new_code: NotRequired[
        bool
    ]  # After a retry with `current_code`, whether that differs from the earlier code.
    # The interrupted items outside the selection that cannot go on without repeating an effect.
    unprotected: NotRequired[list[int]]
    # The items that would fail again with a recorded denial, unless they start anew.
    denied: NotRequired[list[int]]
