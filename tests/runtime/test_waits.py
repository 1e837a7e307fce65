"""Several waits as one error."""

from aip.errors import (
    ApprovalDenied,
    ApprovalNeeded,
    EffectInDoubt,
    InputNeeded,
    Sleeping,
    from_record,
    to_record,
)
from aip.runtime.guard.approval import denial, in_durable_work
from aip.runtime.waits import WaitRequest, approval_in, approval_needed, combined, each


def approval(digest: str) -> ApprovalNeeded:
    return approval_needed(
        WaitRequest(run="", digest=digest, question="May it?", approvers=("role:editor",)), digest
    )


def test_a_single_wait_stays_as_it_is() -> None:
    one = approval("a")
    assert combined([one]) is one
    assert each(one) == [one]


def test_nested_waits_cross_the_wire_each_once() -> None:
    inner = combined([Sleeping("late", until_s=9), approval("a"), InputNeeded("q", questions=[{"id": "1"}])])
    more = [approval("b"), approval("a"), Sleeping("soon", until_s=2), EffectInDoubt("d", key="k")]
    whole = combined([inner, *more, InputNeeded("r", questions=[{"id": "1"}, {"id": "2"}])])
    whole = from_record(to_record(whole))
    assert isinstance(whole, ApprovalNeeded)
    assert approval_in(whole) == approval_in(approval("a"))
    assert whole.details["approval"]["digest"] == "a"
    assert [one.message for one in each(whole)] == ["a", "b", "q", "d", "soon"]
    assert each(whole)[2].details["questions"] == [{"id": "1"}, {"id": "2"}]


def test_a_denial_of_any_of_its_approvals_reaches_a_step() -> None:
    both = combined([approval("a"), approval("b")])
    assert [one.details["approval"]["goes_on"] for one in each(in_durable_work(both, {}))] == [True, True]
    assert isinstance(in_durable_work(both, {"b": denial("user:bob", "")}), ApprovalDenied)
