"""A LangGraph graph as an AIP agent.

    from aip.adapters import langgraph

    def build(model, tools):                                   # called when the agent starts
        return create_react_agent(model, tools)

    researcher = langgraph.agent_of(build, tools=["library.book.find"])

`ask` runs the graph, and records each node as a durable step (`langgraph_hooks.py`). If a later call may need to continue the
graph, AIP saves a LangGraph thread instead. The thread is stored in the agent's checkpoint (`langgraph_checkpointer.py`) or in
the author's checkpointer. In both cases a retry skips the finished nodes.

A graph that waits for a person (`interrupt`) ends its turn: `invoke` returns the question, which the caller can show, and
`resume` continues the graph. In between, nothing runs and nothing is charged. In a chat, a durable message or a task, `ask`
sends the question directly to the person (`langgraph_interrupts.py`). A chat is one LangGraph thread (`langgraph_state.py`),
and its answers are streamed (`langgraph_stream.py`).
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Any

from ..agent import Approval, Context, capability
from ..agent.folders import workspace_of
from ..base.ids import WORKSPACE
from ..errors import UsageError
from ..runtime.guard.conversations import conversation_owner
from ..runtime.transcripts.transcript import REHEARSAL
from .adapted_agent import AdaptedAgent, OwnModel, ReportedUsage, adapted_class
from .calls.turn_limits import APPROVAL, TurnLimits
from .errors import Misbehaved, StepsExhausted, Table, missing

if TYPE_CHECKING:
    from .langchain.langgraph_model import PlanModel

# The default limit on graph steps. LangGraph counts a model request and its tool calls as two steps.
STEPS = 25
# LangChain's middleware counts the calls for a `run_limit` in these channels, which LangGraph leaves out of checkpoints.
RUN_COUNTS = ("run_model_call_count", "run_tool_call_count")


class LangGraphAgent(AdaptedAgent):
    """An agent that runs a graph of LangGraph."""

    framework = "langgraph"
    packages = ("langgraph", "langchain_core")
    is_one_loop = False
    keeps_conversation = True  # The agent stores its graph's threads.

    @classmethod
    def check_framework_agent(cls) -> None:
        if cls.workspace:
            _expect_workspace_use(cls.framework_agent)

    async def on_start(self, ctx: Context) -> None:
        from .langchain.langgraph_checkpointer import Threads

        await super().on_start(ctx)
        if workspace_of(type(self), self.config.model_dump(exclude_unset=True)):
            _expect_workspace_use(self.framework_agent)
        self._threads = Threads(ctx.restored)
        self._graph: Any = None
        self._graph_tools: Any = None

    @capability(durable=True)
    async def invoke(self, input: Any, ctx: Context, thread: str = "") -> dict[str, Any]:
        """Run the graph: `{"output", "interrupts", "thread"}`. A `thread` that is named keeps its state for the next call."""
        async with self.working(ctx) as (turn, report):
            return await self._outcome(turn, report, input, thread)

    @capability(durable=True)
    async def resume(self, thread: str, answer: Any, ctx: Context) -> dict[str, Any]:
        """Go on with a graph that waits: `answer` is what `interrupt` returns. By interrupt id where several wait."""
        from langgraph.types import Command

        async with self.working(ctx) as (turn, report):
            return await self._outcome(turn, report, Command(resume=answer), thread)

    @capability(durable=True)
    async def stream(self, input: Any, ctx: Context, thread: str = "") -> AsyncGenerator[dict[str, Any]]:
        """Run the graph and stream `{"node", "update"}`, `{"delta"}` of models, `{"custom"}`, and last the answer of `invoke`."""
        async with (
            self.working(ctx) as (turn, report),
            aclosing(self._run(turn, report, input, thread, streamed=True)) as parts,
        ):
            async for part in parts:
                turn.check()
                yield part

    async def answer(self, prompt: str, turn: TurnLimits, report: ReportedUsage) -> Any:
        return [part async for part in self._ask(prompt, turn, report, streamed=False)][-1]["answer"]

    def parts(self, prompt: str, turn: TurnLimits, report: ReportedUsage) -> AsyncGenerator[dict[str, Any]]:
        return self._ask(prompt, turn, report, streamed=True)

    async def _ask(
        self, prompt: str, turn: TurnLimits, report: ReportedUsage, *, streamed: bool
    ) -> AsyncGenerator[dict[str, Any]]:
        """Run a graph whose state is a message list until it answers. A retry streams the saved messages, then continues."""
        from .langchain.langgraph_interrupts import answered, approve_breakpoints, is_review, resumable
        from .langchain.langgraph_model import final_answer, usage_in
        from .langchain.langgraph_state import ChatState
        from .langchain.langgraph_stream import AnswerStream
        from .langchain.langgraph_tools import CALLS_APART, set_calls_apart

        ctx, name = turn.ctx, turn.ctx.idempotency_key
        # A chat, a durable message or a task has no caller to call `resume`, so the agent asks the person itself.
        asks = turn.is_chat or not {"message", "attempt"}.isdisjoint(ctx.labels)
        built = await self._built(turn)
        state, stream = ChatState(built, turn, self.made_at), AnswerStream(built, prompt, turn.is_chat)
        if turn.is_chat and conversation_owner(ctx.agent) and state.has_lasting_values:
            # Later turns of the chat must wait for this turn. If they finished first, this turn's graph state could not be
            # merged with theirs.
            yield {"keeps_order": True}
        graph = built
        is_volatile = not _has_checkpointer(built) or _is_volatile(built)
        # `has_no_thread` must be the same in every attempt, so it must not depend on `asks`. When a direct call waits for
        # approval, it is converted to a durable message. `asks` then changes from false to true.
        has_no_thread = (
            turn.is_chat or _is_volatile(built) or _needs_all_checkpoints(built) or turn.context is not ctx
        )
        turn.keeps_threads = not (turn.is_recorded and is_volatile and has_no_thread)
        if not turn.keeps_threads and (asks or not _has_checkpointer(built)):
            graph, asks = _in_memory(built, turn), True
            turn.asks_caller = True
        elif (
            not _has_checkpointer(built)
            or (asks and is_volatile and not _needs_all_checkpoints(built))
            or REHEARSAL in ctx.labels
        ):
            graph = self._saved(_saving_run_counts(built), turn, name, state.earlier)
        thread = ctx.agent if graph is not built and turn.is_chat and conversation_owner(ctx.agent) else name
        graph = resumable(graph)
        with self._configured(turn, report, thread, [stream] if streamed else []) as config:
            snapshot = await graph.aget_state(config, subgraphs=True)
            graph_input: Any = None
            has_begun = turn.keeps_threads and state.has_begun(snapshot)
            if not has_begun or snapshot.metadata.get(CALLS_APART):
                set_calls_apart(built)
                config["metadata"] = {CALLS_APART: True}
            if has_begun:
                turn.spent.update(usage_in(snapshot.values))
                for part in stream.retold(snapshot):
                    yield part
            else:
                graph_input = await state.begin(graph, config, prompt)
            modes = ["updates", "values", "messages", "custom"] if streamed else ["updates"]
            while graph_input is not None or (
                snapshot.tasks and (asks or all(map(is_review, snapshot.interrupts)))
            ):
                if graph_input is None:
                    await approve_breakpoints(graph, snapshot, turn)
                    graph_input = await answered(snapshot, turn)
                running = graph.astream(
                    graph_input,
                    config,
                    stream_mode=modes,
                    subgraphs=True,
                    durability="sync",
                    **_context(turn),
                )
                async with aclosing(running) as events:
                    async for namespace, mode, event in events:
                        if mode == "updates" and not namespace:
                            await ctx.progress(None, ", ".join(event))
                        if mode == "values" and not namespace and turn.is_chat:
                            yield {"state": state.during(event)}
                        for part in stream.parts(namespace, mode, event):
                            yield part
                graph_input, snapshot = None, await graph.aget_state(config, subgraphs=True)
        answer = final_answer(_outcome_of(graph, snapshot, name))
        if turn.is_chat:
            yield {"state": await state.at_end(graph, snapshot, prompt, answer)}
        self._threads.drop(name)  # The stored copy disappears with the agent's next checkpoint.
        yield {"answer": answer}

    def state(self) -> dict[str, Any]:
        return self._threads.to_state()

    def failures(self) -> Table:
        from langchain_core.exceptions import OutputParserException
        from langgraph.errors import GraphRecursionError

        return {GraphRecursionError: StepsExhausted, OutputParserException: Misbehaved}

    async def _outcome(
        self, turn: TurnLimits, report: ReportedUsage, given: Any, thread: str
    ) -> dict[str, Any]:
        outcome: dict[str, Any] = {}
        async with aclosing(self._run(turn, report, given, thread, streamed=False)) as parts:
            async for part in parts:
                outcome = part
        return outcome

    async def _run(
        self, turn: TurnLimits, report: ReportedUsage, given: Any, thread: str, *, streamed: bool
    ) -> AsyncGenerator[dict[str, Any]]:
        """Run one turn of the graph. Yield its events if `streamed`, and finally its outcome.

        A retry continues from the thread's checkpoint.
        """
        from langgraph.types import Command

        from .calls.turn_limits import timeless_digest
        from .langchain.langgraph_interrupts import resumable
        from .langchain.langgraph_model import stream_parts

        ctx, graph = turn.ctx, await self._built(turn)
        name, turn.keeps_threads = thread or ctx.idempotency_key, True
        graph = graph if _has_checkpointer(graph) else self._saved(graph, turn)
        with self._configured(turn, report, name) as config:
            before = await graph.aget_state(config)
            begun = self._begun(name, ctx.idempotency_key, before)
            if isinstance(given, Command) and not before.interrupts and not begun:
                raise UsageError(
                    f"thread {name!r} is not waiting for an answer", hint="it may have been answered already"
                )
            # `before.tasks` shows whether the graph is unfinished. `before.next` would not do: it is also empty between the end
            # of a step's nodes and that step's checkpoint.
            # A resumed node that has waited for an approval still shows the interrupt that it has passed, and needs its answer.
            if isinstance(given, Command):
                graph, waiting = resumable(graph), timeless_digest([before.config, before.interrupts])
                begun &= waiting != await ctx.step("aip.waiting", str, waiting)
            if not begun or (before.tasks and not before.interrupts):
                modes = ["updates", "messages", "custom"] if streamed else ["updates"]
                running = graph.astream(
                    None if begun else given, config, stream_mode=modes, durability="sync", **_context(turn)
                )
                async with aclosing(running) as events:
                    async for mode, event in events:
                        if mode == "updates":
                            await ctx.progress(None, ", ".join(event))
                        for part in stream_parts(mode, event) if streamed else ():
                            yield part
        after = await graph.aget_state(config)
        if not thread and not after.interrupts:
            self._threads.drop(name)
        yield _outcome_of(graph, after, name)

    @contextmanager
    def _configured(
        self, turn: TurnLimits, report: ReportedUsage, thread: str, callbacks: Sequence[Any] = ()
    ) -> Iterator[Any]:
        """Yield the LangGraph config for a run, and store the run's token usage in `report` afterwards."""
        from langchain_core.callbacks import UsageMetadataCallbackHandler

        from .langchain.langgraph_tools import task_name

        usage = UsageMetadataCallbackHandler()
        if turn.keeps_threads:
            turn.keys.follow(task_name)
        try:
            yield {
                "configurable": {"thread_id": thread},
                "recursion_limit": self._steps_max,
                "callbacks": [usage, *callbacks],
            }
        finally:
            if spent := usage.usage_metadata.values():
                report.tokens = (
                    sum(used["input_tokens"] for used in spent),
                    sum(used["output_tokens"] for used in spent),
                )

    def _begun(self, thread: str, attempt: str, before: Any) -> bool:
        """Return whether an earlier attempt of this call has already started the graph in `thread`.

        `attempt` is the call's idempotency key, and `before` is the thread's current state. The graph may have finished since.
        """
        if thread == attempt:
            return before.metadata is not None  # Only this call uses the thread, so a checkpoint is proof.
        return self._threads.attempt(thread) == attempt

    async def _built(self, turn: TurnLimits) -> Any:
        """Return the author's graph, building it first if the author supplied a function."""
        from langgraph.pregel import Pregel

        from .langchain.langgraph_model import PlanModel, tools_of

        # Rebuild the graph whenever the tools change, such as when a server goes down or comes back.
        if self._graph is None or turn.tools != self._graph_tools:
            self._graph, self._graph_tools = self.framework_agent, turn.tools
            if not isinstance(self._graph, Pregel):
                self._graph = type(self).framework_agent(PlanModel(), tools_of(turn.tools))
                if inspect.isawaitable(self._graph):
                    self._graph = await self._graph
                _expect_graph(self._graph)
        return self._graph

    def _saved(self, graph: Any, turn: TurnLimits, thread: str = "", earlier: Sequence[Any] = ()) -> Any:
        """Return a copy of `graph` whose checkpointer stores the LangGraph threads in the AIP agent's own checkpoint."""
        from .langchain.langgraph_checkpointer import ThreadSaver

        if _needs_all_checkpoints(graph):
            raise UsageError(
                "a DeltaChannel needs all checkpoints of its thread, and AIP keeps the latest one only",
                hint="call `ask`, compile the graph with a checkpointer of its own, or use a plain reducer",
            )
        ctx = turn.ctx
        saver = ThreadSaver(
            self._threads, ctx.idempotency_key, functools.partial(self.save, ctx), turn.check, thread, earlier
        )
        return graph.copy({"checkpointer": saver})


def _saving_run_counts(graph: Any) -> Any:
    """Return a copy of the graph whose checkpoints have the `RUN_COUNTS`, since a retry continues the same run."""
    from langgraph.channels import LastValue

    counts = {name: LastValue[Any](object, name) for name in RUN_COUNTS if name in graph.channels}
    return graph.copy({"channels": {**graph.channels, **counts}})


def _in_memory(graph: Any, turn: TurnLimits) -> Any:
    """Return a copy of the graph whose thread lives in memory and ends with this attempt."""
    from langgraph.checkpoint.memory import InMemorySaver

    from .langchain.langgraph_checkpointer import Threads, ThreadSaver
    from .langchain.langgraph_rewind import FRESH
    from .langchain.langgraph_serializer import ExactSerializer

    async def unsaved(_: Any) -> None:
        pass

    saver = (
        InMemorySaver() if _needs_all_checkpoints(graph) else ThreadSaver(Threads(), "", unsaved, turn.check)
    )
    saver.serde = ExactSerializer.in_memory()
    setattr(saver, FRESH, True)
    return graph.copy({"checkpointer": saver})


def _context(turn: TurnLimits) -> dict[str, Any]:
    return {} if turn.context is turn.ctx else {"context": turn.context}


def _outcome_of(graph: Any, snapshot: Any, thread: str) -> dict[str, Any]:
    from .langchain.langgraph_model import output_values, plain_values

    interrupts = [{"id": item.id, "value": plain_values(item.value)} for item in snapshot.interrupts]
    return {"output": output_values(graph, snapshot.values), "interrupts": interrupts, "thread": thread}


def _has_checkpointer(graph: Any) -> bool:
    return graph.checkpointer not in (None, True, False)


def _needs_all_checkpoints(graph: Any) -> bool:
    graphs = graph, *dict(graph.get_subgraphs(recurse=True)).values()
    kinds = (type(channel) for g in graphs for channel in getattr(g, "channels", {}).values())
    return any(
        base.__name__ in ("DeltaChannel", "TranscriptChannel") for kind in kinds for base in kind.__mro__
    )


def _is_volatile(graph: Any) -> bool:
    """Return whether the graph's checkpointer is in memory, and so loses a waiting thread when the process exits."""
    from langgraph.checkpoint.memory import InMemorySaver

    return type(graph.checkpointer) is InMemorySaver


def agent_of(
    graph: Any,
    *,
    model: str | None = "writer",
    tools: Sequence[str | Callable[..., Any]] = (),
    steps_max: int = STEPS,
    context: Callable[[Context], Any] | None = None,
    own_model: OwnModel | None = None,
    name: str = "",
    approval: Approval = APPROVAL,
    workspace: bool = False,
    api_version: str | None = None,
) -> type[LangGraphAgent]:
    """Return an AIP agent class that runs a graph. A plan refers to the class as `use: "module:name"`.

    Args:
        graph: A compiled graph, or a function of `model` and `tools` that returns one.
        model: The name of one of the plan's `models`. None lets the code use models of its own, which needs `own_model`.
        tools: More tools: functions, capabilities such as `library.book.find`, or MCP servers such as `tools.git`.
        steps_max: The limit on the steps of a run (25), in place of `recursion_limit`. A model request and its tool calls
            are two steps.
        context: A function that makes the value of the graph's `context_schema` from the turn's `aip.Context`.
        own_model: With `model=None`, the usage limit for one run, and the prices.
        name: The basis of the agent's type name; by default the name of the graph or the function.
        approval: The people who decide the framework's approval requests; by default `role:operator`.
        workspace: Adds the tools of a workspace: `run`, `read`, `write`, `edit` and `share`. A compiled graph takes no tools,
            so it needs its own access to the workspace, such as `aip.adapters.deepagents.WorkspaceBackend`.
        api_version: Optional. Its only value is `aip/v3`, which changes nothing.
    """
    try:
        from langgraph.pregel import Pregel
    except ImportError as error:
        raise missing("langgraph") from error
    builds = not isinstance(graph, Pregel) and inspect.isroutine(graph)
    if not builds:
        _expect_graph(graph)
    named = name or (graph.__name__ if builds else graph.get_name())
    return adapted_class(
        LangGraphAgent,
        staticmethod(graph) if builds else graph,
        named,
        (inspect.getdoc(graph) or "") if builds else "",
        model=model,
        tools=tuple(tools),
        steps_max=steps_max,
        context=context,
        own_model=own_model,
        approval=approval,
        workspace=workspace,
        api_version=api_version,
    )


def plan_model() -> PlanModel:
    """Return a LangChain chat model that calls the plan model configured for the current agent."""
    from .langchain.langgraph_model import PlanModel

    return PlanModel()


def _expect_workspace_use(graph: Any) -> None:
    """Refuse a compiled graph that does not appear to use the workspace, since tools cannot be added to it."""
    from langgraph.pregel import Pregel

    from ..runtime.turns.reachability import is_tool, reach_of
    from .langchain.langchain_hooks import is_of_workspace

    if not isinstance(graph, Pregel):
        return
    graphs = graph, *dict(graph.get_subgraphs(recurse=True)).values()
    bound = [node.bound for g in graphs for node in getattr(g, "nodes", {}).values()]
    tools = [tool for runnable in bound for tool in getattr(runnable, "tools_by_name", {}).values()]
    if any(map(is_of_workspace, tools)):
        return
    for reach in map(reach_of, (*bound, *tools)):
        if WORKSPACE in reach.words or any(
            is_of_workspace(obj) if is_tool(obj) else type(obj).__name__ == "WorkspaceBackend"
            for obj in reach.objects.values()
        ):
            return
    raise UsageError(
        "`workspace=True` has no effect: a compiled graph cannot be given the tools of a workspace",
        hint="give agent_of a function of `model` and `tools` that returns the graph, "
        "or give a deep agent `backend=aip.adapters.deepagents.WorkspaceBackend()`",
    )


def _expect_graph(graph: Any) -> None:
    from langgraph.pregel import Pregel

    if not isinstance(graph, Pregel):
        raise UsageError(
            f"agent_of takes a compiled graph, not {type(graph).__name__}",
            hint="give `builder.compile()`, or a function of model and tools that returns it",
        )
