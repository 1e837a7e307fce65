"""A holder that a message ends, or that is frozen, is reported."""

import signal
import subprocess

import pytest
from embedded_workers import DESK, EMBED, release, start, until, write  # noqa: F401
from warm_python import WARM_PYTHON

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


@pytest.mark.nightly
def test_a_frozen_holder_is_named_by_the_other_workers_and_the_doctor(tmp_path, start):  # noqa: F811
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
