"""Records a transcript of the calls that a guarded program makes, or that are made with a gateway's access key.

The format is the same as for durable work (`aip/runtime/transcripts/transcript.py`), but this transcript is never replayed. A
tool call is recorded before it starts, and a model call when it ends. Recording continues in a new transcript if the current
one is full, has lost an entry or was erased.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from aip.base.shield import shield
from aip.errors import ErrorRecord
from aip.runtime.durable.recorder import STEP_BYTES_MAX
from aip.runtime.durable.step_numbering import STEPS_MAX
from aip.runtime.transcripts.transcript import (
    EMBED,
    Attempt,
    Entry,
    Outcome,
    Request,
    State,
    StepBegun,
    StepEnded,
    Steps,
    Work,
    encode_entry,
    work_id,
)

# The size at which a transcript continues in a new one, since an open transcript is kept in memory.
PART_BYTES_MAX = 32 * 2**20
# The maximum total size of entries in flight to the shard. Beyond that, new calls wait.
BEHIND_BYTES_MAX = 2**20

_log = logging.getLogger("aip.proxy")
_encode = msgspec.msgpack.Encoder().encode


class Part:
    """One stored transcript."""

    def __init__(self, steps: Steps, id: str, attempt: int) -> None:
        self.id = id
        self._steps = steps
        self._attempt = attempt
        self._count = self._number = self._size_bytes = self._written_bytes = 0
        self._request = Request()
        self._state: State = "running"
        self._is_lost = False

    @property
    def has_room(self) -> bool:
        return not self._is_lost and self._number < STEPS_MAX and self._size_bytes < PART_BYTES_MAX

    def model(
        self, at_s: float, target: str, capability: str, request: Any, result: Any, error: ErrorRecord | None
    ) -> None:
        self._number += 1
        current = Request.of(self._number, _encode(request))
        added = current.added_to(Request() if capability == EMBED else self._request)
        if capability != EMBED:
            self._request = current
        name = f"{target}.{capability}"
        self.write(StepBegun(self._number, at_s, "model", name, b"", target, capability, request=added))
        self.end_step(self._number, None if error else _encode(result), error)

    async def begin_call(self, target: str, capability: str, arguments: bytes) -> int:
        number = self._number = self._number + 1
        name = f"{target}.{capability}"
        begun = StepBegun(number, time.time(), "call", name, b"", target, capability, request=arguments)
        await shield(self.write(begun))
        return number

    def end_step(self, number: int, result: bytes | None, error: ErrorRecord | None) -> None:
        if result is not None and len(result) > STEP_BYTES_MAX:
            result = _encode(f"{len(result):,} bytes, too many to record")
        self.write(StepEnded(number, time.time(), result, error, replays=False))

    def end(self, state: State, result: Any) -> asyncio.Future[Any]:
        """Record the transcript's outcome. Steps in progress may still end afterwards."""
        self._state = state
        return self.write(Outcome(time.time(), state, _encode(result)))

    def write(self, entry: Entry) -> asyncio.Future[Any]:
        data = encode_entry(entry)
        written = self._last = self._steps.append(self.id, self._attempt, self._count, data, self._state)
        self._count += 1
        self._size_bytes += len(data)
        written.add_done_callback(partial(self._written, self._size_bytes))
        return written

    async def catch_up(self) -> None:
        if self._size_bytes - self._written_bytes > BEHIND_BYTES_MAX:
            await asyncio.wait([self._last])

    def _written(self, size_bytes: int, written: asyncio.Future[Any]) -> None:
        self._written_bytes = size_bytes
        if not written.cancelled() and (error := written.exception()) and not self._is_lost:
            self._is_lost = True
            _log.warning("the transcript %s ends early: %s", self.id, error)


class ProxyTranscript:
    """A transcript that is stored as a chain of parts. All parts share the description `work`, but each has its own id."""

    def __init__(self, steps: Callable[[], Steps], work: Work) -> None:
        self.last_id = ""
        self._steps = steps
        self.work = work
        self._part: Part | None = None
        self._opening = asyncio.Lock()

    async def part(self) -> Part:
        """Return the stored transcript to write the next step to. Open a new one if the current one is full or was lost."""
        if self._part is not None:
            await self._part.catch_up()
        if self._part is not None and self._part.has_room:
            return self._part
        async with self._opening:
            if self._part is None or not self._part.has_room:
                id, steps = work_id(secrets.token_bytes()), self._steps()
                attempt, _ = await steps.open(msgspec.structs.replace(self.work, id=id))
                if self._part is not None:
                    self._part.end("succeeded", {"continued_in": id})
                self._part = Part(steps, id, attempt)
                arguments = {"continues": self.last_id} if self.last_id else {}
                self._part.write(Attempt(time.time(), self.work.agent, "", arguments=_encode(arguments)))
                self.last_id = id
            return self._part

    async def end(self, state: State = "succeeded", result: Any = None) -> None:
        part, self._part = self._part, None
        if part is not None:
            await asyncio.wait([part.end(state, result)])
