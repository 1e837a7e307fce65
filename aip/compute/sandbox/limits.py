"""Limits of a sandboxed process, and of the traffic between it and its parent, each with its reason."""

from __future__ import annotations

import msgspec

from ...storage.settings import DEFAULT_LIMITS

MIB = 2**20

# The pipe between parent and child ----------------------------------------------------------------------------------

# The size limit of a frame: the largest allowed value, plus room for the frame's own fields.
FRAME_BYTES_MAX = DEFAULT_LIMITS.checkpoint_bytes_max + 64 * 2**10
# The maximum number of concurrent host calls of one child. The child queues further calls.
HOST_CALLS_MAX = 128
# The total size of the arguments of all pending host calls. A call beyond this limit gets an error.
HOST_CALL_BYTES_MAX = 64 * MIB
# The maximum number of concurrent effects. It is below `HOST_CALLS_MAX`, so that the code running inside the effects can still
# make host calls.
EFFECTS_MAX = 16
# The maximum number of concurrent `call_own` calls and steps, during which the agent's code makes further host calls.
NESTING_MAX = 64
# The parent runs up to this many asyncio timers for a durable turn. They do not count towards `HOST_CALLS_MAX`. Any further
# timers run in the sandbox's own event loop.
TIMERS_MAX = 1_024
PARTS_MAX = 256  # The maximum number of budgets that one turn may split off, as in a cell.
FRAMES_PER_S = 2_000  # A child that exceeds this rate, averaged over one second, is read more slowly.
BYTES_PER_S = 128 * MIB
STREAM_WINDOW = 8  # The maximum number of parts by which a stream may be ahead of its reader.
UNSENT_BYTES_MAX = 2 * FRAME_BYTES_MAX  # A child is killed if more bytes than this wait for it to read them.
ERROR_BYTES_MAX = 64 * 2**10  # The size limit of an error's details. Larger details are dropped.
CODE_CHARS_MAX = 128  # The length limit of an error code.
MANIFEST_BYTES_MAX = 2**20  # Manifests are limited because they go into plan checks and the registry.
LOG_CHARS_MAX = 2_000  # The length limit of one log line, or one piece of output.
# A turn's threads may still log after the turn has ended. The parent keeps the logging context of this many turns.
CONTEXTS_MAX = 64
# How much of a child's latest output is kept for the error message when it dies.
OUTPUT_KEPT_BYTES = 4 * 2**10
OUTPUT_BYTES_PER_S = 256 * 2**10  # The output pipe is read at this rate, so a faster writer blocks.

# Time ---------------------------------------------------------------------------------------------------------------

# The time allowed to start a confined interpreter and import the agent's module on a busy machine.
START_S = 30.0
CANCEL_S = 1.0  # The time that a cancelled turn has to stop. A process that takes longer is killed.
STOP_S = 2.0  # The time that a process has to exit after its socket is closed.
IMAGE_STOP_S = 8.0  # The time that a container has to exit, which includes its removal by podman.
PROBE_S = 20.0


# Limits of an agent in an image, including all its programs -------------------------------------------

# The maximum number of processes and threads. It is enough for a compiler's helpers and an interpreter's threads.
IMAGE_PROCESSES_MAX = 128
IMAGE_CORES = 1  # The number of cores that a container may use at a time.
IMAGE_FILES_MAX = 1_024  # The open file limit per process, set to the value that programs expect.
IMAGE_SHARED_BYTES = 16 * MIB  # The size of /dev/shm, which Python's `multiprocessing` needs for semaphores.


class SandboxLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The limits of one sandboxed process. The process has no children, so these limits cover everything that the agent uses."""

    # The limit on the address space. The interpreter and `aip` map 41 MiB, and each thread's stack maps 8 MiB.
    memory_bytes: int = 1_024 * MIB
    # The total CPU time of the process. Turns have deadlines, but this also covers work between turns.
    cpu_s: int = 3_600
    files: int = 64  # The maximum number of open files.
    # The maximum number of threads: half for synchronous capabilities (as many as a cell runs by default), and half for threads
    # that the agent starts itself.
    threads: int = 32
    tmp_bytes: int = 64 * MIB  # The size of /tmp, which is in memory.
    tmp_files: int = 4_096
    code_bytes: int = DEFAULT_LIMITS.bundle_bytes_max  # The space for the copy of the agent's code.

    def problems(self) -> list[str]:
        return [
            f"limits.{name}: {getattr(self, name)} is less than {least}"
            for name, least in _LEAST.items()
            if getattr(self, name) < least
        ]


# The minimum limits, below which the interpreter itself does not start.
_LEAST = {
    "memory_bytes": 128 * MIB,
    "cpu_s": 2,
    "files": 16,
    "threads": 2,
    "tmp_bytes": MIB,
    "tmp_files": 16,
    "code_bytes": 4_096,
}
