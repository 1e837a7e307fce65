"""Decides whether a replay can be sure that each record answers the request that made it (semantics W32). Pure.

`replay.py` matches a request to the first unused record with its name and arguments. That is not enough for equal requests, such
as two `ctx.state()`: if an update deletes the first, the second would get its record. AIP reads no source, so it compares the
order of the requests with the order of the records. A record is *skipped* once its asyncio task has come to a later one.

    the replay                                                   because                                       result
    skips a record, and later asks for an equal one              the request has been deleted or moved         runs it anew
    skips or adds a request next to an equal one                 either may have made the record               stops
    reorders two records, unless both read or both are effects   a read would show another moment              stops
    replaces a step by one with the same arguments               it may be the same step, renamed              stops
    acts before a recorded step                                  the step may have become this act             stops
    adds a step before a recorded effect of its name             the effect may have become this step          stops
    adds a read of the state before a recorded update            the read would show the later state           stops

A version does not cover all code, such as that of an installed package, and unchanged code may take another path. So without a
new version the rows on equal requests, equal names and equal arguments hold too. The steps of agent frameworks are not compared,
since a framework may resume in the middle.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from ..transcripts.transcript import ACTS, Step, Values
from .arguments import NO_ARGUMENTS
from .event_claims import CLAIM_FAMILY
from .replay import Identity, Path, Records, is_related
from .step_request import CALLBACK, DEADLINE, NODE, PATCHED, QUESTION, SLEEP, STATE

_UNCOMPARED = tuple(f"step {prefix}" for prefix in (NODE, CALLBACK, PATCHED))
# The broker and the caller know these waits by their number, so a deleted one may hand its outcome to the next.
_ANSWERED = (CLAIM_FAMILY, QUESTION)
_EFFECTS = ("effect", "tell")

Request = tuple[str, bytes, bytes]  # The family and the digests by which two requests are equal.


@dataclass(frozen=True, slots=True)
class Doubt:
    """A record that the replay cannot be sure of. `why` continues a sentence about that record."""

    step: Step
    why: str


@dataclass(slots=True)
class _Branch:
    """The progress of one asyncio task since it last came to a record in order."""

    # That record, and all later ones once the task has reordered any.
    latest: list[Step] = field(default_factory=list)
    added: set[bytes] = field(default_factory=set)  # The argument digests of the steps that were inserted.
    is_reordered: bool = False
    made_by: Path | None = None  # The path of the task that has made its records.


class RecordOrder:
    """Follows one attempt through the records of one lane."""

    def __init__(self, records: Records) -> None:
        self._records = records
        steps = [step for step in records.steps if _is_compared(step)]
        self._makers: defaultdict[Request, set[Path]] = defaultdict(set)
        for step in filter(self._is_edited, steps):
            self._makers[_request_of(step)].add(step.begun.branch)
        self._coming = deque(sorted((step for step in steps if step.place), key=lambda step: step.place))
        # The unused records that the replay has got past in other tasks than theirs.
        self._overtaken: defaultdict[Path, list[Step]] = defaultdict(list)
        self._skipped: dict[Step, Step] = {}  # Each skipped record, with the record that came in its place.
        self._branches: defaultdict[Path, _Branch] = defaultdict(_Branch)
        # The first record that each started task has used. An update may shift the numbers of tasks.
        self._firsts: dict[Request, Step] = {}
        self._moved: dict[Request, Step] = {}  # The records that have passed to another task.

    def arrive(self, asked: Identity, step: Step, is_authors: bool) -> Doubt | None:
        """Note that it is the turn of the record `step`, which answers `asked`. A framework's record only marks the place."""
        path, branch = asked.origin.branch, self._branches[asked.origin.branch]
        doubt = self._check_task(step, path) if is_authors and _is_compared(step) else None
        if (instead := self._skipped.pop(step, None)) is not None:
            branch.is_reordered = True
            if is_authors and self._is_edited(step) and not _may_swap(step, instead):
                doubt = Doubt(step, f"now follows step {instead.begun.number} ({instead.begun.name})")
        # A stream is recorded after the steps of its reader.
        elif not step.begun.family.endswith(" stream"):
            for skipped in self._skip_to(step, path):
                doubt = doubt or self._check_skipped(skipped, step)
        if not (is_authors and _is_read(step)):
            self._retire(path)
        self._advance(branch, step, path)
        return doubt

    def _advance(self, branch: _Branch, step: Step, path: Path) -> None:
        # A step that an earlier attempt has inserted, at a fractional place, says nothing of where the replay is.
        if step.place != int(step.place):
            branch.added.add(_given(step.begun.values))
            return
        if path and not branch.latest:
            self._firsts.setdefault(_request_of(step), step)
        branch.latest, branch.added = [*branch.latest, step] if branch.is_reordered else [step], set()

    def _skip_to(self, step: Step, path: Path) -> list[Step]:
        place, records = step.place or step.begun_place, self._records
        while self._coming and self._coming[0].place < place:
            if records.is_unused(passed := self._coming.popleft()):
                self._overtaken[passed.begun.branch].append(passed)
        paths = [other for other in self._overtaken if is_related(other, path)]
        skipped = [
            passed
            for other in paths
            for passed in self._overtaken.pop(other)
            if records.is_unused(passed) and self._is_checked(passed, path)
        ]
        for passed in skipped:
            self._skipped[passed] = step
            records.skip(passed)
        return skipped

    def _check_skipped(self, skipped: Step, instead: Step) -> Doubt | None:
        path = skipped.begun.branch
        if (equal := self._equal_to(_request_of(skipped), path)) is not None:
            return _one_of_two(equal, "is missing")
        if self._is_edited(skipped) and skipped.may_have_acted and not _may_swap(skipped, instead):
            return Doubt(
                skipped, f"no longer comes before step {instead.begun.number} ({instead.begun.name})"
            )
        is_replaced = _is_authors_step(skipped) and _given(skipped.begun.values) in self._branches[path].added
        if is_replaced:
            return Doubt(
                skipped, "has been replaced by a step with the same arguments, which would read anew"
            )
        return None

    def _check_task(self, step: Step, path: Path) -> Doubt | None:
        """Check that the task `path` gets the records of one task only, though an update may have shifted their numbers."""
        if not self._is_edited(step):
            return None
        branch, made_by, request = self._branches[path], step.begun.branch, _request_of(step)
        if made_by != path:
            self._moved[request] = step
        if branch.made_by is None and path:
            branch.made_by = made_by
        is_mixed = not is_related(made_by, branch.made_by or ())
        is_unsure = is_mixed or (made_by != path and len(self._makers[request]) > 1)
        return Doubt(step, "may have been made by another asyncio task") if is_unsure else None

    def _retire(self, path: Path) -> None:
        """Let no skipped read answer a later request, since the task `path` has acted or waited after skipping it."""
        for step in [step for step in self._records.skipped if is_related(step.begun.branch, path)]:
            is_bare = _given(step.begun.values) in (b"", NO_ARGUMENTS)
            is_kept = step.may_have_acted or step.begun.kind == "model" or step.begun.family in _ANSWERED
            if (self._is_edited(step) or is_bare) and not is_kept:
                self._records.retire(step)

    def add(self, asked: Identity) -> Doubt | None:
        """Check a request that has no record."""
        values, path = asked.origin.values, asked.origin.branch
        if not (values and values.where) or asked.family.startswith(_UNCOMPARED):
            return None
        request = asked.family, asked.digest, values.given
        equal = self._equal_to(request, path) or self._moved.get(request)
        if equal is not None and any(self._is_checked(step, path) for step in self._ahead(path)):
            return _one_of_two(equal, "has been added")
        if asked.kind == "step" and self._records.has_acts and (doubt := self._replaced_act(asked, path)):
            return doubt
        if asked.kind in ACTS or asked.family in (SLEEP, DEADLINE, QUESTION):
            self._retire(path)
        if asked.kind == "step":
            self._branches[path].added.add(values.given)
        return None

    def _replaced_act(self, asked: Identity, path: Path) -> Doubt | None:
        """Return the doubt about a recorded act that the new step `asked` would repeat or overlook, if there is one."""
        namesake = "effect " + asked.family.removeprefix("step ")
        for step in self._ahead(path):
            if step.begun.family == namesake and self._is_checked(step, path):
                return Doubt(step, f"has become the {asked.family}, which would act again")
            if asked.family == STATE and step.begun.kind == "update" and self._is_edited(step):
                return Doubt(
                    step, "has changed the state, which a new `ctx.state` would read as if it had not"
                )
        return None

    def act(self, asked: Identity) -> Doubt | None:
        """Check an act that has no record."""
        path, namesake = asked.origin.branch, "step " + asked.family.removeprefix("effect ")
        for step in self._skipped:
            if step.begun.family == namesake and self._is_checked(step, path):
                return Doubt(step, f"has become the {asked.family}, which would act again")
        for step in self._ahead(path):
            if not step.is_replayed or not self._is_checked(step, path):
                continue
            may_be_it = self._is_edited(step) or _given(step.begun.values) == _given(asked.origin.values)
            if step.begun.family == namesake or (may_be_it and _is_authors_step(step)):
                return Doubt(step, f"has not been reached, so the new {asked.family} may repeat it")
            if step.begun.family == STATE and asked.kind == "update" and self._is_edited(step):
                return Doubt(step, f"would not show the new {asked.family}")
        return self.end(path)

    def end(self, path: Path = ()) -> Doubt | None:
        """Check the records that the task `path` has not reached, since it is about to act or to answer."""
        for step in self._ahead(path):
            if not self._is_checked(step, path):
                continue
            equal = self._equal_to(_request_of(step), step.begun.branch)
            # A wait without a recorded outcome has claimed its event anew, so unchanged code may now leave its loop earlier.
            if equal and (equal.place or equal.begun.family != CLAIM_FAMILY or self._is_edited(equal)):
                return _one_of_two(equal, "is missing")
        return None

    def _ahead(self, path: Path) -> Iterator[Step]:
        return (
            step
            for step in self._records.all_ahead()
            if _is_compared(step) and is_related(step.begun.branch, path)
        )

    def _equal_to(self, request: Request, path: Path) -> Step | None:
        """Return the record that the task `path` has just used, if an equal request might have made it."""
        if request[0] == SLEEP:  # A sleep has no value.
            return None
        latest: Iterable[Step] = self._branches[path].latest
        if path and not latest and (first := self._firsts.get(request)) and self._is_edited(first):
            latest = [first]
        return next((step for step in latest if _request_of(step) == request), None)

    def _is_edited(self, step: Step) -> bool:
        return step.version != self._records.version

    def _is_checked(self, step: Step, path: Path) -> bool:
        """Return whether the task `path` is to have asked for this record. In unchanged code, another task may only be slow."""
        return self._is_edited(step) or (step.begun.branch == path)


def _one_of_two(step: Step, how: str) -> Doubt:
    return Doubt(step, f"may belong to another request, since an equal one {how} next to it")


def _is_compared(step: Step) -> bool:
    values = step.begun.values
    return bool(values and values.where) and not step.begun.family.startswith(_UNCOMPARED)


def _given(values: Values | None) -> bytes:
    return values.given if values else b""


def _request_of(step: Step) -> Request:
    return step.begun.family, step.begun.digest, _given(step.begun.values)


def _is_read(step: Step) -> bool:
    is_wait = step.begun.family in (SLEEP, DEADLINE, *_ANSWERED)
    return step.begun.kind in ("step", "model") and not is_wait and not step.may_have_acted


def _is_authors_step(step: Step) -> bool:
    return step.begun.kind == "step" and _is_read(step) and bool(_given(step.begun.values))


def _may_swap(step: Step, other: Step) -> bool:
    return (_is_read(step) and _is_read(other)) or (
        step.begun.kind in _EFFECTS and other.begun.kind in _EFFECTS
    )
