"""Keys, settings and old state in the data directories of pods that are one platform."""

from __future__ import annotations

import base64
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from kubernetes_kit import NAME, ApiServer, api_server

from aip.actors.ipc.platform_keys import platform_key
from aip.consensus.settings import GroupRecord, write_group
from aip.errors import Corrupt, PlatformUnavailable
from aip.governance.audit.erasure import PersonKeyFolder
from aip.governance.projects import KeyRefused, ProjectStore, Role
from aip.governance.projects.project import mint, proven
from aip.operations.pod import api, keys
from aip.operations.pod.head import MountedFiles
from aip.operations.pod.keys import KeySecret
from aip.operations.pod.supervisor import forget_superseded
from aip.secret import keep_in_file
from aip.storage.settings import Home


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ApiServer]:
    monkeypatch.setattr(api, "ANSWER_WITHIN_S", 120.0)
    async with api_server(tmp_path / "account") as server:
        yield server


def pod(server: ApiServer, folder: Path, said: list[str] | None = None) -> tuple[Home, KeySecret]:
    home = Home(folder)
    home.make()
    return home, KeySecret(server.api, NAME, home, print if said is None else said.append)


async def test_new_head_gets_unerased_keys_and_the_former_head_cannot_write(
    server: ApiServer, tmp_path: Path
) -> None:
    (first, head), (second, other) = pod(server, tmp_path / "0"), pod(server, tmp_path / "1")
    token = await head.take_over(with_files=True)
    key = platform_key(first)
    keep_in_file("TOKEN", "a secret value", first)
    for person in ("ada", "bob"):
        PersonKeyFolder(first).add(person, person, bytes(32))
    await head.store()
    assert await other.fetch(with_files=True) == token
    assert PersonKeyFolder(second).of("bob")
    PersonKeyFolder(first).destroy("bob")
    await head.store()

    assert await other.take_over(with_files=True) != token
    assert platform_key(second) == key
    assert (second.root / "secrets" / "TOKEN").read_bytes() == (first.root / "secrets" / "TOKEN").read_bytes()
    assert [bool(PersonKeyFolder(second).of(person)) for person in ("ada", "bob")] == [True, False]
    assert not any(path.stat().st_mode & 0o077 for path in second.root.rglob("*"))
    keep_in_file("LATE", "of a head that was replaced", first)
    with pytest.raises(PlatformUnavailable, match="another head"):
        await head.store()


async def test_keys_on_a_volume_fill_a_secret_that_was_deleted(server: ApiServer, tmp_path: Path) -> None:
    (first, head), (second, other) = pod(server, tmp_path / "0"), pod(server, tmp_path / "1")
    key = platform_key(first)
    await head.take_over(with_files=True)
    await head.store()
    await other.fetch(with_files=True)
    assert platform_key(first) == platform_key(second) == key


async def test_a_full_secret_keeps_the_keys_of_the_platform_and_says_so(
    server: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keys, "FILES_BYTES_MAX", 500)
    said: list[str] = []
    (first, head), (second, other) = pod(server, tmp_path / "0", said), pod(server, tmp_path / "1")
    await head.take_over(with_files=True)
    for number in range(5):
        PersonKeyFolder(first).add(f"person-{number}", "id", bytes(32))
    key = platform_key(first)
    await head.store()
    assert len(base64.b64decode(server.objects["secrets"]["data"]["files"])) <= 500
    await other.fetch(with_files=True)
    assert platform_key(second) == key
    assert "3 keys are only on this pod's volume" in said[0]


@pytest.mark.parametrize("files", [{"keys/../../outside": b""}, {"/keys/a": b""}, {"aip.yaml": b""}, [1]])
async def test_a_secret_with_other_files_than_keys_is_refused(
    server: ApiServer, tmp_path: Path, files: object
) -> None:
    home, secret = pod(server, tmp_path / "0")
    key = platform_key(home)
    server.objects["secrets"]["data"] = {"files": base64.b64encode(msgspec.msgpack.encode(files)).decode()}
    with pytest.raises(Corrupt):
        await secret.fetch(with_files=True)
    assert platform_key(home) == key


def test_a_former_head_forgets_its_state_and_keeps_its_keys(tmp_path: Path) -> None:
    home = Home(tmp_path)
    key = platform_key(home)
    write_group(home, GroupRecord("g", 3))
    for path in ("state/orchestrator/segment-1.log", "runs/r-1/view.json", "audit/audit.jsonl"):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text("personal")
    forget_superseded(home)
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["effects.key"]
    assert platform_key(home) == key


def test_access_keys_follow_the_mounted_secret_with_audit_entries(tmp_path: Path) -> None:
    source, home, entries = Home(tmp_path / "access"), Home(tmp_path / "home"), []
    mounted = MountedFiles(source.state, home, print)
    mounted.copy(entries.extend)  # The Secret is optional.
    (record, key), (later, later_key) = (
        mint("default", Role.OPERATOR, "user:ada", time.time()) for _ in "12"
    )
    with ProjectStore(source).changed(print) as page:
        page.add_key(record)
    mounted.copy()
    assert not ProjectStore(home).page().keys, "not without the audit log"
    mounted.copy(entries.extend)
    with ProjectStore(home).changed(print) as page:
        page.add_key(later)
    MountedFiles(source.state, home, print).copy(entries.extend)
    for one in (key, later_key):
        assert proven(one, ProjectStore(home).page().keys, time.time()).person == "user:ada"

    (source.state / "projects.json").write_text('{"format": 1}')
    mounted.copy(entries.extend)
    with pytest.raises(KeyRefused):
        proven(key, ProjectStore(home).page().keys, time.time())
    assert [entry.kind for entry in entries] == ["credential.issued", *["credential.revoked"] * 2]


@pytest.mark.parametrize(
    ("name", "valid"),
    [("aip.yaml", "limits: {density: 9}"), ("gateway.yaml", "url: https://aip.example.com")],
)
def test_invalid_mounted_settings_are_reported_once_and_never_copied(
    tmp_path: Path, name: str, valid: str
) -> None:
    home, said = Home(tmp_path / "home"), []
    home.make()
    mounted = MountedFiles(tmp_path, home, said.append)
    for text in (valid, "unknown: 1", "unknown: 1"):
        (tmp_path / name).write_text(text)
        mounted.copy()
    assert (home.root / name).read_text() == valid
    assert ["is invalid" in line for line in said] == [False, True]
