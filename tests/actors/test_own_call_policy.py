"""G2: an agent calls itself without a grant, and the rules of the policy hold for that call."""

import json
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import aip
from aip.actors.guard.local_policy import LocalPolicy
from aip.errors import ApprovalNeeded
from aip.governance.policy import rollout
from aip.governance.policy.enforcement import PolicyDenied
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.policy.input import Input, Subject, Target
from aip.governance.policy.own_calls import PolicyWithOwnCalls
from aip.storage.settings import Home
from aip.testing import platform

STRICT = json.loads((rollout.shipped() / "strict" / "config.json").read_text())


class Clerk(aip.Agent):
    @aip.capability
    async def work(self, ctx: aip.Context, other: str = "") -> str:
        return await (ctx.call(other, "wire") if other else ctx.call_own("wire"))

    @aip.capability
    async def wire(self) -> str:
        return "sent"


@asynccontextmanager
async def strict(folder: Path, **changes):
    place = rollout.folder(Home(folder))
    bundle = rollout.configured(rollout.read(rollout.shipped()), STRICT | changes)
    rollout.save_versions(
        place, rollout.load_versions(place).stage(rollout.save_bundle(place, bundle)).activate()
    )
    policy = LocalPolicy(Home(folder), lambda *_: None, lambda _: "cell")
    await policy.open()
    async with platform(Clerk, checks=[policy.check]) as p:
        yield p
    policy.close()


async def test_an_agent_needs_no_grant_to_call_itself_but_needs_one_for_a_peer(tmp_path: Path) -> None:
    async with strict(tmp_path) as p:
        assert await p.call("clerk/a", "work") == "sent"
        with pytest.raises(PolicyDenied, match="no rule lets"):
            await p.call("clerk/a", "work", other="clerk/b")


async def test_a_deny_rule_applies_to_a_self_call(tmp_path: Path) -> None:
    required = [{"types": ["clerk"], "capabilities": ["wire"], "attributes": {"desk": "treasury"}}]
    async with strict(tmp_path, attributes=STRICT["attributes"] | {"required": required}) as p:
        with pytest.raises(PolicyDenied, match="requires desk"):
            await p.call("clerk/a", "work")


async def test_an_approval_rule_applies_to_a_self_call(tmp_path: Path) -> None:
    demand = STRICT["approvals"][0] | {"kinds": ["call"], "types": ["clerk"], "capabilities": ["wire"]}
    async with strict(tmp_path, approvals=[demand]) as p:
        with pytest.raises(ApprovalNeeded, match="role:editor"):
            await p.call("clerk/a", "work")


@pytest.mark.parametrize(
    ("condition", "allowed"), [('input.capability == "ask"', True), ('input.capability != "wire"', False)]
)
def test_a_self_call_under_a_policy_without_reasons_is_decided_per_capability(
    tmp_path: Path, condition: str, allowed: bool
) -> None:
    rules = f'package aip\ndefault allow := false\nallow if {condition}\ndecision := {{"allow": allow}}\n'
    (tmp_path / "rules.rego").write_text(rules)
    engine, policy = RegoCppEngine(), PolicyWithOwnCalls()
    engine.load(rollout.read(tmp_path))
    policy.activate(engine)
    own = Input(
        kind="call", subject=Subject(address="clerk/a"), target=Target(address="clerk/a"), capability="wire"
    )
    assert policy.decide(own, id="1").allow is allowed
