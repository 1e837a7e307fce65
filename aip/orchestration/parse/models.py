"""Parses an entry of a plan's `models:`, and declares its keys. `agents.py` explains how a model becomes an agent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ...base.formats.text_file import nearest
from ...models.profiles.names import PROVIDERS, with_defaults
from ..plan import AgentSpec, Isolation
from . import vocabulary as v
from .agents import CALLS_FROM, HEADERS, MODEL_AGENT, MODEL_HINT, own_agent, url_type
from .document import Node
from .reader import (
    BOOLEAN,
    CONSTANTS,
    SECRET,
    Key,
    Reader,
    Section,
    at_most,
    choice,
    duration,
    either,
    integer,
    map_of,
    number,
    of_kind,
    text,
    texts,
    usd,
)


def model(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> AgentSpec:
    """Parse an entry of `models:`."""
    if isinstance(node.value, str):
        node = Node({"model": node}, node.line, node.column, keys={"model": (node.line, node.column)})
    section = reader.section(node, MODEL, f"models.{name}")
    config = {key + section.keys[key].type.suffix: section.written(key) for key in section.entries}
    config = with_defaults({key: value for key, value in config.items() if value is not None})
    if "provider" not in config:
        prefix, _, rest = config.get("model", "").partition(":")
        hint = (
            "write the model as PROVIDER:NAME, or give a base_url such as http://127.0.0.1:8000/v1. "
            f"Providers: {', '.join(PROVIDERS)}"
        )
        section.require("base_url", (rest and nearest(prefix, PROVIDERS)) or hint)
    # Models run AIP's own code only, so they can share a process.
    return own_agent(reader, section.what, MODEL_AGENT, Isolation.CELL, place, config)


def _api_key(reader: Reader, node: Node, what: str) -> str | None:
    if str(node.value).startswith("cloud:"):
        return reader.choice(node, what, v.CLOUD_KEYS)
    return "" if node.value == v.NO_KEY else reader.secret(node, what)


def _prices(reader: Reader, node: Node, what: str) -> dict[str, Any]:
    prices = reader.section(node, PRICES, what)
    rates = _rates(prices)
    return {**rates, "tiers": _tiers(prices, rates)} if "tiers" in prices else rates


def _rates(found: Section) -> dict[str, int]:
    return {key: amount for key in found.entries if key in _RATES and (amount := found.read(key)) is not None}


def _tiers(prices: Section, usual: Mapping[str, int]) -> list[dict[str, int]]:
    reader, what = prices.reader, prices.path("tiers")
    if len(items := prices.read("tiers") or ()) > v.TIERS_MAX:
        reader.problem(
            "plan.value", prices["tiers"], f"{what} has {len(items)} tiers; the limit is {v.TIERS_MAX}"
        )
        return []
    tiers: list[dict[str, int]] = []
    for index, item in enumerate(items):
        tier = reader.section(item, TIER, f"{what}[{index}]")
        rates = _rates(tier)
        for key in sorted(usual.keys() - {"input", "output"}):
            tier.require(key, f"a tier has each price that {prices.what} has")
        above = tier.read("above")
        if above is not None and tiers and above <= tiers[-1]["above"]:
            message = f"{tier.path('above')} is not more than that of the tier before it"
            reader.problem("plan.value", tier["above"], message, "write tiers in rising order")
        elif above is not None:
            tiers.append({"above": above, **rates})
    return tiers


# Keys

_PRICE, _TOKENS = usd(v.PRICE_USD_MAX), integer(1, v.TOKENS_MAX)
_PRICE_HINT = "write USD per million tokens, or 0 if it costs nothing"
_RATES = {
    "input": Key(_PRICE, "A million tokens that the model reads cost this many USD.", required=_PRICE_HINT),
    "output": Key(_PRICE, "A million tokens that the model writes cost this many USD.", required=_PRICE_HINT),
    "cached_input": Key(
        _PRICE,
        "A million tokens that are read from the endpoint's cache cost this many USD. Without this key, "
        "`input` applies.",
    ),
    "cache_write": Key(
        _PRICE,
        "A million tokens that are written to the endpoint's cache cost this many USD. Without this key, "
        "`input` applies.",
    ),
    "cache_write_1h": Key(
        _PRICE,
        "A million tokens that are cached for an hour cost this many USD. Without this key, `cache_write` "
        "applies.",
    ),
    "reasoning": Key(
        _PRICE, "A million tokens of reasoning cost this many USD. Without this key, `output` applies."
    ),
    "request": Key(_PRICE, "Each answered request costs this many USD, in addition to its tokens."),
}
TIER = map_of(
    {
        "above": Key(
            _TOKENS,
            "The prices of this tier apply to a request whose prompt has more tokens than this.",
            required="write the number of prompt tokens above which these prices apply",
        ),
        **_RATES,
    }
)
PRICES = map_of(
    {
        **_RATES,
        "tiers": Key(
            replace(of_kind(list, "a list", type="array", maxItems=v.TIERS_MAX, items=TIER), item=TIER),
            "A request with a long prompt pays the prices of one of these tiers for all its tokens. List "
            "them in rising order.",
        ),
    }
)
MODEL = map_of(
    {
        "base_url": Key(
            url_type(v.MODEL_URL_FORM, "write http://HOST:PORT/v1 or https://HOST/v1"),
            "Requests go to this endpoint, such as `http://127.0.0.1:8000/v1`. Without this key, they go to "
            "the provider's.",
        ),
        "model": Key(
            text(v.MODEL_FORM, "write its name at the endpoint"),
            "This names the model as `PROVIDER:NAME`, such as `anthropic:claude-sonnet-5-5`. With "
            "`base_url` or `provider`, it is the name that the endpoint has for the model.",
            required="write PROVIDER:NAME, or the name that its endpoint has for it",
        ),
        "provider": Key(
            choice(PROVIDERS),
            "This provider stands behind `base_url`. It supplies the defaults of `api`, "
            "`context_tokens` and `prices`.",
        ),
        "api": Key(
            choice(("chat", "responses", "messages")),
            "The endpoint speaks this API: OpenAI's Chat Completions (`chat`) or Responses (`responses`), "
            "or Anthropic's Messages (`messages`). Without this key, it speaks the provider's API, or else "
            "`chat`.",
        ),
        "api_key": Key(
            replace(either(SECRET, choice((*v.CLOUD_KEYS, v.NO_KEY)), bool), read=_api_key),
            "Requests are authenticated with this stored secret, with the credentials of a cloud, or not at "
            "all (`none`). Never write the key itself here. Without this key, the provider's own host gets "
            "the provider's usual secret, and any other host gets none.",
        ),
        "api_version": Key(
            text(v.API_VERSION_FORM, "write a version such as 2024-10-21"),
            "An Azure endpoint gets this as the `api-version` of each request, such as `2024-10-21`.",
        ),
        "prices": Key(
            replace(PRICES, read=_prices),
            "Budgets count the model's calls at these prices. Without this key, the provider's prices "
            "apply. If a budget limits money, a model without a provider needs prices.",
        ),
        "max_output_tokens": Key(
            _TOKENS,
            "An answer may have at most this many tokens. A model that reasons gets more than the default.",
            4_096,
        ),
        "context_tokens": Key(
            _TOKENS, "The model's context window holds this many tokens, for prompt and answer together."
        ),
        "timeout": Key(
            duration(v.CALL_S_MAX),
            "One attempt of a call may take this long. Ollama and a model that reasons get more than the "
            "default.",
            "120s",
        ),
        "idle_timeout": Key(
            duration(v.CALL_S_MAX),
            "A streamed answer may pause for this long. Ollama and a model that reasons get more than the "
            "default.",
            "30s",
        ),
        "output_limit_field": Key(
            choice(("max_tokens", "max_completion_tokens")),
            "A request sends the limit of the answer's length in the field of this name.",
            "max_tokens",
        ),
        "structured_output": Key(
            choice(("json_schema", "validate")),
            "With `json_schema`, the schema of a typed answer is sent as `response_format`. For an endpoint "
            "without that field, `validate` puts the schema into the prompt.",
            "json_schema",
        ),
        "retries": Key(
            integer(0, v.CALL_RETRIES_MAX),
            "A call is repeated this many times after a temporary failure. With a `fallback`, it is not "
            "repeated unless this key is written.",
            3,
        ),
        "concurrency": Key(
            integer(1, v.CALLS_MAX),
            "All runs together make at most this many calls at the same time. Without this key, the number "
            "adapts to the vendor's rate limits.",
        ),
        "calls_from": CALLS_FROM,
        "reasoning": Key(
            either(
                text(v.EFFORT_FORM, "write an effort such as low, or a number of tokens"),
                _TOKENS,
                lambda value: not isinstance(value, str),
            ),
            "The model reasons with this effort before it answers, such as `none`, `low` or `high`, or with "
            "this many tokens.",
        ),
        "seed": Key(
            integer(0, v.SEED_MAX),
            "Each request sends this seed for sampling, if the API has a field for it.",
        ),
        "top_p": Key(
            number(0, 1),
            "The model samples only from the likeliest tokens whose probabilities add up to this.",
        ),
        "headers": Key(
            HEADERS, "Each request has these further HTTP headers. Write a secret as `secret:NAME`."
        ),
        "extra_body": Key(CONSTANTS, "The body of each request has these further fields."),
        "fallback": Key(
            at_most(v.FALLBACKS_MAX, texts(v.PART_FORM, MODEL_HINT), "names {} models"),
            "If this model is unavailable, these other models of the plan are tried in order.",
        ),
        "serves": Key(
            at_most(
                v.SERVED_MAX,
                texts(
                    v.SERVED_FORM,
                    'write a model\'s name as the code has it, with * for any text: "gpt-4*"',
                ),
                "has {} patterns",
            ),
            "If an agent's code asks for a model by one of these names, this model answers. `*` stands for "
            "any text.",
        ),
        "web_search": Key(
            BOOLEAN,
            "With `true`, calls may use the vendor's web search. Budgets do not limit what the searches "
            "cost.",
            False,
        ),
        "done_reasons": Key(
            at_most(v.REASONS_MAX, texts(), "has {} reasons"),
            "These finish reasons of the server mean that an answer is complete, besides those that AIP "
            "knows. `none` stands for a missing reason.",
        ),
    }
)
