"""The view of a `for_each`'s items follows the journal at a cost that does not grow with their number (R8′, R8″)."""

import random
import shutil
import sys

import pytest
from run_kit import PERMANENT, TRANSIENT, World

from aip.errors import UsageError
from aip.orchestration.artifact import ArtifactStore
from aip.orchestration.machine import run_events as ev, run_messages as inp
from aip.orchestration.parse import parse
from aip.orchestration.views.items import ItemFilter, RunItems
from aip.runtime import codec
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.storage.at_rest.conversion import seal_home
from aip.storage.settings import Home, Limits

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: batch}
limits: {concurrency: 3}
inputs: {rows: {type: array}}
agents: {worker: {use: "m:A"}}
tasks:
  work: {for_each: "${{ inputs.rows }}", agent: worker, capability: work, allow_failures: %s, retry: {attempts: 2}}
"""
FILTERS = [
    ItemFilter(),
    ItemFilter("failed,waiting"),
    ItemFilter(cause="payload"),
    ItemFilter(search="BAD input"),
]


class Batch(World):
    """A run whose journal is on disk too, in small segments."""

    def __init__(self, folder, count, allowed="100%"):
        source, rows = PLAN % allowed, codec.encode({"rows": [*range(count)]})
        self.folder, self._written = folder, 0
        limits = Limits(segment_bytes_max=2_000, record_bytes_max=1_500) if count < 50 else Limits()
        self._disk = Journal(DiskStorage(folder / "journal", "test"), limits, form=ev.FORM)
        super().__init__(parse(source.encode(), "plan.yaml"), start=False)
        if len(rows) > 4_096:
            rows = ArtifactStore(folder / "artifacts").put(rows)
            self.artifacts[rows.sha256] = {"rows": [*range(count)]}
        self.take(self.machine.accept("r-1", source, rows, "ada", self.now_s))
        self.view = self.new_view()

    def new_view(self):
        return RunItems(self.folder, self.folder / "artifacts")

    def write(self):
        for record in self.journal[self._written :]:
            self._disk.append(ev.RECORD, record)
        self._written = len(self.journal)

    def page(self, wanted=FILTERS[0], start=0, limit=1_000, view=None):
        self.write()
        return (view or self.view).page("", wanted, start, limit)

    def column(self, name):
        return [row[name] for row in self.page()["items"]]


@pytest.mark.parametrize(
    "seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(3, 10))]
)
def test_a_view_that_follows_equals_a_new_one_and_the_runs_own_counts(tmp_path, seed):
    rng = random.Random(seed)
    batch, costs = Batch(tmp_path, 12, rng.choice([0, 3, "100%"])), [0] * 12
    for number in range(1, 70):
        if batch.machine.run.has_ended:
            selected = tuple(rng.sample(range(12), rng.randint(0, 3)))
            before = {row["index"]: row for row in batch.page(ItemFilter("succeeded,failed"))["items"]}
            batch.tell(inp.RetryFrom("work", "ada", True, items=selected))
            stayed = {row["index"]: row for row in batch.page(ItemFilter("succeeded,failed"))["items"]}
            assert not selected or stayed == {
                item: row for item, row in before.items() if item not in selected
            }
        elif not batch.open:
            batch.wait(60)
        elif rng.random() < 0.1:
            batch.crash()
        else:
            unit = rng.choice([*batch.open.values()]).unit
            cost = inp.CountCost("work", unit, {"usd_micro": number}, "cell#1", number)
            batch.tell(cost, cost)  # A request whose reply was lost comes twice.
            costs[unit] += number
            outcome = rng.choice([TRANSIENT, PERMANENT, "a", "b"])
            (batch.succeed if isinstance(outcome, str) else batch.fail)("work", outcome, unit)
        wanted = rng.choice(FILTERS)
        assert batch.page(wanted) == batch.page(wanted, view=batch.new_view())
        states, units = batch.page()["states"], batch.machine.run.tasks["work"].units
        assert [states.get(state, 0) for state in ("succeeded", "failed", "running")] == [
            units.done,
            units.failed,
            units.running,
        ]
    assert (batch.column("usd_micro"), batch.refusals) == (costs, [])


def test_failures_outside_a_selection_count_when_the_task_ends(tmp_path):
    batch = Batch(tmp_path, 5, 0)
    batch.run_through(lambda _: PERMANENT)
    assert batch.column("state") == ["failed"] * 3 + ["not_started"] * 2
    batch.tell(inp.RetryFrom("work", "ada", items=(1,)))
    batch.run_through()
    assert batch.column("state") == ["failed", "succeeded", "failed", "succeeded", "succeeded"]
    assert (batch.state, "left out: 2" in batch.error("work").message) == ("failed", True)
    batch.tell(inp.RetryFrom("work", "ada", items=(5,)))
    assert "no item 5" in batch.refusals[0].error.message
    batch.tell(inp.RetryFrom("work", "ada", items=(0, 2)))
    batch.run_through()
    assert (batch.state, batch.column("attempts")) == ("succeeded", [2, 2, 2, 1, 1])
    assert batch.replayed().run.snapshot() == batch.machine.run.snapshot()


def test_pages_lead_forth_and_back_and_a_replaced_journal_is_read_anew(tmp_path):
    batch = Batch(tmp_path / "a", 12)
    batch.run_through(lambda one: PERMANENT if one.unit % 2 else None)
    page = batch.page(ItemFilter("failed"), 4, 2)
    assert ([row["input"] for row in page["items"]], page["previous"], page["next"], page["total"]) == (
        [5, 7],
        1,
        9,
        6,
    )
    with pytest.raises(UsageError, match="no item has the state"):
        batch.page(ItemFilter("done"))
    earlier = Batch(tmp_path / "b", 12).page()
    shutil.rmtree(tmp_path / "a")
    shutil.copytree(tmp_path / "b", tmp_path / "a")
    assert batch.page() == earlier


@pytest.mark.parametrize("settings", ["{}", "at_rest: {key: secret:HOME_KEY}"], ids=["plain", "encrypted"])
def test_a_write_that_is_under_way_is_read_once_it_is_whole(tmp_path, monkeypatch, settings):
    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    (home := Home(tmp_path / "home")).make()
    (home.root / "aip.yaml").write_text(settings)
    if "key" in settings:
        seal_home(home)
    batch = Batch(home.runs / "r-1", 60)
    for unit in range(3):
        before = batch.page()
        batch.succeed("work", "paid in full", unit)
        batch.write()
        (segment,) = (batch.folder / "journal").glob("segment-*")
        whole = segment.read_bytes()
        assert (b"paid in full" in whole) != ("key" in settings)
        segment.write_bytes(whole[:-5])
        assert batch.page()["states"]["not_started"] == before["states"]["not_started"]
        segment.write_bytes(whole)
        assert batch.page() == batch.page(view=batch.new_view()) != before


def calls_of_a_page(folder, count):
    """Count the function calls of a page of each filter, in a run that has moved on since the last one."""
    batch, calls = Batch(folder, count), []
    for unit in range(count - 10):
        (batch.fail if unit % 2 else batch.succeed)("work", PERMANENT if unit % 2 else "paid", unit)
    for wanted in FILTERS:
        batch.page(wanted, limit=1)
    batch.fail("work", PERMANENT, count - 10)
    batch.write()
    sys.setprofile(lambda *_: calls.append(1))
    pages = [batch.page(wanted, count // 2, 20) for wanted in FILTERS]
    sys.setprofile(None)
    assert [page["total"] for page in pages] == [count, *[count // 2 - 4] * 3]
    return len(calls)


@pytest.mark.parametrize("count", [1_000, pytest.param(10_000, marks=pytest.mark.nightly)])
def test_a_page_costs_the_same_among_100_items_and_among_thousands(tmp_path, count):
    assert calls_of_a_page(tmp_path / "many", count) < 1.1 * calls_of_a_page(tmp_path / "few", 100)
