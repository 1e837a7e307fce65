"""The rules for conflicts in docs/reference/semantics.md: what is merged may come in any order, and twice."""

from __future__ import annotations

from contextlib import closing, suppress

import pytest
from hypothesis import given, strategies as st

from aip.consensus.file_table import Batch, Claim, FileTable, Superseded, Write
from aip.errors import NotFound
from aip.governance.kill import PLATFORM, Fence, KillOrder, KillOrders, Level
from aip.governance.kill.settings import Triggers
from aip.governance.kill.triggers import Detectors, QuorumSeen, lift_after_quorum
from aip.governance.session_labels import Fact, SessionLabels


def and_again(items):
    """A list, and the same in another order with each item twice."""
    return st.lists(items, max_size=5).flatmap(
        lambda some: st.tuples(st.just(some), st.permutations(some * 2))
    )


@given(and_again(st.tuples(st.sampled_from(["a/1", PLATFORM]), st.sampled_from(Level))))
def test_merged_kill_orders_keep_the_stricter_level(lists) -> None:
    orders, merged = lists[0], KillOrders()
    for target, level in lists[1]:
        elsewhere = KillOrders()
        elsewhere.apply(KillOrder(target, 0.0, "ada", "", level=level))
        merged.join(elsewhere)
    assert {target: order.level for target, order in merged.standing.items()} == dict(sorted(orders))


@given(and_again(st.sampled_from(["pii", "secret", "web"])))
def test_labels_merge_as_a_union(tmp_path_factory, lists) -> None:
    folder = tmp_path_factory.mktemp("labels")
    with closing(SessionLabels(folder)) as labels:
        for label in lists[1]:
            labels.merge([Fact("s", label, 0.0)])
    (folder / "labels").unlink()  # As in a restored home.
    with closing(SessionLabels(folder)) as labels:
        labels.recount()
        assert (set(labels.seen("s")), labels.count()) == (set(lists[0]), len(set(lists[0])))


@given(and_again(st.tuples(st.sampled_from(["a/1", "a/2"]), st.sampled_from(["b/1", "b/2"]))))
def test_spawn_records_merge_as_a_union(tmp_path_factory, lists) -> None:
    folder = tmp_path_factory.mktemp("fence")
    nodes = [Fence(folder, "one"), Fence(folder, "other")]
    for number, birth in enumerate(lists[1]):
        nodes[number % 2].record_spawn(*birth)
    assert {(parent, child) for parent, some in nodes[0].children().items() for child in some} == set(
        lists[0]
    )


EARLIER = [Claim("old", ("",)), Batch(1, 1, (Write("j", 0, b"a"),))]
LATER = [Claim("new", ("old",)), Batch(2, 1, (Write("j", 1, b"bc"),))]
LEFT_BEHIND = [Batch(1, 2, (Write("j", 1, b"x"),)), Claim("again", ("old",))]


@given(st.permutations([*EARLIER, *LATER, *LEFT_BEHIND] * 2))
def test_the_later_writer_wins(requests) -> None:
    table, stored = FileTable(), []
    for request in [*EARLIER, LATER[0], *requests]:
        with suppress(Superseded):
            table.claim(request) if isinstance(request, Claim) else table.write(
                request, lambda *at: stored.append(at)
            )
    assert (stored, table.term) == ([(1, 0, b"a"), (1, 1, b"bc")], 2)


def order_without_quorum(settings):
    detectors = Detectors(Triggers.model_validate(settings))
    detectors.feed(QuorumSeen(False), 0.0)
    return detectors.feed(QuorumSeen(False), 60.0)


def test_a_lost_quorum_raises_an_order_only_if_that_is_asked_for() -> None:
    assert order_without_quorum({}) is None
    assert order_without_quorum({"lost_quorum": {"enabled": True}}).target == PLATFORM


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("level", [Level.PAUSE, Level.QUARANTINE, Level.TERMINATE])
def test_regaining_quorum_does_not_lower_a_manual_kill_order(tmp_path, level, is_first) -> None:
    fence, automatic = Fence(tmp_path), order_without_quorum({"lost_quorum": {}})
    by_hand = KillOrder(PLATFORM, 0.0, "user:ada", "", level=level)
    for orders in ([by_hand, automatic] if is_first else [automatic, by_hand], [automatic]):
        for order in orders:
            fence.write(order)
        with suppress(NotFound):
            fence.lower(lambda _: lift_after_quorum(fence.history(), 0.0))
        assert fence.orders().standing[PLATFORM].level is level
