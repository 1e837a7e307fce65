"""Validates a value from outside with pydantic, and describes its first few faults. The cost of a refusal is bounded.

pydantic goes on after a fault, and needs more than a kilobyte to report each. A megabyte of wrong list items would take a
gigabyte. So the size of the value chooses the validator:

    at most `SMALL_VALUES_MAX` values    the type's own, which finds every fault
    more                                 a copy whose lists, sets and maps stop at their first wrong item, and whose objects
                                         refuse a flood of unknown fields as one fault

Both accept the same values, with the same result.
"""

from __future__ import annotations

import functools
from typing import Any, cast

from ...errors import InvalidPayload

SMALL_VALUES_MAX = 500
PROBLEMS_MAX = 20  # The entries of `details["problems"]`.
PROBLEMS_IN_MESSAGE_MAX = 5
# An author's own validator can still gather any number of faults. Beyond this number they are only counted.
PROBLEMS_READ_MAX = 5_000
NAME_CHARS_MAX, MESSAGE_CHARS_MAX = 80, 1_000  # A fault quotes the names of fields, and may quote a value.

_COLLECTIONS = ("list", "tuple", "set", "frozenset", "deque", "dict", "frozendict", "ordered-dict", "counter")
_OBJECTS = ("typed-dict", "model-fields", "dataclass-args")
_NESTED = ("schema", "choices", "steps", "fields", "definitions")  # The endings of keys that hold schemas.
_SEQUENCES = (list, tuple, set, frozenset)


def validated(kind: Any, value: Any, *what: str, by_name: bool = False) -> Any:
    """Validate a value with a pydantic model or `TypeAdapter`. Raises `InvalidPayload`, which names `what` and the wrong fields.

    With `by_name`, a field that has an alias is also read under its own name.
    """
    if not _is_small(value):
        validator = _stopping_early(kind)
    else:
        validator = cast(Any, kind).__pydantic_validator__ if isinstance(kind, type) else kind.validator
    try:
        return validator.validate_python(value, by_name=True) if by_name else validator.validate_python(value)
    except ValueError as error:
        from pydantic import ValidationError  # Imported only on failure, to keep the success path fast.

        if not isinstance(error, ValidationError):
            raise
        count = error.error_count()
        found: list[Any] = [{"loc": (), "msg": "has too many faults to list", "type": "too_many"}]
        if count <= PROBLEMS_READ_MAX:
            found = error.errors(include_url=False, include_input=False, include_context=False)
    raise refusal(" ".join(what), found, count)


def refusal(what: str, errors: Any, count: int) -> InvalidPayload:
    """Return the error for `count` faults, which `errors` lists in pydantic's form."""
    problems = [
        {
            "where": ".".join(str(name)[:NAME_CHARS_MAX] for name in error["loc"]),
            "message": error["msg"][:MESSAGE_CHARS_MAX],
            "type": error["type"],
        }
        for error in errors[:PROBLEMS_MAX]
    ]
    texts = [f"{item['where'] or 'value'}: {item['message']}" for item in problems[:PROBLEMS_IN_MESSAGE_MAX]]
    more = f"; and {count - len(texts)} more" if count > len(texts) else ""
    return InvalidPayload(f"{what}: {'; '.join(texts)}{more}", problems=problems)


def _is_small(value: Any) -> bool:
    values = [value]
    for item in values:
        if isinstance(item, dict):
            item = item.values()
        elif not isinstance(item, _SEQUENCES):
            continue
        if len(values) + len(item) > SMALL_VALUES_MAX:
            return False
        values += item
    return True


@functools.lru_cache(256)
def _stopping_early(kind: Any) -> Any:
    from pydantic import TypeAdapter
    from pydantic_core import SchemaValidator

    adapter = TypeAdapter(kind) if isinstance(kind, type) else kind
    adapter.rebuild()  # A type may have deferred its schema.
    # Without the last argument, each model in the schema would use the validator of its class.
    return SchemaValidator(_rewritten(adapter.core_schema, {}), _use_prebuilt=False)


def _rewritten(node: Any, config: Any) -> Any:
    """Copy a part of a core schema, and make it stop early. `config` is that of the class around it."""
    if isinstance(node, list | tuple):
        return type(node)(_rewritten(item, config) for item in node)
    if not isinstance(node, dict):
        return node
    if not isinstance(node.get("type"), str):  # It maps names to fields, or tags to choices.
        return {name: _rewritten(item, config) for name, item in node.items()}
    config = node.get("config", config)
    schema = {key: _rewritten(item, config) if key.endswith(_NESTED) else item for key, item in node.items()}
    if schema["type"] in _COLLECTIONS:
        return schema | {"fail_fast": True}
    extra = schema.get("extra_behavior") or config.get("extra_fields_behavior")
    if schema["type"] not in _OBJECTS or extra != "forbid":
        return schema
    check = {"type": "no-info", "function": functools.partial(_check_fields, len(schema["fields"]))}
    reference = {"ref": schema.pop("ref")} if "ref" in schema else {}
    return {"type": "function-before", "function": check, "schema": schema, **reference}


def _check_fields(known: int, value: Any) -> Any:
    from pydantic_core import PydanticCustomError

    if isinstance(value, dict) and len(value) > known + PROBLEMS_MAX:
        counts = {"given": len(value), "known": known}
        raise PydanticCustomError(
            "extra_forbidden", "{given} fields are given, and {known} are known", counts
        )
    return value
