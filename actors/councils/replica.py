"""The process of one member's replica: `aip.consensus.council.pbft` with its key, a journal, a clock and the other replicas.

No message or answer is sent before the records that it depends on are on disk (fsync).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from typing import Annotated

import msgspec

from aip.consensus.council.agenda import Vote
from aip.consensus.council.log import FORM, Log
from aip.consensus.council.messages import Kind, Message, NotProven, decode, digest_of, encode
from aip.consensus.council.pbft import Replica
from aip.consensus.council.store import CouncilStore
from aip.errors import AIPError, PlatformUnavailable
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import DiskFull
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.ports import CellLost, NotSent

from ..base.process import Process, check_sender
from ..clients.councils import Position, ReplicaClient, replica_name
from ..clients.orchestrator import OrchestratorClient
from ..ipc.paths import NodePaths
from ..ipc.request import handles

TICK_S = 0.5
# The maximum number of messages queued for one replica. A replica uses its status message to request any that were dropped.
QUEUED_MAX = 128
SNAPSHOT_RECORDS = 1_000
NO_ANSWER = (AIPError, NotSent, CellLost, TimeoutError)


class Frame(msgspec.Struct, frozen=True):
    messages: Annotated[list[Message], msgspec.Meta(max_length=QUEUED_MAX)]


class CouncilReplica(Process):
    role = "council"

    def __init__(self, site: NodePaths, name: str, generation: int, council: str, member: str) -> None:
        super().__init__(site, name, generation)
        self._council_name, self._member = council, member

    async def opened(self) -> None:
        store = CouncilStore(self.site.home)
        council = store.council(self._council_name)
        signer, log = store.signer(council, self._member), Log(council)
        folder = store.journal_folder(council.name, self._member)
        storage = DiskStorage(folder, holder=f"{self.name}#{self.generation}")
        self._journal = StateJournal(
            storage, log, form=FORM, snapshot_records=SNAPSHOT_RECORDS, start_task=self.task
        )
        self.replica = Replica(signer, log, self._journal.append)
        self._subject = f"council:{council.name}"
        self._others = {
            member: replica_name(council.name, member)
            for member in council.projects
            if member != self._member
        }
        self._queued = {member: deque[Message](maxlen=QUEUED_MAX) for member in self._others}
        self._sending: set[str] = set()
        self._noted_view = log.view if log.is_active else -1

    def begin(self) -> None:
        self._upkeep = [self.task(self._tick()), self.task(self._report())]

    async def closing(self) -> None:
        for task in self._upkeep:
            task.cancel()
        await self._journal.close()

    async def _tick(self) -> None:
        while True:
            with contextlib.suppress(DiskFull):  # The replica is silent until the disk has room.
                self.replica.tick()
            self._flush()
            await asyncio.sleep(TICK_S)

    async def _report(self) -> None:
        """Write view changes and equivocations to the audit log.

        The proof of an equivocation stays in the journal until it is logged.
        """
        log = self.replica.log
        while True:
            is_primary = log.new_view is not None and log.new_view.sender == self._member
            if is_primary and log.view > self._noted_view:
                self._noted_view = log.view
                detail = {"view": log.view, "primary": self._member}
                self.feed.note("council.view_changed", self._subject, detail)
            for proof in self.replica.unreported():
                with contextlib.suppress(PlatformUnavailable, DiskFull):
                    await self.feed.record("council.equivocation", self._subject, msgspec.to_builtins(proof))
                    self.replica.mark_reported(proof)
            await asyncio.sleep(TICK_S)

    def _flush(self) -> None:
        for member, message in self.replica.take_outbox():
            queued = self._queued[member]
            if message.kind in (Kind.STABLE, Kind.NEW_VIEW) and message in queued:
                # Skip the duplicate: it may be megabytes large, and is repeated at every tick for a stalled replica.
                continue
            queued.append(message)
            if member not in self._sending:
                self._sending.add(member)
                self.task(self._send(member))

    async def _send(self, member: str) -> None:
        """Send the messages queued for a replica, one frame at a time."""
        queued = self._queued[member]
        try:
            while queued:
                frame = Frame(list(queued))
                queued.clear()
                await self._journal.durable()
                with contextlib.suppress(*NO_ANSWER):  # The protocol repeats lost messages.
                    await ReplicaClient(self.peers, self._others[member]).step.once(encode(frame))
        finally:
            self._sending.discard(member)

    @handles(ReplicaClient.step)
    async def _step(self, frame: bytes, /) -> None:
        check_sender(OrchestratorClient.process, *self._others.values())
        try:
            for message in decode(frame, Frame).messages:
                self.replica.step(message)
        except NotProven as refusal:
            self._refuse(NotProven(f"{PEER.get()} sent {refusal.message}"))
            raise
        finally:
            self._flush()

    # Requests of the clerk

    @handles(ReplicaClient.vote)
    async def _vote(self, number: int, vote: Vote) -> None:
        check_sender(OrchestratorClient.process)
        if self.replica.vote(number, vote):
            detail = {"number": number, "member": self._member, **msgspec.structs.asdict(vote)}
            self.feed.note("council.voted", self._subject, detail)
        self._flush()
        await self._journal.durable()

    @handles(ReplicaClient.position)
    async def _position(self) -> Position:
        log = self.replica.log
        return Position(log.view, log.executed, digest_of(await self._agenda()))

    @handles(ReplicaClient.agenda)
    async def _agenda(self) -> bytes:
        check_sender(OrchestratorClient.process)
        state = self.replica.log.agenda.snapshot()
        await self._journal.durable()
        return state

    @handles(ReplicaClient.sign)
    async def _sign(self, number: int) -> bytes:
        check_sender(OrchestratorClient.process)
        signature = self.replica.sign_decision(number)
        await self._journal.durable()
        return signature
