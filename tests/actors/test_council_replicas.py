"""The processes of a council over their sockets and on a real disk, with a replica that lies (V1, V3)."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from simulation.council import PROJECTS, question

from aip.actors.base.process import Process
from aip.actors.clients.councils import ReplicaClient, replica_name
from aip.actors.councils import client as client_module, replica
from aip.actors.councils.client import CouncilClient
from aip.actors.councils.replica import CouncilReplica, Frame
from aip.actors.ipc.paths import NodePaths
from aip.consensus.council.agenda import Item, Vote
from aip.consensus.council.members import CLERK
from aip.consensus.council.messages import Kind, encode
from aip.consensus.council.proofs import read_proof
from aip.consensus.council.store import CouncilStore
from aip.errors import PlatformUnavailable
from aip.governance.audit import Batch
from aip.runtime.delivery.frame_auth import SenderNotAllowed


class Audit(Process):
    async def opened(self) -> None:
        self.details: dict[str, Any] = {}  # The last of each kind.
        self.methods["append"] = self._append

    async def _append(self, payload: bytes) -> bytes:
        self.details |= {note.kind: note.detail for note in msgspec.msgpack.decode(payload, type=Batch).notes}
        return b""


@asynccontextmanager
async def council(
    folder: Path, living: int = 4
) -> AsyncIterator[tuple[CouncilClient, list[CouncilReplica], Audit]]:
    with tempfile.TemporaryDirectory() as sockets:
        site = NodePaths("p", str(folder), sockets)
        site.home.make()
        store = CouncilStore(site.home)
        made = store.make("trade", PROJECTS[:4], None, lambda made: None)
        audit, root = Audit(site, "audit", 1), Process(site, "orchestrator", 1)
        replicas = [
            CouncilReplica(site, replica_name("trade", one), 1, "trade", one) for one in PROJECTS[:living]
        ]
        for process in (audit, root, *replicas):
            await process.open()
        try:
            async with asyncio.timeout(120):
                yield CouncilClient(store.signer(made, CLERK), root.peers), replicas, audit
        finally:
            for process in (*replicas, root, audit):
                await process.endpoint.close()
                await process.closing()
                for task in list(process._tasks):
                    task.cancel()
                process.peers.close()


async def test_a_lying_primary_is_replaced_and_named_in_the_audit_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica, "TICK_S", 0.05)
    async with council(tmp_path) as (client, (liar, *honest), audit):
        monkeypatch.setattr(liar.replica, "step", lambda message: None)
        liar.replica.log.executed = 99
        liar.replica.log.agenda.items[1] = Item(1, question(1), decision="approve")
        sign = CouncilStore(liar.site.home).signer(client.council, "acme").message
        vote = encode(sign(Kind.VOTE, 0, 7, encode(Vote(True, "", ""))))
        for other, body in zip(honest, (vote, vote, b""), strict=True):
            await liar.peers.request(other.name, "step", encode(Frame([sign(Kind.PRE_PREPARE, 0, 1, body)])))
        with pytest.raises(SenderNotAllowed):
            await ReplicaClient(liar.peers, honest[0].name).vote(1, Vote(True, "", ""))

        await client.ask(question(1))
        for member in ("globex", "initech"):
            await client.vote(1, member, Vote(False, "user:ada", ""))
        decision = await client.decision(1)
        decision.verify(client.council)
        assert (decision.outcome.decision, "acme" in decision.signatures) == ("deny", False)
        while not audit.details.keys() >= {"council.equivocation", "council.view_changed", "council.voted"}:
            await asyncio.sleep(0.02)
        assert audit.details["council.equivocation"]["member"] == "acme"
        read_proof(msgspec.json.encode(audit.details["council.equivocation"])).verify(client.council)


async def test_a_message_leaves_after_its_record_is_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with council(tmp_path) as (client, (primary, *_), _):
        request, durable = primary.peers.request, []

        async def watched(name: str, method: str, payload: bytes = b"") -> bytes:
            if b"pre-prepare" in payload:
                durable.append(primary._journal.journal.durable_index)
            return await request(name, method, payload)

        monkeypatch.setattr(primary.peers, "request", watched)
        await client.ask(question(1))
        assert durable[0] >= 2, "the request and its pre-prepare"


async def test_without_a_quorum_the_error_names_the_missing_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_module, "AGREED_WITHIN_S", 0.2)
    async with council(tmp_path, living=2) as (client, _, _):
        with pytest.raises(PlatformUnavailable, match="initech, umbrella"):
            await client.ask(question(1))
