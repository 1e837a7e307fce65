"""`PROVIDER:NAME`: the providers of models, and the settings that follow from a model's name.

    models:
      writer: anthropic:claude-sonnet-5-5
      judge: {model: "openai:gpt-6-sol", reasoning: high}
      proxied: {provider: anthropic, model: claude-sonnet-5-5, base_url: "https://proxy.example.com/v1", api_key: "secret:PROXY"}

A provider's usual key goes only to the provider's own host. Any other host gets a key only if `api_key` names it.

With a `base_url`, the model name is sent unchanged. Gateways accept names such as `openai:gpt-4o`.

Explicit settings take precedence over these defaults. Prices and windows are in `catalogue.py`, because they change with a
library version, while the parser must always read a stored plan the same way.

The URLs and key names come from the `openai` and `anthropic` packages and pydantic-ai's `providers`. For Gemini, Groq, Mistral
and Ollama, the URLs are their OpenAI-compatible endpoints.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from .traits import traits_of


class Provider(NamedTuple):
    base_url: str
    key: str  # The usual name of the provider's API key, or "" if it needs none.
    listed_as: str  # The provider's id in genai-prices, or "" if it runs models locally.
    api: str = "chat"

    def key_for(self, url: str) -> str:
        """Return the reference to the provider's usual key if `url` is at the provider's own host, and otherwise ""."""
        origin = "/".join(self.base_url.split("/")[:3])
        is_own = f"{url.lower()}/".startswith((f"{origin}/", f"{origin}:443/"))
        return f"secret:{self.key}" if self.key and is_own else ""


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

_CLOUD_HOST = re.compile(
    r"(?P<azure>\.(openai|cognitiveservices|ai)\.azure\.com$)|(?P<vertex>aiplatform\.)|(?P<bedrock>^bedrock-)"
)

# A model that thinks gets higher defaults, since thinking counts against the output limit and may delay the first byte.
THINKING_OUTPUT_TOKENS = 16_384  # Some reasoning models refuse a higher limit.
ANSWER_TOKENS = 4_096  # Room for the answer on top of a thinking budget.
SLOW = {"timeout_s": 600.0, "idle_timeout_s": 300.0}  # The vendors' own SDKs wait ten minutes.


def with_defaults(config: Mapping[str, Any]) -> dict[str, Any]:
    """Add the defaults that a model's provider, name and reasoning imply. A provider prefix in the name becomes `provider`."""
    name, reasoning = config.get("model"), config.get("reasoning")
    if not isinstance(name, str):
        return dict(config)
    implied: dict[str, Any] = {}
    named: dict[str, str] = {}
    if "base_url" not in config and "provider" not in config and (prefix := provider_in(name)):
        name = name.removeprefix(f"{prefix}:")
        named = {"provider": prefix, "model": name}
    if (provider := PROVIDERS.get(str(named.get("provider") or config.get("provider")))) is not None:
        implied = {"base_url": provider.base_url, "api": provider.api}
        # A provider without an API key is a local server. It needs long timeouts, since it is silent while it loads a model.
        implied |= {} if provider.key else SLOW
        if key := provider.key_for(str(config.get("base_url", provider.base_url))):
            implied["api_key"] = key
    if reasoning != "none" and (reasoning is not None or traits_of(name).thinks):
        needed = reasoning + ANSWER_TOKENS if isinstance(reasoning, int) else 0
        implied |= {**SLOW, "max_output_tokens": max(THINKING_OUTPUT_TOKENS, needed)}
        if provider is None and reasoning is None and "max_output_tokens" not in config:
            implied["is_output_limit_implied"] = True
    return {**implied, **config, **named}


def provider_in(model: str) -> str:
    """Return the provider prefix of a model name, or "" if it has none."""
    prefix, _, name = model.partition(":")
    return prefix if name and prefix in PROVIDERS else ""


def cloud_of(config: Mapping[str, Any]) -> str:
    """Return the cloud that serves a model, for display, or "". `cloud.py` has the stricter rules for where keys may go."""
    key, host = (
        str(config.get("api_key")),
        _CLOUD_HOST.search(urlsplit(str(config.get("base_url"))).hostname or ""),
    )
    return key.removeprefix("cloud:") if key.startswith("cloud:") else str(host.lastgroup) if host else ""


def is_here(url: str) -> bool:
    """Return whether the URL's host is loopback. This machine's network names and addresses do not count."""
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:
        return False
    # These names always mean this machine (RFC 6761, 6.3).
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return address.is_loopback


def is_relayed(model: str) -> bool:
    """Return whether a local Ollama forwards requests for this model to Ollama's cloud (docs.ollama.com, *Cloud*)."""
    return ":" in model and model.lower().endswith((":cloud", "-cloud"))


def how_to_name_key(provider: str) -> str:
    """Return a hint for a model that has a provider and another host, and so no key by default."""
    key = PROVIDERS[provider].key
    return f"only {provider}'s own host gets {key} by default: write `api_key: secret:NAME`, which may be secret:{key}"


def how_to_serve(model: str) -> str:
    """Return a hint on how to run this model locally."""
    return f"start Ollama (ollama.com) and run `ollama pull {model}`"


def how_to_get_a_model(key: str) -> str:
    """Return a hint on how to get a working model when the provider's key is missing."""
    return (
        f"get one from its provider and run `aip secret set {key}`; "
        f"or {how_to_serve('qwen3')}, then write the model as ollama:qwen3 in the plan"
    )
