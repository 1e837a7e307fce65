"""The exit codes of `aip`, and the tables that map error codes and run states to them.

    0    success
    1    the run or an agent failed
    2    wrong usage: the command cannot be executed as typed
    3    the plan is invalid
    4    denied, or held: a person has to decide first
    5    cancelled or killed
    6    out of time or out of budget
    7    no platform is running
    8    verification failed: stored data is not what was written
    70   a defect in AIP itself (EX_SOFTWARE of sysexits.h); it says nothing about the run
    130  Ctrl-C before anything was started (128 + SIGINT, as in shells)

An error is looked up by its full code, then by ever shorter dotted prefixes. An error code defined by an agent's author is not
in the table, and maps to 1 (the agent failed).
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Any


class ExitCode(IntEnum):
    OK = 0
    FAILED = 1
    USAGE = 2
    PLAN_INVALID = 3
    DENIED_OR_HELD = 4
    CANCELLED_OR_KILLED = 5
    TIME_OR_BUDGET = 6
    NO_PLATFORM = 7
    NOT_VERIFIED = 8
    DEFECT = 70
    INTERRUPTED = 130


_X = ExitCode
OF_ERROR: dict[str, ExitCode] = {
    "aip.error": _X.FAILED,
    "user": _X.USAGE,
    "user.usage": _X.USAGE,
    "user.not_found": _X.USAGE,
    "user.unavailable": _X.USAGE,
    "user.unavailable.extra": _X.USAGE,
    "payload.invalid": _X.USAGE,
    "capability.unknown": _X.USAGE,
    "plan.invalid": _X.PLAN_INVALID,
    "policy.bundle_rejected": _X.PLAN_INVALID,
    "policy.engine_died": _X.PLAN_INVALID,
    "refused": _X.DENIED_OR_HELD,
    "refused.denied": _X.DENIED_OR_HELD,
    "refused.denied.approval": _X.DENIED_OR_HELD,
    "refused.approval": _X.DENIED_OR_HELD,
    "refused.already_done": _X.DENIED_OR_HELD,
    "gate.denied": _X.DENIED_OR_HELD,
    "input.needed": _X.DENIED_OR_HELD,
    "input.declined": _X.DENIED_OR_HELD,
    "event.timeout": _X.TIME_OR_BUDGET,
    "work.sleeping": _X.DENIED_OR_HELD,
    "work.restored": _X.DENIED_OR_HELD,
    "refused.circuit_open": _X.FAILED,  # This is a failure, not a denial: the receiver failed earlier.
    "refused.bulkhead_full": _X.FAILED,
    "refused.turn": _X.FAILED,
    "refused.proof": _X.NOT_VERIFIED,
    "refused.attestation": _X.NOT_VERIFIED,
    "refused.killed": _X.CANCELLED_OR_KILLED,
    "refused.budget": _X.TIME_OR_BUDGET,
    "refused.budget_not_drawn": _X.TIME_OR_BUDGET,
    "undelivered": _X.FAILED,
    "undelivered.mailbox_full": _X.FAILED,
    "undelivered.agent_lost": _X.FAILED,
    "undelivered.fenced": _X.FAILED,
    "undelivered.upgraded": _X.FAILED,
    "undelivered.deadlock": _X.FAILED,
    "undelivered.cancelled": _X.CANCELLED_OR_KILLED,
    "undelivered.deadline": _X.TIME_OR_BUDGET,
    "undelivered.deadline.open": _X.TIME_OR_BUDGET,
    "platform.unavailable": _X.NO_PLATFORM,
    "platform.unavailable.no_majority": _X.NO_PLATFORM,
    "platform.unreachable": _X.NO_PLATFORM,
    "agent.failed": _X.FAILED,
    "effect.failed": _X.FAILED,
    "effect.in_doubt": _X.FAILED,
    "effect.outage": _X.FAILED,
    "effects.invalid": _X.PLAN_INVALID,
    "settings.invalid": _X.USAGE,
    "state.corrupt": _X.NOT_VERIFIED,
    "state.from_later": _X.NOT_VERIFIED,
    "audit.unverified": _X.NOT_VERIFIED,
    "witness.inconsistent": _X.NOT_VERIFIED,
    "release": _X.NOT_VERIFIED,
    "release.unreachable": _X.FAILED,
}

OF_RUN: dict[str, ExitCode] = {
    "accepted": _X.OK,
    "running": _X.OK,
    "paused": _X.DENIED_OR_HELD,
    "held": _X.DENIED_OR_HELD,
    "serving": _X.OK,
    "compensating": _X.OK,
    "closing": _X.OK,
    "succeeded": _X.OK,
    "failed": _X.FAILED,
    "cancelled": _X.CANCELLED_OR_KILLED,
    "killed": _X.CANCELLED_OR_KILLED,
}

# A failed or paused run takes its exit code from its error only if the error maps to one of these codes. Otherwise the run's
# state decides: an invalid payload between two agents is not wrong usage of the command line.
_PRECISE = frozenset({_X.DENIED_OR_HELD, _X.CANCELLED_OR_KILLED, _X.TIME_OR_BUDGET})


def of_error(code: str) -> ExitCode:
    """Return the exit code for an error code."""
    while code:
        if code in OF_ERROR:
            return OF_ERROR[code]
        code = code.rpartition(".")[0]
    return ExitCode.FAILED


def of_run(state: str, error: Mapping[str, Any] | None = None) -> ExitCode:
    """Return the exit code for a run's state, refined by its error if the run failed or paused."""
    if state in ("failed", "paused") and error:
        precise = of_error(str(error.get("code", "")))
        if precise in _PRECISE:
            return precise
    return OF_RUN[state]
