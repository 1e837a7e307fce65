"""Evaluates a run's expressions, builds the arguments of its attempts, and validates their results.

Expressions can read `inputs`, `run` and `tasks`, and in a `for_each` also `item` and `index`. These variables form a task's
*scope*. In a scope, `tasks` holds only the tasks that the expressions name. Those tasks are dependencies and have already
ended, so their values cannot change. A scope is built once per task, and again when a person retries the task. It consists of
recorded values only, so it has the same content after a crash.

    `tasks.NAME.status`          kind of task       `tasks.NAME.output`
    succeeded                    an ordinary task   its result
    succeeded                    `for_each`         the list of results, in the order of the items (also as `outputs`)
    succeeded                    a vote             the tally; with `for_each`, the list of tallies
    succeeded                    a gate             the person's decision
    failed, skipped, cancelled   any                null

A failed or cancelled `for_each` shows its list to its own compensation only, with null for each item that has not finished.

The agent of the task NAME may add tasks to the run. `tasks.NAME.added` maps their names to their `output` and `status`, once
they have ended. Dependants of NAME also wait for the added tasks, and so see all of them.

`check_result` checks each attempt's answer against its task's `output.schema` and `output.files`. So each `for_each` item and
each voter's answer is checked separately. An invalid answer is never passed on. It fails the attempt with a transient error,
and the task's `retry` setting applies.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

import msgspec

from ...base.formats.json_schema import Violation, json_pointer, violations
from ...errors import AgentFailed, AIPError, Corrupt, InvalidPayload, UserError
from ...runtime import codec
from ...storage.settings import Limits
from .. import vote
from ..artifact import ArtifactRef
from ..expressions.expression import EFFORT, Template
from ..plan import OutputRule, Role, Vote, reads_items, why_not_across_runs, why_not_undone_by_item
from .run_events import Value
from .run_lifecycle import TaskState
from .run_state import Run
from .run_tasks import COMPENSATION_SUFFIX, TaskRun

# The maximum length of an idempotency key. Receivers store these keys to recognise repeats, so they must be short.
IDEMPOTENCY_KEY_CHARS_MAX = 512
# A file name must be a single path segment, so that no file escapes its folder.
FILE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_. +-]{0,199}\Z")
# A run measures its CPU use in steps of expression evaluation. Starting an attempt counts as START_STEPS steps, plus one step
# per STEP_BYTES bytes of arguments.
START_STEPS, STEP_BYTES = 100, 16

_encoder = msgspec.msgpack.Encoder(order="deterministic")


class ResultExpired(UserError):
    """A retry needs a result that was deleted after its `output.ttl`."""

    code = "result.expired"


class OutputInvalid(AgentFailed):
    """An agent's answer does not match its task's `output`. Details: `pointer` (RFC 6901) to the invalid value, `position` of
    the rule in the plan.
    """

    code = "agent.output_invalid"
    default_hint = (
        "the agent's answer does not match the task's `output`: correct the agent, or change the schema"
    )


# A function that loads an artifact, and may cache it. If it raises `AIPError`, the task that needed the artifact fails.
Load = Callable[[ArtifactRef], Any]


class Scopes:
    """Builds and caches the variables that the expressions of running tasks can read."""

    def __init__(self, run: Run, load: Load, limits: Limits) -> None:
        self._run = run
        self._load = load
        self._limits = limits
        self._bases: dict[int, dict[str, Any]] = {}
        self._items: dict[int, list[Any]] = {}
        self._inputs: Any = None

    def open(self, value: Value) -> Any:
        return self._load(value) if isinstance(value, ArtifactRef) else codec.decode_exact(value)

    def forget(self, task: TaskRun) -> None:
        self._bases.pop(task.number, None)
        self._items.pop(task.number, None)

    # What expressions see

    def base(self, task: TaskRun) -> dict[str, Any]:
        """Return the variables that the task's expressions can read, without `item` and `index`."""
        base = self._bases.get(task.number)
        if base is None:
            names = {name for template in _templates(task) for name in template.tasks}
            if task.spec.role not in (Role.UNDO, Role.CLOSE):
                base = self._scope({need.name: self._seen(need) for need in task.needs if need.name in names})
            # `compensate` and `finally` tasks start after all ordinary tasks have ended, so they can read any task.
            else:
                tasks, undone = self._run.tasks, task.name.removesuffix(COMPENSATION_SUFFIX)
                base = self._scope({name: self._seen(tasks[name], name == undone) for name in sorted(names)})
                assert self._run.verdict is not None
                state, error = self._run.verdict
                base["run"] |= {
                    "state": str(state),
                    "error": None if error is None else {"code": error.code, "message": error.message},
                }
                if undone != task.name and tasks[undone].state is not TaskState.SUCCEEDED:
                    self._refuse_undoing_all(tasks[undone], task.spec.arguments.evaluate(base), base)
            self._bases[task.number] = base
        return base

    def _refuse_undoing_all(self, task: TaskRun, arguments: Any, scope: dict[str, Any]) -> None:
        """Raise `InvalidPayload` if the compensation of a half-finished task could not tell which items to undo.

        The check of a plan cannot see that a list is a copy of the items, so here any list among the `arguments` counts as one.
        """
        spec, outputs, keys = task.spec, scope["tasks"].get(task.name, {}).get("outputs", []), set[str]()
        with suppress(ResultExpired):
            keys = {item for item in self.items(task) if isinstance(item, str)}
        has_items = reads_items(spec) or any(_has_list(value, outputs, keys) for value in arguments.values())
        reason = why_not_undone_by_item(spec, has_items)
        if reason is None and has_items:
            nulls = (item for item, output in enumerate(outputs) if output is None)
            if any(task.is_finished(item * spec.voter_count) for item in nulls):
                reason = (
                    f"a finished item of {task.name} has returned null, so its compensation would take it for unfinished",
                    f"undo the finished items by hand, and let {spec.capability} return a result",
                )
        if reason is not None:
            raise InvalidPayload(reason[0], hint=reason[1], position=str(spec.position))

    def unit(self, task: TaskRun, unit: int, attempt: int) -> dict[str, Any]:
        """Return the expression variables for an attempt.

        In a `for_each`, `unit` is the call's number, which determines `item` and `index`.
        """
        base = self.base(task)
        if attempt > 1:
            base = {**base, "run": {**base["run"], "attempt": attempt}}
        if task.spec.for_each is None:
            return base
        item = task.spec.item_of(unit)
        return {**base, "item": self.items(task)[item], "index": item}

    def items(self, task: TaskRun) -> list[Any]:
        """Evaluate the task's `for_each` into its items. Raises `InvalidPayload` if the value is not a list or is too long."""
        items = self._items.get(task.number)
        if items is None:
            assert task.spec.for_each is not None
            value = task.spec.for_each.evaluate(self.base(task))
            if not isinstance(value, list | tuple):
                raise InvalidPayload(
                    f"for_each of task {task.name} is a {type(value).__name__}, not a list",
                    position=str(task.spec.position),
                )
            voters = task.spec.voter_count
            # `fan_out_max` limits the number of calls, and each item needs one call per voter.
            items_max = self._limits.fan_out_max // voters
            if len(value) > items_max:
                raise InvalidPayload(
                    f"for_each of task {task.name} has {len(value)} items; the limit is {items_max}"
                    + (f" with {voters} voters" if task.spec.vote else ""),
                    hint="group the work, so that each item is a part of the list",
                    position=str(task.spec.position),
                )
            items = self._items[task.number] = list(value)
        return items

    def _scope(self, tasks: dict[str, Any]) -> dict[str, Any]:
        if self._inputs is None:
            self._inputs = self.open(self._run.inputs)
        run = {"id": self._run.id, "plan": self._run.plan.name, "attempt": 1}
        return {"inputs": self._inputs, "run": run, "tasks": tasks}

    def _seen(self, task: TaskRun, is_for_undoing: bool = False) -> dict[str, Any]:
        """Return the value of `tasks.NAME` for this task."""
        output = self.output(task, is_for_undoing)
        seen = {"output": output, "status": str(task.state)}
        if task.spec.for_each is not None:
            seen["outputs"] = output
        seen["added"] = {
            added.name: {"output": self.output(added), "status": str(added.state)}
            for added in task.added
            if added.spec.role is Role.WORK and added.state.terminal
        }
        return seen

    # The inputs of an attempt

    def arguments(self, task: TaskRun, unit: int, attempt: int) -> tuple[Any, str, bytes]:
        """Return an attempt's arguments, its idempotency key, and the hash of the arguments. Raises `AIPError`.

        An attempt that is repeated after a crash must get the same arguments as before. Otherwise the journal does not match
        the plan, and this raises `Corrupt`.
        """
        if (work := task.cleans) is not None:
            original = self.arguments(self._run.tasks[work.task], work.unit, work.number)
            if original[2] != work.arguments_sha256:
                raise Corrupt(
                    f"the arguments of clean-up task {task.name} differ from those recorded for the original attempt"
                )
            return original
        scope = self.unit(task, unit, attempt)
        arguments = task.spec.arguments.evaluate(scope)
        key = self.idempotency_key(task, unit, scope)
        try:
            data = encoded_arguments(arguments)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise InvalidPayload(f"arguments of task {task.name} cannot be serialised: {error}") from None
        EFFORT.steps += START_STEPS + len(data) // STEP_BYTES
        if len(data) > self._limits.payload_bytes_max:
            raise InvalidPayload(
                f"arguments of task {task.name} take {len(data)} bytes; the limit is {self._limits.payload_bytes_max}",
                hint="pass the path of a file, or a part of the value",
            )
        digest = hashlib.sha256(data).digest()
        before = self._run.repeats.get((task.number, unit))
        if before is not None and before.arguments_sha256 != digest:
            raise Corrupt(f"task {task.name} would get different arguments than before the crash")
        return arguments, key, digest

    def idempotency_key(self, task: TaskRun, unit: int, scope: dict[str, Any]) -> str:
        """Return the idempotency key for the task's item or voter number `unit`. All of its attempts share this key.

        The default key changes when a person retries the task, so that the agent does the work again. A key of the plan's own
        changes only after the task's compensation has succeeded, since the agent would otherwise skip the undone work.
        """
        template = task.spec.idempotency_key
        if template is None:
            return default_key(self._run.id, task.name, unit, task.generation_of(unit))
        key = codec.unmarked(template.evaluate(scope))
        if isinstance(key, str) and (reason := why_not_across_runs(task.spec, key)):
            raise InvalidPayload(reason[0], hint=reason[1], position=str(task.spec.position))
        if key and isinstance(key, str):
            key = key_after_undoing(key, self._run.times_undone.get(task.name, 0))
        if not isinstance(key, str) or not 0 < len(key) <= IDEMPOTENCY_KEY_CHARS_MAX:
            raise InvalidPayload(
                f"invalid idempotency_key of task {task.name}: it must be a text of 1 to {IDEMPOTENCY_KEY_CHARS_MAX} characters",
                position=str(task.spec.position),
            )
        return key

    # Results

    def results(self, task: TaskRun) -> list[Any]:
        """Return the result of each unit, with None for a unit that has no result."""
        assert task.units is not None
        return [None if value is None else self.open(value) for value in task.units.values]

    def answers(self, task: TaskRun, item: int) -> list[Any]:
        """Return each voter's answer about the item, with None for a voter that has not answered."""
        assert task.units is not None
        voters = task.spec.voter_count
        values = task.units.values[item * voters : (item + 1) * voters]
        return [None if value is None else codec.unmarked(self.open(value)) for value in values]

    def output(self, task: TaskRun, is_for_undoing: bool = False) -> Any:
        if task.expired:
            raise ResultExpired(
                f"the result of {task.name} was deleted after its output.ttl",
                hint=f"retry from {task.name}, and set a longer output.ttl",
            )
        if task.state is not TaskState.SUCCEEDED and not is_for_undoing:
            return None
        spec = task.spec
        if spec.gate is not None:
            gate = task.gate
            assert gate is not None
            return {"decision": gate.decision, "by": gate.by, "note": gate.note, "at": gate.decided_at_s}
        if spec.vote is not None:
            decisions = self._decisions(task, spec.vote)
            return decisions[0] if spec.for_each is None else decisions
        if spec.for_each is not None:
            return self.results(task)
        assert task.units is not None
        value = task.units.values[0]
        assert value is not None
        return self.open(value)

    def _decisions(self, task: TaskRun, rule: Vote) -> list[dict[str, Any] | None]:
        """Return the outcome of the vote on each item."""
        assert task.votes is not None
        decisions: list[dict[str, Any] | None] = []
        for item, tally in enumerate(task.votes.tallies):
            # An item's vote can be undecided although the task succeeded, if `allow_failures` tolerated that failure.
            if tally is None or tally.decision is None:
                decisions.append(None)
            else:
                decisions.append(vote.output(tally, self.answers(task, item), rule))
        return decisions

    def plan_outputs(self) -> dict[str, Any]:
        """Evaluate the plan's outputs.

        An output may refer to a task that did not succeed. If evaluating such an output fails, its value is null.
        """
        outputs: dict[str, Any] = {}
        for name, template in self._run.plan.outputs.items():
            tasks = [self._run.tasks[mentioned] for mentioned in template.tasks]
            try:
                value = template.evaluate(self._scope({task.name: self._seen(task) for task in tasks}))
                outputs[name] = codec.as_json(value)
            except AIPError:
                if all(task.state is TaskState.SUCCEEDED for task in tasks):
                    raise
                outputs[name] = None
        return outputs


def encoded_arguments(arguments: Any) -> bytes:
    """Encode arguments deterministically, in the form whose SHA-256 is journaled."""
    return _encoder.encode(_with_text_keys(codec.unmarked(arguments)))


def check_result(rule: OutputRule, value: Any) -> AIPError | None:
    """Return the error if the value violates the task's `output` rule, else None."""
    for path, message in chain(violations(value, rule.schema), _file_violations(value, rule.files)):
        pointer = json_pointer(path)
        subject = f"the result at {pointer}" if pointer else "the result"
        return OutputInvalid(f"{subject} {message}", pointer=pointer, position=str(rule.position))
    return None


def _file_violations(value: Any, field: str) -> Iterator[Violation]:
    """Yield the violations in the result's `field`, which must map file names to their text."""
    files = value.get(field) if field and isinstance(value, dict) else None
    if field and not isinstance(files, dict):
        yield (field,), "is not a map of files (texts by file name)"
    for name, text in files.items() if isinstance(files, dict) else ():
        if not isinstance(name, str) or not FILE_NAME.match(name):
            yield (field, str(name)), "is not a valid file name: use letters, digits, blanks and . _ + -"
        elif not isinstance(text, str):
            yield (field, name), "is not a text"


def _has_list(value: Any, outputs: list[Any], keys: set[str]) -> bool:
    """Return whether a value holds a list other than `outputs`, or a map with one of `keys`."""
    if isinstance(value, dict):
        return not keys.isdisjoint(value) or any(_has_list(inner, outputs, keys) for inner in value.values())
    return isinstance(value, list | tuple) and bool(value) and value != outputs


def _templates(task: TaskRun) -> list[Template]:
    spec = task.spec
    gate = spec.gate.question if spec.gate else None
    templates = (spec.arguments, spec.condition, spec.for_each, spec.idempotency_key, gate)
    return [template for template in templates if template is not None]


def _with_text_keys(value: Any) -> Any:
    """Convert all dict keys to strings. Values are hashed with sorted keys, and that sorting fails for other key types."""
    if isinstance(value, dict):
        return {
            key if isinstance(key, str) else f"{type(key).__name__} {key!r}": _with_text_keys(item)
            for key, item in value.items()
        }
    return [_with_text_keys(item) for item in value] if isinstance(value, list | tuple) else value


def key_after_undoing(key: str, times: int) -> str:
    """Return the form that a task's own idempotency key has after the task was undone so many times."""
    return f"{key}/u{times}" if times else key


def default_key(run: str, task: str, unit: int, generation: int) -> str:
    """Return the default idempotency key of call number `unit` of a task. `generation` grows when a person retries the task."""
    return f"{run}/{task}/{unit}" + ("" if generation == 1 else f"/g{generation}")
