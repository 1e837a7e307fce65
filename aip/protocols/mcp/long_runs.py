"""Runs of published plans that take longer than an MCP client waits. Pure.

Clients on the TypeScript SDK give a call up after 60 s and cancel it, which would cancel the run. So a call ends before that,
with the run's id, and the run goes on. The next call has the id as its argument `wait_for_run`, and waits for the same run.

The plan's agent (`aip.actors.published_plan`) is told how long to wait, and for which run, under the key `WAIT` of its arguments.
It answers `{WAIT: RUN}` when that time is over: an error would count against the agent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

WAIT_S = 45.0  # Leaves a quarter of the minute for a platform that starts first.
WAIT = "aip.wait"  # No input or output of a plan has a dot in its name.
ARGUMENT = "wait_for_run"
_ARGUMENT_SCHEMA = {
    "type": "string",
    "description": "Leave this out to start a run. If an earlier call said that its run goes on: that run's id, to wait for it.",
}


class Wait(msgspec.Struct, frozen=True):
    seconds: float
    run: str = ""  # "": a new one.


def can_wait(takes: Mapping[str, Any]) -> bool:
    """Whether a plan with this schema of its inputs leaves the name `ARGUMENT` free."""
    return ARGUMENT not in takes.get("properties", {})


def with_argument(takes: Mapping[str, Any]) -> dict[str, Any]:
    """The input schema of a plan's tool."""
    return {**takes, "properties": {**takes.get("properties", {}), ARGUMENT: _ARGUMENT_SCHEMA}}


def with_wait(arguments: Mapping[str, Any], wait_s: float) -> dict[str, Any]:
    """A client's arguments as the plan's agent takes them."""
    inputs = {name: value for name, value in arguments.items() if name != ARGUMENT}
    return {**inputs, WAIT: {"seconds": wait_s, "run": arguments.get(ARGUMENT) or ""}}


def still_running(result: Any) -> str:
    """The text for the client if this answer says that a run goes on, else ""."""
    if not isinstance(result, Mapping) or not isinstance(run := result.get(WAIT), str):
        return ""
    return (
        f"no result yet: run {run} goes on\n"
        f'hint: to wait for it, call this tool again with the same arguments and "{ARGUMENT}": "{run}". '
        f"A call without {ARGUMENT} starts a second run. `aip run show {run}` shows it, `aip cancel {run}` ends it."
    )
