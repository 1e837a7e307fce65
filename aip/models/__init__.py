"""Models as agents, and agents that use models. Begin with `llm_agent.py`, the loop of a model and its tools.

    module     contents
    agent.py   `ModelAgent`, which calls the vendors' APIs and meters each call
    proxy      the same metered access, for programs that call a vendor's API themselves
    routing    which model answers a call, and when: fallbacks and rate limits
    input      what a model is shown: history, tools, the context window
    profiles   what is known about a model from its name: provider, prices, context window, settings

Plans, chats and adapters use `routing`, `input` and `profiles` without needing the agent classes, so those classes are imported
on first use. The errors are imported eagerly, because an error from another process can be restored to its class only if that
class is defined.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from .errors import (
    AskFailed,
    BadArguments,
    CallLimitReached,
    CutOff,
    Declined,
    EmptyAnswer,
    Filtered,
    Garbage,
    Looped,
    ModelFailed,
    OutputLimitReached,
    PromptTooLong,
    QuotaExhausted,
    RateLimited,
    Rejected,
    StepsExhausted,
    Unpriced,
    Unreachable,
    Unstructured,
    WrongDimensions,
)

if TYPE_CHECKING:
    from .agent import ChatAnswer, ModelAgent
    from .config import ModelConfig, Prices
    from .llm_agent import LLMAgent
    from .llm_settings import LLMConfig

__all__ = [
    "AskFailed",
    "BadArguments",
    "CallLimitReached",
    "ChatAnswer",
    "CutOff",
    "Declined",
    "EmptyAnswer",
    "Filtered",
    "Garbage",
    "LLMAgent",
    "LLMConfig",
    "Looped",
    "ModelAgent",
    "ModelConfig",
    "ModelFailed",
    "OutputLimitReached",
    "Prices",
    "PromptTooLong",
    "QuotaExhausted",
    "RateLimited",
    "Rejected",
    "StepsExhausted",
    "Unpriced",
    "Unreachable",
    "Unstructured",
    "WrongDimensions",
]

_MODULES = {
    "ChatAnswer": "agent",
    "LLMAgent": "llm_agent",
    "LLMConfig": "llm_agent",
    "ModelAgent": "agent",
    "ModelConfig": "config",
    "Prices": "config",
}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(f".{_MODULES[name]}", __name__), name)
    # Allow access to a submodule after only `import aip.models`.
    if name.isidentifier() and find_spec(f".{name}", __name__):
        return import_module(f".{name}", __name__)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
