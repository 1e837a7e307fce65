"""Collects the audit events of one process, and sends them to the audit log.

`AuditFeed.admitted` reports an admitted message, and `AuditFeed.note` reports any other event. Both only append to a list, so
they hardly slow messages down.

A flush follows within `FLUSH_EVERY_S`. It makes a record of each newly admitted message (`message_records.py`). It adds one
`flush` event with the Merkle root of those records. It then sends all buffered events and the records to the log. If sending
fails, the events are kept for the next flush. Events beyond `NOTES_MAX` are dropped and counted, and appear in the log as a
gap.

`AuditFeed.record` reports an event and waits until its entry is synced to disk. All waiting callers share one request to the
log and one fsync. Later callers join the next batch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ...base.formats.spelling import normal_name, spelled
from ...errors import AIPError, PlatformUnavailable
from ...redaction import redacted
from ...runtime.envelope import Envelope, Salt, record
from ...runtime.guard.credential import person_of
from ...runtime.tick import Ticker
from . import Batch, Note
from .content import KEYS
from .merkle_tree import merkle_root

FLUSH_EVERY_S = 0.2  # An admitted message is reported to the log within this time.
# The maximum number of unsent events per process (about 15 MB). Further events are dropped while the log is down.
NOTES_MAX = 50_000
ADMISSIONS_MAX = 20_000  # The maximum number of admitted messages in one `flush` entry.
# Each admitted message gets an audit record. The unsent records may take this many bytes, enough for about 40,000. Further
# records are dropped.
RECORDS_BYTES_MAX = 12 * 2**20
BATCH_MAX = 2_000
# The maximum number of calls in one `messages` entry. A log line holds 1 MiB, and a row takes about 300 bytes.
ROWS_MAX = 1_000
ILLEGIBLE_CHARS_MAX = 2_000
RECORD_TIMEOUT_S = 30.0
RECORD_AGAIN_S = 0.05

_encode = msgspec.msgpack.Encoder().encode

Send = Callable[[Batch], Awaitable[None]]
OnNote = Callable[[str, str, Mapping[str, Any]], None]  # A callback that counts each audit event.


class AuditFeed:
    """Buffers and sends the audit events of a cell or another actor. It implements `Audit`; `run()` is its flush loop."""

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
        # A `flush` event summarises a batch of admitted messages. This maps the number of each unsent `flush` event to the
        # batch's Merkle root and encoded records.
        self._flushes: dict[int, tuple[bytes, bytes]] = {}
        self._flushes_bytes = 0
        self._sending = asyncio.Lock()
        self._ticker = Ticker()
        self._recording: asyncio.Task[None] | None = None
        # The event number, deadline and future of each caller waiting in `record`.
        self._waiting: list[tuple[int, float, asyncio.Future[None]]] = []
        self._sent = 0
        self._durable = 0
        self.dropped = 0
        self.on_note: OnNote | None = None

    def set_producer(self, producer: str) -> None:
        """Set the producer's name.

        Call this before the first send, since the log deduplicates events by producer name and number.
        """
        self._producer = producer

    @property
    def number(self) -> int:
        """The number of the newest event."""
        return self._number

    def lag_s(self) -> float:
        """Return how many seconds the oldest unsent event has waited."""
        return max(0.0, self._clock() - self._notes[0].at) if self._notes else 0.0

    def admitted(self, envelope: Envelope) -> None:
        admitted = self._admitted
        admitted.append(envelope)
        self._ticker.wake()
        if len(admitted) >= ADMISSIONS_MAX:
            self._close_admissions()

    def settled(self, envelope: Envelope, started: float, ended: float, code: str) -> None:
        settled = self._settled
        settled.append((envelope, started, ended, code))
        self._ticker.wake()
        if len(settled) >= ROWS_MAX:
            self._close_settled()

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        self._number += 1
        if kind == "message.refused" and "capability" in detail:
            detail = {**detail, **spelled(detail["capability"])}
        if (hidden := redacted(detail := dict(detail))) is not detail:
            # A restored platform finds the effects that have happened by their keys, so these stay as the author wrote them.
            detail = hidden | {name: detail[name] for name in KEYS if name in detail}
        if self.on_note is not None:
            self.on_note(kind, subject, detail)
        if len(self._notes) >= NOTES_MAX:
            self.dropped += 1
            return
        self._notes.append(Note(self._number, self._clock(), kind, subject, detail))
        self._ticker.wake()

    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        """Log an audit event and wait until its entry is synced. Raises `PlatformUnavailable` if that takes too long."""
        dropped, loop = self.dropped, asyncio.get_running_loop()
        self.note(kind, subject, detail)
        if self.dropped != dropped:
            raise _unconfirmed()  # The event was dropped and will never be in the log.
        confirmed: asyncio.Future[None] = loop.create_future()
        self._waiting.append((self._number, loop.time() + RECORD_TIMEOUT_S, confirmed))
        if self._recording is None:
            self._recording = asyncio.ensure_future(self._record_all())
        await confirmed

    async def _record_all(self) -> None:
        """Flush durably until no caller of `record` is waiting, including callers that arrive during a flush."""
        try:
            while self._waiting:
                first_until = self._waiting[0][1]
                try:
                    async with asyncio.timeout_at(first_until):
                        reached = await self.flush(durable=True)
                except TimeoutError:  # The log did not answer in time.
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
                continue  # The task that waited for this confirmation was cancelled.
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
        root, encoded = merkle_root(records), _encode(records)
        self.note("flush", self._producer, {"admitted": len(admitted), "root": root.hex()})
        if self._flushes_bytes + len(encoded) <= RECORDS_BYTES_MAX:
            self._flushes[self._number] = root, encoded
            self._flushes_bytes += len(encoded)

    def _close_settled(self) -> None:
        """Log the finished calls, each with its sender and the id of the message that caused it.

        Calls share one `messages` entry if they belong to the same run and the same person. `aip run trace` reads these
        entries.
        """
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
        for (run, person), calls in rows.items():
            principal = {"person": person} if person else {}
            self.note("messages", run, {"run": run, **principal, "rows": calls})

    async def flush(self, durable: bool = False) -> bool:
        """Send all buffered events. If the log is unreachable, return False and keep them for the next flush."""
        async with self._sending:
            self._close_admissions()
            self._close_settled()
            last = self._notes[-1].number if self._notes else self._sent
            while self._sent < last or (durable and self._durable < last):
                notes, upto, flushes = self._oldest()
                try:
                    await self._send(Batch(self._producer, notes, durable, dict(flushes.values())))
                except AIPError:
                    return False
                except TypeError, ValueError, OverflowError:
                    encodable = [_encodable(noted) for noted in notes]
                    if encodable == notes:
                        raise
                    # Replace unencodable events with a plain-text form, so that they do not block the other events.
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

    def _oldest(self) -> tuple[list[Note], int, dict[int, tuple[bytes, bytes]]]:
        """Return the events of the next batch, the number of its last one, and their records of messages."""
        notes = self._notes[:BATCH_MAX]
        upto = notes[-1].number if notes else 0
        return notes, upto, {number: flush for number, flush in self._flushes.items() if number <= upto}

    async def run(self) -> None:
        while True:
            await self._ticker.next(lambda: self._admitted or self._settled or self._notes, FLUSH_EVERY_S)
            try:
                async with asyncio.timeout(FLUSH_EVERY_S if self._sending.locked() else None):
                    await self.flush()
            except TimeoutError:
                # A durable batch waits for its commit, and the platform may stop before that comes. So later events go ahead to
                # the log's file. They stay here too, and the log skips those that it has.
                notes, _, flushes = self._oldest()
                with suppress(AIPError, TypeError, ValueError, OverflowError):
                    await self._send(Batch(self._producer, notes, False, dict(flushes.values())))


def _encodable(noted: Note) -> Note:
    """Return the event, with its detail as plain text if it cannot be encoded (a lone surrogate or an oversized number)."""
    try:
        _encode(noted)
    except TypeError, ValueError, OverflowError:
        text = ascii(dict(noted.detail))[:ILLEGIBLE_CHARS_MAX]
        return msgspec.structs.replace(noted, subject=ascii(noted.subject)[1:-1], detail={"illegible": text})
    return noted


def _unconfirmed() -> PlatformUnavailable:
    return PlatformUnavailable("the audit log did not confirm an entry that an effect waits for")
