"""`aip up --foreground`: one process that lives as long as the platform, for systemd, a container or a terminal.

    event                                        what happens                 exit code
    SIGTERM, SIGINT, SIGHUP                      drain, then stop             0
    `aip down`                                   the platform has stopped     0
    Ray's head, control store or raylet ends     the other processes end      7
    the control store or raylet stays frozen     stop without a drain         7
    the orchestrator is silent for `SILENT_S`    stop without a drain         7
    the lease of a database is lost              kill all processes           7
    the start or the gateway fails               stop                         the error's exit code

The platform never stops for being idle. It survives a SIGKILL of this process, and the next `aip up --foreground` adopts it.
A platform on a database does not: this process holds its lease (`actors/launch/database_head.py`).
Restarts are left to the process manager. Sources: sd_notify(3), pid_namespaces(7).
"""

from __future__ import annotations

import os
import re
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import psutil

from aip.actors.launch import launcher
from aip.actors.launch.drain import DRAIN_S
from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.launch.unmet_options import refuse_unmet
from aip.actors.records.frozen import GAP_S_MAX
from aip.actors.records.platform import PlatformRecord, locked, read_record
from aip.actors.records.processes import Stopped, is_alive, owned_processes
from aip.actors.records.running import find

from ..base.system import activity_of
from ..base.system.private_file import try_lock
from ..client import Platform, connect
from ..errors import AIPError, PlatformUnavailable, UsageError
from ..gateway.lifecycle import Opening, open_gateway, reopen_gateway
from ..governance.audit.segments import log_path
from ..storage.settings import Home
from .audit.log import LogReader
from .framework import text
from .framework.exit_code import ExitCode
from .framework.session import Json, Session
from .framework.signals import handling

if TYPE_CHECKING:
    from aip.actors.launch.database_head import Head

LOOK_EVERY_S = 0.25
PING_EVERY_S = 2.0
# An orchestrator that is silent for this long counts as dead. Even on an overloaded machine, Ray restarts one in tens of
# seconds.
SILENT_S = 60.0
DEAD_GRACE_S = 1.0  # The delay between SIGTERM and SIGKILL for the leftover processes of a dead platform.
LOG_TAIL_LINES = 30
HOLDER_LOG = "holder.log"  # In `platform/`. Each start empties it.
VITAL = {"gcs_server": "Ray's control store", "raylet": "Ray's raylet"}
# Matches the audit entries about the platform's own health. These entries contain no messages or user data.
_LOGGED = re.compile(
    rb'"kind": ?"(kill(\.lifted)?"|(process|supervisor|disk|node|platform|consensus|retention)\.'
    rb"|policy\.(activated|rolled_back|rejected|not_taken)|run\.(rolled_back|rollback_waits|update_failing)|audit\.(gap|not_signed|unwritable))"
)


def serve(
    session: Session,
    options: LaunchOptions | None = None,
    *,
    gateway: Opening | None = None,
    drain_s: float = DRAIN_S,
    on_ready: Callable[[Platform], None] = lambda _: None,
    check: Callable[[], None] = lambda: None,
    head: Head | None = None,
) -> Stopped:
    """Start the platform, and block until it is stopped on purpose. Raises `PlatformUnavailable` if it dies.

    `gateway` replaces the stored gateway configuration. `check` is called on each poll; if it raises, the platform is stopped
    without a drain and the error propagates. Only the main thread may call this function, since it handles signals.
    """
    home, say = session.home, logger(session)
    manager = os.environ.pop("NOTIFY_SOCKET", "")  # The platform's processes must not inherit this variable.
    options = options or LaunchOptions()
    signals = _Signals()
    with (
        _only_foreground(home),
        handling(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, handler=signals.handle),
        head or nullcontext(),
    ):
        with (
            suppress(KeyboardInterrupt),
            closing(
                _start(home, options, say) if head is None else _start_head(head, options, say)
            ) as platform,
        ):
            events = _Events(home, say)
            _open(home, gateway, drain_s, say)
            signals.interrupts = False
            try:
                with closing(_HealthMonitor(platform)) as watch:
                    say(f"ready: platform {platform.record.platform_id} at {platform.record.address}")
                    _notify(manager, "READY=1")
                    on_ready(platform)
                    while not signals.received:
                        check()
                        if watch.was_ended():
                            say("the platform was ended by `aip down`")
                            return Stopped(platform.record.platform_id)
                        events.log_new()
                        _reap_orphans()
                        time.sleep(LOOK_EVERY_S)
            except Exception:
                events.log_new()
                _end_at_once(home, platform.record, say)
                raise
        say(f"{signals.received or 'SIGINT'}: stopping")
        _notify(manager, "STOPPING=1")
        stopped = launcher.stop(home, on_progress=say, drain_s=drain_s)
        say("stopped")
        return stopped


def detach(session: Session, serve_until_stopped: Callable[[Callable[[Platform], None]], object]) -> None:
    """Call `serve_until_stopped` with its `on_ready` in a forked process that outlives this one. Return once it is ready.

    Until then the child writes to this command's streams, and its failure is this command's. It logs to `HOLDER_LOG` afterwards.
    """
    waiting, ready = os.pipe()
    if pid := os.fork():
        os.close(ready)
        with open(waiting, "rb", buffering=0) as pipe:
            try:
                if pipe.read(1):
                    return
            except KeyboardInterrupt:
                os.kill(pid, signal.SIGTERM)
                os.waitpid(pid, 0)
                raise
        raise SystemExit(abs(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])) or ExitCode.INTERRUPTED)

    def leave_terminal(_: Platform) -> None:
        with open(os.devnull, "rb") as null, (session.home.platform / HOLDER_LOG).open("wb") as log:
            for number, file in enumerate((null, log, log)):
                os.dup2(file.fileno(), number)
        os.write(ready, b"\n")

    os.close(waiting)
    os.setsid()
    serve_until_stopped(leave_terminal)
    raise SystemExit(ExitCode.OK)


def logger(session: Session) -> Callable[[str], None]:
    """Return a function that writes a timestamped line to stderr."""

    def say(line: str) -> None:
        with suppress(OSError):  # A closed terminal or a full disk must not stop the platform.
            session.say(f"{text.moment(session.clock())} {line}")

    return say


@contextmanager
def _only_foreground(home: Home) -> Iterator[None]:
    home.make()
    home.platform.mkdir(mode=0o700, exist_ok=True)
    with (home.platform / "foreground.lock").open("ab") as lock:
        if not try_lock(lock):
            raise UsageError(
                f"another `aip up --foreground` runs the platform of {home.root}",
                hint="stop the other command, or give this command its own data directory with --home",
            )
        yield


def _start(home: Home, options: LaunchOptions, say: Callable[[str], None]) -> Platform:
    """Start a platform that has no idle timeout, and return it.

    A platform may already be running. If it responds and has no idle timeout, return it instead. Otherwise restart it.
    """
    if (running := find(home)) is not None:
        launcher.refuse_embedded(running)
        with closing(Platform(home, running)) as platform:
            can_stay = platform.answers() and not platform.get(platform.orchestrator.status())["idle_stop_s"]
        if can_stay:
            refuse_unmet(running, options, has_other_idle_stop=False)
            say("adopting the running platform")
        else:
            # The platform hangs, or it has an idle timeout. Commands like `aip submit` start platforms with such a timeout.
            say("restarting the running platform, which would stop when idle or does not answer")
            launcher.stop(home, on_progress=say, drain_s=DRAIN_S)
            running = None
    try:
        return connect(home, start=True, on_progress=say, options=options, idle_stop_s=0.0)
    except AIPError:
        if running is None and find(home) is not None:  # Ray started, but the platform's actors did not.
            launcher.stop(home, on_progress=say, drain_s=None)
        raise


def _start_head(head: Head, options: LaunchOptions, say: Callable[[str], None]) -> Platform:
    from ..client.deployment.move_to_ray import complete_code

    head.take(say)
    complete_code(head.home, say)
    head.start_ray(options, say)
    platform = connect(head.home, start=True, on_progress=say, idle_stop_s=0.0)
    head.serve()
    return platform


def _open(home: Home, gateway: Opening | None, drain_s: float, say: Callable[[str], None]) -> None:
    """Open the gateway. On failure, stop the platform so that the process manager notices."""
    try:
        if gateway is not None:
            open_gateway(home, gateway)
        if url := gateway.endpoint.url if gateway else reopen_gateway(home):
            say(f"the gateway is open at {url}")
    except AIPError, OSError:
        say("the gateway did not open; to start without it, run `aip gateway down` and leave out --gateway")
        launcher.stop(home, on_progress=say, drain_s=drain_s)
        raise


def _end_at_once(home: Home, record: PlatformRecord, say: Callable[[str], None]) -> None:
    """Stop the given platform without a drain, unless another command has already started a newer one."""
    if (stored := read_record(home)) is not None and stored.platform_id == record.platform_id:
        for line in last_words(record):
            say(line)
        try:
            launcher.stop(home, DEAD_GRACE_S, say, drain_s=None)
        except (AIPError, OSError) as error:  # Only log this, so that it does not hide the original failure.
            say(f"the next start has to clean up: {error}")


def last_words(record: PlatformRecord) -> Iterator[str]:
    """Yield the last error lines of Ray's vital processes, whose logs are deleted when the platform stops.

    Yields nothing if the platform joined an existing Ray cluster.
    """
    for name in VITAL:
        for path in Path(record.temp_dir).glob(f"r/session_2*/logs/{name}.err"):
            with suppress(OSError), path.open(errors="replace") as log:
                yield from (f"{name}: {text.line(line)}" for line in deque(log, LOG_TAIL_LINES))


class _Signals:
    """Records the first shutdown signal. A later Ctrl-C interrupts the drain, but a repeated SIGTERM does not."""

    def __init__(self) -> None:
        self.received = ""
        # Whether the first signal raises `KeyboardInterrupt`. This is true only during startup.
        self.interrupts = True

    def handle(self, number: int, _: FrameType | None) -> None:
        interrupts = number == signal.SIGINT if self.received else self.interrupts
        self.received = self.received or signal.Signals(number).name
        if interrupts:
            raise KeyboardInterrupt


class _HealthMonitor:
    """Monitors a platform, and distinguishes whether it is alive, was stopped on purpose, or has died."""

    def __init__(self, platform: Platform) -> None:
        self._platform = platform
        self._vital = _vital_processes(platform.record)
        self._looked_at = time.monotonic()
        self._silent_s = 0.0  # How long the orchestrator has not answered.
        self._stopped_s = 0.0  # How long a vital process has been suspended.
        self._closed = threading.Event()
        # Ping from a thread, since a request to a frozen orchestrator blocks for minutes.
        threading.Thread(target=self._ping, name="aip-ping", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _ping(self) -> None:
        while not self._closed.wait(PING_EVERY_S):
            with suppress(CancelledError):  # The client may be closed during a ping.
                if self._platform.answers():
                    self._silent_s = 0.0

    def was_ended(self) -> bool:
        """Return whether a command has stopped the platform. Raises `PlatformUnavailable` if the platform has died."""
        if not (fault := self._fault()):
            return False
        home = self._platform.home
        with locked(home):  # Wait for a running `aip down`, which removes the platform's record file.
            if read_record(home) is None:
                return True
        raise PlatformUnavailable(
            f"the platform has died: {fault}", hint="start it again: unfinished runs and messages continue"
        )

    def _fault(self) -> str:
        for process, name in self._vital:
            if not is_alive(process):
                return f"{name} has ended"
        running = find(self._platform.home)
        if running is None or running.platform_id != self._platform.record.platform_id:
            return "Ray's head has ended"
        now = time.monotonic()
        # The whole machine may have been paused since the last check, and that pause must not count as a hang of the platform.
        # So count at most `GAP_S_MAX` seconds per check.
        gap_s, self._looked_at = min(now - self._looked_at, GAP_S_MAX), now
        stopped = [name for process, name in self._vital if _is_stopped(process)]
        self._stopped_s = self._stopped_s + gap_s if stopped else 0.0
        if self._stopped_s > (frozen_s := self._platform.record.in_force.frozen_s):
            return f"{stopped[0]} has been stopped for {frozen_s:g} s"
        self._silent_s += gap_s
        if self._silent_s > SILENT_S:
            return f"the orchestrator has not answered for {SILENT_S:g} s"
        return ""


def _is_stopped(process: psutil.Process) -> bool:
    return (activity := activity_of(process.pid)) is not None and activity.is_stopped


def _vital_processes(record: PlatformRecord) -> list[tuple[psutil.Process, str]]:
    """Return the head node's processes that Ray cannot run without.

    Return none if the platform joined an existing Ray cluster, which may restart its own processes.
    """
    vital = []
    for process in [] if record.is_guest else owned_processes(record):
        with suppress(psutil.Error):
            if process.ppid() == record.pid and process.name() in VITAL:
                vital.append((process, VITAL[process.name()]))
    return vital


class _HealthReader(LogReader):
    """A log reader that parses only health entries, to avoid parsing the many entries about messages."""

    def parse(self, line: bytes) -> dict[str, Any]:
        return super().parse(line) if _LOGGED.search(line) else {}


class _Events:
    """Follows the audit log, and prints new entries about the platform's health."""

    def __init__(self, home: Home, say: Callable[[str], None]) -> None:
        self._path, self._say = log_path(home.audit), say
        self._log: LogReader | None = None
        self._has_failed = False
        self.log_new()

    def log_new(self) -> None:
        try:
            self._log = self._log or _HealthReader.from_end(self._path)
            for entry in filter(is_logged, self._log.new()):
                detail = text.compact_json(entry.get("detail") or {})
                self._say(text.line(f"{entry['kind']} {entry['subject']} {detail}"))
            self._has_failed = False
        except (AIPError, OSError) as error:
            if not self._has_failed:
                self._say(f"the audit log cannot be followed: {error}")
            self._log, self._has_failed = None, True


def is_logged(entry: Json) -> bool:
    """Return whether an audit entry concerns platform health. Normal process starts and exits are routine, and skipped."""
    kind = entry.get("kind", "")
    if kind == "process.ended":
        return bool(entry["detail"].get("exit") == "abnormal")
    return kind != "process.started" and _LOGGED.match(f'"kind":"{kind}"'.encode()) is not None


def _notify(address: str, state: str) -> None:
    """Send a state to systemd, if systemd started this process with `Type=notify`."""
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, suppress(OSError):
            manager.sendto(state.encode(), re.sub("^@", "\0", address))


def _reap_orphans() -> None:
    """Reap orphaned processes when running as PID 1 of a container, where zombies would use up the process ids."""
    if os.getpid() == 1:
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
