"""Converts messages, leases and webhooks to the plain dicts that the broker returns to clients and protocols."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Any

import msgspec

from ..base.ids import name_in_plan, name_of_key, plain_type
from ..errors import from_record, to_record
from ..results.approvals import ApprovalRow
from ..results.messages import (
    FailureRow,
    MessageRow,
    MessageView,
    SubscriptionView,
    TakenMessage,
    WaitingMessage,
    WebhookView,
)
from ..runtime import codec
from ..runtime.failure_selection import Selection
from ..runtime.guard.approval import audit_name
from ..runtime.guard.conversations import conversation_owner
from ..runtime.guard.credential import person_of
from ..runtime.guard.question import questions_in
from ..runtime.guard.waiting import row_of, shown as shown_of
from ..runtime.outages import outside_cause
from ..runtime.waits import ApprovalWait, ExternalEventWait, QuestionWait, combined
from .approvals import waits_of
from .failures import STALLED_AFTER_S
from .message_limits import KEPT_S
from .messages import Messages
from .states import AGAIN, ENDED, FRESH, WAITING, Message, MessageProgress, State, Wait, age_from, unheld
from .topics import Subscription
from .wait_index import asks, open_waits
from .webhooks import Webhook

IDS_MAX = 20  # The maximum number of message ids in one row of failures.
ERROR_CHARS_MAX = 500
_DUE = State.ACCEPTED, State.HELD, State.SCHEDULED


def listed(message: Message, progress: MessageProgress) -> MessageRow:
    row: MessageRow = {
        "message": message.id,
        "state": str(progress.state),
        "sender": message.sender,
        "recipient": message.recipient,
        "capability": message.capability,
        "conversation": message.conversation,
        "accepted_at": message.accepted_at,
        "changed_at": progress.at,
        "ended_at": progress.at if progress.state in ENDED else None,
        "failures": progress.failures,
        "due_at": progress.due_at if progress.state in _DUE and progress.due_at else None,
        "timer": message.timer.key if message.timer else "",
        "every_s": (message.timer and message.timer.every_s) or None,
    }
    if message.cancels:
        row["clean_up_of"] = message.cancels.id
    return row


def listed_with_cause(message: Message, progress: MessageProgress, is_dead_letter: bool) -> MessageRow:
    row = listed(message, progress)
    if progress.state in (State.FAILED, State.REFUSED, State.EXPIRED) and (error := progress.error):
        row["cause"], row["is_dead_letter"] = error.code, is_dead_letter
        row["reason"] = error.message[:ERROR_CHARS_MAX] + "…" * (len(error.message) > ERROR_CHARS_MAX)
    elif progress.state is State.SCHEDULED and progress.error and "order" in progress.error.details:
        row["waits_for"], row["order"] = "lift", str(progress.error.details.get("target", ""))
    elif progress.state in (*WAITING, State.ACCEPTED) and (awaited := _awaited(message, progress)):
        row["waits_for"] = awaited
    return row


def _awaited(message: Message, progress: MessageProgress) -> str | None:
    if progress.state is not State.ACCEPTED and (waits := open_waits(message, progress)):
        return next((wait.kind for wait in waits if wait.kind != "sleep"), "event")
    return outside_cause(progress.error) if progress.is_stalled and progress.error else None


def whole(message: Message, progress: MessageProgress) -> MessageView:
    error, waits = None if progress.state is State.DONE else progress.error, waiting(message, progress)
    if len(progress.waits) > 1 and progress.state in (State.HELD, State.ASKING):
        error = to_record(combined([from_record(wait.error) for wait in progress.waits]))
    held = (wait for wait in waits if wait["kind"] != "question" and progress.state is State.HELD)
    view: MessageView = {
        **listed(message, progress),  # type: ignore[typeddict-item]  # mypy demands the optional keys here
        "arguments": codec.decode(message.payload),
        "said": [codec.decode(part) for part in message.said],
        "answer": codec.decode(progress.answer) if progress.answer else None,
        "error": None if error is None else msgspec.structs.asdict(error),
        "approval": next(held, None),
        "waits": waits,
    }
    if progress.left_out:
        view["left_out"] = list(progress.left_out)
    if message.priority:
        view["priority"] = message.priority
    return view


def shown(messages: Messages, id: str) -> MessageView:
    """Return the view of a message, including the state of its clean-up."""
    view = whole(*messages.get(id))
    if clean_up := messages.clean_up_of(id):
        message, progress = clean_up
        code = progress.error.code if progress.error and progress.state is not State.DONE else ""
        view["clean_up"] = {"message": message.id, "state": str(progress.state), "code": code}
    if retries := [retry for how in (AGAIN, FRESH) if (retry := messages.with_key(f"{id}/{how}"))]:
        view["retried_as"] = max(retries, key=lambda retry: messages.get(retry)[0].accepted_at)
    return view


def failures(messages: Messages, chosen: Selection, now: float) -> Iterator[FailureRow]:
    """Yield a summary of the failed messages (dead letters) that `chosen` selects, with one row per cause and agent.

    Messages that an outage has delayed for `STALLED_AFTER_S` or longer get rows of their own.
    """
    for kind, groups in (("failed", messages.dead_letters), ("stalled", messages.delayed)):
        rows: dict[tuple[str, str], list[dict[str, None]]] = {}
        for group, ids in groups.chosen(chosen):
            has_period = chosen.since_s or chosen.until_s
            meant = {id: None for id in ids if chosen.has_time(_time(messages, id))} if has_period else ids
            if meant:
                rows.setdefault((group.cause, group.agent), []).append(meant)
        for (cause, agent), parts in rows.items():
            row = _failure(messages, kind, cause, agent, parts)
            if kind == "failed" or now - row["first_at"] >= STALLED_AFTER_S:
                yield row


def merged_failures(rows: Iterable[FailureRow]) -> list[FailureRow]:
    """Merge the failure rows of several partitions into one list, latest first."""
    merged: dict[tuple[str, ...], FailureRow] = {}
    for row in sorted(rows, key=lambda row: -row["last_at"]):
        if (
            total := merged.setdefault((row["kind"], row["cause"], row["agent"], row["project"]), row)
        ) is not row:
            total["count"] += row["count"]
            total["first_at"] = min(total["first_at"], row["first_at"])
            total["expires_at"] = min(filter(None, (total["expires_at"], row["expires_at"])), default=None)
            total["messages"] = [*total["messages"], *row["messages"]][:IDS_MAX]
    return list(merged.values())


def _time(messages: Messages, id: str) -> float:
    message, progress = messages.get(id)
    return progress.at if progress.state in ENDED else age_from(message, progress)


def _failure(
    messages: Messages, kind: str, cause: str, agent: str, parts: Collection[dict[str, None]]
) -> FailureRow:
    ends = [id for ids in parts for id in islice(reversed(ids), IDS_MAX)]
    latest = sorted(ends, key=lambda id: -_time(messages, id))[:IDS_MAX]
    first_at = min(_time(messages, next(iter(ids))) for ids in parts)
    message, progress = messages.get(latest[0])
    return {
        "kind": kind,
        "cause": cause,
        "agent": agent,
        "project": message.tenant,
        "count": sum(map(len, parts)),
        "first_at": first_at,
        "last_at": _time(messages, latest[0]),
        "expires_at": None if kind == "failed" else first_at + KEPT_S,
        "messages": latest,
        "error": progress.error.message[:ERROR_CHARS_MAX] if progress.error else "",
    }


def row(
    message: Message, progress: MessageProgress, id: str, is_mine: bool, *, sees_all: bool = False
) -> ApprovalRow:
    """Return the row `id` of the approval inbox, which describes one of the waits of `message`.

    `is_mine` says whether the reader may decide the row. With `sees_all`, the row may reveal details of private conversations.
    """
    matches = (
        (wait, asked)
        for wait in open_waits(message, progress)
        for row_id, asked in asks(message, wait)
        if row_id == id
    )
    (wait, asked), sender = next(matches), message.sender
    # The work that a chat has sent is done for the chat's person.
    person = person_of(message.credential) if message.chat else ""
    fields = {
        **shown_of(asked),
        "question": asked.question,
        "approvers": asked.approvers,
        "schema": asked.schema if isinstance(asked, QuestionWait) else None,
        "run": asked.run or message.run,
        "message": message.id,
        "expires_at_s": wait.due_at,
        "project": message.tenant,
        "requested_by": name_of_key(sender.removeprefix("client/"))
        if sender.startswith("client/")
        else person,
        "since_s": wait.asked_at,
        "mine": is_mine,
        "sender": "" if sender.startswith("client/") else name_in_plan(sender) or plain_type(sender),
        "is_private": bool(conversation_owner(sender) or conversation_owner(message.recipient)),
        "worker": plain_type(message.recipient),
    }
    if progress.before:
        fields |= _next_act(message, progress, is_readable=sees_all or not fields["is_private"])
    return row_of(id, "event" if isinstance(asked, ExternalEventWait) else wait.kind, fields)


def _next_act(message: Message, held: MessageProgress, *, is_readable: bool) -> dict[str, Any]:
    """Describe the next call of `message`, which was restored from a backup and is on hold.

    If the message's work was awaiting approval for a call, describe that call. Otherwise describe the call that delivers the
    message. The call's arguments are hidden unless `is_readable`.
    """
    progress, timer = unheld(held), message.timer
    what = "clean-up" if message.cancels else "queued effect" if message.keep_s else "message"
    what = "timer that repeats" if timer and timer.repeats else "timer" if timer else what
    calls = (asked for wait in waits_of(message, progress) if (asked := wait.approval) and asked.agent)
    if (asked := next(calls, None)) is not None:
        call, state = shown_of(asked), "awaited the approval of this call"
    else:
        arguments = codec.as_json(codec.decode(message.payload))
        # Only a queued effect has `keep_s`. Its payload holds the call's arguments under "request".
        if message.keep_s:
            arguments = arguments["request"]
        agent = plain_type(message.recipient) + (
            f"/{message.recipient.partition('/')[2]}" if is_readable else ""
        )
        call, state = (
            {"agent": agent, "capability": message.capability, "arguments": arguments},
            f"was {progress.state}",
        )
    if progress.state is State.SCHEDULED:
        state += f" for {datetime.fromtimestamp(progress.due_at, UTC):%Y-%m-%d %H:%M:%S} UTC"
    return {
        "agent": call["agent"],
        "capability": call["capability"],
        "arguments": call["arguments"] if is_readable else None,
        "question": f"{held.waits[0].error.message} It is a {what}, which {state}.",
        "expires_at_s": None,
        "event": (timer.key or "timer") if timer and timer.repeats else "",
    }


def waiting(message: Message, progress: MessageProgress) -> list[WaitingMessage]:
    """Return a view of each approval, question and unknown effect outcome that a message is waiting for."""
    return [_waiting(message, wait) for wait in waits_of(message, progress) if wait.kind != "sleep"]


def _waiting(message: Message, wait: Wait) -> WaitingMessage:
    assert wait.kind != "sleep"
    asked, questions = wait.approval, questions_in(from_record(wait.error))
    text = questions[0].text if questions else wait.error.message
    call = shown_of(asked) if asked else {}
    view: WaitingMessage = {
        "message": message.id,
        "project": message.tenant,
        "sender": message.sender,
        "recipient": message.recipient,
        "asked_at": wait.asked_at,
        "kind": wait.kind,
        "expires_at": wait.due_at,
        "approval": wait.name,
        "question": asked.question if asked else text,
        "approvers": list(asked.approvers) if asked else [],
        "agent": call.get("agent", ""),
        "capability": call.get("capability", ""),
        "arguments": call.get("arguments"),
        "run": (asked and asked.run) or message.run,
    }
    if "is_unlabelled" in call:
        view["is_unlabelled"] = True
    return view if wait.kind != "question" else {**view, "questions": msgspec.to_builtins(list(questions))}


def audited(message: Message, asked: ApprovalWait) -> dict[str, Any]:
    """Return the audit log details of an approval, with a digest in place of the arguments."""
    detail = {
        "digest": asked.digest,
        "approvals": [audit_name(message.work_of, asked.digest)],
        "approvers": list(asked.approvers),
        "sender": message.sender,
        "agent": asked.agent or message.recipient,
        "capability": asked.capability or message.capability,
        "run": asked.run or message.run,
        **({"rule": asked.rule} if asked.rule else {}),
    }
    if not message.sender.startswith("client/") and (person := person_of(message.credential)):
        detail["person"] = person  # An agent sent the message on this person's behalf.
    return {**detail, "tenant": message.tenant} if message.tenant else detail


def taken(message: Message, progress: MessageProgress) -> TakenMessage:
    return {
        "message": message.id,
        "sender": message.sender,
        "content": codec.decode(message.payload),
        "accepted_at": message.accepted_at,
        "failures": progress.failures,
        "lease": progress.lease,
        "until": progress.due_at,
    }


def webhook(webhook: Webhook) -> WebhookView:
    return {"webhook": webhook.id, "url": webhook.url, "form": webhook.form, "config": webhook.config}


def subscription(stored: Subscription) -> SubscriptionView:
    return {"topic": stored.topic, "to": stored.to, "capability": stored.capability, "by": stored.by}
