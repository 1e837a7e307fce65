"""The requests of one person's chat to the broker (`actors/broker/chat.py`), for the gateway and for `Platform.chat`."""

from __future__ import annotations

import random
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator, Mapping
from typing import TYPE_CHECKING, Any, cast

import msgspec

from aip.actors.records.deployed_types import TypeRecord, current_types

from ..errors import InvalidPayload, NotFound, UsageError
from ..ids import new_id
from ..messaging.chats import is_for_chat
from ..runtime import codec
from .chat import LISTED, TURNS, ChatAPI, Json, Maps

if TYPE_CHECKING:
    from aip.actors.clients.client_cell import ClientCell


class Answer(msgspec.Struct, forbid_unknown_fields=True):
    id: str
    approve: bool  # Without a default, so that a forgotten field approves nothing.
    answer: Any = None
    comment: str = ""


def chat_agents(types: Mapping[str, TypeRecord]) -> list[Json]:
    """Of these types by name, those that can be chatted with."""
    return [
        {"agent": name, "doc": one.manifest.get("doc") or "", "since_s": one.at}
        for name, one in sorted(types.items())
        if is_for_chat(one.manifest)
    ]


class ChatClient:
    """The methods of `ChatAPI` as coroutines. `rights` are the fields of the person's messages (`ClientCell.new_message`)."""

    def __init__(self, cell: ClientCell, by: str, role: str = "", **rights: Any) -> None:
        self._cell = cell
        self._by = by
        self._rights = rights
        self._tenant: str = rights.get("tenant", "")
        self._who = self._tenant, by, role

    async def _ask(self, method: str, **arguments: Any) -> Any:
        try:
            return await self._cell.ask_broker(method, who=self._who, **arguments)
        except UnicodeEncodeError as error:
            raise InvalidPayload(f"a text is not valid Unicode: {error.reason}") from None

    async def send(
        self,
        text: str,
        agent: str,
        conversation: str,
        history: Maps | None,
        key: str,
        temporary: bool,
        **how: str | bool,
    ) -> Json:
        """`how`: `context`, `branch` and `fresh` of the broker's `chat_send`."""
        if not isinstance(text, str):
            raise InvalidPayload(f"a message is a text, not {type(text).__name__}")
        message = self._cell.new_message("", text, by=self._by, key=key, **self._rights)
        if how.get("fresh"):
            message["id"] = new_id("m", time.time(), random.SystemRandom())
        given = codec.decode(codec.encode(_read(history or (), list[dict[str, Any]], "history")))
        where = {"agent": agent, "conversation": conversation, "history": given, "temporary": temporary}
        return cast(Json, await self._ask("chat_send", message=message, **where, **how))

    async def events(
        self, conversation: str, turn: str, after: str, wait: bool
    ) -> AsyncGenerator[Json, None]:
        told = ""
        while True:
            asked = {"conversation": conversation, "turn": turn, "after": after, "told": told, "wait": wait}
            news = await self._ask("chat_events", **asked)
            told = news["told"]
            for event in news["events"]:
                after = event["cursor"]
                is_last = event["type"] == "end"
                yield event
                if is_last:
                    return

    async def resume(self, conversation: str, answers: Maps) -> Json:
        given = [msgspec.structs.asdict(one) for one in _read(answers, list[Answer], "answers")]
        return cast(
            Json,
            await self._ask(
                "chat_resume", conversation=conversation, answers=codec.decode(codec.encode(given))
            ),
        )

    async def stop(self, conversation: str, turn: str) -> Json:
        return cast(Json, await self._ask("chat_stop", conversation=conversation, turn=turn))

    async def conversations(self, agent: str, limit: int, before: str) -> list[Json]:
        return cast(list[Json], await self._ask("chat_list", agent=agent, limit=limit, before=before))

    async def conversation(self, conversation: str, last: int) -> Json:
        return cast(Json, await self._ask("chat_show", conversation=conversation, last=last))

    async def rename(self, conversation: str, title: str) -> Json:
        return cast(Json, await self._ask("chat_rename", conversation=conversation, title=title))

    async def delete(self, conversation: str) -> None:
        """The broker's record goes last, so that a repetition finds the rest."""
        await self.stop(conversation, "")
        found = await self.conversation(conversation, TURNS)
        whose = {"person": self._by, "tenant": self._tenant, "by": self._by}
        mark, turns = found["address"].rpartition("+")[2], [one["turn"] for one in found["turns"]]
        await self._cell.ask("checkpoint-0", "erase_conversations", **whose, mark=mark)
        await self._cell.ask("checkpoint-0", "erase_transcripts", **whose, messages=turns)
        try:
            await self._ask("chat_delete", conversation=conversation)
        except NotFound:
            return  # The request was repeated after a restart of the broker.


def _read(given: Any, kind: Any, what: str) -> Any:
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"invalid {what}: {error}", hint="see docs/guides/chat.md") from None


class LocalChat(ChatAPI):
    """The conversations of the platform's owner. `wait` and `each` run coroutines and generators on the cell's loop."""

    def __init__(
        self,
        cell: ClientCell,
        by: str,
        wait: Callable[[Coroutine[Any, Any, Any]], Any],
        each: Callable[[AsyncGenerator[Any, None]], Iterator[Any]],
    ) -> None:
        self._cell = cell
        self._client = ChatClient(cell, by)
        self._wait = wait
        self._each = each

    def agents(self) -> list[Json]:
        found = self._wait(self._cell.ask("registry", "manifests"))
        return chat_agents(current_types(msgspec.msgpack.decode(found, type=list[TypeRecord])))

    def send(
        self,
        text: str,
        *,
        agent: str = "",
        conversation: str = "",
        history: Maps | None = None,
        key: str = "",
        temporary: bool = False,
    ) -> Json:
        return cast(Json, self._wait(self._client.send(text, agent, conversation, history, key, temporary)))

    def events(
        self, conversation: str, turn: str, *, after: str = "", wait: bool = False
    ) -> Generator[Json, None, None]:
        yield from self._each(self._client.events(conversation, turn, after, wait))

    def resume(self, conversation: str, answers: Maps) -> Json:
        return cast(Json, self._wait(self._client.resume(conversation, answers)))

    def stop(self, conversation: str, turn: str = "") -> Json:
        return cast(Json, self._wait(self._client.stop(conversation, turn)))

    def conversations(self, *, agent: str = "", limit: int = LISTED, before: str = "") -> list[Json]:
        return cast(list[Json], self._wait(self._client.conversations(agent, limit, before)))

    def conversation(self, conversation: str, *, last: int = TURNS) -> Json:
        return cast(Json, self._wait(self._client.conversation(conversation, last)))

    def rename(self, conversation: str, title: str) -> Json:
        return cast(Json, self._wait(self._client.rename(conversation, title)))

    def delete(self, conversation: str) -> None:
        self._wait(self._client.delete(conversation))
