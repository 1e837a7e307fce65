"""Asks the caller the questions of `ctx.question`, `ctx.sample` and `ctx.roots`, and checks the answers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..base.formats.json_schema import SchemaUnusable, UntrustedSchema
from ..base.formats.validation import validated
from ..errors import InvalidPayload, UsageError
from ..message import MESSAGE_FIELD, Message, text_message
from ..runtime.codec import as_json, has_objects, unmarked
from ..runtime.guard.question import Question, form, with_defaults
from ..runtime.marks import with_unset
from ..runtime.transcripts.message_values import answered
from .turn import Turn


async def ask_until_valid(turn: Turn, text: str, schema: Any, name: str) -> Any:
    declared = None
    if schema is Message:
        from pydantic import TypeAdapter

        reply = await turn.ask_caller(Question(text=text, schema=MESSAGE_FIELD, name=name))
        whole = text_message(reply) if isinstance(reply, str) else reply
        return validated(TypeAdapter(Message), unmarked(whole), "the answer")
    if not isinstance(schema, Mapping):
        from pydantic import TypeAdapter

        declared, schema = schema, TypeAdapter(schema).json_schema()
    fields = form(schema)
    try:
        check = UntrustedSchema(fields, patterns=True)
    except SchemaUnusable as error:
        raise UsageError(f"the schema of a question cannot be used: {error}") from None
    prompt = text
    while True:
        reply = await turn.ask_caller(Question(text=prompt, schema=fields, name=name))
        if unset := getattr(reply, "unset", None):  # A form has no null, so an unset field is left out.
            reply = with_unset(
                {key: part for key, part in reply.items() if part is not None or key not in unset}, unset
            )
        answer = with_defaults(fields, unmarked(reply))
        problems = "; ".join(check.problems(as_json(answer) if has_objects(answer) else answer))
        if not problems:
            try:
                return answer if declared is None else answered(declared, reply, answer)
            except InvalidPayload as wrong:
                problems = wrong.message
        # Ask again with a new text and no name: otherwise the stored invalid answer would match the question again.
        prompt, name = f"{text} ({problems})", ""


async def ask_model(turn: Turn, prompt: str, system: str, tokens_max: int, name: str) -> str:
    question = Question(kind="sample", text=prompt, system=system, tokens_max=tokens_max, name=name)
    answer = unmarked(await turn.ask_caller(question))
    if not isinstance(answer, str):
        raise InvalidPayload(f"the caller's model answered with a {type(answer).__name__}, not a text")
    return answer


async def ask_roots(turn: Turn) -> list[dict[str, Any]]:
    answer = unmarked(await turn.ask_caller(Question(kind="roots")))
    if not isinstance(answer, list) or not all(isinstance(root, dict) and "uri" in root for root in answer):
        raise InvalidPayload("the caller's folders must be a list of objects with a `uri`")
    return answer
