"""`reasoning`, `seed`, `top_p`, `headers` and `extra_body` are obeyed or refused, and never lift the bound of L1."""

from __future__ import annotations

import datetime
from typing import Any

import pytest
from pydantic import ValidationError

from aip.models.chat import Request
from aip.models.config import ModelConfig
from aip.models.dialect import Dialect

HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}
PRICES = {"input": 1, "output": 1}


def config(**given: Any) -> ModelConfig:
    return ModelConfig(base_url="http://localhost/v1", model="m", **given)


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        (
            {"reasoning": "none", "seed": 0, "top_p": 0.5},
            {"reasoning_effort": "none", "seed": 0, "top_p": 0.5},
        ),
        ({"extra_body": {"top_k": 5, "n": 1, "metadata": {"n": "2"}}}, {"top_k": 5, "metadata": {"n": "2"}}),
        ({"extra_body": {"reasoning": {"max_tokens": 50}}}, {"reasoning": {"max_tokens": 50}}),
        (
            {
                "api": "responses",
                "reasoning": "low",
                "top_p": 0.5,
                "extra_body": {"reasoning": {"summary": "auto"}},
            },
            {"reasoning": {"effort": "low", "summary": "auto"}, "top_p": 0.5},
        ),
        (
            {"api": "messages", "reasoning": "high", "top_p": 0.5},
            {"thinking": {"type": "adaptive"}, "output_config": {"effort": "high"}, "top_p": 0.5},
        ),
        ({"api": "messages", "reasoning": "none"}, {"thinking": {"type": "disabled"}}),
        ({"api": "messages", "reasoning": 2_000}, {"thinking": {"type": "enabled", "budget_tokens": 2_000}}),
        ({"extra_body": HOUR, "prices": {**PRICES, "cache_write_1h": 2}}, HOUR),
    ],
)
def test_setting_is_translated_to_its_apis_field(given: dict[str, Any], sent: dict[str, Any]) -> None:
    body = Dialect(config(**given)).body(Request(({"role": "user", "content": "hello"},)), streamed=False)
    assert {name: body[name] for name in sent} == sent


@pytest.mark.parametrize(
    "extra",
    [
        {"n": 2},
        {"best_of": 4},
        {"n_predict": -1},
        {"max_output_tokens": 10**6},
        {"service_tier": "priority"},
        {"speed": "fast"},
        {"tools": [{"type": "web_search"}]},
        {"mcp_servers": []},
        {"web_search_options": {}},
        {"store": True},
        {"previous_response_id": "resp_1"},
        {"background": True},
        {"models": ["dearer"]},
        {"reasoning": {"mode": "pro"}},
        {"prompt_cache_options": {"ttl": "12h"}},
        {"generationConfig": {"candidateCount": 8}},
        {"extra_body": {"google": {"cached_content": "cachedContents/1"}}},
    ],
    ids=str,
)
def test_a_field_that_lifts_the_bound_is_refused(extra: dict[str, Any]) -> None:
    with pytest.raises(ValidationError, match="could cost more than is reserved"):
        config(extra_body=extra)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"api": "responses", "seed": 1}, "has no seed"),
        ({"reasoning": 2_000}, "write an effort"),
        ({"api": "messages", "reasoning": 5_000}, "fewer than max_output_tokens"),
        ({"extra_body": {"max_tokens": 10**6}}, "use `max_output_tokens`"),
        ({"extra_body": {"model": "dearer"}}, "use `model`"),
        ({"extra_body": {"seed": 1}, "seed": 2}, "keep one"),
        ({"extra_body": HOUR, "prices": PRICES}, "prices.cache_write_1h"),
        ({"extra_body": {"api_key": "pasted"}}, "secrets are not read here"),
        ({"extra_body": {"day": datetime.date(2026, 1, 1)}}, "JSON"),
        ({"extra_body": {"grammar": "x" * 20_000}}, "too large"),
        ({"headers": {"Host": "other"}}, "set by the connection"),
        ({"headers": {"X-Api-Key": "secret:A"}, "api_key": "secret:B"}, "keep one"),
        ({"headers": {"Helicone-Auth": "pasted"}}, "write secret:NAME"),
        ({"headers": {"X-Other": "Bearer pasted"}}, "write secret:NAME"),
        ({"headers": {"X-Title": "pasted\r\nHost: other"}}, "one line"),
        ({"headers": {"X-Amzn-Bedrock-Service-Tier": "priority"}}, "more than is reserved"),
    ],
)
def test_a_setting_that_cannot_be_obeyed_is_refused_without_its_value(
    given: dict[str, Any], says: str
) -> None:
    with pytest.raises(ValidationError, match=says) as caught:
        config(**given)
    assert "pasted" not in str(caught.value)
