"""Chooses which of a plan's models answers when an agent's code requests a model by name. No I/O.

    models:
      writer: {model: "anthropic:claude-sonnet-5-5", serves: ["gpt-4*", "claude-*"]}

    rule   chooses the model that                                  if the code also sets a custom base URL
    1      has a `serves` pattern that matches the name            the rule still applies
    2      has that name, in the plan or at its vendor             the model must be at that URL
    3      is named `writer`, or else is the only chat model       the rule does not apply

A request for a model at a custom URL therefore goes elsewhere only if a `serves` pattern redirects it. The calling code decides
whether to apply rule 3 (`aip/adapters/vendors/model_choice.py`).

Patterns support one wildcard, `*`. Names match with or without their prefixes, such as `openai:` or `litellm/anthropic/`. An
exact pattern wins over one with a wildcard, and a longer one over a shorter one. `clashes` finds ambiguous pairs.
"""

from __future__ import annotations

import hashlib
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, TypedDict
from urllib.parse import urlsplit

from .names import PROVIDERS
from .traits import Traits, traits_of

MODELS = "models."
USUAL = "writer"
# The prefixes that frameworks use for self-hosted servers.
LOCAL = frozenset({"ollama", "ollama_chat", "vllm", "hosted_vllm", "lm_studio", "llamafile", "llamacpp"})
_VENDORS = {name: provider for name, provider in PROVIDERS.items() if provider.key}
_HOSTS = frozenset(urlsplit(vendor.base_url).hostname for vendor in _VENDORS.values())
_VARIABLES = (
    *(f"{name.upper()}_{end}" for name in _VENDORS for end in ("BASE_URL", "API_BASE")),
    "ANTHROPIC_API_URL",
    "GOOGLE_GEMINI_BASE_URL",
)


class Served(TypedDict):
    """The description of a plan's model that agents may see.

    `address` is only a digest of the model's URL, because this record reaches sandboxed agents and transcripts.
    """

    name: str
    model: str
    provider: str
    address: str
    serves: list[str]
    searches: bool


def served(configs: Iterable[tuple[str, Mapping[str, Any]]]) -> list[Served]:
    """Return a `Served` entry for each model among a plan's agents, which are given as pairs of name and configuration."""
    return [
        Served(
            name=name.removeprefix(MODELS),
            model=str(config.get("model", "")),
            provider=str(config.get("provider", "")),
            address=_digest(str(config.get("base_url", ""))),
            serves=list(config.get("serves", ())),
            searches=bool(config.get("web_search")),
        )
        for name, config in configs
        if name.startswith(MODELS)
    ]


def own_address(name: str, base_url: str, environment: Mapping[str, str]) -> str:
    """Return the custom server address that a framework's client uses for the model `name`, or "" if there is none.

    A vendor's own URL does not count as custom. Neither does a URL from a variable such as `OPENAI_BASE_URL`.
    """
    if local := LOCAL.intersection(re.split("[:/]", name)[:-1]):
        return base_url if "://" in base_url else f"model:{min(local).partition('_chat')[0]}"
    if not base_url or _place(base_url).partition("/")[0] in _HOSTS:
        return ""
    usual = {_place(environment[variable]) for variable in _VARIABLES if environment.get(variable)}
    return "" if _place(base_url) in usual else base_url


def by_pattern(models: Sequence[Served], name: str) -> str:
    """Return the name of the model with the `serves` pattern that best matches `name`, or "" if none matches."""
    matches = [
        (("*" not in pattern, len(pattern.replace("*", "")), -pattern.count("*")), model["name"])
        for model in models
        for pattern in map(_bare, model["serves"])
        if any(fnmatchcase(spelling, pattern) for spelling in _spellings(name))
    ]
    return max(matches, key=lambda pair: pair[0])[1] if matches else ""


def by_name(models: Sequence[Served], name: str, address: str, preferred: str = "") -> str:
    """Return the plan's name for the model called `name`, or "". If `address` is set, the model must be at that URL.

    If several models match, choose `preferred`, then the one named `writer`, then the first.
    """
    if address:
        digest = _digest(address)
        models = [
            model for model in models if digest == model["address"] or address == f"model:{model['provider']}"
        ]
    ordered = sorted(models, key=lambda model: (model["name"] != preferred, model["name"] != USUAL))
    for spelling in filter(None, _spellings(name)):
        named = (model for model in ordered if model["name"] == spelling)
        same = (model for model in ordered if model["model"].lower() == spelling)
        if match := next(itertools.chain(named, same), None):
            return match["name"]
    return ""


def usual_model(models: Sequence[Served]) -> Served | None:
    """Return the plan's default model: the chat model named `writer`, or else the only chat model, or else None."""
    chatting = [model for model in models if not traits_of(model["model"]).embeds]
    only = chatting[0] if len(chatting) == 1 else None
    return next((model for model in chatting if model["name"] == USUAL), only)


def embedders(models: Sequence[Served]) -> list[Served]:
    """Return the models that may answer requests for embeddings.

    Chat models are left out, so that a broad `serves` pattern such as `gemini-*` cannot select one. A model unknown to
    `traits.py` might be either kind. It is included with only some of its patterns: exact names, and patterns for embedding
    models. An unknown model named `writer` is left out.
    """
    usable = []
    for model in models:
        traits = traits_of(model["model"])
        patterns = [pattern for pattern in model["serves"] if "*" not in pattern or traits_of(pattern).embeds]
        if traits.embeds:
            usable.append(model)
        elif patterns and traits == Traits() and model["name"] != USUAL:
            usable.append(Served({**model, "model": "", "serves": patterns}))
    return usable


def clashes(own: Iterable[str], others: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each ambiguous pair of a pattern from `own` and a pattern from `others`.

    A pair is ambiguous if some model name matches both patterns, and neither pattern is more specific.
    """
    for pair in itertools.product(own, others):
        first, other = map(_bare, pair)
        is_within, is_around = fnmatchcase(first, other), fnmatchcase(other, first)
        if is_within == is_around and (is_within or _overlap(first, other)):
            yield pair


def _overlap(first: str, other: str) -> bool:
    if "*" not in first or "*" not in other:
        return False
    starts = sorted((pattern.partition("*")[0] for pattern in (first, other)), key=len)
    ends = sorted((pattern.rpartition("*")[2] for pattern in (first, other)), key=len)
    return starts[1].startswith(starts[0]) and ends[1].endswith(ends[0])


def _bare(pattern: str) -> str:
    """Strip the provider prefix from a pattern, unless the pattern depends on it, as `openai:*` does."""
    prefix, _, rest = (pattern := pattern.lower().replace(":", "/")).partition("/")
    return rest if prefix in PROVIDERS and rest and not rest.startswith("*") else pattern


def _spellings(name: str) -> list[str]:
    """Return the spellings of a model name that a pattern may match.

    For example, `openai:gpt-4o` gives `openai:gpt-4o`, `openai/gpt-4o` and `gpt-4o`.
    """
    name = name.lower()
    forms = [name, *(name[match.end() :] for match in re.finditer("[:/]", name))]
    return [*forms, *(form.replace(":", "/") for form in forms)]


def _place(url: str) -> str:
    """Normalize a server's URL for comparison. For example, `http://127.0.0.1:8000/v1/` becomes `localhost:8000`."""
    place = re.sub(r"^https?://", "", url.strip().lower())
    place = re.sub(r"^(127\.0\.0\.1|\[::1\])(?=[:/]|$)", "localhost", place)
    return re.sub(r"(/openai)?(/v1)?/*$", "", place, count=1)


def _digest(url: str) -> str:
    return hashlib.sha256(_place(url).encode(errors="replace")).hexdigest()[:16]
