"""A request is held if it may be an earlier business key in another form, and only then (semantics E15)."""

import itertools
from unittest.mock import patch

import pytest

from aip.base.ids import CALL_ROOT
from aip.errors import NotFound, UsageError
from aip.runtime.journal.paged_map import PagedMap
from aip.runtime.ports import Claim, Details, KeyName, KeyUse, LeaveClaim, NoteAct, TakeClaim
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import DayRecord, NamesRecord, decode_record, encode_record
from aip.runtime.state.effect_archive import KEPT_DAYS
from aip.runtime.state.key_names import NAMES_MAX, name_in
from aip.runtime.state.shared_keys import business_key

AGENT = "clerk@000000000000/a"
PAY, TRANSFER, SHIP = (
    KeyName(f"clerk.{name}", "clerk", "", "shop", "settle") for name in ("pay", "transfer", "ship")
)
WIRE = KeyName("bank.wire", "tool-server", "bank", "shop", "wire", ("order",))
MOVED = KeyName("bank2.wire", "tool-server", "bank2", "shop", "wire", ("order",))
numbers = itertools.count()


class Shard:
    def __init__(self) -> None:
        self.table = CheckpointTable()
        self.keep(self.table.decide_activate(AGENT, "cell", 1, False)[1])

    def keep(self, record) -> None:
        if record is not None:
            self.table.apply(decode_record(encode_record(record)))

    def change(self, change) -> Claim:
        claim, record = self.table.decide_claim(AGENT, 1, change, next(numbers))
        self.keep(record)
        return claim

    def ask(
        self, release: str, key: KeyName, value: str = "A", *, ends: bool = True, root: str = "", **use
    ) -> str:
        work = f"w-{next(numbers)}"
        asked = Claim(work=work, arguments=("a",), root=root or work, attempt=work)
        take = TakeClaim(
            key.name,
            value,
            asked,
            (work,),
            Details(agent=AGENT),
            use=KeyUse(release, key, root=asked.root, **use),
        )
        if (claim := self.change(take)).attempt != work:
            return "held" if claim.held else claim.status
        if ends:
            self.change(NoteAct(business_key("", claim.id, work), "act", False))
            self.change(LeaveClaim(key.name, value, work, b"\x01"))
        return "acts"

    def retire(self, name: str, successor: str = "") -> None:
        self.table.apply(self.table.business.names_of("").decide_retire(name, successor))


@pytest.fixture
def shard() -> Shard:
    shard = Shard()
    assert shard.ask("one", PAY) == "acts"
    return shard


def test_keys_that_one_release_has_used_never_hold_each_other(shard):
    assert [shard.ask("one", SHIP), shard.ask("two", PAY, "B"), shard.ask("three", SHIP, "B")] == ["acts"] * 3


def test_a_new_name_is_held_only_for_taken_values_and_in_both_directions(shard):
    assert [shard.ask("two", TRANSFER), shard.ask("two", TRANSFER, "B")] == ["held", "acts"]
    assert [shard.ask("three", TRANSFER), shard.ask("one", PAY, "B")] == ["held", "held"]


def test_a_value_is_taken_before_its_holder_acts(shard):
    assert [shard.ask("one", PAY, "B", ends=False), shard.ask("two", TRANSFER, "B")] == ["acts", "held"]


def test_held_work_shares_a_row_which_closes_when_other_work_uses_both_keys(shard):
    assert ([shard.ask("two", SHIP), shard.ask("two", SHIP)], len(shard.table.doubts)) == (["held"] * 2, 1)
    with pytest.raises(UsageError, match="has no outcome"):
        shard.table.decide_resolve(*shard.table.doubts, False, None)
    assert [shard.ask("two", PAY, "B"), shard.ask("two", SHIP, "B", beside=(PAY,))] == ["acts"] * 2
    assert (shard.table.doubts, shard.ask("two", SHIP)) == ({}, "acts")


def test_a_release_that_keeps_the_old_name_on_another_road_does_not_free_its_values(shard):
    assert [shard.ask("two", PAY, "B"), shard.ask("two", TRANSFER, "C")] == ["acts"] * 2
    assert [shard.ask("two", TRANSFER), shard.ask("two", TRANSFER, "B"), shard.ask("two", PAY, "C")] == [
        "held"
    ] * 3
    shard.retire(PAY.name)
    assert [shard.ask("three", PAY, "D"), shard.ask("three", TRANSFER, "D")] == ["acts"] * 2


@pytest.mark.parametrize("roots", [("m-1", "m-1"), (f"{CALL_ROOT}1",) * 2, ("r-1/pay/0/0", "r-1/ship/0/0")])
def test_two_calls_of_one_piece_of_work_tell_their_keys_apart(shard, roots):
    dispatch = KeyName("clerk.ship", "clerk", "", "shop", "dispatch")
    assert [
        shard.ask("two", key, "B", root=root) for key, root in zip((PAY, dispatch), roots, strict=True)
    ] == ["acts"] * 2
    assert shard.ask("two", dispatch) == "acts"


@pytest.mark.parametrize(("plan", "step"), [("shop", "held"), ("depot", "acts")])
def test_a_key_holds_any_name_of_its_plan_and_no_other_class_of_another_plan(shard, plan, step):
    assert shard.ask("two", KeyName("teller.transfer", "teller", "", plan, "settle")) == step


def test_a_class_and_a_tool_server_of_one_plan_share_a_release(shard):
    steps = [
        shard.ask(release, key, "B", plan_release="first") for release, key in (("one", PAY), ("bank", WIRE))
    ]
    assert [*steps, shard.ask("bank", WIRE, plan_release="second")] == ["acts"] * 3


def test_a_claim_that_was_left_unused_takes_its_traces_back(shard):
    shard.ask("one", PAY, "B", call="B", ends=False)
    assert shard.ask("two", TRANSFER, "order-B", call="B") == "held"
    claim = shard.table.business.get("", shard.table.business.id_of("", PAY.name, "B"))
    shard.change(LeaveClaim(PAY.name, "B", claim.attempt))
    assert shard.ask("two", TRANSFER, "order-B", call="B") == "acts"


def test_traces_last_as_long_as_older_keys_and_are_then_removed(shard):
    def pass_days(count: int) -> int:
        for _ in range(count):
            shard.table.apply(DayRecord(0.0))
        return len(list(shard.table.archive.map.scan(b"\xf4")))

    pass_days(KEPT_DAYS - 1)
    shard.ask("one", PAY, "B", call="B", request="pay B")
    assert (pass_days(KEPT_DAYS), shard.ask("two", TRANSFER, "order-B", call="B")) == (4, "held")
    assert pass_days(1) == 0


def test_a_request_reads_no_more_in_a_larger_store(shard):
    def reads(value: str) -> int:
        with patch.object(PagedMap, "get", autospec=True, side_effect=PagedMap.get) as get:
            shard.ask("two", TRANSFER, value, call=value, request=f"transfer {value}")
        return get.call_count

    first = reads("B")
    for value in map(str, range(200)):
        shard.ask("one", PAY, value, call=value, request=f"pay {value}")
    assert reads("C") == first


def test_an_equal_request_with_another_value_is_held_after_a_release_until_the_key_is_retired(shard):
    assert [shard.ask("one", PAY, value, request=value) for value in "BC"] == ["acts"] * 2
    asked = [shard.ask("two", PAY, f"order-{value}", request=value) for value in "BD"]
    assert [*asked, shard.ask("two", PAY, "B", request="B")] == ["held", "acts", "done"]
    shard.retire(PAY.name)
    assert [shard.ask("three", PAY, f"order-{value}", request=value) for value in "BC"] == ["acts"] * 2


def test_a_key_that_has_varied_within_a_release_may_vary_after_it(shard):
    steps = [
        shard.ask(release, PAY, month, request="rent")
        for release, month in zip(("one", "one", "two"), "JFM", strict=True)
    ]
    assert steps == ["acts"] * 3


def test_an_effect_may_lack_its_key_if_one_release_has_made_it_in_both_ways(shard):
    def is_held(release: str) -> bool:
        keyless = KeyName("", "clerk", "", "shop", "settle", effect="pay")
        return bool(shard.change(KeyUse(release, keyless, lost=(PAY,))).held)

    assert [is_held("two"), is_held("one"), is_held("two")] == [True, False, False]


def test_a_replayed_or_declared_key_holds_nothing(shard):
    assert shard.ask("two", TRANSFER, declared=((PAY.name, ()),)) == "acts"
    assert shard.ask("three", SHIP, beside=(PAY, TRANSFER)) == "acts"


def test_the_old_branch_of_a_patch_does_not_vouch_for_its_release(shard):
    assert [shard.ask("two unpatched", PAY, "B"), shard.ask("two", TRANSFER)] == ["acts", "held"]


def test_successors_share_their_claims_along_a_chain(shard):
    shard.retire(PAY.name, TRANSFER.name)
    assert [shard.ask("two", TRANSFER), shard.ask("two", TRANSFER, "B"), shard.ask("three", SHIP)] == [
        "done",
        "acts",
        "held",
    ]
    shard.retire(TRANSFER.name, SHIP.name)
    assert [shard.ask("three", SHIP), shard.ask("one", PAY, "B")] == ["done", "done"]
    with pytest.raises(UsageError, match="one key already"):
        shard.retire(SHIP.name, PAY.name)


def test_a_retired_name_counts_again_once_a_later_release_uses_it(shard):
    shard.retire(PAY.name)
    assert [shard.ask("one", PAY, "B"), shard.ask("two", SHIP, "B")] == ["acts", "acts"]
    with pytest.raises(NotFound, match="retired already"):
        shard.retire(PAY.name)
    assert [shard.ask("three", PAY), shard.ask("four", TRANSFER)] == ["done", "held"]


@pytest.mark.parametrize(("declared", "step"), [((), "held"), (((WIRE.name, WIRE.by),), "acts")])
def test_a_tool_of_a_renamed_server_is_held(shard, declared, step):
    assert [shard.ask("bank", WIRE, "B"), shard.ask("bank2", MOVED, "B", declared=declared)] == ["acts", step]


def test_the_names_outlast_a_snapshot_and_are_bounded(shard):
    many = tuple(KeyName(f"till.month-{number}", "till") for number in range(NAMES_MAX + 1))
    shard.table.apply(NamesRecord("", "two", many))
    names = CheckpointTable.restore(shard.table.snapshot()).business.names_of("")
    assert (names.of_class("till"), names.of_class("clerk")) == (many[1:], (PAY,))


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("pay:" + business_key("once:clerk.pay/A", "1"), "clerk.pay"),
        (business_key("once:rent/A#2", "1"), "rent"),
        ("pay:A", None),
    ],
)
def test_the_audit_log_shows_the_names_of_earlier_keys(key, name):
    assert getattr(name_in(AGENT, key), "name", None) == name
