"""The rules for a person's decision, shared by gates of runs, messages at the broker, and the lists of both.

An approval is stored with the work that waits for it: in the journal of its run (`aip/orchestration/decision.py`), or of its
message (`aip/messaging/approvals.py`). So one write both records the decision and releases the work, and that journal orders it
against expiry and cancellation. A common store would need a commit across two processes for each of these.
"""

from collections.abc import Collection, Sequence

from ...errors import Denied, UsageError
from ...principals import is_same, spelled_in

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


def not_an_approver(approvers: Sequence[str], by: str, what: str, **details: str) -> Denied:
    hint = f"ask one of its approvers: {', '.join(approvers)}"
    return Denied(f"{by} may not decide {what}", hint=hint, **details, approvers=list(approvers))


def check_not_excluded(excluded: str, by: str) -> None:
    if excluded and is_same(by, excluded):
        raise Denied(f"{by} requested this, and may not decide it", hint="ask another of its approvers")


def check_answer(what: str, answer: object, *, is_wanted: bool) -> None:
    """Raise `UsageError` for a decision that lacks its answer, or has one where it takes none."""
    if is_wanted and answer is None:
        raise UsageError(f"{what} asks for an answer", hint="give it with --answer, or decline with --deny")
    if not is_wanted and answer is not None:
        raise UsageError(f"{what} takes no answer with this decision", hint="leave out the answer")
