"""The key keeper, which coordinates the keys that are secret-shared among nodes.

A holder is a node that stores a share of a key. The keeper finds the holders, and replaces lost ones. It asks them to sign, and
to distribute new shares.

Holders require proof that each request is in the audit log. So the keeper runs in the audit log's process, where it starts on
first use. Its only state is the keys' public records in the data directory. It changes a key's shares in this order, so that a
crash loses nothing:

    1. each new holder stores its new share on disk, and keeps any old share
    2. the key's record is written and, if the data directory is replicated, reaches a majority of replicas
    3. the holders receive the record and erase their old shares; a file with the complete key is erased too

The keeper polls the holders regularly, and repeats step 3 each time.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

import msgspec
from cachetools import FIFOCache
from msgspec.structs import replace

from aip.base.shield import shield
from aip.base.system.private_file import shred
from aip.consensus.settings import folder_of, settings_of
from aip.errors import AIPError, NotFound, PlatformUnavailable, UsageError
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.merkle_tree import Tree, inclusion_proof
from aip.governance.audit.signed_note import COSIGNATURE, Checkpoint, Signer, Verifier, sign
from aip.identity import credential
from aip.identity.did import did_of
from aip.identity.proof import Signable
from aip.identity.threshold import requests
from aip.identity.threshold.coordinator import DISPUTE, Coordinator
from aip.identity.threshold.dealing import Fault
from aip.identity.threshold.records import HOLDERS_MAX, HOLDERS_MIN, Committee, KeyRecord, encode, name_of
from aip.runtime.ports import CellLost, NotSent

from ..base.process import Process
from ..clients.keys import HolderClient, KeeperClient, KeyRow
from ..clients.orchestrator import OrchestratorClient
from ..ipc.paths import CONTROL
from ..ipc.platform_keys import whole_issuer_files
from ..ipc.request import handlers_of, handles
from . import files
from .client import SpreadKey, secret_of
from .holders import STEP_WITHIN_S, too_few_nodes
from .issuing import issuing_key, whole_issuing_key

LOOK_EVERY_S, LOOK_AGAIN_S = 3.0, 0.2  # The polling intervals; the second applies while node agents start.
AGENTS_WITHIN_S = 30.0  # The time that node agents get to start.
ANSWER_WITHIN_S = 5.0
# The maximum number of cached signatures. Without the cache, each read of a public agent card would sign the card again, and
# add an audit entry.
SIGNATURES_MAX = 1_000


class ProvingLog:
    """Writes a key coordinator's entries to the audit log, and proves their inclusion. `sync` makes the entries durable."""

    def __init__(self, writer: LogWriter, signer: Signer, sync: Callable[[], Awaitable[None]]) -> None:
        self._writer = writer
        self._signer = signer
        self._sync = sync
        self.key = signer.verifier
        self.proved = 0  # The number of log entries that the last checkpoint signed by `prove` covers.

    @property
    def tree(self) -> Tree:
        return self._writer.tree

    async def prove(self, entry: requests.Entry) -> requests.LogProof:
        line = self._writer.enter(time.time(), entry.kind, entry.subject, entry.detail)
        self.proved = size = self._writer.size
        await self._sync()
        note = sign(Checkpoint(self.key.name, size, self.tree.root(size)), self._signer)
        return requests.LogProof(
            note, str(self.key), line, size - 1, tuple(inclusion_proof(self.tree, size - 1, size))
        )


class Keeper:
    def __init__(self, process: Process, log: ProvingLog) -> None:
        self._process = process
        self._home = process.site.home
        self._log = log
        self._coordinator = Coordinator(self._request, os.urandom, self._report, log)
        self._changing = asyncio.Lock()  # Held during a poll of the holders, and during an entire key change.
        # Locked while the nodes sign or distribute key shares, so that they see the audit log's checkpoints in order.
        self._acting = asyncio.Lock()
        self._started_at = time.monotonic()
        self._settings: tuple[str, float] | None = None  # (key share folder, `replace_after_s` setting)
        self._records: dict[str, KeyRecord] = {}  # Key name -> its public record, as last sent to the nodes.
        self._leaving: Collection[str] = ()
        # Maps a key's name to the start of the wait before its missing share holders are replaced. The wait restarts whenever
        # all holders are available, and at each attempt to replace one.
        self._whole_at: dict[str, float] = {}
        self._signatures: FIFOCache[bytes, bytes] = FIFOCache(SIGNATURES_MAX)
        self._reported: set[tuple[bytes, str]] = set()
        self._trouble = ""
        self._actions = handlers_of(self)
        for change in (KeeperClient.spread, KeeperClient.refresh, KeeperClient.replace):
            self._actions |= change.by(partial(self._finish_change, change.name))

    async def serve(self, action: bytes) -> bytes:
        """Dispatch an encoded `KeeperClient` request to the handler named by its `action` field, and return the reply."""
        arguments = msgspec.msgpack.decode(action)
        return await self._actions[arguments.pop("action")](encode(arguments))

    @handles(KeeperClient.nodes)
    async def _nodes(self) -> dict[str, dict[str, str]]:
        await self._await_holders(lambda committee: len(committee.holders), patience_s=0.0)
        return {name: self._nodes_of(record) for name, record in self._records.items()}

    # Signing

    @handles(KeeperClient.sign)
    async def _sign(self, public: bytes, document: Signable) -> bytes:
        digest = hashlib.sha256(public + document.message).digest()
        if digest in self._signatures:
            return self._signatures[digest]
        await self._await_holders(lambda committee: committee.need, patience_s=2 * LOOK_EVERY_S)
        async with self._acting:
            if digest not in self._signatures:
                record = self._records.get(files.ISSUING)
                if record is None or record.key.public != public:
                    why = self._trouble or "it was replaced just now"
                    raise PlatformUnavailable(f"the issuing key cannot sign: {why}", hint="try again")
                self._signatures[digest] = await self._coordinator.sign(record.key, document)
            return self._signatures[digest]

    async def cosign(self, note: str, size: int) -> tuple[str, Verifier] | None:
        """Have the secret-shared issuing key cosign the audit checkpoint `note`, which covers `size` entries.

        Return the signature line and the key that verifies it, or None if there is no such key or the checkpoint is outdated.
        Raises `TooFewHolders`.
        """
        if files.ISSUING not in self._records:
            return None
        async with self._acting:
            record = self._records.get(files.ISSUING)
            if record is None or size < self._log.proved:  # A later checkpoint will be cosigned instead.
                return None
            key, at_s = record.key, int(time.time())
            signature = await self._coordinator.cosign(key, requests.LogProof(note, str(self._log.key)), at_s)
        witness = Verifier(f"aip/issuer/{key.public[:8].hex()}", key.public, COSIGNATURE)
        return witness.line(at_s.to_bytes(8) + signature), witness

    async def _await_holders(self, count: Callable[[Committee], int], patience_s: float) -> None:
        deadline = time.monotonic() + patience_s
        while self._is_starting() or time.monotonic() < deadline:
            record = self._records.get(files.ISSUING) or self._records.get(files.HOME)
            if record and len(self._coordinator.ready(record.committee)) >= count(record.committee):
                return
            await asyncio.sleep(LOOK_AGAIN_S)

    # Holders

    async def keep(self) -> None:
        while True:
            try:
                async with self._changing:
                    await self._look(everywhere=not self._is_whole())
                    for name in list(self._records):
                        await self._repair(name)
            except (AIPError, OSError) as error:
                if str(error) != self._trouble:
                    self._trouble = str(error)
                    self._process.feed.note("keys.failed", "keys", {"error": self._trouble[:1_000]})
            await asyncio.sleep(
                LOOK_AGAIN_S if self._is_starting() and not self._is_whole() else LOOK_EVERY_S
            )

    def _is_starting(self) -> bool:
        is_waiting = not self._records or bool(self._coordinator.absent)
        return is_waiting and time.monotonic() < self._started_at + AGENTS_WITHIN_S

    def _nodes_of(self, record: KeyRecord) -> dict[str, str]:
        return {
            name_of(holder): self._coordinator.nodes[holder]
            for holder in self._coordinator.ready(record.committee)
        }

    def _staying(self, record: KeyRecord) -> int:
        return sum(node not in self._leaving for node in self._nodes_of(record).values())

    def _is_whole(self) -> bool:
        return all(
            self._staying(record) == len(record.committee.holders) for record in self._records.values()
        )

    async def _look(self, *, everywhere: bool) -> None:
        """Find the nodes that hold key shares, and exchange the keys' public records with them.

        With `everywhere`, search all general-purpose nodes instead of only the known holders.
        """
        self._settings = self._settings or (folder_of(self._home), settings_of(self._home).replace_after_s)
        records = await asyncio.to_thread(files.records_of, self._home)
        if (is_news := records != self._records) and self._process.replicas is not None:
            await self._process.peers.flush_replicas()
        holding = [node for record in self._records.values() for node in self._nodes_of(record).values()]
        orchestrator = OrchestratorClient(self._process.peers)
        nodes, self._leaving = await orchestrator.keep_node_agents(holding, everywhere or is_news)
        await self._coordinator.find(nodes, records.values())
        self._records = records
        for name, record in records.items():
            if (newest := self._coordinator.newest(record)) is not record:
                await asyncio.to_thread(files.store, self._home, name, newest)
        if (issuing := records.get(files.ISSUING)) and len(self._nodes_of(issuing)) >= issuing.committee.need:
            await asyncio.to_thread(self._erase_whole_key, issuing)

    def _erase_whole_key(self, record: KeyRecord) -> None:
        dids = {
            did_of(SpreadKey(self._home, record).public_key()),
            json.loads(record.endorsement or "{}").get("issuer"),
        }
        for path in whole_issuer_files(self._home):
            if did_of(whole_issuing_key(path).public_key()) in dids:
                # Rename the file before `shred` fills it with zeros. Otherwise a crash could leave zeros in place of the key.
                path.rename(path.with_name(f".{path.name}.erased"))
        for path in list(self._home.platform.glob(".issuer.*.erased")):
            shred(path)

    async def _repair(self, name: str) -> None:
        """Replace holders that are gone, have lost their share, or are about to leave."""
        assert self._settings is not None
        record, now = self._records[name], time.monotonic()
        size, ready = len(record.committee.holders), len(self._nodes_of(record))
        if self._staying(record) == size:
            self._whole_at[name] = now
            return
        after_s = LOOK_EVERY_S if ready == size and not self._trouble else self._settings[1]
        is_due = now - self._whole_at.setdefault(name, now) >= after_s
        if is_due and ready >= record.committee.need and len(self._candidates(())) >= size:
            self._whole_at[name] = now
            await self._deal("refresh", name, size, (), "platform")

    def _candidates(self, without: Collection[str]) -> list[bytes]:
        """Return the possible holders, best first.

        Current holders come first. The control node comes last, since it also has the data.
        """
        nodes, excluded = self._coordinator.nodes, {*without, *self._leaving}
        present = {holder for record in self._records.values() for holder in record.committee.holders}
        liars = {holder for holder, reason in self._reported if reason != DISPUTE}
        eligible = [holder for holder, node in nodes.items() if not excluded & {node, name_of(holder)}]
        return sorted(
            eligible, key=lambda holder: (holder in liars, nodes[holder] == CONTROL, holder not in present)
        )

    async def _request(self, node: str, request: requests.Request) -> bytes:
        assert self._settings is not None
        is_quick = isinstance(request, requests.Hello | requests.Offer | requests.Commit | requests.Sign)
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S if is_quick else STEP_WITHIN_S):
                holder = HolderClient(self._process.peers, node).holder
                return await holder.once(encode((self._settings[0], request)))
        except NotSent, CellLost, TimeoutError:
            raise PlatformUnavailable(f"{node} does not answer") from None

    def _report(self, holder: bytes, fault: Fault) -> None:
        """Write an audit entry if the share holder `holder` gave a false answer or disputed the audit log.

        Each fault is reported only once per holder, to avoid an endless loop. An audit entry causes a new checkpoint, and the
        holder would fail again when asked to sign it.
        """
        if (fault.is_lie or fault.reason == DISPUTE) and (holder, fault.reason) not in self._reported:
            self._reported.add((holder, fault.reason))
            detail = {"node": self._coordinator.nodes.get(holder, ""), "reason": fault.reason}
            self._process.feed.note(
                "keys.holder_lied" if fault.is_lie else "audit.disputed", name_of(holder), detail
            )

    # Distributing new key shares

    async def _finish_change(
        self, action: str, holders: int, without: Sequence[str], by: str
    ) -> list[KeyRow]:
        return await shield(self._change(action, holders, without, by))

    async def _change(self, action: str, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Perform `action` ("spread", "refresh" or "replace"), and return a status row for each key that got new shares."""
        async with self._changing:
            records = files.records_of(self._home)
            if action == "spread" and files.ISSUING in records:
                raise UsageError(
                    "the issuing key is already split across nodes",
                    hint="`aip keys refresh` creates new shares",
                )
            if action == "refresh" and not records:
                raise UsageError(
                    "no key of this data directory is on its nodes, so there are no shares to refresh",
                    hint="split the issuing key across nodes first: aip keys spread",
                )
            files.require_recovery(self._home)
            await self._find_all(without)
            names = list(records) if action == "refresh" else [files.ISSUING]
            for name in names:
                size = holders or (len(records[name].committee.holders) if name in records else HOLDERS_MIN)
                await self._deal(action, name, size, without, by)
            return [
                files.shared_row(key, self._records[key], self._nodes_of(self._records[key])) for key in names
            ]

    async def _find_all(self, without: Sequence[str]) -> None:
        deadline, coordinator = time.monotonic() + AGENTS_WITHIN_S, self._coordinator
        await self._look(everywhere=True)
        while coordinator.absent.keys() - set(without) and time.monotonic() < deadline:
            await asyncio.sleep(LOOK_AGAIN_S)
            await self._look(everywhere=True)
        holders = [
            *coordinator.nodes,
            *(holder for record in self._records.values() for holder in record.committee.holders),
        ]
        if unknown := set(without) - {
            *map(name_of, holders),
            *coordinator.nodes.values(),
            *coordinator.absent,
        }:
            raise NotFound(f"there is no holder or node {min(unknown)[:80]!r}", hint="see `aip keys`")

    async def _deal(self, action: str, name: str, size: int, without: Collection[str], by: str) -> None:
        candidates, before = self._candidates(without), self._records.get(name)
        if not HOLDERS_MIN <= size <= HOLDERS_MAX:
            raise UsageError(
                f"a key cannot have {size} holders", hint=f"choose {HOLDERS_MIN} to {HOLDERS_MAX}"
            )
        if len(candidates) < size:
            raise too_few_nodes(size, len(candidates), self._coordinator.absent.values())
        old, spares = before and before.committee, candidates[size:]
        id, group, log = (
            (old.id, old.group, old.log) if old else (os.urandom(8).hex(), "ed25519", self._log.key.name)
        )
        recovery, epoch = files.require_recovery(self._home), old.epoch + 1 if old else 1
        committee = Committee(id, group, log, epoch, tuple(candidates[:size]), recovery, int(time.time()))
        async with self._acting:
            if action == "replace":
                record = await self._coordinator.deal(committee, None, spares)
            elif before is not None:
                record = await self._coordinator.deal(committee, before.key, spares)
                record = replace(record, endorsement=before.endorsement)
            else:
                secret = secret_of(issuing_key(self._home))
                made_at_s = int(whole_issuer_files(self._home)[0].stat().st_mtime)
                record = await self._coordinator.spread(committee, secret, made_at_s, spares)
        if action == "replace":
            record = replace(record, endorsement=await asyncio.to_thread(self._endorsement, record))
        async with self._acting:
            await asyncio.to_thread(files.store, self._home, name, record)
            holders = [name_of(holder) for holder in record.committee.holders]
            detail = {"action": action, "epoch": epoch, "holders": holders, "by": by}
            self._process.feed.note("keys.dealt", name, detail)
            self._trouble = ""
            await self._look(everywhere=True)

    def _endorsement(self, record: KeyRecord) -> str:
        """Return a JSON statement in which the current issuing key endorses the new key in `record`. This call blocks.

        The statement is signed like any other credential.
        """
        successor = did_of(SpreadKey(self._home, record).public_key())
        return json.dumps(credential.endorse(issuing_key(self._home), successor, time.time()))
