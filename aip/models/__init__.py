"""Models as agents, and agents that think with them."""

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
