"""Maps the requests of `useChat`, from Vercel's AI SDK (the npm package `ai`), onto conversation turns.

A chat's id is that of a conversation, and an answer's id begins with that of its turn. The client sends all its messages with
each request, but AIP's own record of the conversation is what counts. So a client can forge neither an earlier answer, nor a
tool's result, nor a decision.

    the request                                     what it does
    `messageId` names an answer                     continues that turn, and decides the approvals to which the user has responded
    a user's message after the agent's question     answers that question
    a regenerated or an edited message              starts a turn on a branch, after the answer that precedes the message
    any other message of the user                   adds a turn

A response to an approval counts only if that very request still waits, and if the user may decide it. Everything else that the
client says of an approval is ignored, its arguments included.

A client that hangs up may come back for the stream, so its turn goes on until the user's next message.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, Field, StrictBool

from ...errors import NotFound, UsageError
from .ai_sdk_parts import Answer, approval_id, notice_in, parts_of
from .attachments import texts_with_files
from .host import (
    MESSAGES_MAX,
    OPEN,
    Host,
    Json,
    Part,
    answer_question,
    conversation_id,
    digest,
    error_in,
    history_of,
    parsed,
    recent,
    turns_from,
)

HEADERS = [(b"x-vercel-ai-ui-message-stream", b"v1")]

Id = Annotated[str, Field(min_length=1, max_length=1_000)]


class _Approval(BaseModel):
    id: Id
    approved: StrictBool | None = None
    reason: Annotated[str, Field(max_length=10_000)] | None = None


class _Part(Part):
    state: str = ""
    toolCallId: str = ""
    approval: _Approval | None = None
    providerMetadata: dict[str, dict[str, Any]] | None = None


class Message(BaseModel):
    id: Id
    role: Literal["system", "user", "assistant"]
    parts: list[_Part]

    @property
    def turn(self) -> str:
        return self.id.partition("/")[0]

    @property
    def held(self) -> list[Json]:
        return [part.model_dump(exclude_none=True) for part in self.parts]


class ChatRequest(BaseModel):
    id: Id
    messages: Annotated[list[Message], Field(min_length=1, max_length=MESSAGES_MAX)]
    trigger: Literal["submit-message", "regenerate-message"] = "submit-message"
    message_id: str | None = Field(None, alias="messageId")


class Reply(NamedTuple):
    """A turn to stream, and the client's message that it fills."""

    turn: Json
    answer: Answer


async def begin(host: Host, agent: str, body: bytes) -> Reply:
    """Carry out a request, as the module's table says. Raises `UsageError` if it is invalid."""
    given = parsed(ChatRequest, body)
    last, conversation = given.messages[-1], conversation_id(given.id)
    is_branch = given.trigger == "regenerate-message" or given.message_id == last.id
    turns = (await recent(host, agent, conversation))["turns"]
    answers = [message for message in given.messages if message.role == "assistant"]
    named = next((message for message in answers if message.id == given.message_id), None)
    if named or last.role == "assistant":
        return await _continue(host, turns, named or last, answers)
    if last.role != "user":
        raise UsageError("the last message is a system message", hint="end `messages` with a user's message")
    (text,) = await texts_with_files(host, [[p for p in last.parts if p.type in ("text", "file")]], True)
    shown = {notice_in(part) for message in answers[-1:] for part in message.held}
    for turn in turns:
        for asked in turn["interrupts"]:
            if asked["kind"] == "question" and asked["id"] in shown:
                await answer_question(host, turn, asked, text)
                id = f"{turn['turn']}/{digest(last.id)[:8]}"
                return Reply(turn, Answer(turn, id, earlier=_parts_in(answers, turn)))
    history: list[dict[str, str]] = []
    if is_branch:
        turns = (await recent(host, agent, conversation, last=MESSAGES_MAX))["turns"]
        # A prompt from `messages` has its files as links, which count only in a text that is stored already.
        typed = "".join(part.text for part in last.parts)
        text = typed if any((t["turn"], t["prompt"]) == (last.turn, typed) for t in turns) else text
        history = _history(turns, answers, text, is_edit=given.trigger == "submit-message")
    context = [part.text for message in given.messages if message.role == "system" for part in message.parts]
    sent = await host.send(
        text,
        agent=agent,
        conversation=conversation,
        history=history,
        branch=is_branch,
        context="\n\n".join(context).strip(),
        key=f"ai-sdk/{digest(agent, conversation, last.id, text)}",
        run=secrets.token_hex(16) if is_branch else "",
    )
    await _give_way(host, [turn for turn in turns if turn["turn"] != sent["turn"]])
    return Reply(sent, Answer(sent, sent["turn"]))


async def hang_up(host: Host, agent: str, turn: Json) -> None:
    """Note that a turn's reader is gone. The server may learn that only after the user's next message, which ends the turn."""
    await host.leave(turn["conversation"], turn["turn"], stops=False)
    turns = await turns_from(host, agent, turn["conversation"], turn["turn"])
    if any(later["prompt"] for later in turns[1:]):
        await _give_way(host, turns[:1])


async def _give_way(host: Host, earlier: Sequence[Json]) -> None:
    """Stop the turns that are still answering an earlier message, unless they have a reader. Approved work goes on."""
    for turn in earlier:
        if _is_at_work(turn) and turn["prompt"] and not turn["decisions"]:
            await host.leave(turn["conversation"], turn["turn"], stops=True)


def _is_at_work(turn: Json) -> bool:
    return turn["state"] in ("accepted", "working")


def _parts_in(answers: Sequence[Message], turn: Json) -> list[Json]:
    return [part for message in answers if message.turn == turn["turn"] for part in message.held]


def _history(
    turns: Sequence[Json], answers: Sequence[Message], text: str, *, is_edit: bool
) -> list[dict[str, str]]:
    """Return the stored history that precedes a regenerated or edited message. `answers` are the client's."""
    shown = {message.turn for message in answers}
    end = max((at + 1 for at, turn in enumerate(turns) if turn["turn"] in shown), default=0)
    if not end and not is_edit:  # The page may have been loaded without the conversation's earlier messages.
        end = max((at for at, turn in enumerate(turns) if turn["prompt"] == text), default=len(turns))
    return history_of(said for t in turns[:end] for said in (("user", t["prompt"]), ("assistant", t["text"])))


async def _continue(host: Host, turns: Sequence[Json], message: Message, answers: Sequence[Message]) -> Reply:
    turn = next((turn for turn in turns if turn["turn"] == message.turn), None)
    if turn is None:
        raise NotFound(
            f"the message {message.id[:80]!r} is not a recent answer in this chat", hint="send a new message"
        )
    responses = {
        part.approval.id: part.approval
        for part in message.parts
        if part.state == "approval-responded" and part.approval and part.approval.approved is not None
    }
    decided = {
        asked["id"]: response
        for asked in turn["interrupts"]
        if asked["kind"] == "approval" and asked["mine"] and (response := responses.get(approval_id(asked)))
    }
    if decided:
        decisions = [
            {"id": id, "approve": r.approved, "comment": r.reason or ""} for id, r in decided.items()
        ]
        await host.resume(turn["conversation"], decisions)
    earlier = _parts_in(answers[: answers.index(message)], turn)
    taken = {response.id: bool(response.approved) for response in decided.values()}
    return Reply(turn, Answer(turn, message.id, earlier, message.held, taken))


async def open_reply(host: Host, agent: str, chat: str) -> Reply | None:
    """Return the chat's newest turn that has not ended, to be streamed from its beginning. A turn at work comes first."""
    turns = [t for t in (await recent(host, agent, conversation_id(chat)))["turns"] if t["state"] in OPEN]
    turn = max(reversed(turns), key=_is_at_work, default=None)
    return None if turn is None else Reply(turn, Answer(turn, turn["turn"]))


async def chunks(host: Host, reply: Reply) -> AsyncGenerator[Json]:
    """Yield the chunks of a UI message stream. Raise the turn's error if it has failed."""
    yield {"type": "start", "messageId": reply.answer.id}
    async with aclosing(host.events(reply.turn["conversation"], reply.turn["turn"])) as events:
        async for event in events:
            for chunk in reply.answer.take(event):
                yield chunk
    if event["state"] not in (*OPEN, "done", "cancelled"):
        raise error_in(event)
    yield {"type": "abort" if event["state"] == "cancelled" else "finish"}


async def messages(host: Host, agent: str, chat: str) -> list[Json]:
    """Return the chat's recent turns as the `messages` with which `useChat` starts.

    The answer of a turn at work is left out, since the client resumes its stream.
    """
    found: list[Json] = []
    for turn in (await recent(host, agent, conversation_id(chat)))["turns"]:
        if turn["prompt"]:
            parts = [{"type": "text", "text": turn["prompt"]}]
            found.append({"id": f"{turn['turn']}/prompt", "role": "user", "parts": parts})
        if not _is_at_work(turn):
            found.append({"id": turn["turn"], "role": "assistant", "parts": parts_of(turn)})
    return found
