"""Shipped policies decide on effects that agents perform themselves, in one process with a cell's policy in its guard."""

from __future__ import annotations

import copy
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import aip
from aip.actors.guard.local_policy import LocalPolicy
from aip.errors import ApprovalNeeded, to_record
from aip.governance.policy import rollout
from aip.governance.policy.enforcement import PolicyDenied
from aip.runtime.delivery.placement import AgentFacts
from aip.runtime.executor import Threads
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.turns import own_effect
from aip.runtime.waits import approval_in
from aip.storage.settings import Home
from aip.testing import TestPlatform

SHIPPED = rollout.read(rollout.shipped())
LAPTOP: dict[str, Any] = json.loads(json.dumps(dict(SHIPPED.data)))["aip"]["config"]
STRICT: dict[str, Any] = json.loads((rollout.shipped() / "strict" / "config.json").read_text())
WRITER = AgentFacts(("llm-agent", "writer"))


class Diarist(aip.Agent):
    """Keeps a diary."""

    @aip.capability
    async def write(self, line: str, ctx: aip.Context, key: str | None = None, cost: int = 0) -> int:
        await ctx.spend(usd_micro=cost)

        def append(line: str) -> int:
            diary.append(line)
            return len(diary)

        count: int = await ctx.effect("diary.append", append, line, key=key)
        return count

    @aip.capability
    async def copy(self, lines: list[str], ctx: aip.Context) -> None:
        for line in lines:
            await ctx.effect("copy", diary.append, line, key=line)
            for change in changes:
                await change()

    @aip.capability(effect=True)
    def jot(self, line: str, cost: int) -> None:
        diary.append(line)


class Secrets(aip.Agent):
    @aip.capability
    async def reveal(self) -> str:
        return "1234"


diary: list[str] = []
changes: list[Callable[[], Any]] = []


policies: list[LocalPolicy] = []


@asynccontextmanager
async def governed(
    folder: Path,
    config: Mapping[str, Any],
    known: Callable[[str], AgentFacts] = lambda _: WRITER,
    budget: Mapping[str, int] | None = None,
) -> AsyncIterator[TestPlatform]:
    """A platform on which the shipped rules decide, configured like this."""
    diary.clear()
    home = Home(folder)
    place = rollout.folder(home)
    bundle = rollout.configured(SHIPPED, dict(config))
    rollout.save_versions(
        place, rollout.load_versions(place).stage(rollout.save_bundle(place, bundle)).activate()
    )
    cells: list[Any] = []
    policy = LocalPolicy(
        home, lambda *_: None, lambda _: "cell", known=known, budget=lambda account: left_on(cells, account)
    )
    await policy.open()
    async with aip.testing.platform(
        Diarist, Secrets, checks=[policy.check], budget=budget, untrusted="allow"
    ) as p:
        p.is_service = False  # As in a run, all calls share one session.
        cells += p.cells.values()
        policies[:] = [policy]
        yield p
    policy.close()


def left_on(cells: list[Any], account: str) -> Mapping[str, int]:
    """The rest of an account, by the leases of the cells."""
    leases = (cell.services.budgets._leases.find(account) for cell in cells)
    return next((lease.left_in_all() for lease in leases if lease is not None), {})


def granting(config: Mapping[str, Any], **changes: Any) -> dict[str, Any]:
    return {**copy.deepcopy(dict(config)), **changes}


async def test_an_effect_is_audited_with_the_policy_revision_that_allowed_it(tmp_path: Path) -> None:
    async with governed(tmp_path, LAPTOP) as p:
        assert await p.call("diarist/a", "write", line="x") == 1
        ((agent, begun),) = p.audit.of("effect.begun")
        assert agent == "diarist/a"
        assert begun["policy"] == rollout.configured(SHIPPED, LAPTOP).revision
        assert begun["decision"]


@pytest.mark.parametrize(("left_min", "written"), [(1, ["x"]), (10**6, [])])
@pytest.mark.parametrize("wait", ["intent", "thread"])
@pytest.mark.parametrize("capability", ["write", "jot"])
async def test_a_policy_that_comes_while_an_effect_waits_decides_again(
    tmp_path, monkeypatch, capability, wait, left_min, written
) -> None:
    """E5′."""
    place = rollout.folder(Home(tmp_path))
    newer = granting(LAPTOP, limits={**LAPTOP["limits"], "budget_left_min": {"usd_micro": left_min}})
    owner, name = (own_effect.OwnEffect, "_begin") if wait == "intent" else (Threads, "_take")
    waiting = getattr(owner, name)

    async def reload_and_wait(*given):
        monkeypatch.setattr(owner, name, waiting)
        version = rollout.save_bundle(place, rollout.configured(SHIPPED, newer))
        rollout.save_versions(place, rollout.load_versions(place).stage(version).activate())
        await policies[0]._look()
        return await waiting(*given)

    async with governed(tmp_path, LAPTOP, budget={"usd_micro": 5_000}) as p:
        monkeypatch.setattr(owner, name, reload_and_wait)
        with suppress(PolicyDenied):
            await p.call("diarist/a", capability, line="x", cost=1)
        stopped = p.audit.of("effect.refused" if wait == "intent" else "effect.failed")
        assert (diary, len(stopped)) == (written, 1 - len(written))
        assert not any("may_have_acted" in detail for _, detail in stopped)


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize(("first", "written"), [("a", ["a"]), ("z", ["a", "b"])])
async def test_a_new_denial_stops_an_effect_that_has_the_name_of_its_capability(
    tmp_path, monkeypatch, first, written
):
    """G3."""
    (folder := tmp_path / "newer").mkdir()
    rule = {"name": "no", "capability": "copy", "when": f"call.args.lines[0] == '{first}'", "then": "deny"}
    (folder / "rules.yaml").write_text(json.dumps({"base": "laptop", "rules": [rule]}))

    async def reload():
        rollout.activate(Home(tmp_path), folder)
        await policies[0]._look()

    monkeypatch.setitem(globals(), "changes", [reload])
    async with governed(tmp_path, LAPTOP) as p:
        with suppress(PolicyDenied):
            await p.call("diarist/a", "copy", lines=["a", "b"])
    assert diary == written


async def test_after_reading_a_secret_only_catalogued_effects_run(
    tmp_path: Path,
) -> None:
    async with governed(tmp_path, LAPTOP, lambda _: AgentFacts()) as p:
        await p.call("secrets/a", "reveal")
        with pytest.raises(PolicyDenied, match="labelled secret"):
            await p.call("diarist/a", "write", line="1234")
        assert (diary, p.audit.of("effect.begun")) == ([], [])
        ((_, refused),) = p.audit.of("effect.refused")
        assert (refused["effect"], refused["code"]) == ("diary.append", "refused.policy")
        assert refused["reasons"][0]["rule"] == "sequence.external_after_secret"
        assert refused["input"]["kind"] == "effect"
    entry = {
        "types": ["diarist"], "capabilities": ["diary.append"],
        "external": False, "labels": [], "accepts": [], "refuses": [],
    }  # fmt: skip
    known = granting(LAPTOP, catalogue=[*LAPTOP["catalogue"], entry])
    async with governed(tmp_path / "other", known) as p:
        await p.call("secrets/a", "reveal")
        assert await p.call("diarist/a", "write", line="1234") == 1


async def test_the_strict_policy_allows_effects_only_to_agents_granted_by_name(tmp_path: Path) -> None:
    """E5′."""
    anyone = [{"kinds": ["call"], "types": ["diarist"], "capabilities": ["write"]}]
    roles = {
        "operator": anyone,
        "scribe": [{"kinds": ["effect"], "types": ["own"], "capabilities": ["diary.append"]}],
    }
    asked_only = granting(STRICT, roles=roles)
    async with governed(tmp_path, asked_only) as p:
        with pytest.raises(PolicyDenied, match="may not act through connector own"):
            await p.call("diarist/a", "write", line="x")
    granted = granting(
        asked_only,
        members={"types": {"writer": ["scribe"]}, "principals": {}},
        effects=[{"connectors": ["own"], "actions": ["diary.*"], "types": ["llm-agent"]}],
    )
    async with governed(tmp_path / "granted", granted) as p:
        assert await p.call("diarist/a", "write", line="x") == 1
    async with governed(tmp_path / "another", granted, lambda _: AgentFacts(("llm-agent", "critic"))) as p:
        with pytest.raises(PolicyDenied):
            await p.call("diarist/a", "write", line="x")


async def test_an_effect_does_not_begin_on_a_budget_that_is_nearly_gone(tmp_path: Path) -> None:
    careful = granting(LAPTOP, limits={**LAPTOP["limits"], "budget_left_min": {"usd_micro": 1_000}})
    async with governed(tmp_path, careful, budget={"usd_micro": 5_000}) as p:
        assert await p.call("diarist/a", "write", line="x", cost=2_000) == 1
        with pytest.raises(PolicyDenied, match="usd_micro left"):
            await p.call("diarist/a", "write", line="x", cost=2_500)
        assert [detail["effect"] for _, detail in p.audit.of("effect.refused")] == ["diary.append"]


async def test_an_effect_approval_covers_only_its_idempotency_key(tmp_path: Path) -> None:
    demand = {
        "kinds": ["effect"], "types": ["own"], "capabilities": ["diary.*"], "approvers": ["user:ada"],
        "question": "May it?", "expires": "1h", "scope": "once",
    }  # fmt: skip
    async with governed(tmp_path, granting(LAPTOP, approvals=[demand])) as p:
        with pytest.raises(ApprovalNeeded, match="approval of user:ada") as needed:
            await p.call("diarist/a", "write", line="x", key="k1")
        question = approval_in(to_record(needed.value), "r-test")
        assert question is not None
        assert 'wants to do diary.append (key k1) itself, asked with {"line": "x"' in question.question
        yes = {"labels": ((APPROVED, label([Grant(question.digest, "user:ada")])),)}
        assert await p.call("diarist/a", "write", line="x", key="k1", fields=yes) == 1
        with pytest.raises(ApprovalNeeded):
            await p.call("diarist/a", "write", line="x", key="k2", fields=yes)
