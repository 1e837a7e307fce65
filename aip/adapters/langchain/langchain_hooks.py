"""Governs LangChain's chat models and tools within a turn, wherever they are called: in a node, a middleware, a chain.

A vendor's model is replaced only when it makes a request, so that the tools and options bound to it are kept
(`langchain_requests.py`). LangChain's callbacks cannot host the guard: they cannot return a recorded result, and a tool can run
without them.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from ...errors import AlreadyDone, Denied
from ...runtime.durable.playback import NotReplayed
from ...runtime.terms import Function
from ...runtime.turns.tool_functions import CodeOf
from ...runtime.turns.ungoverned import BLOCKS, UNSERVED
from ..calls.raised_tools import CUT_OFF, TimeLimitReached
from ..calls.recorded_call import AGAIN, OF_AN_AGENT, OF_WORKSPACE, TYPED
from ..calls.turn_limits import NotRun, TurnLimits, governed_turn
from ..calls.ungoverned import ungoverned
from ..vendors.model_choice import gives_way, plan_model_for

# The tool name, call id and arguments of a call that the guard checked before its middleware ran
# (`langgraph_tool_wrappers.py`).
_PASSED: ContextVar[tuple[str, str | None, Any]] = ContextVar("aip_passed_call")
_WRAPPED: ContextVar[ToolCall] = ContextVar("aip_wrapped_call")  # This holds the call that has passed.


# Models -----------------------------------------------------------------------------------------------------------------


def install_models(module: ModuleType) -> None:
    kind = module.BaseChatModel
    generate, agenerate = kind._generate_with_cache, kind._agenerate_with_cache
    stream, astream = kind.stream, kind.astream

    def _generate_with_cache(self: Any, *given: Any, **options: Any) -> Any:
        with _ModelRequest(self, options) as request:
            return generate(request.model_in_thread(), *given, **request.options)
        return generate(self, *given, **options)

    async def _agenerate_with_cache(self: Any, *given: Any, **options: Any) -> Any:
        async with (request := _ModelRequest(self, options)):
            return await agenerate(await request.model(), *given, **request.options)
        return await agenerate(self, *given, **options)

    def governed_stream(self: Any, *given: Any, **options: Any) -> Iterator[Any]:
        with _ModelRequest(self, options) as request:
            for chunk in stream(request.model_in_thread(), *given, **request.options):
                request.may_give_way = False
                yield chunk
            return
        yield from stream(self, *given, **options)

    async def governed_astream(self: Any, *given: Any, **options: Any) -> AsyncIterator[Any]:
        async with (
            _ModelRequest(self, options) as request,
            aclosing(astream(await request.model(), *given, **request.options)) as chunks,
        ):
            async for chunk in chunks:
                request.may_give_way = False
                yield chunk
            return
        async with aclosing(astream(self, *given, **options)) as chunks:
            async for chunk in chunks:
                yield chunk

    kind._generate_with_cache = functools.wraps(generate)(_generate_with_cache)
    kind._agenerate_with_cache = functools.wraps(agenerate)(_agenerate_with_cache)
    kind.stream = functools.wraps(stream)(governed_stream)
    kind.astream = functools.wraps(astream)(governed_astream)


class _ModelRequest:
    """One request to a chat model. As a context manager, it suppresses errors that allow a fallback to the vendor's model."""

    def __init__(self, model: Any, options: dict[str, Any]) -> None:
        self._model, self.options, self.may_give_way = model, dict(options), False
        # The plan's own models and LangChain's fake models need no interception.
        is_harmless = type(model).__module__.startswith(("aip.", "langchain_core."))
        self._turn = None if is_harmless else governed_turn()

    async def model(self) -> Any:
        """Return the model that should answer this request. If it is a plan model, convert `self.options` to suit it."""
        if (turn := self._turn) is None:
            return self._model
        from .langchain_requests import address_of, hosted_tool, name_of, needs_search, stand_in

        model, why = self._model, UNSERVED
        if hosted := hosted_tool(self.options):
            why = f"it needs the vendor's {hosted}"
        else:
            url, searches = address_of(model), needs_search(model, self.options)
            choice = plan_model_for(turn, name_of(model), url, of_framework=True, needs_search=searches)
            if plan_name := await turn.on_loop(choice):
                self.may_give_way = True
                return stand_in(model, plan_name, self.options)
        self._report(turn, why)
        return model

    def model_in_thread(self) -> Any:
        if (turn := self._turn) is None:
            return self._model
        if not turn.loop.is_blocked():
            return turn.from_thread(self.model())
        self._report(turn, BLOCKS)
        return self._model

    def _report(self, turn: TurnLimits, why: str) -> None:
        from .langchain_requests import name_of

        ungoverned(turn, f"model {name_of(self._model)}", why)

    async def __aenter__(self) -> _ModelRequest:
        return self

    async def __aexit__(self, _: Any, error: BaseException | None, __: Any) -> bool:
        if self._turn is None or not self.may_give_way or not isinstance(error, Exception):
            return False
        from .langchain_requests import name_of

        if why := await gives_way(self._turn, name_of(self._model), error):
            self._report(self._turn, why)
        return bool(why)

    def __enter__(self) -> _ModelRequest:
        return self

    def __exit__(self, _: Any, error: BaseException | None, __: Any) -> bool:
        if self._turn is None or not self.may_give_way or not isinstance(error, Exception):
            return False
        return self._turn.from_thread(self.__aexit__(None, error, None))


# Tools ------------------------------------------------------------------------------------------------------------------


def install_tools(module: ModuleType) -> None:
    kind = module.BaseTool
    run, arun = kind.run, kind.arun

    def governed_run(self: Any, tool_input: Any, *given: Any, **options: Any) -> Any:
        turn = None if (self.metadata or {}).get(OF_AN_AGENT) else governed_turn()
        if turn is not None and not turn.is_adapted and turn.loop.is_blocked():
            ungoverned(turn, f"tool {self.name}", BLOCKS)
            turn = None
        if turn is None:
            return run(self, tool_input, *given, **options)
        call = ToolCall(turn, self, tool_input, options.get("tool_call_id"))
        if call.has_passed:
            return run(self, tool_input, *given, **options)
        return turn.loop.around(lambda: run(self, call.input, *given, **options), call.guarded)

    async def governed_arun(self: Any, tool_input: Any, *given: Any, **options: Any) -> Any:
        turn = None if (self.metadata or {}).get(OF_AN_AGENT) else governed_turn()
        if turn is None:
            return await arun(self, tool_input, *given, **options)
        call = ToolCall(turn, self, tool_input, options.get("tool_call_id"))
        if call.has_passed:
            (wrapped := _WRAPPED.get()).check_not_cut_off()
            try:
                return await arun(self, tool_input, *given, **options)
            except asyncio.CancelledError:
                wrapped.is_cut_off = turn.is_effect(self.name)
                raise
        return await call.guarded(lambda: arun(self, call.input, *given, **options))

    async def ordered_arun(self: Any, *given: Any, **options: Any) -> Any:
        async with in_order(governed_turn(), self):
            return await governed_arun(self, *given, **options)

    kind.run, kind.arun = functools.wraps(run)(governed_run), functools.wraps(arun)(ordered_arun)


def in_order(turn: TurnLimits | None, tool: Any) -> AbstractAsyncContextManager[None]:
    """Queue a call of `tool` behind the earlier ones, if it is a tool of the workspace.

    LangChain runs the callbacks of a node and of a tool in threads, which finish in any order. So the call is queued before them.
    """
    return turn.in_order(True) if turn and tool is not None and is_of_workspace(tool) else nullcontext()


def is_of_workspace(tool: Any) -> bool:
    """Return whether a tool does nothing but call AIP's workspace, which runs commands and stores files for the agent."""
    return bool((tool.metadata or {}).get(OF_WORKSPACE)) or is_on_backend(tool)


def is_on_backend(tool: Any) -> bool:
    """Return whether this is a deepagents tool that uses a `WorkspaceBackend`. Always false if that class was never imported."""
    module = sys.modules.get("aip.adapters.deepagents")
    return module is not None and module.is_built_in(tool)


@dataclass(frozen=True, slots=True)
class _Bubbling:
    """Wraps a LangGraph interrupt or `Command` that was raised through a tool. The tool has neither failed nor finished."""

    error: Exception


class ToolCall:
    """One call of a LangChain tool.

    `input` includes any correction by an approver. `is_wrapped` means that a middleware may act instead of the tool.
    """

    def __init__(
        self, turn: TurnLimits, tool: Any, given: Any, id: str | None, is_wrapped: bool = False
    ) -> None:
        self._turn, self._tool, self._id, self.input = turn, tool, id, given
        self.is_cut_off = False  # Whether a middleware has cancelled the tool, which may have acted.
        visible = tool._filter_injected_args(given) if isinstance(given, dict) else None
        self._arguments = {"input": str(given)} if visible is None else visible
        self.has_passed = _PASSED.get(None) == (tool.name, id, self._arguments)
        correction, self._note = turn.correction(tool.name, self._arguments)
        if correction and visible is not None:
            self.input = {
                **{k: v for k, v in given.items() if k not in visible},
                **correction.applied(visible),
            }
        self._function = Function(
            None if visible is None else _schema(tool),
            correction.digest if correction else "",
            doc=tool.description,
            only_delegates=not is_wrapped and is_on_backend(tool),
        )

    @contextmanager
    def passed(self) -> Iterator[None]:
        """Mark this call as checked by the guard. If the `with` block runs the tool, the guard does not check the call again."""
        visible = copy.deepcopy(
            self._tool._filter_injected_args(self.input)
        )  # Copy the arguments, since the code in the `with` block may mutate them.
        token, wrapped = _PASSED.set((self._tool.name, self._id, visible)), _WRAPPED.set(self)
        try:
            yield
        except Exception:
            self.check_not_cut_off()
            raise
        finally:
            _PASSED.reset(token)
            _WRAPPED.reset(wrapped)
        self.check_not_cut_off()

    def check_not_cut_off(self) -> None:
        if self.is_cut_off:
            raise TimeLimitReached(CUT_OFF)

    async def guarded(self, run: Callable[[], Awaitable[Any]]) -> Any:
        from langchain_core.messages import ToolMessage

        async def finished() -> Any:
            try:
                return await run()
            except Exception as error:
                if any(cls.__name__ == "GraphBubbleUp" for cls in type(error).__mro__):
                    return _Bubbling(error)
                raise

        tool = self._tool
        shared = [CodeOf(tool)]
        try:
            result = await self._turn.own_tool(
                tool.name,
                self._arguments,
                finished,
                self._as_read,
                function=self._function,
                roots=shared,
                is_of_model=self._id is not None,
            )
        except NotRun as refused:
            if self._id is None or not isinstance(refused.error, Denied | AlreadyDone | NotReplayed):
                raise refused.error from None
            return ToolMessage(str(refused), name=tool.name, tool_call_id=self._id, status="error")
        if isinstance(result, _Bubbling):
            raise result.error
        if self._id is not None and isinstance(result, str | list) and not _are_commands(result):
            result = ToolMessage(result, name=tool.name, tool_call_id=self._id)
        return self._noted(self._for_this_call(result))

    def _as_read(self, result: Any) -> Any:
        from langchain_core.messages import ToolMessage

        if isinstance(result, _Bubbling):
            return AGAIN
        if type(result) is ToolMessage and isinstance(result.content, str):
            plain = ToolMessage(result.content, name=self._tool.name, tool_call_id=self._id or "")
            return result.content if result == plain else TYPED
        return result if type(result) is str else TYPED

    def _for_this_call(self, result: Any) -> Any:
        """Return `result` with its `tool_call_id` set to the id of this call.

        A replayed result may have been recorded for a call with a different id.
        """
        if self._id is not None and getattr(result, "tool_call_id", self._id) != self._id:
            return result.model_copy(update={"tool_call_id": self._id})
        return result

    def _noted(self, result: Any) -> Any:
        from langchain_core.messages import ToolMessage, merge_content

        if self._note and isinstance(result, ToolMessage):
            result.content = merge_content(result.content, self._note)
        return result


def _are_commands(result: Any) -> bool:
    return isinstance(result, list) and any(not isinstance(item, str | dict) for item in result)


def _schema(tool: Any) -> Any:
    from langchain_core.utils.function_calling import convert_to_openai_tool

    try:
        return convert_to_openai_tool(tool)["function"].get("parameters")
    except Exception:  # noqa: BLE001 - a tool that no model calls needs no JSON Schema, and then takes no correction
        return None
