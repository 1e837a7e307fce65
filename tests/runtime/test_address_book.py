"""The resolver of addresses, and the takeover of twins in the checkpoint table (A2, A5, A9, A10, E1, R14)."""

import pytest

from aip.errors import Fenced, UsageError
from aip.runtime.addresses import AddressBook, AmbiguousAddress, Service
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import Activated
from aip.runtime.state import twins
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import TakeOverRecord, decode_record, encode_record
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


def lent(agent: str) -> CheckpointTable:
    """Return a table in which a service's agent has stored a state and an effect in doubt for a caller of its twin."""
    table = CheckpointTable()
    incarnation = start(table, agent, b"130").incarnation
    table.apply(decode_record(encode_record(twins.decide_heir(table, agent))))
    assert twins.decide_heir(table, agent) is None
    assert not twins.may_have_twins(table, agent)
    table.apply(table.decide_begin(agent, incarnation, "pay:1", False)[1])
    table.apply(table.decide_doubt(Doubt("d-1", agent, "pay:1", "pay", 0.0, "it was cut off"))[1])
    return table


def forget(table: CheckpointTable, *conversations: str) -> CheckpointTable:
    for record in twins.decide_end(table, [RUN]):
        table.apply(decode_record(encode_record(record)))
    for record in table.decide_forget([RUN], conversations)[0]:
        table.apply(record)
    return CheckpointTable.restore(table.snapshot())


def start_as_the_shard_does(table: CheckpointTable, book: AddressBook, agent: str) -> Activated:
    if not twins.may_have_twins(table, agent):
        return start(table, agent)
    while isinstance(decided := twins.decide_hand_back(table, book, agent), TakeOverRecord):
        table.apply(decided)
    if isinstance(decided := decided or twins.decide_take_over(table, book, agent), Activated):
        return decided
    if decided:
        table.apply(decided)
    return start(table, agent)


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("asked", [TWIN, f"{OLD}/bob", f"{NEW}/{OTHER_RUN}.account:bob"])
def test_the_record_of_an_updated_service_goes_back_to_any_version(asked, has_moved, is_forgotten):
    table = lent(f"{OLD}/{RUN}.wallet:bob")
    table.apply(table.upgrades.decide_succeed(f"{NEW}/{RUN}.wallet", [f"{OLD}/{RUN}.wallet"]))
    if has_moved:
        start(table, BOB)
    assert start_as_the_shard_does(table, book_of(BANK), TWIN).successor == f"bank.wallet@{PUBLIC}/bob"
    table = forget(table) if is_forgotten else table
    started = start_as_the_shard_does(table, book_of(SHOP) if OTHER_RUN in asked else book_of(), asked)
    assert (started.state, started.written_by) == (b"130", "" if OLD in asked else OLD)
    table = forget(table)
    assert table.decide_begin(asked, started.incarnation, "pay:1", False)[0].status == "doubt"
    table.apply(table.decide_resolve("d-1", True, None))
    assert table.decide_begin(asked, started.incarnation, "pay:1", False)[0].status == "done"


def test_a_twin_waits_for_its_heir_which_then_does_not_start_again():
    table = lent(BOB)
    incarnation = start(table, BOB, stays=True).incarnation
    assert start_as_the_shard_does(table, book_of(), TWIN).predecessor == BOB
    table.apply(table.decide_release(BOB, incarnation))
    assert start_as_the_shard_does(table, book_of(), TWIN).state == b"130"
    assert start_as_the_shard_does(table, book_of(), BOB) == Activated(successor=TWIN)


def test_an_upgrade_of_the_twin_neither_hides_its_state_nor_loses_its_heir():
    table = CheckpointTable()
    start(table, f"{OLDEST}/bob", b"130")
    table.apply(table.upgrades.decide_succeed(OLD, [OLDEST]))
    book = AddressBook(Membership(1, services=(Service("bank", {"wallet": OLD}, RUN, PUBLIC),)))
    assert start_as_the_shard_does(table, book, f"{OLD}/{RUN}.wallet:bob").state == b"130"
    table.apply(table.upgrades.decide_succeed(NEW, [OLD]))
    assert start_as_the_shard_does(table, book_of(), TWIN).state == b"130"


def test_nothing_that_was_erased_or_has_expired_goes_back():
    mark = "a" * 32
    agent, twin = f"{NEW}/{RUN}.wallet:user:ada+{mark}", f"{NEW}/user:ada+{mark}"
    assert start(forget(lent(agent)), twin).state == b"130"
    assert len(forget(lent(agent), mark)) == 0
    (erased := lent(agent)).erase(lambda address: address == agent)
    assert start(forget(erased), twin).state is None


def test_an_agent_that_was_only_the_services_own_ends_with_it():
    start(table := CheckpointTable(), BOB, b"130")
    assert len(forget(table)) == 0
