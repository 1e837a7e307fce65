"""Applies one verb to a selection of the inbox.

Each item is decided by the operation that decides a single one, with that operation's right. So a selection can do nothing
that its person could not do row by row, and the audit log has the same entries.

    kind                               approve, deny      resolve            continue          dismiss
    approval; question (only deny)     decide_approval
    doubt                                                 resolve_effect
    failed; stalled (only continue)                                          retry_message     dismiss_messages
    failed_run, abandoned, dropped                                           continue_work     dismiss_work
    failing_update                                                           (rollback)        dismiss_work
    restored                                              "resolve"          "release"         "cancel"

Filters select restored work only if they name its kind, since releasing it may repeat a payment, and cancelling it runs
compensations.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ...base.formats.json_schema import UntrustedSchema
from ...errors import AIPError, Denied, NotFound, UsageError
from ...runtime import codec
from ...runtime.guard.totals import MILLIONTHS, TOTAL_MAX, figure, in_millionths, selection_totals, sum_before
from ...runtime.guard.waiting import place_of
from ...runtime.waits import RESTORED
from .. import restored
from .inbox_rows import INBOX_KINDS, OF_BROKER, ROWS_MAX, VERBS, InboxFilter, matching
from .messages import MessageOperations, retry
from .operation import OPERATE_AGENTS, operation_of
from .waiting_work import WaitingWorkOperations

if TYPE_CHECKING:
    from ...results.approvals import InboxRow, SelectedItem, SelectionDecided
    from ...runtime.guard.restore_record import Action
    from .session import Session

SELECTION_VERBS = ("approve", "deny", "resolve", "continue", "dismiss", "rollback")
_OF_RESTORED: Mapping[str, Action] = {"continue": "release", "resolve": "resolve", "dismiss": "cancel"}


class Order(NamedTuple):
    """A verb with its arguments. `seen` maps the key of each sum that the approver saw to its value before and after."""

    verb: str
    happened: bool
    result: Any
    seen: Mapping[str, tuple[int, int]] | None
    comment: str
    dry_run: bool

    @classmethod
    def of(
        cls, verb: str, happened: bool | None, result: Any, totals: Any, comment: str, dry_run: bool
    ) -> Order:
        """Check the arguments of an operation. Raises `UsageError`."""
        if verb not in SELECTION_VERBS:
            raise UsageError(
                f"a selection takes no verb {verb!r:.40}",
                hint=f"use one of {', '.join(SELECTION_VERBS)}; answer a question with `aip approve ID --answer`",
            )
        if verb == "resolve" and type(happened) is not bool:
            raise UsageError(
                f"`happened` must be True or False, not {happened!r:.40}",
                hint="say whether the effects have happened",
            )
        if (verb != "resolve" and happened is not None) or (result is not None and not happened):
            raise UsageError("only `resolve` takes `happened`, and only what has happened takes a `result`")
        return cls(verb, bool(happened), result, None if totals is None else _seen(totals), comment, dry_run)


def _seen(totals: Any) -> dict[str, tuple[int, int]]:
    try:
        seen = {entry["key"]: (entry["before"], entry["total"]) for entry in totals}
        if all(
            type(value) in (int, float) and 0 <= value <= TOTAL_MAX for two in seen.values() for value in two
        ):
            return {
                key: (in_millionths(before), in_millionths(total)) for key, (before, total) in seen.items()
            }
    except TypeError, KeyError:
        pass
    raise UsageError(f"invalid totals: {totals!r:.80}", hint="pass the `totals` of the dry run")


async def decide(session: Session, chosen: InboxFilter, order: Order, is_all: bool) -> SelectionDecided:
    has_filter = chosen != InboxFilter(ids=chosen.ids)
    if type(is_all) is not bool or bool(chosen.ids) == (is_all or has_filter):
        raise UsageError(
            "select the rows either by their ids, or by filters or `all`", hint="`aip inbox` lists them"
        )
    selected, more = await session.blocking(_selected, session, chosen, order.verb)
    items = {id: _item(id, row, _obstacle(id, row, order)) for id, row in selected.items()}
    rows = [row for id, row in selected.items() if row and items[id]["done"]]
    if order.verb == "approve" and (order.seen is not None or not order.dry_run):
        items |= {row["id"]: _item(row["id"], row, error) for row, error in _over_totals(rows, order.seen)}
        rows = [row for row in rows if items[row["id"]]["done"]]
    totals = selection_totals(rows) if order.verb == "approve" else []
    if not order.dry_run:
        limits = {total["key"]: in_millionths(total["total"]) for total in totals}
        # The oldest go first, so that retried messages keep their order.
        for row in sorted((row for row in rows if row["kind"] != RESTORED), key=place_of):
            try:
                items[row["id"]]["continues"] = await _apply(session, row, order, limits)
            except AIPError as error:
                items[row["id"]] = _item(row["id"], row, error)
                for total in row["totals"] if limits else ():  # No other call may use this one's room.
                    limits[total["key"]] -= in_millionths(total["amount"])
        if held := [row for row in rows if row["kind"] == RESTORED]:
            items |= {item["id"]: item for item in await session.blocking(_end_holds, session, held, order)}
    return {
        "verb": order.verb,
        "dry_run": order.dry_run,
        "items": [*items.values()],
        "totals": totals,
        "more": more,
    }


def _selected(session: Session, chosen: InboxFilter, verb: str) -> tuple[dict[str, InboxRow | None], int]:
    """Return the selected rows by their ids, and the number of those that are too many."""
    if chosen.ids:
        # A run's id may name both its budget and its failure. The row that takes the verb is meant.
        rows = {
            row["id"]: row for row in sorted(matching(session, chosen), key=lambda row: verb in row["verbs"])
        }
        return {id: rows.get(id) for id in chosen.ids}, 0
    kinds = chosen.kinds or tuple(
        kind for kind in INBOX_KINDS if verb in VERBS.get(kind, ()) and kind != RESTORED
    )
    taken = sorted(
        (row for row in matching(session, chosen._replace(kinds=kinds)) if verb in row["verbs"]), key=place_of
    )
    return {row["id"]: row for row in taken[:ROWS_MAX]}, max(0, len(taken) - ROWS_MAX)


def _obstacle(id: str, row: InboxRow | None, order: Order) -> AIPError | None:
    """Return why the verb cannot be applied to a row, as far as the row shows it."""
    if row is None:
        return NotFound(
            f"no row has the id {id[:120]!r}",
            hint="take the row's own id from `aip inbox`, and not that of its message",
        )
    if order.verb not in VERBS[row["kind"]] or (row["mine"] and not row["verbs"]):
        return UsageError(f"cannot {order.verb} this row of the kind {row['kind']}: {row['reason']}")
    if order.verb not in row["verbs"]:
        return Denied(f"it waits for another person, so you may not {order.verb} it")
    if (
        row["kind"] == RESTORED
        and order.verb == "resolve"
        and (not order.happened or order.result is not None)
    ):
        return UsageError(
            "restored work is resolved only as happened, and without a result", hint="or continue it"
        )
    schema = row["schema"] if row["kind"] == "doubt" and order.happened else None
    if schema and (problems := UntrustedSchema(schema).problems(codec.as_json(order.result))):
        fault = "needs a result" if order.result is None else f"returns another type: {'; '.join(problems)}"
        return UsageError(f"{row['capability']} {fault}", hint="give what it would have returned")
    return None


def _over_totals(
    rows: Sequence[InboxRow], seen: Mapping[str, tuple[int, int]] | None
) -> Iterable[tuple[InboxRow, AIPError]]:
    """Yield the rows with a sum that is higher than what the approver saw, or without `seen`, than what the call asked for."""
    together = {total["key"]: in_millionths(total["total"]) for total in selection_totals(rows)}
    for row in rows:
        for total in row["totals"]:
            asked = sum_before(total, as_asked=True) if total["is_binding"] else math.inf
            before, after = (asked, math.inf) if seen is None else seen.get(total["key"], (-1, -1))
            if sum_before(total) > before or together[total["key"]] > after:
                yield (
                    row,
                    Denied(
                        f"the sum of {total['rule']} has changed, and would end at {figure(together[total['key']])}",
                        hint="look at the selection's totals again, and confirm them",
                    ),
                )


async def _apply(session: Session, row: InboxRow, order: Order, limits: Mapping[str, int]) -> list[str]:
    """Decide one row, and return the ids of the work that goes on."""

    async def perform(method: Callable[..., Any], *args: Any, **named: Any) -> Any:
        session.may(operation_of(method).right)
        return await session.perform(method, row["id"], *args, **named)

    if order.verb in ("approve", "deny"):
        totals = [{**total, "total": limits[total["key"]] / MILLIONTHS} for total in row["totals"] if limits]
        await perform(
            WaitingWorkOperations.decide_approval,
            order.verb == "approve",
            comment=order.comment,
            totals=totals,
        )
        return [row["message"] or row["run"]] if order.verb == "approve" else []
    if order.verb == "resolve":
        return [
            *(
                await perform(
                    WaitingWorkOperations.resolve_effect, order.happened, order.result, comment=order.comment
                )
            )["continues"]
        ]
    if row["kind"] not in OF_BROKER:
        return [*(await perform(WaitingWorkOperations._end_stranded, order.verb))["continues"]]
    if order.verb == "continue":
        session.may(operation_of(MessageOperations.retry_message).right)
        return [(await retry(session, row["id"], if_listed=True))["message"]]
    if not await perform(MessageOperations.dismiss_messages):
        raise NotFound(f"message {row['id']} is no longer a dead letter")
    return []


def _end_holds(session: Session, rows: Sequence[InboxRow], order: Order) -> list[SelectedItem]:
    """Decide restored work in one step, as `decide_restored` does, so that a released run finds the events that it waits for."""
    try:
        session.may(OPERATE_AGENTS)
        holds = restored.end_holds(
            session.platform, rows, _OF_RESTORED[order.verb], session.person, order.comment
        )
    except AIPError as error:
        return [_item(row["id"], row, error) for row in rows]
    ended, items = {*holds["ended"]}, list["SelectedItem"]()
    for row, work in ((row, restored.work_of(row)) for row in rows):
        fault = None if work in ended else AIPError(holds["failed"].get(work, f"{work} is no longer held"))
        items.append(_item(row["id"], row, fault))
    return items


def _item(id: str, row: InboxRow | None, error: AIPError | None) -> SelectedItem:
    why = "; ".join(filter(None, (error.message, error.hint))) if error else ""
    return {
        "id": id,
        "done": error is None,
        "error": why,
        "code": error.code if error else "",
        "continues": [],
        "row": row,
    }
