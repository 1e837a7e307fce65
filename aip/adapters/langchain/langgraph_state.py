"""Carries a graph's state from one chat turn to the next, as if the whole chat were one LangGraph thread.

Each turn really runs in a new thread, so that a stopped turn leaves no pending task. The thread's messages come from the
conversation's log. The graph's other values come from the previous turn, and are written to the thread's first checkpoint. They
are not passed as input, because reducers would apply them a second time. A turn saves this state:

    key        content
    values     The graph's values except its messages, and all values of each subgraph with `checkpointer=True`, by namespace.
    messages   The remaining messages, if the graph has removed some, such as when it summarises them.
    after      The digest of the turn that saved `messages`.

A caller of `ask_stream` can forge this state, and LangGraph's serialization format can call arbitrary constructors. So AIP
deserializes only LangGraph's safe types and the author's own data classes.
"""

from __future__ import annotations

import base64
import dataclasses
import enum
import functools
import os
import sys
from typing import Any

from langchain_core.messages import convert_to_messages
from langgraph._internal._serde import build_serde_allowlist
from langgraph.channels import EphemeralValue, UntrackedValue
from langgraph.checkpoint.base import empty_checkpoint
from pydantic import BaseModel

from ...errors import InvalidPayload
from ...models.input.model_tools import digest
from ..calls.turn_limits import TurnLimits
from .langgraph_serializer import CONTAINERS, ExactSerializer

NO_STEP = -2  # LangGraph's step number for a thread that has no input yet.
PREVIOUS = "__previous__"  # The channel in which an `entrypoint` saves its value.
OF_ONE_TURN = ("messages", "structured_response")


class ChatState:
    """The state of a graph before, during and after one turn. `earlier` are the messages before the prompt."""

    def __init__(self, graph: Any, turn: TurnLimits, made_at: str) -> None:
        self._graph, self._state, self._made_at = graph, turn.state, made_at
        self._lasting = {
            name: sub for name, sub in graph.get_subgraphs(recurse=True) if sub.checkpointer is True
        }
        self._values = self._loaded("values", dict)
        history, kept = turn.history(), []
        marks = [_mark(past.prompt, past.answer) for past in turn.earlier] if "after" in turn.state else []
        # In an earlier turn, the graph may have trimmed its message list. `after` is then the digest of that turn. Use the
        # trimmed list only if the history includes that turn. The chat may have branched off before it.
        if turn.state.get("after") in marks:
            later = turn.earlier[len(marks) - marks[::-1].index(turn.state["after"]) :]
            history = history[len(history) - sum(len(past.details.work) + 2 for past in later) :]
            kept = self._loaded("messages", list)
        self._is_trimmed = bool(kept)
        self.earlier = convert_to_messages([*kept, *history])
        for place, message in enumerate(self.earlier):
            message.id = f"earlier-{place}"
            if message.type == "ai":
                message.usage_metadata = None  # type: ignore[attr-defined]  # Charged in an earlier turn.
        # Only LangGraph's own reducer converts messages, so with any other reducer the nodes get them unconverted.
        reducer = getattr(graph.channels.get("messages"), "operator", None)
        self._given = (
            self.earlier if getattr(reducer, "__module__", "").startswith("langgraph") else [*kept, *history]
        )

    @property
    def has_lasting_values(self) -> bool:
        """Whether the graph can carry any value besides its messages into the next turn."""
        names = _state_in(self._graph, dict.fromkeys(self._graph.channels))
        return bool(self._lasting or names.keys() - OF_ONE_TURN)

    @staticmethod
    def has_begun(now: Any) -> bool:
        return now.metadata is not None and now.metadata["step"] > NO_STEP

    async def begin(self, graph: Any, config: Any, prompt: str) -> dict[str, Any]:
        """Write the values saved by the previous chat turn into a new LangGraph thread, and return the graph's input messages."""
        saver = graph.checkpointer
        for namespace, owner in {"": self._graph, **self._lasting}.items():
            if values := _state_in(owner, self._values.get(namespace)):
                versions = dict.fromkeys(values, saver.get_next_version(None, None))
                checkpoint = {
                    **empty_checkpoint(),
                    "v": 4,
                    "channel_values": values,
                    "channel_versions": versions,
                }
                metadata = {"source": "update", "step": NO_STEP, "parents": {}}
                await saver.aput(_at(config, namespace), checkpoint, metadata, versions)
        return {"messages": [*self._given, {"role": "user", "content": prompt}]}

    def during(self, values: Any) -> dict[str, Any]:
        """Return the chat state to save in the middle of a turn. `values` are the graph's values after its latest step.

        Saving after each step keeps those values if the turn later fails or is stopped.
        """
        lasting = {
            name: value for name, value in _state_in(self._graph, values).items() if name not in OF_ONE_TURN
        }
        self._values[""] = lasting or self._values.get("")
        return (
            {**self._state, "values": self._dumped(self._values)}
            if any(self._values.values())
            else self._state
        )

    async def at_end(self, graph: Any, now: Any, prompt: str, answer: Any) -> dict[str, Any]:
        for namespace, owner in self._lasting.items():
            if saved := await graph.checkpointer.aget(_at(now.config, namespace)):
                self._values[namespace] = _state_in(owner, saved["channel_values"])
        if PREVIOUS in graph.channels:
            return self.during((await graph.checkpointer.aget(now.config))["channel_values"])
        state, messages = self.during(now.values), now.values.get("messages", [])
        remaining = {getattr(msg, "id", None) for msg in messages}
        has_removed = self._given is self.earlier and any(msg.id not in remaining for msg in self.earlier)
        if self._is_trimmed or has_removed:
            return {**state, "messages": self._dumped(messages), "after": _mark(prompt, answer)}
        return state

    @functools.cached_property
    def _serde(self) -> ExactSerializer:
        allowed = set(_own_classes(os.path.dirname(self._made_at) + os.sep, len(sys.modules)))
        for graph in (self._graph, *self._lasting.values()):
            allowed |= build_serde_allowlist(channels=graph.channels)
        return ExactSerializer(allowed_msgpack_modules=allowed | CONTAINERS)

    def _dumped(self, value: Any) -> str:
        # Use base64, since this value becomes part of the chat history, which may be sent as JSON.
        return base64.b64encode(self._serde.dumps_typed(value)[1]).decode()

    def _loaded(self, name: str, kind: type) -> Any:
        if name not in self._state:
            return kind()
        try:
            return kind(self._serde.loads_typed(("msgpack", base64.b64decode(self._state[name]))))
        except TypeError, ValueError:
            raise InvalidPayload(
                "the graph's state in the history is damaged",
                hint="pass each earlier answer's `extra` field back unchanged",
            ) from None


def _state_in(graph: Any, values: Any) -> dict[str, Any]:
    """Return the values that a thread keeps between runs, leaving out the channels that only trigger nodes."""
    names = [PREVIOUS] if PREVIOUS in graph.channels else graph.stream_channels_list
    return {
        name: values[name]
        for name in (names if isinstance(values, dict) else ())
        if name in values and not isinstance(graph.channels[name], UntrackedValue | EphemeralValue)
    }


def _at(config: Any, namespace: str) -> dict[str, Any]:
    return {"configurable": {"thread_id": config["configurable"]["thread_id"], "checkpoint_ns": namespace}}


def _mark(prompt: str, answer: Any) -> str:
    return digest(prompt.strip(), {"answer": str(answer).strip()})


@functools.lru_cache(16)
def _own_classes(folder: str, modules: int) -> frozenset[tuple[str, ...]]:
    """Return the data classes defined in the author's folder. `modules` is the count of imported modules, used as a cache key."""
    return frozenset(
        (name, kind.__name__)
        for name, module in list(sys.modules.items())
        if (file := str(getattr(module, "__dict__", {}).get("__file__"))).startswith(folder)
        and "site-packages" not in file.removeprefix(folder)
        for kind in vars(module).values()
        if isinstance(kind, type)
        and kind.__module__ == name
        and (issubclass(kind, BaseModel | enum.Enum | tuple) or dataclasses.is_dataclass(kind))
    )
