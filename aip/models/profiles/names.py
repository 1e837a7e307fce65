"""`PROVIDER:NAME`: the providers of models, and the settings that follow from a model's name.

    models:
      writer: anthropic:claude-sonnet-5-5
      judge: {model: "openai:gpt-6-sol", reasoning: high}
      proxied: {provider: anthropic, model: claude-sonnet-5-5, base_url: "https://proxy.example.com/v1"}

Beside a `base_url` a name is sent as it is written: gateways take names such as `openai:gpt-4o`, and must not get the provider's
key for that.

Written settings go before those from here. Prices and windows are in `catalogue.py`, because they change with a library,
while the parser has to read a stored plan as it did at first.

Addresses and names of keys are those of the `openai` and `anthropic` packages and of pydantic-ai's `providers`; the compatible
endpoints of Gemini, Groq, Mistral and Ollama are those that their users call with the `openai` package.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from .traits import traits_of


class Provider(NamedTuple):
    base_url: str
    key: str  # The usual name of its key; "" if it needs none.
    listed_as: str  # Its id in genai-prices; "" if it runs models on the user's machine.
    api: str = "chat"


PROVIDERS = {
    "anthropic": Provider("https://api.anthropic.com/v1", "ANTHROPIC_API_KEY", "anthropic", "messages"),
    "cerebras": Provider("https://api.cerebras.ai/v1", "CEREBRAS_API_KEY", "cerebras"),
    "deepseek": Provider("https://api.deepseek.com", "DEEPSEEK_API_KEY", "deepseek"),
    "fireworks": Provider("https://api.fireworks.ai/inference/v1", "FIREWORKS_API_KEY", "fireworks"),
    "gemini": Provider("https://generativelanguage.googleapis.com/v1beta/openai", "GEMINI_API_KEY", "google"),
    "groq": Provider("https://api.groq.com/openai/v1", "GROQ_API_KEY", "groq"),
    "mistral": Provider("https://api.mistral.ai/v1", "MISTRAL_API_KEY", "mistral"),
    "ollama": Provider("http://localhost:11434/v1", "", ""),
    "openai": Provider("https://api.openai.com/v1", "OPENAI_API_KEY", "openai", "responses"),
    "openrouter": Provider("https://openrouter.ai/api/v1", "OPENROUTER_API_KEY", "openrouter"),
    "together": Provider("https://api.together.xyz/v1", "TOGETHER_API_KEY", "together"),
    "xai": Provider("https://api.x.ai/v1", "XAI_API_KEY", "x-ai"),
}

# Thinking counts against the limit of an answer, and a model may be silent while it thinks.
THINKING_OUTPUT_TOKENS = 16_384  # Some models that think refuse a higher limit.
ANSWER_TOKENS = 4_096  # Beside a number of tokens for thinking.
SLOW = {"timeout_s": 600.0, "idle_timeout_s": 300.0}  # The vendors' own packages wait ten minutes.


def with_defaults(config: Mapping[str, Any]) -> dict[str, Any]:
    """A model's settings with those that its provider and its thinking imply. `provider` is set if the name had one."""
    name, reasoning = config.get("model"), config.get("reasoning")
    if not isinstance(name, str):
        return dict(config)
    implied: dict[str, Any] = {}
    named: dict[str, str] = {}
    thinks = reasoning not in (None, "none")
    if "base_url" not in config and "provider" not in config and (prefix := provider_in(name)):
        name = name.removeprefix(f"{prefix}:")
        named = {"provider": prefix, "model": name}
    if (provider := PROVIDERS.get(str(named.get("provider") or config.get("provider")))) is not None:
        implied = {"base_url": provider.base_url, "api": provider.api}
        # A server on the user's machine is silent while it loads a model.
        implied |= {"api_key": f"secret:{provider.key}"} if provider.key else SLOW
        thinks = thinks or (reasoning is None and traits_of(name).thinks)
    if thinks:
        needed = reasoning + ANSWER_TOKENS if isinstance(reasoning, int) else 0
        implied |= {**SLOW, "max_output_tokens": max(THINKING_OUTPUT_TOKENS, needed)}
    return {**implied, **config, **named}


def provider_in(model: str) -> str:
    """The provider that a model's name begins with, or ""."""
    prefix, _, name = model.partition(":")
    return prefix if name and prefix in PROVIDERS else ""


def is_relayed(model: str) -> bool:
    """Whether a local Ollama passes requests for this model on to Ollama's cloud (docs.ollama.com, *Cloud*)."""
    return ":" in model and model.lower().endswith((":cloud", "-cloud"))


def how_to_serve(model: str) -> str:
    """The way to a model on the user's machine, for hints."""
    return f"start Ollama (ollama.com) and run `ollama pull {model}`"


def how_to_get_a_model(key: str) -> str:
    """The ways to a model whose provider's key is missing, for hints."""
    return (
        f"get one from its provider and run `aip secret set {key}`; "
        f"or {how_to_serve('qwen3')}, then write the model as ollama:qwen3 in the plan"
    )
