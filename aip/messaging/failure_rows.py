"""Lists dead letters and stalled messages one by one, for the inbox. `views.failures` lists the same messages in groups."""

from __future__ import annotations

import math
from bisect import bisect_right
from itertools import islice
from operator import itemgetter

from ..base.ids import as_written, name_of_key, plain_type
from ..results.approvals import ApprovalRow, WaitPage
from ..runtime import codec
from ..runtime.failure_selection import Selection, WorkSpan
from ..runtime.guard.row_index import merged
from ..runtime.guard.waiting import WaitQuery, cursor, row_of
from .failures import STALLED_AFTER_S, Group, is_chosen
from .message_limits import KEPT_S
from .messages import Messages
from .states import AGAIN
from .views import ERROR_CHARS_MAX

RANK = 2  # Failed work comes last in the inbox (`waiting.place_of`).


def failure_page(messages: Messages, chosen: Selection, query: WaitQuery, now: float) -> WaitPage:
    """Return a page of the messages that `chosen` selects, and that have one of the `kinds` and the `id` of `query`."""
    after = start[1:] if (start := query.start())[0] == RANK else ()
    total, first = 0, list[tuple[float, str, str, Group]]()
    for kind, groups, until_s in (
        ("failed", messages.dead_letters, math.inf),
        ("stalled", messages.delayed, now - STALLED_AFTER_S),
    ):
        if kind not in query.kinds or (query.id and query.id not in groups):
            continue
        if query.id:
            group, since_s = groups.filed(query.id)
            lanes = [[(since_s, query.id)]] * is_chosen(group, chosen)
        else:
            lanes = [groups.lanes[group] for group, _ in groups.chosen(chosen)]
        total += sum(bisect_right(lane, until_s, key=itemgetter(0)) for lane in lanes)
        entries = islice(merged(lanes, after), query.limit + 1)
        first += ((since_s, id, kind, groups.filed(id)[0]) for since_s, id in entries if since_s <= until_s)
    rows = [_row(messages, *entry) for entry in sorted(first)[: query.limit]]
    return {"rows": rows, "total": total, "next": cursor(rows[-1]) if 0 < len(rows) < len(first) else ""}


def _row(messages: Messages, since_s: float, id: str, kind: str, group: Group) -> ApprovalRow:
    message, progress = messages.get(id)
    sender, error = message.sender, progress.error.message[:ERROR_CHARS_MAX] if progress.error else ""
    # The address of a webhook and the request of a queued effect may hold secrets.
    is_call = group.agent == plain_type(message.recipient) and not message.keep_s
    known = {
        "message": id,
        "run": message.run,
        "project": message.tenant,
        "agent": as_written(f"{group.agent}/{message.recipient.partition('/')[2]}")
        if is_call
        else group.agent,
        "worker": group.agent,
        "capability": message.capability,
        "arguments": codec.as_json(codec.decode(message.payload)) if is_call else None,
        "requested_by": group.person
        or (name_of_key(sender.removeprefix("client/")) if sender.startswith("client/") else ""),
        "is_private": bool(group.owners),
        "since_s": since_s,
        "expires_at_s": None if kind == "failed" else since_s + KEPT_S,
        "mine": True,
    }
    question = f"A message to {group.agent} has {kind}{f': {error}' if error else '.'}"
    return {**row_of(id, kind, known), "question": question, "cause": group.cause}  # type: ignore[typeddict-unknown-key]


def work_span(messages: Messages, id: str) -> WorkSpan | None:
    """Return the span of a message's work, or None if that began as a client's call, under no message's id."""
    message, progress = messages.get(id)
    ids = [*dict.fromkeys((id, message.work_of))]
    while message.key.endswith(f"/{AGAIN}") and message.retry_of not in ids:
        ids.append(message.retry_of)
        if message.retry_of in messages:
            message = messages.get(message.retry_of)[0]
    return WorkSpan(ids, progress.at) if message.work in ("", *ids) else None
