"""A journal in a sealed home keeps all promises of an open one."""

from __future__ import annotations

import errno
import os
import random
import shutil
import threading
from pathlib import Path

import pytest

from aip.errors import Corrupt
from aip.runtime.journal.disk import _SEALING, DiskStorage, JournalHeld, convert_journals
from aip.runtime.journal.encryption import HEAD_BYTES
from aip.runtime.journal.log import Journal, journal_files, open_copy
from aip.runtime.journal.records import RECORD_HEAD_BYTES
from aip.storage.at_rest.conversion import open_home, seal_home
from aip.storage.at_rest.sealing import HomeKeyNeeded
from aip.storage.settings import Home, Limits

SMALL = Limits().but(record_bytes_max=200, segment_bytes_max=1_000)
WORD = b"known word"


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    home = Home(tmp_path / "home")
    home.make()
    seal(home)
    return home


def seal(home: Home) -> None:
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    seal_home(home)


def opened(folder: Path) -> Journal:
    return Journal(DiskStorage(folder, "a test"), SMALL)


def payloads(journal: Journal) -> list[bytes]:
    return [record.payload for record in journal.replay(0)]


def content(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in journal_files(folder))


@pytest.mark.parametrize("seed", range(20))
def test_records_survive_snapshots_crashes_and_resealing(seed: int, home: Home) -> None:
    """Batches, snapshots, torn ends, new processes, and a home that is opened and sealed in between."""
    rng, folder, written = random.Random(seed), home.state / "one", list[bytes]()
    journal, is_sealed, state = opened(folder), True, b""
    for step in range(60):
        act = rng.choice(("append", "append", "append", "torn", "again", "snapshot", "home"))
        if act == "append":
            batch = [WORD + b" %d.%d" % (step, number) for number in range(rng.randint(1, 4))]
            journal.append_many((1, payload) for payload in batch)
            written += batch
        elif act == "snapshot" and written:
            state = WORD + b" state %d" % len(written)
            journal.snapshot(state)
        else:
            journal.close()
            if act == "torn":
                last = max(folder.glob("segment-*"))
                size_bytes = last.stat().st_size
                more = opened(folder)
                more.append(1, b"lost")
                more.close()
                if max(folder.glob("segment-*")) == last:
                    os.truncate(last, rng.randrange(size_bytes, last.stat().st_size))
                else:
                    written.append(b"lost")  # It began a segment.
            elif act == "home" and is_sealed:
                (home.root / "aip.yaml").unlink()
                open_home(home, convert_journals)
                is_sealed = False
            elif act == "home":
                seal(home)
                convert_journals(home)
                is_sealed = True
            journal = opened(folder)
        assert (WORD in content(folder)) is (not is_sealed and bool(written or state))
        assert journal.last_index == len(written)
        kept = list(journal.replay())
        assert [record.payload for record in kept] == written[journal.snapshot_index :]
        snapshot = journal.newest_snapshot()
        assert (snapshot.state if snapshot else b"") == state
        assert open_copy(folder).last_index == len(written)


def test_damage_is_told_apart_from_a_crash(home: Home) -> None:
    journal = opened(home.state / "one")
    for _ in range(3):
        journal.append(1, WORD)
    journal.close()
    (path,) = journal_files(home.state / "one")
    whole = path.read_bytes()
    for place in (0, 5, HEAD_BYTES - 3, HEAD_BYTES + 30, len(whole) // 2):
        path.write_bytes(whole[:place] + bytes([whole[place] ^ 4]) + whole[place + 1 :])
        with pytest.raises((Corrupt, HomeKeyNeeded)):
            open_copy(home.state / "one")
    path.write_bytes(whole[:-1])
    assert payloads(opened(home.state / "one")) == [WORD] * 2


def test_a_journal_opens_in_its_place_and_under_its_key_only(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = opened(home.state / "one")
    journal.append(1, WORD)
    shutil.copytree(home.state / "one", home.state / "two")
    with pytest.raises(Corrupt, match="moved"):
        opened(home.state / "two")
    before = content(home.state / "one")
    monkeypatch.setenv("HOME_KEY", "00" * 32)
    for folder in (home.state / "one", home.state / "new"):
        with pytest.raises(HomeKeyNeeded, match="with another key"):
            opened(folder)
    assert content(home.state / "one") == before
    assert not (home.state / "new").exists()


def test_a_home_does_not_open_while_a_journal_has_a_writer(home: Home) -> None:
    """Its key would be forgotten."""
    journal = opened(home.state / "one")
    journal.append(1, WORD)
    (home.root / "aip.yaml").unlink()
    with pytest.raises(JournalHeld):
        open_home(home, convert_journals)
    journal.close()
    open_home(home, convert_journals)
    assert payloads(opened(home.state / "one")) == [WORD]


def test_equal_records_have_different_bytes(home: Home) -> None:
    """No nonce comes twice."""
    journal = opened(home.state / "one")
    for _ in range(200):
        journal.append(1, b"x" * 40)
    data = content(home.state / "one")
    pieces = [data[at : at + 12] for at in range(len(data) - 12)]
    key_id = data[data.index(b"\xf8", HEAD_BYTES + RECORD_HEAD_BYTES) :][:9]
    assert data.count(key_id) >= 200
    nonces = {data[at + 9 : at + 21] for at in range(len(pieces)) if data[at : at + 9] == key_id}
    assert len(nonces) == data.count(key_id)


def test_a_full_disk_does_not_keep_a_journal_from_its_work(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home.root / "aip.yaml").unlink()
    open_home(home, convert_journals)
    journal = opened(home.state / "one")
    journal.append(1, WORD)
    journal.close()
    seal(home)

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(DiskStorage, "write", refuse)
        journal = opened(home.state / "one")
        journal.append(1, WORD)
        journal.close()
    assert WORD in content(home.state / "one")
    assert payloads(opened(home.state / "one")) == [WORD] * 2
    assert WORD not in content(home.state / "one")


def test_a_writer_waits_for_the_process_that_seals_its_journal(home: Home) -> None:
    sealing = DiskStorage(home.state / "one", _SEALING)
    waiting = threading.Thread(target=lambda: opened(home.state / "one").append(1, WORD))
    waiting.start()
    sealing.close()
    waiting.join()
    assert payloads(open_copy(home.state / "one")) == [WORD]
