"""The prices of a plan's models: those that the catalogue adds, and warnings about written ones that are incomplete."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from ...errors import UsageError
from ...model_catalogue import find, prices_of, with_listed
from ...model_providers import PROVIDERS
from ..plan import AgentSpec, Plan
from .agents import models_of
from .problem import Problem

_DEARER = (
    "cache_write",
    "tiers",
    "request",
)  # Parts of prices that make a bill higher than input and output alone.


def with_prices(
    plan: Plan, now_s: float, kept: Mapping[str, Mapping[str, Any]]
) -> tuple[Plan, list[Problem]]:
    """The plan with the catalogue's prices and windows, and a problem for each unknown model.

    `kept` has the settings of models whose prices were fixed earlier, by their names in the plan.
    """
    agents, problems = dict(plan.agents), []
    for model in models_of(plan.agents.values()):
        try:
            config = kept.get(model.name) or with_listed(model.config, now_s)
        except UsageError as error:
            problems.append(_problem(model, error.message, error.hint))
        else:
            agents[model.name] = replace(model, config=config)
    return replace(plan, agents=agents), problems


def incomplete_prices(plan: Plan, now_s: float) -> Iterator[Problem]:
    """Warnings about written prices that lack a rate which the vendor bills."""
    for model in models_of(plan.agents.values()):
        written = model.config.get("prices")
        if not isinstance(written, Mapping) or not written.get("input"):
            continue
        billed = {
            *_listed(model.config, now_s),
            *(["cache_write"] if model.config.get("api") == "messages" else []),
        }
        if lacking := [name for name in _DEARER if name in billed and name not in written]:
            message = f"its prices lack {' and '.join(lacking)}, so the bill can be higher than the charges"
            yield _problem(
                model, message, "add what is lacking; or write model: PROVIDER:NAME without prices"
            )


def _listed(config: Mapping[str, Any], now_s: float) -> Mapping[str, Any]:
    """The list prices of a model that is named with its provider, or called at a provider's address."""
    address = str(config.get("base_url")).rstrip("/")
    for name, provider in PROVIDERS.items():
        if provider.listed_as and (name == config.get("provider") or provider.base_url == address):
            model = find(provider.listed_as, str(config.get("model")))
            return (prices_of(model, now_s) if model else None) or {}
    return {}


def _problem(model: AgentSpec, message: str, hint: str) -> Problem:
    at = model.position
    return Problem("plan.price", at.file, at.line, at.column, f"{model.name}: {message}", hint)
