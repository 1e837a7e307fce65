"""F6: frozen processes are told from busy, starting and paused ones, and are ended before their successors open."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from aip.actors.records import frozen
from aip.actors.records.frozen import Patience, Silences, end_frozen, keep_watching, patience_with, succeed
from aip.actors.records.health import HealthPage, Pulse, read_all, read_pulses
from aip.base.system import Activity
from aip.storage.settings import DEFAULT_LIMITS

BROKER = Pulse("broker", pid=7, birth=1, thread=8, beat_ns=1)
CELL = replace(BROKER, name="cell-a-0")
SERVICE = replace(BROKER, name="run-r-1")
STARTING = replace(BROKER, thread=0)
Doing = Callable[[float], Activity | None]


def stopped(_: float) -> Activity:
    return Activity(is_stopped=True, is_runnable=False, cpu_s=0.0)


def asleep(_: float) -> Activity:
    return Activity(is_stopped=False, is_runnable=False, cpu_s=0.0)


def computing(share: float) -> Doing:
    return lambda now_s: Activity(is_stopped=False, is_runnable=True, cpu_s=now_s * share)


class Watcher:
    def __init__(self, doing: Doing) -> None:
        self.now_s, self.asked = 0.0, 0

        def activity(_: Pulse) -> Activity | None:
            self.asked += 1
            return doing(self.now_s)

        self._silences = Silences(lambda pulse: patience_with(pulse, DEFAULT_LIMITS), activity)

    def finds(self, pulse: Pulse, at_s: float) -> bool:
        self.now_s = at_s
        return bool(self._silences.look([pulse], at_s))


@pytest.mark.parametrize(
    ("pulse", "doing", "ended_at_s"),
    [
        (BROKER, stopped, 25),
        (BROKER, asleep, 25),
        (BROKER, computing(1.0), 26),
        (BROKER, computing(0.125), 201),
        (BROKER, computing(0.0), None),
        (BROKER, lambda _: None, None),
        (replace(BROKER, name="gateway-7"), stopped, 15),
        (CELL, stopped, 35),
        (CELL, computing(0.25), 36),
        (CELL, computing(0.0), None),
        (STARTING, stopped, 25),
        (STARTING, computing(1.0), None),
        (STARTING, asleep, None),
        (SERVICE, computing(1.0), 26),
        (replace(SERVICE, working_on="r-1"), computing(1.0), None),
        (replace(SERVICE, working_on="r-1"), stopped, 25),
    ],
)
def test_only_a_really_frozen_process_is_killed(pulse: Pulse, doing: Doing, ended_at_s: int | None) -> None:
    watcher = Watcher(doing)
    assert next((at_s for at_s in range(3_600) if watcher.finds(pulse, at_s)), None) == ended_at_s


def test_a_pause_of_the_whole_machine_ends_no_process() -> None:
    watcher = Watcher(stopped)
    assert not any(watcher.finds(BROKER, at_s) for at_s in (0, 1, 86_400, 86_401, 86_402))


def test_a_heartbeat_or_a_new_pid_resets_the_freeze_timer() -> None:
    watcher = Watcher(stopped)
    assert not any(watcher.finds(replace(BROKER, beat_ns=at_s // 20), at_s) for at_s in range(100))
    assert not any(watcher.finds(replace(STARTING, pid=at_s // 20), at_s) for at_s in range(100, 200))


def test_the_kernel_is_not_asked_about_a_process_with_a_heartbeat() -> None:
    watcher = Watcher(stopped)
    assert not any(watcher.finds(replace(BROKER, beat_ns=at_s), at_s) for at_s in range(100))
    assert watcher.asked == 0


# Real processes

OWNER = """
import ctypes, os, pathlib, signal, sys, time
from aip.actors.records.health import HealthPage
page = HealthPage(pathlib.Path(sys.argv[1]), "broker")
page.claim()
beat = lambda: page.write(1, 0, 0, 0, 0)
stop = lambda: os.kill(os.getpid(), signal.SIGSTOP)
print(flush=True)
exec(sys.argv[2])
time.sleep(600)
"""
Start = Callable[[str], subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    started: list[subprocess.Popen[bytes]] = []

    def one(code: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen([sys.executable, "-c", OWNER, str(tmp_path), code], stdout=subprocess.PIPE)
        started.append(process)
        assert process.stdout.readline()
        return process

    yield one
    for process in started:
        process.kill()
        process.communicate()


@pytest.mark.parametrize(
    "code",
    [
        "beat(); stop()",
        "beat(); page._words[0] += 1; stop()",  # In the middle of a write.
        "stop()",  # While it starts.
        "beat(); ctypes.PyDLL(None).sleep(600)",  # With the interpreter's lock.
        "beat()\nwhile True: pass",
    ],
)
async def test_a_frozen_process_is_killed_and_entered_in_the_audit_log(
    tmp_path: Path, start: Start, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frozen, "LOOK_EVERY_S", 0.02)
    process, noted = start(code), []
    watching = asyncio.ensure_future(
        keep_watching(
            lambda: read_pulses(tmp_path),
            lambda _: Patience(0.2),
            lambda *found: end_frozen(
                *found, lambda kind, name, detail: noted.append((kind, name, detail["pid"]))
            ),
        )
    )
    try:
        assert await asyncio.to_thread(process.wait, 120) == -signal.SIGKILL
    finally:
        watching.cancel()
    assert set(noted) == {("process.killed_blocked", "broker", process.pid)}


async def test_a_successor_ends_a_former_owner_that_still_lives(tmp_path: Path, start: Start) -> None:
    former = start("beat(); stop()")
    await succeed(HealthPage(tmp_path, "broker"))
    former.send_signal(signal.SIGCONT)
    assert former.wait(120) == -signal.SIGKILL
    assert [(one.pid, one.is_starting) for one in read_pulses(tmp_path)] == [(os.getpid(), True)]


async def test_an_unrelated_process_with_a_reused_pid_is_not_killed(tmp_path: Path, start: Start) -> None:
    stranger, page = start(""), HealthPage(tmp_path, "broker")
    (pulse,) = read_pulses(tmp_path)
    page._words[9] = pulse.birth - 1
    end_frozen(replace(pulse, birth=pulse.birth - 1), 60.0, lambda *_: None)
    await succeed(page)
    stranger.terminate()
    assert stranger.wait(120) == -signal.SIGTERM


def test_a_starting_process_is_not_reported_as_silent(tmp_path: Path) -> None:
    HealthPage(tmp_path, "cell-a-0").claim()
    assert (read_all(tmp_path), frozen.silent_processes(tmp_path)) == ([], {})


async def test_a_gateway_starts_on_a_full_disk_and_is_watched_once_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = asyncio.Event()

    def no_room(*_: object) -> None:
        refused.set()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("aip.actors.records.health.allocate", no_room)
    async with asyncio.timeout(120), frozen.watched(tmp_path, "gateway-1"):
        await refused.wait()
        monkeypatch.undo()
        while not read_all(tmp_path):
            await asyncio.sleep(0.01)
    assert list(tmp_path.iterdir()) == []
