"""Requests that an agent's code makes past the guard, such as to a vendor's model that no model of the plan serves.

    in                                  the request     transcript   audit log
    a plan without `ungoverned`         goes out        has it       `ungoverned.passed`
    a plan with `ungoverned: refuse`    is refused      has it       `ungoverned.refused`
    a rehearsal                         is refused; the report has the turn as skipped, with the cause

A turn reports each `what` once. The report is no step: a replay ignores it, and the request does not wait for it to be on disk.
The setting belongs to the agent's pool, so it holds whoever has sent the message, and in `on_start` too.

Only the hooks of `aip.adapters` report. Other HTTP clients are not seen, and only a sandbox confines code that avoids the hooks.
"""

from __future__ import annotations

from ...errors import Denied

PASSED, REFUSED = "ungoverned.passed", "ungoverned.refused"  # Kinds in the audit log.
REPORTS_MAX = 32  # Of one turn, whose code may make up a name for each request.
TEXT_CHARS_MAX = 200
UNSERVED = "no model of the plan serves it"
BLOCKS = "it is called synchronously on the event loop"


class UngovernedRefused(Denied):
    """The agent's code was about to make a request past the guard, and its plan has `ungoverned: refuse`."""

    code = "refused.ungoverned"


def cure(what: str, why: str) -> str:
    """The change that brings a request under the guard."""
    if why == UNSERVED:
        return f"add `serves: [{what.removeprefix('model ')}]` to a model of the plan"
    if why == BLOCKS:
        return "await the asynchronous form, or call it in a plain `def`, which runs in a thread"
    return "do it with a model of the plan or a function tool instead, or leave out what the cause names"


def refusal(what: str, why: str, is_rehearsal: bool = False) -> UngovernedRefused:
    if is_rehearsal:
        return UngovernedRefused(
            f"a rehearsal does not use {what}, which is ungoverned: {why}", hint=cure(what, why)
        )
    return UngovernedRefused(
        f"{what} would pass the guard, which the plan refuses: {why}",
        hint=f"{cure(what, why)}; or write `ungoverned: allow` in the plan",
    )
