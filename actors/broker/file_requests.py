"""File requests: people upload and download their files, agents use the files of the person they work for, and the gateway
opens a call's files for its approvers (`aip/gateway/rest/inbox_routes.py`).
"""

from __future__ import annotations

import msgspec

from aip.base.ids import sender_of
from aip.documents import Unreadable
from aip.documents.view import View, text_of
from aip.errors import NotFound
from aip.file import File
from aip.runtime import codec
from aip.runtime.envelope import Envelope
from aip.runtime.guard.conversations import conversation_owner
from aip.runtime.guard.credential import person_of

from ..base.process import only_clients
from ..clients.broker import BrokerClient, ChatCaller, Origin
from ..clients.broker_partition import PartitionClient
from ..ipc.request import handles
from .files import PeopleFiles
from .project import ProjectMessages
from .store import MessageStore


class FileRequests:
    def __init__(self, store: MessageStore) -> None:
        self._store = store

    def _own(self, who: ChatCaller) -> tuple[PeopleFiles, str]:
        only_clients("use the files of people")
        project, sender = self._store.of_person(who.tenant, who.person)
        return project.files, sender

    @handles(BrokerClient.upload)
    async def _upload(self, who: ChatCaller, name: str, data: bytes) -> str:
        files, sender = self._own(who)
        file = File(name, data)
        try:
            await files.put(sender, file, True)
        except Unreadable:
            # Only an agent with a workspace can use an unreadable file, and the upload's recipient is not known yet. So accept
            # the file if any service has a workspace. Sending it to an agent without a workspace is refused later.
            if not await self._store.types.takes_any_file(who.tenant, is_fresh=True):
                raise
            await files.put(sender, file, False)
        return file.link

    @handles(BrokerClient.download)
    async def _download(self, who: ChatCaller, link: str) -> tuple[str, bytes]:
        files, sender = self._own(who)
        file = await files.get(sender, link)
        return file.name, file.data

    @handles(BrokerClient.origin)
    async def _origin(self, id: str, tenant: str) -> Origin:
        only_clients("use the files of people")
        message = self._store.find(id, tenant).messages.get(id)[0]
        person = person_of(message.credential) or self._store.guard.policy.credentials.owner
        holder = self._store.partitions.holder_of(sender := sender_of(person))
        chat_of = holder.chat_of if holder else self._chat_of
        return {
            "person": person,
            "chat": await chat_of(message.tenant, sender, message.conversation, message.session),
            "conversation": message.conversation,
            "recipient": message.recipient,
            "work": message.work_of,
            "arguments": codec.decode(message.payload),
        }

    @handles(PartitionClient.chat_of)
    async def _chat_of(self, tenant: str, sender: str, conversation: str, session: str) -> str:
        return _chat_of(self._store.project(tenant), sender, conversation, session)

    @handles(BrokerClient.open_file)
    async def _open_file(
        self, who: ChatCaller, link: str, chat: str, as_text: bool
    ) -> tuple[bytes, str, str]:
        files, sender = self._own(who)
        file = await files.get(sender, link, chat)
        return (b"", *text_of(await files.view(sender, file), file.name)) if as_text else (file.data, "", "")

    def owner(self, work: Envelope) -> tuple[PeopleFiles, str, str]:
        """Return the file store, the sender name and the chat key of the person on whose behalf the work is done."""
        claims = self._store.guard.policy.credentials.of(work).claims
        if not claims.person or claims.project != work.tenant:
            raise NotFound("files are unavailable: this call is not made on behalf of a person")
        project, sender = self._store.of_person(work.tenant, claims.person)
        conversation = dict(work.labels).get("conversation", "")
        return project.files, sender, _chat_of(project, sender, conversation, work.conversation)

    @handles(BrokerClient.store_file)
    async def _store_file(self, work: Envelope, name: str, data: bytes, is_read: bool) -> None:
        files, sender, chat = self.owner(work)
        await files.put(sender, file := File(name, data), is_read)
        if not chat or self.owner(work)[2]:  # The chat key is empty now if the chat was deleted meanwhile.
            files.hold(sender, chat, [file.link])

    @handles(BrokerClient.read_file)
    async def _read_file(self, work: Envelope, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        file, view = await self._viewed(work, link, 0)
        text, problem = text_of(view, file.name)
        return file.data if is_whole or not (text or problem) else b"", text, problem

    @handles(BrokerClient.view_file)
    async def _view_file(self, work: Envelope, link: str, page: int) -> bytes:
        return msgspec.msgpack.encode((await self._viewed(work, link, page))[1])

    async def _viewed(self, work: Envelope, link: str, page: int) -> tuple[File, View]:
        files, sender, chat = self.owner(work)
        file = await files.get(sender, link, chat)
        if not chat:
            files.hold(sender, "", [link])
        return file, await files.view(sender, file, page)


def _chat_of(project: ProjectMessages, sender: str, conversation: str, session: str) -> str:
    """Return the key of the chat whose files this work may use, or "" outside chats."""
    if chat := project.messages.chats.head(sender, conversation):
        return chat.key
    # Messages and timers sent by a chat's agent have no conversation id, but name the chat in `session`.
    return session if conversation_owner(session) and project.files.holds_any(sender, session) else ""
