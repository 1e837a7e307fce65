"""The interface to one client's conversations, and helpers that the protocols of front ends share.

Conversations, turns, events and interrupts are the dicts described in docs/guides/chat.md.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile
from typing import Any, Protocol, TypeVar

import msgspec
from pydantic import BaseModel

from ...errors import AIPError, Cancelled, ErrorRecord, NotFound, from_record
from ...file import File
from ...message import text_message
from ...messaging.chat_views import IN_DOUBT as IN_DOUBT
from ..bodies import body_of, json_of
from ..questions import answers_in

Json = Mapping[str, Any]
M = TypeVar("M", bound=BaseModel)

# The maximum number of messages per request, since parsing blocks the gateway's event loop.
MESSAGES_MAX = 10_000
# The number of recent turns to fetch. It is larger than a conversation's limit on waiting turns, so none is missed.
RECENT_TURNS = 50
INSTRUCTING = ("system", "developer")
OPEN = ("accepted", "working", "asking", "held", "scheduled")
REPEATED = "[Done once more: an earlier answer to the same message had already called "

_CONVERSATION = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,127}")


class Host(Protocol):
    """One client's access to its conversations. `aip.gateway.chat.CallersChat` implements it."""

    async def agents(self) -> Sequence[Json]: ...
    async def takes_tool_choice(self, agent: str) -> bool: ...
    async def send(
        self,
        text: str,
        *,
        agent: str,
        conversation: str = ...,
        history: Sequence[Json] | None = ...,
        key: str = ...,
        temporary: bool = ...,
        context: str = ...,
        branch: bool = ...,
        fresh: bool = ...,
        user: str = ...,
        tool_choice: str = ...,
        run: str = ...,
    ) -> Json: ...
    async def upload(self, file: File) -> str: ...
    def events(self, conversation: str, turn: str) -> AsyncGenerator[Json]: ...
    async def conversation(self, conversation: str, last: int) -> Json: ...
    async def resume(self, conversation: str, answers: Sequence[Json]) -> Json: ...
    async def stop(self, conversation: str, turn: str) -> Json: ...
    async def leave(self, conversation: str, turn: str, *, stops: bool) -> None: ...


class Part(BaseModel, extra="allow"):
    """A part of a message's content. `attachments.py` handles the non-text parts."""

    type: str
    text: str = ""


def parsed(kind: type[M], body: bytes) -> M:
    """Parse a JSON body into `kind`. Raise `UsageError` with the first invalid field as `param`."""
    return body_of(kind, json_of(body), "see docs/reference/limits.md#requests-of-chat-front-ends")


def text_in(content: str | Sequence[Part] | None) -> str:
    if content is None or isinstance(content, str):
        return content or ""
    return "\n".join(part.text for part in content if part.type == "text")


def history_of(said: Iterable[tuple[str, str]]) -> list[dict[str, str]]:
    """Build a chat history from (role, text) pairs.

    Only non-empty user and assistant texts are kept. Consecutive assistant texts are joined into one message.
    """
    runs: list[tuple[str, list[str]]] = []
    for role, text in said:
        if role in ("user", "assistant") and text.strip():
            if not runs or "user" in (role, runs[-1][0]):
                runs.append((role, []))
            runs[-1][1].append(text)
    return [{"role": role, "content": "\n\n".join(texts)} for role, texts in runs]


def digest(*values: Any) -> str:
    return hashlib.sha256(msgspec.json.encode(values)).hexdigest()[:32]


def conversation_id(thread: str) -> str:
    """Return the id of the conversation for a client's own id of a chat."""
    return thread if _CONVERSATION.fullmatch(thread) else digest(thread)


async def recent(host: Host, agent: str, conversation: str, user: str = "", last: int = RECENT_TURNS) -> Json:
    """Return the client's conversation with this agent, or an empty one."""
    with suppress(NotFound):
        view = await host.conversation(conversation, last)
        if view["agent"] == agent and view["user"] in ("", user):
            return view
    return {"turns": [], "messages": []}


async def turns_from(host: Host, agent: str, conversation: str, turn: str, user: str = "") -> Sequence[Json]:
    """Return one of the client's recent turns with this agent and all later turns, or nothing if the turn is unknown."""
    turns = (await recent(host, agent, conversation, user))["turns"]
    return list(dropwhile(lambda earlier: earlier["turn"] != turn, turns))


async def turns_by_answer(host: Host, agent: str, conversation: str, user: str = "") -> Sequence[Json]:
    """Return the client's recent turns with this agent, ordered as their answers appear in the conversation."""
    view = await recent(host, agent, conversation, user)
    turns = {turn["turn"]: turn for turn in view["turns"]}
    return [turns[message["turn"]] for message in view["messages"] if message["role"] == "assistant"]


def as_text(value: Any) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return json.dumps(value, ensure_ascii=False)


def has_failed(end: Json) -> bool:
    return end["state"] not in (*OPEN, "done", "cancelled")


def error_in(end: Json) -> AIPError:
    """Return the error of a turn that ended without an answer."""
    if end["error"] is None:
        return Cancelled("the turn was stopped")
    return from_record(ErrorRecord(**end["error"]))


def in_words(error: AIPError) -> str:
    return f"{error.message} ({error.hint})" if error.hint else error.message


def approval_in_words(asked: Json) -> str:
    call = f" {asked['capability']} {as_text(asked['arguments'])}" if asked["capability"] else ""
    return f"This waits for the approval of {' or '.join(asked['approvers'])}. {asked['question']}{call}"


def question_in_words(asked: Json) -> str:
    if asked["schema"] and asked["schema"].get("type") != "string":
        return f"{asked['question']}\n\nThe answer has to fit this JSON Schema: {as_text(asked['schema'])}"
    return str(asked["question"])


def carried_out_in_words(end: Json) -> str:
    """Name what a turn without an answer has done, for a client that is never shown the results of tools."""
    return f"[Done before that: {'; '.join(end['carried_out'])}.]" if end.get("carried_out") else ""


def repeated_in_words(end: Json) -> str:
    return f"{REPEATED}{', '.join(end['repeated'])}.]" if end.get("repeated") else ""


async def answer_question(host: Host, turn: Json, asked: Json, text: str) -> None:
    """Answer a turn's question with what the user has typed. Raises `InvalidPayload` if that does not fit."""
    reply = text_message(text)
    if (asked["schema"] or {}).get("type") in ("object", "array"):
        with suppress(ValueError, RecursionError):
            if isinstance(data := json.loads(text), dict | list):
                reply = {**reply, "parts": [{"type": "data", "data": data}]}
    answer = answers_in([{**asked, "name": ""}], reply)[asked["id"]]
    await host.resume(turn["conversation"], [{"id": asked["id"], "approve": True, "answer": answer}])
