"""Decides which steps a redo forgets, and which it keeps (docs/guides/inbox.md). Pure.

A redo names a read. It appends one entry, `Redo`, to the transcript, and the next attempt is then an ordinary replay. That asks
the forgotten steps again, and stops with `StepsDiverged` where a kept act would differ or be left out (`divergence.py`).

    a step from the named one on                                       is
    a `ctx.step`, a model's answer, a read of memory                   forgotten
    a call whose callee has a transcript of only such steps            forgotten, and so are the callee's steps
    a call that the person names as a read                             forgotten; it may then perform no effect
    an act that waits for its approval, and has not begun              forgotten
    an act that has certainly failed, `ctx.now`, `ctx.state` and such  kept if a kept act follows, and otherwise forgotten
    a sleep, an event, a question, `ctx.patched`                       kept
    any other act or call, and an ended step that encloses one         kept

A call counts as an act unless the records prove otherwise, since a callee that is not durable records no steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from msgspec.structs import replace

from ...errors import ApprovalDenied, ApprovalNeeded, EffectFailed, NotFound, UsageError
from .. import codec
from ..transcripts import corrected_results
from ..transcripts.index import agent_name
from ..transcripts.transcript import ACTS, CANCELLED, Redo, Step, StepEnded, Transcript, Work
from ..waits import OF_DURABLE_WORK, approval_in
from .event_claims import CLAIM_FAMILY
from .step_request import BY_HAND, CALLBACK, DEADLINE, HANDED, NODE, PATCHED, QUESTION, SLEEP

CALLEES_DEEP_MAX = 16  # A call that leads deeper counts as an act.
NAMES_SHOWN = 20
_WAITS = (SLEEP, DEADLINE, QUESTION, CLAIM_FAMILY)
# A graph resumes from its own checkpoint, and the tools that code runs by hand have no steps of their own.
_OPAQUE = tuple(f"step {prefix}" for prefix in (NODE, CALLBACK + HANDED, CALLBACK + BY_HAND))
_CONVERSATION = "step conversation"  # The step in which an `LLMAgent` adds a turn to its history.
_MEMORY_READS = frozenset(
    ("recall", "exchange", "relations", "graph", "history", "item", "about", "memories")
)


class Order(NamedTuple):
    """A person's request. `step` and `reads` are names or numbers of steps. A `result` of None corrects nothing."""

    step: str
    result: Any = None
    reads: Sequence[str] = ()


class Recorded(NamedTuple):
    """A piece of work with its `count` entries. `is_effect` is true unless its capability is known to be no effect as a whole."""

    work: Work
    count: int
    transcript: Transcript
    is_effect: bool


class Plan(NamedTuple):
    """The entry that redoes `recorded`, and the plans for the callees that are asked again."""

    recorded: Recorded
    entry: Redo
    callees: Sequence[Plan] = ()

    def in_order(self) -> Iterator[Plan]:
        """Yield the callees first. If a crash comes between them and their caller, the caller still has their answers."""
        for callee in self.callees:
            yield from callee.in_order()
        yield self


class NoSuchStep(NotFound):
    """The work has no recorded step of that name."""

    default_hint = "`aip transcript show` lists the steps of durable work"


class _Role(IntEnum):
    READ = 0
    BESIDE = 1  # It has changed nothing, but a later act may rest on it.
    WAIT = 2
    ACT = 3


def label_of(step: Step) -> str:
    """Return a step's name as a person types it."""
    begun = step.begun
    if begun.target:
        return f"{agent_name(begun.target)}.{begun.capability}"
    return begun.family.removeprefix(f"{begun.kind} ")


def _is_named(step: Step, name: str) -> bool:
    begun = step.begun
    return name in (str(begun.number), label_of(step), begun.name, begun.capability)


def _outcomes(step: Step) -> list[StepEnded]:
    return [*step.earlier, step.ended] if step.ended else step.earlier


def _is_wait(step: Step) -> bool:
    return step.begun.family in _WAITS or step.begun.family.startswith(f"step {PATCHED}")


def _has_not_begun(step: Step) -> bool:
    """Return whether each try of an act has certainly done nothing."""
    begun = step.begun
    if step.is_open or step.has_lost_outcome or step.inner:
        return False
    for error in (ended.error for ended in _outcomes(step)):
        if error is None or error.code not in (ApprovalNeeded.code, ApprovalDenied.code, EffectFailed.code):
            return False
        if begun.kind == "call" and not (error.code == ApprovalDenied.code and step.earlier):
            # The callee may have acted before it came to an approval further inside.
            if (asked := approval_in(error)) is None or OF_DURABLE_WORK in error.details:
                return False
            called = asked.agent.partition("/")[0], asked.capability, asked.key or begun.key
            if called != (agent_name(begun.target), begun.capability, begun.key):
                return False
    return True


class Planner:
    """Plans one order. `callee_of` returns the records of the durable work that a step has called, if there are any."""

    def __init__(
        self,
        order: Order,
        now_s: float,
        callee_of: Callable[[Work, Step], Recorded | None],
        is_effect: Callable[[str, str], bool | None],
    ) -> None:
        """`is_effect` says whether an agent declares a capability as an effect, or None if that is not known."""
        self._order, self._now_s, self._callee_of, self._is_effect = order, now_s, callee_of, is_effect

    def plan(self, recorded: Recorded, depth: int = 0) -> Plan:
        """Plan the redo of this work, or else of an unfinished callee. Raises `NoSuchStep`, or `UsageError` with the obstacle."""
        steps = _live(recorded.transcript)
        if named := [step for step in steps if _is_named(step, self._order.step)]:
            if self._order.result is not None and len(named) > 1:
                raise UsageError(
                    f"{len(named)} steps are named {self._order.step}, and a result corrects one",
                    hint=f"name it by its number: {', '.join(str(step.begun.number) for step in named[:NAMES_SHOWN])}",
                )
            return self._from(recorded, named[0], depth)
        for step in steps if depth < CALLEES_DEEP_MAX and not self._order.step.isdecimal() else ():
            if step.begun.kind == "call" and not step.is_replayed:
                try:
                    if callee := self._callee_of(recorded.work, step):
                        return self.plan(callee, depth + 1)
                except NoSuchStep:
                    continue
        names = [*dict.fromkeys(map(label_of, steps))]
        more = f" and {len(names) - NAMES_SHOWN} more" * (len(names) > NAMES_SHOWN)
        raise NoSuchStep(
            f"the work has no step {self._order.step!r:.80}; it has {', '.join(names[:NAMES_SHOWN]) or 'none'}{more}"
        )

    def _from(self, recorded: Recorded, first: Step, depth: int) -> Plan:
        transcript, name = recorded.transcript, f"step {first.begun.number} ({label_of(first)})"
        if obstacle := _obstacle(recorded, first):
            raise UsageError(f"cannot redo from {name}: {obstacle}")
        later = [step for step in _live(transcript) if step.begun_place > first.begun_place]
        later = [step for step in later if not _ended_around(transcript, step)]
        plan = self._forgetting(recorded, [first, *later], depth)
        if first.begun.number not in plan.entry.forgotten or _has_not_begun(first):
            begun, hint = first.begun, "name a read before it"
            if begun.kind == "call" and not self._is_effect(begun.target, begun.capability):
                hint = f"if it changes nothing, add --read {label_of(first)}; for a durable callee, name the calls that it makes"
            raise UsageError(f"cannot redo from {name}: it is not known to be a read", hint=hint)
        if self._order.result is None:
            return plan
        if (
            first.begun.kind not in ("step", "call")
            or first.begun.family.endswith(" stream")
            or not _is_plain(first)
        ):
            raise UsageError(
                f"cannot correct {name}: only a `ctx.step` or a finished call takes a result, unless a person has decided it",
                hint="leave out the result, so that it is asked again",
            )
        result = codec.encode_exact(corrected_results.recorded(name, self._order.result, first))
        rest = self._forgetting(recorded, later, depth)
        return rest._replace(entry=replace(rest.entry, number=first.begun.number, result=result))

    def _forgetting(self, recorded: Recorded, steps: Sequence[Step], depth: int) -> Plan:
        """Return the plan that forgets all that it may of `steps`."""
        callees: dict[Step, Plan] = {}
        roles = {step: self._role(recorded.work, step, callees, depth) for step in steps}
        acted = max((step.begun_place for step in steps if roles[step] is _Role.ACT), default=0)
        forgotten = dict.fromkeys(
            inner
            for step, role in roles.items()
            if role is _Role.READ
            or (role is _Role.BESIDE and (step.begun_place > acted or not step.is_replayed))
            for inner in _with_inner(step)
        )
        calls = (step for step in forgotten if step.begun.kind == "call" and self._is_called_read(step))
        entry = Redo(
            self._now_s,
            steps[0].begun.number if steps else 0,
            tuple(step.begun.number for step in forgotten),
            tuple(step.begun.number for step in steps if roles[step] is _Role.ACT),
            tuple(_time_outs(recorded.transcript, forgotten)),
            tuple(dict.fromkeys(step.begun.name for step in calls)),
        )
        return Plan(recorded, entry, [plan for step, plan in callees.items() if step in forgotten])

    def _role(self, work: Work, step: Step, callees: dict[Step, Plan], depth: int) -> _Role:
        begun, inner = step.begun, (step for step in step.inner if not step.is_dropped)
        if _is_wait(step):
            role = _Role.WAIT
        elif begun.kind in ACTS and _has_not_begun(step):
            role = _Role.BESIDE
        elif begun.kind == "call":
            role = self._role_of_call(work, step, callees, depth)
        elif begun.kind == "step" and not (begun.values and begun.values.given):
            role = (
                _Role.ACT
                if begun.family == _CONVERSATION or begun.family.startswith(_OPAQUE)
                else _Role.BESIDE
            )
        else:
            is_write = begun.kind in ACTS or (
                begun.kind == "memory" and begun.capability not in _MEMORY_READS
            )
            role = _Role.ACT if is_write else _Role.READ
        within = max((self._role(work, child, callees, depth) for child in inner), default=role)
        return max(role, within) if within >= _Role.WAIT else role

    def _role_of_call(self, work: Work, step: Step, callees: dict[Step, Plan], depth: int) -> _Role:
        # Other work may rest on the callee's answer if the key is not this work's own.
        is_own = step.begun.key.startswith(f"{work.idempotency_key}:") and depth < CALLEES_DEEP_MAX
        if (callee := self._callee_of(work, step)) is None:
            return _Role.READ if self._is_called_read(step) else _Role.ACT
        steps = _live(callee.transcript)
        if not is_own or callee.is_effect or callee.transcript.ungoverned:
            return _Role.ACT
        # A person who names the call of an `LLMAgent` accepts that its conversation gets a further turn.
        is_named = self._is_called_read(step) or _is_named(step, self._order.step)
        plan = self._forgetting(
            callee, [own for own in steps if not (is_named and own.begun.family == _CONVERSATION)], depth + 1
        )
        if plan.entry.kept or any(_is_wait(own) for own in steps):
            return _Role.ACT
        callees[step] = plan._replace(
            entry=replace(plan.entry, forgotten=tuple(own.begun.number for own in steps))
        )
        return _Role.READ

    def _is_called_read(self, step: Step) -> bool:
        is_named = any(_is_named(step, name) for name in self._order.reads)
        return is_named and not (step.doubt_key or self._is_effect(step.begun.target, step.begun.capability))


def _live(transcript: Transcript) -> list[Step]:
    steps = (step for step in transcript.steps.values() if not step.is_dropped)
    return sorted(steps, key=lambda step: step.begun_place)


def _with_inner(step: Step) -> Iterator[Step]:
    yield step
    for inner in step.inner:
        yield from () if inner.is_dropped else _with_inner(inner)


def _ended_around(transcript: Transcript, step: Step) -> Step | None:
    """Return the outermost step that encloses `step` and whose function a replay does not run again, if there is one."""
    if not (lane := step.begun.lane or "").startswith("#"):
        return None
    parent = transcript.steps[int(lane[1:])]
    return _ended_around(transcript, parent) or (parent if parent.is_replayed else None)


def _obstacle(recorded: Recorded, first: Step) -> str:
    transcript = recorded.transcript
    if recorded.is_effect:
        return f"{recorded.work.capability} is an effect as a whole, or is no longer deployed"
    if any(timer.name == CANCELLED for timer in transcript.timers.values()):
        return "the work has been cancelled"
    if around := _ended_around(transcript, first):
        return (
            f"it lies inside step {around.begun.number} ({label_of(around)}), which has ended; name that one"
        )
    is_in_graph = any(step.begun.family.startswith(_OPAQUE) for step in transcript.steps.values())
    return "the work runs a graph, or a model's tools by hand" if is_in_graph else ""


def _is_plain(step: Step) -> bool:
    """Return whether a result can replace a step's outcome, without standing in for a decision or a refusal."""
    outcomes = _outcomes(step)
    if step.begun.kind == "call":
        return bool(step.ended) and not any(ended.error for ended in outcomes)
    is_decided = any(ended.error and ended.error.code.startswith("refused") for ended in outcomes)
    return bool(step.ended and step.begun.values and step.begun.values.given) and not is_decided


def _time_outs(transcript: Transcript, forgotten: dict[Step, None]) -> Iterator[float]:
    """Yield the positions of the time-outs that have cancelled forgotten steps, and would cancel them again."""
    for step in (step for step in forgotten if step.cancelled_s is not None):
        earlier = (place for place in transcript.timers if place < step.place)
        timer = transcript.timers.get(place := max(earlier, default=0))
        is_next = not any(
            place < other.place < step.place and other not in forgotten for other in _live(transcript)
        )
        if timer and timer.duration_s is not None and is_next:
            yield place
