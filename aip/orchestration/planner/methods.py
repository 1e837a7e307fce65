"""Methods: known ways to reach goals of one kind. They are declared in methods.yaml, and some are shipped with AIP.

    apiVersion: aip/v3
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

    key         meaning
    goal        patterns for the goal's text. A placeholder (a *slot*) such as `{topic}` matches all words up to the pattern's
                next fixed word. Quoted text is never split. Words are compared by their stems
    words       instead of `goal`: words that the goal must contain, in any order
    needs       capabilities that must exist
    if          a condition for using the method. Its variable `inputs` holds the plan's inputs and the text of each slot
    steps       the steps in order. Each names a capability, describes one in words (`find`), or is a subgoal or a gate

A method never names agents. The planner (`make`) finds each step's agent and the values of the step's parameters.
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
from ..parse.document import Node, read as read_yaml
from ..parse.problem import invalid, quoted
from ..parse.reader import Reader
from ..parse.tasks import TASK
from ..parse.vocabulary import API_VERSION, CAPABILITY_FORM, NAME_FORM
from .goal_text import STOP_WORDS, UNQUOTED, stem, stems

GOAL_CHARS_MAX = 2_000
_TOKEN = re.compile(rf"\"[^\"]*\"|'(?=\w)[^']*'(?!\w)|\{{\w+\}}|{UNQUOTED}|[^\w\s]")
_SLOT = re.compile(r"\{(\w+)\}\Z")
_IN_TEXT = re.compile(r"(?<!\{)\{(\w+)\}(?!\})")
_EXPRESSION = re.compile(r"\$\{\{.*?\}\}(?!\})", re.DOTALL)


class StepKind(StrEnum):
    CAPABILITY = "capability"  # The step calls a capability that it specifies by its exact name.
    FIND = "find"  # The step describes a capability in words.
    GOAL = "goal"  # The step is a smaller goal, planned as its own tasks.
    GATE = "gate"  # The step asks a person.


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
    """A recipe for goals of one kind. `output` is a step's name or an expression. `place` is its file and line."""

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
        """The weighted texts under which the method is indexed for search."""
        plain = [_IN_TEXT.sub(" ", pattern) for pattern in self.patterns]
        return [(self.name, 2), *((text, 1) for text in plain), (" ".join(self.words), 2)]


@dataclass(frozen=True, slots=True)
class Reading:
    """A match between a method and a goal. `weight` counts the literal words that match; higher is more specific."""

    method: Method
    slots: Mapping[str, str]
    weight: int


def read(method: Method, goal: str) -> Reading | None:
    """Return the most specific match of the method with the goal, or None if they do not match."""
    readings = []
    for pattern in method.patterns:
        slots = _matched(pattern, goal)
        if slots is not None:
            literal = [token for token in _TOKEN.findall(pattern) if not _SLOT.match(token)]
            readings.append(Reading(method, slots, len(literal)))
    goal_stems = set(stems(goal))
    if method.words and goal_stems.issuperset(stems(" ".join(method.words))):
        readings.append(Reading(method, {}, len(method.words)))
    return max(readings, key=lambda reading: reading.weight, default=None)


def filled(value: Any, slots: Mapping[str, str]) -> Any:
    """Replace each `{slot}` placeholder in `value` by its text in `slots`. Inside `${{ }}`, the text becomes an identifier."""
    if isinstance(value, str):
        return _filled(value, slots)
    if isinstance(value, Mapping):
        return {_filled(str(key), slots): filled(item, slots) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [filled(item, slots) for item in value]
    return value


def name_of(text: str) -> str:
    """Convert words into a name for use in expressions: `the open files` becomes `open_files`."""
    words = [word for word in re.findall(r"[A-Za-z0-9]+", text.lower()) if word not in STOP_WORDS]
    name = "_".join(words)[:60].strip("_")
    return name if name[:1].isalpha() else f"n_{name}".rstrip("_")


def unquoted(text: str) -> str:
    """Return the text without its surrounding quotes."""
    bare = text.strip()
    return bare[1:-1] if len(bare) > 1 and bare[0] == bare[-1] and bare[0] in "\"'" else bare


def inert(text: str) -> str:
    """Escape `${{` in the text, so that words of a goal are never evaluated."""
    return text.replace("${{", "$${{")


def _filled(text: str, slots: Mapping[str, str]) -> str:
    def words(found: re.Match[str]) -> str:
        return inert(unquoted(slots[found[1]])) if found[1] in slots else found[0]

    def name(found: re.Match[str]) -> str:
        return name_of(slots[found[1]]) if found[1] in slots else found[0]

    parts, done = [], 0
    for match in _EXPRESSION.finditer(text):
        parts += [_IN_TEXT.sub(words, text[done : match.start()]), _IN_TEXT.sub(name, match[0])]
        done = match.end()
    return "".join([*parts, _IN_TEXT.sub(words, text[done:])])


def _matched(pattern: str, goal: str) -> dict[str, str] | None:
    """Match `goal` against a pattern such as `research {topic}`. Return each placeholder's text by name, or None on a mismatch.

    The matching never backtracks, so it takes linear time.
    """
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
        literal = list(takewhile(lambda word: not _SLOT.match(word), wanted[index + 1 :]))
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
    """Return the first index, from `start` on, at which the words `literal` occur in the goal, or None.

    `there` holds the goal's tokens, and `wanted` holds the pattern's. `wanted[index]` is a placeholder, and `literal` is the
    fixed text after it. If `literal` ends the pattern, it matches only at the end of the goal.
    """
    places = range(start, len(there) - len(literal) + 1)
    if index + 1 + len(literal) == len(wanted):
        places = range(max(start, len(there) - len(literal)), len(there) - len(literal) + 1)
    for place in places:
        if all(_same(word, there[place + offset][0]) for offset, word in enumerate(literal)):
            return place
    return None


def _same(left: str, right: str) -> bool:
    return left.lower() == right.lower() or (left[0].isalpha() and stem(left) == stem(right))


# The maximum number of methods in one file, since every goal is compared with all of them.
METHODS_MAX = 1_000
PATTERNS_MAX = 50
STEPS_MAX = 100  # The maximum number of steps in one method.
METHOD_FORM = r"^[a-z][a-z0-9_.-]{0,62}$"

FILE_KEYS = {
    "apiVersion": "aip/v3.",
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
TASK_KEYS = tuple(key for key in TASK.keys if key not in ("agent", "capability", "gate"))


class MethodsInvalid(PlanInvalid):
    """The planner's methods.yaml is invalid."""

    code = "plan.invalid.methods"
    default_hint = "docs/guides/teams.md has every key of methods.yaml"


def parse_methods(
    text: bytes, file: str, limits: Limits = DEFAULT_LIMITS, *, shipped: bool = False
) -> list[Method]:
    """Parse a methods file, keeping its order. Raises `MethodsInvalid`, whose `details["problems"]` lists the problems."""
    try:
        root = read_yaml(text, file, limits)
        parser = _MethodsParser(file, text.decode("utf-8"), limits, shipped)
        methods = parser.read(root)
        if parser.reader.problems:
            raise invalid(parser.reader.problems)
    except PlanInvalid as error:
        raise MethodsInvalid(error.message, **error.details) from None
    return methods


class _MethodsParser:
    """Parses one methods file and collects its problems."""

    def __init__(self, file: str, text: str, limits: Limits, shipped: bool) -> None:
        self.reader = Reader(file, text, limits)
        self._shipped = shipped

    def read(self, root: Node) -> list[Method]:
        fields = self._fields(root, FILE_KEYS, "the file")
        for key, wanted in (("apiVersion", API_VERSION), ("kind", "Methods")):
            if key not in fields or fields[key].value != wanted:
                message, hint = f"{key} must be {wanted}", f"write {key}: {wanted}"
                self.reader.problem("methods.version", fields.get(key, root), message, hint)
        if "methods" not in fields:
            self.reader.missing(root, "methods", "add at least one method")
            return []
        entries = self.reader.entries(
            fields["methods"], "methods", METHOD_FORM, "use lower case letters, digits and - _ ."
        )
        if len(entries) > METHODS_MAX:
            self.reader.problem("methods.count", fields["methods"], f"more than {METHODS_MAX} methods")
            return []
        keys = fields["methods"].keys
        return [self._method(name, node, keys[name]) for name, node in entries.items()]

    def _method(self, name: str, node: Node, place: tuple[int, int]) -> Method:
        what = f"method {quoted(name)}"
        fields = self._fields(node, METHOD_KEYS, what)
        if not fields.keys() & {"goal", "words"}:
            self.reader.missing(node, f"`goal` or `words` of {what}", 'write goal: ["research {topic}"]')
        patterns = self._names(fields, "goal", what)
        if len(patterns) > PATTERNS_MAX:
            self.reader.problem(
                "methods.count", fields["goal"], f"{what} has more than {PATTERNS_MAX} patterns"
            )
        inputs = fields["inputs"].plain() if "inputs" in fields else {}
        steps = self._steps(fields["steps"], what) if "steps" in fields else ()
        if not steps:
            self.reader.missing(fields.get("steps", node), f"a step of {what}", "add at least one step")
        method = Method(
            name=name,
            patterns=patterns,
            words=self._names(fields, "words", what),
            needs=self._names(fields, "needs", what, CAPABILITY_FORM),
            condition=self._text(fields, "if", what),
            inputs=inputs if isinstance(inputs, Mapping) else {},
            steps=steps,
            output=self._text(fields, "output", what) or (steps[-1].name if steps else ""),
            place=f"{self.reader.file}:{place[0]}",
            shipped=self._shipped,
        )
        self._refuse_unknown_output(method, fields.get("output", node))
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
        steps = [self._step(name, entry, f"step {quoted(name)} of {what}") for name, entry in entries.items()]
        return tuple(step for step in steps if step is not None)

    def _step(self, name: str, node: Node, what: str) -> Step | None:
        fields = self._fields(node, (*STEP_KEYS, *TASK_KEYS), what)
        kinds = [kind for kind in StepKind if kind.value in fields]
        if len(kinds) != 1:
            if isinstance(node.value, dict):
                message = f"{what} must have exactly one of capability, find, goal and gate"
                self.reader.problem("methods.step", node, message, "keep one of them, or add one")
            return None
        kind = kinds[0]
        head = fields.pop(kind.value)
        gives = fields.pop("gives").plain() if "gives" in fields else None
        keys = {key: entry.plain() for key, entry in fields.items()}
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
apiVersion: aip/v3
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
    """Return the methods that are shipped with AIP. They name no capabilities, and take the actions from the words of the goal.

    A plan cannot loop, so the method `review-loop` spells out two rounds of review and revision. The second round runs only if
    the first review did not approve.
    """
    return tuple(parse_methods(TEMPLATES.encode(), "templates", shipped=True))
