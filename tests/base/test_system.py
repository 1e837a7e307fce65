"""Only `aip/base/system` has code that differs between Linux and macOS, and both variants give the same answers."""

from __future__ import annotations

import ast
import errno
import fcntl
import os
import re
import resource
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from aip import secret
from aip.actors.launch import keys, replicas
from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.records import processes
from aip.actors.records.platform import PlatformRecord
from aip.actors.serving import deployment as gateway
from aip.base import system
from aip.compute.attestation.evidence import ask_kernel
from aip.compute.sandbox import Demand, HostFeatures, require_image
from aip.errors import Unavailable, UsageError
from aip.governance.effects.connector import NotAllowed
from aip.governance.effects.process import Command, ProcessConfig, ProcessConnector
from aip.governance.effects.vault import Vault
from aip.memory.search import MemorySearch
from aip.memory.store import MemoryStore
from aip.storage.settings import Home

ROOT = Path(__file__).parents[2]
# Names that macOS lacks, or that do less there, and folders that only Linux has.
LINUX_ONLY = re.compile(
    r"\b(f(data)?sync|sched_[gs]etaffinity|prctl|pidfd_\w+|memfd_create|eventfd|epoll|inotify_simple|prlimit|rlimit|renameat2"
    r"|posix_fa(llocate|dvise)|copy_file_range|pipe2|[gs]etxattr|memory_(maps|full_info)|process_iter"
    r"|O_(PATH|TMPFILE|DIRECT|NOATIME)|SO_PEERCRED|CLOCK_BOOTTIME|F_[GS]ETPIPE_SZ|TCP_KEEPIDLE)\b"
    r"|[\"']/(proc|sys|dev/shm)[/\"']"
)
ALLOWED = {
    "aip/base/system/__init__.py": "the portable functions",
    "aip/compute/sandbox/": "refused elsewhere",
    "aip/compute/attestation/evidence.py": "refused elsewhere",
    "aip/consensus/watcher.py": "replicas are refused elsewhere",
    "aip/operations/backup/snapshot.py": "compares files by stat elsewhere",
    "aip/operations/cluster/": "writes files for Linux machines",
    "actors/launch/fork_server.py": "forks only on Linux",
    "aip/governance/effects/process_gate.py": "runs without AIP, and checks the system itself",
    "aip/protocols/mcp/exit_with_parent.py": "runs without AIP, and checks the system itself",
}
F_FULLFSYNC = 51


def linux_only(source: str) -> list[str]:
    """The Linux-only attributes, imports and paths in code. Comments and docstrings may mention any."""
    if not LINUX_ONLY.search(source):
        return []
    words = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.ImportFrom(module=str(name)):
                words.append(name)
            case ast.Constant(value=str(text)) if text.startswith("/"):
                words.append(repr(text))
    return [word for word in words if LINUX_ONLY.match(word)]


def test_calls_that_only_linux_has_stay_in_their_modules() -> None:
    sources = {
        str(path.relative_to(ROOT)): path for top in ("aip", "actors") for path in (ROOT / top).rglob("*.py")
    }
    found = {
        name: words
        for name, path in sources.items()
        if not name.startswith((*ALLOWED, "aip/actors/")) and (words := linux_only(path.read_text()))
    }
    assert not found, "use the functions of aip/base/system/__init__.py, such as sync_file, or add one there"


def test_the_search_finds_calls_imports_and_paths_but_no_prose() -> None:
    source = '"""fsync /proc"""\nfrom os import O_PATH\nos.fdatasync(1)  # prctl\nopen(f"/proc/{pid}")\nx = "/system"'
    assert sorted(linux_only(source)) == ["'/proc/'", "O_PATH", "fdatasync"]


@pytest.fixture
def macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "sys", type("sys", (), {"platform": "darwin"}))


@pytest.fixture(params=["this system", "macos"])
def either(request: pytest.FixtureRequest) -> None:
    if request.param == "macos":
        request.getfixturevalue("macos")


@pytest.fixture
def child(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A running process that leads a session, in `tmp_path`."""
    command = [sys.executable, "-I", "-S", "-c", "print(flush=True); input()", "--node=1"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        command, env={"MARK": "a=b"}, cwd=tmp_path, start_new_session=True, **pipes
    ) as process:
        process.stdout.readline()
        yield process
        process.kill()


@pytest.mark.usefixtures("either")
def test_a_process_is_read_until_it_has_ended(child: subprocess.Popen[bytes]) -> None:
    def seen() -> list[bool]:
        has_memory = system.resident_bytes(child.pid) > 0
        return [
            system.has_variable(child.pid, "MARK", "a=b"),
            system.has_argument(child.pid, "--node=1"),
            has_memory,
        ]

    assert seen() == [True, True, True]
    assert not system.has_variable(child.pid, "MARK", "a")
    assert not system.has_argument(child.pid, "--node")
    child.kill()
    child.wait()
    assert seen() == [False, False, False]


@pytest.mark.usefixtures("macos")
def test_a_process_that_psutil_cannot_read_is_not_owned_by_the_platform(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fails(_: psutil.Process) -> None:
        raise SystemError("<built-in function proc_environ> returned a result with an exception set")

    monkeypatch.setattr(psutil.Process, "environ", fails)
    assert not system.has_variable(os.getpid(), "MARK", "a")
    assert not processes.carries_marker(psutil.Process(), "a")


def test_the_kernel_is_not_in_the_session_of_its_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a process of the platform would take all descendants of pid 0, the whole machine, for the platform's."""
    kernel = psutil.Process()
    kernel._pid = 0
    monkeypatch.setattr(psutil, "process_iter", lambda: [kernel])
    monkeypatch.setattr(processes, "leader_is_alive", lambda *_: True)
    monkeypatch.setattr(processes, "is_alive", lambda _: True)
    monkeypatch.setattr(processes, "_leaders", lambda _: {os.getsid(0)})
    assert processes.owned_processes(PlatformRecord("id", "", "", os.getsid(0), 0.0, "/nowhere")) == []


def test_the_process_of_an_ended_head_is_found_in_a_folder_behind_a_link(
    child: subprocess.Popen[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (link := tmp_path / "link").symlink_to(tmp_path)
    record = PlatformRecord("id", "", "", 1, 0.0, str(link))
    monkeypatch.setattr(processes, "_session", lambda _: record.pid)
    assert processes._in_session(psutil.Process(child.pid), record, {record.pid: False})


@pytest.mark.usefixtures("either")
def test_a_listener_is_found_with_its_process() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert ("127.0.0.1", os.getpid()) in system.tcp_listeners(server.getsockname()[1])


@pytest.mark.usefixtures("macos")
@pytest.mark.parametrize("sync", [system.sync_file, system.sync_data])
@pytest.mark.parametrize(
    ("answer", "expected"),
    [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "error"])],
)
def test_macos_flushes_the_drive_and_hides_no_failure(
    sync: Callable[[int], None], answer: int, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    done = []

    def control(descriptor: int, command: int) -> None:
        done.append("full" if command == F_FULLFSYNC else "other")
        if answer:
            raise OSError(answer, os.strerror(answer))

    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
        patch.setattr(fcntl, "fcntl", control)
        patch.setattr(os, "fsync", lambda _: done.append("fsync"))
        try:
            sync(0)
        except OSError:
            done.append("error")
    assert done == expected


@pytest.mark.parametrize(
    ("soft", "hard", "accepted", "expected"),
    [
        (1_024, 2**20, 2**20, 65_536),
        (1_024, 4_096, 4_096, 4_096),
        (2**20, 2**20, 2**20, 2**20),
        (256, resource.RLIM_INFINITY, 24_576, 10_240),
        (20_000, resource.RLIM_INFINITY, 24_576, 20_000),
    ],
)
def test_the_limit_of_open_files_rises_as_far_as_the_system_allows(
    soft: int, hard: int, accepted: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = [(soft, hard)]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > accepted:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    system.raise_open_files(65_536)
    assert limits[-1] == (expected, hard)


def start_with_key_of_nodes(home: Home) -> None:
    (home.root / "aip.yaml").write_text("at_rest: {key: nodes}\n")
    keys.before_ray(home, may_restore=False)


REFUSED: dict[str, Callable[[Home], object]] = {
    "replicas": lambda home: replicas.formation_of(home, LaunchOptions(replicas=3)),
    "restore": lambda home: replicas.formation_of(home, LaunchOptions(restore=True)),
    "key of nodes": start_with_key_of_nodes,
    "sandbox": lambda _: HostFeatures(frozenset()).require(Demand()),
    "image": lambda _: require_image("", "python:3.12"),
    "attestation": lambda home: ask_kernel(bytes(64), home.root),
    "gateway replicas": lambda home: gateway.up(home, gateway.Deployment("app:make", (), replicas=2)),
    "serve port": lambda home: gateway.up(home, gateway.Deployment("app:make", (), serve_port=8000)),
}


@pytest.mark.usefixtures("macos")
@pytest.mark.parametrize("feature", REFUSED)
def test_a_linux_only_feature_is_refused_on_macos_with_a_hint(feature: str, tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="cannot be used on macOS, only on Linux") as refusal:
        REFUSED[feature](Home(tmp_path))
    assert "; or run AIP on Linux" in refusal.value.hint


@pytest.mark.usefixtures("macos")
async def test_a_program_runs_without_a_limit_of_memory_unless_one_is_set() -> None:
    code = "import resource as r; print(r.getrlimit(r.RLIMIT_AS)[0], r.getrlimit(r.RLIMIT_NOFILE)[0])"

    async def output(**config: int) -> str:
        commands = {"go": Command(argv=(sys.executable, "-I", "-S", "-c", code))}
        connector = ProcessConnector(ProcessConfig(commands=commands, **config), Vault(str, lambda: 0.0))
        prepared = await connector.prepare(connector.check({"command": "go"}), "key", 0.0)
        try:
            prepared.commit()
            return (await prepared.result())["stdout"]
        finally:
            await prepared.discard()

    assert await output() == f"{resource.getrlimit(resource.RLIMIT_AS)[0]} 256\n"
    with pytest.raises(NotAllowed, match="memory_bytes"):
        await output(memory_bytes=2**28)


@pytest.fixture
def ignores_case(monkeypatch: pytest.MonkeyPatch) -> None:
    """Look names up as a Mac's disk does."""

    def exists(path: Path) -> bool:
        return path.parent.is_dir() and path.name.lower() in map(str.lower, os.listdir(path.parent))

    monkeypatch.setattr(os.path, "lexists", lambda path: exists(Path(path)))


@pytest.mark.usefixtures("ignores_case")
def test_a_secret_does_not_replace_one_whose_name_differs_in_case(tmp_path: Path) -> None:
    home = Home(tmp_path)
    secret.keep_in_file("TOKEN", "first", home)
    with pytest.raises(UsageError, match="token from the existing TOKEN"):
        secret.keep_in_file("token", "second", home)
    assert secret.in_file("TOKEN", home) == "first"


@pytest.mark.usefixtures("ignores_case")
def test_a_memory_does_not_open_one_whose_name_differs_in_case(tmp_path: Path) -> None:
    (tmp_path / "ann").mkdir()
    with pytest.raises(UsageError, match="differs only in case"):
        MemoryStore(tmp_path / "Ann", MemorySearch)


@pytest.mark.skipif(sys.platform != "linux", reason="a Mac's disk ignores case")
def test_names_that_differ_in_case_are_distinct_on_a_case_sensitive_disk(tmp_path: Path) -> None:
    (tmp_path / "TOKEN").touch()
    assert system.other_spelling(tmp_path / "token") == ""
    (tmp_path / "token").touch()
    assert system.other_spelling(tmp_path / "token") == ""
