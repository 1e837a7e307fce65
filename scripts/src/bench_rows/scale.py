"""Four loads of ten thousand, on one node and with every cell off the control node (`aip up --nodes 2`).

Processor time is that of all the platform's processes (`cpu_meter.py`), without the client's. A ceiling is computed from the
run on two nodes: it is one over the time that an item takes in the busiest process that exists only once.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from aip.actors.launch.ray_head import LaunchOptions

from . import backlog, chat, fleet, peers, service_load
from .cpu_meter import CpuMeter, Name
from .row import Row
from .stage import AGENT_SLOTS, RunFailed, Stage, stage

CALLS, MESSAGES, FLEET, CHAT = BENCHES = "scale_calls", "scale_messages", "scale_fleet", "scale_chat"
COUNT, COUNT_LARGE = 1_000, 10_000
ROUNDS, ROUNDS_LARGE = 2, 10
PLACES = {1: "one node", 2: "two nodes"}
DEFAULTS = {1: LaunchOptions(), 2: LaunchOptions(nodes=2)}
# The benchmarks `fleet` and `service` have so many slots.
ROOMY = {
    1: LaunchOptions(agent_slots=AGENT_SLOTS),
    2: LaunchOptions(nodes=2, slots_per_node=AGENT_SLOTS // 2),
}
EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "fleet" / "plan.yaml"
DEPOTS, WARM_UP = 10, 100
SLEEP_S, WARM_UP_SLEEP_S = 20.0, 3.0  # A sleep of more than two seconds ends the method.
LOOK_EVERY_S, GIVE_UP_S = 2.0, 900.0
CALL_GOAL_MS, MESSAGE_GOAL_MS, GROWTH_GOAL = 1.5, 8.0, 1.3
NAMED_MAX = 5  # The number of processes in a note.


@dataclass(frozen=True, slots=True)
class Cost:
    """The duration of a load, and the processor time of one of its items in each process."""

    took_s: float
    item_ms: Mapping[Name, float]

    @classmethod
    def of(cls, took_s: float, used_s: Mapping[Name, float], items: int) -> Cost:
        return cls(took_s, {name: 1e3 * cpu_s / items for name, cpu_s in used_s.items()})

    @property
    def all_ms(self) -> float:
        return sum(self.item_ms.values())

    def cpu_row(self, bench: str, name: str, goal: float | None = None) -> Row:
        by_role = dict.fromkeys((process.role for process in self.item_ms), 0.0)
        for process, ms in self.item_ms.items():
            by_role[process.role] += ms
        return Row(bench, name, self.all_ms, "ms", goal=goal, note=_busiest(by_role))

    def ceiling_row(self, bench: str, unit: str) -> Row:
        single = {_title(process): ms for process, ms in self.item_ms.items() if process.is_single}
        busiest = max(single, key=single.__getitem__)
        name = f"computed ceiling of a cluster, set by `{busiest}`"
        return Row(bench, name, 1e3 / single[busiest], unit, more_is_better=True, note=_busiest(single))


def _title(name: Name) -> str:
    """Return the name of a process without the id of its run, which differs each time."""
    return "run-…" if name.process.startswith("run-") else name.process


def _busiest(item_ms: Mapping[str, float]) -> str:
    names = sorted(item_ms, key=item_ms.__getitem__, reverse=True)[:NAMED_MAX]
    return ", ".join(f"{name} {item_ms[name]:.2f} ms" for name in names)


# First calls


def first_calls(platform: Stage, count: int, rounds: int) -> list[Cost]:
    """Run `examples/fleet` so many times, each time with `count` new trucks. Raises `RunFailed`."""

    def drive(name: str, trucks: int) -> float:
        cities = [f"{name}-{number}" for number in range(DEPOTS)]
        run = platform.run(EXAMPLE, {"cities": cities, "trucks": trucks // DEPOTS})
        if (trips := run.view["outputs"]["trips"]) != trucks:
            raise RunFailed(f"{trucks} trucks have counted {trips} trips")
        return run.client_s

    meter, costs = CpuMeter(platform), []
    with meter.measuring():
        drive("warm", WARM_UP)
    for number in range(rounds):
        with meter.measuring() as used_s:
            took_s = drive(f"round{number}", count)
        costs.append(Cost.of(took_s, used_s, count))
    return costs


def call_rows(count: int, rounds: int, *, with_peers: bool) -> Iterator[Row]:
    cpu, took = (f"{count:,} first calls, {{}}: {measure}" for measure in ("CPU of a call", "time for all"))
    with stage(DEFAULTS[1]) as platform:
        (near,) = first_calls(platform, count, 1)
    ours = [near.cpu_row(CALLS, cpu.format(PLACES[1])), Row(CALLS, took.format(PLACES[1]), near.took_s, "s")]
    yield from ours
    with stage(DEFAULTS[2]) as platform:
        far, *later = costs = first_calls(platform, count, rounds)
    off_control = far.cpu_row(CALLS, cpu.format(PLACES[2]), CALL_GOAL_MS)
    ours += [off_control, Row(CALLS, took.format(PLACES[2]), far.took_s, "s")]
    yield off_control
    yield replace(
        off_control, reference=PLACES[1], reference_value=near.all_ms, goal=GROWTH_GOAL * near.all_ms
    )
    yield ours[-1]
    if later:
        name, each_ms = f"{rounds * count:,} first calls, {PLACES[2]}", [cost.all_ms for cost in costs]
        for part, ms in (("a call", sum(each_ms) / rounds), (f"a call of the last {count:,}", each_ms[-1])):
            row = Row(CALLS, f"{name}: CPU of {part}", ms, "ms", f"the first {count:,}", far.all_ms)
            yield replace(row, goal=GROWTH_GOAL * far.all_ms, low=min(each_ms), high=max(each_ms))
    yield far.ceiling_row(CALLS, "calls/s")
    if with_peers:
        beside = {
            measure: peers.Beside(row.format(PLACES[1]), also=(row.format(PLACES[2]),))
            for measure, row in (("keyed objects", cpu), ("all keyed objects", took))
        }
        yield from peers.rows(replace(peers.RESTATE, beside=beside), ours, "first-calls", str(count))


# Durable messages


def sleeping_messages(count: int, sleep_s: float = SLEEP_S) -> Cost:
    """Send each of `count` agents a message that sleeps and makes one effect. Raises `RunFailed`."""
    with stage(DEFAULTS[2]) as platform:
        service, meter = backlog.office_on(platform), CpuMeter(platform)

        def remind(numbers: range, sleep_s: float) -> float:
            ledger, began = platform.home.root.parent / f"ledger-{numbers.start}", time.monotonic()
            service.send(numbers, numbers.stop, "remind", sleep_s=sleep_s, ledger=str(ledger))
            while service.open_messages(("ready", "running", "waiting")):
                if time.monotonic() - began > GIVE_UP_S:
                    raise RunFailed(f"{len(numbers)} messages have not ended within {GIVE_UP_S:g} s")
                time.sleep(LOOK_EVERY_S)
            service.check()
            if sorted(map(int, ledger.read_text().split())) != list(numbers):
                raise RunFailed("a message has not made its effect exactly once")
            return time.monotonic() - began

        with meter.measuring():
            remind(range(count, count + WARM_UP), WARM_UP_SLEEP_S)
        with meter.measuring() as used_s:
            took_s = remind(range(count), sleep_s)
    return Cost.of(took_s, used_s, count)


def message_rows(count: int, sleep_s: float = SLEEP_S) -> Iterator[Row]:
    cost, name = sleeping_messages(count, sleep_s), f"{count:,} messages, {PLACES[2]}"
    yield cost.cpu_row(MESSAGES, f"{name}: CPU of a message", MESSAGE_GOAL_MS)
    yield Row(MESSAGES, f"{name}: time for all, with their sleep", cost.took_s, "s")
    yield cost.ceiling_row(MESSAGES, "messages/s")


# LLM agents and chats


def fleet_rows(count: int, places: Sequence[int]) -> Iterator[Row]:
    for nodes in places:
        with fleet.endpoint() as url, stage(ROOMY[nodes]) as platform:
            (agents := fleet.Fleet(platform, url)).warm_up()
            batch = agents.batch(count, concurrency=fleet.CONCURRENCY)
        cost, name = Cost(batch.took_s, batch.step_ms), f"{count:,} LLM agents, {PLACES[nodes]}"
        yield cost.cpu_row(FLEET, f"{name}: CPU of a step")
        yield from fleet.outcome_rows(FLEET, name, batch, count)
        if nodes > 1:
            yield cost.ceiling_row(FLEET, "steps/s")


def chat_rows(count: int, places: Sequence[int]) -> Iterator[Row]:
    for nodes in places:
        name = f"{count:,} chats, {PLACES[nodes]}"
        with stage(ROOMY[nodes]) as platform, chat.service(platform) as (port, keys, _):
            meter = CpuMeter(platform)
            with meter.measuring():
                service_load.crowd_rows(platform, port, keys, WARM_UP)
            with meter.measuring() as used_s:
                failed, took, _, _, memory = service_load.crowd_rows(platform, port, keys, count)
        cost = Cost.of(took.value or 0.0, used_s, count)
        yield cost.cpu_row(CHAT, f"{name}: CPU of a turn")
        for row in (took, memory, failed):
            yield replace(row, bench=CHAT, row=f"{name}: {row.row.partition(': ')[2]}")
        if nodes > 1:
            yield cost.ceiling_row(CHAT, "turns/s")
