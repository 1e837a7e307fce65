"""The backlog of a service in `aip status`, the SDK, the console's routes and the metrics."""

import asyncio
import json
import threading

from fastapi.testclient import TestClient
from test_embedded import typed, until

import aip
from aip.actors.clients.backlog import BacklogClient
from aip.errors import PlatformUnavailable
from aip.gateway.on_demand import OnDemand
from aip.testing import application

may_end = threading.Event()


class Packer(aip.Agent):
    @aip.capability
    async def pack(self) -> None:
        await asyncio.to_thread(may_end.wait, 100)

    @aip.capability
    async def remind(self, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, {}, "pack", after="3d")


PLAN = {"metadata": {"name": "shop.eu"}, "agents": {"packer": Packer, "reminder": Packer}}


def counts(row):
    return row["ready"], row["running"], row["waiting"]


def console(home, project):
    key = json.loads(typed(home, "project", "key", project, "--role", "viewer", "-o", "json"))["key"]
    return TestClient(OnDemand(home), headers={"Authorization": f"Bearer {key}"})


def test_a_services_backlog_is_shown_everywhere_and_only_to_its_project(monkeypatch):
    with application(plan=PLAN) as app:
        platform, home = app.platform, app.platform.home
        try:
            assert platform.status()["backlog"] == []
            platform.call("shop.eu.reminder/a", "remind")
            ids = [platform.send("shop.eu.packer/a", {}, "pack") for _ in range(4)]
            app.wait_for(ids[0], "working")
            (row,) = platform.status()["backlog"]
            assert (row["project"], row["service"], counts(row)) == ("default", "shop.eu", (3, 1, 1))
            assert {name: counts(agent) for name, agent in row["agents"].items()} == {
                "shop.eu.packer": (3, 1, 0),
                "shop.eu.reminder": (0, 0, 1),
            }
            app.skip("1m")
            (row,) = json.loads(typed(home, "status", "-o", "json"))["backlog"]
            assert row["oldest_s"] >= 60
            table = typed(home, "status")
            assert [line.split()[1:3] for line in table.splitlines() if line.startswith("shop.eu")] == [
                ["(all)", "3"],
                ["shop.eu.packer", "3"],
                ["shop.eu.reminder", "0"],
            ]
            until(lambda: 'service="default/shop.eu"} 3' in typed(home, "metrics"))

            typed(home, "project", "create", "acme")
            with console(home, "acme") as other:
                assert other.get("/v1/status").json()["backlog"] == []
            with console(home, "default") as own:
                assert counts(own.get("/v1/status").json()["backlog"][0]) == (3, 1, 1)
                assert counts(own.get("/v1/services?backlog=true").json()[0]["backlog"]) == (3, 1, 1)

                async def is_down(*_):
                    raise PlatformUnavailable("the broker does not answer")

                with monkeypatch.context() as patch:
                    patch.setattr(BacklogClient, "retrying", is_down)
                    assert "backlog  unknown" in typed(home, "status")
                    assert own.get("/v1/services?backlog=true").json()[0]["backlog"] is None
        finally:
            may_end.set()
        app.wait_for(ids[-1])
        assert counts(platform.status()["backlog"][0]) == (0, 0, 1)
