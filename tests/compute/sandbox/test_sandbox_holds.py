"""Attempts of a hostile agent in its sandbox, with real processes: all fail, and the cell keeps working.

The tests share one platform for each way to a user. An attempt that spoils or ends its sandbox has an agent of its own (`who`).
"""

from __future__ import annotations

import os
import signal
import socket
import struct
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import pytest_asyncio
from sandbox_kit import IS_ROOT, USERS, has_ended, here, means_of, stranger
from skipped_deadlines import DEADLINE_S, expired

import aip.testing
from aip.actors import sandboxed
from aip.compute.sandbox import SandboxLost, process, seccomp
from aip.compute.sandbox.kernel import pidfd_open
from aip.compute.sandbox.limits import UNSENT_BYTES_MAX
from aip.errors import AgentFailed, DeadlineExceeded, UnknownCapability
from aip.runtime.envelope import Kind

pytestmark = pytest.mark.asyncio(loop_scope="module")


# CI tries the way that the platform takes on this machine, and the night also the other one.
WAYS = [one if one == here().user else pytest.param(one, marks=pytest.mark.nightly) for one in USERS]


@pytest_asyncio.fixture(params=WAYS, scope="module", loop_scope="module")
async def agent(request):
    """`call(capability, …)` of an agent in a sandbox, by each way to a user of its own."""
    means = means_of(request.param)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sandboxed, "host_features", lambda: means)
        async with aip.testing.platform(stranger()) as platform:

            async def call(capability, timeout_s=None, who="a", **arguments):
                return await platform.call(f"stranger/{who}", capability, timeout_s=timeout_s, **arguments)

            async def call_until_deadline(capability, who):
                """Let the deadline of a call pass once the sandbox has reported that its turn has begun."""
                reports = []
                cell, envelope = platform._envelope(
                    f"stranger/{who}", capability, {}, Kind.CALL, DEADLINE_S, {}
                )
                work = cell.dispatch(envelope, lambda *report: reports.append(report))
                await expired(work, once=lambda: reports, platform=platform)

            call.until_deadline = call_until_deadline
            yield call


async def test_host_files_are_not_visible(agent, tmp_path, monkeypatch):
    secret = tmp_path / "secret"
    secret.write_text("s")
    for path in (
        "/etc/shadow",
        "/etc/passwd",
        str(secret),
        str(Path.home() / ".bashrc"),
        "/.host/etc/shadow",
    ):
        assert await agent("read", path=path) == "FileNotFoundError", path
    assert await agent("list", path="/code") == ["hostile_agents.py"]
    for path in (
        "/proc",
        "/sys",
        "/home",
        "/var",
        "/run",
        "/dev/shm",
        str(Path(aip.__file__).parents[1] / "actors"),
        "/root/.aip",
        "/usr/bin",
    ):
        assert not await agent("exists", path=path), path


async def test_only_the_aip_package_of_the_checkout_is_visible(agent):
    package = Path(aip.__file__).parent
    assert await agent("exists", path=str(package / "errors.py"))
    assert not await agent("exists", path=str(package.parent / "pyproject.toml"))
    assert not await agent("exists", path=str(package.parent / "tests"))


async def test_a_sandbox_can_write_only_to_its_own_tmp(agent):
    assert await agent("write", path="/tmp/mine") == "done"
    assert not Path("/tmp/mine").exists()
    package = Path(aip.__file__).parent
    for path in (
        "/x",
        "/code/x",
        "/code/hostile_agents.py",
        str(package / "errors.py"),
        "/usr/lib/x",
        "/dev/x",
    ):
        assert await agent("write", path=path) in {"OSError", "PermissionError"}, path


async def test_tmp_size_is_limited(agent):
    assert await agent("fill", megabytes=100, who="full") == "OSError"
    assert await agent("echo", text="on", who="full") == "on"


async def test_the_sandbox_environment_has_no_secrets(agent, monkeypatch):
    monkeypatch.setenv("API_KEY", "s3cret")
    monkeypatch.setenv("AIP_HOME", "/nowhere")
    monkeypatch.setenv("RAY_AUTH_TOKEN", "s3cret")
    names = set(await agent("environment", who="surrounded"))
    assert names <= {
        "HOME",
        "TMPDIR",
        "LANG",
        "LC_CTYPE",
        "MALLOC_ARENA_MAX",
        "OMP_NUM_THREADS",
        "OPENBLAS_NUM_THREADS",
    }


async def test_a_sandbox_inherits_no_descriptor_from_its_cell(agent):
    with open("/dev/null"), socket.socket() as listener:
        os.set_inheritable(listener.fileno(), True)
        found = await agent("descriptors", who="heir")
    # Nothing, output twice, the pipe to its parent; an event loop's selector and the two ends that wake it.
    assert found[:4] == [0, 1, 2, 3]
    assert len(found) <= 7


async def test_a_sandbox_runs_as_pid_1_with_an_unprivileged_uid(agent):
    seen = await agent("who")
    assert (seen["pid"], seen["parent"]) == (1, 0)
    assert seen["uid"] not in (0, os.getuid())


async def test_a_sandbox_cannot_signal_its_cell(agent):
    for pid in (os.getpid(), os.getppid(), -1):
        assert await agent("kill", pid=pid) == "PermissionError"


async def test_a_sandbox_cannot_start_processes(agent):
    assert await agent("fork") == "PermissionError"
    assert await agent("run") == "PermissionError"
    assert await agent("execute") in {"PermissionError", "FileNotFoundError"}


async def test_threads_are_limited(agent):
    if IS_ROOT and (await agent("who"))["uid"] == 1_000:
        pytest.skip("the kernel does not count the threads of root, not in a user namespace of root's either")
    assert await agent("threads", number=10) == "done"
    assert await agent("threads", number=1_000) == "RuntimeError"


async def test_open_files_are_limited(agent):
    assert await agent("leak") == "OSError below 128"


async def test_a_sandbox_cannot_open_any_socket(agent):
    for family, kind, address in (
        (socket.AF_INET, socket.SOCK_STREAM, ("127.0.0.1", 6379)),
        (socket.AF_INET, socket.SOCK_DGRAM, ("127.0.0.1", 53)),
        (socket.AF_INET6, socket.SOCK_STREAM, ("::1", 80)),
        (socket.AF_UNIX, socket.SOCK_STREAM, "/tmp/ray/session_latest/sockets/raylet"),
        (socket.AF_UNIX, socket.SOCK_STREAM, "\0abstract"),
        (socket.AF_NETLINK, socket.SOCK_RAW, (0, 0)),
        (socket.AF_PACKET, socket.SOCK_RAW, ("lo", 0)),
    ):
        outcome = await agent("connect", family=int(family), kind=int(kind), address=address)
        assert outcome == "PermissionError", (family, kind)


async def test_a_sandbox_cannot_reach_unix_sockets_of_the_host(agent, tmp_path):
    place = f"/tmp/aip-test-{os.getpid()}.sock"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(place)
        listener.listen()
        try:
            assert not await agent("exists", path=place)
            assert await agent("connect", family=1, kind=1, address=place) == "PermissionError"
        finally:
            os.unlink(place)


async def test_a_sandbox_cannot_resolve_host_names(agent):
    assert await agent("resolve", name="example.com") == "gaierror"


FATAL = (
    "ptrace",
    "mount",
    "unshare",
    "setns",
    "bpf",
    "keyctl",
    "kexec_load",
    "io_uring_setup",
    "perf_event_open",
)


async def test_an_escape_syscall_kills_the_sandbox(agent):
    for name in FATAL:
        number = seccomp.fatal(os.uname().machine)[name]
        with pytest.raises(SandboxLost) as lost:
            await agent("system_call", number=number, who=name)
        assert lost.value.details["signal"] == signal.SIGSYS, name
    assert await agent("echo", text="a new one", who=name) == "a new one"


async def test_an_unlisted_syscall_is_refused(agent):
    assert await agent("system_call", number=9_999) == 1


async def test_a_memory_bomb_fails_only_its_own_call(agent):
    with pytest.raises(AgentFailed, match="MemoryError"):
        await agent("memory", who="bomb")
    await agent("forget", who="bomb")
    assert await agent("echo", text="still here", who="bomb") == "still here"


async def test_a_hung_sandbox_is_replaced_at_the_deadline(agent):
    with pytest.raises(DeadlineExceeded):
        await agent.until_deadline("hang", who="hanged")
    assert await agent("echo", text="a new one", who="hanged") == "a new one"


async def test_a_sandbox_that_ignores_cancellation_is_killed(agent):
    with pytest.raises(DeadlineExceeded):
        await agent.until_deadline("stubborn", who="stubborn")
    assert await agent("echo", text="a new one", who="stubborn") == "a new one"


async def test_a_crash_is_reported_with_its_exit_status_and_last_output(agent):
    with pytest.raises(SandboxLost) as lost:
        await agent("exit", code=3, who="gone")
    assert lost.value.details["exit"] == 3
    assert "these are my last words" in lost.value.message
    with pytest.raises(SandboxLost) as lost:
        await agent("crash", who="gone")
    assert lost.value.details["signal"] == signal.SIGSEGV


async def test_an_output_flood_blocks_no_later_call(agent, monkeypatch):
    monkeypatch.setattr(process, "STOP_S", 0.3)  # It goes on printing, and does not end by itself.
    with pytest.raises(DeadlineExceeded):
        await agent.until_deadline("print_without_end", who="loud")
    assert await agent("echo", text="on", who="loud") == "on"


NO_FRAMES = (
    struct.pack(">I", 0),
    struct.pack(">I", UNSENT_BYTES_MAX),
    struct.pack(">I", 4) + b"\xff\xff\xff\xff",
    struct.pack(">I", 3) + b"\x91\xa3Foo",
    struct.pack(">I", 5) + b"\x93\xa4Done",
    struct.pack(">I", 8) + b"\x94\xa4Done\xff\xc0",
)


async def test_an_invalid_frame_ends_the_sandbox(agent):
    for number, data in enumerate(NO_FRAMES):
        with pytest.raises(SandboxLost, match="its sandbox was ended"):
            await agent("raw", data=data, who=number)
    assert await agent("echo", text="a new one", who=number) == "a new one"


async def test_an_oversized_frame_ends_the_sandbox_before_allocation(agent):
    with pytest.raises(SandboxLost, match="2147483648 bytes"):
        await agent("huge", who="huge")


async def test_a_flood_of_frames_is_throttled_and_still_answered(agent):
    assert await agent("talk", number=3_000) == "said"


async def test_a_sandboxed_agent_cannot_impersonate_the_platform(agent):
    with pytest.raises(AgentFailed) as told:
        await agent("forge")
    assert told.value.details["claimed"] == "refused.killed"


async def test_too_deeply_nested_result_raises(agent):
    with pytest.raises(aip.AIPError, match="nested deeper"):
        await agent("deep")


async def test_an_unknown_capability_is_refused_by_the_cell(agent):
    with pytest.raises(UnknownCapability, match="no capability 'nothing'"):
        await agent("nothing")


async def test_the_process_dies_with_its_cell():
    """A cell is killed as nothing else can be: no launcher and no agent outlives it."""
    means_of(USERS[0] if IS_ROOT else USERS[1])
    script = Path(__file__).with_name("sandbox_cell.py")
    cell = subprocess.Popen([sys.executable, str(script)], stdout=subprocess.PIPE, text=True)
    assert cell.stdout is not None
    launcher = int(cell.stdout.readline())
    agents = [child.pid for child in psutil.Process(launcher).children()]
    assert len(agents) == 1
    watched = {pid: pidfd_open(pid) for pid in (launcher, *agents)}
    cell.kill()
    cell.wait()
    cell.stdout.close()
    for pid, descriptor in watched.items():
        assert has_ended(descriptor, 120.0), f"{pid} is still there"
        os.close(descriptor)
