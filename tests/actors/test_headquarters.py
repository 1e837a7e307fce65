"""A site and its headquarters, which is a server on loopback here (semantics K11)."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st
from test_kill_switch_settings import switch, until

from aip.actors.kill import headquarters
from aip.actors.kill.process import KillSwitch
from aip.errors import UsageError
from aip.governance.kill import KillCheck, KillOrder, KillOrders, Level, operations
from aip.governance.kill.lease import SiteAlone
from aip.governance.kill.site import SiteSettings, headquarters_status, stricter_here
from aip.runtime.envelope import Envelope, Kind
from aip.storage.settings.file import section

__all__ = ["switch"]

MESSAGE = Envelope("m-1", Kind.CALL, "client/x", "till@0123456789ab/1", "sell", b"", deadline=0.0)


class Served:
    """Headquarters' gateway."""

    def __init__(self) -> None:
        self.orders: list[KillOrder] = []
        self.keys: set[str] = set()
        self.server: asyncio.Server | None = None
        self.port = 0
        self.answers = 0

    async def open(self) -> None:
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.port = self.server.sockets[0].getsockname()[1]

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        assert head.startswith("GET /v1/kill/orders ")
        self.keys.add(head.partition("Authorization: Bearer ")[2].partition("\r")[0])
        body = msgspec.json.encode({"orders": self.orders})
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        writer.close()
        self.answers += 1

    async def followed(self) -> None:
        """Wait until the site has applied a new answer, which it has when it asks again."""
        before = self.answers
        await until(lambda: self.answers >= before + 2)

    def close(self) -> None:
        assert self.server is not None
        self.server.close()


@pytest.fixture
async def hq(switch: KillSwitch, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    monkeypatch.setattr(headquarters, "ASK_EVERY_S", 0.0)
    monkeypatch.setattr(headquarters, "LOOK_EVERY_S", 0.01)
    monkeypatch.setenv("HQ", "a key of headquarters")
    served = Served()
    await served.open()
    yield served
    served.close()


def belongs(switch: KillSwitch, hq: Served, alone: str = "7d") -> None:
    site = {"of": f"http://127.0.0.1:{hq.port}", "key": "secret:HQ", "alone": alone}
    (switch.site.home.root / "aip.yaml").write_text(json.dumps({"site": site}))


def order(target: str, level: Level = Level.TERMINATE, **more: Any) -> KillOrder:
    return KillOrder(target, 1.0, "user:ada", "test", level=level, **more)


async def test_kill_orders_from_headquarters_apply_and_only_the_site_lifts_them(
    switch: KillSwitch,
    hq: Served,
) -> None:
    home = switch.site.home
    hq.orders = [order("till", Level.PAUSE), order("node:node-0"), order("aip-drill")]
    belongs(switch, hq)
    await until(lambda: switch.fence.orders().standing)
    assert [(one.target, one.by) for one in switch.fence.orders().standing.values()] == [
        ("till", "headquarters: user:ada")
    ]
    assert hq.keys == {"a key of headquarters"}
    hq.orders = [order("till", Level.DRAIN)]
    await until(lambda: switch.fence.orders().standing["till"].level is Level.DRAIN)
    count = switch.fence.orders().epoch
    operations.lift_alone(home, "till", "", "gateway", time.time())
    await until(lambda: switch.fence.orders().epoch == count + 2)
    assert "till" in switch.fence.orders().standing, "it returns while it stands there"
    hq.orders = []
    await hq.followed()
    assert "till" in switch.fence.orders().standing, "a lift there lifts nothing here"
    operations.lift_alone(home, "till", "", "gateway", time.time())
    await hq.followed()
    assert not switch.fence.orders().standing


async def test_a_site_stops_effects_after_a_long_disconnect_and_resumes_on_reconnect(
    switch: KillSwitch,
    hq: Served,
) -> None:
    check, folder = KillCheck.at(switch.fence), switch.site.fence

    def refused() -> Any:
        return check.effect(MESSAGE, time.time())

    def status() -> Any:
        return headquarters_status(folder, time.time())

    belongs(switch, hq, alone="1s")
    # In one look: on a busy machine a lease of a second can end between two renewals.
    await until(lambda: status() and not status()["problem"] and refused() is None)
    hq.close()
    await until(lambda: refused() and "cannot be reached" in status()["problem"])
    assert isinstance(refused(), SiteAlone)
    assert refused().retryable
    assert check.enters(MESSAGE, time.time()) is None, "messages go on"
    assert (status()["left_s"], "cannot be reached" in status()["problem"]) == (0.0, True)
    await hq.open()
    await until(lambda: refused() is None)
    hq.close()
    await until(refused)
    (switch.site.home.root / "aip.yaml").unlink()
    await until(lambda: refused() is None and status() is None)
    await hq.open()


ORDERS = st.builds(
    order,
    st.sampled_from(["platform", "till", "plan:shop", "tenant:acme"]),
    st.sampled_from([level for level in Level if level is not Level.THROTTLE]),
)


@given(st.lists(ORDERS), st.lists(ORDERS))
def test_headquarters_never_makes_an_order_milder(theirs: list[KillOrder], ours: list[KillOrder]) -> None:
    orders = KillOrders()
    for one in ours:
        orders.apply(one)
    before = dict(orders.standing)
    for one in stricter_here(theirs, orders, 2.0):
        orders.apply(one)
    assert all(orders.standing[target].level >= known.level for target, known in before.items())
    assert all(orders.standing[one.target].level >= one.level for one in theirs)
    assert not list(stricter_here(theirs, orders, 3.0)), "the next answer changes nothing"


@pytest.mark.parametrize(
    ("site", "says"),
    [
        ({"of": "https://hq.example.com"}, "`of` and `key`"),
        ({"of": "http://hq.example.com", "key": "secret:HQ"}, "use https"),
        ({"of": "hq", "key": "secret:HQ"}, "http"),
        ({"of": "https://hq.example.com", "key": "aip_1"}, "secret:NAME"),
        ({"of": "https://hq.example.com", "key": "secret:HQ", "alone": "0s"}, "7d"),
        ({"of": "https://hq.example.com", "key": "secret:HQ", "alone": 7}, "alone"),
    ],
)
def test_a_mistake_in_the_settings_of_a_site_is_named(tmp_path: Path, site: Any, says: str) -> None:
    from aip.storage.settings import Home

    (tmp_path / "aip.yaml").write_text(json.dumps({"site": site}))
    with pytest.raises(UsageError, match=says):
        section(Home(tmp_path), "site", SiteSettings)
