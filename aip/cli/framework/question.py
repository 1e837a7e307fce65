"""Collects answers to agents' questions, from the terminal or from `--answer`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from ...errors import InputNeeded, UsageError
from . import text
from .arguments import parse_value, schema_types, text_or_json

if TYPE_CHECKING:
    from ...runtime.guard.question import Question
    from .session import Session


def can_ask(session: Session) -> bool:
    return not session.machine and sys.stdin.isatty()


def answer(session: Session, question: Question, given: Mapping[str, str]) -> Any:
    """Answer an agent's question from `given`, which holds the `--answer` values by name, or else prompt the user.

    The agent may also ask for MCP `roots` (folders to work in), and then gets the current folder. A `sample` request asks for a
    model's answer. The CLI has no model, so it declines by returning None.

    Raises `InputNeeded` if the user cannot be prompted.
    """
    key = question.name or question.id
    match question.kind:
        case "question" if key in given:
            return typed_answer(given[key], question.schema)
        case "question" if can_ask(session):
            session.say(question.text)
            return fill_in(question.schema)
        case "question":
            raise InputNeeded(
                f"an answer is needed, because the agent asks: {question.text}",
                hint=f"run the command in a terminal, or add --answer {key}=…",
                questions=[msgspec.to_builtins(question)],
            )
        case "roots":
            folder = Path.cwd()
            return [{"uri": folder.as_uri(), "name": folder.name}]
    return None


def fill_in(schema: Mapping[str, Any]) -> Any:
    """Prompt the user for each field of a schema, and return the answer. The agent does any further validation."""
    properties = schema.get("properties")
    if properties is None:
        return _field("answer", schema, is_required=True)
    required = schema.get("required") or ()
    values = {name: _field(name, field, is_required=name in required) for name, field in properties.items()}
    return {name: value for name, value in values.items() if value is not None}


def _field(name: str, schema: Mapping[str, Any], *, is_required: bool) -> Any:
    about = schema.get("description") or schema.get("title") or name
    label, default = text.line(str(about), 200), schema.get("default")
    if schema.get("type") == "boolean":
        return click.confirm(label, default=default, err=True)
    several = schema.get("type") == "array"
    choices = _choices(schema.get("items") or {} if several else schema)
    if choices:
        listing = ", ".join(
            value if title == value else f"{value} ({title})" for value, title in choices.items()
        )
        label = f"{label} [{text.line(listing, 1_000)}]"
    if several:
        label, default = f"{label}, separated by commas", ",".join(map(str, default or ()))
    kinds: dict[str, Any] = {"integer": click.INT, "number": click.FLOAT}
    kind: Any = kinds.get(str(schema.get("type")), click.STRING)
    if choices and not several and kind is click.STRING:
        kind = click.Choice(list(choices))
    empty = None if is_required and not several else ""
    typed = click.prompt(
        label,
        type=kind,
        default=empty if default is None else default,
        err=True,
        show_choices=False,
        show_default=default not in (None, ""),
    )
    if several:
        return [word.strip() for word in typed.split(",") if word.strip()]
    return None if typed == "" and not is_required else typed


def _choices(schema: Mapping[str, Any]) -> dict[str, str]:
    """Return the values that a schema offers as choices, mapped to their titles."""
    if listed := schema.get("enum"):
        titles = schema.get("enumNames") or listed
        return {str(value): str(title) for value, title in zip(listed, titles, strict=False)}
    variants = schema.get("oneOf") or schema.get("anyOf") or ()
    return {str(alt["const"]): str(alt.get("title", alt["const"])) for alt in variants if "const" in alt}


def corrected(arguments: Any, changes: Iterable[tuple[str, str]]) -> dict[str, Any]:
    """Apply the user's edits to a call's arguments. A string argument stays text; other values are parsed as JSON."""
    current = dict(arguments) if isinstance(arguments, dict) else {}
    return current | {
        name: raw if isinstance(current.get(name), str) else parse_value(raw) for name, raw in changes
    }


def typed_answer(typed: str, schema: Mapping[str, Any]) -> Any:
    """Parse the value of `--answer`: as text if the schema allows strings, otherwise as JSON."""
    if "string" in (types := schema_types(schema, schema)):
        return text_or_json(typed, types)
    value = parse_value(typed)
    if "properties" in schema and not isinstance(value, dict):
        names = ", ".join(schema["properties"])
        raise UsageError(
            f"the answer is not an object, but the question asks for the fields {names}",
            hint="write it as a JSON object",
        )
    return value
