"""A missing extra or system library ends in an error that names it."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from aip.errors import Unavailable, UserError
from aip.governance.policy.engine import RegoCppEngine
from aip.runtime.agent_error import agent_error
from aip.runtime.turns.agent_type import AgentType


def names(extra: str) -> str:
    return f"pip install 'agent-infrastructure-platform[{extra}]'"


def test_an_agent_that_imports_a_missing_extra_is_told_which(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "needs_openai.py").write_text("from openai import AsyncOpenAI\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "openai", None)
    with pytest.raises(UserError) as at_load:
        AgentType("writer", "needs_openai:Writer", str(tmp_path)).load()
    with pytest.raises(ImportError) as in_a_turn:
        importlib.import_module("openai")
    wrapped = ImportError("the framework's own words")
    wrapped.__cause__ = in_a_turn.value
    hints = [at_load.value.hint, agent_error(in_a_turn.value, "").hint, agent_error(wrapped, "").hint]
    assert hints == [names("openai")] * 3


def test_another_missing_module_names_no_extra() -> None:
    with pytest.raises(ImportError) as raised:
        importlib.import_module("no_such_module")
    assert "pip install" not in agent_error(raised.value, "").hint


def test_a_missing_system_library_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said = "libatomic.so.1: cannot open shared object file: No such file or directory"
    (tmp_path / "regopy.py").write_text(f"raise OSError({said!r})\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "regopy", raising=False)
    with pytest.raises(Unavailable, match=said) as raised:
        RegoCppEngine()
    assert "apt install libatomic1" in raised.value.hint
