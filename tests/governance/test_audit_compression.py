"""Compressed and archived segments: every reader gets what it got from plain ones, and none reads more as the log grows."""

from __future__ import annotations

import gzip
import os
import random
import shutil
from pathlib import Path

import pytest
from audit_kit import LOG_KEY, Log

from aip.cli.audit.log import LogReader
from aip.consensus.file_treatment import Treatment, treatment_of
from aip.errors import Corrupt
from aip.governance.audit import (
    Batch,
    Note,
    archive,
    compressed,
    index,
    lookup,
    read,
    segments,
    verification,
    verify,
)
from aip.governance.audit.entry import ARCHIVED
from aip.governance.audit.entry_fields import effects_in_doubt
from aip.governance.audit.index import AuditIndex, Query
from aip.governance.audit.log_writer import OfflineLog
from aip.governance.audit.merkle_tree import inclusion_proof, leaf_hash, verify_inclusion
from aip.governance.audit.segments import DAY_S, Retention, lines, sealed_segments
from aip.governance.audit.signed_log import SignedLog
from aip.telemetry.trace import concerns

SAMPLE = Path(__file__).parents[1] / "storage" / "journals" / "audit-1"
RUN = "r-" + "1" * 18


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(compressed, "BLOCK_BYTES", 700)
    monkeypatch.setattr(index, "BLOCK_BYTES", 700)
    monkeypatch.setattr(verification, "RANGE_BYTES", 900)


def compress_all(log):
    for segment in sealed_segments(log.path):
        if not compressed.is_compressed(segment.path):
            compressed.compress(segment.path)


@pytest.fixture
def log(tmp_path):
    log = Log(tmp_path / "audit", segment_bytes_max=3_000)
    log.write(50)
    log.sign()
    yield log
    log.writer.close()


def test_a_compressed_log_reads_verifies_and_proves_as_before(log):
    plain, report = list(lines(log.path)), verify(log.path)
    compress_all(log)
    files = [segment.path for segment in sealed_segments(log.path)]
    assert {path.suffix for path in files} == {".gz"}
    assert b"".join(gzip.decompress(path.read_bytes()) for path in files) + log.path.read_bytes() == b"".join(
        plain
    )
    for first in range(len(plain)):
        assert list(lines(log.path, first)) == plain[first:]
    assert verify(log.path) == report
    signed = SignedLog(log.path)
    verify_inclusion(leaf_hash(signed.line(3)), 3, signed.size, inclusion_proof(signed.tree, 3), signed.root)
    shutil.rmtree(segments.tree_path(log.path))
    assert log.reopen().tree.root() == signed.root


def test_forked_processes_verify_compressed_segments(log, monkeypatch):
    report = verify(log.path)
    compress_all(log)
    monkeypatch.setattr(verification, "ALONE_BYTES_MAX", 0)
    monkeypatch.setattr("threading.active_count", lambda: 1)
    assert verify(log.path, processes=2) == report


@pytest.mark.parametrize("seed", range(20))
def test_any_bytes_come_back_from_any_offset(tmp_path, seed):
    rng = random.Random(seed)
    data = rng.randbytes(rng.choice([0, 1, 700, 1_400, rng.randrange(5_000)]))
    (tmp_path / "one").write_bytes(data)
    compressed.compress(tmp_path / "one")
    with compressed.open_file(tmp_path / "one.gz") as file:
        assert file.seek(0, os.SEEK_END) == len(data)
        for _ in range(20):
            offset, size = rng.randrange(len(data) + 10), rng.randrange(2_000)
            assert compressed.read_at(file, size, offset) == data[offset : offset + size]


def test_damage_to_a_compressed_segment_is_found_or_changes_no_entry(log):
    compress_all(log)
    rng, path = random.Random(0), sealed_segments(log.path)[1].path
    whole = path.read_bytes()
    harmed = [
        whole[:-1],
        whole[:5],
        b"",
        whole + gzip.compress(b"{}\n"),
        gzip.compress(gzip.decompress(whole)),
    ]
    for data in harmed:
        path.write_bytes(data)
        assert verify(log.path).problems[0].startswith(f"changed: {path}")
    for at in [*range(17), *range(18, 60), *rng.sample(range(60, len(whole)), 40)]:
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        assert not verify(log.path).ok or gzip.decompress(path.read_bytes()) == gzip.decompress(whole)


def test_a_crash_between_the_two_forms_of_a_segment_doubles_nothing(log):
    before, first = list(read(log.path)), sealed_segments(log.path)[0].path
    plain = first.read_bytes()
    compressed.compress(first)
    first.write_bytes(plain)
    assert (list(read(log.path)), verify(log.path).ok) == (before, True)
    log.writer.drop(log.writer.droppable(sealed_segments(log.path)[1].first), at=2_000.0)
    assert not list(log.folder.glob(f"{first.name}*"))


def test_readers_go_on_while_their_segments_are_sealed_and_compressed(log):
    size, reading, following = log.writer.size, read(log.path), LogReader.from_end(log.path)
    found = [next(reading)["index"]]
    followed = []
    for count in (30, 1, 9, 9, 9):
        log.write(count)
        compress_all(log)
        followed += [entry["index"] for entry in following.new()]
    found += [entry["index"] for entry in reading]
    assert found == list(range(len(found)))
    assert len(found) >= size
    assert followed == list(range(size, log.writer.size))


def archived(log, keep_days, dry_run=False):
    now = 1_030.0 + DAY_S
    going = archive.due(log.path, keep_days, now, log.writer.signed)
    found = archive.summary(log.path, going)
    if going and not dry_run:
        log.writer.enter(now, ARCHIVED, log.writer.origin, archive.detail(going, "user:ada"))
        log.sign()
        archive.move(log.path, going)
    return found


def test_archived_segments_are_read_as_before_and_may_be_taken_away(log, tmp_path):
    before, folder = list(read(log.path)), log.folder / "archive"
    assert archived(log, 2)["segments"] == 0
    would = archived(log, 1, dry_run=True)
    assert (would["segments"] > 1, folder.exists()) == (True, False)
    assert archived(log, 1) == would
    assert archived(log, 1)["segments"] == 0
    files = sorted(folder.iterdir())
    assert len(files) == would["segments"]
    assert treatment_of(f"audit/archive/{files[0].name}") is Treatment.WHOLE
    *kept, last = read(log.path)
    assert kept[: len(before)] == before
    assert (last["kind"], last["detail"]) == (
        "audit.archived",
        {"first": 0, "end": would["entries"], "by": "user:ada"},
    )

    def oldest():
        with AuditIndex(log.folder) as indexed:
            indexed.catch_up()
            return min(entry["index"] for entry in indexed.search(Query(limit=1_000)).entries)

    assert (oldest(), verify(log.path).ok) == (0, True)
    folder.rename(tmp_path / "cold")
    assert (oldest(), verify(log.path).ok) == (would["entries"], True)
    (tmp_path / "cold").rename(folder)
    assert oldest() == 0
    files[1].unlink()
    assert not verify(log.path).ok, "only the oldest may go"


def test_deleted_unarchived_segment_is_reported_missing(log):
    count = archived(log, 1)["segments"]
    for segment in sealed_segments(log.path)[: count + 1]:
        segment.path.unlink()
    assert [problem.split(":")[0] for problem in verify(log.path).problems] == ["missing"]


def test_retention_deletes_archived_segments_too(log):
    archived(log, 1)
    log.writer.close()
    with OfflineLog(log.folder, LOG_KEY, None) as offline:
        assert offline.retain(Retention(0, short=True), "user:ada", 1_030.0 + DAY_S)
    assert list((log.folder / "archive").iterdir()) == []
    assert verify(log.path).ok


def aged(folder, count):
    """A log whose first entries are about a run and its effects, and all others about something else."""
    log, agent = Log(folder, segment_bytes_max=3_000), f"clerk@000000000000/{RUN}.clerk.0"
    told = [("run.accepted", RUN, {}), ("agent.started", agent, {}), ("kill", f"run/{RUN}", {})]
    told += [("effect.begun", "a/1", {"key": key, "run": RUN}) for key in "abc"]
    told += (
        [("other", "b/2", {})] * 20 + [("effect.done", "a/1", {"key": "b"})] + [("other", "b/2", {})] * count
    )
    told += [("effect.failed", "a/1", {"key": "c"}), ("effect.begun", "a/1", {"key": "d"})]
    for number, (kind, subject, detail) in enumerate(told):
        log.writer.append(Batch("cell-1", [Note(number, 1_000.0 + number, kind, subject, detail)]))
    log.sign()
    compress_all(log)
    return log


@pytest.mark.parametrize("harm", ["", "no index", "garbage"])
def test_lookups_match_a_full_scan(tmp_path, harm):
    log = aged(tmp_path, 30)
    if harm != "no index":
        with AuditIndex(log.folder) as indexed:
            indexed.catch_up()
    if harm == "garbage":
        index.index_path(log.path).write_bytes(b"not a database" * 1_000)
    log.write(20, run=RUN)  # The index has not seen these.
    every = list(read(log.path))
    about = [entry for entry in lookup.about_run(log.path, RUN) if concerns(entry, RUN)]
    assert about == [entry for entry in every if concerns(entry, RUN)]
    assert lookup.open_effects(log.path) == effects_in_doubt(every)
    assert [row["key"] for row in effects_in_doubt(every)] == ["a", "d"]


def test_ten_times_the_log_costs_no_more_reads(tmp_path, monkeypatch):
    def costs(count):
        log, blocks, listings, steps = aged(tmp_path / str(count), count), [], [], []
        with AuditIndex(log.folder) as indexed, monkeypatch.context() as patch:
            indexed.catch_up()
            inflate, listed = compressed.zlib.decompressobj, segments._segments_in
            patch.setattr(compressed.zlib, "decompressobj", lambda *how: blocks.append(1) or inflate(*how))
            patch.setattr(segments, "_segments_in", lambda *how: listings.append(1) or listed(*how))
            indexed._database.set_progress_handler(lambda: steps.append(1), 1)
            log.reopen().close()
            indexed.catch_up()
            assert len(indexed.search(Query(run_begins=RUN[:5])).entries) == 5
            assert len(indexed.search(Query(kind="effect", until=1_010.0)).entries) == 3
            assert len(indexed.search(Query(limit=20)).entries) == 20
            assert sum(concerns(entry, RUN) for entry in lookup.about_run(log.path, RUN)) == 6
            assert len(lookup.open_effects(log.path)) == 2
            assert sum(b'"kill"' in line for line in lookup.lines_of_kinds(log.path, ["kill"])) == 1
            assert list(LogReader.from_end(log.path).new()) == []
        return len(blocks), len(listings), len(steps)

    few, many = costs(100), costs(1_000)
    assert many[0] <= few[0] + 10
    assert many[1] == few[1] == 0
    assert many[2] < 1.3 * few[2]


def test_a_stored_compressed_log_is_read_and_verifies():
    path = segments.log_path(SAMPLE)
    assert [one.path.parent.name for one in sealed_segments(path)] == ["archive", "audit-1"]
    report = verify(path)
    assert (report.problems, report.first, report.checkpoints_held) == ([], 0, 1)
    assert [entry["detail"]["n"] for entry in read(path) if entry["kind"] == "kind"] == list(range(12))


def test_a_plain_gzip_file_is_named_in_the_error(tmp_path):
    (path := tmp_path / "one.gz").write_bytes(gzip.compress(b"{}\n"))
    with pytest.raises(Corrupt, match="not a segment that AIP has compressed"):
        compressed.open_file(path)
