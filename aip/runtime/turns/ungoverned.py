"""Reports or refuses the requests of agent code that bypass the guard.

An example is a direct request to a vendor, for a model that the plan does not declare.

    situation               the request   where it is reported
    `ungoverned: allow`     is sent       the transcript, and the audit entry `ungoverned.passed`
    `ungoverned: refuse`    is refused    the transcript, and the audit entry `ungoverned.refused`
    a rehearsal             is refused    the rehearsal's report, which lists the turn as skipped, with the cause

A turn reports each model, tool or address once. The report is not a step, so a replay ignores it. The request does not wait
until the report is on disk.

The setting `ungoverned` belongs to the pool of cells that hosts the agent. So it applies to messages from every sender, and in
`on_start` too.

The hooks of `aip.adapters` report a model or a tool by its name. `backstop.py` reports any other request by its address.

`ungoverned: allow` does not charge requests to the budget. It still refuses them under a kill order, or once the budget is
spent.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
from typing import Any, NoReturn

from ...errors import AIPError, Denied, Killed
from ..agent_error import mark_stopped_request, sendable

PASSED, REFUSED = "ungoverned.passed", "ungoverned.refused"  # The kinds of the audit entries.
# The maximum number of reports per turn, since code could invent a new name for each request.
REPORTS_MAX = 32
TEXT_CHARS_MAX = 200
# The timeout of a budget check. A check takes longer only if it must wait for other calls to spend or release their
# reservations.
BUDGET_CHECK_S = 2.0
REQUEST = "a request to "  # The prefix of reports from `backstop.py`.
UNSERVED = "no model of the plan serves it"
BLOCKS = "it is called synchronously on the event loop"


class UngovernedRefused(Denied):
    """The agent's code tried to make a request that bypasses the guard, and its plan has `ungoverned: refuse`."""

    code = "refused.ungoverned"


def cure(what: str, why: str) -> str:
    """Return a hint on how to route an ungoverned request through the guard."""
    if why == UNSERVED:
        return f"add `serves: [{what.removeprefix('model ')}]` to a model of the plan"
    if what.startswith(REQUEST):
        return "add the model to the plan, and ask it with `ctx.model`, a framework, or the SDK of OpenAI or Anthropic"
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


def is_rehearsed(turn: Any) -> bool:
    from ..transcripts.transcript import REHEARSAL

    return REHEARSAL in turn.labels


def is_refusing(turn: Any) -> bool:
    """Whether this turn of a cell or a sandbox refuses ungoverned requests."""
    return bool(turn.refuses_ungoverned) or is_rehearsed(turn)


def report(turn: Any, what: str, why: str, *, is_in_client: bool = False) -> None:
    """Report that a request is about to bypass the guard, and raise if that is not allowed.

    `what` names the request, such as `model gpt-4o`, and `why` says why the guard misses it. Any thread may call this function,
    and it does not block. If the agent uses a framework, a refusal also ends that framework's run, as an exhausted budget does.

    Pass `is_in_client` from inside an HTTP client. The error is then marked, so that AIP finds it even if an SDK wraps it.
    """
    what, why = (sendable(text)[:TEXT_CHARS_MAX] for text in (what, why))
    if (cell := getattr(turn, "cell", None)) is not None:  # A sandbox has no cell, and no network.
        # A kill order cannot cancel a thread or end an application that embeds AIP, so such code must be stopped here.
        stopped = cell.guard.fence.peek(turn.envelope, cell.clock()) or turn.stopped
        if isinstance(stopped, Killed):
            _stop(turn, stopped, is_in_client)
    turn.note_ungoverned(what, why)
    if is_refusing(turn):
        _stop(turn, refusal(what, why, is_rehearsed(turn)), is_in_client)


async def check_budget(turn: Any) -> None:
    """Raise `BudgetExceeded` before an allowed request if the budget is spent. Any event loop may await this."""
    if (checking := _start_budget_check(turn)) is not None:
        await asyncio.wait([asyncio.wrap_future(checking)], timeout=BUDGET_CHECK_S)
        _stop_if_spent(turn)


def check_budget_blocking(turn: Any) -> None:
    """The synchronous form of `check_budget`. On the turn's own loop it cannot wait, so it uses the previous result."""
    if (checking := _start_budget_check(turn)) is not None:
        if asyncio._get_running_loop() is not turn.keys.task.get_loop():
            concurrent.futures.wait([checking], BUDGET_CHECK_S)
        _stop_if_spent(turn)


def _start_budget_check(turn: Any) -> concurrent.futures.Future[None] | None:
    task, adapter = turn.keys.task, turn.keys.adapter
    if task is None or not hasattr(turn, "cell") or not turn.envelope.budget or is_refusing(turn):
        return None
    # An adapted agent that uses its own model client (`OwnModel`) has already reserved the cost, so it needs no check.
    if (adapter is not None and adapter.has_own_model) or not task.get_loop().is_running():
        return None
    checking = turn.cell.services.spent_budgets.check(turn.envelope, BUDGET_CHECK_S)
    # Use an empty context so that the check is not one of the turn's tasks, which are ordered for replay.
    return contextvars.Context().run(asyncio.run_coroutine_threadsafe, checking, task.get_loop())


def _stop_if_spent(turn: Any) -> None:
    if exceeded := turn.cell.services.spent_budgets.refusal(turn.envelope):
        _stop(turn, exceeded, is_in_client=True)


def _stop(turn: Any, error: AIPError, is_in_client: bool) -> NoReturn:
    if is_in_client:
        mark_stopped_request(error)
    if turn.keys.adapter is not None:
        turn.keys.adapter._end(error)
    raise error
