"""Kept effects through the real processes of broker and effect gateway, to a server that is not always there."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from messages_kit import Sender, sending
from processes_kit import POOL
from test_effect_gateway import ended, peers_as

from aip.actors.clients.effects import EffectsClient
from aip.actors.effects.process import EffectGateway
from aip.actors.ipc.platform_keys import cell_stamp_key
from aip.actors.launch.ray_head import free_port
from aip.actors.records.run_spec import RunSpec, write_spec
from aip.governance.effects.request_auth import Stamp, signed
from aip.governance.effects.store_and_forward import KeptEffect
from aip.governance.kill import KillOrder
from aip.runtime.delivery.frame_auth import SenderNotAllowed

AGENT, CELL = f"echo@{POOL}/till.1", f"cell-{POOL}-0"
PLAN = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  till: {use: "agents:Echo", effects: [sales]}
tasks:
  sell: {agent: till, capability: echo}
"""
YAML = """
connectors:
  sales:
    connector: http
    allow: [{{url: "http://127.0.0.1:{port}/sales", methods: [GET, POST]}}]
    private: [127.0.0.1/32]
    keep: 1h
"""
encode = msgspec.msgpack.encode


class Shop:
    def __init__(self, sender: Sender, port: int, gateway: EffectGateway) -> None:
        self.gateway = gateway
        self.sender = sender
        self.site = sender.made.site
        self.port = port
        self.bodies: list[bytes] = []
        self.refusals = 0  # Of the next requests, each with a pause of a second.
        self.heard_at: list[float] = []
        self.server: asyncio.Server | None = None

    async def line_up(self) -> None:
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        length = int(head.partition(b"content-length: ")[2].partition(b"\r")[0])
        self.bodies.append(await reader.readexactly(length))
        self.heard_at.append(time.time())
        status = b"429 Later\r\nRetry-After: 1" if len(self.bodies) <= self.refusals else b"200 OK"
        writer.write(b"HTTP/1.1 " + status + b"\r\nContent-Length: 2\r\n\r\nok")
        writer.close()

    async def sell(self, number: int, method: str = "POST") -> Any:
        wish: dict[str, Any] = {"method": method, "url": f"http://127.0.0.1:{self.port}/sales"}
        request = encode(wish | ({"body": str(number)} if method == "POST" else {}))
        now = time.time()
        stamp = Stamp(
            CELL,
            1,
            AGENT,
            1,
            "m-1",
            0,
            now,
            f"{number}{method}",
            "sales",
            f"{number}{method}",
            now + 30,
            run="r-1",
        )
        made = signed(stamp, cell_stamp_key(self.site.home, CELL, 1), request)
        answer = await peers_as(self.site, CELL).request(
            EffectsClient.process, "effect", encode((made, request))
        )
        return msgspec.msgpack.decode(answer)


@asynccontextmanager
async def shop_with(sender: Sender) -> AsyncIterator[Shop]:
    site, port = sender.made.site, free_port()
    write_spec(
        site.home, RunSpec("r-1", PLAN, "plan.yaml", b"", {"till": f"echo@{POOL}"}, [], "user:ada", 0.0)
    )
    (site.home.root / "effects.yaml").write_text(YAML.format(port=port))
    gateway = EffectGateway(site, EffectsClient.process, 1)
    await gateway.open()
    await peers_as(site, CELL).request("checkpoint-0", "activate", encode([(AGENT, CELL, 0, False)]))
    made = Shop(sender, port, gateway)
    yield made
    if made.server is not None:
        made.server.close()
    await ended(gateway)


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    async with sending(tmp_path, monkeypatch) as sender, shop_with(sender) as made:
        yield made


async def test_effects_queued_offline_are_sent_in_order_after_a_broker_restart(shop: Shop) -> None:
    assert [await shop.sell(number) for number in range(5)] == [{"kept": True}] * 5
    listed = await shop.sender.ask("messages")
    assert {(one["sender"], one["recipient"]) for one in listed} == {(AGENT, "effects/sales")}
    shown = await shop.sender.ask("message", id=listed[-1]["message"])
    assert shown["arguments"]["says"] == f"POST http://127.0.0.1:{shop.port}/sales with 1 bytes"
    assert (await shop.sender.ask("kept"))["sales"]["kept"] == 5
    await shop.sender.kill()
    shop.gateway.peers.forget("broker")  # Its connections end with a process.
    await shop.sender.start()
    await shop.line_up()
    await shop.sender.until(listed[0]["message"], "done")
    assert shop.bodies == [b"0", b"1", b"2", b"3", b"4"]
    assert (await shop.sell(5))["status"] == 200
    assert await shop.sell(0) == {"kept": True}
    assert await shop.sender.ask("kept") == {}


async def test_kept_effects_wait_for_the_lift_of_a_kill_order(shop: Shop) -> None:
    for number in range(2):
        await shop.sell(number)
    last, first = (one["message"] for one in await shop.sender.ask("messages"))
    shop.gateway.fence.write(KillOrder("platform", time.time(), "user:ada", "a drill"))
    await shop.line_up()
    await shop.sender.kill()  # The next broker tries at once.
    shop.gateway.peers.forget("broker")
    await shop.sender.start()
    while "kill order" not in str((await shop.sender.ask("message", id=first))["error"]):
        await asyncio.sleep(0.05)
    assert shop.bodies == []
    shop.gateway.fence.write(KillOrder("platform", time.time(), "user:ada", "over", lifted=True))
    await shop.sender.until(last, "done")
    assert shop.bodies == [b"0", b"1"]


async def test_a_get_request_is_not_queued_while_offline(shop: Shop) -> None:
    with pytest.raises(Exception, match="cannot be reached"):
        await shop.sell(1, "GET")
    assert await shop.sender.ask("messages") == []


async def test_only_the_effect_gateway_may_queue_effects(shop: Shop) -> None:
    with pytest.raises(SenderNotAllowed):
        await peers_as(shop.site, CELL).request("broker", "keep", encode([]))
    stamp = Stamp(CELL, 1, AGENT, 1, "m-1", 0, 0.0, "1", "sales", "k", 0.0)
    effect = KeptEffect("a sale", msgspec.Raw(encode({})), "00", 60.0, (), stamp)
    with pytest.raises(SenderNotAllowed):
        await peers_as(shop.site, CELL).request(EffectsClient.process, "send_kept", encode((effect, "")))


async def test_a_kept_effect_costs_no_task_in_the_gateway_and_one_request_to_the_broker(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.sell(0)  # Finds out that the receiver is away.
    loop, costs = asyncio.get_running_loop(), shop.sender.made.costs
    monkeypatch.setattr(loop, "create_task", started := Mock(wraps=loop.create_task))
    costs.clear()
    await shop.sell(1)
    names = [call.args[0].__qualname__ for call in started.call_args_list]
    assert not any(name.startswith("Gateway.") for name in names)
    assert (costs["keep"], costs["begin"], costs["end"]) == (1, 0, 0), "no fsync of the ledger is awaited"


async def test_outcomes_of_kept_effects_go_to_the_ledger_together(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.actors.clients.checkpoints.OUTCOMES_GATHER_S", 60.0)
    costs = shop.sender.made.costs
    for number in (0, 1, 2, 3, 3):  # The last one is repeated before the ledger has its outcome.
        assert await shop.sell(number) == {"kept": True}
    assert (costs["begin_soon"], costs["end_soon"]) == (5, 1)


async def test_a_queued_effect_honours_retry_after(shop: Shop) -> None:
    shop.refusals = 1
    await shop.line_up()
    assert await shop.sell(1) == {"kept": True}
    (kept,) = await shop.sender.ask("messages")
    await shop.sender.until(kept["message"], "done")
    first, second = shop.heard_at
    assert second >= first + 1  # A slow machine only makes it later.
