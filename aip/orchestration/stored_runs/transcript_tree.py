"""Builds a tree of a transcript's steps, including the steps of called agents.

Steps nest in two ways. An agent framework's nodes, tools and sub-agents are steps within one transcript, and each names its
`parent` step. A called durable agent has a separate transcript, whose id is derived from the call.

Each transcript is read with the viewer's rights. So a tree includes only transcripts that the viewer could open directly.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Protocol

from ...errors import Corrupt, InvalidPayload
from ...results.transcripts import TranscriptView
from ...runtime.transcripts.step_log import Log
from ...runtime.transcripts.transcript import StepBegun, Transcript, Work, decode_entry, party, work_id
from .transcript_view import UNITS, WAIT_CODES, Json

# The tree includes no further called agents after this many transcript lookups, or after reading `BYTES_MAX` bytes.
LOOKS_MAX = 2_000
BYTES_MAX = 16 * 2**20
AGENTS_DEEP_MAX = 32


class Reader(Protocol):
    """The part of a `TranscriptReader` that a tree needs."""

    def readable(self, id: str, /) -> Log: ...
    def log(self, id: str, /) -> Log | None: ...
    def view(self, log: Log, /) -> TranscriptView: ...


def tree(reader: Reader, id: str) -> Json:
    """Return a transcript's view with its `steps` in depth-first order, across called agents. Raises `NotFound`."""
    log = reader.readable(id)
    return tree_of(reader, log, dict(reader.view(log)))


def tree_of(reader: Reader, log: Log, view: Json) -> Json:
    walk = _TreeWalker(reader, log.work.id)
    steps = list(walk.steps(log, view, 0, 0))
    above: list[Json] = []
    total = dict.fromkeys(UNITS, 0)
    for step in steps:
        del above[step["depth"] :]
        above.append(step)
        for sums in (total, *(outer["total_usage"] for outer in above)) if step["usage"] else ():
            for unit in UNITS:
                sums[unit] += step["usage"][unit]
        # Give each enclosing step the time of its earliest nested step. A call step's own time can be too late, because the
        # call is made again after a wait.
        for outer in above:
            outer["first_at_s"] = min(outer["first_at_s"], step["first_at_s"])
    return {**view, "steps": steps, "total_usage": total, "is_partial": walk.is_partial}


class _TreeWalker:
    def __init__(self, reader: Reader, id: str) -> None:
        self.is_partial = False
        self._reader = reader
        # The ids of the visited transcripts. A call that was repeated has only one transcript, which must be counted once.
        self._seen = {id}
        self._looks = self._size_bytes = 0

    def steps(self, log: Log, view: Json, depth: int, agents_deep: int) -> Iterator[Json]:
        records = Transcript(map(decode_entry, log.entries)).steps
        within: defaultdict[int | None, list[Json]] = defaultdict(list)
        for step in reversed(view["steps"]):
            within[step["parent"]].append(step)
        left = [(step, depth) for step in within[None]]
        while left:
            step, at = left.pop()
            record = records[step["number"]]
            called = self._called(log.work, record.begun, agents_deep)
            waits = (end.at_s for end in record.earlier if end.error and end.error.code in WAIT_CODES)
            yield {
                **step,
                "transcript": log.work.id,
                "called": called[0].work.id if called else None,
                "depth": at,
                "first_at_s": min([step["started_at_s"], *waits]),
                "total_usage": dict.fromkeys(UNITS, 0),
            }
            if called:
                yield from self.steps(*called, at + 1, agents_deep + 1)
            left += [(inner, at + 1) for inner in within[step["number"]]]

    def _called(self, work: Work, step: StepBegun, agents_deep: int) -> tuple[Log, Json] | None:
        if step.kind != "call":
            return None
        if self._looks >= LOOKS_MAX or self._size_bytes >= BYTES_MAX or agents_deep >= AGENTS_DEEP_MAX:
            self.is_partial = True
            return None
        self._looks += 1
        try:
            for id in ids_of_call(work, step):
                if id not in self._seen and (log := self._reader.log(id)):
                    self._seen.add(id)
                    self._size_bytes += sum(map(len, log.entries))
                    return log, dict(self._reader.view(log))
        except Corrupt, InvalidPayload:
            self.is_partial = True
        return None


def ids_of_call(work: Work, step: StepBegun) -> Iterator[str]:
    """Yield the possible ids of the transcript that the called agent recorded for the call `step`.

    Such an id depends on the called agent's run (see `Recorder.open`). If the caller's `work` has no run, there are two
    candidates: no run, or the run in the called agent's address.
    """
    item = work.labels.get("attempt", "").rpartition(".")[0]
    for run in (work.run,) if work.run else ("", step.target.partition("/")[2].partition(".")[0]):
        yield work_id(
            work.tenant, work.person, run, item, party(step.target), step.capability, step.key, step.request
        )
