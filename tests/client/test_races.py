"""A race goes by when things happened, also if a kill order has held its work (semantics W33, W34). The host is embedded."""

import contextlib
from pathlib import Path

import aip.testing
from aip.errors import AIPError

PLAN = Path(__file__).parent / "races" / "plan.yaml"
FORMS = ("race", "offer", "ask")


def test_only_what_has_come_in_time_beats_a_deadline_after_a_kill_order(monkeypatch):
    monkeypatch.syspath_prepend(PLAN.parent)
    with aip.testing.application(plan=PLAN) as app:
        platform, ids = app.platform, {}
        for form in FORMS:
            for name in (f"{form}-early", f"{form}-late"):
                ids[name] = platform.send(f"market.buyer/{name}", {"name": name}, form)
        for name, id in ids.items():
            app.wait_for(id, "asking" if name.startswith("ask") else "scheduled")

        def confirm(when):
            platform.send_event(f"race-{when}")
            platform.send_event(f"offer-{when}")
            for question in platform.approvals(id=ids[f"ask-{when}"], kinds=["question"]):
                with contextlib.suppress(AIPError):  # The question ends with its deadline.
                    platform.decide_approval(question["id"], answer=True)

        platform.kill("buyer")
        confirm("early")
        app.skip("3d")
        confirm("late")
        platform.lift("buyer")
        answers = {name: app.wait_for(id)["answer"] for name, id in ids.items()}
    assert answers == {name: "late" if name.endswith("late") else "bought" for name in ids}
