"""Describes a plan's models for `aip plan check` and `aip submit`: URL, context window, prices and missing keys."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ...base.formats.amounts import dollars
from ...errors import AIPError, NotFound
from ...models.profiles.catalogue import Json, version
from ...models.profiles.names import how_to_get_a_model
from ...orchestration.parse import Problem
from ...orchestration.parse.agents import models_of
from ...orchestration.parse.check import MODELS
from ...orchestration.parse.vocabulary import CLOUD_KEYS
from ...orchestration.plan import Plan
from ...storage.settings import Home
from ..framework import text

_NO_MONEY = ("above", "since", "daily")
_LABELS = {
    "cached_input": "cached input",
    "cache_write": "cache write",
    "cache_write_1h": "cache write for 1h",
}


def described(written: Plan, priced: Plan) -> dict[str, Json]:
    """Return the effective settings of each entry of `models:`, by name, with prices in USD.

    `written` is the plan as its file has it, and `priced` is the same plan with the catalogue's prices added.
    """
    models = {}
    for model in (agent for agent in priced.agents.values() if agent.name.startswith(MODELS)):
        config, prices = model.config, model.config.get("prices")
        is_written = "prices" in written.agents[model.name].config
        models[model.name.removeprefix(MODELS)] = {
            **{key: config.get(key) for key in ("provider", "model", "base_url", "context_tokens")},
            "api": config.get("api", "chat"),
            "api_key": config.get("api_key") or None,
            "prices": _in_usd(prices) if prices else None,
            "prices_from": "plan"
            if is_written
            else prices and (version() if any(prices.values()) else "free"),
        }
    return models


def _in_usd(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: item if key in _NO_MONEY else _in_usd(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_in_usd(item) for item in value]
    return value / 1_000_000 if isinstance(value, int) else value


def model_lines(models: Mapping[str, Json]) -> Iterator[str]:
    """Format the models and their prices as lines for the terminal."""
    for name, model in models.items():
        window = f", window {model['context_tokens']:,}" if model["context_tokens"] else ""
        key = f", key {model['api_key']}" if model["api_key"] else ""
        yield text.line(
            f"model {name}: {model['model']} at {model['base_url']} ({model['api']}){key}{window}"
        )
        prices = model["prices"]
        if prices is None or model["prices_from"] == "free":
            yield "  free" if prices else "  no prices"
            continue
        yield f"  prices per million tokens ({model['prices_from']}):"
        for period in (prices, *prices.get("periods", ())):
            when = [f"from {period['since']}"] if "since" in period else []
            when += ["daily {} to {} UTC".format(*period["daily"])] if "daily" in period else []
            yield _rates(when, period)
            for tier in period.get("tiers", ()):
                yield _rates([*when, f"prompts above {tier['above']:,} tokens"], tier)


def _rates(conditions: list[str], rates: Json) -> str:
    amounts = ", ".join(
        f"{'each request' if key == 'request' else _LABELS.get(key, key)} {dollars(round(usd * 1_000_000))}"
        for key, usd in rates.items()
        if isinstance(usd, float)
    )
    return f"    {', '.join(conditions)}: {amounts}" if conditions else f"    {amounts}"


def missing_keys(plan: Plan, home: Home) -> Iterator[Problem]:
    """Yield a warning for each model key that this process cannot find. A running platform may still have the key."""
    from ... import secret

    for model in models_of(plan.agents.values()):
        reference, at = str(model.config.get("api_key")), model.position
        if reference in CLOUD_KEYS:
            from ...models.cloud import check_usable
            from ...models.config import CLOUD_PREFIX

            try:
                check_usable(reference.removeprefix(CLOUD_PREFIX), str(model.config.get("base_url")))
            except AIPError as error:
                yield Problem(
                    "plan.secret", at.file, at.line, at.column, f"{model.name}: {error.message}", error.hint
                )
        if not secret.is_reference(reference):
            continue
        name = reference.removeprefix(secret.PREFIX)
        try:
            secret.resolve(reference, home)
            continue
        except NotFound:
            message = f"{model.name} needs the key {name}, which is not set here"
            hint = f"run `aip secret set {name}`, or export {name} before the platform starts"
            if model.config.get("provider"):
                hint = how_to_get_a_model(name)
        except AIPError as error:
            message, hint = f"{model.name}: {error.message}", error.hint
        yield Problem.at("plan.secret", at, message, hint)
