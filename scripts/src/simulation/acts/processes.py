"""The bank and the effect gateway as simulated processes, and the requests that reach them over the simulated network."""

from __future__ import annotations

import asyncio
import atexit
import functools
import random
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import msgspec

from aip.actors.bank import process as bank_process
from aip.actors.bank.books import StoredBooks
from aip.actors.clients.client_cell import ClientCell, OnDemandCell
from aip.actors.clients.effects import EffectsClient
from aip.actors.clients.registry import RegistryClient
from aip.actors.ipc.link import Handler
from aip.actors.ipc.platform_keys import credentials_of, platform_key
from aip.actors.ipc.request import handlers_of
from aip.actors.records.deployed_types import TypeRecord
from aip.agent import manifest
from aip.economy.bank import FORM, Books, Entry
from aip.errors import AIPError, Cancelled, PlatformUnavailable, from_record, to_record
from aip.governance.effects.connector import ConnectorConfig
from aip.governance.effects.gateway import Gateway
from aip.governance.effects.request_auth import Stamp, StampVerifier
from aip.governance.effects.vault import Vault
from aip.governance.kill import KillCheck
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import Offer
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.guard.checks import Guard
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.ports import CellLost, Clock, EffectGrant, NotSent
from aip.runtime.state.checkpoint_records import DoubtRecord
from aip.runtime.state.doubt import Doubt
from aip.storage.settings import Home
from aip.testing.ports import AllowAll, CallableConnector, LocalFence

from ..clock import NoThreads
from ..disk import SimulatedDisk
from ..durable import StepShard
from ..invariants import Checker
from ..network import Network, Process
from ..processes import BACKOFF, CellProcess, CheckedAudit, ShardCheckpoints
from .agents import BUYER, PRICE, Till
from .outside import Chain, Outside

FACILITATOR = "https://facilitator.invalid"
DEPOSIT = 1_000


@functools.cache
def home() -> Home:
    """Return a data directory with the platform's key and the offer. All seeds share it, and only read it."""
    folder = tempfile.TemporaryDirectory(prefix="aip-acts-")
    atexit.register(folder.cleanup)
    made = Home(Path(folder.name))
    made.make()
    with ProjectStore(made).changed(lambda changes: None) as page:
        page.create(BUYER, 0.0)
        offers = {"pay": Offer("till", "pay", PRICE, anyone=True)}
        page.put(msgspec.structs.replace(page.project("default"), offers=offers))
    return made


class ActShard(StepShard):
    """The shard, which also lists doubts and serves the effect gateway."""

    async def begin_for_cell(self, *intent: Any) -> EffectGrant:
        await self._step_commit.durable()
        grant, record = self.table.decide_begin(*intent)
        self.keep(record)
        await self._commit.durable()
        return grant

    async def list_doubt(self, doubt: Doubt) -> str:
        if doubt.has_raised:
            self.keep(DoubtRecord(doubt))
            self.keep(DoubtRecord(doubt, False))
            id = doubt.id
        else:
            id, record = self.table.decide_doubt(doubt)
            self.keep(record)
        await self._commit.durable()
        return id


class DoubtingCheckpoints(ShardCheckpoints):
    async def doubt_effect(self, doubt: Doubt, is_audited: bool) -> str:
        return await self._ask(lambda shard: cast(ActShard, shard).list_doubt(doubt))


class GatewayLedger(DoubtingCheckpoints):
    async def begin_effect(self, *intent: Any) -> EffectGrant:
        return await self._ask(lambda shard: cast(ActShard, shard).begin_for_cell(*intent), again=False)


class ActCell(CellProcess):
    checkpoints_class = DoubtingCheckpoints


class Server(Process):
    """A process that answers typed requests."""

    methods: Mapping[str, Handler]


class SimulatedPeers:
    """`Peers` of the process `owner`. The registry answers from a fixed list, and every process counts as wanted."""

    def __init__(self, owner: Process, network: Network, find: Callable[[str], Process | None]) -> None:
        self._owner, self._network, self._find = owner, network, find

    def is_connected(self, name: str) -> bool:
        return True

    def close(self) -> None:
        """Do nothing, since the simulated network has no connections."""

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        return await self._try(name, method, payload, timeout_s, (NotSent, CellLost))

    async def request_at_most_once(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        try:
            return await self._try(name, method, payload, timeout_s, (NotSent,))
        except CellLost as error:
            raise PlatformUnavailable(
                f"{name} exited while it was handling the request", peer=name
            ) from error

    async def _try(
        self, name: str, method: str, payload: bytes, timeout_s: float, again: tuple[type[Exception], ...]
    ) -> bytes:
        if name in (RegistryClient.process, "orchestrator"):
            return _fixed_answers().get(method, b"")

        async def serve(target: Process) -> bytes:
            # The task has inherited the context of the requester, which a socket would not carry.
            PEER.set(None)
            try:
                return await cast(Server, target).methods[method](payload)
            except AIPError as error:
                raise from_record(to_record(error)) from None
            except asyncio.CancelledError:
                if target.alive:  # Another request has cancelled this one, as `give_up` does.
                    raise Cancelled(f"{name} has cancelled the request") from None
                raise

        loop, deadline_s, failures = asyncio.get_running_loop(), 0.0, 0
        while True:
            try:
                return await self._network.exchange(self._owner, lambda: self._find(name), serve)
            except again as error:
                deadline_s, failures = deadline_s or loop.time() + timeout_s, failures + 1
                if loop.time() + BACKOFF.plain_s(failures) > deadline_s:
                    raise PlatformUnavailable(f"{name} did not answer", peer=name) from error
            await asyncio.sleep(BACKOFF.plain_s(failures))


@functools.cache
def _fixed_answers() -> dict[str, bytes]:
    return {
        RegistryClient.types.name: msgspec.msgpack.encode([{"type": "till", "plans": {}}]),
        RegistryClient.manifests.name: msgspec.msgpack.encode([TypeRecord("till", "", manifest(Till), 0.0)]),
    }


class _Connector(CallableConnector):
    config = ConnectorConfig(timeout_s=2.0)


class GatewayProcess(Server):
    def __init__(
        self, generation: int, outside: Outside, network: Network, find: Callable[[str], Process | None],
        checker: Checker, kill_check: KillCheck, revision: Callable[[], int], clock: Clock,
    ) -> None:  # fmt: skip
        super().__init__(EffectsClient.process, generation)

        def send(request: dict[str, str]) -> Any:
            return outside.answer(outside.act(request["case"]), may_break=True)

        gateway = Gateway(
            {"ledger": _Connector("ledger", send)},
            stamps=StampVerifier(platform_key(home()), kill_check.epoch),
            grants=AllowAll(),
            policy=AllowAll(),
            fence=LocalFence(kill_check, revision),
            ledger=cast(Any, GatewayLedger(self, network, lambda: find("checkpoint-0"))),
            audit=CheckedAudit(self, checker),
            vault=Vault(str, clock),
            clock=clock,
        )

        async def perform(stamped: tuple[Stamp, bytes], /) -> bytes:
            return msgspec.msgpack.encode(await gateway.perform(*stamped))

        self.methods = EffectsClient.effect.by(perform)


class _Books(StoredBooks):
    def __init__(self, disk: SimulatedDisk, owner: Process) -> None:
        Books.__init__(self)
        self.journal = StateJournal(disk, self, form=FORM, executor=NoThreads(), start_task=owner.task)


class _SalesClient(ClientCell):
    """The bank's client, on the cell of its simulated process."""

    def __init__(self, process: BankProcess, kill_check: KillCheck) -> None:
        self.name, self.address = process.name, f"client/{process.name}"
        self.placement, self._cell, self._joined = process.placement, process.cell, process.joined
        self.gate = cast(Any, SimpleNamespace(is_closed=False))
        self._credentials, self._kill_check, self._sequence = credentials_of(home()), kill_check, 0

    async def join(self) -> None:
        await self._joined.wait()

    async def leave(self) -> None:
        """Stay, since the cell ends with its process."""


class _Feed(CheckedAudit):
    number = 0  # No entry ever waits for the log.


class _Bank(bank_process.Bank):
    """The bank with what `Process.open` would give it, all of it simulated."""

    def __init__(
        self, owner: BankProcess, peers: Any, checker: Checker, kill_check: KillCheck, rng: random.Random
    ) -> None:
        self.name, self.generation, self.clock, self.rng = "bank", owner.generation, owner.cell.clock, rng
        self.site = cast(Any, SimpleNamespace(home=home(), limits=owner.cell.limits))
        self.peers, self.kill_check, self.feed = peers, kill_check, cast(Any, _Feed(owner, checker))
        self.methods = handlers_of(self)
        self.task = owner.task  # type: ignore[method-assign]


class BankProcess(CellProcess, Server):
    """The bank, with the cell through which it calls sellers. `on_crash` runs before any of its tasks can clean up."""

    def __init__(self, name: str, generation: int, on_crash: Callable[[], object], **options: Any) -> None:
        super().__init__(name, generation, hosts=False, **options)
        self._on_crash, self._options = on_crash, options

    async def open(self, disk: SimulatedDisk, outside: Outside, peers: SimulatedPeers) -> None:
        kill_check = self._options["kill_check"]
        bank = _Bank(self, peers, self._checker, kill_check, self._options["rng"])
        with patch.object(bank_process, "StoredBooks", lambda _: _Books(disk, self)):
            await bank.opened()
        bank._sales.cell = OnDemandCell(lambda: _SalesClient(self, kill_check))
        bank._sales._guard._guard = Guard(kill_check, again=[kill_check])  # A guard without a policy.
        bank._paid_calls._facilitators[FACILITATOR] = Chain(FACILITATOR, outside, self)
        bank.books.write(
            bank.books.transfer(Entry("deposit", 0.0, "outside:owner", f"project:{BUYER}", DEPOSIT))
        )
        bank.begin()
        self.books, self.methods = bank.books, bank.methods

    def crash(self) -> None:
        if self.alive:
            self._on_crash()
        super().crash()
