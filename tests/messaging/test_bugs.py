"""A bug ends a message at its second attempt, and shows where it is."""

import random

import pytest

import aip.testing
from aip.messaging import ENDED, Message, Messages
from aip.runtime.agent_error import agent_error
from aip.runtime.journal.records import Record
from aip.testing import ScriptedModel, tool_call

CHAT = f"clerk/user:ada+{'1' * 32}"


@pytest.mark.parametrize(
    ("recipient", "kinds", "attempts"),
    [
        ("clerk/1", [KeyError], 2),
        ("clerk/1", [KeyError, TypeError], 5),
        ("clerk/1", [ValueError], 5),
        (CHAT, [ValueError], 2),
        (CHAT, [ConnectionError], 5),
        (CHAT, [ConnectionError, TypeError, TypeError], 3),
    ],
)
def test_only_the_same_bug_twice_ends_a_message_early(recipient, kinds, attempts):
    messages, made = Messages(), 0
    for written in messages.accept(Message("m-1", "a/1", recipient, "ask", b"", 0.0)):
        messages.apply(Record(0, 0, *written))
    while messages.get("m-1")[1].state not in ENDED:
        messages.apply(Record(0, 0, *messages.begin("m-1", 0.0)))
        error = agent_error(kinds[made % len(kinds)](made), "")
        messages.apply(Record(0, 0, *messages.failed("m-1", error, 0.0, random.Random(0))))
        made += 1
    assert made == attempts


def price() -> int:
    try:
        return {}["cost"]
    except KeyError as error:
        raise ValueError("no price") from error


@pytest.mark.parametrize("tool", [price, "price"])
async def test_tool_error_location_is_logged_but_not_sent_to_the_model(tool, caplog):
    clerk = type("Clerk", (aip.LLMAgent,), {"model": "writer", "tools": [tool]})
    model = ScriptedModel("writer", tool_call("price"), "Sorry.")
    async with aip.testing.platform(clerk, price, model) as p:
        await p.call("clerk/1", "ask", prompt="How much?")
    assert caplog.text.count(f"price raised at {__file__}:") == 1
    assert (
        model.requests[1]["messages"][-1]["content"]
        == "error: ValueError: no price, caused by KeyError: 'cost'"
    )
