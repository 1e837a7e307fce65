"""A pydantic-ai agent as an AIP agent.

    from pydantic_ai import Agent
    from aip.adapters import pydantic_ai

    researcher = pydantic_ai.agent_of(Agent(instructions="You read."), tools=["library.book.find"])

The agent calls the plan's model through pydantic-ai's own chat model, so the author's output types, retries and tools work as
pydantic-ai documents them. An agent with `deps_type=aip.Context` gets the turn's context as `ctx.deps`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import Any

from ..agent import Approval, Context
from ..errors import UsageError
from .adapted_agent import STEPS, AdaptedAgent, OwnModel, ReportedUsage, adapted_class, call_part
from .calls.turn_limits import APPROVAL, TurnLimits
from .errors import Misbehaved, StepsExhausted, Table, cannot_wait, expected, missing, not_a_function
from .pydantic_ai_hooks import guard_class, hosted_tools


class PydanticAIAgent(AdaptedAgent):
    """An agent of pydantic-ai."""

    framework = "pydantic-ai"
    packages = ("pydantic_ai", "openai")
    deps: Any = None  # A function that builds a run's dependencies from the context, or None.

    @classmethod
    def check_framework_agent(cls) -> None:
        from pydantic_ai.capabilities import HandleDeferredToolCalls

        agent, installed = cls.framework_agent, list[Any]()
        agent.root_capability.apply(installed.append)
        if cls.model and (hosted := hosted_tools(installed)):
            raise not_a_function(hosted[0])
        if cls.model is None and not any(isinstance(cap, HandleDeferredToolCalls) for cap in installed):
            for toolset in agent.toolsets:
                for name, tool in getattr(toolset, "tools", {}).items():
                    if tool.requires_approval:
                        raise cannot_wait(name)

    async def answer(self, prompt: str, turn: TurnLimits, report: ReportedUsage) -> Any:
        options = self._run_options(turn)
        try:
            return _output(await self.framework_agent.run(prompt, **options))
        finally:
            _report_usage(report, options["usage"])

    async def parts(
        self, prompt: str, turn: TurnLimits, report: ReportedUsage
    ) -> AsyncGenerator[dict[str, Any]]:
        from pydantic_ai import messages
        from pydantic_ai.run import AgentRunResultEvent

        options = self._run_options(turn)
        guard = options["capabilities"][0]
        is_live = _streams_its_answer(self.framework_agent)
        try:
            async with self.framework_agent.run_stream_events(prompt, **options) as events:
                async for event in events:
                    match event:
                        case messages.PartStartEvent(part=messages.TextPart(content=text)) if (
                            text and is_live
                        ):
                            yield {"delta": text}
                        case messages.PartDeltaEvent(delta=messages.TextPartDelta(content_delta=text)) if (
                            is_live
                        ):
                            yield {"delta": text}
                        case messages.FunctionToolCallEvent(part=call):
                            yield call_part(call.tool_call_id, call.tool_name, call.args)
                            guard.told[call.tool_call_id].set()
                        case messages.FunctionToolResultEvent(part=part):
                            is_retry = isinstance(part, messages.RetryPromptPart)
                            read = getattr(part, "model_response" if is_retry else "model_response_str")()
                            yield {"tool": part.tool_name, "result": read, "id": part.tool_call_id}
                        case AgentRunResultEvent(result=result):
                            yield {"answer": _output(result)}
        finally:
            _report_usage(report, options["usage"])

    def failures(self) -> Table:
        from pydantic_ai import exceptions

        return {exceptions.UsageLimitExceeded: StepsExhausted, exceptions.UnexpectedModelBehavior: Misbehaved}

    def _run_options(self, turn: TurnLimits) -> dict[str, Any]:
        """Return the keyword arguments for a pydantic-ai run, apart from the prompt."""
        from pydantic_ai.toolsets import FunctionToolset
        from pydantic_ai.usage import RunUsage, UsageLimits

        deps = turn.context if self.deps is None else self.deps(turn.ctx)
        turn.expect_first_run()
        options: dict[str, Any] = {
            "deps": deps,
            "usage": RunUsage(),
            "usage_limits": UsageLimits(request_limit=self._steps_max),
            "toolsets": [FunctionToolset([_tool(turn, name) for name in turn.tools])],
            "capabilities": [guard_class()(turn.run(deps))],
        }
        if turn.earlier:
            from pydantic_ai.capabilities import ReinjectSystemPrompt

            options["message_history"] = _history(turn)
            # pydantic-ai omits `system_prompt` when it is given a history.
            options["capabilities"].append(ReinjectSystemPrompt())
        return options


def agent_of(
    agent: Any,
    *,
    model: str | None = "writer",
    tools: Sequence[str | Callable[..., Any]] = (),
    steps_max: int = STEPS,
    deps: Callable[[Context], Any] | None = None,
    context: Callable[[Context], Any] | None = None,
    own_model: OwnModel | None = None,
    approval: Approval = APPROVAL,
    workspace: bool = False,
    api_version: str | None = None,
) -> type[PydanticAIAgent]:
    """Return an AIP agent class that answers with a `pydantic_ai.Agent`. A plan refers to it as `use: "module:name"`.

    Args:
        agent: The framework's agent, with its own tools and output type. Its `name` becomes the AIP agent type's name.
        model: The name of one of the plan's `models`. None lets the code use models of its own, which needs `own_model`.
        tools: More tools: functions, capabilities such as `library.book.find`, or MCP servers such as `tools.git`.
        deps: A function that makes the dependencies of a run from the turn's `aip.Context`.
        context: An alternative to `deps` whose `aip.Kept` fields persist across the turns of a chat.
        own_model: With `model=None`, the usage limit for one run, and the prices.
        approval: The people who decide the framework's approval requests; by default `role:operator`.
        workspace: Adds the tools of a workspace: `run`, `read`, `write`, `edit` and `share`.
        api_version: Optional. Its only value is `aip/v3`, which changes nothing.
    """
    try:
        from pydantic_ai.agent import AbstractAgent
    except ImportError as error:
        raise missing("pydantic-ai") from error
    expected(agent, AbstractAgent, "a pydantic_ai.Agent")
    if deps is not None and context is not None:
        raise UsageError("agent_of: both `deps` and `context` are given", hint="give one of them")
    if deps is None and context is None and agent.deps_type not in (type(None), Context, object):
        raise UsageError(
            f"agent_of: the agent needs dependencies of type {agent.deps_type.__name__}",
            hint="give agent_of deps=, a function that builds them from an aip.Context, or declare deps_type=aip.Context",
        )
    options: Mapping[str, Any] = {
        "model": model,
        "tools": tuple(tools),
        "steps_max": steps_max,
        "own_model": own_model,
        "approval": approval,
        "context": context,
        "workspace": workspace,
        "api_version": api_version,
    }
    # Without `staticmethod`, the function would become a bound method of the class.
    bound = {"deps": None if deps is None else staticmethod(deps)}
    return adapted_class(PydanticAIAgent, agent, agent.name or "pydantic-ai-agent", "", **options, **bound)


def _streams_its_answer(agent: Any) -> bool:
    """Return whether the model's text is the final answer, with no validator or output type that could reject or change it."""
    from pydantic_ai import DeferredToolRequests

    while hasattr(agent, "wrapped"):
        agent = agent.wrapped
    kinds = agent.output_type if isinstance(agent.output_type, list | tuple) else [agent.output_type]
    return all(kind in (str, DeferredToolRequests) for kind in kinds) and not getattr(
        agent, "_output_validators", ()
    )


def _output(result: Any) -> Any:
    from pydantic_ai import DeferredToolRequests

    if isinstance(left := result.output, DeferredToolRequests):
        raise UsageError(
            f"{[*left.approvals, *left.calls][0].tool_name} was deferred again after its approval, which AIP does not support",
            hint="do not defer if `ctx.tool_call_approved` is set; ask for other input with `current_context().question`",
        )
    return result.output


def _history(turn: TurnLimits) -> list[Any]:
    from pydantic_ai import messages

    history: list[Any] = []
    for entry in turn.history():
        if entry["role"] == "user":
            history.append(messages.ModelRequest([messages.UserPromptPart(entry["content"])]))
        elif entry["role"] == "tool":
            result = messages.ToolReturnPart(entry["name"], entry["content"], entry["tool_call_id"])
            others = history.pop().parts if history[-1].kind == "request" else []
            history.append(messages.ModelRequest([*others, result]))
        else:
            parts: list[Any] = [messages.TextPart(entry["content"])] if entry["content"] else []
            for call in entry.get("tool_calls", ()):
                parts.append(
                    messages.ToolCallPart(call["function"]["name"], call["function"]["arguments"], call["id"])
                )
            history.append(messages.ModelResponse(parts))
    return history


def _tool(turn: TurnLimits, name: str) -> Any:
    from pydantic_ai import Tool

    async def use(**arguments: Any) -> str:
        return await turn.call_tool(name, arguments)

    tool = turn.tools[name]
    return Tool.from_schema(use, tool.name, tool.doc, dict(tool.schema))


def _report_usage(report: ReportedUsage, usage: Any) -> None:
    if usage.requests:
        report.tokens = (usage.input_tokens, usage.output_tokens)
