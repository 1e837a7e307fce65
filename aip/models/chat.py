"""OpenAI's chat completions as values: requests, answers, and streamed answers. No I/O.

The format follows OpenAI's API reference, "Chat Completions", as its many compatible servers implement it. Their answers are
not trusted: a malformed answer raises `Garbage` here, never a `KeyError` elsewhere.
`tests/models/vendors.py` lists the differences between vendors. Callers use this format with every API:
`responses.py` and `messages.py` translate from a `Request` and to an `Answer`.

**Streams.** A streamed answer is a sequence of server-sent events (WHATWG HTML, 9.2) with JSON chunks as data, ended by
`[DONE]`. `StreamedAnswer` consumes the bytes as they arrive, yields the text deltas, and finally returns the complete answer. A
stream that ends with neither a `finish_reason` nor `[DONE]` was cut off. A fragment of a tool call is matched to its call by
`id`, or else by `index`: a different id means a different call, whatever the index. A fragment with neither continues the
previous call, unless that call is complete and the fragment names a function.

**Extra fields.** An endpoint may add fields to an assistant message that OpenAI's format does not have. If the next request
repeats that message's tool calls without those fields, the endpoint may refuse it with status 400:

    vendor       extra field (source)
    Gemini       extra_content.google.thought_signature of a tool call (ai.google.dev, "Thought signatures")
    DeepSeek     reasoning_content, even if it is "" (api-docs.deepseek.com, "Thinking Mode")
    OpenRouter   reasoning_details (openrouter.ai, "Reasoning Tokens")
    Mistral      thinking, as a part of `content` (docs.mistral.ai, "Reasoning")
    LiteLLM      Gemini's signature, after `__thought__` in a tool call's id (litellm_core_utils/prompt_templates/factory.py)

These fields vary, so this module does not rely on their names. Every non-standard field is kept, up to `EXTRA_BYTES_MAX` per
answer. It is sent back unchanged, and only to the same endpoint (`history.py`), unless that endpoint refuses it (`dialect.py`).
In a stream, such a field arrives in fragments. Strings are concatenated, including those in adjacent parts of the same type;
for other values the last fragment wins.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import TYPE_CHECKING, Any

import msgspec

from ..errors import InvalidPayload
from .call_settings import checked_search, checked_settings, in_force, search_in
from .citations import Citation, citations_in, pages_in
from .endings import BROKEN, FINISH_CHARS_MAX, NO_REASON, broken_off, finish_of, word_of
from .errors import CutOff, Garbage, endpoint_error, error_in

if TYPE_CHECKING:
    from .config import ModelConfig

ANSWER_BYTES_MAX = 16 * 2**20  # Any real answer is far smaller. This limit stops a runaway server.
LINE_BYTES_MAX = 4 * 2**20  # The size limit of one event in a stream.
TOOL_CALLS_MAX = 128  # The maximum number of tool calls in one answer.
# The maximum number of blocks or items in one answer. A text with citations has a block per citation.
PARTS_MAX = 4_096
# The maximum number of times that a stream's parser checks whether a tool call's arguments are complete. Each check is costly,
# because it parses the arguments from the start.
CHECKS_MAX = 4 * TOOL_CALLS_MAX
NAME_CHARS_MAX = 200  # The maximum length of a tool name. Endpoints accept 64 characters.
MESSAGES_MAX = 10_000
TOOLS_MAX = 512  # Endpoints accept at most 128 tools; this only bounds the work of measuring a request.
# The size limit for an answer's vendor-specific fields, which each later request resends: about 500,000 tokens of thinking.
EXTRA_BYTES_MAX = 2 * 2**20
# The message field that keeps the original content parts of an answer from OpenAI's Responses API or Anthropic's Messages API
# (`history.py`).
PARTS = "aip_parts"
ROLES = ("system", "developer", "user", "assistant", "tool")
TOOL_CHOICES = ("auto", "none", "required")
ToolChoice = str | dict[str, Any]  # One of TOOL_CHOICES, or {"type": "function", "function": {"name": …}}.


@dataclass(frozen=True, slots=True)
class Request:
    messages: tuple[Mapping[str, Any], ...]
    tools: tuple[Mapping[str, Any], ...] = ()
    schema: Mapping[str, Any] | None = None  # JSON Schema that the answer's text must fit.
    max_output_tokens: int | None = None
    temperature: float | None = None
    stop: tuple[str, ...] = ()
    # None selects the endpoint's own default, which is "auto" if the request has tools.
    tool_choice: ToolChoice | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)  # See `call_settings.py`.
    # The options of the vendor's search, if the model may use it.
    web_search: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A tool call that the model requests. `arguments` is the model's raw text, which should be JSON."""

    id: str
    name: str
    arguments: str
    extra: Mapping[str, Any] = field(default_factory=dict)  # The call's vendor-specific fields.

    @property
    def is_whole(self) -> bool:
        """Whether the arguments are a complete JSON object."""
        return object_in(self.arguments) is not None

    def as_json(self) -> dict[str, Any]:
        return {"id": self.id, "name": self.name, "arguments": self.arguments}

    def as_message(self) -> dict[str, Any]:
        """Return the call in the format in which the next request repeats it."""
        # vLLM and Ollama parse the arguments of earlier calls, and refuse the request if they are not a JSON object.
        arguments = self.arguments if self.is_whole else "{}"
        function = {"name": self.name, "arguments": arguments, **self.extra.get("function", {})}
        return {**self.extra, "id": self.id, "type": "function", "function": function}


@dataclass(frozen=True, slots=True)
class Answer:
    text: str
    tool_calls: tuple[ToolCall, ...]
    finish: str  # stop, length, tool_calls, content_filter, or the endpoint's own value (`endings.py`).
    usage: Mapping[str, Any] | None  # The token usage as the endpoint reported it.
    refusal: str = ""
    # The answer's vendor-specific fields, which the next request must send back to the vendor. If the answer's `content` was a
    # list of parts, that list is stored here too.
    extra: Mapping[str, Any] = field(default_factory=dict)
    citations: tuple[Citation, ...] = ()
    sources: tuple[str, ...] = ()  # The URLs that the model's searches found, if the endpoint reports them.
    # False if the endpoint gave no reason, so that `finish` follows from the content.
    has_reason: bool = field(default=True, compare=False)
    fingerprint: str = field(default="", compare=False)  # The endpoint's `system_fingerprint`.

    @property
    def thought(self) -> bool:
        return has_thinking(self.extra, self.extra.get(PARTS) or self.extra.get("content"))

    def as_message(self) -> dict[str, Any]:
        """Return the answer as an assistant message for the next request, including its extra fields."""
        message = {"role": "assistant", "content": self.text or None, **self.extra}
        if self.tool_calls:
            message["tool_calls"] = [call.as_message() for call in self.tool_calls]
        return message


# Requests ---------------------------------------------------------------------------------------------------------------


def checked_request(
    messages: list[dict[str, Any]],
    tools: list[dict[str, Any]] | None = None,
    schema: dict[str, Any] | None = None,
    max_output_tokens: int | None = None,
    temperature: float | None = None,
    stop: list[str] | None = None,
    tool_choice: ToolChoice | None = None,
    settings: dict[str, Any] | None = None,
    web_search: dict[str, Any] | None = None,
) -> Request:
    """Validate a caller's arguments and build a `Request`. Raises `InvalidPayload`, which names the invalid argument."""
    if not messages or len(messages) > MESSAGES_MAX:
        raise InvalidPayload(f"messages: invalid number ({len(messages)}); give 1 to {MESSAGES_MAX}")
    for index, message in enumerate(messages):
        if message.get("role") not in ROLES:
            raise InvalidPayload(
                f"messages[{index}].role is {message.get('role')!r}; use one of {', '.join(ROLES)}"
            )
    if len(tools or ()) > TOOLS_MAX:
        raise InvalidPayload(f"too many tools: {len(tools or ())}; give at most {TOOLS_MAX}")
    if max_output_tokens is not None and max_output_tokens < 1:
        raise InvalidPayload(f"max_output_tokens is {max_output_tokens}; give 1 or more")
    if temperature is not None and not 0 <= temperature <= 2:
        raise InvalidPayload(f"temperature is {temperature}; give 0 to 2")
    if tool_choice is not None:
        _check_tool_choice(tool_choice, tools or [])
    return Request(
        tuple(messages),
        tuple(tools or ()),
        schema,
        max_output_tokens,
        temperature,
        tuple(stop or ()),
        tool_choice,
        checked_settings(settings),
        None if tool_choice == "none" else checked_search(web_search),
    )


def _check_tool_choice(choice: ToolChoice, tools: list[dict[str, Any]]) -> None:
    """Refuse a `tool_choice` that no tool satisfies. Such a request would cost money, and its outcome would be undefined."""
    if isinstance(choice, str):
        if choice not in TOOL_CHOICES:
            raise InvalidPayload(
                f"tool_choice: {choice[:80]!r} is invalid; use {', '.join(TOOL_CHOICES)}, or name a function"
            )
        if choice == "required" and not tools:
            raise InvalidPayload("tool_choice is 'required', but there are no tools to choose from")
        return
    function = choice.get("function")
    name = function.get("name") if isinstance(function, Mapping) else None
    if choice.get("type") != "function" or not isinstance(name, str):
        raise InvalidPayload('invalid tool_choice: write {"type": "function", "function": {"name": NAME}}')
    offered = [tool["function"].get("name") for tool in tools if isinstance(tool.get("function"), Mapping)]
    if name not in offered:
        raise InvalidPayload(f"tool_choice: there is no tool {name[:80]!r} among tools")


def request_body(request: Request, config: ModelConfig, limit: int) -> dict[str, Any]:
    """Return the body of a chat completions request, with the answer limited to `limit` tokens."""
    body: dict[str, Any] = {"model": config.model, "messages": list(request.messages), "max_tokens": limit}
    settings = in_force(request.settings, config)
    parallel = settings.pop("parallel_tool_calls", None)  # Endpoints refuse this setting without tools.
    if request.tools:
        body |= present(
            tools=list(request.tools), tool_choice=request.tool_choice, parallel_tool_calls=parallel
        )
    if request.schema is not None:
        body["response_format"] = response_format(request.schema)
    return body | present(
        temperature=request.temperature,
        stop=list(request.stop) or None,
        web_search_options=search_in(request.web_search, "chat"),
        **settings,
    )


def present(**fields: Any) -> dict[str, Any]:
    """Return the fields that are not None."""
    return {name: value for name, value in fields.items() if value is not None}


# Answers ----------------------------------------------------------------------------------------------------------------


def read_answer(body: bytes) -> Answer:
    """Parse the body of a non-streaming response. Raises `Garbage`, or the endpoint's own error."""
    document = decoded(body)
    if "choices" not in document or document.get("error"):
        _raise_error_in(document)
    choice = _first_choice(document)
    if choice.get("error"):  # OpenRouter reports here that its upstream vendor failed.
        raise endpoint_error(choice["error"])
    message = choice.get("message")
    if message is None and finish_of(choice.get("finish_reason")) not in ("", "stop"):
        message = {}  # Azure's filter removes the entire message, and Gemini omits an empty one.
    if not isinstance(message, Mapping):
        raise Garbage("the endpoint's answer has no choices[0].message")
    content = message.get("content")
    extra = extra_fields(message)
    if isinstance(content, list):
        extra["content"] = content
    calls = tuple(
        _tool_call(call, index) for index, call in enumerate(bounded_calls(message.get("tool_calls")))
    )
    text, finish = text_of(content), choice.get("finish_reason")
    cited = citations_in([(text, message.get("annotations"))])
    return checked_answer(text, calls, finish, document, message.get("refusal"), extra, cited)


def checked_answer(
    text: str,
    calls: tuple[ToolCall, ...],
    finish: Any,
    document: Mapping[str, Any],
    refusal: Any,
    extra: dict[str, Any],
    citations: tuple[Citation, ...] = (),
    found: Iterable[Mapping[str, Any]] = (),
) -> Answer:
    check_extra_size(extra, *(call.extra for call in calls), *(call.id for call in calls))
    word, usage = finish_of(finish), as_mapping(document.get("usage"))
    if word_of(word) in BROKEN and usage is None:
        # No usage was reported, but endpoints charge for any output that was written.
        raise broken_off(word, cost_unknown=bool(text or calls))
    return Answer(
        text=text,
        tool_calls=tuple(_with_unique_ids(calls)),
        finish=word or ("tool_calls" if calls else "stop" if text or refusal else NO_REASON),
        usage=usage,
        refusal=refusal if isinstance(refusal, str) else "",
        extra=extra,
        citations=citations,
        sources=tuple(dict.fromkeys(page["url"] for page in (*found, *citations))),
        has_reason=bool(word),
        fingerprint=as_text(document.get("system_fingerprint")),
    )


def _with_unique_ids(calls: Iterable[ToolCall]) -> Iterator[ToolCall]:
    """Rename each call whose id an earlier call of the answer has, since results find their calls by id."""
    taken: set[str] = set()
    for call in calls:
        id = call.id
        while id in taken:
            id = f"{id}_{len(taken)}"
        taken.add(id)
        yield replace(call, id=id)


def decoded(data: bytes) -> Mapping[str, Any]:
    try:
        document = msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        document = None
    if isinstance(document, list):
        _raise_error_in(document)
    if not isinstance(document, dict):
        raise Garbage("the endpoint's answer is not a JSON object")
    return document


def _raise_error_in(document: Any) -> None:
    if (error := error_in(document)) is not None:
        raise endpoint_error(error)


def _first_choice(document: Mapping[str, Any]) -> Mapping[str, Any]:
    choices = document.get("choices")
    if not isinstance(choices, list) or not choices or not isinstance(choices[0], Mapping):
        raise Garbage("the endpoint's answer has no choices")
    return choices[0]


def _tool_call(call: Any, index: int) -> ToolCall:
    fields = as_mapping(call) or {}
    function = as_mapping(fields.get("function")) or {}
    return ToolCall(
        str(fields.get("id") or f"call_{index}"),
        str(function.get("name") or "")[:NAME_CHARS_MAX],
        arguments_text(function.get("arguments")),
        extra_call_fields(fields),
    )


def arguments_text(arguments: Any) -> str:
    """Return a tool call's arguments as JSON text. Some servers send an object instead of a string."""
    if isinstance(arguments, str):
        return arguments
    return msgspec.json.encode(arguments if arguments is not None else {}).decode()


def object_in(text: str) -> dict[str, Any] | None:
    try:
        value = msgspec.json.decode(text)
    except msgspec.DecodeError, UnicodeEncodeError, RecursionError:
        return None
    return value if isinstance(value, dict) else None


def bounded_calls(calls: Any) -> list[Any]:
    items = calls if isinstance(calls, list) else []
    if len(items) > TOOL_CALLS_MAX:
        raise Garbage(
            f"the endpoint's answer has {len(items)} tool calls; at most {TOOL_CALLS_MAX} are taken"
        )
    return items


def as_mapping(value: Any) -> Mapping[str, Any] | None:
    return value if isinstance(value, Mapping) else None


def as_text(value: Any) -> str:
    return value if isinstance(value, str) else ""


def typed_parts(parts: Any) -> list[Mapping[str, Any]]:
    """Validate and return the content parts of a model's answer. Raises `Garbage` unless each is an object with a `type`."""
    if not isinstance(parts, list) or not all(
        isinstance(part, Mapping) and isinstance(part.get("type"), str) for part in parts
    ):
        raise Garbage(
            "the endpoint's answer is malformed: its content is not a list of objects with a `type`"
        )
    if len(parts) > PARTS_MAX:
        raise Garbage(f"the endpoint's answer has {len(parts)} parts; at most {PARTS_MAX} are taken")
    return parts


def stated_cost(usage: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a usage object, from any API, that state the cost (`meter.py`)."""
    return {
        name: usage[name]
        for name in ("cost_in_usd_ticks", "cost", "cost_details", "is_byok")
        if name in usage
    }


def are_counts(*values: Any) -> bool:
    """Return whether all values are valid token counts."""
    return all(type(value) is int and value >= 0 for value in values)


# Streams ----------------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _PartialCall:
    index: int = 0
    id: str = ""
    name: str = ""
    arguments: list[str] = field(default_factory=list)
    extra: dict[str, Any] = field(default_factory=dict)

    @property
    def is_whole(self) -> bool:
        return object_in("".join(self.arguments)) is not None

    def is_continued_by(self, index: int | None, name: str, arguments: Any) -> bool:
        """Return whether a fragment can only be the rest of this call, since its arguments begin no JSON object."""
        is_rest = isinstance(arguments, str) and arguments.lstrip()[:1] not in ("", "{")
        return is_rest and (index, name) == (self.index, self.name) and not self.is_whole


UNFINISHED = ("length", "content_filter")
_DATA = (b"data:", b"\xef\xbb\xbfdata:")  # A stream may begin with a byte order mark.
# A relay that counts in UTF-16 may end one event with the first half of a surrogate pair, and begin the next with the second.
_FIRST_HALF = re.compile(rb'(?<!\\)(?:\\\\)*(\\u[dD][89abAB][0-9a-fA-F]{2})"')
_SECOND_HALF = re.compile(rb'"(?=\\u[dD][c-fC-F])')


class EventStream(ABC):
    """The base parser for streamed answers: `feed` takes bytes and yields text deltas, and `whole` returns the final answer."""

    def __init__(self) -> None:
        self._rest = bytearray()
        self._bytes = 0
        # Collects the body if the endpoint sends one JSON document instead of a stream.
        self._plain: bytearray | None = None
        self._begun = False
        self._first_half = b""  # The escaped first half of a surrogate pair, held for the next event.
        self.done = False  # Set by the last event, after which nothing more is read.

    def feed(self, data: bytes) -> Iterator[str]:
        """Parse more bytes, and yield the text deltas that they complete. Raises `Garbage`, or the endpoint's own error."""
        if not self._begun and (first := data.lstrip()[:1]):
            self._begun = True
            self._plain = bytearray() if first in (b"{", b"[") else None
        self._bytes += len(data)
        if self._bytes > ANSWER_BYTES_MAX:
            raise Garbage(f"the endpoint's answer does not end after {ANSWER_BYTES_MAX} bytes")
        if self._plain is not None:
            self._plain += data
            return
        self._rest += data
        *lines, rest = self._rest.split(b"\n")
        if len(rest) > LINE_BYTES_MAX:
            raise Garbage(f"one event of the endpoint's stream is longer than {LINE_BYTES_MAX} bytes")
        self._rest = rest
        for line in lines:
            if self.done:
                return
            if line.startswith(_DATA):
                yield from self._event(self._with_whole_pairs(bytes(line.partition(b":")[2]).strip()))

    def _with_whole_pairs(self, data: bytes) -> bytes:
        """Return the JSON of a stream event, `data`, with any split surrogate pair rejoined.

        A pair may be split between two events. Its first half is then removed from the earlier event, and inserted into the
        later one.
        """
        if b"\\u" not in data:
            return data
        if self._first_half and (second := _SECOND_HALF.search(data)):
            data, self._first_half = data[: second.end()] + self._first_half + data[second.end() :], b""
        if not self._first_half and (first := _FIRST_HALF.search(data)):
            data, self._first_half = data[: first.start(1)] + data[first.end(1) :], first[1]
        return data

    def _read_last_line(self) -> None:
        """Process a final event that lacks only its line ending."""
        if not self.done and self._rest.startswith(b"data:"):
            data = bytes(self._rest[5:])
            if object_in(data.decode(errors="replace")) is not None:
                list(self._event(data))

    @abstractmethod
    def _event(self, data: bytes) -> Iterator[str]:
        """Process one event's data, and yield its text deltas."""

    @abstractmethod
    def whole(self) -> Answer:
        """Return the complete answer after the stream has ended. Raises `CutOff` if it ended too early."""


class _TextDelta(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    content: str
    role: str | None = None


class _TextChoice(msgspec.Struct, gc=False):
    delta: _TextDelta
    finish_reason: None = None
    error: None = None


class _TextChunk(msgspec.Struct, gc=False):
    """A chunk that holds only text, as nearly all do. This fast path decodes it without building dictionaries."""

    choices: tuple[_TextChoice]
    usage: None = None
    error: None = None


_text_chunk = msgspec.json.Decoder(_TextChunk).decode


class StreamedAnswer(EventStream):
    """A streamed chat completion."""

    def __init__(self) -> None:
        super().__init__()
        self._text: list[str] = []
        self._refusal: list[str] = []
        self._cited: list[Mapping[str, Any]] = []
        self._extra = StreamedFields()
        self._parts: list[Any] = []  # The parts of `content`, if it is a list.
        self._texts_in_parts = 0
        self._calls: list[_PartialCall] = []  # The tool calls in the order in which they began.
        self._finish = ""
        self._usage: Mapping[str, Any] | None = None
        self._checks = 0
        self._fingerprint: Any = None

    def _event(self, data: bytes) -> Iterator[str]:
        try:
            text = _text_chunk(data).choices[0].delta.content
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            text = ""
        if not text:
            return self._other_event(data)
        self._text.append(text)
        return iter((text,))

    def _other_event(self, data: bytes) -> Iterator[str]:
        if data == b"[DONE]":
            self.done = True
            return
        if not data:  # An empty event is a keep-alive.
            return
        document = decoded(data)
        self._usage = as_mapping(document.get("usage")) or self._usage
        self._fingerprint = document.get("system_fingerprint") or self._fingerprint
        if document.get("error"):
            raise self._broken(document["error"])
        if not document.get("choices"):
            if error_in(document) or document.get("type") == "error":
                raise self._broken(document)
            return  # The usage chunk has no choices, and neither has Azure's first chunk.
        choice = _first_choice(document)
        if choice.get("error"):
            raise self._broken(choice["error"])
        # A relay may end each stream with a `stop` of its own, which must not hide the model's reason.
        if (finish := choice.get("finish_reason")) and not (
            finish == "stop" and finish_of(self._finish) in UNFINISHED
        ):
            self._finish = str(finish)[:FINISH_CHARS_MAX]
        delta = as_mapping(choice.get("delta")) or {}
        self._extra.add(extra_fields(delta))
        self._cited += pages_in(delta.get("annotations"))
        for part in bounded_calls(delta.get("tool_calls")):
            self._add_call(as_mapping(part) or {})
        if isinstance(delta.get("refusal"), str):
            self._refusal.append(delta["refusal"])
        content = delta.get("content")
        if isinstance(content, list):
            self._add_parts(content)
        if text := text_of(content):
            self._text.append(text)
            self._texts_in_parts += isinstance(content, list)
            yield text

    def _add_parts(self, parts: list[Any]) -> None:
        """Append structured content parts to the streamed answer.

        A stream may mix parts with plain text: Mistral sends its thinking as parts, and its answer as plain text. To keep the
        order, any plain text since the last call is first appended as a text part.
        """
        if text := "".join(self._text[self._texts_in_parts :]):
            self._parts.append({"type": "text", "text": text})
        self._parts += parts
        self._texts_in_parts = len(self._text)

    def _broken(self, error: Any) -> Exception:
        """Build the exception for an error that the endpoint reports in the middle of a stream.

        The model call counts as free only if the error has an HTTP status and came before any output.
        """
        failure = endpoint_error(error)
        begun = self._text or self._calls or self._usage
        failure.cost_unknown = bool(begun) or "status" not in failure.details
        return failure

    def _add_call(self, given: Mapping[str, Any]) -> None:
        index = given.get("index")
        index = index if isinstance(index, int) and not isinstance(index, bool) else None
        if index is not None and not 0 <= index < TOOL_CALLS_MAX:
            raise Garbage(f"the endpoint's stream has a tool call at the invalid index {str(index)[:40]!r}")
        function = as_mapping(given.get("function")) or {}
        identity, name = str(given.get("id") or ""), str(function.get("name") or "")[:NAME_CHARS_MAX]
        # Some endpoints give each fragment a new id. Arguments without a name never begin a call.
        if not name and function.get("arguments") and all(call.id != identity for call in self._calls):
            identity = ""
        call = self._call_of(index, identity, name)
        if call is None:
            if self._calls and self._calls[-1].is_continued_by(index, name, function.get("arguments")):
                raise Garbage(
                    f"the endpoint's stream gives the parts of one call of {name} different ids",
                    hint="mend the endpoint, or call the model without streaming",
                )
            if len(self._calls) >= TOOL_CALLS_MAX:
                raise Garbage(f"the endpoint's stream has more than {TOOL_CALLS_MAX} tool calls")
            call = _PartialCall(index or 0)
            self._calls.append(call)
        call.id = call.id or identity
        call.name = call.name or name
        call.extra |= extra_call_fields(given)
        if function.get("arguments") is not None:
            call.arguments.append(arguments_text(function["arguments"]))

    def _call_of(self, index: int | None, identity: str, name: str) -> _PartialCall | None:
        """Return the tool call that a fragment continues, or None if the fragment begins a new call."""
        calls = [call for call in self._calls if index is None or call.index == index]
        if identity:
            same = next((call for call in calls if call.id == identity), None)
            if same is not None or not calls or calls[-1].id:
                return same
        if not calls or (name and calls[-1].name and self._is_over(calls[-1], name)):
            return None
        return calls[-1]

    def _is_over(self, call: _PartialCall, name: str) -> bool:
        """Return whether a fragment that names a function but has no id begins a new call after `call`."""
        self._checks += 1
        return name != call.name or (self._checks <= CHECKS_MAX and call.is_whole)

    def whole(self) -> Answer:
        if self._plain is not None:
            return read_answer(bytes(self._plain))
        self._read_last_line()
        if not self._finish and not self.done:
            raise CutOff("the endpoint's stream ended before its answer did")
        extra = self._extra.whole()
        if any(text_of([part]) == "" for part in self._parts):  # Thinking, or another part without text.
            self._add_parts([])
            extra["content"] = joined_parts(self._parts)
        calls = tuple(
            ToolCall(call.id or f"call_{number}", call.name, "".join(call.arguments), call.extra)
            for number, call in enumerate(sorted(self._calls, key=lambda call: call.index))
        )
        text, refusal = "".join(self._text), "".join(self._refusal)
        cited = citations_in([(text, self._cited)])
        document = {"usage": self._usage, "system_fingerprint": self._fingerprint}
        return checked_answer(text, calls, self._finish, document, refusal, extra, cited)


# Extra fields -----------------------------------------------------------------------------------------------------------


MESSAGE_FIELDS = frozenset(
    {"role", "content", "refusal", "annotations", "audio", "function_call", "tool_calls", "name"}
)
CALL_FIELDS = frozenset({"id", "type", "index", "function"})
FUNCTION_FIELDS = frozenset({"name", "arguments"})
THINKING = (
    "reasoning_content",
    "reasoning",
    "reasoning_details",
    "thinking",
    "thinking_blocks",
    "redacted_thinking",
)
# These fields are the same in every fragment of a part.
_LABELS = frozenset({"type", "index", "id", "format"})


def extra_fields(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an assistant message or delta that are not in OpenAI's format."""
    return {key: value for key, value in message.items() if key not in MESSAGE_FIELDS and value is not None}


def extra_call_fields(call: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tool call's non-standard fields. Those inside its `function` object are under the key `function`."""
    extra = {key: value for key, value in call.items() if key not in CALL_FIELDS and value is not None}
    function = call.get("function")
    if isinstance(function, Mapping):
        inner = {k: v for k, v in function.items() if k not in FUNCTION_FIELDS and v is not None}
        if inner:
            extra["function"] = inner
    return extra


def has_thinking(extra: Mapping[str, Any], content: Any) -> bool:
    parts = content if isinstance(content, list) else ()
    return any(extra.get(name) for name in THINKING) or any(
        isinstance(part, Mapping) and part.get("type") in THINKING for part in parts
    )


def text_of(content: Any) -> str:
    """Return the text of a message's `content`, which is a string or a list of parts. Thinking is excluded."""
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, list) else ()
    texts = (part if isinstance(part, str) else _part_text(part) for part in parts)
    return "".join(text for text in texts if isinstance(text, str))


def _part_text(part: Any) -> Any:
    plain = isinstance(part, Mapping) and part.get("type", "text") in ("text", "output_text")
    return part.get("text") if plain else None


def check_extra_size(*fields: Any) -> None:
    """Raise `Garbage` if an answer's vendor-specific fields are too large. Every later request must send them back."""
    size = sum(len(msgspec.json.encode(value)) for value in fields)
    if size > EXTRA_BYTES_MAX:
        raise Garbage(
            f"the endpoint's answer has {size} bytes of extra fields; at most {EXTRA_BYTES_MAX} can be sent back"
        )


class StreamedFields:
    """Reassembles the extra fields of a streamed message from their fragments."""

    def __init__(self) -> None:
        self._found: dict[str, list[Any]] = {}

    def add(self, fields: Mapping[str, Any]) -> None:
        for key, value in fields.items():
            self._found.setdefault(key, []).append(value)

    def whole(self) -> dict[str, Any]:
        return {key: _joined(pieces) for key, pieces in self._found.items()}


def _joined(pieces: list[Any]) -> Any:
    if all(isinstance(piece, str) for piece in pieces):
        return "".join(pieces)
    if all(isinstance(piece, list) for piece in pieces):
        return joined_parts(part for piece in pieces for part in piece)
    if all(isinstance(piece, Mapping) for piece in pieces):
        inner = StreamedFields()
        for piece in pieces:
            inner.add(piece)
        return inner.whole()
    return pieces[-1]


def joined_parts(parts: Iterable[Any]) -> list[Any]:
    """Merge adjacent parts that have the same type, index and id."""
    merged: list[Any] = []
    for label, group in groupby(parts, _label):
        same = list(group)
        if label is None or len(same) == 1:
            merged += same
            continue
        pieces = StreamedFields()
        for part in same:
            pieces.add(
                {key: value for key, value in part.items() if key not in _LABELS and value is not None}
            )
        merged.append({**{key: same[0][key] for key in same[0] if key in _LABELS}, **pieces.whole()})
    return merged


def _label(part: Any) -> tuple[str, ...] | None:
    """Return a key for a streamed fragment of a content part. All fragments of the same part have the same key.

    Return None if the part has no type or holds encrypted data, since such parts always arrive complete.
    """
    if not isinstance(part, Mapping) or "type" not in part or "data" in part:
        return None
    return tuple(repr(part.get(name)) for name in ("type", "index", "id"))


def response_format(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `response_format` field that requests structured output, for endpoints that support it."""
    return {
        "type": "json_schema",
        "json_schema": {"name": "answer", "schema": schema, "strict": _is_strict(schema)},
    }


def _is_strict(schema: Any) -> bool:
    """Return whether OpenAI's strict mode accepts the schema: no additional properties, and every property required."""
    if isinstance(schema, list):
        return all(map(_is_strict, schema))
    if not isinstance(schema, Mapping):
        return True
    properties = schema.get("properties")
    if schema.get("type") == "object" or properties is not None:
        if not isinstance(properties, Mapping) or schema.get("additionalProperties") is not False:
            return False
        if set(schema.get("required", ())) != set(properties):
            return False
    return all(map(_is_strict, schema.values()))
