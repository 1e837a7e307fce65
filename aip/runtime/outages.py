"""Distinguishes errors with an external, temporary cause from failures of the work itself.

    cause       errors                                                                  clears
    outage      a model or another service is down or busy; the platform restarts       by itself
    key         a model refuses its key, or the account behind it has no credit         when a person has fixed it
    budget      a budget of a service, a person, a run or a project is spent            in its next period, or when raised
    pause       a person has paused the service                                         with `aip resume`

An error names a service of the application that is away in the detail `OUTAGE`. An author raises `Outage` for that. A connector
or an MCP server has an outage after a refused connection or HTTP 429. After HTTP 503 or a time-out it has one only if the request
is a read or may be repeated, since it may have acted. Tasks and chat turns wait for such a service too.

A lost process and a missed deadline do not count as external, since the work may have caused them. Nor does a denial, or a
budget that the work set for itself (`ctx.split`). Kill orders have their own wait (`actors/broker/store.py`).
"""

from __future__ import annotations

from typing import Literal

from ..base.ids import PROJECT_PAYS
from ..errors import (
    MAY_HAVE_ACTED,
    SERVICE_CHARS_MAX,
    AgentLost,
    AIPError,
    BudgetExceeded,
    ErrorRecord,
    PlatformUnavailable,
    Unavailable,
)

Cause = Literal["outage", "key", "budget", "pause"]

# These are codes rather than classes, because most of the classes are defined in higher layers.
_OUTAGES = frozenset(
    {"model.unreachable", "model.rate_limited", "tool.server_down", "steps.lost"}
    | {"journal.disk_full", "journal.held", "audit.unwritable", "audit.held"}
    | {"undelivered.mailbox_full", "undelivered.no_thread", "undelivered.fenced", "undelivered.overtaken"}
    | {"refused.circuit_open", "refused.bulkhead_full", "refused.effect_busy", "refused.budget_not_drawn"}
    | {"refused.lease", "refused.alone", "refused.opa", "refused.queue_full", "refused.queue_full.approvals"}
)
# Errors that a single request can cause by itself, and for which the endpoint may bill each attempt.
COSTLY = frozenset({"model.cut_off", "model.garbage"})

# During an outage, work waits at least this fraction of its age between attempts. So old work is retried less often. That
# matters because each attempt must read and extend the work's log of steps.
AGE_SHARE = 0.05
STALL_PAUSE_S_MAX = 900.0  # About 800 attempts in seven days.
CROWD_SPACING_S = 0.5
CROWD_PAUSE_S_MAX = 3_600.0
WOKEN_MAX = 4  # Work that succeeds after an outage has this much other work retried at once.

OUTAGE = "outage"
# A key in `Envelope.labels`. It makes a retry first check whether the outage is over (`turns/probe.py`).
PROBE = "aip.probe"
CALLEE = "callee"  # The error detail with the address and capability of the innermost failed call.
# This error detail is set if a retry would rerun an agent's code. Its value is the type of the outermost agent that the error
# has passed through.
RESTARTS = "restarts"
PROBED = "is_probe"  # This error detail is True if the error comes from a check for an outage.


def service_away(error: AIPError | ErrorRecord | None) -> str:
    """Return the name of the service whose outage the work may wait out after `error`, or ""."""
    if error is None or error.details.get("may_last") or error.details.get(MAY_HAVE_ACTED):
        return ""
    return name[:SERVICE_CHARS_MAX] if isinstance(name := error.details.get(OUTAGE), str) else ""


def stall_s(age_s: float, crowd: int) -> float:
    """Return the least pause of work that has this age, while `crowd` pieces of work wait for the same outage."""
    return max(min(age_s * AGE_SHARE, STALL_PAUSE_S_MAX), min(crowd * CROWD_SPACING_S, CROWD_PAUSE_S_MAX))


def _is_outage(error: AIPError | ErrorRecord) -> bool:
    if error.code == AgentLost.code and "returned" in error.details:
        return True  # An exiting cell sent the call back unstarted.
    return error.code in _OUTAGES or (error.code.startswith(PlatformUnavailable.code) and error.retryable)


def outside_cause(error: AIPError | ErrorRecord) -> Cause | None:
    """Return the external cause of an error, if the same work would succeed once that cause clears; otherwise None."""
    code, details = error.code, error.details
    if details.get("may_last"):
        return None
    if _is_outage(error) or service_away(error):
        return "outage"
    if code == "model.quota" or (
        code == "model.rejected" and (details.get("status") in (401, 403) or details.get("is_of_key"))
    ):
        return "key"
    if code == BudgetExceeded.code and ("budget" in details or _is_shared(str(details.get("account", "")))):
        return "budget"
    if code == "refused.quota" and details.get("retry"):
        return "budget"
    return "pause" if code == Unavailable.code and details.get("is_paused") else None


def note_callee(error: AIPError, target: str, capability: str) -> None:
    if outside_cause(error):
        error.details.setdefault(CALLEE, [target, capability])


def _is_shared(account: str) -> bool:
    """Return whether a budget account pays for a whole run or for all calls of a project, rather than for one piece of work."""
    return bool(account) and account.count("/") <= account.startswith(PROJECT_PAYS)
