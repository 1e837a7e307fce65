"""Tells errors that say nothing about a piece of work from its own failures. Pure.

    cause       errors                                                                  passes
    outage      a model or a tool server is down or busy; the platform restarts         by itself
    key         a model refuses its key, or the account behind it has no credit         when a person has mended it
    budget      a budget of a service, a person, a run or a project is spent            in its next period, or with a raise
    pause       a person has paused the service                                         with `aip resume`

A lost process and a deadline are not among them, since the work may be their cause. Neither is a denial, nor a budget that the
work has given itself (`ctx.split`). Kill orders have their own wait (`actors/broker/kill_orders.py`).
"""

from __future__ import annotations

from typing import Literal

from ..base.ids import PROJECT_PAYS
from ..errors import AgentLost, AIPError, BudgetExceeded, ErrorRecord, PlatformUnavailable, Unavailable

Cause = Literal["outage", "key", "budget", "pause"]

# Codes and not classes: most of these are defined in higher layers.
_OUTAGES = frozenset(
    {"model.unreachable", "model.rate_limited", "tool.server_down", "steps.lost"}
    | {"journal.disk_full", "journal.held", "audit.unwritable", "audit.held"}
    | {"undelivered.mailbox_full", "undelivered.no_thread", "undelivered.fenced", "undelivered.overtaken"}
    | {"refused.circuit_open", "refused.bulkhead_full", "refused.effect_busy", "refused.budget_not_drawn"}
    | {"refused.lease", "refused.alone", "refused.opa", "refused.queue_full", "refused.queue_full.approvals"}
)
# The endpoint may charge for each such attempt, and one request alone can bring them about.
COSTLY = frozenset({"model.cut_off", "model.garbage"})

# For `turns/probe.py`: the label of an attempt that probes first, and details of errors.
PROBE = "aip.probe"
CALLEE = "callee"  # The address and the capability of the innermost call that has failed.
RESTARTS = "restarts"  # The error has left code that a retry starts anew. It is the type of the last agent on its way.
PROBED = "is_probe"


def outside_cause(error: AIPError | ErrorRecord) -> Cause | None:
    """The cause of an error that the same work will not meet once it has passed; None for any other error."""
    code, details = error.code, error.details
    if details.get("may_last"):
        return None
    if code in _OUTAGES or (code.startswith(PlatformUnavailable.code) and error.retryable):
        return "outage"
    if code == AgentLost.code and "returned" in details:  # It had not begun.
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
    """Whether an account is that of a whole run, or of all calls of a project."""
    return bool(account) and account.count("/") <= account.startswith(PROJECT_PAYS)
