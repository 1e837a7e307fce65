"""The `delivers` of a trigger names an event, or is refused."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, strategies as st

from aip.errors import AIPError, InvalidPayload, PlanInvalid
from aip.orchestration.event_names import name_of
from aip.orchestration.parse.plan_file import parse

EVENT = {
    "id": "e",
    "type": "paid",
    "data": {"order": "A17", "line": 2, "usd": 1.5, "ok": True, "tags": ["x"]},
}
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents: {shop: {use: "orders:Shop"}}
triggers:
  payments: {webhook: standard, secret: "secret:HOOK", %s}
"""


def test_a_name_has_texts_and_whole_numbers_of_the_event() -> None:
    assert name_of("${{ event.type }}:${{ event.data.order }}/${{ event.data.line }}", EVENT) == "paid:A17/2"
    assert name_of("${{ event.data.tags[0] }}", EVENT) == "x"
    for field in ("usd", "ok", "tags", "missing"):
        with pytest.raises(InvalidPayload, match="cannot be named"):
            name_of(f"paid:${{{{ event.data.{field} }}}}", EVENT)


@pytest.mark.parametrize(
    "written",
    [
        'delivers: "${{ inputs.x }}"',
        'delivers: "a${{ event.id"',
        'delivers: ""',
        "delivers: 7",
        "delivers: a, agent: shop",
    ],
)
def test_a_trigger_that_cannot_deliver_is_refused(written: str) -> None:
    assert parse((PLAN % "delivers: paid").encode(), "plan.yaml").triggers[0]["delivers"] == "paid"
    with pytest.raises(PlanInvalid, match="delivers"):
        parse((PLAN % written).encode(), "plan.yaml")


@given(st.lists(st.sampled_from(["${{", "}}", "event", ".id", ".data", "[", "'", " ", "é", "1"]), max_size=8))
def test_any_text_gives_a_name_or_an_error_of_aip(parts: list[str]) -> None:
    with suppress(AIPError):
        assert "${{" not in name_of("".join(parts), EVENT)
