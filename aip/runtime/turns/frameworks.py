"""Installs the hooks of `aip.adapters` in agent frameworks and vendors' SDKs, as an author's code imports them.

A process pays only for what its agents import. Only those of `missing_keys` act outside of a turn.
If a hook cannot be installed, the import fails: the framework would run past the guard.
"""

from __future__ import annotations

import gc
import importlib
import sys
from collections.abc import Sequence
from contextvars import ContextVar, copy_context
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from ...errors import UsageError
from ..current_turn import current_turn as current_turn

# By module, the function in `aip.adapters` that gets it. Its own module must import no framework.
HOOKS = {
    "openai._client": "missing_keys:install_openai",
    "openai._base_client": "vendor_sdk_hooks:install",
    "anthropic._base_client": "vendor_sdk_hooks:install",
    "google.genai._api_client": "vendor_sdk_hooks:install_google",
    "litellm.main": "vendor_sdk_hooks:install_litellm",
    "pydantic_ai.providers": "missing_keys:install_providers",
    "pydantic_ai.models": "missing_keys:install_models",
    "pydantic_ai.embeddings.base": "missing_keys:install_embeddings",
    "langchain_google_genai.chat_models": "missing_keys:install_google",
    "agents": "openai_agents_hooks:install",
    "pydantic_ai.agent": "pydantic_ai_hooks:install",
    "pydantic_ai._output": "pydantic_ai_hooks:install_validators",
    "langchain_core.language_models.chat_models": "langchain_hooks:install_models",
    "langchain_core.tools.base": "langchain_hooks:install_tools",
    "langchain_core.tools.simple": "langchain_functions:install",
    "langchain_core.tools.structured": "langchain_functions:install",
    "langgraph.prebuilt.tool_node": "langgraph_tool_wrappers:install",
    "langgraph.pregel._loop": "langgraph_hooks:install_loops",
    "langgraph.pregel._runner": "langgraph_hooks:install_nodes",
    "langgraph.pregel.main": "langgraph_rewind:install",
}
# These tools of LangChain were made before the hooks, so the code may hold their functions without a guard.
EARLIER_TOOLS: list[str] = []


def place_in_framework() -> dict[ContextVar[Any], Any]:
    """AIP's context variables, if a framework works in this turn. By them a thread's calls belong to its node or tool."""
    turn = current_turn() if "aip.adapters.turn_limits" in sys.modules else None
    if turn is None or turn.keys.adapter is None or turn.keys.adapter.is_older:
        return {}
    return {one: value for one, value in copy_context().items() if one.name.startswith("aip_")}


def watch_imports() -> None:
    """Hook the modules that are imported already, and each further one at its import."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
        if base := getattr(sys.modules.get("langchain_core.tools.base"), "BaseTool", None):
            EARLIER_TOOLS.extend(
                tool.name for tool in gc.get_objects() if type.__subclasscheck__(base, type(tool))
            )
        for name in [name for name in HOOKS if name in sys.modules]:
            _hook(name, sys.modules[name])


def _hook(name: str, module: ModuleType) -> None:
    place, _, function = HOOKS[name].partition(":")
    try:
        getattr(importlib.import_module(f"aip.adapters.{place}"), function)(module)
    except (AttributeError, KeyError) as error:
        raise UsageError(
            f"AIP cannot guard this version of {name.partition('.')[0]}: {error}",
            hint="install a version that docs/guides/adapters.md names",
        ) from error


class _Finder:
    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in HOOKS:
            return None
        others = (one for one in sys.meta_path if one is not cls and hasattr(one, "find_spec"))
        spec = next(filter(None, (one.find_spec(name, path, target) for one in others)), None)
        if spec is not None and spec.loader is not None:
            spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
        return spec


class _Loader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _hook(module.__spec__.name, module)
