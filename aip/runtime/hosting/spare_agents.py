"""Chooses the agents that leave memory early, so that a backlog for many recipients does not fill a cell (semantics A1).

An agent normally stays for `limits.idle_passivate_s`, in which a backlog can start a hundred thousand others. So once durable
messages have started `KEPT_MAX` newer agents in its cell, an idle agent leaves at once, provided that it loses nothing by that.
Its declared `State` is stored. An agent with attributes of its own, or with `on_start` or `on_stop`, stays for the usual time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping

from ..envelope import Envelope
from ..turns.activation import Activation

KEPT_MAX = 2_000  # An idle agent takes about 6 KB, and starting it again about half a millisecond.
LOOKED_AT_MAX = (
    2  # For each new agent. With more than one, the agents that were busy before are caught up with.
)
_OF_PLATFORM = frozenset({"config"})  # The attributes that `AgentType.make` sets.


class SpareAgents:
    def __init__(self, agents: Mapping[str, Activation]) -> None:
        self._agents = agents
        self._addresses: deque[str] = deque()  # The agents that messages have started, oldest first.

    def displaced_by(self, cause: Envelope) -> Iterator[Activation]:
        """Note that `cause` starts its recipient, and yield the agents to stop in exchange."""
        if not any(name == "message" for name, _ in cause.labels):
            return
        self._addresses.append(cause.recipient)
        for _ in range(min(LOOKED_AT_MAX, len(self._addresses) - KEPT_MAX)):
            if (oldest := self._agents.get(self._addresses.popleft())) is None:
                continue
            if not oldest.is_idle:
                self._addresses.append(oldest.address)
            elif _loses_nothing(oldest):
                yield oldest


def _loses_nothing(activation: Activation) -> bool:
    from ...agent import Agent  # Imported late: a client's cell has no agents.

    kind, attributes = type(activation.instance), object.__getstate__(activation.instance)
    return (
        all(getattr(kind, hook) is getattr(Agent, hook) for hook in ("on_start", "on_stop"))
        and isinstance(attributes, dict)  # It is a tuple if the instance also has slots.
        and attributes.keys() <= _OF_PLATFORM
        and activation.gone is None  # Otherwise the agent holds something that its end releases.
    )
