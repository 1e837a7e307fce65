"""A backup has the folders of agents, and their databases as they were at its instant."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from aip.operations.backup.create import back_up
from aip.operations.backup.restore import restore
from aip.storage.settings import Home

# Moves money between accounts without a pause, and notes each commit in one of AIP's own files afterwards.
WRITER = """
import itertools, os, sqlite3, sys
books, noted, mode = sys.argv[1:]
database = sqlite3.connect(books, timeout=60, isolation_level=None)
database.executescript(f"PRAGMA journal_mode={mode}; PRAGMA synchronous=OFF; PRAGMA wal_autocheckpoint=20")
database.execute("CREATE TABLE accounts (id INTEGER PRIMARY KEY, usd, note)")
database.execute("BEGIN")
database.executemany("INSERT INTO accounts VALUES (?, 0, randomblob(4000))", [(id,) for id in range(1000)])
database.execute("COMMIT")
log = os.open(noted, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
for number in itertools.count(1):
    database.executescript(
        f"BEGIN; UPDATE accounts SET usd = usd - 1 WHERE id = 0;"
        f"UPDATE accounts SET usd = usd + 1 WHERE id = {1 + number * 37 % 999}; COMMIT"
    )
    os.write(log, b".")
    if number == 100:
        print(flush=True)
    __import__("time").sleep(0.002)
"""


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_a_database_in_use_is_whole_and_of_the_same_instant_as_the_journals(
    mode: str, tmp_path: Path
) -> None:
    home = Home(tmp_path / "home")
    books, noted = home.data("", "books") / "books.sqlite", home.state / "kill" / "orders.jsonl"
    noted.parent.mkdir(parents=True)
    with subprocess.Popen(
        [sys.executable, "-c", WRITER, books, noted, mode], stdout=subprocess.PIPE
    ) as writer:
        try:
            writer.stdout.readline()
            for number in range(3):
                assert not back_up(home, tmp_path / f"{number}.tar.gz").warnings
            assert writer.poll() is None
        finally:
            writer.kill()
    for number in range(3):
        restore(new := Home(tmp_path / str(number)), tmp_path / f"{number}.tar.gz", "user:ada")
        with closing(sqlite3.connect(new.data("", "books") / "books.sqlite")) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            total, least = database.execute("SELECT sum(usd), min(usd) FROM accounts").fetchone()
        assert total == 0
        assert -least - (new.state / "kill" / "orders.jsonl").stat().st_size in (0, 1)


def test_any_name_comes_back_and_a_folder_that_is_there_stays_whole(tmp_path: Path) -> None:
    old, new = Home(tmp_path / "old"), Home(tmp_path / "new")
    names = ("lock", "a.tmp", ".b.part", "c-shm", "__pycache__/d", "Büro/e f.csv")
    for name in names:
        (path := old.data("acme", "books") / name).parent.mkdir(exist_ok=True)
        path.write_text(name)
    (old.data("", "notes") / "notes.sqlite-wal").write_text("of the old one")
    (new.data("", "notes") / "notes.sqlite").write_text("copied by hand")
    back_up(old, tmp_path / "copy")
    report = restore(new, tmp_path / "copy", "user:ada")
    assert [(new.data("acme", "books") / name).read_text() for name in names] == [*names]
    assert [one.name for one in new.data("", "notes").iterdir()] == ["notes.sqlite"]
    assert "data/default/notes/" in report.warnings[-1]


def test_without_the_data_the_backup_says_so(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    (home.data("", "books") / "ledger.csv").write_text("paid")
    report = back_up(home, tmp_path / "copy", with_data=False)
    assert (report.files, report.warnings) == (0, ("left out, as you have asked: data/",))
