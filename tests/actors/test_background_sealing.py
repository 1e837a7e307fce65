"""A start of an encrypted home looks at its old files only until all are encrypted."""

from __future__ import annotations

import fcntl
from pathlib import Path

import pytest

from aip.actors.retention.wiring import seal_earlier_files
from aip.runtime.journal.disk import convert_journals
from aip.storage.at_rest import conversion
from aip.storage.settings import Home


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    home = Home(tmp_path / "home")
    home.make()
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    return home


@pytest.mark.parametrize("count", [2, 20])
def test_a_later_start_does_not_rescan_transcripts(
    home: Home, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := home.state / "transcripts" / "00").mkdir(parents=True)
    for number in range(count):
        (folder / f"w-{number:032}").write_bytes(b"words")
    assert seal_earlier_files(home) == 0, "the home is not encrypted yet"
    conversion.seal_home(home)
    assert seal_earlier_files(home) == count
    conversion.seal_home(home)
    with monkeypatch.context() as patch:
        patch.setattr(conversion, "_files", lambda *_: pytest.fail("a folder was listed"))
        assert seal_earlier_files(home) == 0
    conversion.open_files(home, convert_journals)
    conversion.seal_home(home)
    assert seal_earlier_files(home) == count


def test_a_locked_file_is_encrypted_at_the_next_start(home: Home) -> None:
    (log := home.runs / "r-1" / "log.jsonl").parent.mkdir(parents=True)
    log.write_text("{}\n")
    conversion.seal_home(home)
    with log.open() as writer:
        fcntl.flock(writer, fcntl.LOCK_SH)
        assert seal_earlier_files(home) == 0
    assert seal_earlier_files(home) == 1
