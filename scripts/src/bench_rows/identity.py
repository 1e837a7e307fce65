"""Credentials: the price of verifying one, beside the canonical form, hashes and signature check that it cannot do without."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aip.base.formats.canonical_json import canonical
from aip.identity.credential import Kind, issue, verify
from aip.identity.did import did_of, from_multibase, keys_of, method_of
from aip.identity.proof import read_document

from .row import Row, measured

BENCH = "identity"
NOW = 1_800_000_000.0
CALLS, ROUNDS = 500, 15
RATIO_GOAL = 2.0


def rows() -> list[Row]:
    key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    issuer = did_of(key.public_key())
    claims = {f"claim_{number}": f"value {number}" for number in range(8)}
    made = issue(key, Kind.IDENTITY, issuer, claims, name="urn:uuid:1", now=NOW, until=NOW + 60)
    data = json.dumps(made).encode()
    trusted = {issuer: keys_of(issuer)}
    public = trusted[issuer][method_of(issuer)]
    document = {name: value for name, value in made.items() if name != "proof"}
    options = {name: value for name, value in made["proof"].items() if name != "proofValue"}
    signature = from_multibase(made["proof"]["proofValue"])

    def bare() -> None:
        parts = (hashlib.sha256(canonical(part)).digest() for part in (options, document))
        public.verify(signature, b"".join(parts))

    def checked() -> None:
        verify(made, trusted, NOW, is_revoked=lambda found: False)

    floors, whole, read = [], [], []
    for _ in range(ROUNDS):  # In turn, so that a busy machine slows all of them.
        floors.append(_cpu_us(bare))
        whole.append(_cpu_us(checked))
        read.append(_cpu_us(lambda: read_document(data)))
    floor = min(floors)
    return [
        measured(
            BENCH,
            f"verify a credential of {len(data)} bytes",
            [min(whole)],
            "us CPU",
            reference="bare canonical form, hashes and signature check",
            reference_value=floor,
            goal=RATIO_GOAL * floor,
        ),
        measured(BENCH, "read it from text, with all limits", [min(read)], "us CPU"),
    ]


def _cpu_us(act: Callable[[], object]) -> float:
    began = time.process_time()
    for _ in range(CALLS):
        act()
    return (time.process_time() - began) / CALLS * 1e6
