"""A context never gives a wrong amount in silence, and never carries one person's data to another."""

from __future__ import annotations

import contextlib
import sqlite3
import types
from dataclasses import dataclass

import pydantic_ai
import pytest
from pydantic import BaseModel
from pydantic_ai.ui import StateDeps
from vendor_kit import running, vendors

import aip
from aip.adapters.pydantic_ai import agent_of
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import ScriptedModel, configured, platform, tool_call

store = types.SimpleNamespace()


@pytest.fixture(autouse=True)
def vendor(monkeypatch):
    vars(store).update(usd=100, paid=[], tickets=[])
    with vendors(monkeypatch):
        yield


@dataclass
class Deps:
    usd: int = 0
    tickets: list | None = None
    db: aip.Service[sqlite3.Connection | None] = None


async def spend(ctx: pydantic_ai.RunContext[Deps], usd: int) -> str:
    if usd > ctx.deps.usd:
        return "too little money"
    store.usd = ctx.deps.usd = ctx.deps.usd - usd
    store.paid.append(usd)
    return "spent"


def desk(*calls):
    agent = pydantic_ai.Agent(deps_type=Deps, tools=[spend])
    kind = agent_of(agent, context=lambda ctx: Deps(store.usd, store.tickets))
    script = (entry for call in calls for entry in (call, "Done."))
    return platform(configured(kind, "desk"), ScriptedModel("writer", *script), untrusted="allow")


def say(p, chat="one"):
    return p.call(f"desk/{conversation_key('user:test', chat)}", "ask_stream", prompt="Hello.", history=[])


async def test_a_balance_that_the_tool_has_saved_stops_nothing():
    async with desk(*(tool_call("spend", usd=usd) for usd in (30, 20, 10))) as p:
        for _ in range(3):
            await say(p)
    assert (store.paid, store.usd) == ([30, 20, 10], 40)


def across_an_approval(program, tmp_path, *calls, **options):
    (tmp_path / "rules.yaml").write_text(
        "rules: [{capability: charge, then: approval}]\nuntrusted: {trusted: [app.*]}"
    )
    model = ScriptedModel("writer", *map(tool_call, calls), "Over.", serves=["*"])
    return platform(running(program), model, policy=tmp_path, approver=lambda _: True, **options)


class Cart(BaseModel):
    usd: int = 100


async def test_the_state_of_state_deps_is_restored(tmp_path):
    async def coupon(ctx: pydantic_ai.RunContext[object]) -> int:
        ctx.deps.state.usd -= 30
        return 30

    async def charge(ctx: pydantic_ai.RunContext[object]) -> None:
        store.paid.append(ctx.deps.state.usd)

    async def program(ctx):
        await pydantic_ai.Agent("openai:gpt-4o", tools=[coupon, charge]).run("Go.", deps=StateDeps(Cart()))

    async with across_an_approval(program, tmp_path, "coupon", "charge") as p:
        await p.call("app/a", "durable")
    assert store.paid == [70]


@pytest.mark.matrix
@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("begins", ["select 1", "insert into book values ('visit')"])
async def test_a_replay_stops_after_a_tool_that_has_left_its_transaction_open(commits, begins, tmp_path):
    async def book(ctx: pydantic_ai.RunContext[Deps]) -> None:
        ctx.deps.db.execute("insert into book values ('return')")

    async def commit(ctx: pydantic_ai.RunContext[Deps]) -> None:
        ctx.deps.db.commit()

    async def charge() -> None:
        store.paid.append(1)

    async def program(ctx):
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as db, db:
            db.execute("create table if not exists book (what)")
            db.execute(begins)
            await pydantic_ai.Agent("openai:gpt-4o", tools=[book, commit, charge]).run(
                "Go.", deps=Deps(db=db)
            )

    calls = "book", *["commit"] * commits, "charge"
    async with across_an_approval(program, tmp_path, *calls) as p:
        with (
            contextlib.nullcontext() if commits else pytest.raises(StepsDiverged, match="tool book has left")
        ):
            await p.call("app/a", "durable")
    assert store.paid == [1] * commits


async def test_a_replay_stops_if_it_adds_the_question_to_its_own_history_again(tmp_path):
    import agents

    history = []

    async def program(ctx):
        history.append({"role": "user", "content": "Pay."})
        tool = agents.function_tool(lambda: store.paid.append(1), name_override="charge")
        await agents.Runner.run(agents.Agent(name="shop", model="gpt-4o", tools=[tool]), list(history))

    async with across_an_approval(program, tmp_path, "charge") as p:
        with pytest.raises(StepsDiverged):
            await p.call("app/a", "durable")
    assert store.paid == []
