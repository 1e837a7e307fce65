"""A startup step (`step.py`) that fetches the data directory's encryption key from the nodes, for `at_rest: {key: nodes}`.

On the first start, the nodes generate the encryption key. Normally node agents hold the key shares. But they cannot run yet,
because they need the platform's root key, which is still encrypted. So this step starts a temporary actor on each node to hold
the shares.

The share holders jointly sign a constant with BLS, and that signature is the encryption key. It is kept in the control node's
memory (`aip/storage/at_rest/memory.py`).
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from typing import Any

import ray

from aip.errors import PlatformUnavailable
from aip.identity.threshold.coordinator import Coordinator, TooFewHolders
from aip.identity.threshold.dealing import Fault
from aip.identity.threshold.records import HOLDERS_MIN, Committee, KeyRecord, encode, group_named, name_of
from aip.identity.threshold.requests import Request
from aip.storage.at_rest import memory, sealing_of
from aip.storage.at_rest.sealing import HomeKeyNeeded
from aip.storage.settings import SHARED_KEYS

from ..consensus.folders import pinned_to
from ..ipc.paths import NodePaths, lasting_folders, node_name
from ..keys import files
from ..keys.holders import STEP_WITHIN_S, NodeHolder, too_few_nodes
from ..records import running
from ..records.platform import autoscaler_file
from . import step

LOOK_EVERY_S = 1.0


async def unseal(site: NodePaths, folder: str) -> None:
    """Fetch the data directory's encryption key from the nodes that hold its shares, and keep it in memory.

    Raises `TooFewHolders`, `Unavailable`, `UsageError` and `HomeKeyNeeded`.
    """
    group_named("bls12-381")  # If the optional package is missing, fail here rather than on each node.
    home, holders = site.home, _Holders(site, folder)
    record = files.record_of(home, files.HOME)
    if record is None and sealing_of(home) is not None:
        raise HomeKeyNeeded(
            f"{home.root / SHARED_KEYS[files.HOME]}, which names the holders of this data directory's key, is missing",
            hint="restore that file from a backup of any age",
        )
    try:
        if record is None:
            record = await holders.make_key()
            files.store(home, files.HOME, record)
        step.say("asking the nodes for the key of this data directory")
        memory.keep(home, (await holders.unseal(record)).hex())
    finally:
        holders.end()


class _Holders:
    def __init__(self, site: NodePaths, folder: str) -> None:
        self._site = site
        self._folder = folder
        self._kind: Any = ray.remote(num_cpus=0)(NodeHolder)
        self._actors: dict[str, Any] = {}  # The key holder actors, by Ray node id.
        self._coordinator = Coordinator(self._request, os.urandom, _report)
        platform = running.find(site.home)
        may_grow = platform is not None and (platform.is_guest or Path(autoscaler_file(platform)).exists())
        self._deadline = time.monotonic() + (step.NODES_WITHIN_S if may_grow else 0.0)

    async def make_key(self) -> KeyRecord:
        recovery, coordinator = files.require_recovery(self._site.home), self._coordinator
        step.say("the nodes make a key for this data directory")
        await self._find()
        while len(coordinator.nodes) < HOLDERS_MIN:
            if not await self._wait(len(coordinator.nodes), HOLDERS_MIN):
                raise too_few_nodes(HOLDERS_MIN, len(coordinator.nodes), coordinator.absent.values())
            await self._find()
        holders = sorted(
            coordinator.nodes, key=lambda holder: coordinator.nodes[holder] == self._site.control
        )
        first = tuple(holders[:HOLDERS_MIN])
        committee = Committee(os.urandom(8).hex(), "bls12-381", "", 1, first, recovery, int(time.time()))
        return await coordinator.deal(committee, None, holders[HOLDERS_MIN:])

    async def unseal(self, record: KeyRecord) -> bytes:
        while True:
            await self._find(record)
            committee, ready = record.committee, self._coordinator.ready(record.committee)
            if (newest := self._coordinator.newest(record)) is not record:
                files.store(self._site.home, files.HOME, record := newest)
            elif len(ready) >= committee.need:
                return await self._coordinator.unseal(record.key)
            elif not await self._wait(len(ready), committee.need):
                missing = ", ".join(name_of(holder) for holder in committee.holders if holder not in ready)
                where = lasting_folders(self._site.root, self._folder)
                problem = f"the key of this data directory needs {committee.need} holders, and no node has {missing} in {where}"
                raise TooFewHolders("; ".join([problem, *self._coordinator.absent.values()]))

    def end(self) -> None:
        for actor in self._actors.values():
            ray.kill(actor)

    async def _find(self, *records: KeyRecord) -> None:
        nodes = step.ordinary_nodes(self._site)
        for node in set(nodes) - self._actors.keys():
            self._actors[node] = self._kind.options(**pinned_to(node)).remote(self._site.root, unseals=True)
        await self._coordinator.find(nodes, records)

    async def _wait(self, found: int, wanted: int) -> bool:
        """Wait for another node to join. Return False if none joins before the deadline."""
        if time.monotonic() < self._deadline:
            step.say(f"waiting for nodes: {found} of {wanted} holders")
        while time.monotonic() < self._deadline:
            await asyncio.sleep(LOOK_EVERY_S)
            if set(step.ordinary_nodes(self._site)) - self._actors.keys():
                return True
        return False

    async def _request(self, node: str, request: Request) -> bytes:
        try:
            async with asyncio.timeout(STEP_WITHIN_S):
                return bytes(await self._actors[node].answer.remote(encode((self._folder, request))))
        except (TimeoutError, ray.exceptions.RayError) as error:
            raise PlatformUnavailable(
                f"key share request failed on {node_name(node)}: {getattr(error, 'cause', 'no answer')}"
            ) from None


def _report(holder: bytes, fault: Fault) -> None:
    step.say(f"{name_of(holder)}: {fault.reason}")


if __name__ == "__main__":
    step.main(unseal)
