"""Chat for the gateway's routes and mounts: the methods of `aip.client.chat.ChatAPI` as coroutines, for one caller.

A stream needs no thread. It requests more events from the broker only after its reader has consumed the previous ones, so a
slow reader causes no buffering and delays no turn.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Unpack

from msgspec.structs import replace

from aip.actors.records.deployed_types import TypeRecord

from ..client.api.caller import Caller
from ..client.chat import LISTED, TURNS, Maps
from ..client.chat_client import ChatClient, ChatSendOptions, chat_agents
from ..errors import NotFound, Undelivered, from_record, to_record
from ..file import File
from ..governance.projects import Role
from ..messaging.chats import is_for_chat, parameters
from ..results.chat import ChatAgent, ConversationRow, ConversationView, MemoryItem, TurnEvent, TurnView
from .access.end_users import is_offered, shown

if TYPE_CHECKING:
    from .service import Service

MAY_BE_TAKEN = "the message may have been taken: look at the conversation before you repeat it"
IS_TAKEN = "the message was taken: do not repeat it, but read its answer in the conversation in a moment"


class CallersChat:
    def __init__(self, service: Service, caller: Caller) -> None:
        self._service = service
        self._caller = caller

    def of(self, caller: Caller) -> CallersChat:
        return CallersChat(self._service, caller)

    def _client(self) -> ChatClient:
        """Return the caller's chat client. Raises `NotAllowed` if the caller's role may not chat.

        This does not check the scopes of the caller's key. Each route or protocol does that itself.
        """
        caller = self._caller
        caller.may(caller.scopes[0] if caller.scopes else "", Role.USER)
        return self._service.chat_client(caller)

    async def _offered(self) -> Mapping[str, TypeRecord]:
        """Return the agent types that the caller may chat with, by name."""
        types = await self._service.offered_for(self._caller, "ask_stream")
        return {
            name: record
            for name, record in types.items()
            if is_for_chat(record.manifest) and is_offered(self._caller, record.name)
        }

    async def agents(self) -> list[ChatAgent]:
        self._client()
        return chat_agents(await self._offered())

    async def takes_tool_choice(self, agent: str) -> bool:
        record = (await self._offered()).get(agent)
        return record is not None and "tool_choice" in parameters(record.manifest)

    async def send(
        self,
        text: str,
        *,
        agent: str = "",
        conversation: str = "",
        history: Maps | None = None,
        key: str = "",
        temporary: bool = False,
        **how: Unpack[ChatSendOptions],
    ) -> TurnView:
        client = self._client()
        if conversation and not agent:
            agent = (await client.conversation(conversation, 0))["agent"]
        if agent and agent not in await self._offered():
            self._service.forget_revision()  # Drop the cached agent types, in case this one is new.
            if agent not in await self._offered():
                raise NotFound(
                    f"there is no agent {agent[:80]!r} to chat with", hint="GET /v1/chat/agents lists them"
                )
        await self._service.check_stored(self._caller)
        try:
            async with self._service.chat_load.sending:
                sent = await client.send(text, agent, conversation, history, key, temporary, **how)
        except Undelivered as error:
            error.hint = MAY_BE_TAKEN
            raise
        return shown(self._caller, sent)

    async def upload(self, file: File) -> str:
        client = self._client()
        await self._service.check_stored(self._caller)
        return await client.upload(file)

    async def download(self, link: str) -> File:
        return await self._client().download(link)

    async def events(
        self, conversation: str, turn: str, *, after: str = "", wait: bool = False
    ) -> AsyncGenerator[TurnEvent]:
        client = self._client()
        try:
            with self._service.chat_load.counted(self._caller, self._service.limits):
                async with aclosing(client.events(conversation, turn, after, wait)) as events:
                    async for event in events:
                        yield shown(self._caller, event)
        except Undelivered as error:
            error.hint = IS_TAKEN  # A front end shows this error in place of the answer.
            if self._caller.role is Role.USER:
                raise from_record(
                    replace(to_record(error), message="the answer was interrupted", details={})
                ) from error
            raise

    async def resume(self, conversation: str, answers: Maps) -> TurnView:
        return shown(self._caller, await self._client().resume(conversation, answers))

    async def stop(self, conversation: str, turn: str = "") -> ConversationRow:
        return shown(self._caller, await self._client().stop(conversation, turn))

    async def leave(self, conversation: str, turn: str, *, stops: bool) -> None:
        """Notify the broker that the client reading `turn` has disconnected (`actors/broker/live_turns.py`).

        With `stops`, the turn is stopped unless a client reconnects in time.
        """
        with suppress(NotFound):
            await self._client().leave(conversation, turn, stops)

    async def conversations(
        self, *, agent: str = "", limit: int = LISTED, before: str = ""
    ) -> list[ConversationRow]:
        return await self._client().conversations(agent, limit, before)

    async def conversation(self, conversation: str, last: int = TURNS) -> ConversationView:
        return shown(self._caller, await self._client().conversation(conversation, last))

    async def rename(self, conversation: str, title: str) -> ConversationRow:
        return await self._client().rename(conversation, title)

    async def rate(self, conversation: str, turn: str, rating: str, comment: str) -> None:
        await self._client().rate(conversation, turn, rating, comment)

    async def memory(self, after: int, limit: int) -> list[MemoryItem]:
        return await self._client().memory(after, limit)

    async def forget(self, ids: list[int]) -> int:
        async with self._service.chat_load.deleting:
            return await self._client().forget(ids)

    async def delete(self, conversation: str) -> None:
        client = self._client()
        await client.stop(conversation, "")
        async with self._service.chat_load.deleting:
            await client.delete(conversation)
