"""A lexer for Rego, with helpers that find a module's references, function calls and rule names.

It is not a parser: the policy engine decides whether a module is valid. Telling strings, comments and names apart is enough for
three jobs. These are locating a rule's id, collecting literals for test inputs, and finding the input fields for the decision
cache's key.

If the tokens are ambiguous, the helpers report too many references rather than too few. An extra reference only costs cache
hits, while a missed one could make a cached decision wrong.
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
MODULES_KEPT = 256  # The results are cached, since preparing a bundle analyses each module several times.


class Kind(Enum):
    STRING = "string"
    NUMBER = "number"
    NAME = "name"
    MARK = "mark"


class Token(NamedTuple):
    kind: Kind
    text: str  # For a string literal, this is the decoded value.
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
    """Yield a module's tokens, without comments. Raises `BundleRejected` for invalid text, such as an unterminated string."""
    line, at = 1, 0
    while at < len(text):
        match = _TOKEN.match(text, at)
        if match is None:
            raise BundleRejected(f"{file}:{line}: not Rego: {text[at : at + 20]!r}")
        group, raw = str(match.lastgroup), match.group()
        if raw == "$" and text[match.end() : match.end() + 1] in ('"', "`"):
            # Interpolation would hide references from the analysis of the rules.
            raise BundleRejected(f"{file}:{line}: string interpolation is not supported", hint="use sprintf")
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
    """Return the module's package path, such as `("aip", "rules")`."""
    lexed = list(islice(tokens(text, file), 64))
    if not lexed or lexed[0].text != "package" or lexed[0].kind is not Kind.NAME:
        raise BundleRejected(f"{file}: a module must begin with its package")
    path, _ = reference(lexed, 1)
    if not path or None in path:
        raise BundleRejected(
            f"{file}:{lexed[0].line}: the package has no plain name, such as `aip.rules`, after the keyword `package`"
        )
    return tuple(str(part) for part in path)


def reference(found: list[Token], index: int) -> tuple[list[str | None], int]:
    """Parse the reference that starts at token `index`, and return its parts and the index after it.

    For example, `a.b["c"][x]` gives `["a", "b", "c", None]`.
    """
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
                # Stop after the `[`, since a reference inside the brackets is parsed on its own.
                return path, at + 1
            at += 3
        else:
            break
    return path, at


def references(text: str, root: str) -> Iterator[tuple[str | None, ...]]:
    """Yield every reference that starts with the name `root`. A part that is not a constant is given as None."""
    lexed = list(tokens(text))
    return (tuple(reference(lexed, index)[0]) for index, token in beginnings(lexed) if token.text == root)


def known_parts(path: Sequence[str | None]) -> tuple[str, ...]:
    """Return the leading constant parts of a reference, up to the first None."""
    return tuple(map(str, takewhile(lambda part: part is not None, path)))


def beginnings(found: list[Token]) -> Iterator[tuple[int, Token]]:
    """Yield each name token that starts a reference, with its index."""
    for index, token in enumerate(found):
        preceded = index > 0 and found[index - 1].text == "." and found[index - 1].kind is Kind.MARK
        if token.kind is Kind.NAME and not preceded:
            yield index, token


@lru_cache(MODULES_KEPT)
def strings(text: str) -> tuple[tuple[str, int], ...]:
    """Return every string literal in a module, with its line number."""
    return tuple((token.text, token.line) for token in tokens(text) if token.kind is Kind.STRING)


@lru_cache(MODULES_KEPT)
def heads(text: str) -> frozenset[str]:
    """Return the names of a module's rules and functions, each being the first name on a line outside all brackets."""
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
    """Return every function that a module calls by name, with its line number. Imported names are expanded to full paths."""
    return tuple(_calls(text))


def _calls(text: str) -> Iterator[tuple[tuple[str, ...], int]]:
    lexed = list(tokens(text))
    aliases = dict(imports(lexed))
    for index, token in beginnings(lexed):
        path, at = reference(lexed, index)
        adjacent = at < len(lexed) and lexed[at].text == "(" and lexed[at].start == lexed[at - 1].end
        if adjacent and None not in path:
            names = tuple(str(part) for part in path)
            yield (*aliases.get(names[0], (names[0],)), *names[1:]), token.line


def imports(found: list[Token]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each name that a module imports from `data` or `input`, with the full path that it stands for."""
    for index, token in enumerate(found):
        if token.kind is Kind.NAME and token.text == "import" and index + 1 < len(found):
            path, at = reference(found, index + 1)
            names = tuple(str(part) for part in path)
            if names[0] in ("data", "input"):
                aliased = at + 1 < len(found) and found[at].text == "as"
                yield (found[at + 1].text if aliased else names[-1]), names
