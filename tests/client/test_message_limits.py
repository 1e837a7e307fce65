"""Q23 in an application: which code counts as a start, and for which agent."""

import asyncio
import threading
import time

from test_embedded import until

import aip
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing import application

begun, may_end = [], threading.Event()


class Clerk(aip.Agent):
    @aip.capability
    def block(self) -> None:
        begun.append("block")
        may_end.wait(100)

    @aip.capability
    async def wait(self) -> None:
        begun.append("wait")
        while not may_end.is_set():
            await asyncio.sleep(0.02)

    @aip.capability(approval=aip.Approval("role:operator"))
    async def refund(self) -> None:
        begun.append("refund")

    @aip.capability
    async def hire(self, ctx: aip.Context) -> list[str]:
        return [await ctx.send(await ctx.spawn(Clerk), {}, "wait") for _ in range(3)]


def shop(**limits):
    begun.clear()
    may_end.clear()
    return application(
        plan={"metadata": {"name": "shop"}, "agents": {"clerk": {"use": Clerk, "message_limits": limits}}}
    )


def backlog(app):
    (row,) = app.platform.status()["backlog"]
    return row["ready"], row["running"]


def test_work_that_waits_for_a_thread_has_not_yet_started():
    threads = DEFAULT_LIMITS.threads_max
    with shop(starts=4, per="50ms") as app:
        try:
            for number in range(threads + 20):
                app.platform.send(f"shop.clerk/{number}", {}, "block")
            until(lambda: len(begun) >= threads)
            time.sleep(1)  # These are twenty periods, in which no thread becomes free.
            # A thread that has just been reported may not yet have come to its first line.
            assert backlog(app)[1] <= len(begun) + 2 * 4
        finally:
            may_end.set()


def test_asking_for_the_capabilitys_approval_uses_no_start():
    with shop(starts=1, per="1h") as app:
        app.wait_for(id := app.platform.send("shop.clerk/a", {}, "refund"), "held")
        (approval,) = app.platform.approvals()
        app.platform.decide_approval(approval["id"])
        app.wait_for(id)
        assert begun == ["refund"]


def test_agents_that_are_spawned_without_a_key_share_the_limits_of_their_class():
    with shop(concurrency=1) as app:
        try:
            ids = app.platform.call("shop.clerk/boss", "hire")
            until(lambda: begun)
            assert backlog(app) == (2, 1)
        finally:
            may_end.set()
        for id in ids:
            app.wait_for(id)
