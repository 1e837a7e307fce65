"""A correction of a business key is refused before the decision, so the approval stays open (W17)."""

import pytest

from aip.errors import InvalidPayload
from aip.runtime.guard.correction import correct
from aip.runtime.waits import ApprovalWait

ASKED = ApprovalWait(
    run="",
    digest="d",
    question="",
    approvers=(),
    call="c",
    pieces=('{"order": {"id": 7, "note": ""}, "usd": 80}',),
    fixed=("agent_key", "order.id"),
)


@pytest.mark.parametrize("order", [{"id": 8, "note": ""}, {"id": "7", "note": ""}, {"note": ""}, None])
def test_a_part_of_the_key_cannot_be_changed_or_removed(order):
    with pytest.raises(InvalidPayload, match=r"order\.id cannot be corrected"):
        correct(ASKED, {"order": order, "usd": 80}, True, "user:ada", "")


def test_the_values_beside_the_key_can_be_changed():
    changes = {"order": {"id": 7, "note": "dented"}, "usd": 8}
    assert correct(ASKED, changes, True, "user:ada", "").changes == changes
