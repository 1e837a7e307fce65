"""Matches the steps of a repeated attempt to their records, and decides which failures a retry discards (semantics W2, W4).

The module is pure: it does no I/O.

A *lane* is a group of steps that are rerun together. The capability has a lane, and so does each step function, tool and graph
task. A *branch* is an asyncio task. An *act* is a step with side effects. A step's *digest* is a hash of its arguments or of
its idempotency key. A step's *family* is its name or, for a call, the called agent and capability.

A step is matched against the unused records of its lane and family, by these rules:

    rule    a record matches if it                                                when the rule is tried
    1       has the step's digest, and is from the same branch                    at once
    2       has the step's digest, and is from another branch                     once all branches wait
    3       is next in the branch, and is a sleep or a framework's model request  once all branches wait

An act is *owed* if it is recorded, but this attempt has not requested it. While an act is owed, a new step must have no side
effects. The new step may be the owed act under another name, or the other arm of an `if`. A record that rule 3 has matched in
edited code also counts as owed, since the code may have a new step before an old step of the same name.

`record_order.py` checks the matches of equal requests.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from ...errors import ErrorRecord
from ..transcripts.transcript import (
    ACTS,
    PARTED,
    Deadline,
    Origin,
    Step,
    StepKind,
    Transcript,
)

Path = tuple[int, ...]


@dataclass(slots=True)
class Identity:
    """The values by which a step is matched to its record. If `is_loose` is true, that may have a different digest."""

    kind: StepKind
    name: str
    family: str
    digest: bytes
    origin: Origin
    is_loose: bool = False
    is_single: bool = False


@dataclass(slots=True)
class Records:
    """The unused records of one lane."""

    version: str  # The running code's version: the agent's type name with the digest of its code.
    # The journal entries that are not replayed yet: outcomes, timers and starts of side effects. Each entry's position maps to
    # the path of its asyncio task.
    due: dict[float, Path] = field(default_factory=dict)
    timers: dict[str, float] = field(default_factory=dict)
    steps: list[Step] = field(default_factory=list)  # All records, also the used ones.
    # The recorded deadlines of the time-outs that this attempt has not set again.
    deadlines: dict[str, Deadline] = field(default_factory=dict)
    time_outs: dict[str, float] = field(
        default_factory=dict
    )  # The lengths of the recorded time-outs, by name.
    # The unused records that their asyncio task has got past.
    skipped: dict[Step, None] = field(default_factory=dict)
    below: list[Records] = field(default_factory=list)  # The records of the steps nested in unfinished steps.
    # True if these records belong to a step function that was interrupted during a nested step. It stays true until the rerun
    # function reaches that step again.
    is_cut_off: bool = False
    _families: defaultdict[str, dict[int, Step]] = field(default_factory=lambda: defaultdict(dict))
    _unused: dict[Step, None] = field(default_factory=dict)
    _acts: dict[int, Step] = field(default_factory=dict)
    # The records that were matched to a step although their digests differ.
    _lent: dict[tuple[str, bytes], Step] = field(default_factory=dict)
    # Records that edited code has matched inexactly, and that may really belong to another step.
    _unsure: list[Step] = field(default_factory=list)
    _latest: float = 0  # The position of the latest replayed outcome.
    # The position of each branch's latest used record.
    _reached: dict[Path, float] = field(default_factory=dict)

    @property
    def is_behind_below(self) -> bool:
        return any(lane.is_behind for lane in self.below)

    @property
    def is_behind(self) -> bool:
        """Whether an earlier attempt got further than this attempt, in these steps or in steps nested in them."""
        return bool(self.due) or self.is_cut_off or self.is_behind_below

    def add(self, step: Step) -> None:
        self.steps.append(step)
        self._families[step.begun.family][step.begun.number], self._unused[step] = step, None
        if step.may_have_acted:
            self._acts[step.begun.number] = step

    def exact(self, asked: Identity) -> Step | None:
        """Consume and return the record with the same digest in the same branch (rule 1), if any."""
        skipped = None
        for step in self._families[asked.family].values():
            if asked.family == "step sleep" and step not in self.skipped and self._is_removed(step):
                continue  # Skip a sleep that a code update has removed, even if its duration is the same.
            if asked.is_single or (step.begun.branch == asked.origin.branch and _is_equal(step, asked)):
                if step not in self.skipped or step.may_have_acted:
                    return self.use(step)
                skipped = skipped or step
        return skipped and self.use(skipped)

    def is_unused(self, step: Step) -> bool:
        return step in self._unused

    def all_unused(self) -> Iterator[Step]:
        return iter(self._unused)

    def all_ahead(self) -> Iterator[Step]:
        """Yield the records that the replay has yet to come to. Outcomes that a retry has discarded are not among them."""
        for step in self.all_unused():
            is_valid = step.place or step.ended is None or not step.ended.replays
            reached = max(self._reached.get(path, 0) for path in prefixes(step.begun.branch))
            if is_valid and step.begun_place > reached and step not in self.skipped:
                yield step

    def skip(self, step: Step) -> None:
        """Let the replay go on without waiting for this record."""
        self.skipped[step] = None
        self.due.pop(step.place, None)

    def retire(self, step: Step) -> None:
        """Let a skipped record answer no request."""
        del self.skipped[step], self._unused[step], self._families[step.begun.family][step.begun.number]

    def elsewhere(self, asked: Identity) -> Step | None:
        """Return a record that has the digest of the step `asked`, even if another asyncio task recorded it; else None.

        This is rule 2 in the module docstring.
        """
        same = (step for step in self._families[asked.family].values() if _is_equal(step, asked))
        return next(
            (
                step
                for step in same
                if (step.is_replayed and step.place in self.due) or step.inner or step.begun.kind in ACTS
            ),
            None,
        )

    def similar(self, asked: Identity) -> Step | None:
        """Consume and return the branch's next record that matches this step loosely (rule 3), if any."""
        near = (
            record
            for record in self._families[asked.family].values()
            if record.begun.branch == asked.origin.branch
        )
        step = next((record for record in near if not self._is_removed(record)), None)
        if step is None or not asked.is_loose or self.lent(asked):
            return None
        is_edited, is_used = not self.is_unchanged(step), step.is_replayed or step.may_have_acted
        if is_edited and not is_used and step.place:
            return None  # The recorded step was cancelled.
        self.use(step, is_sure=False)
        if is_used:
            self._lent[asked.family, step.begun.digest] = step
            self._unsure += [step] if is_edited else []
        return step

    def use(self, step: Step, is_sure: bool = True) -> Step:
        self._families[step.begun.family].pop(step.begun.number, None)
        self._acts.pop(step.begun.number, None)
        self.due.pop(step.begun_place, None)
        self._latest = max(self._latest, step.place)
        self._unused.pop(step, None)
        self.skipped.pop(step, None)
        branch = step.begun.branch
        if is_sure or step.version == self.version:
            self._reached[branch] = max(step.begun_place, self._reached.get(branch, 0))
        return step

    def lent(self, asked: Identity) -> Step | None:
        """Return the record that exactly matches the step `asked`, if another step has already taken it by an inexact match."""
        return self._lent.get((asked.family, asked.digest))

    def unused(self, asked: Identity) -> Iterator[Step]:
        """Return the unused records that have the same name, or the same agent and capability, as the step `asked`."""
        return iter(self._families[asked.family].values())

    @property
    def has_acts(self) -> bool:
        return bool(self._acts)

    @property
    def last_act_place(self) -> float:
        return max((step.begun_place for step in self._acts.values()), default=0)

    @property
    def is_behind_other_code(self) -> bool:
        """Whether an attempt with another version of the code got further than this attempt has."""
        return any(
            step.version != self.version and step.begun_place > self._latest for step in self.all_unused()
        )

    def owed(self, before: Step | None = None) -> Step | None:
        """Return a recorded side effect that this attempt has not requested, or None.

        If the record `before` is given, ignore the side effects that were recorded after it.
        """
        if before is not None and before.begun.values is not None and before.begun.values.parted == PARTED:
            # The step `before` was first made after the replay had diverged, so its side effects were forbidden. Treat it as a
            # new step. Its side effects then stay forbidden when it is rerun after a crash.
            before = None
        is_repeat = before is not None and before.may_have_acted and before not in self._lent.values()
        for step in (*self._acts.values(), *self._unsure):
            if before is None or before is step or not (is_repeat or before.begun_place < step.begun_place):
                return step
        return None

    def unreached(self) -> Step | None:
        """Return a recorded side effect that this attempt has not reached, if any."""
        return next(iter(self._acts.values()), None)

    def is_unchanged(self, step: Step) -> bool:
        return step.version == self.version

    def _is_removed(self, step: Step) -> bool:
        """Return whether edited code has got past this record without asking for it."""
        reached = (self._reached.get(path, 0) for path in prefixes(step.begun.branch))
        return not self.is_unchanged(step) and 0 < step.place < max(reached)

    def unasked_model(self, asked: Identity, prefix: str) -> Step | None:
        """Return the unused record of a model request whose `family` starts with `prefix`, or None.

        The record must hold an answer, and come from the same asyncio task as the step `asked`.
        """
        unused = (
            step
            for name, steps in self._families.items()
            if name.startswith(prefix)
            for step in steps.values()
        )
        return next(
            (step for step in unused if step.is_replayed and step.begun.branch == asked.origin.branch), None
        )

    def conflict(self, asked: Identity) -> Step | None:
        """Return an unused record that may belong to this step under an earlier name or with earlier arguments."""
        if asked.kind == "step" and asked.origin.values and asked.origin.values.given:
            return next((step for step in self.unused(asked) if self._binds(step, asked)), None)
        if asked.kind not in ACTS:
            return self.renamed_call(asked)
        if (same := next(self.unused(asked), None)) is not None:
            return same
        edited = (step for step in self._acts.values() if step.version != self.version)
        return next((step for step in edited if step.begun.digest == asked.digest), None)

    def _binds(self, step: Step, asked: Identity) -> bool:
        # A retry keeps the late result of a cancelled step without its place. No code has seen it, so it binds nothing.
        return step.begun.branch == asked.origin.branch and step.is_replayed and bool(step.place)

    def renamed_call(self, asked: Identity, found: Step | None = None) -> Step | None:
        """Return an older code version's tool call that is not replayed yet, and precedes the model's record `found`.

        The tool may have been renamed, and the model would call it again under its new name.
        """
        calls = (
            step for step in self._acts.values() if step.version != self.version and step.begun.kind == "call"
        )
        earlier = (step for step in calls if found is None or step.begun_place < found.begun_place)
        return next(earlier, None) if asked.is_single else None


def _has_arguments_of(step: Step, asked: Identity) -> bool:
    then, now = step.begun.values, asked.origin.values
    return not (then and now and then.given and now.given) or then.given == now.given


def _is_equal(step: Step, asked: Identity) -> bool:
    return step.begun.digest in (asked.digest, b"") and _has_arguments_of(step, asked)


def _is_open(step: Step) -> bool:
    return not step.place and not step.is_replayed


def lanes_of(transcript: Transcript, version: str) -> defaultdict[str, Records]:
    """Group a transcript's records into lanes for the next attempt, which runs this `version` of the code."""
    lanes: defaultdict[str, Records] = defaultdict(lambda: Records(version))
    events: list[tuple[float, str, Path]] = []
    for place, timer in transcript.timers.items():
        lanes[timer.lane].timers[timer.name] = place
        events.append((place, timer.lane, timer.branch))
        if timer.duration_s is not None:
            lanes[timer.lane].time_outs[timer.name] = timer.duration_s
    for (lane, name), deadline in transcript.deadlines.items():
        lanes[lane].deadlines[name] = deadline
        lanes[lane].time_outs.setdefault(name, deadline.duration_s)
    for step in sorted(transcript.steps.values(), key=lambda step: step.begun_place):
        begun, lane = step.begun, step.begun.lane or ""
        if step.is_dropped:
            continue
        lanes[lane].add(step)
        if step.inner and _is_open(step):
            lanes[lane].below.append(inner := lanes[f"#{begun.number}"])
            inner.is_cut_off = any(_is_open(child) and not child.is_dropped for child in step.inner)
        if step.place:
            events.append((step.place, lane, begun.branch))
        if step.may_have_acted:
            events.append((step.begun_place, lane, begun.branch))
    for place, lane, event in sorted(events, key=lambda entry: entry[0]):
        lanes[lane].due[place] = event
    return lanes


@dataclass(slots=True)
class Event:
    """The start or the end of a step. For an end, `place` is its journal position; for a start, `place` is 0.

    `is_setback` is true if the step ended with an error, a timeout or a cancellation.
    """

    asked: Identity
    is_act: bool = False
    place: float = 0
    is_setback: bool = False
    is_cancellation: bool = False
    error: ErrorRecord | None = None


def forgettable(events: Sequence[Event], cause: Event | None) -> list[float]:
    """Return the journal positions of the outcomes that a retry discards. `cause` is the error that ended the failed attempt.

    A *setback* is an error, a timeout or a cancellation. A retry discards a setback unless a side effect followed it. The steps
    that followed a discarded setback are discarded too.

    A step *follows* a setback if it starts later in an affected asyncio task. The setback's own task and its ancestors are
    affected. So are the tasks that they start after the setback.
    """
    free, since = _open_setbacks(events, cause)
    tainted: dict[Path, float] = {}
    followers: set[int] = set()
    for event in events:
        origin = event.asked.origin
        if event.place in free:
            for path in prefixes(origin.branch):
                tainted[path] = min(origin.serial, tainted.get(path, math.inf))
        elif event.place and origin.serial in followers:
            free.add(event.place)
        elif not (event.place or event.is_act or event.asked.kind in ACTS) and any(
            path in tainted and born >= tainted[path] for path, born in _ancestry(origin)
        ):
            followers.add(origin.serial)
    if (
        cause
        and cause.place > since
        and not any(_answers(act.asked, cause.asked) for act in _acts_after(events, cause))
    ):
        free.add(cause.place)
    return sorted(free)


def _open_setbacks(events: Sequence[Event], cause: Event | None) -> tuple[set[float], float]:
    """Return the journal positions of the *open* setbacks, and a cut-off position. No setback up to the cut-off is open.

    A *setback* is an error, a timeout or a cancellation. It is open, meaning that a retry may discard it, unless a side effect
    followed. A stricter rule applies if a side effect failed and the code handled the error. That setback is open only if no
    step at all followed.
    """
    acted: dict[Path, float] = {}
    stepped: dict[Path, float] = {}
    free: set[float] = set()
    for event in reversed(events):
        origin = event.asked.origin
        for path, born in () if event.place else _ancestry(origin):
            for later in (acted, stepped) if event.is_act else (stepped,):
                later[path] = max(born, later.get(path, 0))
        if event.is_setback:
            later = stepped if event.error and event.asked.kind in ACTS and event is not cause else acted
            if all(later.get(path, 0) < origin.serial for path in prefixes(origin.branch)):
                free.add(event.place)
            # A side effect followed this cancellation. Any earlier error or timeout may have caused the cancellation, so a
            # retry must keep all of them.
            elif event.is_cancellation:
                return free, event.place
    return free, 0


def _acts_after(events: Sequence[Event], first: Event) -> Iterator[Event]:
    is_after = False
    for event in events:
        if is_after and event.is_act:
            yield event
        is_after = is_after or event is first


def _answers(act: Identity, failed: Identity) -> bool:
    """Return whether the side effect `act` may be the code's reaction to the failure of the step `failed`.

    Return False if `act` began before the code received the error.
    """
    paths = set(prefixes(failed.origin.branch))
    if not paths.isdisjoint(act.origin.unread):
        return False
    return any(path in paths and born >= failed.origin.serial for path, born in _ancestry(act.origin))


def is_related(path: Path, other: Path) -> bool:
    """Return whether two paths name the same branch, or one branch descends from the other."""
    return path[: len(other)] == other[: len(path)]


def prefixes(path: Path) -> Iterator[Path]:
    return (path[:length] for length in range(len(path) + 1))


def _ancestry(origin: Origin) -> Iterator[tuple[Path, float]]:
    """Yield `(path, serial)` for each asyncio task from the outermost ancestor down to the task `origin.branch`.

    `path` identifies the task. `serial` tells when the task started its child on this path: it is the serial number of the
    latest step at that moment. For the last task, `serial` is infinite.
    """
    return zip(prefixes(origin.branch), (*origin.born, math.inf), strict=False)


def runs_each_time(step: Step) -> bool:
    """Return whether a step succeeded with a result that could not be recorded.

    Such a step runs again in every attempt. The replay of later steps waits until this step has ended.
    """
    return step.ended is not None and not step.ended.replays and step.ended.error is None
