"""Lets a running platform finish its work before it is stopped. The steps are in `aip/runtime/hosting/drain.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from aip.errors import AIPError

from ..records.platform import PlatformRecord
from ..records.running import DRAIN_ASKED, sockets_of

# The time allowed for work in progress. The whole shutdown must fit a pod's one-minute grace period.
DRAIN_S = 20.0
OTHER_STEPS_S = 25.0
TELL_AFTER_S = 1.0  # The wait after which a progress message is shown.
NAMED_MAX = 10  # The most agents that a progress message names.
ASKED = DRAIN_ASKED


def was_asked(platform: PlatformRecord) -> bool:
    """Return whether any program has begun to drain this platform."""
    return (sockets_of(platform) / ASKED).exists()


def mark_as_asked(platform: PlatformRecord) -> None:
    with suppress(OSError):  # A full disk must not prevent the shutdown.
        (sockets_of(platform) / ASKED).touch()


def _listed(agents: Sequence[str]) -> str:
    """Name the first agents. The count of the others is a lower bound, since each process reports only a sample."""
    further = f" and at least {len(agents) - NAMED_MAX:,} more" if len(agents) > NAMED_MAX else ""
    return ", ".join(agents[:NAMED_MAX]) + further


def drain(platform: PlatformRecord, drain_s: float, on_progress: Callable[[str], None]) -> None:
    """Wait until the agents have stopped or the drain times out. Ctrl-C ends the wait."""
    # Imported late: every command imports this module.
    from ..clients.orchestrator import OrchestratorClient

    if not (sockets_of(platform) / f"{OrchestratorClient.process}.s").exists():
        return  # The actors never started.
    mark_as_asked(platform)
    import asyncio
    import threading
    from concurrent.futures import Future, wait

    from aip.runtime.hosting.drain import Drained
    from aip.runtime.ports import CellLost, NotSent

    from ..ipc.peers import Peers

    async def ask() -> Drained:
        with closing(Peers(sockets_of(platform))) as peers:
            async with asyncio.timeout(drain_s + OTHER_STEPS_S):
                return await OrchestratorClient(peers).drain.once(drain_s)

    def run() -> None:
        try:
            answer.set_result(asyncio.run(ask()))
        except Exception as error:  # noqa: BLE001 - raised again by `result`
            answer.set_exception(error)

    # Send the request from a thread, since the caller may already run an event loop. Use a daemon thread: with an executor,
    # Ctrl-C would have to wait for the request to finish.
    answer: Future[Drained] = Future()
    threading.Thread(target=run, name="aip-drain", daemon=True).start()
    try:
        if not wait([answer], TELL_AFTER_S).done:
            on_progress(f"agents finish their work, for {drain_s:g} s at most; Ctrl-C ends them now")
        drained = answer.result()
    except KeyboardInterrupt:
        on_progress("interrupted: agents end without on_stop")
    except AIPError, NotSent, CellLost, TimeoutError:
        on_progress("the orchestrator does not answer: agents end without on_stop")
    else:
        if drained.cut_off:
            on_progress(f"cut off after {drain_s:g} s: {_listed(drained.cut_off)}")
        if drained.not_stopped:
            on_progress(f"ended before on_stop was done: {_listed(drained.not_stopped)}")
