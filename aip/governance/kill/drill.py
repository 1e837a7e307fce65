"""The kill drill, which measures how quickly a kill order stops effects on this machine.

Child processes commit mock effects at a steady rate. Like an agent's process, they check the kill orders before each effect.
Each round issues a kill order against the children, and notes when the issuing call returns. It measures the delay from then to
the last commit, and lifts the order.

The orders use the reserved target `aip-drill`, so a drill on a running platform stops no real agents. They still appear in the
history of kill orders, the audit log and the notifications.

A child checks and commits in two separate steps, whereas an effect gateway does both in one. So on an overloaded machine the
measured time includes scheduling delays between the two steps.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path

from ...base.system import shared_words
from ...errors import PlatformUnavailable
from ...runtime.envelope import Envelope
from .check import KillCheck
from .fence import Fence
from .orders import DRILL, KillOrder

# The drill lets effects run for this long before each kill order. It also waits this long afterwards, to catch effects that
# slip through.
QUIET_S = 0.05
START_TIMEOUT_S = 30.0  # A child process has to import AIP, which takes seconds on a busy machine.
_WORDS = 2  # Each child has two shared words: the time of its last commit, and its number of commits.


@dataclass(frozen=True, slots=True)
class DrillResult:
    rounds: int
    workers: int
    offered_per_s: float
    effects: int
    late: int  # The number of effects committed after a kill order was issued.
    raise_ms: tuple[float, float, float]  # The time to issue an order: median, 99th percentile, maximum.
    # The time from issuing a kill order to the last effect committed after it: median, 99th percentile, maximum. A round
    # without such an effect counts as 0.
    stop_ms: tuple[float, float, float]


def run(
    folder: Path,
    raise_it: Callable[[], object],
    lift_it: Callable[[], object],
    *,
    rounds: int,
    workers: int,
    rate_per_s: float,
) -> DrillResult:
    """Measure how quickly kill orders stop effects. Raises `PlatformUnavailable` if the child processes do not start.

    `folder` holds the node's kill orders. In each round, `raise_it` issues an order and `lift_it` lifts it.
    """
    with (
        tempfile.TemporaryDirectory(prefix="aip-drill-") as place,
        _children(folder, Path(place) / "commits", workers, rate_per_s) as words,
    ):
        raised, stopped, late = [], [], 0
        for _ in range(rounds):
            _wait_for_work(words, workers)
            before_s = time.monotonic()
            raise_it()
            returned_ns = time.monotonic_ns()
            committed = _total(words, workers)
            time.sleep(QUIET_S)
            late += _total(words, workers) - committed
            last_ns = max(words[_WORDS * index] for index in range(workers))
            raised.append((returned_ns / 1e9 - before_s) * 1e3)
            stopped.append(max(0.0, (last_ns - returned_ns) / 1e6))
            lift_it()
        effects = _total(words, workers)
    return DrillResult(rounds, workers, rate_per_s * workers, effects, late, _three(raised), _three(stopped))


def rehearse(rounds: int, workers: int, rate_per_s: float) -> DrillResult:
    """Run a drill with kill orders in a temporary folder, so that no platform is affected."""
    with tempfile.TemporaryDirectory(prefix="aip-drill-") as place:
        fence = Fence(Path(place))

        def write(lifted: bool) -> None:
            fence.write(KillOrder(DRILL, time.time(), "aip:drill", "drill", lifted))

        return run(
            Path(place),
            lambda: write(False),
            lambda: write(True),
            rounds=rounds,
            workers=workers,
            rate_per_s=rate_per_s,
        )


@contextmanager
def _children(folder: Path, page: Path, workers: int, rate_per_s: float) -> Iterator[memoryview]:
    words = shared_words(page, workers * _WORDS * 8)
    context = multiprocessing.get_context("spawn")  # Forking is unsafe, since the caller may have threads.
    children: list[BaseProcess] = [
        context.Process(
            target=_work, args=(folder, page, workers, index, rate_per_s, os.getpid()), daemon=True
        )
        for index in range(workers)
    ]
    try:
        for child in children:
            child.start()
        _wait_for_work(words, workers)
        yield words
    finally:
        for child in children:
            if child.pid is not None:
                child.kill()
                child.join()


def _work(folder: Path, page: Path, workers: int, index: int, rate_per_s: float, parent: int) -> None:
    """Run a drill's child process, which commits a mock effect at `rate_per_s` unless a kill order in `folder` forbids it.

    It runs until it is killed or its parent exits.
    """
    fence, words = Fence(folder), shared_words(page, workers * _WORDS * 8)
    check = KillCheck(fence.revision, fence.orders)
    address = f"{DRILL}/{index}"
    envelope = Envelope(
        id="drill", kind=0, sender=address, recipient=address, capability="commit", payload=b""
    )
    while os.getppid() == parent:
        if check.effect(envelope, 0.0) is None:
            words[_WORDS * index] = time.monotonic_ns()
            words[_WORDS * index + 1] += 1
        time.sleep(1 / rate_per_s)


def _total(words: memoryview, workers: int) -> int:
    return sum(words[_WORDS * index + 1] for index in range(workers))


def _wait_for_work(words: memoryview, workers: int) -> None:
    """Wait until every child has committed again, and a little longer, so that the next order arrives during steady work."""
    asked_ns, deadline_s = time.monotonic_ns(), time.monotonic() + START_TIMEOUT_S
    while any(words[_WORDS * index] < asked_ns for index in range(workers)):
        if time.monotonic() > deadline_s:
            raise PlatformUnavailable(
                f"the processes of the drill did not commit an effect within {START_TIMEOUT_S:g} s"
            )
        time.sleep(0.005)
    time.sleep(QUIET_S)


def _three(values: list[float]) -> tuple[float, float, float]:
    ordered = sorted(values)
    return ordered[len(ordered) // 2], ordered[math.ceil(len(ordered) * 0.99) - 1], ordered[-1]
