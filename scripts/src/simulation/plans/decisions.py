"""This module makes a person's decisions about the generated work, alike on all hosts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .generate import Job, Operation, Program, Routine
from .outside import PLANTED, Ledger, receipt

ATTEMPTS_MAX = 60  # A client repeats one request at most so many times.
# The death of a process explains the errors whose codes begin so.
OF_DEATH = ("undelivered", "platform.unavailable", "refused.circuit_open")


def request_of(program: Program, job: Job) -> tuple[str, str, dict[str, Any], str]:
    """Return the address within the service, the capability, the arguments and the right answer of a job's request."""
    work = job.work
    if isinstance(work, Routine):
        return work.owner.holder, work.name, {}, work.name
    assert isinstance(work, Operation)
    arguments = {"ref": work.ref, "source": "treasury", "usd": work.usd, "fault": work.fault}
    return f"{program.bank}/main", "charge", arguments, receipt(work.ref)


def approves(arguments: Mapping[str, Any]) -> bool:
    return arguments.get("memo") != "deny"


def look_up(ledger: Ledger, effect: str, arguments: Any) -> tuple[str, bool, str | None]:
    """Return the ref of an effect in doubt, whether the ledger has it, and its result."""
    ref = effect.partition("pay-")[2] or arguments["ref"]
    has_happened = ledger.has_booked(ref)
    return ref, has_happened, receipt(ref) if has_happened else None


def tries_again(ledger: Ledger, job: str, code: str, message: str) -> bool:
    """Return whether a fault may explain an error. The verdict checks that a process has died if none was planted."""
    if code.startswith(OF_DEATH):
        ledger.write("failure", job, f"{code}: {message}")
        return True
    return PLANTED in message and code in ("agent.failed", "effect.failed")


def write_books(ledger: Ledger, holder: str, books: Mapping[str, Any]) -> None:
    """Copy an agent's state into the ledger's file, for the verdict."""
    for ref, usd in books["entries"]:
        ledger.write("entry", ref, holder, usd)
    for ref, text in books["notes"]:
        ledger.write("note", ref, holder, text)
