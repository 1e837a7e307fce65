"""The container that AIP runs in: its seccomp profile allows sandboxes, and a narrower one does not."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from aip.compute.sandbox import Demand, kernel, probe, seccomp
from aip.operations.cluster import ray_up

# Each case in a process of its own: a filter stays.
TRY = """
import json, os, sys
from aip.compute.sandbox import Demand, kernel, probe
from aip.compute.sandbox.seccomp import ALLOW, REFUSE, packed

for refused in json.load(sys.stdin):
    if os.fork() == 0:
        program = [(0x20, 0, 0, 0)]  # The number of the system call.
        for number in refused:
            program += [(0x15, 0, 1, number), (0x06, 0, 0, REFUSE)]
        kernel.no_new_privs()
        kernel.filter_calls(packed([*program, (0x06, 0, 0, ALLOW)]))
        found = probe()
        print(json.dumps([found.missing(Demand()), found.why.get("user", "")]), flush=True)
        os._exit(0)
    os.wait()
"""


def numbers(names: list[str]) -> list[int]:
    """Of those that have one here: the tables leave out what no sandbox and no break-out has to do with."""
    known = seccomp.fatal(kernel.machine())
    return [known[name] for name in names if name in known]


def test_sandbox_starts_under_the_profile_and_needs_each_allowed_syscall() -> None:
    if probe().missing(Demand()):
        pytest.skip("this machine cannot close a sandbox")
    refused = numbers(ray_up.REFUSED)
    assert len(refused) > 40, "the tables know most of them"
    cases = [refused, *([*refused, number] for number in numbers(list(ray_up.SANDBOX)))]
    done = subprocess.run(
        [sys.executable, "-c", TRY], input=json.dumps(cases), capture_output=True, text=True, check=True
    )
    whole, *without = map(json.loads, done.stdout.splitlines())
    assert whole == [[], ""]
    assert "seccomp profile of this container" in without[0][1], "a person is told where to look"
    missing = [means for means, _ in without]
    assert dict(zip(ray_up.SANDBOX, missing, strict=True)) == {
        "unshare": ["ipc", "mounts", "names", "network", "pids", "user"],
        **{name: ["mounts"] for name in ("mount", "umount2", "pivot_root", "mount_setattr")},
    }


def test_checked_in_seccomp_profile_is_up_to_date() -> None:
    kept = Path(__file__).parents[3] / "configs" / "seccomp.json"
    assert kept.read_text() == ray_up.seccomp_profile() + "\n"
