"""Validates values against JSON Schemas, and checks whether two schemas are compatible.

    entry point                             purpose
    violations(value, schema)               checks against a plan's or an agent's schema, and yields paths and messages
    UntrustedSchema(schema).problems(value) does the same, within limits, for schemas of outside servers and callers

Source: json-schema.org. Drafts 4, 6, 7, 2019-09 and 2020-12 are supported. `$schema` selects the draft, by default 2020-12.
`format` is never evaluated, and references must point into the same document.

Plans are checked before they run, when the results of their expressions are not known yet. So a value passed to `violations`
may contain the placeholder `UNKNOWN`, which fits every schema. `violations` reports a violation only if it holds whatever the
unknown parts turn out to be. It therefore ignores `not`, `if`, `contains` and unresolvable references. It also accepts a value
that matches several alternatives of a `oneOf`. The `unevaluated…` keywords are exact for a value without unknown parts.

An untrusted schema is in effect a small program. Its author may also control the values to be checked, and a slow check blocks
other work. So limits apply both to reading such a schema and to using it:

- References out of the document are refused: following one would fetch whatever address it names.
- A check fails after `STEPS_MAX` steps of about a microsecond each. With references, a schema of a few hundred bytes could
  otherwise take exponential time.
- Regular expressions are evaluated only if `patterns` is set, by an engine whose time is linear in the text (`pattern.py`).
  Without `patterns`, `additionalProperties` is also skipped in a schema that has `patternProperties`.

Neither jsonschema 4.26 nor jsonschema-rs 0.68 has a limit on steps. The former also prints the whole value for each alternative
that fails, so a schema of a few kilobytes keeps it busy for seconds.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from enum import IntEnum
from fractions import Fraction
from itertools import islice
from math import inf, isfinite
from typing import Any
from urllib.parse import unquote

SCHEMA_BYTES_MAX = 64 * 2**10  # The largest legitimate schemas have a few kilobytes.
SCHEMA_DEPTH_MAX = 32
STEPS_MAX = 200_000  # The maximum number of steps in one check. That many steps take up to a second.
PROBLEMS_MAX = 5  # Only a few problems are reported, since people and models correct them one at a time.
PROBLEM_CHARS_MAX = 300
SHOWN_CHARS_MAX = 60  # The maximum number of characters of a value or pattern that a message shows.
SHOWN_VALUES_MAX = 20
REFERENCES_MAX = 64  # The longest chain of one `$ref` pointing to another.
# The deepest nesting of a value that is checked. It exceeds a message's limit (64), but cannot overflow the stack.
VALUE_DEPTH_MAX = 100
# The depth at which comparing two schemas stops, because schemas of recursive types refer to themselves.
COMPARED_DEPTH_MAX = 12

UNKNOWN: Any = object()
"""Stands for a part of a value that is not known yet."""

Path = tuple[str | int, ...]
Violation = tuple[Path, str]

_ONLY_TYPE = frozenset({"type", "title", "description", "default"})
_COMBINING = frozenset({"allOf", "anyOf", "oneOf", "not", "if"})
_DEPENDING = frozenset({"dependencies", "dependentRequired", "dependentSchemas"})
_UNEVALUATED: dict[type, str] = {dict: "unevaluatedProperties", list: "unevaluatedItems"}
_TYPES: dict[str, tuple[type, ...]] = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "array": (list,),
    "object": (dict,),
    "null": (type(None),),
}
_KINDS = {
    bool: "a boolean",
    int: "an integer",
    float: "a number",
    str: "a text",
    list: "a list",
    dict: "a map",
}
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*\Z")


def kind_of(value: Any) -> str:
    """Return the type of a value as error messages name it, such as `an integer`."""
    return "null" if value is None else _KINDS.get(type(value), f"a {type(value).__name__}")


def same(left: Any, right: Any) -> bool:
    """Return whether two values are equal as JSON: 1 equals 1.0, but not true."""
    if isinstance(left, bool) or isinstance(right, bool):
        return left is right
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(same, left, right, strict=False))
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(same(left[key], right[key]) for key in left)
    return bool(left == right)


def json_pointer(path: Path) -> str:
    """Format the path as a JSON pointer (RFC 6901), which is empty for the root."""
    return "".join("/" + str(step).replace("~", "~0").replace("/", "~1") for step in path)


def json_path(path: Path) -> str:
    """Format the path as JSONPath (RFC 9535), such as `$.rows[3].id`."""
    parts = (
        f"[{step}]" if isinstance(step, int) else f".{step}" if _NAME.match(step) else f"[{step!r}]"
        for step in path
    )
    return "$" + "".join(parts)


# Validation of values against a schema


def violations(value: Any, schema: Any) -> Iterator[Violation]:
    """Yield a path and a message for each place where the value violates the schema."""
    try:
        yield from _Check(schema).run(value, schema, (schema,), ())
    # Python's own recursion limit can be hit first, as some schemas need many frames per level.
    except RecursionError:
        yield (), f"cannot be checked: it, or its schema, is nested deeper than {VALUE_DEPTH_MAX} levels"


class SchemaUnusable(ValueError):
    """An untrusted schema cannot be used. The message gives the reason."""


class UntrustedSchema:
    """A schema from an outside server or caller. Its size and the time to check a value are limited."""

    __slots__ = ("_patterns", "schema")

    def __init__(self, schema: Any, *, patterns: bool = False) -> None:
        """Raise `SchemaUnusable` if `schema` is invalid or exceeds a limit. `patterns` enables its regular expressions."""
        _check_size(schema)
        if wrong := next(_schema_violations(schema, _draft_of(schema), ()), None):
            raise SchemaUnusable(f"the schema is not a JSON Schema: {json_path(wrong[0])} {wrong[1]}")
        if patterns:
            _check_patterns(schema)
        self.schema = schema
        self._patterns = patterns

    def problems(self, value: Any) -> list[str]:
        """Return a message with a path for each violation; an empty list if the value is valid."""
        check = _Check(self.schema, exact=True, patterns=self._patterns, steps=STEPS_MAX)
        problems: list[str] = []
        try:
            for path, message in islice(check.run(value, self.schema, (self.schema,), ()), PROBLEMS_MAX):
                problems.append(f"{json_path(path)}: {message}"[:PROBLEM_CHARS_MAX])
        except _TooManySteps, RecursionError:
            problems.append("$: its schema takes too long to check")
        return problems


class _TooManySteps(Exception):
    pass


class _Check:
    """Validates one value against a schema.

    With `exact`, every keyword is evaluated. Without it the value may have `UNKNOWN` parts, and only the violations that hold
    for any value of those parts are reported.
    """

    __slots__ = ("_anchors", "_draft", "_exact", "_id", "_patterns", "_steps")

    def __init__(
        self, schema: Any, *, exact: bool = False, patterns: bool = True, steps: float = inf
    ) -> None:
        self._draft = _draft_of(schema)
        self._id = "id" if self._draft == 4 else "$id"
        self._exact = exact
        self._patterns = patterns
        self._steps = steps
        self._anchors: dict[int, dict[str, Any]] = {}

    def _spend(self, steps: int) -> None:
        self._steps -= steps
        if self._steps < 0:
            raise _TooManySteps

    def run(self, value: Any, schema: Any, scope: tuple[Any, ...], path: Path) -> Iterator[Violation]:
        """Yield the violations. `scope` lists the enclosing documents, innermost last; a subschema with `$id` is a document."""
        self._spend(1)
        if len(path) > VALUE_DEPTH_MAX:
            raise RecursionError
        if schema is False:
            yield path, "nothing is allowed here"
        if value is UNKNOWN or not isinstance(schema, Mapping):
            return
        self._spend(len(schema))
        if _ONLY_TYPE.issuperset(schema) and "type" in schema and self._has_type(value, schema["type"]):
            return  # Fast path: most arguments have a schema with only a type.
        if "$ref" in schema and isinstance(schema["$ref"], str):
            yield from self._reference(value, schema["$ref"], scope, path)
            if self._draft < 2019:  # Drafts before 2019-09 ignore keywords beside `$ref`.
                return
        if isinstance(schema.get(self._id), str) and schema is not scope[-1] and schema[self._id][:1] != "#":
            scope = (*scope, schema)
        for keyword in ("$dynamicRef", "$recursiveRef"):
            if isinstance(schema.get(keyword), str):
                yield from self._reference(value, schema[keyword], scope, path, keyword)
        if "type" in schema and not self._has_type(value, schema["type"]):
            types = [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
            yield path, f"is {kind_of(value)}, not {' or '.join(map(str, types))}"
            return
        if "enum" in schema:
            self._spend(_size(schema["enum"]) // 4)
            if not any(same(value, choice) for choice in schema["enum"]):
                yield path, f"is not one of {', '.join(map(_shown, schema['enum'][:SHOWN_VALUES_MAX]))}"
        if "const" in schema and self._draft > 4:
            self._spend(_size(schema["const"]) // 4)
            if not same(value, schema["const"]):
                yield path, f"is not {_shown(schema['const'])}"
        match value:
            case bool():
                pass
            case int() | float():
                yield from self._number(value, schema, path)
            case str():
                yield from self._text(value, schema, path)
            case list():
                yield from self._array(value, schema, scope, path)
            case dict():
                yield from self._object(value, schema, scope, path)
        if not _COMBINING.isdisjoint(schema):
            yield from self._combined(value, schema, scope, path)
        if (keyword := _UNEVALUATED.get(type(value), "")) and keyword in schema and self._draft >= 2019:
            yield from self._unevaluated(value, schema, keyword, scope, path)

    def _unevaluated(
        self, value: Any, schema: Mapping[str, Any], keyword: str, scope: tuple[Any, ...], path: Path
    ) -> Iterator[Violation]:
        """Check the members or items at which no other keyword of `schema` has looked."""
        was_exact = self._exact
        self._exact = was_exact or _is_known(value)
        try:
            evaluated = set(self._evaluated(value, schema, scope, is_top=True))
        finally:
            self._exact = was_exact
        for step in value if isinstance(value, dict) else range(len(value)):
            if step not in evaluated:
                yield from self.run(value[step], schema[keyword], scope, (*path, step))

    def _evaluated(self, value: Any, schema: Any, scope: tuple[Any, ...], is_top: bool) -> Iterator[Any]:
        """Yield the names or indices of `value` that `schema` evaluates, or may evaluate if the value has unknown parts."""
        if not isinstance(schema, Mapping):
            return
        self._spend(len(schema) + len(value))
        if isinstance(schema.get(self._id), str) and schema is not scope[-1] and schema[self._id][:1] != "#":
            scope = (*scope, schema)
        is_closed = _UNEVALUATED[type(value)] in schema and not is_top
        if isinstance(value, dict):
            patterns, named = schema.get("patternProperties", {}), schema.get("properties", ())
            is_closed |= "additionalProperties" in schema or bool(patterns and not self._patterns)
            for name in value:
                if is_closed or name in named or any(self._found(text, name) for text in patterns):
                    yield name
        else:
            is_tuple = self._draft < 2020 and isinstance(schema.get("items"), list)
            first = schema["items"] if is_tuple else schema.get("prefixItems", ()) * (self._draft >= 2020)
            is_closed |= ("additionalItems" if is_tuple else "items") in schema
            contains = schema.get("contains", False) if self._draft >= 2020 else False
            for index, item in enumerate(value):
                if is_closed or index < len(first) or self._fits(item, contains, scope):
                    yield index
        references = (
            key for key in ("$ref", "$dynamicRef", "$recursiveRef") if isinstance(schema.get(key), str)
        )
        applied = [self._resolved(schema[key], scope, key) for key in references] + [*schema.get("allOf", ())]
        alternatives = (*schema.get("anyOf", ()), *schema.get("oneOf", ()))
        applied += [below for below in alternatives if self._fits(value, below, scope)]
        if isinstance(value, dict):
            applied += [below for name, below in schema.get("dependentSchemas", {}).items() if name in value]
        if "if" in schema:
            holds = self._fits(value, schema["if"], scope)
            applied += [schema["if"], schema.get("then")] * holds
            applied += [schema.get("else")] * (not holds or not self._exact)
        for below in applied:
            yield from self._evaluated(value, below, scope, is_top=False)

    def _fits(self, value: Any, schema: Any, scope: tuple[Any, ...]) -> bool:
        return next(self.run(value, schema, scope, ()), None) is None

    def _has_type(self, value: Any, types: Any) -> bool:
        for name in [types] if isinstance(types, str) else types:
            if name == "boolean" or isinstance(value, bool):
                if name == "boolean" and isinstance(value, bool):
                    return True
            elif isinstance(value, _TYPES.get(name, (object,))) or (
                name == "integer" and isinstance(value, float) and value.is_integer() and self._draft > 4
            ):
                return True
        return False

    def _resolved(self, reference: str, scope: tuple[Any, ...], keyword: str) -> Any:
        self._spend(8 + len(reference) // 64)
        target = self._target(reference, scope[-1])
        if (
            keyword == "$dynamicRef"
            and isinstance(target, Mapping)
            and target.get("$dynamicAnchor") == reference[1:]
        ):
            # A `$dynamicRef` resolves to the outermost schema document in `scope` that has a `$dynamicAnchor` of this name.
            named = (self._anchors_of(document).get("dynamic " + reference[1:]) for document in scope)
            target = next((anchor for anchor in named if anchor is not None), target)
        elif (
            keyword == "$recursiveRef"
            and isinstance(target, Mapping)
            and target.get("$recursiveAnchor") is True
        ):
            outer = (doc for doc in scope if isinstance(doc, Mapping) and doc.get("$recursiveAnchor") is True)
            target = next(outer, target)
        return target

    def _reference(
        self, value: Any, reference: str, scope: tuple[Any, ...], path: Path, keyword: str = "$ref"
    ) -> Iterator[Violation]:
        if (target := self._resolved(reference, scope, keyword)) is not None:
            yield from self.run(value, target, scope, path)
        elif self._exact:
            yield (
                (),
                f"cannot be checked: its schema has the reference {_shown(reference)}, which leads nowhere",
            )

    def _target(self, reference: str, document: Any) -> Any:
        """Return the schema that a reference points to, or None if it cannot be resolved."""
        name = unquote(reference.removeprefix("#"))
        if not reference.startswith("#"):
            return None
        if name and not name.startswith("/"):
            return self._anchors_of(document).get(name)
        target = document
        for step in name.split("/")[1:]:
            step = step.replace("~1", "/").replace("~0", "~")
            if isinstance(target, Mapping) and step in target:
                target = target[step]
            elif isinstance(target, list) and step.isdigit() and int(step) < len(target):
                target = target[int(step)]
            else:
                return None
        return target

    def _anchors_of(self, document: Any) -> dict[str, Any]:
        """Return the subschemas of a document by anchor, excluding those of embedded documents."""
        if id(document) not in self._anchors:
            anchors: dict[str, Any] = {}
            for node, _ in _nodes(document, self._id):
                self._spend(1)
                if isinstance(node, Mapping):
                    identifier = node.get(self._id)
                    if isinstance(identifier, str) and identifier.startswith("#"):
                        anchors.setdefault(identifier[1:], node)
                    for keyword in ("$anchor", "$dynamicAnchor"):
                        if isinstance(node.get(keyword), str):
                            anchors.setdefault(node[keyword], node)
                            if keyword == "$dynamicAnchor":
                                anchors.setdefault("dynamic " + node[keyword], node)
            self._anchors[id(document)] = anchors
        return self._anchors[id(document)]

    def _number(self, value: float, schema: Mapping[str, Any], path: Path) -> Iterator[Violation]:
        low, high = schema.get("minimum"), schema.get("maximum")
        above, below = schema.get("exclusiveMinimum"), schema.get("exclusiveMaximum")
        if isinstance(above, bool):  # In draft 4 these are flags that make `minimum` and `maximum` exclusive.
            low, above = (None, low) if above else (low, None)
        if isinstance(below, bool):
            high, below = (None, high) if below else (high, None)
        if low is not None and value < low:
            yield path, f"is {value}; the minimum is {low}"
        if high is not None and value > high:
            yield path, f"is {value}; the maximum is {high}"
        if above is not None and value <= above:
            yield path, f"is {value}; it must be more than {above}"
        if below is not None and value >= below:
            yield path, f"is {value}; it must be less than {below}"
        if "multipleOf" in schema and not _is_multiple(value, schema["multipleOf"]):
            yield path, f"is {value}, not a multiple of {schema['multipleOf']}"

    def _text(self, value: str, schema: Mapping[str, Any], path: Path) -> Iterator[Violation]:
        if len(value) < schema.get("minLength", 0):
            yield path, f"has {len(value)} characters; at least {schema['minLength']} are needed"
        if len(value) > schema.get("maxLength", inf):
            yield path, f"has {len(value)} characters; at most {schema['maxLength']} are allowed"
        if (
            self._patterns
            and isinstance(schema.get("pattern"), str)
            and not self._found(schema["pattern"], value)
        ):
            yield path, f"does not match the pattern `{schema['pattern'][:SHOWN_CHARS_MAX]}`"

    def _found(self, expression: str, text: str) -> bool:
        # Imported late: it loads pydantic's core, and few schemas have a pattern.
        from .pattern import pattern

        compiled = pattern(expression)
        self._spend(compiled.cost(text))
        return compiled.found_in(text)

    def _array(
        self, value: list[Any], schema: Mapping[str, Any], scope: tuple[Any, ...], path: Path
    ) -> Iterator[Violation]:
        if len(value) < schema.get("minItems", 0):
            yield path, f"has {len(value)} items; at least {schema['minItems']} are needed"
        if len(value) > schema.get("maxItems", inf):
            yield path, f"has {len(value)} items; at most {schema['maxItems']} are allowed"
        if schema.get("uniqueItems") is True:
            known = [item for item in value if _is_known(item)]
            self._spend(_size(known))
            if len({_comparable(item) for item in known}) < len(known):
                yield path, "has two equal items"
        first, others = schema.get("prefixItems", []), schema.get("items", True)
        if self._draft < 2020:
            first = []
            if isinstance(others, list):
                first, others = others, schema.get("additionalItems", True)
        if first or others is not True:
            for index, item in enumerate(value):
                yield from self.run(
                    item, first[index] if index < len(first) else others, scope, (*path, index)
                )
        if self._exact and "contains" in schema and self._draft > 4:
            fitting = sum(self._fits(item, schema["contains"], scope) for item in value)
            counts = self._draft >= 2019
            if fitting < (schema.get("minContains", 1) if counts else 1):
                yield path, "does not contain enough items of the kind that `contains` asks for"
            if counts and fitting > schema.get("maxContains", inf):
                yield path, "contains too many items of the kind that `contains` asks for"

    def _object(
        self, value: dict[str, Any], schema: Mapping[str, Any], scope: tuple[Any, ...], path: Path
    ) -> Iterator[Violation]:
        if len(value) < schema.get("minProperties", 0):
            yield path, f"has {len(value)} entries; at least {schema['minProperties']} are needed"
        if len(value) > schema.get("maxProperties", inf):
            yield path, f"has {len(value)} entries; at most {schema['maxProperties']} are allowed"
        required = schema.get("required", ())
        self._spend(len(required) // 4)
        for name in required:
            if name not in value:
                yield (*path, name), "is missing"
        properties, others = schema.get("properties", {}), schema.get("additionalProperties", True)
        patterns = schema.get("patternProperties", {})
        if patterns and not self._patterns:
            patterns, others = {}, True
        is_walked = bool(properties or patterns or others is not True)
        self._spend(len(value) // 4 if is_walked else 0)
        for name, member in value.items() if is_walked else ():
            matching = [sub for text, sub in patterns.items() if self._found(text, name)] if patterns else []
            if name in properties:
                matching.append(properties[name])
            elif not matching:
                if others is False:
                    yield (*path, name), "is not known"
                    continue
                if others is True:
                    continue
                matching.append(others)
            for below in matching:
                yield from self.run(member, below, scope, (*path, name))
        if "propertyNames" in schema and self._draft > 4:
            for name in value:
                for _, message in self.run(name, schema["propertyNames"], scope, ()):
                    yield (*path, name), f"has a name that is not allowed: it {message}"
        if not _DEPENDING.isdisjoint(schema):
            yield from self._dependencies(value, schema, scope, path)

    def _dependencies(
        self, value: dict[str, Any], schema: Mapping[str, Any], scope: tuple[Any, ...], path: Path
    ) -> Iterator[Violation]:
        keywords = ("dependentRequired", "dependentSchemas") if self._draft >= 2019 else ("dependencies",)
        for keyword in keywords:
            self._spend(len(schema.get(keyword, ())) // 4)
            for name, below in schema.get(keyword, {}).items():
                if name not in value:
                    continue
                if isinstance(below, list):
                    self._spend(len(below) // 4)
                    for other in below:
                        if other not in value:
                            yield (*path, other), f"is missing, and {name} needs it"
                else:
                    yield from self.run(value, below, scope, path)

    def _combined(
        self, value: Any, schema: Mapping[str, Any], scope: tuple[Any, ...], path: Path
    ) -> Iterator[Violation]:
        for below in schema.get("allOf", ()):
            yield from self.run(value, below, scope, path)
        for keyword in ("anyOf", "oneOf"):
            fitting, wrong = 0, []
            for below in schema.get(keyword, ()):
                errors = list(islice(self.run(value, below, scope, path), PROBLEMS_MAX))
                fitting += not errors
                wrong.append(errors)
                if fitting and not (keyword == "oneOf" and self._exact):
                    break
            if wrong and not fitting:  # Report the alternative that the value comes closest to.
                yield min(wrong, key=lambda errors: (-max(len(place) for place, _ in errors), len(errors)))[0]
            elif fitting > 1 and keyword == "oneOf":
                yield path, f"fits {fitting} of the schemas of `oneOf`, and may fit only one"
        if not self._exact:
            return
        if "not" in schema and self._fits(value, schema["not"], scope):
            yield path, "is of a kind that `not` excludes"
        if "if" in schema and self._draft >= 7:
            branch = "then" if self._fits(value, schema["if"], scope) else "else"
            yield from self.run(value, schema.get(branch, True), scope, path)


def _is_multiple(value: float, divisor: float) -> bool:
    if isinstance(value, int) and isinstance(divisor, int):
        return value % divisor == 0
    if isinstance(value, float) and not isfinite(value):
        return False
    try:
        quotient = value / divisor
    except OverflowError:  # An integer beyond the range of floats.
        quotient = inf
    if abs(quotient) < inf and quotient == int(quotient):
        return True
    # JSON's numbers are decimal, so 19.99 is a multiple of 0.01, although the quotient of their floats is not whole.
    dividend, step = (Fraction(str(part) if isinstance(part, float) else part) for part in (value, divisor))
    return dividend % step == 0


def _is_known(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_known, value))
    if isinstance(value, dict):
        return all(map(_is_known, value.values()))
    return value is not UNKNOWN


def _comparable(value: Any) -> Any:
    """Return a hashable key that is equal for two values exactly if they are equal as JSON."""
    if isinstance(value, list):
        return ("list", *map(_comparable, value))
    if isinstance(value, dict):
        return ("map", frozenset((key, _comparable(item)) for key, item in value.items()))
    return (isinstance(value, bool), value)


def _size(value: Any) -> int:
    """Count the nodes of a JSON value, including the root."""
    if not isinstance(value, dict | list):
        return 1
    return 1 + sum(map(_size, value.values() if isinstance(value, dict) else value))


def _shown(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= SHOWN_CHARS_MAX else text[: SHOWN_CHARS_MAX - 1] + "…"


# Reading an untrusted schema

_SCHEMA = (
    "additionalProperties",
    "additionalItems",
    "contains",
    "not",
    "if",
    "then",
    "else",
    "propertyNames",
    *_UNEVALUATED.values(),
)
_SCHEMAS = ("allOf", "anyOf", "oneOf", "prefixItems")
_SCHEMAS_BY_NAME = ("properties", "patternProperties", "$defs", "definitions", "dependentSchemas")
_COUNTS = (
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "minProperties",
    "maxProperties",
    "minContains",
    "maxContains",
)
_NUMBERS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf")
_TEXTS = (
    "$schema",
    "$id",
    "$ref",
    "$anchor",
    "$dynamicRef",
    "$dynamicAnchor",
    "title",
    "description",
    "pattern",
    "format",
)
_SINCE = {  # The draft that introduced each keyword. Older drafts ignore the keyword.
    **dict.fromkeys(("const", "contains", "propertyNames"), 6),
    **dict.fromkeys(("if", "then", "else"), 7),
    **dict.fromkeys(
        ("$defs", "$anchor", "dependentSchemas", "dependentRequired", "minContains", "maxContains"), 2019
    ),
    **dict.fromkeys(_UNEVALUATED.values(), 2019),
    **dict.fromkeys(("prefixItems", "$dynamicRef", "$dynamicAnchor"), 2020),
}
_DRAFTS = {"draft-04": 4, "draft-06": 6, "draft-07": 7, "2019-09": 2019, "2020-12": 2020}


def _draft_of(schema: Any) -> int:
    dialect = schema.get("$schema") if isinstance(schema, Mapping) else None
    return next((draft for name, draft in _DRAFTS.items() if name in str(dialect)), 2020)


def _check_size(schema: Any) -> None:
    """Raise `SchemaUnusable` if the schema is not JSON, is too large, or refers to another document."""
    if not isinstance(schema, dict):
        raise SchemaUnusable("the schema is not a JSON object")
    for node, depth in _nodes(schema):
        if depth > SCHEMA_DEPTH_MAX:
            raise SchemaUnusable(f"the schema is more than {SCHEMA_DEPTH_MAX} levels deep")
        for keyword in ("$ref", "$dynamicRef", "$recursiveRef") if isinstance(node, dict) else ():
            target = node.get(keyword)
            if isinstance(target, str) and not target.startswith("#"):
                raise SchemaUnusable(f"the schema refers to another document: {target[:100]}")
    try:
        size = len(json.dumps(schema))
    except TypeError, ValueError, RecursionError:
        raise SchemaUnusable("the schema is not JSON") from None
    if size > SCHEMA_BYTES_MAX:
        raise SchemaUnusable(f"the schema has {size} bytes; the limit is {SCHEMA_BYTES_MAX}")


def _nodes(schema: Any, id_keyword: str = "") -> Iterator[tuple[Any, int]]:
    """Yield each JSON node with its depth. If `id_keyword` is given, such as `$id`, skip subschemas with their own URI."""
    pending = [(schema, 1)]
    while pending:
        node, depth = pending.pop()
        if id_keyword and depth > 1 and isinstance(node, dict):
            identifier = node.get(id_keyword)
            if isinstance(identifier, str) and not identifier.startswith("#"):
                continue
        yield node, depth
        children = node.values() if isinstance(node, dict) else node if isinstance(node, list) else ()
        pending.extend((child, depth + 1) for child in children)


def _schema_violations(schema: Any, draft: int, path: Path) -> Iterator[Violation]:
    """Yield the reasons why `schema` is not a valid JSON Schema."""
    if isinstance(schema, bool) and draft > 4:
        return
    if not isinstance(schema, dict):
        yield path, f"is {kind_of(schema)}, not a schema"
        return
    for key, value in schema.items():
        if draft < _SINCE.get(key, 0):
            continue
        here = (*path, key)
        if key in _SCHEMA or (key == "items" and not (isinstance(value, list) and draft < 2020)):
            if not (isinstance(value, bool) and key.startswith("additional")):
                yield from _schema_violations(value, draft, here)
        elif key in _SCHEMAS or key == "items":
            if not isinstance(value, list) or not (value or key == "items"):
                yield here, "is not a list of schemas"
            for index, below in enumerate(value if isinstance(value, list) else ()):
                yield from _schema_violations(below, draft, (*here, index))
        elif key in _SCHEMAS_BY_NAME or key in ("dependencies", "dependentRequired"):
            if not isinstance(value, dict):
                yield here, f"is {kind_of(value)}, not a map"
            for name, below in value.items() if isinstance(value, dict) else ():
                if key == "dependentRequired" or (key == "dependencies" and isinstance(below, list)):
                    yield from _names_violations(below, (*here, name))
                else:
                    yield from _schema_violations(below, draft, (*here, name))
        elif key == "type":
            names = value if isinstance(value, list) else [value]
            known = all(isinstance(name, str) and name in _TYPES for name in names)
            if not names or not known or len(set(names)) < len(names):
                yield here, f"is {_shown(value)}, not a type of JSON"
        elif key == "required":
            yield from _names_violations(value, here)
        elif key == "enum" and not isinstance(value, list):
            yield here, f"is {kind_of(value)}, not a list"
        elif key in _COUNTS and not (_is_number(value) and value >= 0 and value == int(value)):
            yield here, f"is {_shown(value)}, not a count"
        elif key in _NUMBERS and not (_is_number(value) or (draft == 4 and isinstance(value, bool))):
            yield here, f"is {_shown(value)}, not a number"
        elif key == "multipleOf" and value <= 0:
            yield here, "is not more than 0"
        elif key == "uniqueItems" and not isinstance(value, bool):
            yield here, f"is {kind_of(value)}, not true or false"
        elif key in _TEXTS and not isinstance(value, str):
            yield here, f"is {kind_of(value)}, not a text"


def _names_violations(value: Any, path: Path) -> Iterator[Violation]:
    if (
        not isinstance(value, list)
        or not all(isinstance(name, str) for name in value)
        or len(set(value)) < len(value)
    ):
        yield path, "is not a list of different names"


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < inf


def _check_patterns(schema: dict[str, Any]) -> None:
    from .pattern import PatternUnusable, pattern

    for node, _ in _nodes(schema):
        if not isinstance(node, dict):
            continue
        named = node.get("patternProperties")
        for text in (node.get("pattern"), *(named if isinstance(named, dict) else ())):
            # A value that is not a string is the schema of a property named "pattern".
            if isinstance(text, str):
                try:
                    pattern(text)
                except PatternUnusable as why:
                    raise SchemaUnusable(str(why)) from None


# Compatibility of two schemas


class Compatibility(IntEnum):
    """Whether the values of one schema are valid for another. Only types are compared, not meaning."""

    NEVER = 0  # No value of the first schema is valid for the second.
    PERHAPS = 1  # Only some values are valid, or the schemas do not determine it.
    ALWAYS = 2  # Every value fits.


def compatibility(
    gives: Any, takes: Any, *, gives_root: Any = None, takes_root: Any = None, depth: int = 0
) -> Compatibility:
    """Return whether values of the schema `gives` are valid for the schema `takes`.

    Compares type, enum, const, properties, required, additionalProperties, items, anyOf, oneOf, and `$ref` within the document.
    Constraints on numbers and strings (`minimum`, `pattern`) are checked only at run time.
    """
    gives_root = gives if gives_root is None else gives_root
    takes_root = takes if takes_root is None else takes_root
    gives, takes = resolved(gives, gives_root), resolved(takes, takes_root)
    if takes is True or takes == {}:
        return Compatibility.ALWAYS
    if takes is False or gives is False:
        return Compatibility.NEVER
    if gives is True or not _constrains(gives) or depth > COMPARED_DEPTH_MAX:
        return Compatibility.PERHAPS
    roots = {"gives_root": gives_root, "takes_root": takes_root, "depth": depth + 1}
    if branches := _branches(gives):
        verdicts = [compatibility(branch, takes, **roots) for branch in branches]
        if min(verdicts) is not Compatibility.NEVER:
            return min(verdicts)
        return Compatibility.PERHAPS if any(verdicts) else Compatibility.NEVER
    if branches := _branches(takes):
        return max(compatibility(gives, branch, **roots) for branch in branches)
    return _without_branches(gives, takes, roots)


def resolved(schema: Any, root: Any) -> Any:
    """Follow a schema's `$ref`, if any, within `root`. Return True (any value) if the reference cannot be resolved."""
    for _ in range(REFERENCES_MAX):
        if not isinstance(schema, Mapping) or not isinstance(schema.get("$ref"), str):
            return schema
        target: Any = root
        for step in schema["$ref"].removeprefix("#").split("/")[1:]:
            name = step.replace("~1", "/").replace("~0", "~")
            target = target.get(name, True) if isinstance(target, Mapping) else True
        schema = target
    return True


def missing_field(schema: Any, root: Any, names: tuple[str, ...]) -> tuple[int, list[str]] | None:
    """Return None if values of this schema can have a field at the path `names`.

    Otherwise return the index of the missing name and the fields that exist at that level.

    An object that lists properties and omits `additionalProperties` is treated as closed, because the schemas of typed
    signatures look like that.
    """
    schema = resolved(schema, root)
    if not names or not isinstance(schema, Mapping):
        return None
    several = [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
    if several:
        gaps = [missing_field(branch, root, names) for branch in several]
        return None if None in gaps else max((gap for gap in gaps if gap), key=lambda gap: gap[0])
    kind, properties = schema.get("type"), schema.get("properties", {})
    if isinstance(kind, str) and kind != "object":
        return 0, []
    name = names[0]
    others = schema.get("additionalProperties", not properties)
    if name not in properties and others is False:
        return 0, list(properties)
    below = missing_field(properties.get(name, others), root, names[1:])
    return None if below is None else (below[0] + 1, below[1])


def items_of(schema: Any) -> Any:
    """Return the item schema of a list schema as a standalone document, or None for any other schema."""
    target = resolved(schema, schema)
    if not isinstance(target, Mapping) or target.get("type") != "array":
        return None
    return with_definitions(target.get("items", True), schema)


def list_of(schema: Any) -> dict[str, Any]:
    """Return the schema of a list whose items have this schema."""
    definitions = schema.get("$defs") if isinstance(schema, Mapping) else None
    return {"type": "array", "items": schema, **({"$defs": definitions} if definitions else {})}


def members_of(schema: Any) -> dict[str, Any]:
    """Return the required properties of a schema, each with its schema as a standalone document."""
    target = resolved(schema, schema)
    if not isinstance(target, Mapping):
        return {}
    always = set(target.get("required") or ())
    properties = target.get("properties") or {}
    return {name: with_definitions(sub, schema) for name, sub in properties.items() if name in always}


def with_definitions(schema: Any, root: Any) -> Any:
    """Return the schema with the `$defs` of `root` added, so that its references still resolve."""
    if isinstance(schema, Mapping) and isinstance(root, Mapping) and "$defs" in root:
        return {**schema, "$defs": root["$defs"]}
    return schema


def _constrains(schema: Any) -> bool:
    keys = ("type", "enum", "const", "anyOf", "oneOf", "properties", "items")
    return isinstance(schema, Mapping) and any(key in schema for key in keys)


def _branches(schema: Any) -> list[Any]:
    if "type" in schema and isinstance(schema["type"], list):
        return [{**schema, "type": kind} for kind in schema["type"]]
    return [*(schema.get("anyOf") or ()), *(schema.get("oneOf") or ())]


def _without_branches(
    gives: Mapping[str, Any], takes: Mapping[str, Any], roots: dict[str, Any]
) -> Compatibility:
    values = _values(gives)
    if "enum" in takes or "const" in takes:
        allowed = _values(takes) or []
        if values is None:
            return Compatibility.PERHAPS if _same_type(gives, takes) else Compatibility.NEVER
        hits = sum(any(same(value, other) for other in allowed) for value in values)
        if not hits:
            return Compatibility.NEVER
        return Compatibility.ALWAYS if hits == len(values) else Compatibility.PERHAPS
    if not _same_type(gives, takes):
        return Compatibility.NEVER
    match gives.get("type"):
        case "array":
            if "items" not in takes:
                return Compatibility.ALWAYS
            return compatibility(gives.get("items", True), takes["items"], **roots)
        case "object":
            return _of_objects(gives, takes, roots)
        case None if values is None and "type" in takes:
            return Compatibility.PERHAPS
        case "number" if takes.get("type") == "integer":
            return Compatibility.PERHAPS
        case _:
            return Compatibility.ALWAYS


def _of_objects(gives: Mapping[str, Any], takes: Mapping[str, Any], roots: dict[str, Any]) -> Compatibility:
    has, always = gives.get("properties") or {}, set(gives.get("required") or ())
    wanted, needed = takes.get("properties") or {}, set(takes.get("required") or ())
    others = takes.get("additionalProperties", True)
    if others is False and has.keys() - wanted.keys():
        return Compatibility.NEVER
    closed = bool(has) or gives.get("additionalProperties") is False
    if needed - has.keys() and closed:
        return Compatibility.NEVER
    verdict = Compatibility.PERHAPS if needed - always else Compatibility.ALWAYS
    for name in has.keys() & wanted.keys():
        verdict = min(verdict, compatibility(has[name], wanted[name], **roots))
    more = gives.get("additionalProperties")
    if isinstance(others, Mapping) and isinstance(more, Mapping):
        verdict = min(verdict, compatibility(more, others, **roots))
    return verdict


def _values(schema: Mapping[str, Any]) -> list[Any] | None:
    """Return the values of a schema's `const` or `enum`, or None if it has neither."""
    return [schema["const"]] if "const" in schema else list(schema["enum"]) if "enum" in schema else None


def _same_type(gives: Mapping[str, Any], takes: Mapping[str, Any]) -> bool:
    left, right = gives.get("type"), takes.get("type")
    return left is None or right is None or left == right or {left, right} == {"integer", "number"}
