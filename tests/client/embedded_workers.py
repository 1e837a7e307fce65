"""Real worker processes of an embedding application, which the tests start, ask and kill."""

import subprocess
import tempfile
import time
from pathlib import Path

import pytest
from warm_python import WARM_PYTHON

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: help}
agents:
  desk: {use: "desk:Desk"}
"""
DESK = """
import os
import aip
from edition import NAME

class Desk(aip.Agent):
    @aip.capability
    def edition(self) -> str:
        return NAME

    @aip.capability
    def pid(self) -> int:
        return os.getpid()
"""
# The worker evaluates each line of its input, and prints the value or the error.
WORKER = """
import logging, os, sys
import aip

logging.basicConfig(level=logging.INFO)

def ask(capability="edition"):
    return platform.call("help.desk/a", capability, timeout_s=120)

def serve():
    print("ready", flush=True)
    while line := sys.stdin.readline():
        try:
            print(repr(eval(line)).strip("'"), flush=True)
        except aip.AIPError as error:
            print(f"{type(error).__name__}: {error} ({error.hint})".replace("\\n", " "), flush=True)

exec(sys.argv[1])
"""
EMBED = "platform = (embedded := aip.embed('plan.yaml', home=os.environ['AIP_HOME'], {})).open()\n"
CONNECT = "platform = aip.connect(os.environ['AIP_HOME'], lazy=True)\n"


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def release(folder: Path, edition: str) -> Path:
    files = {"plan.yaml": PLAN, "desk.py": DESK, "worker.py": WORKER, "edition.py": f"NAME = {edition!r}"}
    return write(folder, files)


class Worker:
    def __init__(self, folder: Path, program: str) -> None:
        self._errors = tempfile.TemporaryFile("a+")  # noqa: SIM115 - `kill` closes it
        self.process = subprocess.Popen(
            [WARM_PYTHON, "-B", "worker.py", program],
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
        )
        self.is_ready = self.process.stdout.readline() == "ready\n"

    def ask(self, expression: str = "ask()") -> str:
        print(expression, file=self.process.stdin, flush=True)
        return self.process.stdout.readline().strip()

    @property
    def holds(self) -> bool:
        return self.ask("ask('pid') == os.getpid()") == "True"

    @property
    def log(self) -> str:
        self._errors.seek(0)
        return self._errors.read()

    def stop(self) -> None:
        self.process.stdin.close()
        assert self.process.wait() == 0, self.log

    def kill(self) -> None:
        with self.process, self._errors:
            self.process.kill()


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a worker in a folder. All workers share the data directory `home`."""
    monkeypatch.setenv("AIP_HOME", str(tmp_path / "home"))
    workers = []

    def started(folder, options="", *, before="", program=None):
        workers.append(Worker(folder, f"{before}\n{program or EMBED.format(options)}\nserve()"))
        return workers[-1]

    yield started
    for worker in workers:
        if worker.process.returncode is None:
            worker.kill()
