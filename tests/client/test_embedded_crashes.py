"""A holder that a message ends, is reported, and a frozen one is replaced unless a debugger is attached."""

import ctypes
import dataclasses
import os
import signal
import subprocess
import sys

import pytest
from embedded_workers import DESK, EMBED, release, start, until, write  # noqa: F401
from warm_python import WARM_PYTHON

from aip.base.system import birth_of
from aip.client.embedded.frozen_holder import end_holder, holders_pulses
from aip.storage.settings import Home

POISON = """
    @aip.capability
    def poison(self) -> None:
        os._exit(9)
"""
# The worker sends the poison message and a later one, and is ready once that is done.
UNTIL_ENDED = """
import time
sent = [platform.send("help.desk/a", {}, name, idempotency_key=name) for name in ("poison", "edition")]
while platform.message(sent[1])["state"] != "done":
    time.sleep(0.05)
"""


def test_a_message_that_ends_each_holder_is_named_and_fails(tmp_path, start):  # noqa: F811
    folder = write(release(tmp_path / "app", "one"), {"desk.py": DESK + POISON})
    before = "import aip.messaging.poison_messages as poison; poison.INTERRUPTIONS_MAX = 2"
    workers = (start(folder, before=before, program=EMBED.format("") + UNTIL_ENDED) for _ in range(5))
    worker = next(worker for worker in workers if worker.is_ready)
    assert worker.ask("platform.message(sent[0])['state']") == "failed"
    assert worker.ask("sent[0]") in worker.log


def limit_frozen_s(tmp_path, seconds):
    write(tmp_path / "home", {"aip.yaml": f"limits: {{frozen_s: {seconds}}}"}).chmod(0o700)


def test_a_healthy_worker_takes_the_place_of_a_frozen_holder(tmp_path, start):  # noqa: F811
    limit_frozen_s(tmp_path, 5)
    folder = release(tmp_path / "app", "one")
    holder, other = start(folder), start(folder)
    holder.process.send_signal(signal.SIGSTOP)
    until(lambda: "so this worker has ended it" in other.log)
    assert holder.process.wait() == -signal.SIGKILL
    until(lambda: other.holds)


def test_only_the_holder_is_ended_and_not_under_a_debugger(tmp_path, start):  # noqa: F811
    folder, home = release(tmp_path / "app", "one"), Home(tmp_path / "home")
    holder, other = start(folder), start(folder)
    (pulse,), other_pid = holders_pulses(home), int(other.ask("os.getpid()"))
    # A reused pid has another start time. A process of another namespace may have the same pid and time, but lacks the lock.
    for stranger in ({"birth": pulse.birth + 1}, {"pid": other_pid, "birth": birth_of(other_pid)}):
        assert "cannot prove" in end_holder(home, dataclasses.replace(pulse, **stranger))
    holder.ask("sys.monitoring.use_tool_id(sys.monitoring.DEBUGGER_ID, 'debugger')")
    until(lambda: holders_pulses(home)[0].has_debugger)
    assert "a debugger" in end_holder(home, holders_pulses(home)[0])
    assert (holder.holds, other.holds) == (True, False)


@pytest.mark.skipif(sys.platform != "linux", reason="it attaches with Linux's ptrace")
def test_a_traced_holder_is_not_ended(tmp_path, start):  # noqa: F811
    start(release(tmp_path / "app", "one"))
    (pulse,) = holders_pulses(home := Home(tmp_path / "home"))
    attach, detach, ptrace = 16, 17, ctypes.CDLL(None).ptrace
    if ptrace(attach, pulse.pid, None, None):
        pytest.skip("this system does not let a test attach to its worker")
    os.waitpid(pulse.pid, 0)
    try:
        assert "a debugger" in end_holder(home, pulse)
    finally:
        ptrace(detach, pulse.pid, None, None)


@pytest.mark.nightly
def test_a_frozen_holder_is_named_by_the_other_workers_and_the_doctor(tmp_path, start):  # noqa: F811
    limit_frozen_s(tmp_path, 86_400)
    folder = release(tmp_path / "app", "one")
    holder, other = start(folder), start(folder)
    holder.process.send_signal(signal.SIGSTOP)
    name = f"process {holder.process.pid}"
    until(lambda: name in other.log)
    assert name in other.ask("embedded.problem")
    doctor = subprocess.run(
        [WARM_PYTHON, "-m", "aip", "doctor", "-o", "json"], capture_output=True, text=True, check=False
    )
    assert "end the worker" in doctor.stdout
    holder.process.send_signal(signal.SIGCONT)
    until(lambda: other.ask("embedded.problem") == "None")
