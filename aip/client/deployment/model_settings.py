"""Checks the settings of a plan's models: adds catalogue prices, rejects invalid settings, and warns about costs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from ...base.formats.amounts import unit_of
from ...errors import UsageError
from ...models.profiles.catalogue import find, prices_of, with_listed
from ...models.profiles.names import PROVIDERS, how_to_name_key, provider_in
from ...models.profiles.traits import traits_of
from ...orchestration.parse import Problem
from ...orchestration.parse.agents import models_of
from ...orchestration.plan import AgentSpec, Plan

# The optional model settings that need more validation than their JSON Schema gives (`aip/models/extra_settings.py`).
_EXTRA = frozenset({"reasoning", "seed", "headers", "extra_body", "done_reasons"})
# The price components that a vendor bills on top of input and output tokens.
_DEARER = ("cache_write", "tiers", "request")
_UNCOUNTED_SEARCHES = (
    "its vendor runs its web searches, so a limit of `tool_calls` cannot hold",
    "give the agent a search tool instead, or limit `model_calls` in place of `tool_calls`",
)


def with_prices(
    plan: Plan, now_s: float, kept: Mapping[str, Mapping[str, Any]]
) -> tuple[Plan, list[Problem]]:
    """Add the catalogue's prices and context windows to the plan's models.

    Return the new plan, and a problem for each unknown model or invalid setting.

    `kept` maps model names to settings from an earlier version of the run, which are used instead of the catalogue.
    """
    agents, problems = dict(plan.agents), []
    for model in models_of(plan.agents.values()):
        try:
            config = kept.get(model.name) or with_listed(model.config, now_s)
            if (
                "api_key" not in model.config
            ):  # An earlier release has filled in the provider's key for any host.
                config = {name: value for name, value in config.items() if name != "api_key"}
        except UsageError as error:
            problems.append(_problem(model, error.message, error.hint))
        else:
            agents[model.name] = replace(model, config=config)
            problems += _refused(agents[model.name])
            if model.name not in kept:
                problems += (
                    replace(_problem(model, *fault), code="plan.value")
                    for fault in _unsupported_settings(config)
                )
    budgets = [plan.limits.budget, *(task.budget for task in (*plan.tasks.values(), *plan.closing.values()))]
    return replace(plan, agents=agents), problems + uncounted_searches(plan, *budgets)


def uncounted_searches(plan: Plan, *budgets: Mapping[str, Any]) -> list[Problem]:
    """Return a problem for each of the plan's models that searches at its vendor, if a budget limits `tool_calls`."""
    limits_tools = any(unit_of(limit) == "tool_calls" for budget in budgets for limit in budget)
    return [
        replace(_problem(model, *_UNCOUNTED_SEARCHES), code="plan.value")
        for model in models_of(plan.agents.values())
        if limits_tools
        and (model.config.get("web_search") or traits_of(str(model.config.get("model"))).searches)
    ]


def _refused(model: AgentSpec) -> list[Problem]:
    """Return a problem if the model's agent would reject its settings at startup, although they match the JSON Schema."""
    if not _EXTRA.intersection(model.config):
        return []  # Skip the import below, which takes most of a second.
    from pydantic import ValidationError

    from ...models.config import ModelConfig

    try:
        ModelConfig.model_validate(model.config)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        message = ": ".join([*map(str, first["loc"]), first["msg"].removeprefix("Value error, ")])
        fault, _, remedy = message.partition("; ")
        return [replace(_problem(model, fault, remedy), code="plan.value")]
    return []


def _unsupported_settings(config: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each setting that the model's vendor always rejects.

    Models behind a gateway are not checked, because a gateway may translate the settings.
    """
    if config.get("provider") not in ("anthropic", "openai", "xai"):
        return
    name, reasoning = str(config.get("model")), config.get("reasoning")
    traits = traits_of(name)
    if reasoning == "none" and traits.thinking_off is None:
        yield (
            f"{name} always thinks, so `reasoning: none` cannot hold",
            "write an effort such as low, or leave it out",
        )
    if config.get("api") != "messages":
        return
    if isinstance(reasoning, int) and traits.reasoning_as == "effort":
        yield f"{name} takes no number of tokens as `reasoning`", "write low, medium or high"
    if isinstance(reasoning, str) and reasoning != "none" and traits.reasoning_as == "tokens":
        yield f"{name} takes no effort as `reasoning`", "write a number of tokens, such as 4096"
    if config.get("top_p") is not None and not traits.takes_sampling:
        yield f"{name} takes no `top_p`", "leave it out"


def unbounded_models(plan: Plan) -> Iterator[Problem]:
    """Yield a warning for each model whose calls can cost more than the budget reserved for them."""
    for model in models_of(plan.agents.values()):
        traits = traits_of(str(model.config.get("model")))
        hint = "set a spending limit at the vendor, or use another model"
        if traits.thinks_beyond_limit and model.config.get("reasoning") != "none":
            off = "write `reasoning: none`, " if traits.thinking_off else ""
            yield _problem(
                model, "its reasoning has no limit, so calls in progress can pass a budget", off + hint
            )
        if model.config.get("web_search"):
            message = "`web_search: true`: its searches cost money that budgets do not bound, and their fees are not counted"
            yield _problem(model, message, "set a spending limit at the vendor")
        elif traits.searches:
            yield _problem(
                model, "its searches are billed and have no limit, so calls can pass a budget", hint
            )


def incomplete_prices(plan: Plan, now_s: float) -> Iterator[Problem]:
    """Yield a warning for each model whose prices in the plan omit a rate that the vendor bills."""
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
                model,
                message,
                "add what is lacking; or, for the standard tier, write model: PROVIDER:NAME without prices",
            )


def unused_prefixes(plan: Plan) -> Iterator[Problem]:
    """Yield a warning for each model whose name still has a provider prefix, as in `openai:NAME`.

    The model's endpoint would receive the whole string as the model name, including the prefix.
    """
    for model in models_of(plan.agents.values()):
        name = str(model.config.get("model"))
        prefix = provider_in(name)
        # `mistral:7b` is an Ollama tag, not a prefix. Mistral's own model names contain "tral" (Mistral, Codestral, Pixtral).
        if prefix and (prefix != "mistral" or "tral" in name[len(prefix) :]):
            hint = f"for a proxy of {prefix}, write provider: {prefix} and model: {name.removeprefix(f'{prefix}:')}"
            yield replace(
                _problem(model, f"its endpoint gets the whole name {name}", hint), code="plan.value"
            )


def unnamed_keys(plan: Plan) -> Iterator[Problem]:
    """Yield a warning for each model that has a provider, another host, and no `api_key`."""
    for model in models_of(plan.agents.values()):
        provider = str(model.config.get("provider"))
        if provider in PROVIDERS and PROVIDERS[provider].key and "api_key" not in model.config:
            hint = f"{how_to_name_key(provider)}; or `api_key: none`"
            yield replace(
                _problem(model, f"{model.config['base_url']} gets no key", hint), code="plan.secret"
            )


def _listed(config: Mapping[str, Any], now_s: float) -> Mapping[str, Any]:
    """Return the catalogue prices for a model's `config`, or {} if its provider or model is not in the catalogue."""
    address = str(config.get("base_url")).rstrip("/")
    for name, provider in PROVIDERS.items():
        if provider.listed_as and (name == config.get("provider") or provider.base_url == address):
            model = find(provider.listed_as, str(config.get("model")))
            return (prices_of(model, now_s) if model else None) or {}
    return {}


def _problem(model: AgentSpec, message: str, hint: str) -> Problem:
    return Problem.at("plan.price", model.position, f"{model.name}: {message}", hint)
