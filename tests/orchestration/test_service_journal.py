"""The journal of a service stays small, however long it answers calls."""

from __future__ import annotations

import asyncio
import random
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, strategies as st
from run_kit import World
from warm_python import WARM_PYTHON

from aip.orchestration.machine import run_events as ev, run_messages as msg
from aip.orchestration.machine.run_driver import SERVICE_RECORDS, RunDriver
from aip.orchestration.parse import parse
from aip.orchestration.views.stored_journal import journaled_view
from aip.runtime import codec
from aip.runtime.journal import state_journal
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import journal_files, open_copy

SOURCE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
limits: {budget: {tokens: 1000000000}}
agents: {helper: {use: "agents:Helper"}}
"""
PLAN = parse(SOURCE.encode(), "desk.yaml")
DAYS, CALLS = 40, 500  # Calls a day.


class Service:
    """The run of a service as its process drives it, with a clock of its own."""

    def __init__(self, folder: Path, storage: DiskStorage | None = None) -> None:
        self.now_s = 0.0
        self.driver = RunDriver(
            PLAN,
            storage or DiskStorage(folder / "journal", "a test"),
            ThreadPoolExecutor(1),
            clock=lambda: self.now_s,
            task=asyncio.ensure_future,
            attempt=self._attempt,
            perform=lambda command: None,
        )
        step = self.driver.recover(load=lambda ref: None, rng=random.Random(0))
        if step is None:
            step = self.driver.machine.accept("r-1", SOURCE, codec.encode({}), "user:ada", self.now_s)
        self.driver.apply(step)

    async def _attempt(self, attempt: Any) -> None:
        raise AssertionError("a service starts no attempts")

    def called(self, tokens: int) -> None:
        self.driver.apply(self.driver.machine.handle(msg.Charge({"tokens": tokens}), self.now_s))

    @property
    def spent(self) -> int:
        return self.driver.machine.run.spent.get("tokens", 0)


async def test_after_many_calls_its_journal_is_small_and_has_what_each_day_has_cost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_journal, "SYNC_EVERY_S", 0.0)
    service = Service(tmp_path)
    sizes, seen, read = [], 0, 0
    for day in range(DAYS):
        for call in range(CALLS):
            service.now_s = day * ev.DAY_S + call
            service.called(day + 1)
            if not call % 100:
                await service.driver.journal.durable()
                await asyncio.sleep(0.001)
        sizes.append(sum(path.stat().st_size for path in journal_files(tmp_path / "journal")))
        for index, event in ev.recorded(open_copy(tmp_path / "journal", ev.FORM), read):
            read, seen = index, seen + getattr(event, "spent", {}).get("tokens", 0)
    await service.driver.journal.close()
    total = CALLS * DAYS * (DAYS + 1) // 2
    assert seen == total, "a program that follows the events misses none and gets none twice"
    assert max(sizes) < 4 * SERVICE_RECORDS * 100, "bytes, of which a charge has some 80"

    found = list(ev.recorded(open_copy(tmp_path / "journal", ev.FORM)))
    assert len(found) < 4 * SERVICE_RECORDS + DAYS
    assert [type(event).__name__ for _, event in found[:3]] == ["RunAccepted", "RunMoved", "RunMoved"]
    by_day: Counter[int] = Counter()
    for _, event in found[3:]:
        assert isinstance(event, ev.CallsCharged)
        by_day[int(event.at_s // ev.DAY_S)] += event.spent["tokens"]
    assert by_day == {day: CALLS * (day + 1) for day in range(DAYS)}
    view = journaled_view(tmp_path, tmp_path)
    assert view is not None
    assert (view["state"], view["spend"]["spent"]) == ("serving", {"tokens": total})

    woken = Service(tmp_path)
    assert (woken.spent, woken.driver.journal.journal.last_index) == (total, DAYS * CALLS + 3)
    assert len(list(woken.driver.journal.journal.replay())) < 2 * SERVICE_RECORDS
    await woken.driver.journal.close()


async def test_service_history_keeps_only_open_reservations(tmp_path: Path) -> None:
    service = Service(tmp_path)
    service.driver.record(msg.Reserve("slow", "r-1/helper", {"tokens": 50}))
    service.driver.record(msg.Reserve("0", "r-1/helper", {"tokens": 50}))
    for call in range(100):
        service.driver.record(msg.Reserve(f"{call + 1}", "r-1/helper", {"tokens": 50}))
        service.driver.record(msg.Charge({"tokens": 2}, "helper", f"{call}"))
    await service.driver.journal.close()
    history = ev.ServiceHistory()
    for index, event in ev.recorded(open_copy(tmp_path / "journal", ev.FORM)):
        history.add(index, event)
    slow, last, charged = (event for _, event in history.events[3:])
    assert (slow.reservation, last.reservation, charged.spent) == ("slow", "100", {"tokens": 200})


async def test_service_history_keeps_the_last_state_of_its_latest_shares(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ev, "SHARES_KEPT_MAX", 2)
    service = Service(tmp_path)
    for tokens, share in enumerate("abacc"):
        service.driver.record(msg.ChangeShare(f"r-1/helper/{share}", {"tokens": 9}, {"tokens": tokens}))
        service.driver.record(msg.Charge({"tokens": 1}))
    await service.driver.journal.close()
    history, restored = ev.ServiceHistory(), ev.ServiceHistory()
    for index, event in ev.recorded(open_copy(tmp_path / "journal", ev.FORM)):
        history.add(index, event)
    restored.restore(history.snapshot())
    *shares, charged = (event for _, event in restored.events[3:])
    assert [(share.account[-1], share.spent["tokens"]) for share in shares] == [("a", 2), ("c", 4)]
    assert (shares, charged.spent) == ([*service.driver.machine.run.shares.values()], {"tokens": 5})


ACTS = st.one_of(
    st.builds(lambda tokens: msg.Charge({"tokens": tokens}), st.integers(0, 40)),
    st.just(msg.Charge({"calls": 2, "tokens": 1})),
    st.builds(lambda n: msg.Reserve(f"cell#1+{n}", "r/helper", {"tokens": 30}), st.integers(1, 3)),
    st.builds(lambda n: msg.Charge({"tokens": n}, "helper", f"cell#1+{n}"), st.integers(1, 3)),
    st.just(msg.Pause("ada")),
    st.just(msg.Resume("ada")),
    st.just(msg.Resume("ada", {"tokens": 200})),
    st.just(msg.Cancel("ada")),
)


@given(st.lists(st.tuples(ACTS, st.sampled_from([0.0, 10.0, ev.DAY_S])), max_size=30))
def test_a_shortened_history_gives_the_state_of_the_whole_one(acts: list[tuple[msg.Input, float]]) -> None:
    world = World(parse(SOURCE.replace("1000000000", "100").encode(), "desk.yaml"))
    for act, wait_s in acts:
        world.now_s += wait_s
        world.tell(act)
    history = ev.ServiceHistory()
    for index, record in enumerate(world.journal, 1):
        history.add(index, ev.decode(record))
        again = ev.ServiceHistory()
        again.restore(history.snapshot())
        history = again
    machine = world.new_machine()
    for _, event in history.events:
        machine.run.apply(event)
    assert machine.run.snapshot() == world.machine.run.snapshot()
    assert history.events[-1][0] == len(world.journal)


VICTIM = """
import asyncio, os, signal, sys
from pathlib import Path

sys.path.insert(0, sys.argv[2])
from aip.orchestration.machine import run_driver
from aip.runtime.journal import state_journal
from test_service_journal import DiskStorage, Service

run_driver.SERVICE_RECORDS, state_journal.SYNC_EVERY_S = 20, 0.0


class Doomed(DiskStorage):
    "Ends the process at the n-th change of files after the journal was opened."
    left = 10**9

    def _change(self, do, *arguments):
        Doomed.left -= 1
        if Doomed.left <= 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return do(*arguments)

    def write(self, *arguments): return self._change(super().write, *arguments)
    def rename(self, *arguments): return self._change(super().rename, *arguments)
    def remove(self, *arguments): return self._change(super().remove, *arguments)
    def sync_folder(self): return self._change(super().sync_folder)


async def serve(folder, number):
    service = Service(folder, Doomed(folder / "journal", "a victim"))
    Doomed.left = number
    with (folder / "answered").open("w") as answered:
        while True:
            service.called(1)
            answered.write(".")
            answered.flush()
            await asyncio.sleep(0)


for number in range(1, 25):
    folder = Path(sys.argv[1]) / str(number)
    folder.mkdir()
    if not (child := os.fork()):
        asyncio.run(serve(folder, number))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
"""


async def test_a_process_that_is_killed_while_it_shortens_the_journal_loses_no_charge(tmp_path: Path) -> None:
    subprocess.run([WARM_PYTHON, "-c", VICTIM, tmp_path, Path(__file__).parent], check=True, timeout=120)
    shortened = 0
    for folder in tmp_path.iterdir():
        answered = len((folder / "answered").read_text())
        service = Service(folder)
        assert answered <= service.spent <= answered + 1, folder.name
        shortened += service.driver.journal.journal.snapshot_index > 0
        service.called(1)
        await service.driver.journal.close()
        assert Service(folder).spent == service.spent
    assert shortened > 10
