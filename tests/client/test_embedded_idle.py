"""An idle application that embeds the platform seldom wakes, and still notices all that happens."""

import pytest
from embedded_workers import DESK, release, start, until, write  # noqa: F401 - `start` is a fixture

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture

# This counts the timers that event loops set, and the waits of threads that end by a time-out.
COUNTING = """
import asyncio, threading, time, uvloop
timers, sleep = [], time.sleep

def counted(function, is_counted=lambda *_: True):
    def counting(*arguments, **options):
        if is_counted(*arguments):
            timers.append(None)
        return function(*arguments, **options)
    return counting

uvloop.Loop = type("Loop", (uvloop.Loop,), {"call_later": counted(uvloop.Loop.call_later)})
asyncio.BaseEventLoop.call_at = counted(asyncio.BaseEventLoop.call_at)
threading.Event.wait = counted(threading.Event.wait, lambda event, timeout=None: timeout)
time.sleep = counted(sleep)

def timers_a_second():
    timers.clear()
    began = time.monotonic()
    sleep(3)
    return len(timers) / (time.monotonic() - began)
"""
MORE = """
    @aip.capability
    async def block(self) -> None:
        import time
        while not os.path.exists("released"):
            time.sleep(0.01)
"""
# A busy machine sets fewer timers, never more. One further poll of ten a second exceeds each of these bounds.
HOLDER_TIMERS_MAX, STANDBY_TIMERS_MAX = 80, 8


@pytest.fixture
def folder(tmp_path):
    return write(release(tmp_path / "app", "first"), {"desk.py": DESK + MORE})


def test_idle_workers_set_few_timers(start, folder):
    holder, standby = start(folder, before=COUNTING), start(folder, before=COUNTING)
    assert holder.ask() == standby.ask() == "first"
    assert holder.ask("platform.send('help.desk/a', {}, 'edition')").startswith("m-")
    for worker, timers_max in (standby, STANDBY_TIMERS_MAX), (holder, HOLDER_TIMERS_MAX):
        rates = (float(worker.ask("timers_a_second()")) for _ in range(5))
        assert any(0 < rate <= timers_max for rate in rates)
    holder.kill()
    until(lambda: "this worker holds the platform" in standby.log)  # No request has prompted the takeover.
    assert standby.holds


def test_metrics_are_collected_on_request(start, folder):
    worker = start(folder)
    assert worker.ask() == "first"
    reported_at = "min(row['at_s'] for row in platform.processes())"
    assert worker.ask(f"__import__('time').time() < {reported_at}") == "True"


def test_an_agent_that_blocks_the_loop_of_an_idle_cell_is_named(start, folder):
    worker = start(folder)
    assert worker.ask() == "first"
    worker.ask("__import__('time').sleep(1)")
    print("ask('block')", file=worker.process.stdin, flush=True)
    until(lambda: "blocks its cell's loop at desk.py" in worker.log)
    (folder / "released").touch()
    assert worker.process.stdout.readline() == "None\n"
