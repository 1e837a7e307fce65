"""Judges whether the update of a service has made it fail more often (semantics R14). Pure.

A canary runs two versions side by side (`canary.py`). An update replaces all agents at once, so its turns can be compared only
with earlier turns, and the environment may have changed meanwhile. So only errors that point at the code count as failures:

    counts                                                      does not count
    an exception that ends a turn                               an exception caused by a connection, a timeout or an HTTP status
    a programming error in a tool, even if its model goes on    any `OSError` except a missing file
    a misuse of AIP, or an answer of the wrong type             a denial, an exhausted budget, a wait, a model's outage
    a request that a model rejects, if the models were changed  an API key that a model rejects
    a message whose process died in every attempt               a single lost process

All attempts of one piece of work count as one, so a single bad input cannot decide the verdict.
"""

from __future__ import annotations

import builtins
import re
from collections.abc import Iterable

import msgspec

from ...base.ids import type_of
from ...errors import AgentFailed, AgentLost, AIPError, UsageError
from ..envelope import Envelope
from ..unknown_outcome import UNKNOWN
from ..waits import UNFIT_STATE
from .canary import FALSE_ALARM, LOOKS, MEASURES, TURNS_MIN, chance

FAILURES_MIN = 3
# The lowest failure rate that counts against a service's update. A lower rate may just mean that the new code validates its
# input more strictly, or may occur by chance in an hour of repeated checks.
FAILED_SHARE_MIN = 0.25
WORSE_FACTOR_MIN = 2
TYPES_MAX = 1_000  # The maximum number of types counted in one cell. The oldest is dropped.
# The maximum number of failed messages remembered per type, so that their retries count once.
FAILED_WORK_MAX = 100

_EXTERNAL_ERRORS = (OSError, EOFError, MemoryError)
_PROGRAMMING = (NameError, AttributeError, TypeError, LookupError, ImportError, ZeroDivisionError)
# A failure counts as external if one of these words is in the class name of the exception, or of its cause (`agent_error.py`).
_EXTERNAL_WORDS = "Connect|Time[dD]?[oO]ut|Unavailable|RateLimit|Throttl|HTTP|URL|Status|Server|Operational|Network|Rpc|gaierror"
_NAMES_EXTERNAL_FAULT = re.compile(rf"(^|, caused by )\w*({_EXTERNAL_WORDS})")
_REJECTED, _BAD_REQUESTS = "model.rejected", (400, 404, 422)


class Outcomes(msgspec.Struct, array_like=True):
    """Counts the turns of one version of an agent type.

    `turns` includes `failures`. `rejected` counts the requests that a model rejected; these are not part of `turns` or
    `failures`.
    """

    turns: int = 0
    failures: int = 0
    rejected: int = 0
    cause: str = ""  # The type and location of the last failure. It contains no user data.

    def with_rejected(self) -> Outcomes:
        """Return a copy in which each rejected model request counts as a failed turn. Use it if the update changed a model."""
        cause = self.cause or _REJECTED * bool(self.rejected)
        return Outcomes(self.turns + self.rejected, self.failures + self.rejected, 0, cause)

    def with_lost(self, count: int) -> Outcomes:
        """Return a copy with `count` more failed turns. These are turns that went uncounted because their process died."""
        cause = self.cause or AgentLost.code * bool(count)
        return Outcomes(self.turns + count, self.failures + count, self.rejected, cause)


def summed(counts: Iterable[Outcomes]) -> Outcomes:
    total = Outcomes()
    for count in counts:
        total.turns += count.turns
        total.failures += count.failures
        total.rejected += count.rejected
        total.cause = count.cause or total.cause
    return total


def fails(new: Outcomes, old: Outcomes) -> bool:
    """Return whether the new version clearly fails more often.

    If the old version has no failures, the comparison assumes that it has run at least `TURNS_MIN` turns.
    """
    old_turns = old.turns if old.failures else max(old.turns, TURNS_MIN)
    share_min = max(FAILED_SHARE_MIN, WORSE_FACTOR_MIN * old.failures / old_turns)
    return new.failures >= max(FAILURES_MIN, share_min * new.turns) and chance(
        new.failures, new.turns, old.failures, old_turns
    ) < FALSE_ALARM / (LOOKS * MEASURES)


def blame(error: AIPError, *, is_of_tool: bool = False) -> str:
    """Return the error's type and source location if it suggests a bug in the agent's code; otherwise "".

    Set `is_of_tool` if a tool raised the error. Then only programming errors such as `NameError` count, since tools raise
    `ValueError` on purpose to correct a model.
    """
    if (error.code == UsageError.code or UNFIT_STATE in error.details) and not is_of_tool:
        return error.code
    if error.code != AgentFailed.code or error.details.get(UNKNOWN):
        return ""
    module, _, name = str(error.details.get("type")).rpartition(".")
    kind = getattr(builtins, name, None) if module == "builtins" else None
    if (module, name) == ("", "return"):
        is_blamed = True
    elif is_of_tool:
        is_blamed = isinstance(kind, type) and issubclass(kind, _PROGRAMMING)
    elif isinstance(kind, type) and issubclass(kind, _EXTERNAL_ERRORS):
        is_blamed = kind is FileNotFoundError
    else:
        is_blamed = bool(module) and not _NAMES_EXTERNAL_FAULT.search(error.message)
    return f"{name} at {str(error.details.get('location', '?'))[-200:]}" if is_blamed else ""


class OutcomeCounter:
    """Counts the turns and failures of runs in one cell, by agent type."""

    def __init__(self) -> None:
        self._by_type: dict[str, tuple[Outcomes, dict[str, None]]] = {}

    def read(self, kinds: Iterable[str], *, restart: bool = False) -> dict[str, Outcomes]:
        counts = {kind: self._by_type[kind][0] for kind in kinds if kind in self._by_type}
        for kind in counts if restart else ():
            del self._by_type[kind]
        return counts

    def answered(self, envelope: Envelope, error: AIPError | None) -> None:
        if not envelope.run:
            return
        if error is None:
            counts, failed = self._of(envelope)
            counts.turns += (envelope.idempotency_key or envelope.id) not in failed
        elif error.code == _REJECTED:
            if error.details.get("status") in _BAD_REQUESTS and not error.details.get("is_of_key"):
                self._of(envelope)[0].rejected += self._is_first_failure(envelope)
        else:
            self.failed(envelope, blame(error))

    def failed(self, envelope: Envelope, cause: str) -> None:
        if cause and envelope.run and self._is_first_failure(envelope):
            counts = self._of(envelope)[0]
            counts.turns, counts.failures, counts.cause = counts.turns + 1, counts.failures + 1, cause

    def _is_first_failure(self, envelope: Envelope) -> bool:
        failed, work = self._of(envelope)[1], envelope.idempotency_key or envelope.id
        if work in failed:
            return False
        failed[work] = None
        if len(failed) > FAILED_WORK_MAX:
            del failed[next(iter(failed))]
        return True

    def _of(self, envelope: Envelope) -> tuple[Outcomes, dict[str, None]]:
        kind = type_of(envelope.recipient)
        if (entry := self._by_type.get(kind)) is None:
            entry = self._by_type[kind] = Outcomes(), {}
            if len(self._by_type) > TYPES_MAX:
                del self._by_type[next(iter(self._by_type))]
        return entry
