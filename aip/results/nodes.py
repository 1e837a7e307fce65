"""The processes of nodes."""

from __future__ import annotations

from typing import TypedDict


class ProcessRow(TypedDict):
    """An actor with its memory and processor time. `at_s` is the time of its report, by its own clock."""

    process: str
    role: str
    pid: int
    at_s: float
    memory_bytes: int
    cpu_s: float
    node: str
