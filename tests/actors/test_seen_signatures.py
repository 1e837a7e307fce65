"""A signature counts once, also after a restart of the registry (semantics B10)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from aip.actors.registry import process
from aip.actors.registry.process import KEPT_S, SeenSignatures
from aip.errors import BulkheadFull
from aip.identity.did import ProofRefused


def test_each_signature_counts_once_and_is_forgotten_when_it_is_too_old(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(process, "SEEN_MAX", 2)
    now = SimpleNamespace(s=1_000.7)
    seen = SeenSignatures(lambda: now.s)

    def reason(name: str, created_s: float) -> str:
        with pytest.raises(ProofRefused) as refused:
            seen.add(name, created_s)
        return str(refused.value.details["reason"])

    seen.add("a", 1_000)
    assert reason("a", 1_000) == "replay"
    assert reason("old", 999) == "expired", "an earlier registry may have known it"
    seen.add("b", 1_001)
    with pytest.raises(BulkheadFull):
        seen.add("c", 1_001)
    now.s += KEPT_S + 1
    seen.add("c", now.s)
    seen.add("d", now.s)
