"""Reads the manifests of new agent code in a child of the platform's fork server.

The child has already imported AIP, which saves time.

This can fail: the platform may have no fork server, or other packages than the client. After any failure the child's result is
discarded. `aip.compute.inspection` then reads the manifests in a new interpreter, which reports any errors.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from aip.compute import inspection

# Identifies this AIP installation and version. The fork server reads manifests only for a client with the same value, because
# manifests are stored permanently.
_INSTALLATION = f"{sys.prefix}:{os.path.realpath(inspection.__file__)}:{inspection.VERSION}"


@contextmanager
def forked_inspections(temp_dir: str) -> Iterator[None]:
    """Within the block, this thread reads new code's manifests through the fork server whose socket is in `temp_dir`."""
    token = inspection.SERVER.set(inspection.SERVER.get() or partial(_request, temp_dir))
    try:
        yield
    finally:
        inspection.SERVER.reset(token)


def _request(temp_dir: str, arguments: Sequence[str]) -> None:
    from .ray_head import fork_server_socket
    from .worker import fork

    began_s, answer, server = time.monotonic(), Path(arguments[1]), fork_server_socket(temp_dir)
    with open(os.devnull, "r+b") as nowhere:
        streams = [nowhere.fileno()] * 3
        child = fork(server, __name__, [_INSTALLATION, *arguments], inspection.environment(), streams)
    if child is None:
        return
    with child:
        child.settimeout(inspection.TIMEOUT_S)
        try:
            has_ended_well = child.recv(1) == b"\0"
        except OSError:
            has_ended_well = False
    if time.monotonic() - began_s >= inspection.TIMEOUT_S:
        raise subprocess.TimeoutExpired(__name__, inspection.TIMEOUT_S)
    if answer.exists() and (
        not has_ended_well or any("error" in result for result in json.loads(answer.read_text()).values())
    ):
        answer.unlink()


def main() -> None:
    from aip.compute.inspection_server import inspect_in_child

    installation, *arguments = sys.argv[1:]
    if installation == _INSTALLATION:
        sys.dont_write_bytecode = True  # Bytecode must not be written into the bundle.
        inspect_in_child(arguments)


if __name__ == "__main__":
    main()
