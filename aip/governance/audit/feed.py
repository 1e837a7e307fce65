"""The producing side of the audit log: collects the notes of one process and sends them to the log.

`admitted` and `note` only append to lists, so the message path pays almost nothing. A flush turns the admitted messages since
the last one into one `flush` entry with their Merkle root, numbers all notes and sends them, together with the records under
that root (`message_records.py`). Unsent notes stay and are sent again. Notes beyond `NOTES_MAX` are dropped, counted, and show
in the log as a gap.

`record` waits until the entry is synced. All callers that wait share one message and one fsync: later ones go with the next.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from ...base.formats.spelling import normal_name, spelled
from ...errors import AIPError, PlatformUnavailable
from ...runtime.envelope import Envelope, Salt, record
from ...runtime.guard.credential import person_of
from ...runtime.tick import next_tick
from . import Batch, Note
from .merkle_tree import merkle_root

FLUSH_EVERY_S = 0.2  # An admitted message is accounted for within this time.
NOTES_MAX = 50_000  # Unsent notes of one process, about 15 MB. More are dropped: the log is down.
ADMISSIONS_MAX = 20_000  # Of one `flush` entry.
# Unsent records of admitted messages, of about two full flushes. More are dropped.
RECORDS_BYTES_MAX = 12 * 2**20
BATCH_MAX = 2_000
ROWS_MAX = 1_000  # Calls of one `messages` entry: a line of the log holds 1 MiB, a row some 300 bytes.
ILLEGIBLE_CHARS_MAX = 2_000
RECORD_TIMEOUT_S = 30.0
RECORD_AGAIN_S = 0.05

_encode = msgspec.msgpack.Encoder().encode

Send = Callable[[Batch], Awaitable[None]]
OnNote = Callable[[str, str, Mapping[str, Any]], None]  # Called with each note, to count it.


class AuditFeed:
    """The `Audit` of a cell or any other actor. `run()` is its flushing task."""

    def __init__(
        self, producer: str, send: Send, clock: Callable[[], float], salt: Salt | None = None
    ) -> None:
        self.salt = salt
        self._producer = producer
        self._send = send
        self._clock = clock
        self._number = 0
        self._admitted: list[Envelope] = []
        self._settled: list[tuple[Envelope, float, float, str]] = []
        self._notes: list[Note] = []
        self._flushes: dict[int, tuple[bytes, bytes]] = {}  # Number of the note -> root and records.
        self._flushes_bytes = 0
        self._sending = asyncio.Lock()
        self._recording: asyncio.Task[None] | None = None
        self._waiting: list[tuple[int, float, asyncio.Future[None]]] = []  # Number, until when, who waits.
        self._sent = 0
        self._durable = 0
        self.dropped = 0
        self.on_note: OnNote | None = None

    def set_producer(self, producer: str) -> None:
        """Set the producer's name, before anything is sent: the log skips numbers that it already has under a name."""
        self._producer = producer

    def lag_s(self) -> float:
        """How long the oldest unsent note has waited."""
        return max(0.0, self._clock() - self._notes[0].at) if self._notes else 0.0

    def admitted(self, envelope: Envelope) -> None:
        admitted = self._admitted
        admitted.append(envelope)
        if len(admitted) >= ADMISSIONS_MAX:
            self._close_admissions()

    def settled(self, envelope: Envelope, started: float, ended: float, code: str) -> None:
        settled = self._settled
        settled.append((envelope, started, ended, code))
        if len(settled) >= ROWS_MAX:
            self._close_settled()

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self._number += 1
        if kind == "message.refused" and "capability" in detail:
            detail = {**detail, **spelled(detail["capability"])}
        if self.on_note is not None:
            self.on_note(kind, subject, detail)
        if len(self._notes) >= NOTES_MAX:
            self.dropped += 1
            return
        self._notes.append(Note(self._number, self._clock(), kind, subject, dict(detail)))

    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        """Note something, and return when its entry is synced. Raises `PlatformUnavailable` if that takes too long."""
        dropped, loop = self.dropped, asyncio.get_running_loop()
        self.note(kind, subject, detail)
        if self.dropped != dropped:
            raise _unconfirmed()  # The note was dropped and will never be in the log.
        confirmed: asyncio.Future[None] = loop.create_future()
        self._waiting.append((self._number, loop.time() + RECORD_TIMEOUT_S, confirmed))
        if self._recording is None:
            self._recording = asyncio.ensure_future(self._record_all())
        await confirmed

    async def _record_all(self) -> None:
        """Flush durably for all callers that wait, and again for those that came meanwhile."""
        try:
            while self._waiting:
                first_until = self._waiting[0][1]
                try:
                    async with asyncio.timeout_at(first_until):
                        reached = await self.flush(durable=True)
                except TimeoutError:  # A log that hangs.
                    reached = False
                except Exception as error:  # noqa: BLE001 - callers must not wait for ever: they get the error
                    waiting, self._waiting = self._waiting, []
                    for _, _, confirmed in waiting:
                        if not confirmed.done():
                            confirmed.set_exception(error)
                    return
                self._confirm(asyncio.get_running_loop().time())
                if not reached:
                    await asyncio.sleep(RECORD_AGAIN_S)
        finally:
            self._recording = None

    def _confirm(self, now: float) -> None:
        waiting, self._waiting = self._waiting, []
        for number, until, confirmed in waiting:
            if confirmed.done():
                continue  # The caller was cancelled.
            if number <= self._durable:
                confirmed.set_result(None)
            elif now >= until:
                confirmed.set_exception(_unconfirmed())
            else:
                self._waiting.append((number, until, confirmed))

    def _close_admissions(self) -> None:
        admitted, self._admitted = self._admitted, []
        if not admitted:
            return
        records = [record(envelope, person_of(envelope.credential), self.salt) for envelope in admitted]
        root, whole = merkle_root(records), _encode(records)
        self.note("flush", self._producer, {"admitted": len(admitted), "root": root.hex()})
        if self._flushes_bytes + len(whole) <= RECORDS_BYTES_MAX:
            self._flushes[self._number] = root, whole
            self._flushes_bytes += len(whole)

    def _close_settled(self) -> None:
        """Enter the calls that ended, one entry for each run and person, with sender and cause. `aip run trace` reads them."""
        settled, self._settled = self._settled, []
        rows: dict[tuple[str, str], list[list[Any]]] = {}
        for envelope, started, ended, code in settled:
            attempt = next((value for name, value in envelope.labels if name == "attempt"), "")
            rows.setdefault((envelope.run, person_of(envelope.credential)), []).append(
                [
                    envelope.id,
                    envelope.causation,
                    attempt,
                    envelope.sender,
                    envelope.recipient,
                    normal_name(envelope.capability),
                    started,
                    ended,
                    code,
                ]
            )
        for (run, person), found in rows.items():
            who = {"person": person} if person else {}
            self.note("messages", run, {"run": run, **who, "rows": found})

    async def flush(self, durable: bool = False) -> bool:
        """Send all notes. Returns False if the log could not be reached; then they stay for the next flush."""
        async with self._sending:
            self._close_admissions()
            self._close_settled()
            last = self._notes[-1].number if self._notes else self._sent
            while self._sent < last or (durable and self._durable < last):
                notes = self._notes[:BATCH_MAX]
                upto = notes[-1].number if notes else 0
                flushes = {number: kept for number, kept in self._flushes.items() if number <= upto}
                try:
                    await self._send(Batch(self._producer, notes, durable, dict(flushes.values())))
                except AIPError:
                    return False
                except (TypeError, ValueError, OverflowError):
                    encodable = [_encodable(noted) for noted in notes]
                    if encodable == notes:
                        raise
                    # One note that cannot be encoded must not block the others.
                    self._notes[: len(notes)] = encodable
                    continue
                del self._notes[: len(notes)]
                for number in flushes:
                    self._flushes_bytes -= len(self._flushes.pop(number)[1])
                if notes:
                    self._sent = upto
                if durable:
                    self._durable = self._sent
        return True

    async def run(self) -> None:
        while True:
            await next_tick(FLUSH_EVERY_S)
            await self.flush()


def _encodable(noted: Note) -> Note:
    """The note, or its detail as plain text if it cannot be encoded: half a surrogate pair, a number too large."""
    try:
        _encode(noted)
    except (TypeError, ValueError, OverflowError):
        text = ascii(dict(noted.detail))[:ILLEGIBLE_CHARS_MAX]
        return msgspec.structs.replace(noted, subject=ascii(noted.subject)[1:-1], detail={"illegible": text})
    return noted


def _unconfirmed() -> PlatformUnavailable:
    return PlatformUnavailable("the audit log did not confirm an entry that an effect waits for")
