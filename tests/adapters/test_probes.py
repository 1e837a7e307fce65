"""Q17: during an outage, an attempt probes the cause before it starts code again that has no record."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from nesting_kit import KINDS, Basket, ledger, obedient
from vendor_kit import running, vendors

import aip
from aip.errors import AIPError, to_record
from aip.messaging import State, retries
from aip.messaging.states import MessageProgress
from aip.models.errors import Rejected, Unreachable
from aip.runtime.outages import PROBE
from aip.runtime.turns.probe import PROMPT
from aip.testing import ScriptedModel, TestPlatform, configured, platform

ASKED = {"messages": [{"role": "user", "content": "[]"}]}


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    ledger.clear()
    with vendors(monkeypatch):
        yield


class Model(ScriptedModel):
    def __init__(self) -> None:
        super().__init__("writer", *[self.reply] * 50, serves=["*"])
        self.is_down, self.to_probe = True, "OK"

    def reply(self, request: Any) -> Any:
        if self.is_down:
            return Unreachable("503")
        return self.to_probe if request["messages"][-1]["content"] == PROMPT else obedient(request)


async def attempt(p: TestPlatform, capability: str, last: AIPError | None = None) -> Any:
    """The answer or the error, with the labels that the broker gives it after `last`."""
    progress = MessageProgress(State.WORKING, 0.0, error=last and to_record(last), probes_until=1.0)
    fields = {"idempotency_key": "work", "labels": tuple(retries.probe_labels(progress, 0.0))}
    try:
        return await p.call("app/a", capability, fields=fields)
    except AIPError as error:
        return error


async def asks(ctx: aip.Context) -> str:
    ledger.append(("start", ""))
    assert PROBE not in ctx.labels
    return (await ctx.call("models.writer", "chat", ASKED))["text"]


async def streams(ctx: aip.Context) -> Any:
    ledger.append(("start", ""))
    return [one async for one in ctx.stream("models.writer", "chat_stream", ASKED)]


def with_framework(kind: str) -> Any:
    async def program(_: aip.Context) -> str:
        ledger.append(("start", ""))
        return await KINDS[kind]("[]", Basket())

    return program


class Helper(aip.Agent):
    @aip.capability
    async def ask(self, ctx: aip.Context) -> str:
        return await asks(ctx)


@pytest.mark.parametrize(
    ("capability", "program"),
    [
        ("plain", asks),
        ("plain", streams),
        *(("plain", with_framework(kind)) for kind in ("openai", "pydantic", "langchain", "sync-graph")),
        ("durable", with_framework("by-hand")),
        ("durable", lambda ctx: ctx.step("ask", asks, ctx)),
        ("durable", lambda ctx: ctx.call("helper/a", "ask")),
    ],
)
async def test_the_code_does_not_start_while_the_probe_fails(capability: str, program: Any) -> None:
    async with platform(
        running(program), configured(Helper, "helper"), model := Model(), untrusted="allow"
    ) as p:
        outcome = None
        for _ in range(4):
            outcome = await attempt(p, capability, outcome)
            assert (type(outcome), len(ledger)) == (Unreachable, 1)
        model.is_down = False
        assert not isinstance(await attempt(p, capability, outcome), AIPError)
    assert len(ledger) == 2


async def test_durable_code_that_asks_the_model_itself_needs_no_probe() -> None:
    async with platform(running(asks), model := Model(), untrusted="allow") as p:
        await attempt(p, "durable", await attempt(p, "durable"))
    assert [one["messages"] for one in model.requests] == [ASKED["messages"]] * 2


async def test_a_model_that_rejects_the_probe_is_up() -> None:
    async with platform(running(asks), model := Model(), untrusted="allow") as p:
        error = await attempt(p, "plain")
        model.is_down, model.to_probe = False, Rejected("too short", status=400)
        assert (await attempt(p, "plain", error)).startswith("Done")


@pytest.mark.parametrize(
    "details",
    [{"restarts": "app@older"}, {"callee": 7}, {"callee": ["x" * 5_000, "chat"]}, {"wanted": "all"}],
)
async def test_other_code_and_an_unreadable_cause_skip_the_probe(details: Any) -> None:
    async with platform(running(asks), model := Model(), untrusted="allow") as p:
        error = await attempt(p, "plain")
        error.details.update(details)
        await attempt(p, "plain", error)
    assert (len(ledger), PROMPT in json.dumps(model.requests)) == (2, False)
