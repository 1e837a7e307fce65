"""Old session labels cost a process neither time nor memory, and no state of their index makes one disappear."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from aip.consensus.file_treatment import Treatment, treatment_of
from aip.governance import session_labels
from aip.governance.label_index import LabelIndex
from aip.governance.session_labels import Fact, SessionLabels


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_labels, "UNINDEXED_BYTES_MAX", 300)
    monkeypatch.setattr(session_labels, "CACHED_MAX", 5)
    monkeypatch.setattr(session_labels, "sync_data", lambda _: None)
    connect = sqlite3.connect

    def unsynced(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*arguments, **options)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    monkeypatch.setattr(sqlite3, "connect", unsynced)


def fill(folder: Path, sessions: int, label: str = "secret") -> None:
    with closing(SessionLabels(folder)) as labels:
        labels.merge(Fact(f"chat-{number:05}", label, 1.0) for number in range(sessions))
        labels.seen("")


def test_a_new_process_reads_no_more_facts_with_ten_times_the_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decoder, decoded, costs = session_labels._decoder, list[bytes](), []

    class Counting:
        def decode(self, line: bytes) -> Fact:
            decoded.append(line)
            return decoder.decode(line)

    monkeypatch.setattr(session_labels, "_decoder", Counting())
    for sessions in (120, 1_200):
        fill(folder := tmp_path / str(sessions), sessions)
        decoded.clear()
        with closing(SessionLabels(folder)) as labels:
            labels.add("chat-00007", ("personal",), 2.0)
            assert (labels.seen("chat-00007"), labels.seen("new")) == (("personal", "secret"), ())
            assert labels.since(sessions) == [Fact("chat-00007", "personal", 2.0)]
        costs.append(len(decoded))
    assert costs[0] == costs[1] < 10


def test_a_file_from_which_no_session_could_be_forgotten_is_not_searched_at_each_sweep(
    tmp_path: Path,
) -> None:
    fill(tmp_path, 50)
    labels = SessionLabels(tmp_path)
    labels.forget(lambda session: False)
    assert (labels.has_doubled(), len(labels.since(0)), len(labels.since(49))) == (False, 50, 1)


def emptied(index: Path) -> None:
    with closing(LabelIndex(index)) as other:
        other.empty()


def unusable(index: Path) -> None:
    index.unlink()
    index.mkdir()


def of_another_file(index: Path) -> None:
    fill(other := index.parent / "other", 50, "public")
    (other / index.name).replace(index)


def overwritten(index: Path) -> None:
    index.write_bytes(b"?" * index.stat().st_size)


@pytest.mark.parametrize("fault", [Path.unlink, emptied, unusable, of_another_file, overwritten])
def test_a_lost_index_loses_no_label(tmp_path: Path, fault: Callable[[Path], None]) -> None:
    fill(tmp_path, 50)
    running = SessionLabels(tmp_path)
    running.seen("")
    fault(tmp_path / "labels.index")
    for number, labels in enumerate((running, SessionLabels(tmp_path))):
        assert {labels.seen(f"chat-{one:05}") for one in range(50)} == {("secret",)}
        labels.merge(Fact(f"new-{number}-{one}", "web", 2.0) for one in range(20))
    assert {running.seen(f"new-{number}-{one}") for number in (0, 1) for one in range(20)} == {("web",)}


def test_a_file_that_was_put_back_from_an_older_copy_is_indexed_again(tmp_path: Path) -> None:
    fill(tmp_path, 20)
    older = (file := tmp_path / "labels.jsonl").read_bytes()
    fill(tmp_path, 20, "abcdef")
    file.write_bytes(older + older.replace(b"secret", b"uvwxyz"))
    assert SessionLabels(tmp_path).seen("chat-00003") == ("secret", "uvwxyz")


@pytest.mark.parametrize("seed", range(5))
def test_processes_and_another_node_agree_with_a_set_while_runs_are_forgotten(
    tmp_path: Path, seed: int
) -> None:
    rng, model, known = random.Random(seed), dict[str, set[str]](), 0
    views, node = [SessionLabels(tmp_path) for _ in range(3)], SessionLabels(tmp_path / "node")
    for step in range(200):
        session, label, view = f"s-{step // 8 + rng.randrange(9)}", rng.choice("abcd"), rng.choice(views)
        view.add(session, (label,), float(step))
        model.setdefault(session, set()).add(label)
        if rng.random() < 0.05:
            over = {one for one in model if int(one[2:]) < step // 8 and rng.random() < 0.3}
            rng.choice(views).forget(over.__contains__)
            model = {one: labels for one, labels in model.items() if one not in over}
        if rng.random() < 0.2:
            node.merge(rng.choice(views).since(known))
            known = view.count()
            assert all(set(node.seen(one)) == labels for one, labels in model.items())
        view = rng.choice(views)
        assert all(view.seen(one) == tuple(sorted(labels)) for one, labels in model.items())


def test_the_index_stays_on_its_node() -> None:
    names = ("labels.index", "labels.index-journal", "labels.jsonl")
    found = [treatment_of(f"state/sessions/{name}") for name in names]
    assert found == [Treatment.LOCAL, Treatment.LOCAL, Treatment.GROWS]
