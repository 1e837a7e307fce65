"""Prices and windows of providers' models, from the data that is installed with `genai-prices`. Nothing is fetched.

A model's prices are copied into its settings when a run is submitted, including tiers, time-of-day rates and announced changes
(`aip/models/prices.py`). From then on, the run does not depend on the library.

Only list prices for text tokens and requests are used. A model that bills anything else separately (generated pictures, seconds
of sound, pages) counts as unknown, because its charges would be too low.
"""

from __future__ import annotations

import math
import re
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

# Maps each AIP rate to the library's name for it, and the factor that converts the library's value to usd_micro.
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
# The models that only their makers run, within a name such as `us.anthropic.claude-sonnet-5-5-v1:0`. The groups are the library's
# provider ids. Open models are left out, because each server chooses their windows. So are `gpt-4` and `gpt-3.5`,
# which servers use as aliases of other models.
_CLOSED = re.compile(
    r"(?:^|[/.])(?:(?P<anthropic>claude-[\w.-]+?)|(?P<openai>(?:gpt-(?:4o|4\.1|[5-9])|o\d)[\w.-]*?)"
    r"|(?P<google>gemini-[\w.-]+?))(?:-v\d+)?(?:[:@].*)?$"
)
_FIELDS = "add prices: {input: USD, output: USD} per million tokens, and context_tokens"


def version() -> str:
    from importlib import metadata

    return f"genai-prices {metadata.version('genai-prices')}"


def with_listed(config: Mapping[str, Any], now_s: float) -> Json:
    """Fill in a model's missing prices and window from the catalogue. Raises `UsageError` if no prices are known."""
    provider, name = PROVIDERS.get(str(config.get("provider"))), str(config.get("model"))
    if provider is None:
        return {**(_window_at_a_cloud(name) if "context_tokens" not in config else {}), **config}
    if config.get("prices") is None and (config.get("extra_body") or config.get("headers")):
        from ..extra_settings import TIER_CURE, tier_faults  # Imported late, since it loads pydantic.

        for setting, fault in tier_faults(config.get("extra_body") or {}, config.get("headers") or ()):
            raise UsageError(f"{setting}: {fault}", hint=TIER_CURE)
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
        names = [entry.id for entry in _provider(provider.listed_as).models] if provider.listed_as else []
        similar = nearest(name, [other for other in names if other != name])
        raise UsageError(
            f"the price list {version()} has no prices of text tokens for {config['provider']}:{name}",
            hint=f"{similar} Otherwise {_FIELDS}" if similar else _FIELDS,
        )
    return {**listed, **config}


def _window_at_a_cloud(name: str) -> Json:
    """Return the settings for the window of a model that a cloud or a gateway serves, or {} if it is not listed.

    Prices are not taken over, because each cloud has its own.
    """
    match = _CLOSED.search(name.lower())
    model = match and find(str(match.lastgroup), match[str(match.lastgroup)])
    window = model.context_window if model else None
    return {"context_tokens": window, "is_context_approximate": True} if window else {}


def find(provider: str, name: str) -> ModelInfo | None:
    """Return the library's entry for a model, given any of its names. `provider` is the library's provider id."""
    return _provider(provider).find_model(name)


def _provider(listed_as: str) -> Provider:
    # Use the installed data, because other code in this process may update the library's current snapshot from the network.
    from genai_prices.data import providers

    return next(provider for provider in providers if provider.id == listed_as)


def prices_of(model: ModelInfo, now_s: float) -> Json | None:
    """Return the fields of `Prices` from `now_s` on, or None if the model is billed in units that the meter does not count."""
    from genai_prices.types import ConditionalPrice, StartDateConstraint

    listed = model.prices if isinstance(model.prices, list) else [ConditionalPrice(prices=model.prices)]
    today = datetime.fromtimestamp(now_s, UTC).date()
    usual, periods = listed[0].prices, []
    for entry in listed:  # Later entries take precedence.
        when = entry.constraint
        if when is None or (isinstance(when, StartDateConstraint) and when.start_date <= today):
            usual, periods = entry.prices, list[tuple[Json, "ModelPrice"]]()
        elif isinstance(when, StartDateConstraint):
            periods.append(({"since": when.start_date.isoformat()}, entry.prices))
        else:
            periods.append(({"daily": [_utc(when.start_time), _utc(when.end_time)]}, entry.prices))
    if not all(map(_is_counted, (usual, *(price for _, price in periods)))):
        return None
    later = [{**when, **_tiered(price)} for when, price in periods]
    return _tiered(usual) | ({"periods": later} if later else {})


def _utc(moment: time) -> str:
    on_a_day = datetime.combine(date(2000, 1, 1), moment, moment.tzinfo or UTC)
    return on_a_day.astimezone(UTC).strftime("%H:%M:%S")


def _is_counted(price: ModelPrice) -> bool:
    billed = {key for key, value in vars(price).items() if value is not None}
    if not billed:
        return True  # A free model.
    if "input_mtok" not in billed or billed.intersection(_UNCOUNTED):
        return False
    # Picture tokens are metered at the text price, so a chat model's prices are usable only if pictures cost no more than text.
    # A model without an output price is an embedding model, which never gets pictures.
    return "output_mtok" not in billed or _at(price.input_image_mtok or Decimal(0), 0) <= _at(
        price.input_mtok, 0
    )


def _tiered(price: ModelPrice) -> Json:
    """Convert the library's prices, which list tiers for each rate, to the form of `Prices`, which lists rates for each tier."""
    listed = {ours: (getattr(price, theirs), scale) for ours, (theirs, scale) in _RATES.items()}
    listed = {ours: pair for ours, pair in listed.items() if pair[0] is not None}
    starts = sorted({tier.start for value, _ in listed.values() for tier in getattr(value, "tiers", ())})

    def rates(prompt: int) -> Json:
        # Round before taking the ceiling, because the data has floating-point noise such as 0.18000000000000002.
        read = {
            ours: math.ceil(round(_at(value, prompt) * scale, 6)) for ours, (value, scale) in listed.items()
        }
        return {"input": 0, "output": 0, **read}

    tiers = [{"above": start, **rates(start + 1)} for start in starts]
    return rates(0) | ({"tiers": tiers} if tiers else {})


def _at(value: Any, prompt: int) -> Decimal:
    """Return the library's price for a prompt of this many tokens."""
    if isinstance(value, Decimal):
        return value
    price: Decimal = next((tier.price for tier in reversed(value.tiers) if prompt > tier.start), value.base)
    return price
