"""Problems found in a plan, each with its position and a suggestion, and their display in a terminal."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from ...base.formats.text_file import NotText, Stray, decoded, stray_in
from ...errors import PlanInvalid
from ..plan import Position

# The maximum number of problems reported, since a generated plan can repeat a mistake 20,000 times.
PROBLEMS_MAX = 100
# The maximum length of a quoted source line, since a line of a minified plan can be megabytes long.
EXCERPT_CHARS_MAX = 100
_QUOTED_CHARS_MAX = 60


@dataclass(frozen=True, slots=True)
class Problem:
    """A mistake in a plan. `code` is a stable identifier for programs. Lines and columns count from 1."""

    code: str
    file: str
    line: int
    column: int
    message: str
    suggestion: str = ""

    @classmethod
    def at(cls, code: str, place: Position, message: str, suggestion: str = "") -> Problem:
        return cls(code, place.file, place.line, place.column, message, suggestion)

    def __str__(self) -> str:
        hint = f" ({self.suggestion})" if self.suggestion else ""
        return f"{self.file}:{self.line}:{self.column}: {self.message}{hint}"


def invalid(problems: Iterable[Problem]) -> PlanInvalid:
    """Return a `PlanInvalid` error that lists the problems in file order."""
    items = sorted(dict.fromkeys(problems), key=lambda problem: (problem.line, problem.column))[:PROBLEMS_MAX]
    more = f" (and {len(items) - 1} more)" if len(items) > 1 else ""
    return PlanInvalid(
        f"{items[0]}{more}",
        hint="run `aip plan check FILE` to see every problem with its line",
        problems=[asdict(problem) for problem in items],
    )


def pointed(problems: Iterable[Problem], text: str) -> list[Problem]:
    """Return the problems caused by a look-alike character in `text`, such as a typographic quote, or all if there are none.

    Such a character causes further problems in later lines, which would hide the real mistake.
    """
    lines, listed = text.split("\n"), list(problems)
    strays = {line: stray_in(lines, line) for line in {problem.line for problem in listed}}
    return [_of_character(problem, stray) for problem in listed if (stray := strays[problem.line])] or listed


def _of_character(problem: Problem, found: Stray) -> Problem:
    message = f"{problem.message}: here is {found.message}"
    return replace(problem, column=found.column, message=message, suggestion=found.hint)


def render(problems: Iterable[Problem | Mapping[str, Any]], source: str | bytes) -> str:
    """Format problems for a terminal, each with its source line and a caret under the position."""
    text = source if isinstance(source, str) else _readable(source)
    lines = text.removeprefix("\ufeff").split("\n")
    return "\n\n".join(
        _shown(problem if isinstance(problem, Problem) else Problem(**problem), lines) for problem in problems
    )


def _readable(source: bytes) -> str:
    try:
        return decoded(source)
    except NotText:
        return source.decode("utf-8", "replace")


def quoted(text: object) -> str:
    """Quote text from the file for use in a message: shortened, and without terminal control characters."""
    short = str(text)
    short = short if len(short) <= _QUOTED_CHARS_MAX else short[: _QUOTED_CHARS_MAX - 1] + "…"
    return f"`{_visible(short)}`"


def _shown(problem: Problem, lines: list[str]) -> str:
    output = [f"{problem.file}:{problem.line}:{problem.column}: {problem.message}  [{problem.code}]"]
    # The line of a `plan.secret` problem may contain the secret itself.
    if 0 < problem.line <= len(lines) and problem.code != "plan.secret":
        line = lines[problem.line - 1].rstrip("\r")
        column = min(problem.column - 1, len(line))
        start = max(0, column - EXCERPT_CHARS_MAX // 2) if len(line) > EXCERPT_CHARS_MAX else 0
        before = _visible(line[start:column])
        number = f"{problem.line:>5} | "
        output.append(f"{number}{before}{_visible(line[column : start + EXCERPT_CHARS_MAX])}")
        output.append(f"{' ' * (len(number) - 2)}| {' ' * _width(before)}^")
    if problem.suggestion:
        output.append(f"      = {problem.suggestion}")
    return "\n".join(output)


def _visible(text: str) -> str:
    """Replace control and format characters (escape sequences, text direction) with dots, and each tab with a space."""
    return "".join(
        " " if char == "\t" else "·" if unicodedata.category(char) in ("Cc", "Cf", "Cs", "Zl", "Zp") else char
        for char in text
    )


def _width(text: str) -> int:
    """Return the text's width in a terminal: wide characters take two columns, combining ones none."""
    return sum(
        0 if unicodedata.combining(char) else 2 if unicodedata.east_asian_width(char) in "WF" else 1
        for char in text
    )
