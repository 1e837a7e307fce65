"""The end of a service whose messages wait: its agents stay until the broker has delivered their clean-ups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from aip.errors import AIPError
from aip.storage import stores
from aip.storage.settings import Home

from ..clients.broker import BrokerClient
from ..ipc.peers import Peers
from ..records.run_spec import RunSpec

ASK_S = 5.0  # A person waits for the answer to a cancellation.
LOOK_S, LOOK_S_MAX = 0.05, 5.0
NAMED_MAX = 5
_OPEN = ("accepted", "working", "asking", "held", "scheduled")


class CleanUpFailed(AIPError):
    """The clean-ups of some messages to a cancelled service did not finish. `details["messages"]` has their ids."""

    code = "work.clean_up_failed"
    default_hint = "`aip messages show ID` has the cause; undo by hand what that work had done"


async def has_open_messages(peers: Peers, home: Home, spec: RunSpec) -> bool:
    """Whether the service has to wait for clean-ups. A broker that does not answer may have some."""
    if not stores.has_messages(home, spec.project):
        return False
    try:
        async with asyncio.timeout(ASK_S):
            return await BrokerClient(peers).has_work_of(spec.run)
    except (AIPError, TimeoutError):
        return True


async def end_messages(peers: Peers, run: str, since_s: float, tell: Callable[[str], None]) -> None:
    """Return when all clean-ups are done. Raises `CleanUpFailed` when all have ended, and some are not done."""
    broker, pause_s = BrokerClient(peers), LOOK_S
    while states := await broker.end_work_of(run, since_s):
        waiting = [id for id, state in states.items() if state in _OPEN]
        if not waiting:
            named = ", ".join(f"{id} is {state}" for id, state in list(states.items())[:NAMED_MAX])
            raise CleanUpFailed(
                f"{len(states)} clean-ups did not finish: {named}", messages=list(states)[:100]
            )
        tell(f"{len(waiting)} left; {waiting[0]} is {states[waiting[0]]}: aip messages show {waiting[0]}")
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LOOK_S_MAX)
