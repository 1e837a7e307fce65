"""Parses the JSON strings that models and chat clients send where a list or an object is expected.

A schema may come from untrusted code, and may be recursive. So this module descends into a schema only as far as the value
goes. The value's size is limited.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from .json_schema import VALUE_DEPTH_MAX, resolved

Schema = Mapping[str, Any]

BRANCHES_MAX = 64  # The maximum number of union branches that are examined at one position of a schema.
_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object"}


def read_texts(arguments: Mapping[str, Any], schema: Schema, scalars: bool = True) -> dict[str, Any]:
    """Return the arguments with each JSON string parsed, where the schema accepts the parsed value but not a string.

    Without `scalars`, only lists and objects are parsed.
    """
    read: dict[str, Any] = _read(dict(arguments), schema, schema, VALUE_DEPTH_MAX, scalars)
    return read


def _read(value: Any, schema: Any, root: Schema, levels: int, scalars: bool) -> Any:
    if not levels or not isinstance(value, str | dict | list):
        return value
    options = branches(schema, root)
    if isinstance(value, str):
        if any(takes_type(option, value) for option in options):
            return value
        try:
            meant = msgspec.json.decode(value)
        except ValueError, RecursionError:
            return value
        if not any(takes_type(option, meant) for option in options):
            return value
        if not scalars and not isinstance(meant, list | dict):
            return value
        value = meant
    # Several alternatives of the schema may accept the value's type. Use all of them for the nested values, not just the first.
    # That way a nested string is parsed as JSON only if no alternative allows a string in its position.
    taking = [option for option in options if takes_type(option, value)]
    if isinstance(value, list):
        return [
            _read(item, {"anyOf": [item_schema(option, at) for option in taking]}, root, levels - 1, scalars)
            for at, item in enumerate(value)
        ]
    if isinstance(value, dict):
        return {
            name: _read(
                item, {"anyOf": [member_schema(option, name) for option in taking]}, root, levels - 1, scalars
            )
            for name, item in value.items()
        }
    return value


def branches(schema: Any, root: Any) -> list[Schema]:
    """Return the alternatives of a schema with references resolved. `{}` is an alternative that accepts any value."""
    options: list[Schema] = []
    waiting = [schema]
    for _ in range(BRANCHES_MAX):
        if not waiting:
            return options
        branch = resolved(waiting.pop(), root)
        if not isinstance(branch, Mapping):
            options += [] if branch is False else [{}]
        elif isinstance(union := branch.get("anyOf", branch.get("oneOf")), list):
            waiting += reversed(union[:BRANCHES_MAX])
        else:
            options.append(branch)
    return [*options, {}]


def takes_type(schema: Schema, value: Any) -> bool:
    kind = _TYPES.get(type(value), "null")
    types = schema.get("type")
    if types is None:
        choices = [schema["const"]] if "const" in schema else schema.get("enum")
        return not isinstance(choices, list) or any(type(choice) is type(value) for choice in choices)
    types = types if isinstance(types, list) else [types]
    return kind in types or (kind == "integer" and "number" in types)


def properties_of(schema: Schema) -> Schema:
    properties = schema.get("properties")
    return properties if isinstance(properties, Mapping) else {}


def member_schema(schema: Schema, name: str) -> Any:
    return properties_of(schema).get(name, schema.get("additionalProperties", True))


def item_schema(schema: Schema, at: int) -> Any:
    first = schema.get("prefixItems")
    return first[at] if isinstance(first, list) and at < len(first) else schema.get("items", True)
