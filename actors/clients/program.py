"""Requests of guarded MCP servers to the process of `aip guard` (`serving/guarded_program.py`)."""

from __future__ import annotations

from aip.errors import ErrorRecord

from ..ipc.request import Client, at_most_once


class ProgramClient(Client):
    @at_most_once
    async def begin_step(self, target: str, capability: str, arguments: bytes) -> int:
        """Record the call of a tool, and return the number for its end."""

    @at_most_once
    async def end_step(
        self, number: int, result: bytes | None, error: ErrorRecord | None, is_paid: bool
    ) -> None: ...
