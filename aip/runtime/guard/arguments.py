"""Converts a call's arguments to plain values, on which the conditions of policy rules are evaluated."""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from typing import Any

from ...errors import InvalidPayload
from .. import codec

DEPTH_MAX = 64  # The same nesting limit as for payloads.


def plain_values(value: Any) -> Any:
    """Convert validated values to JSON values.

    A pydantic model yields each field under both its name and its alias, bypassing serializers. Decimals become numbers.
    """
    if isinstance(value, Enum):
        return plain_values(value.value)
    if isinstance(value, Mapping):
        return {str(plain_values(key)): plain_values(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [plain_values(item) for item in value]
    if dataclasses.is_dataclass(value):
        return {field.name: plain_values(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if (fields := getattr(type(value), "model_fields", None)) is not None:
        if value.__pydantic_root_model__:
            return plain_values(value.root)
        named = {name: plain_values(getattr(value, name)) for name in fields}
        aliased = {field.alias: named[name] for name, field in fields.items() if field.alias}
        return plain_values(value.model_extra or {}) | aliased | named
    return _plain_scalar(value)


def _plain_scalar(value: Any) -> Any:
    if hasattr(value, "get_secret_value"):
        return plain_values(value.get_secret_value())
    if isinstance(value, bytes | bytearray):  # The recipient may interpret bytes as text.
        return value.decode(errors="replace")
    if isinstance(value, float | Decimal | Fraction):
        if not math.isfinite(value):  # JSON would turn this into null, which looks like a missing argument.
            raise InvalidPayload(
                f"a policy cannot evaluate the argument {value}", hint="send a finite number"
            )
        is_long = 2**53 <= abs(float(value)) < 2**63  # In this range a float loses digits that an int keeps.
        return int(value) if is_long else float(value)
    return codec.as_json(value)


def with_defaults(value: Any, schema: Any, root: Any = None, depth: int = 0) -> Any:
    """Return the value with its missing properties filled in from the defaults of a JSON Schema."""
    if not isinstance(value, list | dict) or not isinstance(schema, Mapping) or depth > DEPTH_MAX:
        return value
    root = root or schema
    if isinstance(reference := schema.get("$ref"), str):
        folder, _, name = reference.removeprefix("#/").partition("/")
        if isinstance(root.get(folder), Mapping):
            return with_defaults(value, root[folder].get(name), root, depth + 1)
    branches = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf")
    # A union, such as an optional object, has defaults only if one branch remains.
    if isinstance(branches, list) and schema.keys().isdisjoint(("properties", "items")):
        others = [branch for branch in branches if branch != {"type": "null"}]
        return with_defaults(value, others[0], root, depth + 1) if len(others) == 1 else value
    return _filled(value, schema, root, depth)


def _filled(value: list[Any] | dict[str, Any], schema: Mapping[str, Any], root: Any, depth: int) -> Any:
    if isinstance(value, list):
        return [with_defaults(item, schema.get("items"), root, depth + 1) for item in value]
    if not isinstance(properties := schema.get("properties"), Mapping):
        return value
    defaults = {
        key: field["default"]
        for key, field in properties.items()
        if isinstance(field, Mapping) and "default" in field
    }
    return defaults | {
        key: with_defaults(item, properties.get(key), root, depth + 1) for key, item in value.items()
    }
