"""`ModelConfig`: a model in a plan, which is an endpoint and its prices.

    models:
      judge: anthropic:claude-sonnet-5-5               # `aip/models/profiles/names.py`
      writer:
        base_url: https://api.example.com/v1
        model: small-1
        api_key: secret:EXAMPLE_KEY
        prices: {input: 0.15, output: 0.60}            # USD per million tokens

The parser converts this to a `ModelConfig`, with prices as integers in usd_micro. A plan refers to a key by name and never
contains it, because a plan's text also appears in journals, audit entries and `aip run show`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Literal, Self
from urllib.parse import urlsplit

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from .. import secret
from ..errors import UsageError
from . import extra_settings
from .endings import BROKEN, FINISHES, word_of
from .prices import Prices as Prices
from .profiles.catalogue import with_listed
from .profiles.names import with_defaults

# The maximum number of connections from one process to one endpoint. More would exhaust file descriptors.
CONCURRENCY_MAX = 1_000
RETRIES_MAX = 10
TOKENS_MAX = 100_000_000  # No context window is nearly this large, so a larger number is a typo.
SEED_MAX = 2**53 - 1  # The largest integer that every JSON parser represents exactly.
FALLBACKS_MAX = 8
REASONS_MAX = 16
CLOUD_PREFIX = "cloud:"
# The `api_key` values that take a key from the machine's cloud credentials (`cloud.py`).
CLOUD_KEYS = ("cloud:azure", "cloud:vertex", "cloud:bedrock")


class ModelConfig(BaseModel):
    """The settings of one model. Every field is a static value in plan.yaml."""

    # Errors must not quote a key that was pasted here by mistake.
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    base_url: str
    model: str = Field(min_length=1, max_length=200)
    provider: str = ""  # Set explicitly, or taken from `model: PROVIDER:NAME`.
    api: Literal["chat", "responses", "messages"] = "chat"
    api_key: str = ""  # `secret:NAME` or one of `CLOUD_KEYS`; empty if the server needs no key.
    api_version: str = Field(default="", pattern=r"^[A-Za-z0-9.-]{0,40}$")  # Azure's `?api-version=`.
    prices: Prices | None = None  # Without prices, the model is refused under a budget that limits money.
    max_output_tokens: int = Field(default=4_096, ge=1, le=TOKENS_MAX)  # A request may set a lower limit.
    # The model's context window, for prompt and answer together. A call never reserves more tokens than this from its budget.
    # So a value below the real window would make reservations too small. The answer's length is also limited, so that prompt
    # and answer fit.
    context_tokens: int | None = Field(default=None, ge=16, le=TOKENS_MAX)
    # True if `context_tokens` is from the price catalogue, where it may be inexact. Budget reservations then ignore it.
    is_context_approximate: bool = False
    # The name of the request field that limits the answer's tokens. If the endpoint refuses this name, later requests use the
    # other of the two names.
    output_limit_field: Literal["max_tokens", "max_completion_tokens"] = "max_tokens"
    # With "validate", the output schema is sent in the prompt, for endpoints that lack the `response_format` field. With
    # "json_schema", it is sent in that field, and in the prompt only if the endpoint refuses it there.
    structured_output: Literal["json_schema", "validate"] = "json_schema"
    timeout_s: float = Field(default=120.0, gt=0, le=3_600)  # The time limit for one complete attempt.
    # The time limit between two chunks of a streamed answer.
    idle_timeout_s: float = Field(default=30.0, gt=0, le=3_600)
    retries: int = Field(default=3, ge=0, le=RETRIES_MAX)
    # The maximum number of concurrent requests across all runs. With None, it adapts to the vendor's capacity (`admission.py`).
    concurrency: int | None = Field(default=None, ge=1, le=CONCURRENCY_MAX)
    # The node that sends the HTTP requests: the calling agent's, or the control node. None prefers the calling agent's.
    calls_from: Literal["caller", "control"] | None = None
    # How much the model thinks: an effort in the vendor's words (`none`, `low`, `high`), or a number of tokens.
    reasoning: str | int | None = None
    seed: int | None = Field(default=None, ge=0, le=SEED_MAX)
    top_p: float | None = Field(default=None, ge=0, le=1)
    # Sent with each request. A value may be `secret:NAME`.
    headers: dict[str, str] = Field(default_factory=dict)
    extra_body: dict[str, Any] = Field(default_factory=dict)  # Extra fields for each request body.
    fallback: tuple[str, ...] = Field(default=(), max_length=FALLBACKS_MAX)  # Other models of the plan.
    serves: tuple[str, ...] = ()  # Patterns such as `gpt-4*`. Code that names a matching model gets this one.
    web_search: bool = False  # Whether calls may use the vendor's web search, whose cost is unbounded.
    # The server's own finish reasons for a complete answer (`endings.py`).
    done_reasons: tuple[str, ...] = Field(default=(), max_length=REASONS_MAX)
    # True if only the model's name has raised `max_output_tokens`. A call then falls back to the usual limit if it is refused.
    is_output_limit_implied: bool = False

    @model_validator(mode="before")
    @classmethod
    def _falls_back_at_once(cls, given: Any) -> Any:
        """Default `retries` to 0 for a model with a fallback, so that the caller's time goes to the fallback."""
        return {"retries": 0, **given} if isinstance(given, dict) and given.get("fallback") else given

    @model_validator(mode="before")
    @classmethod
    def _with_provider(cls, given: Any) -> Any:
        """Fill in a provider's default settings for `model="PROVIDER:NAME"`.

        Nothing is filled in if `given` already has a `base_url`, as the settings of a stored run do.
        """
        if not isinstance(given, Mapping) or "base_url" in given:
            return given
        try:
            return with_listed(with_defaults(given), time.time())
        except UsageError as error:
            raise ValueError(f"{error.message}: {error.hint}") from None

    @model_validator(mode="after")
    def _has_settings_that_are_obeyed(self) -> Self:
        for name, fault in extra_settings.problems(self):
            raise ValueError(f"{name}: {fault}")
        return self

    @field_validator("base_url")
    @classmethod
    def _is_an_endpoint(cls, value: str) -> str:
        parts = urlsplit(value)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(
                "the URL is not a valid HTTP URL: write it with its scheme, such as https://api.example.com/v1"
            )
        if parts.username or parts.password or parts.query or parts.fragment:
            raise ValueError(
                "the URL must have no credentials, query or fragment: the key belongs in `api_key: secret:NAME`, "
                "and Azure's version in `api_version`"
            )
        return value.rstrip("/")

    @field_validator("done_reasons")
    @classmethod
    def _have_no_other_meaning(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        words = tuple(map(word_of, value))
        for word in words:
            if word in BROKEN or FINISHES.get(word, "stop") not in ("stop", "tool_calls"):
                raise ValueError(f"`{word}` means an answer that is not complete; leave it out")
        return words

    @field_validator("api_key")
    @classmethod
    def _is_a_reference(cls, value: str) -> str:
        if value and value not in CLOUD_KEYS and not secret.is_reference(value):
            raise ValueError(
                "api_key must name a secret, never the key itself: write secret:NAME, and run `aip secret set NAME`"
            )
        return value
