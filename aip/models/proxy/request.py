"""Parses a request in a vendor's own format, only as far as needed to bound its cost. No I/O.

The size of the body bounds the prompt's tokens, as in `meter.py`. Unknown fields are forwarded, and their bytes count. Unknown
paths and unknown kinds of tools are refused, because the vendor may bill them in other units.

Sources: the types of parameters in the packages `openai` 3.76 and `anthropic` 2.25.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from ...errors import InvalidPayload, NotFound
from ..config import TOKENS_MAX
from ..embeddings import TEXT_TOKENS
from ..errors import Unbounded
from ..meter import MESSAGE_TOKENS, PICTURE_TOKENS, REQUEST_TOKENS, TOOL_TOKENS
from ..profiles.traits import traits_of

Json = dict[str, Any]
Api = Literal["chat", "responses", "messages", "embeddings", "free"]

# For each vendor, maps a POST path to its API format and to the name of the capability that it counts as.
ROUTES: Mapping[str, Mapping[str, tuple[Api, str]]] = {
    "openai": {
        "/chat/completions": ("chat", "chat"),
        "/responses": ("responses", "chat"),
        "/embeddings": ("embeddings", "embed"),
        "/responses/input_tokens": ("free", "count_tokens"),
    },
    "anthropic": {"/messages": ("messages", "chat"), "/messages/count_tokens": ("free", "count_tokens")},
}
LIMIT_FIELDS = {
    "chat": ("max_completion_tokens", "max_tokens"),
    "responses": ("max_output_tokens",),
    "messages": ("max_tokens",),
}
MODEL_CHARS_MAX = 200
CHOICES_MAX = 128  # OpenAI's own limit of `n`.
BUILT_IN_TOOL_TOKENS = 16_384  # An allowance for the definition of a tool that the vendor adds to the prompt.

_MODELS = re.compile(r"/models(/\w[\w.:-]{0,199})?\Z", re.ASCII)
# Tools that the vendor defines and the program runs.
_BUILT_IN = re.compile(r"(apply_patch|local_shell|computer(_\w+)?|(bash|text_editor|memory)_[0-9]{8})\Z")
_STORED = "refers to text that the vendor has stored", "send the text itself"
_MORE_WORK = "has the vendor do further work", "leave it out"
_OTHER_RATES = "is billed at other rates than the listed ones", "leave it out"
# Fields whose cost has no bound, each with the reason and the remedy. `models` and `plugins` are OpenRouter's.
_FIELDS = {
    **dict.fromkeys(("conversation", "prompt", "thread"), _STORED),
    **dict.fromkeys(("web_search_options", "mcp_servers", "container", "compaction"), _MORE_WORK),
    **dict.fromkeys(("fallbacks", "models", "plugins", "best_of"), _MORE_WORK),
    "audio": _OTHER_RATES,
    "background": ("lets the work go on where no kill order reaches it", "leave it out"),
}
# For each request field, given by its path, the values for which the vendor charges no more than its list prices.
_USUAL = {
    ("service_tier",): ("auto", "default", "flex", "standard_only"),
    ("speed",): ("standard",),
    ("inference_geo",): ("global",),
    ("modalities",): (["text"],),
    ("reasoning", "mode"): ("standard",),
    ("prompt_cache_options", "ttl"): ("30m",),
}
_READ = {
    *_FIELDS,
    *(path[0] for path in _USUAL),
    *(name for names in LIMIT_FIELDS.values() for name in names),
}
_READ |= {
    "n",
    "tools",
    "messages",
    "input",
    "system",
    "prediction",
    "previous_response_id",
    "context_management",
}
_PICTURES = ("image", "image_url", "input_image", "computer_screenshot")
_FILES = ("file", "input_file", "input_audio", "input_video", "video_url", "container_upload")


@dataclass(frozen=True, slots=True)
class ProxyRequest:
    """A request to be proxied. `path` is relative to the vendor's base URL, and `document` is the parsed `body`."""

    vendor: str
    method: str
    path: str
    query: str
    headers: list[tuple[str, str]]
    body: bytes
    document: Json
    api: Api
    capability: str

    @classmethod
    def read(
        cls, vendor: str, method: str, path: str, query: str, headers: list[tuple[str, str]], body: bytes
    ) -> ProxyRequest:
        """Parse a request. Raises `NotFound` for an unsupported path, and `InvalidPayload` for an invalid body."""
        if method == "GET" and _MODELS.match(path):
            return cls(vendor, method, path, query, headers, b"", {}, "free", "list")
        if method != "POST" or path not in ROUTES[vendor]:
            raise NotFound(
                f"{method} {path[:200]} is not passed on, because its cost is not known",
                hint=f"the proxy takes GET /models, and POST to {', '.join(ROUTES[vendor])}",
            )
        return cls(vendor, method, path, query, headers, body, _parsed(body), *ROUTES[vendor][path])

    @property
    def model(self) -> str:
        return str(self.document.get("model", ""))

    @property
    def lacks_usage(self) -> bool:
        """Whether this is a streaming request whose response would not report usage."""
        is_stream = self.api == "chat" and self.document.get("stream") is True
        return is_stream and not _at(self.document, "stream_options", "include_usage")

    @property
    def thinking_tokens(self) -> int:
        tokens = _at(self.document, "thinking", "budget_tokens") or _at(
            self.document, "reasoning", "max_tokens"
        )
        return tokens if type(tokens) is int and 0 < tokens <= TOKENS_MAX else 0

    @property
    def effort(self) -> Any:
        return self.document.get("reasoning_effort") or _at(self.document, "reasoning", "effort")

    def limited_to(self, limit: int, chat_field: str) -> Json:
        """Return the request fields that cap the output at `limit` tokens.

        If the request already has limit fields, those fields are used. Otherwise the API's default limit field is used. For
        chat completions, `chat_field` names that field.
        """
        names = LIMIT_FIELDS[self.api]
        lowered = {name: min(limit, self.document[name]) for name in names if self.document.get(name)}
        return lowered or {chat_field if self.api == "chat" else names[0]: limit}

    def output_limit(self) -> int | None:
        """Return the request's output limit per choice, or None if it has none."""
        if self.api == "embeddings":
            return 0
        limits = (self._count(name, TOKENS_MAX) for name in LIMIT_FIELDS[self.api])
        return max(filter(None, limits), default=None)

    def output_tokens_max(self, limit: int) -> int:
        """Return an upper bound on the output tokens, if each of the `n` requested answers has at most `limit` tokens.

        The request's `prediction` field counts too, since the vendor bills rejected predicted tokens as output.
        """
        predicted = len(json.dumps(self.document["prediction"])) if "prediction" in self.document else 0
        return (limit + predicted) * (self._count("n", CHOICES_MAX) or 1)

    def _count(self, name: str, most: int) -> int | None:
        value = self.document.get(name)
        if value is not None and (type(value) is not int or not 1 <= value <= most):
            raise InvalidPayload(f"`{name}` is not a whole number from 1 to {most:,}")
        return value

    def with_fields(self, added: Json) -> bytes:
        """Return the body with these fields added. The original bytes are kept unless a field must be replaced."""
        if not added:
            return self.body
        if added.keys() & self.document.keys():
            return json.dumps(self.document | added, separators=(",", ":")).encode()
        return b"%s,%s" % (self.body.rstrip()[:-1], msgspec.json.encode(added)[1:])

    def as_step(self) -> Json:
        """Return the request body for a transcript, with the Responses API's `input` renamed to `messages`.

        Under that name, the transcript stores only the difference from the previous request.
        """
        items = self.document.get("input")
        if self.api != "responses" or not isinstance(items, str | list):
            return self.document
        others = {name: value for name, value in self.document.items() if name != "input"}
        return {
            **others,
            "messages": [{"role": "user", "content": items}] if isinstance(items, str) else items,
        }


def _parsed(body: bytes) -> Json:
    try:
        document = _decode(body.decode())
    except (ValueError, RecursionError) as error:
        raise InvalidPayload(f"the body is not valid JSON: {str(error)[:200]}") from None
    model = _at(document, "model")
    if not isinstance(model, str) or not 0 < len(model) <= MODEL_CHARS_MAX:
        raise InvalidPayload(
            f"the body is not an object with a `model` of up to {MODEL_CHARS_MAX} characters"
        )
    # A server written in Go would confuse such fields.
    if len({name.casefold() for name in document}) < len(document):
        raise InvalidPayload("two fields of the body differ only by case")
    for name in document:
        if name not in _READ and name.casefold() in _READ:
            raise InvalidPayload(f"the field `{name}` differs from `{name.casefold()}` only by case")
    return dict(document)


def _unique(pairs: list[tuple[str, Any]]) -> Json:
    """Build a JSON object, and refuse duplicate fields, since the vendor might read a different value than the proxy."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a JSON object has a duplicate field")
    return fields


_decode = json.JSONDecoder(object_pairs_hook=_unique).decode


def _at(value: Any, *path: str) -> Any:
    for name in path:
        value = value.get(name) if isinstance(value, dict) else None
    return value


def _objects(value: Any) -> Iterator[Json]:
    return (item for item in (value if isinstance(value, list) else [value]) if isinstance(item, dict))


class PromptBound:
    """Computes `tokens`, an upper bound on the tokens of a request's prompt.

    If a part of the request has no upper bound, `fault` is set and `tokens` omits that part. A prompt may refer by id to an
    earlier response or output item. The callback `stored` returns the token count for such an id, or None if it is unknown.
    """

    def __init__(
        self, request: ProxyRequest, stored: Callable[[str], int | None], window: int | None
    ) -> None:
        self.tokens = len(request.body)
        self.fault: Unbounded | None = None
        self._stored = stored
        self._window = window
        document = request.document
        if request.api == "embeddings":
            self.tokens += TEXT_TOKENS * (
                len(texts) if isinstance(texts := document.get("input"), list) else 1
            )
            return
        self.tokens += REQUEST_TOKENS * (2 if document.get("tools") else 1)
        self._settings(document)
        self._tools(document.get("tools"))
        for name in ("messages", "input", "system"):
            self._parts(document.get(name))

    def _refuse(self, what: str, cause: str, cure: str) -> None:
        self.fault = self.fault or Unbounded(f"the cost has no bound: {what[:100]} {cause}", hint=cure)

    def _settings(self, document: Json) -> None:
        for name, value in document.items():
            if name in _FIELDS and value not in (None, False, []):
                self._refuse(f"`{name}`", *_FIELDS[name])
        for path, usual in _USUAL.items():
            if path[0] in document and (value := _at(document, *path)) is not None and value not in usual:
                self._refuse(f"`{'.'.join(path)}: {value}`", *_OTHER_RATES)
        managed = document.get("context_management")
        for edit in _objects(_at(managed, "edits") or managed):
            if str(edit.get("type")).startswith("compact"):
                self._refuse("compaction in `context_management`", *_MORE_WORK)
        if traits_of(document["model"]).searches:
            self._refuse(document["model"], "is billed for its searches", "use another model")
        if earlier := document.get("previous_response_id"):
            self._add_stored("`previous_response_id`", earlier)

    def _add_stored(self, what: str, id: Any) -> None:
        tokens = self._stored(str(id))
        if tokens is None:
            self._refuse(
                what, "refers to an answer of unknown size", "send the whole conversation as `input`"
            )
        self.tokens += tokens or 0

    def _tools(self, tools: Any) -> None:
        for tool in _objects(tools):
            kind = str(tool.get("type") or "custom")
            is_local = kind == "shell" and _at(tool, "environment", "type") in (None, "local")
            if kind in ("function", "custom", "namespace"):
                self.tokens += TOOL_TOKENS
                self._tools(tool.get("tools"))
            elif (
                _BUILT_IN.match(kind)
                or is_local
                or (kind, tool.get("execution")) == ("tool_search", "client")
            ):
                self.tokens += BUILT_IN_TOOL_TOKENS
            else:
                self._refuse(
                    f"the tool `{kind}`",
                    "runs at the vendor",
                    "use a function, or a server behind `aip mcp guard`",
                )

    def _parts(self, parts: Any) -> None:
        """Add the tokens of messages, items and their nested parts."""
        for part in _objects(parts):
            self.tokens += MESSAGE_TOKENS
            kind = part.get("type")
            if kind in _PICTURES:
                data = _at(part, "source", "data") or _at(part, "image_url", "url") or part.get("image_url")
                self.tokens += PICTURE_TOKENS - (len(data) if isinstance(data, str) else 0)
            elif (
                kind in _FILES
                or part.get("audio")
                or (kind == "document" and _at(part, "source", "type") not in ("text", "content"))
            ):
                self._refuse(
                    f"a part of type `{kind or 'audio'}`", "has an unknown number of tokens", "send its text"
                )
            elif kind == "item_reference" or (kind is None and "id" in part and "role" not in part):
                self._add_stored("an `item_reference`", part.get("id"))
            elif kind == "reasoning" and not part.get("encrypted_content"):
                self._reasoning(part.get("id"))
            elif kind == "compaction_trigger":
                self._refuse("`compaction_trigger`", *_MORE_WORK)
            elif kind == "additional_tools":
                self._tools(part.get("tools"))
            elif kind == "tool_addition":
                self._tools(_at(part, "tool", "definition"))
            for name in ("content", "output", "source"):
                if isinstance(inner := part.get(name), list | dict):
                    self._parts(inner)

    def _reasoning(self, id: Any) -> None:
        """Add the tokens of the earlier reasoning item `id`, which the vendor has stored, to the prompt's bound.

        If an item's size is unknown, add the size of the whole context window. That covers all further items of unknown size
        too.
        """
        if self._window is not None and self._stored(str(id)) is None:
            self.tokens, self._window = self.tokens + self._window, 0
        else:
            self._add_stored("a `reasoning` item", id)
