"""Charges match the bill, as genai-prices computes it, and a reservation is never below a charge (L1, L2)."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import genai_prices
import pydantic
import pytest
from genai_prices.data import providers

from aip.models import ModelConfig, Prices, meter
from aip.models.chat import Request
from aip.models.profiles.catalogue import prices_of

SUBMITTED = datetime(2026, 8, 1, tzinfo=UTC)  # Before several changes that the catalogue dates.
ASKED = Request(({"role": "user", "content": "x"},))
TIERED = {
    "input": 2_000_000,
    "output": 10_000_000,
    "cached_input": 200_000,
    "cache_write": 2_500_000,
    "tiers": [
        {
            "above": 272_000,
            "input": 4_000_000,
            "output": 15_000_000,
            "cached_input": 400_000,
            "cache_write": 5_000_000,
        }
    ],
}


def config(prices: dict[str, Any], **more: Any) -> ModelConfig:
    return ModelConfig.model_validate({"base_url": "http://h/v1", "model": "m", "prices": prices, **more})


def usage(prompt: int, output: int, reasoning: int = 0, **details: Any) -> dict[str, Any]:
    return {
        "prompt_tokens": prompt,
        "completion_tokens": output,
        "prompt_tokens_details": details,
        "completion_tokens_details": {"reasoning_tokens": reasoning},
    }


def charged(model: ModelConfig, reported: dict[str, Any], at: datetime = SUBMITTED) -> meter.Usage:
    return meter.measured(reported, meter.Bound(0, 0, 0, 0), model, at.timestamp)


def test_every_model_of_the_catalogue_is_charged_as_the_library_bills_it_and_within_its_bound() -> None:
    rng, compared, left_out = random.Random(7), 0, 0

    def part(whole: int) -> int:
        return rng.choice((0, whole, rng.randint(0, whole)))

    for provider, listed in [(seller, one) for seller in providers for one in seller.models]:
        prices = prices_of(listed, SUBMITTED.timestamp())
        if prices is None:
            left_out += 1
            continue
        model = config(prices)
        periods = (prices, *prices.get("periods", ()))
        edges = [tier["above"] + step for one in periods for tier in one.get("tiers", ()) for step in (0, 1)]
        for prompt in (
            *edges,
            *(rng.randint(1, 10 ** rng.randint(1, 6)) for _ in range(2 * len(periods) ** 2)),
        ):
            at = SUBMITTED + timedelta(minutes=30 * rng.randrange(48 * 300))
            output, written = rng.randint(0, 50_000), part(prompt)
            cached, for_an_hour, reasoning = part(prompt - written), part(written), part(output)
            reported = usage(
                prompt,
                output,
                reasoning,
                cached_tokens=cached,
                cache_write_tokens=written,
                cache_write_1h_tokens=for_an_hour,
            )
            theirs = genai_prices.Usage(
                input_tokens=prompt,
                output_tokens=output,
                cache_read_tokens=cached,
                cache_write_tokens=written,
                cache_write_1h_tokens=for_an_hour,
                output_reasoning_tokens=reasoning,
            )
            bill = listed.calc_price(theirs, provider, genai_request_timestamp=at).total_price * 10**6
            charge, case = charged(model, reported, at).usd_micro, (provider.id, listed.id, at, reported)
            # Rates and the sum are rounded up to whole usd_micro.
            assert -Decimal("0.001") <= charge - bill <= 1 + Decimal(prompt + output) / 10**6, case
            assert charge <= (meter.most_usd_micro(model.prices, prompt + part(10**6), output) or 0), case
            compared += 1
    assert compared > 20 * left_out


def test_no_use_of_a_window_costs_more_than_its_bound_whatever_the_rates_are() -> None:
    rng = random.Random(11)
    names = ("input", "output", "cached_input", "cache_write", "cache_write_1h", "reasoning")

    def rates() -> dict[str, int]:
        return {name: rng.randrange(10**7) for name in names} | {"request": rng.randrange(100)}

    for _ in range(1_000):
        tiers = [{"above": above, **rates()} for above in sorted(rng.sample(range(3_000), rng.randrange(3)))]
        window, limit = rng.choice((None, rng.randint(16, 5_000))), rng.randint(1, 3_000)
        model = config({**rates(), "tiers": tiers}, context_tokens=window, max_output_tokens=limit)
        bound = meter.bound(Request(({"role": "user", "content": "x" * rng.randrange(3_000)},)), model)
        prompt = min(bound.input_tokens, rng.choice((10**6, *(tier["above"] or 1 for tier in tiers))))
        output = min(bound.output_tokens, bound.tokens - prompt)
        for kind in ("plain", "cached_tokens", "cache_write_tokens", "cache_write_1h_tokens"):
            reported = usage(prompt, output, rng.choice((0, output)), **{kind: prompt})
            assert charged(model, reported).usd_micro <= (bound.usd_micro or 0), (model, reported)


@pytest.mark.parametrize(
    ("prompt", "usd_micro"),
    [(100_000, 260_000), (272_000, 690_000), (272_001, 1_375_005), (300_000, 1_515_000)],
)
def test_long_prompt_prices_all_tokens_at_the_higher_tier(prompt: int, usd_micro: int) -> None:
    used = charged(config(TIERED), usage(prompt, 1_000, cache_write_tokens=prompt))
    assert (used.usd_micro, (used + used).as_json()["cache_write_tokens"]) == (usd_micro, 2 * prompt)


def test_a_short_prompt_reserves_no_tier_that_it_cannot_reach() -> None:
    bound = meter.bound(ASKED, config(TIERED, max_output_tokens=1_000))
    assert bound.usd_micro == -(-bound.input_tokens * 5 // 2) + 10_000


def test_prices_without_the_newer_rates_charge_and_reserve_input_and_output() -> None:
    model = config({"input": 1_000_000, "output": 2_000_000}, max_output_tokens=10)
    assert charged(model, usage(100, 10, 5, cache_write_tokens=90, cache_write_1h_tokens=9)).usd_micro == 120
    bound = meter.bound(ASKED, model)
    assert bound.usd_micro == bound.input_tokens + 20


@pytest.mark.parametrize(
    ("details", "usd_micro"),
    [
        ({"cache_write_tokens": 10**6}, 250),
        ({"cache_write_tokens": 100, "cached_tokens": 100}, 250),
        ({"cache_write_1h_tokens": 100}, 250),
        ({"cache_write_tokens": -5, "cached_tokens": "100"}, 200),
    ],
)
def test_inconsistent_usage_details_do_not_lower_the_charge(details: Any, usd_micro: int) -> None:
    assert charged(config(TIERED), usage(100, 0, **details)).usd_micro == usd_micro


def test_hours_with_other_rates_may_span_midnight() -> None:
    night = {"daily": ["22:00:00", "02:00:00"], "input": 3_000_000, "output": 0}
    model = config({"input": 1_000_000, "output": 0, "periods": [night]})
    hours = (21, 22, 24, 25, 26)
    costs = [charged(model, usage(1, 0), SUBMITTED + timedelta(hours=hour)).usd_micro for hour in hours]
    assert costs == [1, 3, 3, 3, 1]


def test_a_window_from_the_catalogue_does_not_lower_a_reservation() -> None:
    long = Request(({"role": "user", "content": "x" * 9_000},))
    assert meter.bound(long, config(TIERED, context_tokens=8_000)).input_tokens == 8_000
    assert (
        meter.bound(long, config(TIERED, context_tokens=8_000, is_context_approximate=True)).input_tokens
        > 9_000
    )


@pytest.mark.parametrize(
    ("tiers", "says"),
    [
        ([{"above": 9, "input": 1, "output": 1}], "its own `cache_write`"),
        ([{"above": 9, "input": 1, "output": 1, "cache_write": 1}] * 2, "rising order"),
    ],
)
def test_tiers_are_whole_and_in_order(tiers: list[Any], says: str) -> None:
    with pytest.raises(pydantic.ValidationError, match=says):
        Prices.model_validate({"input": 1, "output": 1, "cache_write": 2, "tiers": tiers})
