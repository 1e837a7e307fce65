"""In a sandbox, a doubt is not freed while its effect runs, and `verify` is refused (E3)."""

import asyncio
import random

import pytest
import pytest_asyncio
from sandbox_kit import here, needs_container

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.errors import UsageError

AGENTS = """
import threading

import aip

is_reached, is_open = threading.Event(), threading.Event()


def pay() -> None:
    is_reached.set()
    is_open.wait()


class Till(aip.Agent):
    @aip.capability
    async def function(self, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay, timeout_s=0.1)

    @aip.capability(effect=True, timeout_s=0.5)
    def whole(self) -> None:
        pay()

    @aip.capability
    def open(self) -> bool:
        is_open.set()
        return is_reached.is_set()

    @aip.capability
    async def verified(self, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay, verify=pay)


class Verified(aip.Agent):
    @aip.capability(effect=True, verify=pay)
    def whole(self) -> None: ...
"""
pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    needs_container()
    (made := tmp_path_factory.mktemp("doubts")).chmod(0o755)
    (made / "tills.py").write_text(AGENTS)
    return made


def inspected(folder, entry: str):
    return asyncio.to_thread(inspect_sandboxed, folder, [entry], here(), Demand(), random.Random(1))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def p(folder):
    ((entry, manifest),) = (await inspected(folder, "tills:Till")).items()
    till = aip.testing.configured(Sandboxed, "till", entry=entry, code_root=str(folder), manifest=manifest)
    async with aip.testing.platform(till) as running:
        yield running


async def until(condition):
    while not (value := condition()):
        await asyncio.sleep(0.01)
    return value


async def cut_off(p, agent: str, capability: str) -> str:
    with pytest.raises(aip.EffectInDoubt) as raised:
        await p.call(agent, capability)
    return raised.value.details["doubt"]


async def test_the_doubt_of_a_function_is_freed_only_after_its_end(p):
    id = await cut_off(p, "till/a", "function")
    with pytest.raises(UsageError, match="still running"):
        p.resolve_effect(id, False)
    await p.call("till/a", "open")
    await until(lambda: not p.checkpoints.table.doubts[id].is_running)
    p.resolve_effect(id, False)


async def test_the_thread_of_a_capability_ends_with_its_sandbox_before_the_doubt(p, monkeypatch):
    monkeypatch.setattr("aip.compute.sandbox.sandbox.CANCEL_S", 0.2)
    p.resolve_effect(await cut_off(p, "till/b", "whole"), False)
    assert await p.call("till/b", "open") is False  # This is a new process.


async def test_verify_is_refused(p, folder):
    for attempt in p.call("till/c", "verified"), inspected(folder, "tills:Verified"):
        with pytest.raises(aip.AIPError, match="does not work in a sandbox"):
            await attempt
