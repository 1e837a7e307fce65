"""Structured output: requests, validates and repairs an answer that must fit a JSON Schema. No I/O.

Endpoints differ: some constrain decoding to the schema, some ignore `response_format`, and some refuse the field. So every
answer is validated here. An invalid answer gets one repair round, in which the model is shown the problems. A second failure is
an error: a model that fails twice rarely succeeds the third time, and each round costs money.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec

from ..base.formats.json_schema import SchemaUnusable, UntrustedSchema
from ..errors import InvalidPayload
from ..runtime.marks import noting_unset
from .chat import Request

PROBLEM_CHARS_MAX = 300
PROBLEMS_MAX = 10
# How often a model is asked to correct an agent's invalid answer. The schema does not show a type's custom validators, so the
# model learns their rules only from the errors.
REPAIRS_MAX = 2
NOT_JSON = "it is not JSON"
_MASK = b'"**********"'  # Pydantic writes this in place of a secret.


class Output:
    """An agent's `output` setting: None, a JSON Schema, or a type that pydantic supports, whose validators also apply."""

    def __init__(self, output: Any) -> None:
        from pydantic import TypeAdapter

        self._type = None if output is None or isinstance(output, dict) else TypeAdapter(output)
        self.schema: dict[str, Any] | None = output if self._type is None else self._type.json_schema()
        if self.schema is not None:
            check_schema(self.schema)
        if self._type is not None:
            from ..runtime.transcripts.message_values import Receiver

            self._receiver = Receiver(output)

    def parsed(self, text: str) -> tuple[Any, list[str]]:
        """Parse and validate a model's answer `text`. Return `(value, [])`, or `(None, problems)` if it is invalid.

        `value` is plain JSON data. If the output is a type, `value` includes that type's defaults and conversions, and
        marks the fields that the model has left out.
        """
        from pydantic import ValidationError

        value, problems = parsed(text, self.schema or {})
        if problems or self._type is None:
            return value, problems
        try:
            typed = self._type.validate_json(_unfenced(text))
            self._receiver.check(value, typed, "the value")
        except InvalidPayload as error:
            return None, [error.message[:PROBLEM_CHARS_MAX]]
        except ValidationError as error:
            return None, [
                f"{'.'.join(map(str, issue['loc'])) or 'the value'}: {issue['msg']}"[:PROBLEM_CHARS_MAX]
                for issue in error.errors()[:PROBLEMS_MAX]
            ]
        return noting_unset(self._plain(typed, value), typed), []

    def _plain(self, typed: Any, said: Any) -> Any:
        """Return plain data that fits the schema, and that the type reads back as `typed`. `said` is the model's own value."""
        from ..runtime.transcripts.differences import differences
        from ..runtime.transcripts.message_values import warn_of_changes

        assert self._type is not None
        converted = []
        for by_alias in (True, False):
            with suppress(ValueError):
                dumped = self._type.dump_json(typed, by_alias=by_alias, round_trip=True)
                written, problems = parsed(dumped.decode(), self.schema or {})
                if problems or _MASK in dumped:
                    continue
                found = list(differences(typed, read := self._type.validate_json(dumped)))
                if not found:
                    return written
                if _has_keys(written, said) and all(
                    type(change.written) is type(change.read) for change in found
                ):
                    converted.append((written, read))
        if not converted:
            return said
        # A validator changes its own result. A caller that reads plain data relies on that conversion, so it stays.
        written, read = converted[0]
        warn_of_changes(typed, read)
        return written


def _has_keys(written: Any, said: Any) -> bool:
    """Return whether `written` has all the keys of `said`, at any depth."""
    if isinstance(said, dict) and isinstance(written, dict):
        return all(key in written and _has_keys(written[key], part) for key, part in said.items())
    return (
        all(map(_has_keys, written, said, strict=False))
        if isinstance(said, list) and isinstance(written, list)
        else True
    )


def text_of(value: Any) -> str:
    """Return an answer as text for a person: a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def check_schema(schema: Mapping[str, Any]) -> None:
    """Raise `InvalidPayload` for an invalid JSON Schema, before a model is paid to fit it."""
    _compiled(schema)


def _compiled(schema: Mapping[str, Any]) -> UntrustedSchema:
    """Compile a schema with resource limits, because callers supply it and other work shares this event loop."""
    try:
        return UntrustedSchema(dict(schema), patterns=True)
    except SchemaUnusable as why:
        raise InvalidPayload(
            f"the schema is unusable: {why}",
            hint="send a valid JSON Schema within the limits, in which a $ref points only to its own $defs",
        ) from None


def spelled_out(request: Request) -> Request:
    """Return the request with its schema in the prompt instead of the schema field."""
    words = (
        "Answer with one JSON value and nothing else: no explanation, no code fence. It must fit this JSON Schema:\n"
        f"{json.dumps(request.schema, ensure_ascii=False)}"
    )
    return replace(request, messages=(*request.messages, {"role": "user", "content": words}), schema=None)


def parsed(text: str, schema: Mapping[str, Any]) -> tuple[Any, list[str]]:
    """Parse and validate the text. Return the value and an empty list, or None and a list of problems."""
    try:
        value = msgspec.json.decode(_unfenced(text))
    except (msgspec.DecodeError, UnicodeEncodeError, RecursionError) as error:
        return None, [f"{NOT_JSON}: {str(error)[:PROBLEM_CHARS_MAX]}"]
    problems = _compiled(schema).problems(value)
    return (None, problems) if problems else (value, [])


def cut_problems(text: str, finish: str) -> list[str]:
    """Return a list with one problem if the output token limit may have truncated the JSON in `text`, or else [].

    `finish` is the model's finish reason. A bare number counts as truncated, since a truncated number is still valid JSON.
    """
    if finish != "length":
        return []
    try:
        is_whole = type(json.loads(text)) not in (int, float)
    except ValueError, RecursionError:
        is_whole = False
    return [] if is_whole else ["it was cut off at the limit of output tokens"]


def repair(request: Request, answered: Mapping[str, Any], problems: list[str]) -> Request:
    """Return a repair request: the original messages, the invalid answer, its problems, and the schema in the prompt."""
    words = "That does not fit. " + "; ".join(problems)
    again = replace(request, messages=(*request.messages, answered, {"role": "user", "content": words}))
    return spelled_out(again)


def _unfenced(text: str) -> str:
    """Strip the Markdown code fence that some models put around JSON."""
    stripped = text.strip()
    if stripped.startswith("```") and stripped.endswith("```") and "\n" in stripped:
        stripped = stripped.partition("\n")[2].removesuffix("```")
    return stripped
