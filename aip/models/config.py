"""`ModelConfig`: a model in a plan, which is an endpoint and its prices.

    models:
      judge: anthropic:claude-sonnet-5-5               # `aip/models/profiles/names.py`
      writer:
        base_url: https://api.example.com/v1
        model: small-1
        api_key: secret:EXAMPLE_KEY
        prices: {input: 0.15, output: 0.60}            # USD per million tokens

The parser makes a `ModelConfig` of it, in whole numbers of usd_micro. A key is named here, never written: a plan's
text also appears in journals, audit entries and `aip run show`.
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
from .prices import Prices as Prices
from .profiles.catalogue import with_listed
from .profiles.names import with_defaults

CONCURRENCY_MAX = 1_000  # Connections of one process to one endpoint. With more, file descriptors run out.
RETRIES_MAX = 10
TOKENS_MAX = 100_000_000  # No context window comes near it: a larger number is a typing error.
SEED_MAX = 2**53 - 1  # The largest integer that every reader of JSON keeps.
FALLBACKS_MAX = 8
CLOUD_PREFIX = "cloud:"
CLOUD_KEYS = ("cloud:azure", "cloud:vertex", "cloud:bedrock")  # From the machine's credentials (`cloud.py`).


class ModelConfig(BaseModel):
    """The settings of one model. Every field is a static value in plan.yaml."""

    # Errors must not quote a key that was pasted here by mistake.
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    base_url: str
    model: str = Field(min_length=1, max_length=200)
    provider: str = ""  # Written, or from `model: PROVIDER:NAME`.
    api: Literal["chat", "responses", "messages"] = "chat"
    api_key: str = ""  # `secret:NAME` or one of `CLOUD_KEYS`; empty for a server that asks for none.
    api_version: str = Field(default="", pattern=r"^[A-Za-z0-9.-]{0,40}$")  # Azure's `?api-version=`.
    prices: Prices | None = None  # None: not known, so the model is refused where money is limited.
    max_output_tokens: int = Field(default=4_096, ge=1, le=TOKENS_MAX)  # Unless a request has a lower limit.
    # The endpoint's own window, prompt and answer together. It makes reservations smaller, and the limit of an answer leaves the
    # prompt its room in it; one that is smaller than the endpoint's would make reservations wrong.
    context_tokens: int | None = Field(default=None, ge=16, le=TOKENS_MAX)
    # True for the catalogue's windows, which are rounded or count the prompt only: reservations do not rely on them.
    is_context_approximate: bool = False
    # The field in which this endpoint takes the limit of its answer. One that refuses it is sent the other from then on.
    output_limit_field: Literal["max_tokens", "max_completion_tokens"] = "max_tokens"
    # `validate`: for endpoints that do not know `response_format`; the schema goes into the prompt. So does, by itself, each
    # schema that an endpoint refuses.
    structured_output: Literal["json_schema", "validate"] = "json_schema"
    timeout_s: float = Field(default=120.0, gt=0, le=3_600)  # For one attempt, until the end of its answer.
    idle_timeout_s: float = Field(default=30.0, gt=0, le=3_600)  # Between two parts of a streamed answer.
    retries: int = Field(default=3, ge=0, le=RETRIES_MAX)
    # Requests at the same time, in all runs. None: as many as the vendor takes (`admission.py`).
    concurrency: int | None = Field(default=None, ge=1, le=CONCURRENCY_MAX)
    calls_from: Literal["caller", "control"] | None = None  # The node; None: the caller's, where that works.
    # How much the model thinks: an effort in the vendor's words (`none`, `low`, `high`), or a number of tokens.
    reasoning: str | int | None = None
    seed: int | None = Field(default=None, ge=0, le=SEED_MAX)
    top_p: float | None = Field(default=None, ge=0, le=1)
    headers: dict[str, str] = Field(default_factory=dict)  # Of each request. A value may be `secret:NAME`.
    extra_body: dict[str, Any] = Field(default_factory=dict)  # Further fields of each request.
    fallback: tuple[str, ...] = Field(default=(), max_length=FALLBACKS_MAX)  # Other models of the plan.
    serves: tuple[str, ...] = ()  # Patterns of the model names in code that it answers for.
    web_search: bool = False  # Calls may use the vendor's search, whose cost has no bound.

    @model_validator(mode="before")
    @classmethod
    def _falls_back_at_once(cls, given: Any) -> Any:
        """Without `retries` of its own, a model with a fallback leaves the caller's time to that."""
        return {"retries": 0, **given} if isinstance(given, dict) and given.get("fallback") else given

    @model_validator(mode="before")
    @classmethod
    def _with_provider(cls, given: Any) -> Any:
        """Complete `ModelConfig(model="PROVIDER:NAME")`. Settings with an address stay as they are: stored runs have such."""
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
            raise ValueError("write it with its scheme, such as https://api.example.com/v1")
        if parts.username or parts.password or parts.query or parts.fragment:
            raise ValueError(
                "no credentials, query or fragment in it: the key belongs in api_key: secret:NAME, "
                "Azure's version in api_version"
            )
        return value.rstrip("/")

    @field_validator("api_key")
    @classmethod
    def _is_a_reference(cls, value: str) -> str:
        if value and value not in CLOUD_KEYS and not secret.is_reference(value):
            raise ValueError(
                "write secret:NAME and keep the key with `aip secret set NAME`; never the key itself"
            )
        return value
