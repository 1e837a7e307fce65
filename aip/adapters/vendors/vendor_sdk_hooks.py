"""Routes the requests of the vendors' own SDKs through the plan's models, or reports that they bypass the guard.

    request of `openai` or `anthropic` within a turn          what happens to it
    Its model is listed in `serves:` of a plan's model.       The plan's model answers it.
    It uses the same model name as one of the plan's models.  The plan's model answers it, with the exceptions below.
    A framework's hook has reported it as ungoverned.         It is sent to the vendor unchanged.
    Any other request, and every request of `litellm`.        It is refused, or reported and sent unchanged (`ungoverned.py`).

The second row has two exceptions, in which the request still goes to the vendor. First, the client may have its own API key,
and that key's account should pay. Second, the request may ask the vendor to store the answer. Neither exception applies if the
request could not reach the vendor anyway. That is the case without an API key, in a rehearsal, and under `ungoverned: refuse`.

The SDK's retries and timeouts are not used, because the plan's model has its own. AIP's errors reach the calling code
unchanged. The calling code executes an answer's tool calls itself, so the guard checks those calls before the answer is
returned.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import sys
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from types import FrameType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from ...errors import AIPError, InvalidPayload, UsageError
from ...runtime.current_turn import current_turn
from ...runtime.turns.backstop import IS_REPORTED, flagged
from ...runtime.turns.ungoverned import BLOCKS, UNSERVED, check_budget, check_budget_blocking
from ..calls.turn_limits import TurnLimits, governed_turn
from ..calls.ungoverned import is_refusing, passed_models, ungoverned
from . import missing_keys
from .chat_completions import BASE_URL, warn_of_ignored
from .model_choice import gives_way, plan_model_for
from .vendor_formats import FORMATS, RESPONSE_ID, Format

# An SDK request comes from a framework if one of these modules is on the call stack. LangChain has its own constants, because
# AIP's hook sees every request of LangChain's chat models. In the other frameworks, AIP's hooks see a model's requests only if
# an agent makes them.
LANGCHAIN_MODELS = "langchain_core.language_models.chat_models"
LANGCHAIN_IN_THREAD = ("_generate", "_stream")  # A model without async methods runs these in a thread.
OTHER_MODELS = ("agents.models.", "agents.extensions.models.", "pydantic_ai.models.", "litellm.")

_REPLY: ContextVar[Any] = ContextVar("reply_of_plan")
# Resolves OpenAI's `previous_response_id`: for each turn, maps a response's id to the messages up to that response.
_responses: WeakKeyDictionary[TurnLimits, dict[str, Any]] = WeakKeyDictionary()


def install_openai(openai: ModuleType) -> None:
    missing_keys.install_openai(openai)
    _install(openai, openai.OpenAI, openai.AsyncOpenAI)


def install_anthropic(anthropic: ModuleType) -> None:
    _install(anthropic, anthropic.Anthropic, anthropic.AsyncAnthropic)


def _install(sdk: ModuleType, *clients: type) -> None:
    """Hook `request` in the base classes of `clients`, which the Azure, Bedrock and Vertex clients share."""
    bases: list[Any] = [
        [base for base in client.__mro__ if "request" in vars(base)][-1] for client in clients
    ]
    send, send_async = (base.request for base in bases)
    libraries = (base.__module__.partition(".")[0] for base in sdk.DefaultHttpxClient.__mro__)
    http = sys.modules[next(library for library in libraries if library != sdk.__name__)]

    class Events(http.SyncByteStream, http.AsyncByteStream):  # type: ignore[misc,name-defined]
        def __init__(self, events: Any) -> None:
            self._events = events

        def __iter__(self) -> Any:
            return self._events

        __aiter__ = __iter__

        def close(self) -> None:
            self._events.close()

        async def aclose(self) -> None:
            await self._events.aclose()

    @functools.cache
    def reader(is_async: bool) -> Any:
        """Return an offline client, which lets the SDK parse the plan model's answer as if it came from the vendor."""
        transport = http.MockTransport(lambda _: _REPLY.get())
        local = (http.AsyncClient if is_async else http.Client)(transport=transport, trust_env=False)
        return clients[is_async](api_key="none", base_url=BASE_URL, max_retries=0, http_client=local)

    @contextmanager
    def replying(asked: _Request, events: Callable[[], Any]) -> Iterator[None]:
        token = _REPLY.set(
            http.Response(200, headers={"content-type": "text/event-stream"}, stream=Events(events()))
            if asked.is_streamed
            else http.Response(200, json=asked.answer)
        )
        try:
            yield
        finally:
            _REPLY.reset(token)

    def request(self: Any, cast_to: Any, options: Any, **how: Any) -> Any:
        if turn := _turn_of(self, options):
            if hasattr(self, "_copy_and_prepare"):
                options = self._copy_and_prepare(options)
            intercepted = _Request(turn, self, options)
            if intercepted.format and turn.loop.is_blocked():
                intercepted.why = BLOCKS
            elif intercepted.format and turn.from_thread(intercepted.begin()):
                with replying(intercepted, intercepted.events_in_thread):
                    return send(reader(False), cast_to, options, **how)
            intercepted.report()
        missing_keys.check_key(self, _model_of(options))
        if not _leaves_turn(self):
            return send(self, cast_to, options, **how)
        check_budget_blocking(current_turn())
        with flagged(IS_REPORTED):
            return send(self, cast_to, options, **how)

    async def request_async(self: Any, cast_to: Any, options: Any, **how: Any) -> Any:
        if turn := _turn_of(self, options):
            if hasattr(self, "_copy_and_prepare"):
                options = await self._copy_and_prepare(options)
            intercepted = _Request(turn, self, options)
            if intercepted.format and not turn.loop.is_here and turn.loop.is_blocked():
                intercepted.why = BLOCKS
            elif intercepted.format is not None and await turn.on_loop(intercepted.begin()):
                with replying(intercepted, intercepted.events):
                    return await send_async(reader(True), cast_to, options, **how)
            intercepted.report()
        missing_keys.check_key(self, _model_of(options))
        if not _leaves_turn(self):
            return await send_async(self, cast_to, options, **how)
        await check_budget(current_turn())
        with flagged(IS_REPORTED):
            return await send_async(self, cast_to, options, **how)

    bases[0].request = functools.wraps(send)(request)
    bases[1].request = functools.wraps(send_async)(request_async)


def install_litellm(module: ModuleType) -> None:
    def before(model: str = "", *_: Any, **__: Any) -> None:
        _report("litellm", str(model), "request")

    for name in ("completion", "acompletion", "embedding", "aembedding"):
        _call_before(module, name, before)


def _call_before(owner: Any, name: str, before: Callable[..., None]) -> None:
    send = getattr(owner, name)

    def request(*given: Any, **options: Any) -> Any:
        before(*given, **options)
        return send(*given, **options)

    async def request_async(*given: Any, **options: Any) -> Any:
        return await request(*given, **options)

    setattr(
        owner, name, functools.wraps(send)(request_async if inspect.iscoroutinefunction(send) else request)
    )


def _report(sdk: str, model: str, endpoint: str) -> None:
    if (turn := governed_turn()) and not _is_reported(turn, model):
        what = f"model {model}" if model else f"{sdk} {endpoint}"
        ungoverned(turn, what, f"AIP does not translate the requests of {sdk}")


def _leaves_turn(client: Any) -> bool:
    """Return whether this client's request is made in a turn and goes to the network instead of a plan model."""
    return not str(client.base_url).startswith(BASE_URL) and governed_turn() is not None


def _turn_of(client: Any, options: Any) -> TurnLimits | None:
    """Return the current turn's `TurnLimits` if this SDK request needs to be intercepted, else None.

    A request is intercepted if it would go to a vendor. The exception is a request that a framework's hook has already reported
    as bypassing the guard.
    """
    turn = governed_turn() if _leaves_turn(client) else None
    return None if turn is None or _is_reported(turn, _model_of(options)) else turn


def _model_of(options: Any) -> str:
    return str(options.json_data.get("model") or "") if isinstance(options.json_data, dict) else ""


def _is_reported(turn: TurnLimits, model: str) -> bool:
    """Return whether AIP's hook in a framework has already reported this SDK request as bypassing the guard.

    The call stack shows whether a framework's model is making the request.
    """
    if not (passed := passed_models(turn)):
        return False
    is_named = any(what.endswith((model, "of the SDK")) for what in passed)
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        is_of_langchain = name == LANGCHAIN_MODELS or frame.f_code.co_name in LANGCHAIN_IN_THREAD
        if is_of_langchain or (is_named and name.startswith(OTHER_MODELS)):
            return True
        frame = frame.f_back
    return False


class _Request:
    """One request of an SDK. `format` is set if a plan model could answer it; otherwise `why` gives the reason."""

    def __init__(self, turn: TurnLimits, client: Any, options: Any) -> None:
        self._turn, self._client, self._model = turn, client, _model_of(options)
        self._sdk = type(options).__module__.partition(".")[0]
        self._path: str = options.url.partition("?")[0]
        self._plan_model = self._previous = ""
        self._timeouts = options.timeout, client.timeout
        self.answer: dict[str, Any] = {}  # The response body, or the first part of a stream.
        self.format: Format | None = None
        self.why, self.is_streamed = UNSERVED, False
        if options.method.lower() != "post" or self._path not in FORMATS:
            self.why = f"no model of the plan answers {self._endpoint}"
        elif turn.keys.task is None or turn.keys.task.done():
            self.why = "the turn that has started its task or thread has ended"
        elif getattr(client, "middleware", None):
            self.why = "its client has middleware"
        else:
            self._translate(options)

    @property
    def _endpoint(self) -> str:
        """The first segment of the request's URL path after `/v1`, such as `/files`."""
        return "/" + self._path.removeprefix("/v1").lstrip("/").partition("/")[0]

    def _translate(self, options: Any) -> None:
        try:
            body = json.loads(json.dumps({**options.json_data, **(options.extra_json or {})}, default=_plain))
            self._previous, self.is_streamed = str(body.get("previous_response_id")), bool(body.get("stream"))
            self.format = FORMATS[self._path](body, _responses.setdefault(self._turn, {}))
        except InvalidPayload as error:
            self.why = error.message
        except AttributeError, LookupError, TypeError, ValueError:
            self.why = "AIP cannot read its request"

    async def begin(self) -> bool:
        """Send the request to a plan model. Return whether that model has answered, or has begun to stream."""
        assert self.format is not None
        if not await self._choose_model():
            return False
        if any(isinstance(timeout, int | float) for timeout in self._timeouts):
            warn_of_ignored("timeout")
        try:
            if self.is_streamed:
                self._parts = self._turn.chat_stream(self.format.arguments, self._plan_model)
                self.answer = await anext(self._parts)
                return True
            answer = await self._turn.chat(self.format.arguments, self._plan_model)
        except AIPError as error:
            self.why = await gives_way(self._turn, self._model, error)
            if self.why:
                return False
            raise
        await self._turn.admit(answer)
        self.answer = self.format.whole(answer)
        return True

    async def _choose_model(self) -> bool:
        assert self.format is not None
        key = getattr(self._client, "api_key", None) or getattr(self._client, "auth_token", None)
        is_own = self.format.is_stored or key != os.environ.get(f"{self._sdk.upper()}_API_KEY")
        needs_pattern = (
            is_own and key not in (None, "", missing_keys.PLACEHOLDER) and not is_refusing(self._turn)
        )
        self._plan_model = await plan_model_for(
            self._turn, self._model, str(self._client.base_url), needs_pattern=needs_pattern
        )
        return bool(self._plan_model)

    def report(self) -> None:
        """Report that the request bypasses the guard and goes to the vendor.

        Raise if that is forbidden, if the client has no API key, or if the request refers to a response that AIP produced.
        """
        if self._previous.startswith(RESPONSE_ID):
            raise UsageError(
                "the vendor cannot serve this request, as `previous_response_id` names an answer of the plan's model; that model "
                f"cannot serve it either: {self.why}",
                hint="send the whole conversation as `input`; a response id is valid only in the turn and step that got it",
            )
        what = f"model {self._model}" if self._model else f"{self._sdk} {self._endpoint}"
        missing_keys.check_key(self._client, self._model, self.why)
        ungoverned(self._turn, what, self.why, of_framework=False)

    async def events(self) -> AsyncGenerator[bytes]:
        """Yield the answer as server-sent events. Closing the stream early cancels the model call."""
        assert self.format is not None
        part: dict[str, Any] | None = self.answer
        loop = self._turn.loop
        async with aclosing(self._parts if loop.is_here else loop.parts(self._parts)) as parts:
            while part is not None:
                if "delta" not in part:
                    await self._turn.on_loop(self._turn.admit(part))
                for event in self.format.events(part):
                    name = f"event: {event['type']}\n" if "type" in event else ""
                    yield f"{name}data: {json.dumps(event)}\n\n".encode()
                part = await anext(parts, None)

    def events_in_thread(self) -> Iterator[bytes]:
        events = self.events()

        async def following() -> bytes:
            return await anext(events, b"")

        try:
            while event := self._turn.from_thread(following()):
                yield event
        finally:
            self._turn.soon(events.aclose())


def _plain(value: Any) -> Any:
    """Serialize an SDK object found in a request, such as a message from an earlier answer."""
    return value.model_dump(mode="json", exclude_unset=True, by_alias=True)
