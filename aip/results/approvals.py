"""Result types for the approvals and questions that wait for people (docs/guides/approvals.md)."""

from __future__ import annotations

from typing import Any, TypedDict

from .messages import FailureRow


class Asked(TypedDict):
    """The common fields of anything that waits for a person.

    `kind` is `approval`, `question` (with the `schema` of its answer), `event`, `budget`, `doubt`, `failed`, `stalled`,
    `restored`, `failed_run`, `abandoned`, `dropped` or `failing_update`.
    """

    id: str
    kind: str
    question: str
    approvers: list[str]
    agent: str
    capability: str
    arguments: Any
    schema: Any
    run: str
    plan: str
    task: str
    message: str
    expires_at_s: float | None


class TotalRow(TypedDict):
    """A running sum that the policy rule `rule` limits. The sum includes the `amount` of the call that awaits approval.

    `key` and `period` identify the sum. `total` is its current value, and `asked_total` is its value when the call requested
    approval.

    `waiting_calls` is the number of other calls that await approval, and `waiting_amount` is the amount that they would add.
    Both are None if the current sum was not looked up, as in the view of a run.

    If `is_binding` is true, an approval is valid only while the sum is at most `asked_total`. The approver can override this by
    stating another accepted total.
    """

    rule: str
    total: float
    asked_total: float
    amount: float
    waiting_calls: int | None
    waiting_amount: float | None
    key: str
    period: str
    is_binding: bool


class ApprovalDetails(TypedDict, total=False):
    """The details of an approval in a run's view, where empty ones are left out. `ApprovalRow` has and describes them all."""

    rule: str
    condition: str
    description: str
    takes: Any
    correctable: bool
    fixed: list[str]
    is_unlabelled: bool
    totals: list[TotalRow]
    effect_key: str
    request_digest: str


class ApprovalRow(Asked):
    """An approval, a question or another item of work that waits for a person.

    `mine` is true if the person who requested the list may decide this item. `name` is the name of an awaited event, or of a
    repeating timer that was restored from backup.

    If the item is a message, `worker` is the agent that received it. `sender` is the agent that sent it, if any. `is_private`
    is true if the message belongs to a person's conversation.

    If the item is the approval of a call, `rule` is the policy rule that requires approval. `description` describes the tool,
    and `files` lists the file links in the arguments. `correctable` is true if the approver may edit the arguments; `takes` is
    then their JSON Schema, and `fixed` has the paths of `once_per`, such as `order.id`, whose values must stay.

    `is_unlabelled` is true if the work has seen no data with a label such as `secret` or `pii`. `generation` increases each
    time a person retries the task. Some rules limit a sum over many calls; `totals` lists the sums that this call adds to.

    `doubts` has the ids of the effects, in doubt now or earlier, that may be the same act. `question` then begins with a
    warning. `effect_key` is the act's name and idempotency key, as `NAME:KEY`, if they are known.

    `equal_requests` has the ids of up to five other requests for the same agent, capability and arguments, which wait too or
    were approved while this one waited. `question` then says so. AIP finds them by `request_digest`, whose form may change.
    """

    project: str
    requested_by: str
    since_s: float | None
    mine: bool
    worker: str
    sender: str
    is_private: bool
    rule: str
    condition: str  # The `when` condition, if the tool itself declares that it needs approval.
    description: str
    takes: Any
    correctable: bool
    fixed: list[str]
    files: list[str]
    name: str
    is_unlabelled: bool
    generation: int
    totals: list[TotalRow]
    effect_key: str
    doubts: list[str]
    request_digest: str
    equal_requests: list[str]


class WaitPage(TypedDict):
    """A page of waiting work. `total` counts the rows of all pages. `next` is the next page's `after`, or "" on the last page."""

    rows: list[ApprovalRow]
    total: int
    next: str


class BudgetStatus(TypedDict):
    """The status of a run's budget, such as `per_day.usd_micro`.

    `state` is `ok`, `low` or `spent`. It is `spent` if the budget refused the last call.

    A per-person budget has no overall amount. For such a budget, `people` is the number of people whose own budget has this
    row's `state`.
    """

    project: str
    plan: str
    run: str
    budget: str
    limit: int
    spent: int | None
    reserved: int | None
    people: int | None
    state: str
    renews_at_s: int | None


class BudgetRow(ApprovalRow):
    """A run that is paused because its budget is used up, or a service whose budget is running low."""

    status: BudgetStatus | None
    usd_micro: int
    usd_micro_max: int | None


class DoubtRow(ApprovalRow):
    """An effect in doubt. `capability` is the effect's name, and `schema` is the schema of its result, if known.

    `arguments` are those of the call around the effect if that call is an effect or has needed an approval, a connector's
    description of its request, or else the effect's own. `effect_arguments` are the effect's own wherever they are known.
    """

    key: str
    effect_arguments: Any


class FailedRow(ApprovalRow):
    """A group of messages that have failed permanently, or have been stalled for a long time."""

    failure: FailureRow


class StrandedRow(ApprovalRow):
    """Work that has stopped unfinished: a `failed_run`, an `abandoned` call, or the `dropped` times of a timer or schedule.

    A `failing_update` of a service is such a row too, and its `cause` says how many turns have failed. Otherwise,
    `cause` is an error's code, `overlap`, `downtime`, `paused` or `cancelled`. `key` is a call's idempotency key. `not_undone`
    has the tasks of a run whose compensations have failed or missed an effect. `count` is the number of dropped times, and
    `times` has the latest hundred, in seconds since the Unix epoch. `name` is the timer's key or the schedule's name.
    """

    cause: str
    key: str
    not_undone: list[str]
    count: int
    times: list[float]


class StrandedEnded(TypedDict):
    """The result of continuing or dismissing (`action`) stranded work. `continues` lists the runs and messages that go on."""

    id: str
    action: str
    continues: list[str]


class Resolved(TypedDict):
    """The result of resolving an effect in doubt. `continues` lists the runs and messages that were waiting for it."""

    id: str
    happened: bool
    continues: list[str]


class HoldsEnded(TypedDict):
    """The result of releasing, resolving or cancelling (`action`) work that is on hold after a restore from backup.

    `ended` lists the ids whose hold was ended, and `failed` maps each id that stays held to its error.
    """

    action: str
    ended: list[str]
    failed: dict[str, str]


class Decided(TypedDict):
    """The result of deciding an approval or a question. `decision` is `approved`, `denied` or `answered`."""

    id: str
    decision: str


class RecordedAct(TypedDict):
    """An effect that a piece of work has begun. `state` is `done`, `kept` (queued), `raised` or `unknown`."""

    effect: str
    agent: str
    at_s: float
    state: str


class InboxRow(ApprovalRow):
    """A piece of work that needs a person (docs/guides/inbox.md). Each dead letter and each stalled message is a row of its own.

    `reason` says in words why the work has stopped, and `cause` says it as a code, such as `refused.approval`. `person` is the
    person for whom the work is done, if that is known. `age_s` is the time for which it has waited.

    `acts` has the effects that the audit log attributes to the work, the oldest first. It is None if they are not known, or
    the reader may not see them.

    `verbs` has those of `approve`, `deny`, `answer`, `resolve`, `continue`, `dismiss` and `rollback` that the reader may use.

    `has_new_code` is true for a dead letter that a fault of the code may have caused, if its service has got new code since.
    """

    has_new_code: bool
    reason: str
    cause: str
    person: str
    age_s: float
    acts: list[RecordedAct] | None
    verbs: list[str]


class SelectionTotal(TypedDict):
    """A running sum of `rule`. It is `before` now, and a selection's `calls` add `amount`, which makes it `total`."""

    rule: str
    key: str
    calls: int
    before: float
    amount: float
    total: float


class SelectedItem(TypedDict):
    """The outcome of a verb for one row. If it is not `done`, `error` and `code` say why.

    In a dry run, `done` means that nothing is known to stand against it. `row` is None if nothing waits under the id, and its
    `acts` are not looked up. `continues` lists the runs and messages that go on, if the verb names them.
    """

    id: str
    done: bool
    error: str
    code: str
    continues: list[str]
    row: InboxRow | None


class SelectionDecided(TypedDict):
    """The result of applying `verb` to a selection. `more` counts the matching rows that were too many for one request."""

    verb: str
    dry_run: bool
    items: list[SelectedItem]
    totals: list[SelectionTotal]
    more: int


class BusinessKeyView(TypedDict):
    """The holder of a business key. The texts after `since_s` are "" once the result has expired or was erased."""

    name: str
    # `at work`, `waiting`, `claimed` (its holder has ended without acting), `half done`, `in doubt` or `done`.
    state: str
    work: str
    since_s: float | None
    person: str
    agent: str
    idempotency_key: str  # A client repeats a call that is half done under this key.
    has_result: bool
    doubt: str  # The id under which its effect is listed as in doubt, if it is.
    releases: int
