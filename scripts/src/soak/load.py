"""Clients at the gateway, each with one kind of work at a fixed rate, and the check that no work is lost or done twice.

A client repeats a request under the same idempotency key until it is acknowledged. It never submits acknowledged work again:
that must end by itself.

    run       succeeds, and its effect is in the ledger once
    message   ends as done, and its effect is in the ledger once
    call      the count in the agent's checkpoint is the number of calls
    turn      has the model's whole answer, and its conversation has each prompt once, in order
    memory    has the latest texts once, in order, and finds the new one

An effect that a kill has left in doubt (semantics, E3) may be missing from the ledger, but is never there twice.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from acceptance.user import Failed

from aip.client import connect
from aip.client.remote import RemotePlatform
from aip.errors import AIPError
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.storage.settings import Home

from .plans.agents import REMEMBERED_MAX

T = TypeVar("T")

CLERK, VICTIM, TALKER = "desk.clerk/1", "desk.victim/1", "desk.talker"
# Of each kind in a minute, at the rate 1.
A_MINUTE = {"run": 15, "message": 30, "call": 60, "turn": 20, "memory": 10}
TURNS = 4  # Of a conversation.
WORDS = 8  # Of the model's answer.
# Makes the broker's journal take a snapshot every few minutes, as `STATE_BYTES` does for the shard.
PROMPT_BYTES = 96 * 2**10
DONE_WITHIN_S = 600.0  # A start of Ray and the gateway takes minutes on a busy machine.
AGAIN_S = 0.5
MESSAGE_ENDS = frozenset({"done", "failed", "refused", "cancelled", "expired"})


class Abandoned(Exception):
    """A client has stopped waiting for its work."""


class Load:
    def __init__(self, home: Home, platform: RemotePlatform, plan: Path, ledger: Path, rate: float) -> None:
        self._home = home
        self._platform = platform
        self._plan = plan
        self._ledger = ledger
        self._stopped, self._abandoned = threading.Event(), threading.Event()
        self._conversation = ""
        self._effects: dict[str, str] = {}  # By key: "written" or "in doubt".
        self.done = dict.fromkeys(A_MINUTE, 0)
        self.repeats = Counter[str]()  # By the code of the error.
        self.wrong: list[str] = []
        work = {
            "run": self._run,
            "message": self._message,
            "call": self._call,
            "turn": self._turn,
            "memory": self._memory,
        }
        self._threads = [
            threading.Thread(target=self._keep, args=(kind, work[kind], 60 / count / rate), daemon=True)
            for kind, count in A_MINUTE.items()
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Let each client finish the work that it has begun."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def abandon(self) -> None:
        """End the clients without waiting for their work."""
        self._abandoned.set()
        self.stop()

    def effects(self) -> dict[str, str]:
        """Return the outcome of each effect whose work has ended."""
        return dict(self._effects)

    def written(self) -> list[str]:
        return self._ledger.read_text(encoding="utf-8").split() if self._ledger.exists() else []

    def wait_for_each(self) -> None:
        """Wait until work of each kind has begun and ended from now on, or has gone wrong."""
        before = dict(self.done)
        while not self.wrong and any(self.done[kind] < count + 2 for kind, count in before.items()):
            time.sleep(AGAIN_S)

    def check_ledger(self) -> str:
        """Raises `Failed`."""
        expect_none(ledger_faults(self.written(), self._effects))
        return f"{len(self._effects)} effects, {Counter(self._effects.values())['in doubt']} in doubt"

    def _keep(self, kind: str, work: Callable[[int], None], every_s: float) -> None:
        due_s = time.monotonic()
        while not self._stopped.wait(max(0.0, due_s - time.monotonic())):
            try:
                work(self.done[kind])
            except Abandoned:
                return
            except Exception as error:  # noqa: BLE001 - a client that ended unseen would pass
                self.wrong.append(f"{kind} {self.done[kind]}: {type(error).__name__}: {error}"[:2_000])
                return
            self.done[kind] += 1
            due_s = max(due_s + every_s, time.monotonic())  # No burst follows an outage.

    def _until(self, request: Callable[[], T], is_final: Callable[[T], bool] = lambda _: True) -> T:
        return until(request, self.repeats, is_final, abandoned=self._abandoned)

    def _run(self, number: int) -> None:
        key = f"run-{number}"

        def submit() -> str:
            # Code that arrives at the gateway needs a sandbox, from which the ledger is out of reach.
            with connect(self._home) as local:
                return local.submit(
                    self._plan, {"ledger": str(self._ledger), "key": key}, idempotency_key=key
                )

        run = self._until(submit)
        view = self._until(lambda: self._platform.run(run), lambda view: view["state"] in ENDED)
        _expect((view["state"], view.get("error")), ("succeeded", None))
        _expect(view["outputs"]["count"], 1)
        self._effects[key] = view["outputs"]["write"]

    def _message(self, number: int) -> None:
        key = f"message-{number}"
        agent, content = (CLERK, VICTIM)[number % 2], {"ledger": str(self._ledger), "key": key}
        sent = self._until(lambda: self._platform.send(agent, content, "write", idempotency_key=key))
        ended = self._until(lambda: self._platform.message(sent), lambda one: one["state"] in MESSAGE_ENDS)
        _expect((ended["state"], ended.get("error")), ("done", None))
        self._effects[key] = ended["answer"]

    def _call(self, number: int) -> None:
        agent, key = (CLERK, VICTIM)[number % 2], f"call-{number}"
        _expect(self.call(agent, "count", key=key), number // 2 + 1)

    def _turn(self, number: int) -> None:
        chat, first = self._platform.chat, number - number % TURNS
        to = {"agent": TALKER} if number == first else {"conversation": self._conversation}
        turn = self._until(lambda: chat.send(_prompt(number), key=f"turn-{number}", **to))  # type: ignore[arg-type]
        self._conversation = turn["conversation"]
        events = self._until(lambda: list(chat.events(turn["conversation"], turn["turn"], wait=True)))
        _expect((events[-1]["state"], events[-1].get("error")), ("done", None))
        _expect(events[-1]["answer"].split(), [f"w{word}" for word in range(WORDS)])
        if number - first == TURNS - 1:
            turns = self._until(lambda: chat.conversation(self._conversation))["turns"]
            _expect([int(one["prompt"].split()[3]) for one in turns], list(range(first, number + 1)))

    def _memory(self, number: int) -> None:
        answer = self.call(CLERK, "note", text=_note(number))
        _expect(answer["kept"], [_note(one) for one in range(number + 1)[-REMEMBERED_MAX:]])
        _expect(answer["hits"].count(_note(number)), 1)

    def call(self, agent: str, capability: str, **arguments: Any) -> Any:
        return self._until(lambda: self._platform.call(agent, capability, arguments))


def until(
    request: Callable[[], T],
    repeats: Counter[str],
    is_final: Callable[[T], bool] = lambda _: True,
    pause_s: float = AGAIN_S,
    abandoned: threading.Event | None = None,
) -> T:
    """Repeat a request until it has a final answer. Raises `Failed`, `Abandoned`, and errors that no retry can mend."""
    deadline = time.monotonic() + DONE_WITHIN_S
    while abandoned is None or not abandoned.is_set():
        try:
            answer = request()
        except AIPError as error:
            if not error.retryable:
                raise
            repeats[error.code] += 1
            last: object = error
        else:
            if is_final(answer):
                return answer
            last = answer
        if time.monotonic() > deadline:
            raise Failed(f"no end after {DONE_WITHIN_S:.0f} s: {last}")
        time.sleep(pause_s)
    raise Abandoned


def _prompt(number: int) -> str:
    """Its first three words steer the model (`bench_peers/chat_endpoint.py`)."""
    return f"{WORDS} 0.02 1 {number} {'x' * PROMPT_BYTES}"


def _note(number: int) -> str:
    return f"The parcel {number} lies on shelf {number % 7}"


def _expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise Failed(f"{found!r}, not {wanted!r}")


def ledger_faults(lines: Iterable[str], effects: Mapping[str, str]) -> list[str]:
    """The effects that are lost, repeated, or that no client was told of."""
    times = Counter(lines)
    return [
        *(f"{key} is lost" for key, outcome in effects.items() if not times[key] and outcome != "in doubt"),
        *(f"{key} was done {count} times" for key, count in times.items() if count > 1),
        *(f"{key} was never acknowledged" for key in times if key not in effects),
    ]


def expect_none(faults: Iterable[str]) -> None:
    """Raises `Failed`."""
    if found := list(faults):
        raise Failed(f"{len(found)} faults: {'; '.join(found[:10])}")
