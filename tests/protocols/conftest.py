"""The process from which MCP servers of the tests are forked (`forked.py`)."""

import shutil
import subprocess
import sys
from collections.abc import Iterator

import forked
import pytest


@pytest.fixture(scope="session")
def fork_server() -> Iterator[None]:
    from mcp.client.stdio import get_default_environment

    shutil.rmtree(forked.SOCKET.parent, ignore_errors=True)  # Of killed tests that had this pid.
    forked.SOCKET.parent.mkdir(mode=0o700)
    command, pipe = [sys.executable, forked.__file__, "serve", str(forked.SOCKET)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=get_default_environment()) as server:
        assert server.stdout is not None
        assert server.stdout.readline(), "the fork server did not start"
        yield
    shutil.rmtree(forked.SOCKET.parent)
