"""Appends the entries of one attempt to the work's transcript, in order, and enforces their size limits."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Protocol

import msgspec

from ...errors import Cancelled, InvalidPayload
from ...storage.settings import Limits
from .. import codec
from ..transcripts.sealed_secrets import sealed
from ..transcripts.transcript import (
    EMBED,
    Entry,
    Request,
    State,
    StepEnded,
    Steps,
    TooManySteps,
    encode_entry,
)
from .sequencer import Lane, Slot
from .step_request import StepRequest

# The size limit of one entry. It exceeds the message size limit, since a whole stream is stored as one entry.
STEP_BYTES_MAX = 10 * 2**20
# The result of a `ctx.step` is in no message, and may be this much larger. The store keeps it beside the transcript.
RESULT_BYTES_MAX = 64 * 2**20
_HEAD_BYTES = 1_024  # The room for the encoding, so that a text of exactly that size fits.
_OF_RESULTS = Limits(payload_bytes_max=2**62)
# The size limit of all entries of a piece of work. A replay loads them all into memory.
WORK_BYTES_MAX = 256 * 2**20


def encode_result(name: str, result: Any) -> bytes:
    """Encode the result of the `ctx.step` with this name. Raises `InvalidPayload`."""
    if len(data := codec.encode_exact(result, _OF_RESULTS)) > RESULT_BYTES_MAX + _HEAD_BYTES:
        raise InvalidPayload(
            f"the result of the step {name} is too large: {len(data):,} bytes, limit {RESULT_BYTES_MAX >> 20} MiB",
            hint="return only what the work needs, or store the value within the step and return its path or key",
        )
    return data


class References(Protocol):
    """Replaces the parts of an attempt's arguments and requests that are stored elsewhere with references."""

    arguments: bytes

    def shortened(self, addition: bytes) -> bytes: ...


class EntryWriter:
    def __init__(self, steps: Steps, id: str, attempt: int, entries: Sequence[bytes], key: bytes) -> None:
        self._steps, self._id, self._attempt, self._key = steps, id, attempt, key
        self._size_bytes = sum(map(len, entries))
        self.count = len(entries)  # The number of entries, which is also the position of the next entry.
        self.request = Request()  # The latest recorded model request.
        self.refs: References | None = None
        self.is_closed = False
        self.failure: BaseException | None = None  # The error of the first write that failed.

    def write(self, entry: Entry, state: State = "running") -> asyncio.Future[None]:
        """Append an entry. If a write fails, all later writes fail too, so callers need to await only the last write."""
        if self.is_closed:
            raise Cancelled("the step cannot be recorded, because its turn has ended")
        try:
            data = encode_entry(entry)
        except UnicodeEncodeError as error:
            raise InvalidPayload(f"a step cannot be recorded: {error}") from None
        most = STEP_BYTES_MAX + (RESULT_BYTES_MAX if isinstance(entry, StepEnded) else 0)
        if len(data) > most or (state == "running" and self._size_bytes + len(data) > WORK_BYTES_MAX):
            raise TooManySteps(
                f"a step of {len(data)} bytes cannot be recorded: the limits are {most} bytes for one step, "
                f"and {WORK_BYTES_MAX} bytes for all steps of a call, which has used {self._size_bytes}"
            )
        written = self._steps.append(self._id, self._attempt, self.count, sealed(data, self._key), state)
        written.add_done_callback(self._written)
        self.count += 1
        self._size_bytes += len(data)
        return written

    def write_in(self, lane: Lane, entry: Entry) -> tuple[float, asyncio.Future[None]]:
        """Append an entry for the group of steps `lane`.

        Return the entry's position in the replay order, and the write's future.
        """
        if place := lane.insertion(self.count):
            entry = msgspec.structs.replace(entry, place=place)
        return place or self.count, self.write(entry)

    def write_parents(self, lane: Lane) -> None:
        parent = lane.parent
        if parent is not None and parent.begun is not None and not parent.is_written:
            self.write_parents(parent.lane)
            self.write_in(parent.lane, parent.begun)
            parent.is_written = True

    def write_begun(self, slot: Slot, asked: StepRequest, is_answered: bool = False) -> asyncio.Future[None]:
        begun = slot.begun
        assert begun is not None
        self.write_parents(slot.lane)
        if asked.kind == "model":
            request, is_chat = Request.of(begun.number, asked.payload), asked.capability != EMBED
            base = self.request if is_chat and self.request.step < begun.number else Request()
            added = request.added_to(base)
            begun = msgspec.structs.replace(begun, request=self.refs.shortened(added) if self.refs else added)
            # Later chat requests are stored as differences from `self.request`. Only an answered request may become that base,
            # since a retry may change a failed request.
            if is_chat and is_answered:
                self.request = request
        _, written = self.write_in(slot.lane, begun)
        slot.is_written = True
        return written

    def _written(self, written: asyncio.Future[None]) -> None:
        if not written.cancelled():
            failure = written.exception()
            self.failure = self.failure or failure
