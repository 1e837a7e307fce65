"""The table of effects, without any I/O: who counts as another requester, and the records of earlier releases (E2, E13)."""

import msgspec
import pytest
from hypothesis import given, strategies as st

from aip.runtime import codec
from aip.runtime.ports import ANY_REQUEST, EffectGrant, EffectRequest
from aip.runtime.state import effect_table
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.effect_table import ENDINGS, Outcome, State, Step, decide, read

TEN, NINETY = b"a" * 16, b"b" * 16
AGENT = "till@000000000000/shop"
encode = msgspec.msgpack.encode


def call(arguments=TEN, **requester):
    return EffectRequest(arguments, True, **{"task": "", "person": "ada", "agent": ""} | requester)


def done(stored, is_of_connector=False):
    return read(EffectGrant("done", stored), is_of_connector=is_of_connector)


TASK = {"run": "r-1", "task": "pay/0"}


@pytest.mark.parametrize("first", [{}, {"agent": "clerk"}, TASK])
@pytest.mark.parametrize("again", [{}, {"person": "bob"}, {"agent": "clerk"}, TASK, TASK | {"run": "r-2"}])
def test_a_key_answers_only_the_arguments_of_its_call(first, again):
    record = done(effect_table.ended(call(**first), Outcome.RETURNED))
    assert decide(record, call(NINETY, **again)).step is Step.REFUSE
    assert decide(record, call(TEN, **again)).step is Step.REPLAY


@pytest.mark.parametrize(
    ("stored", "asked", "step"),
    [
        ("receipt", EffectRequest(NINETY), Step.REPLAY),
        ({b"given": TEN, b"result": "receipt"}, EffectRequest(TEN), Step.REPLAY),
        ({b"given": TEN, b"result": "receipt"}, EffectRequest(NINETY), Step.REFUSE),
        ({b"given": TEN + b"c", b"result": "receipt"}, call(TEN, person="bob"), Step.REPLAY),
        ({b"given": TEN + b"s", b"result": "receipt"}, call(NINETY), Step.REFUSE),
        (
            {b"given": TEN + b"c", b"result": "receipt", b"task": "/ada"},
            call(TEN, agent="any"),
            Step.REPLAY,
        ),
        ({b"given": TEN + b"c", b"result": "receipt", b"task": "/bob"}, call(NINETY), Step.REFUSE),
        (
            {b"given": TEN + b"c", b"result": "receipt", b"task": "r-1/pay/0"},
            call(TEN, run="r-1", task="pay/0"),
            Step.REPLAY,
        ),
        (
            {b"given": TEN + b"c", b"result": "receipt", b"task": "r-1/pay/0"},
            call(NINETY, run="r-1", task="pay/1"),
            Step.REFUSE,
        ),
    ],
)
def test_a_result_of_an_earlier_release_answers_its_own_arguments(stored, asked, step):
    record = done(encode(stored))
    assert (decide(record, asked).step, codec.decode(record.result)) == (step, "receipt")


def test_the_other_records_of_an_earlier_release_are_read():
    assert done(encode({b"raised": "boom"})) == effect_table.suspected("boom")
    of_connector = done(encode((b"d" * 32, {"status": 200})), is_of_connector=True)
    assert (of_connector.request.arguments, codec.decode(of_connector.result)) == (b"d" * 32, {"status": 200})
    assert read(EffectGrant("doubt", AGENT.encode())) == effect_table.Record(State.OPEN, begun_by=AGENT)
    assert decide(erased := done(None), call()).step is Step.REPLAY
    assert codec.decode(erased.result) is None


@given(st.sampled_from(Outcome), st.binary(max_size=40), st.text(max_size=20))
def test_a_stored_outcome_is_read_as_it_was_written_but_without_the_errors_text(outcome, result, why):
    stored = effect_table.ended(call(), outcome, result, f"TypeError: {why}")
    state = ENDINGS[outcome].state
    assert (
        (stored is None)
        if state is State.NEW
        else done(stored) == effect_table.Record(state, call(), result, "TypeError")
    )


@pytest.mark.parametrize("upgrades", [False, True])
def test_an_entered_result_belongs_to_the_request_that_has_begun(upgrades):
    table, agent = CheckpointTable(), AGENT
    table.apply(table.decide_activate(agent, "cell", 0, False)[1])
    table.apply(table.decide_begin(agent, 1, "pay:k", False, "", call())[1])
    table.apply(table.decide_doubt(effect_table.new_doubt("try", agent, "pay:k", "pay", 0.0, "a crash"))[1])
    if upgrades:
        table.apply(table.decide_release(agent, 1))
        table.apply(table.upgrades.decide_succeed("till@000000000001", ["till@000000000000"]))
        table.apply(table.decide_activate(agent := "till@000000000001/shop", "cell", 0, False)[1])
    table.apply(table.decide_resolve(next(iter(table.doubts)), True, "receipt"))
    record = read(table.decide_find(agent, table.incarnation(agent), "pay:k")[0])
    steps = [decide(record, asked).step for asked in (call(), call(NINETY, person="bob"), ANY_REQUEST)]
    assert steps == [Step.REPLAY, Step.REFUSE, Step.REPLAY]
