"""In an encrypted home, no document of `knowledge` is readable on the disk, nor is its name."""

from __future__ import annotations

import errno
import json
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from warm_python import WARM_PYTHON

from aip.actors.base.ray_host import RayHost
from aip.actors.cell import process
from aip.actors.records.pool import PoolSpec
from aip.actors.retention.wiring import seal_earlier_files
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.client.deployment.build import prepare
from aip.compute.bundle import digest_of, files_of, pack
from aip.compute.knowledge import seal_all_documents, split
from aip.compute.working_copy import documents_of, remove_unused_copies, working_copy
from aip.documents.folder import documents_in, version_of
from aip.errors import Unavailable
from aip.orchestration.parse.agents import TOOL_SERVER
from aip.protocols.mcp.config import ServerConfig
from aip.storage import stores
from aip.storage.at_rest import record_path
from aip.storage.at_rest.conversion import seal_home
from aip.storage.settings import Home
from tests.memory.test_knowledge import indexed, write

DOCUMENTS = {
    "handbook/marker-folder/marker-name.md": "A hotel has a marker.",
    "handbook/marker-2.txt": "Trains",
}
CLASS = 'import aip, os\nclass Clerk(aip.LLMAgent):\n    model = "writer"\n    knowledge = {}\n'


def plan(use: str = "aip.models:LLMAgent", **more: object) -> str:
    config = {} if ":Clerk" in use else {"model": "writer", "knowledge": "./handbook"}
    models = {"writer": {"base_url": "http://127.0.0.1:1/v1", "model": "m"}}
    agents = {"clerk": {"use": use, "config": config}}
    return json.dumps(
        {
            "apiVersion": "aip/v3",
            "kind": "Plan",
            "metadata": {"name": "desk"},
            "models": models,
            "agents": agents,
            **more,
        }
    )


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    (made := Home(tmp_path / "home")).make()
    monkeypatch.setenv("AIP_HOME", str(made.root))
    monkeypatch.setenv("HOME_KEY", "a key of this test, which is long enough")
    return made


def encrypt(home: Home) -> None:
    (home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    seal_home(home)


def keys(home: Home, command: str) -> None:
    done = CliRunner().invoke(aip, ["keys", command], obj=Session(home=home))
    assert done.exit_code == 0, (done.output, done.exception)


def marked(home: Home) -> list[Path]:
    paths = (one.relative_to(home.root) for one in home.root.rglob("*"))
    return [
        one
        for one in paths
        if "marker" in str(one)
        or ((home.root / one).is_file() and b"marker" in (home.root / one).read_bytes())
    ]


def submitted(home: Home, folder: Path) -> dict[str, str]:
    """The configuration of the plan's knowledge."""
    spec = prepare(home, (folder / "plan.yaml").read_bytes(), "plan.yaml", folder, {})
    (found,) = (one for use in spec.pools for one in use.spec.configs.values() if "folder" in one)
    return found


def hit(home: Home, config: dict[str, str]) -> tuple[str, str]:
    first = indexed(home.code / config["folder"], home.code).search("hotel", 1)[0]
    return first.file, first.text


HIT = "marker-folder/marker-name.md", "A hotel has a marker."


@pytest.mark.parametrize("is_computed", [False, True])
def test_new_and_existing_documents_are_sealed(home: Home, tmp_path: Path, is_computed: bool) -> None:
    code = {"plan.yaml": plan("desk:Clerk"), "desk.py": CLASS.format('"hand" + "book"')}
    folder = write(tmp_path / "app", {**DOCUMENTS, **(code if is_computed else {"plan.yaml": plan()})})
    first = submitted(home, folder)
    assert (hit(home, first), len(marked(home))) == (HIT, 4)

    encrypt(home)
    keys(home, "seal")
    assert submitted(home, folder) == first
    second = submitted(home, write(folder, {"handbook/marker-3.md": "A new marker."}))
    assert (hit(home, first), hit(home, second), marked(home)) == (HIT, HIT, [])
    assert second["version"] == version_of(folder / "handbook")
    assert indexed(home.code / second["folder"], home.code).parsed == 0

    (home.root / "aip.yaml").unlink()
    keys(home, "open")
    bundle = (home.code / second["folder"]).parent
    assert (digest_of(bundle, files_of(bundle)), list(home.code.glob("*.documents"))) == (bundle.name, [])
    assert hit(home, first) == HIT


def test_a_start_seals_the_documents_of_a_home_that_an_earlier_version_has_encrypted(
    home: Home, tmp_path: Path
) -> None:
    config = submitted(home, write(tmp_path / "app", {**DOCUMENTS, "plan.yaml": plan()}))
    hit(home, config)
    listed, bundle = documents_in(home.code / config["folder"]), (home.code / config["folder"]).parent
    encrypt(home)
    record, age_ns = record_path(home).stat(), bundle.stat().st_mtime_ns
    home.state.mkdir(exist_ok=True)
    stores.ALL_SEALED.at(home).write_text(f"{record.st_ino} {record.st_ctime_ns}\n")

    seal_earlier_files(home)

    assert (marked(home), bundle.stat().st_mtime_ns) == ([], age_ns)
    assert listed[HIT[0]]() == HIT[1].encode()  # An agent that was reading goes on.


def test_sealing_that_was_cut_off_is_completed(home: Home, tmp_path: Path) -> None:
    folder = write(tmp_path / "app", {**DOCUMENTS, "plan.yaml": plan()})
    encrypt(home)
    _, bundle = pack(folder, home.code)
    (bundle / "handbook").mkdir()
    shutil.copy(folder / "handbook/marker-2.txt", bundle / "handbook")

    seal_all_documents(home)

    assert (marked(home), version_of(bundle / "handbook")) == ([], version_of(folder / "handbook"))


def test_a_bundle_has_no_plain_documents_whichever_plan_it_is_for(home: Home, tmp_path: Path) -> None:
    encrypt(home)
    files = {f"desk/{name}": text for name, text in {**DOCUMENTS, "plan.yaml": plan()}.items()}
    _, bundle = pack(write(tmp_path / "app", {**files, "desk/handbook/~$marker.docx": ""}), home.code)
    assert (marked(home), len(documents_in(bundle / "desk/handbook/marker-folder"))) == ([], 1)
    assert version_of(bundle / "desk/handbook") == version_of(tmp_path / "app/desk/handbook")


READER = """
from pathlib import Path
HERE = Path(__file__).resolve().parent
FOUND = [file.read_text() for one in HERE.iterdir() if one.is_dir() for file in one.glob("*.txt")]
assert FOUND == ["Trains"] and len(list(HERE.rglob("*.md"))) == 1
"""


@pytest.fixture(autouse=True)
def memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (made := tmp_path / "memory").mkdir()
    monkeypatch.setattr("aip.compute.working_copy.SHARED_MEMORY", made)
    return made


@pytest.mark.parametrize("folder", ['"handbook"', 'HERE / "handbook"'])
def test_code_finds_its_sealed_documents(home: Home, tmp_path: Path, memory: Path, folder: str) -> None:
    encrypt(home)
    code = {"plan.yaml": plan("desk:Clerk"), "desk.py": READER + CLASS.format(folder)}
    config = submitted(home, write(tmp_path / "app", {**DOCUMENTS, **code}))
    assert (hit(home, config), marked(home), list(memory.glob("*/*"))) == (HIT, [], [])


@pytest.fixture
def bundle(home: Home, tmp_path: Path) -> Path:
    """Its documents still wait for their sealing."""
    _, made = pack(write(tmp_path / "app", {**DOCUMENTS, "plan.yaml": plan()}), home.code)
    encrypt(home)
    return made


def test_a_working_copy_lasts_while_it_is_used_and_loses_no_written_file(home: Home, bundle: Path) -> None:
    with working_copy(bundle) as copy:
        with working_copy(bundle) as same:
            assert same == copy
        assert digest_of(copy, files_of(copy)) == bundle.name
        (copy / "count").write_text("1")
    assert (copy.exists(), marked(home), (bundle / "count").read_text()) == (False, [], "1")


def test_a_tool_server_whose_folder_is_gone_finds_the_documents(bundle: Path, tmp_path: Path) -> None:
    folder = ServerConfig(
        command=["serve"], folder=tmp_path / "gone", packed=Path(bundle.name)
    ).working_folder
    assert folder
    assert (folder / "handbook/marker-2.txt").read_text() == "Trains"


async def test_a_tool_server_on_a_worker_gets_the_documents(
    bundle: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents, worker = documents_of(bundle), Home(tmp_path / "worker")
    there = shutil.copytree(bundle, worker.code / bundle.name)
    monkeypatch.setenv("AIP_HOME", str(worker.root))
    monkeypatch.setattr(process.NodeClient, "code", AsyncMock(return_value=str(there)))
    monkeypatch.setattr(process.ControlClient, "documents", AsyncMock(return_value=documents))
    cell = object.__new__(process.CellProcess)
    pool, site = PoolSpec("", {}, ""), SimpleNamespace(is_control=False, node="worker")
    vars(cell).update(pool=pool, site=site, peers=Mock(), _folders={}, _code_root="", _enter_environment=None)
    cell.host = RayHost()
    config = {"command": ["serve"], "folder": str(tmp_path / "gone"), "packed": bundle.name}

    await cell._made({"tools.files": TOOL_SERVER}, {"tools.files": config})

    assert (ServerConfig(**config).working_folder / "handbook/marker-2.txt").read_text() == "Trains"


def test_code_that_runs_from_its_bundle_keeps_a_folder_that_another_plan_seals(
    home: Home, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    encrypt(home)
    code = {"plan.yaml": plan("desk:Clerk"), "desk.py": CLASS.format('"hand" + "book"')}
    _, bundle = pack(folder := write(tmp_path / "app", {**DOCUMENTS, **code}), home.code)
    with working_copy(bundle) as running:
        config = submitted(home, folder)
        assert (running / "handbook/marker-2.txt").read_text() == "Trains"
    assert "stay unencrypted for now" in caplog.text
    keys(home, "seal")
    assert (hit(home, config), marked(home)) == (HIT, [])


@pytest.mark.parametrize(
    ("fault", "head", "is_in_memory"),
    [("noexec", "\x7fELF", False), ("noexec", "#!/bin/sh", False), ("noexec", "", True), ("full", "", False)],
)
def test_a_copy_that_shared_memory_cannot_hold_or_run_is_a_temporary_folder(
    bundle: Path,
    memory: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    fault: str,
    head: str,
    is_in_memory: bool,
) -> None:
    def write_bytes(path: Path, data: bytes, real: Any = Path.write_bytes) -> None:
        if fault == "full" and memory in path.parents:
            raise OSError(errno.ENOSPC, "No space left on device")
        real(path, data)

    write(bundle, {"tool": head})
    monkeypatch.setattr("tempfile.tempdir", str(memory.parent))
    monkeypatch.setattr("aip.compute.working_copy._is_noexec", lambda at: (fault, at) == ("noexec", memory))
    monkeypatch.setattr(Path, "write_bytes", write_bytes)
    with working_copy(bundle) as copy, working_copy(bundle) as same:
        assert (same, (copy / "handbook/marker-2.txt").read_text()) == (copy, "Trains")
        assert bool(list(memory.glob("*/*"))) == is_in_memory != ("unencrypted in" in caplog.text)
    assert not copy.exists()


def test_the_working_copy_of_a_killed_process_is_removed(bundle: Path, memory: Path) -> None:
    program = (
        "import os, pathlib, sys; from aip.compute import working_copy as it\n"
        "it.SHARED_MEMORY, bundle = map(pathlib.Path, sys.argv[1:])\n"
        "it.kept_copy(bundle); os.kill(os.getpid(), 9)"
    )
    subprocess.run([WARM_PYTHON, "-c", program, memory, bundle], check=False)
    assert list(memory.rglob("marker-name.md"))
    remove_unused_copies()
    assert list(memory.glob("*/*")) == []


def test_without_shared_memory_a_working_copy_is_a_temporary_folder(
    bundle: Path, memory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory.rmdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with working_copy(bundle) as copy:
        assert (copy.parents[2], copy.parents[1].stat().st_mode & 0o777) == (tmp_path, 0o700)
        assert (copy / "handbook/marker-2.txt").read_text() == "Trains"
    copy.parents[1].chmod(0o755)
    with pytest.raises(Unavailable, match="not this user's alone"), working_copy(bundle):
        pass


@pytest.mark.parametrize(
    ("files", "is_sealed"),
    [
        ({"a.py": CLASS.format('"./handbook/"')}, True),
        ({"src/a.py": CLASS.format('Path(__file__).parents[1] / "handbook"')}, True),
        ({"a.py": "def f(:", "plan.yaml": plan(), "b.yaml": "kind: Plan\n]"}, True),
        ({"plan.yaml": plan(), "handbook/a.py": "", "handbook/b/SKILL.md": "", "handbook/b/c.md": ""}, True),
        ({"plan.yaml": plan().replace("./handbook", ".")}, False),
    ],
)
def test_only_documents_leave_a_bundle(tmp_path: Path, files: dict[str, str], is_sealed: bool) -> None:
    found = split(write(tmp_path, {**DOCUMENTS, **files}), files_of(tmp_path))
    assert (found.documents, len(found.warnings)) == (
        (sorted(map(Path, DOCUMENTS)), 0) if is_sealed else ([], 1)
    )
