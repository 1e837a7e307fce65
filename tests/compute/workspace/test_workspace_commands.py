"""Commands: what they can reach, their limits, and that the folder is only a cache of the tree."""

import asyncio
import os
import random
import socket
import subprocess
import uuid

import psutil
import pytest
from workspace_kit import Tools, here, means_of, workspace

from aip.compute.sandbox import HostFeature, HostFeatureMissing, HostFeatures
from aip.compute.sandbox.host_features import NAMESPACE, TRANSIENT
from aip.compute.workspace import folders
from aip.compute.workspace.steps import MemoryWorkspaces
from aip.errors import AgentLost, BudgetExceeded, Killed, Unavailable

LIST = "find . -mindepth 1 -printf '%p %y %m %l\\n' | sort; find . -type f -print0 | sort -z | xargs -0r sha256sum"


# CI tries the way that the platform takes on this machine, and the night also the other one.
@pytest.fixture(
    params=[
        one if one == here().user else pytest.param(one, marks=pytest.mark.nightly)
        for one in (TRANSIENT, NAMESPACE)
    ]
)
def each_user(request, monkeypatch):
    features = means_of(request.param)
    monkeypatch.setattr(folders, "_features", lambda: features)


def processes(mark):
    return [one for one in psutil.process_iter(["cmdline"]) if mark in " ".join(one.info["cmdline"] or ())]


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.02)


async def test_python_and_the_shell_work_with_the_installed_packages(each_user):
    script = "import multiprocessing, numpy; print(numpy.sum(multiprocessing.Pool(2).map(abs, [-1, -2])))"
    async with workspace() as tools:
        assert (
            await tools.out(f"python -c '{script}' | tee sum; python3 -c 'print(4)' > /dev/stderr")
            == "3\n4\n"
        )
        assert (
            await tools.out("pwd; whoami; cat <(cat sum); read -r line || echo no input")
            == "/workspace\nagent\n3\nno input\n"
        )
        assert await tools.run("echo wrong >&2; exit 3") == {"exit_code": 3, "output": "wrong\n"}
        assert (await tools.run("kill -TERM $$"))["exit_code"] == 143


async def test_a_command_has_no_network_no_secrets_and_no_files_of_the_host(each_user, tmp_path, monkeypatch):
    """Y3."""
    monkeypatch.setenv("VENDOR_KEY", "sk-4711")
    (secret := tmp_path / "secret").write_text("sk-4711")
    with socket.create_server(("127.0.0.1", 0)) as server:
        refused = [
            f"echo > /dev/tcp/127.0.0.1/{server.getsockname()[1]}",
            f"cat {secret}",
            f"kill -0 {os.getpid()}",
            "cat /proc/1/environ",
            "ls /proc/1/cwd/",
            "touch /usr/bin/x",
            "touch /x",
            "touch /attachments/x",
            "unshare -U true",
            "mount -t tmpfs x /tmp",
            "prlimit --pid 1 --nofile=0",
            "python -c 'import ctypes, sys; sys.exit(ctypes.CDLL(None).memfd_create(b\"x\", 0) < 0)'",
        ]
        async with workspace() as tools:
            assert [one for one in refused if (await tools.run(one))["exit_code"] == 0] == []
            assert "sk-4711" not in await tools.out("env; kill -9 1 2> /dev/null; true")
            assert (
                await tools.out(
                    "python -c 'import os; print([n for n in range(3, 99) if os.path.exists(f\"/dev/fd/{n}\")])'"
                )
                == "[]\n"
            )


async def test_a_link_never_leads_a_tool_to_a_file_of_the_host(each_user):
    async with workspace() as tools:
        await tools.out(
            "mkdir real; echo own > real/a; ln -s real near; ln -s /etc far; ln -s /usr/bin/env program"
        )
        assert await tools("read", path="near/a") == "own\n"
        for tool, more in (("read", {}), ("share", {}), ("write", {"text": "x"})):
            for path in ("far/passwd", "program", "../etc/passwd"):
                with pytest.raises(Exception, match="outside the workspace"):
                    await tools(tool, path=path, **more)


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("sleep 600", "still running after 0.2 s"),
        (
            "for n in 1 2 3; do python -c 'import time; x = b\"1\" * 60 * 2**20; time.sleep(600)' & done; wait",
            "128 MiB of memory",
        ),
        ("for n in $(seq 30); do sleep 600 & done; wait", "more than 16 processes"),
        ("yes", "64 MiB of output"),
        ("head -c 9M /dev/zero > large", "more than 4 MiB"),
        ("truncate -s 1T holes", "more than 4 MiB"),
        ("head -c 3M /dev/zero > a; ln a b", "more than 4 MiB"),
        ("seq 500 | xargs touch", "more than 100 files"),
        ("mkdir -p $(printf '%0200d/' 1 2 3 4 5 6)", "path of more than 1,024 bytes"),
    ],
)
async def test_a_command_beyond_a_limit_is_stopped_says_why_and_changes_nothing(each_user, command, why):
    limits = {"memory_bytes": 2**27, "processes_max": 16, "bytes_max": 2**22, "files_max": 100}
    async with workspace(**{f"workspace_{name}": value for name, value in limits.items()}) as tools:
        await tools.out("echo before > kept")
        result = await tools.run(
            f"echo after > kept; {command}", **({"timeout_s": 0.2} if "running" in why else {})
        )
        assert (result["exit_code"], why in result["note"], len(result["output"]) < 17_000) == (
            137,
            True,
            True,
        )
        assert await tools.out("ls; cat kept") == "kept\nbefore\n"


async def test_long_output_keeps_its_beginning_and_its_end():
    async with workspace() as tools:
        result = await tools.run("seq 100000", output_bytes_max=28)
        assert result["output"] == "1\n2\n3\n4\n5\n6\n7\n\n[588867 bytes are left out]\n\n99999\n100000\n"
        assert await tools.out("printf 'a\\377b'") == "a\ufffdb"


async def test_no_process_outlives_its_command(each_user):
    mark = uuid.uuid4().hex
    async with workspace() as tools:
        result = await tools.run(
            f"mkfifo p; setsid sh -c 'echo > p; sleep 600; : {mark}' & cat p; rm p; echo x > /dev/shm/x"
        )
        assert "were killed" in result["note"]
        assert (processes(mark), await tools.out("ls /dev/shm")) == ([], "")


@pytest.mark.parametrize("end", ["kill order", "cancellation"])
async def test_a_command_that_is_cut_off_loses_all_processes_and_changes_nothing(each_user, end):
    mark = str(random.randrange(10**8, 10**9))
    async with workspace() as tools:
        running = asyncio.ensure_future(tools.run(f"touch half; setsid sleep $(({mark} + 1)) & wait"))
        await until(lambda: processes(str(int(mark) + 1)))
        tools.platform.kill("capability:run") if end == "kill order" else running.cancel()
        with pytest.raises(Killed if end == "kill order" else asyncio.CancelledError):
            await running
        await until(lambda: not processes(str(int(mark) + 1)))
        assert await tools("read", path=".") == "[the folder is empty]"


async def test_a_budget_counts_the_seconds_and_stops_a_command():
    async with workspace(budget={"workspace_s": 2}) as tools:
        with pytest.raises(BudgetExceeded, match="workspace_s"):
            await tools.run("touch half; sleep 600")
        assert tools.platform.spent["workspace_s"] == 2
        assert await tools("read", path=".") == "[the folder is empty]"


async def test_without_confinement_no_command_runs_and_the_error_has_a_hint(monkeypatch):
    """Y4."""
    lacking = HostFeatures(
        frozenset(HostFeature) - {HostFeature.NETWORK}, why={HostFeature.NETWORK: "not permitted"}
    )
    async with workspace() as tools:
        with monkeypatch.context() as patch:
            patch.setattr(folders, "_features", lambda: lacking)
            with pytest.raises(HostFeatureMissing, match=r"missing network \(not permitted\)") as refused:
                await tools.run("true")
        assert "AppArmor" in refused.value.hint
        monkeypatch.setenv("AIP_HOME", "/usr/share/aip")
        with pytest.raises(Unavailable, match="could read the data directory"):
            await tools.run("true")


async def test_changes_that_leave_size_and_time_as_they_were_are_stored():
    mapped = "import mmap; f = open('a', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[0]; m[0] = 122"
    async with workspace() as tools:
        for number in range(10):
            await tools("write", path="a", text="ab")
            await tools.out(f"echo {number} > a")
            assert await tools("read", path="a") == f"{number}\n"
        await tools.out("sleep 0.05; touch -r a old")
        await tools.out("sleep 0.05")
        await tools.out("echo x > a; touch -r old a; sleep 0.05")
        assert await tools("read", path="a") == "x\n"
        await tools.out("sleep 0.05")
        await tools.out(f'python -c "{mapped}"')
        assert await tools("read", path="a") == "z\n"


async def test_a_restored_folder_has_large_unreadable_and_oddly_named_files(each_user):
    """Y2."""
    make = "head -c 20M /dev/urandom > large; cp large copy; mkdir -p d/empty; echo x > $'d/\\xff \\n'; "
    make += "echo y > /tmp/t; chmod 0 d copy"
    look = "stat -c '%n %a %s %y' large copy /tmp/t; stat -c %a d; "
    look += "chmod 700 d copy; sha256sum large copy d/*\\ *; ls d; chmod 0 d copy"
    async with workspace() as tools:
        await tools.out(make)
        before = await tools.out(look)
        tools.drop_folders()
        assert await tools.out(look) == before


async def test_pipes_and_hard_links_are_named_and_behave_as_after_a_restore():
    async with workspace() as tools:
        note = (await tools.run("echo 1 > a; ln a b; mkfifo pipe"))["note"]
        assert "/workspace/pipe" in note
        assert "Hard links" in note
        assert await tools.out("echo 2 >> a; ls; cat b") == "a\nb\n1\n"


async def test_conversations_have_their_own_files_also_when_folders_are_scarce():
    async with workspace(workspace_commands_max=2) as tools:
        all_five = [Tools(tools.platform, str(number)) for number in range(5)]
        await asyncio.gather(
            *(one.out(f"echo {n} > {n}; echo {n} > /tmp/own") for n, one in enumerate(all_five))
        )
        found = await asyncio.gather(*(one.out("ls; cat /tmp/own") for one in all_five))
        assert (found, len(tools.folders._idle)) == ([f"{n}\n{n}\n" for n in range(5)], 2)


def random_command(rng):
    a, b = ("/".join(rng.choices("abc", k=rng.randint(1, 3))) for _ in range(2))
    return rng.choice(
        [
            f"mkdir -p $(dirname {a}) && echo {rng.random()} >> {a}",
            f"mkdir -p $(dirname {a}) && echo {rng.random()} >> {a}",
            f"mkdir -p {a}",
            f"rm -rf {a}",
            f"mv -T {a} {b}",
            # Not into itself, where `cp` stops at a point that depends on the order of a folder's entries.
            f'[[ "$(realpath -m {b})/" != "$(realpath -m {a})"/* ]] && cp -rT {a} {b}',
            f"ln -s {rng.choice('abc')} {a}",
            f"chmod 7{rng.randint(0, 7)}0 {a}",
            f": > {a}",
        ]
    )


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(one, marks=pytest.mark.nightly) for one in range(2, 40))]
)
async def test_random_commands_under_faults_give_the_tree_of_a_plain_shell(seed, tmp_path, monkeypatch):
    """Each request to the store fails now and then, before or after it has acted, and folders are dropped (Y1)."""
    rng = random.Random(seed)

    def faulty(request):
        async def send(*arguments):
            if rng.random() < 0.1:
                raise AgentLost("before")
            answer = await request(*arguments)
            if rng.random() < 0.15:
                raise AgentLost("after")
            return answer

        return send

    async def repeated(tools, key, command):
        while True:
            try:
                return await tools("run", key, command=command)
            except AgentLost:
                if rng.random() < 0.5:
                    tools.drop_folders()

    def plain(command):
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=tmp_path,
            capture_output=True,
            umask=0o022,
            check=False,
            env={"LANG": "C.UTF-8", "PATH": "/usr/bin:/bin"},
        )
        return done.returncode, done.stdout.decode()

    async with workspace() as tools:
        with monkeypatch.context() as patch:
            patch.setattr(MemoryWorkspaces, "write_workspace", faulty(MemoryWorkspaces.write_workspace))
            patch.setattr(MemoryWorkspaces, "open_workspace", faulty(MemoryWorkspaces.open_workspace))
            for number in range(40):
                command = random_command(rng)
                assert (await repeated(tools, f"step-{number}", command))["exit_code"] == plain(command)[0], (
                    command
                )
                if rng.random() < 0.2:
                    tools.drop_folders()
        assert await tools.out(LIST) == plain(LIST)[1]
        tools.drop_folders()
        assert await tools.out(LIST) == plain(LIST)[1]


@pytest.mark.parametrize("files", [200, 2_000])
async def test_a_change_of_one_file_stores_little_and_an_empty_command_nothing(files, monkeypatch):
    stored, write = [], MemoryWorkspaces.write_workspace

    def counted(self, work, objects, *more):
        stored.extend(map(len, objects))
        return write(self, work, objects, *more)

    async with workspace() as tools:
        await tools.out(f"for n in $(seq {files}); do echo $n > file-$n.txt; done")
        monkeypatch.setattr(MemoryWorkspaces, "write_workspace", counted)
        await tools.out("cat *.txt > /dev/null")
        assert stored == []
        await tools.out("echo new >> file-7.txt")
        assert (len(stored), sum(stored) < 12_000) == (3, True)
