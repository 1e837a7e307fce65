"""The program that Ray runs for each worker. It asks the fork server to create the real worker, and exits.

The worker gets the arguments, environment and open files of this process. This process becomes the worker itself if there is no
fork server, or if the worker has its own runtime environment, which may have another interpreter or other packages.

This module runs at every process start, so it imports almost nothing.
"""

import importlib.util
import json
import os
import socket
import sys
from collections.abc import Mapping

FORK_SERVER = "AIP_FORK_SERVER"  # The environment variable with the path of the fork server's socket.
WORKER = "ray._private.workers.default_worker"
TAKEN = b"+"
PLAIN_ENVIRONMENT = "--runtime-env-hash=0"
# This environment variable marks the Ray worker of a gateway. Such a worker has a `runtime_env`, but needs no other packages.
# So the fork server may still create it.
SERVE = "AIP_GATEWAY"


def fork(
    path: str, module: str, arguments: list[str], environment: Mapping[str, str], files: list[int]
) -> socket.socket | None:
    """Ask the fork server to run a module with `files` as stdin, stdout and stderr. Return None if there is no fork server.

    The returned connection delivers the module's exit code as one byte.
    """
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(path)
        socket.send_fds(connection, [TAKEN], files)
        connection.sendall(json.dumps([module, arguments, dict(environment)]).encode())
        connection.shutdown(socket.SHUT_WR)
        if connection.recv(1) == TAKEN:
            return connection
    except OSError:
        pass  # The fork server is gone, so the caller starts the process itself.
    connection.close()
    return None


def main() -> None:
    arguments, path = sys.argv[1:], os.environ.get(FORK_SERVER, "")
    is_plain = PLAIN_ENVIRONMENT in arguments or SERVE in os.environ
    if path and is_plain and fork(path, WORKER, arguments, os.environ, [0, 1, 2]):
        return
    ray = importlib.util.find_spec("ray")
    folder = os.path.dirname(str(ray.origin if ray else ""))
    program = os.path.join(folder, *WORKER.split(".")[1:]) + ".py"
    os.execv(sys.executable, [sys.executable, program, *arguments])  # noqa: S606 - Ray's own command


if __name__ == "__main__":
    main()
