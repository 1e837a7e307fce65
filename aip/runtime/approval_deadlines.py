"""Lets an asyncio time-out bound an approval in work that is not durable (semantics W34).

Such work waits by raising `ApprovalNeeded`, which leaves the time-out's block. The time-out then notes itself in that error. The
turn makes the approval expire at the time-out's deadline, which its log of acts keeps for later approvals in the same block.
"""

from __future__ import annotations

import asyncio
import functools
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from ..errors import ApprovalNeeded
from .current_turn import current_turn
from .durable.introspection import is_authors

TIME_OUTS = "time_outs"  # The error detail that has the seconds left of each time-out, by its name.
EXPIRES_S_MIN = 0.001  # An `expires_s` of zero would stand for no expiry.


@functools.cache
def watch_time_outs() -> None:
    """Make the time-outs of agents' own code note themselves in an `ApprovalNeeded` that passes through them."""
    enter, leave = asyncio.Timeout.__aenter__, asyncio.Timeout.__aexit__

    def entering(timeout: asyncio.Timeout) -> Any:
        if (turn := current_turn()) is not None and turn.keys.code is None:
            vars(timeout)["aip_name"] = _name_in(turn)
        return enter(timeout)

    def leaving(timeout: asyncio.Timeout, kind: Any, error: Any, traceback: Any) -> Any:
        if error and (name := vars(timeout).get("aip_name")) and (due_s := timeout.when()) is not None:
            for needed in _approvals_in(error):
                needed.details.setdefault(TIME_OUTS, {})[name] = due_s - asyncio.get_running_loop().time()
        return leave(timeout, kind, error, traceback)

    asyncio.Timeout.__aenter__, asyncio.Timeout.__aexit__ = entering, leaving  # type: ignore[method-assign, assignment]


def _name_in(turn: Any) -> str:
    """Return the name that a new time-out has in all attempts, or "" if it belongs to AIP or a library."""
    frame = sys._getframe(2)
    if frame.f_code is asyncio.wait_for.__code__ and frame.f_back is not None:
        frame = frame.f_back
    package = type(turn.instance).__module__.partition(".")[0]
    return turn.keys.numbered(f"time-out {frame.f_code.co_name}") if is_authors(frame, package) else ""


def _approvals_in(error: BaseException) -> Iterator[ApprovalNeeded]:
    if isinstance(error, ApprovalNeeded):
        yield error
    for inner in error.exceptions if isinstance(error, BaseExceptionGroup) else ():
        yield from _approvals_in(inner)


def expire_in_time(error: BaseException, kept: Mapping[str, bytes], now_s: float) -> dict[str, bytes]:
    """Let the approvals in `error` expire with their time-outs, and return the deadlines that are not `kept` yet."""
    deadlines: dict[str, bytes] = {}
    for needed in _approvals_in(error):
        for name, left_s in needed.details.pop(TIME_OUTS, {}).items():
            due_s = float(kept.get(name) or deadlines.setdefault(name, b"%f" % (now_s + left_s)))
            for details in (needed.details, *(wait["details"] for wait in needed.details.get("waits", ()))):
                if request := details.get("approval"):
                    expires_s = max(due_s - now_s, EXPIRES_S_MIN)
                    request["expires_s"] = min(expires_s, request.get("expires_s") or expires_s)
    return deadlines
