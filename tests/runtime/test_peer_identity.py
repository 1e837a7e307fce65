"""Authentication between processes: proofs and seals against forgery and replay (semantics B1, B2)."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st

from aip.runtime.delivery import peer_identity as module
from aip.runtime.delivery.peer_identity import (
    AHEAD_S_MAX,
    SEAL_AGE_S_MAX,
    PeerIdentity,
    PeerNotAuthenticated,
    PeerProver,
    PeerVerifier,
    Seal,
    peer_key,
)

LINK_KEY = b"k" * 32
CELL = PeerIdentity("cell-a", 7)
NOW = 1_000.0
names = st.text("abcxyz0123456789-.", min_size=1, max_size=12)
peers = st.builds(PeerIdentity, names, st.integers(0, 2**40))


def prover(peer: PeerIdentity = CELL, link_key: bytes = LINK_KEY) -> PeerProver:
    return PeerProver(lambda: peer, lambda named: peer_key(link_key, named))


def verifier() -> PeerVerifier:
    return PeerVerifier("cell-b", LINK_KEY)


@given(peers)
def test_a_proof_names_the_peer(peer: PeerIdentity) -> None:
    assert verifier().enter(b"challenge", prover(peer).prove("cell-b", b"challenge")) == peer


@pytest.mark.parametrize(
    ("proof", "reason"),
    [
        (b"", "unproven"),
        (b"\x93garbage", "unproven"),
        (prover(link_key=bytes(32)).prove("cell-b", b"c"), "forged"),
        (prover().prove("cell-c", b"c"), "forged"),
        (prover().prove("cell-b", b"another"), "forged"),
        (PeerProver(lambda: CELL, lambda _: peer_key(LINK_KEY, PeerIdentity("cell-c", 7))).prove("cell-b", b"c"), "forged"),
        (PeerProver(lambda: CELL, lambda _: peer_key(LINK_KEY, PeerIdentity("cell-a", 8))).prove("cell-b", b"c"), "forged"),
    ],
    ids=["none", "no message", "another platform", "another hearer", "an old challenge", "another's key", "another life"],
)  # fmt: skip
def test_an_invalid_proof_is_refused(proof: bytes, reason: str) -> None:
    with pytest.raises(PeerNotAuthenticated) as caught:
        verifier().enter(b"c", proof)
    assert caught.value.details["reason"] == reason


def test_replaced_peer_is_refused_even_on_an_open_connection() -> None:
    one = verifier()
    old = one.enter(b"c", prover().prove("cell-b", b"c"))
    assert one.is_current(old)
    one.enter(b"c", prover(PeerIdentity("cell-a", 8)).prove("cell-b", b"c"))
    assert not one.is_current(old)
    with pytest.raises(PeerNotAuthenticated, match="replaced by generation 8"):
        one.enter(b"c", prover().prove("cell-b", b"c"))
    assert one.enter(b"c", prover(PeerIdentity("cell-c", 1)).prove("cell-b", b"c")).name == "cell-c"


def test_failed_proof_does_not_supersede_a_peer() -> None:
    one = verifier()
    with pytest.raises(PeerNotAuthenticated):
        one.enter(b"c", prover(PeerIdentity("cell-a", 99), bytes(32)).prove("cell-b", b"c"))
    assert one.enter(b"c", prover().prove("cell-b", b"c")) == CELL


@given(st.binary(max_size=40), names, names)
def test_seal_is_bound_to_one_receiver_method_and_payload(payload: bytes, method: str, hearer: str) -> None:
    seal = prover().seal(hearer, method, payload, NOW, b"n")
    assert PeerVerifier(hearer, LINK_KEY).open(seal, method, payload, NOW) == CELL
    for changed in (
        (f"{hearer}!", method, payload),
        (hearer, f"{method}!", payload),
        (hearer, method, payload + b"!"),
    ):
        with pytest.raises(PeerNotAuthenticated, match="does not verify"):
            PeerVerifier(changed[0], LINK_KEY).open(seal, *changed[1:], NOW)


@pytest.mark.parametrize(
    ("age_s", "heard"),
    [(0.0, True), (SEAL_AGE_S_MAX, True), (SEAL_AGE_S_MAX + 0.1, False), (-AHEAD_S_MAX, True), (-AHEAD_S_MAX - 0.1, False)],
)  # fmt: skip
def test_seal_expires(age_s: float, heard: bool) -> None:
    seal = prover().seal("cell-b", "deliver", b"x", NOW - age_s, b"n")
    if heard:
        verifier().open(seal, "deliver", b"x", NOW)
    else:
        with pytest.raises(PeerNotAuthenticated, match=r"s old"):
            verifier().open(seal, "deliver", b"x", NOW)


def test_seal_cannot_be_replayed_within_its_lifetime() -> None:
    one, seal = verifier(), prover().seal("cell-b", "deliver", b"x", NOW, b"n")
    one.open(seal, "deliver", b"x", NOW)
    for later_s in (0.0, SEAL_AGE_S_MAX):
        with pytest.raises(PeerNotAuthenticated, match="used before"):
            one.open(seal, "deliver", b"x", NOW + later_s)
    one.open(prover().seal("cell-b", "deliver", b"x", NOW, b"m"), "deliver", b"x", NOW)


def test_missing_seal_and_seal_of_a_former_generation_are_refused() -> None:
    one = verifier()
    for nothing in (b"", b"\x90"):
        with pytest.raises(PeerNotAuthenticated, match="without a seal"):
            one.open(nothing, "deliver", b"x", NOW)
    one.enter(b"c", prover(PeerIdentity("cell-a", 8)).prove("cell-b", b"c"))
    with pytest.raises(PeerNotAuthenticated, match="replaced"):
        one.open(prover().seal("cell-b", "deliver", b"x", NOW, b"n"), "deliver", b"x", NOW)


@given(st.sampled_from(["peer", "at", "nonce", "mac"]), st.data())
def test_no_part_of_a_seal_can_be_changed(field: str, data: Any) -> None:
    seal = msgspec.msgpack.decode(prover().seal("cell-b", "deliver", b"x", NOW, b"n"), type=Seal)
    other = {"peer": peers, "at": st.floats(NOW - 10, NOW), "nonce": st.binary(), "mac": st.binary()}[field]
    value = data.draw(other.filter(lambda drawn: drawn != getattr(seal, field)))
    changed = msgspec.msgpack.encode(msgspec.structs.replace(seal, **{field: value}))
    with pytest.raises(PeerNotAuthenticated, match="does not verify"):
        verifier().open(changed, "deliver", b"x", NOW)


def test_the_memory_of_a_verifier_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "NAMES_MAX", 3)
    monkeypatch.setattr(module, "SEALS_MAX", 3)
    one = verifier()
    for number in range(5):
        one.enter(b"c", prover(PeerIdentity(f"run-{number}", 1)).prove("cell-b", b"c"))
    assert len(one._newest) == 3
    for number in range(3):
        one.open(prover().seal("cell-b", "m", b"", NOW, bytes([number])), "m", b"", NOW)
    with pytest.raises(Exception, match="more than 3"):
        one.open(prover().seal("cell-b", "m", b"", NOW, b"9"), "m", b"", NOW)
    later = NOW + SEAL_AGE_S_MAX + AHEAD_S_MAX + 1
    one.open(prover().seal("cell-b", "m", b"", later, b"9"), "m", b"", later)
