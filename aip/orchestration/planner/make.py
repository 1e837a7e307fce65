"""Makes a plan from a goal in words, or says why there is none.

    plan = make("find pages about 'bees', then summarise them", capabilities, methods, {})
    plan.text        plan.yaml, with the reasons as comments

Each candidate plan is parsed and checked against the agents' schemas, like a hand-written plan. If it fails, the next candidate
is tried. If none is left, `NoMethod` is raised. That error lists the methods (recipes for goals) that nearly matched, the
missing capabilities, and the goal's unmatched words.

The planner is a hierarchical task network planner that searches forward, in total order, like SHOP (Nau, Cao, Lotem and
Muñoz-Avila, "SHOP: Simple Hierarchical Ordered Planner", IJCAI 1999):

    term in SHOP        its counterpart in this planner
    operator            a capability of an agent
    precondition        every required parameter gets a value (`arguments`), and the result fits what the step asks for
    effect              the result, which later steps can use
    compound task       a goal in words
    method              `methods.Method`: it matches a goal, and has steps
    state               the partial plan: its inputs, and its tasks so far with the schemas of their results

The planner reaches a goal with a method, or with a single capability that matches the goal's words. It tries the user's own
methods before AIP's, and more specific methods first. Steps are planned in execution order, so that all earlier results are
known. The search is depth-first, and backtracks when a step fails.

To find a capability, the goal is split into parts at `and` or commas. Each part's first word names an action, and the words
after a preposition are data. The capability's name or description must contain every action. It must also contain at least the
fraction COVERAGE_MIN of all words that are not data.

"A, then B" always becomes separate steps, and B must use the result of an earlier step. These rules deliberately refuse some
goals that a person would understand. A wrong plan costs money, whereas a refusal tells the user which words to change.

Equal goals, methods, capabilities and inputs give equal plans. DEPTH_MAX and SEARCH_MAX limit the search, and the error says so
if a limit was reached.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from ...base.formats.json_schema import Compatibility, compatibility, items_of, list_of
from ...base.formats.text_file import nearest
from ...errors import AIPError, PlanInvalid, UsageError
from ...storage.settings import DEFAULT_LIMITS, Limits
from ..expressions.expression import Template
from ..parse import check, parse
from ..parse.check import VOTE_OUTPUT
from ..parse.problem import Problem
from ..plan import Plan
from .arguments import ArgumentBuilder, data_in, given_input, means_several, schema_of
from .capabilities import Capabilities, Capability
from .draft import Draft, DraftTask, Result, as_yaml, plan_name, read_by, rewired
from .goal_text import WordIndex, WordMatch, actions, core, has_parts, is_sequence, one_sentence, pieces
from .methods import GOAL_CHARS_MAX, Method, Reading, Step, StepKind, filled, name_of, read, templates

WAYS_MAX = 20  # The maximum number of candidate plans that are checked for one goal.
NEAREST_SHOWN_MAX = 3
FILE = "plan.yaml"


class NoMethod(PlanInvalid):
    """The planner found no plan for the goal.

    `details` lists the `nearest` methods, the `missing` capabilities, and the `refused` ones with reasons.
    """

    code = "plan.invalid.no_method"


@dataclass(frozen=True, slots=True)
class MadePlan:
    """A plan that has passed the checks. `notes` names the methods that were used, `unused` the inputs that no task reads."""

    text: str
    plan: Plan
    notes: tuple[str, ...]
    unused: tuple[str, ...]


def make(
    goal: str,
    capabilities: Capabilities,
    methods: Sequence[Method] = (),
    given: Mapping[str, Any] | None = None,
    *,
    template: str | None = None,
    limits: Limits = DEFAULT_LIMITS,
) -> MadePlan:
    """Make a plan for a goal. Raises `NoMethod`, or `UsageError` if the goal is empty or too long."""
    goal, as_given = one_sentence(goal), " ".join(goal.split())
    given = given or {}
    if not goal or len(goal) > GOAL_CHARS_MAX:
        raise UsageError(
            f"a goal must have 1 to {GOAL_CHARS_MAX} characters, not {len(goal)}",
            hint='write what is to be done: aip plan make "find pages about bees, then summarise them"',
        )
    available = [*methods, *templates()]
    search = Decomposer(
        capabilities, available if template is None else [only(available, template), *available], given
    )
    if template is not None and not any(reading.method.name == template for reading in search.readings(goal)):
        forms = "; ".join(only(available, template).patterns[:NEAREST_SHOWN_MAX])
        raise NoMethod(f"the goal does not match the method {template}", hint=f"write it like this: {forms}")
    problems: list[Problem] = []
    for number, (draft, result) in enumerate(search.ways(goal)):
        if number >= WAYS_MAX:
            break
        if template is not None and not any(note.startswith(f"method {template} ") for note in draft.notes):
            continue
        text = _text(as_given, draft, result)
        plan = checked_plan(text, capabilities, limits)
        if isinstance(plan, list):
            problems = problems or plan
            continue
        unused = tuple(name for name in given if name not in plan.inputs)
        return MadePlan(text, plan, draft.notes, unused)
    raise _no_method(as_given, available, search, problems)


def checked_plan(
    text: str, capabilities: Capabilities, limits: Limits = DEFAULT_LIMITS
) -> Plan | list[Problem]:
    """Parse and check a generated plan like a hand-written one. Return the plan, or else its problems."""
    try:
        plan = parse(text.encode(), FILE, limits)
    except PlanInvalid as error:
        return [Problem(**fields) for fields in error.details.get("problems", [])]
    return check(plan, manifests_of(capabilities)) or plan


def only(methods: Sequence[Method], name: str) -> Method:
    """Return the method with this name. Raises `UsageError` if there is none."""
    for method in methods:
        if method.name == name:
            return method
    names = [method.name for method in methods]
    raise UsageError(
        f"there is no template or method {name!r}", hint=nearest(name, names) or f"known: {', '.join(names)}"
    )


def manifests_of(capabilities: Capabilities) -> dict[str, dict[str, Any]]:
    """Build the agents' manifests from their capabilities, for `parse.check`."""
    manifests: dict[str, dict[str, Any]] = {}
    for capability in capabilities:
        if capability.agent is not None:
            manifest = manifests.setdefault(capability.agent, {"capabilities": {}})
            manifest["capabilities"][capability.name] = {
                "input": capability.takes,
                "output": capability.gives,
            }
    return manifests


def _text(goal: str, draft: Draft, result: Result) -> str:
    head = [f"Goal: {goal}", "Made by `aip plan make`; each task says why it is there."]
    return as_yaml(draft, plan_name(goal), {"result": result.whole}, head)


def _no_method(
    goal: str, methods: Sequence[Method], search: Decomposer, problems: Sequence[Problem]
) -> NoMethod:
    near = WordIndex({method.name: method.texts for method in methods if not method.shipped}).search(goal)
    by_name = {method.name: method for method in methods}
    closest = [
        {"method": fit.name, "goal": list(by_name[fit.name].patterns[:1]), "knows": list(fit.matched)}
        for fit in near[:NEAREST_SHOWN_MAX]
    ]
    failures = search.failures
    reasons = [*(f"missing: {name}" for name in failures.missing), *failures.refused]
    if failures.exhausted:
        reasons.insert(0, f"the search ended early: {failures.exhausted}")
    reasons += [f"nearest method: {entry['method']} ({'; '.join(entry['goal'])})" for entry in closest]
    reasons += [str(problem) for problem in problems]
    return NoMethod(
        "no method for this goal",
        hint="use the words of the agents' capabilities, put data in quotes, add a method to methods.yaml, or use --model",
        goal=goal,
        nearest=closest,
        missing=list(failures.missing),
        refused=list(failures.refused),
        problems=reasons,
        invalid=[asdict(problem) for problem in problems],
    )


DEPTH_MAX = 24  # The maximum nesting depth of goals. A sequence of n steps is n levels deep.
SEARCH_MAX = 5_000  # The maximum number of alternatives that are tried. This many take a few seconds.
TASKS_MAX = 200
CANDIDATES_MAX = 4  # The maximum number of capabilities that are tried for one phrase, best match first.
COVERAGE_MIN = 0.6


@dataclass(slots=True)
class Failures:
    """The reasons why alternatives were rejected, without duplicates and in the order of discovery."""

    missing: dict[str, None] = field(default_factory=dict)
    refused: dict[str, None] = field(default_factory=dict)
    exhausted: str = ""


class Decomposer:
    """One search for a plan."""

    def __init__(
        self, capabilities: Capabilities, methods: Sequence[Method], given: Mapping[str, Any]
    ) -> None:
        self._capabilities = capabilities
        self._methods = methods
        self._given = given
        self._steps_left = SEARCH_MAX
        self.failures = Failures()

    def ways(self, goal: str) -> Iterator[tuple[Draft, Result]]:
        yield from self._goal(goal, Draft(), 0)

    # Goals

    def _goal(self, goal: str, draft: Draft, depth: int) -> Iterator[tuple[Draft, Result]]:
        if depth > DEPTH_MAX:
            self.failures.exhausted = f"the goal has steps within steps, more than {DEPTH_MAX} deep"
            return
        for reading in self.readings(goal):
            if self._applies(reading) and self._go_on():
                yield from self._method(reading, draft, depth)
        phrase = core(goal)
        if is_sequence(phrase):
            self._refuse(f'"{phrase}": several steps cannot be one capability')
            return
        yield from self._capability(Step("", StepKind.FIND, phrase), phrase, {}, draft)

    def readings(self, goal: str) -> list[Reading]:
        """Return the methods that match the goal: the user's own first, then the most specific, then in file order."""
        readings = [reading for method in self._methods if (reading := read(method, goal)) is not None]
        return sorted(readings, key=lambda reading: (reading.method.shipped, -reading.weight))

    def _applies(self, reading: Reading) -> bool:
        method = reading.method
        missing = [name for name in method.needs if name not in self._capabilities.names]
        for name in missing:
            self.failures.missing[f"{name} (method {method.name} needs it)"] = None
        if missing or method.condition is None:
            return not missing
        try:
            holds = Template(method.condition).evaluate({"inputs": {**reading.slots, **self._given}})
        except AIPError as error:
            self._refuse(f"method {method.name}: its `if` cannot be evaluated: {error.message}")
            return False
        if holds is not True:
            self._refuse(f"method {method.name}: its `if` is false")
        return holds is True

    def _go_on(self) -> bool:
        self._steps_left -= 1
        if self._steps_left <= 0:
            self.failures.exhausted = f"more than {SEARCH_MAX} ways to try"
        return self._steps_left > 0

    def _refuse(self, why: str) -> None:
        self.failures.refused[why] = None

    # Methods

    def _method(self, reading: Reading, draft: Draft, depth: int) -> Iterator[tuple[Draft, Result]]:
        method = reading.method
        for name, schema in _named(method.inputs, reading.slots).items():
            draft = draft.with_input(name, given_input(self._given[name]) if name in self._given else schema)
        origin = "shipped" if method.shipped else method.place
        draft = draft.with_notes(f"method {method.name} ({origin})")
        yield from self._steps(reading, 0, {}, draft, depth)

    def _steps(
        self, reading: Reading, index: int, results: Mapping[str, Result], draft: Draft, depth: int
    ) -> Iterator[tuple[Draft, Result]]:
        method = reading.method
        if index == len(method.steps):
            yield self._outcome(reading, results, draft)
            return
        step = method.steps[index]
        phrase = _phrase(step.text, reading)
        filled_step = replace(step, text=phrase, keys=filled(dict(step.keys), reading.slots))
        options: Iterator[tuple[Draft, Result]]
        if step.kind is StepKind.GOAL:
            options = self._goal(phrase, draft, depth + 1)
        elif step.kind is StepKind.GATE:
            options = iter([self._gate(filled_step, results, draft)])
        else:
            options = self._capability(filled_step, phrase, results, draft, method)
        for then, result in options:
            yield from self._steps(reading, index + 1, {**results, step.name: result}, then, depth)

    def _outcome(self, reading: Reading, results: Mapping[str, Result], draft: Draft) -> tuple[Draft, Result]:
        output = filled(reading.method.output, reading.slots)
        if output in results:
            return replace(draft, last=results[output]), results[output]
        behind = read_by(output, results)
        expression = rewired(output, results).strip().removeprefix("${{").removesuffix("}}").strip()
        kinds = {repr(source.gives): source.gives for source in behind}
        gives = next(iter(kinds.values())) if len(kinds) == 1 else True
        last = behind[-1].task if behind else (draft.tasks[-1].name if draft.tasks else "")
        result = Result(" ".join(expression.split()), gives, last, when="none_failed")
        return replace(draft, last=result), result

    def _gate(self, step: Step, results: Mapping[str, Result], draft: Draft) -> tuple[Draft, Result]:
        name = draft.free_name(step.name)
        keys = rewired(dict(step.keys), results)
        if "needs" not in keys and draft.last is not None:
            keys["needs"] = [draft.last.task]
        keys["needs"] = [results[need].task if need in results else need for need in keys.get("needs", [])]
        if not keys["needs"]:
            del keys["needs"]
        decision = Result(f"tasks.{name}.output", {"type": "object"}, name)
        task = DraftTask(name, keys, ("a person decides here",))
        # The step after a gate uses the result of the step before the gate.
        return draft.with_task(task, draft.last or decision), decision

    # Capabilities

    def _capability(
        self,
        step: Step,
        phrase: str,
        results: Mapping[str, Result],
        draft: Draft,
        method: Method | None = None,
    ) -> Iterator[tuple[Draft, Result]]:
        """Yield the ways to implement a step with a single capability, best first."""
        if len(draft.tasks) >= TASKS_MAX:
            self.failures.exhausted = f"more than {TASKS_MAX} tasks"
            return
        if step.kind is StepKind.CAPABILITY:
            capabilities = self._capabilities.named(step.text)
            whose = f"named by method {method.name}" if method else "named"
            candidates = [(capability, whose, list[Any]()) for capability in capabilities]
            if not capabilities:
                self.failures.missing[f"{step.text} ({whose})"] = None
        else:
            candidates = self._near(phrase)
        for capability, why, data in _best_answer_first(candidates, step.gives):
            if self._go_on() and (way := self._task(step, capability, why, data, results, draft)) is not None:
                yield way

    def _near(self, phrase: str) -> list[tuple[Capability, str, list[Any]]]:
        parts = actions(phrase, self._given, self._capabilities.words.knows)
        near = self._capabilities.near(" ".join(word for part in parts for word in part) or phrase)
        candidates: list[tuple[Capability, str, list[Any]]] = []
        for index, (capability, fit) in enumerate(near[:CANDIDATES_MAX]):
            if (unknown := misfit(parts, fit)) is None:
                after = near[index + 1 :]
                other = f"; next {after[0][0].name} {after[0][1].score:.1f}" if after else ""
                matched = ", ".join(dict.fromkeys(fit.matched))
                why = f'fits "{phrase}" by {matched} (score {fit.score:.1f}{other})'
                candidates.append((capability, why, data_in(pieces(phrase, self._given), capability)))
            elif index == 0:
                self._refuse(f'"{phrase}": nearest is {capability.name}, which does not have {unknown}')
        if not near:
            self.failures.missing[f'a capability to "{phrase}"'] = None
        elif not candidates:
            self.failures.missing[f'a capability to "{phrase}" (nearest: {near[0][0].name})'] = None
        return candidates

    def _task(
        self,
        step: Step,
        capability: Capability,
        why: str,
        said: list[Any],
        results: Mapping[str, Result],
        draft: Draft,
    ) -> tuple[Draft, Result] | None:
        if step.gives is not None and compatibility(capability.gives, step.gives) is Compatibility.NEVER:
            self._refuse(f"{capability.name} does not give what step {step.name} asks for")
            return None
        keys = dict(step.keys)
        written = rewired(keys.pop("with", {}), results)
        read = read_by(step.keys, results)
        several = step.kind is StepKind.CAPABILITY or means_several(step.text)
        feed = ArgumentBuilder(capability, draft, results, list(said), self._given, several)
        if "for_each" in keys:
            feed.for_each = rewired(keys.pop("for_each"), results)
            feed.item = _item_schema(feed.for_each, results, draft)
        if problem := feed.find(written):
            self._refuse(problem)
            return None
        if feed.unused and step.kind is StepKind.FIND and has_parts(step.text):
            # Refuse to drop values that the goal lists: a plan for `greet Ada and Bob` must not greet only Ada.
            self._refuse(f"{capability.name} takes one value, and not also {', '.join(feed.unused)}")
            return None
        if problem := _left_alone(step, feed, read, keys, draft):
            self._refuse(problem)
            return None
        name = draft.free_name(step.name or capability.name.rpartition(".")[2])
        if draft.tasks and "gate" in draft.tasks[-1].keys and "needs" not in keys:
            keys["needs"] = [draft.tasks[-1].name]
        task_keys = _keys(capability, feed, rewired(keys, results), [*read, *feed.read], results)
        voters = (keys.get("assign") or {}).get("voters", 1)
        grown = feed.draft
        if capability.agent is not None:
            grown = grown.with_agent(
                capability.agent, capability.use, voters if isinstance(voters, int) else 1
            )
        elif "assign" in keys:
            self._refuse(f"{capability.name}: a vote needs a named agent; plan from agents, not the registry")
            return None
        comments = [f"{capability.name} {why}", *feed.comments]
        comments += [f"in the goal, but not used: {value}" for value in feed.unused]
        if guessed := ", ".join(f"{key}={value}" for key, value in feed.by_order.items()):
            grown = grown.with_notes(
                f"warning: {name} gets {guessed} by the order of the goal's values, not by the "
                "words beside them; check this, or name each value with -i NAME=VALUE"
            )
        dropped = [value for value in feed.unused if value not in feed.arguments]
        grown = grown.with_notes(*(f"warning: {name} does not use {value}" for value in dropped))
        gives = VOTE_OUTPUT if "assign" in keys else capability.gives
        if feed.for_each is not None:
            gives = list_of(gives)
        result = Result(f"tasks.{name}.output", gives, name)
        return grown.with_task(DraftTask(name, task_keys, tuple(comments)), result), result


def misfit(parts: Sequence[Sequence[str]], fit: WordMatch) -> str | None:
    """Return None if the match `fit` covers enough of the phrase's words in `parts`, or else the unmatched words as text."""
    matched = set(fit.matched)
    head = [word for part in parts for word in part]
    if not head:
        return "any of its words"
    missing = [word for word in head if word not in matched]
    if any(part[0] not in matched for part in parts) or len(missing) > (1 - COVERAGE_MIN) * len(head):
        return ", ".join(missing)
    return None


def _keys(
    capability: Capability,
    feed: ArgumentBuilder,
    keys: dict[str, Any],
    read: Sequence[Result],
    results: Mapping[str, Result],
) -> dict[str, Any]:
    """Return the task's keys for plan.yaml, in the usual order."""
    ordered: dict[str, Any] = {}
    if feed.for_each is not None:
        ordered["for_each"] = feed.for_each
    if capability.agent is not None:
        ordered["agent"] = capability.agent
    ordered["capability"] = capability.name
    if feed.arguments:
        ordered["with"] = feed.arguments
    if "needs" in keys:
        keys["needs"] = [results[need].task if need in results else need for need in keys["needs"]]
    if "when" not in keys and any(result.when for result in read):
        keys["when"] = next(result.when for result in read if result.when)
    return ordered | keys


def _left_alone(
    step: Step, feed: ArgumentBuilder, read: Sequence[Result], keys: dict[str, Any], draft: Draft
) -> str:
    """Return an error message if `step` follows another step but reads no earlier result, and otherwise "".

    The goal "A, then B" implies that B uses A's result, so two unrelated tasks would not achieve it. There are two exceptions.
    If B has no required parameters, this adds `needs: [A]` to `keys`, the settings of B's task. If the step names its
    capability explicitly, it is not checked, because its author has chosen the order.
    """
    if step.kind is not StepKind.FIND or draft.last is None or read or feed.read or "needs" in keys:
        return ""
    if feed.capability.required:
        return f"{feed.capability.name} uses nothing of the result of {draft.last.task}"
    keys["needs"] = [draft.last.task]
    return ""


def _best_answer_first(
    candidates: Sequence[tuple[Capability, str, list[Any]]], gives: Any
) -> list[tuple[Capability, str, list[Any]]]:
    """Sort `candidates` so that capabilities whose results always match the schema `gives` come first."""
    if gives is None:
        return list(candidates)
    return sorted(candidates, key=lambda candidate: -compatibility(candidate[0].gives, gives))


def _item_schema(for_each: Any, results: Mapping[str, Result], draft: Draft) -> Any:
    """Return the schema of the items of a `for_each`, or True if it is unknown."""
    if isinstance(for_each, list):
        kinds = {repr(schema_of(item)): schema_of(item) for item in for_each}
        return next(iter(kinds.values())) if len(kinds) == 1 else True
    for result in [*results.values(), *([draft.last] if draft.last else [])]:
        if for_each == result.whole and (item := items_of(result.gives)) is not None:
            return item
    match = re.fullmatch(r"\$\{\{\s*inputs\.(\w+)\s*\}\}", str(for_each))
    schema = draft.inputs.get(match[1], {}) if match else {}
    return schema.get("items", True)


def _phrase(text: str, reading: Reading) -> str:
    """Replace each `{name}` placeholder in `text` with the words of the goal that it matched in `reading`.

    Quotation marks are kept, so that quoted words still count as data.
    """
    for name, slot in reading.slots.items():
        text = text.replace("{" + name + "}", slot)
    return text


def _named(inputs: Mapping[str, Any], slots: Mapping[str, str]) -> dict[str, Any]:
    """Return `inputs` with each `{slot}` placeholder filled from `slots`. In an input's name, the text becomes an identifier."""
    names = {slot: name_of(text) for slot, text in slots.items()}
    return {filled(name, names): filled(schema, slots) for name, schema in inputs.items()}
