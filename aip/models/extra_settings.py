"""Checks a model's `reasoning`, `seed`, `headers` and `extra_body`.

A value that cannot be applied is refused when the plan is read.

`extra_body` is for fields that AIP does not know, so it is checked against a deny list: fields that AIP sets itself, and fields
that let a call cost more than the budget reserved for it (guarantee L1). The list covers OpenAI, Anthropic, Gemini, OpenRouter,
xAI, LiteLLM, vLLM, llama.cpp and Ollama.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Protocol

from .. import secret
from .prices import Prices

THINKING_TOKENS_MIN = 1_024  # Anthropic's smallest thinking budget.
HEADERS_MAX = 32
HEADER_CHARS_MAX = 4_096  # Servers accept about 8 kB for all headers together.
EXTRA_BODY_BYTES_MAX = 16_384

# Fields that AIP sets itself, each with the setting or argument to use instead.
OWN_FIELDS = {
    "model": "`model`",
    **dict.fromkeys(("messages", "input", "instructions", "system", "prompt"), "the call's messages"),
    **dict.fromkeys(("tool_choice", "function_call"), "the call's `tool_choice`"),
    **dict.fromkeys(("stream", "stream_options"), "`chat_stream`"),
    **dict.fromkeys(("response_format", "output_format", "text.format", "output_config.format"), "the call's `schema`"),
    **dict.fromkeys(("max_tokens", "max_completion_tokens"), "`max_output_tokens`"),
}  # fmt: skip
# Fields, at any depth, that would let a call exceed its maximum cost, grouped by reason.
UNBOUNDED = {
    "asks for several answers": "n best_of n_cmpl num_return_sequences candidate_count",
    "overrides the limit of the answer": "max_output_tokens max_new_tokens n_predict num_predict prediction",
    "changes the price of a token": "modalities audio image",
    "adds tools or work that the vendor charges for": (
        "tools functions mcp_servers container plugins web_search_options search_parameters enable_search data_sources "
        "documents context_management compaction background background_options"
    ),
    "keeps a conversation at the vendor, or adds a stored one to the prompt": (
        "store previous_response_id conversation cached_content preset"
    ),
    "lets other models or further attempts answer": "models fallbacks context_window_fallbacks num_retries",
}
# These fields choose a price tier. A catalogue has only the standard tier, so another one needs written `prices`.
TIER_FIELDS = ("service_tier", "speed", "inference_geo")
TIER_CURE = "write the rates of that tier as the model's `prices`, or leave it out"
HARMLESS: dict[str, tuple[Any, ...]] = {
    "n": (1,),
    "store": (False,),
    "background": (False,),
    "service_tier": ("default", "standard_only", "flex"),
    "speed": ("standard",),
    "inference_geo": ("global",),
}
NOTES = ("metadata", "logit_bias")  # The keys inside these fields are user-defined, so they are not checked.
# The request fields that each setting controls.
FILLED = {
    "seed": ("seed",),
    "top_p": ("top_p",),
    "reasoning": ("reasoning_effort", "reasoning.effort", "output_config.effort", "thinking.type", "thinking.budget_tokens"),
}  # fmt: skip

HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,200}")  # RFC 9110, 5.6.2.
HEADER_VALUE = re.compile(r"[!-~]([ -~]*[!-~])?")
TRANSPORT_HEADERS = frozenset(
    {"host", "connection", "content-length", "content-type", "content-encoding", "transfer-encoding", "upgrade"}
)  # fmt: skip
KEY_HEADERS = frozenset({"authorization", "api-key", "x-api-key"})
SECRET_NAME = re.compile(r"(key|token|secret|auth|authorization|cookie|password|signature)$")
SECRET_VALUE = re.compile(r"(bearer|basic) |sk-", re.IGNORECASE)
# Matches the headers by which Bedrock and Vertex select a price tier.
TIER_HEADER = re.compile(r"service-tier|shared-request-type")


class Settings(Protocol):
    """The fields of a `ModelConfig` that are checked here."""

    api_key: str
    prices: Prices | None
    max_output_tokens: int
    reasoning: str | int | None
    seed: int | None
    headers: dict[str, str]
    extra_body: dict[str, Any]

    @property
    def api(self) -> str: ...


def problems(config: Settings) -> Iterator[tuple[str, str]]:
    """Yield the name of each invalid setting, with its fault and remedy. Values are never quoted, since they may be secrets."""
    if fault := _reasoning_fault(config):
        yield "reasoning", fault
    if config.seed is not None and config.api != "chat":
        yield "seed", f"`api: {config.api}` has no seed; leave it out"
    yield from (("headers", fault) for fault in _header_faults(config))
    yield from (("extra_body", fault) for fault in _body_faults(config))
    if config.prices is None:
        yield from (
            (name, f"{fault}; {TIER_CURE}") for name, fault in tier_faults(config.extra_body, config.headers)
        )


def tier_faults(body: Mapping[str, Any], headers: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the setting and the fault of each choice of a price tier, for a model whose prices are not written."""
    fault = "changes the price of a token, so a call could cost more than is reserved"
    for path, name, value in _fields(body):
        if name in TIER_FIELDS and value not in HARMLESS[name]:
            yield "extra_body", f"{path} {fault}"
    yield from (("headers", f"{header} {fault}") for header in headers if TIER_HEADER.search(header.lower()))


def _reasoning_fault(config: Settings) -> str:
    reasoning = config.reasoning
    if reasoning is None or (isinstance(reasoning, str) and re.fullmatch(r"[a-z][a-z_-]{0,31}", reasoning)):
        return ""
    if isinstance(reasoning, str) or config.api != "messages":
        return (
            "write an effort such as none, low, medium or high; only `api: messages` takes a number of tokens"
        )
    if not THINKING_TOKENS_MIN <= reasoning < config.max_output_tokens:
        return f"give at least {THINKING_TOKENS_MIN} tokens, and fewer than max_output_tokens ({config.max_output_tokens})"
    return ""


def reference_in(header: str) -> str | None:
    """Return the `secret:NAME` at the end of a header value, or None. One word, such as `Bearer`, may precede it."""
    word, _, last = header.rpartition(" ")
    return last if secret.is_reference(last) and " " not in word else None


def _header_faults(config: Settings) -> Iterator[str]:
    if len(config.headers) > HEADERS_MAX:
        yield f"too many: {len(config.headers)}, limit {HEADERS_MAX}"
    if len({name.lower() for name in config.headers}) < len(config.headers):
        yield "two names differ only in their case; keep one"
    for header, value in config.headers.items():
        name = header.lower()
        if not HEADER_NAME.fullmatch(name):
            yield "a name has characters that HTTP does not allow; write NAME: VALUE"
        elif name in TRANSPORT_HEADERS:
            yield f"{header} is set by the connection; leave it out"
        elif name in KEY_HEADERS and config.api_key:
            yield f"{header} carries the key, and so does api_key; keep one of them"
        elif len(value) > HEADER_CHARS_MAX or not HEADER_VALUE.fullmatch(value):
            yield f"{header} must be one line of 1 to {HEADER_CHARS_MAX} ASCII characters, without spaces around it"
        elif reference_in(value) is None and (
            SECRET_NAME.search(name) or SECRET_VALUE.match(value) or secret.PREFIX in value
        ):
            yield f"{header} holds a secret: write secret:NAME or Bearer secret:NAME, and keep it with `aip secret set NAME`"


def _body_faults(config: Settings) -> Iterator[str]:
    try:
        size = len(json.dumps(config.extra_body, allow_nan=False))
    except TypeError, ValueError, RecursionError:
        yield "it has a value that JSON does not have; quote dates and the like"
        return
    if size > EXTRA_BODY_BYTES_MAX:
        yield f"too large: {size} bytes, limit {EXTRA_BODY_BYTES_MAX}"
        return
    filled = {
        path: name for name, paths in FILLED.items() if getattr(config, name) is not None for path in paths
    }
    for path, name, value in _fields(config.extra_body):
        if name == "api_key" or (isinstance(value, str) and secret.is_reference(value)):
            yield f"{path}: secrets are not read here; use api_key or headers"
        elif path in OWN_FIELDS:
            yield f"{path} is set by AIP; use {OWN_FIELDS[path]}"
        elif path in filled:
            yield f"{path} is also set by `{filled[path]}`; keep one of them"
        elif why := _why_unbounded(path, name, value):
            yield f"{path} {why}, so a call could cost more than is reserved; leave it out"
    if fault := _cache_fault(config):
        yield fault


def paths_in(body: Mapping[str, Any]) -> set[str]:
    """Return the path of each field at any depth, such as `text.verbosity`."""
    return {path for path, _, _ in _fields(body)}


def _fields(body: Mapping[Any, Any]) -> Iterator[tuple[str, str, Any]]:
    """Yield the path, snake-case name and value of each field at any depth."""
    waiting = [("", body)]
    while waiting:
        above, fields = waiting.pop()
        for key, value in fields.items():
            path = f"{above}{key}"
            yield path, re.sub(r"(?<=[a-z])(?=[A-Z])", "_", str(key)).lower(), value
            if isinstance(value, Mapping) and key not in NOTES:
                waiting.append((f"{path}.", value))


def _why_unbounded(path: str, name: str, value: Any) -> str:
    if value in HARMLESS.get(name, ()):
        return ""
    if path == "reasoning.experimental" or (path == "reasoning.mode" and value != "standard"):
        return "lets the model work beyond the limit of the answer"
    if path == "prompt_cache_options.ttl" and value != "30m":
        return "changes the price of a cache write"
    # Allow OpenRouter's `max_price` fields for images and audio: they are price caps, so they cannot raise the cost.
    if path.endswith(("max_price.image", "max_price.audio")):
        return ""
    return next((why for why, names in UNBOUNDED.items() if name in names.split()), "")


def _cache_fault(config: Settings) -> str:
    mark = config.extra_body.get("cache_control")
    if mark in (None, {"type": "ephemeral"}, {"type": "ephemeral", "ttl": "5m"}):
        return ""
    if mark != {"type": "ephemeral", "ttl": "1h"}:
        return "cache_control: write {type: ephemeral, ttl: 1h} for a cache of an hour, or null for none"
    if config.prices is not None and config.prices.cache_write_1h is None:
        return "cache_control: a cache of an hour has a higher price; give it as prices.cache_write_1h"
    return ""
