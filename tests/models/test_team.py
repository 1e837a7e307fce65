"""Teams: children of an `LLMAgent`, with a model that never says the same twice."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from model_kit import model
from scripted_server import Say, scripted

import aip
from aip.base.ids import child_key, levels_below, memory_address, name_in_plan
from aip.errors import (
    AgentLost,
    ApprovalNeeded,
    BudgetExceeded,
    InputNeeded,
    InvalidPayload,
    Killed,
    UnknownCapability,
    to_record,
)
from aip.models import LLMAgent
from aip.models.errors import CallLimitReached
from aip.models.team import LOST_MAX, PartSpent
from aip.runtime.guard.approval import APPROVED, Grant, denial, label
from aip.runtime.waits import approval_in
from aip.testing import configured, platform
from aip.testing.local_platform import RUN

words = itertools.count()
seen: list[str] = []
meeting: list[asyncio.Barrier] = []
LARGE = {"prompt_tokens": 2_995, "completion_tokens": 5, "total_tokens": 3_000}


class Worker(LLMAgent):
    """Does the work."""

    model = "writer"
    team = ("worker",)

    @aip.capability
    async def meet(self, prompt: str, ctx: aip.Context) -> str:
        await meeting[0].wait()
        return ctx.agent

    @aip.capability
    async def hang(self, prompt: str) -> None:
        try:
            await meeting[0].wait()
            await asyncio.Event().wait()
        finally:
            seen.append("stopped")

    @aip.capability
    async def crash(self, prompt: str) -> str:
        seen.append("crash")
        if seen.count("crash") <= int(prompt.split()[0]):
            raise AgentLost("its process ended")
        return "alive"

    @aip.capability
    async def check(self, prompt: str, ctx: aip.Context) -> str:
        return await ctx.question("Which colour?", name="colour")

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, prompt: str) -> str:
        seen.append("refund")
        return "refunded"


def obeying(request: dict[str, Any]) -> Say:
    """For `a+b rest` calls the tools a and b with the prompt `rest`; then answers with their results."""
    messages = request["messages"]
    first, _, rest = messages[0]["content"].partition(" ")
    usage = {"usage": LARGE} if "large" in rest else {}
    if len(messages) > 1 or first == "hello":
        return Say(" | ".join(one["content"] for one in messages if one["role"] == "tool") or "hi", **usage)
    return Say(calls=tuple((name, {"prompt": f"{rest} {next(words)}"}) for name in first.split("+")), **usage)


@asynccontextmanager
async def team(tokens: int = 10**6, **config: Any) -> AsyncIterator[Any]:
    seen.clear()
    boss = configured(LLMAgent, "boss", {"model": "writer", "team": ["worker"], **config})
    with scripted(obeying) as server:
        async with platform(boss, Worker, model(server), cells=2, budget={"tokens": tokens}) as p:
            p.requests = server.requests
            yield p


def ask(p: Any, prompt: str, **fields: Any) -> Any:
    return p.call("boss/a", "ask", prompt=prompt, fields={"idempotency_key": "work", **fields})


async def test_children_run_concurrently_as_separate_agents_and_then_stop() -> None:
    meeting[:] = [asyncio.Barrier(3)]
    async with team() as p:
        children = (await ask(p, "worker+worker+worker meet")).split(" | ")
        assert [levels_below(one) for one in set(children)] == [1, 1, 1]
        assert p.spent["tokens"] == 17 * 8
        assert {one: said["said"]["tokens"] for one, said in p.audit.of("note.team.spent")} == dict.fromkeys(
            children, 34
        )
        (tool,) = p.requests[0]["tools"]
        assert tool["function"]["description"] == "Delegate work to worker. Does the work."
        for cell in p.cells.values():
            cell.host.passivate_idle(time.time() + 2)
        while any(":child-" in one for cell in p.cells.values() for one in cell.host.agents):
            await asyncio.sleep(0.01)
        assert any("boss/a" in cell.host.agents for cell in p.cells.values())


@pytest.mark.parametrize(("depth_max", "levels"), [(1, 1), (2, 2), (4, 3)])
async def test_a_child_can_lower_the_depth_and_not_raise_it(depth_max: int, levels: int) -> None:
    async with team(depth_max=depth_max, budget={"tokens": 10**5}) as p:
        answer = await ask(p, "worker " * 6)
        assert answer.startswith("refused: there is no tool 'worker'")
        assert len(p.audit.of("note.team.spent")) == levels


async def test_the_model_reads_that_it_has_too_many_children() -> None:
    async with team(children_max=2) as p:
        answer = await ask(p, "worker+worker+worker hello")
    assert answer.startswith("hi | hi | refused: you have delegated 2 times")


@pytest.mark.parametrize(
    "config", [{"team": {"worker": {"budget": {"tokens": 4_000}}}}, {"budget": {"tokens": 10_000}}]
)
async def test_child_that_exhausts_its_budget_share_fails_and_its_parent_continues(config: Any) -> None:
    meeting[:] = [asyncio.Barrier(1)]
    async with team(**config) as p:
        for _ in range(2):
            answer = await ask(p, "worker meet large")
            assert answer.startswith("error: worker has used up its part of the budget")
        assert p.spent["tokens"] == 9_000


async def test_a_team_never_spends_more_than_the_budget_of_its_ask() -> None:
    """W12."""
    async with team(budget={"tokens": 7_000}, team={"worker": {"budget": {"tokens": 10**5}}}) as p:
        with pytest.raises(PartSpent):
            await ask(p, "worker hello large")
        assert p.spent["tokens"] == 6_000


def restart_ledger(p: Any) -> None:
    """Forget the shares of the budget, as a service does with its oldest ones."""
    for account in sorted((name for name in p._ledger._accounts if "." in name), key=len, reverse=True):
        p._ledger.close(account)


@pytest.mark.parametrize("is_restarted", [True, False])
@pytest.mark.parametrize(
    "config", [{"team": {"worker": {"budget": {"tokens": 10**4}}}}, {"budget": {"tokens": 10**5}}]
)
async def test_a_team_stops_if_its_share_has_been_forgotten(config: Any, is_restarted: bool) -> None:
    async with team(**config) as p:
        with pytest.raises(ApprovalNeeded):
            await ask(p, "worker refund large")
        if is_restarted:
            restart_ledger(p)
        with pytest.raises(aip.AIPError, match="is forgotten" if is_restarted else "needs the approval"):
            await ask(p, "worker refund large")


async def test_a_restart_does_not_renew_the_budget_of_an_ask_for_its_own_model_calls() -> None:
    async with team(budget={"tokens": 4_000}, team=[], tools=["worker.refund"]) as p:
        with pytest.raises(ApprovalNeeded) as raised:
            await ask(p, "refund large")
        restart_ledger(p)
        question = approval_in(to_record(raised.value), RUN)
        assert question is not None
        with pytest.raises(CallLimitReached, match="may use 1,000 tokens"):
            await ask(p, "refund large", labels=((APPROVED, label([Grant(question.digest, "role:editor")])),))
        assert p.spent["tokens"] == 3_000


async def test_the_budget_of_the_whole_work_ends_the_attempt() -> None:
    async with team(4_000, team={"worker": {"budget": {"tokens": 10**5}}}) as p:
        with pytest.raises(BudgetExceeded):
            await ask(p, "worker hello large")


async def test_the_rights_of_a_member_bind_its_descendants() -> None:
    async with team(team={"worker": {"may": ["models.*"]}}) as p:
        assert "was narrowed to other capabilities" in await ask(p, "worker worker refund")
    assert seen == []


@pytest.mark.parametrize(
    "losses",
    [
        1,
        pytest.param(
            LOST_MAX + 1, marks=pytest.mark.xfail(strict=True, reason="The retry stops with StepsDiverged.")
        ),
    ],
)
async def test_a_lost_child_continues_from_its_records(losses: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """W12."""
    monkeypatch.setattr("aip.models.team.LOST_PAUSE_S", 0)
    async with team() as p:
        if losses > LOST_MAX:
            with pytest.raises(AgentLost):
                await ask(p, f"worker crash {losses}")
        assert await ask(p, f"worker crash {losses}") == "alive"
        assert len(p.requests) == 4
        assert len({child for child, _ in p.audit.of("note.team.spent")}) == 1


@pytest.mark.parametrize("is_granted", [True, False])
async def test_the_approval_of_a_grandchild_reaches_the_person_and_the_team_goes_on(is_granted: bool) -> None:
    meeting[:] = [asyncio.Barrier(1)]
    async with team(budget={"tokens": 10**5}) as p:
        with pytest.raises(ApprovalNeeded) as raised:
            await ask(p, "worker worker+meet refund")
        question = approval_in(to_record(raised.value), RUN)
        assert question is not None
        assert question.capability == "refund"
        grants = [Grant(question.digest, "role:editor")] if is_granted else []
        p.answers = {} if is_granted else {question.digest: denial("user:ada", "no")}
        answer = await ask(p, "worker worker+meet refund", labels=((APPROVED, label(grants)),))
        assert answer.startswith("refunded |" if is_granted else "refused: user:ada denied this: no |")
        assert (len(p.requests), seen) == (6, ["refund"] * is_granted)


async def test_the_question_of_a_child_reaches_the_caller() -> None:
    async with team() as p:
        with pytest.raises(InputNeeded):
            await ask(p, "worker check")
        p.answers["colour"] = "red"
        assert (await ask(p, "worker check"), len(p.requests)) == ("red", 4)


@pytest.mark.parametrize("how", ["cancel", "kill"])
async def test_descendants_end_with_their_parent(how: str) -> None:
    meeting[:] = [asyncio.Barrier(3)]
    async with team() as p:
        asking = asyncio.ensure_future(ask(p, "worker+worker worker hang"))
        await meeting[0].wait()
        asking.cancel() if how == "cancel" else p.kill("boss/a")
        with pytest.raises(asyncio.CancelledError if how == "cancel" else Killed):
            await asking
        while Counter(seen) != {"stopped": 2}:
            await asyncio.sleep(0.01)


async def test_a_member_may_name_another_capability_and_a_wrong_one_is_refused() -> None:
    async with team(team=["worker.crash"]) as p:
        assert await ask(p, "worker_crash 0") == "alive"
    async with team(team=["worker.fly"]) as p:
        with pytest.raises(UnknownCapability, match="team: worker has no capability 'fly'"):
            await ask(p, "hello")


@pytest.mark.parametrize(
    "wrong",
    [
        {"team": "worker"},
        {"team": [Worker]},
        {"team": ["tools.git"]},
        {"team": ["capability:ask"]},
        {"team": [""]},
        {"team": {"worker": {"may": ["git"]}}},
        {"depth_max": 5},
    ],
)
def test_wrong_settings_of_a_team_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidPayload, match=next(iter(wrong))):
        configured(LLMAgent, "boss", wrong).make()


def test_a_child_has_the_name_and_the_memory_of_its_member() -> None:
    run = "r-" + "0" * 18
    child = f"worker/{child_key(run, 'helper', 1, 'a' * 16)}"
    assert (name_in_plan(child), memory_address(child)) == ("helper", "memory/helper")
