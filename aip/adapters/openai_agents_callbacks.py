"""Makes the OpenAI Agents SDK's hooks, guardrails and sessions run once in durable work, and blocks trace export to OpenAI."""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib
import inspect
from types import ModuleType
from typing import Any

from ..models.input.model_tools import digest
from ..runtime.turns.object_forms import RECORDED, is_recordable
from ..runtime.turns.tool_functions import CodeOf
from .calls.recorded_call import AGAIN, REFILLED, TYPED
from .calls.turn_limits import TurnLimits, governed_turn, timeless_digest

HOOKS = (
    *("on_agent_start", "on_agent_end", "on_start", "on_end", "on_handoff"),
    *("on_tool_start", "on_tool_end", "on_llm_start", "on_llm_end"),
)


def install(agents: ModuleType) -> None:
    for name in ("InputGuardrail", "OutputGuardrail", "ToolInputGuardrail", "ToolOutputGuardrail"):
        kind = getattr(agents, name)
        kind.run = _recorded_guardrail(kind.run)
    tracing = importlib.import_module("agents.tracing.processors")
    for name in ("on_trace_start", "on_span_end"):
        export = getattr(tracing.BatchTraceProcessor, name)
        setattr(tracing.BatchTraceProcessor, name, _not_to_vendor(export, tracing.BackendSpanExporter))


def _not_to_vendor(export: Any, of_vendor: type) -> Any:
    """Block the SDK's default trace export, which sends prompts to OpenAI unguarded. The author's processors keep working."""

    @functools.wraps(export)
    def exported(self: Any, item: Any) -> None:
        turn = governed_turn() if isinstance(self._exporter, of_vendor) else None
        if turn is None:
            export(self, item)

    return exported


def _about(given: Any) -> str:
    """Return a digest that distinguishes the callbacks of concurrent calls, which may start in a different order in a replay."""
    contexts = [getattr(arg, "context", arg) if hasattr(arg, "agent") else arg for arg in given]
    names = [getattr(arg, "name", "") for arg in given if hasattr(arg, "handoffs")]
    calls = [getattr(arg, "tool_call_id", "") for arg in (*given, *contexts)]
    return digest("", {"": [str(part) for part in (*names, *calls) if part]})[:8]


def _recorded_guardrail(original: Any) -> Any:
    @functools.wraps(original)
    async def run(self: Any, *given: Any, **options: Any) -> Any:
        turn, function = governed_turn(), self.guardrail_function
        if turn is None or not turn.is_recorded or not callable(function):
            return await original(self, *given, **options)

        async def checked(*arguments: Any) -> Any:
            async def check() -> Any:
                verdict = function(*arguments)
                return await verdict if inspect.isawaitable(verdict) else verdict

            name = f"{type(self).__name__}.{self.get_name()}.{_about(arguments)}.{_judged(arguments)}"
            return await turn.once(
                name,
                f"guardrail {self.get_name()}",
                check,
                lambda verdict: TYPED if is_recordable(verdict) else AGAIN,
                [CodeOf(function)],
            )

        guardrail = copy.copy(self)
        guardrail.guardrail_function = checked
        result = await original(guardrail, *given, **options)
        if hasattr(result, "guardrail"):
            result.guardrail = self
        return result

    return run


def _judged(arguments: tuple[Any, ...]) -> str:
    """Return a digest of the data that a guardrail checks, so that a recorded verdict is reused only for the same data."""
    last = arguments[-1]
    if len(arguments) == 1:  # A tool guardrail takes a single argument.
        last = last.context.tool_arguments, str(getattr(last, "output", ""))
    return timeless_digest(last)


def record_hooks(hooks: Any) -> None:
    """Record calls of the methods that the author defined on `RunHooks` or `AgentHooks`. Outside a turn they run as usual."""
    if hooks is None or type(hooks).__module__.startswith("aip."):
        return
    for name in HOOKS:
        method = getattr(hooks, name, None)
        if method and not hasattr(method, RECORDED) and not method.__module__.startswith("agents."):
            with contextlib.suppress(AttributeError):
                object.__setattr__(hooks, name, _recorded_hook(hooks, name, method))


def _recorded_hook(hooks: Any, name: str, method: Any) -> Any:
    @functools.wraps(method)
    async def hook(*given: Any, **options: Any) -> None:
        async def call() -> None:
            await method(*given, **options)

        if (turn := governed_turn()) is None:
            return await call()
        step = f"{type(hooks).__name__}.{name}"
        about = _about([*given, *options.values()])
        await turn.once(f"{step}.{about}", step, call, lambda _: True, [hooks, CodeOf(method)])
        return None

    setattr(hook, RECORDED, True)
    return hook


def recorded_session(turn: TurnLimits, session: Any) -> Any:
    """Wrap an SDK session so that a replay gets the recorded reads, and adds only the items that the session lacks."""
    wrapped, name = copy.copy(session), f"session.{digest(type(session).__name__, {})[:8]}"

    async def get_items(*given: Any, **options: Any) -> Any:
        return await turn.once(f"{name}.get", "the session", lambda: session.get_items(*given, **options))

    async def add_items(items: list[Any], **options: Any) -> None:
        is_replay = True

        async def length() -> int:
            nonlocal is_replay
            is_replay = False
            return len(await session.get_items())

        before = await turn.once(f"{name}.length", "the session", length, int)
        now = await session.get_items()
        if not any(now[at : at + len(items)] == items for at in range(before, len(now))):
            if is_replay and not now:
                turn.ctx.log.warning(REFILLED, "session", session.session_id)
            await session.add_items(items, **options)

    async def pop_item(**options: Any) -> Any:
        return await turn.once(f"{name}.pop", "the session", lambda: session.pop_item(**options))

    for hook in (get_items, add_items, pop_item):
        object.__setattr__(wrapped, hook.__name__, functools.wraps(getattr(session, hook.__name__))(hook))
    return wrapped
