"""A real PostgreSQL server in a temporary folder, with a disk that can fill up and a pooler."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from aip.actors.launch.ray_head import free_port

NO_SERVER = "needs a PostgreSQL server: `initdb` is neither on the PATH nor in /usr/lib/postgresql"
NO_POOLER = "needs PgBouncer: `pgbouncer` is neither on the PATH nor in /usr/sbin"
# PostgreSQL refuses to run as root. As `nobody`, it would use up the processes that sandboxes allow that user.
_USER = "daemon" if os.geteuid() == 0 else None
_POOLER = """
[databases]
* = host={server.host} port={server.port} user=tenant
[pgbouncer]
listen_addr = {server.host}
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = {size}
"""


def find_initdb() -> Path | None:
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).resolve()


def find_pgbouncer() -> str | None:
    return shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")


@contextmanager
def own_folder() -> Iterator[str]:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        if _USER:
            shutil.chown(folder, _USER)
        yield folder


def as_owner(command: Sequence[str | Path], folder: str) -> None:
    """Run one of the server's programs in `folder`, as the user that owns the data."""
    subprocess.run(command, user=_USER, cwd=folder, check=True, stdout=subprocess.DEVNULL)


class Postgres:
    """A server on a data folder, which can be stopped and started again on the same port."""

    def __init__(self, program: Path, folder: str, host: str, syncs: bool) -> None:
        self.host, self.port, self.folder = host, free_port(), folder
        self.log: list[bytes] = []  # The lines since the first start.
        self._command = [str(program), "-D", folder, "-h", host, "-p", str(self.port), "-k", ""]
        self._command += [] if syncs else ["-F"]
        self._server: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self._server = subprocess.Popen(
            self._command, user=_USER, cwd=self.folder, env={"LC_ALL": "C"}, stderr=subprocess.PIPE
        )
        log = self._server.stderr
        assert log is not None
        assert any(b"ready to accept" in line for line in log)
        self._reader = threading.Thread(target=self.log.extend, args=[log], daemon=True)
        self._reader.start()

    def stop(self, *, crashes: bool = False) -> None:
        """Stop the server. If it `crashes`, it writes nothing more, and its next start recovers from the write-ahead log."""
        if (server := self._server) is not None:
            self._server = None
            with server:
                server.send_signal(signal.SIGQUIT if crashes else signal.SIGINT)
                server.wait()
                self._reader.join()  # The end of the block closes its pipe.

    def restart(self) -> None:
        self.stop()
        self.start()


@contextmanager
def serving(initdb: Path, host: str = "127.0.0.1", *, syncs: bool = False) -> Iterator[Postgres]:
    """Yield a new server, which trusts the clients in the /16 network of `host`. Only one that `syncs` waits for its disk."""
    with own_folder() as folder:
        settings = ["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"]
        as_owner([initdb, "-D", folder, *settings], folder)
        with Path(folder, "pg_hba.conf").open("a", encoding="utf-8") as rules:
            print(f"host all all {host}/16 trust", file=rules)
        server = Postgres(initdb.with_name("postgres"), folder, host, syncs)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@contextmanager
def small_disk(size_mib: int) -> Iterator[Path]:
    """Yield a new tmpfs for a tablespace. The caller is root, and has a mount namespace of its own."""
    with own_folder() as folder:
        options = f"size={size_mib}m,mode=0700,uid={Path(folder).stat().st_uid}"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tablespace", folder], check=True)
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def pooling(program: str, server: Postgres, size: int) -> Iterator[int]:
    """Yield the port of a PgBouncer in transaction mode, which has `size` connections to the server as the role `tenant`."""
    with own_folder() as folder:
        port = free_port()
        Path(folder, "settings.ini").write_text(_POOLER.format(server=server, port=port, size=size), "utf-8")
        with subprocess.Popen([program, "-q", "settings.ini"], cwd=folder, user=_USER) as pooler:
            try:
                with socket.socket() as probe:
                    while probe.connect_ex((server.host, port)):
                        if pooler.poll() is not None:
                            raise OSError(f"PgBouncer has exited with {pooler.returncode}")
                        time.sleep(0.05)
                yield port
            finally:
                pooler.kill()
