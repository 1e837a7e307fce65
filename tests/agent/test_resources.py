"""A resource is loaded once in a process, belongs to no turn, and is closed at the end."""

import asyncio
import functools
import os
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar

import pytest

import aip
from aip.agent.resources import close_loop_resources, close_process_resources
from aip.testing import platform

OF_CALLER = ContextVar("of_caller", default="nobody")


def loaders(log, before=lambda: None):
    def begin():
        log.append(f"load for {OF_CALLER.get()}")
        before()
        return object()

    def generator():
        yield begin()
        log.append("close")

    async def coroutine():
        return await asyncio.to_thread(begin)

    async def async_generator():
        yield await coroutine()
        await asyncio.sleep(0)
        log.append("close")

    return {
        "function": begin,
        "generator": generator,
        "coroutine": coroutine,
        "async generator": async_generator,
    }


@pytest.fixture(params=loaders([]))
def kind(request):
    yield request.param
    close_process_resources()


async def test_a_crowd_shares_one_load_that_outlasts_its_first_user(kind):
    log, may_end = [], threading.Event()
    model = aip.resource(loaders(log, may_end.wait)[kind])
    OF_CALLER.set("ada")
    first, *others = [asyncio.create_task(model.get()) for _ in range(200)]
    while not log:
        await asyncio.sleep(0.001)
    first.cancel()
    may_end.set()
    assert len({*await asyncio.gather(*others), await model.get()}) == 1
    assert log == ["load for nobody"]
    await close_loop_resources()
    close_process_resources()
    assert log[1:] == ["close"] * ("generator" in kind)


async def test_a_failed_load_reaches_its_users_and_is_tried_again(kind):
    errors = [aip.Outage("registry")]

    def fail_once():
        if errors:
            raise errors.pop()

    model = aip.resource(loaders(log := [], fail_once)[kind])
    outcomes = await asyncio.gather(model.get(), model.get(), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [aip.Outage] * 2
    assert await model.get() is await model.get()
    assert len(log) == 2


def test_only_the_value_of_a_plain_loader_is_shared_between_loops(kind):
    model = aip.resource(loaders(log := [])[kind])
    is_shared = asyncio.run(model.get()) is asyncio.run(model.get())
    assert is_shared == (kind in ("function", "generator"))
    assert log.count("close") == 2 * (kind == "async generator")


def test_threads_share_one_load():
    model = aip.resource(loaders(log := [])["function"])
    with ThreadPoolExecutor(8) as pool:
        assert len({*pool.map(lambda _: model.get_blocking(), range(64))}) == len(log) == 1


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_child_loads_its_own():
    owner = aip.resource(lambda: os.getpid())  # noqa: PLW0108
    assert owner.get_blocking() == os.getpid()
    if not (child := os.fork()):
        os._exit(int(owner.get_blocking() != os.getpid()))
    assert os.waitpid(child, 0)[1] == 0


@aip.resource
def forest():
    return [[row] for row in range(30_000)]  # This is more than a fingerprint of state covers.


def test_a_resource_is_pickled_without_its_value():
    forest.get_blocking()
    assert pickle.loads(pickled := pickle.dumps(forest)) is forest
    assert len(pickled) < 200


async def test_misuse_is_refused_with_the_cure():
    with pytest.raises(aip.UsageError, match="without arguments"):
        aip.resource(lambda path: path)
    with pytest.raises(aip.UsageError, match="another decorator"):
        aip.resource(contextmanager(loaders([])["generator"]))
    with pytest.raises(aip.UsageError, match="block the event loop"):
        forest.get_blocking()
    with pytest.raises(aip.UsageError, match="not a function"):
        forest()


@functools.cache
def cached():
    return [0.1]


@functools.cache
def cached_by(text):
    return [0.1]


class Fraud(aip.Agent):
    @aip.capability
    async def hold(self) -> None:
        self.model = await forest.get()

    @aip.capability
    async def score(self, how: str, ctx: aip.Context) -> None:
        await ctx.data_labels("secret")
        match how:
            case "resource":
                (await forest.get())[0].append("used")
            case "cache":
                cached()
            case "cache with arguments":
                cached_by("the bid")

    @aip.capability
    async def labels(self, ctx: aip.Context) -> list[str]:
        return list(await ctx.data_labels())


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("how", ["resource", "cache", "cache with arguments"])
async def test_only_what_a_turn_could_pass_data_to_carries_its_label(how, is_held, tmp_path):
    for cache in cached, cached_by:
        cache.cache_clear()
    (tmp_path / "rules.yaml").write_text("rules: []")

    class Fresh(Fraud):
        pass

    async with platform(Fresh, policy=tmp_path) as p:
        await p.call("fresh/a", "hold" if is_held else "labels", fields={"conversation": "eve"})
        await p.call("fresh/a", "score", how=how, fields={"conversation": "ada"})
        labels = await p.call("fresh/a", "labels", fields={"conversation": "bob"})
    assert labels == ["secret"] * (how == "cache with arguments")


SCRIPT = """
import sys, time
import aip

@aip.resource
def model():
    print("loading")
    time.sleep(float(sys.argv[2]))
    yield 7
    print("model closed")

@aip.resource
async def pool():
    yield 2
    print("pool closed")

class Claim(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context) -> int:
        usd = await model.get() * await pool.get()
        await ctx.effect("pay", print, "paid")
        return usd + await ctx.wait_for_event("bonus")

if __name__ == "__main__":
    plan = {"apiVersion": "aip/v3", "metadata": {"name": "office"}, "agents": {"claim": Claim}}
    with aip.embed(plan, home="home") as platform:
        id = platform.send("office.claim/a", {}, idempotency_key="a")
        if sys.argv[1] == "first":
            while platform.message(id)["state"] in ("accepted", "working"):
                time.sleep(0.02)
        else:
            platform.send_event("bonus", 1)
            print(platform.wait(id))
"""


def test_waiting_work_is_replayed_across_a_slow_load_and_all_is_closed(tmp_path):
    (tmp_path / "office.py").write_text(SCRIPT)

    def life(*arguments):
        command = [sys.executable, "office.py", *arguments]
        return subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, check=True
        ).stdout.splitlines()

    assert life("first", "0") == ["loading", "paid", "pool closed", "model closed"]
    assert life("second", "3") == ["loading", "15", "pool closed", "model closed"]
