"""An agent's container: the command for podman, the allowed system calls, and the check of its limits."""

from __future__ import annotations

import json

import msgspec
import pytest

from aip.compute.sandbox import SandboxLimits, seccomp
from aip.compute.sandbox.confinement import PACKAGE
from aip.compute.sandbox.image import monitor, podman
from aip.compute.sandbox.image.podman import environment
from aip.compute.sandbox.limits import IMAGE_PROCESSES_MAX
from aip.compute.sandbox.seccomp import container_profile

IMAGE = "registry.example.com/science@sha256:" + "a" * 64
ORDER = podman.ContainerSpec(
    podman="/usr/bin/podman",
    runtime="runc",
    environment={},
    image=IMAGE,
    uid=1_900_000_007,
    socket=9,
    code_root="/home/ada/.aip/code/5f",
    packages={"msgspec": "/venv/msgspec"},
    own="/venv/aip",
    python="cpython-311-x86_64-linux-gnu",
    limits=SandboxLimits(memory_bytes=2**28),
)


def told(order=ORDER):
    return podman.run_command(order, "77:123", 4_242, "/proc/77/fd/5", 65_536)


def test_the_podman_command_has_every_isolation_option():
    options = set(told()[: told().index(IMAGE)])
    assert options >= {
        "--network=none",
        "--read-only",
        "--read-only-tmpfs=false",
        "--image-volume=ignore",
        "--cap-drop=all",
        "--security-opt=no-new-privileges",
        "--security-opt=seccomp=/proc/77/fd/5",
        "--user=1900000007:1900000007",
        "--pid=ns:/proc/4242/ns/pid",
        "--memory=268435456",
        "--memory-swap=268435456",
        f"--pids-limit={IMAGE_PROCESSES_MAX}",
        "--cpus=1",
        "--http-proxy=false",
        "--pull=never",
        "--log-driver=none",
        "--label=aip.keeper=77:123",
    }
    assert not {option for option in options if option.startswith(("--privileged", "--device", "--env-host"))}


def test_only_the_agents_code_and_aips_imports_are_mounted_read_only():
    shown = [option.partition("=")[2] for option in told() if option.startswith("--volume")]
    assert shown == [
        "/venv/aip:/aip/own/aip:ro,nosuid,nodev",
        "/venv/msgspec:/aip/packages/msgspec:ro,nosuid,nodev",
        "/home/ada/.aip/code/5f:/code:ro,nosuid,nodev",
    ]


def test_the_entrypoint_is_overridden_with_the_images_python():
    words = told()
    assert "--entrypoint=python3" in words
    assert words[words.index(IMAGE) + 1 :] == ["-I", "-B", podman.BOOT, ORDER.python]


def test_a_runtime_is_named_where_podmans_own_choice_would_not_work():
    assert "--runtime=runc" in told()
    assert not [word for word in told(msgspec.structs.replace(ORDER, runtime="")) if "runtime" in word]


def test_no_more_open_files_are_asked_for_than_the_host_allows():
    words = podman.run_command(ORDER, "", 1, "", 256)
    assert "--ulimit=nofile=256:256" in words


def test_the_entry_point_is_in_the_package() -> None:
    assert (PACKAGE.parent / podman.BOOT.removeprefix(f"{podman.OWN}/")).is_file()


def test_podman_gets_only_the_variables_that_locate_its_store():
    ours = {
        "HOME": "/home/ada",
        "PATH": "/bin",
        "API_KEY": "s",
        "http_proxy": "http://ada:pw@proxy",
        "AIP_HOME": "/x",
    }
    assert environment(ours) == {"HOME": "/home/ada", "PATH": "/bin", "CONTAINERS_CONF": "/dev/null"}


@pytest.mark.parametrize("machine", seccomp.MACHINES)
def test_the_container_seccomp_profile_allows_subprocesses_but_no_escape_calls(machine):
    rules = json.loads(container_profile(machine))
    always = {name for rule in rules["syscalls"] if not rule.get("args") for name in rule["names"]}
    always -= {"clone3"}
    assert {"execve", "kill", "wait4", "openat"} <= always
    processes = {"pidfd_open", "pidfd_send_signal"}  # asyncio waits for a child by its pidfd.
    assert not always & (set(seccomp.fatal(machine)) - processes)
    assert not always & {"socket", "clone", "ioctl"}
    assert rules["defaultAction"] == "SCMP_ACT_ERRNO"


def test_a_container_may_make_every_ioctl_but_those_that_type_into_a_terminal():
    rules = json.loads(container_profile(seccomp.X86_64))["syscalls"]
    conditions = [rule["args"] for rule in rules if rule["names"] == ["ioctl"]]
    assert {(len(args), args[0]["op"]) for args in conditions} == {(1, "SCMP_CMP_MASKED_EQ")}
    requests = [*range(0x5000, 0x6000), *(0x5412 ^ 1 << place for place in range(12, 33))]
    refused = [
        request
        for request in requests
        if not any(request & args[0]["value"] == args[0]["valueTwo"] for args in conditions)
    ]
    assert refused == [0x5412, 0x541C, 0x1_0000_5412]


HELD = {
    "Uid": "1900000007\t1900000007\t1900000007\t1900000007",
    **{f"Cap{name}": "0000000000000000" for name in ("Inh", "Prm", "Eff", "Bnd", "Amb")},
    "NoNewPrivs": "1",
    "Seccomp": "2",
}
LIMITS = {"memory": 2.0**28, "pids": 128.0, "cpu": 1.0}


@pytest.mark.parametrize(
    ("status", "limits", "missing"),
    [
        ({}, {}, []),
        ({"Uid": "0 0 0 0"}, {}, ["a user of its own"]),
        ({"Uid": "1000 1000 1000 1000"}, {}, ["a user of its own"]),
        ({"CapBnd": "00000000a80425fb"}, {}, ["no capabilities"]),
        ({"NoNewPrivs": "0", "Seccomp": "0"}, {}, ["no new privileges", "a filter of system calls"]),
        ({}, {"memory": float("inf")}, ["a limit of memory"]),
        ({}, {"pids": 129.0, "cpu": 2.0}, ["a limit of pids", "a limit of cpu"]),
    ],
)
def test_limits_that_podman_did_not_apply_are_detected(status, limits, missing):
    seen = monitor.Seen(HELD | status, LIMITS | limits)
    assert monitor.missing(seen, SandboxLimits(memory_bytes=2**28), 1_000) == missing
    assert monitor.missing(monitor.Seen(HELD, {}), SandboxLimits(), 1_000) == [
        f"a limit of {name}" for name in LIMITS
    ]


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        (
            "0::/machine.slice/libpod-1.scope/container\n",
            {
                "cgroup.controllers": "cpu memory pids",
                "machine.slice/libpod-1.scope/memory.max": "1024\n",
                "machine.slice/libpod-1.scope/container/memory.max": "max\n",
                "machine.slice/libpod-1.scope/container/pids.max": "7\n",
                "machine.slice/pids.max": "9\n",
                "machine.slice/libpod-1.scope/cpu.max": "50000 100000\n",
            },
        ),
        (
            "5:cpu,cpuacct:/x\n4:memory:/x\n3:pids:/x\n1:name=systemd:/x\n0::/\n",
            {
                "memory/x/memory.limit_in_bytes": "1024\n",
                "memory/memory.limit_in_bytes": "9223372036854771712\n",
                "pids/x/pids.max": "7\n",
                "cpu,cpuacct/x/cpu.cfs_quota_us": "50000\n",
                "cpu,cpuacct/x/cpu.cfs_period_us": "100000\n",
                "cpu,cpuacct/cpu.cfs_quota_us": "-1\n",
            },
        ),
    ],
    ids=["version 2", "version 1"],
)
def test_the_lowest_limit_in_the_cgroup_hierarchy_applies(tmp_path, groups, files):
    write(tmp_path, files)
    found = {name: min(monitor.limits_of(name, groups, tmp_path)) for name in monitor.CONTROLLERS}
    assert found == {"memory": 1024.0, "pids": 7.0, "cpu": 0.5}
