"""On Ray, an item has its callees' costs, and the platform's owner retries it with fixed code through a gateway (R8″)."""

import time

import pytest
from fastapi.testclient import TestClient

from aip.client import Place, RemotePlatform
from aip.client.interface import whoami
from aip.errors import Unavailable
from aip.gateway.app import application
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

pytestmark = [pytest.mark.ray, pytest.mark.nightly]

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: postage}
agents:
  packer: {use: "postage:Packer"}
  scale: {use: "postage:Scale", isolation: process}
tasks:
  send: {for_each: [1, 2, 3], allow_failures: 2, retry: {attempts: 1}, agent: packer, capability: send, with: {kg: "${{ item }}"}}
"""
CODE = """
import aip

class Scale(aip.Agent):
    @aip.capability
    async def weigh(self, ctx: aip.Context, kg: int) -> None:
        await ctx.spend(usd_micro=100 * kg)

class Packer(aip.Agent):
    @aip.capability
    async def send(self, ctx: aip.Context, kg: int) -> str:
        await ctx.call("scale", "weigh", {"kg": kg})
        assert kg == 1
        return "sent"
"""


def test_the_owner_retries_an_item_with_fixed_code_through_a_gateway(platform, tmp_path):
    (tmp_path / "plan.yaml").write_text(PLAN)
    (tmp_path / "postage.py").write_text(CODE)
    run = platform.submit(tmp_path / "plan.yaml", {})
    assert [*platform.watch(run)][-1]["state"] == "succeeded"
    (tmp_path / "postage.py").write_text(CODE.replace("assert kg == 1", "pass"))
    with TestClient(application(platform.home), "http://localhost") as web:

        def admin(person):
            record, key = mint(DEFAULT, Role.ADMIN, person, time.time())
            with ProjectStore(platform.home).changed(lambda changes: None) as page:
                page.add_key(record)
            return RemotePlatform(Place("http://localhost", key), transport=web._transport)

        with pytest.raises(Unavailable, match="only the platform's owner"):
            admin("user:olga").retry(run, "send", items=[2], current_code=True)
        owner = admin(whoami())
        assert owner.retry(run, "send", items=[2], current_code=True)["has_new_code"]
        assert [*platform.watch(run)][-1]["state"] == "succeeded"
        rows = [(row["state"], row["usd_micro"]) for row in owner.items(run)["items"]]
        assert rows == [("succeeded", 100), ("failed", 200), ("succeeded", 300)]  # A task pays a spend once.
        assert owner.export_items(run, tmp_path / "sent.csv", state="succeeded")["rows"] == 2
