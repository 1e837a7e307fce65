"""The broker's part of a data erasure (`aip/client/erasure.py`).

It covers a person's own messages, and other messages that mention the person.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from itertools import islice

from aip.base.ids import name_of_key, sender_of
from aip.base.principals import is_same
from aip.messaging.chat_log import OPEN
from aip.messaging.chats import REMOVED_AT_ONCE_MAX
from aip.messaging.states import ENDED, Message
from aip.runtime.guard.conversations import is_of
from aip.runtime.guard.credential import person_of
from aip.runtime.state.owners import OwnedAgents

from ..base.process import only_clients
from ..clients.broker import BrokerClient, Naming
from ..ipc.request import handles
from .store import MessageStore

SEARCHED_AT_ONCE_MAX = 100  # The maximum number of messages searched before yielding to other requests.


class BrokerErasure:
    def __init__(self, store: MessageStore) -> None:
        self._store = store

    @handles(BrokerClient.erase_messages)
    async def _erase_messages(self, person: str, tenant: str, runs: list[str]) -> int:
        project, sender, of_runs = self._store.project(tenant), sender_of(person), set(runs)
        ids = [
            message.id
            for message, progress in project.messages.listed()
            if (message.sender == sender or message.run in of_runs or person_of(message.credential) == person)
            # Skip messages to the person's conversations: they are erased together with the conversations.
            and not is_of(message.recipient, person)
            and (progress.state in ENDED or not message.keep_s)
        ]
        await project.delivery.erase(ids)
        await project.journal.compact()
        return len(ids)

    @handles(BrokerClient.erase_conversations)
    async def _erase_conversations(self, person: str, tenant: str) -> int:
        project = self._store.project(tenant)
        ids = [
            message.id
            for message, _ in project.messages.listed()
            if is_of(message.recipient, person) or (message.timer and is_of(message.sender, person))
        ]
        chats = project.messages.chats
        while batch := list(islice(chats.of(sender_of(person)), REMOVED_AT_ONCE_MAX)):
            project.delivery.write(*map(chats.delete, batch))
        await project.delivery.erase(ids)
        await project.files.erase(sender_of(person))
        await project.journal.compact()
        return len(ids)

    @handles(BrokerClient.messages_naming)
    async def _messages_naming(self, owned: OwnedAgents, tenant: str, runs: list[str]) -> list[Naming]:
        from aip.memory.persons import Mentions  # Most brokers never need the package.

        only_clients("search the messages of others")
        person = owned.person
        messages, mentions, of_runs = self._store.project(tenant).messages, Mentions(person), set(runs)
        matches = []
        for number, (message, progress) in enumerate(list(messages.listed())):
            if not number % SEARCHED_AT_ONCE_MAX:
                await asyncio.sleep(0)
            is_own = _is_own(message, person, of_runs)
            # An erasure leaves the person's effects that wait for their connector.
            if message.keep_s and progress.state not in ENDED and (is_own or is_of(message.sender, person)):
                matches.append(Naming(message.id, person, message.recipient, True))
                continue
            if message.id in messages.chats or is_own:
                continue
            if progress.is_on_disk and message.id in messages:
                message, progress = messages.get(message.id)
            if message.recipient in owned or mentions.are_in((message.said, progress), given=message.payload):
                matches.append(
                    Naming(message.id, _sent_for(message), message.recipient, progress.state not in ENDED)
                )
        return matches

    @handles(BrokerClient.conversations_naming)
    async def _conversations_naming(self, person: str, tenant: str, sender: str) -> list[Naming]:
        from aip.memory.persons import Mentions

        only_clients("search the conversations of others")
        messages, mentions, matches = self._store.project(tenant).messages, Mentions(person), []
        for head in list(messages.chats.of(sender_of(sender))):
            await asyncio.sleep(0)
            if chat := messages.chats.find(head.sender, head.id):
                # Questions and answers are stored with a turn's message, not with the turn.
                progress = [messages.get(turn.id)[1] for turn in chat.turns if turn.id in messages]
                if mentions.are_in((chat, progress), given=[turn.prompt for turn in chat.turns]):
                    matches.append(Naming(chat.id, sender, chat.address, chat.state in OPEN))
        return matches

    @handles(BrokerClient.erase_ended)
    async def _erase_ended(self, ids: list[str], tenant: str) -> int:
        only_clients("erase the messages of others")
        project = self._store.project(tenant)
        ended = [id for id in ids if id in project.messages and project.messages.get(id)[1].state in ENDED]
        await project.delivery.erase(ended)
        await project.journal.compact()
        return len(ended)


def _sent_for(message: Message) -> str:
    kind, _, key = message.sender.partition("/")
    return person_of(message.credential) or (name_of_key(key) if kind == "client" else message.sender)


def _is_own(message: Message, person: str, runs: Collection[str]) -> bool:
    return is_same(_sent_for(message), person) or is_of(message.recipient, person) or message.run in runs
