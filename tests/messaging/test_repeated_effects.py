"""The effects of a first message pass on to a new conversation that begins with the same one."""

from __future__ import annotations

import pytest

from aip.messaging.chat_branches import effects_before, repeated
from aip.messaging.chat_log import Chat, Output, Turn
from aip.messaging.turn_log import Event


@pytest.mark.parametrize(
    ("later_s", "is_told", "noticed"),
    [(60, True, ["refund"]), (6 * 86_400, False, ["refund"]), (8 * 86_400, False, [])],
)
def test_earlier_effects_are_shown_to_the_model_for_an_hour_and_the_person_for_a_week(
    later_s: int, is_told: bool, noticed: list[str]
) -> None:
    events = Event("tool_call", "{}", "1", "billing"), Event("tool_result", "paid", "1", "billing")
    first = Turn("m-1", "Refund it", 0, "failed", Output(events), effects={"a": "refund"})
    carried = effects_before(
        Chat("ada", "c-1", "desk", "desk/1", "", 0, 0, turns=[first]), first.prompt, later_s
    )
    second = Turn("m-2", first.prompt, later_s, back=len(carried) + 1, effects={"b": "refund", "c": "mail"})
    chat = Chat("ada", "c-2", "desk", "desk/2", "", 0, 0, turns=[*carried, second])
    assert (any(one.output.events for one in carried), repeated(chat, second)) == (is_told, noticed)


@pytest.mark.parametrize(
    ("before", "now", "noticed"),
    [
        (["ask in the background"], ["refund"], ["ask in the background"]),
        (["refund"], ["ask in the background"], ["refund"]),
        (["ask in the background", "mail"], ["ask in the background"], ["ask in the background"]),
        (["ask in the background"], [], []),
        (["refund"], ["mail"], []),
    ],
)
def test_work_that_was_only_started_matches_any_effect(
    before: list[str], now: list[str], noticed: list[str]
) -> None:
    first = Turn("m-1", "Refund it", 0, "done", effects={name: name for name in before})
    second = Turn("m-2", "Refund it", 1, back=2, effects={name: name for name in now})
    assert repeated(Chat("ada", "c-1", "desk", "desk/1", "", 0, 0, turns=[first, second]), second) == noticed
