"""Ends a service that has pending messages. Its agents keep running until the broker has delivered the clean-up calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from aip.errors import AIPError
from aip.storage import stores
from aip.storage.settings import Home

from ..clients.broker import BrokerClient
from ..ipc.peers import Peers
from ..records.run_spec import RunSpec

# The timeout for requests to the broker. It is short, since a person is waiting for the cancellation.
ASK_S = 5.0
LOOK_S, LOOK_S_MAX = 0.05, 5.0
NAMED_MAX = 5
_OPEN = ("accepted", "working", "asking", "held", "scheduled")


class CleanUpFailed(AIPError):
    """The clean-ups of some messages to a cancelled service did not finish. `details["messages"]` has their ids."""

    code = "work.clean_up_failed"
    default_hint = "`aip messages show ID` has the cause; undo by hand what that work had done"


async def has_open_messages(peers: Peers, home: Home, spec: RunSpec) -> bool:
    """Return whether the service must wait for clean-ups. If the broker does not answer, assume that it must."""
    if not stores.has_messages(home, spec.project):
        return False
    try:
        async with asyncio.timeout(ASK_S):
            return await BrokerClient(peers).has_work_of(spec.run)
    except AIPError, TimeoutError:
        return True


async def end_messages(peers: Peers, run: str, since_s: float, tell: Callable[[str], None]) -> None:
    """Wait until the clean-up calls for a cancelled service's unfinished messages have ended. `tell` receives progress text.

    Raises `CleanUpFailed` if some of the calls did not succeed.
    """
    broker, pause_s = BrokerClient(peers), LOOK_S
    while states := await broker.end_work_of(run, since_s):
        waiting = [id for id, state in states.items() if state in _OPEN]
        if not waiting:
            named = ", ".join(f"{id} is {state}" for id, state in list(states.items())[:NAMED_MAX])
            raise CleanUpFailed(
                f"the service was cancelled, but {len(states)} clean-ups did not finish: {named}",
                messages=list(states)[:100],
            )
        tell(f"{len(waiting)} left; {waiting[0]} is {states[waiting[0]]}: aip messages show {waiting[0]}")
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LOOK_S_MAX)
