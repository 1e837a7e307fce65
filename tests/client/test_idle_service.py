"""Work that meets the end of an idle process waits for the next one, and a backlog wakes a service once (R13, D5)."""

import asyncio
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from address_kit import until

import aip
from aip.actors.base.host import EMBEDDED
from aip.actors.cell.process import CellProcess
from aip.actors.ipc.link import Endpoint
from aip.actors.root.admission import Runs
from aip.actors.root.pools import Pools
from aip.actors.runs.host import RunProcess
from aip.actors.runs.run import ActiveRun
from aip.runtime.delivery.router import Router
from aip.runtime.hosting import spare_agents

sys.path.append(str(Path(__file__).parent / "embedded_app"))
import porter

PLAN = {
    "apiVersion": "aip/v3",
    "metadata": {"name": "lodge"},
    "agents": {"porter": porter.Porter, "tally": porter.Tally, "book": porter.Book},
}


@pytest.fixture
def lodge(tmp_path):
    (tmp_path / "aip.yaml").write_text("limits: {idle_passivate_s: 1, idle_pool_s: 1, idle_run_s: 1}")
    with aip.embed(PLAN, home=tmp_path) as platform:
        yield platform


def is_asleep():
    (host,) = EMBEDDED.values()
    return not any(name.startswith("run-") for name in host._hosted.copy())


def chat(platform, name):
    turn = platform.chat.send(name, agent="lodge.porter")
    assert list(platform.chat.events(turn["conversation"], turn["turn"]))[-1]["state"] == "done"


def send(platform, name):
    id = platform.send(f"lodge.porter/{name}", {"name": name}, "greet")
    until(lambda: platform.message(id)["state"] == "done")
    assert platform.message(id)["failures"] == 0


WAYS = {
    "call": lambda platform, name: platform.call(f"lodge.porter/{name}", "greet", {"name": name}),
    "durable": lambda platform, name: platform.call(f"lodge.porter/{name}", "enter", {"name": name}),
    "stream": lambda platform, name: list(platform.stream(f"lodge.porter/{name}", "spell", {"name": name})),
    "chat": chat,
    "message": send,
}


@pytest.mark.parametrize(
    ("owner", "step"),
    [(ActiveRun, "_report_end"), (RunProcess, "closing"), (Endpoint, "close"), (CellProcess, "closing")],
)
def test_work_that_meets_a_step_of_the_end_of_an_idle_process_is_done_once(lodge, monkeypatch, owner, step):
    """The process ends at the moment at which all work has been routed."""
    reached, routed, original, route = threading.Event(), set(), getattr(owner, step), Router.route

    async def held(self, *arguments):
        if not reached.is_set() and (owner is not Endpoint or self.path.name.startswith("run-")):
            reached.set()
            while len(routed) < len(WAYS):
                await asyncio.sleep(0.01)
        await original(self, *arguments)

    def counted(self, envelope, later=False):
        is_to_run = envelope.recipient.startswith("lodge.")
        if reached.is_set() and is_to_run != (owner is CellProcess) and envelope.capability != "aip.start":
            routed.add(envelope.id)
        return route(self, envelope, later)

    monkeypatch.setattr(Router, "route", counted)
    for way, work in WAYS.items():
        work(lodge, f"{way}-{step}-{owner.__name__}".lower())
    monkeypatch.setattr(owner, step, held)
    until(reached.is_set)
    porter.greeted.clear()
    with ThreadPoolExecutor(len(WAYS)) as threads:
        list(threads.map(lambda way: WAYS[way](lodge, way), WAYS))
    assert sorted(porter.greeted) == sorted(WAYS)


@pytest.mark.parametrize("count", [50, 500])
def test_a_backlog_for_many_recipients_starts_a_sleeping_service_once(lodge, monkeypatch, count):
    def counting(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(
            owner, name, lambda *given, **more: counts.update([name]) or original(*given, **more)
        )

    counts = Counter()
    until(is_asleep)
    counting(Pools, "wake")
    counting(Runs, "_revive")
    counting(type(lodge), "_full")
    porter.greeted.clear()
    names = [f"guest-{count}-{number}" for number in range(count)]
    lodge.send_all(
        {"target": f"lodge.porter/{name}", "message": {"name": name}, "capability": "greet"} for name in names
    )
    until(lambda: len(porter.greeted) >= count)
    assert sorted(porter.greeted) == sorted(names)
    assert counts["_revive"] == counts["_full"] == 1
    assert counts["wake"] < 50  # A slow start repeats the request once a second.


@pytest.mark.parametrize("count", [40, 400])
def test_a_backlog_leaves_few_agents_in_memory_and_unloads_none_that_would_lose_something(
    tmp_path, monkeypatch, count
):
    """A1."""

    def send_all(targets, capability, arguments):
        ids = platform.send_all(
            {"target": to, "message": arguments, "capability": capability} for to in targets
        )
        for id in ids:
            until(lambda: platform.message(id)["state"] == "done")  # noqa: B023

    def loaded():
        (host,) = EMBEDDED.values()
        processes = [hosted.process for hosted in host._hosted.copy().values()]
        cells = [process.cell for process in processes if isinstance(process, CellProcess)]
        cells += [process._run.cell for process in processes if isinstance(process, RunProcess)]
        return max(len(cell.host.agents) for cell in cells)

    monkeypatch.setattr(spare_agents, "KEPT_MAX", 10)
    monkeypatch.setattr("aip.messaging.admission.STARTING_MAX", 4)
    with aip.embed(PLAN, home=tmp_path) as platform:
        send_all(["lodge.tally/a", "lodge.book/a"], "add", {})
        send_all([f"lodge.porter/{number}" for number in range(count)], "greet", {"name": "guest"})
        until(lambda: loaded() < 25)
        assert [platform.call(f"lodge.{agent}/a", "add") for agent in ("tally", "book")] == [2, 2]
