"""The health of the database that has the state, as all programs on a machine see it (semantics C10).

The process that keeps the cache writes a file while something is wrong (`actors/database/machine.py`).
A database fails in two ways:

    error                  the server                                       requests
    DatabaseUnavailable    cannot be reached, or does not answer            wait until their time limit, as in a takeover
    DatabaseStalled        answers, but refuses a write or leaves it open   fail once that has lasted `FAIL_AFTER_S`

In both cases stored work waits, and goes on by itself.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar, cast

import msgspec

from ...errors import ErrorRecord, PlatformUnavailable, from_record

T = TypeVar("T")

HEALTH_FILE = "platform/outage"
SHOWN_AFTER_S = 3.0  # A write that has waited this long counts as stalled.
FAIL_AFTER_S = 15.0
GIVEN_UP_AFTER_S = 60.0  # A request in flight fails once the database has been away this long.
FORGOTTEN_AFTER_S = (
    30.0  # A file that is not written again for this long was left by a process that has ended.
)
LOOK_EVERY_S = 1.0  # A waiting request reads the file this often.
_MAY_HAPPEN = "; this request may still be carried out"
_REPEAT = "repeat a message only under the same idempotency key"

CACHES: set[Path] = set()  # The caches whose clients this process has.
_requests: set[asyncio.Future[Any]] = set()  # An event loop keeps only weak references to its tasks.


class DatabaseUnavailable(PlatformUnavailable):
    """The database that has the platform's state does not answer. `details["age_s"]` is how long that has lasted, if known."""

    code = "platform.unavailable.database"
    default_hint = (
        "check the server, and the host, name and password in AIP_DATABASE_URL; stored work waits meanwhile"
    )


class DatabaseStalled(DatabaseUnavailable):
    """The database answers, but refuses a statement or does not finish it, as with a full disk or a missing standby."""

    code = "platform.unavailable.database.stalled"
    default_hint = "mend that on the server; stored work waits meanwhile, and goes on by itself"


def age_of(problem: PlatformUnavailable | None) -> float:
    return 0.0 if problem is None else float(problem.details.get("age_s", 0.0))


def lasting(problem: DatabaseUnavailable, age_s: float) -> DatabaseUnavailable:
    """Return a copy of a problem for people, with its age."""
    return type(problem)(f"{problem.message} (for {age_s:.0f} s)", hint=problem.hint, age_s=age_s)


def problem_of(root: Path) -> DatabaseUnavailable | None:
    """Return what is wrong with the database of the cache `root`, or None if nothing is."""
    with suppress(OSError, msgspec.DecodeError):  # A worker of an earlier release writes plain text.
        content = (root / HEALTH_FILE).read_bytes()
        written_at_s, age_s, record = msgspec.json.decode(content, type=tuple[float, float, ErrorRecord])
        if (since_s := abs(time.time() - written_at_s)) < FORGOTTEN_AFTER_S:
            return lasting(cast("DatabaseUnavailable", from_record(record)), age_s + since_s)
    return None


def stall_of(root: Path) -> DatabaseStalled | None:
    """Return the error with which requests fail now, if they do."""
    problem = problem_of(root)
    return problem if isinstance(problem, DatabaseStalled) and age_of(problem) >= FAIL_AFTER_S else None


def refuse_if_stalled(root: Path) -> None:
    if (stall := stall_of(root)) is not None:
        raise stall


@contextmanager
def after_sending() -> Iterator[None]:
    """Let a failure of the database in the block say that the request, which has been sent, may still happen."""
    try:
        yield
    except DatabaseUnavailable as problem:
        if not problem.message.endswith(_MAY_HAPPEN):
            problem = type(problem)(
                f"{problem}{_MAY_HAPPEN}", hint=f"{_REPEAT}; {problem.hint}", **problem.details
            )
        raise problem from None


async def unless_stalled(request: Awaitable[T], root: Path, is_exempt: Callable[[], bool] = bool) -> T:
    """Await a request, but raise the database's problem once that has lasted. The request goes on, since it may be half done."""
    _requests.add(task := asyncio.ensure_future(request))
    task.add_done_callback(_forget)
    try:
        while not (await asyncio.wait([task], timeout=LOOK_EVERY_S))[0]:
            problem = None if is_exempt() else problem_of(root)
            if problem and age_of(problem) >= (
                FAIL_AFTER_S if isinstance(problem, DatabaseStalled) else GIVEN_UP_AFTER_S
            ):
                with after_sending():
                    raise problem
    except asyncio.CancelledError:
        task.cancel()
        raise
    return task.result()


def _forget(request: asyncio.Future[Any]) -> None:
    _requests.discard(request)
    if not request.cancelled():
        request.exception()  # Its caller may be gone, and asyncio would log an error that is never read.
