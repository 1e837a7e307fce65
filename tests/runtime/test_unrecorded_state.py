"""W21: a change of state counts once or stops the work, whatever the name or the type of its attribute."""

from __future__ import annotations

import array
import asyncio
import dataclasses
import functools
import io
import itertools
import logging
import os
import queue
import threading
import weakref
import zlib
from collections import ChainMap, Counter, UserDict, defaultdict, deque
from collections.abc import Callable
from contextlib import asynccontextmanager
from decimal import Decimal
from typing import Any, NamedTuple

import httpx
import msgspec
import networkx
import numpy
import pytest
from replay_kit import book, note, programs, wait
from requests.structures import CaseInsensitiveDict

import aip
from aip.errors import AgentFailed, InputNeeded
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.inference import state_cache, state_values, state_view, state_watch
from aip.runtime.transcripts import transcript
from aip.testing import platform


class Runner:
    def __init__(self, p: Any) -> None:
        self.p = p

    def work(self, program: Callable, key: str = "work") -> Any:
        programs[:] = [program]
        return self.p.call("shop/a", "work", fields={"idempotency_key": key})

    async def waits(self, program: Callable, key: str = "work") -> None:
        with pytest.raises(InputNeeded):
            await self.work(program, key)

    async def replayed(self, program: Callable) -> Any:
        """Run a program whose code before its wait is replayed twice."""
        await self.waits(program)
        await self.waits(program)
        self.p.answers["go"] = True
        return await self.work(program)

    def visit(self, function: Callable) -> Any:
        """Run a function of the agent in another message."""
        programs[:] = [function]
        return self.p.call("shop/a", "visit")

    def restart(self) -> None:
        for cell in self.p.cells.values():
            cell.host.agents.clear()

    def recorded(self) -> bytes:
        """All entries of the work's records, with their compressed values unpacked."""

        def texts(part: Any) -> list[bytes]:
            if isinstance(part, dict | list):
                items = part.values() if isinstance(part, dict) else part
                return [text for item in items for text in texts(item)]
            return (
                [zlib.decompress(part)]
                if isinstance(part, bytes) and part[:2] == b"x\x01" and len(part) > 8
                else []
            )

        entries = [entry for log in self.p.steps.table.logs.values() for entry in log.entries]
        notes = [entry.note for entry in map(transcript.decode_entry, entries) if hasattr(entry, "note")]
        return b"".join([*entries, *texts([msgspec.msgpack.decode(data) for data in notes])])


@asynccontextmanager
async def shop(makers: dict[str, Callable[[], Any]], **members: Any):
    async def on_start(self, ctx: aip.Context) -> None:
        for name, make in makers.items():
            setattr(self, name, make())

    class Base(aip.Agent):
        @aip.capability(durable=True)
        async def work(self, ctx: aip.Context) -> object:
            return await programs[-1](self, ctx)

        @aip.capability
        async def visit(self) -> object:
            return programs[-1](self)

    book.clear()
    async with platform(type("Shop", (Base,), {"on_start": on_start, **members})) as p:
        yield Runner(p)


class Slotted:
    __slots__ = ("n",)

    def __init__(self) -> None:
        self.n = 0


@dataclasses.dataclass(slots=True)
class Row:
    n: int = 0


class Crm:
    """A client of the author's, which counts its calls."""

    def __init__(self) -> None:
        self.lock, self.n = threading.Lock(), 0


class Tree:
    def __init__(self) -> None:
        self.root, self.n = self, 0


class Basket(list):
    pass


class Kind(NamedTuple):
    make: Callable[[], Any]
    change: Callable[[Any], object]
    count: Callable[[Any], int] = len
    name: str = "value"


def appending(make: Callable[[], Any], name: str = "value") -> Kind:
    return Kind(make, lambda value: value.append(7), name=name)


def adding(make: Callable[[], Any], *path: Any) -> Kind:
    def owner(value: Any) -> Any:
        return functools.reduce(lambda part, key: part[key], path[:-1], value)

    def change(value: Any) -> None:
        owner(value)[path[-1]] += 1

    return Kind(make, change, lambda value: int(owner(value)[path[-1]]))


def counting(make: Callable[[], Any]) -> Kind:
    return Kind(make, lambda value: setattr(value, "n", value.n + 1), lambda value: value.n)


ONCE = {
    "secret's name": appending(list, "pending_auth"),
    "secret within": adding(lambda: {"token": "hunter2", "n": 0}, "n"),
    "deque": appending(deque),
    "bytearray": appending(bytearray),
    "Counter": adding(Counter, "n"),
    "ChainMap": adding(lambda: ChainMap({"n": 0}), "n"),
    "UserDict": adding(lambda: UserDict(n=0), "n"),
    "defaultdict of Decimal": adding(lambda: defaultdict(Decimal), "n"),
    "nested defaultdicts": adding(
        lambda: defaultdict(lambda: defaultdict(lambda: defaultdict(int))), 1, 2, 3
    ),
    "slots": counting(Slotted),
    "dataclass with slots": counting(Row),
    "beside a lock": adding(lambda: {"lock": threading.Lock(), "n": 0}, "n"),
    "author's client": counting(Crm),
}
STOPPED = {
    "numpy": adding(lambda: numpy.zeros(3), 0),
    "numpy in a dict": adding(lambda: {"counts": numpy.zeros(3)}, "counts", 0),
    "numpy's number": adding(lambda: {"n": numpy.float64(0)}, "n"),
    "array": appending(lambda: array.array("i")),
    "subclass of list": appending(Basket),
    "library's map": adding(lambda: CaseInsensitiveDict(n=0), "n"),
    "library's map with new keys": Kind(CaseInsensitiveDict, lambda rows: rows.update({str(len(rows)): 7})),
    "library's graph": Kind(networkx.Graph, lambda graph: graph.add_node(len(graph))),
    "cycle": counting(Tree),
    "list of locks": Kind(list, lambda locks: locks.append(threading.Lock())),
    "dict of clients": Kind(dict, lambda clients: clients.update({len(clients): Crm()})),
    "queue": Kind(queue.Queue, lambda jobs: jobs.put(7), queue.Queue.qsize),
    "asyncio's queue": Kind(asyncio.Queue, lambda jobs: jobs.put_nowait(7), asyncio.Queue.qsize),
    "text buffer": Kind(io.StringIO, lambda text: text.write("x"), lambda text: len(text.getvalue())),
}


def changing(kind: Kind, how: str = "by name") -> Callable:
    async def program(self, ctx):
        value = getattr(self, kind.name)
        if how == "by variable":
            await ctx.step("between", int)
        kind.change(value)
        before = kind.count(value)
        if how == "failing":
            await ctx.step("flaky", lambda: book or 1 / len(note("")))
        await wait(ctx)
        return before, kind.count(getattr(self, kind.name))

    return program


@pytest.mark.parametrize("how", ["by name", "by variable", "failing"])
@pytest.mark.parametrize("name", ONCE)
async def test_a_change_counts_once(name: str, how: str) -> None:
    kind = ONCE[name]
    async with shop({kind.name: kind.make}) as runner:
        if how == "failing":
            with pytest.raises(AgentFailed):
                await runner.work(changing(kind, how))
        assert await runner.replayed(changing(kind, how)) == [1, 1]
        assert b"hunter2" not in runner.recorded()


@pytest.mark.parametrize("name", ONCE)
async def test_a_variable_still_refers_to_the_value_that_another_message_has_changed(name: str) -> None:
    kind = ONCE[name]

    async def program(self, ctx):
        kind.change(value := getattr(self, kind.name))
        await wait(ctx)
        kind.change(value)

    async with shop({kind.name: kind.make}) as runner:
        await runner.waits(program)
        await runner.visit(lambda self: kind.change(getattr(self, kind.name)))
        runner.p.answers["go"] = True
        await runner.work(program)
        assert await runner.visit(lambda self: kind.count(getattr(self, kind.name))) == 3


@pytest.mark.parametrize("how", ["by name", "by variable", "failing"])
@pytest.mark.parametrize("name", STOPPED)
async def test_a_change_that_a_replay_would_repeat_is_taken_back_and_stops_the_work(
    name: str, how: str
) -> None:
    kind = STOPPED[name]
    async with shop({"value": kind.make}) as runner:
        with pytest.raises(AgentFailed if how == "failing" else InputNeeded):
            await runner.work(changing(kind, how))
        runner.p.answers["go"] = True
        for _ in range(2):
            with pytest.raises(StepsDiverged, match=r"self\.value a second time") as raised:
                await runner.work(changing(kind, how))
            assert "ctx.step" in raised.value.hint
            assert await runner.visit(lambda self: kind.count(self.value)) == 1


@pytest.mark.parametrize("name", [*ONCE, *STOPPED])
async def test_a_change_that_a_restart_has_lost_is_made_again(name: str) -> None:
    kind = (ONCE | STOPPED)[name]
    async with shop({kind.name: kind.make}) as runner:
        await runner.waits(changing(kind))
        runner.restart()
        runner.p.answers["go"] = True
        assert await runner.work(changing(kind)) == [1, 1]


@pytest.mark.parametrize("name", STOPPED)
async def test_change_inside_a_step_counts_once(name: str) -> None:
    kind = STOPPED[name]

    async def program(self, ctx):
        async def change():
            kind.change(self.value)

        assert self.value is not None
        await ctx.step("change", change)
        await wait(ctx)
        return kind.count(self.value)

    async with shop({"value": kind.make}) as runner:
        assert await runner.replayed(program) == 1


async def appends(self, ctx):
    self.value.append(7)
    await wait(ctx)


async def extends(self, ctx):
    self.value += [7]
    await wait(ctx)


async def appends_later(self, ctx):
    value = self.value
    await ctx.step("between", int)
    value.append(7)
    await wait(ctx)


@pytest.mark.parametrize("program", [appends, extends, appends_later])
@pytest.mark.parametrize("place", ["class", "slot", "cached property"])
async def test_a_list_that_is_no_ordinary_attribute_is_not_changed_twice(
    place: str, program: Callable
) -> None:
    makers, members = {
        "class": ({}, {"value": []}),
        "slot": ({"value": list}, {"__slots__": ("value",)}),
        "cached property": ({}, {"value": functools.cached_property(lambda _: [])}),
    }[place]
    async with shop(makers, **members) as runner:
        with pytest.raises(StepsDiverged, match=r"self\.value a second time"):
            await runner.replayed(program)
        assert await runner.visit(lambda self: self.value) == [7]


async def test_the_repeated_change_of_a_large_array_is_taken_back_too(monkeypatch) -> None:
    monkeypatch.setattr(state_watch, "PICKLE_BYTES_MAX", 100)
    kind = adding(lambda: numpy.zeros(1_000_000), 0)
    async with shop({"value": kind.make}) as runner:
        with pytest.raises(StepsDiverged, match=r"self\.value"):
            await runner.replayed(changing(kind))
        assert await runner.visit(lambda self: kind.count(self.value)) == 1


async def test_a_counter_of_ids_is_not_advanced_unnoticed() -> None:
    async def program(self, ctx):
        number = next(self.ids)
        await wait(ctx)
        return number

    async with shop({"ids": itertools.count}) as runner:
        with pytest.raises(StepsDiverged, match=r"self\.ids"):
            await runner.replayed(program)


async def test_a_finally_block_that_runs_at_each_wait_changes_an_array_once() -> None:
    async def program(self, ctx):
        try:
            await wait(ctx)
        finally:
            self.value[0] += 1
        return int(self.value[0])

    async with shop({"value": lambda: numpy.zeros(1)}) as runner:
        assert await runner.replayed(program) == 1


@pytest.mark.parametrize("how", ["by name", "failing"])
async def test_a_value_beyond_the_limits_of_the_records_counts_once(how: str, monkeypatch) -> None:
    monkeypatch.setattr(state_values, "VALUE_BYTES_MAX", 1_000)
    kind = Kind(lambda: [os.urandom(2 * state_view.SMALL_BYTES)], lambda rows: rows.append(7))
    async with shop({"value": kind.make}) as runner:
        if how == "failing":
            with pytest.raises(AgentFailed):
                await runner.work(changing(kind, how))
        assert await runner.replayed(changing(kind, how)) == [2, 2]


async def test_the_memory_of_unrecorded_values_is_bounded_and_given_back(monkeypatch) -> None:
    monkeypatch.setattr(state_cache, "_TABLE", table := state_cache._Table())
    monkeypatch.setattr(state_cache, "WORKS_MAX", 3)
    async with shop({"pending_auth": list}) as runner:
        program = changing(ONCE["secret's name"])
        for key in "abcde":
            await runner.waits(program, key)
        assert len(table.works) == 3
        runner.p.answers["go"] = True
        answers = [await runner.work(program, key) for key in "abcde"]
    assert ([after for _, after in answers], table.works, table.size_bytes) == ([5] * 5, {}, 0)


@pytest.mark.parametrize(("name", "stops"), [("by_day", False), ("by_auth", True)])
async def test_a_change_that_a_checkpoint_has_is_not_repeated_after_a_restart(name: str, stops: bool) -> None:
    async def on_start(self, ctx: aip.Context) -> None:
        saved = {day: defaultdict(int, row) for day, row in (ctx.restored or {}).items()}
        self.by_day = self.by_auth = None
        setattr(self, name, defaultdict(lambda: defaultdict(int), saved))

    async def program(self, ctx):
        value = getattr(self, name)
        value["monday"]["ada"] += 1
        before = value["monday"]["ada"]
        await ctx.checkpoint(value)
        await wait(ctx)
        return before, value["monday"]["ada"], value["tuesday"]["bob"]

    async with shop({}, on_start=on_start) as runner:
        await runner.waits(program)
        runner.restart()
        runner.p.answers["go"] = True
        if stops:
            with pytest.raises(StepsDiverged, match=r"self\.by_auth .* name of a secret"):
                await runner.work(program)
        else:
            assert await runner.work(program) == [1, 1, 0]
        assert await runner.visit(lambda self: getattr(self, name)["monday"]["ada"]) == 1


# What must keep working -------------------------------------------------------------------------------------------------


async def test_a_secret_that_another_message_has_replaced_is_not_put_back() -> None:
    async def program(self, ctx):
        self.token = "hunter2"
        self.credentials.append("hunter2")
        await wait(ctx)
        return self.token

    async with shop({"token": str, "credentials": list}) as runner:
        await runner.waits(program)
        await runner.visit(lambda self: setattr(self, "token", "newer"))
        assert b"hunter2" not in runner.recorded()
        runner.p.answers["go"] = True
        assert await runner.work(program) == "newer"


async def test_a_cache_that_forgets_by_itself_is_filled_again() -> None:
    class Cache(dict):
        maxsize = 10

    async def program(self, ctx):
        for key in ("warm", "cold"):
            self.cache.setdefault(key, key.upper())
        await wait(ctx)
        return sorted(self.cache)

    async with shop({"cache": lambda: Cache(warm="WARM")}) as runner:
        await runner.waits(program)
        await runner.visit(lambda self: self.cache.pop("warm"))
        assert await runner.replayed(program) == ["cold", "warm"]


async def test_no_copy_of_a_client_closes_its_connection() -> None:
    class Closing:
        def __init__(self) -> None:
            self.connection, self.user = threading.Event(), ""

        def __del__(self) -> None:
            self.connection.set()

    async def program(self, ctx):
        self.auth.user = "ada"
        await wait(ctx)
        return self.auth.connection.is_set()

    async with shop({"auth": Closing}) as runner:
        assert await runner.replayed(program) is False


async def test_a_token_that_each_attempt_fetches_is_fresh_after_the_wait() -> None:
    tokens = (f"token {number}" for number in itertools.count(1))

    async def program(self, ctx):
        self.token = self.auth["token"] = next(tokens)
        await wait(ctx)
        return self.token, self.auth["token"]

    async with shop({"token": str, "auth": dict}) as runner:
        assert await runner.replayed(program) == ["token 3"] * 2


async def uses_services(self, ctx):
    self.client = self.client or httpx.Client()
    self.session = {"client": Crm(), "nonce": os.urandom(4)}
    self.logger.debug("begins")
    async with self.locks.setdefault("a", asyncio.Lock()), self.slots:
        await wait(ctx)


async def registers_a_waiter(self, ctx):
    self.waiters.append(mine := asyncio.Event())
    self.busy[0] += 1
    try:
        await wait(ctx)
    finally:
        self.waiters.remove(mine)
        self.busy[0] -= 1


async def borrows_a_connection(self, ctx):
    connection = self.pool.pop()
    try:
        await wait(ctx)
    finally:
        self.pool.append(connection)


async def starts_a_task(self, ctx):
    self.tasks.add(task := asyncio.ensure_future(asyncio.sleep(0)))
    task.add_done_callback(self.tasks.discard)
    await wait(ctx)
    await task


async def fills_caches(self, ctx):
    for cache in (self.cache, self.shared):
        cache["price"] = await ctx.step("price", int)
    self.weak["crm"] = crm = Crm()
    self.mask[1] = 1
    await wait(ctx)
    assert self.weak["crm"] is crm


async def sets_and_resets(self, ctx):
    self.mask[0] = 1
    await ctx.step("between", int)
    self.mask[0] = 0
    await wait(ctx)


@pytest.mark.parametrize(
    "program",
    [uses_services, registers_a_waiter, borrows_a_connection, starts_a_task, fills_caches, sets_and_resets],
)
async def test_clients_locks_loggers_and_caches_do_not_stop_the_work(program: Callable) -> None:
    makers = {
        **dict.fromkeys(("client", "session", "locks"), dict),
        **dict.fromkeys(("busy", "mask"), lambda: numpy.zeros(2)),
        "logger": logging.getLogger,
        "slots": lambda: asyncio.Semaphore(2),
        "waiters": list,
        "pool": lambda: [threading.Lock(), threading.Lock()],
        "tasks": set,
        "cache": CaseInsensitiveDict,
        "weak": weakref.WeakValueDictionary,
    }
    async with shop(makers, shared={}) as runner:
        for key in ("first", "second", "first"):
            await runner.waits(program, key)
        await runner.visit(lambda self: (self.cache.clear(), self.shared.clear()))
        runner.p.answers["go"] = True
        for key in ("first", "second"):
            await runner.work(program, key)
        counts = await runner.visit(lambda self: [len(self.waiters), int(self.busy[0]), len(self.pool)])
        assert counts == [0, 0, 2]
