"""Finds the tool calls that a replay would make a second time, because their outcomes are in no record.

    the call                                        is known by
    of a framework's tool, cut off                  its step, which has begun and not ended
    that the author's code carries out by itself    the step `HANDED` before it, if no step for that tool follows

A step is for a tool if its name has the tool's, or if that is among its arguments. Any other step says nothing about the call.

`turns/repeated_tools.py` decides whether they run again.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from ...base.ids import capability_name
from ...errors import ApprovalNeeded, UsageError
from .. import codec
from ..transcripts.transcript import ACTS, Step, StepBegun, Transcript
from ..waits import records
from .asked import BY_HAND, CALLBACK, HANDED, Asked, Repeat
from .sequencer import Lane

ORDERED_MAX = (
    16  # Changes of the tool among the calls of one answer. With more, a step's name has each tool once.
)
CALLS_MAX = 1_000  # Of one tool in a row that are looked for. A sandbox may name any count.
NAME_CHARS_MAX = 256


def handed_name(number: int, tools: Sequence[str]) -> str:
    """The name of the step `HANDED`: the tools in the order of their calls, each with their count if that is above one."""
    names = [re.sub(r"\W|^(?=\d*$)", "_", one) for one in tools]
    runs = [(name, len(list(same))) for name, same in groupby(names)]
    counted = runs if len(runs) <= ORDERED_MAX else Counter(names).items()
    return HANDED + ".".join(
        [str(number), *(name if count == 1 else f"{name}.{count}" for name, count in counted)]
    )


class _Call(NamedTuple):
    tool: str
    values: frozenset[str]  # Of its arguments, if the rules were applied to it just before.


class UnrecordedCalls:
    """Those of one attempt, after the attempts in `before`."""

    def __init__(self, before: Transcript) -> None:
        error = before.outcome.error if before.outcome else None
        self._asked_about = {str(one.details.get("key")) for one in records(error)} if error else set()
        self._handed = _handed(before)
        self._after_tool: set[Lane] = set()  # Their latest step is the call of a tool, or its admission.
        self._by_hand: dict[Lane, str] = {}  # A tool that the code of a lane has carried out in no step.

    def repeat(self, asked: Asked, record: Step | None) -> Repeat | None:
        """The calls that the code is about to make again, if it gets past this step."""
        if record is None:
            return None
        if (handed := self._handed.get(record.begun.number)) is not None:
            tools, has_happened = handed
        elif _is_tool(asked) and record.was_cut_off:
            tools, has_happened = [asked.capability], False
        else:
            return None
        key = f"{tools[0]}:{record.begun.key}"
        return Repeat(tuple(tools), key, has_happened, key in self._asked_about)

    def note(self, lane: Lane, asked: Asked) -> None:
        """Follow the steps of this attempt, for `cannot_wait`."""
        if (tool := _marked(asked.name, BY_HAND)) and lane in self._after_tool:
            self._by_hand.setdefault(lane, tool)
        elif _is_tool(asked):
            self._after_tool.add(lane)
        elif not _marked(asked.name, HANDED):
            self._after_tool.discard(lane)

    def cannot_wait(self, asked: Asked, error: Exception) -> UsageError | None:
        """The error for the approval of a tool, if the attempt after it would repeat a call that is in no record."""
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


def _is_tool(asked: Asked) -> bool:
    return asked.kind == "call" and asked.has_code


def _marked(name: str, mark: str) -> str:
    """The part of a step's name between this mark and its number; "" if it has another."""
    last = name.rpartition("/")[2]
    return last[len(CALLBACK + mark) :].rpartition("-")[0] if last.startswith(CALLBACK + mark) else ""


def _handed(transcript: Transcript) -> dict[int, tuple[list[str], bool]]:
    """By the number of a step `HANDED`: its tools that have no steps, and whether the code has gone on to ask its model."""
    lanes = defaultdict[str | None, list[Step]](list)
    for step in transcript.steps.values():
        if not step.is_dropped:
            lanes[step.begun.lane].append(step)
    found = {}
    for steps in lanes.values():
        steps.sort(key=lambda one: one.begun_place)
        for at, step in enumerate(steps):
            if _marked(step.begun.name, HANDED):
                calls = _handed_calls(step, steps, at)
                tools, has_happened = _without_steps(
                    step, calls, (steps[one] for one in range(at + 1, len(steps)))
                )
                if tools:
                    found[step.begun.number] = list(dict.fromkeys(tools)), has_happened
    return found


def _handed_calls(handed: Step, lane: Sequence[Step], at: int) -> list[_Call]:
    tools: list[str] = []
    for word in _marked(handed.begun.name, HANDED).split(".")[1:]:
        tools += tools[-1:] * (min(int(word), CALLS_MAX) - 1) if word.isdecimal() else [word]
    before = [one.begun for one in lane[max(0, at - len(tools)) : at] if one.begun.kind == "call"]
    if [_words(one.capability) for one in before] != [*map(_words, tools)]:
        return [_Call(tool, frozenset()) for tool in tools]
    return [_Call(tool, frozenset(_values(one))) for tool, one in zip(tools, before, strict=True)]


def _without_steps(handed: Step, calls: list[_Call], later: Iterable[Step]) -> tuple[list[str], bool]:
    left, branch, reached = dict(enumerate(calls)), handed.begun.branch, len(calls)
    for step in later:
        begun = step.begun
        if not left:
            break
        if begun.branch[: len(branch)] != branch:
            continue
        if begun.kind == "model" or _marked(begun.name, BY_HAND):
            return [one.tool for one in left.values()], True
        if begun.kind in ACTS or (begun.kind == "step" and not begun.family.startswith("step aip.")):
            for place in _places(begun, left):
                del left[place]
                # The code has not got past a step that it has awaited in vain.
                reached = place if begun.branch == branch and not step.is_replayed else reached
    return [one.tool for place, one in left.items() if place < reached], False


def _places(begun: StepBegun, calls: dict[int, _Call]) -> list[int]:
    """The calls that a step is for: one by its name, or one for each time that its arguments name a tool."""
    name = _words(begun.family.removeprefix("step ") if begun.kind == "step" else begun.capability)
    values = _values(begun)
    # `pay_back` before `pay`, and of one tool the call whose arguments the step has.
    places = sorted(calls, key=lambda at: (-len(calls[at].tool), -len(calls[at].values.intersection(values))))
    found, named = [], Counter(map(_words, values) if begun.kind != "call" else ())
    for place in places:
        if named[words := _words(calls[place].tool)] > 0:
            named[words] -= 1
            found.append(place)
    return found or [at for at in places if _words(calls[at].tool) in name][:1]


def _words(name: str) -> str:
    return "_".join(["", *re.findall(r"[^\W_]+", capability_name(name[:NAME_CHARS_MAX])), ""])


def _values(begun: StepBegun) -> list[str]:
    """The plain values within the arguments of a step."""
    found, waiting = [], [codec.decode(begun.request)]
    while waiting:
        if isinstance(one := waiting.pop(), dict | list):
            waiting += one.values() if isinstance(one, dict) else one
        else:
            found.append(str(one))
    return found
