"""Runs of AG-UI 1.0 (github.com/ag-ui-protocol/ag-ui, docs/spec/1.0) as turns of conversations.

A thread is a conversation, and a user's message is one turn until a run has read its end. After that, a new run that ends in the
same message regenerates it. The ids of messages and interrupts name their conversation and turn.

assistant-ui regenerates only the last step of an answer, so its run ends in a tool's result. So may one after a break that
the gateway has not seen. The new turn therefore runs no tool: its model is told the results of the old one.

A run reads its turns from their first event on, and sends what the client's `messages` lack (`ag_ui_messages.py`). So a run after
a broken stream, a resume and a repeated resume are the same thing. A run reads on past a turn that waits in the background,
and ends with that turn's interrupts.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from ...errors import AIPError, UsageError
from .ag_ui_messages import Messages, call_id, place_of, result_id, turn_named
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
    digest,
    error_in,
    history_of,
    in_words,
    parsed,
    text_in,
    turns_by_answer,
    turns_from,
)

VERSION = "1.0"
LEFT_OUT_EVENT = "aip.left_out"  # The name of a custom event.
ENTRIES_MAX = 100  # Of `resume` and of `context`.
DECISION = {
    "type": "object",
    "properties": {
        "approved": {"type": "boolean"},
        "comment": {"type": "string"},
        "editedArgs": {"type": "object"},
    },
    "required": ["approved"],
}

_CONVERSATION = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,127}")

Id = Annotated[str, Field(min_length=1, max_length=1_000)]


class _Wire(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow")


class _Call(_Wire):
    id: str


class _Part(_Wire, Part):
    pass


class Message(_Wire):
    id: Id
    role: str
    content: str | list[_Part] | dict[str, Any] | None = None  # An object is the content of an activity.
    tool_calls: list[_Call] | None = None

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
    """Raises `UsageError`."""
    given = parsed(RunInput, body)
    major = re.fullmatch(r"([0-9]{1,9})\.[0-9]+", given.protocol_version or "")
    if major and int(major[1]) > 1:
        raise UsageError(f"AG-UI {major[0][:20]} is not supported", hint=f"this gateway speaks {VERSION}")
    return given


async def begin(host: Host, agent: str, given: RunInput) -> Sequence[Json]:
    """Pass on the input's answers and its new message. Returns the turns of which the run tells."""
    said = [one for one in given.messages if one.role in ("user", "assistant", "tool")]
    is_asking = bool(said) and said[-1].role == "user"
    contents = [one.content for one in said if one.role == "user"]
    texts = iter(await texts_with_files(host, contents, is_asking))
    said = [one.model_copy(update={"content": next(texts)}) if one.role == "user" else one for one in said]
    named = [turn_named(one.interrupt_id) for one in given.resume or ()]
    if not is_asking:
        named += [turn_named(one.id) for one in said[-1:]]
    place = next(filter(None, named), None)
    turns = list(await turns_from(host, agent, *place)) if place else []
    shown = {name[1] for message in said if (name := turn_named(message.id))}
    if place and given.resume and any(turn.get("overtaken") for turn in turns):
        # The client has the answers of the turns in between.
        ids = {name[1] for name in named if name}
        ids |= {turn["turn"] for turn in turns if turn["state"] in (*OPEN, "done")} - shown
        turns = [turn for turn in await turns_by_answer(host, agent, place[0]) if turn["turn"] in ids]
    for turn in turns:
        await _resume(host, turn, given.resume or ())
    asked = said[: max((at + 1 for at, one in enumerate(said) if one.role == "user"), default=0)]
    *history, last = _history(asked) or [{}]
    if place and not given.resume and last.get("role") == "user":
        is_own = not turns or turns[0]["prompt"] == last["content"]
        turns = turns[:1] if is_own else turns  # The client has dropped the later ones.
        if is_own and _lacks_only_the_answer(said, turns) and await host.takes_tool_choice(agent):
            return [await _send(host, agent, given, asked, history, last["content"], "none")]
    if is_asking:
        if last.get("role") != "user":
            raise UsageError("the user's message is empty")
        # An agent may ask before it has said anything. Then a resume has the turn's own message last.
        passed = shown & {
            turn["turn"] for turn in turns if turn.get("in_background") or turn.get("overtaken")
        }
        if not any(turn["prompt"] == last["content"] and turn["turn"] not in passed for turn in turns):
            turn = await _send(host, agent, given, said, history, last["content"])
            turns = turns or await _awaited(host, agent, turn["conversation"], said)
            turns = [one for one in turns if one["conversation"] == turn["conversation"]] + [turn]
    if not turns:
        raise UsageError("the run has no turn to continue", hint="end `messages` with a user's message")
    return turns


async def _awaited(host: Host, agent: str, conversation: str, said: Sequence[Message]) -> list[Json]:
    """Return the turns whose calls still await approval as far as the client knows. It has written on without a `resume`."""
    answered = {call for message in said if isinstance(call := getattr(message, "toolCallId", None), str)}
    ids = {
        name[1]
        for message in said
        if (name := turn_named(message.id))
        and any(call.id not in answered for call in message.tool_calls or ())
    }
    return [
        turn
        for turn in (await turns_by_answer(host, agent, conversation) if ids else ())
        if turn["turn"] in ids
        and (turn.get("in_background") or (turn["decisions"] and turn["state"] in (*OPEN, "done")))
    ]


def _lacks_only_the_answer(said: Sequence[Message], turns: Sequence[Json]) -> bool:
    """Whether a client's messages end with all results of a turn that is done, or with a result of one that was replaced."""
    held = {one.id for one in said}
    return said[-1].role == "tool" and all(
        turn["state"] == "done"
        and all(result_id(turn, one["id"]) in held for one in turn["events"] if one["type"] == "tool_result")
        for turn in turns
    )


def _history(said: Sequence[Message]) -> list[dict[str, str]]:
    """An answer that has steps of several turns is that of the last of them."""
    kept, answering = [], None
    for one in reversed(said):
        named = turn_named(one.id)
        answering = None if one.role == "user" else answering or named
        if not answering or named in (None, answering):
            kept.append((one.role, without_note(one.text) if one.role == "assistant" else one.text))
    return history_of(reversed(kept))


async def _send(
    host: Host,
    agent: str,
    given: RunInput,
    said: Sequence[Message],
    history: Sequence[Json],
    text: str,
    tool_choice: str = "",
) -> Json:
    thread = given.thread_id if _CONVERSATION.fullmatch(given.thread_id) else digest(given.thread_id)
    place = next(filter(None, (turn_named(one.id) for one in reversed(said))), None)
    context = [one.text for one in given.messages if one.role in INSTRUCTING]
    context += [f"{one.description}: {one.value}" for one in given.context or ()]
    options: dict[str, Any] = {
        "agent": agent,
        "conversation": place[0] if place else thread,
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
    """Entries for interrupts that are no longer open change nothing. The broker checks the approver's role."""
    conversation, answers = turn["conversation"], []
    by_id = {entry.interrupt_id: entry for entry in entries}
    waits = {_interrupt_id(turn, one): one for one in turn["interrupts"]}
    if turn["state"] == "scheduled" or (turn["state"] == "held" and not waits):
        waits[_interrupt_id(turn, None)] = {"mine": False, "kind": "sleep"}
    for id, asked in waits.items():
        if (entry := by_id.get(id)) is None:
            continue
        if entry.status == "cancelled" and not asked["mine"]:
            await host.stop(conversation, turn["turn"])
            return
        if entry.status == "cancelled":
            answers.append({"id": asked["id"], "approve": False})
        elif asked["kind"] == "question":
            answers.append({"id": asked["id"], "approve": True, "answer": entry.payload})
        elif asked["kind"] == "approval" and entry.payload not in (None, {}):
            answers.append({"id": asked["id"], **_decision(entry.payload)})
    if answers:
        await host.resume(conversation, answers)


def _decision(payload: Any) -> Json:
    found = payload if isinstance(payload, dict) else {"approved": payload}
    if not isinstance(found.get("approved"), bool) or not isinstance(found.get("comment", ""), str):
        raise UsageError("the payload is no decision", hint='send {"approved": true} or {"approved": false}')
    edited = found.get("editedArgs") if found["approved"] else None
    return {"approve": found["approved"], "comment": found.get("comment", ""), "arguments": edited}


async def events(host: Host, given: RunInput, turns: Sequence[Json]) -> AsyncGenerator[Json, None]:
    """The events of the run. Raises the error of its last turn."""
    ids = {"threadId": given.thread_id, "runId": given.run_id}
    yield {"type": "RUN_STARTED", **ids, "protocolVersion": VERSION}
    messages = Messages([one.model_dump(by_alias=True, exclude_unset=True) for one in given.messages])
    usages, interrupts = [], dict[str, Json]()
    for turn in turns:
        messages.begin(turn)
        async with aclosing(host.events(turn["conversation"], turn["turn"])) as found:
            async for event in found:
                if note := event["type"] == "end" and note_of(event):
                    for one in messages.take({"type": "text", "text": f"\n\n{note}"}):
                        yield one
                for one in messages.take(event):
                    yield one
        if event.get("left_out"):
            yield {"type": "CUSTOM", "name": LEFT_OUT_EVENT, "value": event["left_out"]}
        if event["state"] not in OPEN:
            usages.append(event["usage"])
            continue
        asked = [_interrupt(turn, one) for one in event["interrupts"] or [None]]
        if event["error"] and not event["interrupts"]:
            asked = [{**asked[0], "message": f"{IN_DOUBT} Resume to see whether it has ended."}]
        interrupts |= {interrupt["id"]: interrupt for interrupt in asked}
        if not event.get("in_background"):
            break
    if event["state"] not in (*OPEN, "done", "cancelled"):
        raise error_in(event)
    finished: dict[str, Any] = {"type": "RUN_FINISHED", **ids, "outcome": {"type": "success"}}
    if interrupts:
        finished["outcome"] = {"type": "interrupt", "interrupts": list(interrupts.values())}
    elif event["state"] == "cancelled":
        finished["outcome"] = {"type": "cancelled"}
    elif event["answer"] is not None:
        finished["result"] = event["answer"]
    if any(one["tokens"] for one in usages):
        names = {"inputTokens": "input_tokens", "outputTokens": "output_tokens", "totalTokens": "tokens"}
        finished["usage"] = [{theirs: sum(one[ours] for one in usages) for theirs, ours in names.items()}]
    yield finished


def run_error(error: AIPError) -> Json:
    return {"type": "RUN_ERROR", "message": in_words(error), "code": error.code}


def _interrupt_id(turn: Json, asked: Json | None) -> str:
    """It names the turn that waits, which may be one before this one."""
    return f"{place_of(turn)}/sleep" if asked is None else f"{turn['conversation']}/{asked['id']}"


def _interrupt(turn: Json, asked: Json | None) -> Json:
    found: dict[str, Any] = {"id": _interrupt_id(turn, asked)}
    if asked is None:
        words = "The work sleeps, and continues by itself. Resume to see whether it has ended."
        return found | {"reason": "aip:waiting", "message": words}
    if asked["kind"] == "question":
        found |= {"reason": "input_required", "message": asked["question"]}
        found |= {"responseSchema": asked["schema"]} if asked["schema"] else {}
    else:
        details = {name: asked[name] for name in ("id", "approvers", "mine", "capability", "arguments")}
        found |= {"reason": "aip:waiting", "message": approval_in_words(asked), "metadata": {"aip": details}}
        if asked["mine"]:
            found |= {
                "reason": "tool_call" if asked["tool_call"] else "confirmation",
                "responseSchema": DECISION,
            }
    if asked["tool_call"]:
        found["toolCallId"] = call_id(asked["id"].partition("/")[0], asked["tool_call"])
    if asked["expires_at_s"]:
        found["expiresAt"] = datetime.fromtimestamp(asked["expires_at_s"], UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return found
