"""Failed runs, abandoned calls and dropped times are listed on every host, and a person continues them (Q27, Q28)."""

import json
import time
from contextlib import ExitStack, suppress

import pytest
from deployed_kit import FORMS, Deployed
from ray_kit import until

from aip.errors import AIPError

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: pm}
agents:
  jobs: {use: "stranded_jobs:Jobs"}
schedules:
  nightly: {plan: nightly.yaml, cron: "0 2 29 2 *"}
"""
NIGHTLY = """
apiVersion: aip/v3
kind: Plan
metadata: {name: nightly}
agents:
  jobs: {use: "stranded_jobs:Jobs"}
tasks:
  pay: {agent: jobs, capability: pay_night, retry: {attempts: 1}}
"""
AGENTS = """
def crash_once():
    if not (OUTSIDE / "crashed").exists():
        (OUTSIDE / "crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)

def pay_if_open(party):
    if not (OUTSIDE / "open").exists():
        raise aip.EffectFailed("the bank is closed")
    note("night", party)

class Jobs(aip.Agent):
    @aip.capability(durable=True)
    async def split(self, order: str, ctx: aip.Context) -> None:
        await self.share(order, ctx)

    @aip.capability
    async def share(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", note, "split", "ann")
        crash_once()
        await ctx.effect("pay", note, "split", "bob")

    @aip.capability(durable=True)
    async def pay_night(self, ctx: aip.Context) -> None:
        await ctx.effect("pay", note, "night", "ann")
        await ctx.effect("pay", pay_if_open, "bob")

    @aip.capability
    async def open(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {}, "collect", every="2s", key="rent")

    @aip.capability(effect=True)
    async def collect(self, ctx: aip.Context) -> None:
        note("rent", ctx.scheduled_at.timestamp())
"""


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.matrix(first=1)
def test_work_that_a_crash_or_a_failure_has_stranded_is_continued_once(tmp_path, form):
    with ExitStack() as stack:
        files = {"plan.yaml": PLAN, "nightly.yaml": NIGHTLY, "stranded_jobs.py": AGENTS}
        app = Deployed(stack, tmp_path, form, files)
        platform = app.platform

        def listed(kind):
            return until(lambda: platform.stranded_work(kinds=[kind]))[0]

        run = platform.run_schedule("pm.nightly")
        assert listed("failed_run")["id"] == run
        timer = platform.call("pm.jobs/rent", "open")
        with suppress(AIPError):
            platform.call("pm.jobs/A17", "share", {"order": "A17"}, idempotency_key="order-A17", timeout_s=20)
        app.host.kill()
        killed_at = time.time()
        until(lambda: time.time() > killed_at + 5)
        app.host.start()

        call = listed("abandoned")
        assert (call["agent"], call["capability"], call["key"]) == ("pm.jobs/A17", "share", "order-A17")
        assert call["arguments"] == {"order": "A17"}
        assert app.noted("split") == [["ann"]]
        assert {row["kind"] for row in json.loads(app.aip("stranded", "list", "-o", "json"))} == {
            "failed_run",
            "abandoned",
            "dropped",
        }

        platform.cancel_message(timer)
        dropped = listed("dropped")
        (tmp_path / "open").touch()
        app.aip("stranded", "continue", "--all")
        until(lambda: len(app.noted("split")) == len(app.noted("night")) == 2)
        until(lambda: not platform.messages("accepted") + platform.messages("working"))
        assert app.noted("split") == app.noted("night") == [["ann"], ["bob"]]
        rents = sorted(at for (at,) in app.noted("rent"))
        assert [round(at - rents[0]) for at in rents] == list(range(0, 2 * len(rents), 2))
        assert dropped["count"] == len(dropped["times"]) > 0
        assert platform.stranded_work() == []


@pytest.mark.nightly
@pytest.mark.parametrize("form", FORMS)
def test_a_called_durable_capability_goes_on_by_itself_after_a_kill(tmp_path, form):
    with ExitStack() as stack:
        files = {
            "plan.yaml": PLAN,
            "nightly.yaml": NIGHTLY,
            "stranded_jobs.py": AGENTS,
        }
        app = Deployed(stack, tmp_path, form, files)
        with suppress(AIPError):
            app.platform.call(
                "pm.jobs/A17", "split", {"order": "A17"}, idempotency_key="order-A17", timeout_s=20
            )
        app.host.kill()
        app.host.start()
        until(lambda: len(app.noted("split")) == 2)
        app.platform.call("pm.jobs/A17", "split", {"order": "A17"}, idempotency_key="order-A17", timeout_s=60)
        assert app.noted("split") == [["ann"], ["bob"]]
        assert app.platform.stranded_work() == []
