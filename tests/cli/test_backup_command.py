"""`aip backup` and `aip restore`, on homes that earlier commits wrote (semantics H1 to H3)."""

from __future__ import annotations

import errno
import gzip
import hashlib
import io
import json
import os
import random
import shutil
import sys
import tarfile
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from aip.actors.records.platform import refuse_half_restored
from aip.cli.main import aip
from aip.errors import Corrupt, FromLater, UsageError
from aip.governance.audit import archive
from aip.governance.audit.compressed import compress
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.segments import entries, log_path, sealed_ranges, sealed_segments
from aip.governance.audit.signed_note import signer_of
from aip.governance.session_labels import SessionLabels
from aip.operations.backup import restore as restoring
from aip.operations.backup.archive import ArchiveWriter
from aip.operations.backup.encryption import MAGIC, SALT_BYTES, SIZE_BYTES
from aip.runtime.guard.restore_record import warned
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
from stored_home import unpack

Member = tuple[tarfile.TarInfo, bytes]
KEYS = {"keys/audit.key", "keys/witness-node-0.key", "platform/effects.key", "secrets/MODEL_KEY"}


def typed(home: Path, *words: object, code: int = 0) -> Any:
    """The result with `-o json`, or all that was printed if the command is to fail."""
    output = [] if code else ["-o", "json"]
    done = CliRunner().invoke(aip, [*map(str, words), *output], env={"AIP_HOME": str(home)})
    assert done.exit_code == code, done.output
    return done.output if code else json.loads(done.stdout)


def files_in(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def stored(folder: Path) -> Path:
    with tarfile.open(Path(__file__).parents[1] / "surface" / "home-3b230011.tar.xz") as packed:
        packed.extractall(folder, [one for one in packed if one.name.startswith("home/")], filter="tar")
    return folder / "home"


@pytest.fixture
def old(tmp_path: Path) -> Path:
    return stored(tmp_path)


@pytest.fixture
def new(tmp_path: Path) -> Path:
    return tmp_path / "elsewhere" / "new"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "backup.tar.gz"


@pytest.fixture(scope="module")
def intact(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("intact")
    typed(stored(folder), "backup", folder / "backup.tar.gz", "--plain")
    return folder / "backup.tar.gz"


@pytest.mark.parametrize(
    "make", [stored, lambda folder: unpack(folder / "home")], ids=["3b230011", "e701232"]
)
def test_a_restored_home_has_all_data_and_keys(
    make: Callable[[Path], Path], tmp_path: Path, file: Path, new: Path
) -> None:
    old = make(tmp_path)
    before = files_in(old)
    report = typed(old, "backup", file)
    assert files_in(old) == before
    assert "keys/audit.key" in report["keys_included"]
    assert (report["keys_left_out"], report["warnings"]) == ([], [])
    assert file.stat().st_mode & 0o777 == 0o600

    assert typed(new, "restore", file) == report | {"home": str(new), "newer_log": str(old)}

    after = files_in(new)
    rebuilt = ("lock", "audit.index", "kill/fence", ".commits", "consensus.json", "sessions/labels")
    continued = {"audit/audit.jsonl", "audit/audit.checkpoint", "audit/audit.tree/0"}
    differing = {path for path in before if not path.endswith(rebuilt) and before[path] != after.get(path)}
    assert differing == continued
    assert "state/consensus.json" not in after
    *earlier, last = entries(new / "audit")
    assert (earlier, last["kind"]) == (list(entries(old / "audit")), "home.restored")
    verified = typed(new, "audit", "verify")
    assert (verified["ok"], verified["checkpoint"]) == (True, verified["entries"])
    for command in ("run list", "kill --list"):
        assert typed(new, *command.split()) == typed(old, *command.split()) != []


def test_approvals_of_work_from_the_backup_warn(old: Path, file: Path, new: Path) -> None:
    """H3"""
    accepted_at_s = time.time()
    typed(old, "backup", file)
    typed(new, "restore", file)
    assert "may have been done since" in warned(Home(new), accepted_at_s, "Pay?")
    assert warned(Home(new), time.time(), "Pay?") == warned(Home(old), accepted_at_s, "Pay?") == "Pay?"


def test_restored_files_get_safe_permissions_and_keep_their_times(old: Path, file: Path, new: Path) -> None:
    (old / "keys/audit.key").chmod(0o660)  # As a volume of Kubernetes leaves it.
    bundle = next((old / "code").glob("*/")).relative_to(old)
    typed(old, "backup", file)
    typed(new, "restore", file)
    modes = {"": 0o700, "state": 0o700, "keys/audit.key": 0o600, bundle: 0o755}
    assert {path: (new / path).stat().st_mode & 0o777 for path in modes} == modes
    assert {path.stat().st_mode & 0o777 for path in (new / bundle).glob("*.*")} == {0o644}
    for path in (bundle, "aip.yaml"):
        assert (new / path).stat().st_mtime == int((old / path).stat().st_mtime)


def test_closed_segments_labels_and_odd_names_are_restored(old: Path, file: Path, new: Path) -> None:
    signer, log = signer_of(old / "keys/audit.key", "", os.urandom), log_path(old / "audit")
    with closing(LogWriter(old / "audit", signer, segment_bytes_max=1)) as writer:
        for number in range(3):
            writer.enter(1.0, "test", "subject", {"number": number})
    archive.move(log, sealed_ranges(log)[:1])
    compress(sealed_segments(log)[1].path)
    with closing(SessionLabels(old / "state/sessions")) as labels:
        labels.add("run/one", ("personal",), 1.0)
        count = labels.count()
    odd = [next((old / "code").glob("*/")) / name for name in ("ü" * 100, "poetry.lock", "a\nb")]
    for path in (*odd, old / "secrets/lock"):
        path.write_text("odd")

    typed(old, "backup", file)
    typed(new, "restore", file)

    assert typed(new, "audit", "verify")["entries"] > typed(old, "audit", "verify")["entries"]
    assert [(new / path.relative_to(old)).read_text() for path in (*odd, old / "secrets/lock")] == ["odd"] * 4
    with closing(SessionLabels(new / "state/sessions")) as labels:
        assert (labels.count(), labels.seen("run/one")) == (count, ("personal",))


def test_links_are_followed_and_foreign_files_are_named(
    old: Path, tmp_path: Path, file: Path, new: Path
) -> None:
    for name in ("runs", "aip.yaml"):
        (old / name).rename(tmp_path / name)
        (old / name).symlink_to(tmp_path / name)
    (old / "notes.txt").write_text("mine")
    (old / "state/loop").symlink_to(old)
    os.mkfifo(old / "state/pipe")
    (old / "cache").mkdir()
    (warning,) = typed(old, "backup", file)["warnings"]
    assert warning.endswith(": notes.txt, state/loop, state/pipe")
    assert "inside the data directory" in typed(old, "backup", tmp_path / "runs/backup", code=2)
    typed(new, "restore", file)
    assert len(typed(new, "run", "list")) == 6
    assert not [path for path in new.rglob("*") if path.is_symlink()]


def test_a_backup_without_keys_has_none_and_the_log_continues(old: Path, file: Path, new: Path) -> None:
    report = typed(old, "backup", file, "--plain", "--without-keys")
    assert report["keys_included"] == []
    assert set(report["keys_left_out"]) > KEYS
    unpacked = gzip.decompress(file.read_bytes())
    assert not [path for path in report["keys_left_out"] if (old / path).read_bytes() in unpacked]

    assert "new key" in typed(new, "restore", file)["warnings"][-1]

    assert (new / "to-bring.txt").read_text().splitlines() == report["keys_left_out"]
    assert typed(new, "audit", "verify")["ok"]
    assert len(typed(new, "audit", "key")) == 2
    assert not list((new / "state").glob("witness-*"))


def test_restore_keeps_existing_keys_and_settings(old: Path, file: Path, new: Path) -> None:
    keys = typed(old, "backup", file, "--plain", "--without-keys")["keys_left_out"]
    for path in keys:
        (new / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(old / path, new / path)
    (new / "aip.yaml").write_text("consensus: {folder: /srv/nodes}")
    (new / "lost+found").mkdir()
    typed(new, "kill", "--list")  # It leaves a file.
    report = typed(new, "restore", file)
    assert report["keys_left_out"] == []
    assert [warning.split()[-1] for warning in report["warnings"]] == ["/srv/nodes", "aip.yaml"]
    assert "/srv/nodes" in (new / "aip.yaml").read_text()
    assert typed(new, "audit", "key") == typed(old, "audit", "key")


def test_the_key_of_another_log_is_refused(intact: Path, new: Path) -> None:
    signer_of(new / "keys/audit.key", "aip/audit", os.urandom)
    assert "another audit log" in typed(new, "restore", intact, code=2)
    assert [path.name for path in new.rglob("*")] == ["keys", "audit.key"]


def test_an_encrypted_home_stays_encrypted_and_needs_no_key(
    old: Path, tmp_path: Path, file: Path, new: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = (old / "secrets/POST_KEY").read_bytes()
    (old / "aip.yaml").write_text("at_rest: {key: secret:BACKUP_TEST_KEY}")
    with monkeypatch.context() as patch:
        patch.setenv("BACKUP_TEST_KEY", "k" * 40)
        typed(old, "keys", "seal")
    monkeypatch.setattr("aip.storage.at_rest.from_keyring", lambda name: None)
    assert "BACKUP_TEST_KEY" in typed(old, "backup", file, "--plain")["warnings"][0]
    assert secret not in gzip.decompress(file.read_bytes())
    assert "no entry about this restore" in typed(new, "restore", file)["warnings"][-1]
    typed(old, "backup", file, "--force", "--without-keys")
    assert "lacks keys/audit.key" in typed(tmp_path / "third", "restore", file, code=2)
    assert not (tmp_path / "third").exists()
    monkeypatch.setenv("BACKUP_TEST_KEY", "k" * 40)
    assert typed(new, "run", "list") == typed(old, "run", "list")


def test_a_log_that_was_damaged_before_is_reported_and_restored_as_it_is(
    old: Path, file: Path, new: Path
) -> None:
    log = log_path(old / "audit")
    log.write_bytes(log.read_bytes().replace(b'"kind":"', b'"kind":"x', 1))
    assert "the backup is written" in typed(old, "backup", file, code=8)
    assert "the restore is complete" in typed(new, "restore", file, code=8)
    assert log_path(new / "audit").read_bytes() == log.read_bytes()


def test_a_backup_goes_through_a_pipe_and_may_be_unpacked(old: Path, file: Path, new: Path) -> None:
    done = CliRunner().invoke(aip, ["backup", "-", "--plain"], env={"AIP_HOME": str(old)})
    assert "keys included  keys/councils/ (5), keys/persons/ (1), keys/audit.key" in done.stderr
    file.write_bytes(gzip.decompress(done.stdout_bytes))
    assert typed(new, "restore", file, "--dry-run")["files"] > 50
    assert not new.parent.exists()


def test_invalid_backup_and_restore_paths_are_refused(
    old: Path, intact: Path, tmp_path: Path, new: Path
) -> None:
    before = files_in(old)
    assert "--force" in typed(old, "backup", intact, code=2)
    assert "inside the data directory" in typed(old, "backup", old / "backup", code=2)
    assert "not a regular file" in typed(old, "backup", tmp_path, "--force", code=2)
    assert "there is no folder" in typed(old, "backup", new, code=2)
    assert "no data to back up" in typed(new, "backup", tmp_path / "backup", code=2)
    assert "has data already" in typed(old, "restore", intact, code=2)
    assert "is not a folder" in typed(intact, "restore", intact, code=2)
    assert "there is no file" in typed(new, "restore", tmp_path / "backup", code=2)
    assert "is not an AIP backup" in typed(new, "restore", old / "aip.yaml", code=8)
    assert (files_in(old), os.listdir(tmp_path)) == (before, ["home"])


# Damaged files


def damaged(data: bytes, seed: int) -> Iterator[bytes]:
    chance = random.Random(seed)
    for at in (0, 20, len(data) - 1, *(chance.randrange(20, len(data) - 20) for _ in range(25))):
        yield data[:at]
        yield data[:at] + bytes([data[at] ^ 0xFF]) + data[at + 1 :]
        yield data[:at] + data[at + 1 :]
    yield data + b"more"
    yield data + data


@pytest.mark.parametrize("is_packed", [True, False])
def test_a_cut_or_altered_backup_is_refused_before_anything_is_written(
    intact: Path, file: Path, new: Path, is_packed: bool
) -> None:
    """H2."""
    unpacked = gzip.decompress(intact.read_bytes())
    for data in damaged(intact.read_bytes() if is_packed else unpacked, seed=1):
        with suppress(OSError, EOFError, zlib.error):
            if gzip.decompress(data) == unpacked:  # Deflate has several spellings of the same bytes.
                continue
        file.write_bytes(data)
        with pytest.raises((Corrupt, FromLater)):
            restoring.restore(Home(new), file, "user:ada")
        assert not new.parent.exists()


def test_a_backup_is_encrypted_and_says_that_its_key_must_outlast_the_machine(
    old: Path, file: Path, new: Path
) -> None:
    (old / "artifacts/large").write_bytes(large := random.Random(1).randbytes(3 * 2**20))
    done = CliRunner().invoke(aip, ["backup", "-"], env={"AIP_HOME": str(old)})
    assert "with AIP_BACKUP_KEY; keep a copy of it off this machine" in done.stderr
    assert large[1_000:1_032] not in done.stdout_bytes  # Compression leaves random bytes as they are.
    file.write_bytes(done.stdout_bytes + bytes(10_240))
    assert typed(new, "restore", file)["is_encrypted"]
    assert (new / "artifacts/large").read_bytes() == large


@pytest.mark.parametrize("key", ["", "short"])
def test_without_a_key_only_plain_backups_are_made_and_restored(
    old: Path, file: Path, new: Path, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    typed(old, "backup", encrypted := file.with_name("encrypted"))
    monkeypatch.setenv("AIP_BACKUP_KEY", "another" * 5)
    assert "another key" in typed(new, "restore", encrypted, code=2)
    monkeypatch.setenv("AIP_BACKUP_KEY", key)
    assert "does not have its key" in typed(new, "restore", encrypted, code=2)
    assert "keep a copy off this machine" in typed(old, "backup", file, code=2)
    assert (file.exists(), new.parent.exists()) == (False, False)
    assert not typed(old, "backup", file, "--plain")["is_encrypted"]
    assert not typed(new, "restore", file)["is_encrypted"]


def test_an_encrypted_backup_that_is_cut_altered_or_reordered_is_refused(
    old: Path, file: Path, new: Path
) -> None:
    typed(old, "backup", file)
    data, ends = file.read_bytes(), [len(MAGIC) + SALT_BYTES]
    while (end := ends[-1]) < len(data):
        ends.append(end + SIZE_BYTES + int.from_bytes(data[end : end + SIZE_BYTES]))
    first, second, third = ends[1:4]
    swapped = data[:first] + data[second:third] + data[first:second] + data[third:]
    for broken in (*damaged(data, seed=2), *(data[:end] for end in ends[:-1]), swapped):
        file.write_bytes(broken)
        with pytest.raises(Corrupt):
            restoring.restore(Home(new), file, "user:ada")
    assert not new.parent.exists()


def member(name: str, data: bytes = b"", **fields: Any) -> Member:
    header = tarfile.TarInfo(name)
    header.size = len(data)
    for field, value in fields.items():
        setattr(header, field, value)
    return header, data


def written(*members: Member, head: bytes = b'{"format": 1, "aip": "0.1.0", "home": "/old"}') -> bytes:
    """A backup with a valid checksum, as `tarfile` writes it."""
    contents = b'{"taken_at_s": 1, "keys_included": [], "keys_left_out": [], "removed": ["state/gone"]}'
    folder = member("home/state", type=tarfile.DIRTYPE)
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for header, data in (
            member("backup.json", head),
            *members,
            folder,
            member("contents.json", contents),
        ):
            tar.addfile(header, io.BytesIO(data))
        header, data = member("sha256", hashlib.sha256(out.getvalue()).hexdigest().encode())
        tar.addfile(header, io.BytesIO(data))
    return out.getvalue()


def test_version_1_is_read_and_only_the_last_state_of_a_file_counts(file: Path, new: Path) -> None:
    first, last = member("home/state/a", b"first"), member("home/state/a", b"last", mode=0o4777)
    file.write_bytes(written(first, member("home/state/gone"), last))
    typed(new, "restore", file)
    assert files_in(new / "state") == {"a": b"last"}
    assert (new / "state/a").stat().st_mode & 0o7777 == 0o600


@pytest.mark.parametrize(
    "bad",
    [
        member("home/../outside"),
        member("home/state/../../outside"),
        member("home//outside"),
        member("/home/state/a"),
        member("outside"),
        member("home/state/" + "n" * 256),
        member("home/state/" + "n/" * 3_000 + "n"),
        member("home/state/" + "n" * 100 + "\0n"),
        member("home/state/link", type=tarfile.SYMTYPE, linkname=".."),
        member("home/state/link", type=tarfile.LNKTYPE, linkname="backup.json"),
        member("home/state/pipe", type=tarfile.FIFOTYPE),
        member("home/state/header", type=tarfile.XHDTYPE),
        member("home/state"),
        member("home/runs/without-its-folder"),
        member("home/.bashrc"),
        member("home/.restoring", type=tarfile.DIRTYPE),
        member("home/platform/platform.json"),
        member("home/state/consensus.json"),
    ],
    ids=lambda bad: ascii(bad[0].name[:30]),
)
def test_an_unsafe_member_is_refused_in_spite_of_a_valid_checksum(bad: Member, file: Path, new: Path) -> None:
    file.write_bytes(written(bad, member("home/platform", type=tarfile.DIRTYPE)))
    assert "member" in typed(new, "restore", file, code=8)
    assert os.listdir(file.parent) == [file.name]


@pytest.mark.parametrize(
    ("head", "error"),
    [(b'{"format": 4}', FromLater), (b'{"format": 0}', Corrupt), (b"[" * 5_000, Corrupt), (b"\xff", Corrupt)],
    ids=["later", "none", "deep", "no text"],
)
def test_an_unknown_format_is_refused(head: bytes, error: type[Exception], file: Path, new: Path) -> None:
    file.write_bytes(written(head=head))
    with pytest.raises(error):
        restoring.restore(Home(new), file, "user:ada")
    assert not new.parent.exists()


# Failures half-way


def failing_at(number: int, work: Callable[..., Any], error: BaseException) -> Callable[..., Any]:
    calls = iter(range(10**6))

    def fail(*arguments: Any) -> Any:
        if next(calls) == number:
            raise error
        return work(*arguments)

    return fail


NO_ROOM = OSError(errno.ENOSPC, "No space left on device")


def test_a_failed_backup_keeps_the_earlier_file(
    old: Path, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file.write_text("earlier")
    monkeypatch.setattr(ArchiveWriter, "_write", failing_at(50, ArchiveWriter._write, NO_ROOM))
    assert "journal.disk_full" in typed(old, "backup", file, "--force", code=1)
    assert (sorted(os.listdir(file.parent)), file.read_text()) == ([file.name, "home"], "earlier")


@pytest.mark.parametrize(("error", "code"), [(NO_ROOM, 1), (KeyboardInterrupt(), 130)])
@pytest.mark.parametrize(("owner", "step"), [(restoring, "_write_file"), (shutil, "move")])
def test_a_failed_restore_leaves_nothing(
    owner: Any,
    step: str,
    error: BaseException,
    code: int,
    intact: Path,
    new: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(owner, step, failing_at(8, getattr(owner, step), error))
    typed(new, "restore", intact, code=code)
    assert not new.parent.exists()


def test_a_killed_restore_prevents_a_start_and_can_be_repeated(
    intact: Path, file: Path, new: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "move", failing_at(4, shutil.move, KeyboardInterrupt()))
        patch.setattr(restoring, "_undo", lambda home: None)  # A killed process tidies nothing.
        typed(new, "restore", intact, code=130)
    assert (new / "audit").exists()
    with pytest.raises(UsageError, match="has not ended"):
        refuse_half_restored(Home(new))
    assert "has not ended" in typed(new, "backup", file, code=2)

    typed(new, "restore", intact)

    refuse_half_restored(Home(new))
    assert [entry["kind"] for entry in entries(new / "audit")].count("home.restored") == 1
    assert len(typed(new, "run", "list")) == 6
