"""Detects where a replay diverges from the recorded steps, and stops it before it can repeat a side effect."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import takewhile

from .. import codec
from ..state.repeat_table import Fact, Repeat, Verdict, judge
from ..transcripts.transcript import ACTS, Redo, Step, StepsDiverged
from .record_order import Doubt, RecordOrder
from .replay import Records
from .sequencer import Lane, RecordedTurn, Slot
from .step_request import LIKE, READ_IN_STEPS, StepRequest, difference, lines_of
from .time_outs import TimeOutLengths

_log = logging.getLogger("aip.agent")  # The logger of `ctx.log`.
DECLARE_THE_CHANGE = (
    'keep the old code for work that has begun, in the `else` of `if await ctx.patched("NAME")` '
    "(docs/guides/durable.md); then `aip messages retry` or `aip retry --code current` continues work that has stopped"
)
# A new version does not prove that the edit is the cause, since the code may also read something that has changed.
EDIT_OR_READ = (
    f"if the update has changed these steps, {DECLARE_THE_CHANGE}. Otherwise the code reads something that has changed: "
    "read it in `ctx.step`, and give effects a key="
)
AFTER_REDO = (
    "a redo has changed what led to this step, which stays as it was made; make up for the difference yourself and dismiss the "
    "work, or redo it again with the former value as its --result"
)


class Divergence:
    def __init__(
        self, turn: RecordedTurn, id: str, records: Mapping[str, Records], redos: Sequence[Redo] = ()
    ) -> None:
        self._turn, self._id, self._records = turn, id, records
        self.redos = redos
        self._reads = {name for redo in redos for name in redo.reads}
        self.text = ""  # Describes the first point at which the attempt diverged from the records.
        self._orders: dict[Lane, RecordOrder] = {}
        self._time_outs: dict[Lane, TimeOutLengths] = {}

    def _order(self, lane: Lane) -> RecordOrder | None:
        if lane not in self._orders and lane.records.steps:
            self._orders[lane] = RecordOrder(lane.records)
        return self._orders.get(lane)

    def arrive(self, slot: Slot, asked: StepRequest, record: Step) -> None:
        """Raise `StepsDiverged` unless `record`, whose turn it is, surely belongs to the request `asked`."""
        # A connector's record is found by its key alone, but a redo may have changed the request.
        is_request = self.redos and asked.kind == "effect" and not asked.has_code
        if is_request and codec.identity(asked.payload) != codec.identity(record.begun.request):
            raise self.error(record, asked)
        if (order := self._order(slot.lane)) and (
            doubt := order.arrive(slot.asked, record, _is_authors(asked))
        ):
            raise self._unsure(doubt, asked)

    def check_time_out(self, slot: Slot) -> StepsDiverged | None:
        """Return the error that stops the attempt if the time-out in `slot` and another one may have swapped their records."""
        if slot.lane not in self._time_outs:
            self._time_outs[slot.lane] = TimeOutLengths(slot.lane.records)
        if not self._time_outs[slot.lane].is_shifted(slot):
            return None
        self.text = self.text or (
            f"this attempt parts from the records of {self._id}: an asyncio time-out has been added or removed, "
            f"so the one of {slot.duration_s:g} s cannot be told from another that has expired"
        )
        return StepsDiverged(self.text, hint=DECLARE_THE_CHANGE, work=self._id)

    def _unsure(self, doubt: Doubt, asked: StepRequest | None = None) -> StepsDiverged:
        step = doubt.step
        text = f"step {step.begun.number} ({step.begun.name}) {doubt.why}{lines_of(step, asked)}"
        if not self.text:
            self.text = f"this attempt parts from the records of {self._id}: {text}"
            _log.warning("%s", self.text, extra={"agent": self._turn.agent, "run": self._turn.run})
        is_edited = step.version != self._records[""].version
        hint = EDIT_OR_READ if is_edited else READ_IN_STEPS
        return StepsDiverged(self.text, hint=hint, step=step.begun.number, work=self._id)

    def admit(self, slot: Slot, asked: StepRequest) -> None:
        """Raise `StepsDiverged` if executing this step might repeat a recorded side effect."""
        order = self._order(slot.lane) if slot.record is None and _is_authors(asked) else None
        if slot.record is None:
            self._admit_new(slot, asked, order)
        level = slot if asked.kind in ACTS else None
        while level is not None:
            if (owed := level.lane.records.owed(level.record)) is not None:
                _forbid_acts(asked, self.error(owed, asked))
            level = level.lane.parent
        if order and asked.kind in ACTS and not asked.diverged and (doubt := order.act(slot.asked)):
            _forbid_acts(asked, self._unsure(doubt, asked))
        if asked.kind == "call" and any(f" {name}".endswith(f" {asked.name}") for name in self._reads):
            asked.diverged = (
                asked.diverged or f"a redo has named {asked.name} as a read, but that call would act"
            )

    def _admit_new(self, slot: Slot, asked: StepRequest, order: RecordOrder | None) -> None:
        """Raise `StepsDiverged` if a step without a record may be a recorded step in another form."""
        records = slot.lane.records
        if refusal := asked.origin.refusal:
            raise StepsDiverged(refusal[0], hint=refusal[-1], work=self._id)
        kept = (step for step in records.unused(slot.asked) if step.is_kept and asked.kind == "memory")
        if (
            other := records.lent(slot.asked) or records.conflict(slot.asked) or next(kept, None)
        ) is not None:
            raise self.error(other, asked)
        if order and (doubt := order.add(slot.asked)):
            raise self._unsure(doubt, asked)
        if slot.asked.family.startswith(LIKE) and (other := records.unasked_model(slot.asked, LIKE)):
            raise StepsDiverged(
                f"a framework run gets a different input than in the earlier attempt at this work{lines_of(other, asked)}",
                hint="a replay runs the method again from its first line, so a stored history gets the same messages twice: "
                "build the input from the method's arguments and from `ctx.step`",
                step=other.begun.number,
                work=self._id,
            )
        if asked.kind == "model" and (other := next(records.unused(slot.asked), None)) and other.is_replayed:
            self.error(other, asked)

    def error(self, step: Step, asked: StepRequest) -> StepsDiverged:
        """Return a `StepsDiverged` that names the attempt's first divergence, since later ones follow from it."""
        here = difference(step, asked)
        text = f"{self.text}, and would make {here}"
        if not self.text:
            text = self.text = f"this attempt parts from the records of {self._id} at {here}"
            _log.warning("%s", text, extra={"agent": self._turn.agent, "run": self._turn.run})
        return StepsDiverged(text, hint=self._hint(step), step=step.begun.number, work=self._id)

    def _hint(self, step: Step) -> str:
        if step.is_kept:
            return AFTER_REDO
        return READ_IN_STEPS if self._records[step.begun.lane or ""].is_unchanged(step) else ""

    def check_tools(self, capabilities: Collection[str]) -> None:
        """Raise `StepsDiverged` if an update has removed a tool that a recorded answer of the model has called.

        `capabilities` are those of the answer's calls that still have a tool. The model would be told that there is no such
        tool, and the approval for which the call has waited would be lost.
        """
        records = self._records[""]
        for step in takewhile(lambda step: step.begun.kind != "model", records.all_ahead()):
            is_edited = not records.is_unchanged(step)
            if is_edited and step.begun.kind == "call" and step.begun.capability not in capabilities:
                raise self._unsure(Doubt(step, "calls a tool that the agent no longer has"))

    def check_complete(self, lanes: Iterable[Lane]) -> None:
        """Raise `StepsDiverged` if the capability returned without reaching a side effect that an earlier attempt made."""
        for records in (self._records[""], *(lane.records for lane in lanes)):
            if (step := records.unreached()) is not None:
                self.text = self.text or (
                    f"this attempt parts from the records of {self._id}: it would end without step {step.begun.number} "
                    f"({step.begun.name}){lines_of(step)}, or with other values than that was made with"
                )
                raise StepsDiverged(self.text, hint=self._hint(step), step=step.begun.number, work=self._id)
        for lane, order in self._orders.items():
            if not lane.name and (doubt := order.end()):
                raise self._unsure(doubt)


def _forbid_acts(asked: StepRequest, error: StepsDiverged) -> None:
    """Raise `error`, or let the request only read."""
    if judge(Repeat.OUT_OF_ORDER, {Fact.CALL: asked.kind == "call"}) is Verdict.STOP:
        raise error
    asked.diverged = error.message


def _is_authors(asked: StepRequest) -> bool:
    return not asked.scope.single and not asked.is_of_framework
