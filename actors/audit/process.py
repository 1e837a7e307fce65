"""The audit log process: receives batches of entries, makes them durable, signs checkpoints and has witnesses cosign them.

The process also hosts the key keeper, which manages the keys that are secret-shared among nodes (`keys/keeper.py`).

An entry is signed within a second, or after a thousand entries. One checkpoint is signed at a time, so under load each
checkpoint covers all entries that arrived while the previous one was being signed. Witnesses cosign the latest checkpoint in
the background (`nodes/witnesses.py`), so a slow witness delays nothing. Closed segments are compressed in the background too.

Content and personal values are encrypted before they are written. If the log cannot be opened or its disk fails,
`append` does not return. Every effect waits for its record, so no effects happen then. On a nearly full disk the remaining
space is reserved for durable entries, such as kill orders and removals; other entries wait in their producers.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from aip.errors import AIPError, Corrupt
from aip.governance.audit import Batch, Note, archive, settings
from aip.governance.audit.compressed import compress, is_compressed
from aip.governance.audit.content import holder_of, split
from aip.governance.audit.entry import ARCHIVED, ERASED
from aip.governance.audit.entry_fields import unended_effects
from aip.governance.audit.erasure import Disclosure, PersonKeyFolder, Vault
from aip.governance.audit.index import AuditIndex
from aip.governance.audit.log_writer import REASON_CHARS_MAX, LogUnwritable, LogWriter
from aip.governance.audit.lookup import about_effects
from aip.governance.audit.message_records import MessageRecordWriter
from aip.governance.audit.segments import (
    Retention,
    active_first,
    dropped_before,
    log_path,
    sealed_ranges,
    unarchived_segments,
)
from aip.governance.audit.signed_note import signer_of
from aip.runtime.envelope import masked
from aip.runtime.journal.disk_space import Reserve
from aip.runtime.journal.log import DiskFull
from aip.runtime.tick import next_tick, until_tick_s
from aip.runtime.turns.audit_note import PERSONAL
from aip.storage import stores
from aip.storage.settings import Home
from aip.telemetry.metrics import Measure

from ..base.process import Process
from ..clients.audit import AuditClient, Checkpoint, Dropped, Erased
from ..clients.keys import KeeperClient
from ..ipc.platform_keys import credentials_of
from ..ipc.request import handles
from ..nodes.witnesses import Cosigner, witnesses_of
from ..records.live_settings import LOOK_EVERY_S as SETTINGS_EVERY_S, LiveSettings

if TYPE_CHECKING:
    from ..keys.keeper import Keeper


CHECKPOINT_EVERY_S = 1.0  # An entry is protected by the hash chain alone until a signature covers it.
CHECKPOINT_ENTRIES = 1_000
# Every query first updates the index. Updating it at this interval keeps that step short.
INDEX_EVERY_S = 5.0
COMPRESS_EVERY_S = 5.0
COMPRESS_AGAIN_S = 60.0  # The pause after a failed compression, such as on a full disk.


class AuditLog(Process):
    role = "audit"

    async def opened(self) -> None:
        home = self.site.home
        self._signer = signer_of(stores.KEYS.at(home) / "audit.key", "aip/audit", os.urandom)
        self._writer = await asyncio.to_thread(LogWriter, home.audit, self._signer)
        self._reserve = Reserve(home)
        self._vault = Vault(PersonKeyFolder(home), os.urandom)
        self._sealer = Sealer(home, self._vault)
        self._settings = LiveSettings(home, settings.NAME, settings.AuditSettings(), self.feed.note)
        self._message_records = MessageRecordWriter(
            log_path(home.audit), self._settings.value.keep_messages_mib * settings.MIB
        )
        self._message_records.trim()  # The configured limit may have been lowered since the last start.
        self._messages_error = ""  # The last error from storing messages. A failure is reported only once.
        self._syncing, self._signing, self._sealing = asyncio.Lock(), asyncio.Lock(), asyncio.Lock()
        self._moving = asyncio.Lock()  # Held to compress, archive or drop segments.
        self._many_unsigned = asyncio.Event()
        witnesses = witnesses_of(home, self.clock)
        self._cosigning = Cosigner(
            self.peers, self._signer.verifier, self._writer.tree, self.feed.note, witnesses
        )
        self._keeper: Keeper | None = None

    def begin(self) -> None:
        self.task(self.feed.run())
        self.task(self._sign_on())
        self.task(self._cosign_on())
        self.task(self._index_on(self.site.home.audit))
        self.task(self._compress_on(log_path(self.site.home.audit)))
        self.task(self._follow_settings())
        if self.site.home.shared_keys:
            self._start_keeper()

    def _start_keeper(self) -> Keeper:
        from ..keys.keeper import Keeper, ProvingLog

        self._keeper = Keeper(self, ProvingLog(self._writer, self._signer, self._sync))
        self._cosigning.holders = self._keeper.cosign
        self.task(self._keeper.keep())
        return self._keeper

    @handles(KeeperClient.keys)
    async def _keys(self, action: bytes, /) -> bytes:
        return await (self._keeper or self._start_keeper()).serve(action)

    async def _follow_settings(self) -> None:
        while True:
            await next_tick(SETTINGS_EVERY_S)
            if self._settings.poll():
                self._message_records.limit(self._settings.value.keep_messages_mib * settings.MIB)

    def measures(self) -> Iterable[Measure]:
        yield Measure("aip_audit_entries", self._writer.size)
        yield Measure("aip_audit_unsigned", self._writer.size - self._writer.signed)

    @handles(AuditClient.writable)
    async def _writable(self) -> None:
        self._writer.check()

    async def _send_audit(self, batch: Batch) -> None:
        # This process owns the log, so it appends its own entries without a request.
        await self._append(batch)

    @handles(AuditClient.append)
    @handles(AuditClient.enter)
    async def _append(self, batch: Batch) -> None:
        if not batch.durable and self._reserve.is_low():
            raise DiskFull("the disk has no room for the audit log")
        if any(map(self._sealer.is_needed, batch.notes)):
            # Encrypt in a thread, because creating the key of a person who is new to the log takes two fsyncs.
            async with self._sealing:
                sealed = await asyncio.to_thread(lambda: [self._sealer.sealed(note) for note in batch.notes])
            batch = msgspec.structs.replace(batch, notes=sealed)
        first = self._writer.size
        if self._writer.append(batch) and batch.flushes:
            self._keep(first, batch.flushes)
        if self._writer.size - self._writer.signed >= CHECKPOINT_ENTRIES:
            self._many_unsigned.set()
        if batch.durable:
            replicas = self.replicas
            await (self._sync() if replicas is None or replicas.needs_disk else replicas.majority())

    def _keep(self, first: int, flushes: dict[bytes, bytes]) -> None:
        """Store batches of per-message audit records. A failure is audited, and not raised.

        `flushes` maps each batch's Merkle root to its records. The log has a summary entry for each batch, at index `first` or
        later.
        """
        try:
            self._message_records.keep(first, flushes)
        except OSError as error:
            if not self._messages_error:
                self.feed.note("audit.messages_not_kept", self.name, {"error": str(error)[:500]})
            self._messages_error = str(error)
        else:
            self._messages_error = ""

    async def _sync(self) -> None:
        """Make all written entries durable. If there are replicas, wait until a majority has the entries."""
        await (self._sync_disk() if self.replicas is None else self.replicas.majority(self._sync_disk()))

    async def _sync_disk(self) -> None:
        """Flush the log to disk. One fsync serves all waiting callers."""
        wanted = self._writer.size
        async with self._syncing:
            if self._writer.durable < wanted:
                await asyncio.to_thread(self._writer.sync)

    # Checkpoints

    @handles(AuditClient.checkpoint)
    async def _checkpoint(self) -> Checkpoint:
        note = await self._sign()
        return {"note": note, "key": str(self._signer.verifier)}

    async def _sign_on(self) -> None:
        trouble = ""
        while True:
            try:
                async with asyncio.timeout(until_tick_s(CHECKPOINT_EVERY_S)):
                    await self._many_unsigned.wait()
            except TimeoutError:
                pass  # Sign the new entries, however few they are.
            self._many_unsigned.clear()
            if self._writer.size > self._writer.signed:
                try:
                    await self._sign()
                    trouble = ""
                except (OSError, LogUnwritable) as error:
                    # Report the failure only once, since a full disk has no room for a report every second.
                    if not trouble:
                        self.feed.note("audit.not_signed", self.name, {"error": str(error)[:500]})
                    trouble = str(error)

    async def _sign(self) -> str:
        size = self._writer.size  # Later entries may be on this disk but not yet on the replicas.
        await self._sync()
        async with self._signing:
            if (statement := self._writer.statement(size)) is not None:
                await asyncio.to_thread(self._writer.publish, *statement)
                self._cosigning.latest(*statement)
            return self._writer.note

    async def _cosign_on(self) -> None:
        while True:
            note = await self._cosigning.next()
            try:
                keys = list(self._cosigning.keys.values())
                await asyncio.to_thread(self._writer.publish_witnessed, note, keys)
            except OSError as error:
                self.feed.note("audit.not_signed", self.name, {"error": str(error)[:500]})

    # Rare requests

    @handles(AuditClient.erase)
    async def _erase(self, person: str, by: str, reason: str) -> Erased:
        async with self._sealing:
            key_id = self._vault.key_id(person)
            if key_id is not None:
                detail = {"by": by, "reason": reason[:REASON_CHARS_MAX]}
                self._writer.enter(time.time(), ERASED, key_id, detail)
                await self._sync()
                await asyncio.to_thread(self._vault.erase, person)
        return {"key": key_id}

    @handles(AuditClient.retain)
    async def _retain(self, keep_days: float, short: bool = False, by: str = "") -> Dropped:
        await self._sign()
        path = log_path(self.site.home.audit)
        async with self._moving:
            segments = await asyncio.to_thread(sealed_ranges, path)
            end = dropped_before(segments, Retention(keep_days, short), time.time(), self._writer.signed)
            going = await asyncio.to_thread(self._writer.droppable, end)
            self._writer.drop(going, time.time(), by)
        if going:
            self._message_records.drop(going[-1].end)
        return {"dropped": sum(segment.end - segment.first for segment in going)}

    @handles(AuditClient.archive)
    async def _archive(self, keep_days: float, by: str = "", dry_run: bool = False) -> dict[str, int]:
        path = log_path(self.site.home.audit)
        async with self._moving:
            going = await asyncio.to_thread(archive.due, path, keep_days, time.time(), self._writer.signed)
            if not dry_run:
                going = going[: archive.SEGMENTS_AT_ONCE_MAX]
            summary = await asyncio.to_thread(archive.summary, path, going)
            if going and not dry_run:
                self._writer.enter(time.time(), ARCHIVED, self._writer.origin, archive.detail(going, by))
                await self._sync()
                await asyncio.to_thread(archive.move, path, going)
        return summary

    async def _compress_on(self, path: Path) -> None:
        """Compress closed segments, first the existing ones and then each new one. An uncompressed segment is still valid."""
        done, trouble = 0, ""  # All segments before the entry number `done` are compressed.
        while True:
            await asyncio.sleep(COMPRESS_AGAIN_S if trouble else COMPRESS_EVERY_S)
            try:
                if (first := active_first(path)) is None or first == done:
                    continue
                for segment in await asyncio.to_thread(unarchived_segments, path):
                    async with self._moving:
                        if not is_compressed(segment.path) and segment.path.exists():
                            await asyncio.to_thread(compress, segment.path)
                done, trouble = first, ""
            except OSError as error:
                if not trouble:
                    self.feed.note("audit.not_compressed", self.name, {"error": str(error)[:500]})
                trouble = str(error)

    async def _index_on(self, folder: Path) -> None:
        """Keep the index up to date. The log does not depend on it: the index can be rebuilt from the log."""
        indexed = -1
        while True:
            await asyncio.sleep(INDEX_EVERY_S)
            if (size := self._writer.size) != indexed and not self._reserve.is_low():
                try:
                    await asyncio.to_thread(_catch_up, folder)
                    indexed = size
                except OSError, sqlite3.OperationalError:
                    continue  # The disk is full, or the index busy.
                except Corrupt as error:
                    self.feed.note("audit.index_failed", self.name, {"error": error.message[:500]})
                    return

    async def closing(self) -> None:
        await self._sign()
        # Do not close the log file: this process still appends its own audit events after this hook.


def _catch_up(folder: Path) -> None:
    with AuditIndex(folder) as index:
        index.catch_up()


# Encrypts content and personal values in audit events before they are logged (`aip/governance/audit/content.py`).


RUNS_MAX = 10_000  # The maximum number of runs whose submitters are cached.


class Sealer:
    def __init__(self, home: Home, vault: Vault) -> None:
        self._home, self._vault, self._salt = home, vault, credentials_of(home).salt
        self._submitter = lru_cache(RUNS_MAX)(self._read_submitter)

    def is_needed(self, note: Note) -> bool:
        return PERSONAL in note.detail or bool(
            split(note.kind, note.detail, lambda key: masked(key, self._salt))[1]
        )

    def sealed(self, note: Note) -> Note:
        facts, content = split(note.kind, note.detail, self._mask)
        if content:
            person = holder_of(note.kind, note.subject, facts, self._submitter)
            note = self._vault.with_content(msgspec.structs.replace(note, detail=facts), person, content)
        return self._vault.sealed(note)

    def _mask(self, key: str) -> str:
        hidden = masked(key, self._salt)
        return key if hidden == key else self._open_keys.get(key, hidden)

    @cached_property
    def _open_keys(self) -> dict[str, str]:
        """Return `{plain idempotency key: the key as it was logged}` for the unfinished effects.

        Older logs hold these keys in plain text. The entries for an effect's start and end must use the same form of the key.
        """
        with suppress(AIPError, OSError):
            disclose, begun = (
                Disclosure.of(self._home),
                unended_effects(about_effects(log_path(self._home.audit))),
            )
            return {disclose(dict(entry))["detail"].get("key"): entry["detail"].get("key") for entry in begun}
        return {}

    def _read_submitter(self, run: str) -> str:
        """Return the user who submitted a run, or "" for a service, which works on behalf of others."""
        from ..records.run_spec import ownership

        try:
            owner = ownership(self._home, run)
        except AIPError, OSError, msgspec.DecodeError:
            return ""
        if owner.submitted_by.startswith("run/"):
            return self._submitter(owner.submitted_by.removeprefix("run/"))
        return owner.submitted_by if owner.submitted_by.startswith("user:") and not owner.serves else ""
