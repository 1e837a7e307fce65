"""A home is sealed and opened again, and every file can be read at each step."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import keyring
import msgspec
import pytest
from warm_python import WARM_PYTHON

from aip import secret
from aip.actors.ipc.platform_keys import KEY_FILE, platform_key
from aip.actors.keys.issuing import issuing_key
from aip.base.system.private_file import is_draft, write_private
from aip.errors import Corrupt, Denied, Unavailable, UsageError
from aip.governance.audit import Note
from aip.governance.audit.erasure import PersonKeyFolder, Vault
from aip.governance.audit.signed_note import signer_of
from aip.orchestration.artifact import ArtifactRef, ArtifactStore
from aip.orchestration.stored_runs import SPEC_FILE, VIEW_FILE, last_logs, last_view, log_lines
from aip.orchestration.stored_runs.index import RunIndex
from aip.runtime.journal.disk import DiskStorage, convert_journals, open_journals
from aip.runtime.journal.log import Journal, open_copy
from aip.runtime.turns.audit_note import personal
from aip.storage import at_rest
from aip.storage.at_rest import conversion, write_file
from aip.storage.at_rest.conversion import seal_home
from aip.storage.at_rest.lines import LineWriter
from aip.storage.at_rest.sealing import HomeKeyNeeded
from aip.storage.settings import Home

KEY, VALUE, ADA = "9c" * 32, "sk-known-4711", "ada@example.org"
STEPS_MAX = 200


def seal_rest(home: Home) -> int:
    return conversion.seal_rest(home) + convert_journals(home)


def open_home(home: Home) -> int:
    return conversion.open_home(home, convert_journals)


def lying_open(home: Home) -> list[str]:
    return conversion.lying_open(home) + open_journals(home)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    """An open home with two secrets and a person's key."""
    monkeypatch.setenv("HOME_KEY", KEY)
    monkeypatch.setattr(secret, "from_keyring", lambda _: "")
    monkeypatch.setattr(at_rest, "from_keyring", lambda _: "")
    at_rest._in_keyring.cache_clear()
    home = Home(tmp_path / "home")
    secret.keep_in_file("A", VALUE, home)
    secret.keep_in_file("B", VALUE + "\nsecond line", home)
    PersonKeyFolder(home).add(ADA, "id1", b"k" * 32)
    return home


def wish(home: Home, text: str = "at_rest: {key: secret:HOME_KEY}") -> None:
    (home.root / "aip.yaml").write_text(text)


def files(home: Home) -> dict[str, bytes]:
    return {
        str(path.relative_to(home.root)): path.read_bytes() for path in home.root.rglob("*") if path.is_file()
    }


def check_all(home: Home) -> None:
    assert secret.resolve("secret:A", home) == VALUE
    assert secret.resolve("secret:B", home) == VALUE + "\nsecond line"
    assert PersonKeyFolder(home).of(ADA) == ("id1", b"k" * 32)
    assert PersonKeyFolder(home).by_id("id1") == b"k" * 32


def test_a_file_of_a_sealed_home_can_be_removed_twice(home: Home) -> None:
    wish(home)
    seal_home(home)
    write_file(note := home.root / "note", b"text")
    at_rest.remove_file(note)
    at_rest.remove_file(note)
    assert not note.exists()


def test_a_sealed_home_shows_no_secret_and_opens_to_the_same_bytes(home: Home) -> None:
    before = files(home)
    wish(home)
    assert seal_home(home) == 3
    assert seal_home(home) == 0
    secret.keep_in_file("C", VALUE, home)
    PersonKeyFolder(home).add("bob", "id2", b"k" * 32)
    content = b"".join(files(home).values())
    assert VALUE.encode() not in content
    assert (b"k" * 32).hex().encode() not in content
    assert KEY.encode() not in content
    assert lying_open(home) == []
    check_all(home)
    assert secret.resolve("secret:C", home) == VALUE

    with pytest.raises(UsageError, match="would encrypt this data directory again"):
        open_home(home)
    (home.root / "aip.yaml").unlink()
    assert seal_home(home) == 0  # Without the setting a sealed home stays sealed until it is opened.
    secret.forget("C", home)
    assert PersonKeyFolder(home).destroy("bob") == "id2"
    assert open_home(home) == 3
    assert files(home) == before


def test_without_the_setting_nothing_changes(home: Home) -> None:
    before = files(home)
    assert (seal_home(home), open_home(home), files(home)) == (0, 0, before)
    assert before["secrets/A"] == VALUE.encode()


def killed_at(step: int, convert: Callable[[Home], int], home: Home) -> bool:
    """Run it in a process that kills itself before its nth change of a file. Returns whether it did."""
    child = os.fork()
    if child:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    left = step

    def count(event: str, _: object) -> None:
        nonlocal left
        if event in ("open", "os.rename", "os.remove"):
            left -= 1
            if left < 0:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(count)
    try:
        convert(home)
    finally:
        os._exit(0)


@pytest.mark.parametrize("convert", [seal_home, open_home])
def test_a_process_may_be_killed_at_any_step(convert: Callable[[Home], int], home: Home) -> None:
    wish(home)
    if convert is open_home:
        seal_home(home)
        wish(home, "")
    for step in range(STEPS_MAX):
        copy = Home(home.root.with_name(f"copy-{step}"))
        shutil.copytree(home.root, copy.root)
        killed = killed_at(step, convert, copy)
        check_all(copy)
        convert(copy)
        check_all(copy)
        content = b"".join(files(copy).values())
        assert (VALUE.encode() in content) is (convert is open_home)
        assert not any(is_draft(path) for path in (copy.root / "secrets").iterdir())
        if not killed:
            break
    assert 20 < step < STEPS_MAX - 1


def test_missing_key_raises_and_changes_no_file(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    wish(home)
    seal_home(home)
    before = files(home)
    vault = Vault(PersonKeyFolder(home), os.urandom)
    for value, match in ((None, "neither in the environment"), ("00" * 32, "with another key")):
        monkeypatch.delenv("HOME_KEY") if value is None else monkeypatch.setenv("HOME_KEY", value)
        for act in (
            lambda: secret.resolve("secret:A", home),
            lambda: secret.keep_in_file("A", "new", home),
            lambda: seal_home(home),
            lambda: PersonKeyFolder(home).of(ADA),
        ):
            with pytest.raises(HomeKeyNeeded, match=match) as told:
                act()
            assert "HOME_KEY" in told.value.hint
        note = vault.sealed(Note(1, 1.0, "mail.sent", "mail/1", personal(ADA, {"street": "Bee Street"})))
        assert "Bee Street" not in str(note.detail)
        assert "refused" in note.detail["personal"]
        assert files(home) == before
    monkeypatch.setenv("HOME_KEY", KEY)
    check_all(home)


def test_the_key_may_be_in_the_keyring(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME_KEY")
    monkeypatch.setattr(at_rest, "from_keyring", {"HOME_KEY": KEY}.get)
    wish(home)
    assert seal_home(home) == 3
    check_all(home)
    at_rest._in_keyring.cache_clear()


def test_a_key_in_the_same_home_is_refused(home: Home) -> None:
    secret.keep_in_file("HOME_KEY", KEY, home)
    wish(home)
    before = files(home)
    with pytest.raises(Denied, match="a stolen disk would have both"):
        seal_home(home)
    assert files(home) == before
    secret.forget("HOME_KEY", home)
    seal_home(home)
    with pytest.raises(Denied, match="cannot be stored as a file"):
        secret.keep_in_file("HOME_KEY", KEY, home)


def test_the_key_of_a_sealed_home_is_neither_replaced_nor_removed(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept: dict[str, str] = {}
    monkeypatch.setattr(keyring, "set_password", lambda _, name, value: kept.update({name: value}))
    wish(home)
    seal_home(home)
    secret.keep_in_keyring("HOME_KEY", KEY, home)
    for act in (
        lambda: secret.keep_in_keyring("HOME_KEY", "00" * 32, home),
        lambda: secret.forget("HOME_KEY", home),
    ):
        with pytest.raises(Denied, match="would become unreadable"):
            act()
    assert kept == {"HOME_KEY": KEY}


def test_a_home_that_cannot_be_locked_stays_open(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EBADF, "Bad file descriptor")

    monkeypatch.setattr(fcntl, "flock", refuse)
    wish(home)
    before = files(home)
    with pytest.raises(Unavailable, match="cannot be locked"):
        seal_home(home)
    assert files(home) == before
    secret.keep_in_file("A", VALUE, home)
    check_all(home)


def test_a_sealed_file_under_another_name_is_refused(home: Home) -> None:
    wish(home)
    seal_home(home)
    (home.root / "secrets" / "A").replace(home.root / "secrets" / "B")
    with pytest.raises(Corrupt, match="moved"):
        secret.resolve("secret:B", home)


def test_a_file_that_others_can_read_stays_refused_and_is_named(home: Home) -> None:
    path = home.root / "secrets" / "A"
    path.chmod(0o644)
    wish(home)
    seal_home(home)
    assert lying_open(home) == ["secrets/A"]
    with pytest.raises(Denied, match="others can read"):
        secret.resolve("secret:A", home)
    (home.root / "secrets" / "B").chmod(0o644)  # Only sealed bytes were exposed.
    wish(home, "")
    open_home(home)
    assert secret.resolve("secret:B", home) == VALUE + "\nsecond line"


def test_old_bytes_are_overwritten_but_not_those_of_a_backup(home: Home, tmp_path: Path) -> None:
    """A backup made of hard links shares the file."""
    os.link(home.root / "secrets" / "A", tmp_path / "backup")
    with (home.root / "secrets" / "B").open("rb") as old:
        wish(home)
        seal_home(home)
        assert set(old.read()) == {0}
    assert (tmp_path / "backup").read_text() == VALUE


def test_a_sealed_home_moves_with_its_record(home: Home, tmp_path: Path) -> None:
    wish(home)
    seal_home(home)
    home.root.rename(tmp_path / "moved")
    check_all(Home(tmp_path / "moved"))
    record = at_rest.record_path(Home(tmp_path / "moved"))
    assert json.loads(record.read_text())["key"] == "HOME_KEY"
    record.unlink()
    with pytest.raises(HomeKeyNeeded, match="is missing"):
        secret.resolve("secret:A", Home(tmp_path / "moved"))
    conversion.seal_home(Home(tmp_path / "moved"))  # aip.yaml names the key as well.
    check_all(Home(tmp_path / "moved"))


PLAN, RUN = "known plan", "r-1"


def with_run(home: Home) -> tuple[ArtifactStore, ArtifactRef]:
    """A home with files of a run, a schedule's template and an artifact; each has `VALUE`."""
    for place in (home.runs, home.state / "schedules" / "runs"):
        (place / RUN).mkdir(parents=True, exist_ok=True)
        spec = {"project": "acme", "inputs": VALUE}
        write_file(place / RUN / SPEC_FILE, msgspec.msgpack.encode(spec))
    write_file(home.runs / RUN / VIEW_FILE, json.dumps({"plan": PLAN, "state": VALUE}).encode(), sync=False)
    log(home, "one", VALUE)
    journal = Journal(DiskStorage(home.runs / RUN / "journal", "a test"))
    journal.append(1, VALUE.encode())
    journal.close()
    store = ArtifactStore(home.artifacts)
    return store, store.put(msgspec.msgpack.encode(VALUE * 1_000))


def log(home: Home, *texts: str) -> None:
    with contextlib.closing(LineWriter(home.runs / RUN / "log.jsonl")) as file:
        for text in texts:
            file.write(json.dumps({"task": "t", "text": text}, ensure_ascii=False).encode() + b"\n")


def check_run(home: Home, store: ArtifactStore, ref: ArtifactRef) -> None:
    assert last_view(home, RUN) == {"plan": PLAN, "state": VALUE}
    assert [row["project"] for row in RunIndex(home).rows()] == ["acme"]
    assert [line["text"] for line in last_logs(home, RUN, "t", 2)] == ["one", VALUE]
    assert msgspec.msgpack.decode(store.get(ref)) == VALUE * 1_000
    assert [record.payload for record in open_copy(home.runs / RUN / "journal").replay()] == [VALUE.encode()]


@pytest.mark.parametrize("is_sealed_first", [True, False])
def test_runs_and_artifacts_are_sealed(is_sealed_first: bool, home: Home) -> None:
    """Written sealed, or sealed later."""
    wish(home)
    if is_sealed_first:
        seal_home(home)
    store, ref = with_run(home)
    if not is_sealed_first:
        seal_home(home)
        assert lying_open(home)[-1].startswith(f"runs/{RUN}/journal/segment-")
        check_run(home, store, ref)
    assert seal_rest(home) == (0 if is_sealed_first else 6)
    assert lying_open(home) == []
    content = b"".join(files(home).values())
    assert VALUE.encode() not in content
    assert PLAN.encode() not in content
    check_run(home, store, ref)
    assert store.put(msgspec.msgpack.encode(VALUE * 1_000)) == ref

    wish(home, "")
    open_home(home)
    assert (home.runs / RUN / VIEW_FILE).read_text() == json.dumps({"plan": PLAN, "state": VALUE})
    assert json.loads((home.runs / RUN / "log.jsonl").read_text().splitlines()[0])["text"] == "one"
    check_run(home, store, ref)


def test_a_run_that_goes_on_loses_nothing_while_its_home_is_sealed(home: Home) -> None:
    store, ref = with_run(home)
    wish(home)
    seal_home(home)
    writer = LineWriter(home.runs / RUN / "log.jsonl")
    seal_rest(home)
    assert lying_open(home) == [f"runs/{RUN}/log.jsonl"]  # It has a writer.
    writer.close()
    assert seal_rest(home) == 1
    check_run(home, store, ref)
    log(home, "later")
    lines = list(log_lines(home, RUN))
    assert [line["text"] for _, line in lines] == ["one", VALUE, "later"]
    assert [line["text"] for _, line in log_lines(home, RUN, lines[1][0])] == ["later"]


def test_the_platforms_own_keys_are_sealed_and_stay_the_same(home: Home) -> None:
    """Even a stamp key that begins like a sealed file."""
    home.platform.mkdir()
    write_private(home.platform / KEY_FILE, stamp := b"\xf8" + b"k" * 31)
    signer = signer_of(home.root / "keys" / "audit.key", "aip/audit", os.urandom)
    issuer = issuing_key(home).public_key()

    def check() -> None:
        assert platform_key(home) == stamp
        assert issuing_key(home).public_key() == issuer
        assert signer_of(home.root / "keys" / "audit.key", "aip/audit", os.urandom) == signer

    wish(home)
    assert seal_home(home) == 6
    assert lying_open(home) == []
    assert b"PRIVATE KEY" not in b"".join(files(home).values())
    assert stamp not in b"".join(files(home).values())
    check()
    witness = signer_of(home.root / "keys" / "witness-node-0.key", "aip/witness", os.urandom)
    elsewhere = signer_of(home.root / "mine" / "witness.key", "witness", os.urandom)
    assert lying_open(home) == []
    wish(home, "")
    assert open_home(home) == 7
    check()
    assert signer_of(home.root / "keys" / "witness-node-0.key", "", os.urandom) == witness
    assert signer_of(home.root / "mine" / "witness.key", "", os.urandom) == elsewhere
    assert not any(data.startswith(b"\xf8") for name, data in files(home).items() if KEY_FILE not in name)


def test_a_log_that_was_renamed_is_sealed_and_opened(home: Home) -> None:
    with_run(home)
    path = home.runs / RUN / "log.jsonl"
    for change in (seal_home, seal_rest, open_home, seal_home):
        wish(home, "" if change is open_home else "at_rest: {key: secret:HOME_KEY}")
        change(home)
        path.replace(path.with_name("log.old.jsonl"))
        log(home, "two")
        assert [line["text"] for line in last_logs(home, RUN, None, 2)][-1] == "two"
        assert len(last_logs(home, RUN, None, 9)) in (2, 3)
    wish(home, "")
    open_home(home)
    assert b"+" not in b"".join(old.read_bytes() for old in path.parent.glob("log.*"))


def test_files_of_a_run_do_not_open_elsewhere(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    wish(home)
    seal_home(home)
    store, ref = with_run(home)
    shutil.copytree(home.runs / RUN, home.runs / "r-2")
    with pytest.raises(Corrupt, match="moved"):
        last_view(home, "r-2")
    with pytest.raises(Corrupt, match="moved"):
        last_logs(home, "r-2", None, 1)
    shutil.rmtree(home.runs / "r-2")
    monkeypatch.delenv("HOME_KEY")
    for act in (
        lambda: last_view(home, RUN),
        lambda: last_logs(home, RUN, None, 1),
        lambda: RunIndex(home).rows(),
        lambda: store.get(ref),
        lambda: write_file(home.runs / RUN / VIEW_FILE, b"{}"),
        lambda: log(home, "x"),
        lambda: open_copy(home.runs / RUN / "journal"),
        lambda: DiskStorage(home.runs / "new" / "journal", "a test"),
    ):
        with pytest.raises(HomeKeyNeeded, match="neither in the environment"):
            act()
    assert not (home.runs / "new").exists()
    monkeypatch.setenv("HOME_KEY", KEY)
    check_run(home, store, ref)


def test_sealing_in_the_background_may_be_killed_at_any_step(home: Home) -> None:
    with_run(home)
    wish(home)
    seal_home(home)
    for step in range(STEPS_MAX):
        copy = Home(home.root.with_name(f"copy-{step}"))
        shutil.copytree(home.root, copy.root)
        killed = killed_at(step, seal_rest, copy)
        store = ArtifactStore(copy.artifacts)
        check_run(copy, store, ArtifactRef.of(msgspec.msgpack.encode(VALUE * 1_000)))
        seal_rest(copy)
        assert VALUE.encode() not in b"".join(files(copy).values())
        if not killed:
            break
    assert 20 < step < STEPS_MAX - 1


def test_unencrypted_home_does_no_cryptography_and_takes_no_locks(home: Home) -> None:
    """Counted in a new process: the audit events of the interpreter name each lock and import."""
    code = """
import sys
from pathlib import Path
from test_sealed_home import Home, with_run
seen = []
sys.addaudithook(lambda event, args: seen.append((event, str(args[0]))) if event in ("fcntl.flock", "import") else None)
with_run(Home(Path(sys.argv[1])))
print([event for event, name in seen if "cryptography" in name or event == "fcntl.flock"])
"""
    done = subprocess.run(  # our own interpreter
        [WARM_PYTHON, "-c", code, str(home.root)],
        cwd=Path(__file__).parent,
        capture_output=True,
        check=False,
        text=True,
    )
    assert done.stdout.strip() == "['fcntl.flock']", done.stderr  # The journal's own.
