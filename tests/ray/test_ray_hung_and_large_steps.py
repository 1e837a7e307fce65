"""On each host, a step that hangs is listed and tried again, and a large result outlasts `kill -9` and an update's check."""

from __future__ import annotations

import subprocess

import pytest
from hosts_kit import OnRay, hosting
from ray_kit import until
from warm_python import WARM_PYTHON

import aip
from aip.actors.launch import launcher
from aip.errors import InvalidPayload
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: office}
untrusted: allow
slow_step: 100ms
agents:
  clerk: {use: "clerks:Clerk"}
"""
AGENTS = """
import asyncio, hashlib, os
import aip

def note(text):
    with open("FOLDER/ledger", "a") as ledger:
        print(text, file=ledger)

async def read():
    while not os.path.exists("FOLDER/is_back"):
        await asyncio.sleep(0.05)

async def read_at_second_try():
    if not os.path.exists("FOLDER/tried"):
        open("FOLDER/tried", "x").close()
        await asyncio.Event().wait()

def scan(size_bytes):
    data = os.urandom(size_bytes)
    note(hashlib.sha256(data).hexdigest())
    return data

class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def slow(self, ctx: aip.Context) -> None:
        await ctx.step("rate", read)

    @aip.capability(durable=True, step_timeout_s=0.5)
    async def hung(self, ctx: aip.Context) -> None:
        await ctx.effect("pay", note, "paid")
        await ctx.step("rate", read_at_second_try)

    @aip.capability(durable=True)
    async def large(self, size_bytes: int, ctx: aip.Context) -> str:
        data = await ctx.step("scan", scan, size_bytes)
        await ctx.wait_for_event("go")
        return hashlib.sha256(data).hexdigest()
"""
LINE = AGENTS.splitlines().index('        await ctx.step("rate", read)') + 1
FORMS = ["embedded", *(pytest.param(form, marks=pytest.mark.nightly) for form in ("database", "ray"))]


@pytest.fixture(scope="module", params=FORMS)
def office(request, tmp_path_factory):
    home, folder, outside = (
        Home(tmp_path_factory.mktemp("home")),
        *map(tmp_path_factory.mktemp, ("app", "out")),
    )
    (folder / "clerks.py").write_text(AGENTS.replace("FOLDER", str(outside)))
    (folder / "plan.yaml").write_text(PLAN)
    try:
        with hosting(request.param, home, folder / "plan.yaml") as host:
            host.start()
            yield host, home, outside
    finally:
        launcher.stop(home)


def shown(home: Home, *command: str) -> str:
    return subprocess.check_output([WARM_PYTHON, "-m", "aip", "--home", home.root, *command], text=True)


def test_a_slow_step_is_listed_with_its_age_and_line_until_it_returns(office):
    _, home, outside = office
    with aip.connect(home) as platform:
        id = platform.send("office.clerk/a", {}, "slow")
        (step,) = until(lambda: platform.message(id).get("slow_steps"))
        assert (step["step"], step["where"], step["timeout_s"]) == ("rate", f"clerks.py:{LINE}", 600)
        assert step["age_s"] >= 0.1
        assert f"step rate of clerk.slow at clerks.py:{LINE}, for " in shown(home, "status")
        assert f"clerks.py:{LINE}" in shown(home, "messages", "show", id)
        transcript = shown(home, "transcript", "show", step["transcript"])
        assert "open for " in transcript
        assert f"clerks.py:{LINE}" in transcript
        (outside / "is_back").touch()
        platform.wait(id)
        assert platform.status()["slow_steps"] == []


def test_a_hung_step_is_tried_again_without_a_person(office):
    _, home, outside = office
    with aip.connect(home) as platform:
        platform.wait(id := platform.send("office.clerk/b", {}, "hung"))
        assert platform.message(id)["failures"] >= 1
    assert (outside / "ledger").read_text().split().count("paid") == 1


@pytest.mark.nightly
def test_a_result_of_the_largest_size_is_replayed_after_a_kill_and_a_larger_one_is_refused(office):
    host, home, outside = office
    (outside / "ledger").write_text("")
    with aip.connect(home) as platform:
        id = platform.send("office.clerk/c", {"size_bytes": 64 * 2**20}, "large")
        until(lambda: platform.message(id)["state"] not in ("accepted", "working"), 300)
        assert platform.message(id)["failures"] == 0
        if isinstance(host, OnRay):
            with (host.plan.parent / "clerks.py").open("a") as code:
                print("EDITION = 2", file=code)
            platform.submit(host.plan, {}, update=True)
    host.kill()
    host.start()
    with aip.connect(home) as platform:
        platform.send_event("go", None)
        assert [platform.wait(id, timeout_s=300)] == (outside / "ledger").read_text().split()
        with pytest.raises(InvalidPayload, match=r"step scan-1 is too large: 68,157,445 bytes, limit 64 MiB"):
            platform.call("office.clerk/d", "large", {"size_bytes": 65 * 2**20})
