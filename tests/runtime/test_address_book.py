"""The resolver of addresses, and the takeover of twins in the checkpoint table (A2, A5, E1, R14)."""

import pytest

from aip.errors import Fenced, UsageError
from aip.runtime.addresses import AddressBook, AmbiguousAddress, Service
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import Activated
from aip.runtime.state import twins
from aip.runtime.state.checkpoint import CheckpointTable, TakeOverRecord, decode_record, encode_record
from aip.runtime.state.doubt import Doubt

RUN, OTHER_RUN = "r-" + "1" * 18, "r-" + "2" * 18
OLDEST, OLD, NEW = (f"account@acme.{digit * 12}" for digit in "abc")
PUBLIC = "acme." + "f" * 12
BANK = Service("bank", {"wallet": NEW}, RUN, PUBLIC, keyed=(f"{NEW}/main",))
SHOP = Service("shop", {"account": NEW}, OTHER_RUN, "acme." + "e" * 12)
BOB, TWIN = f"{NEW}/{RUN}.wallet:bob", f"{NEW}/bob"


def book_of(*services: Service) -> AddressBook:
    types, older = dict.fromkeys((OLDEST, OLD, NEW), "pool"), {NEW: (OLD,), OLD: (OLDEST,)}
    return AddressBook(Membership(1, types=types, predecessors=older, services=services))


@pytest.mark.parametrize(
    ("target", "caller", "address"),
    [
        ("wallet/bob", BOB, BOB),
        ("account/bob", BOB, BOB),
        ("bank.wallet/bob", f"{OLD}/{RUN}.wallet:ada.1-1", BOB),
        ("wallet/a.b", BOB, f"{NEW}/{RUN}.wallet:a=2Eb"),
        ("account/main", BOB, f"{NEW}/main"),
        (f"account/{RUN}.wallet:bob.1-1", BOB, f"{BOB}.1-1"),
        ("memory/bob", BOB, "memory@acme.000000000000/bob"),
        ("account/bob", f"{NEW}/{OTHER_RUN}.clerk.0", TWIN),
        ("wallet/bob", f"{NEW}/{OTHER_RUN}.clerk.0", None),
        ("bank.wallet/bob", f"clerk@acme.{'d' * 12}/x", f"bank.wallet@{PUBLIC}/bob"),
        ("bank.wallet/bob", f"clerk@{'d' * 12}/x", None),
        ("bank.wallet/bob", f"clerk@rival.{'d' * 12}/x", None),
    ],
)
def test_a_short_address_is_resolved_within_the_callers_service_and_project(target, caller, address):
    assert book_of(BANK).resolve(target, caller) == address


def test_a_class_with_two_names_is_ambiguous_unless_one_of_them_is_its_own():
    two = book_of(Service("bank", {"wallet": NEW, "safe": NEW}, RUN, PUBLIC))
    with pytest.raises(AmbiguousAddress, match="wallet, safe"):
        two.resolve("account/bob", BOB)
    assert (two.forwarded(TWIN, RUN), two.twins(BOB)) == ("", [])
    three = book_of(Service("bank", {"wallet": NEW, "account": NEW}, RUN, PUBLIC))
    assert three.resolve("account/bob", BOB) == three.forwarded(TWIN, RUN) == f"{NEW}/{RUN}.account:bob"


def test_a_twins_message_goes_to_the_service_under_every_version():
    book = book_of(BANK)
    assert book.forwarded(f"{OLDEST}/bob", RUN) == BOB
    assert book.forwarded(TWIN, "") == book.public(BOB) == f"bank.wallet@{PUBLIC}/bob"
    assert [book.forwarded(address, "") for address in (BOB, f"{NEW}/main", f"{NEW}/{'k' * 120}")] == [""] * 3
    assert book_of().forwarded(TWIN, RUN) == book_of(BANK, SHOP).forwarded(TWIN, "") == ""
    assert book_of(BANK, SHOP).forwarded(TWIN, RUN) == BOB


def start(
    table: CheckpointTable, agent: str, state: bytes | None = None, *, stays: bool = False
) -> Activated:
    answer, record = table.decide_activate(agent, "cell", 1, False)
    table.apply(record)
    if state is not None:
        table.apply(table.decide_save(agent, answer.incarnation, state))
    if not stays:
        table.apply(table.decide_release(agent, answer.incarnation))
    return answer


def take_over(table: CheckpointTable, record: TakeOverRecord) -> CheckpointTable:
    table.apply(decode_record(encode_record(record)))
    return CheckpointTable.restore(table.snapshot())


def test_an_agent_waits_for_its_twin_and_inherits_its_state_and_its_effect_in_doubt():
    table, book, twin = CheckpointTable(), book_of(BANK), f"{OLD}/bob"
    incarnation = start(table, twin, b"130", stays=True).incarnation
    table.apply(table.decide_begin(twin, incarnation, "pay:1", False)[1])
    table.apply(table.decide_doubt(Doubt("d-1", twin, "pay:1", "pay", 0.0, "it was cut off"))[1])
    assert twins.decide_take_over(table, book, BOB) == Activated(held_by="cell", epoch=1, predecessor=twin)
    table.apply(table.decide_release(twin, incarnation))
    table = take_over(table, twins.decide_take_over(table, book, BOB))

    heir = start(table, BOB, stays=True)
    assert (heir.state, heir.written_by, heir.twin) == (b"130", OLD, twin)
    assert twins.decide_take_over(table, book, BOB) is None
    with pytest.raises(Fenced):
        table.decide_save(twin, incarnation, b"0")
    assert table.decide_begin(BOB, heir.incarnation, "pay:1", False)[0].status == "doubt"
    table.apply(table.decide_resolve("d-1", True, None))
    assert table.decide_begin(BOB, heir.incarnation, "pay:1", False)[0].status == "done"
    assert not table.doubts


@pytest.mark.parametrize(
    ("services", "states", "words"),
    [
        ((BANK,), {BOB: b"1", TWIN: b"2"}, "both have a state"),
        ((BANK,), {f"{OLDEST}/bob": b"1", TWIN: b"2"}, "have different states"),
        ((BANK, SHOP), {TWIN: b"2"}, "with another service"),
    ],
)
@pytest.mark.parametrize("keep", [twins.OWN, TWIN])
def test_an_agent_with_several_states_starts_only_after_a_choice(services, states, words, keep):
    table, book = CheckpointTable(), book_of(*services)
    for agent, state in states.items():
        start(table, agent, state)
    refusal = twins.decide_take_over(table, book, BOB).refusal
    assert words in refusal.message
    assert refusal.hint.endswith("aip agents choose bank.wallet/bob --project acme")
    assert next(twins.conflicts(table, book)).agent == BOB
    with pytest.raises(UsageError, match="is not a state"):
        twins.decide_choice(table, book, BOB, f"{NEW}/ada")
    table = take_over(table, twins.decide_choice(table, book, BOB, keep))
    assert not list(twins.conflicts(table, book))
    assert start(table, BOB).state == states.get(TWIN if keep == TWIN else BOB)
