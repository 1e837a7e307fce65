"""Tracks the running totals that policy rules keep, such as money spent per day, while a call waits for approval.

    stage              what happens to the totals
    on request         `ApprovalWait.totals` stores each total, including the call's amount
    while waiting      the list of approvals shows the current totals and the pending calls (`aip/client/approvals.py`)
    on approval        the approval stores the totals that the approver saw; by default, those of the request
    on the retry       the call needs a new approval if a total has grown beyond its approved value (`turns/review.py`)

The retry checks the totals and reserves the call's amount in one operation, so no other call can come between.

Each call of a selection is approved up to the total that all of them reach together (`selection_totals`). So they pass in any
order, and if anything else adds to the sum meanwhile, the calls that would exceed that total ask again.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from ...errors import UsageError
from ..waits import ApprovalWait, RuleTotal, WaitRequest
from .approval import TOTAL, Grant, Grants

if TYPE_CHECKING:
    from ...results.approvals import ApprovalRow, SelectionTotal, TotalRow
    from .checks import Recall

MILLIONTHS = 10**6
TOTAL_MAX = 9 * 10**12  # The largest total that a rule can have.
# An approval identifies each running total by this many characters of the total's key, enough to tell one call's totals apart.
KEY_CHARS = 12


def figure(millionths: int) -> str:
    return f"{(Decimal(millionths) / MILLIONTHS).normalize():,f}"


def would_be(millionths: int) -> str:
    return f"the total would be {figure(millionths)}"


def in_millionths(number: float) -> int:
    return math.ceil(Decimal(repr(number)) * MILLIONTHS)


def seen_totals(totals: Any) -> dict[str, int]:
    """Validate the running totals that an approver saw, and return {policy rule: total in millionths}. Raises `UsageError`."""
    try:
        seen = {entry["rule"]: entry["total"] for entry in totals}
        if all(
            type(rule) is str and type(total) in (int, float) and 0 <= total <= TOTAL_MAX
            for rule, total in seen.items()
        ):
            return {rule: in_millionths(total) for rule, total in seen.items()}
    except TypeError, KeyError:
        pass
    raise UsageError(
        f"invalid totals: {totals!r:.80}",
        hint='pass the `totals` of the listed approval, such as [{"rule": "rules.daily", "total": 700}]',
    )


def grown(asked: ApprovalWait, seen: Mapping[str, int]) -> dict[str, int]:
    """Return the running totals that an approval accepts, by policy rule.

    `asked` has the totals at the time of the request, and `seen` has the totals that the approver saw. The higher value counts.
    A binding total (`is_binding`) already limits the approval, so it is returned only if the approver saw a higher value.
    """
    return {
        counted.rule: max(seen[counted.rule], counted.total)
        for counted in asked.totals
        if counted.rule in seen and (seen[counted.rule] > counted.total or not counted.is_binding)
    }


def total_grants(asked: ApprovalWait, seen: Mapping[str, int]) -> list[Grant]:
    """Return one `Grant` (a stored permission) for each running total that limits the approval.

    `seen` maps policy rules to the totals that the approver accepted. These replace the totals in the request `asked`. A grant
    stores the total minus the call's own amount, since the approver may correct that amount.
    """
    return [
        Grant(
            asked.digest,
            f"{TOTAL}{counted.key[:KEY_CHARS]}:{seen.get(counted.rule, counted.total) - counted.amount}",
        )
        for counted in asked.totals
        if counted.is_binding or counted.rule in seen
    ]


def approved_total(grants: Grants, digests: Iterable[str], counted: RuleTotal) -> int | None:
    """Return how high an approver allowed the running total `counted` to go; None if no approval limits it.

    `digests` identify the approved calls. They are tried in order, and the first limit found is returned.
    """
    start = f"{TOTAL}{counted.key[:KEY_CHARS]}:"
    for digest in digests:
        for grant in grants:
            if grant.digest == digest and grant.by.startswith(start):
                return int(grant.by.removeprefix(start)) + counted.amount
    return None


def covers_totals(
    grants: Grants, digests: Sequence[str], recall: Recall, totals: Iterable[RuleTotal]
) -> bool:
    """Return whether `totals` are still at most what the approvers of `digests` accepted, and make `recall` keep them so."""
    for counted in totals:
        if (approved := approved_total(grants, digests, counted)) is not None:
            if counted.total > approved:
                return False
            recall.approve_up_to(counted.key, approved)
    return True


def total_rows(asked: WaitRequest) -> list[TotalRow]:
    return [
        {
            "rule": counted.rule,
            "total": counted.total / MILLIONTHS,
            "asked_total": counted.total / MILLIONTHS,
            "amount": counted.amount / MILLIONTHS,
            "waiting_calls": None,
            "waiting_amount": None,
            "key": counted.key,
            "period": counted.period,
            "is_binding": counted.is_binding,
        }
        for counted in asked.totals
    ]


def sum_before(total: TotalRow, *, as_asked: bool = False) -> int:
    """Return a running total without the call's own amount, in millionths: its current value, or that at the request."""
    return in_millionths(total["asked_total" if as_asked else "total"]) - in_millionths(total["amount"])


def selection_totals(rows: Iterable[ApprovalRow]) -> list[SelectionTotal]:
    """Return what each running total becomes if the calls of all `rows` are approved."""
    by_key: dict[str, list[TotalRow]] = {}
    for total in (total for row in rows for total in row["totals"]):
        by_key.setdefault(total["key"], []).append(total)
    return [
        {
            "rule": totals[0]["rule"],
            "key": key,
            "calls": len(totals),
            "before": (before := max(map(sum_before, totals))) / MILLIONTHS,
            "amount": (amount := sum(in_millionths(total["amount"]) for total in totals)) / MILLIONTHS,
            "total": (before + amount) / MILLIONTHS,
        }
        for key, totals in by_key.items()
    ]


def as_of_now(
    row: ApprovalRow, sums: Mapping[str, int], waiting: Mapping[str, tuple[int, int]]
) -> ApprovalRow:
    """Return the row updated with the current totals.

    `sums` maps each total's key to its current value, and `waiting` to the count and the amount of the calls that await
    approval.
    """
    question, totals = row["question"], list["TotalRow"]()
    for before in row["totals"]:
        asked, amount = in_millionths(before["asked_total"]), in_millionths(before["amount"])
        total, (calls, amounts) = sums[before["key"]] + amount, waiting.get(before["key"], (1, amount))
        calls, amounts = max(0, calls - 1), max(0, amounts - amount)
        text = would_be(total) + (f", and was {figure(asked)} when this was asked" if total != asked else "")
        if calls:
            text += f"; {'1 other call waits' if calls == 1 else f'{calls:,} other calls wait'} to add {figure(amounts)}"
        start, found, end = question.partition(f"({would_be(asked)})")
        is_named = found and before["rule"] == row["rule"]
        question = f"{start}({text}){end}" if is_named else f"{question} ({before['rule']}: {text})"
        now = {"total": total / MILLIONTHS, "waiting_calls": calls, "waiting_amount": amounts / MILLIONTHS}
        totals.append({**before, **now})  # type: ignore[typeddict-item]
    return {**row, "question": question, "totals": totals}
