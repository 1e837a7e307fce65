"""Whatever has caused a backlog, it costs one window of attempts at a time and no request for each recipient (R13, K12)."""

import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from address_kit import until

import aip
from aip.actors.base.host import EMBEDDED
from aip.actors.broker.process import Broker
from aip.actors.root.pools import Pools
from aip.messaging import admission

sys.path.append(str(Path(__file__).parent / "embedded_app"))
import porter

PLAN = {
    "apiVersion": "aip/v3",
    "metadata": {"name": "lodge"},
    "agents": {"porter": porter.Porter, "clock": porter.Clock},
}
WINDOW, COUNT = 8, 160


class Lodge(ExitStack):
    def open(self, home):
        self.home, self.platform = home, self.enter_context(aip.embed(PLAN, home=home))
        self.run = self.platform.runs()[0]["run"]
        self.names = [f"guest-{number}" for number in range(COUNT)]

    def send_all(self):
        self.platform.send_all(
            {"target": f"lodge.porter/{name}", "message": {"name": name}, "capability": "greet"}
            for name in self.names
        )

    def until_asleep(self):
        (host,) = EMBEDDED.values()
        until(lambda: not any(name.startswith("run-") for name in host._hosted.copy()))

    def pause(self):
        self.platform.pause(self.run)
        self.send_all()
        self.until_asleep()
        self.platform.resume(self.run)

    def restart(self):
        self.platform.pause(self.run)
        self.send_all()
        self.until_asleep()
        self.close()
        self.open(self.home)
        self.platform.resume(self.run)

    def kill_order(self):
        self.platform.pause(self.run)
        self.send_all()
        self.platform.kill("lodge.porter", "a drill")
        self.platform.resume(self.run)
        until(lambda: self.platform.status()["backlog"][0]["waiting"] == COUNT)
        self.platform.lift("lodge.porter")

    def pausing_order(self):
        self.platform.pause(self.run)
        self.send_all()
        self.platform.kill("lodge.porter", "a drill", "pause")
        self.platform.resume(self.run)
        until(lambda: self.platform.status()["backlog"][0]["ready"] < COUNT)
        time.sleep(3 * admission.STARTING_S)
        self.platform.lift("lodge.porter")

    def timers(self):
        self.platform.call("lodge.clock/a", "set_timers", {"names": self.names, "at_s": time.time() + 4})

    def topic(self):
        for name in self.names:
            self.platform.subscribe("topic/news", f"lodge.porter/{name}", "greet")
        self.names = ["all"] * COUNT
        self.until_asleep()
        self.platform.send("topic/news", {"name": "all"})


@pytest.mark.matrix(first=2)
@pytest.mark.parametrize("cause", ["pause", "restart", "kill_order", "pausing_order", "timers", "topic"])
def test_each_message_of_a_backlog_is_handled_once_and_waits_at_no_cost(tmp_path, monkeypatch, cause):
    counts, deliver, wake = Counter(), Broker.deliver, Pools.wake

    async def attempt(broker, message, answers):
        counts.update(("attempts", "running"))
        counts["most"] = max(counts["most"], counts["running"])
        try:
            return await deliver(broker, message, answers)
        finally:
            counts["running"] -= 1

    monkeypatch.setattr(Broker, "deliver", attempt)
    monkeypatch.setattr(Pools, "wake", lambda *given: counts.update(["wakes"]) or wake(*given))
    monkeypatch.setattr(admission, "STARTING_MAX", WINDOW)
    (tmp_path / "aip.yaml").write_text("limits: {idle_run_s: 1}")
    porter.greeted.clear()
    with Lodge() as lodge:
        lodge.open(tmp_path)
        getattr(lodge, cause)()
        until(lambda: len(porter.greeted) >= COUNT)
    assert sorted(porter.greeted) == sorted(lodge.names)
    # A kill order refuses each message once, which records that the message waits for it.
    assert counts["attempts"] <= COUNT * (1 + cause.endswith("order")) + 3 * WINDOW
    assert counts["most"] < COUNT / 2
    assert counts["wakes"] < COUNT / 4
