"""A request for an effect needs a valid stamp, used once, and a grant of the plan."""

from __future__ import annotations

import msgspec
import pytest
from effects_kit import AGENT, NOW, PLATFORM_KEY, World
from hypothesis import given, strategies as st

from aip.errors import PlatformUnavailable
from aip.governance.effects import request_auth as stamps
from aip.governance.effects.request_auth import (
    AGE_S_MAX,
    AHEAD_S_MAX,
    NotGranted,
    Stamp,
    StampInvalid,
    StampVerifier,
    cell_key,
    check_granted,
    granted,
    signed,
)

REQUEST = b"\x80"


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def verifier() -> StampVerifier:
    return StampVerifier(PLATFORM_KEY, lambda: 7)


def test_valid_stamp_is_single_use(world: World, verifier: StampVerifier) -> None:
    stamp = world.stamp(REQUEST)
    verifier.verify(stamp, REQUEST, NOW)
    with pytest.raises(StampInvalid) as caught:
        verifier.verify(stamp, REQUEST, NOW + 1)
    assert caught.value.details["reason"] == "replayed"
    verifier.verify(world.stamp(REQUEST), REQUEST, NOW)


@pytest.mark.parametrize("field", [name for name in Stamp.__struct_fields__ if name != "mac"])
def test_no_field_can_be_altered(world: World, verifier: StampVerifier, field: str) -> None:
    stamp = world.stamp(REQUEST)
    value = getattr(stamp, field)
    other = {str: "x", int: 9, float: NOW + 1, tuple: (("x", "y"),) if field == "labels" else ("x",)}[
        type(value)
    ]
    with pytest.raises(StampInvalid) as caught:
        verifier.verify(msgspec.structs.replace(stamp, **{field: other}), REQUEST, NOW)
    assert caught.value.details["reason"] == "forged"


@given(request=st.binary(max_size=50))
def test_a_stamp_is_for_one_request(request: bytes) -> None:
    stamp = World().stamp(REQUEST)
    if request != REQUEST:
        with pytest.raises(StampInvalid):
            StampVerifier(PLATFORM_KEY, lambda: 7).verify(stamp, request, NOW)


@pytest.mark.parametrize("mac", [b"", b"\0" * 32, b"short"])
def test_a_mac_that_was_made_up_does_not_verify(world: World, verifier: StampVerifier, mac: bytes) -> None:
    with pytest.raises(StampInvalid):
        verifier.verify(msgspec.structs.replace(world.stamp(REQUEST), mac=mac), REQUEST, NOW)


def test_a_cell_cannot_stamp_as_another_nor_an_old_generation_as_the_new_one(
    world: World, verifier: StampVerifier
) -> None:
    stamp = world.stamp(REQUEST)
    for cell, generation in (("cell-2", 1), ("cell-1", 2), ("cell-", 11)):
        forged = signed(stamp, cell_key(PLATFORM_KEY, cell, generation), REQUEST)
        with pytest.raises(StampInvalid):
            verifier.verify(forged, REQUEST, NOW)


@pytest.mark.parametrize(
    ("age_s", "good"),
    [
        (0, True),
        (AGE_S_MAX, True),
        (AGE_S_MAX + 0.1, False),
        (-AHEAD_S_MAX, True),
        (-AHEAD_S_MAX - 0.1, False),
    ],
)
def test_stamp_is_valid_only_within_its_time_window(
    world: World, verifier: StampVerifier, age_s: float, good: bool
) -> None:
    stamp = world.stamp(REQUEST, at=NOW - age_s)
    if good:
        verifier.verify(stamp, REQUEST, NOW)
    else:
        with pytest.raises(StampInvalid) as caught:
            verifier.verify(stamp, REQUEST, NOW)
        assert caught.value.details["reason"] == "stale"


def test_a_replaced_generation_of_a_cell_is_stale(world: World, verifier: StampVerifier) -> None:
    verifier.verify(world.stamp(REQUEST, generation=2), REQUEST, NOW)
    with pytest.raises(StampInvalid, match="replaced by generation 2"):
        verifier.verify(world.stamp(REQUEST, generation=1), REQUEST, NOW)
    verifier.verify(world.stamp(REQUEST, cell="cell-9", generation=1), REQUEST, NOW)


def test_a_forged_stamp_cannot_make_a_living_cell_stale(world: World, verifier: StampVerifier) -> None:
    forged = msgspec.structs.replace(world.stamp(REQUEST), generation=99)
    with pytest.raises(StampInvalid):
        verifier.verify(forged, REQUEST, NOW)
    verifier.verify(world.stamp(REQUEST), REQUEST, NOW)


def test_a_sender_that_knows_a_later_order_is_asked_to_wait(world: World, verifier: StampVerifier) -> None:
    verifier.verify(world.stamp(REQUEST, epoch=7), REQUEST, NOW)
    with pytest.raises(PlatformUnavailable):
        verifier.verify(world.stamp(REQUEST, epoch=8), REQUEST, NOW)


def test_the_memory_of_used_stamps_is_bounded_and_forgets_only_what_is_stale(
    world: World, verifier: StampVerifier, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stamps, "SEEN_MAX", 3)
    first = world.stamp(REQUEST)
    for stamp in (first, world.stamp(REQUEST), world.stamp(REQUEST)):
        verifier.verify(stamp, REQUEST, NOW)
    with pytest.raises(PlatformUnavailable):
        verifier.verify(world.stamp(REQUEST), REQUEST, NOW)
    later = NOW + AGE_S_MAX + AHEAD_S_MAX + 1
    verifier.verify(world.stamp(REQUEST, at=later), REQUEST, later)
    with pytest.raises(StampInvalid):
        verifier.verify(first, REQUEST, later)


def test_short_platform_key_is_refused() -> None:
    with pytest.raises(ValueError, match="at least"):
        StampVerifier(b"short", lambda: 0)


async def test_a_forged_stamp_reaches_nothing_and_is_recorded() -> None:
    world = World()
    await world.activated()
    data = msgspec.msgpack.encode({"say": "hello"})
    forged = signed(world.stamp(data), cell_key(bytes(32), "cell-1", 1), data)
    with pytest.raises(StampInvalid):
        await world.gateway.perform(forged, data)
    assert world.steps == []
    (note,) = world.notes
    assert note[0] == "effect.refused"
    assert (note[1]["code"], note[1]["step"]) == ("refused.stamp", "stamp")
    assert world.bell.rung == []


async def test_a_replayed_stamp_does_not_even_repeat_an_answer() -> None:
    world = World()
    await world.activated()
    data = msgspec.msgpack.encode({"say": "hello"})
    stamp = world.stamp(data, agent=AGENT)
    await world.gateway.perform(stamp, data)
    with pytest.raises(StampInvalid):
        await world.gateway.perform(stamp, data)
    assert len(world.bell.rung) == 1


# Grants ----------------------------------------------------------------------------------------------------------------

POOL = "0123456789ab"
CLERK, READER = f"clerk@{POOL}", f"reader@{POOL}"
TYPES = {"clerk": CLERK, "reader": READER}
GRANTS = granted(TYPES, {"clerk": ["tickets", "mail"], "reader": []})


def asks(
    agent: str = f"{CLERK}/r-1.clerk.0", connector: str = "tickets", cell: str = f"cell-{POOL}-0"
) -> Stamp:
    return Stamp(cell, 1, agent, 1, "m-1", 0, 0.0, "n", connector, "k", 30.0, run="r-1")


@pytest.mark.parametrize("connector", ["tickets", "mail"])
@pytest.mark.parametrize("key", ["r-1.clerk.0", "r-1.clerk.0.1-1", "ada"])
def test_an_agent_may_use_what_the_plan_grants_its_type(connector: str, key: str) -> None:
    check_granted(asks(f"{CLERK}/{key}", connector), GRANTS)


@pytest.mark.parametrize(
    ("stamp", "says"),
    [
        (asks(connector="deploy"), "no connector 'deploy'; they have: mail, tickets"),
        (asks(f"{READER}/r-1.reader.0"), "they have: none"),
        (asks(f"stranger@{POOL}/1"), "stranger"),
        (
            asks("clerk@ba9876543210/r-1.clerk.0", cell="cell-ba9876543210-0"),
            "clerk",
        ),  # Other code of that name.
        (asks(cell="cell-ba9876543210-0"), "does not host"),
        (asks(cell="client-7-1"), "does not host"),
        (asks("clerk/r-1.clerk.0", cell="cell-"), "does not host"),
        (asks("clerk/r-1.clerk.0", cell="cell--0"), "clerk"),
    ],
)
def test_ungranted_connector_is_refused_for_any_agent(stamp: Stamp, says: str) -> None:
    with pytest.raises(NotGranted, match=says):
        check_granted(stamp, GRANTS)


def test_agent_outside_a_run_has_no_grants() -> None:
    with pytest.raises(NotGranted, match="is not part of a run"):
        check_granted(asks(), None)


def test_agents_of_one_type_get_the_intersection_of_their_grants() -> None:
    both = granted({"one": CLERK, "two": CLERK}, {"one": ["tickets", "mail"], "two": ["mail"]})
    check_granted(asks(connector="mail"), both)
    with pytest.raises(NotGranted):
        check_granted(asks(connector="tickets"), both)


async def test_ungranted_effect_is_refused_before_policy_and_ledger() -> None:
    world = World()
    await world.activated()
    world.granted = False
    with pytest.raises(NotGranted):
        await world.effect()
    assert world.steps == ["fence", "grant"]
    assert world.kinds() == ["effect.refused"]
    assert world.notes[0][1]["step"] == "grant"
    assert world.bell.rung == []
