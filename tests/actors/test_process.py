"""`Process` starts in order: it restores its state, serves requests, and only then begins its own work."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import ray
from ray.util.tracing.tracing_helper import _inject_tracing_into_class

from aip.actors.base.process import Process
from aip.actors.broker.process import Broker
from aip.actors.ipc.paths import NodePaths
from aip.governance.kill import Fence


class Probe(Process):
    restores = 0

    async def opened(self) -> None:
        self.restores += 1
        await asyncio.sleep(0)
        self.door_at_restore = self.peers.socket(self.name).exists()

    def begin(self) -> None:
        self.door_at_begin = self.peers.socket(self.name).exists()


@pytest.fixture
async def probe(tmp_path: Path) -> AsyncIterator[Probe]:
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        site = NodePaths("p", str(tmp_path), sockets)
        site.home.make()
        site.health.mkdir(parents=True, exist_ok=True)
        Fence(site.fence)
        probe = Probe(site, "audit", 1)
        yield probe
        await probe.endpoint.close()


async def test_a_process_listens_after_restore_and_before_begin(probe: Probe) -> None:
    await probe.open()
    assert not probe.door_at_restore
    assert probe.door_at_begin


async def test_a_process_that_is_adopted_while_it_starts_restores_its_state_once(probe: Probe) -> None:
    started, adopted = await asyncio.gather(probe.open(), probe.open())
    assert (probe.restores, adopted) == (1, started)


def test_inner_methods_are_not_wrapped_by_ray() -> None:
    made = ray.remote(Broker).__ray_metadata__.modified_class
    _inject_tracing_into_class(made)  # As a worker does when it loads the class.
    assert made._drain is Broker._drain
    assert (made.begin, made.task) == (Broker.begin, Process.task)
    assert made.serve is not Broker.serve
