"""A real PostgreSQL server for the duration of a test."""

import os
import shutil
import signal
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from aip.actors.launch.ray_head import free_port


def address(port: int) -> str:
    return f"postgresql://postgres@127.0.0.1:{port}/postgres?sslmode=disable"


@contextmanager
def postgres_server() -> Iterator[int]:
    """Yield the port of a new server, or skip the test."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("needs a PostgreSQL server: `initdb` is neither on the PATH nor in /usr/lib/postgresql")
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        if user:
            shutil.chown(folder, user)
        settings = ["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"]
        subprocess.run([initdb, "-D", folder, *settings], user=user, cwd=folder, check=True)
        port = free_port()
        postgres = Path(initdb).resolve().with_name("postgres")
        command = [postgres, "-D", folder, "-h", "127.0.0.1", "-p", str(port), "-k", "", "-F"]
        environment = {"LC_ALL": "C"}
        with subprocess.Popen(
            command, user=user, cwd=folder, env=environment, stderr=subprocess.PIPE
        ) as server:
            try:
                assert any(b"ready to accept connections" in line for line in server.stderr)
                threading.Thread(target=server.stderr.read, daemon=True).start()
                yield port
            finally:
                server.send_signal(signal.SIGINT)
                server.wait()
