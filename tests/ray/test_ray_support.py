"""A shop's assistant on the real platform, with a scripted model: approvals without a policy file, and a kill -9."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import CommandLine, kill9, pids, until
from scripted_server import Say, Stall, scripted

from aip.errors import Denied

pytestmark = pytest.mark.ray

EXAMPLE = Path(__file__).with_name("agents_support")


def calls(name: str, **arguments: object):
    """A call of the offered tool whose name ends so."""

    def answer(request):
        [tool] = [
            one["function"]["name"] for one in request["tools"] if one["function"]["name"].endswith(name)
        ]
        return Say(calls=((tool, arguments),))

    return answer


def copy_for(url: str, folder: Path) -> Path:
    shutil.copytree(EXAMPLE, folder / "support")
    for plan in (folder / "support").glob("*.yaml"):
        plan.write_text(plan.read_text().replace("http://127.0.0.1:8080/v1", url))
    return folder / "support"


def test_a_refund_is_denied_then_approved_and_paid_once_despite_a_kill(platform, home, tmp_path):
    aip = CommandLine(home)
    script = (
        calls("get_current_time", timezone="UTC"),
        calls("order", order_id="A17"),
        calls("refund", order_id="A17", usd=80),
        calls("refund", order_id="A17", usd=60),
        Stall(),
        Say("60 USD are on their way."),
    )
    with scripted(*script) as model:
        run = platform.submit(copy_for(model.url, tmp_path) / "plan.yaml", {"say": "My lamp A17 is broken."})
        [gate] = until(lambda: platform.run(run)["gates"])
        assert (gate["capability"], gate["arguments"]) == ("refund", {"order_id": "A17", "usd": 80})
        with pytest.raises(Denied):
            platform.decide(run, gate["task"], True, by="user:stranger", role="admin")
        aip("approve", run, "--deny", "--comment", "60 at most")
        [gate] = until(lambda: platform.run(run)["gates"])
        assert gate["arguments"]["usd"] == 60
        assert "60 at most" in model.requests[-1]["messages"][-1]["content"]
        aip("approve", run)
        until(lambda: len(model.requests) == 5)
        [cell] = [one["cell"] for one in platform.agents() if f"/{run}.support." in one["address"]]
        kill9(pids(platform)[cell])
        *_, view = platform.watch(run)
        assert view["outputs"] == {"answer": "60 USD are on their way."}, view["error"]
        assert len(model.requests) == len(script)
    assert view["tasks"]["answer"]["attempts"] <= 2
    until(lambda: len(aip.entries(run, "approval.decided")) == 2)
    decided = aip.entries(run, "approval.decided")
    assert sorted((one["detail"]["decision"], one["detail"]["role"]) for one in decided) == [
        ("approve", "role:editor"),
        ("deny", "role:editor"),
    ]
    assert aip("logs", run).count("paid 60") == 1
