"""The holder's lock says whether an embedded platform is alive, whatever another process sees of its id or its folders (Z1)."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import pytest
from warm_python import WARM_PYTHON

from aip.actors.launch import launcher
from aip.actors.records.platform import (
    EMBEDDED,
    OutOfReach,
    PlatformRecord,
    holder_lock_path,
    read_record,
    record_path,
    write_record,
)
from aip.actors.records.running import find, head_is_alive, is_running
from aip.base.system import birth_of
from aip.errors import Unavailable
from aip.storage.settings import Home

# A worker prints the value of each expression that it reads.
WORKER = """
import logging, os, sys, time
import aip
from aip.actors.launch import embedded

class Desk(aip.Agent):
    @aip.capability
    def name(self) -> str:
        return sys.argv[1]

if __name__ == "__main__":
    logging.basicConfig()
    embedded.RELEASED_WITHIN_S = float(os.environ.get("PATIENCE_S", 60))
    with aip.embed({"metadata": {"name": "help"}, "agents": {"desk": Desk}}) as platform:
        print("ready", flush=True)
        for line in sys.stdin:
            print(eval(line), flush=True)
"""
HOLDER = "platform.call('help.desk/a', 'name')"
OTHER_PIDS = ["unshare", "-r", "--pid", "--kill-child", "--mount-proc"]
NAMELESS = ["unshare", "--map-user=54321", "--map-group=54321"]

needs_namespaces = pytest.mark.skipif(
    not shutil.which("unshare") or subprocess.run([*OTHER_PIDS, "true"], check=False).returncode != 0,
    reason="this machine has no user namespaces",
)


class Site:
    """An application's folder, data directory and temporary folder."""

    def __init__(self, folder: Path, temporary: Path) -> None:
        self.home, self.app, self.temporary = Home(folder / "home"), folder / "app", temporary
        self.app.mkdir()
        (self.app / "desk.py").write_text(WORKER)
        self.variables = {**os.environ, "AIP_HOME": str(self.home.root), "TMPDIR": str(temporary)}
        self.private_tmp = [
            "unshare",
            "-rm",
            "sh",
            "-c",
            f'mount -t tmpfs none {temporary} && exec "$@"',
            "-",
        ]
        self.container = [*OTHER_PIDS, *self.private_tmp[2:]]
        self.workers: list[subprocess.Popen] = []

    def worker(self, name, *before, is_ready=True, **variables):
        worker = subprocess.Popen(
            [*before, WARM_PYTHON, "-B", "desk.py", name],
            cwd=self.app,
            env=self.variables | variables,
            text=True,
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
        )
        self.workers.append(worker)
        assert (worker.stdout.readline() == "ready\n") == is_ready, worker.communicate()
        return worker

    def command(self, line, *before):
        words = [*before, WARM_PYTHON, "-P", "-m", "aip", *line.split()]
        done = subprocess.run(
            words, cwd=self.app.parent, env=self.variables, capture_output=True, text=True, check=False
        )
        return done.returncode, done.stdout + done.stderr


@pytest.fixture
def site(tmp_path):
    with tempfile.TemporaryDirectory(dir="/tmp") as temporary:  # The paths of sockets must be short.
        site = Site(tmp_path, Path(temporary))
        yield site
        for worker in site.workers:
            with worker:
                worker.kill()


def ask(worker, expression=HOLDER):
    print(expression, file=worker.stdin, flush=True)
    return worker.stdout.readline().strip() or worker.communicate()[1]


def until_reopened(home, earlier):
    while not (
        (record := read_record(home)) and record.address and record.platform_id != earlier.platform_id
    ):
        time.sleep(0.05)


@pytest.mark.nightly
@needs_namespaces
def test_each_command_in_another_container_works_or_names_the_cause(site):
    (site.app / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: help}\nagents: {desk: {use: 'desk:Desk'}}"
    )
    holder = site.worker("first")
    assert ask(holder) == "first"
    record = record_path(site.home).read_bytes()
    results = {
        "backup copy.aip": "copy.aip",
        "restore copy.aip": "a platform is running",
        "keys open": "stop its application first",
        **dict.fromkeys(
            (
                "up",
                "up --foreground",
                "down",
                "status",
                "gc",
                "erase ada --yes",
                "submit app/plan.yaml",
                "doctor",
            ),
            "another container",
        ),
    }
    for line, cause in results.items():
        code, text = site.command(line, *site.container)
        assert cause in text, line
        assert not any(wrong in text for wrong in ("`aip up`", "Traceback", "no platform")), line
        assert code != 0 or line.startswith(("backup", "doctor")), line
    refused = site.worker("second", *site.container, is_ready=False, PATIENCE_S="0")
    assert "another container" in refused.communicate()[1]
    assert record_path(site.home).read_bytes() == record
    assert ask(holder) == ask(site.worker("third")) == "first"
    code, text = site.command("kill --all --reason drill --local", *site.container)
    assert code == 0, text
    assert "killed" in ask(holder).lower()


@needs_namespaces
@pytest.mark.parametrize("apart", ["process ids", "temporary folder"])
def test_a_worker_that_can_reach_the_holder_joins_it_and_takes_over(site, apart):
    # The user namespace that a private folder needs here hides the processes outside, so the holder is the one within.
    first = site.worker("first", *(OTHER_PIDS if apart == "process ids" else site.private_tmp))
    second, record = site.worker("second"), read_record(site.home)
    assert ask(second) == "first"
    assert site.command("status")[0] == 0
    assert "inside an application" in site.command("down")[1]
    first.kill()
    until_reopened(site.home, record)
    assert ask(second) == "second"


@needs_namespaces
def test_a_holder_is_seen_through_another_path_of_its_volume(site, tmp_path):
    holder = site.worker("first")
    (other := tmp_path / "data").mkdir()
    mounts = f'mount --bind {site.home.root} {other} && mount -t tmpfs none {site.home.root} && exec "$@"'
    for line in ("down", "up"):
        code, text = site.command(f"{line} --home {other}", "unshare", "-rm", "sh", "-c", mounts, "-")
        assert code != 0
        assert str(site.home.root) in text
    assert find(site.home).pid == holder.pid


def test_the_holder_restores_what_a_cleaner_has_removed(site):
    holder = site.worker("first")
    for remove in (
        lambda record: shutil.rmtree(record.temp_dir),
        lambda record: Path(record.temp_dir, "aip", "visitor.key").unlink(),
        lambda record: record_path(site.home).unlink(),
        lambda record: holder_lock_path(site.home).unlink(),
    ):
        remove(record := find(site.home))
        until_reopened(site.home, record)
        assert ask(holder) == "first"
    assert site.command("status")[0] == 0
    assert holder.communicate()[1].count("was removed, so the platform is opened again") == 4


def test_the_lock_survives_a_copy_that_the_application_makes_but_not_its_death(site):
    holder = site.worker("first")
    ask(holder, f"open({str(holder_lock_path(site.home))!r}).close()")
    ask(holder, "os.fork() or (sys.stdin.read(), os._exit(0))")
    record = find(site.home)
    assert record.pid == holder.pid
    holder.kill()
    holder.wait()
    while is_running(site.home):  # The child may not have run yet.
        time.sleep(0.05)
    # This process stands for one that has got the holder's id, with the same start time after a reboot.
    write_record(
        site.home,
        replace(record, pid=os.getpid(), address=f"{EMBEDDED}{os.getpid()}:{birth_of(os.getpid())}"),
    )
    assert find(site.home) is None
    assert ask(site.worker("second")) == "second"
    assert not head_is_alive(record)


def test_a_holder_of_an_earlier_release_is_alive_even_without_its_folder_or_record(tmp_path):
    home = Home(tmp_path)
    home.platform.mkdir()
    (sockets := tmp_path / "sockets").mkdir()
    record = PlatformRecord("p", f"{EMBEDDED}7:0", str(home.platform / "token"), 7, 0.0, str(sockets))
    write_record(home, record)
    program = "import fcntl, sys; fcntl.lockf(file := open(sys.argv[1], 'ab'), fcntl.LOCK_EX); print(flush=True); input()"
    words = [sys.executable, "-c", program, holder_lock_path(home)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        assert find(home) == record
        sockets.rmdir()
        with pytest.raises(OutOfReach, match="or they were removed"):
            find(home)
        with pytest.raises(Unavailable, match="inside an application"):
            launcher.stop(home)
        assert read_record(home) == record
        record_path(home).unlink()
        for action in (launcher.start, launcher.stop):
            with pytest.raises(OutOfReach, match="held by a running application"):
                action(home)
        holder.communicate(b"\n")
    assert not is_running(home)


def test_a_mac_keeps_its_platform_and_its_processes_when_its_clock_is_corrected(site):
    holder = site.worker("first", PYTHONPATH=str(Path(__file__).parents[1] / "ray" / "as_macos"))
    birth = "aip.base.system.birth_of(os.getpid())"
    before = ask(holder, birth)
    ask(
        holder,
        "setattr(system := sys.modules['psutil']._psplatform, 'boot_time', lambda at=system.boot_time(): at + 5)",
    )
    assert (ask(holder, birth), ask(holder)) == (before, "first")
    assert find(site.home).pid == holder.pid


@needs_namespaces
def test_a_user_without_a_name_or_a_home_folder_starts_the_platform_and_uses_it(site):
    for name in ("LOGNAME", "USER", "LNAME", "USERNAME", "HOME", "XDG_CONFIG_HOME", "AIP_CONTEXT"):
        site.variables.pop(name, None)
    assert ask(site.worker("first", *NAMELESS)) == "first"
    for line in ("status", "approve", "context list", "backup copy.aip", "audit verify"):
        code, text = site.command(line, *NAMELESS)
        assert code == 0, text
    assert site.command("kill --all --reason drill", *NAMELESS)[0] == 0
    assert "user:54321" in site.command("kill --list -o json", *NAMELESS)[1]
    del site.variables["AIP_HOME"]
    assert "set AIP_HOME" in site.command("status", *NAMELESS)[1]


@pytest.mark.parametrize(("variables", "is_named"), [({}, False), ({"DYNO": "web.1"}, True)])
def test_the_start_names_a_disk_that_will_not_last(site, variables, is_named):
    site.variables["AIP_HOME"] = str(site.temporary / "home")
    log = site.worker("first", **variables).communicate()[1]
    assert ("WARNING:aip.embedded:the data directory" in log and "Heroku" in log) == is_named
