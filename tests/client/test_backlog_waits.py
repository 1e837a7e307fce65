"""A backlog ends or waits rightly if its service is cancelled or has no process, and is shown after a restart (Q17, W13)."""

import asyncio

import pytest
from test_embedded import until

import aip
from aip.actors.root.admission import RunQueued, Runs
from aip.actors.root.pools import Pools
from aip.messaging import retries
from aip.runtime import outages
from aip.runtime.backoff import Backoff
from aip.testing import application


class Clerk(aip.Agent):
    @aip.capability
    async def file(self) -> None:
        """Do nothing."""

    @aip.capability
    async def hang(self) -> None:
        await asyncio.sleep(100)

    @aip.capability(approval=aip.Approval("role:operator"))
    async def refund(self) -> None:
        """Wait for an approval."""

    @aip.capability
    async def ask_for_refund(self, ctx: aip.Context) -> str:
        return await ctx.send("clerk/b", {}, "refund")


def plan(**agent):
    return {
        "apiVersion": "aip/v3",
        "metadata": {"name": "shop"},
        "agents": {"clerk": {"use": Clerk, **agent}},
    }


@pytest.fixture
def short_attempts(monkeypatch):
    monkeypatch.setattr("aip.actors.broker.process.ATTEMPT_S", 0.2)
    for name in "BACKOFF", "STALL_BACKOFF":
        monkeypatch.setattr(retries, name, Backoff(0.01, max_s=0.01))
    monkeypatch.setattr(outages, "CROWD_SPACING_S", 0.0)


def test_the_backlog_of_a_cancelled_service_names_the_end_of_the_service():
    with application(plan=plan(message_limits={"concurrency": 1})) as app:
        platform, run = app.platform, app.platform.runs()[0]["run"]
        platform.pause(run)
        ids = [platform.send(f"shop.clerk/{number % 3}", {}, "file") for number in range(6)]
        platform.cancel(run)
        for id in ids:
            assert "the service shop was cancelled" in app.wait_for(id, "refused")["error"]["message"]
        rows = platform.failed_messages()
        assert [(row["cause"], row["count"]) for row in rows] == [("refused.service_ended", 6)]


@pytest.mark.parametrize("lacking", ["run", pytest.param("cell", marks=pytest.mark.nightly)])
def test_a_message_that_waits_for_a_process_counts_no_failure(tmp_path, monkeypatch, short_attempts, lacking):
    async def is_queued(*_, **__):
        raise RunQueued("no slot is free")

    async def starts_nothing(pools, address, wake=Pools.wake):
        return await wake(pools, address) if address.startswith("shop.") else ""

    def processes():
        return str(platform.status()["tree"])

    (tmp_path / "aip.yaml").write_text("limits: {idle_passivate_s: 1, idle_pool_s: 1, idle_run_s: 1}")
    with aip.embed(plan(), home=tmp_path) as platform:
        until(lambda: "'run-" not in processes() and "'cell-" not in processes())
        with monkeypatch.context() as patch:
            if lacking == "run":
                patch.setattr(Runs, "_revive", is_queued)
            else:
                patch.setattr(Pools, "wake", starts_nothing)
                patch.setattr(Pools, "_reconcile", lambda *_: None)
            id, attempts = platform.send("shop.clerk/a", {}, "file"), set()

            def is_tried_often():
                message = platform.message(id)
                assert message["failures"] == 0
                attempts.update([message["changed_at"]] if message["state"] == "working" else [])
                return len(attempts) > retries.FAILURES_MAX + 1

            until(is_tried_often)
            assert "no process" in platform.message(id)["error"]["message"]
        until(lambda: platform.message(id)["state"] == "done")


def test_work_that_outlasts_its_attempts_still_fails(short_attempts):
    with application(plan=plan()) as app:
        app.platform.call("shop.clerk/a", "file")
        message = app.wait_for(app.platform.send("shop.clerk/a", {}, "hang"), "failed")
        assert message["failures"] == retries.FAILURES_MAX


def test_a_restarted_broker_shows_waiting_messages_under_their_service():
    with application(plan=plan()) as app:
        app.wait_for(app.platform.call("shop.clerk/a", "ask_for_refund"), "held")
        app.skip("1s")
        (row,) = app.platform.status()["backlog"]
        assert (row["service"], list(row["agents"]), row["waiting"]) == ("shop", ["shop.clerk"], 1)
