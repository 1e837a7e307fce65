"""Gives each step of an attempt its number, recipient and idempotency key, so that a repeated step is recognised outside."""

from __future__ import annotations

import msgspec

from ...base.ids import plain_type
from ..ports import Clock
from ..state.repeat_table import KeylessKeys, StepKeys
from ..transcripts.transcript import PARTED, Step, StepBegun, TooManySteps, Transcript
from .lanes import Lanes
from .sequencer import RecordedTurn, Slot
from .step_request import StepRequest, short_digest

# The maximum number of steps in a piece of work, since each attempt reads them all. It leaves room for an `LLMAgent` that makes
# 2,000 model requests with 16 tool calls each.
STEPS_MAX = 50_000


def _call(slot: Slot) -> tuple[str, str, bytes]:
    return slot.lane.name, slot.asked.family, slot.asked.digest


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
        # The keys of the keyless effects whose records have another key than this attempt would derive, by their digests.
        self._given_keys: dict[bytes, str] = {}
        for step in before.steps.values():
            if step.is_dropped:
                continue
            begun = step.begun
            self._keys.reserve(begun.capability, begun.key)
            if begun.kind == "effect" and begun.digest != short_digest(begun.key.encode()):
                self._given_keys[begun.digest] = begun.key
                self.keyless.cover(begun.key)
            if step.cancelled_s is None and not (step.ended and step.ended.error and step.ended.replays):
                self.keyless.keep(begun.key)

    def is_repeat(self, slot: Slot, asked: StepRequest) -> bool:
        """Return whether a keyless effect equals one that is running or has happened."""
        return self.keyless.is_taken(self._given_keys.get(slot.asked.digest, asked.key))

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
        branch = record.begun.branch if record else asked.origin.branch
        if values is not None and asked.diverged:
            values = msgspec.structs.replace(values, parted=PARTED)
        self._lanes.note_run(slot, number)
        slot.begun = StepBegun(
            number, self._clock(), asked.kind, identity.name, identity.digest, target, asked.capability, key, request,
            slot.lane.name, identity.family, branch, 0, values,
        )  # fmt: skip
        return slot.begun

    def _key_and_target(self, slot: Slot, asked: StepRequest, number: int) -> tuple[str, str]:
        """Return a step's idempotency key and recipient, which are those of its earlier try if it has had one."""
        before, is_keyless = slot.begun, self.keyless.covers(asked.key)
        if before is None and asked.kind == "call" and (is_keyless or not asked.key):
            before = self._keys.cut_off.pop(_call(slot), None)
        if before is not None:
            self.keyless.keep(before.key)
            return before.key, same_replica(asked.target, before.target)
        if is_keyless:
            return self.keyless.take(self._given_keys.get(slot.asked.digest, asked.key)), asked.target
        if asked.key and asked.origin.is_numbered:
            return self._keys.fresh(asked.capability, asked.key, number), asked.target
        return asked.key or f"{self._turn.idempotency_key}:{self._work_id[-8:]}-{number}", asked.target

    def note_cut_off(self, slot: Slot, begun: StepBegun) -> None:
        self._keys.cut_off[_call(slot)] = begun
