"""Holders in memory, behind a transport that a test can bend. All randomness comes from one seed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

from aip.base.formats.canonical_json import canonical
from aip.errors import PlatformUnavailable
from aip.governance.audit.entry import AuditChain
from aip.governance.audit.merkle_tree import Tree, inclusion_proof, leaf_hash
from aip.governance.audit.signed_note import Checkpoint, Signer, sign
from aip.identity.proof import Signable
from aip.identity.threshold import frost, recovery
from aip.identity.threshold.coordinator import Coordinator
from aip.identity.threshold.dealing import Fault
from aip.identity.threshold.groups import GroupName
from aip.identity.threshold.holder import Holder, Holding
from aip.identity.threshold.records import Committee, KeyRecord, encode
from aip.identity.threshold.requests import Entry, LogProof, Request

NOW = 1_800_000_000
ID = "00112233aabbccdd"
LOG_KEY = Signer("example.org/log", bytes(32))
DOCUMENT = Signable("proof", b"{}", canonical({"id": "urn:uuid:1", "type": ["VerifiableCredential"]}))

Behaviour = Callable[[Holder, Request], bytes]


class Notes(dict[str, str]):
    kept, keep = dict.get, dict.__setitem__

    def evidence(self, origin: str, kept: str, refused: str) -> None:
        self["evidence"] = refused


class MemoryStore:
    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self.holdings: dict[str, Holding] = {}
        self.notes: dict[str, Notes] = {}

    def ids(self) -> list[str]:
        return list(self.holdings)

    def read(self, id: str) -> Holding:
        return self.holdings.get(id, Holding())

    def write(self, id: str, holding: Holding) -> None:
        self.holdings[id] = holding

    def remove(self, id: str) -> None:
        del self.holdings[id]

    def checkpoints(self, id: str) -> Notes:
        return self.notes.setdefault(id, Notes())


class MemoryLog:
    def __init__(self, signer: Signer = LOG_KEY) -> None:
        self.tree, self.signer, self._chain = Tree(), signer, AuditChain()

    async def prove(self, entry: Entry) -> LogProof:
        line = self._chain.own(NOW, entry.kind, entry.subject, entry.detail)
        self.tree.append([leaf_hash(line)])
        size = self.tree.size
        note = sign(Checkpoint(self.signer.name, size, self.tree.root(size)), self.signer)
        return LogProof(note, str(self.signer), line, size - 1, tuple(inclusion_proof(self.tree, size - 1)))


def honest(holder: Holder, request: Request) -> bytes:
    return holder.answer(encode(request))


def silent(holder: Holder, request: Request) -> bytes:
    raise PlatformUnavailable("does not answer")


class World:
    def __init__(self, size: int = 4, spares: int = 0, seed: int = 0, group: GroupName = "ed25519") -> None:
        self.rng, self.size, self.group = random.Random(seed), size, group
        self.stores = {f"node-{one}": MemoryStore(self.rng.randbytes(32)) for one in range(size + spares)}
        self.recovery, self.texts = recovery.deal(["ada", "bob", "eve"], 2, NOW, self.rng.randbytes)
        self.shares = [recovery.parse(text, f"file-{index}") for index, text in enumerate(self.texts, 1)]
        self.log = MemoryLog()
        self.behaviours: dict[str, Behaviour] = {}
        self.faults: list[tuple[str, Fault]] = []
        self.record: KeyRecord | None = None  # As on the control node's disk.
        self.restart()
        self.node_of = {holder.identity.public: node for node, holder in self.holders.items()}

    def restart(self) -> None:
        """Lose all that is in memory."""
        self.holders = {node: self.holder(node) for node in self.stores}
        self.coordinator = Coordinator(self._carry, self.rng.randbytes, self._report, self.log)

    def holder(self, node: str) -> Holder:
        return Holder(self.stores[node], lambda: NOW, self.rng.randbytes, unseals=True)

    def _report(self, holder: bytes, fault: Fault) -> None:
        self.faults.append((self.node_of[holder], fault))

    async def _carry(self, node: str, request: Request) -> bytes:
        for _ in range(0 if node in self.behaviours else self.rng.randint(1, 4)):  # Liars answer first.
            await asyncio.sleep(0)
        return self.behaviours.get(node, honest)(self.holders[node], request)

    async def find(self) -> None:
        await self.coordinator.find(list(self.stores), [self.record] if self.record else [])

    async def deal(
        self, secret: bytes | None = None, *, is_new: bool = False, first: int = 0, id: str = ID
    ) -> KeyRecord:
        """Spread the secret, refresh the key, or make one; as a keeper does. Holders are the nodes from `first` on."""
        await self.find()
        everyone, epoch = list(self.node_of)[first:], self.record.committee.epoch + 1 if self.record else 1
        holders, spares = tuple(everyone[: self.size]), everyone[self.size :]
        log = LOG_KEY.name if self.group == "ed25519" else ""
        committee = Committee(id, self.group, log, epoch, holders, self.recovery, NOW)
        if secret is not None:
            self.record = await self.coordinator.spread(committee, secret, NOW, spares)
        else:
            source = None if is_new or self.record is None else self.record.key
            self.record = await self.coordinator.deal(committee, source, spares)
        await self.find()
        return self.record

    async def signs(self) -> bool:
        signature = await self.coordinator.sign(self.record.key, DOCUMENT)
        return frost.verifies(self.record.key.public, DOCUMENT.message, signature)

    def held(self) -> dict[int, bytes]:
        """The shares on the disks of the present holders, by index."""
        holders = enumerate(self.record.committee.holders, 1)
        return {index: self.stores[self.node_of[holder]].read(ID).share for index, holder in holders}

    @property
    def named(self) -> set[str]:
        return {node for node, _ in self.faults}
