"""A LangGraph graph as an AIP agent.

    from aip.adapters import langgraph

    def build(model, tools):                                   # once per activation; or a compiled graph
        return create_react_agent(model, tools)

    researcher = langgraph.agent_of(build, tools=["library.book.find"])

The graph's threads live in the agent's checkpoint (`langgraph_checkpointer.py`). A task that is retried under the same
idempotency key continues its thread: steps that are in the journal are not repeated.

A graph that waits for a person (`interrupt`) ends its turn: `invoke` returns its question, for a gate to show, and `resume`
continues it. Between the two nothing runs and nothing is paid for.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from ..agent import Context, capability, turn_of
from ..errors import UsageError
from ..runtime.chat_history import messages_of
from .adapted_agent import AdaptedAgent, OwnModel, Report, adapted_class
from .errors import Misbehaved, StepsExhausted, Table, missing
from .turn_limits import TurnLimits

if TYPE_CHECKING:
    from .langgraph_model import PlanModel

STEPS = 25  # Steps of a graph, as LangGraph counts them: a question to a model and its tool calls are two.


class LangGraphAgent(AdaptedAgent):
    """An agent that runs a graph of LangGraph."""

    framework = "langgraph"
    packages = ("langgraph", "langchain_core")
    is_one_loop = False
    keeps_conversation = True  # Its threads.

    async def on_start(self, ctx: Context) -> None:
        from .langgraph_checkpointer import Threads

        await super().on_start(ctx)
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
        from .langgraph_model import final_answer, question

        return final_answer(await self._outcome(turn, report, question(prompt), ""))

    async def parts(
        self, prompt: str, turn: TurnLimits, report: Report
    ) -> AsyncGenerator[dict[str, Any], None]:
        from .langgraph_model import chat_parts, final_answer, question

        asked, told = question(prompt, messages_of(turn.earlier)), set[tuple[str, str]]()
        async with aclosing(self._run(turn, report, asked, "", streamed=True, retells=turn.is_chat)) as parts:
            async for part in parts:
                if "delta" in part:
                    yield part
                elif turn.is_chat and ("update" in part or "before" in part):
                    values = part.get("update") or part.get("before")
                    for one in chat_parts(values, told, with_text="before" in part):
                        yield one
                elif "output" in part:
                    yield {"answer": final_answer(part)}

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
        self,
        turn: TurnLimits,
        report: Report,
        given: Any,
        thread: str,
        *,
        streamed: bool,
        retells: bool = False,
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Run one turn of the graph: give its events where `streamed`, and its outcome last.

        A repeated attempt goes on from the thread's checkpoint. With `retells` it first gives the values from `before`.
        """
        from langchain_core.callbacks import UsageMetadataCallbackHandler
        from langgraph.types import Command

        from .langgraph_model import output_values, plain_values, stream_parts, usage_in
        from .langgraph_tools import ToolGuard, task_name

        ctx, usage = turn.ctx, UsageMetadataCallbackHandler()
        graph = await self._compiled(turn)
        name, guard = thread or ctx.idempotency_key, ToolGuard(turn)
        turn_of(ctx).keys.follow(task_name)
        config: Any = {
            "configurable": {"thread_id": name},
            "recursion_limit": self._steps_max,
            "callbacks": [usage, guard],
        }
        before = await graph.aget_state(config)
        begun = self._begun(name, ctx.idempotency_key, before)
        if isinstance(given, Command) and not before.interrupts and not begun:
            raise UsageError(f"thread {name!r} does not wait for an answer", hint="was it given one before?")
        # Not `next`: that is also empty between the results of a step's nodes and the checkpoint of the step.
        over = begun and (not before.tasks or bool(before.interrupts))
        if begun:
            given = None  # The thread goes on from its last step.
            if retells:
                turn.spent.update(usage_in(before.values))
                yield {"before": plain_values(before.values)}
        try:
            if not over:
                modes = ["updates", "messages", "custom"] if streamed else ["updates"]
                running = graph.astream(given, config, stream_mode=modes, durability="sync")
                async with aclosing(running) as events:
                    async for mode, event in events:
                        if mode == "updates":
                            await ctx.progress(None, ", ".join(event))
                        for part in stream_parts(mode, event) if streamed else ():
                            yield part
        finally:
            guard.close()
            spent = usage.usage_metadata.values()
            if spent:
                report.tokens = (
                    sum(used["input_tokens"] for used in spent),
                    sum(used["output_tokens"] for used in spent),
                )
        after = await graph.aget_state(config)
        if not thread and not after.interrupts:
            self._threads.drop(name)  # From memory; from the journal with the next checkpoint.
        interrupts = [{"id": one.id, "value": plain_values(one.value)} for one in after.interrupts]
        yield {"output": output_values(graph, after.values), "interrupts": interrupts, "thread": name}

    def _begun(self, thread: str, attempt: str, before: Any) -> bool:
        """Whether an attempt at this piece of work has begun before: it was cut off, or finished."""
        if thread == attempt:
            return before.metadata is not None  # The thread belongs to this work alone.
        return self._threads.attempt(thread) == attempt

    async def _compiled(self, turn: TurnLimits) -> Any:
        """The author's graph, with the agent's checkpoint for its threads unless it brings a checkpointer of its own."""
        from langgraph.pregel import Pregel

        from .langgraph_checkpointer import ThreadSaver
        from .langgraph_model import PlanModel, tools_of

        ctx = turn.ctx
        # A graph that the author's function has made is made again when a server's tools have gone or come back.
        if self._graph is None or turn.tools != self._graph_tools:
            self._graph, self._graph_tools = self.framework_agent, turn.tools
            if not isinstance(self._graph, Pregel):
                self._graph = type(self).framework_agent(PlanModel(), tools_of(turn.tools))
                if inspect.isawaitable(self._graph):
                    self._graph = await self._graph
                _expect_graph(self._graph)
        if self._graph.checkpointer not in (None, True, False):
            return self._graph
        return self._graph.copy(
            {"checkpointer": ThreadSaver(self._threads, ctx.idempotency_key, ctx.checkpoint, turn.check)}
        )


def agent_of(
    graph: Any,
    *,
    model: str | None = "writer",
    tools: Sequence[str] = (),
    steps_max: int = STEPS,
    own_model: OwnModel | None = None,
    name: str = "",
) -> type[LangGraphAgent]:
    """The class of AIP agents that run a graph; a plan names it as `use: "module:name"`.

    `graph` is compiled, with `plan_model()` in its nodes; or a function of `model` and `tools` that returns one. `model` is
    one of the plan's; None for nodes with models of their own, with an `own_model` that limits a run.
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
        own_model=own_model,
    )


def plan_model() -> PlanModel:
    """A LangChain chat model that asks the model of the plan that its agent is configured with."""
    from .langgraph_model import PlanModel

    return PlanModel()


def _expect_graph(graph: Any) -> None:
    from langgraph.pregel import Pregel

    if not isinstance(graph, Pregel):
        raise UsageError(
            f"agent_of takes a compiled graph, not {type(graph).__name__}",
            hint="give `builder.compile()`, or a function of model and tools that returns it",
        )
