"""Requests of guarded MCP servers to the process of `aip guard` (`serving/guarded_program.py`)."""

from __future__ import annotations

from aip.errors import ErrorRecord

from ..ipc.request import Client, at_most_once


class ProgramClient(Client):
    @at_most_once
    async def begin_step(self, target: str, capability: str, arguments: bytes) -> int:
        """Record the start of a tool call, and return the number to pass to `end_step`."""

    @at_most_once
    async def end_step(
        self, number: int, result: bytes | None, error: ErrorRecord | None, is_paid: bool
    ) -> None: ...
