"""Questions to the log: the index gives what reading the whole log gives, and is made again whenever it has to be."""

from __future__ import annotations

import random
import sqlite3

import pytest
from audit_kit import Log

from aip.errors import UsageError
from aip.governance.audit import Batch, Note, read
from aip.governance.audit.compressed import compress
from aip.governance.audit.index import AuditIndex, Query
from aip.governance.audit.segments import sealed_segments

KINDS = ["flush", "effect.begun", "effect.done", "effect.refused", "message.refused", "effectual", "kill"]


def written(folder, count=300, seed=5):
    rng = random.Random(seed)
    log = Log(folder, segment_bytes_max=20_000)
    for n in range(count):
        detail = {"run": rng.choice(["", "r-1", "r-2"]), "n": n}
        if rng.random() < 0.5:
            detail["tenant"] = rng.choice(["north", "south"])
        at = 1_000 + rng.randrange(200) / 2
        noted = Note(n, at, rng.choice(KINDS), rng.choice(["a/1", "b/2"]), detail)
        log.writer.append(Batch(rng.choice(["cell-1", "cell-2"]), [noted]))
    return log


@pytest.fixture
def log(tmp_path, monkeypatch):
    """A log with compressed, plain and active segments, each of several blocks."""
    monkeypatch.setattr("aip.governance.audit.index.BLOCK_BYTES", 2_000)
    log = written(tmp_path / "audit")
    for segment in sealed_segments(log.path)[:2]:
        compress(segment.path)
    return log


@pytest.fixture
def index(log):
    with AuditIndex(log.folder) as index:
        index.catch_up()
        yield index


def fits(entry, question):
    kind, detail = entry["kind"], entry["detail"]
    return all(
        (
            question.since is None or entry["at"] >= question.since,
            question.until is None or entry["at"] < question.until,
            question.kind is None or kind == question.kind or kind.startswith(question.kind + "."),
            not question.kinds or kind.startswith(question.kinds),
            kind != question.but,
            question.subject is None or entry["subject"] == question.subject,
            (question.subject_has or "") in entry["subject"],
            question.producer is None or entry["producer"] == question.producer,
            question.run is None or detail.get("run") == question.run,
            question.run_begins is None or (detail.get("run") or "").startswith(question.run_begins),
            question.tenant is None or detail.get("tenant") == question.tenant,
            question.refused is None or ("refused" in kind.split(".")) == question.refused,
        )
    )


QUESTIONS = [
    {},
    {"since": 1_020, "until": 1_060},
    {"kind": "effect"},
    {"kind": "effect.done", "since": 1_050},
    {"kind": "nothing"},
    {"subject": "a/1"},
    {"subject": "a/1", "kind": "effect", "tenant": "north"},
    {"run": "r-1"},
    {"run": "r-2", "refused": True, "until": 1_070},
    {"tenant": "north"},
    {"tenant": "south", "refused": True},
    {"producer": "cell-2", "refused": False},
    {"refused": True},
    {"refused": True, "kind": "message"},
    {"run": "r-9"},
    {"kinds": ("effect",)},
    {"kinds": ("effect.", "k"), "refused": False},
    {"kinds": ("effect", "effect.b"), "kind": "effect"},
    {"kinds": ("",), "tenant": "north"},
    {"run_begins": "r"},
    {"run_begins": "r-2", "kinds": ("kill",), "until": 1_080},
    {"run_begins": "r-1", "run": "r-2"},
    {"run": "r-1", "but": "effect.done"},
    {"subject_has": "/2"},
    {"subject_has": "/1", "run_begins": "r-1", "since": 1_010},
]


@pytest.mark.parametrize("fields", QUESTIONS, ids=str)
@pytest.mark.parametrize("limit", [3, 10_000])
def test_search_matches_a_full_scan(log, index, fields, limit):
    question = Query(**fields, limit=limit)
    expected = [entry for entry in read(log.path) if fits(entry, question)]
    expected.sort(key=lambda entry: (entry["at"], entry["index"]), reverse=True)
    answer = index.search(question)
    assert answer.entries == expected[:limit]
    assert answer.complete == (len(expected) <= limit)


def test_new_entries_are_indexed_exactly_once(log, index):
    before = index.catch_up()
    log.write(5)
    assert index.catch_up() >= before + 5
    log.write(100)  # Its segment is sealed meanwhile.
    assert index.catch_up() == len(every := list(read(log.path)))
    assert sorted(entry["index"] for entry in index.search(Query(limit=10_000)).entries) == list(
        range(len(every))
    )


@pytest.mark.parametrize("harm", ["gone", "garbage", "another format", "another log"])
def test_damaged_index_is_rebuilt(log, index, tmp_path, harm):
    index.close()
    path = log.path.with_suffix(".index")
    if harm == "gone":
        path.unlink()
    elif harm == "garbage":
        path.write_bytes(b"not a database" * 1_000)
    elif harm == "another format":
        with sqlite3.connect(path) as database:
            database.execute("PRAGMA user_version = 99")
    else:
        other = written(tmp_path / "other", count=400, seed=6)
        with AuditIndex(other.folder) as others:
            others.catch_up()
        path.write_bytes(other.path.with_suffix(".index").read_bytes())
    with AuditIndex(log.folder) as again:
        assert again.catch_up() == len(list(read(log.path)))
        assert len(again.search(Query(subject="a/1", limit=10_000)).entries) == sum(
            entry["subject"] == "a/1" for entry in read(log.path)
        )


def test_search_omits_entries_dropped_by_retention(log, index):
    log.sign()
    end = sealed_segments(log.path)[1].first
    log.writer.drop(log.writer.droppable(end), at=2_000.0)
    index.catch_up()
    found = index.search(Query(limit=10_000)).entries
    assert min(entry["index"] for entry in found) == end
    assert len(found) == len(list(read(log.path)))


def test_truncated_search_is_marked_incomplete(log, index, monkeypatch):
    monkeypatch.setattr("aip.governance.audit.index.EXAMINED_MAX", 10)
    answer = index.search(Query(subject="a/1", tenant="north"))
    assert not answer.complete
    assert all(entry["detail"]["tenant"] == "north" for entry in answer.entries)


def test_a_search_of_sealed_segments_that_was_cut_says_so(log, index, monkeypatch):
    monkeypatch.setattr("aip.governance.audit.index.EXAMINED_MAX", 100)
    assert not index.search(Query(subject_has="c/3")).complete


def test_a_limit_out_of_bounds_is_refused(index):
    with pytest.raises(UsageError, match="limit"):
        index.search(Query(limit=0))
