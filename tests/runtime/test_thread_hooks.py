"""`around_tools` surrounds an agent's blocking code in its thread, and never changes the outcome of that code (Z5)."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

import aip
from aip.errors import AgentFailed, EffectFailed, UsageError
from aip.runtime import thread_hooks
from aip.testing import ScriptedModel, platform, tool_call

events = []
ONE_KEY = {"idempotency_key": "one"}
WAYS = ("step", "effect", "to_thread", "run_in_executor", "anyio", "own_pool")


@pytest.fixture(autouse=True)
def no_hooks(monkeypatch):
    monkeypatch.setattr(thread_hooks, "HOOKS", [])
    events.clear()


def work() -> str:
    events.append(("work", threading.get_ident()))
    return "paid"


@contextlib.contextmanager
def noting():
    events.append(("enter", threading.get_ident()))
    yield
    events.append(("exit", threading.get_ident()))


def names():
    return [name for name, _ in events]


def fail_once(*, is_before):
    failures = [ConnectionResetError("the hook's database is gone")]

    @aip.around_tools
    @contextlib.contextmanager
    def flaky():
        if is_before and failures:
            raise failures.pop()
        try:
            yield
        finally:
            if failures:
                raise failures.pop()


class Till(aip.LLMAgent):
    model = "writer"

    @aip.capability
    def look(self) -> str:
        return work()

    @aip.capability(effect=True)
    def pay(self) -> str:
        return work()

    @aip.capability
    def crash(self) -> str:
        raise KeyError("the tool's own error")

    @aip.capability(durable=True)
    async def by(self, way: str, ctx: aip.Context) -> str:
        if way == "step":
            return await ctx.step("work", work)
        if way == "effect":
            return await ctx.effect("work", work)
        return await ctx.step("work", in_a_thread, way)

    @aip.capability(effect=True)
    async def pay_then_look(self) -> str:
        work()
        return await asyncio.to_thread(str)


async def in_a_thread(way: str) -> str:
    if way == "own_pool":
        with ThreadPoolExecutor(2) as pool:
            return await asyncio.wrap_future(pool.submit(work))
    if way == "run_in_executor":
        return await asyncio.get_running_loop().run_in_executor(None, work)
    return await (anyio.to_thread.run_sync if way == "anyio" else asyncio.to_thread)(work)


def till(*script):
    return platform(Till, ScriptedModel("writer", *script))


@pytest.mark.parametrize(
    ("capability", "arguments"), [("look", {}), ("pay", {}), *(("by", {"way": way}) for way in WAYS)]
)
async def test_a_hook_surrounds_blocking_code_once_in_its_thread(capability, arguments):
    aip.around_tools(aip.around_tools(noting))
    async with till() as p:
        assert await p.call("till/a", capability, **arguments) == "paid"
    assert names() == ["enter", "work", "exit"]
    assert len({thread for _, thread in events} - {threading.get_ident()}) == 1


async def test_a_hook_surrounds_a_tool_that_a_model_calls():
    aip.around_tools(noting)
    async with till(tool_call("look"), "Done.") as p:
        await p.call("till/a", "ask", prompt="Look.")
    assert names() == ["enter", "work", "exit"]


async def test_no_hook_surrounds_the_applications_own_jobs():
    aip.around_tools(noting)
    async with till() as p:
        await p.call("till/a", "look")
        events.clear()
        for way in WAYS[2:]:
            await in_a_thread(way)
    assert set(names()) == {"work"}


@pytest.mark.parametrize(("capability", "arguments"), [("pay", {}), ("by", {"way": "effect"})])
async def test_a_hook_that_fails_before_an_effect_leaves_it_undone_and_free_to_retry(capability, arguments):
    fail_once(is_before=True)
    async with till() as p:
        with pytest.raises(EffectFailed, match=r"not begun.*flaky"):
            await p.call("till/a", capability, fields=ONE_KEY, **arguments)
        assert names() == []
        assert await p.call("till/a", capability, fields=ONE_KEY, **arguments) == "paid"
    assert names() == ["work"]


async def test_a_hook_that_fails_within_an_effect_does_not_make_it_repeatable():
    fail_once(is_before=True)
    async with till() as p:
        for _ in range(2):
            with pytest.raises(aip.EffectInDoubt):
                await p.call("till/a", "pay_then_look", fields=ONE_KEY)
    assert names() == ["work"]


@pytest.mark.parametrize(("capability", "arguments"), [("pay", {}), ("by", {"way": "effect"})])
async def test_a_hook_that_fails_after_an_effect_is_only_logged(capability, arguments, caplog):
    fail_once(is_before=False)
    async with till() as p:
        for _ in range(2):
            assert await p.call("till/a", capability, fields=ONE_KEY, **arguments) == "paid"
    assert names() == ["work"]
    assert "the hook's database is gone" in caplog.text


async def test_a_hook_neither_swallows_nor_replaces_the_error_of_a_tool():
    aip.around_tools(lambda: contextlib.suppress(KeyError))
    fail_once(is_before=False)
    async with till() as p:
        with pytest.raises(AgentFailed, match="the tool's own error"):
            await p.call("till/a", "crash")


async def test_a_scoped_session_gives_its_connection_back_after_each_tool(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    session = scoped_session(sessionmaker(engine))

    def count() -> int:
        return session.scalar(text("select 7"))

    @aip.around_tools
    @contextlib.contextmanager
    def removing():
        try:
            yield
        finally:
            session.remove()

    async with platform(count) as p:
        assert await asyncio.gather(*(p.call(f"count/{n}", "count") for n in range(8))) == [7] * 8
        assert engine.pool.checkedout() == 0
    engine.dispose()


def test_anything_but_a_function_that_returns_a_context_manager_is_refused():
    async def coroutine(): ...

    @contextlib.asynccontextmanager
    async def asynchronous():
        yield

    for wrong in (noting(), noting.__wrapped__, coroutine, asynchronous, contextlib.nullcontext(), "text"):
        with pytest.raises(UsageError, match="returns a context manager"):
            aip.around_tools(wrong)
