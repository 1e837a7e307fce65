"""Fixtures of all tests of models: a key to search for, and short pauses."""

from __future__ import annotations

import pytest
from model_kit import KEY

from aip.runtime.backoff import Backoff


@pytest.fixture(autouse=True)
def key(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("WRITER_KEY", KEY)
    return KEY


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pauses between attempts are the same draws, a hundred times shorter."""
    monkeypatch.setattr("aip.models.exchange.BACKOFF", Backoff(initial_s=0.005))
