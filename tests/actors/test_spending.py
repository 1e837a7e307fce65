"""The sums of spending in the journal of steps: each answer of a model counts once, and for longer than its transcript."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from step_kit import RUN, T0, Shard, work

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.errors import ErrorRecord, UsageError
from aip.runtime import codec, spending
from aip.runtime.disk import DiskStorage
from aip.runtime.journal import Journal
from aip.runtime.spending import DAY_S, DAYS_MAX, Charge, Spending
from aip.runtime.step_log import RECORD_KIND, Log
from aip.runtime.transcript import Outcome, StepBegun, StepEnded, Work, encode_entry
from aip.runtime.transcript_files import INLINE_BYTES_MAX

USAGE = {"input_tokens": 12, "output_tokens": 5, "usd_micro": 70}
ONE = {"calls": 1, **USAGE}
MODEL = f"model-agent@p/{RUN}.models.main.0"


@pytest.fixture
def shard(tmp_path: Path) -> Shard:
    return Shard(tmp_path)


def step(kind: Any = "model", request: bytes = b"\xc0", **ended: Any) -> list[bytes]:
    told = ended or {"result": codec.encode({"text": "Hi", "usage": USAGE})}
    begun = StepBegun(1, T0, kind, "chat", b"", MODEL, "chat", request=request)
    return [encode_entry(begun), encode_entry(StepEnded(1, T0, **told))]


async def record(shard: Shard, one: Work, entries: list[bytes]) -> None:
    attempt, found = await shard.steps.open(one)
    for number, entry in enumerate(entries, len(found)):
        await shard.steps.append(one.id, attempt, number, entry, "running")
    last = encode_entry(Outcome(T0, "succeeded"))
    await shard.steps.append(one.id, attempt, len(found) + len(entries), last, "succeeded")


def report(shard: Shard, tenant: str = "") -> dict[str, Any]:
    return shard.reader().spending().report(tenant, shard.now)


async def test_an_answer_counts_once_across_repeats_crashes_and_snapshots(shard: Shard) -> None:
    one, (begun, ended) = work("a"), step()
    attempt, _ = await shard.steps.open(one)
    await shard.steps.append(one.id, attempt, 0, begun, "running")
    for _ in range(2):  # The cell sends the entry again if the answer is lost.
        shard.restart()
        await shard.steps.append(one.id, attempt, 1, ended, "running")
    assert report(shard)["total"] == ONE
    await shard.attempt(one)
    await shard.after(120)
    shard.restart()
    assert report(shard)["total"] == shard.store.table.spending.report("", shard.now)["total"] == ONE


@pytest.mark.parametrize(
    ("entries", "calls"),
    [
        (step(result=codec.encode([{"delta": "Hi"}, {"usage": USAGE}]), is_stream=True), 1),
        (step(error=ErrorRecord("model.cut_off", "cut off", details={"usage": USAGE})), 1),
        (step(request=b"x" * (INLINE_BYTES_MAX + 1)), 1),
        (step(result=codec.encode({"text": "x" * INLINE_BYTES_MAX, "usage": USAGE})), 1),
        (step(error=ErrorRecord("model.unreachable", "no connection")), 0),
        (step("call"), 0),  # The agent that was called has its own steps.
        (step(result=b"\xc1"), 0),
    ],
    ids=["stream", "paid failure", "large request", "large answer", "free failure", "no model", "no value"],
)
async def test_the_steps_of_models_with_a_usage_count(shard: Shard, entries: list[bytes], calls: int) -> None:
    await record(shard, work("a"), entries)
    assert report(shard)["total"] == {unit: amount * calls for unit, amount in ONE.items()}


async def test_a_model_has_its_vendors_name_also_if_it_stands_in(shard: Shard) -> None:
    types = {"models.main": "model-agent~1@p", "models.spare": "model-agent~2@p"}
    configs = {"model-agent~1@p": {"model": "large-1"}, "model-agent~2@p": {"model": "small-1"}}
    pool = PoolUse(PoolSpec("p", {}, "", configs=configs), {})
    write_spec(shard.home, RunSpec(RUN, b"", "plan.yaml", b"", types, [pool], "user:ada", T0))
    await record(shard, work("a"), step())
    await record(shard, work("b"), step(result=codec.encode({"model": "spare", "usage": {"usd_micro": 99}})))
    assert [(row["model"], row["usd_micro"]) for row in report(shard)["models"]] == [
        ("small-1", 99),
        ("large-1", 70),
    ]


async def test_the_sums_outlive_transcripts_and_lose_the_name_of_an_erased_person(shard: Shard) -> None:
    await record(shard, work("a", keep="off", person="user:Ashley"), step())
    await record(shard, work("b", keep="off", person="user:bob"), step())
    await record(shard, work("c", keep="off", person="user:Ashley", tenant="acme"), step())
    await shard.after(DAY_S)
    assert (shard.listed(), report(shard)["total"]["calls"]) == ([], 2)
    await shard.store.erase("user:Ashley", "")
    assert {row["person"] for row in report(shard)["people"]} == {None, "user:bob"}
    assert report(shard, "acme")["people"] == [{"person": "user:Ashley", **ONE}]
    assert shard.reader().knows("ashley")
    await shard.store.erase("ashley", None)
    assert (shard.on_disk("Ashley"), shard.reader().knows("ashley")) == (False, False)
    assert (report(shard)["total"]["calls"], report(shard, "acme")["total"]) == (2, ONE)


async def test_a_journal_from_before_the_sums_goes_on(shard: Shard) -> None:
    one, (begun, ended) = work("a"), step()
    journal = Journal(DiskStorage(shard.home.state / "steps", "an earlier version"))
    journal.append(RECORD_KIND, msgspec.msgpack.encode(["f", "w-gone"]))
    journal.snapshot(msgspec.msgpack.encode({one.id: Log(one, 1)}))
    journal.append(RECORD_KIND, msgspec.msgpack.encode(["e", one.id, begun, "running", T0]))
    journal.close()
    assert report(shard)["total"]["calls"] == 0
    shard.restart()
    await shard.steps.append(one.id, 1, 1, ended, "running")
    assert report(shard)["total"] == ONE


def test_a_report_has_each_day_and_only_what_was_asked_for() -> None:
    sums = Spending()
    midnight = T0 - T0 % DAY_S
    for person, model, usd_micro, at_s in [
        ("user:ada", "large", 1, midnight - 1),
        ("user:ada", "small", 20, midnight),
        ("user:bob", "large", 300, midnight + DAY_S - 1),
    ]:
        sums.add("", person, Charge(model, 0, 0, usd_micro), at_s)
    found = sums.report("", T0, 3)
    assert [(row["day"], row["usd_micro"]) for row in found["days"]] == [
        ("2027-01-13", 0),
        ("2027-01-14", 1),
        ("2027-01-15", 320),
    ]
    assert [(row["person"], row["usd_micro"]) for row in found["people"]] == [
        ("user:bob", 300),
        ("user:ada", 21),
    ]
    assert sums.report("", T0, 1)["total"]["usd_micro"] == 320
    assert sums.report("", T0, person="user:ada", model="large")["total"]["usd_micro"] == 1
    assert sums.report("acme", T0)["people"] == []
    for days in (0, DAYS_MAX + 1):
        with pytest.raises(UsageError, match="1 to 92 days"):
            sums.report("", T0, days)


def test_old_days_leave_and_too_many_rows_cost_names_but_no_money(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spending, "ROWS_MAX", 120)
    sums = Spending()
    for day in range(100):
        for person in range(5):
            sums.add("", f"user:{person}", Charge("large", 0, 0, 1), T0 + day * DAY_S)
    assert len(sums.days) == DAYS_MAX
    assert sum(map(len, sums.days.values())) <= 120
    assert sums.report("", T0 + 99 * DAY_S, DAYS_MAX)["total"]["usd_micro"] == 5 * DAYS_MAX
    assert len(sums.report("", T0 + 99 * DAY_S, 1)["people"]) == 5


def test_a_usage_that_is_no_plausible_number_cannot_break_a_snapshot() -> None:
    usage = {"input_tokens": "many", "output_tokens": -4, "usd_micro": 2**64 - 1}
    assert Charge.of("large", usage) == Charge("large", 0, 0, spending.AMOUNT_MAX)
