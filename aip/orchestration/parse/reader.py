"""Declares the keys of a plan, and reads their values. A wrong value is recorded as a problem, and reading continues.

A key is declared once, as a `Key` with its type, description and default, in the table of the map that it belongs to:

    LIMITS = map_of({"dynamic_tasks": Key(integer(0, 100), "Agents may add this many tasks to a run.", default=0)})

    limits = reader.section(node, LIMITS, "limits")  # Reports the keys that the table does not have.
    limits.read("dynamic_tasks")                     # Checks the type and range, or returns the default.

Each table is at the end of the module that reads it, and `plan_file.PLAN` is the root. `plan_schema.py` derives the JSON Schema
for editors and the reference page from these tables.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from functools import partial
from typing import Any

from ...base.formats.amounts import (
    AMOUNT_MAX,
    DURATION_FORM,
    DURATION_MAX_S,
    SIZE_BYTES_MAX,
    SIZE_FORM,
    duration_s,
    size_bytes,
    usd_micro,
)
from ...base.formats.text_file import nearest, quoted_kind
from ...storage.settings import Limits
from ..expressions.cel import ExpressionInvalid
from ..expressions.expression import Expression, Reference, Template, split
from ..plan import Position
from . import vocabulary as v
from .document import Node
from .problem import PROBLEMS_MAX, Problem, invalid, quoted


@dataclass(frozen=True, slots=True)
class LocatedReference:
    """A reference in an expression, with its line and column in the plan file."""

    reference: Reference
    line: int
    column: int


Place = Node | Position | LocatedReference | tuple[int, int]
Schema = dict[str, Any]


@dataclass(frozen=True, slots=True, eq=False)
class ValueType:
    """The type of a plan key's value. The functions at the end of this module make the usual types."""

    name: str  # The reference page shows this, such as "an integer from 1 to 100".
    schema: Schema  # A JSON Schema, in which a `ValueType` or a `Key` may stand for a subschema.
    # Takes the reader, the node and `what`. It returns the value, or else reports a problem and returns None.
    read: Callable[..., Any]
    keys: Mapping[str, Key] = field(default_factory=dict)  # The declared keys, if this is a map.
    later: Iterable[str] = ()  # The keys that are reserved for a later version.
    item: ValueType | None = None  # The type of the values, if this is a map whose keys the author chooses.
    suffix: str = ""  # The unit that follows the key's name in an agent's configuration, as in `timeout_s`.

    def having(self, **keywords: Any) -> ValueType:
        """Return this type with further JSON Schema keywords, which the caller of `Section.read` must enforce."""
        return replace(self, schema=self.schema | keywords)


@dataclass(frozen=True, slots=True)
class Key:
    """The declaration of a plan key."""

    # A function stands for a type that needs modules which short commands do not import.
    declared: ValueType | Callable[[], ValueType]
    description: str  # Editors and the reference page show these sentences, followed by the default.
    default: Any = None
    # A text is the hint with which a missing key is reported. With True, the code that reads the map reports that itself.
    required: str | bool = False

    @property
    def type(self) -> ValueType:
        return self.declared if isinstance(self.declared, ValueType) else self.declared()


class Reader:
    """Reads the nodes of one file and collects the problems that it finds.

    Every method takes the node and `what`, the name of the value in messages, such as `tasks.find.timeout`.
    """

    def __init__(self, file: str, text: str, limits: Limits) -> None:
        self.file = file
        self.limits = limits
        self.problems: list[Problem] = []
        self._lines = text.removeprefix("\ufeff").split("\n")

    def problem(self, code: str, place: Place, message: str, suggestion: str = "") -> None:
        """Record a problem. Raises `PlanInvalid` once PROBLEMS_MAX problems have been recorded."""
        line, column = place if isinstance(place, tuple) else (place.line, place.column)
        self.problems.append(Problem(code, self.file, line, column, message, suggestion))
        if len(self.problems) >= PROBLEMS_MAX:
            raise invalid(self.problems)

    def position(self, place: tuple[int, int]) -> Position:
        return Position(self.file, *place)

    def section(self, node: Node, declared: ValueType, what: str) -> Section:
        """Read a map with the keys of `declared`. Report unknown keys, and missing ones that have a hint."""
        known, entries = declared.keys, node.value if self.is_kind(node, dict, what, "a map") else {}
        for key in entries:
            if key in declared.later:
                self.not_yet(node.keys[key], f"{quoted(key)} of {what}")
            elif key not in known:
                hint = nearest(key, known) or f"it can have {', '.join(known)}"
                self.problem("plan.unknown_key", node.keys[key], f"{what} has no {quoted(key)}", hint)
        section = Section(
            self, node, what, {key: value for key, value in entries.items() if key in known}, known
        )
        for key in declared.schema.get("required", ()):
            if isinstance(missing := known[key].required, str):
                section.require(key, missing)
        return section

    def not_yet(self, place: Place, what: str) -> None:
        message = f"{what} is part of plan.yaml, but this version of AIP does not support it"
        hint = "remove it: AIP does not run a plan whose text it would have to ignore"
        self.problem("plan.not_yet", place, message, hint)

    def missing(self, node: Node, what: str, suggestion: str) -> None:
        self.problem("plan.missing", node, f"{what} is missing", suggestion)

    def is_kind(self, node: Node, kind: type | tuple[type, ...], what: str, wanted: str) -> bool:
        if type(node.value) is kind:
            return True
        kinds = kind if isinstance(kind, tuple) else (kind,)
        right = isinstance(node.value, kinds) and (bool in kinds or not isinstance(node.value, bool))
        if not right:
            is_scalar = not isinstance(node.value, dict | list)
            hint = "put it in quotes if you mean a text" if str in kinds and is_scalar else ""
            if node.style and isinstance(node.value, str) and quoted_kind(node.value) in kinds:
                hint = "remove the quotes around it"
            self.problem("plan.type", node, f"{what} is {node.kind}, not {wanted}", hint)
        return right

    def text(self, node: Node, what: str, form: str = "", hint: str = "") -> str | None:
        if not self.is_kind(node, str, what, "a text"):
            return None
        value: str = node.value
        if len(value) > v.TEXT_CHARS_MAX:
            self.problem(
                "plan.value", node, f"{what} has {len(value)} characters; the limit is {v.TEXT_CHARS_MAX}"
            )
            return None
        if form and not re.fullmatch(form.rstrip("$").lstrip("^"), value):
            self.problem("plan.value", node, f"{what} cannot be {quoted(value)}", hint)
            return None
        return value

    def integer(self, node: Node, what: str, low: int, high: int | Callable[[Limits], int]) -> int | None:
        high = high(self.limits) if callable(high) else high
        if not self.is_kind(node, int, what, "an integer") or not self._within(node, what, low, high):
            return None
        return int(node.value)

    def number(self, node: Node, what: str, low: float, high: float) -> float | None:
        if not self.is_kind(node, (int, float), what, "a number") or not self._within(node, what, low, high):
            return None
        return float(node.value)

    def choice(self, node: Node, what: str, allowed: Iterable[str], later: Iterable[str] = ()) -> str | None:
        value = self.text(node, what)
        allowed = tuple(allowed)
        if value is None or value in allowed:
            return value
        if value in later:
            self.not_yet(node, f"{what}: {value}")
        else:
            hint = nearest(value, allowed) or f"one of {', '.join(allowed)}"
            self.problem("plan.value", node, f"{what} cannot be {quoted(value)}", hint)
        return None

    def duration_s(self, node: Node, what: str, high_s: float = DURATION_MAX_S) -> float | None:
        hint = "write it as 250ms, 30s, 5m, 1h30m or 7d"
        if isinstance(node.value, int | float) and not isinstance(node.value, bool):
            self.problem("plan.duration", node, f"{what} has no unit", f"write {node.value}s for seconds")
            return None
        value = self.text(node, what)
        if value is None:
            return None
        seconds = duration_s(value)
        if seconds is None or not 0 < seconds <= high_s:
            wrong = (
                f"{what} is not a duration: {quoted(value)}"
                if seconds is None
                else f"{what} must be more than 0 and at most {'a year' if high_s == DURATION_MAX_S else f'{high_s:g}s'}"
            )
            self.problem("plan.duration", node, wrong, hint)
            return None
        return seconds

    def size_bytes(self, node: Node, what: str, high: int = SIZE_BYTES_MAX) -> int | None:
        if isinstance(node.value, int) and not isinstance(node.value, bool):
            return self.integer(node, what, 1, high)
        value = self.text(node, what)
        if value is None:
            return None
        size = size_bytes(value)
        if not size or size > high:
            wrong = f"{what} must be 1 to {high} bytes" if size else f"{what} is not a size: {quoted(value)}"
            self.problem("plan.size", node, wrong, "write it as 64Mi, 2Gi or a number of bytes")
            return None
        return size

    def entries(
        self, node: Node, what: str, form: str, hint: str, reserved: Iterable[str] = ()
    ) -> dict[str, Node]:
        """Read a map whose keys the author chooses, and report each key that does not match `form` or is reserved."""
        if not self.is_kind(node, dict, what, "a map"):
            return {}
        for key in node.value:
            if not re.fullmatch(form.rstrip("$").lstrip("^"), key) or key in reserved:
                self.problem(
                    "plan.name", node.keys[key], f"{quoted(key)} cannot be a name under {what}", hint
                )
        return dict(node.value)

    def amounts(self, node: Node, what: str) -> dict[str, int]:
        """Read a map of integer amounts by unit. `usd: 1.50` is another way to write `usd_micro: 1500000`."""
        entries = self.entries(
            node, what, v.UNIT_FORM, "write units in lower case, such as tokens or usd_micro"
        )
        if "usd" in entries and "usd_micro" in entries:
            message = f"{what} has both usd and usd_micro"
            self.problem("plan.duplicate", node.keys["usd"], message, "keep one of them")
        read: dict[str, int | None] = {}
        for unit, value in entries.items():
            if unit == "usd":
                read["usd_micro"] = self.usd_micro(value, f"{what}.usd", v.USD_MAX)
            else:
                read[unit] = self.integer(value, f"{what}.{unit}", 0, AMOUNT_MAX)
        return {unit: amount for unit, amount in read.items() if amount is not None}

    def usd_micro(self, node: Node, what: str, high_usd: int) -> int | None:
        """Read an amount of USD, written as a number or a string of digits, and return it in micro-dollars."""
        if isinstance(node.value, bool) or not isinstance(node.value, int | float | str):
            message = f"{what} is {node.kind}, not an amount of USD"
            self.problem("plan.type", node, message, "write it as 2, 1.50 or '0.15'")
            return None
        amount = usd_micro(
            f"{Decimal(str(node.value)):f}" if isinstance(node.value, float) else str(node.value)
        )
        if amount is None or amount > high_usd * 1_000_000:
            hint = f"write USD from 0 to {high_usd}, with at most six digits after the point"
            self.problem("plan.value", node, f"{what} cannot be {quoted(node.value)}", hint)
            return None
        return amount

    def secret(self, node: Node, what: str, *, word: bool = False) -> str | None:
        """Read a reference to a secret. With `word`, one word may precede it, as in the header `Bearer secret:NAME`.

        Anything else is refused and never quoted in a message, since it may be the secret itself.
        """
        form = v.HIDDEN_FORM if word else v.REFERENCE_FORM
        if isinstance(node.value, str) and re.fullmatch(form.rstrip("$").lstrip("^"), node.value):
            return node.value
        self.problem(
            "plan.secret",
            node,
            f"{what} must be a reference to a secret, not the secret itself",
            "store the secret with `aip secret set NAME`, and write secret:NAME here"
            + (", or Bearer secret:NAME" if word else ""),
        )
        return None

    def constant(self, node: Node, what: str) -> Any:
        """Read a value that is needed before a run exists, and report a problem if it contains an expression."""
        before = len(self.problems)
        template, _ = self.template(node, what)
        self._expressions(node, what, [])
        if len(self.problems) == before and not template.is_constant:
            self.problem(
                "plan.type",
                node,
                f"{what} cannot contain an expression, because it is read before the run starts",
                "pass values of the run in the `with` of a task",
            )
        return node.plain()

    def texts(self, node: Node, what: str, form: str = "", hint: str = "") -> list[tuple[str, Node]]:
        """Read a list of unique strings, and return each with its node."""
        if isinstance(node.value, str):
            self.problem("plan.type", node, f"{what} is a text, not a list", f"write [{node.value[:40]}]")
            return []
        if not self.is_kind(node, list, what, "a list"):
            return []
        items: dict[str, Node] = {}
        for item in node.value:
            value = self.text(item, f"an item of {what}", form, hint)
            if value is not None and value in items:
                self.problem(
                    "plan.duplicate", item, f"{what} has {quoted(value)} twice", "remove one of them"
                )
            elif value is not None:
                items[value] = item
        return list(items.items())

    def template(self, node: Node, what: str) -> tuple[Template, list[LocatedReference]]:
        """Read a value as a template, and return it with the references of its expressions."""
        uses: list[LocatedReference] = []
        self._expressions(node, what, uses)
        return Template(node.plain()), uses

    def whole_expression(
        self, node: Node, what: str, also: type | tuple[type, ...]
    ) -> tuple[Template, list[LocatedReference]] | None:
        """Read a template that is either a single expression or a constant of one of the types in `also`."""
        template, uses = self.template(node, what)
        if isinstance(node.value, also):
            return template, uses
        if isinstance(node.value, str) and "${{" in node.value:
            if any(
                problem.line == node.line
                for problem in self.problems
                if problem.code.startswith("expression")
            ):
                return None
            if template.is_whole:
                return template, uses
        hint = 'write "${{ … }}" without any text around it'
        if isinstance(node.value, str) and "${{" not in node.value:
            hint = f'write "${{{{ {node.value.strip()[:60]} }}}}"'
        self.problem("plan.type", node, f"{what} must be a single expression", hint)
        return None

    def _within(self, node: Node, what: str, low: float, high: float) -> bool:
        if low <= node.value <= high:
            return True
        self.problem("plan.value", node, f"{what} is {node.value}; it must be {low} to {high}")
        return False

    def _expressions(self, node: Node, what: str, uses: list[LocatedReference]) -> None:
        value: Any = node.value
        if isinstance(value, str):
            if "${{" in value:
                self._split(node, uses)
        elif isinstance(value, list):
            for item in value:
                self._expressions(item, what, uses)
        elif isinstance(value, dict):
            for key, item in value.items():
                if "${{" in key:
                    hint = "let an agent return the whole map"
                    self.problem("expression.key", node.keys[key], "a key cannot be an expression", hint)
                self._expressions(item, what, uses)

    def _split(self, node: Node, uses: list[LocatedReference]) -> None:
        try:
            parts = split(node.value)
        except ExpressionInvalid as error:
            place = self._inside(node, error.details.get("offset", 0))
            self.problem(error.code, place, error.message, error.hint)
            return
        start = 0
        for part in parts:
            if isinstance(part, Expression):
                start = node.value.find("${{" + part.text, start) + 3
                uses.extend(
                    LocatedReference(ref, *self._inside(node, start + ref.at)) for ref in part.references
                )

    def _inside(self, node: Node, offset: int) -> tuple[int, int]:
        """Return the (line, column) in the file of the character at `offset` in the string `node`.

        Escapes or line breaks can make that position uncertain. In that case, return the position of the string's start.
        """
        column = node.column - 1 + (node.style in ("'", '"'))
        line = self._lines[node.line - 1] if node.line <= len(self._lines) else ""
        if line.startswith(node.value[: offset + 1], column):
            return node.line, column + offset + 1
        return node.line, node.column


@dataclass(frozen=True, slots=True)
class Section:
    """A map of the plan. Its values are read as their keys are declared."""

    reader: Reader
    node: Node
    what: str
    entries: Mapping[str, Node]
    keys: Mapping[str, Key]

    def __contains__(self, key: str) -> bool:
        return key in self.entries

    def __getitem__(self, key: str) -> Node:
        return self.entries[key]

    def path(self, key: str) -> str:
        """Return the dotted name of a key for use in messages."""
        return f"{self.what}.{key}"

    def problem(self, key: str, code: str, message: str, suggestion: str = "") -> None:
        """Record a problem at the key's place."""
        self.reader.problem(code, self.node.keys[key], message, suggestion)

    def require(self, key: str, suggestion: str) -> None:
        if key not in self.entries and isinstance(self.node.value, dict):
            self.reader.missing(self.node, self.path(key), suggestion)

    def written(self, key: str, **changes: Any) -> Any:
        """Return the value of `key`, or None if it is absent or wrong. `changes` replace arguments of its type's `read`."""
        if key not in self.entries:
            return None
        return self.keys[key].type.read(self.reader, self[key], **{"what": self.path(key), **changes})

    def read(self, key: str, **changes: Any) -> Any:
        """Return the value of `key`, or its default if it is absent or wrong."""
        if key in self.entries and (value := self.written(key, **changes)) is not None:
            return value
        return self.keys[key].default

    def values(self, key: str, entries: Mapping[str, Node] | None) -> dict[str, Any]:
        """Read the values of `entries`, which a key of the type `named` has returned. Leave out the wrong ones."""
        item, what = self.keys[key].type.item, self.path(key)
        read = {
            name: item and item.read(self.reader, node, f"{what}.{name}")
            for name, node in (entries or {}).items()
        }
        return {name: value for name, value in read.items() if value is not None}

    def items(self, key: str) -> list[tuple[str, Node]]:
        """Return the texts of a list with their nodes, for a caller that checks each of them itself."""
        return self.reader.texts(self[key], self.path(key)) if key in self.entries else []


# The types of values. Each `hint` is the suggestion for a value or a name that does not match the `form`.


def text(form: str = "", hint: str = "") -> ValueType:
    schema = {"type": "string"} | ({"pattern": form} if form else {})
    return ValueType("a text", schema, partial(Reader.text, form=form, hint=hint))


def choice(allowed: Iterable[str], later: Iterable[str] = ()) -> ValueType:
    words = [str(word) for word in allowed]
    name = " or ".join(f"`{word}`" for word in words).replace(" or ", ", ", len(words) - 2)
    return ValueType(name, {"enum": words}, partial(Reader.choice, allowed=words, later=later))


def integer(low: int, high: int | Callable[[Limits], int]) -> ValueType:
    """Declare an integer. If `high` is a function of the platform's limits, the schema has no maximum."""
    name, maximum = (
        (f"an integer from {low}", {})
        if callable(high)
        else (f"an integer from {low} to {high:,}", {"maximum": high})
    )
    return ValueType(
        name, {"type": "integer", "minimum": low, **maximum}, partial(Reader.integer, low=low, high=high)
    )


def number(low: float, high: float) -> ValueType:
    schema = {"type": "number", "minimum": low, "maximum": high}
    return ValueType(f"a number from {low:g} to {high:g}", schema, partial(Reader.number, low=low, high=high))


def duration(high_s: float = DURATION_MAX_S) -> ValueType:
    name = "a duration" + ("" if high_s == DURATION_MAX_S else f" of at most {high_s:g}s")
    return ValueType(name, text(DURATION_FORM).schema, partial(Reader.duration_s, high_s=high_s), suffix="_s")


def size(high: int | None = None) -> ValueType:
    schema = {"anyOf": [text(SIZE_FORM), integer(1, high or (lambda _: SIZE_BYTES_MAX))]}
    name = f"a size of at most {high >> 20}Mi" if high else "a size"
    return ValueType(name, schema, partial(Reader.size_bytes, high=high or SIZE_BYTES_MAX))


def usd(high: int) -> ValueType:
    schema = {"anyOf": [number(0, high), text(v.MONEY_FORM)]}
    return ValueType("an amount of USD", schema, partial(Reader.usd_micro, high_usd=high))


def of_kind(kind: type | tuple[type, ...], name: str, **schema: Any) -> ValueType:
    """Declare a value of which only the kind is checked. A list or a map is read as its nodes."""
    return ValueType(
        name,
        schema,
        lambda reader, node, what: node.value if reader.is_kind(node, kind, what, name) else None,
    )


def texts(form: str = "", hint: str = "") -> ValueType:
    """Declare a list of texts that all differ."""
    return ValueType(
        "a list of texts",
        {"type": "array", "uniqueItems": True, "items": text(form)},
        lambda reader, node, what: [item for item, _ in reader.texts(node, what, form, hint)],
    )


def at_most(most: int, items: ValueType, counted: str, hint: str = "") -> ValueType:
    """Limit the length of a list. `counted` says in the message what it has, as in "names {} models"."""

    def read(reader: Reader, node: Node, what: str) -> Any:
        if len(values := items.read(reader, node, what)) > most:
            reader.problem(
                "plan.value", node, f"{what} {counted.format(len(values))}; the limit is {most}", hint
            )
        return values

    return ValueType(f"{items.name}, at most {most}", items.schema | {"maxItems": most}, read)


def named(form: str, hint: str, item: ValueType, reserved: Iterable[str] = ()) -> ValueType:
    """Declare a map whose keys the author chooses. It is read as its nodes, from which `Section.values` reads the values."""
    schema = {"type": "object", "additionalProperties": item, "propertyNames": {"pattern": form}}
    return ValueType(
        "a map by name", schema, partial(Reader.entries, form=form, hint=hint, reserved=reserved), item=item
    )


def map_of(keys: Mapping[str, Key], later: Iterable[str] = ()) -> ValueType:
    """Declare a map with these keys. It is read as a `Section`."""
    required = [name for name, key in keys.items() if key.required]
    declared: ValueType = ValueType(
        "a map",
        {"type": "object", "properties": keys, "additionalProperties": False}
        | ({"required": required} if required else {}),
        lambda reader, node, what: reader.section(node, declared, what),
        keys,
        later,
    )
    return declared


def either(first: ValueType, second: ValueType, is_second: Callable[[Any], bool]) -> ValueType:
    """Declare a value of one of two types. `is_second` gets the node's value, and chooses the type that reads it."""
    return ValueType(
        f"{first.name}, or {second.name}",
        {"anyOf": [first, second]},
        lambda reader, node, what: (second if is_second(node.value) else first).read(reader, node, what),
        second.keys,
    )


TEXT, DURATION = text(), duration()
BOOLEAN = of_kind(bool, "true or false", type="boolean")
MAP = of_kind(dict, "a map", type="object")
NAMES = texts()
# A map that is read as plain data, and may contain no expression.
CONSTANTS = replace(
    MAP, read=lambda reader, node, what: reader.constant(node, what) if MAP.read(reader, node, what) else {}
)
SECRET = ValueType("`secret:NAME`", text(v.REFERENCE_FORM).schema, Reader.secret)
AMOUNT = integer(0, AMOUNT_MAX)
AMOUNTS = ValueType(
    "amounts by unit",
    named(v.UNIT_FORM, "", AMOUNT).schema | {"properties": {"usd": usd(v.USD_MAX)}},
    Reader.amounts,
)
# The limits by period of a person or a trigger.
PERIODS = map_of(
    {
        "per_day": Key(AMOUNTS, "These amounts may be spent on each day (UTC), such as `{usd: 2}`."),
        "per_month": Key(AMOUNTS, "These amounts may be spent in each calendar month (UTC)."),
    }
)
