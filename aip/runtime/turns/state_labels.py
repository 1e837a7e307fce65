"""Tracks data labels, such as `pii`, on the state of an agent that several sessions share (`sessions.py`).

An agent that stores data from one session may reveal it to the next. So its state inherits the labels of each turn that may
have changed it, and each turn inherits the labels of the state. A stateless agent passes no labels on.

A turn may have changed the state if it saves a checkpoint, or if the state's fingerprint has changed. The fingerprint is a hash
of the attributes of the agent and its class, and of its module's containers and strings. It does not cover files, other
processes, resources (`aip.resource`), or the cache of a function without arguments, which no turn can pass data to. The first
fingerprint is taken at the agent's first turn. Later ones are taken only while a turn has a label that the state lacks.

Agents from the same module share its class and module data. So if a turn changes such data, the run's other agents from that
module inherit the turn's labels too. They do not inherit the label `untrusted`. Otherwise one shared list would make every
conversation require approvals.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from types import BuiltinFunctionType, FrameType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ...agent.resources import loaded_values
from ...base.ids import is_standing
from ...base.signatures import signature_of
from ..envelope import Envelope, Kind
from ..guard.conversations import conversation_owner
from ..guard.sessions import AGENTS_MAX, OF_MODULE, OF_STATE, UNTRUSTED, in_state_of, state_session

if TYPE_CHECKING:
    from ...agent import Agent
    from ..ports import RunningTurn
    from .activation import Labels
    from .turn import CellTurn

# The maximum number of objects in a fingerprint, which takes milliseconds. A larger state counts as changed.
OBJECTS_MAX = 20_000

_ATOMS = (str, bytes, int, float, type(None))
_CACHE = type(cache(id))
_MODULE_DATA = (str, bytes, dict, list, set, tuple, deque, _CACHE)
# A fingerprint of state skips these types, because the whole process is reachable through them.
_NO_DATA = (type, ModuleType, FunctionType, MethodType, BuiltinFunctionType, FrameType)
_NO_STATE = (*_NO_DATA, logging.Logger, asyncio.AbstractEventLoop)


class StateLabels:
    """Tracks the data labels of one activation's state."""

    __slots__ = ("_facts", "_of_class", "_own", "_settled", "_suspects")

    def __init__(self, instance: Agent) -> None:
        kind: type = type(instance)
        self._own, self._of_class = fingerprint(_own_data(instance)), _at_first_turn(kind)
        # Identifies the session and caller of the last checked turn, so that `exchange` can skip further turns like it. It is
        # None if a turn had a data label that the state lacked.
        self._settled: object = None
        # The value of the counter `label_facts()` when all running turns were last checked. It grows with each new data label.
        self._facts = 0
        # The running turns that have seen a data label which the agent's state does not carry yet.
        self._suspects: Sequence[RunningTurn] = ()

    @classmethod
    def of(cls, turn: CellTurn) -> Labels | None:
        """Return the tracker for the data labels of the agent's state, or None if the agent needs none.

        An agent that serves only one conversation or run needs none, since its data cannot reach another.
        """
        activation, envelope = turn.activation, turn.envelope
        kind: type = type(instance := activation.instance)
        if activation.labels is None and instance is not None and _is_watched(kind):
            is_one_session = envelope.conversation == envelope.run and not is_standing(turn.agent)
            if not is_one_session and not conversation_owner(turn.agent):
                activation.labels = cls(instance)
        return activation.labels

    def exchange(self, turn: CellTurn, *, begins: bool = False, saves: bool = False) -> None:
        """Pass data labels between the agent's state and its running turns.

        First, the state inherits the labels of each turn that may have changed it. Then `turn` inherits the state's labels.
        `begins` means that `turn` is just starting, and `saves` that it is saving a checkpoint.
        """
        services, activation = turn.cell.services, turn.activation
        if not (facts := services.label_facts()) or (instance := activation.instance) is None:
            return
        sent = turn.envelope
        alike = facts, sent.conversation, sent.run, sent.chain[:1], sent.credential, sent.labels
        if alike == self._settled:
            return
        state, module = _sessions(turn.agent, type(instance).__module__)
        of_twin = activation.twin and services.seen_labels(_sessions(activation.twin, "")[0], ())
        kept = services.seen_labels(state, of_twin)
        running = activation.turns if facts != self._facts else self._suspects
        turns = {turn, *(other for other in running if other in activation.turns)}
        lacking = {other: more for other in turns if (more := {*other.seen_labels(())}.difference(kept))}
        self._facts, self._suspects = (
            facts,
            tuple(other for other in lacking if begins or saves or other is not turn),
        )
        self._settled = None if lacking else alike
        if lacking:
            labels = {
                label for other in lacking if not (begins and other is turn) for label in lacking[other]
            }
            if not saves and getattr(instance, "_is_sandboxed", False):
                # A sandbox's memory cannot be inspected, so assume that it kept the turn's data. The agent's state gets all the
                # turn's labels except `untrusted`.
                labels.discard(UNTRUSTED)
            else:
                own, of_class = fingerprint(_own_data(instance)), fingerprint(_class_data(type(instance)))
                if of_class is None or of_class != self._of_class:
                    services.seen_labels(module, sorted(labels - {UNTRUSTED}))
                elif not saves and own is not None and own == self._own:
                    labels.clear()
                self._own, self._of_class = own, of_class
            kept = services.seen_labels(state, sorted(labels))
        if inherited := (*kept, *services.seen_labels(module, ())):
            services.seen_labels(turn.as_call(turn.agent, ""), inherited, in_state_of(turn.agent))


@lru_cache(AGENTS_MAX)
def _sessions(agent: str, module: str) -> tuple[Envelope, Envelope]:
    """Return two dummy envelopes that serve as keys in the store of data labels.

    The first is the key for the agent's state. The second is the key for the globals of `module`, which the agents of a run
    share.
    """
    own = state_session(agent)
    state = Envelope("", Kind.TELL, agent, agent, "", b"", run=own + OF_STATE)
    return state, state if is_standing(agent) else replace(
        state, run=f"{own.partition('/')[0]}/{module}{OF_MODULE}"
    )


def fingerprint(roots: Iterable[object]) -> int | None:
    """Return a hash of the data reachable from these objects, or None if there are too many objects."""
    queue, seen, marks = list(roots), {*map(id, loaded_values())}, list[object]()
    for value in queue:
        kind = type(value)
        if kind in _ATOMS:
            marks.append(value)
        elif id(value) not in seen and not issubclass(kind, _NO_STATE) and not _is_of_aip(kind):
            seen.add(id(value))
            marks.append(id(value))
            queue += _held_by(value)
            if len(queue) > OBJECTS_MAX:
                return None
    return hash(tuple(marks))


def _held_by(value: Any) -> list[object]:
    if isinstance(value, bytearray):
        return [bytes(value)]
    if type(value) is _CACHE and _takes_nothing(value.__wrapped__):
        return []
    return [
        *gc.get_referents(value),
        *(value if type(value) is dict else ()),
    ]  # `gc.get_referents` omits string keys.


def _takes_nothing(function: object) -> bool:
    return isinstance(function, FunctionType) and not signature_of(function).parameters


def _is_of_aip(kind: type) -> bool:
    return str(kind.__module__).startswith("aip.")


def _is_watched(kind: type) -> bool:
    """Return whether the data labels of this agent class's state must be tracked here. AIP's built-in agents track their own.

    Do not cache the result: each service creates its own class, and a cached class would keep that service in memory.
    """
    if getattr(kind, "tracks_labels", False) is True:
        return False
    return not _is_of_aip(kind) or hasattr(kind, "_is_sandboxed")


def _own_data(instance: Agent) -> list[object]:
    kind: type = type(instance)
    of_aip = _names_of_aip(kind)
    return [value for name, value in list(vars(instance).items()) if name not in of_aip]


@cache
def _names_of_aip(kind: type) -> frozenset[str]:
    """Return the names of the attributes that AIP's base classes use: `config` and their private ones."""
    methods = (member for base in kind.__mro__ if _is_of_aip(base) for member in vars(base).values())
    names = (
        name for method in methods if isinstance(method, FunctionType) for name in method.__code__.co_names
    )
    return frozenset({"config", *(name for name in names if name.startswith("_"))})


def _class_data(kind: type) -> Iterator[object]:
    for base in kind.__mro__[:-1]:
        if not _is_of_aip(base):
            module = getattr(sys.modules.get(base.__module__), "__dict__", {})
            for scope, kinds in ((vars(base), object), (module, _MODULE_DATA)):
                for name, value in list(scope.items()):
                    if isinstance(value, kinds) and not name.startswith(("__", "framework_agent")):
                        yield value


@cache
def _at_first_turn(kind: type) -> int | None:
    return fingerprint(_class_data(kind))
