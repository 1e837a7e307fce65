"""Finds the values for a capability's parameters, when the planner adds a step that calls the capability.

    source of the value (the first that fits is used)                  matched to the parameter by
    the step's `with`, as written in methods.yaml                      name
    an input of the plan                                               name
    the result of an earlier step                                      the step's name
    a field of an earlier result                                       the field's name
    the current item of a `for_each`                                   name or type
    an earlier result                                                  type
    each item of an earlier list, if the goal uses a plural ("them")   type; the task becomes a `for_each`
    an earlier result wrapped in a list, if a list is needed           type
    a text or number in the goal                                       type
    the parameter's default                                            (no match needed)
    a new input, which must be given when the plan is submitted        (no match needed)

If no source fills a required parameter, the capability cannot be used at this step. Earlier results are tried latest first. A
result cannot match by type if another parameter of this step already uses it. Otherwise the same text would be passed to every
text parameter.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...base.formats.json_schema import (
    Compatibility,
    compatibility,
    items_of,
    list_of,
    members_of,
    with_definitions,
)
from ..parse.inputs import INPUT
from ..parse.vocabulary import INPUT_TYPES
from .capabilities import Capability
from .draft import Draft, Result
from .goal_text import PREPOSITIONS, STEM_CHARS_MIN, STOP_WORDS, Piece, PieceKind, stem, words
from .methods import inert

# Words that are stripped from the start and end of a value in the goal, unless the value is in quotes.
EDGES = STOP_WORDS | PREPOSITIONS
SEVERAL = frozenset({"each", "every", "all", "both", "them", "these", "those"})
# A key in a step's `with` that names no parameter. Its value goes to whichever parameter has a matching type.
ANY_TEXT = "?"


@dataclass(frozen=True, slots=True)
class InputMention:
    """An input that the phrase mentions."""

    name: str


@dataclass(slots=True)
class ArgumentBuilder:
    """Finds a value for each parameter of a capability, and records in `comments` where it came from."""

    capability: Capability
    draft: Draft
    results: Mapping[str, Result]
    data: list[Any]
    given: Mapping[str, Any]
    several: bool = True  # Whether the builder may turn the task into a `for_each`.
    arguments: dict[str, Any] = field(default_factory=dict)
    for_each: str | None = None
    item: Any = None
    read: list[Result] = field(default_factory=list)
    comments: list[str] = field(default_factory=list)
    # The parameters that got their values from the goal only by the order of these values.
    by_order: dict[str, Any] = field(default_factory=dict)
    _used: set[str] = field(default_factory=set)

    def find(self, written: Mapping[str, Any]) -> str:
        """Find a value for every required parameter. Return "" on success, or else the reason for the failure."""
        data = [written[ANY_TEXT]] if ANY_TEXT in written else []
        self.data = [*data, *self.data]
        self.arguments = {name: value for name, value in written.items() if name != ANY_TEXT}
        unknown = self.arguments.keys() - self.capability.parameters.keys()
        if unknown and self.capability.takes.get("additionalProperties") is False:
            return f"{self.capability.name} takes no {', '.join(sorted(unknown))}"
        open_names = [name for name in self.capability.parameters if name not in self.arguments]
        for name in open_names:
            self._by_name(name)
        for name in [name for name in self.capability.required if name not in self.arguments]:
            if not (self._by_type(name) or self._by_goal(name) or self._by_asking(name)):
                return f"there is no value for {name} of {self.capability.name}"
        order = [*self.capability.parameters, *self.arguments]
        self.arguments = {
            name: self.arguments[name] for name in dict.fromkeys(order) if name in self.arguments
        }
        return ""

    @property
    def unused(self) -> list[str]:
        """Values in the goal that no parameter has used."""
        return [value.name if isinstance(value, InputMention) else str(value) for value in self.data]

    def _schema(self, name: str) -> Any:
        return with_definitions(self.capability.parameters.get(name, True), self.capability.takes)

    def _set(self, name: str, value: Any, why: str, result: Result | None = None) -> bool:
        self.arguments[name] = value
        self.comments.append(f"{name}: {why}")
        if result is not None:
            self.read.append(result)
            self._used.add(result.expression)
        return True

    def _by_name(self, name: str) -> bool:
        schema = self._schema(name)
        if name in self.given or name in self.draft.inputs:
            actual = self.draft.inputs.get(name) or schema_of(self.given[name])
            if compatibility(actual, schema) is not Compatibility.NEVER:
                if name not in self.draft.inputs:
                    self.draft = self.draft.with_input(name, {**actual, "default": self.given[name]})
                return self._set(name, f"${{{{ inputs.{name} }}}}", f"the input {name}")
        result = self.results.get(name)
        if result is not None and compatibility(result.gives, schema) is not Compatibility.NEVER:
            return self._set(name, result.whole, f"the result of {result.task}, by its name", result)
        if (
            self.for_each is not None
            and name == "item"
            and compatibility(self.item, schema) is not Compatibility.NEVER
        ):
            return self._set(name, "${{ item }}", "each item, by its name")
        for result in self._before():
            member = members_of(result.gives).get(name)
            fits = member is not None and compatibility(member, schema) is Compatibility.ALWAYS
            if fits and "?" not in result.expression:
                path = f"${{{{ {result.expression}.{name} }}}}"
                return self._set(name, path, f"{name} in the result of {result.task}", result)
        return False

    def _by_type(self, name: str) -> bool:
        schema = self._schema(name)
        if self.for_each is not None:
            if "item" not in self._used and compatibility(self.item, schema) is not Compatibility.NEVER:
                self._used.add("item")
                return self._set(name, "${{ item }}", "each item")
            return False
        for result in self._before():
            if result.expression in self._used:
                continue
            if compatibility(result.gives, schema) is not Compatibility.NEVER:
                return self._set(name, result.whole, f"the result of {result.task}, by its type", result)
            item = items_of(result.gives)
            if self.several and item is not None and compatibility(item, schema) is Compatibility.ALWAYS:
                self.for_each, self.item = result.whole, item
                self._used.add("item")
                return self._set(name, "${{ item }}", f"each item in the result of {result.task}", result)
            if (
                items_of(schema) is not None
                and compatibility(list_of(result.gives), schema) is Compatibility.ALWAYS
            ):
                return self._set(
                    name, [result.whole], f"the result of {result.task}, as a list with one item", result
                )
        return False

    def _before(self) -> Iterator[Result]:
        """Yield the previous step's result, then the results of the other earlier steps in `results`, latest first."""
        last = self.draft.last
        if last is not None:
            yield last
        for result in reversed(list(self.results.values())):
            if last is None or result.expression != last.expression:
                yield result

    def _by_goal(self, name: str) -> bool:
        schema = self._schema(name)
        for index, value in enumerate(self.data):
            if isinstance(value, InputMention):
                actual = schema_of(self.given[value.name])
                if compatibility(actual, schema) is Compatibility.NEVER:
                    continue
                self.draft = self.draft.with_input(value.name, {**actual, "default": self.given[value.name]})
                del self.data[index]
                return self._set(name, f"${{{{ inputs.{value.name} }}}}", f"the input {value.name}")
            if compatibility(schema_of(value), schema) is not Compatibility.NEVER:
                del self.data[index]
                if any(
                    compatibility(schema_of(value), self._schema(other)) is not Compatibility.NEVER
                    for other in self.capability.parameters
                    if other != name and (other not in self.arguments or other in self.by_order)
                ):
                    self.by_order[name] = value
                literal = inert(value) if isinstance(value, str) else value
                return self._set(name, literal, "from the goal")
        return False

    def _by_asking(self, name: str) -> bool:
        schema = as_input(self._schema(name))
        if schema is None:
            return False
        self.draft = self.draft.with_input(name, schema)
        return self._set(name, f"${{{{ inputs.{name} }}}}", f"not in the goal: give it with -i {name}=…")


def data_in(pieces: list[Piece], capability: Capability) -> list[Any]:
    """Return the data in a phrase: quoted text, numbers, inputs, and words that do not describe the capability."""
    vocabulary = {
        stem(word) for word in words(f"{capability.name} {capability.doc} {' '.join(capability.parameters)}")
    }
    data: list[Any] = []
    run: list[str] = []
    for piece in [*pieces, Piece("", PieceKind.END)]:
        is_word = piece.kind is PieceKind.WORD
        if is_word and not piece.text.isdigit() and stem(piece.text) not in vocabulary:
            run.append(piece.text)
            continue
        while run and run[0].lower() in EDGES:
            del run[0]
        # Strip trailing stop words only if they are in lower case: the "A" of "plan A" is a name, not an article.
        while run and run[-1] in EDGES:
            del run[-1]
        if run:
            data.append(" ".join(run))
        run = []
        match piece.kind:
            case PieceKind.QUOTED:
                data.append(piece.text)
            case PieceKind.INPUT:
                data.append(InputMention(piece.text))
            case PieceKind.WORD if piece.text.isdigit():
                data.append(int(piece.text))
            case _:
                pass
    return data


def means_several(phrase: str) -> bool:
    """Return whether the phrase refers to several things, by `each`, `them` or a plural noun after the verb."""
    lowered = [word.lower() for word in re.findall(r"[A-Za-z]+", phrase)]
    plural = any(len(word) > STEM_CHARS_MIN and re.search(r"[^s]s$", word) for word in lowered[1:])
    return plural or not SEVERAL.isdisjoint(lowered)


def schema_of(value: Any) -> dict[str, Any]:
    """Infer a value's schema, in the form used by a plan's inputs."""
    match value:
        case None:
            return {"type": "null"}
        case bool():
            return {"type": "boolean"}
        case int():
            return {"type": "integer"}
        case float():
            return {"type": "number"}
        case str():
            return {"type": "string"}
        case list():
            kinds = {repr(schema_of(item)): schema_of(item) for item in value}
            return {"type": "array"} | ({"items": next(iter(kinds.values()))} if len(kinds) == 1 else {})
        case _:
            return {"type": "object"}


def given_input(value: Any) -> dict[str, Any]:
    """Return an `inputs:` entry that has this value as its default."""
    return {**schema_of(value), "default": value}


def as_input(schema: Any) -> dict[str, Any] | None:
    """Convert a parameter's schema into that of a plan input. Return None if no input can have this schema."""
    if not isinstance(schema, Mapping):
        return None
    branches = [branch for branch in schema.get("anyOf") or () if branch != {"type": "null"}]
    if len(branches) == 1:
        return as_input(branches[0])
    if schema.get("type") not in INPUT_TYPES:
        return None
    result: dict[str, Any] = {}
    for key, value in schema.items():
        if key in ("items", "additionalProperties") and isinstance(value, Mapping):
            below = as_input(value)
            if below is not None:
                result[key] = below
        elif key == "properties":
            below_each = {name: as_input(member) for name, member in value.items()}
            result[key] = {name: member for name, member in below_each.items() if member is not None}
        elif key in INPUT.keys:
            result[key] = value
    return result
