"""No record of a turn has the data of other people that its context had before (semantics W28)."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import pickle
import random
import uuid
from collections import Counter, deque
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.tools import ToolRuntime
from pydantic import BaseModel
from vendor_kit import running, vendors

import aip
from aip.adapters import langgraph, openai_agents
from aip.adapters.calls.declared_context import DeclaredContexts
from aip.adapters.pydantic_ai import agent_of
from aip.errors import UsageError
from aip.orchestration.stored_runs.transcript_view import view
from aip.runtime import codec
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import ScriptedModel, configured, platform, play, tool_call

BOB, ADA = "Bob's diagnosis", "Ada's lamp"
CHAT = f"desk/{conversation_key('user:test', 'ada')}"
app = SimpleNamespace()


@dataclass
class Store:
    rows: Any
    done: Any = None


class Ticket(BaseModel):
    text: str
    is_open: bool = True


@pytest.fixture(autouse=True)
def application(monkeypatch):
    vars(app).update(store=Store([BOB]), seen=[])
    with vendors(monkeypatch):
        yield


def assign(function):
    return lambda store: setattr(store, "rows", function(store.rows))


def append(store):
    store.rows.append(ADA)


# Records ----------------------------------------------------------------------------------------------------------------


class Attempt:
    """The rules for contexts, without a framework."""

    def __init__(self, context):
        self.context = context
        turn = SimpleNamespace(keys=SimpleNamespace(refusal=None), is_durable=True, instance=self.agent)
        self.declared = DeclaredContexts(SimpleNamespace(_turn=turn))
        self.declared.start(context)

    agent = aip.Agent()

    def record(self, change):
        (call := self.declared.of_call("tool", "tool", [self.context], None)).begin()
        change(self.context)
        record = call.end()
        call.drop()
        return codec.encode(record)

    def restore(self, encoded):
        self.declared.of_call("tool", "tool", [self.context], None).restore(codec.decode(encoded))
        return self.context


FORMS = {
    "list": ([BOB], append),
    "replaced list": ([BOB], assign(lambda rows: [ADA, *rows])),
    "deque": (deque([BOB], 5), append),
    "tuple": ((BOB,), assign(lambda rows: (*rows, ADA))),
    "set": ({BOB}, lambda store: store.rows.add(ADA)),
    "frozen set": (frozenset({BOB}), assign(lambda rows: rows | {ADA})),
    "text": (BOB, assign(lambda text: f"{text}; {ADA}")),
    "last lines": (f"old\n{BOB}\n", assign(lambda text: text[4:] + ADA)),
    "within a line": (f"The tickets are {BOB}.", assign(lambda text: f"{text[:-1]} and {ADA}.")),
    "joined": ([BOB], assign(lambda rows: ", ".join([*rows, ADA]))),
    "bytes": (bytearray(BOB.encode()), lambda store: store.rows.extend(b"lamp")),
    "map": ({BOB: BOB}, lambda store: store.rows.update(ada=ADA)),
    "replaced map": ({BOB: 1, "b": BOB}, assign(lambda rows: {**rows, ADA: 2})),
    "counter": (Counter([BOB]), assign(lambda rows: rows + Counter([BOB, ADA]))),
    "removed key": ({BOB: 1}, lambda store: store.rows.clear()),
    "reordered map": ({"a": 1, BOB: 2}, lambda store: store.rows.update(a=store.rows.pop("a") + 1)),
    "nested": ({"open": [Store([BOB])]}, lambda store: append(store.rows["open"][0])),
    "replaced object": (Store(BOB), assign(lambda inner: replace(inner, done=ADA))),
    "models": ([Ticket(text=BOB)], assign(lambda rows: [Ticket(text=rows[0].text, is_open=False)])),
    "moved": ([BOB], lambda store: setattr(store, "done", [store.rows.pop()])),
}


@pytest.mark.parametrize(("rows", "change"), FORMS.values(), ids=FORMS)
def test_a_record_has_only_what_its_call_has_added(rows, change):
    first, again = (Store(copy.deepcopy(rows)) for _ in range(2))
    record = Attempt(first).record(change)
    assert b"diagnosis" not in record
    assert Attempt(again).restore(record) == first


@pytest.mark.parametrize("form", ["list", "replaced list", "set", "text", "replaced map"])
def test_a_replay_adds_nothing_twice_and_does_not_bring_erased_data_back(form):
    rows, change = FORMS[form]
    record = Attempt(first := Store(copy.deepcopy(rows))).record(change)
    assert Attempt(copy.deepcopy(first)).restore(record) == first
    with pytest.raises(StepsDiverged, match=r"rows, .* lacks data that it had then"):
        Attempt(Store(type(rows)())).restore(record)


def test_a_sorted_copy_of_a_map_keeps_its_order():
    record = Attempt(Store({BOB: 1, ADA: 2})).record(assign(lambda rows: dict(sorted(rows.items()))))
    assert list(Attempt(Store({BOB: 1, ADA: 2})).restore(record).rows) == [ADA, BOB]


def test_older_records_are_restored():
    field = {"key": ["rows"], "is_new": False, "value": [[BOB, ADA]], "in_place": [[]]}
    assert Attempt(Store([BOB])).restore(codec.encode({"fields": [{"rows": field}]})).rows == [BOB, ADA]


def generated(rng, word, depth=3):
    def text():
        return f"{word}{rng.randrange(99)}" + " and more" * rng.randrange(5)

    def parts():
        return [generated(rng, word, depth - 1) for _ in range(rng.randrange(4))]

    leaves = [text, lambda: rng.randrange(5), lambda: {text(), text()}, lambda: Ticket(text=text())]
    containers = [
        parts,
        lambda: tuple(parts()),
        lambda: dict(zip("abc", parts(), strict=False)),
        lambda: Store(parts(), text()),
    ]
    return rng.choice(leaves + containers * depth)()


def changed(rng, value):
    """Return the value after a random change, which is made in place or in a copy."""
    value = copy.deepcopy(value) if rng.random() < 0.2 else value
    new = generated(rng, "own", 1)
    match value:
        case str():
            return rng.choice([f"{value}\nown", f"own {value}", [value, new]])
        case set():
            value.add(f"own{rng.randrange(9)}")
        case tuple():
            return tuple(changed(rng, list(value)))
        case list() if value and rng.random() < 0.6:
            item = value.pop(rng.randrange(len(value)))
            value += [changed(rng, item)] * (rng.random() < 0.8)
        case list():
            value.insert(rng.randrange(3), new)
        case dict() if rng.random() < 0.6:
            key = rng.choice("abc")
            value[key] = changed(rng, value.get(key))
        case dict():
            value[rng.choice("abcd")] = value.pop(rng.choice("abc"), new)
        case Store():
            value.rows, value.done = rng.sample([changed(rng, value.rows), value.done], 2)
        case Ticket():
            value.is_open = not value.is_open
        case _:
            return new
    return value


def test_generated_changes_are_restored_exactly_from_records_without_the_given_data(thorough):
    for seed in range(1_000 if thorough else 100):
        rng = random.Random(seed)
        first = Attempt(Store(generated(rng, "secret")))
        again = Attempt(copy.deepcopy(first.context))
        for _ in range(4):
            record = first.record(assign(lambda rows, rng=rng: changed(rng, rows)))
            assert b"secret" not in record, seed
            assert again.restore(record) == first.context, seed


# Frameworks -------------------------------------------------------------------------------------------------------------


def tools(annotation, field, change):
    async def add(runtime):
        """Add a ticket."""
        change(getattr(runtime, field))
        return "added"

    async def close(runtime):
        """Close the desk."""
        app.seen.append(pickle.loads(pickle.dumps(getattr(runtime, field).rows)))
        return "closed"

    add.__annotations__ = close.__annotations__ = {"runtime": annotation, "return": str}
    return [add, close]


def of_pydantic(change, **options):
    return agent_of(pydantic_ai.Agent(tools=tools(pydantic_ai.RunContext[object], "deps", change)), **options)


def of_openai(change, **options):
    functions = tools(agents.RunContextWrapper[object], "context", change)
    return openai_agents.agent_of(
        agents.Agent("desk", tools=list(map(agents.function_tool, functions))), **options
    )


def of_langchain(change, **options):
    graph = create_agent(langgraph.plan_model(), tools(ToolRuntime[object], "context", change))
    return langgraph.agent_of(graph, **options)


def by_hand(change, context):
    async def program(ctx):
        agent = pydantic_ai.Agent(
            "openai:gpt-4o", tools=tools(pydantic_ai.RunContext[object], "deps", change)
        )
        deps = await made if asyncio.iscoroutine(made := context(ctx)) else made
        await agent.run("Go.", deps=deps)
        return len(deps.rows)

    return running(program).cls


@pytest.fixture
def desk(tmp_path):
    """A platform whose approver loads the application's store anew, as a restart during the wait would."""
    rules = "rules: [{capability: close, then: approval}]\nuntrusted: {trusted: [desk.*]}"
    (tmp_path / "rules.yaml").write_text(rules)

    def restart(_):
        app.store = Store([BOB])
        return True

    def start(kind, *script):
        model = ScriptedModel(
            "writer", *script or (tool_call("add"), tool_call("close"), "Done."), serves=["*"]
        )
        return platform(configured(kind, "desk"), model, policy=tmp_path, approver=restart)

    return start


def say(p, make=None):
    return (
        p.call(CHAT, "durable") if make is by_hand else p.call(CHAT, "ask_stream", prompt="Go.", history=[])
    )


def stored(p):
    return pickle.dumps((p.steps.table.logs, p.checkpoints.table.snapshot()))


prepend = FORMS["replaced list"][1]
CONTEXTS = {
    "the store itself": (lambda ctx: app.store, prepend, True),
    "a store in a field": (lambda ctx: Store([app.store]), lambda deps: prepend(deps.rows[0]), True),
    "a copy of its list": (lambda ctx: Store(list(app.store.rows)), append, False),
}


@pytest.mark.parametrize(
    "make",
    [
        of_pydantic,
        *(pytest.param(one, marks=pytest.mark.nightly) for one in (of_openai, of_langchain, by_hand)),
    ],
)
@pytest.mark.parametrize(("context", "change", "is_shared"), CONTEXTS.values(), ids=CONTEXTS)
async def test_the_first_change_of_shared_data_stores_nothing_of_another_person(
    make, context, change, is_shared, desk
):
    async with desk(make(change, context=context)) as p:
        if is_shared:
            with pytest.raises(StepsDiverged, match=r"Store\.rows is shared with other turns"):
                await say(p, make)
        else:
            await say(p, make)
            assert (str(app.seen).count(BOB), str(app.seen).count(ADA)) == (1, 1)
        assert b"diagnosis" not in stored(p)


@pytest.mark.parametrize("make", [of_pydantic, by_hand])
async def test_data_that_varies_is_loaded_in_a_step(make, desk):
    async def context(ctx):
        return Store(await ctx.step("load", lambda: [uuid.uuid4().hex]))

    async with desk(make(append, context=context)) as p:
        await say(p, make)
    assert app.seen[0][1:] == [ADA]


async def test_a_saved_transcript_is_played_with_the_data_of_the_application(desk):
    kind = by_hand(append, lambda ctx: Store([BOB]))
    async with desk(kind, tool_call("add"), "Done.") as p:
        await say(p, by_hand)
        (log,) = p.steps.table.logs.values()
    assert await play(configured(kind, "desk"), view(log, whole=True)) == 2


@dataclass
class Notes:
    rows: aip.Kept[list]


async def test_a_kept_field_with_shared_data_is_refused_before_the_model_is_asked(desk):
    async with desk(of_pydantic(append, context=lambda ctx: Notes(app.store.rows))) as p:
        with pytest.raises(UsageError, match=r"Notes\.rows is shared with other turns"):
            await say(p)
        assert b"diagnosis" not in stored(p)


async def test_a_kept_list_is_saved_again_after_each_change(desk):
    kind, table = of_pydantic(append, context=lambda ctx: Notes([])), None
    for calls in (["add", "add"], ["close"]):
        async with desk(kind, *map(tool_call, calls), "Done.") as p:
            p.checkpoints.table = table = table or p.checkpoints.table
            await p.call(CHAT, "ask_stream", prompt="Go.", history=[], fields={"idempotency_key": calls[0]})
    assert app.seen == [[ADA, ADA]]


@pytest.mark.parametrize("make", [of_pydantic, of_openai, of_langchain])
async def test_a_kept_field_has_the_changes_of_a_stopped_turn_and_of_its_repetition(make, desk):
    def stop(request):
        first.cancel()
        return "Too late."

    script = tool_call("add"), stop, tool_call("add"), tool_call("close"), "Done."
    async with desk(make(append, context=lambda ctx: Notes([])), *script) as p:
        first = asyncio.ensure_future(say(p))
        with contextlib.suppress(asyncio.CancelledError):
            await first
        await say(p)
    assert first.cancelled()
    assert app.seen == [[ADA, ADA]]
