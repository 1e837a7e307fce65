"""The JSON Schema of plan.yaml (2020-12). Editors use it for completion, hover texts and errors while typing.

It accepts every plan that `parse` accepts, and some that `parse` refuses: a schema cannot check that a name exists, that there is
no cycle, that an expression is valid, or that two keys are the same.

The schema follows from the declarations of the keys (`reader.Key`). This module adds only the rules that span several keys.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...models.profiles.names import PROVIDERS
from . import vocabulary as v
from .agents import A2A_CONFIG, AGENT, TOOL, TOOL_CONFIG
from .inputs import INPUT, RESULT_SCHEMA
from .models import MODEL
from .plan_file import PLAN
from .reader import AMOUNTS, NAMES, Key, Schema, ValueType, text
from .tasks import ASSIGN, CALL_FIELDS, CLOSING_TASK, GATE_FIELDS, RETRY, TASK
from .triggers import TRIGGER

DIALECT = "https://json-schema.org/draft/2020-12/schema"

# The types that the schema has under `$defs`, with their names there.
_DEFINED = {
    AGENT: "agent",
    MODEL: "model",
    TOOL: "tool",
    INPUT: "input",
    RETRY: "retry",
    TASK: "task",
    CLOSING_TASK: "closing_task",
    RESULT_SCHEMA: "schema",
    NAMES: "names",
    AMOUNTS: "budget",
}
_PROGRAM_ONLY = {"headers": False, "login": False, "client_id": False, "client_secret": False}
_URL_ONLY = {"env": False, "cwd": False}
_ITEMS_ONLY = {"dependentRequired": {"max_parallel": ["for_each"], "allow_failures": ["for_each"]}}
_NEEDED_BY_A_MODE = {"direct": [], "vote": ["voters"], "market": ["max_price"]}
_WITH_PROVIDER = text(f"^({'|'.join(PROVIDERS)}):.+$")

# The rules that span several keys of a map.
_RULES: dict[ValueType, Schema] = {
    PLAN: {"anyOf": [{"required": ["tasks"]}, {"required": ["agents"], "properties": {"outputs": False}}]},
    # An agent whose `use` is an address may have only `config`, with keys of a `tools:` entry.
    AGENT: {
        "allOf": [
            {
                "if": {"properties": {"use": text(form)}, "required": ["use"]},
                "then": {
                    **more,
                    "propertyNames": {"enum": ["use", "config"]},
                    "properties": {"config": config},
                },
            }
            for form, config, more in (
                (v.A2A_FORM, A2A_CONFIG, {}),
                (
                    v.MCP_COMMAND_FORM,
                    {"allOf": [TOOL_CONFIG, {"properties": _PROGRAM_ONLY}]},
                    {"required": ["config"]},
                ),
                (
                    v.MCP_HOST_FORM,
                    {"allOf": [TOOL_CONFIG, {"properties": _URL_ONLY}]},
                    {"required": ["config"]},
                ),
            )
        ]
    },
    # A model is a `PROVIDER:NAME` string, or a map that has such a name or a URL. JSON Schema applies `pattern` only to
    # strings, and the other keywords only to maps.
    MODEL: {
        **_WITH_PROVIDER.schema,
        "type": ["object", "string"],
        "anyOf": [
            {"required": ["base_url"]},
            {"required": ["provider"]},
            {"properties": {"model": _WITH_PROVIDER}},
        ],
    },
    TOOL: {
        "oneOf": [
            {"required": ["command"], "properties": _PROGRAM_ONLY},
            {"required": ["url"], "properties": _URL_ONLY},
        ]
    },
    TASK: {
        **_ITEMS_ONLY,
        "oneOf": [
            {"required": ["capability"], "properties": {"plan": False}},
            {"required": ["plan"], "properties": dict.fromkeys(sorted(CALL_FIELDS | {"gate"}), False)},
            {"required": ["gate"], "propertyNames": {"enum": sorted(GATE_FIELDS)}},
        ],
    },
    CLOSING_TASK: {"required": ["capability"], **_ITEMS_ONLY},
    ASSIGN: {
        "oneOf": [
            {
                "properties": {
                    "mode": {"const": mode},
                    **dict.fromkeys(sorted(ASSIGN.keys.keys() - {"mode", *keys}), False),
                },
                "required": _NEEDED_BY_A_MODE[mode],
            }
            for mode, keys in v.ASSIGN_FIELDS.items()
        ]
    },
    TRIGGER: {"anyOf": [{"required": ["agent"]}, {"required": ["delivers"]}]},
}


def plan_schema() -> Schema:
    """Return the JSON Schema of a complete plan file."""
    definitions = {name: _definition(declared) for declared, name in _DEFINED.items()}
    return {
        "$schema": DIALECT,
        "title": f"AIP plan, {v.API_VERSION}",
        **_definition(PLAN),
        "$defs": definitions,
    }


def description_of(key: Key) -> str:
    """Return the text that editors and the reference page show for a key: its description, and then its default."""
    if key.default is None:
        return key.description
    return f"{key.description} The default is `{_as_written(key, key.default)}`."


def _as_written(key: Key, value: Any) -> str:
    if isinstance(value, float):
        return f"{value:g}{key.type.suffix.lstrip('_')}"
    return (
        f"[{', '.join(value)}]"
        if isinstance(value, list)
        else str(value).lower()
        if isinstance(value, bool)
        else str(value)
    )


def _definition(declared: ValueType) -> Schema:
    return {keyword: _json(value) for keyword, value in (declared.schema | _RULES.get(declared, {})).items()}


def _json(value: Any) -> Any:
    """Replace each `Key` and `ValueType` in a part of a schema with its own schema."""
    if isinstance(value, Key):
        return {"description": description_of(value), **_json(value.type)}
    if isinstance(value, ValueType):
        return {"$ref": f"#/$defs/{_DEFINED[value]}"} if value in _DEFINED else _definition(value)
    if isinstance(value, Mapping):
        return {name: _json(part) for name, part in value.items()}
    return [_json(part) for part in value] if isinstance(value, list) else value
