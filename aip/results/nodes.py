"""Result types for the processes that run on nodes."""

from __future__ import annotations

from typing import TypedDict


class ProcessRow(TypedDict):
    """An actor's process with its memory and CPU time. `at_s` is the time of the report, by the process's own clock."""

    process: str
    role: str
    pid: int
    at_s: float
    memory_bytes: int
    cpu_s: float
    node: str
