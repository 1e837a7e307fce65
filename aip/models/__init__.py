"""Models as agents, and agents that think with them.

    aip.models           `ModelAgent`, which speaks the vendors' APIs and meters each call; `LLMAgent`; the proxy
    aip.model_routing    which model answers a call, and when: fallbacks and rate limits
    aip.model_input      what a model is shown: history, tools, the context window
    aip.model_profiles   what is known of a model by its name: provider, prices, window, settings

Only this package is public. The others lie below it, since adapters, chats and plans use them without it.
"""

from .agent import ChatAnswer, ModelAgent
from .config import ModelConfig, Prices
from .embeddings import WrongDimensions
from .errors import (
    CutOff,
    Declined,
    EmptyAnswer,
    Filtered,
    Garbage,
    ModelFailed,
    OutputLimitReached,
    PromptTooLong,
    QuotaExhausted,
    RateLimited,
    Rejected,
    Unpriced,
    Unreachable,
    Unstructured,
)
from .exchange import CallLimitReached
from .llm_agent import AskFailed, BadArguments, LLMAgent, LLMConfig, Looped, StepsExhausted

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
