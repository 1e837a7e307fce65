"""Records one execution of a graph task, and replays that record to LangGraph (`langgraph_hooks.py`)."""

from __future__ import annotations

import dataclasses
import itertools
import uuid
from collections.abc import Awaitable, Callable, Container, Iterator
from typing import Any

from langchain_core.messages import (
    AIMessage,
    AIMessageChunk,
    BaseMessage,
    ToolMessage,
    convert_to_messages,
    message_chunk_to_message,
)
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, LLMResult
from langchain_core.runnables.config import set_config_context
from langchain_core.tracers.event_stream import _AstreamEventsCallbackHandler
from langgraph._internal._constants import CONFIG_KEY_RUNTIME, CONFIG_KEY_SCRATCHPAD, RETURN
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.constants import CONF
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand
from langgraph.pregel._messages import StreamMessagesHandler
from langgraph.types import Command, interrupt

from ...runtime.turns.object_forms import is_recordable
from ..calls.recorded_call import AGAIN, TYPED
from .langgraph_in_place import InPlaceChanges
from .langgraph_interrupts import is_answered_here
from .langgraph_run import GraphRun


class Execution:
    """One execution of a LangGraph node, which is recorded so that a retry can replay it.

    `run` returns the record, a dict with the node's channel `writes`. Its optional keys are `interrupt`, `parent` (a command to
    the parent graph), `resumed` (answers to interrupts), `custom` (custom stream events), `changed` (the node's changes to
    its input, see `langgraph_in_place.py`) and `converted`.

    `converted` lists the indexes of the writes that this class converted to messages, which LangGraph did not stream.
    """

    def __init__(
        self, graph: GraphRun, task: Any, run: Callable[[], Awaitable[Any]], changes: InPlaceChanges
    ) -> None:
        self._graph, self._task, self._run, self._changes = graph, task, run, changes
        self._scratchpad = task.config[CONF][CONFIG_KEY_SCRATCHPAD]
        self._has_run = False
        self._raised: GraphBubbleUp | None = None
        self.result: Any = None

    async def run(self) -> dict[str, Any]:
        self._has_run, answers = True, len(self._scratchpad.resume)
        custom = (
            self._listen() if "custom" in self._graph.modes and not self._graph.run.turn.is_adapted else []
        )
        self._changes.begin()
        try:
            self.result = await self._run()
        except GraphBubbleUp as raised:
            self._raised = raised
        # The node may have caught the error that ended the turn and returned it as a result.
        self._graph.run.check()
        writes = self._task.writes
        plain = [at for at, write in enumerate(writes) if not any(_streamed([write]))]
        for at, (channel, value) in enumerate(list(writes)):
            writes[at] = channel, _with_ids(self._graph.channels.get(channel), channel, value)
        record: dict[str, Any] = {"writes": [[channel, *_kept(value)] for channel, value in writes]}
        if isinstance(self._raised, ParentCommand):
            record["parent"] = dataclasses.replace(self._raised.args[0], graph=None)
        elif self._is_own_interrupt():
            pending = self._raised.args[0][0]  # type: ignore[union-attr]
            record["interrupt"] = [_kept(pending.value), pending.response_schema]
        more = {"resumed": self._scratchpad.resume[answers:], "custom": [*map(_kept, custom)]}
        more["converted"] = [at for at in plain if any(_streamed([writes[at]]))]
        if "interrupt" not in record:  # An interrupted node runs again, and makes its changes then.
            more["changed"] = [*map(_kept, self._changes.end())]
        return record | {name: part for name, part in more.items() if part}

    def as_read(self, record: dict[str, Any]) -> Any:
        return TYPED if self._raised is None or "parent" in record or "interrupt" in record else AGAIN

    def _is_own_interrupt(self) -> bool:
        raised: Any = self._raised.args[0] if isinstance(self._raised, GraphInterrupt) else ()
        if len(raised) != 1 or raised[0].id in self._graph.bubbling:
            return False
        # A node may have started subtasks, whose results are in the checkpointer. A replay gets those results only by running
        # the node again. So the interrupt of such a node is not recorded, unless AIP itself answers the interrupt inside the
        # node.
        return is_answered_here(raised[0], self._graph.run.turn) or not self._scratchpad.call_counter()

    def _listen(self) -> list[Any]:
        where, written = self._task.config[CONF], list[Any]()
        runtime = where[CONFIG_KEY_RUNTIME]

        def stream_writer(chunk: Any) -> None:
            written.append(chunk)
            runtime.stream_writer(chunk)

        where[CONFIG_KEY_RUNTIME] = runtime.override(stream_writer=stream_writer)
        return written

    async def finish(self, record: dict[str, Any]) -> GraphInterrupt | None:
        """Restore the task's state from an execution's record. Return its interrupt, or raise any other exception."""
        try:
            if not self._has_run:
                await self._stream_events(record)
                self._replay(record)
            elif self._raised is not None:
                raise self._raised
        except GraphInterrupt as raised:
            return raised
        return None

    def resume(self, answer: Any) -> None:
        """Prepare the task to run again with the answer to its interrupt."""
        self._scratchpad.resume.append(answer)
        for name in ("interrupt_counter", "call_counter", "subgraph_counter"):
            object.__setattr__(self._scratchpad, name, itertools.count().__next__)

    def _replay(self, record: dict[str, Any]) -> None:
        task, scratchpad = self._task, self._scratchpad
        self._graph.replayed_changes += [(task, _restored(*kept)) for kept in record.get("changed", ())]
        task.writes.clear()
        task.writes.extend((channel, _restored(*kept)) for channel, *kept in record["writes"])
        self.result = next((value for channel, value in task.writes if channel == RETURN), None)
        for answer in record.get("resumed", ()):
            scratchpad.get_null_resume(True)
            scratchpad.resume.append(answer)
        with set_config_context(task.config) as context:
            for kept in record.get("custom", ()):
                context.run(task.config[CONF][CONFIG_KEY_RUNTIME].stream_writer, _restored(*kept))
            if not self._graph.run.turn.is_adapted:
                self._stream_messages(record.get("converted", ()))
            if "parent" in record:
                raise ParentCommand(dataclasses.replace(record["parent"], graph=_parent_of(task)))
            # Call `interrupt` anew instead of restoring the old exception. Its id derives from the task id, which differs in
            # each attempt.
            if "interrupt" in record:
                kept, schema = record["interrupt"]
                for _ in scratchpad.resume:
                    scratchpad.interrupt_counter()
                context.run(interrupt, _restored(*kept), response_schema=schema)

    def _stream_messages(self, converted: Container[int]) -> None:
        """Emit the node's messages for `stream_mode="messages"`, with each model answer as a single chunk."""
        task, run_id = self._task, uuid.uuid4()
        for handler in getattr(task.config.get("callbacks"), "handlers", ()):
            if isinstance(handler, StreamMessagesHandler):
                about = {
                    "tags": task.config.get("tags"),
                    "metadata": task.config["metadata"],
                    "name": task.name,
                }
                handler.on_chain_start({}, task.input, run_id=run_id, **about)
                writes = [write for at, write in enumerate(task.writes) if at not in converted]
                handler.on_chain_end({"messages": list(_streamed(writes))}, run_id=run_id)

    async def _stream_events(self, record: dict[str, Any]) -> None:
        """Emit the node's start and end, its model answers and its tool results for `astream_events`."""
        task, node = self._task, uuid.uuid4()
        manager = task.config.get("callbacks")
        for handler in getattr(manager, "handlers", ()):
            if isinstance(handler, _AstreamEventsCallbackHandler) and "interrupt" not in record:
                writes = [(channel, _restored(*kept)) for channel, *kept in record["writes"]]
                about = {"tags": task.config.get("tags"), "metadata": task.config["metadata"]}
                await handler.on_chain_start(
                    {}, task.input, run_id=node, parent_run_id=manager.parent_run_id, name=task.name, **about
                )
                inputs = task.input.items() if isinstance(task.input, dict) else ()
                input_ids = {msg.id for msg in _streamed(inputs)} - {None}
                for message in _streamed(writes):
                    if message.id not in input_ids:
                        await _tell(handler, message, run_id=uuid.uuid4(), parent_run_id=node, **about)
                update = {name: value for name, value in writes if not name.startswith(("branch:", "__"))}
                await handler.on_chain_end(update, run_id=node)


async def _tell(handler: Any, message: BaseMessage, **about: Any) -> None:
    if isinstance(message, AIMessageChunk):
        await handler.on_chat_model_start({}, [[]], name="PlanModel", **about)
        await handler.on_llm_new_token(message.text, chunk=ChatGenerationChunk(message=message), **about)
        generation = ChatGeneration(message=message_chunk_to_message(message))
        await handler.on_llm_end(LLMResult(generations=[[generation]]), **about)
    elif isinstance(message, ToolMessage):
        await handler.on_tool_start({}, "", name=message.name, inputs={}, **about)
        await handler.on_tool_end(message, **about)


def _streamed(writes: Any) -> Iterator[BaseMessage]:
    for _, value in writes:
        for item in value if isinstance(value, list) else [value]:
            if type(item) is AIMessage and item.usage_metadata:
                yield AIMessageChunk(**item.model_dump(exclude={"type"}))
            elif isinstance(item, BaseMessage):
                yield item


def _parent_of(task: Any) -> str:
    from langgraph.pregel._retry import _checkpoint_ns_for_parent_command

    return _checkpoint_ns_for_parent_command(task.config[CONF]["checkpoint_ns"])


def _kept(value: Any) -> list[Any]:
    """Encode a value for the record. LangGraph's serializer is the fallback: it supports arrays, but loses some types."""
    if is_recordable(value):
        return [value]
    try:
        return [*JsonPlusSerializer().dumps_typed(value)]
    except TypeError:
        return [value]  # No serializer supports the value, so it will be recorded as lost.


def _restored(*kept: Any) -> Any:
    return kept[0] if len(kept) == 1 else JsonPlusSerializer().loads_typed((kept[0], kept[1]))


def _with_ids(channel: Any, name: str, value: Any) -> Any:
    """Return the channel write `value` with an id on each of its messages. Writes to other kinds of channel are unchanged.

    The ids are recorded with the write. Otherwise the channel's reducer would generate new ids in each replay. Later recorded
    writes would then refer to ids that no longer exist.
    """
    reducer = getattr(channel, "operator", None) or getattr(channel, "reducer", None)
    reducer_name = getattr(getattr(reducer, "func", reducer), "__name__", type(channel).__name__)
    if "messages" not in reducer_name and reducer_name != "TranscriptChannel":
        return value
    if type(value).__name__ == "Overwrite":
        return dataclasses.replace(value, value=_with_ids(channel, name, value.value))
    is_known = getattr(getattr(reducer, "func", reducer), "__module__", "langgraph").startswith(
        ("langgraph", "deepagents")
    )
    if not is_known or isinstance(value, Command):
        return value
    try:
        messages = convert_to_messages(value if isinstance(value, list) else [value])
    except ValueError, NotImplementedError:
        return value
    for message in messages:
        message.id = message.id or str(uuid.uuid4())
    return messages if isinstance(value, list) else messages[0]
