"""The example's package stands beside its plan, not on the path of the installed platform; the tests put it there."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from types import ModuleType

import pytest
from research_kit import EXAMPLE

sys.path.append(str(EXAMPLE))  # Last, or its agents.py would hide the OpenAI Agents SDK from other tests.


@pytest.fixture(scope="session")
def agents() -> ModuleType:
    """Under a name of its own: every example has an `agents.py`."""
    spec = importlib.util.spec_from_file_location("research_review_agents", EXAMPLE / "agents.py")
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def plan(agents: ModuleType, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The example's plan. Its module `agents` has that name only during the test."""
    monkeypatch.setitem(sys.modules, "agents", agents)
    return EXAMPLE / "plan.yaml"
