"""The embedded platform without Ray: its record, its proof of ownership, its end, and the doctor's judgement."""

from __future__ import annotations

import json
import os
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from hypothesis import given, strategies as st

import aip
from aip.actors.ipc.paths import NODE_NUMBER
from aip.actors.launch import external_ray, launcher, ray_head
from aip.actors.records import processes
from aip.actors.records.platform import (
    MARKER,
    PlatformRecord,
    check_client_version,
    check_ray_version,
    connect_environment,
    driver_environment,
    locked,
    read_record,
    record_path,
    versions_here,
    versions_of_ray,
    write_record,
)
from aip.base.system import lasting_disk
from aip.cli import doctor, doctor_facts
from aip.compute.sandbox import HostFeature, HostFeatures, Podman
from aip.errors import Corrupt, PlatformUnavailable, UsageError
from aip.governance.audit import Batch, Note
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.segments import log_path
from aip.governance.audit.signed_log import own_checkpoint
from aip.governance.audit.signed_note import signer_of
from aip.storage.settings import Home


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home(tmp_path / "home")


def a_platform(home: Home, **changes: object) -> PlatformRecord:
    """A record in `home`, and the folders that belong to it."""
    temp_dir = home.root.parent / "aip-temp"
    temp_dir.mkdir(exist_ok=True)
    record = PlatformRecord(
        "0" * 31 + "1", "127.0.0.1:1", str(home.platform / "token"), 0, 1_700_000_000.0, str(temp_dir)
    )
    record = replace(record, **changes)  # type: ignore[arg-type]
    with locked(home):
        write_record(home, record)
    return record


def wait_for(look: Callable[[], Any], timeout_s: float = 60.0) -> Any:
    """Call `look` until its result is true, and return that."""
    deadline_s = time.monotonic() + timeout_s
    while time.monotonic() < deadline_s:
        if seen := look():
            return seen
        time.sleep(0.01)
    raise AssertionError("it did not happen in time")


# The record


def test_the_platform_record_round_trips_and_is_owner_only(home: Home) -> None:
    record = a_platform(home, dashboard_url="http://127.0.0.1:8265", pid=17)
    assert read_record(home) == record
    assert stat.S_IMODE(record_path(home).stat().st_mode) == 0o600
    assert stat.S_IMODE(home.platform.stat().st_mode) == 0o700


def test_the_platform_folder_is_made_owner_only_before_a_token_is_written(home: Home) -> None:
    home.platform.mkdir(parents=True, mode=0o777)
    home.platform.chmod(0o777)
    with locked(home):
        assert stat.S_IMODE(home.platform.stat().st_mode) == 0o700


@pytest.mark.parametrize("text", ["", "{", "[]", '{"pid": 1}', '{"surprise": 1}'])
def test_a_damaged_record_is_reported_and_not_guessed_at(home: Home, text: str) -> None:
    a_platform(home)
    record_path(home).write_text(text)
    with pytest.raises(Corrupt) as caught:
        launcher.find(home)
    assert str(record_path(home)) in caught.value.hint


def test_without_a_record_no_platform_is_found(home: Home) -> None:
    assert launcher.find(home) is None
    assert processes.process_costs(home) == []
    assert launcher.stop(home) == processes.Stopped(None)
    assert not home.root.exists(), "looking must not leave traces"


def test_a_reused_pid_is_not_mistaken_for_the_platform(home: Home) -> None:
    a_platform(home, pid=os.getpid())
    assert launcher.find(home) is None


def test_a_head_without_an_address_is_still_starting_and_not_yet_found(home: Home) -> None:
    record = a_platform(home)
    with subprocess.Popen(["sleep", "60"], env={**os.environ, MARKER: record.platform_id}) as head:
        wait_for(lambda: processes.carries_marker(psutil.Process(head.pid), record.platform_id))
        a_platform(home, pid=head.pid, address="")
        assert launcher.find(home) is None
        running = a_platform(home, pid=head.pid)
        assert launcher.find(home) == running
        head.kill()


def test_two_programs_never_hold_the_launch_lock_together(home: Home) -> None:
    code = (
        "import sys, time; from pathlib import Path; from aip.actors.records import platform as record\n"
        "from aip.storage.settings import Home\n"
        "with record.locked(Home(Path(sys.argv[1]))):\n"
        "    print(time.monotonic(), flush=True); time.sleep(0.2); print(time.monotonic())"
    )
    command = [sys.executable, "-c", code, str(home.root)]
    both = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    spans = sorted([float(line) for line in holder.communicate(timeout=120)[0].split()] for holder in both)
    assert spans[0][1] <= spans[1][0]


# What we start


def test_the_head_inherits_no_ray_setting_of_the_caller(home: Home) -> None:
    inherited = {
        "PATH": "/bin",
        "RAY_ADDRESS": "elsewhere:6379",
        "RAY_REDIS_ADDRESS": "r:1",
        "RAY_AUTH_MODE": "disabled",
    }
    options = ray_head.LaunchOptions(
        ray_environment={"RAY_raylet_heartbeat": "1", "RAY_AUTH_MODE": "disabled"}
    )
    record = a_platform(home)
    environment = ray_head.head_environment(home, record, options, inherited)
    assert "RAY_ADDRESS" not in environment
    assert "RAY_REDIS_ADDRESS" not in environment
    assert environment["RAY_raylet_heartbeat"] == "1"
    assert environment["RAY_AUTH_SKIP_METRICS"] == "1", "Prometheus needs no token"
    assert environment["RAY_AUTH_MODE"] == "token", "no option may open the door"
    assert environment["RAY_AUTH_TOKEN_PATH"] == record.token_path
    assert environment[MARKER] == record.platform_id
    assert environment["PATH"] == "/bin"


def test_the_head_uses_one_malloc_arena_by_default(home: Home) -> None:
    for inherited, heaps in (({}, "1"), ({"MALLOC_ARENA_MAX": "4"}, "4")):
        environment = ray_head.head_environment(home, a_platform(home), ray_head.LaunchOptions(), inherited)
        assert environment["MALLOC_ARENA_MAX"] == heaps


def test_a_driver_gets_the_token_but_not_the_mark_of_the_platform(home: Home) -> None:
    environment = connect_environment(a_platform(home))
    assert environment["RAY_AUTH_TOKEN_PATH"].endswith("/token")
    assert MARKER not in environment, "`aip down` would end every program that ever connected"


def test_ray_packs_no_folder_for_a_process_below_uv_run(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    setting, record = "RAY_ENABLE_UV_RUN_RUNTIME_ENV", a_platform(home)
    monkeypatch.setenv(setting, "1")
    head = ray_head.head_environment(home, record, ray_head.LaunchOptions(), os.environ)
    assert head[setting] == "0", "drivers are forked from the head, which has imported Ray already"
    code = f"from ray._private import ray_constants; print(ray_constants.{setting})"
    in_ray = subprocess.check_output([sys.executable, "-c", code], env=driver_environment(home, record))
    assert in_ray.strip() == b"False"


def test_a_further_node_gets_the_token_and_the_mark_but_not_the_home_of_the_head(home: Home) -> None:
    record = a_platform(home)
    environment = ray_head.node_environment(
        record, ray_head.LaunchOptions(), {"AIP_HOME": str(home.root), "RAY_ADDRESS": "elsewhere:6379"}, 7
    )
    assert "AIP_HOME" not in environment
    assert "RAY_ADDRESS" not in environment
    assert environment["RAY_AUTH_TOKEN_PATH"] == record.token_path
    assert environment[MARKER] == record.platform_id
    assert environment[NODE_NUMBER] == "7"


@pytest.mark.parametrize(
    ("options", "head_slots"),
    [({}, ray_head.HEAD_SLOTS), ({"nodes": 2}, 0), ({"nodes": 2, "agent_slots": 500}, 500)],
)
def test_agents_are_kept_off_the_head_where_other_nodes_take_them(
    home: Home, options: dict[str, Any], head_slots: int
) -> None:
    command = ray_head.head_command(a_platform(home), ray_head.LaunchOptions(**options))
    offered = [part for part in command if part.startswith("--resources=")]
    assert offered == ([f'--resources={{"agent_slots": {head_slots}}}'] if head_slots else [])


@pytest.mark.parametrize(("url", "flag"), [(None, "false"), ("http://127.0.0.1:8265", "true")])
def test_the_dashboard_runs_only_where_it_was_asked_for(home: Home, url: str | None, flag: str) -> None:
    command = ray_head.head_command(a_platform(home, dashboard_url=url), ray_head.LaunchOptions(num_cpus=3))
    assert f"--include-dashboard={flag}" in command
    assert ("--dashboard-port=8265" in command) == (url is not None)
    assert "--num-cpus=3" in command
    assert {"--head", "--block"} <= set(command)


def test_ray_waits_for_no_port_of_its_agents() -> None:
    """It would wait until they have imported what they need."""
    options = [option.removeprefix("--").split("=") for option in ray_head.agent_ports()]
    assert [name for name, _ in options] == list(ray_head.AGENT_PORTS)
    ports = {int(port) for _, port in options}
    assert len(ports) == len(options)
    assert min(ports) >= ray_head.AGENT_PORT_MIN


def test_a_port_that_one_start_has_chosen_is_left_to_its_server() -> None:
    port = int(ray_head.agent_ports()[0].partition("=")[2])
    assert ray_head.reserve_port(port) == 0
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    with socket.create_server(("127.0.0.1", port)):
        assert ray_head.reserve_port(port) == 0


def test_workers_import_this_installation_first() -> None:
    root = str(Path(aip.__file__).resolve().parent.parent)
    assert ray_head.import_path(f"/elsewhere{os.pathsep}{root}").split(os.pathsep) == [root, "/elsewhere"]


@given(st.lists(st.integers(min_value=1, max_value=30), max_size=8))
def test_a_folder_is_taken_only_if_its_sockets_can_be_bound(
    tmp_path_factory: pytest.TempPathFactory, parts: list[int]
) -> None:
    root = tmp_path_factory.getbasetemp().joinpath(*("x" * length for length in parts))
    root.mkdir(parents=True, exist_ok=True)
    socket_path = f"{root}/aip-12345678/{ray_head.NODES_MAX}/{ray_head.SESSION_EXAMPLE}"
    if len(socket_path) <= 107:
        assert ray_head.temp_root([str(root)]) == str(root)
    else:
        with pytest.raises(PlatformUnavailable, match="sockets"):
            ray_head.temp_root([str(root)])
        assert ray_head.temp_root([str(root), "/tmp"]) == "/tmp"


def test_importing_the_launcher_does_not_import_ray() -> None:
    code = "import sys, aip.actors.launch.launcher, aip.cli.doctor; sys.exit('ray' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (["/usr/bin/python", "-m", "ray.scripts.scripts", "start", "--head"], ("head", True)),
        (["/usr/bin/python", "-m", "ray.scripts.scripts", "start", "--block"], ("node", True)),
        (["/usr/bin/python", "-m", "aip.actors.launch.fork_server", "start", "--block"], ("node", True)),
        (["/x/ray/core/src/ray/gcs/gcs_server", "--log_dir=/t"], ("control store", True)),
        (
            ["/x/ray/core/src/ray/raylet/raylet", "--python_worker_command=workers/default_worker.py"],
            ("raylet", True),
        ),
        (["ray::DashboardAgent       "], ("dashboard agent", True)),
        (["ray::IDLE"], ("idle worker", True)),
        (["ray::Orchestrator"], ("orchestrator", False)),
        (["ray::ConsensusNode.vote"], ("consensus node", False)),
        (["ray::Cell(pool/3)"], ("cell", False)),
        (["/usr/bin/git", "clone"], ("tool git", False)),
        ([], ("tool ?", False)),
    ],
)
def test_every_process_has_a_readable_role(command: list[str], expected: tuple[str, bool]) -> None:
    assert processes.role(command) == expected


# Versions


def test_a_client_version_mismatch_raises(home: Home) -> None:
    check_client_version(a_platform(home, versions=versions_here() | {"Python": "3.12.0"}))
    check_client_version(a_platform(home))
    with pytest.raises(PlatformUnavailable, match=r"it has AIP 0\.0\.1, here is "):
        check_client_version(a_platform(home, versions={"AIP": "0.0.1"}))


@pytest.mark.parametrize("name", ["Ray", "Python"])
def test_a_ray_or_python_version_mismatch_is_named(name: str) -> None:
    theirs = versions_of_ray(sys.executable)
    check_ray_version(theirs, "")
    with pytest.raises(PlatformUnavailable, match=rf"it has {name} 1\.2\.3, here is {theirs[name]}"):
        check_ray_version(theirs | {name: "1.2.3"}, "")


# Somebody else's Ray


SECURED = {"RAY_AUTH_MODE": "token"}


def test_the_token_is_the_one_that_the_running_ray_was_given(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("of a file\n")
    default = tmp_path / ".ray" / "auth_token"
    default.parent.mkdir()
    default.write_text("of the user")
    wrong = {"RAY_AUTH_TOKEN": "of an old shell"}
    by_path, by_home = {"RAY_AUTH_TOKEN_PATH": str(file)}, {"HOME": str(tmp_path)}
    assert external_ray.token_of({**SECURED, "RAY_AUTH_TOKEN": "direct", **by_path}, wrong) == "direct"
    assert external_ray.token_of({**SECURED, **by_path, **by_home}, wrong) == "of a file"
    assert external_ray.token_of({**SECURED, **by_home}, by_path) == "of a file"
    assert external_ray.token_of({**SECURED, **by_home}, {}) == "of the user"
    assert external_ray.token_of(by_home, {}) == "of the user", (
        "Ray asks for a token unless it is told not to"
    )


@pytest.mark.parametrize(
    "of_ray", [{"RAY_AUTH_MODE": "disabled", "RAY_AUTH_TOKEN": "t"}, SECURED | {"HOME": "/x"}]
)
def test_a_ray_cluster_without_authentication_is_not_joined(of_ray: dict[str, str]) -> None:
    with pytest.raises(PlatformUnavailable) as caught:
        external_ray.token_of(of_ray, {})
    assert "ray get-auth-token --generate" in caught.value.hint


@pytest.mark.parametrize("address", ["6379", "http://head", "ray://head:x", ":6379"])
def test_an_invalid_ray_address_is_a_usage_error(address: str) -> None:
    with pytest.raises(UsageError, match="not an address"):
        external_ray.find_raylet(address)


def test_a_platform_on_an_external_ray_uses_its_settings_and_owns_none_of_its_processes(home: Home) -> None:
    record = a_platform(
        home, pid=os.getpid(), host_node_id="ab" * 28, node_ip="10.0.0.7", tls={"RAY_USE_TLS": "1"}
    )
    environment = connect_environment(record)
    assert environment["RAY_USE_TLS"] == "1"
    assert environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] == "1", "that Ray has an address of its network"
    assert launcher.find(home) is None, "this process is no raylet"
    assert processes.owned_processes(record) == []
    assert launcher.stop(home).ended == ()
    assert read_record(home) is None


# Ours and no other


class Tree:
    """A head of shell and sleep that stands for Ray's, with one child for each way to lose the marker."""

    SCRIPT = (
        "sleep 301 & env -u AIP_PLATFORM_ID sleep 302 & setsid sleep 303 & "
        "env -u AIP_PLATFORM_ID setsid sleep 304 & trap 'exit 0' TERM; wait"
    )

    def __init__(self, home: Home) -> None:
        record = a_platform(home)
        self.head = subprocess.Popen(
            ["sh", "-c", self.SCRIPT],
            env={**os.environ, MARKER: record.platform_id},
            cwd=record.temp_dir,
            start_new_session=True,
        )
        self.record = a_platform(home, pid=self.head.pid)
        self.children: dict[str, psutil.Process] = wait_for(lambda: self._sleeping(4))

    def _sleeping(self, count: int) -> dict[str, psutil.Process]:
        sleeping = [p for p in psutil.Process(self.head.pid).children() if p.name() == "sleep"]
        found = {
            line[-1]: p for p in sleeping if (line := p.cmdline())
        }  # One that begins this moment has none yet.
        return found if len(found) == count else {}

    def end(self) -> None:
        for process in self.children.values():
            if processes.is_alive(process):
                process.kill()
        self.head.kill()
        self.head.wait()


@pytest.fixture
def tree(home: Home) -> Iterator[Tree]:
    tree = Tree(home)
    yield tree
    tree.end()


def names(ours: list[psutil.Process]) -> set[str]:
    return {process.cmdline()[-1] for process in ours if process.name() == "sleep"}


def test_every_descendant_is_found_whatever_it_did_to_its_environment(home: Home, tree: Tree) -> None:
    ours = processes.owned_processes(tree.record)
    assert ours[0].pid == tree.head.pid
    assert names(ours) == {"301", "302", "303", "304"}


def test_after_kill_9_of_the_head_an_orphan_without_the_marker_is_known_by_its_session_and_folder(
    home: Home, tree: Tree
) -> None:
    tree.head.kill()
    tree.head.wait()
    assert launcher.find(home) is None
    # 304 left the session, the marker and its parent behind: it alone has no proof, and what has none is not touched.
    assert names(processes.owned_processes(tree.record)) == {"301", "302", "303"}


def test_stop_removes_only_the_platforms_processes_and_files(
    home: Home, tree: Tree, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This head does not end its children, so the half of the grace period that it gets for that is skipped.
    wait, deadlines_s = processes.wait_until_gone, [0.0]
    monkeypatch.setattr(
        processes,
        "wait_until_gone",
        lambda ours, until_s: wait(ours, deadlines_s.pop() if deadlines_s else until_s),
    )
    with subprocess.Popen(["sleep", "305"], cwd=tree.record.temp_dir) as bystander:
        stopped = launcher.stop(home, grace_s=60.0)
        assert bystander.poll() is None, "a shell that looks at our logs is not ours"
        bystander.kill()
    assert stopped.left == ()
    assert stopped.killed == ()
    assert len(stopped.ended) == 5
    assert not any(processes.is_alive(process) for process in tree.children.values())
    assert not Path(tree.record.temp_dir).exists()
    assert [path.name for path in home.platform.iterdir()] == ["launch.lock"]
    assert launcher.stop(home) == processes.Stopped(None), "stopping twice is stopping once"


def a_log(home: Home) -> None:
    """Ten entries of an audit process that was killed before it signed for the last five."""
    writer = LogWriter(home.audit, signer_of(home.root / "keys" / "audit.key", "aip/audit", os.urandom))
    for number in range(10):
        writer.append(Batch("cell#1", [Note(number, 1_000.0 + number, "said", "agent", {})]))
        if number == 4:
            writer.sync()
            statement = writer.statement()
            assert statement is not None
            writer.publish(*statement)
    writer.close()


def test_stop_signs_the_last_audit_entries(home: Home) -> None:
    a_platform(home)
    a_log(home)
    assert launcher.stop(home).unsigned == ""
    signed = own_checkpoint(log_path(home.audit))
    assert signed is not None
    assert signed.size == 10


def test_a_damaged_audit_log_is_not_signed_and_stop_still_succeeds(home: Home) -> None:
    a_platform(home)
    a_log(home)
    log = log_path(home.audit)
    log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:3]))
    stopped = launcher.stop(home)
    assert stopped.left == ()
    assert "the tail was cut" in stopped.unsigned


def test_a_process_that_ignores_sigterm_is_killed_and_reported(home: Home) -> None:
    record = a_platform(home)
    head = subprocess.Popen(
        ["sh", "-c", "trap '' TERM; echo; while :; do sleep 0.05; done"],
        env={**os.environ, MARKER: record.platform_id},
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    with head.stdout:
        head.stdout.readline()  # The trap is set.
    a_platform(home, pid=head.pid)
    wait_for(lambda: launcher.find(home))
    stopped = launcher.stop(home, grace_s=0.3)
    assert head.wait(60) == -signal.SIGKILL
    assert any(str(head.pid) in name for name in stopped.killed)
    assert stopped.left == ()


def test_process_costs_report_memory_and_cpu(home: Home, tree: Tree) -> None:
    uses = processes.process_costs(home)
    assert uses[0].pid == tree.head.pid
    assert uses[0].role == "head"
    for use in uses:
        assert 0 < (use.pss_bytes or 0) <= use.rss_bytes
        assert use.cpu_s >= 0


# The doctor

HEALTHY = doctor_facts.Facts(
    python=(3, 14),
    ray_version="2.61.0",
    ray_import_s=0.5,
    ray_import_error="",
    slow_imports=(),
    shm_free_bytes=2**32,
    open_files_hard=65_536,
    memory_available_bytes=2**34,
    home="/h",
    home_problem="",
    home_free_bytes=2**36,
    temp_root="/tmp",
    temp_problem="",
    temp_free_bytes=2**36,
    platform_mode=0o700,
    token_mode=0o600,
    settings_problem="",
    signers_lacking="",
    record_state="running",
    other_rays=0,
    difference="",
    ray_open_files=65_536,
    sandbox=HostFeatures(frozenset(HostFeature), user="user namespace", landlock_abi=7),
    podman=None,
    podman_problem="",
    opa="",
    opa_problem="",
    embedding="static",
    embedding_problem="",
    sealed_under="",
    at_rest_problem="",
    now_s=2.0,
    installed_at_s=1.0,
    headquarters=None,
    clocks_off={},
)


def test_file_system_detection_follows_symlinks_to_the_nearest_mount(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    share = tmp_path.resolve() / "share"
    (tmp_path / "link").symlink_to(share)
    table = [("/", "ext4"), (str(share), "autofs"), (str(share), "nfs4")]
    mounts = [SimpleNamespace(mountpoint=place, fstype=kind) for place, kind in table]
    monkeypatch.setattr(doctor_facts.psutil, "disk_partitions", lambda all: mounts)
    assert lasting_disk.mount_of(tmp_path / "link" / "home").kind == "nfs4"
    assert lasting_disk.mount_of(tmp_path / "shared").kind == "ext4"


def test_a_healthy_machine_passes_all_doctor_checks() -> None:
    assert {finding.status for finding in doctor.examine(HEALTHY)} == {doctor.Status.OK}


@pytest.mark.parametrize(
    ("facts", "check", "status"),
    [
        ({"python": (3, 13)}, "python", "fail"),
        ({"python": (3, 15)}, "python", "fail"),
        ({"ray_version": None}, "ray", "fail"),
        ({"ray_version": "2.6.0"}, "ray", "fail"),
        ({"ray_version": "2.60.0"}, "ray", "fail"),
        ({"ray_import_s": None, "ray_import_error": "no module"}, "ray import", "fail"),
        ({"ray_import_s": 1.9, "slow_imports": ("rfc3987_syntax",)}, "ray import", "warn"),
        ({"home_problem": "/h cannot be written to"}, "home", "fail"),
        ({"home_file_system": "nfs4"}, "home", "warn"),
        ({"settings_problem": "/h/aip.yaml:1:1: there is no section `kil`"}, "settings", "fail"),
        ({"signers_lacking": "it takes 2 signatures"}, "kill orders", "warn"),
        ({"temp_root": None, "temp_problem": "too long"}, "sockets", "fail"),
        ({"token_mode": 0o644}, "permissions", "fail"),
        ({"platform_mode": 0o755}, "permissions", "fail"),
        ({"record_state": "stale"}, "platform", "warn"),
        ({"silent": (("broker", 12.0),)}, "platform", "warn"),
        ({"record_state": "corrupt"}, "platform", "fail"),
        ({"shm_free_bytes": 64 * 2**20}, "shared memory", "warn"),
        ({"shm_free_bytes": None}, "shared memory", "warn"),
        ({"open_files_hard": 1024}, "open files", "warn"),
        ({"ray_open_files": 1024}, "open files", "warn"),
        ({"difference": "it has Ray 2.59.0, here is 2.61.0"}, "versions", "fail"),
        ({"memory_available_bytes": 2**20}, "memory", "warn"),
        ({"home_free_bytes": 2**20}, "disk", "warn"),
        ({"temp_free_bytes": 2**20}, "disk", "warn"),
        ({"now_s": 0.0}, "clock", "warn"),
        ({"clocks_off": {"node-1": -61.2}}, "clock", "warn"),
        (
            {"headquarters": {"of": "x", "silent_s": 9e5, "left_s": 0.0, "problem": "no line"}},
            "headquarters",
            "warn",
        ),
        (
            {
                "sandbox": HostFeatures(
                    frozenset(HostFeature) - {HostFeature.SECCOMP}, why={HostFeature.SECCOMP: "EPERM"}
                )
            },
            "sandbox",
            "warn",
        ),
        ({"sandbox": HostFeatures(frozenset())}, "sandbox", "warn"),
        ({"podman_problem": "no subuid ranges found for user ada"}, "images", "warn"),
        ({"podman": Podman("5.0.0", "crun", ("cpu",))}, "images", "warn"),
        ({"opa_problem": "the organisation's OPA server did not answer"}, "OPA server", "warn"),
        ({"embedding_problem": "embedding models in ONNX form need onnxruntime"}, "embedding", "warn"),
    ],
)
def test_each_trouble_is_found_by_its_own_check_and_comes_with_a_hint(
    facts: dict[str, object], check: str, status: str
) -> None:
    findings = doctor.examine(replace(HEALTHY, **facts))  # type: ignore[arg-type]
    troubled = [finding for finding in findings if finding.status is not doctor.Status.OK]
    assert [(finding.check, finding.status) for finding in troubled] == [(check, status)]
    assert troubled[0].hint


def test_the_doctor_names_each_missing_sandbox_feature_and_why() -> None:
    one_less = HostFeatures(
        frozenset(HostFeature) - {HostFeature.USER}, why={HostFeature.USER: "EPERM from unshare"}
    )
    (told,) = (f for f in doctor.examine(replace(HEALTHY, sandbox=one_less)) if f.check == "sandbox")
    assert told.text.startswith("missing: user (EPERM from unshare); there: ")
    assert "a `workspace` or with `isolation: container` are refused" in told.hint
    assert "AppArmor" in told.hint


def test_missing_landlock_is_reported_as_ok() -> None:
    without = HostFeatures(frozenset(HostFeature) - {HostFeature.LANDLOCK}, user="user namespace")
    (told,) = (f for f in doctor.examine(replace(HEALTHY, sandbox=without)) if f.check == "sandbox")
    assert (told.status, "no landlock" in told.text) == (doctor.Status.OK, True)


def test_the_doctor_reports_podman_as_optional() -> None:
    texts = {
        has: next(f.text for f in doctor.examine(replace(HEALTHY, podman=has)) if f.check == "images")
        for has in (None, Podman("5.0.0", "crun"))
    }
    assert [text.partition(":")[0] for text in texts.values()] == [
        "no podman",
        "`image` is run by podman 5.0.0 with crun",
    ]


def test_other_ray_nodes_are_reported_as_ok() -> None:
    finding = doctor.examine(replace(HEALTHY, other_rays=2))[-1]
    assert finding.status is doctor.Status.OK
    assert "2 other Ray nodes" in finding.text


def test_the_doctor_reads_this_machine_and_changes_nothing(home: Home) -> None:
    facts = doctor_facts.gather(home)
    assert facts.python == sys.version_info[:2]
    assert facts.ray_import_s is not None
    assert facts.record_state == "absent"
    assert facts.memory_available_bytes > 0
    assert not home.root.exists()


def test_the_doctor_asks_the_opa_server_that_is_named(home: Home) -> None:
    assert doctor_facts._opa_server(home) == ("", "")
    home.make()
    with socket.socket() as taken:  # Nobody listens there.
        taken.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{taken.getsockname()[1]}"
        (home.root / "aip.yaml").write_text(f"opa: {{url: '{url}'}}")
        said, problem = doctor_facts._opa_server(home)
    assert said == ""
    assert "OPA server failed" in problem


def test_the_doctor_sees_an_open_token_and_a_record_without_a_platform(home: Home) -> None:
    record = a_platform(home, pid=os.getpid())
    Path(record.token_path).write_text("secret")
    Path(record.token_path).chmod(0o644)
    facts = doctor_facts.gather(home)
    assert facts.token_mode == 0o644
    assert facts.record_state == "stale"
    record_path(home).write_text(json.dumps({"half": "a record"}))
    assert doctor_facts.gather(home).record_state == "corrupt"
