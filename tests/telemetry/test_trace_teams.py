"""The cost of a team's children in the trace of their run."""

from __future__ import annotations

from typing import Any

from trace_kit import AGENT, JOURNAL, RUN, T0, VIEW, entry

from aip.telemetry.trace import Node, trace_of

CHILD = f"helper@0123456789ab/{RUN}.helper:child-1-{'a' * 16}"


def nodes(*said: tuple[str, Any]) -> list[Node]:
    """The trace of two calls of one child, with these notes on them."""
    rows = [[id, "", f"{RUN}/find/0/1.2", AGENT, CHILD, "ask", T0 + 5, T0 + 6, ""] for id in ("m1", "m2")]
    notes = [entry("note.team.spent", 6, CHILD, run=RUN, id=id, said=spent) for id, spent in said]
    entries = [*notes, entry("messages", 9, "cell-1#1", run=RUN, rows=rows)]
    return list(trace_of(RUN, VIEW, JOURNAL, entries).root.walk())


def test_each_call_of_a_child_shows_what_it_has_added_to_the_cost() -> None:
    found = nodes(("m1", {"tokens": 17}), ("m2", {"tokens": 51}))
    assert [one.facts["spent"] for one in found if one.kind == "message"] == [{"tokens": 17}, {"tokens": 34}]


def test_a_cost_without_its_message_or_without_numbers_stays_a_note() -> None:
    found = nodes(("lost", {"tokens": 17}), ("m1", {"tokens": "many"}))
    assert not any("spent" in one.facts for one in found if one.kind == "message")
    assert sum(one.name == "note.team.spent" for one in found) == 2
