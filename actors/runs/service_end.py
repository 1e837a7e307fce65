"""Settles what a cancelled run or an ended service leaves outside its own journal.

The broker withdraws its backlog and its timers (`broker/ended_services.py`). The run asks for that before it answers the
cancellation, after each restart, and once more before it reports its end. Only that report frees a service's names, so no crash
lets the next submission meet the backlog. A service's agents keep running until the broker has delivered the clean-up calls.

A service's states wait for its next run, and so must their data labels, which are stored under the id of a run.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

from msgspec.structs import replace

from aip.errors import AIPError, PlatformUnavailable, Refused
from aip.governance.session_labels import SessionLabels
from aip.orchestration.machine.run_end import outcome
from aip.orchestration.machine.run_lifecycle import RunState
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import COMPENSATION_SUFFIX
from aip.runtime.guard.sessions import OF_MODULE, kept_sessions
from aip.runtime.journal.disk_space import with_room
from aip.runtime.settlement import Ending, Fate, Open, fate
from aip.storage import stores
from aip.storage.settings import Home

from ..clients.broker import BrokerClient
from ..ipc.peers import Peers
from ..records.pool import service_pool_name
from ..records.run_spec import RunSpec

# The timeout for requests to the broker. It is short, since a person is waiting for the cancellation.
ASK_S = 5.0
LOOK_S, LOOK_S_MAX = 0.05, 5.0
HANDLED_WITHIN_S = 30.0
NAMED_MAX = 5
_OPEN = ("accepted", "working", "asking", "held", "scheduled")


class CleanUpFailed(AIPError):
    """The clean-ups of some messages to a cancelled service did not finish. `details["messages"]` has their ids."""

    code = "work.clean_up_failed"
    default_hint = (
        "`aip messages show ID` has the cause; once the service is submitted again, "
        "a clean-up that has diverged goes on by itself, and any other after `aip messages retry ID`"
    )


async def has_open_messages(peers: Peers, home: Home, spec: RunSpec) -> bool:
    """Return whether the service must wait for clean-ups. If the broker does not answer, assume that it must."""
    if not stores.has_messages(home, spec.project):
        return False
    try:
        async with asyncio.timeout(ASK_S):
            return await BrokerClient(peers).has_work_of(spec.run)
    except AIPError, TimeoutError:
        return True


async def withdraw_backlog(peers: Peers, home: Home, spec: RunSpec, run: Run) -> None:
    """Withdraw the backlog and the timers of a run that was cancelled, or of a service that ends in any way.

    What compensations and `finally` tasks have sent stays. This waits for as long as the broker is away.
    """
    if not (run.has_ended or run.ending or run.verdict) or not stores.has_messages(home, spec.project):
        return
    state = run.state if run.has_ended else outcome(run)[0]
    ending = Ending.CANCELLATION if state is RunState.CANCELLED or spec.serves else Ending.FAILURE
    if fate(ending, Open.MESSAGE) is not Fate.WITHDRAW:
        return
    until_s, pause_s = run.verdict_at_s or run.finished_at_s or time.time(), LOOK_S
    while True:
        with contextlib.suppress(PlatformUnavailable):
            await with_room(lambda: BrokerClient(peers).withdraw_work_of(spec.run, until_s))
            return
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LOOK_S_MAX)


async def check_handled(peers: Peers, home: Home, spec: RunSpec, run: Run, name: str) -> None:
    """Raise `Refused` if the task `name` is a compensation, and would undo a message or a timer that is never handled.

    A message that is on its way to the run's own agents gets `HANDLED_WITHIN_S`. A person's retry is not checked.
    """
    undone = name.removesuffix(COMPENSATION_SUFFIX)
    if undone == name or name in run.retried_undoings or not stores.has_messages(home, spec.project):
        return
    await withdraw_backlog(peers, home, spec, run)
    until_s, pause_s = time.monotonic() + HANDLED_WITHIN_S, LOOK_S
    while True:
        with contextlib.suppress(PlatformUnavailable):
            if not (states := await BrokerClient(peers).unhandled_work_of(spec.run, undone)):
                return
            if time.monotonic() > until_s or {*states.values()} - {"accepted", "working"}:
                break
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LOOK_S_MAX)
    raise Refused(
        f"{undone} is not compensated, since messages or timers that it has sent were not handled: {_named(states)}",
        hint=f"see `aip messages show ID`; if the compensation is right without them, run `aip retry {spec.run}/{name}`",
    )


def _named(states: dict[str, str]) -> str:
    return ", ".join(f"{id} is {state}" for id, state in list(states.items())[:NAMED_MAX])


def carry_labels(store: SessionLabels, spec: RunSpec, *, has_ended: bool) -> None:
    """Give a service's new run the data labels of the states that it inherits, or keep them once it has ended."""
    if not (spec.serves and store.count()):
        return
    own, kept = f"{spec.run}/", kept_sessions(service_pool_name(spec.project, spec.plan))
    source, target = (own, kept) if has_ended else (kept, own)
    named = (
        (fact.session.removeprefix(source), fact)
        for fact in store.since(0)
        if fact.session.startswith(source)
    )
    # The sessions of callers have a slash, and those of a module end with its process.
    store.merge(
        replace(fact, session=target + name)
        for name, fact in named
        if "/" not in name and not name.endswith(OF_MODULE)
    )


async def end_messages(peers: Peers, run: str, since_s: float, tell: Callable[[str], None]) -> None:
    """Wait until the clean-up calls for a cancelled service's unfinished messages have ended. `tell` receives progress text.

    Raises `CleanUpFailed` if some of the calls did not succeed.
    """
    broker, pause_s = BrokerClient(peers), LOOK_S
    while states := await broker.end_work_of(run, since_s):
        waiting = [id for id, state in states.items() if state in _OPEN]
        if not waiting:
            raise CleanUpFailed(
                f"the service was cancelled, but {len(states)} clean-ups did not finish: {_named(states)}",
                messages=list(states)[:100],
            )
        tell(f"{len(waiting)} left; {waiting[0]} is {states[waiting[0]]}: aip messages show {waiting[0]}")
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LOOK_S_MAX)
