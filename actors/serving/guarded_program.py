"""Describes a program that runs under `aip guard`. The environment variable `AIP_GUARD` holds the description.

The program may start `aip mcp guard` subprocesses. They read the description, and so share four things with the program:

    - Kill orders: each call lists the program's address, `guard.NAME/PID`, among its callers.
    - Data labels: all calls belong to the same conversation, and so share its labels.
    - The budget: all processes spend from the same account at the orchestrator.
    - The transcript: the subprocesses send their steps to `aip guard`, which writes them.

MCP clients start their servers with a reduced environment. So a subprocess also looks for `AIP_GUARD` in the environments of
its ancestor processes.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import count

import msgspec
import psutil
from cachetools import FIFOCache

from aip.base.system import process_errors
from aip.errors import ErrorRecord, UsageError

from ..clients.program import ProgramClient
from ..clients.proxy_ledger import Account
from ..ipc.request import handles
from .proxy_transcript import Part, ProxyTranscript

VARIABLE = "AIP_GUARD"
CURE = "raise `--budget` of `aip guard`"
# The maximum number of unfinished steps that are kept, since the steps of killed servers never end.
OPEN_STEPS_MAX = 10_000


class GuardedProgram(msgspec.Struct, frozen=True):
    """The value of `AIP_GUARD`. `cell` names the cell of `aip guard`, and also the conversation."""

    home: str
    cell: str
    address: str
    account: Account


def enclosing_program() -> GuardedProgram | None:
    """Return the guarded program that this process belongs to, if any. Raises `UsageError` if `AIP_GUARD` is invalid."""
    value = os.environ.get(VARIABLE)
    for ancestor in () if value else psutil.Process().parents():
        with suppress(*process_errors()):  # The ancestor has exited, or is another user's.
            if value := ancestor.environ().get(VARIABLE):
                break
    try:
        return msgspec.json.decode(value, type=GuardedProgram) if value else None
    except msgspec.DecodeError:
        raise UsageError(
            f"invalid environment variable: {VARIABLE} was not set by this version of `aip guard`",
            hint="unset it",
        ) from None


class ToolSteps:
    """Writes the steps of a program's MCP servers to its transcript."""

    def __init__(self, transcript: ProxyTranscript) -> None:
        self.paid = 0
        self._transcript = transcript
        self._numbers = count()
        self._open: FIFOCache[int, tuple[Part, int]] = FIFOCache(OPEN_STEPS_MAX)

    @handles(ProgramClient.begin_step)
    async def _begin(self, target: str, capability: str, arguments: bytes) -> int:
        part, number = await self._transcript.part(), next(self._numbers)
        self._open[number] = part, await part.begin_call(target, capability, arguments)
        return number

    @handles(ProgramClient.end_step)
    async def _end(self, number: int, result: bytes | None, error: ErrorRecord | None, is_paid: bool) -> None:
        self.paid += is_paid
        if number in self._open:
            part, step = self._open.pop(number)
            part.end_step(step, result, error)
