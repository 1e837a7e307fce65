"""Reads YAML text into a tree of values with their positions in the file. It accepts a safe subset of YAML 1.2, core schema.

Source: yaml.org/spec/1.2.2, section 10.3 (core schema). This module builds the tree itself, from libyaml's parser events,
because PyYAML's loaders are unsafe for plans. They construct objects, read `on` as true and `012` as ten, and keep the last of
two equal keys. They also expand aliases and recurse without limit. This module applies these rules instead:

    subject          rule
    file             one document of at most Limits.plan_bytes_max; UTF-8, or UTF-16 or UTF-32 with a byte order mark
    nesting          at most Limits.plan_depth_max levels, checked without recursion
    nodes            at most NODES_MAX; an alias counts as all the nodes that it repeats
    keys             scalars, always read as strings; at most KEYS_MAX in one map; duplicates are errors
    unquoted values  null, ~, true, false, 64-bit integers (decimal, 0o, 0x) and finite floats; anything else is a string
    not allowed      tags, merge keys, aliases inside their own anchor, infinities
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field
from typing import Any

import yaml

from ...base.formats.json_schema import kind_of
from ...base.formats.text_file import NotText, decoded, stray_in
from ...storage.settings import Limits
from .problem import PROBLEMS_MAX, Problem, invalid, pointed, quoted

NODES_MAX = 1_000_000  # Allows 50 nodes for each of 20,000 tasks, which take about 300 MB to read.
# The maximum number of keys in one map: over twice the number of tasks in the largest plan.
KEYS_MAX = 50_000
KEY_CHARS_MAX = 256
# The maximum number of lines to search backwards from libyaml's reported position for the start of a mistake.
LINES_BACK_MAX = 100
# Longer numbers do not fit in 64 bits, and parsing them takes quadratic time.
NUMBER_CHARS_MAX = 64

_NULL = frozenset({"", "~", "null", "Null", "NULL"})
_TRUE, _FALSE = frozenset({"true", "True", "TRUE"}), frozenset({"false", "False", "FALSE"})
_INT = re.compile(r"[-+]?[0-9]+\Z|0o[0-7]+\Z|0x[0-9a-fA-F]+\Z")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?\Z")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)\Z|\.(nan|NaN|NAN)\Z")
_NUMBER_STARTS = frozenset("0123456789+-.")
_NO_KEYS: dict[str, tuple[int, int]] = {}  # All scalars share this empty dict.
_KEEP_DATA_APART = "keep data in a separate file and pass its path as an input"
_QUOTE_TEXTS = "put it in quotes if you mean a text"


@dataclass(slots=True)
class Node:
    """A value of the file. `value` is None, bool, int, float, str, a list of nodes, or a dict of nodes by key."""

    value: Any
    line: int
    column: int
    style: str | None = None  # A scalar's quote or block indicator; None if it is plain.
    # The line and column of each key, if the value is a map.
    keys: dict[str, tuple[int, int]] = field(default_factory=dict)
    nodes: int = 1  # The number of nodes in this subtree.

    def plain(self) -> Any:
        """Return the value as plain data, without positions. The recursion is bounded by the tree's depth limit."""
        if isinstance(self.value, dict):
            return {key: node.plain() for key, node in self.value.items()}
        if isinstance(self.value, list):
            return [node.plain() for node in self.value]
        return self.value

    @property
    def kind(self) -> str:
        """The kind of the value, with its article: `a text`."""
        return "empty" if self.value is None else kind_of(self.value)


def text_of(data: bytes, file: str, limits: Limits) -> str:
    """Decode the file's bytes. Raises `PlanInvalid` if the file is too large or not in a known encoding."""
    if len(data) > limits.plan_bytes_max:
        message = f"the file has {len(data)} bytes; the limit is {limits.plan_bytes_max}"
        hint = "keep data in separate files and pass their paths as inputs"
        raise invalid([Problem("yaml.size", file, 1, 1, message, hint)])
    try:
        return decoded(data)
    except NotText as error:
        problem = Problem("yaml.encoding", file, error.line, error.column, error.message, error.hint)
        raise invalid([problem]) from None


def read(text: bytes, file: str, limits: Limits) -> Node:
    """Parse YAML into a tree of nodes. Raises `PlanInvalid` with all problems found before parsing had to stop."""
    source = text_of(text, file, limits)
    builder = _Builder(file, limits)
    try:
        for event in iter(yaml.CSafeLoader(source.encode()).get_event, None):
            builder.add(event)
    except _Stop:
        pass
    except yaml.YAMLError as error:
        builder.problems.append(_from_yaml(error, source, file))
    if builder.root is None and not builder.problems:
        hint = "begin with `apiVersion: aip/v3`, or let `aip init` write a plan"
        builder.problem("yaml.empty", 1, 1, "the file is empty", hint)
    if builder.problems:
        raise invalid(pointed(builder.problems, source))
    assert builder.root is not None
    return builder.root


class _Stop(Exception):
    """Stops parsing when continuing would find no further useful problem."""


@dataclass(slots=True)
class _OpenCollection:
    """A list or map that is still being read. In a map, `key` is the key whose value comes next."""

    node: Node
    anchor: str | None
    key: tuple[str, int, int] | None = None


class _Builder:
    """Builds the tree from events, with a stack instead of recursion."""

    def __init__(self, file: str, limits: Limits) -> None:
        self.root: Node | None = None
        self.problems: list[Problem] = []
        self._file = file
        self._depth_max = limits.plan_depth_max
        # Leave room above the task limit, so that too many tasks get their own error.
        self._keys_max = max(KEYS_MAX, limits.plan_tasks_max + 1)
        self._stack: list[_OpenCollection] = []
        self._anchors: dict[str, Node | None] = {}  # None while the anchored value is being read.

    def add(self, event: yaml.Event) -> None:
        mark = event.start_mark
        line, column = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        if isinstance(event, yaml.ScalarEvent):  # Most events are scalars, and `match` is slower.
            self._scalar(event, line, column)
            return
        match event:
            case yaml.MappingStartEvent() | yaml.SequenceStartEvent():
                self._open(event, line, column)
            case yaml.MappingEndEvent() | yaml.SequenceEndEvent():
                done = self._stack.pop()
                self._place(done.node, done.anchor, line, column)
            case yaml.AliasEvent():
                self._alias(event.anchor or "", line, column)
            case yaml.DocumentStartEvent() if self.root is not None:
                message = "a second document begins here"
                self.problem("yaml.documents", line, column, message, "put each plan into a file of its own")
                raise _Stop
            case _:
                pass

    def problem(self, code: str, line: int, column: int, message: str, suggestion: str = "") -> None:
        self.problems.append(Problem(code, self._file, line, column, message, suggestion))
        if len(self.problems) >= PROBLEMS_MAX:
            raise _Stop

    def _scalar(self, event: yaml.ScalarEvent, line: int, column: int) -> None:
        if event.tag is not None:
            self._refuse_tag(event.tag, line, column)
        plain = event.implicit[0]
        place = self._stack[-1] if self._stack else None
        if place is not None and place.key is None and isinstance(place.node.value, dict):
            self._key(place, event.value, plain, line, column)
            return
        value = self._resolved(event.value, line, column) if plain else event.value
        style = None if plain else event.style
        self._place(Node(value, line, column, style, _NO_KEYS), event.anchor, line, column)

    def _key(self, place: _OpenCollection, text: str, plain: bool, line: int, column: int) -> None:
        if len(place.node.keys) >= self._keys_max:
            message = f"a map has more than {self._keys_max} keys"
            self.problem("yaml.keys", line, column, message, _KEEP_DATA_APART)
            raise _Stop
        if len(text) > KEY_CHARS_MAX:
            self.problem(
                "yaml.key", line, column, f"a key has {len(text)} characters; the limit is {KEY_CHARS_MAX}"
            )
            text = text[:KEY_CHARS_MAX]
        elif text == "<<" and plain:
            hint = "use `defaults`, or an alias for each value"
            self.problem("yaml.merge", line, column, "merge keys (<<) are not part of YAML 1.2", hint)
        elif text in place.node.keys:
            first = place.node.keys[text][0]
            message = f"the key {quoted(text)} is used twice"
            self.problem(
                "yaml.duplicate", line, column, message, f"it is also in line {first}: remove one of them"
            )
        place.key = (text, line, column)

    def _open(self, event: yaml.CollectionStartEvent, line: int, column: int) -> None:
        self._refuse_tag(event.tag, line, column)
        self._refuse_as_key(line, column)
        if len(self._stack) >= self._depth_max:
            self.problem("yaml.depth", line, column, f"nested deeper than {self._depth_max}")
            raise _Stop
        if event.anchor is not None:
            self._anchors[event.anchor] = None
        value: Any = {} if isinstance(event, yaml.MappingStartEvent) else []
        self._stack.append(_OpenCollection(Node(value, line, column), event.anchor))

    def _alias(self, anchor: str, line: int, column: int) -> None:
        self._refuse_as_key(line, column)
        target = self._anchors.get(anchor)
        if target is None:
            inside = anchor in self._anchors
            message = f"the alias {quoted('*' + anchor)} " + (
                "refers to itself" if inside else "has no anchor"
            )
            hint = "write the value out" if inside else f"add &{anchor} to the value that it stands for"
            self.problem("yaml.alias", line, column, message, hint)
            raise _Stop
        if len(self._stack) + _depth(target) > self._depth_max:
            self.problem("yaml.depth", line, column, f"nested deeper than {self._depth_max}")
            raise _Stop
        self._place(target, None, line, column)

    def _place(self, node: Node, anchor: str | None, line: int, column: int) -> None:
        """Add a finished value to the list or map around it, and count its nodes."""
        if anchor is not None:
            self._anchors[anchor] = node
        if not self._stack:
            self.root = node
            return
        place = self._stack[-1]
        place.node.nodes += node.nodes
        if place.node.nodes > NODES_MAX:
            message = f"the file has more than {NODES_MAX} values, counting all that aliases repeat"
            self.problem("yaml.nodes", line, column, message, _KEEP_DATA_APART)
            raise _Stop
        if isinstance(place.node.value, list):
            place.node.value.append(node)
            return
        assert place.key is not None
        key, key_line, key_column = place.key
        place.node.value[key] = node
        place.node.keys[key] = (key_line, key_column)
        place.key = None

    def _resolved(self, text: str, line: int, column: int) -> Any:
        if text in _NULL:
            return None
        if text in _TRUE:
            return True
        if text in _FALSE:
            return False
        if text[0] not in _NUMBER_STARTS:
            return text
        is_int = _INT.match(text) is not None
        if not is_int and not _FLOAT.match(text):
            if not _NOT_FINITE.match(text):
                return text
            self.problem("yaml.number", line, column, f"{quoted(text)} is not a JSON number", _QUOTE_TEXTS)
            return 0
        if len(text) <= NUMBER_CHARS_MAX:
            number = int(text, {"0o": 8, "0x": 16}.get(text[:2], 10)) if is_int else float(text)
            if math.isfinite(number) and (not is_int or -(2**63) <= number < 2**63):
                return number
        self.problem("yaml.number", line, column, f"{quoted(text)} does not fit 64 bits", _QUOTE_TEXTS)
        return 0

    def _refuse_tag(self, tag: str | None, line: int, column: int) -> None:
        if tag is not None:
            self.problem("yaml.tag", line, column, f"tags are not supported: {quoted(tag)}", "remove the tag")

    def _refuse_as_key(self, line: int, column: int) -> None:
        place = self._stack[-1] if self._stack else None
        if place is not None and place.key is None and isinstance(place.node.value, dict):
            hint = "put it in quotes if it begins with [, {, * or ?"
            self.problem("yaml.key", line, column, "a key must be a plain text", hint)
            raise _Stop


def _depth(node: Node) -> int:
    if isinstance(node.value, dict | list):
        below = node.value.values() if isinstance(node.value, dict) else node.value
        return 1 + max(map(_depth, below), default=0)
    return 0


def _place(text: bytes, offset: int) -> tuple[int, int]:
    before = text[:offset]
    start = before.rfind(b"\n") + 1
    return before.count(b"\n") + 1, len(before[start:].decode("utf-8", "replace")) + 1


def _from_yaml(error: yaml.YAMLError, text: str, file: str) -> Problem:
    """Convert a libyaml error into a `Problem` with its position and the most likely fix."""
    if isinstance(error, yaml.MarkedYAMLError):
        mark = error.problem_mark or error.context_mark
        line, column = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        message = ", ".join(part for part in (error.context, error.problem) if part)
        if "maximum nesting depth" in message:  # The scanner reads ahead, and so meets its own limit first.
            return Problem("yaml.depth", file, line, column, "nested too deeply")
        # A key that lacks its colon continues on the next line, and libyaml reports only that next line.
        first = min(line - 1, error.context_mark.line + 1 if error.context_mark else line)
        lines = text.split("\n")
        for number in range(max(1, first, line - LINES_BACK_MAX), line):
            if stray_in(lines, number) is not None:  # libyaml reports a stray character only on a later line.
                return Problem("yaml.syntax", file, number, 1, message)
        here = lines[line - 1 : line]
        hint = ""
        if here and here[0][: column + 1].lstrip(" ").startswith("\t"):
            hint = "indent with spaces: YAML does not allow tabs"
        elif "escape code" in message:
            hint = (
                "write the character itself, or \\U and eight hexadecimal digits: YAML has no surrogate pairs"
            )
        elif "mapping values are not allowed" in message:
            hint = "put the text in quotes if it contains `: `"
        elif "${{" in message or "flow mapping" in message:
            hint = "put ${{ … }} in quotes"
        return Problem("yaml.syntax", file, line, column, message, hint)
    offset = getattr(error, "position", 0)
    line, column = _place(text.encode(), offset if isinstance(offset, int) else 0)
    reason = getattr(error, "reason", None) or "this character is not allowed"
    return Problem("yaml.characters", file, line, column, str(reason), "remove the control character")
