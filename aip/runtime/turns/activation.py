"""`Activation`: an agent that is loaded in a cell's memory, and the states that it passes through.

    state       meaning                                              next state
    NEW         a message has arrived, nothing has started yet       STARTING, GONE
    STARTING    the agent gets its start number, `on_start` runs     ACTIVE, or GONE if the start fails or another cell hosts it
    ACTIVE      the agent handles its messages                       STOPPING
    STOPPING    running turns finish, `on_stop` runs                 GONE
    GONE        the agent is no longer in this cell                  -

Messages that arrive during STARTING or STOPPING wait in the mailbox. Those that remain when the agent is GONE are handed to
another cell, forwarded or answered with an error (`host.py`).
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Protocol

from ...storage.settings import Limits
from ..delivery.mailbox import Mailbox
from ..guard.credential import writers_of
from ..ports import WRITERS_MAX, KeyName

if TYPE_CHECKING:
    from ...agent import Agent
    from ...results.agents import AgentView
    from ..ports import RunningTurn
    from .agent_type import AgentType


class Labels(Protocol):
    """Tracks the labels of the data in an agent's state (`state_labels.py`)."""

    def exchange(self, turn: Any, *, begins: bool = False, saves: bool = False) -> None: ...


class State(Enum):
    NEW = "new"
    STARTING = "starting"
    ACTIVE = "active"
    STOPPING = "stopping"
    GONE = "gone"


@dataclass(slots=True, eq=False, repr=False)
class Activation:
    address: str
    kind: AgentType
    mailbox: Mailbox
    last_used: float
    state: State = State.NEW
    incarnation: int = 0
    count: int = 0  # The number of messages that this activation has sent.
    spawned: int = 0
    logging: tuple[str, ...] = ()  # The capabilities whose earlier attempts may have logged acts (`acts.py`).
    noted_until: float = 0.0  # The time at which the rate limit allows the next `ctx.note`.
    instance: Agent | None = None
    reentrant: bool = False  # Copied from the agent's class once the instance exists.
    server: asyncio.Task[None] | None = None
    is_queued: bool = False  # Whether the agent waits for its next turn in the cell's `RunQueue`.
    timeouts: int = 0  # How many turns in a row have used up a default deadline.
    holds_start: bool = False  # Whether it counts against `limits.starts_max`.
    started: asyncio.Future[None] | None = None  # Resolved when STARTING ends. Created lazily.
    gone: asyncio.Future[None] | None = None  # Resolved when the state becomes GONE. Created lazily.
    # One event for each turn that reads a log of acts or waits behind such a turn. The first event is set.
    loading: deque[asyncio.Event] | None = None
    saving: asyncio.Lock | None = None  # Serialises checkpoints. Created lazily.
    acting: asyncio.Lock | None = None  # Serialises the agent's calls to its own effect capabilities.
    # Tracks the state's data labels, if several conversations or runs share the agent.
    labels: Labels | None = None
    plan_rules: str = ""  # Identifies the plan rules that apply to `on_start` and `on_stop`.
    claimed_by: str = ""  # The cell that is waiting to take this agent over from the current cell.
    turns: dict[RunningTurn, None] = field(default_factory=dict)  # The running turns, in start order.
    run: str = ""  # The run whose message activated the agent.
    # The run that owns this agent, or "" if anybody may call the agent. Spawned agents inherit the value.
    works_for: str = ""
    is_finishing: bool = False  # Whether an old release has started the agent, only to finish old work.
    stands_for_twin: bool = False  # Whether this activation has had its record outlast its service.
    twin: str = ""  # The twin that this agent has taken over, and whose unfinished work it continues.
    renamed_from: tuple[
        str, ...
    ] = ()  # Its addresses under earlier names of its class, whose work it continues too.
    keys: tuple[KeyName, ...] = ()  # The business keys that its class had used when it started.
    served: tuple[str, ...] = ()  # The `writers_of` its messages, whose data its attributes may hold.

    def serve(self, credential: str) -> None:
        """Add the people of a message to `served`."""
        for writer in writers_of(credential) if len(self.served) <= WRITERS_MAX else ():
            if writer not in self.served:
                self.served += (writer,)

    @property
    def is_at_work(self) -> bool:
        """Whether the agent starts, runs a turn or waits for one. Messages that a kill order holds back do not count."""
        return self.server is not None or self.is_queued or bool(self.turns)

    @property
    def is_idle(self) -> bool:
        return self.state is State.ACTIVE and not self.is_at_work

    def when_gone(self, release: Callable[[], None]) -> None:
        """Call `release` when the activation ends, even if `on_stop` is skipped, as after a failure or a takeover by another
        cell.
        """
        self.gone = self.gone or asyncio.get_running_loop().create_future()
        self.gone.add_done_callback(lambda _: release(), context=contextvars.Context())

    def note(self, size_bytes: int, now: float, limits: Limits) -> float:
        """Count an audit entry against this agent's rate limit, and return how many seconds the agent must wait."""
        cost_s = max(1 / limits.notes_per_s, size_bytes / limits.note_bytes_per_s)
        self.noted_until = max(self.noted_until, now) + cost_s
        return max(0.0, self.noted_until - now - limits.notes_ahead_s)

    def describe(self, cell: str) -> AgentView:
        """Return the agent's row for `aip agents list`. `cell` is the name of the cell that hosts it."""
        return {
            "address": self.address,
            "type": self.kind.name,
            "state": self.state.value,
            "cell": cell,
            "incarnation": self.incarnation,
            "mailbox": len(self.mailbox),
            "running": [turn.envelope.capability for turn in self.turns],
            "run": self.run,
            "capabilities": sorted(self.kind.cls.capabilities) if self.kind.cls else [],
        }

    def next_sequence(self) -> int:
        self.count += 1
        return self.incarnation << 32 | self.count
