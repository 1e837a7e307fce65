"""The limits of an ask, the names of tools, and the memory of a conversation, without a model."""

from __future__ import annotations

import json
import zlib
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings, strategies as st

from aip.errors import (
    AgentFailed,
    AgentLost,
    AIPError,
    BudgetExceeded,
    Cancelled,
    DeadlineExceeded,
    Denied,
    EffectInDoubt,
    InvalidPayload,
    Killed,
    UnknownCapability,
    UsageError,
)
from aip.models.ask_limits import (
    CALLS_AT_ONCE_MAX,
    AskLimits,
    BadArguments,
    Looped,
    StepsExhausted,
)
from aip.models.chat import ToolCall
from aip.models.conversation import EXTRA_BYTES_MAX, Conversation
from aip.models.input.model_tools import (
    NAME_CHARS_MAX,
    RESULT_CHARS_MAX,
    Reference,
    chosen,
    offered,
    result_text,
)

LOOK = offered([("web", "look", {"doc": "Look at a page.", "input": {"type": "object"}})])


def wants(name: str = "look", arguments: Any = None) -> ToolCall:
    text = arguments if isinstance(arguments, str) else json.dumps({} if arguments is None else arguments)
    return ToolCall("c", name, text)


def test_a_call_of_an_offered_tool_is_made() -> None:
    (call,) = AskLimits(LOOK, 8).check((wants(arguments={"at": 1}),))
    assert call.tool is not None
    assert (call.tool.agent, call.tool.capability, call.arguments) == ("web", "look", {"at": 1})


@pytest.mark.parametrize("name", ["delete_everything", "LOOK", "web.look", "look ", "", "aip.describe"])
def test_a_name_that_was_not_offered_is_refused_and_counted(name: str) -> None:
    ask = AskLimits(LOOK, 8)
    (call,) = ask.check((wants(name),))
    assert call.tool is None
    assert call.reply.startswith("refused: there is no tool")
    assert "look" in call.reply
    assert ask.refused == 1


def step(ask: AskLimits, *made: tuple[ToolCall, str | AIPError]) -> list[str]:
    """What the model reads after an answer with these calls and their outcomes."""
    checked = ask.check(tuple(call for call, _ in made))
    results = [
        call.reply or (outcome if isinstance(outcome, str) else ask.failed(call, outcome))
        for call, (_, outcome) in zip(checked, made, strict=True)
    ]
    return ask.end_step(checked, results)


@pytest.mark.parametrize("arguments", ["{", "[1]", "7", "look at this", "\ud800" * 2, '{"x": 1}'])
def test_consecutive_invalid_tool_calls_warn_and_then_end_the_ask(arguments: str) -> None:
    ask, slip = AskLimits(LOOK, 8), (wants(arguments=arguments), InvalidPayload("at: Field required"))
    assert step(ask, slip, slip, slip)[0].startswith("error: ")
    assert "you are stopped" in step(ask, slip)[0]
    with pytest.raises(BadArguments, match="cannot call look"):
        step(ask, slip)


def test_invalid_calls_between_valid_ones_do_not_end_the_ask() -> None:
    ask = AskLimits(LOOK, 8)
    for page in range(20):
        assert "note" not in step(ask, (wants(arguments="{"), ""))[0]
        step(ask, (wants(arguments={"at": page}), "a page"))


@pytest.mark.parametrize("name", ["look", "made_up"])
def test_repeated_call_with_the_same_result_warns_and_then_raises_looped(name: str) -> None:
    ask = AskLimits(LOOK, 8, repeats_max=4)
    read = [step(ask, (wants(name), "queued"))[0] for _ in range(4)]
    assert ["you are stopped" in text for text in read] == [False, False, True, True]
    with pytest.raises(Looped, match="4 times"):
        ask.check((wants(name),))


def test_a_circle_of_calls_is_a_loop_however_its_arguments_are_written() -> None:
    ask = AskLimits(LOOK, 8, repeats_max=2)
    for text in ("{}", '{"a":1,"b":2}', "{}", '{"b": 2, "a": 1}', "{}"):
        step(ask, (wants(arguments=text), "the same"))
    with pytest.raises(Looped):
        ask.check((wants(arguments={"a": 1, "b": 2}),))


@pytest.mark.parametrize("effect", [False, True])
def test_repetition_with_progress_is_no_loop(effect: bool) -> None:
    ask = AskLimits(offered([("web", "look", {"effect": effect})]), 8)
    for percent in range(50):
        assert step(ask, (wants(), f"{percent}%")) == [f"{percent}%"]
    for edit in range(50):
        step(ask, (wants(arguments={"edit": edit}), "saved"))
        assert step(ask, (wants(), "1 test failed")) == ["1 test failed"]


def test_an_effect_is_not_done_a_third_time_without_progress() -> None:
    ask = AskLimits(offered([("", "look", {})]), 8, own_effects={"look"})
    read = [step(ask, (wants(), "paid"))[0][:7] for _ in range(6)]
    assert read == ["paid"] * 2 + ["refused"] * 4
    with pytest.raises(Looped):
        ask.check((wants(),))


def test_a_repeated_ask_gives_the_same_calls_the_same_keys() -> None:
    calls = (wants(arguments={"a": 1}), wants(arguments={"a": 2}))
    first, again = ([call.key for call in AskLimits(LOOK, 8).check(calls)] for _ in range(2))
    assert first == again


def test_too_many_calls_at_once_are_refused_beyond_the_limit() -> None:
    calls = tuple(wants(arguments={"at": index}) for index in range(CALLS_AT_ONCE_MAX + 2))
    checked = AskLimits(LOOK, 8).check(calls)
    assert [call.tool is None for call in checked] == [False] * CALLS_AT_ONCE_MAX + [True, True]


def test_step_limit_raises_steps_exhausted() -> None:
    ask = AskLimits(LOOK, 2)
    ask.begin_step()
    ask.begin_step()
    with pytest.raises(StepsExhausted, match="after 2 steps"):
        ask.begin_step()


@pytest.mark.parametrize(
    "error", [BudgetExceeded("x"), Killed("x"), Cancelled("x"), EffectInDoubt("x"), AgentLost("x")]
)
def test_fatal_tool_errors_end_the_ask(error: AIPError) -> None:
    ask = AskLimits(LOOK, 8)
    (call,) = ask.check((wants(),))
    with pytest.raises(type(error)):
        ask.failed(call, error)


@pytest.mark.parametrize(
    ("error", "reply", "refused"),
    [
        (Denied("not for you"), "refused: not for you", 1),
        (AgentFailed("ValueError: no page"), "error: ValueError: no page", 0),
        (DeadlineExceeded("late"), "error: late", 0),
    ],
)
def test_other_failures_are_told_to_the_model(error: AIPError, reply: str, refused: int) -> None:
    ask = AskLimits(LOOK, 8)
    (call,) = ask.check((wants(),))
    assert ask.failed(call, error) == reply
    assert ask.refused == refused


def test_a_long_result_is_cut_and_says_so() -> None:
    text = result_text("x" * (RESULT_CHARS_MAX + 5))
    assert text.endswith("[cut: 5 more characters]")
    assert result_text({"a": [1]}) == '{"a":[1]}'


# Names of tools -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "agent", "capability"),
    [
        ("researcher", "researcher", ""),
        ("researcher.web.search", "researcher", "web.search"),
        ("tools.git", "tools.git", ""),
        ("tools.git.git_log", "tools.git", "git_log"),
        ("capability:web.search", None, "web.search"),
    ],
)
def test_tool_reference_parses_into_agent_and_capability(
    text: str, agent: str | None, capability: str
) -> None:
    assert Reference.parse(text) == Reference(agent, capability)


@pytest.mark.parametrize("text", ["", "tools", ".search", "researcher.", "capability:", "a b"])
def test_invalid_tool_reference_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="is not a tool"):
        Reference.parse(text)


DESCRIBED = {
    "capabilities": {"web.search": {"doc": "d"}, "web.read": {"doc": "d"}, "follow": {"kind": "stream"}}
}


def test_agent_reference_selects_all_its_capabilities() -> None:
    found = chosen(Reference.parse("researcher"), DESCRIBED)
    assert [name for _, name, _ in found] == ["web.search", "web.read"]
    assert chosen(Reference.parse("researcher.web"), DESCRIBED) == found


@pytest.mark.parametrize("text", ["researcher.web.delete", "researcher.follow"])
def test_unknown_capability_error_lists_the_available_ones(text: str) -> None:
    with pytest.raises(UnknownCapability) as caught:
        chosen(Reference.parse(text), DESCRIBED)
    assert caught.value.hint == "it has: web.read, web.search"


@settings(deadline=None, max_examples=60)
@given(
    st.lists(
        st.tuples(st.none() | st.text(max_size=80), st.text(min_size=1, max_size=80)),
        max_size=40,
        unique=True,
    )
)
def test_tool_names_are_unique_and_valid_for_endpoints(pairs: list[tuple[str | None, str]]) -> None:
    tools = offered([(agent, capability, {}) for agent, capability in pairs])
    assert {(tool.agent, tool.capability) for tool in tools.values()} == set(pairs)
    for name, tool in tools.items():
        assert tool.name == name
        assert 0 < len(name) <= NAME_CHARS_MAX
        assert all(sign.isascii() and (sign.isalnum() or sign in "_-") for sign in name)


def test_too_many_tools_are_refused() -> None:
    with pytest.raises(UsageError, match="a model takes at most 128"):
        offered([("a", f"c{index}", {}) for index in range(129)])


# Memory ---------------------------------------------------------------------------------------------------------------


@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.tuples(st.text(max_size=30), st.text(max_size=30))), st.integers(0, 5), st.integers(0, 120)
)
def test_memory_is_the_last_turns_within_its_bounds_and_survives_a_checkpoint(
    turns: list[tuple[str, str]], turns_max: int, bytes_max: int
) -> None:
    memory = Conversation(turns_max, bytes_max)
    for turn in turns:
        memory.add(*turn)
    texts = [message["content"] for message in memory.messages()]
    assert texts == [text for turn in turns[len(turns) - len(memory) :] for text in turn]
    assert len(memory) <= turns_max
    assert sum(len(text.encode()) for text in texts) <= bytes_max
    again = Conversation(turns_max, bytes_max)
    again.restore(memory.to_state())
    assert list(again.messages()) == list(memory.messages())


def test_conversation_of_an_earlier_version_is_restored_and_keeps_extra_fields() -> None:
    frame = zlib.compress(msgspec.msgpack.encode(("who?", "Ada")))  # As version 2 wrote them.
    memory = Conversation(10, 1_000)
    memory.restore({"version": 2, "turns": [frame]})
    memory.add("and?", "I count", {"reasoning_content": "hm"})
    again = Conversation(10, 1_000)
    again.restore(memory.to_state())
    assert list(again.messages()) == [
        {"role": "user", "content": "who?"},
        {"role": "assistant", "content": "Ada"},
        {"role": "user", "content": "and?"},
        {"role": "assistant", "content": "I count", "reasoning_content": "hm"},
    ]
    memory.add("long", "thoughts", {"reasoning_content": "x" * EXTRA_BYTES_MAX})
    assert not list(memory.messages()), (
        "a turn too large by itself is not remembered, nor what came before it"
    )
