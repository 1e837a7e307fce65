"""The audit log on a real platform: what an agent wrote and what it sent is found, proved, and forgotten."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from ray_kit import CommandLine, contents, until

pytestmark = pytest.mark.ray

AGENTS = """
import aip


class Clerk(aip.Agent):
    @aip.capability
    async def welcome(self, address: str, ctx: aip.Context) -> str:
        await ctx.note("mail.sent", {"template": "welcome"}, person=address, personal={"name": "Ada Lovelace"})
        return await ctx.call("scribe", "copy", {"text": "dear Ada"})


class Scribe(aip.Agent):
    @aip.capability
    async def copy(self, text: str) -> str:
        return text
"""
PLAN = """apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
agents:
  clerk: {use: "agents:Clerk"}
  scribe: {use: "agents:Scribe"}
tasks:
  first: {agent: clerk, capability: welcome, with: {address: ada@example.org}}
"""


def test_an_agents_note_is_read_and_erased_and_its_messages_are_proved(platform, tmp_path):
    """U1."""
    aip = CommandLine(platform.home)

    def asked(*words):
        return json.loads(aip("audit", "query", "--run", run, *words, "-o", "json"))

    def personal():
        (entry,) = asked("--kind", "note.mail.sent")
        assert (entry["detail"]["said"], entry["detail"]["run"]) == ({"template": "welcome"}, run)
        return entry["detail"]["personal"]

    Path(tmp_path / "agents.py").write_text(AGENTS)
    Path(tmp_path / "plan.yaml").write_text(PLAN)
    run = aip("submit", tmp_path / "plan.yaml", "--detach").strip()
    until(lambda: platform.run(run)["state"] == "succeeded")
    assert personal() == {"of": "ada@example.org", "values": {"name": "Ada Lovelace"}}

    (copied,) = until(lambda: [one for one in asked("--messages") if one["detail"]["capability"] == "copy"])
    log = platform.home.audit
    key = (log / "audit.vkey").read_text().strip()
    until((log / "audit.checkpoint").exists)
    until(lambda: int((log / "audit.checkpoint").read_text().splitlines()[1]) > copied["index"])
    proof = tmp_path / "message.tlog-proof"

    def proved():
        found = json.loads(aip("audit", "verify-export", proof, "--trust", key, "-o", "json"))
        assert {**found["message"], "payload_salt": copied["detail"]["payload_salt"]} == copied["detail"]

    aip("audit", "prove", copied["index"], "--message", copied["detail"]["id"], "--out", proof)
    proved()
    aip("audit", "erase", "ada@example.org", "--yes")
    assert personal() == "erased"
    assert json.loads(aip("audit", "verify", "-o", "json"))["ok"]
    proved()
    assert not any(b"Lovelace" in data for data in contents(log).values())
