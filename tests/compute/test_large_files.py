"""Large files beside the code are stored once, and symbolic links are taken or named."""

import os
import subprocess
import time

import pytest
from warm_python import WARM_PYTHON

from aip.actors.clients.node import ControlClient
from aip.actors.ipc.request import handlers_of
from aip.actors.nodes import sync
from aip.actors.records.old_code import delete_code
from aip.client.deployment.build import inspect_contained
from aip.compute import bundle, private_keys
from aip.compute.application_files import Selection
from aip.compute.bundle import digest_of, files_of, pack, packed
from aip.compute.large_files import freed_bytes
from aip.errors import NotFound, UsageError
from aip.operations.backup.create import back_up
from aip.operations.backup.restore import restore
from aip.storage.settings import DATABASE_RECORD, DEFAULT_LIMITS, GROUP_RECORD, Home

MIB = 2**20
MODEL = os.urandom(3 * MIB)
SMALL_CODE = DEFAULT_LIMITS.but(bundle_bytes_max=MIB)


@pytest.fixture
def folder(tmp_path):
    (folder := tmp_path / "app" / "models").mkdir(parents=True)
    (folder / "fraud.onnx").write_bytes(MODEL)
    return folder.parent


@pytest.fixture
def home(tmp_path):
    (home := Home(tmp_path / "home")).make()
    return home


def releases(folder, home, count=4):
    for number in range(count):
        (folder / "agents.py").write_text(f"VERSION = {number}\n")
        yield pack(folder, home.code, SMALL_CODE)[1]


def stored_mib(folder):
    files = {
        status.st_ino: status.st_size
        for path in folder.rglob("*")
        if (status := path.stat()) and path.is_file()
    }
    return sum(files.values()) // MIB


def is_intact(stored):
    return digest_of(stored, files_of(stored)) == stored.name


def test_releases_share_a_large_file_until_the_last_of_them_is_removed(folder, home):
    *old, last = releases(folder, home)
    assert stored_mib(home.code) == 3
    (folder / "models/fraud.onnx").rename(folder / "renamed.onnx")
    (folder / "retrained.onnx").write_bytes(MODEL[::-1])
    _, newest = pack(folder, home.code)
    assert stored_mib(home.code) == 6
    assert all(map(is_intact, (*old, last, newest)))

    assert [freed_bytes(some) // MIB for some in (old, [newest], [*old, last, newest])] == [0, 3, 6]
    delete_code(home, [*old, newest], time.time() + 60)
    assert (stored_mib(home.code), is_intact(last)) == (3, True)
    delete_code(home, [last], time.time() + 60)
    assert stored_mib(home.code) == 0


def test_an_application_shares_the_large_files_that_it_names(folder, home):
    with (folder / "models/fraud.onnx").open("ab") as model:
        model.truncate(33 * MIB)
    for number in range(2):
        (folder / "agents.py").write_text(f"VERSION = {number}\n")
        Selection(str(folder), ["."], [], ["models"], []).store(home.code)
    assert (len([*home.code.glob("*/models/fraud.onnx")]), stored_mib(home.code)) == (2, 33)


async def test_a_node_fetches_and_stores_a_large_file_once(folder, home, tmp_path, monkeypatch):
    class Control:
        sent_bytes = 0

        async def request(self, name, method, payload):
            answer = await handlers_of(sync.NodeSyncServer(home))[method](payload)
            self.sent_bytes += len(answer)
            return answer

    monkeypatch.setattr(sync, "CODE_PART_BYTES", MIB + 1)
    node, control = Home(tmp_path / "node"), Control()
    client = sync.NodeSyncClient("node-1", node, ControlClient(control), on_spawns=print, note=print)
    for stored in releases(folder, home):
        await client.code(stored.name)
        assert is_intact(node.code / stored.name)
    assert (stored_mib(node.code), control.sent_bytes // MIB) == (3, 3)
    with pytest.raises(NotFound):
        await ControlClient(control).code_part.once(stored.name, "../../../app/agents.py", 0)


def test_a_backup_and_its_restore_have_a_large_file_once(folder, home, tmp_path):
    names = [stored.name for stored in releases(folder, home)]
    back_up(home, file := tmp_path / "backup", plain=True)
    assert file.stat().st_size // MIB == 3
    restore(restored := Home(tmp_path / "restored"), file, "ada")
    assert all(is_intact(restored.code / name) for name in names)
    assert len([*releases(folder, restored, 6)]) == 6
    assert stored_mib(restored.code) == 3


def test_a_write_to_a_scratch_file_reaches_no_other_release(folder, home):
    first, second = releases(folder, home, 2)
    program = f"""
from aip.compute.copy_guard import CopyGuard
CopyGuard({str(first)!r}, "", ["models"]).install()
open({str(first / "models/fraud.onnx")!r}, "ab").write(b"more")
"""
    subprocess.run([WARM_PYTHON, "-c", program], check=True)
    assert (is_intact(first), is_intact(second)) == (False, True)


def test_a_damaged_file_is_not_shared_with_a_new_release(folder, home):
    made = releases(folder, home)
    (next(made) / "models/fraud.onnx").write_bytes(b"damaged")
    assert is_intact(next(made))


def test_each_limit_is_named_with_the_largest_file(folder, home, monkeypatch):
    for record, place in (DATABASE_RECORD, "the database"), (GROUP_RECORD, "the replicas"):
        (path := home.root / record).parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        with pytest.raises(UsageError, match=rf"sent whole to {place}, takes 3 MiB.*\(bundle_bytes_max\)"):
            pack(folder, home.code, SMALL_CODE)
        path.unlink()
    with pytest.raises(UsageError, match="sent whole to another machine"):
        bundle.files_to_copy(folder, SMALL_CODE)
    monkeypatch.setattr(bundle, "LARGE_FILES_BYTES_MAX", 2 * MIB)
    with pytest.raises(UsageError, match=r"the limit is 2 MiB \(LARGE_FILES_BYTES_MAX\)") as refused:
        pack(folder, home.code, SMALL_CODE)
    assert "models/fraud.onnx" in refused.value.hint


def test_a_private_key_is_found_across_the_parts_of_a_large_file(tmp_path, monkeypatch):
    monkeypatch.setattr(private_keys, "PART_BYTES", 10_000)
    (tmp_path / "dump").write_text("." * 19_990 + "-----BEGIN PRIVATE KEY-----" + "A" * 64)
    assert private_keys.private_keys(tmp_path, files_of(tmp_path)) == files_of(tmp_path)


def test_a_link_to_a_file_is_taken_and_any_other_is_named(folder, home, tmp_path, caplog):
    (tmp_path / "weights").write_bytes(b"weights")
    (tmp_path / ".env").write_text("KEY=1")
    home.platform.mkdir(exist_ok=True)
    (key := home.platform / "effects.key").write_text("secret")
    targets = {"inner": "models/fraud.onnx", "outer": "../weights", "folder": "models", "nowhere": "gone"}
    for name, target in (targets | {"settings": "../.env", "secret": key}).items():
        (folder / name).symlink_to(target)
    _, stored = pack(folder, home.code)
    assert [str(file) for file in files_of(stored)] == ["inner", "models/fraud.onnx", "outer"]
    assert ((stored / "outer").is_symlink(), (stored / "outer").read_bytes()) == (False, b"weights")
    assert "'folder', 'nowhere', 'secret', 'settings'" in caplog.text

    for send in packed, lambda folder: inspect_contained(folder, ["agents:Clerk"]):
        with pytest.raises(UsageError, match=r"not sent to a sandbox or to another machine: 'outer'$"):
            send(folder)
    (folder / ".aipignore").write_text("outer")
    assert packed(folder)
