"""`aip backup` and `aip restore`: save the data directory to a single file, and restore it from that file."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..errors import Corrupt, PlatformUnavailable, UsageError
from ..runtime.guard.restore_record import SETTLE_CURE, last_restore
from ..storage.settings import DATABASE_KEY, DATABASE_URL, Home
from ..storage.settings.backups import BACKUP_KEY
from .framework import text
from .framework.command import Command
from .framework.output import show_value
from .framework.session import Session, person
from .framework.signals import handling

if TYPE_CHECKING:
    from ..operations.backup.report import BackupResult

KEYS_SHOWN_MAX = 20


@click.command(
    "backup",
    cls=Command,
    examples="""
    aip backup aip.backup
    aip backup aip-backup.tar.gz --plain --without-keys --force
    aip backup - > aip.backup
    """,
)
@click.argument("file", type=click.Path(allow_dash=True, readable=False))
@click.option("--plain", is_flag=True, help="Do not encrypt the file.")
@click.option("--without-keys", is_flag=True, help="Leave private keys and secrets out.")
@click.option("--without-data", is_flag=True, help="Leave the folders of agents in data/ out.")
@click.option("--force", is_flag=True, help="Replace an existing file.")
def backup(
    session: Session, file: str, plain: bool, without_keys: bool, without_data: bool, force: bool
) -> None:
    """Write the data directory to a single file, whether or not the platform is running.

    The file is a point-in-time snapshot that contains everything acknowledged before the command began. It includes private
    keys and secrets, and is encrypted with AIP_BACKUP_KEY from the environment or the keyring. Keep a copy of that key off this
    machine, since no restore works without it. FILE may be - for standard output. Exit code 8 if the file was written, but the
    audit log does not verify.
    """
    from ..operations.backup.create import back_up
    from ..storage.backup_status import note_backup

    is_stream = file == "-"
    if is_stream and (session.machine or sys.stdout.isatty()):
        raise UsageError(
            "the backup cannot go to standard output, which is a terminal or is used for JSON output",
            hint="name a file, or redirect the output and leave out -o",
        )
    # SIGTERM, as from a timer or `timeout`, acts like Ctrl-C, so that half-written files are removed.
    with handling(signal.SIGTERM), _resting_copy(session.home) as copy:
        target = sys.stdout.buffer if is_stream else Path(file)
        report = back_up(
            copy or session.home,
            target,
            with_keys=not without_keys,
            plain=plain,
            force=force,
            with_data=not without_data,
            copy_of=copy and session.home,
        )
    with suppress(PlatformUnavailable):  # Only a holder can record this in a database.
        note_backup(session.home, report.taken_at_s)
    key = f"with {BACKUP_KEY}; keep a copy of it off this machine, or this backup is lost with the machine"
    headline = f"{report.home} is backed up" + ("" if is_stream else f" to {file}")
    _show(session, report, file, headline, {"encrypted": "no" if plain else key})
    _raise_audit_problems(report, "the backup is written, but the audit log in it does not verify")


@contextmanager
def _resting_copy(home: Home) -> Iterator[Home | None]:
    """Yield a folder with one committed state of the database whose cache `home` is, or None if `home` has the state itself.

    A follower applies a commit file by file, so a snapshot of its folder could show half of one.
    """
    if home.has_database:
        from ..client.database import DatabaseClient, holds

        if not holds(home):
            if (client := DatabaseClient.of(home)) is None:
                raise UsageError(
                    f"{home.root} is only the cache of a database",
                    hint=f"set {DATABASE_URL} and {DATABASE_KEY}",
                )
            with client.copy() as copy:
                yield copy
            return
    yield None


@click.command(
    "restore",
    cls=Command,
    examples="""
    aip restore aip.backup
    aip restore aip.backup --home /srv/aip
    aip restore aip.backup --dry-run
    aip restore aip.backup --drill
    aip restore - < aip.backup
    """,
)
@click.argument("file", type=click.Path(path_type=Path, allow_dash=True, readable=False))
@click.option("--dry-run", is_flag=True, help="Only verify the file, and print what it has.")
@click.option("--hold", is_flag=True, help="Hold the unfinished work, also if the platform was stopped.")
@click.option(
    "--resume", is_flag=True, help="Let the unfinished work go on. It may repeat the original's effects."
)
@click.option("--drill", is_flag=True, help="Start a copy that cannot act, print what it has, and remove it.")
def restore(
    session: Session, file: Path, dry_run: bool, hold: bool = False, resume: bool = False, drill: bool = False
) -> None:
    """Restore a backup into a new data directory.

    The whole file is verified first, and a damaged file is refused with exit code 8. Existing data is never replaced. If the
    platform was running when it was backed up, its unfinished work is held until you release, resolve or cancel it with `aip
    restored`. If the platform was stopped, the work resumes. FILE may be - for standard input. An encrypted file needs
    the AIP_BACKUP_KEY that it was made with.

    If the original's audit log is still in its place, its later kill orders, revocations, erasures and sums count here too.
    Otherwise the command says what it cannot know, and no platform starts until `aip restored settle` has run.
    """
    from ..operations.backup.restore import restore as restore_home

    if hold + resume + drill > 1 or (drill and dry_run):
        raise UsageError(
            "the given options of `aip restore` exclude each other",
            hint="give at most one of --hold, --resume and --drill; do not combine --drill with --dry-run",
        )
    if drill:
        _drill(session, file)
        return
    with handling(signal.SIGTERM), _as_file(session, file) as path:
        report = restore_home(
            session.home, path, person(), dry_run=dry_run, hold=hold if hold or resume else None
        )
    facts = {
        "newer log": report.newer_log,
        "repeated": _counted(report.repeated),
        "not repeated": _counted(report.not_repeated),
    }
    headline = f"{file} is intact" if dry_run else f"{file} is restored to {report.home}"
    _show(session, report, str(file), headline, facts if report.newer_log else {})
    _raise_audit_problems(report, "the restore is complete, but its audit log was damaged before the backup")
    if dry_run or session.machine:
        return
    if report.not_known:
        session.say(
            "The original's audit log was not found, so these are not known after the backup, and may be undone:"
        )
        session.say("\n".join(f"  {acts}" for acts in report.not_known))
    if report.is_held:
        session.say("Unfinished work is held.")
    elif not report.newer_log or resume:
        session.say(
            "warning: unfinished work goes on, and repeats any effect that the original has made since. See --hold."
        )
    if last_restore(session.home).is_unsettled:
        session.say(f"No platform starts here yet. Next: {SETTLE_CURE}")
    elif "AIP_LEASE" in os.environ:
        session.say("The pods start now.")
    else:
        settle = f", then aip restored settle {shlex.quote(report.newer_log)}"
        session.say(f"Next: aip up{settle if report.is_held and report.newer_log else ''}")


def _drill(session: Session, file: Path) -> None:
    from ..operations.backup.drill import drill

    if "AIP_LEASE" in os.environ:
        raise UsageError(
            "--drill cannot run in a Kubernetes pod, since it starts a separate platform from the backup",
            hint="run it on another machine",
        )
    with handling(signal.SIGTERM), _as_file(session, file) as path:
        result = drill(path, person(), session.say)

    facts = {
        "runs": _counted(result.runs),
        "held work": _counted(result.held),
        "schedules": str(result.schedules),
    }
    more = {name: value for name, value in asdict(result).items() if name != "report"}
    headline = f"{file} has started in {result.start_s:.0f} s, and its copy is removed"
    _show(session, result.report, str(file), headline, facts, more)
    _raise_audit_problems(result.report, "the copy has started, but its audit log does not verify")
    if unreadable := result.runs.get("unreadable"):
        raise Corrupt(
            f"the platform restored from the backup has started, but {unreadable} of its runs are unreadable",
            hint="take a new backup",
        )


@contextmanager
def _as_file(session: Session, file: Path) -> Iterator[Path]:
    """Yield the path of the backup file. For `-`, copy standard input to a temporary file, since a restore reads it twice.

    The copy is placed next to the data directory if possible, so that in a Kubernetes pod it is on the persistent volume.
    """
    if str(file) != "-":
        yield file
        return
    import shutil
    import tempfile

    from ..operations.backup.report import disk_errors

    if sys.stdin.isatty():
        raise UsageError(
            "cannot read the backup: standard input is a terminal",
            hint="name a file, or use: aip restore - < FILE",
        )
    beside = session.home.root.parent
    with ExitStack() as stack:
        with disk_errors("the restore"):
            folder = beside if os.access(beside, os.W_OK) else None
            copy = stack.enter_context(tempfile.NamedTemporaryFile(dir=folder, prefix="stdin-"))
            shutil.copyfileobj(sys.stdin.buffer, copy)
            copy.flush()
        yield Path(copy.name)


def _show(
    session: Session,
    report: BackupResult,
    file: str,
    headline: str,
    facts: Mapping[str, str] = {},
    more: Mapping[str, object] = {},
) -> None:
    write = session.say if file == "-" else lambda line: session.write(text.block(line))

    def render() -> None:
        write(headline)
        write(f"state of       {text.moment(report.taken_at_s)}")
        write(f"data           {text.count(report.files, 'file')}, {text.size(report.size_bytes)}")
        write(f"keys included  {_keys(report.keys_included)}")
        write(f"keys left out  {_keys(report.keys_left_out)}")
        for title, fact in facts.items():
            write(f"{title:<15}{fact}")
        for warning in report.warnings:
            session.say(f"warning: {warning}")

    show_value(session, {"file": file, **asdict(report), **more}, render)


def _counted(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} ({count})" for name, count in sorted(counts.items())) or "none"


def _keys(paths: Sequence[str]) -> str:
    """Format key paths for display. Keys of persons and councils are shown as a count per folder."""
    names = [path for path in paths if path.count("/") < 2]
    counts = Counter(path.rpartition("/")[0] for path in paths if path.count("/") >= 2)
    names = [*(f"{folder}/ ({count})" for folder, count in counts.items()), *names]
    more = f" and {len(names) - KEYS_SHOWN_MAX} more (-o json)" if len(names) > KEYS_SHOWN_MAX else ""
    return ", ".join(names[:KEYS_SHOWN_MAX]) + more or "none"


def _raise_audit_problems(report: BackupResult, message: str) -> None:
    if report.audit_problems:
        raise Corrupt(message, hint="see `aip audit verify`", problems=list(report.audit_problems))
