"""Arguments and answers of tools, held to the schemas that a client was given. Pure.

Clients discard an answer that does not fit its tool's output schema. An agent's answer differs from its schema in these ways:

    in the answer                          treatment
    a field that has an alias              it gets the alias, which the schema has; between agents it has the field's name
    a time without a zone, a duration      the schema has no `format` for them: RFC 3339 wants a zone, and whole seconds
    NaN, infinity                          null, as JSON has no such number
    anything that still does not fit       a problem, which makes the result an error

Chat clients often send a list or an object as its JSON in a text. Such a text is read where the schema takes no text.

Schemas may be those of untrusted code, so each walk follows the value, whose size is limited, and never the schema alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import msgspec

from ...base.formats.json_schema import VALUE_DEPTH_MAX, SchemaUnusable, UntrustedSchema, resolved

Schema = Mapping[str, Any]

BRANCHES_MAX = 64  # Of the unions at one place of a schema.
_UNKEPT_FORMATS = ("date-time", "time", "duration")
_VALUES = ("const", "default", "enum", "examples")  # Keywords that hold values, not schemas.
_BY_NAME = ("properties", "patternProperties", "$defs")
_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object"}
_TOO_LONG = "takes too long to check"


def published(schema: Any) -> Any:
    """An output schema without the formats that Python's values do not keep."""
    if isinstance(schema, list):
        return [published(one) for one in schema]
    if not isinstance(schema, Mapping):
        return schema
    kept = {}
    for keyword, value in schema.items():
        if keyword in _BY_NAME and isinstance(value, Mapping):
            kept[keyword] = {name: published(one) for name, one in value.items()}
        elif keyword != "format" or value not in _UNKEPT_FORMATS:
            kept[keyword] = value if keyword in _VALUES else published(value)
    return kept


class Output:
    """The answers of one capability. `by_field` is its schema with the names of fields, if `schema` has aliases."""

    def __init__(self, schema: Schema, by_field: Schema | None = None) -> None:
        self._schema = schema
        self._by_field = by_field
        self._check: UntrustedSchema | None = None

    def aliased(self, value: Any) -> Any:
        """The answer with the names that the schema has."""
        return value if self._by_field is None else self._aliased(value, self._schema, self._by_field)

    def problems(self, plain: Any) -> list[str]:
        """Why a value of JSON does not fit. What is too large to check here is left to the client."""
        try:
            self._check = self._check or UntrustedSchema(dict(self._schema))
        except SchemaUnusable:
            return []
        return [one for one in self._check.problems(plain) if not one.endswith(_TOO_LONG)]

    def _aliased(self, value: Any, schema: Any, by_field: Any) -> Any:
        if not isinstance(value, dict | list):
            return value
        pairs = zip(_branches(schema, self._schema), _branches(by_field, self._by_field), strict=False)
        fitting = [pair for pair in pairs if _describes(pair[0], value) or _describes(pair[1], value)]
        if not fitting:
            return value
        if isinstance(value, list):
            one, other = fitting[0]
            return [self._aliased(item, _item(one, at), _item(other, at)) for at, item in enumerate(value)]
        one, other = max(fitting, key=lambda pair: len(value.keys() & _properties(pair[1]).keys()))
        # pydantic lists the fields of both schemas in one order.
        aliases: dict[str, str] = dict(zip(_properties(other), _properties(one), strict=False))
        fields = {alias: field for field, alias in aliases.items()}
        if value.keys() <= fields.keys():  # Its model has `serialize_by_alias`.
            aliases = {}
        renamed: dict[str, Any] = {aliases.get(name) or name: item for name, item in value.items()}
        return {
            name: self._aliased(item, _member(one, name), _member(other, fields.get(name, name)))
            for name, item in renamed.items()
        }


def as_json(value: Any) -> Any:
    """An answer as plain values of JSON."""
    return _finite(msgspec.to_builtins(value, str_keys=True))


def _finite(value: Any) -> Any:
    match value:
        case float() if not isfinite(value):
            return None
        case dict():
            return {name: _finite(one) for name, one in value.items()}
        case list() | tuple():
            return [_finite(one) for one in value]
    return value


def read_texts(arguments: Mapping[str, Any], schema: Schema) -> dict[str, Any]:
    """The arguments, with the value of each JSON text that stands where its schema takes that value and no text."""
    read: dict[str, Any] = _read(dict(arguments), schema, schema, VALUE_DEPTH_MAX)
    return read


def _read(value: Any, schema: Any, root: Schema, levels: int) -> Any:
    if not levels or not isinstance(value, str | dict | list):
        return value
    branches = _branches(schema, root)
    if isinstance(value, str):
        if any(_takes_type(one, value) for one in branches):
            return value
        try:
            meant = msgspec.json.decode(value)
        except (ValueError, RecursionError):
            return value
        if not any(_takes_type(one, meant) for one in branches):
            return value
        value = meant
    # All branches that take it, so that a text stays one if any of them wants it.
    taking = [one for one in branches if _takes_type(one, value)]
    if isinstance(value, list):
        return [
            _read(item, {"anyOf": [_item(one, at) for one in taking]}, root, levels - 1)
            for at, item in enumerate(value)
        ]
    if isinstance(value, dict):
        return {
            name: _read(item, {"anyOf": [_member(one, name) for one in taking]}, root, levels - 1)
            for name, item in value.items()
        }
    return value


def _branches(schema: Any, root: Any) -> list[Schema]:
    """The alternatives of a schema, without references. One that takes anything is `{}`."""
    found: list[Schema] = []
    waiting = [schema]
    for _ in range(BRANCHES_MAX):
        if not waiting:
            return found
        one = resolved(waiting.pop(), root)
        if not isinstance(one, Mapping):
            found += [] if one is False else [{}]
        elif isinstance(union := one.get("anyOf", one.get("oneOf")), list):
            waiting += reversed(union[:BRANCHES_MAX])
        else:
            found.append(one)
    return [*found, {}]


def _takes_type(schema: Schema, value: Any) -> bool:
    kind = _TYPES.get(type(value), "null")
    types = schema.get("type")
    if types is None:
        choices = [schema["const"]] if "const" in schema else schema.get("enum")
        return not isinstance(choices, list) or any(type(one) is type(value) for one in choices)
    types = types if isinstance(types, list) else [types]
    return kind in types or (kind == "integer" and "number" in types)


def _describes(schema: Schema, value: dict[str, Any] | list[Any]) -> bool:
    """Whether this branch of a union is the value's: by its type, its required fields and its constants."""
    if not _takes_type(schema, value) or isinstance(value, list):
        return _takes_type(schema, value)
    required = schema.get("required")
    if isinstance(required, list) and not all(isinstance(name, str) and name in value for name in required):
        return False
    said = _properties(schema)
    return all(
        one.get("const", item) == item
        for name, item in value.items()
        if isinstance(one := said.get(name), Mapping)
    )


def _properties(schema: Schema) -> Schema:
    found = schema.get("properties")
    return found if isinstance(found, Mapping) else {}


def _member(schema: Schema, name: str) -> Any:
    return _properties(schema).get(name, schema.get("additionalProperties", True))


def _item(schema: Schema, at: int) -> Any:
    first = schema.get("prefixItems")
    return first[at] if isinstance(first, list) and at < len(first) else schema.get("items", True)
