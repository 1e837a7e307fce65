"""Result types for durable messages, queues, topics and webhooks (docs/guides/messages.md)."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict

from .status import SlowStep


class MessageRow(TypedDict):
    """A message as lists show it. `message` is its id."""

    message: str
    state: str
    sender: str
    recipient: str
    capability: str
    conversation: str
    accepted_at: float
    changed_at: float
    ended_at: float | None
    failures: int
    due_at: float | None
    timer: str
    every_s: float | None
    # In a list, a message that has ended with an error has its code and, for a reader of its content, its beginning.
    cause: NotRequired[str]
    reason: NotRequired[str]
    is_dead_letter: NotRequired[
        bool
    ]  # It is there beside `cause`, and says whether the inbox lists the message.
    # In a list, a waiting message has one of `approval`, `question`, `doubt`, `restored`, `event`, `lift`, `outage`, `key`,
    # `budget` and `pause`, unless it waits only for a time.
    waits_for: NotRequired[str]
    order: NotRequired[str]  # The target of the kill order for whose lift the message waits.
    clean_up_of: NotRequired[str]  # The id of the message whose work this message cancels.
    next: NotRequired[
        str
    ]  # The last row of a page has it if more rows follow. Pass it as `before` to get them.


class FailureRow(TypedDict):
    """A group of messages to one agent that failed or stalled for the same `cause`.

    `kind` is `failed` or `stalled`. For failed messages, `cause` is the error code. `messages` lists the ids of the latest
    twenty messages, and `error` is the latest error's text. `expires_at` is the earliest time at which a stalled message of the
    group expires. It is None for failed messages, which stay until they are retried or dismissed.
    """

    kind: str
    cause: str
    agent: str
    project: str
    count: int
    first_at: float
    last_at: float
    expires_at: float | None
    messages: list[str]
    error: str


class Retried(TypedDict):
    """The result of retrying failed messages.

    It counts the dead letters that were resent, the stalled messages that were woken, and the dead letters that are `left`
    because of `problem`.
    """

    retried: int
    woken: int
    left: int
    problem: str


class RedoneItem(TypedDict):
    """The redo of one message, or of the item `RUN/TASK/ITEM`. If it is not `done`, `error` and `code` say why.

    In a dry run, `done` means that nothing is known to stand against it. `asked_again` has the names of the forgotten steps of
    `transcript`, and `kept` those of the later steps that may have acted. `corrected` names the step that has got the result.
    `continues` is the message or run that goes on. A failed message goes on under a new id.
    """

    id: str
    done: bool
    error: str
    code: str
    transcript: str
    corrected: str
    asked_again: list[str]
    kept: list[str]
    continues: str


class Redone(TypedDict):
    """The result of a redo. `more` counts the matching messages that were too many for one request."""

    dry_run: bool
    items: list[RedoneItem]
    more: int


class CleanUpView(TypedDict):
    """A clean-up message, which runs the `finally` blocks of stopped work.

    If the clean-up has failed or is waiting, `code` is the error code that gives the reason.
    """

    message: str
    state: str
    code: str


class MessageView(MessageRow):
    """A message with its content and its outcome."""

    arguments: Any
    said: list[Any]
    answer: Any
    error: dict[str, Any] | None
    approval: WaitingMessage | None
    # All approvals and questions that the message waits for. `approval` is the first one that blocks it.
    waits: list[WaitingMessage]
    clean_up: NotRequired[CleanUpView]
    retried_as: NotRequired[str]  # The id of the message that retries this one.
    priority: NotRequired[str]  # This is absent if nobody has chosen one.
    # Sentences that describe the parts of the message's files that the model did not get.
    left_out: NotRequired[list[str]]
    slow_steps: NotRequired[list[SlowStep]]  # The steps of its running work that take long.


class WatchedMessage(MessageView):
    """A message with the parts of its answer so far. Later updates have numbers above `number`."""

    parts: list[Any]
    number: int


class MessageUpdate(TypedDict):
    """An update on a message: its new state (`message`), a progress report (`text`), or a `part` of its streamed answer."""

    number: int
    message: MessageView | None
    text: str
    part: Any


class MessagePage(TypedDict):
    messages: list[MessageView]
    total: int
    more: bool


class TakenMessage(TypedDict):
    """A message from a queue. Its consumer settles it with `lease`, before the time `until`."""

    message: str
    sender: str
    content: Any
    accepted_at: float
    failures: int
    lease: str
    until: float


class SubscriptionView(TypedDict):
    topic: str
    to: str
    capability: str
    by: str
    replaces: NotRequired[str]  # The other capability with which the subscriber was subscribed until now.


class WebhookView(TypedDict):
    webhook: str
    url: str
    form: str
    config: dict[str, Any]


class WaitingMessage(TypedDict):
    """The approval or the questions that a message waits for. In lists, `mine` is true if the reader may decide or answer."""

    message: str
    project: str
    sender: str
    recipient: str
    asked_at: float
    kind: Literal["approval", "question", "doubt", "restored"]
    expires_at: float
    is_unlabelled: NotRequired[bool]  # True if the message's agents have read no data with a security label.
    approval: str
    question: str
    approvers: list[str]
    agent: str
    capability: str
    arguments: Any
    run: str
    questions: NotRequired[list[dict[str, Any]]]
    mine: NotRequired[bool]


class MessageDecision(TypedDict):
    message: str
    approval: str
    decision: str
    by: str
    state: str
