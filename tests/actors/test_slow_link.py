"""A node's lease over a slow link, on a virtual clock: it holds up to the round trip that docs/reference/semantics.md names
(K9)."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import msgspec
import pytest
from simulation.clock import VirtualLoop

from aip.actors.nodes import agent
from aip.actors.nodes.agent import LeaseRenewer
from aip.governance.kill import Fence
from aip.governance.kill.lease import Grant, LeaseWord, NodeReport, Renewal
from aip.governance.kill.renewal import LeaseHolder, LeaseIssuer

ROUND_TRIP_S = 0.7
SPAN_S = 60.0


class SlowLink:
    """A kill switch at its other end."""

    def __init__(self, switch: Fence, round_s: float) -> None:
        self._granter = LeaseIssuer(switch)
        self._round_s = round_s
        self.asked = 0

    async def ask(self, renewal: Renewal) -> Grant:
        self.asked += 1
        await asyncio.sleep(self._round_s / 2)
        await asyncio.sleep(renewal.wait_s)
        grant = msgspec.structs.replace(self._granter.answer(renewal), waited_s=renewal.wait_s)
        await asyncio.sleep(self._round_s / 2)
        return grant


@pytest.mark.parametrize(("round_s", "holds"), [(0.0, True), (0.2, True), (ROUND_TRIP_S, True), (1.0, False)])
def test_a_lease_holds_over_a_slow_link(
    round_s: float, holds: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = VirtualLoop(random.Random(0))

    def now_ns() -> int:
        return int((100.0 + loop.time()) * 1e9)

    monkeypatch.setattr(agent, "boot_ns", now_ns)
    node, link = Fence(tmp_path / "node"), SlowLink(Fence(tmp_path / "switch"), round_s)
    word = LeaseWord(node._words, now_ns)
    one = LeaseRenewer("node-1", LeaseHolder("node-1", node, word), link.ask, lambda *_: None, NodeReport)

    async def live() -> list[float]:
        renewing = asyncio.ensure_future(one.run())
        await asyncio.sleep(2.0)
        lapsed = []
        while loop.time() < SPAN_S:
            await asyncio.sleep(0.01)
            if word.lapsed():
                lapsed.append(loop.time())
        renewing.cancel()
        return lapsed

    lapsed = loop.run_until_complete(live())
    loop.close()
    assert (not lapsed) == holds, lapsed[:5]
    assert link.asked < SPAN_S / 0.4, "and costs no more questions than a quick one"
