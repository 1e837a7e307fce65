"""Labels of the data in the state of an agent that several sessions share (`sessions.py`).

An agent that keeps something of one session's work may give it to the next. So its state gets the labels of each turn that may
have changed it, and each turn gets the labels of the state. An agent that keeps nothing passes nothing on.

A turn may have changed the state if it checkpoints, or if a fingerprint differs from the last one. The fingerprint covers the
agent's attributes and those of its class, and the containers and texts of its module. It is taken at the agent's first turn, and
then only while a turn has a label that the state lacks. Files and other processes are not covered.

A change of class or module also labels the run's other agents of that module, except as `untrusted`: one shared list would have
every conversation ask for approvals.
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

from ...base.ids import is_standing
from ..envelope import Envelope, Kind
from ..guard.conversations import conversation_owner
from ..guard.sessions import AGENTS_MAX, UNTRUSTED, state_session

if TYPE_CHECKING:
    from ...agent import Agent
    from ..ports import RunningTurn
    from .activation import Labels
    from .turn import CellTurn

OBJECTS_MAX = 20_000  # Of one fingerprint, some milliseconds. A larger state counts as changed.

_ATOMS = (str, bytes, int, float, type(None))
_MODULE_DATA = (str, bytes, dict, list, set, tuple, deque, type(cache(id)))
# Through these all of the process can be reached.
_NO_DATA = (type, ModuleType, FunctionType, MethodType, BuiltinFunctionType, FrameType)
_NO_STATE = (*_NO_DATA, logging.Logger, asyncio.AbstractEventLoop)


class StateLabels:
    """The labels of one activation's state."""

    __slots__ = ("_facts", "_of_class", "_own", "_settled", "_suspects")

    def __init__(self, instance: Agent) -> None:
        kind: type = type(instance)
        self._own, self._of_class = fingerprint(_own_data(instance)), _at_first_turn(kind)
        self._settled: object = None  # Stands for the last turn, if it had no label that the state lacks.
        self._facts = 0  # Of the node's labels, when all running turns were last looked at.
        self._suspects: Sequence[RunningTurn] = ()  # Running turns with labels that the state lacks.

    @classmethod
    def of(cls, turn: CellTurn) -> Labels | None:
        """None where a turn can pass no label on to another session."""
        activation, envelope = turn.activation, turn.envelope
        kind: type = type(instance := activation.instance)
        if activation.labels is None and instance is not None and _is_watched(kind):
            is_one_session = envelope.conversation == envelope.run and not is_standing(turn.agent)
            if not is_one_session and not conversation_owner(turn.agent):
                activation.labels = cls(instance)
        return activation.labels

    def exchange(self, turn: CellTurn, *, begins: bool = False, saves: bool = False) -> None:
        """Label the state by the turns that may have changed it, and `turn` by the state."""
        services, activation = turn.cell.services, turn.activation
        if not (facts := services.label_facts()) or (instance := activation.instance) is None:
            return
        sent = turn.envelope
        alike = facts, sent.conversation, sent.run, sent.chain[:1], sent.credential, sent.labels
        if alike == self._settled:
            return
        state, module = _sessions(turn.agent, type(instance).__module__)
        kept = services.seen_labels(state, ())
        running = activation.turns if facts != self._facts else self._suspects
        turns = {turn, *(one for one in running if one in activation.turns)}
        lacking = {one: more for one in turns if (more := {*one.seen_labels(())}.difference(kept))}
        self._facts, self._suspects = (
            facts,
            tuple(one for one in lacking if begins or saves or one is not turn),
        )
        self._settled = None if lacking else alike
        if lacking:
            labels = {label for one in lacking if not (begins and one is turn) for label in lacking[one]}
            if not saves and getattr(instance, "_is_sandboxed", False):
                labels.discard(UNTRUSTED)  # Its memory cannot be seen: a secret counts as kept.
            else:
                own, of_class = fingerprint(_own_data(instance)), fingerprint(_class_data(type(instance)))
                if of_class is None or of_class != self._of_class:
                    services.seen_labels(module, sorted(labels - {UNTRUSTED}))
                elif not saves and own is not None and own == self._own:
                    labels.clear()
                self._own, self._of_class = own, of_class
            kept = services.seen_labels(state, sorted(labels))
        if found := (*kept, *services.seen_labels(module, ())):
            turn.seen_labels(found)


@lru_cache(AGENTS_MAX)
def _sessions(agent: str, module: str) -> tuple[Envelope, Envelope]:
    """Messages of the sessions of an agent's state, and of the data that it shares with others of its run and module."""
    own = state_session(agent)
    state = Envelope("", Kind.TELL, agent, agent, "", b"", run=f"{own} state")
    return state, state if is_standing(agent) else replace(
        state, run=f"{own.partition('/')[0]}/{module} module"
    )


def fingerprint(roots: Iterable[object]) -> int | None:
    """A hash of the data that these objects hold; None for too many."""
    found, seen, marks = list(roots), set[int](), list[object]()
    for one in found:
        kind = type(one)
        if kind in _ATOMS:
            marks.append(one)
        elif id(one) not in seen and not issubclass(kind, _NO_STATE) and not _is_of_aip(kind):
            seen.add(id(one))
            marks.append(id(one))
            found += _held_by(one)
            if len(found) > OBJECTS_MAX:
                return None
    return hash(tuple(marks))


def _held_by(one: Any) -> list[object]:
    if isinstance(one, bytearray):
        return [bytes(one)]
    return [
        *gc.get_referents(one),
        *(one if type(one) is dict else ()),
    ]  # The collector skips keys that are texts.


def _is_of_aip(kind: type) -> bool:
    return str(kind.__module__).startswith("aip.")


def _is_watched(kind: type) -> bool:
    """AIP's own agents keep the labels of their data themselves.

    The result is not cached: each service has a class of its own, which refers to its run.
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
    """The private attributes that AIP's base classes use."""
    methods = (one for base in kind.__mro__ if _is_of_aip(base) for one in vars(base).values())
    names = (name for one in methods if isinstance(one, FunctionType) for name in one.__code__.co_names)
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
