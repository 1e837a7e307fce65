"""Finds the variables that nothing binds, which OPA calls unsafe, and the calls with a wrong number of arguments.

    deny if input.usd > limt        shop.rego:2: `limt` is not defined (OPA: var limt is unsafe); did you mean `limit`?

rego-cpp takes such a variable as undefined, so this rule would never deny.

A name is known if it is a rule of the package, an import, a parameter, or a variable that its body or an enclosing body binds.
These forms bind `x`, also inside an array or as a value of an object:

    x := 1      x = 1      some x in xs      every x in xs {…}      xs[x]      count(xs, x)

The order of a body's expressions is ignored, so a cycle such as `x = y + 1; y = x + 1` is not found. The modules must have
passed the engine's parser.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from ...base.formats.text_file import nearest
from .bundle import Bundle, Module
from .engine import builtin_takes
from .lexer import CLOSING, OPENING, Kind, Token, imports, tokens

PREFIXES = frozenset({"not", "some", "every", "default", "import", "package"})
KEYWORDS = PREFIXES | {"if", "in", "else", "with", "as", "contains"}
GLOBALS = frozenset({"input", "data", "true", "false", "null", "_"})
ARITHMETIC = frozenset("+-*/%&|")


@dataclass(slots=True)
class Term:
    """A keyword, a mark, or an operand together with the brackets that follow it, such as `a.b[c](d)`."""

    token: Token
    text: str  # A keyword, a mark, an opening bracket or a dotted name. It is empty for a literal.
    is_operand: bool
    inner: list[Term] = field(default_factory=list)
    suffixes: list[Term] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The first name of a reference, or "" for any other term."""
        return self.token.text if self.is_operand and self.token.kind is Kind.NAME else ""

    @property
    def arguments(self) -> list[list[Term]] | None:
        """The arguments of a call, or None for any other term."""
        is_call = self.name and self.suffixes and self.suffixes[0].text == "("
        return [part for part in _split(self.suffixes[0].inner, ",") if part] if is_call else None

    def extend(self, part: str) -> None:
        """Add a constant part to a dotted name. The parts after a computed one do not matter here."""
        if self.token.kind is Kind.NAME and not self.suffixes:
            self.text += f".{part}"


def unsafe_names(bundle: Bundle) -> Iterator[str]:
    """Yield a problem, with its file and line, for each unbound variable and each call that fits no function."""
    rules = {module: list(_rules(module)) for module in bundle.modules}
    for module in bundle.modules:
        # Decisions are made without the tests, so only a test can use their rules.
        visible = [
            (other.package, rule[0])
            for other in rules
            if module.is_test or not other.is_test
            for rule in rules[other]
        ]
        arities = {
            ".".join(("data", *package, head.text)): None if head.arguments is None else len(head.arguments)
            for package, head in visible
        }
        paths = {
            head.name: ("data", *package, head.name) for package, head in visible if package == module.package
        }
        checker = _Checker(paths | dict(imports(list(tokens(module.text)))), arities)
        for rule in rules[module]:
            yield from dict.fromkeys(f"{module.path}:{problem}" for problem in checker.rule(rule))


@dataclass(frozen=True, slots=True)
class _Checker:
    """Checks the rules of one module. Each problem begins with its line number."""

    paths: dict[str, tuple[str, ...]]  # The full path of each rule of the package and each import.
    arities: dict[
        str, int | None
    ]  # The number of parameters of each rule by its path, or None if it is no function.

    def rule(self, rule: list[Term]) -> Iterator[str]:
        known = {*GLOBALS, *self.paths}.union(*map(_pattern, rule[0].arguments or ()))
        keys = [term for suffix in rule[0].suffixes if suffix.text == "[" for term in suffix.inner]
        for index, branch in enumerate(_split(rule[1:], "else")):
            value, body = _cut(branch, "if")
            # The keys of a head use variables and bind none, and its `=` is no unification.
            result = [term for term in (*(() if index else keys), *value) if term.text != "="]
            # Braces after `if` hold a body, unless they begin as a comprehension does: `{x |` or `{k: v |`.
            match body:
                case [Term(text="{", inner=[_, Term(text="|" | ":"), *_])]:
                    pass
                case [Term(text="{", suffixes=[]) as block]:
                    body = block.inner
            yield from self.body(body, known, result)

    def body(self, terms: list[Term], outer: set[str], result: Sequence[Term] = ()) -> Iterator[str]:
        """Check a body, and the terms of its `result`, given the names that are known around it."""
        expressions = [_split(statement, "with") for statement in _statements(terms)]
        known = outer | set(_iterated(result))
        bindings = [binding for expression, *_ in expressions for binding in self.bindings(expression)]
        while added := {name for needed, bound in bindings if needed <= known for name in bound} - known:
            known |= added
        for expression, *modifiers in expressions:
            match expression:
                case [Term(text="every"), *rest, block]:
                    variables, domain = _cut(rest, "in")
                    yield from self.uses(domain, known)
                    yield from self.body(block.inner, known | _pattern(variables) | set(_iterated(domain)))
                case [Term(text="some"), *rest]:
                    yield from self.uses(_cut(rest, "in")[1], known)
                case _:
                    yield from self.uses(expression, known, output=self.output(expression))
            for target, value in (_cut(modifier, "as") for modifier in modifiers):
                # A function may be replaced by a built-in one, whose name is no variable.
                if not (target and self.takes(target[0], None)):
                    yield from self.uses(value, known)
        yield from self.uses(result, known)

    def bindings(self, expression: list[Term]) -> Iterator[tuple[set[str], set[str]]]:
        """Yield pairs of names: once the first are known, the expression binds the second."""
        match expression:
            case [Term(text="not"), *rest]:
                # A negation binds nothing, but OPA evaluates the calls and the arithmetic inside it first.
                operands = rest[0].suffixes[0].inner if len(rest) == 1 and rest[0].arguments else rest
                if any(term.text == "(" or term.text in ARITHMETIC for term in _descendants(operands)):
                    yield set(), set(_iterated(rest))
                return
            case [Term(text="every"), *_]:
                return
            case [Term(text="some"), *rest] if any(term.text == "in" for term in rest):
                yield set(), _pattern(_cut(rest, "in")[0])
        yield set(), {*_iterated(expression), *_pattern(self.output(expression))}
        if (assignment := _cut(expression, ":="))[1]:
            yield set(), _pattern(assignment[0])
        yield from _unified(*_cut(expression, "="))

    def output(self, expression: list[Term]) -> list[Term]:
        """Return the last argument if the expression is a call with one more argument than its function has parameters."""
        match expression:
            case [call] | [Term(text="not"), call] if call.arguments and self.takes(
                call, len(call.arguments) - 1
            ):
                return call.arguments[-1]
        return []

    def takes(self, function: Term, count: int | None) -> bool:
        """Return whether this names a function with `count` parameters, or with any number if `count` is None."""
        path = ".".join(self.paths.get(function.name, (function.name,))) + function.text[len(function.name) :]
        if (arity := self.arities.get(path)) is not None:
            return count in (None, arity)
        return (
            function.name not in GLOBALS
            and (count is not None or function.name not in self.paths)
            and builtin_takes(function.text, count)
        )

    def uses(self, terms: Sequence[Term], known: set[str], output: Sequence[Term] = ()) -> Iterator[str]:
        for term in terms:
            if (arguments := term.arguments) is not None:
                if not (output or term.text == "set" or self.takes(term, len(arguments))):
                    yield f"{term.token.line}: `{term.text}` is not a function with {len(arguments)} arguments"
            elif term.name and term.name not in known:
                problem = f"{term.token.line}: `{term.name}` is not defined (OPA: var {term.name} is unsafe)"
                yield f"{problem}; {nearest(term.name, sorted(known))}".removesuffix("; ")
            if parts := _comprehension(term):
                yield from self.body(parts[1], known, parts[0])
            else:
                yield from self.uses(term.inner, known)
            for suffix in term.suffixes:
                yield from self.uses(suffix.inner, known)


def _unified(left: list[Term], right: list[Term]) -> Iterator[tuple[set[str], set[str]]]:
    """Yield the bindings of `left = right`. Two collections are taken to bind all their variables."""
    if left and right:
        first, second = (_pattern(side) if len(side) == 1 else set() for side in (left, right))
        yield from ((first, second), (second, first))
        if left[0].inner and right[0].inner:
            yield set(), first | second


def _pattern(terms: Sequence[Term]) -> set[str]:
    """Return the variables that get a value when these terms are matched. The keys of an object get none."""
    names: set[str] = set()
    for element in _split(terms, ","):
        match _split(element, ":")[-1]:
            case [Term(suffixes=[]) as term] if not _comprehension(term):
                names |= {term.name} if term.name and term.name == term.text else _pattern(term.inner)
    return names


def _iterated(terms: Sequence[Term]) -> Iterator[str]:
    """Yield the variables that these terms bind as the keys of references, such as `i` in `xs[i]`."""
    for term in _descendants(terms):
        yield from (name for key in term.suffixes if key.text == "[" for name in _pattern(key.inner))


def _descendants(terms: Sequence[Term]) -> Iterator[Term]:
    """Yield these terms and all terms inside them, except those in the body of a comprehension."""
    for term in terms:
        yield term
        yield from _descendants([*(() if _comprehension(term) else term.inner), *term.suffixes])


def _comprehension(term: Term) -> tuple[list[Term], list[Term]] | None:
    """Return the result and the body of a comprehension, or None for any other term."""
    result, body = _cut(term.inner, "|")
    is_first = len(_statements(result)) == 1 and not any(
        part.text in (",", ":=", "=", "some") for part in result
    )
    return (result, body) if body and is_first and term.is_operand and term.text != "(" else None


def _rules(module: Module) -> Iterator[list[Term]]:
    """Yield the terms of each rule, beginning with its head."""
    for statement in _statements(_terms(tokens(module.text))):
        if statement[0].text not in ("package", "import"):
            yield statement[statement[0].text == "default" :]


def _statements(terms: list[Term]) -> list[list[Term]]:
    """Split a module or a body at each `;`, and wherever no operator joins an operand to the next."""
    statements = [terms[:1]]
    for before, term in pairwise(terms):
        # The block of an `every` follows its collection without an operator.
        has_block = len(statements[-1]) > 1 and before.is_operand and statements[-1][-2].is_operand
        is_block = term.text == "{" and not has_block and any(part.text == "every" for part in statements[-1])
        if term.text == ";" or (
            before.is_operand and (term.is_operand or term.text in PREFIXES) and not is_block
        ):
            statements.append([])
        if term.text != ";":
            statements[-1].append(term)
    return [statement for statement in statements if statement]


def _terms(lexed: Iterator[Token]) -> list[Term]:
    """Read terms up to the bracket that closes them, or to the end of the module."""
    terms: list[Term] = []
    end = -1  # The place where a bracket must start to continue the last term.
    for token in lexed:
        text = token.text if token.kind in (Kind.NAME, Kind.MARK) else ""
        if text in CLOSING:
            return [*terms, Term(token, text, is_operand=False)]
        term = Term(token, text, text in OPENING or (token.kind is not Kind.MARK and text not in KEYWORDS))
        is_adjacent, end = token.start == end, token.end
        if text in OPENING:
            *term.inner, closing = _terms(lexed)
            end = closing.token.end
        if text == "." and terms:
            terms[-1].extend((part := next(lexed)).text)
            terms[-1].is_operand, end = True, part.end
        elif (
            is_adjacent
            and text in ("(", "[")
            and (terms[-1].is_operand or terms[-1].text + text == "contains(")
        ):
            terms[-1].is_operand, term.is_operand = True, False
            if (
                text == "["
                and [key.token.kind for key in term.inner] == [Kind.STRING]
                and not term.inner[0].suffixes
            ):
                terms[-1].extend(term.inner[0].token.text)
            else:
                terms[-1].suffixes.append(term)
        else:
            terms.append(term)
    return terms


def _split(terms: Sequence[Term], separator: str) -> list[list[Term]]:
    places = [-1, *(index for index, term in enumerate(terms) if term.text == separator), len(terms)]
    return [list(terms[start + 1 : end]) for start, end in pairwise(places)]


def _cut(terms: list[Term], separator: str) -> tuple[list[Term], list[Term]]:
    """Return the terms before the first separator and those after it."""
    before = _split(terms, separator)[0]
    return before, terms[len(before) + 1 :]
