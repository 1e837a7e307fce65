"""Finds the tool calls that a replay would make a second time, because their outcomes are in no record.

    the call                                        is known by
    of a framework's tool, cut off                  its step, which has begun and not ended
    that the author's code carries out by itself    the step `HANDED` before it, which no step of the author's follows

`turns/repeated_tools.py` decides whether they run again.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Literal

from ...errors import ApprovalNeeded, UsageError
from ..transcripts.transcript import ACTS, Step, Transcript
from ..waits import records
from .asked import BY_HAND, CALLBACK, HANDED, Asked, Repeat
from .sequencer import Lane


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
        if (outcome := self._handed.get(record.begun.number)) is not None:
            tools = _marked(asked.name, HANDED).split(".")[1:]
        elif _is_tool(asked) and record.was_cut_off:
            tools, outcome = [asked.capability], "unknown"
        else:
            return None
        key = f"{tools[0]}:{record.begun.key}"
        return Repeat(tuple(tools), key, outcome == "done", key in self._asked_about, bool(record.inner))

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


def _handed(transcript: Transcript) -> dict[int, Literal["unknown", "done"]]:
    """The steps `HANDED` whose calls have no steps of their own, by number."""
    lanes = defaultdict[str | None, list[Step]](list)
    for step in transcript.steps.values():
        if not step.is_dropped:
            lanes[step.begun.lane].append(step)
    found: dict[int, Literal["unknown", "done"]] = {}
    for steps in lanes.values():
        steps.sort(key=lambda one: one.begun_place)
        for at, step in enumerate(steps):
            if _marked(step.begun.name, HANDED):
                branch = step.begun.branch
                later = (steps[one] for one in range(at + 1, len(steps)))
                own = (one for one in later if one.begun.branch[: len(branch)] == branch and _tells(one))
                if (following := next(own, None)) is None:
                    found[step.begun.number] = "unknown"
                elif following.begun.kind == "model" or _marked(following.begun.name, BY_HAND):
                    found[step.begun.number] = "done"
    return found


def _tells(step: Step) -> bool:
    """Whether a step shows what has become of the calls before it. Those of AIP's own, such as `ctx.now`, do not."""
    begun = step.begun
    is_authors = begun.kind in ACTS or (begun.kind == "step" and not begun.family.startswith("step aip."))
    return is_authors or begun.kind == "model" or bool(_marked(begun.name, BY_HAND))
