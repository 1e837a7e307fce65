"""A version of a framework whose hooks would not be called is refused at its import."""

from __future__ import annotations

import ast
import importlib
import re
from pathlib import Path

import pydantic_ai.agent
import pytest
from pydantic_ai.capabilities import AbstractCapability

import aip.adapters
from aip.errors import UsageError
from aip.runtime.turns import frameworks, private_names


@pytest.mark.parametrize("method", ["prepare_model_request", "wrap_tool_execute", "on_model_request_error"])
def test_pydantic_ai_is_refused_without_a_method_that_the_guard_overrides(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(AbstractCapability, method)
    with pytest.raises(UsageError, match=f"cannot guard this version of pydantic_ai: .*{method}"):
        frameworks._hook("pydantic_ai.agent", pydantic_ai.agent)


@pytest.mark.parametrize(
    ("group", "name"),
    [
        ("langgraph.pregel", "langgraph.pregel._moved:SyncPregelLoop"),
        ("langgraph.pregel", "langgraph.pregel._loop:Renamed"),
        ("agents", ":OpenAIProvider._renamed"),
    ],
)
def test_a_version_without_a_private_name_is_refused(group, name, monkeypatch):
    module = importlib.import_module(group)
    monkeypatch.setitem(private_names.PRIVATE_NAMES, group, (name,))
    with pytest.raises(UsageError, match=r"(?i)cannot guard this version of .*(moved|renamed)"):
        frameworks._hook(group, module)


def test_a_version_whose_hooked_module_has_moved_is_refused(monkeypatch):
    monkeypatch.setitem(frameworks.HOOKS, "pydantic_ai.moved", "pydantic_ai_hooks:install")
    with pytest.raises(UsageError, match=r"has no module pydantic_ai\.moved"):
        frameworks._hook("pydantic_ai", pydantic_ai)


def test_each_private_name_that_an_adapter_uses_is_listed():
    used, own = (
        set(),
        {"_getframe", "_get_running_loop", "_replace", "_asdict", "_saver", "_run", "_arun", "_stream"},
    )
    for path in Path(aip.adapters.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Attribute(value=ast.Name("self"), ctx=ast.Store()):
                    own.add(node.attr)
                case ast.FunctionDef() | ast.AsyncFunctionDef():
                    own.add(node.name)
                case ast.AnnAssign(target=ast.Name(name)):
                    own.add(name)
                case ast.Attribute():
                    used.add(node.attr)
                case ast.Constant(str(text)) if re.fullmatch(r"[a-z_.]+", text):
                    used.update(text.split("."))
                case ast.ImportFrom(level=0):
                    used.update(node.module.split("."), (alias.name for alias in node.names))
    listed = set(re.findall(r"\w+", str([private_names.PRIVATE_NAMES, private_names.OPTIONAL_NAMES])))
    private = {name for name in used if re.match("_(?!aip)[A-Za-z]", name)}
    assert "_filter_injected_args" in private
    assert private - own - listed == set()
