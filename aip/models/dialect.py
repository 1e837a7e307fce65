"""Adapts a request to one endpoint: to its API, its settings, and the fields that it has refused. No I/O.

There is no way to query which fields an endpoint accepts, and a refused request costs nothing. So a request is first sent as
configured. If the endpoint refuses one of the following fields, all later requests to this model are changed:

    refused field (who refuses it)                              sent instead
    max_tokens (OpenAI's reasoning models)                      max_completion_tokens
    max_completion_tokens (Mistral, older servers)              max_tokens
    stream_options (Mistral, which reports usage without it)    nothing
    include (Responses API, if the model does not reason)       nothing
    thinking.display (a gateway without Anthropic's beta)       nothing
    a vendor-specific field in an earlier answer                earlier answers without that field

The following refusals change only the current request. Refused reasoning also stays out of that conversation's later requests.

    why the request was refused                                 sent instead
    the prompt plus output limit exceed the context window      an output limit that surely fits
    any reason, under a limit that the name alone implies       the limit of a model that does not think
    its reasoning came from another conversation or API key     only this turn's reasoning; if refused again, no reasoning
    another model's answers lack a reasoning field              the vendor's placeholder for that field
    a user's text follows a tool's result (Mistral)             a line of the assistant between them

A field that the caller set is never dropped: a refused `temperature` is an error.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import msgspec
from cachetools import FIFOCache

from . import chat, history, messages, meter, responses
from .chat import Answer, EventStream, Request
from .config import ModelConfig
from .errors import ModelFailed, PromptTooLong, Rejected
from .profiles.names import ANSWER_TOKENS
from .profiles.traits import traits_of

OTHER_LIMIT_FIELD = {"max_tokens": "max_completion_tokens", "max_completion_tokens": "max_tokens"}
# Phrases in an endpoint's error message which mean that a field is unknown, rather than that its value is wrong. They come from
# OpenAI and Azure, pydantic (Mistral, vLLM), servers written in Go, Groq and Cerebras, and Gemini.
UNKNOWN_FIELD = (
    "unsupported parameter",
    "unsupported_parameter",
    "unknown parameter",
    "unknown_parameter",
    "unrecognized",
    "extra_forbidden",
    "not permitted",
    "unknown field",
    "unexpected keyword",
    "is unsupported",
    "unknown name",
)
# Stream fields that only locate a fragment (Groq's `channel`, Mistral's `index`). They are never sent back in a request.
OF_PIECES = frozenset({"channel", "index"})
# Phrases with which endpoints refuse earlier reasoning. Anthropic binds a thinking block to everything before it, so it refuses
# a conversation that has lost a turn or a tool. OpenAI binds encrypted reasoning to the organisation.
STALE_REASONING = (
    "`thinking` block",
    "`redacted_thinking` block",
    "encrypted content",
    "of type 'reasoning'",
)
# The maximum number of conversations whose refused reasoning is remembered. Forgetting one causes another refusal, which is free.
STALE_MAX = 10_000


@dataclass(frozen=True, slots=True)
class Codec:
    """The path, field names, encoder and parsers of one vendor API."""

    path: str
    limit_field: str
    history_field: str
    body: Callable[[Request, ModelConfig, int], dict[str, Any]]
    read_answer: Callable[[bytes], Answer]
    stream: Callable[[], EventStream]


CODECS = {
    "chat": Codec(
        "/chat/completions",
        "max_tokens",
        "messages",
        chat.request_body,
        chat.read_answer,
        chat.StreamedAnswer,
    ),
    "responses": Codec(
        "/responses",
        "max_output_tokens",
        "input",
        responses.request_body,
        responses.read_answer,
        responses.StreamedResponse,
    ),
    "messages": Codec(
        "/messages",
        "max_tokens",
        "messages",
        messages.request_body,
        messages.read_answer,
        messages.StreamedMessage,
    ),
}


class Dialect:
    """Builds the requests for one endpoint, and remembers the fields that the endpoint has refused."""

    def __init__(self, config: ModelConfig) -> None:
        self.config = config
        self.codec = CODECS[config.api]
        self._origin = history.origin_of(config)
        self._limit_field = config.output_limit_field if config.api == "chat" else self.codec.limit_field
        self._refused: set[str] = set()
        self._unreturned = set(OF_PIECES)
        # The `history.reasoning_id` of the last answer whose reasoning each refusal has removed, oldest first.
        self._stale: FIFOCache[bytes, None] = FIFOCache(STALE_MAX)
        # A plan that sets `thinking` itself may ask for summaries of the reasoning, which look like notes.
        self._asks_notes = (
            config.api == "messages"
            and traits_of(config.model).writes_notes
            and "thinking" not in config.extra_body
        )
        if self._asks_notes:
            self.codec = replace(
                self.codec,
                read_answer=partial(messages.read_answer, shows_notes=True),
                stream=partial(messages.StreamedMessage, shows_notes=True),
            )

    def headers(self) -> dict[str, str]:
        """Return the request headers except the key's, with lower-case names. References to secrets are not resolved."""
        version = {"anthropic-version": messages.VERSION} if self.config.api == "messages" else {}
        headers = version | {name.lower(): value for name, value in self.config.headers.items()}
        if self._asks_notes:
            headers[messages.BETAS] = ",".join(
                filter(None, (messages.NOTES_BETA, headers.get(messages.BETAS)))
            )
        return headers

    def body(self, request: Request, *, streamed: bool) -> dict[str, Any]:
        """Return the request body for this endpoint. Raises `Rejected` if its API cannot express the request."""
        body = self._encoded(request, meter.output_limit(request, self.config))
        body[self._limit_field] = body.pop(self.codec.limit_field)
        if streamed:
            body["stream"] = True
            if self.config.api == "chat":
                body["stream_options"] = {"include_usage": True}
        if (
            self._asks_notes
            and request.tools
            and body.get("thinking", messages.ADAPTIVE) == messages.ADAPTIVE
        ):
            body["thinking"] = messages.WITH_NOTES
        extra = dict(self.config.extra_body)
        if self.config.api == "messages":
            extra.pop("cache_control", None)  # The encoder has already set it on the message blocks.
        return _merged(extra, {name: value for name, value in body.items() if name not in self._refused})

    def marked(self, answer: Answer) -> Answer:
        """Return `answer`, tagged as coming from this endpoint.

        Later requests repeat the answer. The tag ensures that its vendor-specific fields are sent only to this endpoint.
        """
        return history.marked(answer, self._origin)

    def _encoded(self, request: Request, limit: int) -> dict[str, Any]:
        taken = [
            history.without_fields(message, self._unreturned)
            if message.get(history.ORIGIN) == self._origin
            else message
            for message in history.without_stale_reasoning(request.messages, self._stale)
        ]
        history_sent = history.for_endpoint(taken, self._origin, as_written=self.config.api == "chat")
        return self.codec.body(replace(request, messages=history_sent), self.config, limit)

    def other(self, body: dict[str, Any], error: ModelFailed, request: Request) -> dict[str, Any] | None:
        """Return the body to send after `body` was refused with `error`, or None if no change would help."""
        field = next(name for name in (self.codec.limit_field, *OTHER_LIMIT_FIELD) if name in body)
        if isinstance(error, PromptTooLong):
            sure = meter.sure_output_limit(request, self.config)
            thinking = self.config.reasoning if isinstance(self.config.reasoning, int) else 0
            return {**body, field: sure} if thinking < sure < body[field] else None
        if not isinstance(error, Rejected):
            return None
        words = error.message.lower()
        unknown = any(word in words for word in UNKNOWN_FIELD)
        if "include" in body and (
            "encrypted content is not supported" in words or (unknown and "include" in words)
        ):
            return self._without("include", body)
        if any(word in words for word in STALE_REASONING):
            return self._with_less_reasoning(body, request, body[field])
        if self.config.api != "chat":
            return None
        if "role 'user' after role 'tool'" in words:
            bridged = history.with_bridges(body["messages"])
            return {**body, "messages": bridged} if bridged != body["messages"] else None
        if not unknown:
            filled = history.with_placeholders(body["messages"], words)
            # `filled` has placeholders for the reasoning fields that earlier answers lack. Do not send it if this endpoint has
            # refused those fields before. Otherwise the retries would add and remove them forever.
            is_new = filled != body["messages"] and self._unreturned.isdisjoint(
                ("reasoning_content", "extra_content")
            )
            return {**body, "messages": filled} if is_new else None
        if "message" in words and (sent := self._without_refused_fields(body, request, words)):
            return sent
        if "stream_options" in body and "stream_options" in words:
            return self._without("stream_options", body)
        if field in words and field == self.config.output_limit_field:
            self._limit_field = OTHER_LIMIT_FIELD[field]
            rest = {name: value for name, value in body.items() if name != field}
            return {**rest, self._limit_field: body[field]}
        return None

    def plainer(self, body: dict[str, Any], error: ModelFailed) -> dict[str, Any] | None:
        """Return a refused `body` without something that AIP added because of the model's name, or None if it has none.

        A gateway or a local server may support less than the model's maker does.
        """
        if not isinstance(error, Rejected | PromptTooLong) or error.details.get("status") not in (400, 422):
            return None
        has_display = body.get("thinking") == messages.WITH_NOTES and "thinking" not in self.config.extra_body
        if (self._asks_notes or has_display) and re.search("display|beta", error.message):
            self._asks_notes = False
            return {**body, "thinking": messages.ADAPTIVE} if has_display else body
        field = next(name for name in (self.codec.limit_field, *OTHER_LIMIT_FIELD) if name in body)
        is_implied = self.config.is_output_limit_implied and body[field] > ANSWER_TOKENS
        return {**body, field: ANSWER_TOKENS} if is_implied else None

    def _without_refused_fields(
        self, body: dict[str, Any], request: Request, words: str
    ) -> dict[str, Any] | None:
        answers = (message for message in request.messages if message.get(history.ORIGIN) == self._origin)
        named = set(re.findall(r"\w+", words))
        refused = {
            name for message in answers for name in history.returned_fields(message) if name.lower() in named
        }
        self._unreturned |= refused
        sent = (
            [history.without_fields(message, refused) for message in body["messages"]]
            if refused
            else body["messages"]
        )
        return {**body, "messages": sent} if sent != body["messages"] else None

    def _without(self, field: str, body: dict[str, Any]) -> dict[str, Any] | None:
        if field in self.config.extra_body:
            return None
        self._refused.add(field)
        return {name: value for name, value in body.items() if name != field}

    def _with_less_reasoning(
        self, body: dict[str, Any], request: Request, limit: int
    ) -> dict[str, Any] | None:
        field = self.codec.history_field
        size = len(msgspec.json.encode(body[field]))
        for stale in history.stale_candidates(request.messages):
            shorter = history.without_stale_reasoning(request.messages, {stale})
            sent = self._encoded(replace(request, messages=shorter), limit)[field]
            if len(msgspec.json.encode(sent)) < size:
                self._stale[stale] = None
                return {**body, field: sent}
        return None


def _merged(extra: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Merge `extra_body` into the request's own fields. Objects present in both are merged, and so are `include` lists."""
    merged = {**extra, **own}
    for name in extra.keys() & own.keys():
        if isinstance(extra[name], Mapping) and isinstance(own[name], Mapping):
            merged[name] = {**extra[name], **own[name]}
        elif name == "include" and isinstance(extra[name], list):
            merged[name] = own[name] + [item for item in extra[name] if item not in own[name]]
    return merged
