"""Gives each step of an attempt its number, recipient and idempotency key, so that a repeated step is recognised outside."""

from __future__ import annotations

import msgspec

from ...base.ids import plain_type
from ..ports import Clock
from ..transcripts.transcript import PARTED, Step, StepBegun, TooManySteps, Transcript, Values
from .keyless import KeylessKeys
from .lanes import Lanes
from .sequencer import RecordedTurn, Slot
from .step_request import StepRequest
from .turn_keys import StepKeys, Unsettled

# The maximum number of steps in a piece of work, since each attempt reads them all. It leaves room for an `LLMAgent` that makes
# 2,000 model requests with 16 tool calls each.
STEPS_MAX = 50_000


def _call(slot: Slot) -> tuple[str, str, bytes]:
    return slot.lane.name, slot.asked.family, slot.asked.digest


def _as_recorded(values: Values, slot: Slot, asked: StepRequest) -> Values:
    """Return a step's `values` without the digest of its variables, if a later attempt must not rely on that digest."""
    if asked.diverged:
        return msgspec.structs.replace(values, live=PARTED)
    # A later attempt could skip a side effect that this one has not reached, if its variables matched the digest.
    return values if slot.lane.records.unreached() is None else msgspec.structs.replace(values, live=b"")


def same_replica(target: str, before: str) -> str:
    """Return the address of the replica that an earlier attempt called (`before`), but with the code version of `target`.

    A repeated call must reach the same replica, since only its effect ledger lists the earlier call's effects (E2).
    """
    if plain_type(target) != plain_type(before):
        return before
    return f"{target.partition('/')[0]}/{before.partition('/')[2]}" if "/" in target else target


class StepNumbering:
    """Numbers the steps of one attempt, and chooses their recipients and idempotency keys."""

    def __init__(
        self, turn: RecordedTurn, work_id: str, clock: Clock, lanes: Lanes, before: Transcript
    ) -> None:
        self._turn = turn
        self._work_id = work_id
        self._clock = clock
        self._lanes = lanes
        self._number = max(before.steps, default=0)  # The number of the latest step.
        self._keys = StepKeys()
        self.keyless = KeylessKeys(turn.idempotency_key)
        for step in before.steps.values():
            if step.begun.lane is not None and not step.is_dropped:
                self._keys.reserve(step.begun.capability, step.begun.key)
                if step.cancelled_s is None and not (step.ended and step.ended.error and step.ended.replays):
                    self.keyless.keep(step.begun.key)

    def adopt(self, slot: Slot, asked: StepRequest, found: Step) -> None:
        """Give a step the number, the recipient and the key of its record `found`."""
        slot.begun, slot.is_written = found.begun, True
        self._lanes.note_run(slot, found.begun.number)
        if asked.origin.is_numbered:
            self._keys.recorded(asked.capability, asked.key, found.begun.key)
        self._keys.cut_off.pop(_call(slot), None)

    def begin(self, slot: Slot, asked: StepRequest) -> StepBegun:
        """Give a step its number, its recipient and its idempotency key."""
        if slot.begun is None:
            if self._number >= STEPS_MAX:
                raise TooManySteps(f"this piece of work has made {STEPS_MAX} steps, which is the limit")
            self._number += 1
        number = self._number if slot.begun is None else slot.begun.number
        key, target = self._key_and_target(slot, asked, number)
        identity, record, values, slot.is_written = slot.asked, slot.record, asked.origin.values, False
        has_request = (record is None and asked.kind != "model") or (values and values.given)
        request = asked.payload if has_request else b"\xc0"
        branch = record.begun.branch if record and record.begun.lane is not None else asked.origin.branch
        if record and record.may_have_acted and identity.is_loose and not asked.has_code:
            # The earlier attempt may have sent this request. Resend the same payload, so the receiver can deduplicate it.
            asked.payload, values = record.begun.request, record.begun.values
        elif values is not None:
            values = _as_recorded(values, slot, asked)
        self._lanes.note_run(slot, number)
        slot.begun = StepBegun(
            number, self._clock(), asked.kind, identity.former[0], identity.digest, target, asked.capability, key, request,
            slot.lane.name, identity.family, branch, 0, values,
        )  # fmt: skip
        return slot.begun

    def _key_and_target(self, slot: Slot, asked: StepRequest, number: int) -> tuple[str, str]:
        """Return a step's idempotency key and recipient, which are those of its earlier try if it has had one."""
        before, is_keyless = slot.begun, self.keyless.covers(asked.key)
        if (
            before is None
            and asked.kind == "call"
            and (asked.origin.is_numbered or is_keyless or not asked.key)
        ):
            before = self._keys.cut_off.pop(_call(slot), None)
        if before is not None:
            self.keyless.keep(before.key)
            return before.key, same_replica(asked.target, before.target)
        if is_keyless:
            return self.keyless.take(asked.key), asked.target
        if asked.key and asked.origin.is_numbered:
            return self._keys.fresh(asked.capability, asked.key, number), asked.target
        return asked.key or f"{self._turn.idempotency_key}:{self._work_id[-8:]}-{number}", asked.target

    def note_cut_off(self, slot: Slot, begun: StepBegun) -> None:
        self._keys.cut_off[_call(slot)] = begun
        if (unsettled := self.unsettled(slot)) is not None:
            unsettled.keys[begun.key] = None

    def unsettled(self, slot: Slot) -> Unsettled | None:
        is_keyless = slot.asked.kind == "effect" and slot.asked.origin.is_numbered and slot.has_code
        return self._keys.unsettled[slot.lane.name, slot.asked.family] if is_keyless else None
