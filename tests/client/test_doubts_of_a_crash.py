"""All effects that a killed worker has begun are listed when it starts again, before their work is retried (E3)."""

import asyncio
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from warm_python import WARM_PYTHON

import aip

sys.path.append(str(Path(__file__).parent / "embedded_app"))
import busy_till
from busy_till import EACH


def test_a_killed_worker_leaves_all_its_doubts_at_once(tmp_path, monkeypatch):
    program = f"import busy_till; busy_till.pay_and_die({str(tmp_path / 'home')!r})"
    killed = subprocess.run(
        [WARM_PYTHON, "-c", program], cwd=Path(busy_till.__file__).parent, timeout=120, check=False
    )
    assert killed.returncode == -signal.SIGKILL

    async def never_begins(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr("aip.runtime.turns.own_effect.OwnEffect._begin", never_begins)
    with aip.embed(busy_till.PLAN, home=tmp_path / "home") as platform:
        while not (rows := platform.approvals(kinds=["doubt"])):
            time.sleep(0.05)
        assert Counter(row["capability"] for row in rows) == {"pay": 2 * EACH, "refund": 1}
        assert "early-order" in rows[0]["key"]
        acted = [row for row in rows if "late" in row["key"]]
        assert platform.approvals(id=acted[0]["message"]) == acted
        for row in rows:
            platform.resolve_effect(row["id"], False)
        assert platform.approvals(kinds=["doubt"]) == []
        for row in platform.messages():
            platform.cancel_message(row["message"])
