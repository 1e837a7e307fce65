"""Questions of an agent to its caller: asked by an error, answered in the message that is sent again.

    an agent       asks (`Context.question`, `sample`, `roots`). Without an answer its turn ends in `InputNeeded`
    its callers    pass the error on, up to the one who began
    who began      sends the message again, under the same idempotency key and with the answers
    an agent       starts again from the beginning, and finds the answer where it asks

    asked                        `question`, of a person      `sample`, of a model       `roots`, the folders that are open
    a run of a plan              opens a gate                 declines                   declines
    `aip agents call`            asks on its terminal         declines                   has the current folder
    an MCP client                elicitation                  sampling                   roots
    a program, also by `/v1`     answers as it likes          the same                   the same

The answers are a map by the questions' ids, and travel with every message that follows from the call. An id covers who asks, in
which message, what, and how often before: "Delete it?" about another file is another question. A key may also be the name that
an agent gives its question, which answers it before it is asked. None declines: the agent gets `InputDeclined`.

An answer is data and no approval (`approval.py`): every caller can write one.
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

TEXT_CHARS_MAX = 8_000  # Of a question, or of a prompt for a model. Errors carry no longer texts.
SCHEMA_BYTES_MAX = 16 * 2**10  # A person fills it in.
TOKENS_MAX = 100_000  # Of a model's answer, which has to fit into the answers.
QUESTIONS_MAX = 64  # Of one turn: a loop that forgot to end would ask a person for ever.
ANSWERS_BYTES_MAX = 256 * 2**10  # Every message that follows from the call carries them.
ID_CHARS = 32  # 128 bits in hex.

_SPAWNED = re.compile(r"(\.\d+-\d+)+\Z")  # What `spawn` adds to a key differs between two attempts.
_SCALARS = ("string", "number", "integer", "boolean")
_CHOICES = ("enum", "const", "oneOf", "anyOf")
_SHOWN = ("title", "description")
_encode = msgspec.msgpack.Encoder().encode


class Question(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`schema` is that of the answer to a `question`: a field, or an object of fields. A `sample` is answered by a text, `roots`
    by a list of objects with a `uri` and perhaps a `name`."""

    kind: Literal["question", "sample", "roots"] = "question"
    id: str = ""
    name: Annotated[str, Meta(max_length=100)] = ""
    text: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)] = ""
    schema: dict[str, Any] = {}
    system: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)] = ""  # Instructions for the model.
    tokens_max: Annotated[int, Meta(ge=0, le=TOKENS_MAX)] = 0


def questions_in(error: AIPError) -> tuple[Question, ...]:
    """The questions that ended a call; none for any other error."""
    if not isinstance(error, InputNeeded):
        return ()
    try:
        return msgspec.convert(error.details.get("questions"), tuple[Question, ...])
    except msgspec.ValidationError:
        return ()  # The error is an agent's own.


def input_needed(asked: Mapping[str, Question], agent: str) -> InputNeeded:
    text = next(iter(asked.values())).text
    return InputNeeded(
        f"{agent} asks: {text}" if text else f"{agent} asks for the caller's folders",
        questions=[msgspec.to_builtins(one) for one in asked.values()],
    )


def checked(question: Question) -> Question:
    """The question, if every caller can show it. Raises `UsageError`."""
    try:
        return msgspec.convert(msgspec.to_builtins(question), Question)
    except msgspec.ValidationError as error:
        raise UsageError(f"this cannot be asked: {error}") from None


def check_count(agent: str, asked: int) -> None:
    """Raise `UsageError` if a turn that has asked so many questions may ask no more."""
    if asked >= QUESTIONS_MAX:
        raise UsageError(f"{agent} has asked {QUESTIONS_MAX} questions in one turn, the limit")


def question_id(question: Question, before: int, agent: str, cause: Envelope) -> str:
    """The id of a question that an agent asks while it handles `cause`, and has asked `before` times in this turn."""
    # The key of a client's own call is the same for the repetition, if the client gave one at all.
    key = cause.idempotency_key if cause.chain else ""
    about = (asker(agent, cause.run), cause.capability, cause.payload, key, before, question)
    return hashlib.sha256(_encode(about)).hexdigest()[:ID_CHARS]


def asker(agent: str, run: str) -> str:
    """An agent in any replica, version and incarnation; what it spawned counts as the agent."""
    key = agent.partition("/")[2]
    # A replay of a run's attempt calls the others by their names in the plan, as NAME/any.
    return name_of(key, run) or f"{base_type(agent)}/{_SPAWNED.sub('', key)}".removesuffix("/any")


def encode_answers(answers: Mapping[str, Any]) -> bytes:
    """Answers by ids or names of questions, as an envelope has them. Raises `InvalidPayload`."""
    if not answers:
        return b""
    data = codec.encode(dict(answers))
    if len(data) > ANSWERS_BYTES_MAX:
        raise InvalidPayload(
            f"answers of {len(data)} bytes, the limit is {ANSWERS_BYTES_MAX}",
            hint="answer with a reference instead of the value",
        )
    return data


def decode_answers(data: bytes) -> dict[str, Any]:
    found = codec.decode(data) if data else {}
    return found if isinstance(found, dict) else {}


# Schemas ----------------------------------------------------------------------------------------------------------------


def form(schema: Mapping[str, Any]) -> dict[str, Any]:
    """The schema as a form that a terminal and every MCP client can show: one field, or an object of fields, without `$ref`.

    A field is a text, a number, true or false, a choice, or several choices. Raises `UsageError`.
    """
    if len(msgspec.json.encode(schema)) > SCHEMA_BYTES_MAX:
        raise UsageError(f"the schema of a question is too large: the limit is {SCHEMA_BYTES_MAX} bytes")
    from ...base.formats.json_schema import resolved  # Every client imports this module, and few agents ask.

    whole = resolved(schema, schema)
    if not isinstance(whole, Mapping) or whole.get("type") != "object":
        return _field("the answer", schema, schema)
    properties = whole.get("properties")
    if not isinstance(properties, Mapping) or not properties:
        raise UsageError("a question for an object needs its fields", hint="list them in `properties`")
    fields = {str(name): _field(str(name), one, schema) for name, one in properties.items()}
    kept = {keyword: whole[keyword] for keyword in (*_SHOWN, "required") if keyword in whole}
    return {"type": "object", "properties": fields, **kept}


def with_defaults(fields: Mapping[str, Any], answer: Any) -> Any:
    """An answer to a form, with the defaults of fields that were left out."""
    if not isinstance(answer, dict):
        return answer
    properties = fields.get("properties") or {}
    defaults = {name: one["default"] for name, one in properties.items() if "default" in one}
    return {**defaults, **answer}


def _field(name: str, schema: Any, root: Any) -> dict[str, Any]:
    from ...base.formats.json_schema import resolved

    given = schema if isinstance(schema, Mapping) else {}
    found = resolved(schema, root)
    branches = found.get("anyOf") if isinstance(found, Mapping) and "type" not in found else None
    if isinstance(branches, list):  # `int | None`: a person leaves it out.
        rest = [one for one in branches if one != {"type": "null"}]
        if len(rest) == 1 and len(branches) == 2:
            found = resolved(rest[0], root)
    if isinstance(found, Mapping):
        field = {**found, **{key: given[key] for key in (*_SHOWN, "default") if given.get(key) is not None}}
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
