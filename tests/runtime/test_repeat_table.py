"""The table of repeats, without any I/O: its rows, the keys that ledgers have stored, and the marks of earlier releases."""

import msgspec
import pytest

from aip.messaging.chat_branches import Place, request_again, request_before
from aip.messaging.chat_log import Chat, Turn
from aip.runtime.ports import EffectGrant, EffectRequest
from aip.runtime.state import effect_table, repeat_table
from aip.runtime.state.repeat_table import STOPS, VERDICTS, Fact, Mark, Placed, Repeat, Verdict, mark_in

CALL = EffectRequest(b"a" * 16, is_call=True, is_exact=True)


@pytest.mark.parametrize("repeat", Repeat)
def test_a_repeat_without_an_exception_never_acts_as_the_first(repeat):
    assert list(VERDICTS[repeat])[-1] is Fact.ANYTHING
    assert repeat_table.judge(repeat) is not Verdict.ACT
    assert (repeat in STOPS) == (
        Verdict.STOP in VERDICTS[repeat].values() and repeat is not Repeat.OUT_OF_ORDER
    )


def as_effect(request: EffectRequest) -> bytes | None:
    return effect_table.ended(request, effect_table.Outcome.RETURNED)


@pytest.mark.parametrize(
    ("stored", "mark"),
    [
        (msgspec.msgpack.encode(Mark("ada", "pay", "user:web", CALL)), Mark("ada", "pay", "user:web", CALL)),
        (msgspec.msgpack.encode(Mark()), Mark()),
        (as_effect(EffectRequest(person="ada")), Mark("ada", request=EffectRequest(person="ada"))),
        (as_effect(CALL), Mark(request=CALL)),
        (msgspec.msgpack.encode(1 + 0x0123456789ABCD), Mark("0123456789abcd")),
        (None, None),
    ],
)
def test_a_mark_of_any_release_is_read(stored, mark):
    assert mark_in(EffectGrant("done", stored)) == mark


def test_keys_are_derived_as_ledgers_have_stored_them():
    key = repeat_table.derived_key("m-1", "step-1", "pay", b"arguments")
    assert key == "m-1:step-1:aip.keyless.aaa22aecda596f4c"
    assert Placed.of("pay", f"{key}#2") == Placed("m-1:step-1", 2, f"pay:{key}")
    (occasion, _) = repeat_table.in_turn("m-1", "team", "m-1:call-1", "", "pay", b"arguments")
    assert occasion[:2] == ("b6ff0c0050f8be5a9438070e", "dd9ae64b83b385e07261190e")
    assert (
        repeat_table.followed_marks("till@000000000000/7", "pay", "rent", "", False)[1]
        == "aip.followed:6df405961049158adec85258"
    )


@pytest.mark.parametrize(
    ("after", "prompt", "request_id"),
    [
        (0, "voucher", "m-2"),  # A third answer.
        (0, "a voucher, please", "m-2"),  # An edit.
        (3, "mail", "m-3"),  # A prompt of the replaced branch.
        (3, "voucher", ""),  # The next turn.
        (2, "mail", ""),
    ],
)
def test_a_turn_answers_the_request_of_the_turn_that_it_replaces(after, prompt, request_id):
    turns = [Turn("m-1", "hi", 0), Turn("m-2", "voucher", 0), Turn("m-3", "mail", 0)]
    turns.append(Turn("m-4", "voucher", 0, back=3, request="m-2"))
    chat = Chat("ada", "c-1", "desk", "desk/1", "", 0, 0, turns=turns)
    assert request_again(Place(chat, after), prompt) == request_id


def test_an_equal_first_message_is_a_new_request_after_an_hour():
    assert [request_before(Turn("m-1", "voucher", 0), now) for now in (3_599, 3_600)] == ["m-1", ""]
