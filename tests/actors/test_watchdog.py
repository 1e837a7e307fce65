"""The watchdog tells an agent that holds the loop from a loop that is merely busy."""

from __future__ import annotations

import subprocess
import sys
import threading
from itertools import count
from types import SimpleNamespace

from aip.actors.cell.watchdog import Hold, Watchdog


def test_blocking_time_is_measured_from_the_last_heartbeat() -> None:
    hold = Hold()
    assert [hold.seen("x/1", now, 10.0) for now in (10.5, 11.0, 40.0)] == [0.5, 1.0, 30.0]


def test_many_short_turns_are_not_reported_as_blocking() -> None:
    hold = Hold()
    assert max(hold.seen(f"x/{number}", 10.5 + number / 10, 10.0) for number in range(400)) == 0.5


def test_blocking_time_resets_when_the_loop_advances() -> None:
    hold = Hold()
    hold.seen("x/1", 40.0, 10.0)
    hold.let_go()
    assert hold.seen("x/1", 50.5, 50.0) == 0.5


async def test_a_loop_that_passes_from_agent_to_agent_keeps_its_heartbeat(monkeypatch):
    touched, agents = threading.Event(), count()
    monkeypatch.setattr(Watchdog, "_blocking_agent", lambda self: (f"worker/{next(agents)}", "agents.py:1"))
    page = SimpleNamespace(touch=touched.set, blocked=lambda text: None)
    watchdog = Watchdog(page, 0.1, 1_000.0, lambda *_: None)
    watchdog._beat -= 600
    try:
        assert touched.wait(60)
    finally:
        watchdog.leave()


async def test_no_agent_is_blamed_for_a_pause_of_the_whole_process(monkeypatch):
    now_s, looks, blamed, done = [0.0], count(), [], threading.Event()

    def sleep(_):
        look = next(looks)
        now_s[0] += 3_600.0 if look == 1 else 0.1
        if look == 3:
            done.set()
            raise SystemExit  # Ends the thread.

    clock = SimpleNamespace(monotonic=lambda: now_s[0], process_time=lambda: 0.0, sleep=sleep)
    monkeypatch.setattr("aip.actors.cell.watchdog.time", clock)
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    Watchdog(SimpleNamespace(touch=lambda: None, blocked=blamed.append), 1.0, 1e9, lambda *_: None)
    assert done.wait(60)
    assert not any(blamed)


# At each collection in turn, a finalizer lets the watched thread leave its frames and end.
RETURNS_WHILE_READ = """
import gc, itertools, threading
from aip.actors.cell.watchdog import Watchdog

def descend(depth):
    if depth:
        return descend(depth - 1)
    reached.set()
    leave.wait()

def finalize(phase, _):
    if threading.current_thread() is not thread and phase == "start" and next(collections) == moment:
        leave.set()
        thread.join()

for moment in reversed(range(40)):
    reached, leave, collections = threading.Event(), threading.Event(), itertools.count()
    thread = threading.Thread(target=descend, args=[400])
    thread.start()
    reached.wait()
    watchdog = Watchdog.__new__(Watchdog)
    watchdog._loop_thread = thread.ident
    gc.callbacks.append(finalize)
    gc.set_threshold(1, 10**6, 10**6)
    watchdog._blocking_agent()
    gc.callbacks.pop()
    leave.set()
    thread.join()
assert gc.isenabled()
"""


def test_reading_a_stack_that_returns_meanwhile_does_not_crash_the_process() -> None:
    subprocess.run([sys.executable, "-c", RETURNS_WHILE_READ], check=True, timeout=60)
