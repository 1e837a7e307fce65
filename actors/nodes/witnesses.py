"""Witnesses of the audit log: node agents that cosign its checkpoints, and the client that requests their signatures.

The witness rules are in `aip.governance.audit`. This module manages a witness's folder (`state/witness-<name>`) and its signing
key. A witness also stores the log's public key, which it trusts on first use.

Even on a single machine, a witness detects platform processes that were tampered with. It also detects mistakes, such as a log
restored from a copy, lost writes, or two platforms in one folder. But the owner of an OS account controls any witness under
that account. So a witness is independent only on a node with a different owner.

On a cluster, some of the other nodes cosign as well. The same nodes are used for as long as they answer. The public keys of all
past and present witnesses are stored beside the log. The key that signs credentials is one more witness, if it is secret-shared
among nodes.

A witness refuses to sign if it has seen a different history of the log. One `audit.disputed` entry is then written per disputed
log size. The log keeps accepting entries. To stop it, the operator must intervene or set up a trigger on that entry.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from aip.errors import AIPError
from aip.governance.audit.merkle_tree import Tree, consistency_proof
from aip.governance.audit.signed_note import COSIGNATURE, Verifier, signer_of
from aip.governance.audit.witness import Conflict, NotTheLog, Witness, WitnessFolder, WitnessRefused
from aip.governance.kill.nodes import NodeReports
from aip.runtime.ports import CellLost, NotSent
from aip.storage import stores
from aip.storage.settings import Home

from ..clients.node import Cosignature, NodeClient
from ..ipc.paths import CONTROL
from ..ipc.peers import Peers
from ..ipc.request import handles

# The maximum number of witnesses. More witnesses make the log harder to forge, but each costs one call per second.
WITNESSES_MAX = 5
ANSWER_TIMEOUT_S = 2.0
PAUSE_S = 1.0  # Witnesses cosign the latest checkpoint, not every one.


class NodeWitness:
    def __init__(self, home: Home, name: str) -> None:
        self._memory = WitnessFolder(stores.WITNESSES.at(home, name))
        key = stores.KEYS.at(home) / f"witness-{name}.key"
        self._witness = Witness(signer_of(key, "aip/witness", os.urandom, COSIGNATURE), self._memory)
        self._one_at_a_time = asyncio.Lock()

    @handles(NodeClient.witness)
    async def _cosign(self, old_size: int, proof: list[bytes], note: str, key: str) -> Cosignature:
        def add() -> str:
            log = Verifier.parse(key)
            if self._memory.trusted(log) != log:
                raise NotTheLog(
                    f"refusing to cosign: the audit log {log.name} previously had a different key"
                )
            return self._witness.add_checkpoint(old_size, proof, note, log, int(time.time()))

        async with self._one_at_a_time:
            return {"line": await asyncio.to_thread(add), "key": str(self._witness.verifier)}


def witnesses_of(home: Home, clock: Callable[[], float]) -> Callable[[], list[str]]:
    """Return a function that lists the names of the reachable nodes. The control node is always included."""
    reports = NodeReports(stores.KILL.at(home), clock)
    return lambda: [
        CONTROL,
        *(node.name for node in reports.nodes() if node.reachable and node.name != CONTROL),
    ]


class Cosigner:
    """Asks the witnesses to cosign the latest audit checkpoint, skipping checkpoints when they cannot keep up."""

    def __init__(
        self,
        peers: Peers,
        key: Verifier,
        tree: Tree,
        note: Callable[[str, str, Mapping[str, Any]], None],
        there: Callable[[], Iterable[str]],
    ) -> None:
        self._peers = peers
        self._key = key
        self._tree = tree
        self._enter = note
        self._there = there
        self._sizes: dict[str, int] = {}  # By witness, the size of the log that it last cosigned.
        self.keys: dict[str, str] = {}  # The public keys of the witnesses that have answered, by name.
        self.holders: Callable[[str, int], Awaitable[tuple[str, Verifier] | None]] | None = None
        self._disputed: set[tuple[str, int]] = set()
        self._latest: tuple[str, int] | None = None
        self._arrived = asyncio.Event()

    def latest(self, note: str, size: int) -> None:
        self._latest = (note, size)
        self._arrived.set()

    async def next(self) -> str:
        """Wait for the next checkpoint that a witness cosigns, and return it with the cosignatures appended."""
        while True:
            await self._arrived.wait()
            self._arrived.clear()
            if self._latest is not None:
                note, size = self._latest
                self._choose()
                lines = await asyncio.gather(
                    *(self._cosignature_of(name, note, size) for name in self._sizes),
                    self._cosignature_of_holders(note, size),
                )
                if any(lines):
                    return note + "".join(lines)
            await asyncio.sleep(PAUSE_S)

    def _choose(self) -> None:
        reachable = list(self._there())
        stay = [name for name in self._sizes if name in reachable]
        new = [name for name in reachable if name not in stay]
        self._sizes = {name: self._sizes.get(name, 0) for name in (stay + new)[:WITNESSES_MAX]}

    async def _cosignature_of(self, name: str, note: str, size: int) -> str:
        """Return a witness's cosignature, or "" if it does not answer or refuses."""
        try:
            return await self._request(name, note, size)
        except WitnessRefused as refusal:
            self._dispute(name, size, refusal)
        except AIPError, NotSent, CellLost, TimeoutError:
            return ""  # The witness is restarting, and can cosign the next checkpoint.
        return ""

    async def _cosignature_of_holders(self, note: str, size: int) -> str:
        if self.holders is None:
            return ""
        try:
            signed = await asyncio.wait_for(self.holders(note, size), ANSWER_TIMEOUT_S)
        except AIPError, TimeoutError:
            return ""  # The key keeper has already audited any false answer or dispute from a node.
        if signed is None:
            return ""
        line, key = signed
        self.keys[key.name] = str(key)
        return line

    async def _request(self, name: str, note: str, size: int) -> str:
        try:
            return await self._request_from(name, note, self._sizes[name], size)
        except Conflict as conflict:
            known = conflict.details["size"]
            if not 0 <= known <= size:
                raise  # The witness has cosigned a longer audit log than ours, so a retry cannot succeed.
            return await self._request_from(name, note, known, size)

    async def _request_from(self, name: str, note: str, known: int, size: int) -> str:
        proof = consistency_proof(self._tree, known, size) if 0 < known < size else []
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            cosigned = await NodeClient(self._peers, name).witness.once(known, proof, note, str(self._key))
        self._sizes[name], self.keys[name] = size, cosigned["key"]
        return cosigned["line"]

    def _dispute(self, name: str, size: int, refusal: WitnessRefused) -> None:
        seen = (name, refusal.details.get("size", size))
        if seen not in self._disputed:
            self._disputed.add(seen)
            detail = {
                "size": size,
                "code": refusal.code,
                "reason": refusal.message[:1_000],
                **refusal.details,
            }
            self._enter("audit.disputed", name, detail)
