"""Makes a LangGraph graph durable when it runs inside durable work. The graph needs no checkpointer.

AIP records each task of a graph as a step, with the task's writes as the result. A retry runs the graph again from its input. A
finished node then returns its recorded writes without running. An unfinished node runs again, and its recorded calls are
replayed. This also holds for graphs nested inside nodes and tools, and for every kind of channel.

    a node ends with                     what is recorded
    writes, or a command to its parent   the writes, the command, and its changes to the state in place
    its own interrupt                    the interrupt; once it is answered, the node runs a second time, as in LangGraph
    the interrupt of a nested graph      nothing: a replay runs the node again, up to that graph

An interrupt may request the review of a tool call. AIP sends that request to an approver (`langgraph_interrupts.py`). Any other
interrupt goes to the code that started the graph, or to the caller of the adapted agent.

If the author gave the graph a checkpointer, LangGraph writes to it as usual. A replay starts from the same checkpoint as the
first attempt (`langgraph_rewind.py`).

Source: Temporal's plugin for LangGraph runs each node as an activity.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any

from ...errors import UsageError
from ...models.input.model_tools import digest
from ...runtime.durable.recorder import StepsDiverged
from ...runtime.durable.step_request import NODE, READ_IN_STEPS
from ...runtime.turns.object_forms import is_authors
from ...runtime.turns.tool_functions import CodeOf
from ..calls.recorded_call import SEND
from ..calls.turn_limits import TurnLimits, governed_turn, timeless_digest
from ..calls.turn_loop import CutOff
from . import langgraph_by_hand as by_hand
from .langchain_hooks import in_order
from .langgraph_rewind import FRESH, RewoundSaver
from .langgraph_run import GRAPH, GraphRun, graph_run

KEEP_IN_PARENT = (
    "compile it without a checkpointer, and keep what it must remember in the state of its parent"
)
_INTERRUPT_ID = re.compile(r"[0-9a-f]{32}")


def install_loops(module: ModuleType) -> None:
    for kind in (module.SyncPregelLoop, module.AsyncPregelLoop):
        kind.__init__ = _wrap_loop_init(kind.__init__, kind is module.SyncPregelLoop)
        kind.after_tick = _wrap_end_of_step(kind.after_tick)


def _wrap_end_of_step(original: Any) -> Any:
    @functools.wraps(original)
    def after_tick(self: Any) -> Any:
        if (graph := graph_run(self.config)) is not None:
            from .langgraph_in_place import restore

            restore(graph)
            graph.replayed_changes, graph.changed_objects = [], {}
        return original(self)

    return after_tick


def _wrap_loop_init(original: Any, is_sync: bool) -> Any:
    @functools.wraps(original)
    def init(self: Any, input: Any, **options: Any) -> None:
        if (turn := governed_turn()) is not None:
            begun = _begun(turn, input, options, is_blocked=is_sync and turn.loop.is_blocked())
            config = options["config"]
            if not is_sync:
                _run_hooks_in_threads(begun.nodes)
            options["config"] = {**config, "configurable": {**config.get("configurable", {}), GRAPH: begun}}
            if begun.is_recorded and options["checkpointer"] and not hasattr(options["checkpointer"], FRESH):
                options["checkpointer"] = begun.saver = RewoundSaver(turn, options["checkpointer"], "run")
            elif begun.is_recorded and options["checkpointer"]:
                _note_kept_subgraph(
                    begun, options["checkpointer"], config.get("configurable", {}).get("checkpoint_ns", "")
                )
        original(self, input, **options)

    return init


def _note_kept_subgraph(graph: GraphRun, saver: Any, namespace: str) -> None:
    """Warn of a subgraph with `checkpointer=True` under a checkpointer that lasts one attempt. Its namespace names no task."""
    if namespace and ":" not in namespace:
        visited = vars(saver).setdefault("aip_visited", set())
        graph.is_revisited = namespace in visited
        visited.add(namespace)
        graph.run.turn.ctx.log.warning(
            "a subgraph with checkpointer=True loses its state at each wait and turn; %s", KEEP_IN_PARENT
        )


def _begun(turn: TurnLimits, given: Any, options: dict[str, Any], *, is_blocked: bool) -> GraphRun:
    runtime, store = options["config"].get("configurable", {}).get("__pregel_runtime"), options["store"]
    in_memory = getattr(store, "_data", None) if type(store).__name__ == "InMemoryStore" else None
    is_recorded = turn.is_recorded and not is_blocked and not (turn.keeps_threads and turn.running is None)
    key = place = ""
    if options["checkpointer"]:  # Only a thread can be resumed.
        from .langgraph_tools import task_ids

        turn.keys.graph_tasks = task_ids
    if is_recorded:
        if isinstance(answers := getattr(given, "resume", None), dict) and all(
            map(_is_interrupt_id, answers)
        ):
            given = [*answers.values()]
        branch = turn.branch()
        input_hash = timeless_digest(given)
        key = f"{input_hash}-{turn.keys.count(f'graph.{input_hash}.{branch}')[1]}"
        place = digest(turn.keys.numbered(f"graph.{branch}"), {})
    outer = graph_run(options["config"])
    return GraphRun(
        turn.run(
            getattr(runtime, "context", None),
            in_memory,
            _own_handlers(options["config"]),
            configurable=options["config"].get("configurable", {}),
        ),
        key,
        place,
        is_recorded,
        options["nodes"],
        options["specs"],
        getattr(options["stream"], "modes", ()),
        turn.is_adapted or bool(turn.keys.scope().name),
        outer.bubbling if outer else set(),
    )


def _own_handlers(config: Any) -> list[Any]:
    """Return the application's own callback handlers. A replayed node does not call them."""
    handlers = getattr(callbacks := config.get("callbacks"), "handlers", callbacks) or ()
    return [handler for handler in handlers if is_authors(type(handler).__module__)]


def _run_hooks_in_threads(nodes: Any) -> None:
    """Run a middleware's synchronous hooks in threads, as LangGraph does for other nodes, since they may call a model."""
    for bound in (node.bound for node in nodes.values()):
        if getattr(bound, "func", None) and getattr(bound, "afunc", ...) is None:
            bound.afunc = functools.partial(_in_thread, bound.func)


async def _in_thread(function: Any, /, *given: Any, **options: Any) -> Any:
    if governed_turn() is None:
        return function(*given, **options)
    return await asyncio.to_thread(function, *given, **options)


def _is_interrupt_id(key: Any) -> bool:
    return isinstance(key, str) and bool(_INTERRUPT_ID.fullmatch(key))


# Nodes ------------------------------------------------------------------------------------------------------------------


def install_nodes(module: ModuleType) -> None:
    run, arun = module.run_with_retry, module.arun_with_retry

    def run_with_retry(task: Any, *given: Any, **options: Any) -> Any:
        if (graph := graph_run(task.config)) is None:
            return run(task, *given, **options)
        with _sending(graph.run.turn, task), _still_cut_off():
            if not graph.is_recorded:
                calls, turn = by_hand.open_calls(graph, task), graph.run.turn
                with graph.run.entered(), turn.unchanged_context(), by_hand.watched(graph, task, calls):
                    if calls and not turn.loop.is_blocked():
                        turn.from_thread(by_hand.before(graph, task, calls))
                    return run(task, *given, **options)
            return graph.run.turn.loop.around(
                lambda: run(task, *given, **options), lambda later: _node(graph, task, later)
            )

    async def arun_with_retry(task: Any, *given: Any, **options: Any) -> Any:
        if (graph := graph_run(task.config)) is None:
            return await arun(task, *given, **options)
        with _sending(graph.run.turn, task):
            if not graph.is_recorded:
                with graph.run.entered(), graph.run.turn.unchanged_context():
                    return await _watched(graph, task, lambda: arun(task, *given, **options))
            return await _node(graph, task, lambda: arun(task, *given, **options))

    module.run_with_retry = functools.wraps(run)(run_with_retry)  # type: ignore[attr-defined]
    module.arun_with_retry = functools.wraps(arun)(arun_with_retry)  # type: ignore[attr-defined]


@contextmanager
def _still_cut_off() -> Iterator[None]:
    """Unwrap and raise a `CutOff`, which tells a thread that the turn has cancelled its call.

    In a synchronous node, LangGraph wraps `CutOff` in an ordinary exception.
    """
    try:
        yield
    except Exception as error:
        if isinstance(error.__cause__, CutOff):
            raise CutOff from None
        raise


@contextmanager
def _sending(turn: TurnLimits, task: Any) -> Iterator[None]:
    """Add a tool's direct writes to graph channels to the record of the tool call.

    Some tools, such as the file tools of deepagents, write to channels as well as returning a result.
    """
    where, around = task.config["configurable"], turn.running
    original = where["__pregel_send"]

    def send(writes: Any) -> None:
        within = turn.running.lineage() if turn.running else iter(())
        for call in itertools.takewhile(lambda outer: outer is not around, within):
            if call.is_tool:
                call.sent += writes
        original(writes)

    where["__pregel_send"], token = send, SEND.set(send)
    try:
        yield
    finally:
        where["__pregel_send"] = original
        with suppress(ValueError):  # `reset` fails if garbage collection runs this in another context.
            SEND.reset(token)


async def _watched(graph: GraphRun, task: Any, run: Callable[[], Awaitable[Any]], execution: int = 1) -> Any:
    if graph.saver is not None:
        graph.saver.go_on()
    calls = by_hand.open_calls(graph, task)
    with by_hand.watched(graph, task, calls):
        if calls:
            await graph.run.turn.on_loop(by_hand.before(graph, task, calls, execution))
        async with in_order(graph.run.turn, by_hand.sent_tool(graph, task)):
            return await run()


async def _node(graph: GraphRun, task: Any, run: Callable[[], Awaitable[Any]]) -> Any:
    from .langgraph_in_place import InPlaceChanges
    from .langgraph_interrupts import answer_here, is_answered_here
    from .langgraph_nodes import Execution

    turn = graph.run.turn
    where = {"step": task.config["metadata"].get("langgraph_step"), "path": repr(task.path)}
    name, scope = (f"{task.name[:60]}.{digest(part, where)[:12]}" for part in (graph.key, graph.place))
    shared, changes = [CodeOf(task.proc)], InPlaceChanges(graph, task)
    with graph.run.entered():
        if not graph.is_checked:
            graph.is_checked = True
            await _check_input(graph)
        for number in itertools.count(1):
            execution = Execution(graph, task, functools.partial(_watched, graph, task, run, number), changes)
            ended = await turn.once(
                name, f"node {task.name}", execution.run, execution.as_read, shared, scope, NODE
            )
            interrupt = await execution.finish(ended)
            if interrupt is None:
                return execution.result
            if len(raised := interrupt.args[0]) != 1 or raised[0].id in graph.bubbling:
                raise interrupt
            if not is_answered_here(raised[0], turn):
                graph.bubbling.add(raised[0].id)
                raise interrupt
            if graph.is_revisited:
                text = "a subgraph with checkpointer=True cannot wait for an answer on its second visit"
                turn.stop(UsageError(text, hint=KEEP_IN_PARENT))
            execution.resume(await turn.on_loop(answer_here(raised[0], turn, f"{scope}.{number}")))
    raise AssertionError


async def _check_input(graph: GraphRun) -> None:
    """Stop the turn if a replay gives the graph a different input than before, since the finished nodes would run again."""
    turn = graph.run.turn

    async def key() -> str:
        return graph.key

    if await turn.once(f"input.{graph.place[:12]}", "the input of a graph", key, str) != graph.key:
        text = "a graph gets another input than in the earlier attempt at this work, and its nodes would run again"
        turn.stop(StepsDiverged(text, hint=READ_IN_STEPS))
