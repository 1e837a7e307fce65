"""Presents other agents' capabilities to a model as tools, and converts their results to text. No I/O.

An `LLMAgent` and agents of other frameworks name their tools in the same way:

    entry in `tools`         what the model is offered
    researcher               every capability of the plan's agent `researcher`
    researcher.web.search    its capability `web.search`
    researcher.web           its capabilities in the domain `web`
    tools.git                every tool of the MCP server `git`
    tools.git.git_log        that server's tool `git_log`
    tools.git.resources      that server's resources
    capability:web.search    `web.search` of any agent that has it, looked up in the registry at each call

A tool's parameters come from its agent's own description (`aip.describe`). Endpoints allow only letters, digits, `_` and `-` in
a function name, so `web.search` is offered as `web_search`. If two names collide, the agent's name is prepended. A model can
call only the offered names.

The model reads a call's result or error as text of limited length (`result_text`, `error_text`). Some errors end the agent's
turn instead. The model never sees these errors, so it cannot try to work around them. `ENDS_THE_TURN` lists them: an exhausted
budget, a needed approval, a question for the caller, a kill order, a cancellation, and an effect with an unknown outcome.

Pictures, sounds and files in a result become placeholders, such as `[picture 1f0c…: image/png, 60 kB]`. If the model accepts
pictures, `Pictures` also adds the turn's pictures to the messages. Endpoints differ in where they accept a picture, and offer
no way to ask. So the positions below are tried in order. A refused request costs nothing.

    where the picture goes                              works for
    in a user message after the tool results            OpenAI, Azure, Gemini, Ollama, vLLM
    inside the tool result                              Mistral, which accepts no user message after a result
    nowhere: its placeholder gets a "not shown" note    text-only models, and budgets that have no room for a picture

Pictures are not stored with the conversation. So in later turns their placeholders get a "not shown" note too.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from ...base.formats.json_texts import read_texts
from ...base.formats.spelling import normal_name
from ...base.ids import SERVERS
from ...errors import (
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    Cancelled,
    DeadlineExceeded,
    EffectInDoubt,
    Fenced,
    InputNeeded,
    Killed,
    Refused,
    UnknownCapability,
    UsageError,
)
from ...runtime.agent_error import CURE, without_places
from ...runtime.current_turn import current_turn
from ...runtime.state.doubt import doubt_id

TOOLS_MAX = 128  # The limit of OpenAI's endpoint. Models already choose badly among far fewer tools.
NAME_CHARS_MAX = 64  # The limit of OpenAI's endpoint for a function's name.
DOC_CHARS_MAX = 32_000  # A longer description is truncated, with a notice.
# The length limit of a result, which is sent and paid for again at every later step.
RESULT_CHARS_MAX = 20_000
# The length limit of a result that is kept for the model to read in pages (`window.py`).
KEPT_CHARS_MAX = 1_000_000
PICTURES_MAX = 16  # Only the newest pictures are shown, since each is paid for again at every later step.
# The limit for all pictures together, in base64. A message between agents holds at most 8 MiB.
PICTURE_CHARS_MAX = 6 * 2**20
# Every endpoint that accepts pictures supports these types.
PICTURE_MIMES = ("image/png", "image/jpeg", "image/webp", "image/gif")
GONE_PICTURE = "\n[not shown to you: picture {}. Only the turn whose tool returned it could see it]"
NOT_REPEATED = "\n[note: this call has failed before and may have acted, so it was not made again]"
# Seconds that are added to a tool call's timeout, because the call may wait in the recipient's mailbox. The capability's own
# timeout does not cover that wait.
QUEUED_S_MAX = 60.0
ENDS_THE_TURN = (BudgetExceeded, ApprovalNeeded, InputNeeded, Killed, Cancelled, Fenced, EffectInDoubt)
ANY_AGENT = "capability:"
_OPEN: dict[str, Any] = {"type": "object", "additionalProperties": True}


@dataclass(frozen=True, slots=True)
class Reference:
    """A parsed entry of an agent's `tools` setting, which names one or more tools.

    If `agent` is None, any agent with the capability matches. If `capability` is "", all of the agent's capabilities match.
    """

    agent: str | None
    capability: str

    @classmethod
    def parse(cls, text: str) -> Reference:
        if text.startswith(ANY_AGENT):
            agent, capability = None, text.removeprefix(ANY_AGENT)
            complete = bool(capability)
        else:
            words = text.split(".")
            length = 2 if words[0] in SERVERS else 1
            agent, capability = ".".join(words[:length]), ".".join(words[length:])
            complete = len(words) >= length and all(words)
        if not complete or any(map(str.isspace, text)):
            raise UsageError(
                f"tools: {text!r} is not a tool",
                hint="write AGENT, AGENT.CAPABILITY, tools.SERVER, tools.SERVER.TOOL, or capability:NAME",
            )
        return cls(agent, capability)


def references(tools: Iterable[Any]) -> list[Reference]:
    """Parse the references to other agents in `tools`. Functions are skipped, since they are the agent's own capabilities."""
    return [Reference.parse(text) for text in tools if not callable(text)]


@dataclass(frozen=True, slots=True)
class Tool:
    """A tool offered to a model.

    `agent` names the agent to call. "" means the calling agent itself, and None means any agent with the capability.
    """

    name: str
    agent: str | None
    capability: str
    doc: str
    schema: Mapping[str, Any]
    timeout_s: float | None = None  # The timeout of a call, or None for the platform's default.
    is_effect: bool = False
    # Whether the tool changes something. This is true of effects, and of MCP tools listed in their server's `effects` setting.
    writes: bool = False
    is_ask: bool = False  # Whether this is the `ask` of an `LLMAgent` or of an adapted agent.

    def outcome_of(self, error: AIPError) -> AIPError:
        """Return `error`, or `EffectInDoubt` if this tool is an effect that timed out.

        A model that saw the timeout would repeat the call under a new idempotency key, and might perform the effect twice.
        """
        if self.is_effect and isinstance(error, DeadlineExceeded):
            return EffectInDoubt(
                f"{self.agent}.{self.capability} was cut off, and its outcome is not known: {error.message}",
                # This id is deliberately generic: it matches no effect that awaits a person's decision. So the agent's message
                # or task is redelivered once. The repeated call then reads the effect's record to learn whether the effect was
                # performed.
                doubt=doubt_id(f"{self.agent}.{self.capability}"),
            )
        return error

    def read(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return a model's arguments, decoding any lists and objects that it sent as JSON strings."""
        return read_texts(arguments, self.schema, scalars=False)

    def as_json(self) -> dict[str, Any]:
        function = {"name": self.name, "description": self.doc, "parameters": dict(self.schema)}
        return {"type": "function", "function": function}


Found = tuple[str | None, str, Mapping[str, Any]]  # Agent, capability, and its description.


def chosen(reference: Reference, description: Mapping[str, Any] | None) -> list[Found]:
    """Return the capabilities that a reference selects from its agent's description. Raises `UnknownCapability`."""
    if reference.agent is None or description is None:
        return [(reference.agent, reference.capability, {})]
    declared: Mapping[str, Mapping[str, Any]] = description.get("capabilities") or {}
    # Streams are left out: a tool has one answer.
    callable_once = {name: spec for name, spec in declared.items() if spec.get("kind") != "stream"}
    named = reference.capability
    if not named:
        names = [name for name, spec in callable_once.items() if not spec.get("named_only")]
    else:
        names = _meant(named, callable_once)
    if named and not names:
        raise UnknownCapability(
            f"tools: {reference.agent} has no capability {named!r} that answers without streaming",
            hint=f"it has: {', '.join(sorted(callable_once)) or 'none'}",
        )
    return [(reference.agent, name, callable_once[name]) for name in names]


def _meant(named: str, known: Mapping[str, Any]) -> list[str]:
    """Return the capabilities that a name refers to.

    This is the exact match, or else the only capability that is spelled alike, or else all capabilities in that domain.
    """
    if named in known:
        return [named]
    normal = normal_name(named)
    same = [name for name in known if normal_name(name) == normal]
    return same if len(same) == 1 else [name for name in known if normal_name(name).startswith(f"{normal}.")]


def offered(found: Iterable[Found]) -> dict[str, Tool]:
    """Build the tools, keyed by the names offered to the model. Raises `UsageError` if there are too many."""
    tools: dict[str, Tool] = {}
    meant: set[tuple[str | None, str]] = set()
    for agent, capability, spec in found:
        if (agent, capability) in meant:
            continue
        meant.add((agent, capability))
        name = free_name(agent, capability, tools)
        doc = cut(str(spec.get("doc") or capability), DOC_CHARS_MAX)
        own_s = spec.get("timeout_s")
        timeout_s = own_s + QUEUED_S_MAX if isinstance(own_s, int | float) and own_s > 0 else None
        schema = spec.get("input") or _OPEN
        if is_ask := (
            list(named := schema.get("properties") or {}) == ["prompt", "files"]
            and "aip-file:" in str(named["files"])
            and schema.get("required") == ["prompt"]
        ):
            # This is the schema of `LLMAgent.ask`. Hide its `files` parameter, since a model puts file links in `prompt`.
            schema = {
                **schema,
                "properties": {"prompt": named["prompt"]},
            }
        is_effect = spec.get("effect") is True
        tools[name] = Tool(
            name, agent, capability, doc, schema, timeout_s, is_effect, is_effect or "writes" in spec, is_ask
        )
    if len(tools) > TOOLS_MAX:
        raise UsageError(
            f"tools: too many ({len(tools)}); a model takes at most {TOOLS_MAX}",
            hint="name single capabilities instead of whole agents",
        )
    return tools


def free_name(agent: str | None, capability: str, taken: Container[str]) -> str:
    """Return an unused tool name: the capability's name, prefixed with the agent's name if it is taken."""
    plain = _as_name(capability)
    if plain not in taken:
        return plain
    longer = _as_name(f"{agent or 'any'}_{capability}")
    number, name = 1, longer
    while name in taken:
        number += 1
        suffix = f"_{number}"
        name = longer[: NAME_CHARS_MAX - len(suffix)] + suffix
    return name


def _as_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9_-]", "_", text)[:NAME_CHARS_MAX]


# Calls ------------------------------------------------------------------------------------------------------------------


def digest(name: str, arguments: Mapping[str, Any]) -> str:
    """Return a digest of a call that does not depend on the order of its arguments."""
    canonical = msgspec.json.encode([name, arguments], order="deterministic")
    return hashlib.sha256(canonical).hexdigest()[:24]


def result_text(result: Any) -> str:
    """Convert a tool's result to the text that a model reads."""
    return text_and_pictures(result, {})


def text_and_pictures(result: Any, pictures: dict[str, str], chars_max: int = RESULT_CHARS_MAX) -> str:
    """Convert a result to text. Its pictures are added to `pictures` as data URLs, keyed by their placeholders' names."""
    marked = _marked(result, pictures)
    if marked is not result and isinstance(marked, list):  # A tool server returns a list of parts.
        marked = "\n".join(part if isinstance(part, str) else _part_text(part) for part in marked)
    text = marked if isinstance(marked, str) else msgspec.json.encode(marked).decode()
    return cut(text, chars_max)


def texts_of(message: Mapping[str, Any]) -> list[str]:
    parts = content if isinstance(content := message.get("content"), list) else [content]
    return [
        text
        for part in parts
        if isinstance(text := part.get("text") if isinstance(part, dict) else part, str)
    ]


def cut(text: str, chars: int) -> str:
    return text if len(text) <= chars else f"{text[:chars]}\n[cut: {len(text) - chars} more characters]"


def _part_text(part: Any) -> str:
    match part:
        case {"type": "text", "text": str(text), **rest} if not rest:
            return text
    return msgspec.json.encode(part).decode()


def _marked(value: Any, pictures: dict[str, str]) -> Any:
    """Replace pictures and other binary data in `value` with placeholders. Return the same object if there are none."""
    match value:
        case str() if url := _DATA_URL.match(value):
            return _mark(url[1], url[2], "", pictures) + value[url.end() :]
        case bytes() | bytearray() | memoryview():
            data = bytes(value)
            return _mark(mime_of(data), base64.b64encode(data).decode(), "", pictures)
        case {"type": "image" | "audio" | "blob", "data": str(data), **rest} if _BASE64.fullmatch(data):
            mime = rest.get("mime") or rest.get("mimeType") or "data"
            mark = _mark(str(mime), data, str(rest.get("uri") or ""), pictures)
            more = {
                key: item
                for key, item in rest.items()
                if key not in ("mime", "mimeType", "uri") and item is not None
            }
            return {"data": mark, **_marked(more, pictures)} if more else mark
        case Mapping():
            inner = {key: _marked(item, pictures) for key, item in value.items()}
            return inner if any(inner[key] is not value[key] for key in inner) else value
        case list() | tuple():
            parts = [_marked(item, pictures) for item in value]
            return parts if any(a is not b for a, b in zip(parts, value, strict=True)) else value
    return value


_DATA_URL = re.compile(
    r"data:([a-z]+/[a-zA-Z0-9.+-]+);base64,((?:[A-Za-z0-9+/]{76}\r?\n)*[A-Za-z0-9+/_-]*=*)"
)
_BASE64 = re.compile(r"[A-Za-z0-9+/_=\r\n-]*")


def _mark(mime: str, data: str, uri: str, pictures: dict[str, str]) -> str:
    size = f"{max(1, len(data) * 3 // 4 // 1_000)} kB" + (f", {uri}" if uri else "")
    if mime not in PICTURE_MIMES:
        return f"[{mime}, {size}]"
    name = hashlib.sha256(data.encode()).hexdigest()[:12]
    pictures[name] = f"data:{mime};base64,{data}"
    return f"[picture {name}: {mime}, {size}]"


def mime_of(data: bytes) -> str:
    """Detect a picture's media type from its first bytes (WHATWG, MIME Sniffing, 6.1)."""
    if data[:4] == b"RIFF" and data[8:12] == b"WEBP":
        return "image/webp"
    signatures = {b"\x89PNG\r\n\x1a\n": "image/png", b"\xff\xd8\xff": "image/jpeg", b"GIF8": "image/gif"}
    return next((mime for first, mime in signatures.items() if data.startswith(first)), "data")


class Pictures:
    """Collects the pictures in one turn's tool results, and finds the position in a request where the model accepts them."""

    def __init__(self) -> None:
        self._urls: dict[str, str] = {}  # Data URLs by the name in their placeholder, oldest first.
        self._forms = [_after_the_tools, _within_the_result]
        self.are_shown = False  # Whether the latest result of `shown` has a picture.

    def result_text(self, result: Any, chars_max: int = RESULT_CHARS_MAX) -> str:
        """Convert a result to the text that a model reads, and keep its pictures for `shown`."""
        pictures: dict[str, str] = {}
        text = text_and_pictures(result, pictures, chars_max)
        for name, url in pictures.items():
            self._urls.pop(name, None)
            self._urls[name] = url
        return text

    def shown(self, messages: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Return `messages` with a picture or a note added for each placeholder."""
        room, urls = PICTURE_CHARS_MAX, {}
        for name, url in [*reversed(self._urls.items())][:PICTURES_MAX]:
            if len(url) <= room:
                urls[name], room = url, room - len(url)
        self.are_shown = bool(urls and self._forms)
        unseen = self._urls.keys() - (urls if self.are_shown else ())
        messages = [_with_unseen(message, unseen, self._urls) for message in messages]
        return self._forms[0](messages, urls) if self.are_shown else messages

    def refused(self, error: AIPError) -> bool:
        """After `error`, place the pictures differently or omit them. Return whether the messages should be sent again."""
        if not self.are_shown:
            return False
        if isinstance(error, BudgetExceeded) or error.code in NO_ROOM:
            self._forms.clear()
            return True
        if error.code != "model.rejected" or error.details.get("status") in (401, 403):
            return False
        del self._forms[0]
        return True


NO_ROOM = ("refused.call_limit", "model.too_long")
_MARK = re.compile(r"\[picture ([0-9a-f]{12}): ")


def _with_unseen(
    message: Mapping[str, Any], unseen: Container[str], held: Container[str]
) -> Mapping[str, Any]:
    """Append a "not shown" line to a message for each of its pictures that is `unseen`, or is not `held` by this turn.

    A prompt has placeholders if another agent has copied them into it.
    """
    content, role = message.get("content"), message.get("role")
    if role not in ("tool", "user") or not isinstance(content, str):
        return message
    notes = [
        f"\n[not shown to you: picture {name}]" if name in held else GONE_PICTURE.format(name)
        for name in dict.fromkeys(_MARK.findall(content))
        if name not in held or (name in unseen and role == "tool")
    ]
    return {**message, "content": content + "".join(notes)} if notes else message


def _parts_in(message: Mapping[str, Any], urls: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the pictures whose placeholders appear in a tool result, as message parts."""
    content = message.get("content")
    if message.get("role") != "tool" or not isinstance(content, str):
        return []
    names = [name for name in dict.fromkeys(_MARK.findall(content)) if name in urls]
    return [
        part
        for name in names
        for part in (
            {"type": "text", "text": f"picture {name}:"},
            {"type": "image_url", "image_url": {"url": urls[name]}},
        )
    ]


def _after_the_tools(
    messages: Sequence[Mapping[str, Any]], urls: Mapping[str, str]
) -> list[Mapping[str, Any]]:
    result: list[Mapping[str, Any]] = []
    waiting: list[dict[str, Any]] = []
    for message in messages:
        # No other message may come between the results of one answer.
        if waiting and message.get("role") != "tool":
            result.append({"role": "user", "content": waiting})
            waiting = []
        result.append(message)
        waiting += _parts_in(message, urls)
    return [*result, {"role": "user", "content": waiting}] if waiting else result


def _within_the_result(
    messages: Sequence[Mapping[str, Any]], urls: Mapping[str, str]
) -> list[Mapping[str, Any]]:
    return [
        {**message, "content": [{"type": "text", "text": message["content"]}, *parts]}
        if (parts := _parts_in(message, urls))
        else message
        for message in messages
    ]


def error_text(error: AIPError) -> str:
    """Convert an error to the text that a model reads: its message, and the cure if a tool has given one."""
    kind = "refused" if isinstance(error, Refused) else "error"
    cure = f"\n{error.details[CURE]}" if CURE in error.details else ""
    return f"{kind}: {without_places(_without_staff(error) + cure)}"


def _without_staff(error: AIPError) -> str:
    """Return an error's message. A model that talks to an end user is not told who has denied a call."""
    by = str(error.details.get("by", ""))
    is_hidden = by and getattr(current_turn(), "is_for_outsider", False)
    return error.message.replace(by, "a person", 1) if is_hidden else error.message
