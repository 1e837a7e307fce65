"""Maps the requests of `useChat`, from Vercel's AI SDK (the npm package `ai`), onto conversation turns.

A chat's id is that of a conversation, and an answer's id begins with that of its turn. The client sends all its messages with
each request, but AIP's own record of the conversation is what counts. So a client can forge neither an earlier answer, nor a
tool's result, nor a decision.

    the request                                     what it does
    `messageId` names an answer                     continues that turn
    a user's message after the agent's question     answers that question
    a regenerated or an edited message              starts a turn on a branch, after the answer that precedes the message
    any other message of the user                   adds a turn

Every request is also compared with the stored turns, since an approval may wait while the user talks on:

  - A response to an approval counts in whichever message it stands, if that very request still waits and the user may decide it.
    Everything else that the client says of an approval is ignored, its arguments included.
  - If the page shows a turn as it was before a wait, the stream brings the rest of that turn before the request's own.

A request to resume has no messages. It gets each turn again that may have changed since the page was loaded.

A client that hangs up may come back for the stream, so its turn goes on until the user's next message.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, Field, StrictBool

from ...errors import NotFound, UsageError
from .ai_sdk_parts import (
    UNFINISHED,
    Answer,
    approval_id,
    is_at_work,
    notice_in,
    parts_of,
    stored_events,
    turn_in,
    with_error_as_notice,
)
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
    has_failed,
    history_of,
    parsed,
    recent,
    turns_from,
)

HEADERS = [(b"x-vercel-ai-ui-message-stream", b"v1")]
# A page resumes within this time after it has loaded its messages. A turn that has ended in between is sent again.
RESUMED_WITHIN_S = 60.0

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
    """The turns to stream, in their order, each with the client's message that it fills."""

    turn: Json  # The turn that the client waits for. Only its failure is an error of the stream.
    fillings: Sequence[tuple[Json, Answer]]
    shown: Mapping[str, Sequence[Json]]  # The parts that the page has of each turn, by the turn's id.
    is_live: bool = True  # False if `turn` is sent only as it is stored, with any error as a notice.


async def begin(host: Host, agent: str, body: bytes) -> Reply:
    """Carry out a request, as the module's table says. Raises `UsageError` if it is invalid."""
    given = parsed(ChatRequest, body)
    last, conversation = given.messages[-1], conversation_id(given.id)
    is_branch = given.trigger == "regenerate-message" or given.message_id == last.id
    answers = [message for message in given.messages if message.role == "assistant"]
    turns = await _decide(host, agent, conversation, answers)
    named = next((message for message in answers if message.id == given.message_id), None)
    if named or last.role == "assistant":
        return _continued(turns, named or last, answers)
    if last.role != "user":
        raise UsageError("the last message is a system message", hint="end `messages` with a user's message")
    (text,) = await texts_with_files(host, [[p for p in last.parts if p.type in ("text", "file")]], True)
    shown = {notice_in(part) for message in (answers[-1:] if is_branch else answers) for part in message.held}
    for turn in turns:
        for asked in turn["interrupts"]:
            if asked["kind"] == "question" and asked["id"] in shown:
                await answer_question(host, turn, asked, text)
                return _reply(turn, Answer(f"{turn['turn']}/{digest(last.id)[:8]}"), turns, answers)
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
    return _reply(sent, Answer(sent["turn"]), turns, answers)


async def _decide(host: Host, agent: str, conversation: str, answers: Sequence[Message]) -> Sequence[Json]:
    """Turn the responses in `answers` into decisions, and return the conversation's turns as they are afterwards."""
    given = [p.approval for m in answers for p in m.parts if p.state == "approval-responded" and p.approval]
    # If the page has both responses to one request, the denial comes last, and counts.
    responses = {r.id: r for r in sorted(given, key=lambda r: not r.approved) if r.approved is not None}
    turns: Sequence[Json] = (await recent(host, agent, conversation))["turns"]
    decisions = [
        {"id": asked["id"], "approve": response.approved, "comment": response.reason or ""}
        for turn in turns
        for asked in turn["interrupts"]
        if asked["kind"] == "approval" and asked["mine"] and (response := responses.get(approval_id(asked)))
    ]
    for decision in sorted(decisions, key=lambda decision: bool(decision["approve"])):
        # Another tab or person may have decided meanwhile. The stream shows that decision, or asks again.
        with suppress(UsageError, NotFound):
            await host.resume(conversation, [decision])
    return (await recent(host, agent, conversation))["turns"] if decisions else turns


def _reply(turn: Json, answer: Answer, turns: Sequence[Json], answers: Sequence[Message]) -> Reply:
    """Return a reply that fills `answer` with the outcomes that the page still lacks of `turns`, and then with `turn`."""
    shown = _parts_by_turn(answers)
    held = {message.turn for message in answers} - {turn["turn"]}
    late = [other for other in turns if other["turn"] in held and _is_awaited(other, shown[other["turn"]])]
    return Reply(turn, [(each, answer) for each in (*late, turn)], shown)


def _parts_by_turn(answers: Sequence[Message]) -> defaultdict[str, list[Json]]:
    shown = defaultdict[str, list[Json]](list)
    for message in answers:
        for part in message.held:
            shown[turn_in(part) or message.turn].append(part)
    return shown


def _is_awaited(turn: Json, shown: Sequence[Json]) -> bool:
    """Return whether a page that has the parts `shown` is owed the rest of a turn. It is not owed a mere stopped text."""
    if turn["decisions"] or any(map(notice_in, shown)):
        return True
    results = sum(event["type"] == "tool_result" for event in turn["events"])
    finished = {
        part["toolCallId"] for part in shown if part["toolCallId"] and part["state"] not in UNFINISHED
    }
    return not is_at_work(turn) and bool(turn["interrupts"] or turn.get("notice") or len(finished) < results)


async def hang_up(host: Host, agent: str, turn: Json) -> None:
    """Note that a turn's reader is gone. The server may learn that only after the user's next message, which ends the turn."""
    await host.leave(turn["conversation"], turn["turn"], stops=False)
    turns = await turns_from(host, agent, turn["conversation"], turn["turn"])
    if any(later["prompt"] for later in turns[1:]):
        await _give_way(host, turns[:1])


async def _give_way(host: Host, earlier: Sequence[Json]) -> None:
    """Stop the turns that are still answering an earlier message, unless they have a reader. Approved work goes on."""
    for turn in earlier:
        if is_at_work(turn) and turn["prompt"] and not turn["decisions"]:
            await host.leave(turn["conversation"], turn["turn"], stops=True)


def _history(
    turns: Sequence[Json], answers: Sequence[Message], text: str, *, is_edit: bool
) -> list[dict[str, str]]:
    """Return the stored history that precedes a regenerated or edited message. `answers` are the client's."""
    shown = {message.turn for message in answers}
    end = max((at + 1 for at, turn in enumerate(turns) if turn["turn"] in shown), default=0)
    if not end and not is_edit:  # The page may have been loaded without the conversation's earlier messages.
        end = max((at for at, turn in enumerate(turns) if turn["prompt"] == text), default=len(turns))
    return history_of(said for t in turns[:end] for said in (("user", t["prompt"]), ("assistant", t["text"])))


def _continued(turns: Sequence[Json], message: Message, answers: Sequence[Message]) -> Reply:
    place = next((place for place, turn in enumerate(turns) if turn["turn"] == message.turn), None)
    if place is None:
        raise NotFound(
            f"the message {message.id[:80]!r} is not a recent answer in this chat", hint="send a new message"
        )
    turn, trial = turns[place], Answer("", message.held)
    trial.begin(turn, _parts_by_turn(answers)[message.turn])
    has_news = is_at_work(turn) or any(chunk for event in stored_events(turn) for chunk in trial.take(event))
    # The outcome of a later turn would stand above its prompt, so it waits for the next request. But `sendMessage()` names
    # an earlier message for as long as that holds a response, and must then bring the outcome too.
    others = turns[:place] if has_news and message is not answers[-1] else turns
    reply = _reply(turn, Answer(message.id, message.held), others, answers)
    return reply._replace(is_live=not has_failed(turn))  # An old error must not end every later request.


async def resumed(host: Host, agent: str, chat: str, now_s: float) -> Reply | None:
    """Return the turns that may have changed since a page was loaded, each for its own message. Those at work come last."""
    turns = (await recent(host, agent, conversation_id(chat)))["turns"]
    changing = [t for t in turns if t["state"] in OPEN or t["changed_at_s"] > now_s - RESUMED_WITHIN_S]
    if not changing:
        return None
    # A message that is replaced loses the late outcomes of other turns, so those turns are sent too.
    first = next(place for place, turn in enumerate(turns) if turn in changing or turn["decisions"])
    turns = sorted(turns[first:], key=lambda turn: (is_at_work(turn), turn["state"] == "accepted"))
    return Reply(turns[-1], [(turn, Answer(turn["turn"])) for turn in turns], {}, is_at_work(turns[-1]))


async def chunks(host: Host, reply: Reply) -> AsyncGenerator[Json]:
    """Yield the chunks of a UI message stream. Raise the error of the turn that the client waits for, if that fails."""
    started: Answer | None = None
    ending: Json = {"state": "done"}
    for turn, answer in reply.fillings:
        if answer is not started:
            yield {"type": "start", "messageId": (started := answer).id}
        answer.begin(turn, reply.shown.get(turn["turn"], ()))
        is_own = turn is reply.turn and reply.is_live
        if not is_own and not is_at_work(turn):
            for chunk in (chunk for event in stored_events(turn) for chunk in answer.take(event)):
                yield chunk
            continue
        async with aclosing(host.events(turn["conversation"], turn["turn"])) as events:
            async for event in events:
                for chunk in answer.take(event if is_own else with_error_as_notice(event)):
                    yield chunk
        ending = event if is_own else ending
    if has_failed(ending):
        raise error_in(ending)
    yield {"type": "abort" if ending["state"] == "cancelled" else "finish"}


async def messages(host: Host, agent: str, chat: str) -> list[Json]:
    """Return the chat's recent turns as the `messages` with which `useChat` starts. A turn at work has its answer so far."""
    found: list[Json] = []
    for turn in (await recent(host, agent, conversation_id(chat)))["turns"]:
        if turn["prompt"]:
            parts = [{"type": "text", "text": turn["prompt"]}]
            found.append({"id": f"{turn['turn']}/prompt", "role": "user", "parts": parts})
        found.append(
            {"id": turn["turn"], "role": "assistant", "parts": parts_of(turn) or [{"type": "step-start"}]}
        )
    return found
