"""The kill switch looks at the circuits of every cell, whichever node it is on."""

from __future__ import annotations

from typing import Any

import msgspec

from aip.actors.kill.process import KillSwitch
from aip.governance.kill import triggers
from aip.runtime.delivery.placement import CellRecord, Membership
from aip.runtime.ports import NotSent

CELLS = tuple(
    CellRecord(cell_id=name, pool="p", node=node, generation=1)
    for name, node in (("cell-p-0", "node-0"), ("cell-p-1", "node-7f"), ("cell-p-2", "node-7f"))
)


class Cluster:
    """Three cells on two nodes: one has an open circuit, one a half-open one, one is gone."""

    where: Any = None

    async def request(self, name: str, method: str, payload: bytes = b"") -> bytes:
        if name == "orchestrator":
            return msgspec.msgpack.encode(Membership(epoch=4, pools={"p": CELLS}))
        assert method == "breakers"
        if name == "cell-p-2":
            raise NotSent(name)
        state = "open" if self.where(name) == "node-7f" else "half_open"
        return msgspec.msgpack.encode([{"name": "worker/read", "state": state}])


class Looking(KillSwitch):
    def __init__(self) -> None:  # Nothing of the process but what looks at circuits.
        self.peers: Any = Cluster()
        self._open_circuits: set[str] = set()
        self.fed: list[triggers.Event] = []

    async def _feed(self, event: triggers.Event) -> None:
        self.fed.append(event)


async def test_an_open_circuit_on_another_node_is_reported_to_detectors_once() -> None:
    switch = Looking()
    await switch._observe_circuits()
    await switch._observe_circuits()
    assert switch.fed == [triggers.CircuitOpened("cell-p-1:worker/read")]
