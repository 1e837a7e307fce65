"""The fork server: a forked process is like a started one, and needs none of its imports."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from aip.actors.launch import fork_server, worker

SERVER = """
import os, socket, sys
from aip.actors.launch import fork_server
listener = socket.socket(fileno=int(sys.argv[1]))
fork_server.serve(listener, int(sys.argv[2]))
"""
# What the tests have a forked process do.
PROGRAM = """
import os, sys, threading
command, *rest = sys.argv[1:]
if command == "describe":
    modules = [name for name in rest if name in sys.modules]
    print(os.environ["FORKED"], os.getcwd(), *modules, len(os.environ), os.getpgid(0) == os.getpid(), threading.active_count())
elif command == "exit":
    sys.exit(int(rest[0]))
else:
    raise ValueError(command)
"""


@dataclass
class Server:
    path: str
    process: subprocess.Popen[bytes]
    head: int  # The end of the pipe that the head holds.

    def run(self, *arguments: str, **environment: str) -> tuple[int, str]:
        """The exit code and the output of a forked `program`."""
        with tempfile.TemporaryFile() as output:
            files = [output.fileno()] * 3
            forked = worker.fork(self.path, "program", list(arguments), environment, files)
            assert forked is not None
            code = ord(forked.recv(1))
            output.seek(0)
            return code, output.read().decode()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    folder = tmp_path_factory.mktemp("fork")
    (folder / "program.py").write_text(PROGRAM)
    with tempfile.TemporaryDirectory() as short, socket.socket(socket.AF_UNIX) as listener:
        path = str(Path(short) / "fork.s")
        listener.bind(path)
        listener.listen()
        ended, alive = os.pipe()
        passed = [listener.fileno(), ended]
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", SERVER, *map(str, passed)],
            pass_fds=passed,
            cwd=folder,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([*filter(None, sys.path), str(folder)])},
        )
        os.close(ended)
        listener.close()
        yield Server(path, process, alive)
        process.kill()
        process.wait()


def test_a_forked_process_has_the_environment_of_its_request_and_a_process_group_of_its_own(
    server: Server,
) -> None:
    code, output = server.run("describe", FORKED="yes")
    assert (code, output.split()[0], output.split()[2:]) == (0, "yes", ["1", "True", "1"])


def test_ray_and_the_actors_are_imported_already(server: Server) -> None:
    wanted = ["ray", "aip.actors.cell.process", "aip.actors.runs.host", *fork_server.LATE_IMPORTS]
    _, output = server.run("describe", *wanted, FORKED="yes")
    assert output.split()[2 : 2 + len(wanted)] == wanted


def test_libraries_that_a_plan_may_bring_are_not_preloaded(server: Server) -> None:
    _, output = server.run("describe", "httpx2", "jwt", "cronsim", "h11", FORKED="yes")
    assert output.split()[2:] == ["1", "True", "1"]


@pytest.mark.parametrize(("arguments", "code"), [(("exit", "7"), 7), (("exit", "0"), 0), (("other",), 1)])
def test_the_exit_code_comes_back(server: Server, arguments: tuple[str, ...], code: int) -> None:
    found, output = server.run(*arguments)
    assert found == code
    assert ("ValueError: other" in output) == (arguments == ("other",))


def test_without_a_server_the_caller_starts_the_process_itself(tmp_path: Path) -> None:
    assert worker.fork(str(tmp_path / "fork.s"), "program", [], {}, [0, 1, 2]) is None


def test_the_server_ends_with_the_head_and_not_with_a_process_that_it_forked(server: Server) -> None:
    server.run("exit", "0")
    assert server.process.poll() is None
    os.close(server.head)
    assert server.process.wait(timeout=60) == 0
    assert worker.fork(server.path, "program", [], {}, [0, 1, 2]) is None


def test_the_command_of_a_worker_imports_neither_ray_nor_the_platform(tmp_path: Path) -> None:
    """It runs at every start of a process."""
    loaded = subprocess.run(
        [
            sys.executable,
            "-c",
            f"import runpy, sys; runpy.run_path({worker.__file__!r}); print(*sys.modules)",
        ],
        capture_output=True,
        text=True,
        check=True,
    ).stdout.split()
    assert not {name for name in loaded if name.partition(".")[0] in ("aip", "ray", "asyncio", "subprocess")}
