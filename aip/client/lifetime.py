"""Time limits and fork safety, which every client needs in order to run in a web server or a task queue.

A time limit covers all requests of one method together. It is a context variable, so intermediate layers need no argument for
it.

A forked worker inherits a client's sockets but not its threads, and two processes on one socket would read each other's
responses. A client therefore drops its connections in the child, and opens new ones with the next request.

A process that `multiprocessing` starts in another way imports the main script again, and must not repeat that script's requests.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Protocol
from weakref import WeakSet

from ..base.system.database_health import CACHES, problem_of
from ..errors import DeadlineExceeded, UsageError

# The client waits this long past a deadline, because the platform's own report of the missed deadline has more detail.
GRACE_S = 3.0
HEARTBEAT_S = 15.0  # An idle stream still gets a heartbeat this often.

_deadline_s: ContextVar[float | None] = ContextVar("aip_client_deadline", default=None)


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Limit the time that a client waits for all requests of this block."""
    token = _deadline_s.set(time.monotonic() + seconds)
    try:
        yield
    finally:
        _deadline_s.reset(token)


def remaining_s() -> float | None:
    """Return the seconds left of the current time limit, or None if there is no limit."""
    deadline_s = _deadline_s.get()
    return None if deadline_s is None else max(0.0, deadline_s - time.monotonic())


def timed_out() -> DeadlineExceeded:
    causes = "".join(f"; {problem}" for problem in map(problem_of, [*CACHES]) if problem)
    return DeadlineExceeded(
        f"the platform did not answer within `timeout_s`, and may still carry out the request{causes}",
        hint="see `aip status`; repeat the request only under the same idempotency key",
    )


@asynccontextmanager
async def within(seconds: float | None) -> AsyncIterator[None]:
    """Cancel the block after this time, and raise `DeadlineExceeded`."""
    try:
        async with asyncio.timeout(seconds) as limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise timed_out() from None


class Forkable(Protocol):
    def _forget_connections(self) -> None:
        """Drop the threads, locks and sockets inherited through a fork.

        An implementation must not close the inherited sockets, start a thread or open a new socket.
        """


_clients: WeakSet[Forkable] = WeakSet()
# The finalizers of inherited tasks and connections would write to the parent's sockets, so the child never frees them.
_inherited: list[object] = []


def survive_forks(client: Forkable) -> None:
    _clients.add(client)


def _after_fork() -> None:
    for client in _clients:
        _inherited.append(dict(vars(client)))
        client._forget_connections()


os.register_at_fork(after_in_child=_after_fork)


def is_repeating_script() -> bool:
    """Return whether `multiprocessing` is importing the main script again for a child process."""
    script = sys.modules.get("__mp_main__")
    # After that import, the module becomes `__main__` too. In the parent, it has the name `__main__`.
    return getattr(script, "__name__", "") == "__mp_main__" and script is not sys.modules.get("__main__")


def refuse_repeated_script() -> None:
    if is_repeating_script():
        raise UsageError(
            "a child process has imported the main script again, and would repeat its requests to AIP",
            hint='move what the script does with AIP under `if __name__ == "__main__":`',
        )
