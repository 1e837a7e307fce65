"""A step between the start of Ray and that of the platform: `python -m MODULE HOME ARGUMENT…`.

It has a process of its own, since the command line never imports Ray. Each line on its stdout is JSON: `{"say": text}`, or at the
end `{"error": record}`. `run` is the caller's side, all else the step's.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from aip.errors import AIPError, ErrorRecord, PlatformUnavailable, from_record, to_record
from aip.settings import Home

from ..ipc.paths import NodePaths
from ..records.platform import PlatformRecord, driver_environment
from ..records.running import find
from .ray_head import LOG_TAIL_LINES, Progress

NODES_WITHIN_S = 600.0  # A cloud takes minutes to start machines.


class _Line(msgspec.Struct, omit_defaults=True):
    say: str = ""
    error: ErrorRecord | None = None


def run(
    home: Home, platform: PlatformRecord, module: str, arguments: Sequence[object], on_progress: Progress
) -> None:
    """Raises the step's error."""
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-P", "-m", module, str(home.root), *map(str, arguments)],
            env=driver_environment(home, platform),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
        ) as process,
    ):
        try:
            for text in process.stdout or ():
                with suppress(msgspec.DecodeError):  # A line of Ray's.
                    line = msgspec.json.decode(text, type=_Line)
                    if line.error is not None:
                        raise from_record(line.error)
                    on_progress(line.say)
            if process.wait():
                log.seek(0)
                tail = "\n".join(log.read().decode(errors="replace").splitlines()[-LOG_TAIL_LINES:])
                raise PlatformUnavailable(f"{module} has failed:\n{tail}", hint="see `aip doctor`")
        finally:
            process.kill()


def main(work: Callable[..., Coroutine[Any, Any, None]]) -> None:
    """Join the platform's Ray, and do the work with the control node's paths and the arguments."""
    from .boot import join_ray

    home = Home(Path(sys.argv[1]))
    try:
        platform = find(home)
        if platform is None:
            raise PlatformUnavailable("Ray has ended")
        asyncio.run(work(join_ray(home, platform), *sys.argv[2:]))
    except (AIPError, OSError) as error:
        if isinstance(error, OSError):
            error = PlatformUnavailable(
                f"{home.root} cannot be written: {error}", hint="fix that, and try again"
            )
        _write(_Line(error=to_record(error)))


def say(text: str) -> None:
    _write(_Line(text))


def _write(line: _Line) -> None:
    print(msgspec.json.encode(line).decode(), flush=True)


def ordinary_nodes(site: NodePaths) -> list[str]:
    """Ray's ids of the running nodes that may have replicas and shares."""
    import ray

    from ..nodes.cluster import is_ordinary

    alive = (node for node in ray.nodes() if node["Alive"])
    return [node["NodeID"] for node in alive if node["NodeID"] == site.control or is_ordinary(node)]
