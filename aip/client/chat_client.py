"""Sends one person's chat requests to the broker (`actors/broker/chat.py`). Used by the gateway and by `Platform.chat`."""

from __future__ import annotations

import random
import time
from collections.abc import AsyncGenerator, Awaitable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, TypedDict, TypeVar, Unpack

import msgspec

from aip.actors.clients.broker import Answer, ChatCaller, ChatNews
from aip.actors.clients.client_cell import ASK_TIMEOUT_S, ClientCell, Rights
from aip.actors.clients.rule_memory import RuleMemoryClient
from aip.actors.clients.shard import ShardClient, warn_of_doubts
from aip.actors.records.deployed_types import TypeRecord, current_types

from ..base.ids import key_of, new_id, well_known
from ..errors import InvalidPayload, NotFound, UsageError
from ..file import File, Files, opened, with_links
from ..memory.items import FACT
from ..messaging.chats import is_for_chat
from ..results.chat import ChatAgent, ConversationRow, ConversationView, MemoryItem, TurnEvent, TurnView
from ..runtime import codec
from ..runtime.delivery.live_text import LiveText
from ..runtime.guard.conversations import conversation_of
from ..runtime.guard.credential import OWNER_ROLE, Claims
from .chat import Maps
from .chat_events import turn_events
from .typed_results import check_sent

T = TypeVar("T")

MEMORY_TIMEOUT_S = 120.0  # The first call to a memory starts its process.


def chat_agents(types: Mapping[str, TypeRecord]) -> list[ChatAgent]:
    """Return the agent types that are available for chat, sorted by name."""
    return [
        {"agent": name, "doc": record.manifest.get("doc") or "", "since_s": record.at}
        for name, record in sorted(types.items())
        if is_for_chat(record.manifest)
    ]


class ChatSendOptions(TypedDict, total=False):
    """Optional arguments of `BrokerClient.chat_send`. The gateway sets them for requests from chat front ends."""

    context: str
    branch: bool
    fresh: bool
    user: str
    run: str
    tool_choice: str


class ChatClient:
    """Implements the methods of `ChatAPI` as coroutines, on behalf of the person `by`."""

    def __init__(self, cell: ClientCell, by: str, role: str = "", **rights: Unpack[Rights]) -> None:
        self._cell = cell
        self._broker = cell.broker
        self._rights = rights
        self._who = ChatCaller(rights.get("tenant", ""), by, role)

    async def agents(self) -> list[ChatAgent]:
        return chat_agents(current_types(await self._cell.registry.manifests()))

    async def send(
        self,
        text: str,
        agent: str,
        conversation: str,
        history: Maps | None,
        key: str,
        temporary: bool,
        files: Files = (),
        **how: Unpack[ChatSendOptions],
    ) -> TurnView:
        if not isinstance(text, str):
            raise InvalidPayload(f"a message must be a string, not {type(text).__name__}")
        text = with_links(text, [await self.upload(file) for file in opened(files)])
        id = new_id("m", time.time(), random.SystemRandom()) if how.get("fresh") or how.get("run") else ""
        message = self._cell.new_message("", text, by=self._who.person, key=key, id=id, **self._rights)
        earlier = codec.decode(codec.encode(_read(history or (), list[dict[str, Any]], "history")))
        return await _sent(
            self._broker.chat_send(self._who, message, agent, conversation, earlier, temporary, **how)
        )

    async def upload(self, file: File) -> str:
        return await self._broker.upload(self._who, file.name, file.data)

    async def download(self, link: str) -> File:
        return File(*await _sent(self._broker.download(self._who, link)))

    def events(self, conversation: str, turn: str, after: str, wait: bool) -> AsyncGenerator[TurnEvent]:
        return turn_events(partial(self.news, conversation, turn, wait), self.live_text, after)

    async def news(
        self, conversation: str, turn: str, wait: bool, after: str, told: str, ticket: str
    ) -> ChatNews:
        news = await _sent(self._broker.chat_events(self._who, conversation, turn, after, told, wait, ticket))
        await self._mention_doubts(news["events"])
        return news

    async def _mention_doubts(self, views: Iterable[Mapping[str, Any]]) -> None:
        """Add a warning to each approval in `views` that this person decides, if it may repeat an effect in doubt."""
        asked = [item for view in views for item in view.get("interrupts", ())]
        if asked := [item for item in asked if item["kind"] == "approval" and item["mine"]]:
            tenant, person, role = self._who
            shard = ShardClient(self._cell.peers, timeout_s=ASK_TIMEOUT_S)
            await warn_of_doubts(shard, asked, person, role, tenant)

    @property
    def live_text(self) -> LiveText:
        return self._cell.live_text

    async def resume(self, conversation: str, answers: Maps) -> TurnView:
        check_sent(answers)
        fields = [msgspec.structs.asdict(answer) for answer in _read(answers, list[Answer], "answers")]
        checked = _read(codec.decode_exact(codec.encode_exact(fields)), list[Answer], "answers")
        return await _sent(self._broker.chat_resume(self._who, conversation, checked))

    async def stop(self, conversation: str, turn: str) -> ConversationRow:
        return await _sent(self._broker.chat_stop(self._who, conversation, turn))

    async def leave(self, conversation: str, turn: str, stops: bool) -> None:
        await self._broker.chat_leave(self._who, conversation, turn, stops)

    async def conversations(self, agent: str, limit: int, before: str) -> list[ConversationRow]:
        return await _sent(self._broker.chat_list(self._who, agent, limit, before))

    async def conversation(self, conversation: str, last: int) -> ConversationView:
        view = await _sent(self._broker.chat_show(self._who, conversation, last))
        await self._mention_doubts([*view["turns"], *view["messages"]])
        return view

    async def rename(self, conversation: str, title: str) -> ConversationRow:
        return await _sent(self._broker.chat_rename(self._who, conversation, title))

    async def rate(self, conversation: str, turn: str, rating: str, comment: str) -> None:
        await _sent(self._broker.chat_rate(self._who, conversation, turn, rating, comment))

    async def delete(self, conversation: str) -> None:
        """Delete a conversation. The broker's record is deleted last, so that a retry can still find the remaining data."""
        row = await self.stop(conversation, "")
        (tenant, person, _), shard = self._who, ShardClient(self._cell.peers, timeout_s=ASK_TIMEOUT_S)
        mark, turns = (
            row["address"].rpartition("+")[2],
            await self._broker.chat_turns(self._who, conversation),
        )
        await shard.erase_conversations(person, tenant, by=person, mark=mark)
        await shard.erase_transcripts(person, tenant, by=person, messages=turns)
        await RuleMemoryClient(self._cell.peers, timeout_s=ASK_TIMEOUT_S).forget_conversations(chats=[mark])
        # The platform erases these as its owner, like the transcripts. So a rule or an order against the person cannot keep them.
        owner = Claims(person, (OWNER_ROLE,), project=tenant)
        for memory in await self._broker.chat_memories(self._who, conversation):
            # The conversation's own memories go as a whole.
            key = conversation_of(row["address"])
            session = "" if conversation_of(memory) == key else key
            erased = {"person": person, "session": session}
            await self._cell.call(
                memory, "erase", erased, MEMORY_TIMEOUT_S, person=owner if tenant else None, tenant=tenant
            )
        try:
            await self._broker.chat_delete(self._who, conversation)
        except NotFound:
            # A broker restart can cause this request to be sent twice. The first copy has then already deleted the
            # conversation.
            return

    async def memory(self, after: int, limit: int) -> list[MemoryItem]:
        return list(map(_memory_item, await self._ask_memory("history", after=after, limit=limit)))

    async def forget(self, ids: Sequence[int]) -> int:
        return int(await self._ask_memory("forget", ids=_read(ids, list[int], "ids")))

    async def _ask_memory(self, capability: str, **arguments: Any) -> Any:
        address = f"{well_known('memory', self._who.tenant)}/{key_of(self._who.person)}"
        return await self._cell.call(address, capability, arguments, MEMORY_TIMEOUT_S, **self._rights)


def _memory_item(item: Mapping[str, Any]) -> MemoryItem:
    speaker = item.get("speaker")
    return {
        "id": item["id"],
        "text": item["text"],
        "at": item["at"],
        "kind": "fact" if speaker == FACT else "reply" if speaker else "message",
        "is_replaced": "replaced_by" in item,
    }


async def _sent(request: Awaitable[T]) -> T:
    try:
        return await request
    except UnicodeEncodeError as error:
        raise InvalidPayload(f"a text is not valid Unicode: {error.reason}") from None


def _read(given: Any, kind: type[T], what: str) -> T:
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"invalid {what}: {error}", hint="see docs/guides/chat.md") from None
