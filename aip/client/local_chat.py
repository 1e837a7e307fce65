"""Implements `Platform.chat` on the platform's own machine. A chat keeps working after the platform restarts."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from ..base.signatures import signature_of
from ..errors import PlatformUnavailable
from .chat import ChatAPI
from .chat_events import turn_events
from .lifetime import HEARTBEAT_S, remaining_s, within

if TYPE_CHECKING:
    from aip.actors.clients.broker import ChatNews

    from ..results.chat import TurnEvent
    from .chat_client import ChatClient
    from .connection import Connection

P = ParamSpec("P")
T = TypeVar("T")

# How long a reader of chat events waits for a stopped platform to restart. The remote client waits as long for a gateway.
RECONNECT_S = 20.0
PAUSE_S = 0.5


def _waited(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Return a blocking `ChatAPI` method that runs the same-named coroutine of `ChatClient`."""
    signature = signature_of(method)

    def request(self: LocalChat, /, *args: Any, **named: Any) -> Any:
        bound = signature.bind(self, *args, **named)
        bound.apply_defaults()
        del bound.arguments["self"]

        async def send() -> Any:
            return await getattr(await self._client(), method.__name__)(**bound.arguments)

        if bound.arguments.get("key") == "":
            bound.arguments["key"] = secrets.token_hex(16)
        result = self._platform._across_takeover(lambda: self._platform.get(send()))
        return self._shown(result) if isinstance(result, dict) else result

    return wraps(method)(request)


class LocalChat(ChatAPI):
    """The chat API for one person's conversations.

    The function `client` returns that person's `ChatClient`. The function `shown` filters each result, removing what the person
    must not see.
    """

    def __init__(
        self,
        platform: Connection,
        client: Callable[[], Awaitable[ChatClient]],
        shown: Callable[[Any], Any] = lambda view: view,
    ) -> None:
        self._platform = platform
        self._client = client
        self._shown = shown

    def events(
        self, conversation: str, turn: str, *, after: str = "", wait: bool = False
    ) -> Generator[TurnEvent]:
        return self._platform._each(self._events(conversation, turn, after, wait, remaining_s()))

    async def _events(
        self, conversation: str, turn: str, after: str, wait: bool, limit_s: float | None
    ) -> AsyncGenerator[TurnEvent]:
        broken_at_s: float | None = None

        async def news(after: str, told: str, ticket: str) -> ChatNews:
            nonlocal broken_at_s
            asking = asyncio.ensure_future(client.news(conversation, turn, wait, after, told, ticket))
            try:
                # The broker may take minutes to answer `news`. Meanwhile, send cheap requests to check that it is alive.
                while not (await asyncio.wait([asking], timeout=HEARTBEAT_S))[0]:
                    async with within(limit_s):
                        await client.conversation(conversation, 0)
                    broken_at_s = None
                answer = asking.result()
            finally:
                asking.cancel()
            broken_at_s = None
            return answer

        while True:
            try:
                async with within(limit_s):
                    client = await self._client()
                async with aclosing(turn_events(news, client.live_text, after)) as events:
                    async for event in events:
                        after = event["cursor"]
                        yield self._shown(event)
                return
            except PlatformUnavailable:
                broken_at_s = broken_at_s or time.monotonic()
                if time.monotonic() - broken_at_s > (RECONNECT_S if limit_s is None else limit_s):
                    raise
            await asyncio.sleep(PAUSE_S)

    agents = _waited(ChatAPI.agents)
    send = _waited(ChatAPI.send)
    upload = _waited(ChatAPI.upload)
    download = _waited(ChatAPI.download)
    resume = _waited(ChatAPI.resume)
    stop = _waited(ChatAPI.stop)
    conversations = _waited(ChatAPI.conversations)
    conversation = _waited(ChatAPI.conversation)
    rename = _waited(ChatAPI.rename)
    rate = _waited(ChatAPI.rate)
    delete = _waited(ChatAPI.delete)
    memory = _waited(ChatAPI.memory)
    forget = _waited(ChatAPI.forget)
