"""Converts a request to a vendor's LangChain chat model into a request to one of the plan's models.

By this point, each vendor's class has converted the tools, the tool choice and the output schema to its own format.
"""

from __future__ import annotations

from typing import Any

from langchain_core.utils.function_calling import convert_to_json_schema, convert_to_openai_tool

from ...errors import InvalidPayload
from ..vendors.chat_completions import warn_of_ignored
from ..vendors.hosted_search import search_options
from .langgraph_model import PlanModel, tool_choice_of

# Models from these packages use their vendor's address, unless the code sets another.
VENDORS = (
    "openai",
    "anthropic",
    "google_genai",
    "google_vertexai",
    "aws",
    "groq",
    "mistralai",
    "deepseek",
    "xai",
)
ADDRESSES = ("azure_endpoint", "openai_api_base", "anthropic_api_url", "base_url", "api_base", "endpoint_url")
TIMEOUTS = ("timeout", "request_timeout", "default_request_timeout")
# Vendor-specific settings. The plan's model refuses them with an error that names the setting.
OF_THE_VENDOR = (
    "top_k",
    "logit_bias",
    "mcp_servers",
    "thinking_config",
    "extra_body",
    "safety_settings",
    "response_schema",
)
SETTINGS = {
    **{
        name: name for name in ("temperature", "max_tokens", "top_p", "seed", "reasoning_effort", "verbosity")
    },
    **{name: name for name in ("presence_penalty", "frequency_penalty", "logprobs", "n", "stop")},
    **{name: name for name in ("reasoning", "thinking", "thinking_budget", "output_config", "include")},
    **{name: name for name in OF_THE_VENDOR},
    "max_output_tokens": "max_tokens",
    "stop_sequences": "stop",
}
KEPT = ("callbacks", "tags", "metadata", "name", "cache", "rate_limiter", "disable_streaming")
# These options only affect transport or caching, not the answer.
OF_THE_CLIENT = (
    "cache_control",
    "betas",
    "stream_usage",
    "strict",
    "extra_headers",
    "timeout",
    "max_retries",
)


def name_of(model: Any) -> str:
    names = (getattr(model, attr, None) for attr in ("model_name", "model", "model_id", "deployment_name"))
    return next((name for name in names if name and isinstance(name, str)), type(model).__name__)


def address_of(model: Any) -> str:
    """Return the URL that a model's client calls, or "" if it sets none.

    For a class that is not from a known vendor's package, and so may run locally, return `model:CLASS`.
    """
    packages = {cls.__module__.partition(".")[0] for cls in type(model).__mro__}
    if packages.isdisjoint(f"langchain_{vendor}" for vendor in VENDORS):
        return f"model:{type(model).__name__}"
    return next((url for name in ADDRESSES if isinstance(url := getattr(model, name, None), str) and url), "")


def _hosted(tool: Any) -> str:
    kind = tool.get("type", "function") if isinstance(tool, dict) else "function"
    return "" if kind == "function" or (kind == "custom" and "input_schema" in tool) else str(kind)


def hosted_tool(options: dict[str, Any]) -> str:
    """Return the type of the request's first vendor-hosted tool other than web search, or ""."""
    kinds = map(_hosted, options.get("tools") or ())
    return next((kind for kind in kinds if kind and not kind.startswith("web_search")), "")


def needs_search(model: Any, options: dict[str, Any]) -> bool:
    merged = {**_settings(model), **options}
    return merged.get("web_search_options") is not None or any(map(_hosted, options.get("tools") or ()))


def _settings(model: Any) -> dict[str, Any]:
    explicit = {SETTINGS[name]: getattr(model, name) for name in SETTINGS if name in model.model_fields_set}
    return {**explicit, **(getattr(model, "model_kwargs", None) or {})}


def _effort(thinking: Any, budget: int | None, effort: str | None) -> str | int | None:
    """Convert Anthropic's `thinking` and effort, or Google's `thinking_budget`, to a `reasoning_effort` setting."""
    kind = (thinking or {}).get("type")
    if kind == "disabled" or budget == 0:
        return "none"
    if kind == "enabled":
        budget = thinking["budget_tokens"]
    elif kind == "adaptive":
        return effort or "high"  # Anthropic's default.
    elif thinking:
        raise InvalidPayload(
            f"invalid `thinking` setting: the plan's model does not support type {kind!r}",
            hint="use 'enabled', 'adaptive' or 'disabled'",
        )
    return budget if budget and budget > 0 else effort


def _blocks(model: Any, options: dict[str, Any], has_search: bool) -> str:
    """Return the format of the model's `content`: "responses" (OpenAI's blocks), "messages" (Anthropic's), or "" for a string."""
    if hasattr(model, "_use_responses_api"):
        return "responses" if model._use_responses_api({**_settings(model), **options}) else ""
    return "messages" if has_search else ""


def stand_in(model: Any, name: str, options: dict[str, Any]) -> PlanModel:
    """Return a `PlanModel` with the settings of `model`, and rewrite the request's `options` in place for it."""
    if options.get("timeout") or any(getattr(model, name, None) for name in TIMEOUTS):
        warn_of_ignored("timeout")
    for unused in [key for key in options if key in OF_THE_CLIENT or key.startswith("_")]:
        del options[unused]
    search = next(filter(_hosted, options.get("tools") or ()), None)
    blocks, settings = _blocks(model, options, search is not None), _settings(model)

    def taken(name: str) -> Any:
        return options.pop(name, settings.pop(name, None))

    include, output = (
        taken("include"),
        {**(settings.pop("output_config", None) or {}), **(taken("output_config") or {})},
    )
    if search is not None:
        options["web_search_options"] = search_options(search, include)
    if tools := options.pop("tools", None):
        options["tools"] = [convert_to_openai_tool(_as_function(tool)) for tool in tools if not _hosted(tool)]
    effort = taken("reasoning_effort") or output.get("effort")
    settings["reasoning_effort"] = _effort(taken("thinking"), taken("thinking_budget"), effort)
    settings |= {f"output_config.{key}": output[key] for key in output.keys() - {"effort", "format"}}
    # Convert a `tool_choice` that is in Anthropic's format.
    if isinstance(choice := options.get("tool_choice"), dict) and "function" not in choice:
        if choice.get("disable_parallel_tool_use"):
            options["parallel_tool_calls"] = False
        choice = choice.get("name") or choice.get("type")
    options["tool_choice"] = tool_choice_of(choice)
    schema = options.pop("response_json_schema", None)  # Google's format.
    if options.get("response_mime_type") == "application/json":
        del options["response_mime_type"]
        options["response_format"] = {"type": "json_object"}
    if "format" in output:  # Anthropic's format.
        schema = output["format"]["schema"]
    if isinstance(form := options.get("response_format"), type):  # OpenAI's format.
        schema = convert_to_json_schema(form)
    if schema is not None:
        options["response_format"] = {
            "type": "json_schema",
            "json_schema": {"name": "answer", "schema": schema},
        }
    version = getattr(model, "output_version", None)
    return PlanModel(
        plan_name=name,
        settings=settings,
        blocks="" if version == "v0" and search is None else blocks,
        output_version=version,
        has_parsed=isinstance(form, type),
        gives_output="ls_structured_output_format" in options,
        **{attr: getattr(model, attr) for attr in KEPT},
    )


def _as_function(tool: Any) -> Any:
    is_anthropics = isinstance(tool, dict) and "input_schema" in tool
    return (
        {name: tool[name] for name in ("name", "description", "input_schema") if name in tool}
        if is_anthropics
        else tool
    )
