"""Maps AG-UI 1.0 runs (github.com/ag-ui-protocol/ag-ui, docs/spec/1.0) onto conversation turns.

An AG-UI thread is a conversation. Each user message starts a turn. If the client resends the message, it gets the same turn
until one run has streamed that turn completely. After that, resending the message regenerates the answer. Message and interrupt
ids contain the ids of their conversation and turn.

A run's input may end with a tool result, for two reasons. The front end assistant-ui regenerates only the last step of an
answer. Or the client disconnected, and the gateway did not notice. In both cases the tools have already run. So the new turn
calls no tools, and its model gets the old turn's tool results.

A run always replays its turns from their first event. It sends only the content that is missing from the client's `messages`
(`ag_ui_messages.py`). So a broken stream, a resume and a repeated resume need no separate code.

A turn may await approval in the background while the conversation continues. The run then streams the later turns too, and ends
with the waiting turn's interrupts.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from itertools import dropwhile
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from ...errors import AIPError, UsageError
from .ag_ui_messages import NOTICE, Messages, call_id, place_of, result_id, turn_named
from .attachments import note_of, texts_with_files, without_note
from .host import (
    IN_DOUBT,
    INSTRUCTING,
    MESSAGES_MAX,
    OPEN,
    Host,
    Json,
    Part,
    approval_in_words,
    conversation_id,
    digest,
    error_in,
    has_failed,
    history_of,
    in_words,
    parsed,
    recent,
    text_in,
    turns_by_answer,
)

VERSION = "1.0"
# The name of the custom event that lists content which did not reach the model.
LEFT_OUT_EVENT = "aip.left_out"
ENTRIES_MAX = 100  # The maximum number of entries in an input's `resume` or `context`.
DECISION = {
    "type": "object",
    "properties": {
        "approved": {"type": "boolean"},
        "comment": {"type": "string"},
        "editedArgs": {"type": "object"},
    },
    "required": ["approved"],
}

Id = Annotated[str, Field(min_length=1, max_length=1_000)]


class _Wire(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow")


class _WireToolCall(_Wire):
    id: str


class _Part(_Wire, Part):
    pass


class Message(_Wire):
    id: Id
    role: str
    # Only an activity message has a dict as content.
    content: str | list[_Part] | dict[str, Any] | None = None
    tool_calls: list[_WireToolCall] | None = None

    @property
    def text(self) -> str:
        return "" if isinstance(self.content, dict) else text_in(self.content)


class Context(_Wire):
    description: str
    value: str


class ResumeEntry(_Wire):
    interrupt_id: Id
    status: Literal["resolved", "cancelled"]
    payload: Any = None


class RunInput(_Wire):
    thread_id: Id
    run_id: Id
    protocol_version: str | None = None
    messages: Annotated[list[Message], Field(max_length=MESSAGES_MAX)]
    context: Annotated[list[Context], Field(max_length=ENTRIES_MAX)] | None = None
    resume: Annotated[list[ResumeEntry], Field(max_length=ENTRIES_MAX)] | None = None


def read_input(body: bytes) -> RunInput:
    """Parse a run's input. Raise `UsageError` if it is invalid or has an unsupported protocol version."""
    run_input = parsed(RunInput, body)
    major = re.fullmatch(r"([0-9]{1,9})\.[0-9]+", run_input.protocol_version or "")
    if major and int(major[1]) > 1:
        raise UsageError(f"AG-UI {major[0][:20]} is not supported", hint=f"this gateway speaks {VERSION}")
    return run_input


async def begin(host: Host, agent: str, given: RunInput) -> Sequence[Json]:
    """Submit the answers to interrupts and the new user message from the input `given`. Return the turns to stream."""
    dialog = [msg for msg in given.messages if msg.role in ("user", "assistant", "tool")]
    is_asking = bool(dialog) and dialog[-1].role == "user"
    contents = [msg.content for msg in dialog if msg.role == "user"]
    texts = iter(await texts_with_files(host, contents, is_asking))
    dialog = [m.model_copy(update={"content": next(texts)}) if m.role == "user" else m for m in dialog]
    named = [turn_named(entry.interrupt_id) for entry in given.resume or ()]
    if not is_asking:
        named += [turn_named(msg.id) for msg in dialog[-1:]]
    place = next(filter(None, named), None)
    stored = (await recent(host, agent, place[0]))["turns"] if place else []
    # The entries of `resume` may come in any order, so the earliest turn that any of them names is the first.
    turns = list(dropwhile(lambda turn: (turn["conversation"], turn["turn"]) not in named, stored))
    seen = {name[1] for message in dialog if (name := turn_named(message.id))}
    if place and given.resume and any(turn.get("overtaken") for turn in turns):
        # The conversation continued while a turn awaited approval. Stream only the turns that are being resumed and the turns
        # that the client has not seen.
        ids = {name[1] for name in named if name}
        ids |= {turn["turn"] for turn in turns if turn["state"] in (*OPEN, "done")} - seen
        turns = [turn for turn in await turns_by_answer(host, agent, place[0]) if turn["turn"] in ids]
    for turn in turns:
        await _resume(host, turn, given.resume or ())
    to_prompt = dialog[: max((at + 1 for at, m in enumerate(dialog) if m.role == "user"), default=0)]
    *history, last = _history(to_prompt) or [{}]
    if place and not given.resume and last.get("role") == "user":
        is_own = not turns or turns[0]["prompt"] == last["content"]
        # `is_own` means that the first turn answers the last prompt in the client's messages. The client's history then ends
        # with that turn, so omit the later turns.
        turns = turns[:1] if is_own else turns
        if is_own and _lacks_only_the_answer(dialog, turns) and await host.takes_tool_choice(agent):
            return [await _send(host, agent, given, to_prompt, history, last["content"], "none")]
    if is_asking:
        if last.get("role") != "user":
            raise UsageError("the user's message is empty")
        # The last user message may be the prompt of a turn that is being resumed. This happens if the agent asked a question
        # before any output. Such a message must not start a new turn. However, a user can type the same prompt again after its
        # turn went into the background. So ignore such turns (`passed`) if the client has seen them.
        passed = seen & {turn["turn"] for turn in turns if turn.get("in_background") or turn.get("overtaken")}
        if not any(turn["prompt"] == last["content"] and turn["turn"] not in passed for turn in turns):
            turn = await _send(host, agent, given, dialog, history, last["content"])
            ids = {resumed["turn"] for resumed in turns}
            awaited = await _awaited(host, agent, turn["conversation"], dialog)
            turns = [*(late for late in awaited if late["turn"] not in ids), *turns]
            turns = [t for t in turns if t["conversation"] == turn["conversation"]] + [turn]
    if not turns:
        raise UsageError("the run has no turn to continue", hint="end `messages` with a user's message")
    return turns


async def _awaited(host: Host, agent: str, conversation: str, said: Sequence[Message]) -> list[Json]:
    """Return the turns that the client believes to be awaiting approval.

    In the client's messages (`said`), such a turn has a tool call without a result, and no notice of its end.
    """
    answered = {call for message in said if isinstance(call := getattr(message, "toolCallId", None), str)}
    ids = {
        name[1]
        for message in said
        if (name := turn_named(message.id))
        and any(call.id not in answered for call in message.tool_calls or ())
    }
    ids -= {name[1] for message in said if message.id.endswith(NOTICE) and (name := turn_named(message.id))}
    return [
        turn
        for turn in (await turns_by_answer(host, agent, conversation) if ids else ())
        if turn["turn"] in ids
        and (
            turn.get("in_background")
            or (turn["decisions"] and (turn["state"] != "cancelled" or "notice" in turn))
        )
    ]


def _lacks_only_the_answer(said: Sequence[Message], turns: Sequence[Json]) -> bool:
    """Return whether only the agent's final answer is missing from the client's messages (`said`).

    The last message must be a tool result. Each of the `turns`, if any, must be done and have all its tool results in `said`.
    """
    held = {msg.id for msg in said}
    return said[-1].role == "tool" and all(
        turn["state"] == "done"
        and all(result_id(turn, e["id"]) in held for e in turn["events"] if e["type"] == "tool_result")
        for turn in turns
    )


def _history(said: Sequence[Message]) -> list[dict[str, str]]:
    """Convert the client's messages (`said`) to a chat history.

    If the messages that answer one prompt come from several turns, keep only those of the last turn.
    """
    entries, answering = [], None
    for msg in reversed(said):
        named = turn_named(msg.id)
        answering = None if msg.role == "user" else answering or named
        if (not answering or named in (None, answering)) and not (named and msg.id.endswith(NOTICE)):
            entries.append((msg.role, without_note(msg.text) if msg.role == "assistant" else msg.text))
    return history_of(reversed(entries))


async def _send(
    host: Host,
    agent: str,
    given: RunInput,
    said: Sequence[Message],
    history: Sequence[Json],
    text: str,
    tool_choice: str = "",
) -> Json:
    place = next(filter(None, (turn_named(msg.id) for msg in reversed(said))), None)
    context = [msg.text for msg in given.messages if msg.role in INSTRUCTING]
    context += [f"{item.description}: {item.value}" for item in given.context or ()]
    options: dict[str, Any] = {
        "agent": agent,
        "conversation": place[0] if place else conversation_id(given.thread_id),
        "branch": True,
        "history": history,
        "context": "\n\n".join(context).strip(),
        "key": f"ag-ui/{digest(agent, given.thread_id, said[-1].id, history, text)}",
        "temporary": True,
        "tool_choice": tool_choice,
        "run": "" if given.resume else digest(given.run_id),
    }
    return await host.send(text, **options)


async def _resume(host: Host, turn: Json, entries: Sequence[ResumeEntry]) -> None:
    """Answer the turn's open interrupts from the client's resume `entries`. Entries for any other interrupt are ignored.

    The broker checks whether the client's user may approve.
    """
    conversation, answers = turn["conversation"], []
    by_id = {entry.interrupt_id: entry for entry in entries}
    waits = {_interrupt_id(turn, wait): wait for wait in turn["interrupts"]}
    if turn["state"] == "scheduled" or (turn["state"] == "held" and not waits):
        waits[_interrupt_id(turn, None)] = {"mine": False, "kind": "sleep"}
    for id, wait in waits.items():
        if (entry := by_id.get(id)) is None:
            continue
        if entry.status == "cancelled" and not wait["mine"]:
            await host.stop(conversation, turn["turn"])
            return
        if entry.status == "cancelled":
            answers.append({"id": wait["id"], "approve": False})
        elif wait["kind"] == "question":
            answers.append({"id": wait["id"], "approve": True, "answer": entry.payload})
        elif wait["kind"] == "approval" and entry.payload not in (None, {}):
            answers.append({"id": wait["id"], **_decision(entry.payload)})
    if answers:
        await host.resume(conversation, answers)


def _decision(payload: Any) -> Json:
    fields = payload if isinstance(payload, dict) else {"approved": payload}
    if not isinstance(fields.get("approved"), bool) or not isinstance(fields.get("comment", ""), str):
        raise UsageError(
            "the resume payload is not a decision on the approval",
            hint='send {"approved": true} or {"approved": false}',
        )
    edited = fields.get("editedArgs") if fields["approved"] else None
    return {"approve": fields["approved"], "comment": fields.get("comment", ""), "arguments": edited}


async def events(host: Host, given: RunInput, turns: Sequence[Json]) -> AsyncGenerator[Json]:
    """Yield the AG-UI events of the run. Raise the error of its last turn if that turn failed."""
    ids = {"threadId": given.thread_id, "runId": given.run_id}
    yield {"type": "RUN_STARTED", **ids, "protocolVersion": VERSION}
    messages = Messages([m.model_dump(by_alias=True, exclude_unset=True) for m in given.messages])
    usages, interrupts = [], dict[str, Json]()
    for turn in turns:
        messages.begin(turn)
        async with aclosing(host.events(turn["conversation"], turn["turn"])) as stream:
            async for event in stream:
                if note := event["type"] == "end" and note_of(event):
                    for update in messages.take({"type": "text", "text": f"\n\n{note}"}):
                        yield update
                if notice := event["type"] == "end" and _last_words(event, is_last=turn is turns[-1]):
                    for update in messages.take({"type": "notice", "text": notice}):
                        yield update
                for update in messages.take(event):
                    yield update
        if event.get("left_out"):
            yield {"type": "CUSTOM", "name": LEFT_OUT_EVENT, "value": event["left_out"]}
        if event["state"] not in OPEN:
            usages.append(event["usage"])
            continue
        pending = [_interrupt(turn, wait) for wait in event["interrupts"] or [None]]
        if event["error"] and not event["interrupts"]:
            pending = [{**pending[0], "message": f"{IN_DOUBT} Resume to see whether it has ended."}]
        interrupts |= {interrupt["id"]: interrupt for interrupt in pending}
        if not event.get("in_background"):
            break
    if has_failed(event):
        raise error_in(event)
    finished: dict[str, Any] = {"type": "RUN_FINISHED", **ids, "outcome": {"type": "success"}}
    if interrupts:
        finished["outcome"] = {"type": "interrupt", "interrupts": list(interrupts.values())}
    elif event["state"] == "cancelled":
        finished["outcome"] = {"type": "cancelled"}
    elif event["answer"] is not None:
        finished["result"] = event["answer"]
    if any(usage["tokens"] for usage in usages):
        names = {"inputTokens": "input_tokens", "outputTokens": "output_tokens", "totalTokens": "tokens"}
        finished["usage"] = [{theirs: sum(u[ours] for u in usages) for theirs, ours in names.items()}]
    yield finished


def _last_words(end: Json, *, is_last: bool) -> str:
    """Return what the user is told of a turn without an answer. Only the last turn's error is the error of the run."""
    if end["state"] in OPEN:
        return ""
    return str(end.get("notice") or (in_words(error_in(end)) if has_failed(end) and not is_last else ""))


def run_error(error: AIPError) -> Json:
    return {"type": "RUN_ERROR", "message": in_words(error), "code": error.code}


def _interrupt_id(turn: Json, asked: Json | None) -> str:
    """Return the interrupt id for the approval or question `asked`, or for the turn's sleep if `asked` is None.

    The id includes the id of the turn that waits, which may be earlier than `turn`.
    """
    return f"{place_of(turn)}/sleep" if asked is None else f"{turn['conversation']}/{asked['id']}"


def _interrupt(turn: Json, asked: Json | None) -> Json:
    interrupt: dict[str, Any] = {"id": _interrupt_id(turn, asked)}
    if asked is None:
        words = "The work sleeps, and continues by itself. Resume to see whether it has ended."
        return interrupt | {"reason": "aip:waiting", "message": words}
    if asked["kind"] == "question":
        interrupt |= {"reason": "input_required", "message": asked["question"]}
        interrupt |= {"responseSchema": asked["schema"]} if asked["schema"] else {}
    else:
        details = {name: asked[name] for name in ("id", "approvers", "mine", "capability", "arguments")}
        interrupt |= {
            "reason": "aip:waiting",
            "message": approval_in_words(asked),
            "metadata": {"aip": details},
        }
        if asked["mine"]:
            interrupt |= {
                "reason": "tool_call" if asked["tool_call"] else "confirmation",
                "responseSchema": DECISION,
            }
    if asked["tool_call"]:
        interrupt["toolCallId"] = call_id(asked["id"].partition("/")[0], asked["tool_call"])
    if asked["expires_at_s"]:
        interrupt["expiresAt"] = datetime.fromtimestamp(asked["expires_at_s"], UTC).strftime(
            "%Y-%m-%dT%H:%M:%SZ"
        )
    return interrupt
