"""Finds the tool calls that a replay would repeat because their outcomes were not recorded.

    kind of call                                    how it is detected
    an interrupted call of a framework's tool       its step has begun and not ended
    a call that the code has cancelled              its step is cancelled, and no equal step has been held in doubt since
    a call that the author's code runs itself       a step announces the call (`HANDED`), and no step for the tool follows

A step counts as a call of a tool if the tool's name appears in the step's name or arguments.

`turns/repeated_tools.py` decides whether these calls may run again.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from ...base.ids import capability_name
from ...errors import ApprovalNeeded, EffectInDoubt, UsageError
from .. import codec
from ..transcripts.transcript import ACTS, Step, StepBegun, Transcript
from ..waits import records
from .sequencer import Lane
from .step_request import BY_HAND, CALLBACK, HANDED, Repeat, StepRequest

# The maximum number of groups of consecutive equal tools in a step's name. Beyond it, each tool is listed only once.
ORDERED_MAX = 16
# The maximum number of consecutive calls of one tool to check. The count comes from the agent's code, which may be untrusted.
CALLS_MAX = 1_000
NAME_CHARS_MAX = 256


def handed_name(number: int, tools: Sequence[str]) -> str:
    """Return the name of a `HANDED` step: the tools in call order, each followed by its count if that is above one."""
    names = [re.sub(r"\W|^(?=\d*$)", "_", tool) for tool in tools]
    runs = [(name, len(list(same))) for name, same in groupby(names)]
    counted = runs if len(runs) <= ORDERED_MAX else Counter(names).items()
    return HANDED + ".".join(
        [str(number), *(name if count == 1 else f"{name}.{count}" for name, count in counted)]
    )


class _ToolUse(NamedTuple):
    tool: str
    # The tool call's argument values; known only if the guard has just checked the call.
    values: frozenset[str]


class UnrecordedCalls:
    """Finds the unrecorded tool calls that this attempt would repeat, given the earlier attempts in `before`."""

    def __init__(self, before: Transcript) -> None:
        error = before.outcome.error if before.outcome else None
        self._asked_about = {str(record.details.get("key")) for record in records(error)} if error else set()
        self._handed = _handed(before)
        # These calls may lie inside a step that a replay skips, such as a graph's node.
        self.cancelled = _cancelled(before)
        # The step sequences whose latest step calls or authorises a tool.
        self._after_tool: set[Lane] = set()
        # For each lane, a tool that its code executed outside of any step.
        self._by_hand: dict[Lane, str] = {}

    def repeat(self, asked: StepRequest, record: Step | None) -> Repeat | None:
        """Return the tool calls that would run again if the code continued past the step `asked`, or None.

        An earlier attempt may have made these calls, but did not record their outcomes. `record` is the step's record.
        """
        if record is None:
            return None
        if (handed := self._handed.get(record.begun.number)) is not None:
            tools, has_happened = handed
        elif _is_tool(asked) and record.was_cut_off:
            tools, has_happened = [asked.capability], False
        else:
            return None
        key = f"{tools[0]}:{record.begun.key}"
        was_held = record.ended is not None and record.doubt_key == key
        return Repeat(tuple(tools), key, has_happened, was_held or key in self._asked_about)

    def note(self, lane: Lane, asked: StepRequest) -> None:
        """Track whether the code runs a tool outside of any recorded step, which makes a later wait for approval unsafe."""
        if (tool := _marked(asked.name, BY_HAND)) and lane in self._after_tool:
            self._by_hand.setdefault(lane, tool)
        elif _is_tool(asked):
            self._after_tool.add(lane)
        elif not _marked(asked.name, HANDED):
            self._after_tool.discard(lane)

    def cannot_wait(self, asked: StepRequest, error: Exception) -> UsageError | None:
        """Return a `UsageError` if waiting for a tool's approval would make the next attempt repeat an unrecorded call."""
        if not isinstance(error, ApprovalNeeded) or not asked.is_of_framework:
            return None
        for lane, tool in self._by_hand.items():
            if not lane.name or (lane.parent and lane.parent.state == "running"):
                return UsageError(
                    f"{asked.capability} needs an approval, and the work cannot wait for it: "
                    f"its own code has carried out {tool}, and would do that again afterwards",
                    hint="carry out the model's calls in `ctx.effect` or `ctx.step`, or as tools of a framework",
                )
        return None


def _is_tool(asked: StepRequest) -> bool:
    return asked.kind == "call" and asked.has_code


def _cancelled(transcript: Transcript) -> set[tuple[str, bytes]]:
    """Return the capability and arguments of each cancelled call that no person has been asked about."""
    calls = set()
    for step in transcript.steps.values():
        call, outcomes = (
            (step.begun.capability, codec.identity(step.begun.request)),
            [*step.earlier, step.ended],
        )
        if any(ended and ended.error and ended.error.code == EffectInDoubt.code for ended in outcomes):
            calls.discard(call)
        has_failed = not step.is_open and step.ended is not None and step.ended.error is not None
        if step.begun.kind == "call" and step.cancelled_s is not None and not has_failed:
            calls.add(call)
    return calls


def _marked(name: str, mark: str) -> str:
    """Return the text between the prefix `mark` and the trailing number in a step's `name`; "" if it lacks that prefix."""
    last = name.rpartition("/")[2]
    return last[len(CALLBACK + mark) :].rpartition("-")[0] if last.startswith(CALLBACK + mark) else ""


def _handed(transcript: Transcript) -> dict[int, tuple[list[str], bool]]:
    """Find the tool calls that the code announced but did not record.

    A `HANDED` step announces tool calls, and each call should then get a step of its own. The result maps the announcing step's
    number to a pair. The pair's first item lists the tools without a step. Its second item is true if the code went on to call
    its model.
    """
    lanes = defaultdict[str | None, list[Step]](list)
    for step in transcript.steps.values():
        if not step.is_dropped:
            lanes[step.begun.lane].append(step)
    by_number = {}
    for steps in lanes.values():
        steps.sort(key=lambda step: step.begun_place)
        for at, step in enumerate(steps):
            if _marked(step.begun.name, HANDED):
                calls = _handed_calls(step, steps, at)
                tools, has_happened = _without_steps(
                    step, calls, (steps[index] for index in range(at + 1, len(steps)))
                )
                if tools:
                    by_number[step.begun.number] = list(dict.fromkeys(tools)), has_happened
    return by_number


def _handed_calls(handed: Step, lane: Sequence[Step], at: int) -> list[_ToolUse]:
    tools: list[str] = []
    for word in _marked(handed.begun.name, HANDED).split(".")[1:]:
        tools += tools[-1:] * (min(int(word), CALLS_MAX) - 1) if word.isdecimal() else [word]
    before = [step.begun for step in lane[max(0, at - len(tools)) : at] if step.begun.kind == "call"]
    if [_words(begun.capability) for begun in before] != [*map(_words, tools)]:
        return [_ToolUse(tool, frozenset()) for tool in tools]
    return [_ToolUse(tool, frozenset(_values(begun))) for tool, begun in zip(tools, before, strict=True)]


def _without_steps(handed: Step, calls: list[_ToolUse], later: Iterable[Step]) -> tuple[list[str], bool]:
    left, branch, reached = dict(enumerate(calls)), handed.begun.branch, len(calls)
    for step in later:
        begun = step.begun
        if not left:
            break
        if begun.branch[: len(branch)] != branch:
            continue
        if begun.kind == "model" or _marked(begun.name, BY_HAND):
            return [call.tool for call in left.values()], True
        if begun.kind in ACTS or (begun.kind == "step" and not begun.family.startswith("step aip.")):
            for place in _places(begun, left):
                del left[place]
                # If this step has no outcome, the earlier attempt stopped here. The tool calls that were announced after this
                # one then never ran.
                reached = place if begun.branch == branch and not step.is_replayed else reached
    return [call.tool for place, call in left.items() if place < reached], False


def _places(begun: StepBegun, calls: dict[int, _ToolUse]) -> list[int]:
    """Return the keys in `calls` of the tool calls that the step `begun` has executed.

    If the step's arguments name tools, pick one call for each named tool. Otherwise look for a tool's name in the step's name,
    and pick one call of that tool.
    """
    name = _words(begun.family.removeprefix("step ") if begun.kind == "step" else begun.capability)
    values = _values(begun)
    # Match longer names first (`pay_back` before `pay`), then the call whose arguments the step shares.
    places = sorted(calls, key=lambda at: (-len(calls[at].tool), -len(calls[at].values.intersection(values))))
    matched, named = [], Counter(map(_words, values) if begun.kind != "call" else ())
    for place in places:
        if named[words := _words(calls[place].tool)] > 0:
            named[words] -= 1
            matched.append(place)
    return matched or [at for at in places if _words(calls[at].tool) in name][:1]


def _words(name: str) -> str:
    return "_".join(["", *re.findall(r"[^\W_]+", capability_name(name[:NAME_CHARS_MAX])), ""])


def _values(begun: StepBegun) -> list[str]:
    """Return the scalar values in a step's arguments, as strings."""
    values, waiting = [], [codec.decode(begun.request)]
    while waiting:
        if isinstance(item := waiting.pop(), dict | list):
            waiting += item.values() if isinstance(item, dict) else item
        else:
            values.append(str(item))
    return values
