"""An HTTP status frees a write's key, leaves it in doubt, or is its result (semantics E4, E15)."""

import asyncio
from typing import Any

import pytest
from effects_kit import AGENT, Ring, World

from aip.errors import AIPError, EffectFailed, EffectInDoubt
from aip.governance.effects.platform import CallRefused
from aip.runtime.outages import service_away
from aip.runtime.ports import Claim, Details, TakeClaim
from aip.runtime.state.shared_keys import business_key


async def opened(is_write: bool = True, **config: Any) -> World:
    await (world := World(**config)).activated()
    vars(world.bell).update(keeps=lambda wish: is_write, takes=lambda answer: True)
    return world


async def claimed(world: World) -> str:
    take = TakeClaim("clerk.pay", "A17", Claim(work="w-1", is_effect=True, attempt="1"), ("w-1",), Details())
    return business_key("once:clerk.pay/A17", (await world.checkpoints.claim(AGENT, 1, take)).id, "w-1")


async def ends_of(world: World, status: int, key: str = "k") -> list[Any]:
    """Return the status or the class of the error of two requests under one key. The receiver has recovered for the second."""
    ends: list[Any] = []
    for world.bell.answer in ({"status": status}, {"status": 200}):
        try:
            ends.append((await world.effect(key=key))["status"])
        except AIPError as error:
            ends.append(EffectFailed if isinstance(error, EffectFailed) else type(error))
        world.bell.fails.clear()
    return ends


ENDS = {201: [201, 201], 402: [402, 402], 429: [EffectFailed, 200]}
ENDS |= {status: [EffectInDoubt] * 2 for status in (408, 500, 501, 503)}


@pytest.mark.parametrize("status", ENDS)
async def test_the_status_gives_the_outcome_of_a_write_and_of_any_request_under_a_business_key(status):
    assert await ends_of(await opened(), status) == ENDS[status]
    assert await ends_of(world := await opened(is_write=False), status, await claimed(world)) == ENDS[status]


@pytest.mark.parametrize("status", ENDS)
async def test_a_status_is_the_result_of_a_read_unless_it_shows_an_outage(status):
    ends = [EffectFailed, 200] if status in (429, 503) else [status, status]
    assert await ends_of(await opened(is_write=False), status) == ends


async def test_a_server_error_of_another_platform_frees_no_business_key():
    world = await opened()
    for key, ends in ("k", [EffectFailed, 200]), (await claimed(world), [EffectInDoubt] * 2):
        world.bell.fails["commit"] = CallRefused("the agent has failed", status=502)
        assert await ends_of(world, 200, key) == ends


@pytest.mark.parametrize("fault", ["refused", 429, 503, 500, "silence"])
@pytest.mark.parametrize("kind", ["write", "read", "idempotent"])
async def test_a_fault_is_an_outage_only_if_a_repeat_is_safe(kind, fault, monkeypatch):
    world = await opened(kind != "read", repeat_in_doubt=kind == "idempotent")
    world.bell.answer = {"status": fault, "headers": {"retry-after": "30"}}
    if fault == "refused":
        world.bell.fails["commit"] = EffectFailed("it cannot be reached", is_unreachable=True)
    elif fault == "silence":
        limits, timeout = [], asyncio.timeout
        monkeypatch.setattr(asyncio, "timeout", lambda seconds: limits.append(timeout(seconds)) or limits[-1])

        async def silence(_):
            limits[0].reschedule(0)
            await asyncio.Event().wait()

        monkeypatch.setattr(Ring, "result", silence)
    error = None
    try:
        await world.effect(labels=(("message", "m-1"),))
    except AIPError as raised:
        error = raised
    is_certain = fault in ("refused", 429) or (kind == "read" and fault != 500)
    assert service_away(error) == ("bell" if is_certain or (kind == "idempotent" and fault != 500) else "")
    assert isinstance(error, EffectFailed) == is_certain
    if service_away(error) and isinstance(fault, int):
        assert error.details["retry_after_s"] == 30
    assert (world.checkpoints.table.effect(AGENT, "bell:k")[0] == "failed") == is_certain
