"""Implements `RemotePlatform.chat` over HTTP. Every request is safe to retry, so none is lost when a gateway restarts."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Generator, Sequence
from typing import Any, cast
from urllib.parse import quote

from ..errors import NotFound
from ..file import File, Files, links_in, opened, with_links
from ..results.chat import ChatAgent, ConversationRow, ConversationView, MemoryItem, TurnEvent, TurnView
from .chat import LISTED, TURNS, ChatAPI, Maps
from .typed_results import check_sent

CONVERSATIONS = "/chat/conversations"


class RemoteChat(ChatAPI):
    """The chat API over HTTP. It uses the `request` and `stream` functions of a `RemotePlatform`."""

    def __init__(self, request: Callable[..., Any], stream: Callable[..., Generator[Any]]) -> None:
        self._request = request
        self._stream = stream

    def _post(self, path: str, body: dict[str, Any], method: str = "POST", **more: Any) -> Any:
        return self._request(method, path, again=True, body=body, **more)

    def agents(self) -> list[ChatAgent]:
        return cast(list[ChatAgent], self._request("GET", "/chat/agents"))

    def send(
        self,
        text: str,
        *,
        agent: str = "",
        conversation: str = "",
        history: Maps | None = None,
        key: str = "",
        temporary: bool = False,
        files: Files = (),
    ) -> TurnView:
        text = with_links(text, map(self.upload, opened(files))) if files else text
        body = {"text": text, "agent": agent, "conversation": conversation, "temporary": temporary}
        headers = {"Idempotency-Key": key or secrets.token_hex(16)}
        return cast(TurnView, self._post("/chat/turns", {**body, "history": history or []}, headers=headers))

    def upload(self, file: File) -> str:
        named = {"name": file.name}
        return str(self._request("POST", "/chat/files", again=True, params=named, content=file.data)["link"])

    def download(self, link: str) -> File:
        for file in links_in(link):
            return File(
                file.name, self._request("GET", f"/chat/files/{file.sha256}", params={"name": file.name})
            )
        raise NotFound(f"{link[:80]!r} is not a valid file link (aip-file:…)")

    def events(
        self, conversation: str, turn: str, *, after: str = "", wait: bool = False
    ) -> Generator[TurnEvent]:
        path = f"{_path(conversation)}/turns/{quote(turn, safe='')}/events"
        return self._stream(path, after, last="end", wait=wait)

    def resume(self, conversation: str, answers: Maps) -> TurnView:
        check_sent(answers)
        return cast(TurnView, self._post(f"{_path(conversation)}/resume", {"answers": answers}))

    def stop(self, conversation: str, turn: str = "") -> ConversationRow:
        return cast(ConversationRow, self._post(f"{_path(conversation)}/stop", {"turn": turn}))

    def conversations(
        self, *, agent: str = "", limit: int = LISTED, before: str = ""
    ) -> list[ConversationRow]:
        wanted = {"agent": agent, "limit": limit, "before": before}
        return cast(list[ConversationRow], self._request("GET", CONVERSATIONS, params=wanted))

    def conversation(self, conversation: str, *, last: int = TURNS) -> ConversationView:
        return cast(ConversationView, self._request("GET", _path(conversation), params={"last": last}))

    def rename(self, conversation: str, title: str) -> ConversationRow:
        return cast(ConversationRow, self._post(_path(conversation), {"title": title}, "PATCH"))

    def rate(self, conversation: str, turn: str, rating: str, comment: str = "") -> None:
        path = f"{_path(conversation)}/turns/{quote(turn, safe='')}/rating"
        self._post(path, {"rating": rating, "comment": comment})

    def delete(self, conversation: str) -> None:
        self._request("DELETE", _path(conversation))

    def memory(self, *, after: int = 0, limit: int = LISTED) -> list[MemoryItem]:
        return cast(
            list[MemoryItem], self._request("GET", "/chat/memory", params={"after": after, "limit": limit})
        )

    def forget(self, ids: Sequence[int]) -> int:
        return int(self._post("/chat/memory/forget", {"ids": list(ids)})["forgotten"])


def _path(conversation: str) -> str:
    return f"{CONVERSATIONS}/{quote(conversation or ' ', safe='')}"
