"""The asyncio client for a platform on this machine or behind a gateway.

Each method takes its signature and docstring from the package `api`. Short requests run the synchronous client in this client's
thread pool. Waiting for an agent or a run uses no thread and can be cancelled.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing
from functools import wraps
from pathlib import Path
from typing import Any, Concatenate, Self, TypeVar, cast

import httpx2

from ..base.shield import shield
from ..errors import InputNeeded, PlatformUnavailable, UsageError
from ..storage.settings import Home
from . import remote, retrying_http
from .api import Operations
from .api.operation import Awaiting, Operation, operation_of
from .api.platform import PlatformAPI
from .api.wire import request_of
from .chat import ChatAPI
from .interface import CallRequest, Json, P, Place, questions_for, whoami
from .lifetime import GRACE_S, survive_forks, within
from .local import Platform, connect
from .local_connection import close_parts, next_part
from .local_session import LocalSession
from .transactions import AsyncTransaction
from .typed_results import converter, outputs_of
from .users import NamedUser, UserClient, UserId, UserRole

T = TypeVar("T", default=Any)  # The default applies to a call without `result_type`.

THREADS_MAX = 32


def _awaited(
    method: Callable[Concatenate[Any, P], T], body: Any = None
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return a coroutine function with the signature of `method`. It runs `body` if given, or else `method` in a thread."""

    async def request(self: Any, /, *args: Any, **named: Any) -> Any:
        return await self._in_thread(lambda client: getattr(client, method.__name__)(*args, **named))

    return wraps(method)(body or request)


def _iterated(
    method: Callable[Concatenate[Any, P], Iterator[T]], body: Any = None
) -> Callable[Concatenate[Any, P], AsyncGenerator[T]]:
    """Return an async generator function with the signature of the generator `method`. It runs `body` instead, if given."""

    async def items(self: Any, /, *args: Any, **named: Any) -> Any:
        iterator = await self._in_thread(lambda client: getattr(client, method.__name__)(*args, **named))
        if inspect.isasyncgen(iterator):
            async with aclosing(iterator):
                async for item in iterator:
                    yield item
            return
        while (item := await self._in_thread(lambda _: next(iterator, None))) is not None:
            if isinstance(item, float):
                await asyncio.sleep(item)
            else:
                yield item

    return wraps(method)(body or items)


class AsyncPlatform(Operations, Awaiting):
    """An asyncio client for a platform on this machine or behind a gateway. Use it with `async with`.

    Read `stream`, `watch`, `events`, `logs` and `chat.events` with `async for`, and await the other methods. Cancelling `call` or
    `stream` cancels the agent's work. A cancelled `send` or `submit` may still happen (docs/guides/project.md).

    Args:
        place: The `Place` of a gateway, or a data directory as for `aip.connect`; by default `AIP_HOME`.
        start: Start a platform if none runs. With a `Place` it raises `UsageError`.
        lazy: Connect with the first request. Such a client needs no `async with`, and can be made while the platform is down.
        database: The URL of the database that has the platform's state, as for `aip.connect`.
        database_key: The key that encrypts that state, as for `aip.connect`.
        database_schema: AIP's schema in that database, as for `aip.connect`.
    """

    def __init__(
        self,
        place: Place | Home | Path | str | None = None,
        *,
        start: bool = False,
        lazy: bool = False,
        database: str | None = None,
        database_key: str | None = None,
        database_schema: str | None = None,
    ) -> None:
        if isinstance(place, str) and "://" in place:
            raise UsageError("a gateway needs a key", hint="pass aip.client.Place(url, key)")
        if isinstance(place, Place) and start:
            raise UsageError("only a local platform can be started", hint="omit start=True")
        if isinstance(place, Place) and (database or database_key or database_schema):
            raise UsageError("both a gateway and a database name a platform", hint="omit one of them")
        self._place, self._start, self._is_lazy = place, start, lazy
        self._database: dict[str, Any] = {
            "database": database,
            "database_key": database_key,
            "database_schema": database_schema,
        }
        self._opened = self._open() if lazy else None
        self.chat = AsyncChat(self)
        self._forget_connections()
        survive_forks(self)

    def _forget_connections(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, "aip-request")

    async def __aenter__(self) -> Self:
        if self._opened is not None:
            if self._is_lazy:
                return self
            raise UsageError("this client is open already", hint="share it, and enter it only once")
        self._forget_connections()
        opening = self._threads.submit(self._open)
        try:
            self._opened = await finished(opening)
        except BaseException:
            opening.add_done_callback(
                lambda future: future.cancelled() or future.exception() or future.result().close()
            )
            self._threads.shutdown(wait=False)
            raise
        return self

    def _open(self) -> Local | Remote:
        if isinstance(self._place, Place):
            return Remote(self._place)
        with connect(self._place, start=self._start, lazy=self._is_lazy, **self._database) as platform:
            is_lazy = self._is_lazy or platform._is_between_tests()
            local = Local(platform._unloaded_home, None if is_lazy else platform.record)
            local._is_of_default_home, local._named = platform._is_of_default_home, platform._named
            return local

    async def __aexit__(self, *_: object) -> None:
        client, self._opened = self._client, None
        self._threads.shutdown(wait=False, cancel_futures=True)
        connections = [client._pools.close_in_this_loop()] if isinstance(client, Remote) else []
        await shield(asyncio.gather(asyncio.to_thread(client.close), *connections))

    @property
    def _client(self) -> Local | Remote:
        if self._opened is None:
            raise UsageError(
                "this client is not open", hint="use it inside `async with platform:`, or pass lazy=True"
            )
        return self._opened

    async def _in_thread(self, request: Callable[[Local | Remote], T]) -> T:
        client = self._client
        return await finished(self._threads.submit(request, client))

    def as_user(
        self, id: UserId, *, app: str, role: UserRole = "user", timeout_s: float = 30.0
    ) -> AsyncUserClient:
        """Return a client that acts as one of an application's own users, like `Platform.as_user`. Its methods are coroutines."""
        return AsyncUserClient(self, NamedUser.of(id, app, role, timeout_s))

    def in_transaction(self, connection: Any) -> AsyncTransaction:
        """Return a sender for the transaction of an asynchronous connection or session, like `Platform.in_transaction`."""
        if self._client._sends_at_once:
            return cast(AsyncTransaction, self)
        return AsyncTransaction(connection, whoami(), self._client._database_settings)

    async def _prepared(self, call: CallRequest) -> tuple[CallRequest, Callable[[Any], Any]]:
        # Waiting for a free thread counts against the call's timeout. If the call deploys a class first, this step is
        # unlimited.
        async with within(None if call.deploys else call.remaining_s + GRACE_S):
            return await self._in_thread(lambda client: client._prepared(call))

    async def _call(self, *args: Any, **named: Any) -> Any:
        call, convert = await self._prepared(CallRequest(*args, **named))
        while True:
            try:
                return convert(await self._client.answer(call))
            except InputNeeded as needed:
                call = await _answered(call, needed)

    async def _stream(self, *args: Any, **named: Any) -> Any:
        call, convert = await self._prepared(CallRequest(*args, **named))
        while True:
            try:
                parts: Any = self._client._parts(call)
                async with aclosing(parts):
                    async for part in parts:
                        yield convert(part)
                return
            except InputNeeded as needed:
                call = await _answered(call, needed)

    async def _result(self, run_id: str, *, result_type: Any = None) -> Any:
        convert = converter(result_type, f"run {run_id}", is_json=True)
        async for view in self.watch(run_id):
            last = view
        return convert(outputs_of(run_id, last))

    async def _perform(self, method: Any, /, *args: Any, **named: Any) -> Any:
        if (operation := operation_of(method)).waits:
            return await self._client.await_operation(self, operation, args, named)
        return await self._in_thread(lambda client: method(client, *args, **named))

    call = _awaited(PlatformAPI.call, _call)
    stream = _iterated(PlatformAPI.stream, _stream)
    result = _awaited(PlatformAPI.result, _result)
    console_link = _awaited(Platform.console_link)
    console_sign_out = _awaited(Platform.console_sign_out)
    events = _iterated(PlatformAPI.events)
    logs = _iterated(PlatformAPI.logs)
    watch = _iterated(PlatformAPI.watch)
    answers = _awaited(PlatformAPI.answers)
    submit = _awaited(PlatformAPI.submit)
    deploy = _awaited(Platform.deploy)
    rehearse = _awaited(PlatformAPI.rehearse)
    announce = _awaited(PlatformAPI.announce)
    send_all = _awaited(PlatformAPI.send_all)
    erase = _awaited(Platform.erase)
    metrics = _awaited(Platform.metrics)
    prometheus_text = _awaited(Platform.prometheus_text)


class _Requester:
    def __init__(self, platform: AsyncPlatform) -> None:
        self.perform, self.pause, self.blocking = platform._perform, asyncio.sleep, asyncio.to_thread


def _awaited_operation(method: Any) -> Any:
    async def request(self: AsyncPlatform, /, *args: Any, **named: Any) -> Any:
        if hasattr(method, "procedure"):
            return await method.procedure(_Requester(self), *args, **named)
        return await self._perform(method, *args, **named)

    return wraps(method)(request)


for _name, _method in inspect.getmembers(Operations, inspect.isfunction):
    setattr(AsyncPlatform, _name, _awaited_operation(_method))


class AsyncUserClient:
    """A `UserClient` for asyncio programs."""

    def __init__(self, platform: AsyncPlatform, user: NamedUser) -> None:
        self._platform = platform
        self._user = user
        self.person = user.person
        self.chat = AsyncChat(self)

    async def _in_thread(self, request: Callable[[UserClient], T]) -> T:
        user = self._user
        async with within(user.timeout_s):  # The request may have to wait for a free thread.
            return await self._platform._in_thread(
                lambda client: request(UserClient(user, client._requests_of(user)))
            )

    inbox = _awaited(UserClient.inbox)
    decide_inbox = _awaited(UserClient.decide_inbox)
    approvals = _awaited(UserClient.approvals)
    decide_approval = _awaited(UserClient.decide_approval)
    effects_in_doubt = _awaited(UserClient.effects_in_doubt)
    resolve_effect = _awaited(UserClient.resolve_effect)
    stranded_work = _awaited(UserClient.stranded_work)
    restored_work = _awaited(UserClient.restored_work)
    continue_work = _awaited(UserClient.continue_work)
    dismiss_work = _awaited(UserClient.dismiss_work)
    approval_file = _awaited(UserClient.approval_file)


class AsyncChat:
    """This person's conversations with agents (docs/guides/chat.md)."""

    def __init__(self, platform: AsyncPlatform | AsyncUserClient) -> None:
        self._platform = platform

    async def _in_thread(self, request: Callable[[ChatAPI], T]) -> T:
        return await self._platform._in_thread(lambda client: request(client.chat))

    agents = _awaited(ChatAPI.agents)
    send = _awaited(ChatAPI.send)
    upload = _awaited(ChatAPI.upload)
    download = _awaited(ChatAPI.download)
    events = _iterated(ChatAPI.events)
    resume = _awaited(ChatAPI.resume)
    stop = _awaited(ChatAPI.stop)
    conversations = _awaited(ChatAPI.conversations)
    conversation = _awaited(ChatAPI.conversation)
    rename = _awaited(ChatAPI.rename)
    rate = _awaited(ChatAPI.rate)
    delete = _awaited(ChatAPI.delete)
    memory = _awaited(ChatAPI.memory)
    forget = _awaited(ChatAPI.forget)


async def _answered(call: CallRequest, needed: InputNeeded) -> CallRequest:
    """Answer the agent's questions and return the call to repeat.

    A synchronous `on_question` may block, so it runs in a thread.
    """
    ask, questions = questions_for(call, needed)
    answers = {}
    for question in questions:
        answer = ask(question) if inspect.iscoroutinefunction(ask) else await asyncio.to_thread(ask, question)
        answers[question.id] = await answer if inspect.isawaitable(answer) else answer
    return call.repeated(needed, answers)


# Variants of the local and remote clients for `AsyncPlatform`. They wait for an agent or a run without blocking a thread.
#
# Their streaming methods return an async generator or a plain generator. A plain generator must not sleep in its thread. To
# pause, it yields a float, and `AsyncPlatform` then sleeps for that many seconds.


async def finished(future: Future[T]) -> T:
    """Await a future that runs in another thread. Cancelling the caller also cancels the future."""
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) and task.cancelling():
            raise
        raise PlatformUnavailable("the client was closed during this request", is_closed=True) from None


class _LoopSession(LocalSession):
    """The session of an operation that runs on the local client's own loop."""

    async def get[V](self, request: Coroutine[Any, Any, V]) -> V:
        return await request


class Local(Platform):
    _blocks = False

    async def await_operation(
        self, of: AsyncPlatform, operation: Operation, args: Sequence[Any], named: Json
    ) -> Any:
        await of._in_thread(lambda _: self._await_takeover())
        return await finished(self._begin(operation.body(_LoopSession(self), *args, **named)))

    async def answer(self, call: CallRequest) -> Any:
        return await finished(self._begin(self._calls.call(call)))

    async def _each(self, parts: AsyncGenerator[Any]) -> Any:
        try:
            while taken := await finished(self._begin(next_part(parts))):
                yield taken[0]
        finally:
            if not self._is_closed:
                await shield(asyncio.wrap_future(self._begin(close_parts(parts))))


class Remote(remote.RemotePlatform):
    @property
    def http(self) -> retrying_http.AsyncClient:
        return self._pools.of_this_loop()

    async def await_operation(
        self, of: AsyncPlatform, operation: Operation, args: Sequence[Any], named: Json
    ) -> Any:
        with self._reaching():
            return self._result(operation, await self.http.request(**request_of(operation, args, named)))

    async def answer(self, call: CallRequest) -> Any:
        with self._reaching():
            return remote.value_of(
                await self.http.request(**self._call_request(call)), remote.decoder_for(call)
            )

    async def _parts(self, call: CallRequest) -> Any:
        with self._reaching():
            async with self.http.stream(**self._call_request(call, streams=True)) as answer:
                if not remote.has_events(answer):
                    await answer.aread()
                    yield remote.value_of(answer, remote.decoder_for(call))
                    return
                async for event in httpx2.EventSource(answer, remote.PART_BYTES_MAX):
                    if event.event == "end":
                        return
                    yield remote.event_value(event, remote.decoder_for(call))
            raise httpx2.ReadError(remote.CUT_OFF)

    async def _follow(
        self, path: str, after: int | str, last: str, parameters: Json, options: Json, outage: remote.Outage
    ) -> Any:
        while True:
            wanted = {**parameters, **({"after": after} if after else {})}
            try:
                async with self.http.stream("GET", path, params=wanted, **options) as answer:
                    if answer.status_code != 200:
                        await answer.aread()
                        remote.value_of(answer)
                    async for event in httpx2.EventSource(answer, remote.PART_BYTES_MAX):
                        if event.event == "end":
                            return
                        outage.end()
                        after, value = event.id or after, remote.event_value(event)
                        is_last = last and value["type"] == last
                        yield value
                        if is_last:
                            return
            except httpx2.TransportError as error:
                if self._pools.is_closed or outage.is_too_long(error):
                    raise self._unreachable(error) from error
            await asyncio.sleep(remote.PAUSE_S)
