"""Drains a backlog of durable messages on both hosts, and times what people do meanwhile.

A backlog collects at a paused service, whose agent does nothing with a message. Its cost is the processor time of all processes,
from the first `send_all` until no message is open. Each measurement has a new platform, so that the memory is its own.

Chat turns, approvals and kill orders go to the same agent type as the backlog. They are timed in turns, first on the idle
platform and then while the backlog drains.
"""

from __future__ import annotations

import itertools
import multiprocessing
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

import aip
from aip.actors.records.processes import process_costs
from aip.storage.settings import Home

from .peers import Beside, Peer
from .row import Row, measured, spread
from .stage import Stage, stage, temporary_home

BENCH = "messages"
HOSTS = ("embedded", "on Ray")
SIZES, SIZES_LARGE = (1_000, 10_000), (10_000, 100_000)
FEW = 16  # The number of recipients in the rows with few of them.
SENT_TOGETHER = 1_000
SENDERS, SENT = 32, 1_024  # `bench_peers/peer_dbos_queue.py` has the same numbers.
BEHIND = 30_000  # The smallest backlog that outlasts the timed actions on a fast machine. It is not drained.
PROBES = 9
PROBE_EVERY_S = 0.25  # The backlog makes way for a person, and is at full speed again after this time.
LOOK_EVERY_S = 0.25
GROWTH_GOAL = 1.5  # A message of the larger backlog may cost this multiple of one of the smaller.
DELAY_GOAL = 2.0
PLAN = "{apiVersion: aip/v3, kind: Plan, metadata: {name: office}, agents: {clerk: {use: 'office_agents:Clerk'}}}"

RATE = f"sent and done, {SENDERS} senders, for {{}}, {{}}"
RECIPIENTS = f"{FEW} agents", "an agent each"
_FIRST, *_OTHERS = itertools.starmap(RATE.format, itertools.product(RECIPIENTS, HOSTS))
PEER = Peer("DBOS", "peer_dbos_queue.py", ("dbos==3.*",), {"queue": Beside(_FIRST, 3.0, True, (*_OTHERS,))})


@dataclass(frozen=True, slots=True)
class Office:
    """A running service, whose run is `run`."""

    platform: Any
    home: Home
    run: str

    def costs(self) -> tuple[float, int]:
        """Return the processor time and the memory of this process and of the platform's."""
        others = process_costs(self.home)
        memory_bytes = psutil.Process().memory_info().rss + sum(
            use.pss_bytes or use.rss_bytes for use in others
        )
        return time.process_time() + sum(use.cpu_s for use in others), memory_bytes

    def open_messages(self, states: tuple[str, ...] = ("ready", "running")) -> int:
        while (backlog := self.platform.status()["backlog"]) is None:  # The broker is too busy to answer.
            time.sleep(LOOK_EVERY_S)
        return sum(row[state] for row in backlog for state in states)

    def collect(self, count: int, recipients: int) -> None:
        """Pause the service, send it a backlog, and resume it."""
        self.platform.pause(self.run)
        self.send(range(count), recipients, "file")
        self.platform.resume(self.run)

    def send(self, numbers: range, recipients: int, capability: str, **arguments: Any) -> None:
        """Send a message for each number, to so many agents in turn."""
        for first in range(0, len(numbers), SENT_TOGETHER):
            for result in self.platform.send_all(
                {
                    "target": f"office.clerk/c{n % recipients}",
                    "message": {"number": n, **arguments},
                    "capability": capability,
                }
                for n in numbers[first : first + SENT_TOGETHER]
            ):
                if not isinstance(result, str):
                    raise result

    def until_done(self, id: str) -> None:
        while (state := self.platform.message(id)["state"]) != "done":
            if state in ("failed", "refused", "expired"):
                raise RuntimeError(f"message {id} is {state}")
            time.sleep(0.005)

    def check(self) -> None:
        if failed := self.platform.failed_messages():
            raise RuntimeError(f"messages have failed: {failed}")

    def chat(self, number: int) -> None:
        turn = self.platform.chat.send(f"Question {number}", agent="office.clerk")
        *_, last = self.platform.chat.events(turn["conversation"], turn["turn"])
        if last["state"] != "done":
            raise RuntimeError(f"a chat turn has not been answered: {last}")

    def ask_approval(self, number: int) -> tuple[str, str]:
        """Return the ids of a new message and of the approval that it waits for."""
        id = self.platform.send(f"office.clerk/refund{number}", {}, "refund")
        while not (asked := self.platform.approvals(id=id)):
            time.sleep(0.005)
        return id, asked[0]["id"]

    def approve(self, message: str, approval: str) -> None:
        self.platform.decide_approval(approval)
        self.until_done(message)


@contextmanager
def office(host: str) -> Iterator[Office]:
    if host == "embedded":
        with temporary_home() as home, aip.embed(_plan_in(home), home=home) as platform:
            yield _warmed(Office(platform, home, platform.status()["active_runs"][0]))
    else:
        with stage() as ray:
            yield office_on(ray)


def office_on(ray: Stage) -> Office:
    return _warmed(Office(ray.platform, ray.home, ray.platform.submit(_plan_in(ray.home), {})))


def _plan_in(home: Home) -> Path:
    (folder := home.root.parent / "office").mkdir()
    shutil.copyfile(Path(__file__).with_name("agents_of_backlog.py"), folder / "office_agents.py")
    (folder / "plan.yaml").write_text(PLAN)
    return folder / "plan.yaml"


def _warmed(opened: Office) -> Office:
    opened.until_done(opened.platform.send("office.clerk/first", {"number": 0}, "file"))
    return opened


def drain(host: str, count: int, recipients: int) -> tuple[float, float]:
    """Return the processor time of one message in ms, and the highest growth of memory in MiB."""
    with office(host) as service:
        began_s, before_bytes = service.costs()
        service.collect(count, recipients)
        peak_bytes, looking_s = 0, 0.0
        for look in itertools.count():
            is_drained = not service.open_messages()
            if is_drained or look % 8 == 0:
                looked_s = time.process_time()
                cpu_s, memory_bytes = service.costs()
                looking_s += 0.0 if host == "embedded" else time.process_time() - looked_s
                peak_bytes = max(peak_bytes, memory_bytes)
            if is_drained:
                break
            time.sleep(LOOK_EVERY_S)
        service.check()
        return 1e3 * (cpu_s - began_s - looking_s) / count, (peak_bytes - before_bytes) / 2**20


def rates_and_delays(host: str, count: int) -> tuple[list[float], dict[str, list[list[float]]]]:
    """Return the messages a second for few and for many agents, and each action's times in ms without and with a backlog."""
    with office(host) as service:
        rates = [_rate(service, FEW), _rate(service, SENT)]
        approvals = [service.ask_approval(number) for number in range(2 * PROBES + 1)]
        actions: dict[str, Callable[[int], object]] = {
            "chat turn": service.chat,
            "approval": lambda number: service.approve(*approvals[number]),
            "kill order": lambda number: service.platform.kill(
                f"office.clerk/killed{number}", "a measurement"
            ),
        }
        for action in actions.values():
            action(2 * PROBES)
        delays: dict[str, list[list[float]]] = {name: [[], []] for name in actions}
        for number in range(2 * PROBES):
            if number == PROBES:
                service.collect(count, count)
            for name, action in actions.items():
                time.sleep(PROBE_EVERY_S)
                began_s = time.perf_counter()
                action(number)
                delays[name][number >= PROBES].append(1e3 * (time.perf_counter() - began_s))
        if not service.open_messages():
            raise RuntimeError(f"a backlog of {count} messages has not lasted for the measurement")
        service.check()
        return rates, delays


def _rate(service: Office, recipients: int) -> float:
    """Return how many messages a second are sent one by one, and then known to be done."""

    def send(number: int) -> str:
        return str(service.platform.send(f"office.clerk/r{number % recipients}", {"number": number}, "file"))

    began_s = time.perf_counter()
    with ThreadPoolExecutor(SENDERS) as senders:
        ids = list(senders.map(send, range(SENT)))
    for id in ids:
        service.until_done(id)
    return SENT / (time.perf_counter() - began_s)


def _apart(measure: Callable[..., Any], *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(measure, *arguments).result()


def rows(host: str, sizes: tuple[int, int] = SIZES) -> Iterator[Row]:
    small, large = sizes
    least_ms, _ = _apart(drain, host, small, small)
    yield Row(BENCH, f"CPU of a message, backlog of {small:,} for an agent each, {host}", least_ms, "ms")
    for recipients, to in zip((FEW, large), RECIPIENTS, strict=True):
        cpu_ms, memory_mib = _apart(drain, host, large, recipients)
        name = f"backlog of {large:,} for {to}, {host}"
        reference = f"backlog of {small:,} for an agent each"
        yield Row(
            BENCH, f"CPU of a message, {name}", cpu_ms, "ms", reference, least_ms, GROWTH_GOAL * least_ms
        )
        yield Row(BENCH, f"peak of added memory, {name}", memory_mib, "MiB")
    rates, delays = _apart(rates_and_delays, host, max(large, BEHIND))
    for to, rate in zip(RECIPIENTS, rates, strict=True):
        yield Row(BENCH, RATE.format(to, host), rate, "messages/s", more_is_better=True)
    for action, (usual, behind) in delays.items():
        usual_ms = spread(usual).median
        yield measured(
            BENCH,
            f"{action} during a backlog of {max(large, BEHIND):,}, {host}",
            behind,
            "ms",
            reference="without a backlog",
            reference_value=usual_ms,
            goal=DELAY_GOAL * usual_ms,
        )
