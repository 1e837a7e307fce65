"""Describes the children of supervisors. The process host starts, adopts, watches and stops them (`host.py`).

`aip/runtime/supervision/supervisor.py` decides when children start and restart, and `aip/runtime/supervision/runner.py` carries
that out. The supervisors are objects inside the orchestrator's process, one per branch of the tree. None has state that is
worth a separate process (50 MB, half a second): a restarted orchestrator recreates them and adopts the running children.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from aip.runtime.supervision.runner import SupervisorRunner
from aip.runtime.supervision.supervisor import ChildSpec


@dataclass(frozen=True, slots=True)
class Child:
    """A supervised child: its OTP-style child specification, and how to create its actor."""

    spec: ChildSpec
    kind: type[Any]  # A subclass of `Process`. Hosts import this module, and `process.py` imports the hosts.
    arguments: tuple[Any, ...] = ()
    options: Mapping[str, Any] = field(default_factory=dict)
    welcome: Callable[[Any], Awaitable[None]] | None = None  # Called with a new actor before it opens.
    # Called at each start for the Ray options that choose the node, since the eligible nodes may have changed.
    place: Callable[[], Awaitable[Mapping[str, Any]]] | None = None


Branch = SupervisorRunner[Child]
