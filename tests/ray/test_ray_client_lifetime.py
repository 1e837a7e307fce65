"""A client outlives its platform, and raises an error in place of waiting for ever."""

from __future__ import annotations

import os
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest
from application_kit import Blocking, said
from ray_kit import pids, until

from aip.actors.launch import launcher
from aip.client import AsyncPlatform, connect
from aip.errors import DeadlineExceeded, PlatformUnavailable, Undelivered
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENTS = """
import asyncio, pathlib
import aip

class Desk(aip.Agent):
    @aip.capability
    async def hours(self) -> str:
        return "9 to 5"

    @aip.capability
    async def hold(self, mark: str) -> None:
        pathlib.Path(mark).touch()
        await asyncio.sleep(3_600)

    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context):
        yield await ctx.question("Which?") if prompt == "ask" else prompt
"""
PLAN = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\nagents: {desk: {use: 'desk:Desk'}}\n"
HOURS = "shop.desk/a", "hours"


@pytest.fixture
def home():
    with tempfile.TemporaryDirectory(prefix="aip-test-") as folder:
        yield Home(Path(folder))
        launcher.stop(Home(Path(folder)), drain_s=None)


def test_clients_outlast_a_freeze_and_the_death_of_the_platform(home, tmp_path):
    platform, awaited = connect(home, lazy=True), Blocking(AsyncPlatform(home, lazy=True))
    clients = platform, awaited
    users = [client.as_user(7, app="shop", timeout_s=240) for client in clients]
    requests = [partial(client.call, *HOURS, timeout_s=240) for client in clients]
    requests += [platform.messages, platform.status, platform.chat.conversations]
    requests += [request for user in users for request in (user.approvals, user.chat.conversations)]

    def all_fail():
        for request in requests:
            with pytest.raises(PlatformUnavailable):
                request()

    def all_are_answered():
        assert [request() for request in requests][:2] == ["9 to 5"] * 2
        assert [said(user, "hello", agent="shop.desk")["answer"] for user in users] == ["hello"] * 2

    with ThreadPoolExecutor(10) as threads, platform:
        all_fail()
        connect(home, start=True).close()
        (tmp_path / "desk.py").write_text(AGENTS)
        (tmp_path / "plan.yaml").write_text(PLAN)
        list(platform.watch(platform.submit(tmp_path / "plan.yaml", {})))
        all_are_answered()
        turn = said(users[0], "ask", agent="shop.desk")
        reader = threads.submit(list, users[0].chat.events(turn["conversation"], turn["turn"], wait=True))
        mark = tmp_path / "held"
        held = threads.submit(platform.call, "shop.desk/b", "hold", {"mark": str(mark)}, timeout_s=3_600)
        until(mark.exists)

        head = psutil.Process(platform.record.pid)
        processes = {
            head.pid,
            *(child.pid for child in head.children(recursive=True)),
            *pids(platform).values(),
        }

        def signal_all(number):
            for pid in filter(None, processes):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

        signal_all(signal.SIGSTOP)
        impatient = [
            threads.submit(request)
            for client in clients
            for request in (
                partial(client.call, *HOURS, timeout_s=0.5),
                partial(client.as_user(7, app="shop", timeout_s=0.5).chat.send, "hello", agent="shop.desk"),
                client.as_user(7, app="shop", timeout_s=0.5).approvals,
            )
        ]
        assert [type(request.exception()) for request in impatient] == [DeadlineExceeded] * 6

        signal_all(signal.SIGKILL)
        assert isinstance(held.exception(), Undelivered)
        all_fail()
        connect(home, start=True).close()
        all_are_answered()
        answer = {"id": turn["interrupts"][0]["id"], "approve": True, "answer": "the lamp"}
        users[1].chat.resume(turn["conversation"], [answer])
        assert reader.result()[-1]["answer"] == "the lamp"
    awaited.__aexit__()
