"""Retention removes what is old, whole and audited, and never what is still needed."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from processes_kit import POOL
from retention_kit import DAY_S, Aging, a_run, age, aging, files_of, set_view

from aip.actors.broker.project import has_ended
from aip.actors.records.declarations import Declarations, Kind
from aip.actors.records.run_spec import OnTrial, PoolUse, RunSpec, read_spec, write_spec
from aip.actors.retention import removal, wiring
from aip.actors.root.project_quotas import tally_of
from aip.errors import NotFound, PlatformUnavailable, UsageError
from aip.governance.kill import Fence
from aip.governance.session_labels import SessionLabels
from aip.messaging import Message, State
from aip.orchestration.artifact import ArtifactRef, ArtifactStore
from aip.orchestration.stored_runs.catalog import FILE
from aip.runtime.new_message import NewMessage
from aip.runtime.state.checkpoint_records import DoubtRecord
from aip.runtime.state.doubt import Doubt
from aip.runtime.stranded import Stranded
from aip.runtime.transcripts.client_calls import CallEnded, ClientCall
from aip.storage.settings import Home
from aip.storage.settings.file import SettingsInvalid
from aip.storage.settings.retention import RetentionSettings, load

DATA = ("runs", "artifacts", "code")


@pytest.fixture
async def old(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Aging]:
    monkeypatch.setattr(removal, "LEAVES_WITHIN_S", 0.01)
    async with aging(tmp_path, monkeypatch) as made:
        yield made


def a_message(old: Aging, state: State = State.ACCEPTED, at_s: float = 0.0, **fields: Any) -> str:
    """A message that the broker has, and does not deliver."""
    project = old.sender.brokers[-1].store.project("")
    project.delivery.hold()
    id = f"m-{len(list(project.messages.listed()))}"
    given = {"sender": "client/user:ada", "recipient": f"echo@{POOL}/any", **fields}
    message = Message(id=id, capability="echo", payload=b"", accepted_at=at_s or time.time(), **given)
    project.delivery.write(*project.messages.accept(message))
    if state is not State.ACCEPTED:
        project.delivery.write(project.messages.move(id, state, message.accepted_at))
    return id


# What stays


async def test_a_home_without_the_setting_loses_nothing_and_gets_no_file(old: Aging) -> None:
    run = a_run(old.home, 4_000, results=[b"report"], pools=[await old.deploy(1, 4_000)])
    await old.deploy(2, 4_000)
    agent, before = old.give_state(f"clerk@{POOL}/{run}.clerk.0"), files_of(old.home, *DATA)
    await old.gc()
    await old.retention._sweep()
    assert files_of(old.home, *DATA) == before
    assert old.has_state(agent)
    assert not (old.home.root / "aip.yaml").exists()


@pytest.mark.parametrize(
    "text", ["retention: {runs_days: 0}", "retention: {runs_days: 1, run_days: 400}", "retention: [1"]
)
async def test_an_invalid_setting_removes_nothing_even_after_a_valid_one(old: Aging, text: str) -> None:
    old.keep_for(runs_days=1)
    await old.gc()
    run = a_run(old.home)
    (old.home.root / "aip.yaml").write_text(text)
    with pytest.raises(SettingsInvalid):
        await old.gc()
    assert old.runs() == {run}


async def test_runs_that_have_not_ended_or_are_still_needed_stay_with_their_data(old: Aging) -> None:
    home = old.home
    kept = {
        state: a_run(home, state=state, results=[state.encode()]) for state in ("paused", "held", "serving")
    }
    kept["young"] = a_run(home, 29, results=[b"shared"])
    kept["child of a waiting run"] = a_run(home, submitted_by=f"run/{kept['held']}")
    kept["parent of a waiting run"] = a_run(home)
    kept["its child"] = a_run(home, state="held", submitted_by=f"run/{kept['parent of a waiting run']}")
    for name in ("retried", "leaving", "sender", "recipient", "failed recipient", "damaged", "resting again"):
        kept[name] = a_run(home)
    due = a_run(home, results=[b"shared", b"held", b"its own"])
    (home.runs / kept["damaged"] / "view.json").write_text("{")
    (home.runs / ".DS_Store").touch()
    await old.keeper.catch_up()
    old.activate(kept["retried"])
    old.processes.add(kept["leaving"])
    set_view(home, kept["resting again"], "held", 0.0)  # The catalog has it as ended.
    a_message(old, run=kept["sender"])
    a_message(old, recipient=f"echo@{POOL}/{kept['recipient']}.echo.0")
    a_message(old, State.CANCELLED, recipient=f"echo@{POOL}/{kept['failed recipient']}.echo.0")
    agents = [old.give_state(f"clerk@{POOL}/{run}.clerk.0") for run in kept.values()]
    agents.append(old.give_state(f"clerk@{POOL}/ada"))
    before = files_of(home, "runs")
    old.keep_for(runs_days=30)

    report = await old.gc()

    assert report.run_ids == [due]
    assert files_of(home, "runs") == {path for path in before if due not in path}
    assert all(map(old.has_state, agents))
    store = ArtifactStore(home.artifacts)
    there = {data: store.has(ArtifactRef.of(data)) for data in (b"shared", b"held", b"paused", b"its own")}
    assert there == {b"shared": True, b"held": True, b"paused": True, b"its own": False}
    assert "pending" in report.kept[kept["sender"]]
    for name in kept.keys() - {"young", "failed recipient"}:
        with pytest.raises(UsageError, match="cannot be removed"):
            await old.rm(kept[name])
    assert files_of(home, "runs") == {path for path in before if due not in path}


@pytest.mark.parametrize(
    "kind", ["failed run", "dead letter", "sender of a dead letter", "doubt", "abandoned call"]
)
async def test_undecided_work_keeps_its_run_its_agents_and_its_code_and_is_reported(
    old: Aging, kind: str
) -> None:
    pool, since_s = await old.deploy(1), time.time() - 40 * DAY_S
    await old.deploy(2)
    run = a_run(old.home, state="failed", pools=[pool])
    family = {run, *[a_run(old.home, submitted_by=f"run/{run}") for _ in range(kind == "failed run")]}
    agent = old.give_state(f"{next(iter(pool.types))}/{run}.clerk.0")
    if kind == "failed run":
        old.write(
            Kind.RUN_FAILED,
            msgspec.msgpack.encode(Stranded(run, "failed_run", "", "small", "", since_s, run=run)),
        )
        decide = partial(old.write, Kind.RUN_UNLISTED, run.encode())
    elif kind == "doubt":
        old.shard._keep(DoubtRecord(doubt := Doubt("d-1", agent, "pay", "pay", since_s, "a crash")))
        decide = partial(old.shard._keep, DoubtRecord(doubt, False))
    elif kind == "abandoned call":
        sent = NewMessage("client/ada", agent, b"", "pay")
        call = ClientCall("c-1", "m-1", sent, agent, "", run, "", since_s, since_s, is_listed=True)
        old.shard._steps.keep_calls([call])
        decide = partial(old.shard._steps.keep_calls, [CallEnded("m-1")])
    else:
        ends = {"recipient" if kind == "dead letter" else "sender": agent}
        id, project = a_message(old, State.EXPIRED, since_s, **ends), old.sender.brokers[-1].store.project("")
        project.delivery.write(*project.messages.outdated(time.time()))
        decide = partial(project.delivery.write, project.messages.dismiss(id))
    old.keep_for(runs_days=30, code_days=7)

    report = await old.gc()

    assert (set(report.kept), old.runs(), old.has_state(agent)) == (family, family, True)
    assert Path(pool.code_root).is_dir()
    assert ["for 40 days" in line for line in report.overdue] == [True]
    assert max(measure.value for measure in old.retention.measures()) > 39 * DAY_S
    decide()
    report = await old.gc()
    assert (old.runs(), old.has_state(agent), report.overdue) == (set(), False, [])
    assert not Path(pool.code_root).exists()


@pytest.mark.parametrize("name", ["", "..", "../state", "r-unknown", "/"])
async def test_only_a_run_can_be_named_for_removal(old: Aging, name: str) -> None:
    with pytest.raises(NotFound):
        await old.rm(name)


async def test_a_run_that_continues_during_the_check_stays_and_one_being_removed_cannot_continue(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    retried, due = a_run(old.home), a_run(old.home)
    old.keep_for(runs_days=30)
    request, refused = old.root.peers.request_with_retry, []

    async def meanwhile(name: str, method: str, *more: Any, **options: Any) -> bytes:
        if method == "in_use":
            with old.remover.continuing(retried):
                pass
        if method == "forget":
            with pytest.raises(NotFound), old.remover.continuing(due):
                pass
            refused.append(due)
        return await request(name, method, *more, **options)

    monkeypatch.setattr(old.root.peers, "request_with_retry", meanwhile)
    await old.gc()
    assert (old.runs(), refused) == ({retried}, [due])


async def test_nothing_is_deleted_while_the_audit_log_is_away(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = a_run(old.home)
    before = files_of(old.home, "runs")

    async def away(batch: object) -> None:
        raise PlatformUnavailable("audit did not answer")

    monkeypatch.setattr(old.root.feed, "_send", away)
    with pytest.raises(PlatformUnavailable, match="audit log"):
        await old.rm(run)
    assert files_of(old.home, "runs") == before


async def test_a_removal_that_keeps_failing_is_audited_once(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(home: Home, run: str) -> None:
        raise PermissionError(run)

    run = a_run(old.home)
    with monkeypatch.context() as broken:
        broken.setattr(removal, "_empty", refuse)
        for _ in range(3):
            with pytest.raises(PermissionError):
                await old.rm(run)
    await old.rm(run)
    assert (old.runs(), old.log.kinds["run.removed"]) == (set(), 1)


# What goes


async def test_a_dry_run_changes_nothing_and_lists_the_removals(old: Aging) -> None:
    run = a_run(old.home, results=[b"report"], pools=[await old.deploy(1)])
    agent, before = old.give_state(f"clerk@{POOL}/{run}.clerk.0"), files_of(old.home, *DATA)
    labels = SessionLabels(old.home.state / "sessions")
    for session in (run, "a conversation"):
        labels.add(session, ("secret",), 0.0)

    told = await old.gc(dry_run=True, older_than_s=30 * DAY_S)
    assert (files_of(old.home, *DATA), old.has_state(agent), old.log.kinds["run.removed"]) == (
        before,
        True,
        0,
    )
    done = await old.gc(older_than_s=30 * DAY_S)

    assert msgspec.structs.replace(told, dry_run=False) == done
    assert (done.run_ids, done.code.count, done.artifacts.count) == ([run], 1, 1)
    assert [path for path in files_of(old.home, *DATA) if (old.home.root / path).is_file()] == []
    assert (old.runs(), old.has_state(agent), old.declarations.pools, old.pools) == (set(), False, {}, {})
    assert (old.log.kinds["run.removed"], old.log.kinds["code.removed"]) == (1, 1)
    assert [one.session for one in labels.since(0)] == ["a conversation"]
    assert has_ended(old.home, run)


async def test_removing_a_run_removes_its_child_runs(old: Aging) -> None:
    parent, other = a_run(old.home, 0), a_run(old.home, 0)
    child = a_run(old.home, 0, submitted_by=f"run/{parent}")
    grandchild = a_run(old.home, 0, submitted_by=f"run/{child}")
    assert await old.rm(parent) == [parent, child, grandchild]
    assert old.runs() == {other}


class Crash(BaseException):
    pass


@pytest.mark.parametrize("step", ["_empty", "sync_folder", "today_s", "release"])
async def test_a_removal_that_is_cut_off_is_completed_by_the_next_orchestrator(
    old: Aging, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """H5."""
    parent, other = a_run(old.home, 1, results=[b"report"], idempotency_key="k"), a_run(old.home, 1)
    a_run(old.home, 1, submitted_by=f"run/{parent}")
    place = ArtifactStore if step == "release" else removal
    work = getattr(place, step)

    def cut_off(*arguments: Any) -> None:
        work(*arguments)
        raise Crash

    with monkeypatch.context() as patch, pytest.raises(Crash):
        patch.setattr(place, step, cut_off)
        await old.rm(parent)
    old.restart()
    await old.retention._sweep()

    assert (old.runs(), old.declarations.removal) == ({other}, None)
    assert [path for path in (old.home.artifacts).rglob("*") if path.is_file()] == []
    assert (old.keeper.catalog.open_runs(), old.keeper.catalog.totals()["succeeded"][0]) == ([], 1)


async def test_the_money_of_a_removed_run_counts_for_the_rest_of_its_day(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    run = a_run(old.home, 0, usd_micro=70, project="acme")
    a_run(old.home, 0, usd_micro=5, project="acme")
    a_run(old.home, 2, usd_micro=900, project="acme")
    await old.rm(run)
    assert tally_of(old.home, "acme").usd_micro(now) == 75


# Idempotency keys


@pytest.mark.parametrize("loss", ["", "missing", "damaged", "older", "missing during a retry"])
async def test_an_idempotency_key_lasts_as_long_as_its_run_despite_catalog_loss(
    old: Aging, loss: str
) -> None:
    path = old.home.root / FILE
    await old.keeper.catch_up()
    old.kill()
    earlier = path.read_bytes()
    old.start()
    run = a_run(old.home, idempotency_key="order 7")
    old.activate(run, "order 7")
    old.write(Kind.RUN_ENDED, run.encode())
    await old.keeper.catch_up()
    assert old.declarations.keys == {}
    if "retry" in loss:
        old.activate(run)
    old.kill()
    if "missing" in loss:
        shutil.rmtree(path.parent)
    elif loss:
        path.write_bytes(earlier if loss == "older" else b"damaged" * 1_000)
    old.start()

    found, _ = await asyncio.gather(old.keeper.run_with_key("order 7"), old.keeper.catch_up())
    assert (found, await old.keeper.run_with_key("order 8")) == (run, "")
    old.write(Kind.RUN_ENDED, run.encode())
    await old.rm(run)
    assert await old.keeper.run_with_key("order 7") == ""


async def test_the_key_of_a_run_that_was_never_accepted_is_free(old: Aging) -> None:
    old.write(Kind.KEYS_FILED, msgspec.msgpack.encode([]))
    await old.keeper.catch_up()
    await old.keeper.store(RunSpec("r-1", b"", "plan.yaml", b"", {}, [], "user:ada", 0.0, "order 7"))
    await old.keeper.changed("r-1")
    assert await old.keeper.run_with_key("order 7") == ""


# Code


async def test_code_is_kept_while_it_is_referenced(old: Aging) -> None:
    """H4."""
    uses = (
        "ended run",
        "waiting run",
        "inner plan",
        "schedule",
        "published",
        "state",
        "rollback",
        "upgrade",
        "message",
    )
    pools = {use: await old.deploy(number) for number, use in enumerate((*uses, "spawned", "cell"), 1)}
    kinds = {use: next(iter(pool.types)) for use, pool in pools.items()}
    await old.deploy(20, 6)
    unused = [await old.deploy(21), await old.deploy(22, 50, in_plans_only=False)]
    await old.deploy(23, in_plans_only=False)

    def spec_of(use: str) -> RunSpec:
        return RunSpec("r-1", b"", "", b"", {}, [PoolUse(pools[use], {})], "", 0.0)

    a_run(old.home, pools=[pools["ended run"]], plans={"inner.yaml": spec_of("inner plan")})
    service = a_run(old.home, state="serving", pools=[pools["waiting run"]])
    write_spec(Home(old.home.state / "schedules"), spec_of("schedule"))
    write_spec(Home(old.home.state / "published"), spec_of("published"))
    old.give_state(f"{kinds['state']}/ada")
    await old.shard._succeed(kinds["upgrade"], [kinds["rollback"]])
    a_message(old, State.CANCELLED, recipient=f"{kinds['message']}/ada")
    Fence(old.home.state / "kill", "cell-1-0").record_spawn(
        "a@1/b", f"{kinds['spawned']}/{service}.clerk:ada.1-1"
    )
    old.pools[pools["cell"].pool].wanted.add("a cell")
    before = files_of(old.home, "code")
    old.keep_for(code_days=7)

    await old.gc()

    names = [name for pool in unused for name in (Path(pool.code_root).name, *pool.types)] + [kinds["cell"]]
    assert files_of(old.home, "code") == {path for path in before if not any(name in path for name in names)}
    old.restart()
    declared = {kind for pool in old.declarations.pools.values() for kind in pool.types}
    assert declared == {*kinds.values(), f"clerk@{20:012}", f"clerk@{23:012}"} - {kinds["cell"]}
    assert {kind for kind in old.sender.made.registry._types if kind.startswith("clerk")} == declared


@pytest.mark.parametrize(
    ("state", "updated_s_ago", "stays"),
    [("serving", 60, True), ("serving", 7_200, False), ("cancelled", 60, False)],
)
async def test_the_previous_version_and_its_documents_are_removed_once_rollback_is_impossible(
    old: Aging, state: str, updated_s_ago: float, stays: bool
) -> None:
    before, now = await old.deploy(1), await old.deploy(2)
    documents = [Path(f"{pool.code_root}.documents") for pool in (before, now)]
    texts = [old.home.code / f"{digit * 64}.text" for digit in "12"]
    for path in (*documents, *texts):
        path.touch()
    age(texts[0], 8)
    age(documents[1], 40)
    run = a_run(old.home, 0, state, pools=[now])
    spec = read_spec(old.home, run)
    trial = OnTrial(
        msgspec.structs.replace(spec, pools=[PoolUse(before, {})]), time.time() - updated_s_ago, {}
    )
    write_spec(old.home, msgspec.structs.replace(spec, on_trial=trial))
    old.keep_for(code_days=7)

    await old.gc()

    assert [path.exists() for path in (Path(before.code_root), *documents, *texts)] == [
        stays,
        stays,
        True,
        False,
        True,
    ]


async def test_code_that_is_submitted_again_during_a_sweep_stays(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    from aip.actors.retention import code
    from aip.compute.bundle import pack

    pool, delete = await old.deploy(1), code._delete

    def packed_first(*arguments: Any) -> None:
        pack(old.home.root / "source-1", old.home.code)
        delete(*arguments)

    monkeypatch.setattr(code, "_delete", packed_first)
    old.keep_for(code_days=7)
    await old.gc()
    assert (Path(pool.code_root) / "agents.py").is_file()


async def test_no_code_is_removed_while_an_open_run_is_unreadable(old: Aging) -> None:
    pool = await old.deploy(1)
    run = a_run(old.home, state="held", pools=[pool])
    (old.home.runs / run / "spec.msgpack").write_bytes(b"\xc1")
    old.keep_for(code_days=7)
    report = await old.retention._gc("user:ada")
    assert run in report.problems["code"]
    assert Path(pool.code_root).is_dir()


# New homes


@pytest.mark.parametrize("has", ["nothing", "a term", "runs", "messages", "settings"])
def test_only_a_new_home_gets_the_defaults(tmp_path: Path, has: str) -> None:
    home, declarations = Home(tmp_path), Declarations()
    declarations.term = int(has == "a term")
    if has == "runs":
        a_run(home)
    elif has == "messages":
        (home.state / "broker").mkdir(parents=True)
    elif has == "settings":
        (tmp_path / "aip.yaml").write_text("limits: {density: 5}")
    wiring.give_defaults_if_new(home, declarations)
    assert (
        load(home).model_dump(exclude_none=True).keys()
        == (RetentionSettings.model_fields if has == "nothing" else {}).keys()
    )
