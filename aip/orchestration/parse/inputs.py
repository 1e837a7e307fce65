"""Parses a plan's `inputs:` and the schemas in a plan, and resolves the input values of a run.

A plan's schemas (`inputs`, `output.schema`) use a part of JSON Schema that is enforced completely: any other keyword is a
problem.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from ...base.formats.json_schema import violations
from ...base.formats.text_file import encoding_named, nearest, quoted_kind
from ...errors import UsageError
from ...runtime.marks import with_unset
from ..plan import InputSpec, Plan
from .document import Node
from .problem import quoted
from .reader import (
    BOOLEAN,
    NAMES,
    TEXT,
    Key,
    Reader,
    Schema,
    Section,
    ValueType,
    choice,
    either,
    map_of,
    named,
    of_kind,
    text,
    texts,
)
from .vocabulary import INPUT_TYPES

TABLE = "table"
GIVEN_CHARS_MAX = 1_000_000  # The maximum length of a text that is parsed as JSON.
NESTING_MAX = 64  # The same depth limit as for payloads.

# The keywords whose values need no check beyond their declared type.
_PLAIN = (
    *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"),
    *("minLength", "maxLength", "minItems", "maxItems", "uniqueItems", "format"),
)
_JSON_STRING = re.compile(r'"(?:[^"\\]|\\.)*+"?', re.DOTALL)
_INTEGER = re.compile(r"[-+]?[0-9]{1,18}\Z")
_TRUE, _FALSE = frozenset({"true", "yes", "1", "on"}), frozenset({"false", "no", "0", "off"})


# Declarations


def input_spec(reader: Reader, name: str, node: Node, place: tuple[int, int]) -> InputSpec:
    """Parse an entry of `inputs:`."""
    section = reader.section(node, INPUT, f"inputs.{name}")
    section.require("type", f"write type: and one of {', '.join(INPUT_TYPES)}, {TABLE}")
    required = "default" not in section
    schema = {key: value.plain() for key, value in section.entries.items() if key != "default"}
    # For objects, `required` is a list of names and part of the schema.
    if isinstance(schema.get("required"), bool):
        required = schema.pop("required")
        if required and "default" in section:
            reader.problem(
                "plan.value", node, f"{section.what} is required, so its default has no effect", "remove one"
            )
    _check_schema(section, INPUT, is_input=True)
    default = section["default"].plain() if "default" in section else None
    if schema.get("type") == TABLE:
        return _table_spec(section, InputSpec(name, schema, required, default, reader.position(place)))
    if "default" in section and not any(problem.line >= place[0] for problem in reader.problems):
        for path, message in violations(default, schema):
            where = ".".join(map(str, (section.what, "default", *path)))
            is_quoted = not path and isinstance(default, str) and quoted_kind(default)
            hint = "remove the quotes around it" if is_quoted and message.startswith("is a text") else ""
            reader.problem("plan.default", section["default"], f"{where} {message}", hint)
    return InputSpec(name, schema, required, default, reader.position(place))


def _table_spec(section: Section, spec: InputSpec) -> InputSpec:
    """Give an input of `type: table` its options, and the schema of a list of rows."""
    for key in sorted(section.entries.keys() - {*_OF_TABLES, *_TABLE_KEYS}):
        hint = f"a table takes {', '.join((*_OF_TABLES, *_TABLE_KEYS))}"
        section.problem(key, "plan.value", f"{section.path(key)} does not apply to a table", hint)
    options = {key: value for key in _TABLE_KEYS if (value := section.written(key)) is not None}
    if "columns" in options:
        options["columns"] = section.values("columns", options["columns"])
    if "encoding" in options and not encoding_named(options["encoding"]):
        message = f"{section.path('encoding')} is not known"
        section.problem("encoding", "plan.value", message, "write a name such as cp1252 or shift_jis")
    if not isinstance(spec.default, str | list | None):
        message = f"{section.path('default')} is not a table"
        section.problem("default", "plan.default", message, "name a file beside the plan, or list the rows")
    row = {key: spec.schema[key] for key in ("properties", "required") if key in spec.schema}
    rows = {key: spec.schema[key] for key in ("description", "minItems", "maxItems") if key in spec.schema}
    return replace(spec, schema={"type": "array", "items": {"type": "object", **row}, **rows}, table=options)


def value_schema(reader: Reader, node: Node, what: str) -> dict[str, Any] | None:
    """Parse the JSON Schema of a task's result, or return None if it has problems.

    Unlike the schema of an input, it may use combining keywords such as `anyOf`, and may not have a `default`.
    """
    before = len(reader.problems)
    if not isinstance(node.value, bool):
        _check_schema(reader.section(node, RESULT_KEYWORDS, what), RESULT_KEYWORDS)
    return node.plain() if isinstance(node.value, dict) and len(reader.problems) == before else None


def _check_schema(found: Section, keywords: ValueType, *, is_input: bool = False) -> None:
    """Check the keywords of a schema and its subschemas. `is_input` is true for a top-level entry of `inputs:`."""
    reader = found.reader
    for key in ("type", *_PLAIN):
        found.written(key)
    _check_pattern(found)
    is_table = "type" in found and found["type"].value == TABLE
    if is_table and not is_input and keywords is INPUT:
        found.problem("type", "plan.value", f"{found.what} cannot be a table", "give it an input of its own")
    for key in () if is_table else (key for key in _TABLE_KEYS if key in found and keywords is INPUT):
        found.problem(key, "plan.value", f"{found.path(key)} applies only to a table", "write type: table")
    if found.written("enum") == []:
        message = f"{found.path('enum')} is empty"
        reader.problem("plan.value", found["enum"], message, "add the values that are allowed")
    if "required" in found and not (is_input and isinstance(found["required"].value, bool)):
        found.items("required")
    found.written("$ref")
    for key, value in _schemas_in(found):
        if keywords is INPUT or not isinstance(value.value, bool):
            _check_schema(reader.section(value, keywords, found.path(key)), keywords)


def _schemas_in(found: Section) -> Iterator[tuple[str, Node]]:
    """Yield the direct subschemas of a schema, each with its relative path."""
    if "items" in found:
        yield "items", found["items"]
    if "additionalProperties" in found and not isinstance(found["additionalProperties"].value, bool):
        yield "additionalProperties", found["additionalProperties"]
    for key in ("properties", "$defs"):
        for name, value in (found.written(key) or {}).items():
            yield f"{key}.{name}", value
    for key in ("allOf", "anyOf", "oneOf", "prefixItems"):
        for number, value in enumerate(found.written(key) or ()):
            yield f"{key}.{number}", value


def _check_pattern(found: Section) -> None:
    if (written := found.written("pattern")) is None:
        return
    # Imported late because it loads pydantic's core, and few inputs have a pattern.
    from ...base.formats.pattern import PatternUnusable, pattern

    try:
        pattern(written)
    except PatternUnusable as why:
        hint = "correct the regular expression; look-around and back-references are not supported"
        found.reader.problem("plan.value", found["pattern"], f"{found.path('pattern')}: {why}", hint)


# Values of a run


def resolve_inputs(plan: Plan, given: Mapping[str, Any], base: Path | None = None) -> dict[str, Any]:
    """Return the value of every input: the given value, or else its default. Raises `UsageError`.

    A text for an input of another type is parsed as that type, since a command line only has texts (`-i topic=bees`). A relative
    path for an input of `format: path` is relative to `base`. A table stays as it is given, or is None: `tables.with_tables`
    reads it once the agents' types are known.
    """
    for name in given:
        if name not in plan.inputs:
            known = f"the plan has {', '.join(plan.inputs)}" if plan.inputs else "the plan has no inputs"
            hint = nearest(name, plan.inputs) or known
            raise UsageError(f"there is no input {quoted(name)}", hint=hint, input=name)
    missing = [name for name, spec in plan.inputs.items() if spec.required and name not in given]
    if missing:
        wanted = " ".join(
            f"-i {name}={'FILE' if spec.table is not None else str(spec.schema.get('type', 'value')).upper()}"
            for name, spec in plan.inputs.items()
            if name in missing
        )
        verb = "is" if len(missing) == 1 else "are"
        raise UsageError(
            f"missing input: {', '.join(missing)} {verb} not given", hint=f"add {wanted}", input=missing[0]
        )
    return {
        name: _value(spec, given.get(name, deepcopy(spec.default)), name in given, base)
        for name, spec in plan.inputs.items()
    }


def _value(spec: InputSpec, value: Any, is_given: bool, base: Path | None) -> Any:
    if spec.table is not None:
        if is_given and (value is None or (isinstance(value, str) and not value.strip())):
            raise UsageError(
                f"input {quoted(spec.name)} is empty", hint="name the table's file", input=spec.name
            )
        return value if is_given else None
    if not is_given and value is None:
        return None
    kind = spec.schema.get("type")
    if isinstance(value, datetime) and kind == "string":
        value = value.isoformat().replace("+00:00", "Z")
    if is_given and isinstance(value, str) and kind != "string":
        if not value.strip():
            raise UsageError(f"input {quoted(spec.name)} is empty", hint=_expected(spec), input=spec.name)
        value = _parsed(spec, value, str(kind))
    for path, message in violations(value, spec.schema):
        where = ".".join(map(str, (spec.name, *path)))
        raise UsageError(f"input {quoted(where)} {message}", hint=_expected(spec), input=spec.name)
    return value if base is None else _with_absolute_paths(value, spec.schema, base)


def _with_absolute_paths(value: Any, schema: Any, base: Path) -> Any:
    """Return `value` with each `format: path` string made absolute, including those in lists and maps."""
    if not isinstance(schema, Mapping):
        return value
    if isinstance(value, list):
        return [_with_absolute_paths(item, schema.get("items"), base) for item in value]
    if isinstance(value, dict):
        properties, other = schema.get("properties", {}), schema.get("additionalProperties")
        fields = {
            key: _with_absolute_paths(item, properties.get(key, other), base) for key, item in value.items()
        }
        return with_unset(fields, getattr(value, "unset", []))
    if schema.get("format") == "path" and isinstance(value, str):
        return str(base / Path(value).expanduser())
    return value


def _parsed(spec: InputSpec, text: str, kind: str) -> Any:
    """Parse a string from the command line as a value of the input's type."""
    text = text.rstrip("\r\n")  # Text that was read from a file ends with a newline.
    with contextlib.suppress(ValueError):  # Text that cannot be parsed ends in a clearer `UsageError`.
        match kind:
            case "integer" if _INTEGER.match(text):
                return int(text)
            case "number" if len(text) <= 64:
                return _number(text)
            case "boolean" if text.lower() in _TRUE | _FALSE:
                return text.lower() in _TRUE
            case "array" | "object" | "null" if len(text) <= GIVEN_CHARS_MAX and _depth(text) <= NESTING_MAX:
                return json.loads(text, parse_constant=_refuse_constant)
    message = f"input {quoted(spec.name)} cannot be {quoted(text)}"
    raise UsageError(message, hint=_expected(spec), input=spec.name)


def _number(text: str) -> float | int:
    number = json.loads(text, parse_constant=_refuse_constant)
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise ValueError(text)
    return number


def _refuse_constant(text: str) -> Any:
    """Reject NaN and Infinity, which are not JSON but which Python's parser accepts."""
    raise ValueError(text)


def _depth(text: str) -> int:
    """Return the nesting depth of JSON text, so that deep input never reaches the recursive parser."""
    deepest = depth = 0
    for char in _JSON_STRING.sub("", text):
        depth += (char in "[{") - (char in "]}")
        deepest = max(deepest, depth)
    return deepest


def _expected(spec: InputSpec) -> str:
    examples = {
        "array": "a JSON list, such as '[1, 2]'",
        "object": "a JSON object, such as '{\"a\": 1}'",
        "boolean": "true or false",
        "null": "null",
    }
    kind = str(spec.schema.get("type", "value"))
    limits = ", ".join(
        f"{key} {json.dumps(value)}"
        for key, value in spec.schema.items()
        if key not in ("type", "description")
    )
    return f"give {spec.name} as {examples.get(kind, kind)}" + (f" ({limits[:200]})" if limits else "")


# Keys


def _keywords(below: Schema) -> dict[str, Key]:
    """Declare the keywords of an input. `below` refers to the definition of its subschemas."""
    bound, count = (
        of_kind((int, float), "a number", type="number"),
        of_kind(int, "a number", type="integer", minimum=0),
    )
    return {
        "type": Key(_TYPE, "The value must have this JSON type. Each input needs a type."),
        "description": Key(TEXT, "This text tells people what the value means."),
        "default": Key(of_kind(object, "any value"), "A run gets this value if none is given."),
        "required": Key(
            either(BOOLEAN, NAMES, lambda value: not isinstance(value, bool)),
            "With `false`, an input without a default may be left out. For an object, this lists the names "
            "that it must have.",
        ),
        "enum": Key(of_kind(list, "a list", type="array", minItems=1), "The value must be one of these."),
        "minimum": Key(bound, "A number must be at least this."),
        "maximum": Key(bound, "A number must be at most this."),
        "exclusiveMinimum": Key(bound, "A number must be more than this."),
        "exclusiveMaximum": Key(bound, "A number must be less than this."),
        "minLength": Key(count, "A text must have at least this many characters."),
        "maxLength": Key(count, "A text may have at most this many characters."),
        "pattern": Key(TEXT, "This regular expression must match some part of a text."),
        "format": Key(
            choice(["path"]), "With `path`, a text names a file or folder, and AIP makes the path absolute."
        ),
        "items": Key(of_kind(dict, "a schema", **below), "Each item of a list must match this schema."),
        "minItems": Key(count, "A list must have at least this many items."),
        "maxItems": Key(count, "A list may have at most this many items."),
        "uniqueItems": Key(BOOLEAN, "With `true`, no two items of a list may be equal."),
        "properties": Key(
            of_kind(dict, "a map", type="object", additionalProperties=below),
            "Each member of an object must match the schema that has its name here.",
        ),
        "additionalProperties": Key(
            of_kind(object, "true, false or a schema", anyOf=[BOOLEAN, below]),
            "With `false`, an object may have only the members under `properties`. With a schema, all "
            "others must match it.",
        ),
    }


_TYPE = choice(INPUT_TYPES)
_TYPES = ValueType(
    "a list of these",
    {"type": "array", "items": _TYPE},
    lambda reader, node, what: [_TYPE.read(reader, item, what) for item in node.value],
)
_BELOW = {"$ref": "#/$defs/schema"}
_SCHEMAS = of_kind(list, "a list of schemas", type="array", items=_BELOW)

_OF_TABLES = ("type", "description", "default", "required", "properties", "minItems", "maxItems")
_TABLE_KEYS = {
    "sheet": Key(
        TEXT, "A table is read from this sheet of a workbook. A workbook with one filled sheet needs none."
    ),
    "encoding": Key(
        TEXT, "A table's file has this encoding, such as `cp1252`, unless it is UTF-8 or UTF-16."
    ),
    "decimal": Key(choice([".", ","]), "The numbers in a table's texts have this decimal mark."),
    "date_order": Key(
        choice(["dmy", "mdy"]), "A table's date such as 03/04/2027 begins with the day, or with the month."
    ),
    "hidden_rows": Key(
        choice(["include", "skip"]),
        "A table includes or skips a sheet's hidden rows. Otherwise they are refused.",
    ),
    "columns": Key(
        named(r"^.+$", "write the name of a field", TEXT),
        "These fields of a table's rows come from columns with other names, as in `{amount: Betrag}`.",
    ),
    "ignore": Key(texts(), "A table leaves out the columns with these names."),
    "real_rows": Key(texts(), "A table's rows with one of these texts in a cell are not refused as totals."),
}

INPUT = map_of(
    _keywords({"$ref": "#/$defs/input"})
    | {
        "type": Key(
            choice((*INPUT_TYPES, TABLE)),
            "The value must have this JSON type, or be a `table`: a list of rows, or a CSV, Excel, JSON Lines or "
            "Parquet file. Each input needs a type.",
        ),
        **_TABLE_KEYS,
    }
)
RESULT_KEYWORDS = map_of(
    {
        **{name: key for name, key in _keywords(_BELOW).items() if name not in ("default", "format")},
        "type": Key(
            either(_TYPE, _TYPES, lambda value: isinstance(value, list)),
            "The value must have this JSON type, or one of the listed types.",
        ),
        "required": Key(NAMES, "An object must have members with these names."),
        "title": Key(TEXT, "This text gives the value a short name for people."),
        "const": Key(of_kind(object, "any value"), "The value must be equal to this."),
        "prefixItems": Key(_SCHEMAS, "The first items of a list must match these schemas, one by one."),
        "allOf": Key(_SCHEMAS, "The value must match all of these schemas."),
        "anyOf": Key(_SCHEMAS, "The value must match at least one of these schemas."),
        "oneOf": Key(_SCHEMAS, "The value must match exactly one of these schemas."),
        "$ref": Key(
            text(r"^#(/.*)?$", "refer to a place in the same schema, such as #/$defs/NAME"),
            "The value must match the schema at this place of the same schema, such as `#/$defs/NAME`.",
        ),
        "$defs": Key(
            of_kind(dict, "a map", type="object", additionalProperties=_BELOW),
            "These schemas have names, by which `$ref` can refer to them.",
        ),
    }
)
RESULT_SCHEMA = replace(
    RESULT_KEYWORDS, name="a JSON Schema", schema={"anyOf": [BOOLEAN, RESULT_KEYWORDS]}, read=value_schema
)
