"""Bundles: the same code has the same digest, an edit changes it, and the copy fits it."""

import os
import stat

import pytest

from aip import secret
from aip.actors.consensus.folders import MemberFolders
from aip.actors.ipc.paths import SHARES
from aip.actors.ipc.platform_keys import platform_key
from aip.compute.bundle import files_of, pack
from aip.compute.inspection import inspect_code
from aip.errors import PlanInvalid, UsageError
from aip.governance.kill import reset
from aip.identity.threshold import recovery
from aip.identity.threshold.holder import HolderFolder
from aip.storage.crypto import key_pair
from aip.storage.settings import DEFAULT_LIMITS, Home

GREETER = """import aip

class Greeter(aip.Agent):
    @aip.capability
    async def greet(self, name: str) -> str:
        return name
"""


@pytest.fixture
def folder(tmp_path):
    place = tmp_path / "code"
    (place / "inner").mkdir(parents=True)
    (place / "agents.py").write_text(GREETER)
    (place / "inner" / "data.txt").write_text("data")
    (place / "__pycache__").mkdir()
    (place / "__pycache__" / "agents.cpython-311.pyc").write_bytes(b"x")
    (place / ".git").mkdir()
    (place / ".git" / "HEAD").write_text("x")
    (place / "venv").mkdir()
    (place / "venv" / "pyvenv.cfg").write_text("x")
    (place / "out").symlink_to(tmp_path)
    return place


def test_a_bundle_has_code_and_data_but_no_caches_environments_or_links(folder):
    assert [path.as_posix() for path in files_of(folder)] == ["agents.py", "inner/data.txt"]


def test_an_edit_is_another_bundle_and_the_old_one_stays(folder, tmp_path):
    first, place = pack(folder, tmp_path / "store")
    assert pack(folder, tmp_path / "store") == (first, place)
    (folder / "agents.py").write_text(GREETER + "# edited\n")
    second, other = pack(folder, tmp_path / "store")
    assert second != first
    assert (place / "agents.py").read_text() == GREETER
    assert (other / "agents.py").read_text().endswith("# edited\n")


def test_bundle_files_are_world_readable_inside_an_owner_only_store(folder, tmp_path):
    (folder / "inner").chmod(0o700)
    (folder / "agents.py").chmod(0o600)
    old = os.umask(0o077)
    try:
        _, place = pack(folder, tmp_path / "store")
    finally:
        os.umask(old)
    modes = {stat.S_IMODE(path.stat().st_mode) for path in (place, place / "inner")}
    assert (modes, stat.S_IMODE((place / "agents.py").stat().st_mode)) == ({0o755}, 0o644)
    assert stat.S_IMODE(place.parent.stat().st_mode) == 0o700


def test_a_bundle_that_is_too_big_names_its_largest_file(folder, tmp_path):
    (folder / "big.bin").write_bytes(b"x" * 3000)
    with pytest.raises(UsageError) as caught:
        pack(folder, tmp_path / "store", DEFAULT_LIMITS.but(bundle_bytes_max=2000))
    assert "big.bin" in caught.value.hint


def test_manifests_come_from_another_process_and_are_kept(folder, tmp_path):
    cache = tmp_path / "manifests.json"
    found = inspect_code(folder, ["agents:Greeter"], cache)
    assert found["agents:Greeter"]["capabilities"]["greet"]["input"]["required"] == ["name"]
    (folder / "agents.py").unlink()
    assert inspect_code(folder, ["agents:Greeter"], cache) == found


@pytest.mark.parametrize(
    ("source", "says"),
    [
        ("import nowhere_to_be_found\n", "nowhere_to_be_found"),
        ("def broken(:\n", "SyntaxError"),
        ("raise RuntimeError('at import')\n", "at import"),
        ("import os; os._exit(3)\n", "exit 3"),
        ("Greeter = 3\n", "neither"),
        ("", "Greeter"),
    ],
)
def test_code_that_cannot_be_imported_says_why(folder, source, says):
    (folder / "agents.py").write_text(source)
    with pytest.raises(PlanInvalid, match=says) as raised:
        inspect_code(folder, ["agents:Greeter"])
    assert "agents:Greeter: agents:Greeter" not in raised.value.message


def test_signing_keys_of_people_stay_out_and_those_of_agents_do_not(folder, tmp_path_factory):
    before = files_of(folder)
    key_pair.create(folder / "ops.pem")
    key_pair.create(folder / "ada", "correct horse battery")
    reset.create_operator(Home(tmp_path_factory.mktemp("home")), "eve", folder / "eve.key")
    written = (folder / "eve.key").read_bytes()
    (folder / "from-windows.key").write_bytes(b"\xef\xbb\xbf" + written.replace(b"\n", b"\r\n"))
    (folder / "client.pem").write_bytes(written.removeprefix(key_pair.PRIVATE_HEAD))
    added = set(files_of(folder)) - set(before)
    assert sorted(map(str, added)) == ["ada.pub.pem", "client.pem", "ops.pub.pem"]


def test_keys_of_the_platform_that_lie_beside_a_plan_stay_out_of_it(folder, monkeypatch):
    (folder / "market.share").write_text("12 %")
    before = files_of(folder)
    _, texts = recovery.deal(["ada", "bob"], 2, 0, os.urandom)
    (folder / "ada.share").write_text(texts[0])
    HolderFolder(folder / "home.nodes" / "1" / SHARES)
    MemberFolders(str(folder / "home"), "").create("0123456789abcdef", 1, "node-0")
    platform_key(Home(folder / "another-home"))
    monkeypatch.setenv("AIP_HOME", str(folder / "home"))
    secret.keep_in_file("TOKEN", "marmalade", Home.find())
    assert files_of(folder) == before
    assert "market.share" in map(str, before)
    (folder / "home" / "agents.py").write_text(GREETER)
    assert list(map(str, files_of(folder / "home"))) == ["agents.py"]
