"""Governs every pydantic-ai run during a turn, whichever code starts it.

Every run begins in `Agent.iter`, which AIP hooks. The hook gives the run the plan's model. It also adds a plug-in, which
pydantic-ai calls a "capability", to send the run's tool calls through the guard. Source: pydantic-ai's own integrations for
Temporal and DBOS use the same kind of plug-in.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from types import ModuleType
from typing import Any

from ..runtime.guard.question import TEXT_CHARS_MAX
from ..runtime.terms import Function
from ..runtime.turns.object_forms import is_recordable
from ..runtime.turns.tool_functions import CodeOf
from .calls.own_client import own_answer
from .calls.recorded_call import AGAIN, TYPED, watch_counters
from .calls.turn_limits import NotRun, Run, RunModel, TurnLimits, governed_turn, timeless_digest
from .calls.ungoverned import ungoverned
from .errors import aip_error_in
from .vendors.chat_completions import BASE_URL, openai_client
from .vendors.hosted_search import not_given, search_options
from .vendors.model_choice import gives_way, plan_model_for

WITHOUT_VENDOR = ("test", "function")  # The `system` values of `TestModel` and `FunctionModel`.
WITH_ANY_ADDRESS = (
    "openai",
    "anthropic",
    "azure",
    "ollama",
    "vllm",
    "litellm",
)  # These pydantic-ai providers accept any base URL. The others always call their vendor's own URL.


def install(module: ModuleType) -> None:
    from pydantic_ai.usage import RunUsage

    _require_guard_methods()
    watch_counters(RunUsage)
    original = module.Agent.iter

    @asynccontextmanager
    async def governed(self: Any, *given: Any, **options: Any) -> AsyncIterator[Any]:
        if (turn := governed_turn()) is None:
            async with original(self, *given, **options) as running:
                yield running
            return
        others = list(options.get("capabilities") or ())
        guard = next((cap for cap in others if isinstance(cap, guard_class())), None)
        if guard is None:
            overridden = self._override_deps.get()
            guard = guard_class()(turn.run(overridden.value if overridden else options.get("deps")))
            options["capabilities"] = [guard, *others]
        guard.output = options.get("output_type") or self.output_type
        if (model := await _chosen(self, guard.run, options)) is not None:
            options["model"], guard.has_plan_model = model, True
        try:
            async with original(self, *given, **options) as running:
                yield running
        except Exception as error:
            guard.run.check()
            if _is_of_client(error) and (cause := aip_error_in(error)) is not None:
                raise cause from None
            raise
        guard.run.check()

    module.Agent.iter = functools.wraps(original)(governed)


def _require_guard_methods() -> None:
    """Raise `AttributeError` if pydantic-ai lacks a method that the guard overrides, since the override would never run."""
    guard = guard_class()
    for name, method in vars(guard).items():
        if inspect.iscoroutinefunction(method) and not name.startswith("_"):
            getattr(guard.__base__, name)


def install_validators(module: ModuleType) -> None:
    original = module.OutputValidator.validate

    @functools.wraps(original)
    async def validate(self: Any, result: Any, run_context: Any) -> Any:
        if (turn := governed_turn()) is None or run_context.partial_output:
            return await original(self, result, run_context)
        name = getattr(self.function, "__name__", "")
        return await turn.once(
            f"validator.{name}.{timeless_digest(result)}",
            f"the output validator {name}",
            lambda: original(self, result, run_context),
            lambda valid: TYPED if is_recordable(valid) else AGAIN,
            [run_context.deps, CodeOf(self.function)],
            usage=run_context.usage,
        )

    module.OutputValidator.validate = validate


def _is_of_client(error: Exception) -> bool:
    """Return whether `error` means that a request to a model's API failed. Subclasses like `ModelConnectionError` count too."""
    return any(kind.__name__ in ("ModelAPIError", "APIConnectionError") for kind in type(error).__mro__)


# Models -----------------------------------------------------------------------------------------------------------------


async def _chosen(agent: Any, run: Run, options: dict[str, Any]) -> Any:
    """Return the plan's model that this pydantic-ai run should use.

    Return None if the run stays with the model in the author's code, or if it selects a model for each request.
    """
    installed = list[Any]()
    agent.root_capability.apply(installed.append)
    installed += options["capabilities"]
    needed = _needed_tools(installed)
    if run.is_first:
        return _plan_model(run, run.turn.model, needed) if run.turn.model else None
    model = options.get("model") or agent.model
    if options.get("model") is None and any(getattr(cap, "get_model", lambda: None)() for cap in installed):
        return None
    name = await _name_in_plan(run.turn, model, needed, bool(needed))
    return _plan_model(run, name, needed, model) if name else None


def _needed_tools(capabilities: list[Any]) -> list[Any]:
    """Return the vendor-run ("native") tools that the pydantic-ai plug-ins in `capabilities` require."""
    return [
        tool
        for cap in capabilities
        if hasattr(cap, "get_toolset") and cap.get_toolset() is None
        for tool in cap.get_native_tools()
        if not getattr(tool, "optional", True)
    ]


def hosted_tools(capabilities: list[Any]) -> list[Any]:
    """Return the vendor-run tools that `capabilities` require, except web search.

    The plan's models support no vendor-run tool other than web search.
    """
    return [tool for tool in _needed_tools(capabilities) if tool.kind != "web_search"]


def _innermost(model: Any) -> Any:
    while hasattr(model, "wrapped") or getattr(model, "models", None):
        model = model.wrapped if hasattr(model, "wrapped") else model.models[0]
    return model


def _is_plans(model: Any) -> bool:
    return str(getattr(model, "base_url", "")).startswith(BASE_URL)


async def _name_in_plan(turn: TurnLimits, model: Any, native: list[Any], needs_search: bool) -> str:
    model = _innermost(model)
    if _is_plans(model):
        return str(model.model_name)
    if any(tool.kind != "web_search" for tool in native):
        return ""
    name, url = model or "", ""
    if model is not None and not isinstance(model, str):
        if model.system in WITHOUT_VENDOR:
            return ""
        name, is_own = model.model_name, not type(model).__module__.startswith("pydantic_ai.")
        if is_own or model.system in WITH_ANY_ADDRESS:
            url = model.base_url or f"model:{type(model).__name__}"
    elif name in WITHOUT_VENDOR:
        return ""
    elif name.startswith("ollama:"):
        url = "model:ollama"
    return await turn.on_loop(plan_model_for(turn, name, url, of_framework=True, needs_search=needs_search))


def _plan_model(run: Run, name: str, needed: list[Any], own: Any = None) -> Any:
    """Build the pydantic-ai model for the plan model `name`. `own` is the replaced model from the author's code, or its name."""
    from pydantic_ai.providers.openai import OpenAIProvider

    provider = OpenAIProvider(openai_client=openai_client(RunModel(run, name)))
    profile: Any = None
    if needed:
        profile = {**(provider.model_profile(name) or {}), "openai_chat_supports_web_search": True}
    model = _plan_model_class()(
        name, provider=provider, settings=getattr(own, "settings", None), profile=profile
    )
    model.own = None if _is_plans(_innermost(own)) else own
    return model


@functools.cache
def _plan_model_class() -> Any:
    from pydantic_ai.models.openai import OpenAIChatModel

    class PlanModel(OpenAIChatModel):
        own: Any = None

        def unsupported_native_tool_settings(self, native_tool: Any) -> frozenset[str]:
            """Allow all web search settings, since the plan's model applies or refuses them itself."""
            is_search = native_tool.kind == "web_search"
            return frozenset() if is_search else super().unsupported_native_tool_settings(native_tool)

        def prepare_request(self, model_settings: Any, model_request_parameters: Any) -> Any:
            """Add all options of the web search tool to the request.

            The base class `OpenAIChatModel` would drop the options that OpenAI's chat completions API lacks.
            """
            settings: Any
            settings, parameters = super().prepare_request(model_settings, model_request_parameters)
            for tool in parameters.native_tools:
                if tool.kind == "web_search":
                    settings = dict(settings or {})
                    if settings.get("openai_include_web_search_sources"):
                        raise not_given("openai_include_web_search_sources")
                    fields = {
                        name: value for name, value in vars(tool).items() if name not in ("kind", "optional")
                    }
                    search = {"web_search_options": search_options(fields)}
                    settings["extra_body"] = {**(settings.get("extra_body") or {}), **search}
            return settings, parameters

    return PlanModel


@functools.cache
def _own_model_class() -> Any:
    from pydantic_ai.models import CompletedStreamedResponse
    from pydantic_ai.models.wrapper import WrapperModel

    class OwnModel(WrapperModel):
        """Wraps the model from the author's code, which answers if the plan's model cannot.

        Each answer is recorded whole, so a streamed answer is read to its end first.
        """

        def __init__(self, wrapped: Any, run: Run, step: int) -> None:
            super().__init__(wrapped)
            self._run, self._step = run, step

        async def _recorded(self, messages: Any, ask: Any) -> Any:
            with self._run.entered():
                return await own_answer(self._run.turn, _asked(self._step, messages), ask)

        async def request(self, messages: Any, *given: Any, **options: Any) -> Any:
            return await self._recorded(messages, lambda: self.wrapped.request(messages, *given, **options))

        @asynccontextmanager
        async def request_stream(
            self, messages: Any, model_settings: Any, model_request_parameters: Any, run_context: Any = None
        ) -> AsyncIterator[Any]:
            async def read() -> Any:
                given = messages, model_settings, model_request_parameters, run_context
                async with self.wrapped.request_stream(*given) as events:
                    async for _ in events:
                        pass
                    return events.get()

            answer = await self._recorded(messages, read)
            yield CompletedStreamedResponse(
                answer, model_request_parameters=model_request_parameters, replay_events=True
            )

    return OwnModel


def _asked(step: int, messages: Any) -> Any:
    parts = messages[-1].parts
    return [step, [getattr(part, "content", "") for part in parts if part.part_kind != "system-prompt"]]


# Tools ------------------------------------------------------------------------------------------------------------------


@functools.cache
def guard_class() -> Any:
    """Return the class of a pydantic-ai plug-in that sends the calls of user-defined tools and toolsets through the guard."""
    from pydantic_ai.capabilities import AbstractCapability
    from pydantic_ai.exceptions import ToolRetryError
    from pydantic_ai.usage import RunUsage

    @dataclass
    class Guard(AbstractCapability[Any]):
        run: Run
        has_plan_model: bool = False
        output: Any = None  # The `output_type` of the run.
        unapproved: set[str] = field(default_factory=set)  # The ids of the calls that need approval.
        told: defaultdict[str, asyncio.Event] = field(default_factory=lambda: defaultdict(asyncio.Event))

        async def prepare_tools(self, ctx: Any, tool_defs: Any) -> Any:
            return tool_defs if self.run.turn.has_tools else []

        async def prepare_model_request(self, ctx: Any, request_context: Any) -> Any:
            """Make this request use one of the plan's models.

            A selector, a fallback or `override` may have chosen a model outside the plan. If no model of the plan can replace
            that model, report the request as bypassing the guard.
            """
            turn, model = self.run.turn, _innermost(request_context.model)
            is_settled = _is_plans(model) or isinstance(request_context.model, _own_model_class())
            if is_settled or model.system in WITHOUT_VENDOR:
                return request_context
            params = request_context.model_request_parameters
            local = {getattr(tool, "unless_native", None) for tool in params.function_tools}
            needed = [
                tool
                for tool in params.native_tools
                if not getattr(tool, "optional", True) and tool.unique_id not in local
            ]
            if name := await _name_in_plan(turn, model, params.native_tools, bool(needed)):
                request_context.model = _plan_model(self.run, name, needed, model)
            else:
                ungoverned(turn, f"model {model.model_name}", "no model of the plan serves it")
            return request_context

        async def wrap_model_request(self, ctx: Any, *, request_context: Any, handler: Any) -> Any:
            if self.has_plan_model:
                return await handler(request_context)
            asked = _asked(ctx.run_step, request_context.messages)
            with self.run.entered():
                return await own_answer(self.run.turn, asked, lambda: handler(request_context))

        async def on_model_request_error(self, ctx: Any, *, request_context: Any, error: Exception) -> Any:
            turn, own = self.run.turn, getattr(_innermost(request_context.model), "own", None)
            name = str(getattr(_innermost(own), "model_name", own))
            if own is None or not (why := await gives_way(turn, name, error)):
                raise error
            from pydantic_ai.exceptions import RetryModelRequest

            ungoverned(turn, f"model {name}", why)
            raise RetryModelRequest(_own_model_class()(own, self.run, ctx.run_step))

        async def handle_deferred_tool_calls(self, ctx: Any, *, requests: Any) -> Any:
            """Resolve the tool calls that pydantic-ai has deferred.

            A call that needs approval goes on to `wrap_tool_execute`, which requests the approval. For a tool that runs
            externally, ask this turn's caller for the result.
            """
            turn = self.run.turn
            if not turn.is_adapted and not (turn.is_recorded and self.has_plan_model and requests.approvals):
                return None
            if requests.approvals:
                # pydantic-ai checks such calls against its limit only when a new run continues with them.
                ctx.usage_limits.check_before_tool_call(
                    ctx.usage + RunUsage(tool_calls=len(requests.approvals))
                )
            self.unapproved.update(call.tool_call_id for call in requests.approvals)
            results = await asyncio.gather(*map(self._external, requests.calls if self.run.is_first else ()))
            return requests.build_results(calls=dict(results), approve_all=True)

        async def _external(self, call: Any) -> tuple[str, str]:
            self.run.turn.check_can_wait(call.tool_name)
            text = f"What is the result of {call.tool_name} with {call.args_as_json_str()}?"
            return call.tool_call_id, await self.run.turn.ctx.question(text[:TEXT_CHARS_MAX])

        async def wrap_output_process(
            self, ctx: Any, *, output_context: Any, output: Any, handler: Any
        ) -> Any:
            """Run an output function as a recorded step, so that a replay does not repeat it."""
            if not output_context.has_function or ctx.partial_output:
                return await handler(output)
            with self.run.entered():
                return await self.run.turn.once(
                    f"output.{output_context.function_name}.{timeless_digest(output)}",
                    f"the output function {output_context.function_name}",
                    lambda: handler(output),
                    lambda result: TYPED if is_recordable(result) else AGAIN,
                    [CodeOf(self.output), CodeOf(ctx.agent._output_validators)],
                    usage=ctx.usage,
                )

        async def wrap_tool_execute(
            self, ctx: Any, *, call: Any, tool_def: Any, args: Any, handler: Any
        ) -> Any:
            with self.run.entered():
                return await self._execute(ctx, call, tool_def, args, handler)

        async def _execute(self, ctx: Any, call: Any, tool_def: Any, args: Any, handler: Any) -> Any:
            turn, is_first = self.run.turn, self.run.is_first
            of_model = (part.tool_call_id for part in getattr(ctx.messages[-1], "tool_calls", ()))
            if is_first and turn.is_chat and call.tool_call_id in of_model:
                await self.told[call.tool_call_id].wait()  # Wait until the chat log has this tool call.
            needs_approval = call.tool_call_id in self.unapproved
            if is_first and call.tool_name in turn.tools and not needs_approval:
                return await handler(args)
            function, final = Function(tool_def.parameters_json_schema), args
            if not args.keys() <= function.schema.get("properties", args).keys():
                function = Function({})  # The schema describes the tool's one pydantic parameter, not `args`.
            function = function._replace(doc=tool_def.description or "")
            correction, note = turn.correction(call.tool_name, args)
            if correction:
                final, problem = await _validated(ctx, call.tool_name, correction.applied(args))
                function = function._replace(correction=correction.digest, problem=problem)
            shared = _shared(ctx, call.tool_name)
            try:
                result = await turn.own_tool(
                    call.tool_name,
                    args,
                    lambda: handler(final),
                    _as_read,
                    needs_approval,
                    function,
                    shared,
                    usage=ctx.usage,
                )
            except NotRun as refused:
                return str(refused)
            except ToolRetryError:
                # pydantic-ai counts a tool's retries within `handler`, which a replay skips.
                ctx.tool_manager.failed_tools.add(call.tool_name)
                raise
            return _noted(result, note.strip()) if note else result

    return Guard


def _shared(ctx: Any, name: str) -> list[Any]:
    tool = ctx.tool_manager.tools.get(name)
    while hasattr(tool, "source_tool"):  # Unwrap the tool of a combined toolset.
        tool = tool.source_tool
    call = getattr(tool, "call_func", None)
    return [CodeOf(getattr(getattr(call, "__self__", None), "function", None))]


async def _validated(ctx: Any, name: str, arguments: dict[str, Any]) -> tuple[Any, str]:
    """Validate corrected arguments. Return them in the tool's types, or None and the validation error."""
    from pydantic_ai import ModelRetry

    tool = ctx.tool_manager.tools[name]
    try:
        valid = tool.args_validator.validate_python(arguments, context=ctx.validation_context)
        if tool.args_validator_func and inspect.isawaitable(check := tool.args_validator_func(ctx, **valid)):
            await check
    except (ValueError, ModelRetry) as error:
        return None, str(error) or repr(error)
    return valid, ""


def _noted(result: Any, note: str) -> Any:
    from pydantic_ai import ToolReturn

    if isinstance(result, ToolReturn):
        return replace(result, return_value=_noted(result.return_value, note))
    return [*result, note] if isinstance(result, list) else [result, note]


def _as_read(result: Any) -> Any:
    """Return a tool's result as the plain values that pydantic-ai would send, or `TYPED` for files and `ToolReturn`."""
    from pydantic_ai import messages

    parts = result if isinstance(result, list) else [result]
    if any(isinstance(p, messages.ToolReturn | messages.BinaryContent | messages.FileUrl) for p in parts):
        return TYPED
    try:
        return messages.tool_return_ta.dump_python(result, mode="json", by_alias=True)
    except ValueError:
        return TYPED
