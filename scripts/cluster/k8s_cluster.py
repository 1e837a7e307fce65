"""A Kubernetes of one node on this machine, seen from outside.

    with started(say=print) as cluster:
        cluster.run("kubectl", "get", "nodes")

The node (`k8s_node.py`) is the first process of new network, mount, process, host name, IPC and cgroup namespaces. Its network
leads nowhere else, and it cannot write this machine's sysctls. The kernel ends all of it with the program that started it.
After kill -9, empty cgroups and the cluster's folder remain until the next start.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import hosts
import psutil
from k8s_node import KUBECONFIG, READY, STATE
from k8s_programs import CACHE, Failed, Say, environment, run

LOCK = CACHE / "cluster.lock"  # Locked while a cluster runs.
PID, CGROUPS = STATE / "pid", STATE / "cgroups"
NAMESPACES = ("--net", "--mount", "--pid", "--uts", "--ipc", "--cgroup")
CPU_SHARES = 4096  # Four processes' worth. By default a whole cgroup competes like a single process.
START_TIMEOUT_S = 300.0


@dataclass(frozen=True, slots=True)
class Cluster:
    """A running cluster. `pid` is its first process, as this machine sees it."""

    pid: int

    def command(self, *words: str) -> list[str]:
        """A command line that runs on the node, with kubectl and ctr."""
        variables = {**environment(), "KUBECONFIG": str(KUBECONFIG), "KUBECACHEDIR": "/run/kubectl"}
        inside = ("nsenter", f"--target={self.pid}", "--net", "--mount", "--pid", f"--wdns={Path.cwd()}")
        return [*inside, "env", *(f"{name}={value}" for name, value in variables.items()), *words]

    def run(self, *words: str) -> str:
        return run(*self.command(*words))


def missing() -> str:
    """The reason why this machine cannot run a cluster, or ""."""
    if sys.platform != "linux" or os.geteuid() != 0 or not Path("/etc/debian_version").exists():
        return "needs root on Debian: namespaces, mounts and Debian's containerd"
    if (
        not Path("/sys/fs/cgroup/memory/cgroup.procs").exists()
        or Path("/sys/fs/cgroup/cgroup.procs").exists()
    ):
        return "needs cgroup v1 (boot with systemd.unified_cgroup_hierarchy=0)"
    tools = [name for name in ("openssl", "setpriv") if shutil.which(name) is None]
    return f"needs {', '.join(tools)}" if tools else hosts.missing()


def running() -> Cluster | None:
    """The cluster that another program has started, if it is ready."""
    with LOCK.open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return Cluster(int(PID.read_text())) if PID.exists() else None
    return None


@contextlib.contextmanager
def started(say: Say) -> Iterator[Cluster]:
    """Start a cluster, and remove it afterwards."""
    with LOCK.open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Failed(f"another cluster uses {CACHE}") from None
        _remove()
        STATE.mkdir(mode=0o700)
        try:
            with _node(_make_cgroups()) as cluster:
                say(f"Kubernetes is ready; its logs are in {STATE / 'log'}")
                yield cluster
        finally:
            _remove()


@contextlib.contextmanager
def _node(cgroups: list[Path]) -> Iterator[Cluster]:
    enter = "".join(f"echo $$ >'{cgroup}/cgroup.procs' && " for cgroup in cgroups) + 'exec "$@"'
    isolated = ("unshare", *NAMESPACES, "--fork", "--kill-child", "--mount-proc", "--propagation=private")
    program = (sys.executable, str(Path(__file__).with_name("k8s_node.py")))
    process = subprocess.Popen(
        ["setpriv", "--pdeathsig=KILL", "sh", "-c", enter, "sh", *isolated, *program],
        env={**environment(), "AIP_KUBERNETES_HOME": str(CACHE), "HOME": "/run"},
        stdin=subprocess.DEVNULL,
        start_new_session=True,  # Ctrl-C reaches only this program, which then ends the node.
    )
    try:
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while not READY.exists():
            if process.poll() is not None or time.monotonic() > deadline_s:
                raise Failed("Kubernetes did not start")
            time.sleep(0.2)
        (first,) = psutil.Process(process.pid).children()
        PID.write_text(str(first.pid))
        yield Cluster(first.pid)
    finally:
        process.kill()
        process.wait()


def _make_cgroups() -> list[Path]:
    """Make a child of this program's cgroup in each hierarchy, so that the limits of its parents still apply."""
    cgroups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        hierarchy = Path("/sys/fs/cgroup", controllers.removeprefix("name=") or "unified")
        if hierarchy.exists():
            cgroups.append(hierarchy / path[1:] / f"aip-kubernetes-{os.getpid()}")
    CGROUPS.write_text("".join(f"{cgroup}\n" for cgroup in cgroups))
    for cgroup in cgroups:
        cgroup.mkdir()
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (cgroup / name).exists():
                (cgroup / name).write_text((cgroup.parent / name).read_text())
        if (cgroup / "cpu.shares").exists():
            (cgroup / "cpu.shares").write_text(str(CPU_SHARES))
    return cgroups


def _remove() -> None:
    """Remove the cgroups and files of a cluster, once the kernel has ended its processes."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    for cgroup in CGROUPS.read_text().splitlines() if CGROUPS.exists() else []:
        for folder, _, _ in os.walk(cgroup, topdown=False):
            while Path(folder, "cgroup.procs").read_text() and time.monotonic() < deadline_s:
                time.sleep(0.1)
            os.rmdir(folder)
    if STATE.exists():
        shutil.rmtree(STATE)
