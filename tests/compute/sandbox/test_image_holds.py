"""An agent in an image: it works like any other, runs the image's programs, and cannot leave its container."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from sandbox_kit import has_ended, here, image, stranger

import aip.testing
from aip.compute.sandbox import ImageUnavailable, SandboxLimits, SandboxLost, process, remove_leftovers
from aip.compute.sandbox.image import monitor
from aip.compute.sandbox.image.podman import IMPORTED, LABEL, environment, process_id, runtime_here
from aip.compute.sandbox.kernel import pidfd_open
from aip.compute.sandbox.limits import IMAGE_PROCESSES_MAX


class Echo(aip.Agent):
    reentrant = True

    @aip.capability
    async def echo(self, text: str) -> str:
        return text + "!"


@pytest.fixture
async def agent():
    """`call(capability, …)` of an agent in a container."""
    async with aip.testing.platform(
        stranger(image=image(), limits={"memory_bytes": 2**28}), Echo
    ) as platform:

        async def call(capability, timeout_s=None, **arguments):
            return await platform.call("stranger/a", capability, timeout_s=timeout_s, **arguments)

        yield call


PLAIN = ("--network=none", "--ulimit=nofile=64:64", "--ulimit=nproc=64:64")  # And no wall.


def podman(*words: str) -> str:
    runtime = [f"--runtime={runtime_here()}"] if runtime_here() else []
    command = [here().podman, *runtime, *words]
    return subprocess.run(
        command, env=environment(), check=True, capture_output=True, text=True
    ).stdout.strip()


def containers(keeper: str) -> list[str]:
    """Of this one, as podman knows them."""
    return podman("ps", "--all", f"--filter=label={LABEL}={keeper}", "--format={{.ID}}").split()


async def test_an_agent_in_an_image_calls_others_and_recovers_from_a_crash(agent):
    assert await agent("echo", text="ada") == "ada"
    assert await agent("relay", to="echo/b", text="ada") == "ada!"
    assert [await agent("count") for _ in range(2)] == [1, 2]
    with pytest.raises(SandboxLost) as lost:
        await agent("exit", code=3)
    assert lost.value.details["exit"] == 3
    assert "these are my last words" in lost.value.message
    assert await agent("count") == 3  # From its last checkpoint.


async def test_an_agent_runs_programs_of_its_image_up_to_the_process_limit(agent):
    assert await agent("run") == "done"
    assert 1 < await agent("bomb") < IMAGE_PROCESSES_MAX
    assert await agent("echo", text="on") == "on"


async def test_host_files_are_hidden_and_the_image_is_read_only(agent, tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("s")
    for path in ("/etc/shadow", str(secret), "/home", "/run/podman", str(Path(aip.__file__).parents[1])):
        assert not await agent("exists", path=path), path
    assert await agent("list", path="/code") == ["hostile_agents.py"]
    assert await agent("list", path="/aip/own") == ["aip"]
    for path in (
        "/x",
        "/code/x",
        "/aip/own/aip/x",
        "/usr/local/x",
        "/run/x",
        "/etc/x",
        "/dev/x",
        "/proc/sys/kernel/x",
    ):
        assert await agent("write", path=path) != "done", path
    assert await agent("write", path="/tmp/mine") == "done"
    assert await agent("fill", megabytes=100) == "OSError"


async def test_a_container_inherits_no_variables_descriptors_or_identity_from_its_cell(agent, monkeypatch):
    variables = await agent("environment")
    assert not [name for name in variables if name.startswith(("AIP", "RAY", "API"))]
    found = await agent("descriptors")
    assert found[:4] == [0, 1, 2, 3]
    assert len(found) <= 7
    seen = await agent("who")
    assert seen["uid"] not in (0, os.getuid())
    assert (seen["groups"], seen["host"]) == ([seen["uid"]], "agent")


async def test_a_containers_environment_has_no_host_secrets(monkeypatch):
    for name in ("API_KEY", "http_proxy", "NOTIFY_SOCKET", "RAY_AUTH_TOKEN"):
        monkeypatch.setenv(name, "s3cret")
    async with aip.testing.platform(stranger(image=image())) as platform:
        assert "s3cret" not in (await platform.call("stranger/a", "environment")).values()


async def test_a_container_has_no_network(agent):
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket(socket.AF_UNIX) as abstract:
        abstract.bind(f"\0aip-test-{os.getpid()}")
        abstract.listen()
        port = listener.getsockname()[1]
        tried = [
            (socket.AF_INET, ["127.0.0.1", port], "ConnectionRefusedError"),
            (socket.AF_INET, ["192.0.2.1", 80], "OSError"),
            (socket.AF_UNIX, f"\0aip-test-{os.getpid()}", "ConnectionRefusedError"),
            (socket.AF_VSOCK, [2, 22], "PermissionError"),  # The host of a virtual machine.
            (socket.AF_NETLINK, [0, 0], "PermissionError"),
        ]
        for family, address, said in tried:
            told = await agent("connect", family=int(family), kind=int(socket.SOCK_STREAM), address=address)
            assert told == said, (family, address)
    assert await agent("resolve", name="example.com") == "gaierror"


async def test_a_container_cannot_reach_other_processes(agent):
    assert await agent("kill", pid=os.getpid()) == "ProcessLookupError"
    assert await agent("kill", pid=1) == "PermissionError"  # The one that its container ends with.
    for name in ("environ", "mem", "root/etc"):
        assert await agent("read", path=f"/proc/1/{name}") == "PermissionError", name
    assert await agent("echo", text="on") == "on"


async def test_a_memory_bomb_ends_only_its_container(agent):
    with pytest.raises(SandboxLost, match="more memory or processor time"):
        await agent("memory")
    assert await agent("echo", text="a new one") == "a new one"


async def test_a_missing_image_is_refused_with_a_pull_hint():
    absent = "registry.invalid/absent@sha256:" + "0" * 64
    image()
    async with aip.testing.platform(stranger(image=absent)) as platform:
        with pytest.raises(ImageUnavailable, match="not on this machine, and AIP never downloads") as told:
            await platform.call("stranger/a", "echo", text="x")
    assert told.value.hint == f"download the image first: podman pull {absent}"


async def test_an_image_with_another_python_and_missing_packages_is_refused(monkeypatch):
    name = image()
    monkeypatch.setattr(process.sysconfig, "get_config_var", lambda _: "cpython-399-pdp11")
    async with aip.testing.platform(stranger(image=name)) as platform:
        with pytest.raises(
            ImageUnavailable, match=r"its Python is 3\.\d+.*No module named 'msgspec'"
        ) as told:
            await platform.call("stranger/a", "echo", text="x")
    assert "same version" in told.value.hint


async def test_an_image_with_another_python_and_the_needed_packages_works(monkeypatch):
    copied = "import shutil, site; shutil.copytree('/given', site.getsitepackages()[0], dirs_exist_ok=True)"
    given = [f"--volume={place}:/given/{name}:ro" for name, place in map(process.place_of, IMPORTED)]
    made = f"aip-test-{os.getpid()}"
    podman("run", f"--name={made}", *PLAIN, *given, "--entrypoint=python3", image(), "-c", copied)
    try:
        podman("commit", "--quiet", made, f"localhost/{made}")
        digest = podman("image", "inspect", "--format={{.Digest}}", f"localhost/{made}")
        monkeypatch.setattr(process.sysconfig, "get_config_var", lambda _: "cpython-399-pdp11")
        async with aip.testing.platform(stranger(image=f"localhost/{made}@{digest}")) as platform:
            assert await platform.call("stranger/a", "echo", text="x") == "x"
    finally:
        podman("rm", "--force", made)
        podman("image", "rm", "--force", f"localhost/{made}")


@pytest.mark.parametrize(
    "victims",
    [["cell"], ["keeper"], ["podman"], ["conmon", "cell"], ["conmon", "podman", "keeper", "cell"]],
    ids=" ".join,
)
def test_killing_any_supervising_process_leaves_no_container_behind(victims):
    name = image()
    script = Path(__file__).with_name("sandbox_cell.py")
    cell = subprocess.Popen([sys.executable, str(script), name], stdout=subprocess.PIPE, text=True)
    assert cell.stdout is not None
    try:
        keeper = psutil.Process(int(cell.stdout.readline()))
        mark = process_id(keeper.pid)
        (container,) = containers(mark)
        told = podman("inspect", "--format={{.State.Pid}} {{.State.ConmonPid}}", container)
        agent, conmon = map(int, told.split())
        client = next(child for child in keeper.children() if "run" in child.cmdline())
        pids = {"cell": cell.pid, "keeper": keeper.pid, "podman": client.pid, "conmon": conmon}
        watched = pidfd_open(agent)
        for victim in victims:
            os.kill(pids[victim], signal.SIGKILL)
        assert has_ended(watched, 30.0), "its process is still there"
        os.close(watched)
    finally:
        cell.kill()
        cell.wait()
        cell.stdout.close()
    psutil.wait_procs([keeper, client], timeout=30)
    remove_leftovers(here().podman)
    assert containers(mark) == []


def test_a_default_podman_container_is_detected_as_lacking_isolation():
    words = ["--detach", "--interactive", "--rm", *PLAIN, "--entrypoint=sh", image(), "-c", "read line"]
    container = podman("run", *words)
    try:
        pid = int(podman("inspect", "--format={{.State.Pid}}", container))
        missing = monitor.missing(monitor.read(pid), SandboxLimits(), os.getuid())
    finally:
        podman("rm", "--force", "--time=0", container)
    assert {"a user of its own", "no capabilities", "no new privileges", "a limit of memory"} <= set(missing)
