"""Lets a replay read a thread in the author's checkpointer as it was when the first attempt read it (`langgraph_hooks.py`).

A replayed run or update writes its checkpoints again, as a fork that becomes the thread's head. That would hide whatever was
added to the thread since. So each checkpoint names its writer in its metadata. If another writer has the head, a replayed update
is skipped, and a replayed run holds its writes back until one of its nodes really runs.
"""

from __future__ import annotations

import copy
import functools
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

from ...models.input.model_tools import digest
from ...runtime.durable.recorder import StepsDiverged
from ..calls.recorded_call import REFILLED
from ..calls.turn_limits import TurnLimits, governed_turn

FRESH = "aip_is_fresh"  # The name of the attribute that marks a checkpointer as discarded after each attempt.
WRITER = "aip_writer"  # The key in a checkpoint's metadata for the run or update that has written it.
FORK_WARNING = (
    "the thread %r has changed while this graph waited; the graph goes on from its own checkpoint, so the thread's head "
    "will lack those changes; use a thread for one piece of work at a time"
)
_log = logging.getLogger("aip.agent")

Read = Callable[[Any], Awaitable[Any]]


def install(module: ModuleType) -> None:
    """Patch the state methods too, for code that reads or updates a thread before it runs the graph."""
    for name in ("get_state", "aget_state", "bulk_update_state", "abulk_update_state"):
        setattr(module.Pregel, name, _on_rewound(getattr(module.Pregel, name), name))


class _UpdatedBefore(Exception):
    """An earlier attempt has made this update. The argument is the config of the checkpoint that it wrote."""


def _on_rewound(original: Any, name: str) -> Any:
    def graph_for(graph: Any) -> Any:
        turn, saver = governed_turn(), graph.checkpointer
        if turn is None or not turn.is_recorded or (turn.is_adapted and turn.running is None):
            return graph
        if saver in (None, True, False) or hasattr(saver, FRESH):
            return graph
        # A synchronous call may be blocking the turn's event loop, and then its read cannot be recorded. A replay may then read
        # a different state. AIP detects that if it changes the input of the next graph run.
        if not name.startswith("a") and turn.loop.is_blocked():
            return graph
        graph = copy.copy(graph)
        graph.checkpointer = RewoundSaver(turn, saver, "update" if "update" in name else "read")
        return graph

    def method(self: Any, *given: Any, **options: Any) -> Any:
        try:
            return original(graph_for(self), *given, **options)
        except _UpdatedBefore as done:
            return done.args[0]

    async def async_method(self: Any, *given: Any, **options: Any) -> Any:
        try:
            return await method(self, *given, **options)
        except _UpdatedBefore as done:
            return done.args[0]

    return functools.wraps(original)(async_method if name.startswith("a") else method)


class RewoundSaver:
    """Wraps a checkpointer for one `use` ("read", "update" or "run"), which starts from the first attempt's checkpoint.

    Only the first read is changed. Once a use has written to the thread, the attempt's later uses read the latest checkpoint.
    """

    def __init__(self, turn: TurnLimits, saver: Any, use: str) -> None:
        self._turn, self._saver, self._use = turn, saver, use
        self._is_first, self._writer = True, ""
        self._overtaken: tuple[Any] | None = None  # This holds the thread's id while writes are held back.
        self._writes: deque[tuple[str, tuple[Any, ...], dict[str, Any]]] = deque()
        # LangGraph reads the signatures of these methods.
        for name, write in (("put_writes", self._write), ("aput_writes", self._awrite)):
            setattr(self, name, functools.wraps(getattr(saver, name))(functools.partial(write, "put_writes")))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._saver, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._saver)

    def go_on(self) -> None:
        """Release the writes that were held back, because a node is about to run."""
        if self._overtaken:
            _log.warning(FORK_WARNING, *self._overtaken)
            self._overtaken = None

    async def aget_tuple(self, config: Any) -> Any:
        async def written(query: Any) -> Any:
            return next(
                iter([saved async for saved in self._saver.alist(query[0], filter=query[1], limit=1)]), None
            )

        if self._is_plain(config):
            return await self._saver.aget_tuple(config)
        return await self._start(config, self._saver.aget_tuple, written)

    def get_tuple(self, config: Any) -> Any:
        if self._is_plain(config) or (
            config["configurable"].get("checkpoint_id") and self._turn.loop.is_blocked()
        ):
            return self._saver.get_tuple(config)
        reads: list[Callable[[], Any]] = []

        def written(query: Any) -> Any:
            return next(iter([*self._saver.list(query[0], filter=query[1], limit=1)]), None)

        def work(later: Callable[[], Awaitable[Any]]) -> Any:
            def in_caller(read: Callable[[Any], Any], argument: Any) -> Awaitable[Any]:
                reads.append(lambda: read(argument))
                return later()

            return self._start(
                config, *(functools.partial(in_caller, read) for read in (self._saver.get_tuple, written))
            )

        return self._turn.loop.around(lambda: reads.pop()(), work)  # noqa: PLW0108 - `reads` fills later

    def _is_plain(self, config: Any) -> bool:
        is_named = config["configurable"].get("checkpoint_id")
        return not self._is_first or bool(is_named and (self._writer or self._use == "read"))

    async def _start(self, config: Any, get: Read, written: Read) -> Any:
        """Return the checkpoint from which this use starts, and find out whether it may write."""
        turn, where = self._turn, {"checkpoint_ns": "", **config["configurable"]}
        named = where.pop("checkpoint_id", None)
        self._is_first = bool(named)
        thread = id(self._saver), where.get("thread_id"), where["checkpoint_ns"]
        is_known = thread in turn.threads
        latest = await get({**config, "configurable": where} if named else config)
        is_replay = not named

        async def first_read() -> list[Any]:
            nonlocal is_replay
            is_replay = False
            return _mark(latest)

        recorded = [named] if named else await turn.once("thread", "the thread of a graph", first_read, list)
        if self._use != "read":
            if is_replay and latest is None and not recorded:
                _log.warning(REFILLED, "thread", thread[1])
            number = turn.keys.count(f"thread.{digest(repr(thread[1:]), {'from': recorded[:1]})}")
            self._writer = digest(turn.ctx.idempotency_key, {"use": number})
            is_moved = latest is not None and [latest.checkpoint["id"]] != recorded[:1]
            if is_moved and not is_known and latest.metadata.get(WRITER) != self._writer:
                try:
                    own = await written(({"configurable": where}, {WRITER: self._writer}))
                except NotImplementedError:  # A checkpointer need not be able to list its checkpoints.
                    own = None
                    if not named:
                        _log.warning(FORK_WARNING, thread[1])
                if own and self._use == "update":
                    raise _UpdatedBefore(own.config)
                self._overtaken = (thread[1],) if own else None
            if not (self._overtaken or named):
                turn.threads.add(thread)
        if named:
            return await get(config)
        if is_known or recorded == _mark(latest):
            return latest
        saved = recorded and await get({"configurable": {**where, "checkpoint_id": recorded[0]}})
        if recorded and not saved:
            text = f"the thread {where.get('thread_id')!r} has lost the checkpoint from which this work began"
            turn.stop(
                StepsDiverged(text, hint="compile the graph with a checkpointer that outlives its process")
            )
        return (
            saved._replace(pending_writes=[w for w in saved.pending_writes if list(w[:2]) in recorded[1]])
            if saved
            else None
        )

    def put(self, config: Any, checkpoint: Any, metadata: Any, versions: Any) -> Any:
        return self._write("put", config, checkpoint, {WRITER: self._writer, **metadata}, versions)

    async def aput(self, config: Any, checkpoint: Any, metadata: Any, versions: Any) -> Any:
        return await self._awrite("put", config, checkpoint, {WRITER: self._writer, **metadata}, versions)

    def _write(self, method: str, /, *given: Any, **options: Any) -> Any:
        if not (self._overtaken or self._writes):
            return getattr(self._saver, method)(*given, **options)
        self._writes.append((method, given, options))
        with suppress(IndexError):  # Several threads may empty the queue.
            while not self._overtaken:
                method, given, options = self._writes.popleft()
                getattr(self._saver, method)(*given, **options)
        return None

    async def _awrite(self, method: str, /, *given: Any, **options: Any) -> Any:
        if not (self._overtaken or self._writes):
            return await getattr(self._saver, f"a{method}")(*given, **options)
        self._writes.append((method, given, options))
        while self._writes and not self._overtaken:
            method, given, options = self._writes.popleft()
            await getattr(self._saver, f"a{method}")(*given, **options)
        return None


def _mark(latest: Any) -> list[Any]:
    """Return a checkpoint's id, and the task and channel of each of its pending writes."""
    writes = [list(write[:2]) for write in (latest and latest.pending_writes) or ()]
    return [] if latest is None else [latest.checkpoint["id"], writes]
