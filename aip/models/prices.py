"""`Prices`: a model's rates by kind of token, by the length of the prompt, and by time.

    prices:                                       # USD per million tokens in a plan, usd_micro here
      input: 2
      output: 10
      cached_input: 0.2
      cache_write: 2.5
      tiers: [{above: 272000, input: 4, output: 15, cached_input: 0.4, cache_write: 5}]

Tiers are not marginal: as vendors bill it, a prompt of more than `above` tokens makes the entire request cost the tier's rates.

Periods come from the catalogue (`aip/models/profiles/catalogue.py`). They cover hours of the day with different rates, and
price changes announced for a date. A run stores them with its prices, so a run that spans a change is charged as the vendor
bills it.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import pairwise
from typing import Annotated, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

PRICE_MAX = 10_000_000_000  # This is 10,000 dollars per million tokens. A larger number is a typo.
TIERS_MAX = 8
PERIODS_MAX = 32

Price = Annotated[int, Field(ge=0, le=PRICE_MAX)]
TimeOfDay = Annotated[str, Field(pattern=r"^[0-9]{2}:[0-9]{2}:[0-9]{2}$")]


class Rates(BaseModel):
    """usd_micro per million tokens. A free model has zeros."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    input: Price  # usd_micro per million tokens, like the other rates.
    output: Price
    cached_input: Price | None = None  # Defaults to the `input` rate.
    cache_write: Price | None = None  # Defaults to the `input` rate.
    cache_write_1h: Price | None = None  # For writes to a one-hour cache. Defaults to `cache_write`.
    reasoning: Price | None = None  # Defaults to the `output` rate.
    request: Price | None = None  # usd_micro for each answered request.

    @property
    def dearest_input(self) -> int:
        """The highest rate of input tokens, cached or not."""
        return max(self.input, self.cached_input or 0, self.cache_write or 0, self.cache_write_1h or 0)

    @property
    def dearest_output(self) -> int:
        """The higher of the rates of output and reasoning."""
        return max(self.output, self.reasoning or 0)


class Tier(Rates):
    """The rates of a request whose prompt has more than `above` tokens."""

    above: int = Field(ge=0)


class TieredRates(Rates):
    """The rates of short prompts, and the tiers of longer ones."""

    tiers: tuple[Tier, ...] = Field(default=(), max_length=TIERS_MAX)

    @model_validator(mode="after")
    def _has_whole_tiers(self) -> Self:
        if any(lower.above >= upper.above for lower, upper in pairwise(self.tiers)):
            raise ValueError("the price tiers are out of order: write tiers in rising order of `above`")
        for name in Rates.model_fields:
            if getattr(self, name) is not None and any(getattr(tier, name) is None for tier in self.tiers):
                raise ValueError(
                    f"a tier lacks a rate that the base prices set: each tier needs its own `{name}`"
                )
        return self

    def for_prompt(self, tokens: int) -> Rates:
        """Return the rates for a prompt of this length."""
        return next((tier for tier in reversed(self.tiers) if tokens > tier.above), self)

    def up_to(self, tokens: int) -> Iterator[tuple[Rates, int]]:
        """Yield a pair for each price tier that a prompt of at most `tokens` tokens can reach.

        The pair holds the tier's rates, and the largest prompt size within both that tier and `tokens`.
        """
        rates: Rates = self
        for tier in self.tiers:
            if tokens > tier.above:
                yield rates, tier.above
                rates = tier
        yield rates, tokens


class Period(TieredRates):
    """Rates that apply from a date on, or each day from one time until another. Both are UTC."""

    since: str | None = Field(default=None, pattern=r"^[0-9]{4}-[0-9]{2}-[0-9]{2}$")
    daily: tuple[TimeOfDay, TimeOfDay] | None = None

    def includes(self, at_s: float) -> bool:
        # ISO dates and times sort correctly as strings.
        day, time = datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%d %H:%M:%S").split()
        if self.since is not None and day < self.since:
            return False
        if self.daily is None:
            return True
        start, end = self.daily
        return start <= time < end if start <= end else not end <= time < start


class Prices(TieredRates):
    """A model's default rates, plus `periods` in which other rates apply. Where periods overlap, the last one wins."""

    periods: tuple[Period, ...] = Field(default=(), max_length=PERIODS_MAX)

    def at(self, at_s: float) -> TieredRates:
        """Return the rates in force at a time, given in seconds since the Unix epoch."""
        return next((period for period in reversed(self.periods) if period.includes(at_s)), self)
