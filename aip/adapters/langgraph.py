"""A LangGraph graph as an AIP agent.

    from aip.adapters import langgraph

    def build(model, tools):                                   # once per activation; or a compiled graph
        return create_react_agent(model, tools)

    researcher = langgraph.agent_of(build, tools=["library.book.find"])

`ask` runs the graph with its nodes as steps (`langgraph_hooks.py`). A run that another call may go on with has a thread instead,
which lives in the agent's checkpoint (`langgraph_checkpointer.py`) or in the author's checkpointer. A retry continues after the
finished nodes in both cases.

A graph that waits for a person (`interrupt`) ends its turn: `invoke` returns its question, for a gate to show, and `resume`
continues it. Between the two nothing runs and nothing is paid for. In a chat, a message or a task, `ask` puts that question
itself (`langgraph_interrupts.py`). A chat is one thread (`langgraph_state.py`), and shows the answer (`langgraph_stream.py`).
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
from .adapted_agent import AdaptedAgent, OwnModel, Report, adapted_class
from .errors import Misbehaved, StepsExhausted, Table, missing
from .turn_limits import APPROVAL, TurnLimits

if TYPE_CHECKING:
    from .langgraph_model import PlanModel

STEPS = 25  # Steps of a graph, as LangGraph counts them: a question to a model and its tool calls are two.


class LangGraphAgent(AdaptedAgent):
    """An agent that runs a graph of LangGraph."""

    framework = "langgraph"
    packages = ("langgraph", "langchain_core")
    is_one_loop = False
    keeps_conversation = True  # Its threads.

    @classmethod
    def check_framework_agent(cls) -> None:
        if cls.workspace:
            _expect_workspace_use(cls.framework_agent)

    async def on_start(self, ctx: Context) -> None:
        from .langgraph_checkpointer import Threads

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
    async def stream(
        self, input: Any, ctx: Context, thread: str = ""
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Run the graph and stream `{"node", "update"}`, `{"delta"}` of models, `{"custom"}`, and last the answer of `invoke`."""
        async with (
            self.working(ctx) as (turn, report),
            aclosing(self._run(turn, report, input, thread, streamed=True)) as parts,
        ):
            async for part in parts:
                turn.check()
                yield part

    async def answer(self, prompt: str, turn: TurnLimits, report: Report) -> Any:
        return [part async for part in self._ask(prompt, turn, report, streamed=False)][-1]["answer"]

    def parts(self, prompt: str, turn: TurnLimits, report: Report) -> AsyncGenerator[dict[str, Any], None]:
        return self._ask(prompt, turn, report, streamed=True)

    async def _ask(
        self, prompt: str, turn: TurnLimits, report: Report, *, streamed: bool
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Run a graph of messages up to its answer. A repeated attempt tells again what its thread has, and goes on."""
        from .langgraph_interrupts import answered, approve_breakpoints, is_review, resumable
        from .langgraph_model import final_answer, usage_in
        from .langgraph_state import ChatState
        from .langgraph_stream import AnswerStream
        from .langgraph_tools import CALLS_APART, set_calls_apart

        ctx, name = turn.ctx, turn.ctx.idempotency_key
        asks = turn.is_chat or not {"message", "attempt"}.isdisjoint(
            ctx.labels
        )  # Nobody could call `resume`.
        built = await self._built(turn)
        state, stream = ChatState(built, turn, self.made_at), AnswerStream(built, prompt, turn.is_chat)
        if turn.is_chat and conversation_owner(ctx.agent) and state.has_lasting_values:
            yield {"keeps_order": True}  # The values of a late turn cannot be merged with newer ones.
        graph = built
        is_volatile = not _has_checkpointer(built) or _forgets(built)
        # Not by `asks`: a call that waits for an approval goes on as a message.
        has_no_thread = (
            turn.is_chat or _forgets(built) or _needs_all_checkpoints(built) or turn.context is not ctx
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
            graph = self._saved(built, turn, name, state.earlier)
        thread = ctx.agent if graph is not built and turn.is_chat and conversation_owner(ctx.agent) else name
        graph = resumable(graph)
        with self._configured(turn, report, thread, [stream] if streamed else []) as config:
            now = await graph.aget_state(config, subgraphs=True)
            given: Any = None
            has_begun = turn.keeps_threads and state.has_begun(now)
            if not has_begun or now.metadata.get(CALLS_APART):
                set_calls_apart(built)
                config["metadata"] = {CALLS_APART: True}
            if has_begun:
                turn.spent.update(usage_in(now.values))
                for part in stream.retold(now):
                    yield part
            else:
                given = await state.begin(graph, config, prompt)
            modes = ["updates", "values", "messages", "custom"] if streamed else ["updates"]
            while given is not None or (now.tasks and (asks or all(map(is_review, now.interrupts)))):
                if given is None:
                    await approve_breakpoints(graph, now, turn)
                    given = await answered(now, turn)
                running = graph.astream(
                    given, config, stream_mode=modes, subgraphs=True, durability="sync", **_context(turn)
                )
                async with aclosing(running) as events:
                    async for namespace, mode, event in events:
                        if mode == "updates" and not namespace:
                            await ctx.progress(None, ", ".join(event))
                        if mode == "values" and not namespace and turn.is_chat:
                            yield {"state": state.during(event)}
                        for part in stream.parts(namespace, mode, event):
                            yield part
                given, now = None, await graph.aget_state(config, subgraphs=True)
        answer = final_answer(_outcome_of(graph, now, name))
        if turn.is_chat:
            yield {"state": await state.at_end(graph, now, prompt, answer)}
        self._threads.drop(name)  # From memory; from the journal with the next checkpoint.
        yield {"answer": answer}

    def state(self) -> dict[str, Any]:
        return self._threads.to_state()

    def failures(self) -> Table:
        from langchain_core.exceptions import OutputParserException
        from langgraph.errors import GraphRecursionError

        return {GraphRecursionError: StepsExhausted, OutputParserException: Misbehaved}

    async def _outcome(self, turn: TurnLimits, report: Report, given: Any, thread: str) -> dict[str, Any]:
        outcome: dict[str, Any] = {}
        async with aclosing(self._run(turn, report, given, thread, streamed=False)) as parts:
            async for part in parts:
                outcome = part
        return outcome

    async def _run(
        self, turn: TurnLimits, report: Report, given: Any, thread: str, *, streamed: bool
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Run one turn of the graph: give its events where `streamed`, and its outcome last.

        A repeated attempt goes on from the thread's checkpoint.
        """
        from langgraph.types import Command

        from .langgraph_model import stream_parts

        ctx, graph = turn.ctx, await self._built(turn)
        name, turn.keeps_threads = thread or ctx.idempotency_key, True
        graph = graph if _has_checkpointer(graph) else self._saved(graph, turn)
        with self._configured(turn, report, name) as config:
            before = await graph.aget_state(config)
            begun = self._begun(name, ctx.idempotency_key, before)
            if isinstance(given, Command) and not before.interrupts and not begun:
                raise UsageError(
                    f"thread {name!r} does not wait for an answer", hint="was it given one before?"
                )
            # Not `next`: that is also empty between the results of a step's nodes and the checkpoint of the step.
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
        self, turn: TurnLimits, report: Report, thread: str, callbacks: Sequence[Any] = ()
    ) -> Iterator[Any]:
        """The configuration of a run, whose usage is reported."""
        from langchain_core.callbacks import UsageMetadataCallbackHandler

        from .langgraph_tools import task_name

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
        """Whether an attempt at this piece of work has begun before: it was cut off, or finished."""
        if thread == attempt:
            return before.metadata is not None  # The thread belongs to this work alone.
        return self._threads.attempt(thread) == attempt

    async def _built(self, turn: TurnLimits) -> Any:
        """The author's graph."""
        from langgraph.pregel import Pregel

        from .langgraph_model import PlanModel, tools_of

        # A graph that the author's function has made is made again when a server's tools have gone or come back.
        if self._graph is None or turn.tools != self._graph_tools:
            self._graph, self._graph_tools = self.framework_agent, turn.tools
            if not isinstance(self._graph, Pregel):
                self._graph = type(self).framework_agent(PlanModel(), tools_of(turn.tools))
                if inspect.isawaitable(self._graph):
                    self._graph = await self._graph
                _expect_graph(self._graph)
        return self._graph

    def _saved(self, graph: Any, turn: TurnLimits, thread: str = "", earlier: Sequence[Any] = ()) -> Any:
        """The graph with its threads in the agent's checkpoint."""
        from .langgraph_checkpointer import ThreadSaver

        if _needs_all_checkpoints(graph):
            raise UsageError(
                "a DeltaChannel needs all checkpoints of its thread, and AIP keeps the latest",
                hint="call `ask`, compile the graph with a checkpointer of its own, or use a plain reducer",
            )
        ctx = turn.ctx
        saver = ThreadSaver(
            self._threads, ctx.idempotency_key, functools.partial(self.save, ctx), turn.check, thread, earlier
        )
        return graph.copy({"checkpointer": saver})


def _in_memory(graph: Any, turn: TurnLimits) -> Any:
    """The graph with a thread that ends with this attempt."""
    from langgraph.checkpoint.memory import InMemorySaver

    from .langgraph_checkpointer import Threads, ThreadSaver
    from .langgraph_rewind import FRESH

    async def unsaved(_: Any) -> None:
        pass

    saver = (
        InMemorySaver() if _needs_all_checkpoints(graph) else ThreadSaver(Threads(), "", unsaved, turn.check)
    )
    setattr(saver, FRESH, True)
    return graph.copy({"checkpointer": saver})


def _context(turn: TurnLimits) -> dict[str, Any]:
    return {} if turn.context is turn.ctx else {"context": turn.context}


def _outcome_of(graph: Any, snapshot: Any, thread: str) -> dict[str, Any]:
    from .langgraph_model import output_values, plain_values

    interrupts = [{"id": one.id, "value": plain_values(one.value)} for one in snapshot.interrupts]
    return {"output": output_values(graph, snapshot.values), "interrupts": interrupts, "thread": thread}


def _has_checkpointer(graph: Any) -> bool:
    return graph.checkpointer not in (None, True, False)


def _needs_all_checkpoints(graph: Any) -> bool:
    graphs = graph, *dict(graph.get_subgraphs(recurse=True)).values()
    kinds = (type(channel) for one in graphs for channel in getattr(one, "channels", {}).values())
    return any(
        base.__name__ in ("DeltaChannel", "TranscriptChannel") for kind in kinds for base in kind.__mro__
    )


def _forgets(graph: Any) -> bool:
    """Whether the graph's checkpointer would lose a waiting thread with its process."""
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
    """The class of AIP agents that run a graph; a plan names it as `use: "module:name"`.

    Args:
        graph: A compiled graph, or a function of `model` and `tools` that returns one.
        model: The name of one of the plan's `models`. None lets the code use models of its own, which needs `own_model`.
        tools: More tools: functions, capabilities such as `library.book.find`, or MCP servers such as `tools.git`.
        steps_max: The limit on the steps of a run (25), in place of `recursion_limit`. A question to a model and its tool calls
            are two steps.
        context: A function that makes the value of the graph's `context_schema` from the turn's `aip.Context`.
        own_model: With `model=None`, the most that one run may use, and the prices.
        name: The name of the agent's type is made from it; by default from that of the graph or the function.
        approval: The people who decide what the framework wants approved; by default `role:operator`.
        workspace: Adds the tools of a workspace: `run`, `read`, `write`, `edit` and `share`. A compiled graph takes no tools,
            and must bring its own way there, such as `aip.adapters.deepagents.WorkspaceBackend`.
        api_version: `aip/v2` or `aip/v1`, in place of the `apiVersion` of the plan.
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
    """A LangChain chat model that asks the model of the plan that its agent is configured with."""
    from .langgraph_model import PlanModel

    return PlanModel()


def _expect_workspace_use(graph: Any) -> None:
    """Refuse a compiled graph that shows no way to its workspace: it cannot be given the tools."""
    from langgraph.pregel import Pregel

    from ..runtime.turns.reach import is_tool, reach_of
    from .langchain_hooks import is_of_workspace

    if not isinstance(graph, Pregel):
        return
    graphs = graph, *dict(graph.get_subgraphs(recurse=True)).values()
    bound = [node.bound for one in graphs for node in getattr(one, "nodes", {}).values()]
    tools = [tool for one in bound for tool in getattr(one, "tools_by_name", {}).values()]
    if any(map(is_of_workspace, tools)):
        return
    for reach in map(reach_of, (*bound, *tools)):
        if WORKSPACE in reach.words or any(
            is_of_workspace(one) if is_tool(one) else type(one).__name__ == "WorkspaceBackend"
            for one in reach.objects.values()
        ):
            return
    raise UsageError(
        "workspace: a compiled graph cannot be given the tools of a workspace",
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
