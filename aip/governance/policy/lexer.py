"""A lexer for Rego, with the references, calls and heads of rules in a module.

It is no parser: the engines decide whether a module is valid. Telling strings, comments and names apart is enough to find the
line of a rule's id, the literals that a generated input should hit, and the references that decide whether a decision may be
cached. Where the tokens are ambiguous it returns too much: a reference too many costs a cache hit, one too few would cost
correctness.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from enum import Enum
from functools import lru_cache
from itertools import islice, takewhile
from typing import NamedTuple

from .decision import BundleRejected

OPENING, CLOSING = frozenset("([{"), frozenset(")]}")
NOT_HEADS = frozenset({"package", "import", "else", "default"})
MODULES_KEPT = 256  # Preparing a bundle analyses each module several times.


class Kind(Enum):
    STRING = "string"
    NUMBER = "number"
    NAME = "name"
    MARK = "mark"


class Token(NamedTuple):
    kind: Kind
    text: str  # Of a string: its value.
    line: int
    start: int
    end: int


_TOKEN = re.compile(
    r"""(?P<space>\s+)|(?P<comment>\#[^\n]*)
    |(?P<string>"(?:[^"\\\n]|\\.)*")|(?P<raw>`[^`]*`)
    |(?P<number>\d+(?:\.\d+)?(?:[eE][+-]?\d+)?)|(?P<name>[A-Za-z_][A-Za-z0-9_]*)
    |(?P<mark>:=|==|!=|<=|>=|[^\s\w"`])""",
    re.VERBOSE,
)
_UNQUOTED = {"name": Kind.NAME, "mark": Kind.MARK, "number": Kind.NUMBER}


def tokens(text: str, file: str = "") -> Iterator[Token]:
    """The tokens of a module without its comments. Raises `BundleRejected` where a string does not end."""
    line, at = 1, 0
    while at < len(text):
        match = _TOKEN.match(text, at)
        if match is None:
            raise BundleRejected(f"{file}:{line}: not Rego: {text[at : at + 20]!r}")
        group, raw = str(match.lastgroup), match.group()
        if raw == "$" and text[match.end() : match.end() + 1] in ('"', "`"):
            # `references` would not see what it reads, and no engine in this process has it.
            raise BundleRejected(f"{file}:{line}: string interpolation is not served", hint="use sprintf")
        start, at = match.span()
        if group in _UNQUOTED:
            yield Token(_UNQUOTED[group], raw, line, start, at)
            continue
        if group in ("string", "raw"):
            yield Token(Kind.STRING, _string(group, raw, file, line), line, start, at)
        line += raw.count("\n")


def _string(group: str, raw: str, file: str, line: int) -> str:
    if group == "raw" or "\\" not in raw:
        return raw[1:-1]
    try:
        return str(json.loads(raw, strict=False))
    except ValueError as error:
        raise BundleRejected(f"{file}:{line}: not a Rego string: {raw[:40]}") from error


@lru_cache(MODULES_KEPT)
def package_of(text: str, file: str = "") -> tuple[str, ...]:
    """The path of the module's package."""
    found = list(islice(tokens(text, file), 64))
    if not found or found[0].text != "package" or found[0].kind is not Kind.NAME:
        raise BundleRejected(f"{file}: a module begins with its package")
    path, _ = reference(found, 1)
    if not path or None in path:
        raise BundleRejected(f"{file}:{found[0].line}: the package has no plain name")
    return tuple(str(part) for part in path)


def reference(found: list[Token], index: int) -> tuple[list[str | None], int]:
    """The reference that starts at `index`: `a.b["c"][x]` is `["a", "b", "c", None]`; and the index behind it."""
    path: list[str | None] = [found[index].text] if index < len(found) else []
    at = index + 1
    while at + 1 < len(found):
        mark, part = found[at], found[at + 1]
        if mark.text == "." and part.kind is Kind.NAME:
            path.append(part.text)
            at += 2
        elif mark.text == "[" and mark.kind is Kind.MARK and mark.start == found[at - 1].end:
            closed = at + 2 < len(found) and found[at + 2].text == "]"
            path.append(part.text if closed and part.kind is Kind.STRING else None)
            if not closed or part.kind is not Kind.STRING:
                return path, at + 1  # References in the brackets are found as references of their own.
            at += 3
        else:
            break
    return path, at


def references(text: str, root: str) -> Iterator[tuple[str | None, ...]]:
    """Every reference that begins with the name `root`. `None` stands where a part is not known from the text."""
    found = list(tokens(text))
    return (tuple(reference(found, index)[0]) for index, token in beginnings(found) if token.text == root)


def known_parts(path: Sequence[str | None]) -> tuple[str, ...]:
    """The parts of a reference before the first one that the text does not tell."""
    return tuple(map(str, takewhile(lambda part: part is not None, path)))


def beginnings(found: list[Token]) -> Iterator[tuple[int, Token]]:
    """The names that begin a reference, each with its index."""
    for index, token in enumerate(found):
        preceded = index > 0 and found[index - 1].text == "." and found[index - 1].kind is Kind.MARK
        if token.kind is Kind.NAME and not preceded:
            yield index, token


@lru_cache(MODULES_KEPT)
def strings(text: str) -> tuple[tuple[str, int], ...]:
    """Every string literal, with its line."""
    return tuple((token.text, token.line) for token in tokens(text) if token.kind is Kind.STRING)


@lru_cache(MODULES_KEPT)
def heads(text: str) -> frozenset[str]:
    """Names of rules and functions: the first name of a line outside all brackets."""
    names: set[str] = set()
    depth, line, default = 0, 0, False
    for token in tokens(text):
        if token.kind is Kind.MARK:
            depth += (token.text in OPENING) - (token.text in CLOSING)
        elif token.kind is Kind.NAME and depth == 0 and (token.line > line or default):
            default = token.text == "default"
            if not default and token.text not in NOT_HEADS:
                names.add(token.text)
        line = token.line
    return frozenset(names)


@lru_cache(MODULES_KEPT)
def calls(text: str) -> tuple[tuple[tuple[str, ...], int], ...]:
    """Every function called by name, with its line; imported names are spelled out from `data`."""
    return tuple(_calls(text))


def _calls(text: str) -> Iterator[tuple[tuple[str, ...], int]]:
    found = list(tokens(text))
    known = dict(imports(found))
    for index, token in beginnings(found):
        path, at = reference(found, index)
        adjacent = at < len(found) and found[at].text == "(" and found[at].start == found[at - 1].end
        if adjacent and None not in path:
            names = tuple(str(part) for part in path)
            yield (*known.get(names[0], (names[0],)), *names[1:]), token.line


def imports(found: list[Token]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """The names that a module imports, with what they stand for."""
    for index, token in enumerate(found):
        if token.kind is Kind.NAME and token.text == "import" and index + 1 < len(found):
            path, at = reference(found, index + 1)
            names = tuple(str(part) for part in path)
            if names[0] in ("data", "input"):
                aliased = at + 1 < len(found) and found[at].text == "as"
                yield (found[at + 1].text if aliased else names[-1]), names
