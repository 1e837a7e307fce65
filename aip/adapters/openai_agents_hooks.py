"""Governs every run of the OpenAI Agents SDK during a turn, whichever code starts it.

The author's agent objects are not modified. Instead, the SDK's loop gets their models, tools and handoffs through these hooks.

    AgentRunner.run, run_streamed    begin a `Run`; `as_tool`, guardrails and `run_sync` go through these too
    get_all_tools                    sends function tools through the guard, and looks up the agent's model in the plan
    get_model, get_model_settings    return the plan's model, or the author's own model with its answers recorded
    execute_handoffs                 sends a handoff through the guard under the name of its tool
    hooks, guardrails, sessions      become recorded steps (`openai_agents_callbacks.py`)

Source: Temporal's integration replaces the SDK's runner too, and wraps each agent's model.
"""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import functools
import importlib
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from types import ModuleType
from typing import Any

from ..agent import turn_of
from ..models.input.model_tools import digest
from ..runtime.terms import Function
from ..runtime.turns.object_forms import is_recordable
from ..runtime.turns.tool_functions import CodeOf
from . import openai_agents_callbacks as callbacks
from .calls.own_client import own_answer, own_stream
from .calls.raised_tools import CUT_OFF, TimeLimitReached
from .calls.recorded_call import AGAIN, TYPED, watch_counters
from .calls.turn_limits import NotRun, Run, RunModel, TurnLimits, governed_turn
from .calls.ungoverned import ungoverned
from .errors import aip_error_in, not_a_function
from .openai_agents_sdk import sdk
from .vendors.chat_completions import openai_client
from .vendors.hosted_search import CALL, search_call_of, search_options
from .vendors.model_choice import gives_way, plan_model_for

GUARDED = "_aip_guarded"  # This attribute marks the guarded copy of a tool.
FIRST = "_aip_first"  # `agent_of` sets this attribute on the agent that starts a run.
ON_SERVER = ("previous_response_id", "auto_previous_response_id", "conversation_id")


@dataclasses.dataclass(slots=True)
class _AgentsRun:
    run: Run
    config: Any
    first: tuple[Any, ...]  # The run's first agent and AIP's copy of it. Only these get `agent_of`'s tools.
    is_on_server: bool  # Whether OpenAI's server stores the conversation.
    models: dict[int, str] = dataclasses.field(
        default_factory=dict
    )  # The name of the plan model, or "" for the agent's own model, by `id(agent)`.


_CURRENT: ContextVar[_AgentsRun | None] = ContextVar("aip_agents_run", default=None)


def _current() -> _AgentsRun | None:
    current = _CURRENT.get()
    return current if current is not None and current.run.turn is governed_turn() else None


def install(agents: ModuleType) -> None:
    runner = importlib.import_module("agents.run").AgentRunner
    loop = importlib.import_module("agents.run_internal.run_loop")
    resolution = importlib.import_module("agents.run_internal.turn_resolution")
    for owner, name, hook in (
        (runner, "run", _run),
        (runner, "run_streamed", _run_streamed),
        (agents.AgentBase, "get_all_tools", _all_tools),
        (loop, "get_all_tools", _all_tools),  # Hook the loop too, since an agent subclass may add tools.
        (loop, "get_model", _model),
        (loop, "get_model_settings", _settings),
        (resolution, "execute_handoffs", _handoffs),
    ):
        setattr(owner, name, functools.wraps(getattr(owner, name))(hook(getattr(owner, name))))
    callbacks.install(agents)
    watch_counters(agents.Usage)


# Runs -------------------------------------------------------------------------------------------------------------------


@contextmanager
def _begun(turn: TurnLimits, agent: Any, options: dict[str, Any]) -> Iterator[Run]:
    context = options.get("context")
    run = turn.run(context.context if isinstance(context, sdk().RunContextWrapper) else context)
    callbacks.record_hooks(options.get("hooks"))
    if options.get("session") is not None and turn.is_recorded:
        options["session"] = callbacks.recorded_session(turn, options["session"])
    is_on_server = any(options.get(name) for name in ON_SERVER)
    token = _CURRENT.set(_AgentsRun(run, options.get("run_config"), getattr(agent, FIRST, ()), is_on_server))
    try:
        with run.entered():
            yield run
    finally:
        _CURRENT.reset(token)


def _run(original: Any) -> Any:
    async def run(self: Any, starting_agent: Any, input: Any, **options: Any) -> Any:
        if (turn := governed_turn()) is None:
            return await original(self, starting_agent, input, **options)
        with _begun(turn, starting_agent, options) as begun:
            try:
                result = await original(self, starting_agent, input, **options)
            except Exception:
                begun.check()
                raise
            begun.check()
            return result

    return run


def _run_streamed(original: Any) -> Any:
    def run_streamed(self: Any, starting_agent: Any, input: Any, **options: Any) -> Any:
        if (turn := governed_turn()) is None:
            return original(self, starting_agent, input, **options)
        with _begun(turn, starting_agent, options) as begun:
            result = original(self, starting_agent, input, **options)
        events = result.stream_events

        async def stream_events() -> AsyncIterator[Any]:
            try:
                async with aclosing(events()) as all_events:
                    async for event in all_events:
                        yield event
            except Exception:
                begun.check()
                raise
            begun.check()

        if not begun.is_first:
            result.stream_events = stream_events
        return result

    return run_streamed


# Models -----------------------------------------------------------------------------------------------------------------


def _named(here: _AgentsRun, agent: Any) -> tuple[str, str]:
    """Return the name of an agent's model, and the address of its client if the code created one."""
    config = here.config
    model = getattr(config, "model", None) or agent.model
    if model is None or isinstance(model, str):
        provider = getattr(config, "model_provider", None)
        provider = getattr(provider, "openai_provider", provider)
        if provider is not None and not type(provider).__module__.startswith("agents."):
            return model or "", f"provider:{type(provider).__name__}"
        shared = importlib.import_module("agents.models._openai_shared").get_default_openai_client()
        client = getattr(provider, "_client", None) or shared
        return model or "", str(getattr(client, "base_url", getattr(provider, "_stored_base_url", "")) or "")
    name = str(getattr(model, "model", "") or type(model).__name__)
    if not type(model).__module__.startswith("agents."):
        return name, f"model:{type(model).__name__}"
    return name, str(getattr(getattr(model, "_client", model), "base_url", "") or "")


async def _choose_model(here: _AgentsRun, agent: Any, tools: list[Any]) -> str:
    turn, agents = here.run.turn, sdk()
    name, url = _named(here, agent)
    others = [tool for tool in tools if not isinstance(tool, agents.FunctionTool | agents.WebSearchTool)]
    if here.run.is_first and turn.model:
        if others:
            raise not_a_function(others[0])
        return turn.model
    why = "no model of the plan serves it"
    if others or here.is_on_server or agent.prompt:
        why = f"it needs {type(others[0]).__name__ if others else 'what the vendor has stored'}"
    else:
        searches = any(isinstance(tool, agents.WebSearchTool) for tool in tools)
        if plan_name := await turn.on_loop(
            plan_model_for(turn, name, url, of_framework=True, needs_search=searches)
        ):
            return plan_name
    for tool in others:
        ungoverned(turn, f"tool {tool.name}", "it is no function tool")
    ungoverned(turn, f"model {name or 'of the SDK'}", why)
    return ""


def _model(original: Any) -> Any:
    def get_model(agent: Any, run_config: Any) -> Any:
        if (here := _current()) is None:
            return original(agent, run_config)
        turn = here.run.turn
        if not (name := here.models[id(agent)]):
            return _own_model(turn, original(agent, run_config))

        async def instead(error: Exception) -> Any:
            named = _named(here, agent)[0]
            if (here.run.is_first and turn.model) or not (why := await gives_way(turn, named, error)):
                with _unwrapped():
                    raise error
            ungoverned(turn, f"model {named or 'of the SDK'}", why)
            return _own_model(turn, original(agent, run_config))

        return _plan_model_class()(here.run, name, instead)

    return get_model


def _settings(original: Any) -> Any:
    def get_model_settings(agent: Any, run_config: Any, *given: Any, **options: Any) -> Any:
        if (here := _current()) is None:
            return original(agent, run_config, *given, **options)
        # `is_plans` says whether the agent uses the plan's model. Newer SDK versions pass the model in `given`. They also pass
        # the author's original agent, which is not a key of `here.models`: its keys are AIP's copies of the agents.
        is_plans = isinstance(given[0], _plan_model_class()) if given else bool(here.models[id(agent)])
        # Hide the configured model's name, or the SDK would send that model's default settings to the plan's model.
        if is_plans:
            run_config = copy.copy(run_config)
            run_config.model = _plan_model_class().__new__(_plan_model_class())
        settings = original(agent, run_config, *given, **options)
        if not here.run.turn.has_tools and (settings.tool_choice or (agent.tools and not is_plans)):
            return settings.resolve(sdk().ModelSettings(tool_choice="none"))
        return settings

    return get_model_settings


@functools.cache
def _plan_model_class() -> Any:
    agents = sdk()

    class PlanModel(agents.OpenAIChatCompletionsModel):  # type: ignore[misc,name-defined]
        """Presents the plan's model as an SDK model.

        If a request fails, the callback `instead` gets the error. It returns a model to fall back to, or raises the error.
        """

        def __init__(self, run: Run, name: str, instead: Callable[[Exception], Awaitable[Any]]) -> None:
            self.answering, self.instead = _Answering(run, name), instead
            super().__init__(name, openai_client(self.answering))

        async def get_response(self, *given: Any, **options: Any) -> Any:
            try:
                response = await super().get_response(**_searching(given, options))
            except Exception as error:  # noqa: BLE001 - `instead` raises it
                fallback = await self.instead(error)
            else:
                response.output[:0] = self.answering.searches
                return response
            return await fallback.get_response(*given, **options)

        async def stream_response(self, *given: Any, **options: Any) -> AsyncIterator[Any]:
            has_begun = False
            try:
                async with aclosing(super().stream_response(**_searching(given, options))) as events:
                    async for event in events:
                        has_begun = True
                        if event.type == "response.completed":
                            event.response.output[:0] = self.answering.searches
                        yield event
                return
            except Exception as error:
                if has_begun:
                    with _unwrapped():
                        raise
                fallback = await self.instead(error)
            async with aclosing(fallback.stream_response(*given, **options)) as events:
                async for event in events:
                    yield event

    return PlanModel


@dataclasses.dataclass(frozen=True)
class _Answering(RunModel):
    """A model that keeps its last answer's web search sources in `searches`, since chat completions have no field for them."""

    searches: list[Any] = dataclasses.field(default_factory=list)

    async def chat(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        return self._kept(arguments, await super().chat(arguments))

    async def chat_stream(self, arguments: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any]]:
        async with aclosing(super().chat_stream(arguments)) as parts:
            async for part in parts:
                yield self._kept(arguments, part)

    def _kept(self, arguments: Mapping[str, Any], part: dict[str, Any]) -> dict[str, Any]:
        self.searches.clear()
        if "sources" in part and arguments.get("web_search", {}).get("sources"):
            self.searches.append(sdk().items.ResponseFunctionWebSearch.model_validate(search_call_of(part)))
        return part


_PARAMETERS = (
    "system_instructions",
    "input",
    "model_settings",
    "tools",
    "output_schema",
    "handoffs",
    "tracing",
)


def _marked(item: Any) -> Any:
    """Put a placeholder in place of each picture or file in a tool's result, which the SDK would drop without a mark."""
    parts = (
        item.get("output") if isinstance(item, dict) and item.get("type") == "function_call_output" else None
    )
    if not isinstance(parts, list) or all(part.get("type") == "input_text" for part in parts):
        return item
    logging.getLogger("aip.agent").warning(
        "a picture or file from a tool of the Agents SDK does not reach the model"
    )
    left_out = {"type": "input_text", "text": "[a picture or file that cannot be shown to you]"}
    return {**item, "output": [part if part.get("type") == "input_text" else left_out for part in parts]}


def _searching(given: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return a request's arguments, with the hosted search tool converted to chat completions' `web_search_options`."""
    options, kind = {**dict(zip(_PARAMETERS, given, strict=False)), **options}, sdk().WebSearchTool
    # Drop earlier web search calls from the input, since the SDK cannot convert them to chat messages.
    if isinstance(items := options["input"], list):
        options["input"] = [
            _marked(item) for item in items if not (isinstance(item, dict) and item.get("type") == CALL)
        ]
    search = next((tool for tool in options["tools"] if isinstance(tool, kind)), None)
    if search is None:
        return options
    wanted = search_options(vars(search), options["model_settings"].response_include)
    tools = [tool for tool in options["tools"] if not isinstance(tool, kind)]
    settings = copy.copy(options["model_settings"])
    settings.extra_body = {**(settings.extra_body or {}), "web_search_options": wanted}
    if not tools or str(settings.tool_choice).startswith("web_search"):
        settings.tool_choice = None
    return {**options, "tools": tools, "model_settings": settings}


@contextmanager
def _unwrapped() -> Iterator[None]:
    """Unwrap and raise an `AIPError` that OpenAI's client has wrapped as a connection error."""
    try:
        yield
    except Exception as error:
        cause = aip_error_in(error)
        if cause is None or cause is error:
            raise
        raise cause from None


def _own_model(turn: TurnLimits, model: Any) -> Any:
    if not turn.is_recorded:
        return model
    recording = copy.copy(model)

    def asked(given: tuple[Any, ...], options: dict[str, Any]) -> Any:
        return given[1] if len(given) > 1 else options.get("input")

    recording.get_response = lambda *given, **options: own_answer(
        turn, asked(given, options), lambda: model.get_response(*given, **options)
    )
    recording.stream_response = lambda *given, **options: own_stream(
        turn, asked(given, options), lambda: model.stream_response(*given, **options)
    )
    return recording


# Tools ------------------------------------------------------------------------------------------------------------------


def _all_tools(original: Any) -> Any:
    async def get_all_tools(agent: Any, *given: Any, **options: Any) -> list[Any]:
        tools: list[Any] = await original(agent, *given, **options)
        if (here := _current()) is None:
            return tools
        turn = here.run.turn
        callbacks.record_hooks(getattr(agent, "hooks", None))
        if id(agent) not in here.models:
            here.models[id(agent)] = await _choose_model(here, agent, tools)
        waits = turn.is_adapted or (turn.is_recorded and bool(here.models[id(agent)]))
        is_plain = sdk().FunctionTool
        tools = [
            _guarded_tool(tool, here.run, waits)
            if isinstance(tool, is_plain) and not hasattr(tool, GUARDED)
            else tool
            for tool in tools
        ]
        if any(agent is first for first in here.first):
            names = {tool.name for tool in tools if getattr(tool, GUARDED, None) is turn}
            tools += [_offered(turn, name) for name in turn.tools if name not in names]
        return tools

    return get_all_tools


def _guarded_tool(tool: Any, run: Run, waits: bool) -> Any:
    """Return a guarded copy of a tool. If `waits`, its approvals go through AIP; otherwise the SDK interrupts the run."""
    turn, guarded = run.turn, copy.copy(tool)
    setattr(guarded, GUARDED, True)
    # The SDK may wrap a tool in an error handler, which reports the tool's errors to the model. Put the guard inside that
    # handler, so that the guard sees the errors first. Some errors must not reach the model: they signal a needed approval or
    # an effect in doubt.
    is_handled = hasattr(guarded.on_invoke_tool, "_invoke_tool_impl")
    holder, name = (
        (guarded.on_invoke_tool, "_invoke_tool_impl") if is_handled else (guarded, "on_invoke_tool")
    )
    invoke = getattr(holder, name)
    shared = [CodeOf(getattr(tool, "__wrapped__", invoke))]
    if waits:
        # Turn off the SDK's approval, which would end its run. The wrapper below waits for the approval instead.
        guarded.needs_approval = False
    limit_s = None
    if turn.is_effect(tool.name):
        # The SDK would cancel the guard too, and tell the model only that the tool has timed out.
        limit_s, guarded.timeout_seconds = tool.timeout_seconds, None

    async def in_time(context: Any, arguments: str) -> Any:
        try:
            async with asyncio.timeout(limit_s) as limit:
                return await invoke(context, arguments)
        except Exception as error:
            if limit.expired():
                raise TimeLimitReached(CUT_OFF) from error
            raise

    @functools.wraps(invoke)
    async def use(context: Any, arguments: str) -> Any:
        parsed = _object(arguments)
        visible = {"arguments": arguments} if parsed is None else parsed
        needs = waits and await _needs_approval(tool, context, arguments, turn)
        correction, note = turn.correction(tool.name, visible)
        if correction:
            arguments = context.tool_arguments = json.dumps(correction.applied(visible))
        schema = None if parsed is None else tool.params_json_schema
        function = Function(schema, correction.digest if correction else "", doc=tool.description or "")
        try:
            result = await turn.own_tool(
                tool.name,
                visible,
                lambda: (in_time if limit_s else invoke)(context, arguments),
                _as_read,
                needs,
                function,
                shared,
                usage=getattr(context, "usage", None),
            )
        except NotRun as refused:
            return str(refused)
        if note and _as_read(result) is TYPED:
            return [
                *(result if isinstance(result, list | tuple) else [result]),
                {"type": "text", "text": note},
            ]
        return f"{result}{note}" if note else result

    setattr(holder, name, use)
    return guarded


async def _needs_approval(tool: Any, context: Any, arguments: str, turn: TurnLimits) -> bool:
    """Return whether the tool needs approval. A `needs_approval` function's result is recorded, so a replay cannot change it."""
    if not callable(tool.needs_approval):
        return bool(tool.needs_approval)
    evaluate = importlib.import_module("agents.util._approvals").evaluate_function_tool_approval

    async def verdict() -> bool:
        return bool((await evaluate(tool, context, arguments, context.tool_call_id)).outcome != "invoke")

    if not turn_of(turn.ctx).is_durable:
        return await verdict()
    name = f"needs_approval.{digest(tool.name, {'': arguments})}"
    return bool(await turn.on_loop(turn.ctx.step(name, verdict)))


def _as_read(result: Any) -> Any:
    """Return the value to record for a tool's result, or `TYPED` to record the result with its types.

    Plain JSON is recorded as is. Other values keep their types if possible, since a tool's result may be the run's final
    output.
    """
    parts = result if isinstance(result, list | tuple) else [result]
    if any(type(part).__module__.partition(".")[0] == "agents" for part in parts):
        return TYPED
    try:
        if str(json.loads(json.dumps(result))) == str(result):
            return result
    except TypeError, ValueError:
        pass
    return TYPED if is_recordable(result) else str(result)


def _object(arguments: str) -> dict[str, Any] | None:
    try:
        parsed = json.loads(arguments or "{}")
    except ValueError:
        return None
    return parsed if isinstance(parsed, dict) else None


def _offered(turn: TurnLimits, name: str) -> Any:
    """Wrap a capability of another agent as an SDK tool."""
    tool = turn.tools[name]

    async def use(context: Any, arguments: str) -> str:
        parsed = _object(arguments)
        if parsed is None:
            return "error: the arguments must be one JSON object"
        return await turn.call_tool(name, parsed)

    # Not strict: strict mode would make every optional parameter of the capability required.
    sdk_tool = sdk().FunctionTool(
        name=tool.name,
        description=tool.doc,
        params_json_schema=dict(tool.schema),
        on_invoke_tool=use,
        strict_json_schema=False,
    )
    setattr(sdk_tool, GUARDED, turn)
    return sdk_tool


# Handoffs ---------------------------------------------------------------------------------------------------------------


def _handoffs(original: Any) -> Any:
    async def execute_handoffs(**options: Any) -> Any:
        if (here := _current()) is None:
            return await original(**options)
        first, *others = options["run_handoffs"]
        try:
            target = await _handed_over(
                here.run.turn, first.handoff, first.tool_call, options["context_wrapper"]
            )
        except NotRun as refused:
            return _not_handed_over(options, str(refused))

        async def on_invoke_handoff(*_: Any) -> Any:
            return target

        handoff = copy.copy(first.handoff)
        handoff.on_invoke_handoff = on_invoke_handoff
        return await original(
            **{**options, "run_handoffs": [dataclasses.replace(first, handoff=handoff), *others]}
        )

    return execute_handoffs


async def _handed_over(turn: TurnLimits, handoff: Any, call: Any, context: Any) -> Any:
    known = handoff._agent_ref and handoff._agent_ref()

    def as_read(agent: Any) -> Any:
        # Only the handoff's declared target can be recorded by name. For any other, a replay runs the handoff again.
        return agent.name if agent is known else AGAIN

    parsed = _object(call.arguments)
    target = await turn.own_tool(
        handoff.tool_name,
        {"arguments": call.arguments} if parsed is None else parsed,
        lambda: handoff.on_invoke_handoff(context, call.arguments),
        as_read,
        roots=[CodeOf(handoff.on_invoke_handoff)],
    )
    return known if isinstance(target, str) else target


def _not_handed_over(options: dict[str, Any], text: str) -> Any:
    """Return an SDK step in which the same agent reads the refusal of its handoff and continues."""
    agents, steps = sdk(), importlib.import_module("agents.run_internal.run_steps")
    refusals = [
        agents.ToolCallOutputItem(
            output=text,
            raw_item=agents.ItemHelpers.tool_call_output_item(handoff.tool_call, text),
            agent=options["public_agent"],
        )
        for handoff in options["run_handoffs"]
    ]
    return steps.SingleStepResult(
        original_input=options["original_input"],
        model_response=options["new_response"],
        pre_step_items=options["pre_step_items"],
        new_step_items=[*options["new_step_items"], *refusals],
        next_step=steps.NextStepRunAgain(),
        tool_input_guardrail_results=list(options.get("tool_input_guardrail_results") or ()),
        tool_output_guardrail_results=list(options.get("tool_output_guardrail_results") or ()),
    )
