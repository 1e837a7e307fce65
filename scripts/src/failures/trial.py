"""One scenario on one system: the application's processes, its callers and its operator."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

from .systems import APPS, Cure, Edits, Host, Program
from .verdict import Verdict, verdict_of
from .world import Payment, World

START_TIMEOUT_S = 240.0
PATIENCE_S = 60.0  # Work that neither ends nor is listed within this time hangs.
BANK_TIMEOUT_S = 10  # Every application waits so long for the bank.
OPERATOR_ACTIONS_MAX = 4
STOPPED = ("failed", "held")
INTERRUPTED = threading.Event()  # Once it is set, each trial ends at its next pause.
T = TypeVar("T")
Answer = dict[str, Any]


class BrokenTrial(Exception):
    """The trial could not reach the situation that its scenario is about."""


@dataclass(frozen=True, slots=True)
class Judgement:
    verdict: Verdict
    expected: list[Payment]
    paid: list[Payment]
    is_saved_by_deduplication: bool


@dataclass(frozen=True, slots=True)
class Scenario:
    number: int
    title: str
    play: Callable[[Trial], Judgement]
    program: str = "manager"
    has_agent: bool = False  # The application gets `MODEL_URL` and `MCP_URL`.
    is_long: bool = False  # It waits for the clock, so it starts first.
    is_extra: bool = False  # It comes from a peer's guide, and is counted apart.


def pause(seconds: float) -> None:
    if INTERRUPTED.wait(max(0.0, seconds)):
        raise BrokenTrial("the benchmark was interrupted")


def until(condition: Callable[[], T], timeout_s: float = PATIENCE_S) -> T:
    """Return the condition's first true value, or its last one when the time is over."""
    deadline_s, pause_s = time.monotonic() + timeout_s, 0.02
    while not (value := condition()) and time.monotonic() < deadline_s:
        pause(pause_s)
        pause_s = min(1.5 * pause_s, 0.5)
    return value


def together(*actions: Callable[[], T]) -> list[T]:
    with ThreadPoolExecutor(len(actions)) as pool:
        return list(pool.map(lambda action: action(), actions))


class Trial:
    """The handle with which a scenario drives an application. It notes every error and every action of the operator."""

    def __init__(
        self, world: World, folder: Path, host: Host, program: Program, cure: Cure, urls: Mapping[str, str]
    ) -> None:
        self.world, self.folder = world, folder
        self.seen: list[str] = []  # The diary of callers and operator, for the report.
        self.errors: list[str] = []  # A scenario clears those that it has asked for.
        self.has_operator_acted = False
        self._is_unfinished = False
        self._host, self._program, self._cure = host, program, cure
        self._processes: list[subprocess.Popen[bytes]] = []
        self._release: Edits = ()
        self._port = self._starts = 0
        self._ports: dict[int, int] = {}  # By the id of the door's process.
        self._variables = {
            **{name: os.environ[name] for name in ("PATH", "LANG", "TMPDIR") if name in os.environ},
            "HOME": str(folder),
            "DO_NOT_TRACK": "1",
            "PYTHONFAULTHANDLER": "1",
            "TRIAL": folder.name,
            "BANK_URL": world.url,
            "BANK_TIMEOUT_S": str(BANK_TIMEOUT_S),
            **urls,
            **host.variables(folder),
        }

    # The processes

    def launch(self) -> None:
        """Start a further process of the current release. Requests go to the newest process."""
        code = self.folder / "code"
        shutil.rmtree(code / "__pycache__", ignore_errors=True)  # An edit may keep a file's size and second.
        code.mkdir(exist_ok=True)
        shutil.copy(APPS / "door.py", code)
        for name, text in self._program.sources([*self._cure.edits, *self._release]).items():
            (code / name).write_text(text)
        self._starts += 1
        door_file = self.folder / f"door-{self._starts}.json"
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [self._host.python, "door.py", Path(self._program.files[0]).stem],
                cwd=code,
                env={**self._variables, "DOOR_FILE": str(door_file)},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._processes.append(process)
        until(lambda: door_file.exists() or process.poll() is not None, START_TIMEOUT_S)
        if not door_file.exists():
            raise BrokenTrial(f"the application did not start: {(self.folder / 'log').read_text()[-600:]}")
        door = json.loads(door_file.read_text())
        self._port = self._ports[process.pid] = door["port"]
        if door["refusal"]:
            self._note_error(f"the release is refused: {door['refusal']}")

    def kill(self) -> None:
        """Kill all processes that run the application's code, as `kill -9` does."""
        while self._processes:
            with self._processes.pop() as process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        self._host.kill(self.folder)

    def restart(self) -> None:
        self.kill()
        self.launch()

    def freeze(self, pid: int) -> None:
        """Stop one of the application's processes, as a machine that hangs would. Requests go to another one."""
        os.kill(pid, signal.SIGSTOP)
        self._port = next(port for door, port in reversed(self._ports.items()) if door != pid)

    def deploy(self, release: str, *, beside: bool = False) -> None:
        self._release = self._program.releases[release] if self._cure.release is None else self._cure.release
        if not (beside or self._cure.keeps_old_process):
            self.kill()
        self.launch()

    # The callers

    def post(self, function: str, *arguments: Any, timeout_s: float = PATIENCE_S) -> Answer:
        """Return the door's answer, which is empty if the application lacks the function. Nothing is noted."""
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=timeout_s)) as connection:
            connection.request("POST", f"/{function}", json.dumps(arguments))
            try:
                response = connection.getresponse()
            except TimeoutError:
                return {"hangs": timeout_s}
            return {} if response.status == HTTPStatus.NOT_FOUND else dict(json.load(response))

    def call(self, function: str, *arguments: Any, timeout_s: float = PATIENCE_S) -> Answer:
        """Call a function as a user does, and note an error or a hang."""
        if not (answer := self.post(function, *arguments, timeout_s=timeout_s)):
            raise BrokenTrial(f"the application has no function {function}")
        if "error" in answer:
            self._note_error(f"{function}: {answer['error']}")
        elif answer != {"ok": None}:
            self.seen.append(f"{function}: {answer}")
        self._is_unfinished |= "hangs" in answer
        return answer

    def key(self, name: str) -> str:
        """Return a key that no other trial has, since trials may share a server."""
        return f"{self.folder.name}-{name}"

    def start(self, flow: str, key: str, *arguments: Any) -> bool:
        """Start work, and return whether the system has accepted the request."""
        return "ok" in self.call("start", flow, key, *arguments)

    def status(self, key: str) -> Answer:
        answer = self.post("status", key)
        if "error" in answer:
            return {"state": "failed", "reason": answer["error"]}
        return dict(answer.get("ok") or {"state": "working"})

    def wait_for(self, key: str, *states: str, timeout_s: float = PATIENCE_S) -> Answer:
        """Return the work's status once it has ended, has stopped, or is in one of the further states."""

        def reached() -> Answer | None:
            status = self.status(key)
            return status if status["state"] in ("done", "cancelled", *STOPPED, *states) else None

        status = until(reached, timeout_s) or {"state": "hangs"}
        if status["state"] == "failed":
            self._note_error(f"status: {status}")
        else:
            self.seen.append(f"status: {status}")
        return status

    def require(self, condition: Callable[[], object], situation: str, timeout_s: float = PATIENCE_S) -> None:
        if not until(condition, timeout_s):
            raise BrokenTrial(f"this did not happen within {timeout_s:.0f} s: {situation}")

    # The operator

    def finish(self, key: str, expected: Iterable[Payment], timeout_s: float = PATIENCE_S) -> Any:
        """Wait for the work's result, and act as an operator whenever it stops. Work without a result is noted."""
        status, wanted = self.wait_for(key, timeout_s=timeout_s), sorted(expected)
        for _ in range(OPERATOR_ACTIONS_MAX):
            if status["state"] not in STOPPED or not self._attend(key, status, wanted):
                break
            until(lambda: self.status(key) != status, 10)  # noqa: B023 - It is called at once.
            before, status = status, self.wait_for(key, timeout_s=timeout_s)
            if status == before:
                break
        if status["state"] == "held":
            self._note_error("the work stays held")
        self._is_unfinished |= status["state"] != "done"
        return status.get("result")

    def _attend(self, key: str, status: Answer, expected: list[Payment]) -> bool:
        """Take the action that the ledger calls for, and return whether there was one."""
        if act := status.get("act"):
            return self.operate("resolve", key, self.world.count(**act) > 0)
        paid = self.world.payments()
        return any(payment not in paid for payment in expected) and self.operate("retry", key)

    def operate(self, function: str, *arguments: Any) -> bool:
        """Take an action of the operator, and return whether the application has it and has accepted it."""
        if answer := self.post(function, *arguments):
            self.seen.append(f"the operator calls {function}{list(arguments[1:])}: {answer}")
        self.has_operator_acted |= "ok" in answer
        return "ok" in answer

    def roll_back(self) -> None:
        self.seen.append("the operator deploys the first release again")
        self.has_operator_acted, self._release = True, ()
        self.restart()

    # The verdict

    def judge(self, expected: Iterable[Payment], *, holds: bool = True) -> Judgement:
        """Compare the ledger with the expected payments. `holds` is the scenario's further condition for a right end."""
        wanted, paid = sorted(expected), self.world.payments()
        verdict = verdict_of(
            is_right=paid == wanted and holds and not self._is_unfinished,
            has_error=bool(self.errors),
            has_operator_acted=self.has_operator_acted,
        )
        return Judgement(verdict, wanted, paid, paid != wanted == self.world.payments(deduplicated=True))

    def _note_error(self, text: str) -> None:
        self.errors.append(text)
        self.seen.append(text)
