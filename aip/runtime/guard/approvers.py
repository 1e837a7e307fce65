"""Determines who may decide a pending approval or question (`transitions.py`), for both tasks and messages.

A requester may withdraw their request, but not approve it, whatever their role. The first row that fits decides:

    the request                                                         may its requester approve it?
    has `exclude_requester: true`                                       no
    has `exclude_requester: false`                                      yes
    is a confirmation: it names `role:user`, or only the requester      yes
    is the platform's owner's                                           yes
    any other                                                           no
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ...base.principals import is_same, spelled_in
from ..waits import AnyWait, ApprovalWait

PENDING_HINT = "`aip approve` lists your pending approvals"
END_USERS = "role:user"


def approving_role(approvers: Sequence[str], by: str, roles: Collection[str]) -> str | None:
    """Return the first `role:NAME` in `approvers` that is among the `roles` of the person `by`.

    Return "" if `by` is listed by name or the list is empty, and None if `by` may not decide. If `by` is listed with different
    capitalisation, return that spelling, because the guard compares names exactly.
    """
    if not approvers or by in approvers:
        return ""
    if (spelled := spelled_in(approvers, by)) != by:
        return spelled
    held = {f"role:{name}" for name in roles}
    return next((approver for approver in approvers if approver in held), None)


def may_decide(approvers: Sequence[str], excluded: str, by: str, roles: Collection[str]) -> bool:
    return not is_same(by, excluded) and approving_role(approvers, by, roles) is not None


def is_owner(owner: str, by: str, role: str) -> bool:
    """Return whether `by` decides as the platform's owner. `role` is that of a key or of `as_user`; a local client has none."""
    return not role or (by == owner and role not in ("user", "approver"))


def barred(asked: AnyWait, requester: str) -> str:
    """Return `requester` if they may approve their request only as the platform's owner, and otherwise ""."""
    if not isinstance(asked, ApprovalWait) or asked.allows_requester or END_USERS in asked.approvers:
        return ""
    return "" if len(asked.approvers) == 1 and is_same(asked.approvers[0], requester) else requester


def without_confirmation(approved: Sequence[str], requester: str, approvers: Sequence[str]) -> list[str]:
    """Return the names in `approved` that count for `approvers`. A requester who has confirmed has not approved by name."""
    has_confirmed = END_USERS in approved and END_USERS not in approvers and len(approvers) > 1
    return [name for name in approved if not (has_confirmed and is_same(name, requester))]


def excluded_from(asked: AnyWait, requester: str, is_for_owner: bool) -> str:
    """Return the person who may not approve a request, or ""."""
    excluded = asked.excluded if isinstance(asked, ApprovalWait) else ""
    return excluded or ("" if is_for_owner else barred(asked, requester))


def excluded_from_gate(gate: Mapping[str, Any], is_for_owner: bool) -> str:
    """Return the same for a gate in the view of a run."""
    return str(gate.get("excluded") or ("" if is_for_owner else gate.get("requester", "")))
