"""Limits of a sandboxed process, and of the traffic between it and its parent, each with its reason."""

from __future__ import annotations

import msgspec

from ...storage.settings import DEFAULT_LIMITS

MIB = 2**20

# The pipe between parent and child ----------------------------------------------------------------------------------

FRAME_BYTES_MAX = DEFAULT_LIMITS.checkpoint_bytes_max + 64 * 2**10  # The largest value, and its frame.
HOST_CALLS_MAX = 128  # Host calls of one child at a time. The child holds back further ones.
# The arguments of all open host calls together. A further call is answered with an error.
HOST_CALL_BYTES_MAX = 64 * MIB
# Effects among them, counted apart: an effect's action makes host calls too, which must find room.
EFFECTS_MAX = 16
NESTING_MAX = 64  # Own calls and steps, during which code of the agent runs and makes further host calls.
TIMERS_MAX = 1_024  # Of durable work, beside the other host calls. The child's own loop fires further ones.
PARTS_MAX = 256  # Budgets split off in one turn, as in a cell.
FRAMES_PER_S = 2_000  # Averaged over one second. Above this rate the child's socket is read more slowly.
BYTES_PER_S = 128 * MIB
STREAM_WINDOW = 8  # Parts of one stream that are ahead of their reader.
UNSENT_BYTES_MAX = 2 * FRAME_BYTES_MAX  # A child with more unread bytes than this is ended.
ERROR_BYTES_MAX = 64 * 2**10  # Details of an error; larger ones are left out.
CODE_CHARS_MAX = 128  # The code of an error.
MANIFEST_BYTES_MAX = 2**20  # Manifests go into plans' checks and the registry.
LOG_CHARS_MAX = 2_000  # One logged line, or one piece of output.
CONTEXTS_MAX = 64  # Turns, including ended ones, whose threads still reach the log of their run.
OUTPUT_KEPT_BYTES = 4 * 2**10  # The end of its output, for the error when it dies.
OUTPUT_BYTES_PER_S = 256 * 2**10  # The pipe is read no faster, and faster output waits.

# Time ---------------------------------------------------------------------------------------------------------------

START_S = 30.0  # The start of a confined interpreter and the import of the agent's module, on a busy machine.
CANCEL_S = 1.0  # The end of a cancelled turn. A process that takes longer is killed.
STOP_S = 2.0  # The end of a process after its socket was closed.
IMAGE_STOP_S = 8.0  # The end of a container: podman also removes it.
PROBE_S = 20.0


# Agents in images, with all their programs together ---------------------------------------------------

# Processes and threads: enough for a compiler's helpers and an interpreter's threads.
IMAGE_PROCESSES_MAX = 128
IMAGE_CORES = 1  # Processor time at any moment.
IMAGE_FILES_MAX = 1_024  # Open in one process: what programs expect.
IMAGE_SHARED_BYTES = 16 * MIB  # /dev/shm: semaphores of Python's `multiprocessing`.


class SandboxLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The limits of one sandboxed process. It has no children, so they bound all that the agent uses."""

    memory_bytes: int = 1_024 * MIB  # Address space: interpreter and `aip` map 41 MiB, each thread's stack 8.
    cpu_s: int = 3_600  # Processor time in its whole life. Turns have deadlines; this limit also covers computing between turns.
    files: int = 64  # Open at the same time.
    # A cell's `limits.threads_max` for synchronous capabilities, and as many of the agent's own.
    threads: int = 32
    tmp_bytes: int = 64 * MIB  # /tmp, in memory.
    tmp_files: int = 4_096
    code_bytes: int = DEFAULT_LIMITS.bundle_bytes_max  # The agent's code, copied in.

    def problems(self) -> list[str]:
        return [
            f"limits.{name}: {getattr(self, name)} is less than {least}"
            for name, least in _LEAST.items()
            if getattr(self, name) < least
        ]


# With less the interpreter itself does not start.
_LEAST = {
    "memory_bytes": 128 * MIB,
    "cpu_s": 2,
    "files": 16,
    "threads": 2,
    "tmp_bytes": MIB,
    "tmp_files": 16,
    "code_bytes": 4_096,
}
