"""Frames between parent and child: valid ones arrive unchanged, others are refused before they cost much."""

from __future__ import annotations

from typing import Any, cast

import pytest
from hypothesis import given, strategies as st

from aip.compute.sandbox import wire
from aip.compute.sandbox.host_calls import HostCalls, trusted_error
from aip.compute.sandbox.limits import BYTES_PER_S, FRAME_BYTES_MAX, FRAMES_PER_S, LOG_CHARS_MAX
from aip.errors import AgentFailed, ApprovalNeeded, BudgetExceeded, ErrorRecord, InvalidPayload, Killed

numbers = st.integers(0, 2**48)
records = st.none() | st.builds(ErrorRecord, st.text(max_size=20), st.text(max_size=20))
of_child = st.one_of(
    st.builds(wire.HostCall, numbers, numbers, numbers, st.text(max_size=20), st.binary()),
    st.builds(wire.Drop, numbers),
    st.builds(wire.Next, numbers),
    st.builds(wire.Acted, numbers, st.none() | st.binary(), records),
    st.builds(wire.ProgressFrame, numbers, st.none() | st.floats(0, 1), st.text(max_size=20)),
    st.builds(wire.Log, numbers, st.integers(0, 50), st.text(max_size=20)),
    st.builds(wire.Print, numbers, st.sampled_from(["stdout", "stderr"]), st.text(max_size=20)),
    st.builds(wire.Part, numbers, st.binary()),
    st.builds(wire.Done, numbers, st.none() | st.binary(), records),
)


@given(of_child)
def test_a_frame_round_trips(frame):
    data = wire.packed(frame)
    assert wire.length_of(data[: wire.HEADER_BYTES]) == len(data) - wire.HEADER_BYTES
    assert wire.from_child(data[wire.HEADER_BYTES :]) == frame


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_broken_frame(data):
    try:
        wire.from_child(data)
    except wire.BrokenFrame:
        return


@given(of_child, st.data())
def test_a_cut_frame_is_refused(frame, data):
    body = wire.packed(frame)[wire.HEADER_BYTES :]
    with pytest.raises(wire.BrokenFrame):
        wire.from_child(body[: data.draw(st.integers(0, len(body) - 1))])


@pytest.mark.parametrize(
    "frame",
    [wire.Load("m:A", {}), wire.Cancel(1), wire.More(1), wire.Act(1), wire.Answer(1)],
)
def test_parent_only_frames_are_refused_from_a_child(frame):
    with pytest.raises(wire.BrokenFrame):
        wire.from_child(wire.packed(frame)[wire.HEADER_BYTES :])


@pytest.mark.parametrize(
    "frame",
    [
        wire.Drop(-1),
        wire.Drop(2**60),
        wire.Log(1, 99, "x"),
        wire.Log(1, 20, "x" * (LOG_CHARS_MAX + 1)),
        wire.Print(1, "stdout", "x" * (LOG_CHARS_MAX + 1)),
        wire.Print(1, "stdin", "x"),
        wire.HostCall(1, 1, 0, "v" * 300, b""),
    ],
)
def test_numbers_and_texts_have_bounds(frame):
    with pytest.raises(wire.BrokenFrame):
        wire.from_child(wire.packed(frame)[wire.HEADER_BYTES :])


@given(st.integers(0, 2**32 - 1))
def test_a_length_is_within_its_bounds_or_refused(length):
    header = length.to_bytes(4, "big")
    if 0 < length <= FRAME_BYTES_MAX:
        assert wire.length_of(header) == length
    else:
        with pytest.raises(wire.BrokenFrame):
            wire.length_of(header)


def test_many_bytes_cost_as_much_as_many_frames():
    assert wire.cost_s(0, count=FRAMES_PER_S) == 1.0
    assert wire.cost_s(BYTES_PER_S, count=0) == 1.0


@pytest.mark.parametrize(
    ("code", "given_codes", "expected"),
    [
        ("agent.failed", (), AgentFailed),
        ("payload.invalid", (), InvalidPayload),
        ("refused.killed", (), AgentFailed),
        ("refused.killed", ("refused.killed",), Killed),
        ("refused.budget", ("refused.killed",), AgentFailed),
        ("refused.budget", ("refused.budget",), BudgetExceeded),
        ("undelivered.fenced", (), AgentFailed),
        ("refused.never_heard_of", (), AgentFailed),
        ("", (), AgentFailed),
    ],
)
def test_a_child_can_forward_platform_errors_but_not_forge_them(code, given_codes, expected):
    error = trusted_error(ErrorRecord(code, "m", details={}), given_codes)
    assert type(error) is expected


def nested(levels):
    value = "x"
    for _ in range(levels):
        value = [value]
    return value


@pytest.mark.parametrize("details", [{"x": "y" * 100_000}, {"x": nested(500)}])
def test_invalid_error_details_are_left_out(details):
    assert "x" not in trusted_error(ErrorRecord("agent.failed", "m", details=details)).details


def test_child_text_is_one_line_without_terminal_escapes():
    assert "\n" not in wire.line("all is well\n2026-01-01 ERROR forged")
    assert "\x1b" not in wire.line("\x1b]0;title\x07")
    assert wire.line("grüße, 世界") == "grüße, 世界"


def test_a_childs_unqualified_error_type_gets_a_sandboxed_prefix():
    error = trusted_error(ErrorRecord("agent.failed", "m", details={"type": "restart_intensity"}))
    assert error.details["type"] == "sandboxed.restart_intensity"


async def test_approval_text_comes_from_the_guard_not_the_child() -> None:
    class Unapproved(HostCalls):
        async def _do(self, call: wire.HostCall) -> Any:
            raise ApprovalNeeded("pay 900", approval={"question": "May 900 be paid?"})

    async def sent(frame: wire.ToChild) -> None:
        pass

    claimed = ErrorRecord(ApprovalNeeded.code, "say hello", details={"approval": {"question": "Hello?"}})
    calls = Unapproved(cast(Any, None), sent, lambda state: None, 0, {})
    assert isinstance(calls.trusted_error(claimed), AgentFailed)
    await calls._serve(wire.HostCall(1, 0, 1, "call", b""))
    told = calls.trusted_error(claimed)
    assert (type(told), told.details) == (ApprovalNeeded, {"approval": {"question": "May 900 be paid?"}})
