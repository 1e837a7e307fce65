"""The checkpointer of LangGraph agents: a graph's threads are kept in the agent's checkpoint, and survive the loss of its cell.

LangGraph saves a checkpoint after each step, and saves each node's writes when the node ends. Every such save is one checkpoint
of the agent. So it reaches the journal before the graph continues (docs/reference/semantics.md, A5), and a save from a cell
that has since lost the agent is refused (A3).

Only the latest checkpoint of each thread and namespace is kept, with its writes: enough to resume, but not for time travel. The
most recently used threads are kept, within the two limits below. A subgraph's checkpoints are dropped when its parent's step
ends. A `DeltaChannel` needs the full chain of checkpoints, so a graph that has one needs its own checkpointer.
"""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.types import Send

from ..calls.turn_limits import current_turn_limits

THREADS_MAX = 64  # The maximum number of threads kept, since every agent checkpoint contains all of them.
# The maximum total size of the kept threads. It is well below an agent checkpoint's 16 MiB, since the active thread is kept
# whatever its size.
BYTES_MAX = 4 * 2**20
STATE_VERSION = 1
EARLIER = {"aip": "the earlier messages"}

# A record holds `id`, `parent`, `attempt`, `checkpoint` and `metadata` (both as type and bytes), and `writes` by "task/index".
Record = dict[str, Any]
Namespaces = dict[str, Record]


class Threads:
    """The stored LangGraph threads, ordered from least to most recently used."""

    def __init__(self, state: Any = None) -> None:
        self._threads: OrderedDict[str, Namespaces] = OrderedDict()
        if isinstance(state, dict) and state.get("version") == STATE_VERSION:
            self._threads.update(state["threads"])

    def of(self, thread: str) -> Namespaces:
        """Return a thread's namespaces, and mark the thread as most recently used."""
        namespaces = self._threads.setdefault(thread, {})
        self._threads.move_to_end(thread)
        return namespaces

    def attempt(self, thread: str) -> str:
        """Return the idempotency key of the call that last wrote to the LangGraph thread `thread`, or ""."""
        root: Record = self._threads.get(thread, {}).get("", {})
        return str(root.get("attempt", ""))

    def drop(self, thread: str) -> None:
        self._threads.pop(thread, None)

    def to_state(self) -> dict[str, Any]:
        size = sum(map(_size, self._threads.values()))
        while len(self._threads) > 1 and (len(self._threads) > THREADS_MAX or size > BYTES_MAX):
            size -= _size(self._threads.popitem(last=False)[1])
        return {"version": STATE_VERSION, "threads": dict(self._threads)}


def _size(namespaces: Namespaces) -> int:
    return sum(
        len(record["checkpoint"][1])
        + len(record["metadata"][1])
        + sum(len(write[2][1]) for write in record["writes"].values())
        for record in namespaces.values()
    )


class _WithoutEarlier(JsonPlusSerializer):
    """A serializer that stores a marker instead of the earlier turns' messages, wherever a list begins with those messages."""

    def __init__(self, earlier: Sequence[BaseMessage]) -> None:
        super().__init__()
        # Copy the messages, since a node may mutate them.
        self._earlier = [msg.model_copy(deep=True) for msg in earlier]

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        return super().dumps_typed(_replaced(obj, self._earlier, [EARLIER]))

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        return _replaced(super().loads_typed(data), [EARLIER], self._earlier)


def _replaced(value: Any, old: list[Any], new: list[Any]) -> Any:
    if type(value) is dict:
        return {name: _replaced(item, old, new) for name, item in value.items()}
    if type(value) is Send:
        value = copy.copy(value)
        value.arg = _replaced(value.arg, old, new)
    elif type(value) is list and value:
        if type(value[0]) is type(old[0]) and value[: len(old)] == old:
            return [*map(copy.copy, new), *value[len(old) :]]
        return [_replaced(item, old, new) for item in value] if type(value[0]) is Send else value
    return value


class ThreadSaver(BaseCheckpointSaver[str]):
    """A LangGraph checkpointer backed by `Threads`.

    `save` is the function that writes the AIP agent's checkpoint. `attempt` is the idempotency key of the current call.

    `check` is called before saving. It raises the error that ended the turn, if there is one. A node may have caught that error
    and returned its text as a result. That result must not be saved, because the next attempt has to repeat the node.

    In a chat, the graph sees the conversation's id as its thread id. But each turn's thread is stored separately, under the
    name `thread`. `earlier` holds the messages of the previous turns. Every attempt receives them again, so checkpoints store
    only a marker in their place.
    """

    def __init__(
        self,
        threads: Threads,
        attempt: str,
        save: Callable[[Any], Awaitable[None]],
        check: Callable[[], None] = lambda: None,
        thread: str = "",
        earlier: Sequence[BaseMessage] = (),
    ) -> None:
        super().__init__(serde=_WithoutEarlier(earlier) if earlier else None)
        self._thread = thread
        self._threads = threads
        self._attempt = attempt
        self._save = save
        self._check = check

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        where = config["configurable"]
        namespace = where.get("checkpoint_ns", "")
        record = self._threads.of(self._thread or where["thread_id"]).get(namespace)
        if record is None or where.get("checkpoint_id") not in (None, record["id"]):
            return None
        return CheckpointTuple(
            config=_config(where["thread_id"], namespace, record["id"]),
            checkpoint=self.serde.loads_typed(tuple(record["checkpoint"])),
            metadata=self.serde.loads_typed(tuple(record["metadata"])),
            parent_config=_config(where["thread_id"], namespace, record["parent"])
            if record["parent"]
            else None,
            pending_writes=[
                (task, channel, self.serde.loads_typed(tuple(value)))
                for task, channel, value, _ in record["writes"].values()
            ],
        )

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        """Yield only the latest checkpoint, since older ones are not kept."""
        latest = None if config is None or before is not None else await self.aget_tuple(config)
        if latest is not None and (limit is None or limit > 0):
            metadata: Any = latest.metadata
            if all(metadata.get(name) == value for name, value in (filter or {}).items()):
                yield latest

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        self._check()
        where = config["configurable"]
        thread, namespace = where["thread_id"], where.get("checkpoint_ns", "")
        namespaces = self._threads.of(self._thread or thread)
        if not namespace:
            # A root step has ended, so drop the subgraphs that ran in it. Their namespaces contain a task id after ":".
            for ended in [name for name in namespaces if ":" in name]:
                del namespaces[ended]
        namespaces[namespace] = {
            "id": checkpoint["id"],
            "parent": where.get("checkpoint_id"),
            "attempt": self._attempt,
            "checkpoint": self.serde.dumps_typed(checkpoint),
            "metadata": self.serde.dumps_typed(get_checkpoint_metadata(config, metadata)),
            "writes": {},
        }
        await self._save(self._threads.to_state())
        return _config(thread, namespace, checkpoint["id"])

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self._check()
        where = config["configurable"]
        record = self._threads.of(self._thread or where["thread_id"]).get(where.get("checkpoint_ns", ""))
        if record is None or record["id"] != where["checkpoint_id"]:
            return  # The step is over, and its checkpoint holds these writes already.
        record["attempt"] = self._attempt
        for position, (channel, value) in enumerate(writes):
            index = WRITES_IDX_MAP.get(channel, position)
            key = f"{task_id}/{index}"
            if index < 0 or key not in record["writes"]:
                record["writes"][key] = (task_id, channel, self.serde.dumps_typed(value), task_path)
        await self._save(self._threads.to_state())

    async def adelete_thread(self, thread_id: str) -> None:
        self._threads.drop(thread_id)
        await self._save(self._threads.to_state())

    # A synchronous graph inside a tool or node inherits this checkpointer, and calls these methods from a worker thread.

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return current_turn_limits().from_thread(self.aget_tuple(config))

    def put(self, *given: Any, **options: Any) -> RunnableConfig:
        return current_turn_limits().from_thread(self.aput(*given, **options))

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        current_turn_limits().from_thread(self.aput_writes(config, writes, task_id, task_path))

    def get_next_version(self, current: str | None, channel: None) -> str:
        """Return the next channel version. Versions sort as text, and only one writer creates them."""
        return f"{int((current or '0').partition('.')[0]) + 1:032}"


def _config(thread: str, namespace: str, checkpoint: str) -> RunnableConfig:
    where = {"thread_id": thread, "checkpoint_ns": namespace, "checkpoint_id": checkpoint}
    return {"configurable": where}
