"""Decides whether a repeated effect is a retry or a new effect, if it has no explicit idempotency key (semantics E2′).

    for month in range(3):                for attempt in range(3):
        await ctx.effect("pay", pay)          try:
        await ctx.sleep("30d")                    await ctx.effect("pay", pay)
                                                  return await ctx.call("depot", "ship")
                                              except AgentFailed: ...

The left loop means to pay three times, and the right loop only once. To tell them apart, AIP finds the innermost frame that
both effects share. That frame's source shows whether a failure can have caused the repetition.

A `try` is a *retry block* if its success leaves the loop or sets a variable that the loop tests. The second effect is
performed, or it reuses the first effect's result. In an ambiguous case the work stops. An empty cell below means that run-time
events do not matter:

    the code between the two effects has          at run time                       the second effect
    no retry block                                                                  is performed
    a retry block                                 a step failed                     reuses the result
    a retry block that only a failure can repeat                                    reuses the result
    a retry block in which only steps can fail    no step failed                    is performed
    a retry block in which other code can fail                                      stops the work
    a step whose result can end the loop          there was no wait                 reuses the result
    a step whose result can end the loop          code slept for less than an hour  stops the work
    a retry block                                 a wait timed out or was cancelled stops the work: it may be a recurring effect
    a retry block that may not end its loop       code slept for an hour or more    stops the work: it may be a recurring effect
"""

from __future__ import annotations

import ast
import dis
import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from types import CodeType, FrameType
from typing import Literal, NamedTuple

from ..durable.api_versions import Line
from ..durable.introspection import CODES_MAX
from .fingerprints import numbers_of
from .source import LOOPS, called, end, in_function, path_to, start, walk

Verdict = Literal["again", "retry", "unknown"]

_STEPS = (
    "effect",
    "step",
    "call",
    "call_own",
    "tell",
    "send",
    "sleep",
    "wait_for_event",
    "question",
    "checkpoint",
)
_HARMLESS = (*_STEPS, "append", "print", "info", "debug", "progress")
_RETRYING = re.compile(r"(?i)retry|attempt")  # Matches retry libraries, such as tenacity's `with attempt:`.


class Between(NamedTuple):
    """What happened between two equal effects: a failure, a short or long sleep, an event or question, or a timed-out wait."""

    failure: bool
    pause: bool
    period: bool
    answer: bool
    lapse: bool

    @property
    def has_failed(self) -> bool:
        return self.failure or self.lapse


def judge(
    first: Sequence[Line],
    second: Sequence[Line],
    between: Between,
    numbers: Mapping[FrameType, Mapping[str, int]],
) -> tuple[Verdict, FrameType | None]:
    """Decide whether the second of two equal effects is a retry. Return the verdict, and the frame whose source decided it.

    `first` and `second` are the call stacks of the two effects, innermost first. `numbers` holds each frame's integer variables
    and container lengths at the time of the first effect.
    """
    offsets = dict(first)
    shared = [(frame, offsets[frame], offset) for frame, offset in second if frame in offsets]
    if not shared:
        return "retry" if between.failure and not between.lapse else "unknown", None
    frame, before, now = shared[0]
    then, today = numbers.get(frame, {}), numbers_of(frame)
    counted = frozenset(name for name, number in then.items() if today.get(name) != number)
    verdict = _judge(frame.f_code, frame.f_code.co_filename, before, now, between, counted, frozenset(then))
    return "unknown" if verdict == "retry" and between.lapse else verdict, frame


@functools.lru_cache(CODES_MAX)
def _judge(
    code: CodeType,
    file: str,
    before: int,
    now: int,
    between: Between,
    counted: frozenset[str],
    measured: frozenset[str],
) -> Verdict:
    """Return whether the second of two equal effects is a retry. `before` and `now` are their bytecode offsets in `code`.

    `measured` names the integer variables and container lengths that are tracked. `counted` names those that changed between
    the two effects.
    """
    first, second = in_function(path_to(code, before)), in_function(path_to(code, now))
    if not first or not second:
        catches = any(op.opname == "PUSH_EXC_INFO" for op in dis.get_instructions(code))
        return "again" if not catches else "retry" if between.has_failed else "unknown"
    pair = _Pair(code, first, second[-1], between, counted)
    for block in walk(ast.iter_child_nodes(pair.around)):
        if (handlers := _handlers(block)) is not None and (verdict := pair.by_block(block, handlers)):
            return verdict
    return pair.by_loop(measured) if pair.loops else "unknown" if pair.verdicts else "again"


class _Pair:
    """The places of two equal effects in one function, `here` and `there`, and the evidence that the second is a retry."""

    def __init__(
        self,
        code: CodeType,
        first: Sequence[ast.AST],
        there: ast.AST,
        between: Between,
        counted: frozenset[str],
    ) -> None:
        self._code, self._between, self._counted = code, between, counted
        self._first, self._here, self._there = first, first[-1], there
        self.loops = [
            node for node in first if isinstance(node, LOOPS) and start(node) <= start(there) < end(node)
        ]
        self.around, self._tested = (self.loops or first)[0], _tested(self.loops)
        self.verdicts: set[Verdict] = set()  # The verdicts that blocks suggest, but do not prove.
        self._is_handled = False  # True if a block may have caught an error between the two effects.

    def by_block(self, block: ast.AST, handlers: Sequence[ast.AST]) -> Verdict | None:
        """Return the verdict that a block with `handlers` proves, or else note the one that it suggests."""
        here, there, body = self._here, self._there, getattr(block, "body", [])
        rest = [node for node in walk(body) if start(node) >= end(here)]
        if not (self.loops or start(there) >= end(body[-1])) or not (rest or block in self._first):
            return None
        self._is_handled = True
        is_within = block in self._first and start(block) < start(there) < end(body[-1])
        if start(there) > start(here):
            if is_within:
                return None  # Both effects are in this `try` body, in order, so no handler ran between them.
            if any(start(handler) <= start(there) < end(handler) for handler in handlers):
                return "retry"
        return self._by_exits(block, handlers, rest, is_within)

    def _by_exits(
        self, block: ast.AST, handlers: Sequence[ast.AST], rest: list[ast.AST], is_within: bool
    ) -> Verdict | None:
        outer = [loop for loop in self.loops if start(loop) < start(block) < end(loop)]
        success = _on_success(block, handlers, outer or [self.around])
        leaves = [node for node in walk(success) if start(node) >= end(self._here) or node in self._first]
        endings = [node for node in leaves if _ends(node, self._tested, outer)]
        if endings and all(getattr(node, "id", "") in self._counted for node in endings):
            return None  # The loop has counted a success, as in `months += 1`, so this is not a retry.
        if not (endings or _is_of_library(self._code, block)):
            self._note_flags(handlers)
            return None
        self._note_failures(block, rest)
        return self._by_retry(
            block, success, endings, is_within, self._leaves_on_success(success, handlers, outer)
        )

    def _leaves_on_success(
        self, success: list[ast.stmt], handlers: Sequence[ast.AST], outer: Sequence[ast.AST]
    ) -> bool:
        skips = any(isinstance(node, ast.Continue) and node not in walk(handlers) for node in walk(outer))
        return len(self.loops) <= 1 and isinstance(success[-1], ast.Break | ast.Return) and not skips

    def _by_retry(
        self,
        block: ast.AST,
        success: list[ast.stmt],
        endings: list[ast.AST],
        is_within: bool,
        is_certain: bool,
    ) -> Verdict | None:
        """Judge a retry block. `is_certain` means that only a failure can repeat it."""
        if is_within and (self._there is not self._here or start(self.loops[-1]) > start(block)):
            # The `try` body performs several effects. After a failure, it is unclear which of them is being retried.
            return "unknown" if self._between.has_failed else None
        if not (self._between.has_failed or is_certain):
            return None
        always_ends = any(
            ending is statement or ending in getattr(statement, "targets", ())
            for ending in endings
            for statement in success
        )
        return "unknown" if self._between.period and endings and not always_ends else "retry"

    def _note_failures(self, block: ast.AST, rest: list[ast.AST]) -> None:
        """Doubt a retry block in which other code than steps can fail."""
        awaited = [called(node) for node in walk([self._here]) if isinstance(node, ast.Call)]
        if any(map(_may_fail, rest)) or (
            block in self._first and not any(name in _STEPS for name in awaited)
        ):
            self.verdicts.add("unknown")

    def _note_flags(self, handlers: Sequence[ast.AST]) -> None:
        """Suggest a retry if a handler sets a variable that the loop tests. A counter may just count errors, though."""
        flags = {ast.unparse(node) for node in walk(handlers) if _sets(node, self._tested)}
        if self._between.has_failed and flags:
            self.verdicts.add("unknown" if flags & self._counted else "retry")

    def by_loop(self, measured: frozenset[str]) -> Verdict:
        """Return the verdict of the innermost loop, if no block has proved one."""
        between, loop = self._between, self.loops[-1]
        if between.has_failed and not self._is_handled and _goes_on_by_result(loop, self._counted):
            return "unknown" if between.period else "retry"
        if between.has_failed and self._is_handled and not self.verdicts:
            self.verdicts.add(_by_progress(loop, self._tested, self._counted, measured, between.period))
        verdicts = self.verdicts - {"again"} or {self._by_later_result()}
        # A retry is certain only if a single loop repeats the same `await`, and no long sleep came between the two effects.
        is_plain = len(self.loops) == 1 and self._there is self._here and not between.period
        return (
            "again" if verdicts == {"again"} else "retry" if verdicts == {"retry"} and is_plain else "unknown"
        )

    def _by_later_result(self) -> Verdict:
        between = self._between
        is_at_once = start(self._there) <= start(self._here) and not (
            between.period or between.answer or between.lapse
        )
        if is_at_once and _goes_on_by_result(self.loops[-1], self._counted, after=self._here):
            return "unknown" if between.pause else "retry"
        return "again"


def _by_progress(
    loop: ast.AST, tested: set[str], counted: frozenset[str], measured: frozenset[str], is_periodic: bool
) -> Verdict:
    """Return "retry" if `loop` is retrying a failed step, "again" if it has moved on to a new step, or else "unknown".

    For example, `while queue:` is retrying if the length of `queue` has not changed. `tested` names the variables in the loop's
    exit conditions. `measured` names the tracked integers and lengths, and `counted` names those that have changed.
    """
    lengths = {f"len({name})" for name in tested} & measured
    is_stuck = bool(lengths) and not lengths & counted
    if not isinstance(loop, ast.While):
        return "unknown" if is_stuck and not is_periodic else "again"
    if not tested or any(isinstance(node, ast.Await) for node in walk([loop.test])):
        return "again"
    if is_stuck:
        return "unknown" if counted & tested else "retry"
    return "again" if is_periodic or counted & (lengths | tested) else "unknown"


def _handlers(block: ast.AST) -> list[ast.AST] | None:
    """Return the handlers after which execution continues; None if the block catches nothing."""
    if isinstance(block, ast.Try | ast.TryStar):
        return [handler for handler in block.handlers if not isinstance(handler.body[-1], ast.Raise)] or None
    if isinstance(block, ast.With | ast.AsyncWith):
        named = " ".join(ast.unparse(item.context_expr) for item in block.items)
        return [] if "suppress" in named or _RETRYING.search(named) else None
    return None


def _on_success(block: ast.AST, handlers: Sequence[ast.AST], loops: Sequence[ast.AST]) -> list[ast.stmt]:
    """Return the statements that an exception in the `try` or `with` statement `block` may skip."""
    skipped: list[ast.stmt] = [*getattr(block, "body", ()), *getattr(block, "orelse", ())]
    if any(isinstance(node, ast.Continue) for node in walk(handlers)):
        skipped += [node for node in getattr(loops[-1], "body", ()) if start(node) > start(block)]
    return skipped


def _is_of_library(code: CodeType, block: ast.AST) -> bool:
    if isinstance(block, ast.With | ast.AsyncWith):
        return any(_RETRYING.search(ast.unparse(item.context_expr)) for item in block.items)
    return "-packages/" in code.co_filename and bool(_RETRYING.search(code.co_qualname))


def _tested(loops: Iterable[ast.AST]) -> set[str]:
    """Return the variables and attributes that the exit conditions of these loops test."""
    tests = [
        node.test
        for node in walk(loops)
        if isinstance(node, ast.While)
        or (
            isinstance(node, ast.If)
            and any(isinstance(part, ast.Break | ast.Return) for part in walk([node]))
        )
    ]
    return {ast.unparse(node) for node in walk(tests) if isinstance(node, ast.Name | ast.Attribute)}


def _sets(node: ast.AST, tested: set[str]) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Store) and ast.unparse(node) in tested


def _ends(node: ast.AST, tested: set[str], loops: Sequence[ast.AST]) -> bool:
    """Return whether a statement ends the innermost of `loops`, rather than a loop nested inside it."""
    if isinstance(node, ast.Break):
        owners = [part for part in walk(loops[:1]) if isinstance(part, LOOPS)]
        return [loop for loop in owners if start(loop) < start(node) < end(loop)][-1:] == [*loops[-1:]]
    return isinstance(node, ast.Return) or _sets(node, tested)


def _may_fail(node: ast.AST) -> bool:
    return isinstance(node, ast.Raise | ast.Assert | ast.Subscript) or (
        isinstance(node, ast.Call) and called(node) not in _HARMLESS
    )


def _goes_on_by_result(loop: ast.AST, counted: frozenset[str], after: ast.AST | None = None) -> bool:
    """Return whether the result of an `await` decides when `loop` ends. The loop's counters, named in `counted`, are ignored.

    If `after` is given, only an `await` behind that node counts. Otherwise only an `await` of an author's helper function
    counts. Such a helper may catch a step's failure and report the failure in its result.
    """

    def decides(node: ast.AST) -> bool:
        if after is not None:
            return isinstance(node, ast.Await) and start(node) >= end(after)
        return isinstance(node, ast.Await) and not (
            isinstance(node.value, ast.Call) and called(node.value) in _STEPS
        )

    statements = [node for node in walk([loop]) if isinstance(node, ast.If | ast.While | ast.Assign)]
    tested = _tested([loop]) - counted
    # If the loop body ends in `break` or `return`, then a conditional `continue` also decides whether the loop ends.
    skips = ast.Continue if isinstance(getattr(loop, "body", [loop])[-1], ast.Break | ast.Return) else ()
    for statement in statements:
        parts = list(walk([statement] if isinstance(statement, ast.Assign) else [statement.test]))
        if any(map(decides, parts)) and (
            any(_sets(node, tested) for node in parts)
            or statement is loop
            or (
                isinstance(statement, ast.If)
                and any(_ends(node, set(), [loop]) or isinstance(node, skips) for node in walk([statement]))
            )
        ):
            return True
    return False
