"""The outside world of the generated agents: a ledger in a file, which knows nothing of AIP's records, and the planted faults."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Any

import aip

PLANTED = "planted fault"


def receipt(ref: str) -> str:
    return f"receipt {ref}"


class Ledger:
    """Each line is a JSON list that begins with its kind. The operator's notes are lines too, so all events have one order."""

    def __init__(self, folder: str | Path) -> None:
        self._folder = Path(folder)
        self._lines: list[list[Any]] = []
        self._read_bytes = 0

    def write(self, *line: Any) -> None:
        with (self._folder / "ledger.jsonl").open("ab", buffering=0) as file:
            file.write(f"{json.dumps(line)}\n".encode())

    def lines(self) -> list[list[Any]]:
        with (self._folder / "ledger.jsonl").open("ab+") as file:
            file.seek(self._read_bytes)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._read_bytes += len(whole + newline)
        self._lines += map(json.loads, whole.splitlines())
        return self._lines

    def write_once(self, *line: Any) -> bool:
        """Write a line unless any process has done so before, and return whether it is new."""
        try:
            (self._folder / " ".join(map(str, line))).touch(exist_ok=False)
        except FileExistsError:
            return False
        self.write(*line)
        return True

    def has_written(self, *line: Any) -> bool:
        """Return whether any process has passed this line to `write_once`."""
        return (self._folder / " ".join(map(str, line))).exists()

    def plant_death(self, ref: str) -> None:
        """Let the process that first books this payment die right afterwards."""
        (self._folder / f"fatal {ref}").touch()

    async def move(self, ref: str, source: str, target: str, usd: int, fault: str = "") -> str:
        """Book a payment. The ledger does not recognise a repetition, and `fault` strikes only the first try."""
        fault = fault if fault and self.write_once("fault", ref, fault) else ""
        if fault == "declined":
            raise aip.EffectFailed(f"{PLANTED}: {ref} is declined")
        if fault != "lost request":
            self.write("act", ref, source, target, usd)
        if (self._folder / f"fatal {ref}").exists() and self.write_once("death", ref):
            os.kill(os.getpid(), signal.SIGKILL)
        if fault:
            raise TimeoutError(f"{PLANTED}: {fault} of {ref}")
        return receipt(ref)

    def stumble(self, ref: str) -> None:
        """Fail the first attempt that comes here."""
        if self.write_once("fault", ref, "failed attempt"):
            raise ConnectionError(f"{PLANTED}: the line is down at {ref}")

    def has_booked(self, ref: str) -> bool:
        """Look a payment up, as an operator does. A payment of an earlier run does not count."""
        for kind, about, *_ in reversed(self.lines()):
            if kind == "act" and about == ref:
                return True
            if kind == "began" and ref.startswith(f"{about}."):
                break
        return False
