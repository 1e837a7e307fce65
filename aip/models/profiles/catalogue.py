"""Prices and windows of providers' models, from the data that is installed with `genai-prices`. Nothing is fetched.

A model's prices are copied into its settings when a run is submitted, with their tiers, their hours of the day and the changes
that are announced (`aip/models/prices.py`). From then on the run does not depend on the library.

Only list prices of text tokens and of requests are taken. A model that is billed for anything else by itself (pictures that it
draws, seconds of sound, pages) counts as unknown, because its charges would be too low.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from ...base.formats.text_file import nearest
from ...errors import UsageError
from .names import PROVIDERS, is_relayed

if TYPE_CHECKING:
    from genai_prices.types import ModelInfo, ModelPrice, Provider

Json = dict[str, Any]

# Our rates: the library's name of each, and the usd_micro of one of its dollars.
_RATES = {
    "input": ("input_mtok", 10**6),
    "output": ("output_mtok", 10**6),
    "cached_input": ("cache_read_mtok", 10**6),
    "cache_write": ("cache_write_mtok", 10**6),
    "cache_write_1h": ("cache_write_1h_mtok", 10**6),
    "reasoning": ("output_reasoning_mtok", 10**6),
    "request": ("requests_kcount", 10**3),
}
_UNCOUNTED = ("output_image_mtok", "output_video_mtok", "output_citation_mtok")
_FIELDS = "add prices: {input: USD, output: USD} per million tokens, and context_tokens"


def version() -> str:
    from importlib import metadata

    return f"genai-prices {metadata.version('genai-prices')}"


def with_listed(config: Mapping[str, Any], now_s: float) -> Json:
    """The settings of a provider's model, with prices and window unless they are written. Raises `UsageError` without prices."""
    provider, name = PROVIDERS.get(str(config.get("provider"))), str(config.get("model"))
    if provider is None:
        return dict(config)
    listed: Json = {}
    if not provider.listed_as:
        if not is_relayed(name) and urlsplit(str(config.get("base_url"))).hostname != "ollama.com":
            listed["prices"] = {"input": 0, "output": 0}
    elif (model := find(provider.listed_as, name)) is not None:
        if (prices := prices_of(model, now_s)) is not None:
            listed["prices"] = prices
        if model.context_window and "context_tokens" not in config:
            listed |= {"context_tokens": model.context_window, "is_context_approximate": True}
    if "prices" not in listed and "prices" not in config:
        known = [one.id for one in _provider(provider.listed_as).models] if provider.listed_as else []
        similar = nearest(name, [one for one in known if one != name])
        raise UsageError(
            f"{version()} has no prices of text tokens for {config['provider']}:{name}",
            hint=f"{similar} Otherwise {_FIELDS}" if similar else _FIELDS,
        )
    return {**listed, **config}


def find(provider: str, name: str) -> ModelInfo | None:
    """The library's entry for a model, by any of its names. `provider` is the library's id."""
    return _provider(provider).find_model(name)


def _provider(listed_as: str) -> Provider:
    # The installed data, not the library's current snapshot: other code of this process may have it updated from the network.
    from genai_prices.data import providers

    return next(one for one in providers if one.id == listed_as)


def prices_of(model: ModelInfo, now_s: float) -> Json | None:
    """The fields of `Prices`, from `now_s` on. None if the model is billed in units that the meter does not count."""
    from genai_prices.types import ConditionalPrice, StartDateConstraint

    listed = model.prices if isinstance(model.prices, list) else [ConditionalPrice(prices=model.prices)]
    today = datetime.fromtimestamp(now_s, UTC).date()
    usual, periods = listed[0].prices, []
    for one in listed:  # A later one goes before the earlier ones.
        when = one.constraint
        if when is None or (isinstance(when, StartDateConstraint) and when.start_date <= today):
            usual, periods = one.prices, list[tuple[Json, "ModelPrice"]]()
        elif isinstance(when, StartDateConstraint):
            periods.append(({"since": when.start_date.isoformat()}, one.prices))
        else:
            periods.append(({"daily": [_utc(when.start_time), _utc(when.end_time)]}, one.prices))
    if not all(map(_is_counted, (usual, *(price for _, price in periods)))):
        return None
    later = [{**when, **_tiered(price)} for when, price in periods]
    return _tiered(usual) | ({"periods": later} if later else {})


def _utc(moment: time) -> str:
    on_a_day = datetime.combine(date(2000, 1, 1), moment, moment.tzinfo or UTC)
    return on_a_day.astimezone(UTC).strftime("%H:%M:%S")


def _is_counted(price: ModelPrice) -> bool:
    given = {key for key, value in vars(price).items() if value is not None}
    if not given:
        return True  # A free model.
    if "input_mtok" not in given or given.intersection(_UNCOUNTED):
        return False
    # The usage of a chat does not say which tokens were of pictures. Embeddings are of texts only.
    return "output_mtok" not in given or _at(price.input_image_mtok or Decimal(0), 0) <= _at(
        price.input_mtok, 0
    )


def _tiered(price: ModelPrice) -> Json:
    """The library has tiers for each rate; `Prices` has all rates for each tier."""
    given = {ours: (getattr(price, theirs), scale) for ours, (theirs, scale) in _RATES.items()}
    given = {ours: one for ours, one in given.items() if one[0] is not None}
    starts = sorted({tier.start for value, _ in given.values() for tier in getattr(value, "tiers", ())})

    def rates(prompt: int) -> Json:
        # Rounded twice: the data has noise of binary fractions, such as 0.18000000000000002.
        read = {
            ours: math.ceil(round(_at(value, prompt) * scale, 6)) for ours, (value, scale) in given.items()
        }
        return {"input": 0, "output": 0, **read}

    tiers = [{"above": start, **rates(start + 1)} for start in starts]
    return rates(0) | ({"tiers": tiers} if tiers else {})


def _at(value: Any, prompt: int) -> Decimal:
    """A price of the library for a prompt of so many tokens."""
    if isinstance(value, Decimal):
        return value
    found: Decimal = next((tier.price for tier in reversed(value.tiers) if prompt > tier.start), value.base)
    return found
