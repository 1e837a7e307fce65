"""Values outlast a restart of the embedded host with their classes and time zones (semantics W14, W27)."""

import importlib
import time
from pathlib import Path

import aip

PLAN = Path(__file__).parent / "exact_values" / "plan.yaml"


def message_in(platform, id, *states):
    while (message := platform.message(id))["state"] not in (*states, "failed"):
        time.sleep(0.02)
    return message


def test_a_state_a_step_and_an_event_come_back_equal_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(PLAN.parent)
    payouts = importlib.import_module("payouts")
    discount = payouts.Discount(discountUsd=30)
    with aip.embed(PLAN, home=tmp_path) as platform:
        id = platform.send("shop.clerk/a", {}, "settle")
        assert message_in(platform, id, "scheduled", "asking")["error"]["code"] == "work.sleeping"
    with aip.embed(PLAN, home=tmp_path) as platform:
        platform.send_event("discount", discount)
        assert message_in(platform, id, "done")["answer"] == repr([payouts.due(), payouts.due(), discount])
