"""Makes tool results conform to the output schemas that a client was given. Does no I/O.

Clients discard an answer that does not fit its tool's output schema. An agent's answer can differ from that schema in these
ways:

    in the answer                          treatment
    a field that has an alias              renamed to the alias that the schema uses (agents send the field's own name)
    a time without a zone, a duration      `format` is removed from the schema: RFC 3339 requires a zone, and whole seconds
    NaN, infinity                          replaced by null, since JSON has no such numbers
    anything that still does not fit       reported as a problem, which makes the result an error

Schemas may come from untrusted code. So a schema is only traversed together with a value, whose limited size bounds the work.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import msgspec

from ...base.formats.json_schema import SchemaUnusable, UntrustedSchema
from ...base.formats.json_texts import Schema, branches, item_schema, member_schema, properties_of, takes_type

_UNKEPT_FORMATS = ("date-time", "time", "duration")
_VALUES = ("const", "default", "enum", "examples")  # Keywords that hold values, not schemas.
_BY_NAME = ("properties", "patternProperties", "$defs")
_TOO_LONG = "takes too long to check"


def published(schema: Any) -> Any:
    """Return an output schema without the `format` keywords that Python's values may violate."""
    if isinstance(schema, list):
        return [published(item) for item in schema]
    if not isinstance(schema, Mapping):
        return schema
    result = {}
    for keyword, value in schema.items():
        if keyword in _BY_NAME and isinstance(value, Mapping):
            result[keyword] = {name: published(sub) for name, sub in value.items()}
        elif keyword != "format" or value not in _UNKEPT_FORMATS:
            result[keyword] = value if keyword in _VALUES else published(value)
    return result


class Output:
    """Adapts and checks one capability's answers. If `schema` uses aliases, `by_field` is the same schema with field names."""

    def __init__(self, schema: Schema, by_field: Schema | None = None) -> None:
        self._schema = schema
        self._by_field = by_field
        self._check: UntrustedSchema | None = None

    def aliased(self, value: Any) -> Any:
        """Return the answer with its fields renamed to the schema's aliases."""
        return value if self._by_field is None else self._aliased(value, self._schema, self._by_field)

    def problems(self, plain: Any) -> list[str]:
        """Return a description of each way in which the JSON value `plain` violates the schema.

        A check that takes too long is abandoned and reports nothing. The MCP client validates the value itself anyway.
        """
        try:
            self._check = self._check or UntrustedSchema(dict(self._schema))
        except SchemaUnusable:
            return []
        return [text for text in self._check.problems(plain) if not text.endswith(_TOO_LONG)]

    def _aliased(self, value: Any, schema: Any, by_field: Any) -> Any:
        if not isinstance(value, dict | list):
            return value
        pairs = zip(branches(schema, self._schema), branches(by_field, self._by_field), strict=False)
        fitting = [pair for pair in pairs if _describes(pair[0], value) or _describes(pair[1], value)]
        if not fitting:
            return value
        if isinstance(value, list):
            aliased, plain = fitting[0]
            return [
                self._aliased(item, item_schema(aliased, at), item_schema(plain, at))
                for at, item in enumerate(value)
            ]
        aliased, plain = max(fitting, key=lambda pair: len(value.keys() & properties_of(pair[1]).keys()))
        # Pair each field name with its alias by position: pydantic lists them in the same order in both schemas.
        aliases: dict[str, str] = dict(zip(properties_of(plain), properties_of(aliased), strict=False))
        fields = {alias: field for field, alias in aliases.items()}
        if value.keys() <= fields.keys():  # The keys are already aliases: the model has `serialize_by_alias`.
            aliases = {}
        renamed: dict[str, Any] = {aliases.get(name) or name: item for name, item in value.items()}
        return {
            name: self._aliased(
                item, member_schema(aliased, name), member_schema(plain, fields.get(name, name))
            )
            for name, item in renamed.items()
        }


def as_json(value: Any) -> Any:
    """Convert an answer to plain JSON values, with None for NaN and infinity."""
    return _finite(msgspec.to_builtins(value, str_keys=True))


def _finite(value: Any) -> Any:
    match value:
        case float() if not isfinite(value):
            return None
        case dict():
            return {name: _finite(item) for name, item in value.items()}
        case list() | tuple():
            return [_finite(item) for item in value]
    return value


def _describes(schema: Schema, value: dict[str, Any] | list[Any]) -> bool:
    """Return whether a value belongs to this branch of a union, judging by type, required fields and constants."""
    if not takes_type(schema, value) or isinstance(value, list):
        return takes_type(schema, value)
    required = schema.get("required")
    if isinstance(required, list) and not all(isinstance(name, str) and name in value for name in required):
        return False
    properties = properties_of(schema)
    return all(
        member.get("const", item) == item
        for name, item in value.items()
        if isinstance(member := properties.get(name), Mapping)
    )
