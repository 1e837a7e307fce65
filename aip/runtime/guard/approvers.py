"""The people who may decide a wait (`transitions.py`), in tasks, in messages and in the lists of both."""

from collections.abc import Collection, Sequence

from ...base.principals import is_same, spelled_in
from ...errors import Denied

PENDING_HINT = "`aip approve` lists your pending approvals"


def approving_role(approvers: Sequence[str], by: str, roles: Collection[str]) -> str | None:
    """The first `role:NAME` among the approvers that a person has; "" if they need none, None if they may not decide.

    One approver is enough. Where none is named, anybody is one. An approver who is this person, with other capitals in their
    address, is returned as a role is: the guard compares grants letter by letter.
    """
    if not approvers or by in approvers:
        return ""
    if (spelled := spelled_in(approvers, by)) != by:
        return spelled
    held = {f"role:{name}" for name in roles}
    return next((one for one in approvers if one in held), None)


def may_decide(approvers: Sequence[str], excluded: str, by: str, roles: Collection[str]) -> bool:
    return not is_same(by, excluded) and approving_role(approvers, by, roles) is not None


def check_not_excluded(excluded: str, by: str) -> None:
    if excluded and is_same(by, excluded):
        raise Denied(f"{by} requested this, and may not decide it", hint="ask another of its approvers")
