"""Determines who may decide a pending approval or question (`transitions.py`), for both tasks and messages."""

from collections.abc import Collection, Sequence

from ...base.principals import is_same, spelled_in
from ...errors import Denied

PENDING_HINT = "`aip approve` lists your pending approvals"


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


def check_not_excluded(excluded: str, by: str) -> None:
    if excluded and is_same(by, excluded):
        raise Denied(f"{by} requested this, and may not decide it", hint="ask another of its approvers")
