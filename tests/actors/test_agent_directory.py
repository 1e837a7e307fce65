"""Outside agents over HTTP: announced, found beside the platform's own, and known to the next registry."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from processes_kit import POOL, processes

from aip.actors.records.deployed_types import TypeRecord
from aip.actors.registry.agent_directory import AgentDirectory
from aip.actors.runs.evidence import outside_marks
from aip.identity.card import Card
from aip.identity.did import did_of
from aip.identity.outside_agents import record_of
from aip.identity.reputation import Beta, Evidence, Factor
from aip.orchestration.parse import parse
from aip.storage.settings import DEFAULT_LIMITS, Home

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: bills}
agents: {clerk: {use: "a2a://partner.example/a2a/clerk"}, other: {use: "a2a://partner.example/a2a/clerk"}}
tasks: {read: {agent: clerk, capability: read}, again: {agent: other, capability: read}}
"""
KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
EVE = did_of(KEY.public_key())


def card(**more: Any) -> bytes:
    capabilities = {"invoice.read": {"doc": "Reads an invoice."}}
    plain = Card(EVE, "clerk/eve", "Knows invoices.", owner=EVE, capabilities=capabilities, **more)
    return json.dumps(plain.signed(KEY, 1_000.0)).encode()


async def test_an_agent_is_announced_found_and_withdrawn_over_http(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with processes(tmp_path, 1, monkeypatch) as made, made.gateway(monkeypatch) as http:
        assert not (tmp_path / "state" / "outside").exists(), "nobody has paid for it yet"
        own = (await http.get("/v1/registry", params={"words": "numbers"})).json()
        assert [(one["agent"], one["is_outside"]) for one in own] == [("waiter/any", False)]
        answer = await http.post("/v1/registry", content=card())
        assert (answer.status_code, answer.json()) == (201, {"agent": EVE, "heartbeat_s": 30.0})
        (hit,) = (await http.get("/v1/registry", params={"capability": "invoice.read"})).json()
        assert (hit["agent"], hit["factors"]) == (EVE, {"words": 1.0, "reputation": 0.5, "liveness": 1.0})
        assert (await http.get(f"/v1/registry/{EVE}")).content == card()
        assert (await http.post(f"/v1/registry/{EVE}/heartbeat")).json()["agent"] == EVE
        assert (await http.post(f"/v1/registry/{EVE}/withdraw")).status_code == 200
        refused = await http.post(f"/v1/registry/{EVE}/heartbeat")
        assert (refused.status_code, refused.json()["hint"]) == (404, "announce it again")
        wrong = await http.post("/v1/registry", content=card().replace(b"Knows", b"Loves"))
        assert (wrong.status_code, wrong.json()["details"]["reason"]) == (401, "signature")
        assert (await http.post("/v1/registry", content=b" " * 2**17)).status_code == 413


async def test_runs_that_use_an_outside_agent_rate_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = "https://partner.example/a2a/clerk"
    plan = parse(PLAN.encode(), "plan.yaml", DEFAULT_LIMITS)
    bad = {"remote@000000000000": {Factor.RELIABILITY: Beta(1.0, 5.0)}}
    marks = outside_marks(
        plan, bad, lambda name, number: f"remote@000000000000/r-{'0' * 18}.{name}.{number}", ""
    )
    assert marks == {record_of(f"{url}/", ""): {Factor.RELIABILITY: Beta(2.0, 10.0)}}, (
        "under both names in the plan"
    )
    async with processes(tmp_path, 1, monkeypatch) as made, made.gateway(monkeypatch) as http:

        async def reputation() -> float:
            (hit,) = (await http.get("/v1/registry", params={"capability": "invoice.read"})).json()
            return float(hit["factors"]["reputation"])

        await http.post("/v1/registry", content=card(endpoints={"a2a": url}))
        assert await reputation() == 0.5
        evidence = Evidence("r-1", "user:ada", time.time(), marks)
        await made.registry._report(evidence)
        assert await reputation() < 0.4


class Noted(list[str]):
    def __call__(self, kind: str, subject: str, detail: Any) -> None:
        self.append(kind)


async def test_a_restarted_registry_keeps_outside_agents_for_a_grace_period(tmp_path: Path) -> None:
    now, noted, types, rated = SimpleNamespace(s=0.0), Noted(), dict[str, TypeRecord](), set[str]()

    def opened() -> AgentDirectory:
        start = asyncio.ensure_future
        return AgentDirectory(
            Home(tmp_path), "a test", start, types, rated, noted, lambda: 2_000.0, lambda: now.s
        )

    def found(directory: AgentDirectory) -> list[str]:
        return [one["agent"] for one in directory.find("", "", "", 10, len(types), lambda record: 0.5)]

    first = opened()
    first.announce("", card(), "user:ada")
    first.announce("", card(), "user:ada")
    assert noted == ["agent.announced"]
    now.s = 1_000.0
    assert found(first) == []
    await first.close()
    second = opened()
    assert found(second) == [EVE]
    manifest = {"doc": "", "capabilities": {"greet": {"doc": ""}}}
    for at, name in enumerate(("greeter@000000000000", f"greeter@{POOL}")):
        types[name] = TypeRecord(name, POOL, manifest, float(at), False)
        assert found(second) == [EVE, "greeter/any"], "only the newest version"
    types.clear()
    assert found(second) == [EVE]
    await second.close()
