"""E15: a business key lasts on disk, while its result expires and is erased."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st
from test_effect_archive import activate, few, pass_days  # noqa: F401
from test_sleeping_agents import CLERK, Shard, content, new_disk, page_reads, small  # noqa: F401

from aip.errors import UsageError
from aip.runtime import codec
from aip.runtime.ports import (
    ANY_REQUEST,
    Claim,
    Details,
    EffectGrant,
    EffectRequest,
    LeaveClaim,
    NoteAct,
    TakeClaim,
)
from aip.runtime.state import effect_table
from aip.runtime.state.business_keys import ACTS_MAX, State, is_equal, state_of
from aip.runtime.state.checkpoint_records import ForgetRecord
from aip.runtime.state.effect_archive import GENERATION_DAYS, KEPT_DAYS
from aip.runtime.state.repeat_table import business_text
from aip.runtime.state.shared_keys import business_key
from aip.runtime.transcripts.transcript import Superseded

OFFICE, NAME = f"{CLERK}/office", "clerk.pay"


@pytest.fixture
async def new_shard():
    shards: list[Shard] = []
    yield lambda disk=None: shards.append(Shard(disk or new_disk())) or shards[-1]
    for shard in shards:
        await shard.settle()


def change(shard: Shard, asked, agent: str = OFFICE) -> Claim:
    claim, record = shard.table.decide_claim(
        agent, shard.table.incarnation(agent) or activate(shard, agent), asked
    )
    shard.keep(record)
    return claim


def take(
    shard: Shard, value: str, work: str, person: str = "user:ada", follows: str = "", agent: str = OFFICE
) -> Claim:
    asked = Claim(work=work, arguments=("10",), is_effect=True, attempt=work, cell="cell#1")
    return change(
        shard, TakeClaim(NAME, value, asked, (work,), Details(person, agent), (follows, "cell#1")), agent
    )


def pay(shard: Shard, value: str, result: object, person: str = "user:ada", agent: str = OFFICE) -> None:
    key = business_key(f"pay:{value}", take(shard, value, "w-1", person, agent=agent).id, "w-1")
    shard.keep(shard.table.decide_begin(agent, shard.table.incarnation(agent), key, False)[1])
    stored = effect_table.ended(ANY_REQUEST, effect_table.Outcome.RETURNED, codec.encode(result))
    shard.keep(shard.table.decide_end(agent, key, stored))


def state(shard: Shard, value: str, project: str = "") -> State:
    keys = shard.table.business
    return state_of(keys.get(project, keys.id_of(project, NAME, value)))


async def test_a_key_outlasts_its_agent_its_result_and_restarts(new_shard) -> None:
    shard = new_shard(disk := new_disk())
    pay(shard, "A17", "receipt A17")
    pay(shard, "A18", None)
    shard.keep(ForgetRecord([], [OFFICE]))
    pass_days(shard, range(1, KEPT_DAYS + 1))
    assert state(shard, "A17") is State.DONE
    pass_days(shard, range(KEPT_DAYS + 1, KEPT_DAYS + GENERATION_DAYS + 2))
    await shard.settle()
    await shard.journal.compact()
    assert b"receipt A17" not in content(disk)
    assert b"user:ada" not in content(disk)
    restarted = new_shard(disk)
    assert (state(restarted, "A17"), state(restarted, "A18")) == (State.GONE, State.DONE)


async def test_the_last_result_of_a_month_is_kept_for_the_whole_time(new_shard) -> None:
    shard = new_shard()
    pay(shard, "first", "receipt")
    pass_days(shard, range(1, GENERATION_DAYS))
    pay(shard, "last", "receipt")
    pass_days(shard, range(GENERATION_DAYS, GENERATION_DAYS + KEPT_DAYS))
    assert state(shard, "last") is State.DONE


@pytest.mark.parametrize("conversation", ["", "a" * 32])
async def test_erasure_takes_results_off_the_disk_and_leaves_the_keys(new_shard, conversation: str) -> None:
    shard = new_shard(disk := new_disk())
    for mark in "ab":
        pay(shard, mark, f"receipt {mark} of eve", "user:eve", f"{CLERK}/user:eve+{mark * 32}")
    for order in range(50):
        pay(shard, str(order), "receipt of ada")
        await shard.settle()
    shard.table.business.erase("user:eve", "", conversation)
    await shard.journal.compact()
    assert b"receipt a of eve" not in content(disk)
    assert [state(shard, value) for value in "ab0"] == [
        State.GONE,
        State.DONE if conversation else State.GONE,
        State.DONE,
    ]


async def test_a_look_up_reads_as_few_pages_among_many_keys(
    new_shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    shard = new_shard(disk := new_disk())
    for order in range(1_000):
        pay(shard, str(order), "receipt")
    await shard.settle()
    await shard.journal.compact()
    restarted = new_shard(disk)
    reads = page_reads(disk, monkeypatch)
    assert (state(restarted, "500"), state(restarted, "unknown")) == (State.DONE, State.FREE)
    assert len(reads) <= 3 < len(restarted.table.archive.map.named_pages()) / 10


async def test_projects_do_not_share_keys(new_shard) -> None:
    shard = new_shard()
    pay(shard, "A17", "receipt", agent="clerk@acme.000000000001/office")
    assert (state(shard, "A17", "acme"), state(shard, "A17")) == (State.DONE, State.FREE)


async def test_a_holder_that_was_wrongly_taken_for_ended_cannot_act(new_shard) -> None:
    shard = new_shard()
    key = business_key("pay", take(shard, "A17", "w-1").id, "w-1")
    assert take(shard, "A17", "w-2").work == "w-1"
    assert take(shard, "A17", "w-2", follows="w-1").work == "w-2"
    with pytest.raises(Superseded):
        shard.table.decide_begin(OFFICE, 1, key, False)
    with pytest.raises(Superseded):
        change(shard, NoteAct(key, "act", False))
    assert change(shard, LeaveClaim(NAME, "A17", "w-1")).work == "w-2"


@pytest.mark.parametrize(
    ("acts", "failed", "passes_on"), [(1, 0, False), (2, 1, False), (2, 2, True), (ACTS_MAX, ACTS_MAX, False)]
)
async def test_a_claim_passes_on_only_if_each_of_its_acts_has_certainly_failed(
    new_shard, acts: int, failed: int, passes_on: bool
) -> None:
    shard = new_shard()
    key = business_key("", take(shard, "A17", "w-1").id, "w-1")
    for number in range(acts):
        change(shard, NoteAct(key, str(number), False))
    for number in range(failed):
        change(shard, NoteAct(key, str(number), False, has_failed=True))
    assert (take(shard, "A17", "w-2", follows="w-1").work == "w-2") == passes_on


@pytest.mark.parametrize("has_own_keys", [False, True])
async def test_a_class_inherits_only_the_earlier_results_of_the_one_that_it_replaces(
    new_shard, has_own_keys: bool
) -> None:
    shard = new_shard()

    def ask(kind: str, value: str) -> str:
        agent, asked = (
            f"{kind}@000000000001/office",
            Claim(work=(work := kind + value), arguments=("10",), attempt=work),
        )
        claim = change(
            shard, TakeClaim(f"{kind}.pay", value, asked, (work,), Details("user:ada", agent)), agent
        )
        if claim.status:
            return "replay" if is_equal(claim, asked) else "refuse"
        change(shard, NoteAct(business_key("", claim.id, work), "act", False), agent)
        change(shard, LeaveClaim(f"{kind}.pay", value, work, b"\x01"), agent)
        return "act"

    assert [ask("one", "before"), *[ask("two", "own") for _ in range(has_own_keys)]] == ["act"] * (
        1 + has_own_keys
    )
    shard.table.business.rename("two@000000000001/r-1", ["one@000000000001/r-1"])
    assert [ask("one", "since"), ask("two", "new")] == ["act", "act"]
    steps = [ask("two", "before"), ask("two", "since"), ask("one", "new")]
    assert steps == (["act"] * 3 if has_own_keys else ["replay", "refuse", "refuse"])


VALUES = st.lists(st.text(st.characters(codec="ascii"), min_size=1, max_size=200), min_size=1, max_size=3)


@given(VALUES, VALUES)
def test_different_values_have_different_texts(first: list[str], second: list[str]) -> None:
    assert (business_text(first) == business_text(second)) == (first == second)
    assert " " not in business_text(first)


def test_a_value_has_one_text_in_python_in_json_and_in_a_command() -> None:
    assert business_text([7]) == business_text([7.0]) == business_text(["7"])
    assert business_text(["Zoë"]) == business_text(["Zoe\u0308"])


@pytest.mark.parametrize("parts", [[], [""], [None], [True], [1.5], [["A"]], [b"A"]])
def test_a_value_that_identifies_nothing_is_refused(parts: list) -> None:
    with pytest.raises(UsageError, match="business key"):
        business_text(parts)


def begin(shard: Shard, key: str, idempotent: bool = False) -> None:
    shard.keep(shard.table.decide_begin(OFFICE, shard.table.incarnation(OFFICE), key, idempotent)[1])


def ask_as_end_user(shard: Shard, value: str, person: str) -> Claim:
    asked = Claim(work="w-9", arguments=("10",), is_effect=True, attempt="w-9", cell="cell#1")
    return change(shard, TakeClaim(NAME, value, asked, ("w-9",), Details(person, OFFICE), is_outsider=True))


async def test_a_failed_try_frees_no_key_under_which_an_earlier_try_is_open(new_shard) -> None:
    shard = new_shard()
    key = business_key("pay:A17", take(shard, "A17", "w-1").id, "w-1")
    begin(shard, key)
    begin(shard, key, idempotent=True)
    shard.keep(shard.table.decide_end(OFFICE, key, None))
    assert state(shard, "A17") is State.IN_DOUBT
    shard.keep(shard.table.decide_end(OFFICE, key, None, is_verdict=True))
    assert state(shard, "A17") is State.FREE


async def test_an_open_act_stays_its_persons_when_an_operator_asks_for_it(new_shard) -> None:
    shard = new_shard()
    begin(shard, business_key("pay:A17", take(shard, "A17", "w-1").id, "w-1"))
    assert take(shard, "A17", "w-2", "user:sam", follows="w-1").work == "w-2"
    assert [ask_as_end_user(shard, "A17", person).is_of_other for person in ("user:ada", "user:sam")] == [
        False,
        True,
    ]


async def test_an_empty_result_whose_person_is_erased_answers_any_end_user(new_shard) -> None:
    shard = new_shard()
    pay(shard, "A17", None)
    assert ask_as_end_user(shard, "A17", "user:bob").is_of_other
    shard.table.business.erase("user:ada", "")
    assert not ask_as_end_user(shard, "A17", "user:bob").is_of_other


def test_a_record_without_marks_or_requesters_answers_each_equal_request() -> None:
    stored = b"\xc1" + codec.encode(
        ["done", [b"10", False, False, "", None, None, None, "", False], codec.encode(7)]
    )
    asked = EffectRequest(b"10", person="bob", marks=(b"", b"set"), is_outsider=True, callers=("clerk",))
    record = effect_table.read(EffectGrant("done", stored))
    assert effect_table.decide(record, asked).step is effect_table.Step.REPLAY
