"""An agent's questions to its caller. A question is raised as an error, and the caller resends the message with the answer.

    an agent       asks (`Context.question`, `sample`, `roots`). Without an answer its turn ends in `InputNeeded`
    its callers    pass the error on, up to the original caller
    that caller    sends the message again, under the same idempotency key and with the answers
    an agent       starts again from the beginning, and gets the answer when it asks again

    the original caller          `question` (for a person)    `sample` (for a model)     `roots` (the open folders)
    a run of a plan              waits for a person           declines                   declines
    `aip agents call`            asks on its terminal         declines                   returns the current folder
    an MCP client                uses MCP elicitation         uses MCP sampling          uses MCP roots
    a program or REST client     chooses its answer           chooses its answer         chooses its answer

Answers are a map keyed by question id, and travel with every message that the call causes. An id is a hash of the asking agent,
the message, the question and how often it was asked before. So "Delete it?" in a message about another file has another id. To
answer in advance, a caller may use the name that the agent gives its question as the key. The answer None declines, and the
agent gets `InputDeclined`.

An answer is only data, not an approval (`approval.py`): any caller can write one.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from ...base.ids import base_type, name_of
from ...errors import AIPError, InputNeeded, InvalidPayload, UsageError
from .. import codec
from ..envelope import Envelope
from ..waits import LOGIN_FIELD as LOGIN_FIELD

TEXT_CHARS_MAX = 8_000  # The length limit of a question or model prompt. Errors cannot carry longer texts.
SCHEMA_BYTES_MAX = 16 * 2**10  # The size limit of a schema, which a person fills in as a form.
TOKENS_MAX = 100_000  # The token limit of a model's answer, which must fit in `ANSWERS_BYTES_MAX`.
# The maximum number of questions in one turn, so that an endless loop cannot keep asking a person.
QUESTIONS_MAX = 64
ANSWERS_BYTES_MAX = 256 * 2**10  # The size limit of all answers, which every resulting message carries.
ID_CHARS = 32  # 128 bits in hex.

# The suffix that `spawn` adds to a key. It differs between attempts.
_SPAWNED = re.compile(r"(\.\d+-\d+)+\Z")
_SCALARS = ("string", "number", "integer", "boolean")
_CHOICES = ("enum", "const", "oneOf", "anyOf")
_SHOWN = ("title", "description")
_encode = msgspec.msgpack.Encoder().encode


class Question(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An agent's request for input from its caller.

    For the kind `question`, `schema` describes the answer: one field, or an object of fields. A `sample` is answered with text,
    and `roots` with a list of objects that have a `uri` and an optional `name`.
    """

    kind: Literal["question", "sample", "roots"] = "question"
    id: str = ""
    name: Annotated[str, Meta(max_length=100)] = ""
    text: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)] = ""
    schema: dict[str, Any] = {}
    system: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)] = ""  # Instructions for the model.
    tokens_max: Annotated[int, Meta(ge=0, le=TOKENS_MAX)] = 0


def questions_in(error: AIPError) -> tuple[Question, ...]:
    """Return the questions in an `InputNeeded` error, or () for any other error."""
    if not isinstance(error, InputNeeded):
        return ()
    try:
        return msgspec.convert(error.details.get("questions"), tuple[Question, ...])
    except msgspec.ValidationError:
        return ()  # Agent code raised this error itself, without valid questions.


def input_needed(asked: Mapping[str, Question], agent: str) -> InputNeeded:
    text = next(iter(asked.values())).text
    return InputNeeded(
        f"{agent} asks: {text}" if text else f"{agent} asks for the caller's folders",
        questions=[msgspec.to_builtins(question) for question in asked.values()],
    )


def checked(question: Question) -> Question:
    """Validate a question against the limits that every caller supports, and return it. Raises `UsageError`."""
    try:
        return msgspec.convert(msgspec.to_builtins(question), Question)
    except msgspec.ValidationError as error:
        raise UsageError(f"this question cannot be asked: {error}") from None


def check_count(agent: str, asked: int) -> None:
    """Raise `UsageError` if a turn has reached its limit of questions."""
    if asked >= QUESTIONS_MAX:
        raise UsageError(f"{agent} has asked {QUESTIONS_MAX} questions in one turn, the limit")


def question_id(question: Question, before: int, agent: str, cause: Envelope) -> str:
    """Return the id of a question that an agent asks while handling the message `cause`.

    `before` is the number of times that this turn has already asked the question.
    """
    # Include the idempotency key only if an agent makes the call. A client may repeat its call with or without a key, and the
    # question's id must stay the same.
    key = cause.idempotency_key if cause.chain else ""
    about = (asker(agent, cause.run), cause.capability, codec.identity(cause.payload), key, before, question)
    return hashlib.sha256(_encode(about)).hexdigest()[:ID_CHARS]


def asker(agent: str, run: str) -> str:
    """Return a stable name for `agent`, which does not depend on its replica, version, incarnation or spawn suffix."""
    key = agent.partition("/")[2]
    # A replay of a run's attempt addresses agents as NAME/any. Strip `/any`, so that question ids match the original run's.
    return name_of(key, run) or f"{base_type(agent)}/{_SPAWNED.sub('', key)}".removesuffix("/any")


def encode_answers(answers: Mapping[str, Any]) -> bytes:
    """Encode answers, keyed by question id or name, for an envelope. Raises `InvalidPayload`."""
    if not answers:
        return b""
    data = codec.encode_exact(dict(answers))
    if len(data) > ANSWERS_BYTES_MAX:
        raise InvalidPayload(
            f"answers too large: {len(data)} bytes, the limit is {ANSWERS_BYTES_MAX}",
            hint="answer with a reference instead of the value",
        )
    return data


def decode_answers(data: bytes) -> dict[str, Any]:
    answers = codec.decode_exact(data) if data else {}
    return answers if isinstance(answers, dict) else {}


# Schemas ----------------------------------------------------------------------------------------------------------------


def form(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Normalise a schema to a form that terminals and MCP clients can show: one field or an object of fields, without `$ref`.

    A field is a text, a number, true or false, a choice, or several choices. Raises `UsageError`.
    """
    if len(msgspec.json.encode(schema)) > SCHEMA_BYTES_MAX:
        raise UsageError(f"the schema of a question is too large: the limit is {SCHEMA_BYTES_MAX} bytes")
    from ...base.formats.json_schema import resolved  # Imported lazily: few clients need it.

    top = resolved(schema, schema)
    if not isinstance(top, Mapping) or top.get("type") != "object":
        return _field("the answer", schema, schema)
    properties = top.get("properties")
    if not isinstance(properties, Mapping) or not properties:
        raise UsageError("the question's object schema has no fields", hint="list them in `properties`")
    fields = {str(name): _field(str(name), field, schema) for name, field in properties.items()}
    keywords = {keyword: top[keyword] for keyword in (*_SHOWN, "required") if keyword in top}
    return {"type": "object", "properties": fields, **keywords}


def with_defaults(fields: Mapping[str, Any], answer: Any) -> Any:
    """Return the answer to a form, with omitted fields set to their defaults."""
    if not isinstance(answer, dict):
        return answer
    properties = fields.get("properties") or {}
    defaults = {name: field["default"] for name, field in properties.items() if "default" in field}
    return {**defaults, **answer}


def _field(name: str, schema: Any, root: Any) -> dict[str, Any]:
    from ...base.formats.json_schema import resolved

    declared = schema if isinstance(schema, Mapping) else {}
    target = resolved(schema, root)
    branches = target.get("anyOf") if isinstance(target, Mapping) and "type" not in target else None
    # Treat `X | None` as `X`: a form needs no null, since a field can be left out.
    if isinstance(branches, list):
        rest = [branch for branch in branches if branch != {"type": "null"}]
        if len(rest) == 1 and len(branches) == 2:
            target = resolved(rest[0], root)
    if isinstance(target, Mapping):
        field = {
            **target,
            **{key: declared[key] for key in (*_SHOWN, "default") if declared.get(key) is not None},
        }
        if field.get("default", ...) is None:
            del field["default"]
        if field.get("type") == "array" and isinstance(field.get("items"), Mapping):
            items = resolved(field["items"], root)
            if isinstance(items, Mapping) and any(keyword in items for keyword in _CHOICES):
                return {**field, "items": dict(items)}
        if field.get("type") in _SCALARS:
            return field
    raise UsageError(
        f"{name} cannot be asked of a person: {msgspec.json.encode(schema).decode()[:200]}",
        hint="ask for a text, a number, true or false, a choice, or an object of these",
    )
