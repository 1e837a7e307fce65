"""The parent's handle on a sandboxed process, with which it starts the process, stops it, and learns why it exited.

When `start` returns, every feature of the `LaunchSpec` is in force (`launcher.py`), and none of the agent's code has run. The
process gets a clean environment, one socket and one output stream. The output is read at a limited rate, and only its end is
kept.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import random
import signal
import socket
import sys
import sysconfig
from pathlib import Path

import msgspec

from ...base.system.ownership import kill_group, owned_client
from ...errors import AgentLost
from .confinement import PACKAGE, TMP, LaunchSpec, Playback, interpreter_view
from .host_features import TRANSIENT, Demand, HostFeatureMissing, HostFeatures
from .image import monitor
from .image.podman import IMPORTED, ContainerSpec, ImageUnavailable, environment, require_image, runtime_here
from .launcher import BOOT, Event
from .limits import IMAGE_STOP_S, OUTPUT_BYTES_PER_S, OUTPUT_KEPT_BYTES, START_S, STOP_S, SandboxLimits
from .playback import widened
from .wire import line

_INNER_UID = 1_000
# The uids for agents in rootless containers. A user's containers have 65,536 uids, and each uid maps to a different host user.
_SUBORDINATE_UIDS = (1_000, 60_000)
_CHUNK_BYTES = 64 * 2**10
# The agent's entire environment. malloc gets a single arena, since each arena maps 64 MiB of the limited address space.
_ENVIRONMENT = {
    "HOME": TMP,
    "TMPDIR": TMP,
    "LANG": "C.UTF-8",
    "MALLOC_ARENA_MAX": "1",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}

_IMAGE_HINTS = {
    "python": "take an image with this machine's Python (same version, same libc), or one that has msgspec and pydantic",
    "walls": "podman ignores limits that its control groups cannot hold: see docs/guides/sandbox.md, or leave image out",
}


class SandboxLost(AgentLost):
    """The sandboxed process ended before it answered. `details` have the reason and the end of its output."""

    code = "undelivered.agent_lost.sandbox"


class SandboxProcess:
    def __init__(
        self,
        process: asyncio.subprocess.Process,
        talk: socket.socket,
        limits: SandboxLimits,
        is_container: bool = False,
    ) -> None:
        self._process = process
        self._stop_s = IMAGE_STOP_S if is_container else STOP_S
        self._limits = limits
        self._tail = b""
        self._output = asyncio.ensure_future(self._read_output())
        self.talk = talk

    @classmethod
    async def start(
        cls,
        features: HostFeatures,
        demand: Demand,
        limits: SandboxLimits,
        code_root: str,
        rng: random.Random,
        image: str = "",
        playback: Playback | None = None,
    ) -> SandboxProcess:
        """Start a sandboxed process. Raises `HostFeatureMissing` for a missing feature, or `ImageUnavailable` for an image."""
        if not image:
            features.require(demand)
        elif not features.podman:
            require_image(features.podman, image)
        ours, theirs = socket.socketpair()
        talk = theirs.fileno()
        try:
            if image:
                spec = _container_spec(features, limits, code_root, talk, rng, image)
                process = await _spawn(talk, monitor.BOOT, spec)
            else:
                launch = launch_spec(features, limits, code_root, talk, rng, interpreter_view())
                process = await _spawn(talk, BOOT, widened(launch, playback) if playback else launch)
        except BaseException:
            ours.close()
            raise
        finally:
            theirs.close()
        started = cls(process, ours, limits, bool(image))
        try:
            async with asyncio.timeout(START_S):
                event = await started._next_event()
        except BaseException as error:
            ours.close()
            started.kill()
            if isinstance(error, TimeoutError):
                raise SandboxLost(f"a sandbox was not ready within {START_S:g} s") from None
            raise
        if event.event == "failed":
            ours.close()
            if image:
                raise await started._unusable(features.podman, image, event)
            await started.close()
            raise HostFeatureMissing(
                f"the sandbox could not be confined at step {event.step}: {event.error}",
                hint="`aip doctor` lists what this machine has",
                step=event.step,
            )
        if event.event != "ready":
            ours.close()
            raise await started.ended()
        return started

    async def _unusable(self, podman: str, image: str, event: Event) -> ImageUnavailable:
        """Return an error that explains why no container could be started from this image."""
        await asyncio.wait([self._output], timeout=STOP_S / 4)
        await self.close()
        if event.step != "podman":
            hint = _IMAGE_HINTS[event.step]
            return ImageUnavailable(f"image: {image} cannot be used here: {line(event.error)}", hint=hint)
        try:
            await asyncio.to_thread(require_image, podman, image)
        except ImageUnavailable as error:
            return error
        reason = " ".join(self.output_end.splitlines()[-1:]) or event.error
        return ImageUnavailable(
            f"image: {image} cannot be used here: podman says {line(reason[:500])}",
            hint="`aip doctor` tells what podman has here; or leave image out",
        )

    @property
    def output_end(self) -> str:
        return self._tail.decode(errors="replace").strip()

    async def _next_event(self) -> Event:
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        return msgspec.json.decode(line, type=Event) if line else Event("gone")

    async def _read_output(self) -> None:
        assert self._process.stderr is not None
        while chunk := await self._process.stderr.read(_CHUNK_BYTES):
            self._tail = (self._tail + chunk)[-OUTPUT_KEPT_BYTES:]
            await asyncio.sleep(len(chunk) / OUTPUT_BYTES_PER_S)

    async def ended(self) -> SandboxLost:
        """Kill the process if it is still running, and return an error that explains why it ended."""
        self._kill_child()
        try:
            async with asyncio.timeout(self._stop_s):
                event = await self._next_event()
        except TimeoutError:
            event = Event("gone")
        # Wait briefly, since the last output may still be in the pipe.
        await asyncio.wait([self._output], timeout=STOP_S / 4)
        self.kill()
        await self.close()
        reason, words = _reason(event, self._limits), self.output_end
        return SandboxLost(
            f"its sandbox ended: {reason}" + (f": {line(words.splitlines()[-1][:500])}" if words else ""),
            reason=reason,
            signal=event.signal,
            exit=event.exit,
            output=words,
        )

    def _kill_child(self) -> None:
        """Close the launcher's input, which makes the launcher kill the child and report its exit."""
        if self._process.stdin is not None:
            self._process.stdin.close()

    def kill(self) -> None:
        """Kill the launcher and the child at once, through their process group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)

    async def close(self) -> None:
        """Wait for the process to exit after its socket was closed, and kill it if that takes too long."""
        try:
            async with asyncio.timeout(self._stop_s):
                await self._process.wait()
        except TimeoutError:
            self._kill_child()
            self.kill()
            await self._process.wait()
        finally:
            self._output.cancel()


def launch_spec(
    features: HostFeatures,
    limits: SandboxLimits,
    code_root: str,
    talk: int,
    rng: random.Random,
    shown: tuple[list[str], list[str]],
) -> LaunchSpec:
    view, imports = shown
    return LaunchSpec(
        features=sorted(feature.value for feature in features.has),
        user=features.user,
        uid=rng.randint(*features.uids) if features.user == TRANSIENT else _INNER_UID,
        machine=features.machine,
        landlock_abi=features.landlock_abi,
        socket=talk,
        code_root=code_root,
        view=view,
        imports=imports,
        limits=limits,
    )


def _container_spec(
    features: HostFeatures, limits: SandboxLimits, code_root: str, talk: int, rng: random.Random, image: str
) -> ContainerSpec:
    uids = features.uids if os.geteuid() == 0 else _SUBORDINATE_UIDS
    return ContainerSpec(
        podman=features.podman,
        runtime=runtime_here(),
        environment=environment(),
        image=image,
        uid=rng.randint(*uids),
        socket=talk,
        code_root=code_root,
        packages=dict(map(place_of, IMPORTED)),
        own=str(PACKAGE),
        python=sysconfig.get_config_var("SOABI"),
        limits=limits,
    )


def place_of(package: str) -> tuple[str, str]:
    """Return the file or folder name of an installed package, and its path."""
    spec = importlib.util.find_spec(package)
    assert spec is not None, f"aip was installed without {package}"
    assert spec.origin is not None, f"{package} is not a package with code"
    place = Path(spec.origin)
    if spec.submodule_search_locations is not None:
        place = place.parent
    return place.name, str(place)


async def _spawn(talk: int, boot: str, spec: LaunchSpec | ContainerSpec) -> asyncio.subprocess.Process:
    _, imports = interpreter_view()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-I", "-S", "-B", "-c", boot, *imports,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=_ENVIRONMENT,
        cwd="/",
        pass_fds=(talk,),
        start_new_session=True,
    )  # fmt: skip
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(spec) + b"\n")
    return owned_client(process, kill_group)


def _reason(event: Event, limits: SandboxLimits) -> str:
    if event.event == "ended" and event.error:
        return event.error
    if event.cpu_s >= limits.cpu_s:
        return f"it used up its {limits.cpu_s} s of processor time"
    if event.signal == signal.SIGSYS:
        return "it made a forbidden system call, and was killed"
    if event.signal == signal.SIGKILL:
        return "it was killed"
    if event.signal:
        return f"signal {event.signal} ({_signal_name(event.signal)})"
    if event.event == "ended":
        return f"it exited with {event.exit}"
    return "its launcher is gone"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return "unknown"
