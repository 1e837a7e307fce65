"""Installs the hooks of `aip.adapters` in agent frameworks and vendors' SDKs, when user code imports those packages.

Hooks are installed only for the modules that a process imports. They act only within a turn, except for those of
`adapters/vendors/missing_keys.py`. If a hook cannot be installed, or the hooked module has moved, the import fails, because the
framework would bypass the guard. The network checks of `backstop.py` are installed in the same way.
"""

from __future__ import annotations

import gc
import importlib
import importlib.util
import sys
from collections.abc import Sequence
from contextvars import ContextVar, copy_context
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from ...errors import UsageError
from ..current_turn import current_turn
from ..thread_hooks import hook_anyio
from . import backstop, private_names

# For each module to hook, the installer in `aip.adapters`. The installer's module must not import any framework.
HOOKS = {
    "openai": "vendors.vendor_sdk_hooks:install_openai",
    "anthropic": "vendors.vendor_sdk_hooks:install_anthropic",
    "openai.resources.embeddings": "vendors.vendor_embeddings:install_openai",
    "google.genai.models": "vendors.vendor_embeddings:install_google",
    "opentelemetry.sdk.trace": "calls.application_spans:install",
    "freezegun.api": "frozen_clock:install",
    "litellm.main": "vendors.vendor_sdk_hooks:install_litellm",
    "pydantic_ai.providers": "vendors.missing_keys:install_providers",
    "pydantic_ai.models": "vendors.missing_keys:install_models",
    "langchain_google_genai": "vendors.missing_keys:install_google",
    "agents": "openai_agents_hooks:install",
    "pydantic_ai.agent": "pydantic_ai_hooks:install",
    "pydantic_ai._output": "pydantic_ai_hooks:install_validators",
    "langchain_core.language_models.chat_models": "langchain.langchain_hooks:install_models",
    "langchain_core.tools.base": "langchain.langchain_hooks:install_tools",
    "langchain_core.tools.simple": "langchain.langchain_functions:install",
    "langchain_core.tools.structured": "langchain.langchain_functions:install",
    "langgraph.prebuilt.tool_node": "langchain.langgraph_tool_wrappers:install",
    "langgraph.pregel._loop": "langchain.langgraph_hooks:install_loops",
    "langgraph.pregel._runner": "langchain.langgraph_hooks:install_nodes",
    "langgraph.pregel.main": "langchain.langgraph_rewind:install",
    "langsmith.run_helpers": "langchain.langsmith_order:install",
}
# An attribute that identifies each library, to tell it from a module of the same name such as a user's `agents.py`.
SIGNATURES = {
    "agents": "RunContextWrapper",
    "anthropic": "Anthropic",
    "grpc": "aio",
    "litellm": "completion",
    "openai": "OpenAI",
    "websockets.client": "ClientProtocol",
}
_ANYIO = "anyio._backends._asyncio"  # anyio runs blocking code in threads of its own.
_PACKAGES = (name.rpartition(".")[0] for name in HOOKS if "." in name)
_WATCHED = dict.fromkeys([*backstop.HOOKS, *HOOKS, *private_names.PRIVATE_NAMES, *_PACKAGES, _ANYIO])
# LangChain tools that were created before the hooks were installed. User code may call their functions unguarded.
EARLIER_TOOLS: list[str] = []


def place_in_framework() -> dict[ContextVar[Any], Any]:
    """Return the context variables that tie a new thread's calls to the current framework node or tool."""
    turn = current_turn() if "aip.adapters.calls.turn_limits" in sys.modules else None
    if turn is None or turn.keys.adapter is None:
        # Pass on only the flag that an HTTP request was already checked, since its DNS lookup may run in the new thread.
        return {backstop.IS_CHECKED: True} if backstop.IS_CHECKED.get() else {}
    return {variable: value for variable, value in copy_context().items() if variable.name.startswith("aip_")}


def watch_imports() -> None:
    """Hook the modules that are already imported, and install an import hook for the rest."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
        if base := getattr(sys.modules.get("langchain_core.tools.base"), "BaseTool", None):
            tools = (tool for tool in gc.get_objects() if type.__subclasscheck__(base, type(tool)))
            EARLIER_TOOLS.extend(tool.name for tool in tools if not _is_built_in(tool))
        for name in [name for name in _WATCHED if sys.modules.get(name)]:
            _hook(name, sys.modules[name])


def _is_built_in(tool: Any) -> bool:
    """Return whether LangChain has made this tool for itself, as it does when Sentry or ddtrace imports it."""
    return str(getattr(vars(tool).get("func"), "__module__", "")).startswith("langchain.")


def _hook(name: str, module: ModuleType) -> None:
    if name in SIGNATURES and not hasattr(module, SIGNATURES[name]):
        return
    try:
        private_names.require(name)
        for hooked in HOOKS:
            if hooked.rpartition(".")[0] == name and importlib.util.find_spec(hooked) is None:
                raise ImportError(f"the installed package has no module {hooked}")
        if name in backstop.HOOKS:
            backstop.HOOKS[name](module)
        elif name == _ANYIO:
            hook_anyio(module)
        elif name in HOOKS:
            place, _, function = HOOKS[name].partition(":")
            getattr(importlib.import_module(f"aip.adapters.{place}"), function)(module)
    except (AttributeError, ImportError, KeyError) as error:
        raise UsageError(
            f"AIP cannot guard this version of {name.partition('.')[0]}: {error}",
            hint="install AIP with this framework's extra, which chooses a version: see docs/operate/install.md",
        ) from error


class _Finder:
    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _WATCHED:
            return None
        others = (finder for finder in sys.meta_path if finder is not cls and hasattr(finder, "find_spec"))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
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
