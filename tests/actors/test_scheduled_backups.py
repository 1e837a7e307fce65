"""A setting makes backups on a schedule, keeps some, hands them to a command, and reports their age (semantics H6)."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest
from click.testing import CliRunner
from hypothesis import given, strategies as st
from skipped_deadlines import DEADLINE_S, expired

import aip
from aip.actors.root import scheduled_backups
from aip.actors.root.scheduled_backups import RETRY_S, ScheduledBackups
from aip.cli.doctor_backups import check_backups
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.governance.audit.segments import entries
from aip.operations.backup.restore import restore
from aip.runtime.journal.later_versions import record_formats
from aip.storage import stores
from aip.storage.backup_status import backup_status, read_progress
from aip.storage.settings import Home
from aip.storage.settings.backups import BackupSettings
from aip.storage.settings.file import SettingsInvalid, check

DAY_S = 86_400.0
NOON_S = 20_000 * DAY_S + DAY_S / 2


class Schedule:
    """The schedule of a home with one file, on a clock that the test moves. Backups are made by the real command."""

    def __init__(self, root: Path) -> None:
        self.home, self.folder, self.now_s = Home(root / "home"), root / "backups", NOON_S
        (self.home.runs / "r-1").mkdir(parents=True)
        (self.home.runs / "r-1" / "view.json").write_text("{}")
        record_formats(self.home)
        self.notes: list[tuple[str, Any]] = []
        self.restart()

    def restart(self) -> None:
        self.backups = ScheduledBackups(
            self.home, lambda kind, _, detail: self.notes.append((kind, detail)), lambda: self.now_s
        )

    def set(self, **section: Any) -> None:
        self.settings = BackupSettings(**{"folder": str(self.folder), **section})
        (draft := self.home.root / "draft").write_text(json.dumps({"backups": self.settings.model_dump()}))
        draft.replace(self.home.root / "aip.yaml")

    async def after(self, seconds: float) -> list[str]:
        """The days and times of the backups in the folder."""
        self.now_s += seconds
        await self.backups.look()
        return sorted(path.name[10:17] for path in self.folder.glob("aip-2024*"))

    def count(self, kind: str) -> int:
        return [noted for noted, _ in self.notes].count(kind)

    def status(self) -> tuple[bool, str]:
        status = backup_status(self.home, self.settings, self.now_s)
        return status.is_late, status.problem


@pytest.fixture
def schedule(tmp_path: Path) -> Schedule:
    return Schedule(tmp_path)


async def test_scheduled_backups_survive_restarts_and_prune_only_their_own_files(
    schedule: Schedule,
) -> None:
    assert await schedule.after(0) == []
    assert not stores.BACKUPS.at(schedule.home).exists()
    schedule.set(keep=2)
    assert await schedule.after(0) == ["04T1200"]
    (first,) = schedule.folder.iterdir()
    assert first.stat().st_mode & 0o777 == 0o600
    others = [schedule.folder / name for name in ("aip-20200101T000000Z-00000000.tar.gz", "mine.tar.gz")]
    draft = schedule.folder / f".{first.name}.0123456789abcdef.part"
    for path in (*others, draft):
        path.touch()
    schedule.restart()
    assert await schedule.after(14 * 3_600) == ["04T1200"]
    assert await schedule.after(3_600) == ["04T1200", "05T0300"]
    schedule.now_s += 3 * DAY_S  # The platform is down.
    assert schedule.status() == (True, "")
    schedule.restart()
    assert await schedule.after(60) == ["05T0300", "08T0301"]
    assert schedule.status() == (False, "")
    assert (all(map(Path.exists, others)), draft.exists()) == (True, False)


async def test_a_schedule_without_a_key_fails_until_it_asks_for_plain_files(
    schedule: Schedule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_BACKUP_KEY", "short")
    schedule.set()
    assert await schedule.after(0) == []
    assert "`backups.plain`" in schedule.status()[1]
    schedule.set(plain=True)
    assert (await schedule.after(1), schedule.status()) == (["04T1200"], (False, ""))


async def test_a_missing_key_is_reported_before_the_next_backup_is_due(
    schedule: Schedule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIP_BACKUP_KEY", "short")
    schedule.set(plain=True)
    await schedule.after(0)
    schedule.set()
    assert await schedule.after(1) == ["04T1200"]
    assert "AIP_BACKUP_KEY" in schedule.status()[1]


async def test_a_failing_backup_command_is_retried_with_the_same_file_and_prunes_nothing(
    schedule: Schedule, tmp_path: Path
) -> None:
    target = tmp_path / "far away; {x}"
    copy = 'test -d "$1" || { echo "token 4711 refused" >&2; exit 3; }; cp "$0" "$1"'
    schedule.set(keep=1, command=["sh", "-c", copy, "{file}", str(target)])
    for seconds, failures in ((0, 1), (RETRY_S - 1, 1), (1, 2)):
        assert await schedule.after(seconds) == ["04T1200"]
        assert schedule.count("backup.failed") == failures
    assert schedule.status() == (False, "the command sh ended with exit code 3: token 4711 refused")
    assert "4711" not in str([detail.get("error") for _, detail in schedule.notes])
    assert "exit code 3" in check_backups(schedule.home, schedule.now_s).text
    target.mkdir()
    schedule.restart()
    assert await schedule.after(1) == ["04T1200"]
    assert [path.name for path in target.iterdir()] == [path.name for path in schedule.folder.iterdir()]
    assert (schedule.status(), schedule.count("backup.written")) == ((False, ""), 1)


@pytest.mark.parametrize(
    "command", [["mv", "{file}", "../far"], ["mv", "{folder}", "../far"], ["rm", "{file}"], []]
)
async def test_a_backup_that_is_moved_or_deleted_is_not_made_again_before_its_time(
    schedule: Schedule, command: list[str]
) -> None:
    schedule.set(command=command)
    await schedule.after(0)
    for path in schedule.folder.glob("*"):  # Without a command, another program takes the file.
        path.unlink()
    await schedule.after(5)
    schedule.restart()
    await schedule.after(14 * 3_600)
    assert (schedule.status(), schedule.count("backup.written")) == ((False, ""), 1)
    assert ("is gone" in check_backups(schedule.home, schedule.now_s).text) == (not command)
    await schedule.after(3_600)
    assert schedule.count("backup.written") == 2


async def test_a_command_that_removes_the_file_and_fails_gets_ever_fewer_new_backups(
    schedule: Schedule, tmp_path: Path
) -> None:
    schedule.set(command=["sh", "-c", 'rm "$0"; test -e "$1"', "{file}", str(mended := tmp_path / "mended")])
    for pauses, backups in ((0, 1), (1, 1), (1, 2), (3, 2), (1, 3), (7, 3)):
        await schedule.after(pauses * RETRY_S)
        assert schedule.count("backup.written") == backups
    assert "exit code 1" in schedule.status()[1]
    mended.touch()
    await schedule.after(RETRY_S)
    assert (schedule.status(), schedule.count("backup.handed_over")) == ((False, ""), 1)


async def test_a_command_that_hangs_or_is_missing_is_a_failure(schedule: Schedule, tmp_path: Path) -> None:
    schedule.set(command=["no-such-program", "{file}"])
    await schedule.after(0)
    assert "the command no-such-program" in schedule.status()[1]
    (pid := tmp_path / "pid").touch()
    schedule.set(
        command=["sh", "-c", 'echo $$ > "$1"; exec sleep 600', "{file}", str(pid)], timeout_s=DEADLINE_S
    )
    await expired(schedule.after(0), once=pid.read_text)
    assert f"took more than {DEADLINE_S:g} s" in schedule.status()[1]
    assert not psutil.pid_exists(int(pid.read_text()))


@pytest.mark.parametrize(
    ("folder", "problem"), [("unmounted/aip", "mount its disk"), ("home/old", "inside the data directory")]
)
async def test_an_unusable_backup_folder_is_reported_and_not_created(
    schedule: Schedule, tmp_path: Path, folder: str, problem: str
) -> None:
    schedule.set(folder=str(tmp_path / folder))
    await schedule.after(0)
    assert problem in schedule.status()[1]
    assert not (tmp_path / folder).exists()
    schedule.now_s += DAY_S
    assert schedule.status()[0]


async def test_a_backup_with_a_damaged_audit_log_removes_no_older_one(schedule: Schedule) -> None:
    schedule.set(keep=1)
    await schedule.after(0)
    schedule.home.audit.mkdir()
    (schedule.home.audit / "audit.jsonl").write_text("damage\n")
    assert await schedule.after(DAY_S) == ["04T1200", "05T1200"]
    assert "does not verify" in schedule.status()[1]


@pytest.mark.parametrize(
    ("section", "problem"),
    [
        ("{keep: 3}", "`folder` is missing"),
        ("{folder: backups}", "absolute path"),
        ("{folder: /b, keep: 0}", "1 to 10000"),
        ("{folder: /b, cron: daily}", "five fields"),
        ("{folder: /b, cron: '0 3 31 2 *'}", "day-of-month"),
        ("{folder: /b, timezone: Mars}", "not known"),
        ("{folder: /b, command: 'rclone copy {file} far:'}", "must be a list"),
        ("{folder: /b, command: [rclone, copy]}", "lacks a placeholder for the backup"),
    ],
)
def test_a_wrong_setting_is_refused_with_its_place(tmp_path: Path, section: str, problem: str) -> None:
    (tmp_path / "aip.yaml").write_text(f"backups: {section}")
    with pytest.raises(SettingsInvalid, match=f"aip.yaml:1:.*{problem}"):
        check(Home(tmp_path))


@given(st.binary(max_size=40) | st.floats().map(lambda at: b'{"series":"0123abcd","since_s":%r}' % at))
def test_a_damaged_record_counts_as_no_backup(tmp_path_factory: pytest.TempPathFactory, data: bytes) -> None:
    home = Home(tmp_path_factory.getbasetemp() / "damaged-backup-records")
    stores.BACKUPS.at(home).mkdir(parents=True, exist_ok=True)
    for name in ("last.json", "schedule.json"):
        (stores.BACKUPS.at(home) / name).write_bytes(data)
    assert backup_status(home, BackupSettings(folder="/b"), NOON_S).age_s is None


def test_the_doctor_reports_the_age_of_a_manual_backup(schedule: Schedule, tmp_path: Path) -> None:
    assert check_backups(Home(tmp_path / "new"), time.time()).is_ok
    assert check_backups(schedule.home, time.time())[:2] == (
        "there is no backup, and none is scheduled",
        False,
    )
    words = ["backup", str(tmp_path / "by-hand.tar.gz")]
    assert CliRunner().invoke(command_line, words, obj=Session(home=schedule.home)).exit_code == 0
    for days, is_ok in ((3, True), (8, False)):
        found = check_backups(schedule.home, time.time() + days * DAY_S)
        assert found[:2] == (f"the last backup is {days} days old, and none is scheduled", is_ok)


def test_an_application_backs_itself_up_and_reports_the_age(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    monkeypatch.setattr(scheduled_backups, "LOOK_EVERY_S", 0.1)
    home, far = Home(tmp_path / "home"), tmp_path / "far.tar.gz"
    copy = [sys.executable, "-c", "import shutil, sys; shutil.copy(*sys.argv[1:])", "{file}", str(far)]
    plan = {
        "metadata": {"name": "shop"},
        "models": {"writer": {"base_url": "http://127.0.0.1:9/v1", "model": "m"}},
        "agents": {"clerk": {"use": "aip.models:LLMAgent", "config": {"model": "writer"}}},
    }
    with aip.embed(plan, home=home.root):
        section = {"folder": str(tmp_path / "backups"), "command": copy}
        (home.root / "aip.yaml").write_text(json.dumps({"backups": section}))
        until_s = time.monotonic() + 120
        while not (
            any(entry["kind"] == "backup.handed_over" for entry in entries(home.audit))
            and "aip_backup_age_seconds{"
            in CliRunner().invoke(command_line, ["metrics"], obj=Session(home=home)).stdout
        ):
            assert time.monotonic() < until_s, read_progress(home)
            time.sleep(0.2)
    assert check_backups(home, time.time()).is_ok
    restore(restored := Home(tmp_path / "restored"), far, "user:ada")
    assert [path.name for path in restored.runs.iterdir()] == [path.name for path in home.runs.iterdir()]
