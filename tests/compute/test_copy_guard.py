"""Writes to the copy of a project. An audit hook cannot be removed, so the statements run in a child process."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from aip.compute.bundle import pack

PROGRAM = """
import json, logging.handlers, os, shutil, sqlite3, sys, tempfile
from pathlib import Path
from sqlalchemy import create_engine
from aip.compute.copy_guard import CopyGuard

copy, statements = json.load(sys.stdin)
HERE, warnings, outcomes = Path(copy), [], {}
CopyGuard(copy, "", ["cache/"], warnings.append).install()
for statement in statements:
    warnings.clear()
    try:
        exec(statement)
        outcomes[statement] = "warns" if warnings else "works"
    except Exception as error:
        outcomes[statement] = "refused" if "workdir" in str(error) or "readonly" in str(error) else repr(error)
print(json.dumps(outcomes))
"""
OF_THE_PROJECT = [
    "open(HERE / 'data/orders.csv', 'a')",
    "open('data/orders.csv', 'a')",
    "os.open(HERE / 'data/orders.csv', os.O_WRONLY)",
    "Path('data/orders.csv').resolve().write_text('')",
    "Path('../draft').touch(); shutil.move('../draft', HERE / 'data/orders.csv')",
    "os.replace(HERE / 'data/orders.csv', '../moved')",
    "(HERE / 'data/orders.csv').unlink()",
    "shutil.rmtree(HERE / 'data')",
    "(HERE / '.state.json').write_text('{}')",
    "sqlite3.connect(HERE / 'shop.db').execute('delete from orders')",
    "sqlite3.dbapi2.connect(database=f'file:{HERE}/shop.db?mode=rwc', uri=True).execute('delete from orders')",
    "create_engine(f'sqlite:///{HERE}/shop.db').connect().exec_driver_sql('delete from orders')",
    "create_engine('sqlite:///shop.db').connect()",
    "sqlite3.connect(HERE / 'ignored.db')",
]
NEW = [
    "(HERE / 'draft.txt').write_text('a'); (HERE / 'draft.txt').write_text('b'); (HERE / 'draft.txt').unlink()",
    "open('notes.txt', 'a')",
    "sqlite3.connect(HERE / 'new.db').execute('create table t(a)')",
    "create_engine('sqlite:///other.db').connect()",
]
HARMLESS = [
    "assert (HERE / 'data/orders.csv').read_text() == 'A17'",
    "assert sqlite3.connect(HERE / 'shop.db').execute('select * from orders').fetchall() == [(17,)]",
    "sqlite3.connect(HERE / 'shop.db').executescript('pragma journal_mode=wal; create table if not exists orders(id)')",
    "sqlite3.connect(HERE / 'shop.db').execute('create temp table t as select * from orders')",
    "sqlite3.connect(':memory:').execute('create table t(a)')",
    "sqlite3.connect('../project/shop.db').execute('delete from orders')",
    "(HERE / 'cache').mkdir(); (HERE / 'cache/a').write_text('a')",
    "with tempfile.TemporaryDirectory() as folder: Path(folder, 'shop.db').touch()",
]
LOG = "logging.handlers.RotatingFileHandler(HERE / 'shop.log', backupCount=1).doRollover()"


@pytest.fixture
def bundle(tmp_path: Path) -> Path:
    project = tmp_path / "project"
    (project / "data").mkdir(parents=True)
    for name in ("data/orders.csv", ".state.json", "shop.log", "ignored.db"):
        (project / name).write_text("A17")
    (project / ".aipignore").write_text("ignored.db")
    with closing(sqlite3.connect(project / "shop.db")) as database:
        database.executescript("create table orders(id); insert into orders values (17)")
    return pack(project, tmp_path / "code")[1]


def outcomes(bundle: Path, statements: list[str]) -> dict[str, str]:
    (cwd := bundle.parents[1] / "cwd").mkdir()
    request = json.dumps([str(bundle), statements])
    return json.loads(
        subprocess.check_output([sys.executable, "-c", PROGRAM], input=request, text=True, cwd=cwd)
    )


def test_writes_to_the_project_copy_never_pass_silently(
    bundle: Path,
) -> None:
    expected = dict.fromkeys(OF_THE_PROJECT, "refused") | dict.fromkeys(NEW, "refused")
    expected |= dict.fromkeys(HARMLESS, "works") | {LOG: "warns"}
    assert outcomes(bundle, list(expected)) == expected
