"""A callback that ends the event loop of a cell: what else the loop had to do is done all the same."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop

from aip.actors.cell.watchdog import Watchdog
from aip.actors.records.health import HealthPage


def leave() -> None:
    sys.exit(1)


def stop() -> None:
    asyncio.get_running_loop().stop()


@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop])
@pytest.mark.parametrize("end", [leave, stop])
def test_the_event_loop_continues_after_a_callback_ends_it(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop], end: Callable[[], None]
) -> None:
    loop = new_loop()
    page = HealthPage(tmp_path, "cell")
    watchdogs: list[Watchdog] = []
    loop.call_soon(lambda: watchdogs.append(Watchdog(page, 1e6, 1e6, lambda *_: None)))
    loop.call_soon(end)
    loop.call_soon(end)

    def run() -> (
        None
    ):  # As an actor of Ray does: the loop has a thread of its own, where SystemExit ends without a word.
        with contextlib.suppress(SystemExit):
            loop.run_forever()

    threading.Thread(target=run, daemon=True).start()
    done = asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "done"), loop)
    assert done.result(60) == "done"
    loop.call_soon_threadsafe(watchdogs[0].leave)
    loop.call_soon_threadsafe(loop.stop)
