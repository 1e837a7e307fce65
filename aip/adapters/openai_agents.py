"""An agent of the OpenAI Agents SDK as an AIP agent.

    from agents import Agent
    from aip.adapters import openai_agents

    researcher = openai_agents.agent_of(Agent(name="researcher", instructions="You read."), tools=["library.book.find"])

The agent and those that it hands over to ask the plan's model, through the SDK's own chat completions model. The SDK's tracing is
off: by default it sends prompts and answers to OpenAI, past every guard.

Trap: the SDK's import name is `agents`. A module `agents.py` beside a plan shadows it, which `sdk` reports.
"""

from __future__ import annotations

import copy
import functools
import importlib
import importlib.metadata
import json
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Any

from ..errors import UsageError
from ..runtime.chat_history import messages_of
from .adapted_agent import STEPS, AdaptedAgent, OwnModel, Report, adapted_class, call_part
from .chat_completions import openai_client
from .errors import GuardrailTripped, Misbehaved, StepsExhausted, Table, expected, missing
from .turn_limits import NotRun, TurnLimits

DISTRIBUTION = "openai-agents"


class OpenAIAgentsAgent(AdaptedAgent):
    """An agent of the OpenAI Agents SDK."""

    framework = "openai-agents"
    packages = ("agents", "openai")

    async def answer(self, prompt: str, turn: TurnLimits, report: Report) -> Any:
        result = None
        try:
            result = await sdk().Runner.run(self._agent(turn), prompt, **self._run_options(turn))
            return result.final_output
        except sdk().AgentsException as error:
            result = error.run_data
            raise
        finally:
            _report_usage(report, result)

    async def parts(
        self, prompt: str, turn: TurnLimits, report: Report
    ) -> AsyncGenerator[dict[str, Any], None]:
        asked = [*messages_of(turn.earlier), {"role": "user", "content": prompt}] if turn.earlier else prompt
        result = sdk().Runner.run_streamed(self._agent(turn), asked, **self._run_options(turn))
        names: dict[str, str] = {}
        try:
            async for event in result.stream_events():
                if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
                    yield {"delta": event.data.delta}
                elif event.type == "run_item_stream_event" and event.name == "tool_called":
                    call = event.item.raw_item
                    names[call.call_id] = call.name
                    yield call_part(call.call_id, call.name, getattr(call, "arguments", None))
                elif event.type == "run_item_stream_event" and event.name == "tool_output":
                    id = event.item.raw_item["call_id"]
                    yield {"tool": names.get(id, ""), "result": str(event.item.output), "id": id}
            yield {"answer": result.final_output}
        finally:
            result.cancel()  # Else the run would go on after its reader has left.
            _report_usage(report, result)

    def failures(self) -> Table:
        agents = sdk()
        return {
            agents.MaxTurnsExceeded: StepsExhausted,
            agents.ModelBehaviorError: Misbehaved,
            agents.InputGuardrailTripwireTriggered: GuardrailTripped,
            agents.OutputGuardrailTripwireTriggered: GuardrailTripped,
        }

    def _agent(self, turn: TurnLimits) -> Any:
        """The author's agent with this turn's tools added to its own."""
        return _guarded(self.framework_agent, turn, [_tool(turn, name) for name in turn.tools])

    def _run_options(self, turn: TurnLimits) -> dict[str, Any]:
        agents = sdk()
        config = agents.RunConfig(tracing_disabled=True)
        if turn.model:
            config.model = agents.OpenAIChatCompletionsModel(turn.model, openai_client(turn))
        return {"context": turn.ctx, "max_turns": self._steps_max, "run_config": config}


def agent_of(
    agent: Any,
    *,
    model: str | None = "writer",
    tools: Sequence[str] = (),
    steps_max: int = STEPS,
    own_model: OwnModel | None = None,
) -> type[OpenAIAgentsAgent]:
    """The class of AIP agents that answer with an `agents.Agent`; a plan names it as `use: "module:name"`.

    `model` is one of the plan's; None for an agent with a model of its own, with an `own_model` that limits a run. `tools`
    are capabilities of other agents. The author's own tools have the turn's `aip.Context` as `wrapper.context`.
    """
    expected(agent, sdk().Agent, "an agents.Agent")
    return adapted_class(
        OpenAIAgentsAgent,
        agent,
        agent.name,
        agent.handoff_description or "",
        model=model,
        tools=tuple(tools),
        steps_max=steps_max,
        own_model=own_model,
    )


@functools.cache
def sdk() -> Any:
    """The SDK's module. Raises `Unavailable` where it is not installed, `UsageError` where another module shadows it."""
    try:
        home = importlib.metadata.distribution(DISTRIBUTION).locate_file("agents")
    except importlib.metadata.PackageNotFoundError as error:
        raise missing(DISTRIBUTION) from error
    module = importlib.import_module("agents")
    found = Path(module.__file__ or "").resolve()
    if Path(str(home)).resolve() not in found.parents:
        raise UsageError(
            f"{found} is called `agents`, like the OpenAI Agents SDK, and is found before it",
            hint="give your module another name, such as my_agents.py",
        )
    return module


def _guarded(agent: Any, turn: TurnLimits, more: Sequence[Any] = ()) -> Any:
    """A copy of an agent whose function tools pass the guard: its own, its MCP servers', and those behind its handoffs."""
    agents = sdk()

    def guarded(tools: Sequence[Any]) -> list[Any]:
        return [_guarded_tool(one, turn) if isinstance(one, agents.FunctionTool) else one for one in tools]

    async def get_mcp_tools(context: Any) -> list[Any]:
        return guarded(await agent.get_mcp_tools(context))

    def handed_to(target: Any) -> Any:
        handoff = copy.copy(target) if isinstance(target, agents.Handoff) else agents.handoff(target)
        invoke = handoff.on_invoke_handoff

        async def on_invoke_handoff(*arguments: Any) -> Any:
            return _guarded(await invoke(*arguments), turn)

        handoff.on_invoke_handoff = on_invoke_handoff
        return handoff

    made = agent.clone(tools=[*guarded(agent.tools), *more], handoffs=list(map(handed_to, agent.handoffs)))
    made.get_mcp_tools = get_mcp_tools
    return made


def _guarded_tool(tool: Any, turn: TurnLimits) -> Any:
    made = copy.copy(tool)
    # Within the SDK's handler of errors, which would tell the model of a needed approval or an effect in doubt.
    is_handled = hasattr(made.on_invoke_tool, "_invoke_tool_impl")
    holder, name = (made.on_invoke_tool, "_invoke_tool_impl") if is_handled else (made, "on_invoke_tool")
    invoke = getattr(holder, name)

    @functools.wraps(invoke)
    async def use(context: Any, arguments: str) -> Any:
        given = _object(arguments)
        shown = {"arguments": arguments} if given is None else given
        try:
            return await turn.own_tool(tool.name, shown, lambda: invoke(context, arguments), _as_read)
        except NotRun as refused:
            return str(refused)

    setattr(holder, name, use)
    return made


def _as_read(result: Any) -> Any:
    """The result of a tool if it is plain JSON, else the text that the SDK sends; `NotImplemented` for the SDK's own parts."""
    parts = result if isinstance(result, list | tuple) else [result]
    if any(type(one).__module__.partition(".")[0] == "agents" for one in parts):
        return NotImplemented
    try:
        return result if str(json.loads(json.dumps(result))) == str(result) else str(result)
    except (TypeError, ValueError):
        return str(result)


def _object(arguments: str) -> dict[str, Any] | None:
    try:
        given = json.loads(arguments or "{}")
    except ValueError:
        return None
    return given if isinstance(given, dict) else None


def _tool(turn: TurnLimits, name: str) -> Any:
    tool = turn.tools[name]

    async def use(context: Any, arguments: str) -> str:
        given = _object(arguments)
        if given is None:
            return "error: the arguments must be one JSON object"
        return await turn.call_tool(name, given)

    # Not strict: strict mode would make every optional parameter of the capability required.
    return sdk().FunctionTool(
        name=tool.name,
        description=tool.doc,
        params_json_schema=dict(tool.schema),
        on_invoke_tool=use,
        strict_json_schema=False,
    )


def _report_usage(report: Report, result: Any) -> None:
    if result is not None and (usage := result.context_wrapper.usage).requests:
        report.tokens = (usage.input_tokens, usage.output_tokens)
