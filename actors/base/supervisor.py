"""The children of supervisors. Their host starts, adopts, watches and ends them (`host.py`).

What starts and restarts when is decided by `aip/runtime/supervision/supervisor.py` and carried out by
`aip/runtime/supervision/runner.py`. The supervisors are objects inside the orchestrator's process, one per branch of the tree:
none has state that is worth a process of its own (50 MB, half a second), and a restarted orchestrator makes them anew and adopts
the living children.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from aip.runtime.supervision.runner import SupervisorRunner
from aip.runtime.supervision.supervisor import ChildSpec

from .process import Process


@dataclass(frozen=True, slots=True)
class Child:
    """A child: what OTP calls its specification, and how its actor is made."""

    spec: ChildSpec
    kind: type[Process]
    arguments: tuple[Any, ...] = ()
    options: Mapping[str, Any] = field(default_factory=dict)
    welcome: Callable[[Any], Awaitable[None]] | None = None  # Called with a new actor before it opens.
    # Further options, determined at each start: the nodes that it may live on can have changed.
    place: Callable[[], Awaitable[Mapping[str, Any]]] | None = None


Branch = SupervisorRunner[Child]
