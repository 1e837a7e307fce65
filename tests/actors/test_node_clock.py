"""An agent of another node finds out the platform's time before anything else can open there."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from aip.actors.base import clock as timekeeper
from aip.actors.base.clock import ClockSync, clock_of
from aip.actors.ipc.paths import NODE_ROOT, NodePaths
from aip.actors.ipc.platform_keys import is_admitted, link_key_of
from aip.actors.nodes.admission import seal_for_node
from aip.actors.nodes.agent import NodeAgent
from aip.runtime.delivery.peer_identity import PeerNotAuthenticated
from aip.runtime.delivery.platform_time import signed_time
from aip.runtime.ports import NotSent

KEY = b"the platform's key, 32 bytes ..."
HOUR_S = 3600.0


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodePaths:
    monkeypatch.setenv(NODE_ROOT, str(tmp_path))
    return NodePaths("0123456789ab", "/aip/home", "/aip/s", control="c" * 56).on("a1b2c3d4" + "0" * 48)


async def an_hour_ahead(question: bytes) -> bytes:
    """The control node's clock, as this one sees it."""
    return signed_time(link_key_of(KEY), question, time.time_ns() + int(HOUR_S * 1e9))


async def test_every_process_of_a_node_uses_the_platform_clock(site: NodePaths) -> None:
    site.make()
    earlier = clock_of(site)  # A cell that is there before its agent is.
    one = ClockSync(site, link_key_of(KEY), an_hour_ahead)
    await one.begin()
    for clock in (earlier, clock_of(site)):
        assert clock() - time.time() == pytest.approx(HOUR_S, abs=60)
    assert one.ahead_s() == pytest.approx(-HOUR_S, abs=60)


async def test_clock_skew_and_its_recovery_are_each_audited_once(
    site: NodePaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.make()
    one, notes = ClockSync(site, link_key_of(KEY), an_hour_ahead), list[tuple[str, str, Any]]()
    await one.begin()
    for _ in range(2):
        one.compare(lambda *note: notes.append(note))
    now = time.time
    monkeypatch.setattr(timekeeper.time, "time", lambda: now() + HOUR_S)
    for _ in range(2):
        one.compare(lambda *note: notes.append(note))
    assert [(kind, node) for kind, node, _ in notes] == [
        ("clock.off", "node-a1b2c3d4"),
        ("clock.right", "node-a1b2c3d4"),
    ]
    assert notes[0][2]["ahead_s"] == pytest.approx(-HOUR_S, abs=60)


async def test_a_node_that_cannot_learn_the_time_is_not_admitted(
    site: NodePaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nobody(question: bytes) -> bytes:
        raise NotSent("node-0")

    async def stranger(question: bytes) -> bytes:
        return signed_time(b"another platform's", question, time.time_ns())

    agent = NodeAgent(site, site.node, 1)
    for ask, error in ((nobody, NotSent), (stranger, PeerNotAuthenticated)):
        monkeypatch.setattr(timekeeper, "ask_control", ask)
        with pytest.raises(error):
            await agent.admit(seal_for_node(await agent.introduce(), KEY))
        assert not is_admitted(agent.site.home)
    monkeypatch.setattr(timekeeper, "ask_control", an_hour_ahead)
    await agent.admit(seal_for_node(await agent.introduce(), KEY))
    assert is_admitted(agent.site.home)


async def test_a_refused_lease_renewal_triggers_a_clock_sync(
    site: NodePaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The control node's clock was set: until the others follow, it takes their seals for untimely."""

    class Refusing:
        async def request(self, name: str, method: str, payload: bytes) -> bytes:
            raise NotSent(name)

    async def right(question: bytes) -> bytes:
        return signed_time(link_key_of(KEY), question, time.time_ns())

    # The clocks stand still, since a pause between two readings would count as a difference between them.
    now_ns, booted_ns = time.time_ns(), timekeeper.boot_ns()
    monkeypatch.setattr(time, "time", lambda: now_ns / 1e9)
    monkeypatch.setattr(time, "time_ns", lambda: now_ns)
    monkeypatch.setattr(timekeeper, "boot_ns", lambda: booted_ns)
    monkeypatch.setattr(timekeeper, "ask_control", right)
    agent = NodeAgent(site, site.node, 1)
    await agent.admit(seal_for_node(await agent.introduce(), KEY))
    clock = clock_of(agent.site)
    assert clock() == pytest.approx(time.time(), abs=0.1)
    assert agent._clock_sync is not None
    agent._clock_sync._ask, agent.peers = an_hour_ahead, Refusing()  # type: ignore[assignment]
    with pytest.raises(NotSent):
        await agent._ask_switch(b"")
    assert clock() - time.time() == pytest.approx(HOUR_S, abs=0.1)
