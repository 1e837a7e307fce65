"""Many lines looked at as one: the same findings as line by line, whatever was done to them, in one process or in several."""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
from dataclasses import asdict
from pathlib import Path

import pytest
from audit_kit import Log
from hypothesis import given, settings, strategies as st

from aip.governance.audit import log_path, verification, verify
from aip.governance.audit.entry import LINE_BYTES_MAX, AuditChain, Batch, Note
from aip.governance.audit.segments import sealed_segments
from aip.governance.audit.verification import check_range


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """Some segments, gaps between producers' numbers, bodies that retention dropped, and a checkpoint."""
    log = Log(tmp_path_factory.mktemp("written") / "audit", segment_bytes_max=4_000)
    for first in range(0, 60, 6):
        log.write(5)
        log.writer.append(Batch("gappy#1", [Note(first, 1.0, "kind", "s", {})]))
    log.sign()
    log.writer.drop(log.writer.droppable(12), at=5.0)
    log.sign()
    log.writer.close()
    return log


@pytest.fixture
def small(monkeypatch):
    """Stretches of a few lines, and no log too small for several processes."""
    monkeypatch.setattr(verification, "RANGE_BYTES", 700)
    monkeypatch.setattr(verification, "ALONE_BYTES_MAX", 0)


def line_by_line(path, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(verification, "check_range", lambda block: None)
        return asdict(verify(path))


def entries(count, chain=None):
    return (chain or AuditChain()).lines(Batch("p", [Note(n, 1.5 * n, "k", "s", {}) for n in range(count)]))


def test_valid_block_reports_its_range_and_chain_head():
    chain = AuditChain()
    entries(3, chain)
    previous = chain.head
    block = chain.lines(Batch("p", [Note(5, 7.0, "k", "s", {}), Note(6, 9.0, "k", "s", {})]))
    found = check_range(block)
    assert (found.count, found.first, found.previous, found.head) == (3, 3, previous, chain.head)
    assert (found.first_at, found.last_at, len(found.leaves)) == (7.0, 9.0, 3)
    assert [b"audit.gap" in line for line in found.counted] == [True]


@pytest.mark.parametrize(
    "block",
    [
        b"",
        b"\n",
        entries(2)[:-1],
        entries(2) + b"\n",
        entries(1) + entries(1),
        entries(2).replace(b'"index":1', b'"index":2'),
        entries(2).replace(b'"s"', b'"t"', 1),
        entries(2).replace(b"}\n", b"} \n"),
        entries(1).replace(b'"hash":', b'"hash" :'),
        b'{"at":1}\n',
        AuditChain(index=-1).lines(Batch("p", [Note(0, 1.0, "k", "s", {})])),
        b"\xff\n",
        AuditChain().lines(Batch("p", [Note(0, 1.0, "k", "s", {"x": "y" * 900_000})])) * 2,
        b" " * LINE_BYTES_MAX + b"\n",
    ],
    ids=lambda block: repr(block[:20]),
)
def test_invalid_block_falls_back_to_line_by_line_checks(block):
    assert check_range(block) is None


@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_block_and_line_by_line_verification_agree(written, data):
    with tempfile.TemporaryDirectory() as place, pytest.MonkeyPatch.context() as patched:
        folder = Path(place) / "audit"
        shutil.copytree(written.folder, folder)
        path = log_path(folder)
        target = data.draw(st.sampled_from([*(one.path for one in sealed_segments(path)), path]))
        whole = target.read_bytes()
        lines = whole.splitlines(keepends=True)
        at = data.draw(st.integers(0, len(lines) - 1))
        harm = data.draw(st.sampled_from(["nothing", "flip", "cut", "remove", "double", "swap", "empty"]))
        byte = data.draw(st.integers(0, len(whole) - 1))
        harmed = {
            "nothing": whole,
            "flip": whole[:byte] + bytes([whole[byte] ^ 1 << byte % 8]) + whole[byte + 1 :],
            "cut": whole[:byte],
            "remove": b"".join(lines[:at] + lines[at + 1 :]),
            "double": b"".join(lines[: at + 1] + lines[at:]),
            "swap": b"".join(lines[:at][::-1] + lines[at:]),
            "empty": b"".join([*lines[:at], b"\n", *lines[at:]]),
        }[harm]
        target.write_bytes(harmed)
        patched.setattr(verification, "RANGE_BYTES", data.draw(st.sampled_from([1, 700, 2**20])))
        found = asdict(verify(path))
        assert found["ok"] or harmed != whole
        assert found == line_by_line(path, patched)


@pytest.mark.parametrize("spare", [0, 1, 700])
def test_overlong_line_is_reported_at_any_block_boundary(tmp_path, monkeypatch, spare):
    log = Log(tmp_path / "audit", segment_bytes_max=10**9)
    log.write(3)
    log.writer.close()
    with log.path.open("ab") as file:
        file.write(b"x" * (2 * LINE_BYTES_MAX) + b"\n")
    monkeypatch.setattr(verification, "RANGE_BYTES", LINE_BYTES_MAX // 2 + spare)
    found = asdict(verify(log.path))
    assert "longer than an entry" in " ".join(found["problems"])
    assert found == line_by_line(log.path, monkeypatch)


# Several processes ----------------------------------------------------------------------------------------------------


@pytest.fixture
def alone(monkeypatch):
    """Which spans this process looked at itself."""
    seen = []
    looked = verification._read_and_check

    def counted(fd, look, span):
        seen.append(span)
        return looked(fd, look, span)

    monkeypatch.setattr(verification, "_read_and_check", counted)
    monkeypatch.setattr(threading, "active_count", lambda: 1)
    return seen


@pytest.mark.usefixtures("small")
@pytest.mark.parametrize("harm", [False, True])
def test_parallel_verification_matches_one_process(written, tmp_path, alone, harm):
    folder = tmp_path / "audit"
    shutil.copytree(written.folder, folder)
    path = log_path(folder)
    if harm:
        target = sealed_segments(path)[1].path
        target.write_bytes(target.read_bytes().replace(b'"subject":"subject-1"', b'"subject":"subject-2"'))
    one = asdict(verify(path))
    assert one["ok"] is not harm
    alone.clear()
    assert asdict(verify(path, processes=3)) == one
    assert not alone


@pytest.mark.usefixtures("small")
def test_verification_survives_a_dead_worker_process(written, alone, monkeypatch):
    monkeypatch.setattr(verification, "_check_share", lambda *_: os._exit(1))
    report = verify(written.path, processes=2)
    assert report.ok
    assert alone


@pytest.mark.usefixtures("small")
def test_multithreaded_process_does_not_fork(written, alone, monkeypatch):
    monkeypatch.setattr(threading, "active_count", lambda: 2)
    monkeypatch.setattr(verification, "_forked", None)
    assert verify(written.path, processes=2).ok
    assert alone
