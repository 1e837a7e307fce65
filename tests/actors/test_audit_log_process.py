"""The audit log's process and its witness: durable when it says so, signed and cosigned, and no effect without it."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from aip.actors.audit.process import AuditLog
from aip.actors.ipc.paths import NodePaths
from aip.actors.ipc.request import handlers_of
from aip.actors.nodes.agent import NodeAgent
from aip.actors.nodes.witnesses import WITNESSES_MAX, Cosigner, NodeWitness, witnesses_of
from aip.errors import Corrupt, PlatformUnavailable
from aip.governance.audit import Batch, Note, feed, log_path, read, signed_note, verify
from aip.governance.audit.entry import ERASED
from aip.governance.audit.erasure import PersonKeyFolder, Vault
from aip.governance.audit.feed import AuditFeed
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.message_records import MessageRecords
from aip.governance.audit.segments import checkpoint_path, witnessed_path
from aip.governance.audit.signed_log import verifiers, witness_verifiers
from aip.governance.audit.signed_note import Verifier, signer_of
from aip.governance.audit.witness import WitnessFolder
from aip.governance.kill import Fence
from aip.governance.kill.nodes import NodeReports
from aip.runtime.envelope import Envelope
from aip.runtime.journal.disk_space import Reserve
from aip.runtime.journal.log import DiskFull
from aip.runtime.turns.audit_note import personal


@pytest.fixture
def site(tmp_path):
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        site = NodePaths("p", str(tmp_path / "home"), sockets)
        site.home.make()
        site.health.mkdir(parents=True, exist_ok=True)
        Fence(site.fence)
        yield site


async def opened(kind, site, name):
    process = kind(site, name, 1)
    await process.open()
    return process


async def ended(process):
    """As kill -9 leaves it: nothing is finished, and its descriptors are closed."""
    tasks = list(process._tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await process.endpoint.close()
    if isinstance(process, AuditLog):
        process._writer.close()


@pytest.fixture
async def start(site):
    running = []

    async def start(kind, name):
        running.append(await opened(kind, site, name))
        return running[-1]

    yield start
    for process in running:
        await ended(process)


def batch(first, count, durable=True, **detail):
    return Batch(
        "cell-1#1",
        [Note(n, 1.0, "kind", "s", {"n": n, **detail}) for n in range(first, first + count)],
        durable,
    )


async def append(log, one):
    await log.methods["append"](msgspec.msgpack.encode(one))


async def asked(log, method, **arguments):
    return msgspec.msgpack.decode(await log.methods[method](msgspec.msgpack.encode(arguments)))


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not holds():
            await asyncio.sleep(0.01)


def seen_by_witnesses(state, log):
    kept = [WitnessFolder(folder).kept(log.name) for folder in sorted(state.glob("witness-*"))]
    return [signed_note.verify(note, [log]) for note in kept if note is not None]


async def test_a_durable_batch_is_on_disk_and_a_checkpoint_over_it_verifies(site, start):
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 3))
    assert log._writer.durable >= 3
    told = await asked(log, "checkpoint")
    point = signed_note.verify(told["note"], [Verifier.parse(told["key"])])
    assert point.size >= 3
    report = verify(log_path(site.home.audit), [point])
    assert report.ok
    assert (site.home.root / "keys" / "audit.key").stat().st_mode & 0o777 == 0o600


async def test_entries_are_signed_automatically(site, start):
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 2, durable=False))
    await until(lambda: log._writer.signed >= 2)
    assert signed_note.parse(checkpoint_path(log_path(site.home.audit)).read_text()).size >= 2


async def test_a_failed_checkpoint_write_is_audited_once_and_signing_resumes(site, start, monkeypatch):
    monkeypatch.setattr("aip.actors.audit.process.CHECKPOINT_EVERY_S", 0.01)
    log = await start(AuditLog, "audit")
    real, refused = log._writer.publish, []

    def full(text, size):
        if len(refused) < 3:
            refused.append(size)
            raise OSError(errno.ENOSPC, "No space left on device")
        real(text, size)

    monkeypatch.setattr(log._writer, "publish", full)
    await append(log, batch(0, 2, durable=False))
    await until(lambda: log._writer.signed >= 2)
    await log.feed.flush()
    assert [one["kind"] for one in read(log_path(site.home.audit))].count("audit.not_signed") == 1


async def test_a_nearly_full_disk_accepts_only_durable_entries(site, start, monkeypatch):
    log = await start(AuditLog, "audit")
    monkeypatch.setattr(Reserve, "is_low", lambda _: True)
    with pytest.raises(DiskFull):
        await append(log, batch(0, 2, durable=False))
    await append(log, batch(0, 3))
    assert [one["kind"] for one in read(log_path(site.home.audit))].count("kind") == 3


async def test_a_thousand_entries_are_signed_before_the_interval_ends(site, start, monkeypatch):
    monkeypatch.setattr("aip.actors.audit.process.CHECKPOINT_EVERY_S", 3_600.0)
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 1_000, durable=False))
    await until(lambda: log._writer.signed >= 1_000)


def removed(folder: Path) -> bool:
    """Whether it is gone: a thread that was indexing when its process ended may write one more file."""
    shutil.rmtree(folder, ignore_errors=True)
    return not folder.exists()


async def test_the_node_agent_witnesses_the_log_and_detects_a_rollback(site, start, tmp_path):
    path = log_path(site.home.audit)
    log, node = await start(AuditLog, "audit"), await start(NodeAgent, "node-0")
    await append(log, batch(0, 5))
    await until(witnessed_path(path).exists)
    (key,) = verifiers(path)
    (seen,) = seen_by_witnesses(site.home.state, key)
    assert seen.size >= 5
    assert signed_note.open_note(witnessed_path(path).read_text(), [key]).checkpoint == seen
    await ended(log)
    shutil.copytree(site.home.audit, tmp_path / "copy")

    log = await start(AuditLog, "audit")
    await append(log, batch(5, 20))
    await until(lambda: seen_by_witnesses(site.home.state, key)[0].size > seen.size + 15)
    await ended(log)
    await until(lambda: removed(site.home.audit))
    shutil.copytree(tmp_path / "copy", site.home.audit)

    log = await start(AuditLog, "audit")
    await append(log, batch(5, 1))
    await until(lambda: any(entry["kind"] == "audit.disputed" for entry in read(path)))
    report = verify(path, seen_by_witnesses(site.home.state, key))
    assert {problem.partition(":")[0] for problem in report.problems} == {"rollback"}
    assert node.name == "node-0"


class Wire:
    """Witnesses of several nodes, without the nodes."""

    def __init__(self, home, names):
        self.nodes = {name: handlers_of(NodeWitness(home, name)) for name in names}

    async def request(self, name, method, payload):
        return await self.nodes[name][method](payload)


async def test_other_nodes_are_witnesses_while_they_are_reachable(site, monkeypatch):
    monkeypatch.setattr("aip.actors.nodes.witnesses.PAUSE_S", 0.0)
    signer = signer_of(site.home.root / "keys" / "audit.key", "aip/audit", os.urandom)
    book = NodeReports(site.home.state / "kill")
    names = [f"node-{number}a" for number in range(6)]
    for name in names:
        book.store(name)
    wire = Wire(site.home, ["node-0", *names])
    with closing(LogWriter(site.home.audit, signer)) as writer:
        cosigning = Cosigner(
            wire, signer.verifier, writer.tree, pytest.fail, witnesses_of(site.home, time.time)
        )

        async def cosigned(entries):
            writer.append(batch(writer.size, entries))
            writer.sync()
            cosigning.latest(*writer.statement())
            writer.publish_witnessed(await cosigning.next(), cosigning.keys.values())
            path = log_path(site.home.audit)
            keys = [signer.verifier, *witness_verifiers(path)]
            return {*signed_note.open_note(witnessed_path(path).read_text(), keys).witnessed}

        first = await cosigned(5)
        assert len(first) == WITNESSES_MAX
        assert await cosigned(5) == first, "the same ones"
        book.forget(names[0])
        after = await cosigned(5)
        assert len(first & after) == WITNESSES_MAX - 1
        assert len(after) == WITNESSES_MAX
    assert len(witness_verifiers(log_path(site.home.audit))) == WITNESSES_MAX + 1, "older proofs hold"


async def test_the_log_is_written_and_signed_without_a_witness(site, start):
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 5))
    await until(lambda: log._writer.signed >= 5)
    await append(log, batch(5, 5))
    await until(lambda: log._writer.signed >= 10)
    assert not witnessed_path(log_path(site.home.audit)).exists()


async def test_erasing_a_person_is_audited_and_leaves_no_personal_data(site, start):
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 1, **personal("ada", {"name": "Ada"})))
    entry = next(one for one in read(log_path(site.home.audit)) if "personal" in one["detail"])
    vault = Vault(PersonKeyFolder(site.home), os.urandom)
    assert vault.opened(entry) == {"of": "ada", "values": {"name": "Ada"}}
    told = await asked(log, "erase", person="ada", by="dpo", reason="asked to")
    assert told["key"] == entry["detail"]["personal"]["key"]
    erased = [one for one in read(log_path(site.home.audit)) if one["kind"] == ERASED]
    assert [(one["subject"], one["detail"]["by"]) for one in erased] == [(told["key"], "dpo")]
    assert Vault(PersonKeyFolder(site.home), os.urandom).opened(entry) is None
    assert b"Ada" not in log_path(site.home.audit).read_bytes()
    assert await asked(log, "erase", person="ada", by="dpo", reason="again") == {"key": None}
    assert verify(log_path(site.home.audit)).ok


async def test_a_failed_write_of_message_records_does_not_fail_the_flush(site, start, monkeypatch):
    log = await start(AuditLog, "audit")
    feeding = AuditFeed("cell-9#1", lambda one: append(log, one), lambda: 1.0)

    async def flush(name):
        feeding.admitted(Envelope(name, 0, "a/1", "b/1", "say", b""))
        assert await feeding.flush()

    def full(first, flushes):
        raise OSError(errno.ENOSPC, "No space left on device")

    await flush("m-1")
    with monkeypatch.context() as patched:
        patched.setattr(log._message_records, "keep", full)
        await flush("m-2")
        await flush("m-3")
    await flush("m-4")
    await log.feed.flush()
    path = log_path(site.home.audit)
    kept, entries = MessageRecords(path), list(read(path))
    flushes = [kept.raw(one) for one in entries if one["kind"] == "flush" and one["producer"] == "cell-9#1"]
    assert [raw is not None for raw in flushes] == [True, False, False, True]
    assert [one["kind"] for one in entries].count("audit.messages_not_kept") == 1


@pytest.mark.parametrize(
    ("text", "mib", "said"),
    [("{keep_messages_mib: 5}", 5, 0), ("{keep_messages_mib: -1}", 1024, 1), ("{", 1024, 1)],
)
async def test_an_invalid_setting_is_audited_and_the_log_opens(site, start, text, mib, said):
    (site.home.root / "aip.yaml").write_text(f"audit: {text}")
    log = await start(AuditLog, "audit")
    await log.feed.flush()
    assert log._message_records._keep_bytes == mib * 2**20
    path = log_path(site.home.audit)
    assert [one["kind"] for one in read(path)].count("settings.refused") == said


async def test_old_segments_are_dropped_when_asked_and_the_log_still_verifies(site, start):
    log = await start(AuditLog, "audit")
    log._writer._segment_bytes_max = 2_000
    for n in range(0, 30, 5):
        await append(log, batch(n, 5))
    told = await asked(log, "retain", keep_days=0, short=True)
    assert told["dropped"] > 0
    assert next(read(log_path(site.home.audit)))["index"] == told["dropped"]
    assert verify(log_path(site.home.audit)).ok


async def test_sealed_segments_are_compressed_and_archived_when_asked(site, start, monkeypatch):
    monkeypatch.setattr("aip.actors.audit.process.COMPRESS_EVERY_S", 0.01)
    log, folder = await start(AuditLog, "audit"), site.home.audit
    log._writer._segment_bytes_max = 2_000
    for n in range(0, 30, 5):
        await append(log, batch(n, 5))
    await asked(log, "checkpoint")
    async with asyncio.timeout(60):
        while list(folder.glob("audit-*.jsonl")):
            await asyncio.sleep(0.01)
    assert (await asked(log, "archive", keep_days=1e6))["segments"] == 0
    would = await asked(log, "archive", keep_days=0, dry_run=True)
    assert not (folder / "archive").exists()
    moved = 0
    while more := (await asked(log, "archive", keep_days=0, by="retention"))["segments"]:
        moved += more
    assert len(list((folder / "archive").iterdir())) == moved >= would["segments"] > 0
    assert verify(log_path(folder)).ok
    assert next(read(log_path(folder)))["index"] == 0


async def test_a_truncated_log_does_not_open(site, start):
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 5))
    await asked(log, "checkpoint")
    await ended(log)
    path = log_path(site.home.audit)
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-3]))
    with pytest.raises(Corrupt, match="tail was cut"):
        await start(AuditLog, "audit")


async def test_no_effect_begins_while_the_audit_write_fails(site, start, monkeypatch):
    """`record` is what an effect waits for before it begins."""
    log = await start(AuditLog, "audit")

    async def send(one):
        await append(log, one)

    cell = AuditFeed("cell-9#1", send, lambda: 1.0)
    await cell.record("effect.begun", "a/1", {})
    real = os.write

    def full(file, data):
        if file == log._writer._file:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(file, data)

    with monkeypatch.context() as patch:
        patch.setattr(feed, "RECORD_TIMEOUT_S", 0.2)
        patch.setattr(os, "write", full)
        with pytest.raises(PlatformUnavailable):
            await cell.record("effect.begun", "a/1", {"second": True})
    await cell.record("effect.begun", "a/1", {"third": True})
    kept = [one["detail"] for one in read(log_path(site.home.audit)) if one["producer"] == "cell-9#1"]
    assert kept == [{}, {"second": True}, {"third": True}]
    assert verify(log_path(site.home.audit)).gaps == 0


async def test_entries_resent_after_a_restart_are_deduplicated(site, start):
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 5))
    await ended(log)
    log = await start(AuditLog, "audit")
    await append(log, batch(0, 8))
    sent = [json.loads(line) for line in log_path(site.home.audit).read_bytes().splitlines()]
    assert [one["number"] for one in sent if one["producer"] == "cell-1#1"] == list(range(8))
