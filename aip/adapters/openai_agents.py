"""An agent of the OpenAI Agents SDK as an AIP agent.

    from agents import Agent
    from aip.adapters import openai_agents

    researcher = openai_agents.agent_of(Agent(name="researcher", instructions="You read."), tools=["library.book.find"])

The agent and its handoff targets call the plan's model through the SDK's own chat completions model. The SDK's tracing is
disabled: by default it sends prompts and answers to OpenAI, bypassing the guard.

In a chat, the conversation acts as the session, and the target of the last handoff answers the next turn.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import types
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import Any

from ..agent import Approval, Context
from ..errors import UsageError
from .adapted_agent import STEPS, AdaptedAgent, OwnModel, ReportedUsage, adapted_class, call_part
from .calls.turn_limits import APPROVAL, TurnLimits
from .errors import GuardrailTripped, Misbehaved, StepsExhausted, Table, cannot_wait, expected, not_a_function
from .openai_agents_hooks import FIRST
from .openai_agents_sdk import sdk as sdk


class OpenAIAgentsAgent(AdaptedAgent):
    """An agent of the OpenAI Agents SDK."""

    framework = "openai-agents"
    packages = ("agents", "openai")

    @classmethod
    def check_framework_agent(cls) -> None:
        for tool in (tool for agent in _reachable(cls.framework_agent) for tool in agent.tools):
            if cls.model and not isinstance(tool, sdk().FunctionTool | sdk().WebSearchTool):
                raise not_a_function(tool)
            if not cls.model and isinstance(tool, sdk().FunctionTool) and tool.needs_approval:
                raise cannot_wait(tool.name)

    async def answer(self, prompt: str, turn: TurnLimits, report: ReportedUsage) -> Any:
        result = None
        try:
            result = await sdk().Runner.run(await self._agent(turn), prompt, **self._run_options(turn))
            return _output(result)
        except sdk().AgentsException as error:
            result = error.run_data
            raise
        finally:
            _report_usage(report, result)

    async def parts(
        self, prompt: str, turn: TurnLimits, report: ReportedUsage
    ) -> AsyncGenerator[dict[str, Any]]:
        class Hooks(sdk().RunHooks):  # type: ignore[misc]
            async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
                # The chat log must record a call before the tool runs.
                result._event_queue.put_nowait(
                    mark := types.SimpleNamespace(type="starts", read=asyncio.Event())
                )
                await mark.read.wait()

            async def on_tool_end(self, context: Any, agent: Any, tool: Any, output: Any) -> None:
                # The SDK reports results only after all tool calls of an answer end, so report this result now, in case the
                # turn stops.
                id = getattr(context, "tool_call_id", "")
                result._event_queue.put_nowait(types.SimpleNamespace(type="ended", id=id, output=output))

        run_input = [*_items(turn), {"role": "user", "content": prompt}] if turn.earlier else prompt
        agent = await self._agent(turn)
        result = sdk().Runner.run_streamed(
            agent, run_input, hooks=Hooks() if turn.is_chat else None, **self._run_options(turn)
        )
        names: dict[str, str] = {}  # The tool names of the calls that have no result yet, by call id.
        try:
            async for event in result.stream_events():
                match getattr(event, "name", event.type):
                    case "raw_response_event" if event.data.type == "response.output_text.delta":
                        if not agent.output_guardrails and agent.output_type in (None, str):
                            yield {"delta": event.data.delta}
                    case "agent_updated_stream_event":
                        agent = event.new_agent
                        if turn.state or agent.name != self.framework_agent.name:
                            yield {"state": {"agent": agent.name}}
                    case "tool_called" | "handoff_requested" as kind if kind == "tool_called" or turn.is_chat:
                        if hasattr(call := event.item.raw_item, "call_id") and hasattr(call, "name"):
                            names[call.call_id] = call.name
                            yield call_part(call.call_id, call.name, getattr(call, "arguments", None))
                    case "starts":
                        event.read.set()
                    case "ended" if event.id in names:
                        yield {"tool": names.pop(event.id), "result": str(event.output), "id": event.id}
                    case "tool_output" | "handoff_occured" if (
                        id := event.item.raw_item.get("call_id")
                    ) in names:
                        yield {"tool": names.pop(id), "result": str(event.item.raw_item["output"]), "id": id}
            yield {"answer": _output(result)}
        finally:
            result.cancel()  # Otherwise the run would continue after the caller stops reading.
            _report_usage(report, result)

    def failures(self) -> Table:
        agents = sdk()
        return {
            agents.MaxTurnsExceeded: StepsExhausted,
            agents.ModelBehaviorError: Misbehaved,
            agents.InputGuardrailTripwireTriggered: GuardrailTripped,
            agents.ToolInputGuardrailTripwireTriggered: GuardrailTripped,
            agents.ToolOutputGuardrailTripwireTriggered: GuardrailTripped,
            agents.OutputGuardrailTripwireTriggered: GuardrailTripped,
        }

    async def _agent(self, turn: TurnLimits) -> Any:
        """Return a copy of the agent that currently holds the conversation, with the first agent's input guardrails added."""
        first = self.framework_agent
        holder = await _holder(first, turn)
        agent = holder.clone()
        setattr(agent, FIRST, (first, agent) if holder is first else (first,))
        more = [rail for rail in holder.input_guardrails if rail not in first.input_guardrails]
        agent.input_guardrails = [copy.copy(rail) for rail in (*first.input_guardrails, *more)]
        # Run guardrails before the agent. Otherwise text could be streamed and effects performed before their verdict.
        for guardrail in agent.input_guardrails:
            guardrail.run_in_parallel = False
        return agent

    def _run_options(self, turn: TurnLimits) -> dict[str, Any]:
        turn.expect_first_run()
        config = sdk().RunConfig(tracing_disabled=True)
        return {"context": turn.context, "max_turns": self._steps_max, "run_config": config}


def agent_of(
    agent: Any,
    *,
    model: str | None = "writer",
    tools: Sequence[str | Callable[..., Any]] = (),
    steps_max: int = STEPS,
    context: Callable[[Context], Any] | None = None,
    own_model: OwnModel | None = None,
    approval: Approval = APPROVAL,
    workspace: bool = False,
    api_version: str | None = None,
) -> type[OpenAIAgentsAgent]:
    """Return an AIP agent class that answers with an `agents.Agent`. A plan refers to the class as `use: "module:name"`.

    Args:
        agent: The SDK's agent. Its `name` names the type, and its `handoff_description` describes it.
        model: The name of one of the plan's `models`. None lets the code use models of its own, which needs `own_model`.
        tools: More tools: functions, capabilities such as `library.book.find`, or MCP servers such as `tools.git`.
        context: A function that makes `wrapper.context` from the turn's `aip.Context`, which is the default.
        own_model: With `model=None`, the usage limit for one run, and the prices.
        approval: The people who decide the framework's approval requests; by default `role:operator`.
        workspace: Adds the tools of a workspace: `run`, `read`, `write`, `edit` and `share`.
        api_version: Optional. Its only value is `aip/v3`, which changes nothing.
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
        context=context,
        own_model=own_model,
        approval=approval,
        workspace=workspace,
        api_version=api_version,
    )


def _output(result: Any) -> Any:
    if result.interruptions:
        raise UsageError(
            f"{result.interruptions[0].name} needs an approval, which AIP can request for function tools only",
            hint="make it a function tool, or give it an `on_approval`",
        )
    return result.final_output


def _items(turn: TurnLimits) -> Iterator[dict[str, Any]]:
    """Yield the earlier turns as input items for the SDK."""
    for message in turn.history():
        if message["role"] == "tool":
            yield {
                "type": "function_call_output",
                "call_id": message["tool_call_id"],
                "output": message["content"],
            }
        # Use the output item format, so that the SDK merges this text and its tool calls into one message.
        elif "tool_calls" in message and message["content"] and turn.model:
            text = {"type": "output_text", "text": message["content"], "annotations": []}
            yield {
                "id": "__fake_id__",
                "type": "message",
                "role": "assistant",
                "status": "completed",
                "content": [text],
            }
        elif message["content"]:
            yield {"role": message["role"], "content": message["content"]}
        for call in message.get("tool_calls", ()):
            yield {"type": "function_call", "call_id": call["id"], **call["function"]}


def _behind(part: Any) -> Any:
    """Return the agent that a handoff or tool refers to, if it can be determined without calling anything."""
    if isinstance(part, sdk().Handoff):
        return part._agent_ref and part._agent_ref()
    return part if isinstance(part, sdk().Agent) else getattr(part, "_agent_instance", None)


def _reachable(first: Any) -> list[Any]:
    agents = [first]
    for agent in agents:
        for other in map(_behind, [*agent.handoffs, *agent.tools]):
            if other is not None and all(other is not seen for seen in agents):
                agents.append(other)
    return agents


async def _holder(first: Any, turn: TurnLimits) -> Any:
    """Return the agent that the conversation was handed to, or the first agent if no enabled handoff still leads there."""
    agents = [first]
    for agent in agents:
        if agent.name == turn.state.get("agent", first.name):
            return agent
        for handoff in agent.handoffs:
            other, enabled = _behind(handoff), getattr(handoff, "is_enabled", True)
            enabled = enabled(sdk().RunContextWrapper(turn.context), agent) if callable(enabled) else enabled
            enabled = await enabled if inspect.isawaitable(enabled) else enabled
            if enabled and other is not None and all(other is not seen for seen in agents):
                agents.append(other)
    return first


def _report_usage(report: ReportedUsage, result: Any) -> None:
    if result is not None and (usage := result.context_wrapper.usage).requests:
        report.tokens = (usage.input_tokens, usage.output_tokens)
