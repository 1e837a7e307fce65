"""A home of a later version is refused at once and untouched, with the way back."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import aip
from aip.actors.launch import launcher
from aip.cli.doctor import doctor
from aip.cli.main import aip as command
from aip.errors import Corrupt, FromLater
from aip.operations.backup.create import back_up
from aip.operations.backup.restore import restore
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.later_versions import record_formats, refuse_later_home
from aip.runtime.journal.log import Journal
from aip.runtime.journal.records import Form, Lift
from aip.storage import stores
from aip.storage.at_rest.conversion import seal_home
from aip.storage.settings import Home
from aip.storage.stores import formats


def files_of(home: Home) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in home.root.rglob("*")}


def with_formats(folder: Path, **changed: int) -> Home:
    home = Home(folder / "home")
    record_formats(home)
    stores.FORMATS.at(home).write_text(json.dumps({"stores": formats.versions() | changed}))
    return home


def write_journal(folder: Path, version: int) -> None:
    journal = Journal(DiskStorage(folder, "a test"), form=Form((Lift(),) * (version - 1)))
    journal.append(1, b"")
    journal.sync()
    journal.close()


@pytest.mark.parametrize("changed", [{"messages": stores.MESSAGES.version + 1}, {"workspaces": 1}])
def test_newer_data_directory_is_refused_untouched_by_commands_and_start(
    changed: dict[str, int], tmp_path: Path
) -> None:
    home = with_formats(tmp_path, **changed)
    before = files_of(home)
    for words in ("up", "run list", "project create acme", "keys seal", "gc", f"backup {tmp_path}/copy"):
        done = CliRunner().invoke(command, [*words.split(), "--home", str(home.root)])
        assert (done.exit_code, next(iter(changed)) in done.output, "aip restore" in done.output) == (
            8,
            True,
            True,
        ), done.output
    with pytest.raises(FromLater):
        aip.connect(home, start=True)
    assert [(one.check, one.status) for one in doctor(home)] == [("home", "fail")]
    assert files_of(home) == before


@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_later_journal_is_found_without_the_record(
    is_sealed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home := Home(tmp_path)).make()
    if is_sealed:
        monkeypatch.setenv("HOME_KEY", "k" * 32)
        (tmp_path / "aip.yaml").write_text("at_rest: {key: 'secret:HOME_KEY'}")
        seal_home(home)
    write_journal(stores.MESSAGES.at(home, "default"), stores.MESSAGES.version)
    refuse_later_home(home)
    write_journal(stores.MESSAGES.at(home, "acme"), stores.MESSAGES.version + 1)
    before = files_of(home)
    with pytest.raises(FromLater, match="'messages'"):
        launcher.start(home)
    assert files_of(home) == before


def test_older_format_record_is_upgraded_and_a_damaged_one_raises(tmp_path: Path) -> None:
    home = with_formats(tmp_path, messages=1)
    record_formats(home)
    assert formats.recorded(home) == formats.versions()
    for text in ("", "[]", '{"stores": {"runs": "x"}}'):
        stores.FORMATS.at(home).write_text(text)
        with pytest.raises(Corrupt, match=r"formats\.json"):
            refuse_later_home(home)


def test_a_backup_of_a_later_home_is_not_restored(tmp_path: Path) -> None:
    back_up(with_formats(tmp_path, workspaces=1), tmp_path / "copy")
    with pytest.raises(FromLater, match="copy"):
        restore(Home(tmp_path / "new"), tmp_path / "copy", "user:ada")
    assert not (tmp_path / "new").exists()
