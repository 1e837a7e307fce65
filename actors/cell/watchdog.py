"""The watchdog of a cell: a thread that notices when the event loop stalls, and names the agent that blocks it.

An agent that computes or sleeps inside `async def` stops every agent of its cell. After `loop_warn_s` without a heartbeat, the
watchdog reads the loop's stack to find the turn and the agent's source line. It reports both on the health page and on stderr.
The audit log gets the report once the loop runs again.

If the watchdog finds a different agent each time, the loop is merely busy with many short turns. If one agent blocks the loop
for `loop_fatal_s`, the watchdog ends the process. The other agents then continue from their checkpoints, and the blocking
agent's caller gets an error. That error names the agent and its line, which the node agent has read from the page.

Code that holds the interpreter lock stops the watchdog too. In that case the node agent, a separate process, ends the cell.

A callback that calls `sys.exit()` or `loop.stop()` ends the loop. The watchdog then runs the loop again in a new thread, where
all pending work continues. An asyncio task cannot end the loop with `sys.exit()`, since `aip/runtime/executor.py` prevents
that.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable

from aip.runtime.hosting.host import Host
from aip.runtime.turns.handling import perform

from ..records.health import BEAT_S, HealthPage

LOOK_EVERY_S = 0.1  # How often the watchdog looks during a stall.
PAUSE_S = (
    # If the process used no CPU for this long, it was suspended, and no agent is blamed for the stall.
    2.0
)
EXIT_BLOCKED = 77


class Hold:
    """Tracks which agent blocks the loop, and for how long. It performs no I/O."""

    def __init__(self) -> None:
        self._holder, self._since_s = "", 0.0

    def seen(self, agent: str, now_s: float, beat_s: float) -> float:
        """Record which agent is running on the loop, and return how long it has blocked the loop.

        `beat_s` is the time of the loop's last heartbeat.
        """
        if agent != self._holder:
            # The first agent found during a stall is timed from the last heartbeat. If another agent is found later in the same
            # stall, its time starts now.
            self._since_s = now_s if self._holder else beat_s
            self._holder = agent
        return now_s - self._since_s

    def let_go(self) -> None:
        self._holder = ""


class Watchdog:
    def __init__(
        self,
        page: HealthPage,
        warn_s: float,
        fatal_s: float | None,
        on_blocked: Callable[[str, str, float], None],
    ) -> None:
        """If `fatal_s` is None, the cell does not own the loop or the process, and the watchdog only reports."""
        self._owns_process = fatal_s is not None
        self._page = page
        page.blocked("")  # An earlier cell of this name may have ended while it was blocked.
        self._warn_s = warn_s
        self._fatal_s = math.inf if fatal_s is None else fatal_s
        self._on_blocked = on_blocked
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._beat = time.monotonic()
        self._leaving = False
        threading.Thread(target=self._watch, name="aip-watchdog", daemon=True).start()

    def beat(self, idle_s: float = 0.0) -> None:
        """Note that the loop runs. An idle loop passes the time for which it may now sleep, which is no stall."""
        self._beat = time.monotonic() + idle_s

    def leave(self) -> None:
        """Stop watching, because the process is shutting down gracefully."""
        self._leaving = True

    def _watch(self) -> None:
        hold, named, touched = Hold(), "", float("-inf")
        runner: threading.Thread | None = None
        idle_s = time.monotonic() - time.process_time()
        while not self._leaving:
            # Sleep until a stall could have lasted half of `warn_s`. A turn may begin and block at any moment.
            now = time.monotonic()
            time.sleep(max(LOOK_EVERY_S, min(min(self._beat, now) + self._warn_s / 2 - now, BEAT_S)))
            is_running = self._loop.is_running() or (runner and runner.is_alive())
            if self._owns_process and not (is_running or self._leaving):
                print("aip: a callback ended this cell's loop; it goes on", file=sys.__stderr__, flush=True)
                runner = threading.Thread(target=self._run_again, name="aip-loop", daemon=True)
                runner.start()
            now = time.monotonic()
            idle_before_s, idle_s = idle_s, now - time.process_time()
            if idle_s - idle_before_s > PAUSE_S:
                self.beat()  # The whole process was suspended, so the loop is not to blame.
            if now - self._beat < self._warn_s / 2:
                hold.let_go()
                if named:
                    self._page.blocked("")
                    named = ""
                continue
            agent, where = self._blocking_agent()
            held_s = hold.seen(agent, now, self._beat)
            if not held_s and now - max(self._beat, touched) > self._fatal_s / 2:
                touched = now
                self._page.touch()  # Signal liveness, or the node agent would kill a merely overloaded cell.
            if held_s >= self._warn_s and agent != named:
                named = agent
                text = f"{agent} blocks its cell's loop at {where}"
                self._page.blocked(text)
                if self._owns_process:
                    print(f"aip: {text}", file=sys.__stderr__, flush=True)
                else:
                    logging.getLogger("aip.embedded").warning("%s", text)
                with contextlib.suppress(RuntimeError):  # An application may have closed the loop meanwhile.
                    self._loop.call_soon_threadsafe(self._on_blocked, agent, where, held_s)
            if held_s >= self._fatal_s:
                print(
                    f"aip: {agent} held the loop for {held_s:.0f} s at {where}; this cell ends",
                    file=sys.__stderr__,
                    flush=True,
                )
                os._exit(EXIT_BLOCKED)

    def _run_again(self) -> None:
        self._loop_thread = threading.get_ident()
        with contextlib.suppress(SystemExit, KeyboardInterrupt):  # A callback may end the loop again.
            self._loop.run_forever()

    def _blocking_agent(self) -> tuple[str, str]:
        """Return the agent whose turn or start is on the loop's stack, and its current source line."""
        frame = sys._current_frames().get(self._loop_thread)
        innermost = frame
        while frame is not None:
            activation = None
            if frame.f_code is perform.__code__:
                activation = getattr(frame.f_locals.get("turn"), "activation", None)
            elif frame.f_code is Host._start.__code__:
                activation = frame.f_locals.get("activation")
            if activation is not None:
                return activation.address, self._line(innermost, activation.kind.code_root)
            frame = frame.f_back
        return "something that is no agent", self._line(innermost, "")

    @staticmethod
    def _line(frame: object, code_root: str) -> str:
        lines = traceback.extract_stack(frame)  # type: ignore[arg-type]
        in_agent = [line for line in lines if code_root and line.filename.startswith(code_root)]
        if not lines:
            return "an unknown line"
        line = (in_agent or list(lines))[-1]
        return f"{os.path.basename(line.filename)}:{line.lineno}"
