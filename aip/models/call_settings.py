"""Checks the `settings` and `web_search` arguments of one model call.

A setting that the model's API lacks is refused with an error that names it. A value in the plan overrides the call's value.

    setting                                        the APIs that support it
    top_p, reasoning_effort, parallel_tool_calls   `chat`, `responses`, `messages`
    verbosity                                      `chat`, `responses`
    seed, presence_penalty, frequency_penalty      `chat`

`web_search` has the format of `web_search_options` in chat completions. It also takes `filters` from OpenAI's Responses API,
`max_uses` from Anthropic's Messages API, and `sources`, which requests the pages that were found but not cited. The formats
follow the types of the `openai` and `anthropic` packages.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from ..errors import InvalidPayload
from .errors import Rejected
from .extra_settings import FILLED, paths_in
from .profiles.traits import traits_of

if TYPE_CHECKING:
    from .config import ModelConfig

Word = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z_-]{0,31}$")]
Penalty = Annotated[float, msgspec.Meta(ge=-2, le=2)]

LACKING = {
    "chat": (),
    "responses": ("seed", "presence_penalty", "frequency_penalty"),
    "messages": ("seed", "presence_penalty", "frequency_penalty", "verbosity"),
}
SEARCH_LACKING = {
    "chat": ("filters", "max_uses"),
    "responses": ("filters.blocked_domains", "max_uses"),
    "messages": ("search_context_size",),
}
# Maps a call setting's name to the key that sets it in a plan's model configuration.
KEYS = {"reasoning_effort": "reasoning", "seed": "seed", "top_p": "top_p"}
# Other `extra_body` fields that control a setting, besides the field with the setting's own name.
FIELDS = {"reasoning_effort": FILLED["reasoning"], "verbosity": ("text.verbosity",)}


class _Fields(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The base class for option structs, in which None means that a field is omitted."""


class _Settings(_Fields):
    parallel_tool_calls: bool | None = None
    # A level, such as "low", or a token count.
    reasoning_effort: Word | Annotated[int, msgspec.Meta(gt=0)] | None = None
    verbosity: Word | None = None
    top_p: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    seed: int | None = None
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None


class _Place(_Fields):
    city: str | None = None
    country: str | None = None
    region: str | None = None
    timezone: str | None = None


class _Location(_Fields):
    type: Literal["approximate"]
    approximate: _Place


class _Filters(_Fields):
    allowed_domains: list[str] | None = None
    blocked_domains: list[str] | None = None


class _Search(_Fields):
    search_context_size: Literal["low", "medium", "high"] | None = None
    user_location: _Location | None = None
    filters: _Filters | None = None
    max_uses: Annotated[int, msgspec.Meta(gt=0)] | None = None
    sources: bool | None = None


def checked_settings(given: Mapping[str, Any] | None) -> dict[str, Any]:
    """Validate a call's settings. Raises `InvalidPayload`, which names the invalid one."""
    return _checked("settings", given, _Settings) if given else {}


def checked_search(given: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Validate the search options, and return those that are set. Raises `InvalidPayload`."""
    if given is None:
        return None
    return {name: value for name, value in _checked("web_search", given, _Search).items() if value}


def _checked(what: str, given: Mapping[str, Any], kind: type[_Fields]) -> dict[str, Any]:
    try:
        return dict(msgspec.to_builtins(msgspec.convert(given, kind)))
    except msgspec.ValidationError as error:
        raise InvalidPayload(f"invalid {what}: {str(error)[:200]}") from None


def in_force(given: Mapping[str, Any], config: ModelConfig) -> dict[str, Any]:
    """Merge the call's settings (`given`) with the plan's (`config`); the plan wins on a conflict.

    Raises `Rejected` for a setting that the model's API lacks.
    """
    planned = {name: value for name, key in KEYS.items() if (value := getattr(config, key)) is not None}
    if not given:
        return planned
    fixed = {*planned, *paths_in(config.extra_body)}
    requested = {
        name: value for name, value in given.items() if fixed.isdisjoint((name, *FIELDS.get(name, ())))
    }
    for name in requested.keys() & LACKING[config.api]:
        raise Rejected(
            f"{name}: {config.model} cannot apply this setting, because `api: {config.api}` has no such setting",
            hint="leave it out in the code, or let a model with `api: chat` answer",
        )
    effort = requested.get("reasoning_effort", "none")
    if isinstance(effort, int) and config.api != "messages":
        raise Rejected(
            f"thinking of {effort} tokens: {config.model} takes an effort level, not a number of tokens",
            hint="set, for example, `reasoning: medium` for this model in the plan, which overrides the code",
        )
    is_thinking = isinstance(effort, str) and effort != "none"
    if is_thinking and config.api == "messages" and traits_of(config.model).reasoning_as == "tokens":
        raise Rejected(
            f"reasoning_effort: {config.model} takes a number of tokens, not an effort level",
            hint="write `reasoning: 4096` or `reasoning: none` for this model in the plan, which overrides the code",
        )
    return planned | requested


def check_search_allowed(is_allowed: bool, model: str) -> None:
    if not is_allowed:
        raise Rejected(
            f"this request needs the vendor's web search, and the plan's model {model} has no `web_search: true`",
            hint="add `web_search: true` to that model; note that searches cost money that budgets do not bound",
        )


def location_in(search: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return `user_location` in the format of the Responses and Messages APIs."""
    place = search.get("user_location", {}).get("approximate")
    return {"type": "approximate", **place} if place else None


def search_in(search: Mapping[str, Any] | None, api: str) -> dict[str, Any] | None:
    """Return the search options to send to this API. Raises `Rejected` for an option that the API lacks."""
    if search is None:
        return None
    options = {name: value for name, value in search.items() if name != "sources"}
    if api == "messages" and options.get("search_context_size") == "medium":
        del options["search_context_size"]
    names = {*options, *(f"filters.{name}" for name in options.get("filters", ()))}
    for option in names.intersection(SEARCH_LACKING[api]):
        other = "responses" if api == "messages" else "messages"
        raise Rejected(
            f"web_search.{option}: the search of `api: {api}` has no such option",
            hint=f"remove the option from the call, or use a model with `api: {other}`",
        )
    return options
