"""Lets a plan that is offered as an MCP tool run for longer than the client waits for a call. Does no I/O.

Clients built on the TypeScript SDK cancel a call after 60 s, which would cancel the run. So the call returns before that with
the run's id, and the run continues. The next call passes the id as its argument `wait_for_run`, and waits for the same run.

The plan is run by an agent (`aip.actors.published_plan`). An extra argument named `WAIT` tells that agent how long to wait, and
for which run. When the time is up, the agent answers `{WAIT: RUN}`. It does not raise, since an error would count as a failure
of the agent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

# How long a call waits for its run. Clients time out at 60 s, and starting the platform may take 15 s.
WAIT_S = 45.0
WAIT = "aip.wait"  # This cannot clash with a plan's inputs or outputs, whose names have no dot.
ARGUMENT = "wait_for_run"
_ARGUMENT_SCHEMA = {
    "type": "string",
    "description": "Leave this out to start a run. If an earlier call said that its run goes on: that run's id, to wait for it.",
}


class Wait(msgspec.Struct, frozen=True):
    seconds: float
    run: str = ""  # The id of the run to wait for, or "" to start a new run.


def can_wait(takes: Mapping[str, Any]) -> bool:
    """Return whether the argument `wait_for_run` can be added to a plan's input schema (`takes`) without a name clash."""
    return ARGUMENT not in takes.get("properties", {})


def with_argument(takes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a plan's input schema (`takes`) with the `wait_for_run` argument added."""
    return {**takes, "properties": {**takes.get("properties", {}), ARGUMENT: _ARGUMENT_SCHEMA}}


def with_wait(arguments: Mapping[str, Any], wait_s: float) -> dict[str, Any]:
    """Return the arguments for the agent that runs a plan, with a `WAIT` entry: which run to wait for, and for how long."""
    inputs = {name: value for name, value in arguments.items() if name != ARGUMENT}
    return {**inputs, WAIT: {"seconds": wait_s, "run": arguments.get(ARGUMENT) or ""}}


def still_running(result: Any) -> str:
    """Return the text for the client if the answer says that the run is still going, otherwise ""."""
    if not isinstance(result, Mapping) or not isinstance(run := result.get(WAIT), str):
        return ""
    return (
        f"no result yet: run {run} goes on\n"
        f'hint: to wait for it, call this tool again with the same arguments and "{ARGUMENT}": "{run}". '
        f"A call without {ARGUMENT} starts a second run. `aip run show {run}` shows it, `aip cancel {run}` ends it."
    )
