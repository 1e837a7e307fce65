"""Methods: known ways to reach goals of one kind. They are declared in methods.yaml, and some are shipped with AIP.

    apiVersion: aip/v2
    kind: Methods
    methods:
      research-report:
        goal: ["research {topic}", "report on {topic}"]
        needs: [web.search, report.write]
        steps:
          find: {capability: web.search, with: {query: "{topic}"}}
          read: {find: "summarise a page"}
          write: {capability: report.write}
        output: write

    goal        patterns; `{slot}` stands for a part of the goal, up to the first occurrence of the text after it. Text in
                quotes is one piece. Words are compared by their stems
    words       or: words that the goal must have, in any order
    needs       capabilities that must exist
    if          an expression over `inputs`: the given inputs, and the slots
    steps       in order: a capability by name, a capability that is found by words, a smaller goal, or a gate

A method names what it needs, but no agents. The planner (`make`) finds the agent of each step and the values of its parameters.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from itertools import takewhile
from typing import Any

from ...base.formats.text_file import nearest
from ...errors import PlanInvalid
from ...storage.settings import DEFAULT_LIMITS, Limits
from ..parse.document import Node
from ..parse.document import read as read_yaml
from ..parse.problem import invalid, quoted
from ..parse.reader import Reader
from ..parse.vocabulary import API_VERSIONS, CAPABILITY_FORM, KNOWN, NAME_FORM
from .goal_text import STOP_WORDS, stem, stems

GOAL_CHARS_MAX = 2_000
_TOKEN = re.compile(r"\"[^\"]*\"|'(?=\w)[^']*'(?!\w)|\{\w+\}|[\w][\w'’-]*|[^\w\s]")
_SLOT = re.compile(r"\{(\w+)\}\Z")
_IN_TEXT = re.compile(r"(?<!\{)\{(\w+)\}(?!\})")
_EXPRESSION = re.compile(r"\$\{\{.*?\}\}(?!\})", re.DOTALL)


class StepKind(StrEnum):
    CAPABILITY = "capability"  # A capability, by name.
    FIND = "find"  # The capability that these words describe.
    GOAL = "goal"  # Tasks that reach this smaller goal.
    GATE = "gate"  # A question to a person.


@dataclass(frozen=True, slots=True)
class Step:
    """A step of a method. `keys` has the keys of its task in plan.yaml; `gives` is a schema that the result must match."""

    name: str
    kind: StepKind
    text: str
    keys: Mapping[str, Any] = field(default_factory=dict)
    gives: Any = None


@dataclass(frozen=True, slots=True)
class Method:
    """`output` is the step whose result is that of the method, or an expression. `place` is the method's file and line."""

    name: str
    patterns: tuple[str, ...]
    words: tuple[str, ...]
    needs: tuple[str, ...]
    condition: str | None
    inputs: Mapping[str, Any]
    steps: tuple[Step, ...]
    output: str
    place: str
    shipped: bool = False

    @property
    def texts(self) -> list[tuple[str, int]]:
        """The texts by which the method can be found."""
        plain = [_IN_TEXT.sub(" ", pattern) for pattern in self.patterns]
        return [(self.name, 2), *((text, 1) for text in plain), (" ".join(self.words), 2)]


@dataclass(frozen=True, slots=True)
class Reading:
    """A match of a method and a goal. `weight` is the number of words that match literally: more is more specific."""

    method: Method
    slots: Mapping[str, str]
    weight: int


def read(method: Method, goal: str) -> Reading | None:
    """The best match of the method and the goal; None if they do not match."""
    found = []
    for pattern in method.patterns:
        slots = _matched(pattern, goal)
        if slots is not None:
            literal = [one for one in _TOKEN.findall(pattern) if not _SLOT.match(one)]
            found.append(Reading(method, slots, len(literal)))
    asked = set(stems(goal))
    if method.words and asked.issuperset(stems(" ".join(method.words))):
        found.append(Reading(method, {}, len(method.words)))
    return max(found, key=lambda one: one.weight, default=None)


def filled(value: Any, slots: Mapping[str, str]) -> Any:
    """The value with every `{slot}` filled: in texts with its words, in expressions with a name that is made of them."""
    if isinstance(value, str):
        return _filled(value, slots)
    if isinstance(value, Mapping):
        return {_filled(str(key), slots): filled(item, slots) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [filled(item, slots) for item in value]
    return value


def name_of(text: str) -> str:
    """Words as a name for expressions: `the open files` becomes `open_files`."""
    found = [word for word in re.findall(r"[A-Za-z0-9]+", text.lower()) if word not in STOP_WORDS]
    name = "_".join(found)[:60].strip("_")
    return name if name[:1].isalpha() else f"n_{name}".rstrip("_")


def unquoted(text: str) -> str:
    """The text without quotes around it."""
    bare = text.strip()
    return bare[1:-1] if len(bare) > 1 and bare[0] == bare[-1] and bare[0] in "\"'" else bare


def inert(text: str) -> str:
    """The text with `${{` escaped, so that words of a goal are never evaluated."""
    return text.replace("${{", "$${{")


def _filled(text: str, slots: Mapping[str, str]) -> str:
    def words(found: re.Match[str]) -> str:
        return inert(unquoted(slots[found[1]])) if found[1] in slots else found[0]

    def name(found: re.Match[str]) -> str:
        return name_of(slots[found[1]]) if found[1] in slots else found[0]

    parts, done = [], 0
    for one in _EXPRESSION.finditer(text):
        parts += [_IN_TEXT.sub(words, text[done : one.start()]), _IN_TEXT.sub(name, one[0])]
        done = one.end()
    return "".join([*parts, _IN_TEXT.sub(words, text[done:])])


def _matched(pattern: str, goal: str) -> dict[str, str] | None:
    """The text of each slot; None if the pattern does not match. Without backtracking, so linear in the length of the goal."""
    wanted = _TOKEN.findall(pattern)
    there = list(_TOKEN.finditer(goal[:GOAL_CHARS_MAX].strip().rstrip(".!")))
    slots: dict[str, str] = {}
    at = 0
    for index, token in enumerate(wanted):
        slot = _SLOT.match(token)
        if slot is None:
            if at >= len(there) or not _same(token, there[at][0]):
                return None
            at += 1
            continue
        literal = list(takewhile(lambda one: not _SLOT.match(one), wanted[index + 1 :]))
        end = len(there) if index + 1 == len(wanted) else _find(literal, there, at + 1, wanted, index)
        if end is None or end <= at:
            return None
        held = there[0].string[there[at].start() : there[end - 1].end()]
        slots[slot[1]] = held.strip(" ,;")
        at = end
    return slots if at == len(there) and all(slots.values()) else None


def _find(
    literal: list[str], there: list[re.Match[str]], start: int, wanted: list[str], index: int
) -> int | None:
    """Where the literal text begins: at its first occurrence, or at the end of the goal if the pattern ends with it."""
    places = range(start, len(there) - len(literal) + 1)
    if index + 1 + len(literal) == len(wanted):
        places = range(max(start, len(there) - len(literal)), len(there) - len(literal) + 1)
    for place in places:
        if all(_same(one, there[place + offset][0]) for offset, one in enumerate(literal)):
            return place
    return None


def _same(left: str, right: str) -> bool:
    return left.lower() == right.lower() or (left[0].isalpha() and stem(left) == stem(right))


METHODS_MAX = 1_000  # In one file: every goal is compared with all of them.
PATTERNS_MAX = 50
STEPS_MAX = 100  # In one method.
METHOD_FORM = r"^[a-z][a-z0-9_.-]{0,62}$"

FILE_KEYS = {
    "apiVersion": "aip/v2, or aip/v1.",
    "kind": "Methods.",
    "methods": "Ways to reach goals, by name.",
}
METHOD_KEYS = {
    "goal": "Patterns of goals; {slot} stands for a part of the goal.",
    "words": "Or words that the goal must have.",
    "needs": "Capabilities that must exist.",
    "if": "An expression over inputs and slots: if it is false, the method is not used.",
    "inputs": "Inputs that the plan gets, as in plan.yaml.",
    "steps": "The steps, in order.",
    "output": "The step whose result is that of the method (the last one if left out), or an expression.",
}
STEP_KEYS = {
    "capability": "One capability, by name.",
    "find": "The capability that these words describe.",
    "goal": "A smaller goal.",
    "gate": "A question to a person.",
    "gives": "A schema that the result must match.",
}
# Other keys of a task in plan.yaml. Their values are checked when the plan is parsed.
TASK_KEYS = tuple(key for key in KNOWN["task"] if key not in ("agent", "capability", "gate"))


class MethodsInvalid(PlanInvalid):
    """The planner's methods.yaml is invalid."""

    code = "plan.invalid.methods"
    default_hint = "docs/guides/planning.md has every key of methods.yaml"


def parse_methods(
    text: bytes, file: str, limits: Limits = DEFAULT_LIMITS, *, shipped: bool = False
) -> list[Method]:
    """The methods of a file, in its order. Raises `MethodsInvalid`; `details["problems"]` has the problems."""
    try:
        root = read_yaml(text, file, limits)
        found = _File(file, text.decode("utf-8"), limits, shipped)
        methods = found.read(root)
        if found.reader.problems:
            raise invalid(found.reader.problems)
    except PlanInvalid as error:
        raise MethodsInvalid(error.message, **error.details) from None
    return methods


class _File:
    """Reads one file and collects its problems."""

    def __init__(self, file: str, text: str, limits: Limits, shipped: bool) -> None:
        self.reader = Reader(file, text, limits)
        self._shipped = shipped

    def read(self, root: Node) -> list[Method]:
        found = self._fields(root, FILE_KEYS, "the file")
        for key, known in (("apiVersion", API_VERSIONS), ("kind", ("Methods",))):
            if key not in found or found[key].value not in known:
                message, hint = f"{key} must be {' or '.join(known)}", f"write {key}: {known[0]}"
                self.reader.problem("methods.version", found.get(key, root), message, hint)
        if "methods" not in found:
            self.reader.missing(root, "methods", "add at least one method")
            return []
        entries = self.reader.entries(
            found["methods"], "methods", METHOD_FORM, "use lower case letters, digits and - _ ."
        )
        if len(entries) > METHODS_MAX:
            self.reader.problem("methods.count", found["methods"], f"more than {METHODS_MAX} methods")
            return []
        keys = found["methods"].keys
        return [self._method(name, node, keys[name]) for name, node in entries.items()]

    def _method(self, name: str, node: Node, place: tuple[int, int]) -> Method:
        what = f"method {quoted(name)}"
        found = self._fields(node, METHOD_KEYS, what)
        if not found.keys() & {"goal", "words"}:
            self.reader.missing(node, f"`goal` or `words` of {what}", 'write goal: ["research {topic}"]')
        patterns = self._names(found, "goal", what)
        if len(patterns) > PATTERNS_MAX:
            self.reader.problem(
                "methods.count", found["goal"], f"{what} has more than {PATTERNS_MAX} patterns"
            )
        inputs = found["inputs"].plain() if "inputs" in found else {}
        steps = self._steps(found["steps"], what) if "steps" in found else ()
        if not steps:
            self.reader.missing(found.get("steps", node), f"a step of {what}", "add at least one step")
        method = Method(
            name=name,
            patterns=patterns,
            words=self._names(found, "words", what),
            needs=self._names(found, "needs", what, CAPABILITY_FORM),
            condition=self._text(found, "if", what),
            inputs=inputs if isinstance(inputs, Mapping) else {},
            steps=steps,
            output=self._text(found, "output", what) or (steps[-1].name if steps else ""),
            place=f"{self.reader.file}:{place[0]}",
            shipped=self._shipped,
        )
        self._refuse_unknown_output(method, found.get("output", node))
        return method

    def _refuse_unknown_output(self, method: Method, node: Node) -> None:
        names = [step.name for step in method.steps]
        if method.output and "${{" not in method.output and method.output not in names:
            message = f"method {quoted(method.name)} has no step {quoted(method.output)}"
            self.reader.problem("methods.output", node, message, nearest(method.output, names))

    def _steps(self, node: Node, what: str) -> tuple[Step, ...]:
        entries = self.reader.entries(
            node, f"steps of {what}", NAME_FORM, "use letters, digits and _, beginning with a letter"
        )
        if len(entries) > STEPS_MAX:
            self.reader.problem("methods.count", node, f"{what} has more than {STEPS_MAX} steps")
            return ()
        steps = [self._step(name, one, f"step {quoted(name)} of {what}") for name, one in entries.items()]
        return tuple(step for step in steps if step is not None)

    def _step(self, name: str, node: Node, what: str) -> Step | None:
        found = self._fields(node, (*STEP_KEYS, *TASK_KEYS), what)
        kinds = [kind for kind in StepKind if kind.value in found]
        if len(kinds) != 1:
            if isinstance(node.value, dict):
                message = f"{what} must have exactly one of capability, find, goal and gate"
                self.reader.problem("methods.step", node, message, "keep one of them, or add one")
            return None
        kind = kinds[0]
        head = found.pop(kind.value)
        gives = found.pop("gives").plain() if "gives" in found else None
        keys = {key: one.plain() for key, one in found.items()}
        if kind is StepKind.GATE:
            return Step(name, kind, "", {"gate": head.plain(), **keys}, gives)
        if kind is StepKind.GOAL and (keys or gives is not None):
            message = f"{what} is a goal, which may become several tasks, so it has no other keys"
            self.reader.problem("methods.step", node, message, "write `find` instead if it is one capability")
        form = CAPABILITY_FORM if kind is StepKind.CAPABILITY else ""
        text = self.reader.text(
            head, f"{what}: {kind.value}", form, "write the name of a method with @capability"
        )
        return None if text is None else Step(name, kind, text, keys, gives)

    def _fields(self, node: Node, known: Collection[str], what: str) -> dict[str, Node]:
        if not self.reader.is_kind(node, dict, what, "a map"):
            return {}
        for key in node.value:
            if key not in known:
                hint = nearest(key, known) or f"it can have {', '.join(known)}"
                self.reader.problem(
                    "methods.unknown_key", node.keys[key], f"{what} has no {quoted(key)}", hint
                )
        return {key: value for key, value in node.value.items() if key in known}

    def _names(self, found: Mapping[str, Node], key: str, what: str, form: str = "") -> tuple[str, ...]:
        if key not in found:
            return ()
        if isinstance(found[key].value, str) and key == "goal":
            return (str(found[key].value),)
        return tuple(text for text, _ in self.reader.texts(found[key], f"{key} of {what}", form))

    def _text(self, found: Mapping[str, Node], key: str, what: str) -> str | None:
        return self.reader.text(found[key], f"{key} of {what}") if key in found else None


TEMPLATES = """\
apiVersion: aip/v2
kind: Methods
methods:
  map-reduce: # one capability over each item of a list, another over all that came of it
    goal:
      - "for each {item} in {list}, {map}, then {reduce}"
      - "for each {item} in {list}, {map}, and then {reduce}"
      - "for each {item} in {list}, {map} and then {reduce}"
      - "for each {item} of {list}, {map}, then {reduce}"
      - "for each {item} in {list} {map} then {reduce}"
      - "for every {item} in {list}, {map}, then {reduce}"
    inputs: {"{list}": {type: array}}
    steps:
      map: {find: "{map}", for_each: "${{ inputs.{list} }}"}
      reduce: {find: "{reduce}"}
    output: reduce

  review-loop: # make, review, revise; at most two rounds
    goal:
      - "{make}, review and revise it"
      - "{make}, review it and revise it"
      - "{make}, then review and revise it"
      - "{make} and review and revise it"
      - "{make}, review and improve it"
      - "{make} until a reviewer approves"
    steps:
      make: {goal: "{make}"}
      review: {find: "review", gives: &verdict {type: object, properties: {approved: {type: boolean}}, required: [approved]}}
      revise: {find: "revise", if: "${{ !tasks.review.output.approved }}"}
      recheck: {find: "review", gives: *verdict}
      rework: {find: "revise", if: "${{ !tasks.recheck.output.approved }}"}
    output: >-
      ${{ tasks.rework.status == 'succeeded' ? tasks.rework.output :
      tasks.revise.status == 'succeeded' ? tasks.revise.output : tasks.make.output }}

  debate: # each side argues by itself; judges who saw all sides vote
    goal:
      - "debate {question}"
      - "decide by debate {question}"
      - "argue both sides of {question} and vote"
      - "debate {question} and vote"
    steps:
      argue: {find: "argue", for_each: [for, against], with: {"?": "{question}"}}
      judge:
        find: "judge"
        gives: {type: object, properties: {vote: {}}, required: [vote]}
        assign: {mode: vote, voters: 3, quorum: 2}
        with: {"?": "{question}"}
    output: judge

  pipeline: # one thing after the other, each fed by the one before
    goal:
      - "{first}, and then {rest}"
      - "{first}, then {rest}"
      - "{first} and then {rest}"
      - "{first} then {rest}"
      - "{first}; {rest}"
      - "{first}, and {rest}"
      - "{first}, {rest}"
      - "{first} and {rest}"
    steps:
      first: {goal: "{first}"}
      rest: {goal: "{rest}"}
    output: rest
"""


@lru_cache(maxsize=1)
def templates() -> tuple[Method, ...]:
    """The methods that are shipped with AIP. They name no capabilities: what is to be done comes from the words of the goal.

    A review loop has two rounds that are written out, because a plan has no cycles: the second runs only if the first was not
    approved.
    """
    return tuple(parse_methods(TEMPLATES.encode(), "templates", shipped=True))
