"""H5: after its stated time, no file of the data directory has the bytes of what was removed, also on an idle platform."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from retention_kit import DAY_S, Aging, a_run, aging

import aip
from aip.actors.retention import artifacts, removal, sweep, wiring
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.runtime.journal import state_journal
from aip.runtime.journal.log import DiskFull
from aip.runtime.state import agent_store
from aip.storage.settings import Home
from aip.testing import ScriptedModel, TestApplication, application

MARK = f"Elm-Street-{os.getpid()}"  # Not a constant: the data directory has a copy of this file.


def files_with(home: Home, mark: str = MARK) -> set[str]:
    """The folders of all files that have these bytes. The search starts again if a compaction replaces a file meanwhile."""
    while True:
        try:
            files = [path for path in home.root.rglob("*") if path.is_file()]
            found = [path for path in files if mark.encode() in path.read_bytes()]
            return {str(path.parent.relative_to(home.root)) for path in found}
        except FileNotFoundError:
            continue


def until(is_true: Callable[[], object]) -> None:
    until_s = time.monotonic() + 90
    while not is_true():
        assert time.monotonic() < until_s
        time.sleep(0.1)


# The whole platform


class Clerk(aip.Agent):
    @aip.capability(effect=True)
    async def post(self, text: str) -> str:
        return text

    @aip.capability
    async def note(self, text: str, ctx: aip.Context) -> str:
        await ctx.checkpoint({"said": text})
        return text * 1_000


PLAN = {
    "apiVersion": "aip/v3",
    "metadata": {"name": "shop"},
    "models": {"writer": {"base_url": "http://127.0.0.1:9/v1", "model": "m"}},
    "agents": {
        "support": {"use": "aip.models:LLMAgent", "config": {"model": "writer"}},
        "clerk": {"use": f"{__name__}:Clerk"},
    },
}


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> Iterator[TestApplication]:
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    monkeypatch.setattr(wiring, "LOOK_EVERY_S", 0.1)
    monkeypatch.setattr(sweep, "EVERY_S_MIN", 0.1)
    with application(ScriptedModel("writer", *[f"You live in {MARK}."] * 2), plan=PLAN) as made:
        yield made


def typed(app: TestApplication, *words: str) -> None:
    done = CliRunner().invoke(command_line, words, obj=Session(home=app.platform.home))
    assert done.exit_code == 0, done.output


def a_chat(app: TestApplication, client: Any) -> str:
    turn = client.chat.send(f"I live in {MARK}.", agent="shop.support")
    app.wait_for(turn["turn"])
    until(lambda: any("transcripts" in folder for folder in files_with(app.platform.home)))
    assert {"state/broker/default", "state/steps"} <= files_with(app.platform.home)
    return str(turn["conversation"])


def test_a_deleted_conversation_and_an_erased_person_leave_no_byte(app: TestApplication) -> None:
    ada = app.platform.as_user("ada", app="shop")
    ada.chat.delete(a_chat(app, ada))
    assert files_with(app.platform.home) == set()
    a_chat(app, ada)
    (person,) = app.platform.get(app.platform.broker.chat_people("", float("inf")))
    typed(app, "erase", person, "--yes")
    assert files_with(app.platform.home) == set()


@pytest.mark.parametrize("how", ["run rm", "gc", "retention"])
@pytest.mark.matrix(first=1)
def test_a_removed_service_leaves_no_byte(app: TestApplication, how: str) -> None:
    platform, home = app.platform, app.platform.home
    (run,) = (row["run"] for row in platform.runs())
    for capability in ("note", "post"):
        platform.call("shop.clerk/desk", capability, {"text": MARK})
    platform.call("shop.support/desk", "ask", {"prompt": "Where do I live?"})
    assert {"state/checkpoint-0", "state/steps"} <= files_with(home)
    platform.cancel(run, "the service is over")
    until(lambda: platform.run(run)["state"] == "cancelled")
    typed(app, "agents", "forget", "shop", "--yes")
    if how == "run rm":
        typed(app, "run", "rm", run, "--yes")
    elif how == "gc":
        until(lambda: typed(app, "gc", "--older-than", "1ms", "--yes") or not platform.runs())
    else:
        (home.root / "aip.yaml").write_text("retention: {runs_days: 0.00000001}")
        until(lambda: not files_with(home))
    assert files_with(home) == set()


@pytest.mark.nightly
def test_a_message_leaves_the_journal_of_an_idle_broker_after_its_time(
    app: TestApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.wait_for(app.platform.send("shop.clerk/desk", {"text": MARK}, capability="note"))
    assert "state/broker/default" in files_with(app.platform.home)
    monkeypatch.setattr(state_journal, "FIRST_PURGE_S", 0.0)
    monkeypatch.setattr(state_journal, "PURGE_EVERY_S", 0.1)
    app.skip("8d")
    until(lambda: "state/broker/default" not in files_with(app.platform.home))


# Retention among its processes


@pytest.fixture
async def old(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Aging]:
    monkeypatch.setattr(removal, "LEAVES_WITHIN_S", 0.01)
    async with aging(tmp_path, monkeypatch) as made:
        yield made


async def test_removing_a_run_purges_its_state_pages_and_idempotency_key(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_store, "DISSOLVED_BYTES_MAX", 1)  # One page for each compaction.
    run, table = a_run(old.home, idempotency_key=MARK), old.shard._table
    old.activate(run, MARK)
    old.write(removal.Kind.RUN_ENDED, run.encode())
    for number in range(8):
        granted, record = table.decide_activate(agent := f"clerk@p/{run}.{number}", "cell-gone-0", 1, False)
        old.shard._keep(record)
        old.shard._keep(table.decide_save(agent, granted.incarnation, MARK.encode() * 10_000))
        old.shard._keep(table.decide_release(agent, granted.incarnation))
    staying = old.give_state("clerk@p/standing")
    await old.shard._journal.compact()
    assert len(old.shard._journal.journal.pages()) > 2
    assert {"state/checkpoint-0", "state/orchestrator"} <= files_with(old.home)
    await old.rm(run)
    assert (files_with(old.home), old.has_state(staying)) == (set(), True)


async def test_deferred_artifact_removal_and_purge_finish_without_a_sweep(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def full() -> None:
        raise DiskFull("no room")

    run = a_run(old.home, days=1 / DAY_S, results=[MARK.encode() * 1_000])
    old.give_state(f"clerk@p/{run}.a")
    with monkeypatch.context() as patch:
        patch.setattr(old.shard._journal, "compact", full)
        assert await old.rm(run) == [run]
    assert files_with(old.home)
    assert files_with(old.home, "private words") == {"state/checkpoint-0"}
    sweeper = old.retention._sweeper
    sweeper._artifacts_due_s -= artifacts.GRACE_S
    monkeypatch.setattr(artifacts, "GRACE_S", 0.0)
    await sweeper.finish()
    assert files_with(old.home) == files_with(old.home, "private words") == set()


async def test_a_purge_that_a_crash_has_prevented_follows_the_next_start(
    old: Aging, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = a_run(old.home, idempotency_key=MARK)
    old.activate(run, MARK)
    old.write(removal.Kind.RUN_ENDED, run.encode())
    await old.remover.remove_family(run, "user:ada")
    old.restart()
    assert files_with(old.home) == {"state/orchestrator"}
    monkeypatch.setattr(state_journal, "FIRST_PURGE_S", 0.0)
    purging = asyncio.ensure_future(old.journal.keep_purging())
    await asyncio.to_thread(until, lambda: not files_with(old.home))
    purging.cancel()
