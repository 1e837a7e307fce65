"""Matches the steps of a repeated attempt to their records, and decides which failures a retry discards (semantics W2, W4).

The module is pure: it does no I/O.

A *lane* is a group of steps that are rerun together. The capability has a lane, and so does each step function, tool and graph
task. A *branch* is an asyncio task. An *act* is a step with side effects. A step's *digest* is a hash of its arguments, its
idempotency key, or its function. A step's *family* is its name or, for a call, the called agent and capability.

A step is matched against the unused records of its lane and family, by these rules:

    rule    a record matches if it                                              when the rule is tried
    1       has the step's digest, and is from the same branch                  at once
    2       has the step's digest, and is from another branch                   once all branches wait
    3       is next in the branch, and cannot belong to another loop item       once all branches wait

Rule 3 lets a function or request use other values than in its record (`inference/values.py`). Explicit arguments must always be
equal. In a loop, only timestamps and fresh ids may differ. Outside a loop, any value may differ.

An act is *owed* if it is recorded, but this attempt has not requested it. While an act is owed, a new step must have no side
effects. The new step may be the owed act under another name, or the other arm of an `if`. The code may skip a recorded act only
if the variables that it reads later have their recorded values.

A record matched by rule 3 also counts as owed in two cases. In the first, the code will read a variable that differs from the
record. In the second, the code was edited, and may have a new step before an old step of the same name. The record is then owed
until the branch reaches a later record.

Under `aip/v2` rule 3 applies only to sleeps and to frameworks' model requests, and no act may be skipped. `record_order.py`
checks the matches of equal requests.

Records from older AIP releases have no lane. They are matched by their full name and digest.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from ...base.versions import UNSTATED, Behaviours
from ...errors import ErrorRecord
from ..transcripts.transcript import (
    ACTS,
    PARTED,
    VALUE_BYTES,
    Deadline,
    Origin,
    Recording,
    StateRecords,
    Step,
    StepKind,
    Transcript,
    Values,
)
from .introspection import CODE_BYTES

Path = tuple[int, ...]


@dataclass(slots=True)
class Identity:
    """The values by which a step is matched to its record.

    If `is_loose` is true, the step may match a record with a different digest. `former` holds the name and digest under which
    older AIP releases recorded this step.
    """

    kind: StepKind
    family: str
    digest: bytes
    origin: Origin
    is_loose: bool = False
    is_single: bool = False
    former: tuple[str, bytes] = ("", b"")
    older: tuple[bytes, ...] = ()  # The digests under which older AIP releases may have recorded this step.


@dataclass(slots=True)
class Records:
    """The unused records of one lane."""

    version: str  # The running code's version: the agent's type name with the digest of its code.
    # The steps that older AIP releases recorded, by step name. All lanes share it.
    former: dict[str, list[Step]]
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
    # If true, a record of a side effect is never matched inexactly: a step with other values may be a different effect.
    is_strict: bool = False
    below: list[Records] = field(default_factory=list)  # The records of the steps nested in unfinished steps.
    # True if these records belong to a step function that was interrupted during a nested step. It stays true until the rerun
    # function reaches that step again.
    is_cut_off: bool = False
    behaviours: Behaviours = UNSTATED
    _families: defaultdict[str, dict[int, Step]] = field(default_factory=lambda: defaultdict(dict))
    _unused: dict[Step, None] = field(default_factory=dict)
    _acts: dict[int, Step] = field(default_factory=dict)
    # The records that were matched to a step although their digests differ.
    _lent: dict[tuple[str, bytes, bytes], Step] = field(default_factory=dict)
    # Records that were matched to a step inexactly, and may really belong to another step. The doubt arises if the code was
    # edited, or if it uses a value that differs from the record.
    _unsure: list[Step] = field(default_factory=list)
    _latest: float = 0  # The position of the latest replayed outcome.
    # The position of each branch's latest used record.
    _reached: dict[Path, float] = field(default_factory=dict)
    # For each asyncio task, the journal position and number of the last step at which the task's variables matched the record.
    _agreed: dict[Path, tuple[float, int]] = field(default_factory=dict)
    # Code digests of this attempt's step-requesting functions.
    _functions: set[bytes] = field(default_factory=set)

    @property
    def is_behind_below(self) -> bool:
        return any(lane.is_behind for lane in self.below)

    @property
    def is_behind(self) -> bool:
        """Whether an earlier attempt got further than this attempt, in these steps or in steps nested in them."""
        return bool(self.due) or self.is_cut_off or self.is_behind_below

    @property
    def functions_behind(self) -> int:
        """The number of step functions that still have records to replay. Of nested functions, only the innermost count."""
        return sum(lane.functions_behind or lane.is_behind for lane in self.below)

    def add(self, step: Step) -> None:
        self.steps.append(step)
        self._families[step.begun.family][step.begun.number], self._unused[step] = step, None
        if step.may_have_acted:
            self._acts[step.begun.number] = step

    def exact(self, asked: Identity) -> Step | None:
        """Consume and return the record with the same digest in the same branch (rule 1), if any."""
        self._functions |= _digests(asked.origin.values.code) if asked.origin.values else set()
        if self.former and (older := self._of_older_release(asked)):
            return older
        skipped = None
        for step in self._families[asked.family].values():
            if asked.family == "step sleep" and step not in self.skipped and self._is_removed(step):
                continue  # Skip a sleep that a code update has removed, even if its duration is the same.
            if asked.is_single or (step.begun.branch == asked.origin.branch and _is_equal(step, asked)):
                if step not in self.skipped or step.may_have_acted:
                    return self.use(step, asked)
                skipped = skipped or step
        return skipped and self.use(skipped, asked)

    def _of_older_release(self, asked: Identity) -> Step | None:
        name, digest = asked.former
        for step in self.former.get(name, ()):
            if step.begun.digest in (digest, *asked.older) or asked.is_single:
                self.former[name].remove(step)
                return self.use(step)
        return None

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
        is_edited = not self.is_unchanged(step) or _is_compiled_anew(step, asked)
        is_other_code = step.begun.digest[:CODE_BYTES] != asked.digest[:CODE_BYTES]
        if step.may_have_acted and (self.is_strict or (is_other_code and not is_edited)):
            return None
        if is_edited and not step.is_replayed and not step.may_have_acted and step.place:
            return None  # The recorded step was cancelled.
        is_used = step.is_replayed or step.may_have_acted
        if not _has_arguments_of(step, asked) or (is_used and not _is_same_item(step, asked, is_other_code)):
            return None
        if step.may_have_acted and not step.is_replayed and not is_edited and _may_mislead(step, asked):
            # Refuse the match. The recorded side effect may have run, and rerunning it would overwrite its recorded values.
            return None
        self.use(step, asked, is_sure=False)
        if is_used:
            self._lent[asked.family, step.begun.digest, _held(step.begun.values)] = step
            self._unsure += [step] if is_edited or _may_mislead(step, asked) else []
        return step

    def use(self, step: Step, asked: Identity | None = None, is_sure: bool = True) -> Step:
        self._families[step.begun.family].pop(step.begun.number, None)
        self._acts.pop(step.begun.number, None)
        self.due.pop(step.begun_place, None)
        self._latest = max(self._latest, step.place)
        self._unused.pop(step, None)
        self.skipped.pop(step, None)
        branch = step.begun.branch
        if is_sure or step.version == self.version:
            self._reached[branch] = max(step.begun_place, self._reached.get(branch, 0))
        if (is_sure or step.is_replayed) and (asked is None or _goes_on_alike(step, asked)):
            place, number = self._agreed.get(branch, (0, 0))
            self._agreed[branch] = max(step.begun_place, place), max(step.begun.number, number)
        return step

    def ahead(self, asked: Identity) -> Step | None:
        """Return the next record to replay in the asyncio task that requests the step `asked`, or None.

        Ignore unused records that the task has already passed.
        """
        branch = asked.origin.branch
        later = (
            step
            for step in self.all_unused()
            if step.begun.branch == branch and step.begun_place > self._reached.get(branch, 0)
        )
        return min(later, key=lambda step: step.begun_place, default=None)

    def lent(self, asked: Identity) -> Step | None:
        """Return the record that exactly matches the step `asked`, if another step has already taken it by an inexact match."""
        step = self._lent.get((asked.family, asked.digest, _held(asked.origin.values)))
        return step or self._lent.get((asked.family, asked.digest, b""))

    def unused(self, asked: Identity) -> Iterator[Step]:
        """Yield the unused records that have the same name, or the same agent and capability, as the step `asked`."""
        yield from self._families[asked.family].values()
        # Also yield the records from older AIP releases. Skip them for an effect with a generated idempotency key, because a
        # record with a different key belongs to a different effect.
        if not (asked.kind == "effect" and asked.origin.is_numbered):
            yield from self.former.get(asked.former[0], ())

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

    @property
    def is_behind_older(self) -> bool:
        """Whether this attempt has yet to reach a step recorded by an older release, which did not record timeouts."""
        older = (step for steps in self.former.values() for step in steps)
        return any(step.place in self.due and step.place > self._latest for step in older)

    def owed(self, before: Step | None = None) -> Step | None:
        """Return a recorded side effect that this attempt has not requested, or None.

        If the record `before` is given, ignore the side effects that were recorded after it.
        """
        if before is not None and before.begun.values is not None and before.begun.values.live == PARTED:
            # The step `before` was first made after the replay had diverged, so its side effects were forbidden. Treat it as a
            # new step. Its side effects then stay forbidden when it is rerun after a crash.
            before = None
        is_repeat = before is not None and before.may_have_acted and before not in self._lent.values()
        for step in (*self._acts.values(), *self._unsure):
            if (
                before is not None
                and (is_repeat or before.begun_place < step.begun_place)
                and before is not step
            ):
                continue
            if self.behaviours.replays_strictly or not self._is_passed(step):
                return step
        return None

    def unreached(self) -> Step | None:
        """Return a recorded side effect that this attempt has not reached, if any. Ignore those that a code update removed."""
        if self.behaviours.replays_strictly:
            return next(iter(self._acts.values()), None)
        for step in (*self._acts.values(), *self._unsure):
            is_authors = step.begun.values is not None or (step.begun.kind == "effect" and not step.has_notes)
            if is_authors and self._is_due(step) and not self._is_passed(step):
                return step
        return None

    def is_unchanged(self, step: Step) -> bool:
        """Return whether the source of the functions that requested the recorded `step` is the same in the current version."""
        code = step.begun.values.code if step.begun.values else b""
        return step.version == self.version or (bool(code) and _digests(code) <= self._functions)

    def _is_due(self, step: Step) -> bool:
        """Return whether the current code is still expected to request the recorded `step`.

        If so, a skipped step probably means that the data has changed, not that a code update removed the step.
        """
        return self.is_unchanged(step) or bool(step.begun.values and step.begun.values.is_in_loop)

    def _is_passed(self, step: Step) -> bool:
        paths = list(prefixes(step.begun.branch))
        if not self._is_due(step):
            return 0 < step.place < max(self._reached.get(path, 0) for path in paths)
        agreed = [self._agreed.get(path, (0, 0)) for path in paths]
        return any(0 < step.place < place and step.begun.number < number for place, number in agreed)

    def _is_removed(self, step: Step) -> bool:
        return step.version != self.version and self._is_passed(step)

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
        if not asked.is_loose and (same := next(self.unused(asked), None)) is not None:
            return same
        edited = (step for step in self._acts.values() if step.version != self.version)
        return next((step for step in edited if step.begun.digest == asked.digest), None)

    def _binds(self, step: Step, asked: Identity) -> bool:
        # A retry keeps the late result of a cancelled step without its place. No code has seen it, so it binds nothing.
        is_seen = step.begun.branch == asked.origin.branch and step.is_replayed and bool(step.place)
        return is_seen and (self.behaviours.replays_strictly or step.version == self.version)

    def renamed_call(self, asked: Identity, found: Step | None = None) -> Step | None:
        """Return an older code version's tool call that is not replayed yet, and precedes the model's record `found`.

        The tool may have been renamed, and the model would call it again under its new name.
        """
        calls = (
            step for step in self._acts.values() if step.version != self.version and step.begun.kind == "call"
        )
        earlier = (step for step in calls if found is None or step.begun_place < found.begun_place)
        return next(earlier, None) if asked.is_single else None


def _digests(joined: bytes) -> set[bytes]:
    return {joined[at : at + VALUE_BYTES] for at in range(0, len(joined), VALUE_BYTES)}


def _held(values: Values | None) -> bytes:
    return b"" if values is None else values.held


def _has_arguments_of(step: Step, asked: Identity) -> bool:
    then, now = step.begun.values, asked.origin.values
    return not (then and now and then.given and now.given) or then.given == now.given


def _is_equal(step: Step, asked: Identity) -> bool:
    if step.begun.digest not in (asked.digest, *asked.older) or not _has_arguments_of(step, asked):
        return False
    return (
        not asked.is_loose
        or step.begun.values is None
        or _held(step.begun.values) == _held(asked.origin.values)
    )


def _is_compiled_anew(step: Step, asked: Identity) -> bool:
    """Return whether the same line requests the step from other bytecode, as under another Python. That counts as an edit."""
    then, now = step.begun.values, asked.origin.values
    if then is None or now is None or not (then.code and now.code):
        return False
    return then.where == now.where and then.code[:VALUE_BYTES] != now.code[:VALUE_BYTES]


def _is_same_item(step: Step, asked: Identity, is_other_code: bool) -> bool:
    then, now = step.begun.values, asked.origin.values
    if now is None or not now.held or not (now.is_in_loop or (then and then.is_in_loop)):
        return True
    if then is None:  # The step was recorded by an older AIP release, without digests of its variables.
        return bool(now.stable) or is_other_code
    if then.held == now.held or (then.stable and then.stable == now.stable):
        return True
    old, new = _digests(then.held), _digests(now.held)
    return is_other_code and (old <= new or new <= old)


def _goes_on_alike(step: Step, asked: Identity) -> bool:
    then, now = step.begun.values, asked.origin.values
    return then is None or now is None or (bool(now.live) and then.live == now.live)


def _may_mislead(step: Step, asked: Identity) -> bool:
    """Return whether the code may later use a value that differs between the request `asked` and its record, `step`."""
    then, now = step.begun.values, asked.origin.values
    if then is None or now is None or then.held == now.held or _goes_on_alike(step, asked):
        return False
    return not (then.stable and then.stable == now.stable) or (now.is_fresh_used and step.may_have_acted)


def _order(step: Step) -> float:
    return step.begun.number if step.begun.lane is None else step.begun_place


def _is_open(step: Step) -> bool:
    return not step.place and not step.is_replayed


def lanes_of(transcript: Transcript, version: str) -> defaultdict[str, Records]:
    """Group a transcript's records into lanes for the next attempt, which runs this `version` of the code."""
    former: dict[str, list[Step]] = {}
    lanes: defaultdict[str, Records] = defaultdict(
        lambda: Records(version, former, behaviours=transcript.behaviours)
    )
    events: list[tuple[float, str, Path]] = []
    for place, timer in transcript.timers.items():
        lanes[timer.lane].timers[timer.name] = place
        events.append((place, timer.lane, timer.branch))
        if timer.duration_s is not None:
            lanes[timer.lane].time_outs[timer.name] = timer.duration_s
    for (lane, name), deadline in transcript.deadlines.items():
        lanes[lane].deadlines[name] = deadline
        lanes[lane].time_outs.setdefault(name, deadline.duration_s)
    for step in sorted(transcript.steps.values(), key=_order):
        begun = step.begun
        if step.is_dropped:
            continue
        if begun.lane is None:
            former.setdefault(begun.name, []).append(step)
            is_nested = (
                "/" in begun.name if begun.kind == "step" else " " in begun.name.removeprefix("effect ")
            )
            if is_nested:
                continue
        else:
            lanes[begun.lane].add(step)
            if step.inner and _is_open(step):
                lanes[begun.lane].below.append(inner := lanes[f"#{begun.number}"])
                inner.is_cut_off = any(_is_open(child) and not child.is_dropped for child in step.inner)
        if step.place:
            events.append((step.place, begun.lane or "", begun.branch))
        if step.may_have_acted:
            events.append((step.begun_place, begun.lane or "", begun.branch))
    for place, lane, event in sorted(events, key=lambda entry: entry[0]):
        lanes[lane].due[place] = event
    return lanes


def state_records(work: str, transcript: Transcript, top: Records, is_retry: bool) -> StateRecords:
    """Build the `StateRecords` that a new attempt needs to replay the work's changes to the agent's attributes.

    `work` is the work's id. `top` holds the records of the steps that the capability requested directly.
    """
    steps = (step for step in transcript.steps.values() if not step.begun.lane and step.is_replayed)
    places = sorted({step.place for step in steps if step.place in top.due} | {*top.timers.values()})
    attempts, starts = transcript.attempts, transcript.starts
    first = next(at for at, attempt in enumerate(attempts) if attempt.recording >= Recording.NOTES)
    older_place: float = max((place for place in places if place < starts[first]), default=0)
    if (ended := transcript.outcomes.get(first - 1)) and ended.state in ("waiting", "succeeded"):
        older_place = starts[first]
    return StateRecords(
        work,
        transcript.notes,
        [place for place in places if place == int(place)],
        starts[-1],
        older_place,
        is_retry,
        any(attempt.agent.partition("/")[0] != top.version for attempt in attempts),
        not is_retry
        and (last := transcript.outcomes.get(len(attempts) - 2)) is not None
        and last.state == "succeeded",
    )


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

    Return False if `act` merely handles the next item of the same batch. Also return False if `act` began before the code
    received the error.
    """
    paths = set(prefixes(failed.origin.branch))
    is_same_line = (act.origin.site, act.origin.branch) == (failed.origin.site, failed.origin.branch)
    is_next_item = (
        is_same_line and bool(act.origin.site) and act.family == failed.family and act.digest != failed.digest
    )
    if is_next_item or not paths.isdisjoint(act.origin.unread):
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
