"""The messages behind a `flush` entry: kept beside the log, vouched for by its root, and the first to go."""

from __future__ import annotations

import base64
import os

import msgspec
import pytest
from audit_kit import LOG_KEY, Log

from aip.errors import Corrupt, NotFound, PlatformUnavailable
from aip.governance.audit import Batch, feed as feeding, read, verify
from aip.governance.audit.entry import Note
from aip.governance.audit.feed import AuditFeed
from aip.governance.audit.message_records import FILES, MessageRecords, MessageRecordWriter, messages_path
from aip.governance.audit.signed_log import NotVerified, SignedLog
from aip.governance.audit_export.entry_proof import prove, verify_proof
from aip.runtime.envelope import Envelope, decode_record

KEEP_BYTES = 64 * 2**10


def message(number):
    return Envelope(
        f"m-{number}", 0, "a/1", "b/2", "say", b"a secret", run=f"r-{number % 3}", credential="token"
    )


class Place:
    """A log with its messages beside it, written as the audit process does."""

    def __init__(self, folder, keep_bytes=KEEP_BYTES):
        self.log = Log(folder, segment_bytes_max=2**20)
        self.path = self.log.path
        self.admissions = MessageRecordWriter(self.path, keep_bytes)
        self.feed = AuditFeed("cell-1#1", self.take, lambda: 1.0)
        self._count = 0

    async def take(self, batch):
        first = self.log.writer.size
        if self.log.writer.append(batch):
            self.admissions.keep(first, batch.flushes)

    async def flush(self, count):
        for _ in range(count):
            self.feed.admitted(message(self._count))
            self._count += 1
        assert await self.feed.flush()

    def ids(self, entry):
        return [decode_record(record).id for record in MessageRecords(self.path).of(entry)]


@pytest.fixture
def place(tmp_path):
    return Place(tmp_path / "audit")


async def test_message_records_are_found_by_their_flush_entry_and_hold_no_content(place):
    for count in (3, 1, 5):
        await place.flush(count)
    assert [place.ids(entry) for entry in read(place.path)] == [
        ["m-0", "m-1", "m-2"],
        ["m-3"],
        ["m-4", "m-5", "m-6", "m-7", "m-8"],
    ]
    (file,) = messages_path(place.path).iterdir()
    assert b"secret" not in file.read_bytes()
    assert b"token" not in file.read_bytes()
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("count", [1, 2, 7, 64, 65])
async def test_single_message_has_a_proof_up_to_the_signed_log(place, count):
    await place.flush(2)
    await place.flush(count)
    place.log.sign()
    for number in {2, count // 2 + 2, count + 1}:
        proof = prove(SignedLog(place.path), 1, f"m-{number}")
        found = verify_proof(proof, [LOG_KEY.verifier])
        assert (found.entry["index"], found.message.id, found.message.sender) == (1, f"m-{number}", "a/1")
    with pytest.raises(NotFound):
        prove(SignedLog(place.path), 1, "m-0")


async def test_a_proof_with_another_message_in_it_does_not_hold(place):
    await place.flush(5)
    place.log.sign()
    magic, extra, *rest = prove(SignedLog(place.path), 0, "m-3").split("\n")
    line, told = base64.b64decode(extra.removeprefix("extra ")).split(b"\n")

    def with_message(change):
        changed = msgspec.json.encode({**msgspec.json.decode(told), **change})
        extra = base64.b64encode(b"\n".join([line, changed])).decode()
        return "\n".join([magic, f"extra {extra}", *rest])

    assert verify_proof(with_message({}), [LOG_KEY.verifier]).message.id == "m-3"
    forged = base64.b64encode(msgspec.msgpack.encode(message(9))).decode()
    for change in ({"record": forged}, {"index": 2}, {"path": []}, {"path": ["AA=="]}, {"record": 1}):
        with pytest.raises(NotVerified):
            verify_proof(with_message(change), [LOG_KEY.verifier])


async def test_a_changed_message_is_found_and_so_is_a_changed_root(place):
    """U3."""
    await place.flush(4)
    await place.flush(4)
    first, second = read(place.path)
    (file,) = messages_path(place.path).iterdir()
    file.write_bytes(file.read_bytes().replace(b"m-2", b"m-X"))
    with pytest.raises(Corrupt, match="do not match the entry's Merkle root"):
        place.ids(first)
    assert place.ids(second) == ["m-4", "m-5", "m-6", "m-7"]
    assert verify(place.path).ok
    place.path.write_bytes(place.path.read_bytes().replace(second["detail"]["root"].encode(), b"0" * 64))
    assert not verify(place.path).ok
    with pytest.raises(NotFound):
        place.ids({**second, "detail": {"admitted": 4, "root": "0" * 64}})


async def test_oldest_message_records_are_trimmed_without_affecting_the_log(place):
    for _ in range(60):
        await place.flush(20)
    sizes = [path.stat().st_size for path in messages_path(place.path).iterdir()]
    assert sum(sizes) <= KEEP_BYTES + KEEP_BYTES // FILES
    kept = MessageRecords(place.path)
    there = [kept.raw(entry) is not None for entry in read(place.path)]
    assert not there[0]
    assert there == sorted(there)
    assert there.count(True) >= 10
    with pytest.raises(NotFound, match="not kept"):
        place.ids(next(read(place.path)))
    assert verify(place.path).ok
    smaller = MessageRecordWriter(place.path, 0)
    smaller.trim()
    smaller.keep(99, {bytes(32): b"x"})
    assert list(messages_path(place.path).iterdir()) == []


async def test_messages_go_with_the_entries_that_retention_drops(tmp_path):
    place = Place(tmp_path / "audit", keep_bytes=16 * 2_000)
    for _ in range(12):
        await place.flush(5)
    files = sorted(int(path.name) for path in messages_path(place.path).iterdir())
    place.admissions.drop(files[2])
    assert sorted(int(path.name) for path in messages_path(place.path).iterdir()) == files[2:]


async def test_a_writer_that_died_within_a_flush_leaves_the_others_readable(place):
    await place.flush(3)
    (file,) = messages_path(place.path).iterdir()
    place.admissions.close()
    whole = file.read_bytes()
    file.write_bytes(whole + whole[:50])
    place.admissions = MessageRecordWriter(place.path, KEEP_BYTES)
    place.admissions.keep(0, {bytes(32): b"\x90"})  # The log did not get longer: the file has the same name.
    assert file.read_bytes() == whole + bytes(32) + b"\x00\x00\x00\x01\x90"
    assert place.ids(next(read(place.path))) == ["m-0", "m-1", "m-2"]


async def test_a_process_that_cannot_reach_the_log_drops_messages_before_entries(monkeypatch):
    batches, down = [], True

    async def send(batch):
        if down:
            raise PlatformUnavailable("down")
        batches.append(batch)

    size = len(msgspec.msgpack.encode([b"x" * 200]))
    monkeypatch.setattr(feeding, "RECORDS_BYTES_MAX", 3 * size)
    feed = AuditFeed("cell-1#1", send, lambda: 1.0)
    for number in range(10):
        feed.admitted(message(number))
        assert not await feed.flush()
    down = False
    assert await feed.flush()
    assert len(batches[0].notes) == 10
    assert 0 < len(batches[0].flushes) < 10
    feed.admitted(message(10))
    assert await feed.flush()
    assert len(batches[1].flushes) == 1


def test_a_note_that_only_claims_to_be_a_flush_has_no_messages(tmp_path):
    log = Log(tmp_path / "audit")
    for number, root in enumerate(("zz", None, "00")):
        log.writer.append(Batch("cell", [Note(number, 1.0, "flush", "s", {"root": root})]))
    kept = MessageRecords(log.path)
    assert [kept.raw(entry) for entry in read(log.path)] == [None] * 3
    assert not os.path.exists(messages_path(log.path))
