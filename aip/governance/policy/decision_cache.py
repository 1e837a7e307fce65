"""Caches policy decisions, and analyses a bundle's rules to find the input fields that a decision depends on.

The checks in `load_gate.py` prove that a decision depends only on its input. So the cache key consists of the values of all
input fields that the rules can read. If a rule mentions the whole `input`, the key contains every field.

Some input fields change often (`input.CHANGING`), such as the kill order in force or the session's data labels. If the rules
read such a field, a decision is cached only while the field has its default value. With any other value, the engine evaluates
the input.

A cache belongs to one bundle and one thread, and is discarded with either (`enforcement.py`).

The analysis follows input fields into function calls, so that agents of one type share decisions:

    allow if known(input.target)                          reads input.target.type, and not the address
    known(party) if party.type in data.aip.types

The analysis never misses a field that can change a decision. It follows a reference into a direct call of one of the bundle's
functions. It also follows an assignment such as `party := input.target`.

In all other cases, every field below the reference counts as read. Examples are passing the reference to a built-in function,
to an operator, or to a pattern or `_` parameter. Using the reference as a rule's value is another. A reference to the whole
`input` is not followed. If a bundle uses `with`, no reference is followed, since `with` can replace one function with another.

Some rules use only part of a field's value. The cache key then holds only that part, which many persons or agents share:

    expression                                the key holds       path that `fields_read` returns
    data.aip.members[input.principal.id]      the table's entry   ("principal", "id", FROM, "aip", "members")
    startswith(input.principal.id, "user:")   the test's result   ("principal", "id", STARTS, "user:")
    own if input.run != ""                    the test's result   ("run", EQUALS, "")
    is_string(input.principal.id)             nothing             none, since the schema fixes the types
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any

import msgspec

from .bundle import Bundle, Module
from .decision import Decision
from .input import CHANGING, Input, Principal, Subject, Target
from .lexer import CLOSING, OPENING, Kind, Token, beginnings, heads, imports, known_parts, reference, tokens

ENTRIES_MAX = 16_384  # At about 2 KB per entry, a full cache takes 32 MB of a cell's memory.
Field = tuple[str, ...]
Span = tuple[int, int]  # A range of tokens: the first index, and the index after the last.
# Markers appended to a field's path when a rule uses the field only as a table key, in a prefix test or in a comparison. They
# cannot clash with field names.
FROM, STARTS, EQUALS = "[]", "startswith()", "=="
TYPE_TESTS = frozenset({"is_array", "is_boolean", "is_number", "is_object", "is_string"})
BUNDLES_KEPT = 8  # The analysis is cached, since every deciding thread needs it for the same bundle.
# The keywords that continue a Rego rule. Outside brackets, any other name right after a term starts the next rule.
GOING_ON = frozenset({"as", "contains", "else", "if", "in", "with"})
BEFORE_TERMS = GOING_ON | {"default", "every", "import", "not", "package", "some"}
# In a Rego function's parameter list, these names match a value instead of declaring a variable.
CONSTANTS = frozenset({"_", "true", "false", "null"})
_key = msgspec.msgpack.Encoder()


class DecisionCache:
    """Caches the decisions of one bundle in one thread. When it is full, the oldest half is evicted."""

    __slots__ = ("_at_rest", "_decisions", "_fields", "_partial_reads", "_reads_persons", "reads")

    def __init__(self, bundle: Bundle) -> None:
        paths = input_fields_read(bundle)
        by_value = frozenset(path for path in paths if path == field_of(path))
        self.reads = frozenset(map(field_of, paths))
        changing = [path for path in CHANGING if path in self.reads]
        fixed = sorted(path for path in by_value if path not in CHANGING)
        self._fields = _getter(fixed)
        self._partial_reads = _partial_reads(paths, bundle.data)
        self._at_rest = _at_rest(changing)
        self._reads_persons = ("principal", "id") in by_value
        self._decisions: dict[bytes, Decision] = {}

    def key(self, input: Input) -> bytes | None:
        """Return the cache key, made of all fields that the decision depends on, or None if the decision must not be cached."""
        if not self._at_rest(input):
            return None
        return _key.encode((self._fields(input), [read(input) for read in self._partial_reads]))

    def of_person(self, person: str) -> bytes:
        """Return a cache key for the id `person`, made only of what the policy's rules can find out about that id.

        Persons with equal keys get equal decisions.
        """
        question = Input(kind="call", subject=Subject(), target=Target(), principal=Principal(id=person))
        identity = person if self._reads_persons else ""
        return _key.encode((identity, [read(question) for read in self._partial_reads]))

    def get(self, key: bytes) -> Decision | None:
        return self._decisions.get(key)

    def put(self, key: bytes, decision: Decision) -> None:
        decisions = self._decisions
        if len(decisions) >= ENTRIES_MAX:
            for old in list(decisions)[: ENTRIES_MAX // 2]:
                del decisions[old]
        decisions[key] = decision


def input_fields_read(bundle: Bundle) -> frozenset[tuple[str, ...]]:
    """Return the paths of the leaf fields of `Input` that this bundle's rules may read."""
    return fields_read(tuple(bundle.served), frozenset(_leaves(Input)))


def _partial_reads(found: Iterable[Field], data: Any) -> list[Callable[[Input], Any]]:
    """Return a function for each path in `found` that describes a table lookup, prefix test or comparison.

    Each function takes an `Input`, and returns the result of that lookup or test for the cache key. The tables are in `data`.
    """
    reads: list[Callable[[Input], Any]] = []
    for path in sorted(found):
        at = len(field_of(path))
        if path[at : at + 1] in ((STARTS,), (EQUALS,)):
            test = str.startswith if path[at] == STARTS else str.__eq__
            reads.append(partial(_tested, _getter([path[:at]]), test, path[-1]))
        elif at < len(path):
            table = data
            for name in path[at + 1 :]:
                table = table.get(name) if isinstance(table, Mapping) else None
            reads.append(partial(_entry, _getter([path[:at]]), table))
    return reads


def _tested(field: Callable[[Input], Any], test: Callable[[str, str], bool], text: str, input: Input) -> Any:
    value = field(input)
    return test(value, text) if isinstance(value, str) else value


def _entry(field: Callable[[Input], Any], table: Any, input: Input) -> Any:
    """Look up a field's value in a table. If that is impossible, return the value itself, which only costs cache hits."""
    name = field(input)
    return table.get(name) if isinstance(table, Mapping) and isinstance(name, str) else name


def _leaves(struct: type[msgspec.Struct], before: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    paths: list[tuple[str, ...]] = []
    for field in msgspec.structs.fields(struct):
        path = (*before, field.name)
        inner = field.type
        deeper = isinstance(inner, type) and issubclass(inner, msgspec.Struct)
        paths += _leaves(inner, path) if deeper else [path]
    return paths


def _getter(paths: list[tuple[str, ...]]) -> Callable[[Input], Any]:
    if not paths:
        return lambda _: ()
    return attrgetter(*(".".join(path) for path in paths))


def _at_rest(paths: list[tuple[str, ...]]) -> Callable[[Input], bool]:
    """Return a function that tests whether the input fields at `paths` all have their default values."""
    values = tuple(CHANGING[path] for path in paths)
    getter = _getter(paths)
    expected = values[0] if len(values) == 1 else values
    return lambda input: bool(getter(input) == expected)


# What rules read --------------------------------------------------------------------------------------------------------


class _Rule:
    """The tokens of one Rego rule or function definition, indexed for the analysis."""

    def __init__(self, found: list[Token], package: Field, imported: Mapping[str, Field]) -> None:
        self.tokens = found
        self.function: Field = ()
        self.parameters: dict[int, str] = {}  # The parameters that are plain variables, by position.
        # Maps each argument's token range to (the function called, the argument's position). The rule's head counts too.
        self.arguments: dict[Span, tuple[Field, int]] = {}
        # The token indexes at which each name starts a reference.
        self.names: defaultdict[str, list[int]] = defaultdict(list)
        # For each lookup such as `data.a.b[x]`, maps the token index of `x` to the path of the table, ("a", "b").
        self.tables: dict[int, Field] = {}
        # Maps a reference's token range to how the rule tests the reference's value: (EQUALS, text) for `==` or `!=`, (STARTS,
        # text) for `startswith`, or () for a type check such as `is_string`.
        self.tests: dict[Span, Field] = {}
        for start, token in beginnings(found):
            self.names[token.text].append(start)
            path, end = reference(found, start)
            source = imported.get(token.text, ())
            if path[-1] is None and None not in path[:-1] and source[:1] == ("data",):
                self.tables[end] = (*source[1:], *map(str, path[1:-1]))
            if None not in path and self._is_comparison(start, end):
                self.tests[start, end] = (EQUALS, found[end + 1].text)
            if None in path or not self.is_mark(end, "("):
                continue
            first, *others = map(str, path)
            spans = list(_arguments(found, end))
            function = (*imported.get(first, (*package, first)), *others)
            if spans and not others and first in TYPE_TESTS:
                self.tests[spans[0]] = ()
            elif len(spans) == 2 and not others and first == "startswith":
                text = found[slice(*spans[1])]
                if len(text) == 1 and text[0].kind is Kind.STRING:
                    self.tests[spans[0]] = (STARTS, text[0].text)
            if start == 0:
                function = self.function = (*package, first, *others)
                self.parameters = _variables([found[begin:stop] for begin, stop in spans])
            self.arguments |= {span: (function, number) for number, span in enumerate(spans)}

    def _is_comparison(self, start: int, end: int) -> bool:
        """Return whether the rule's whole condition is this reference, `==` or `!=`, and a string literal."""
        lexed = self.tokens
        return (
            start > 0
            and lexed[start - 1][:2] == (Kind.NAME, "if")
            and (self.is_mark(end, "==") or self.is_mark(end, "!="))
            and end + 2 == len(lexed)
            and lexed[-1].kind is Kind.STRING
        )

    def declared(self, value: Span) -> str | None:
        """Return the name of the variable if this reference is the whole right side of a `:=` in a rule body, or else None."""
        start, end = value
        if start < 2 or end == len(self.tokens) or not self.is_mark(start - 1, ":="):
            return None
        variable, after = self.tokens[start - 2], self.tokens[end]
        ends = after.text in ("}", ";") if after.kind is Kind.MARK else after.text not in GOING_ON
        return variable.text if ends and variable.kind is Kind.NAME and _depth(self.tokens[:start]) else None

    def is_mark(self, index: int, text: str) -> bool:
        if not 0 <= index < len(self.tokens):
            return False
        return self.tokens[index].kind is Kind.MARK and self.tokens[index].text == text


@lru_cache(BUNDLES_KEPT)
def fields_read(modules: tuple[Module, ...], leaves: frozenset[Field]) -> frozenset[Field]:
    """Return the input fields, among `leaves`, that the rules of these modules may read."""
    rules = [rule for module in modules for rule in _rules(module)]
    functions: defaultdict[Field, list[_Rule]] = defaultdict(list)
    for rule in rules:
        functions[rule.function].append(rule)
    replaced = any("with" in rule.names for rule in rules)
    # The paths under `data` at which rules are defined. A rule's value may depend on the input, so a lookup under these paths
    # does not count as a lookup in a constant table.
    rule_paths = {(*module.package, head) for module in modules for head in heads(module.text)}
    read: set[Field] = set()
    waiting: list[tuple[_Rule, str, Field]] = [(rule, "input", ()) for rule in rules]
    seen = set(waiting)
    while waiting:
        rule, name, value = waiting.pop()
        for start in rule.names.get(name, ()):
            path, end = reference(rule.tokens, start)
            if rule.is_mark(end, ":="):
                continue  # This token declares the variable, so it is not a read.
            field = (*value, *known_parts(path[1:]))
            below = {leaf for leaf in leaves if _overlap(leaf, field)}
            if below == {field} and not replaced:
                table = rule.tables.get(start, ()) if rule.is_mark(end, "]") else ()
                if table and not any(_overlap(rule_path, table) for rule_path in rule_paths):
                    read.add((*field, FROM, *table))
                    continue
                if (test := rule.tests.get((start, end))) is not None:
                    read |= {(*field, *test)} if test else set()
                    continue
            holders: list[tuple[_Rule, str | None]] = []
            if len(below) > 1 and field and None not in path and not replaced:
                if variable := rule.declared((start, end)):
                    holders = [(rule, variable)]
                elif (start, end) in rule.arguments:
                    function, number = rule.arguments[start, end]
                    holders = [
                        (callee, callee.parameters.get(number)) for callee in functions.get(function, ())
                    ]
            followed = {(holder, variable, field) for holder, variable in holders if variable}
            if not holders or len(followed) < len(holders):
                read |= below
            waiting += followed - seen
            seen |= followed
    return frozenset(read)


def field_of(path: Field) -> Field:
    """Return the input field in `path`, without any `FROM`, `STARTS` or `EQUALS` marker and what follows it."""
    return next((path[:at] for at, name in enumerate(path) if name in (FROM, STARTS, EQUALS)), path)


def _rules(module: Module) -> Iterator[_Rule]:
    lexed = list(tokens(module.text))
    package = ("data", *module.package)
    imported = {"data": ("data",), **dict(imports(lexed))}
    first = depth = 0
    for index, token in enumerate(lexed):
        if token.kind is Kind.MARK:
            depth += (token.text in OPENING) - (token.text in CLOSING)
        elif depth == 0 and index > first and _begins(lexed[index - 1], token):
            yield _Rule(lexed[first:index], package, imported)
            first = index
    yield _Rule(lexed[first:], package, imported)


def _begins(before: Token, token: Token) -> bool:
    if token.kind is not Kind.NAME or token.text in GOING_ON:
        return False
    return before.text in CLOSING if before.kind is Kind.MARK else before.text not in BEFORE_TERMS


def _depth(found: Sequence[Token]) -> int:
    """Return the number of brackets that these tokens leave open."""
    marks = [token.text for token in found if token.kind is Kind.MARK]
    return sum((text in OPENING) - (text in CLOSING) for text in marks)


def _arguments(found: Sequence[Token], bracket: int) -> Iterator[Span]:
    """Yield the token range of each argument of the call whose opening bracket is at index `bracket`."""
    start, depth = bracket + 1, 0
    for index in range(start, len(found)):
        token = found[index]
        if depth == 0 and token.kind is Kind.MARK and token.text in (",", ")"):
            yield start, index
            start = index + 1
            if token.text == ")":
                return
        depth += _depth([token])


def _variables(parameters: list[Sequence[Token]]) -> dict[int, str]:
    """Return `{position: name}` for the parameters of a Rego function that are plain variables.

    A repeated name is left out: `f(x, x)` tests its two arguments for equality.
    """
    texts = [
        parameter[0].text if len(parameter) == 1 and parameter[0].kind is Kind.NAME else ""
        for parameter in parameters
    ]
    return {
        number: text
        for number, text in enumerate(texts)
        if text and text not in CONSTANTS and texts.count(text) == 1
    }


def _overlap(leaf: Field, read: Field) -> bool:
    """Return whether either path is a prefix of the other, as with `input.subject` and `input.subject.type`."""
    return all(part == other for part, other in zip(leaf, read, strict=False))
