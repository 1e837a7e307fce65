"""Q23, Q24: a service's limits hold on both hosts, across `kill -9` and an update, as an outside ledger sees them."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from hosts_kit import hosting
from ray_kit import until

import aip
from aip.actors.launch import launcher
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

AGENTS = """
import asyncio, os, time
import aip

def note(*words):
    with open(os.environ["LEDGER"], "a") as ledger:
        print(time.time(), *words, file=ledger)

class Mailer(aip.Agent):
    @aip.capability
    async def mail(self, customer: str, number: int) -> None:
        note("begins", customer, number)
        while not os.path.exists(os.environ["LEDGER"] + ".open"):
            await asyncio.sleep(0.05)
        note("ends", customer, number)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
env: {LEDGER: "PATH"}
agents:
  mailer:
    use: "limited_shop:Mailer"
    message_limits:
      concurrency: 3
      each: {key: arguments.customer, concurrency: 2, starts: 6, per: 1h}
"""


@pytest.mark.parametrize("form", ["embedded", "ray", pytest.param("database", marks=pytest.mark.nightly)])
@pytest.mark.matrix(first=1)
def test_limits_hold_across_a_kill_and_follow_an_update(form, tmp_path):
    ledger, plan = tmp_path / "ledger", tmp_path / "app" / "plan.yaml"
    ledger.touch()
    plan.parent.mkdir()
    plan.with_name("limited_shop.py").write_text(AGENTS)
    plan.write_text(PLAN.replace("PATH", str(ledger)))

    def lines(word):
        return [line.split()[2:] for line in ledger.read_text().splitlines() if word in line.split()]

    def send(customer, numbers):
        for number in numbers:
            platform.send(f"shop.mailer/{customer}{number}", {"customer": customer, "number": number})

    def backlog():
        return [(row["ready"], row["running"]) for row in platform.status()["backlog"]]

    with ExitStack() as stack:
        home = Home(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aip-test-"))))
        stack.callback(launcher.stop, home, drain_s=None)
        host = stack.enter_context(hosting(form, home, plan)).start()
        platform = stack.enter_context(aip.connect(home, lazy=True))
        send("big", range(20))
        send("small", range(3))
        until(lambda: len(lines("begins")) == 3)
        first = sorted(lines("begins"))
        assert (first, backlog()) == ([["big", "0"], ["big", "1"], ["small", "0"]], [(20, 3)])

        host.kill()
        host.start()
        until(lambda: len(lines("begins")) == 6)
        assert (sorted(lines("begins")[3:]), backlog()) == (first, [(20, 3)])

        ledger.with_suffix(".open").touch()
        until(lambda: lines("ends") and backlog()[0][1] == 0 and ["small", "2"] in lines("ends"))
        host.stop()
        host.start()
        send("third", [0])
        until(lambda: ["third", "0"] in lines("ends") and backlog()[0][1] == 0)
        # The two repeats count, and so do their first attempts if those were reported before the kill.
        assert 4 <= len({number for customer, number in lines("begins") if customer == "big"}) <= 6

        plan.write_text(plan.read_text().replace("starts: 6", "starts: 600"))
        if form == "ray":
            platform.submit(plan, {}, update=True)
        else:
            host.stop()
            host.start()
        until(lambda: len(lines("ends")) == 24)
        assert len(set(map(tuple, lines("ends")))) == 24
