"""Sealed bytes open under their own key and name only, whatever was changed."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, seed, settings, strategies as st

from aip.errors import AIPError, Corrupt
from aip.storage.at_rest.sealing import OVERHEAD_BYTES, HomeKeyNeeded, Seal, is_sealed

KEY, OTHER = "3f" * 32, "a1" * 32


def seal_of(key: str) -> Seal:
    return Seal(key, random.Random(7).randbytes)


@seed(1)
@settings(max_examples=100, deadline=None)
@given(data=st.binary(max_size=300), name=st.text(max_size=20), kind=st.sampled_from(["secrets", "keys"]))
def test_sealed_data_round_trips(data: bytes, name: str, kind: str) -> None:
    sealed = Seal(KEY).seal(kind, name, data)
    assert is_sealed(sealed)
    assert len(sealed) == len(data) + OVERHEAD_BYTES
    assert Seal(KEY).open(kind, name, sealed) == data


def test_each_changed_byte_and_each_cut_is_refused() -> None:
    seal = seal_of(KEY)
    sealed = seal.seal("secrets", "A", b"known")
    draws = random.Random(1)
    for at in range(len(sealed)):
        changed = bytearray(sealed)
        changed[at] ^= draws.randrange(1, 256)
        for bad in (bytes(changed), sealed[:at], sealed[at + 1 :]):
            with pytest.raises(AIPError) as told:
                seal.open("secrets", "A", bad)
            assert type(told.value) in (Corrupt, HomeKeyNeeded)
            assert told.value.hint
    with pytest.raises(Corrupt):
        seal.open("secrets", "A", sealed + b"\0")


@pytest.mark.parametrize(("kind", "name"), [("secrets", "B"), ("keys", "A"), ("secrets/A", ""), ("", "A")])
def test_a_moved_file_is_refused(kind: str, name: str) -> None:
    seal = seal_of(KEY)
    with pytest.raises(Corrupt, match="or moved"):
        seal.open(kind, name, seal.seal("secrets", "A", b"known"))


def test_wrong_key_is_distinguished_from_damage() -> None:
    sealed = seal_of(KEY).seal("secrets", "A", b"known")
    with pytest.raises(HomeKeyNeeded, match="encrypted with the key"):
        seal_of(OTHER).open("secrets", "A", sealed)


def test_a_key_that_can_be_guessed_is_refused() -> None:
    with pytest.raises(HomeKeyNeeded, match="could be guessed"):
        Seal("correct horse")


def test_the_format_does_not_change() -> None:
    """Stored homes have these bytes. Computed once with this code; the primitives are tested by `cryptography`."""
    sealed = Seal(KEY, bytes).seal("secrets", "A", b"known")
    assert (
        sealed.hex() == "f86a6dcdcde074590a000000000000000000000000f93d6e2bdf59738be02022c5adcec9cde9e0819f21"
    )
