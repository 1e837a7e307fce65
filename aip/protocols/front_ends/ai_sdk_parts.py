"""Converts a turn's events to the chunks of a UI message stream of Vercel's AI SDK. Does no I/O.

A turn is always read from its first event, and only what the client's message lacks is sent. A *notice* is a text of AIP, such as
that staff must approve. It is an ordinary text part, so that every page shows it, and its `providerMetadata` tells it apart.

The client sends a response to an approval by itself once all calls of the message's last step have a result or a response
(`lastAssistantMessageIsCompleteWithApprovalResponses`), and sends it again for as long as that holds. So an approval gets a tool
part in a step of its own if another call is unfinished, and no stream leaves a response in the last step. An approval also gets
its own part if it is not for the very call that the model made, since the user must see what she approves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Any

import msgspec

from .attachments import note_of
from .host import (
    IN_DOUBT,
    OPEN,
    Json,
    approval_in_words,
    as_text,
    digest,
    error_in,
    in_words,
    question_in_words,
    repeated_in_words,
)

APPROVAL = "approval-"  # The prefix of the ids of approvals, and of the tool parts that show nothing else.
# The states of a tool part that has no result yet.
UNFINISHED = ("input-streaming", "input-available", "approval-requested", "approval-responded")


def approval_id(asked: Json) -> str:
    """Return the id of one request for approval. A later request for the same call has another, and needs a new response."""
    return APPROVAL + digest(asked["id"], asked["tool_call"], asked["expires_at_s"])


def notice_in(part: Json) -> str:
    """Return the subject of a notice, or "" for any other part."""
    return str(part.get("providerMetadata", {}).get("aip", {}).get("notice", ""))


class Answer:
    """The client's message `id`, which shows a turn."""

    def __init__(
        self,
        turn: Json,
        id: str,
        earlier: Sequence[Json] = (),
        held: Sequence[Json] = (),
        decided: Mapping[str, bool] = MappingProxyType({}),
    ) -> None:
        """`held` has the parts that the message has already, and `earlier` those of the turn's earlier messages.

        `decided` has the responses that this request has turned into decisions, by the approval's id.
        """
        self.id, self._turn, self._decided = id, turn["turn"], decided
        had = [*earlier, *held]
        self._had_text = "".join(p["text"] for p in had if p["type"] == "text" and not notice_in(p))
        self._had_calls = {p["toolCallId"]: p["state"] for p in had if p["toolCallId"]}
        self._unfinished = {p["toolCallId"]: p for p in held if p["toolCallId"] and p["state"] in UNFINISHED}
        self._step = set[str]()  # The calls in the message's last step.
        for part in held:
            self._step = set() if part["type"] == "step-start" else self._step | {part["toolCallId"]}
        self._last_words = held[-1]["text"] if held else ""
        self._calls, self._counts = dict[str, Json](), Counter[str]()
        self._is_in_step = self._is_in_text = self._has_steps = self._has_text = False

    def take(self, event: Json) -> Iterator[Json]:
        match event["type"]:
            case "text":
                yield from self._text(event["text"])
            case "tool_call":
                self._counts[event["id"]] += 1
                self._calls[id := self._id_of(event["id"])] = event
                if id not in self._had_calls:
                    yield from self._call(id, event["name"], event["arguments"])
            case "tool_result":
                yield from self._result(self._id_of(event["id"]), event["result"])
            case "reset":  # The protocol cannot take back more than a step.
                self._had_text, self._had_calls, self._counts = "", {}, Counter()
                yield from self._fail_calls()
                yield from self._notice("reset", "The answer begins again.")
            case "end":
                yield from self._end(event)

    def _id_of(self, call: str) -> str:
        """Return the client's id of the latest call with a model's id. Some models use an id again, even within a turn."""
        return f"{self._turn}.{call}.{self._counts[call]}"

    def _begin_step(self) -> Iterator[Json]:
        if not self._is_in_step:
            yield from self._end_step()
            self._is_in_step, self._has_steps, self._step = True, True, set()
            yield {"type": "start-step"}

    def _end_step(self) -> Iterator[Json]:
        yield from self._end_text()
        if self._has_steps:
            yield {"type": "finish-step"}

    def _end_text(self) -> Iterator[Json]:
        if self._is_in_text:
            self._is_in_text = False
            yield {"type": "text-end", "id": "text"}

    def _text(self, text: str) -> Iterator[Json]:
        self._has_text, known = True, self._had_text[: len(text)]
        known = known if text.startswith(known) else ""
        self._had_text = self._had_text[len(known) :] if known == text else ""
        if delta := text[len(known) :]:
            yield from self._begin_step()
            if not self._is_in_text:
                self._is_in_text = True
                yield {"type": "text-start", "id": "text"}
            yield {"type": "text-delta", "id": "text", "delta": delta}

    def _notice(self, subject: str, words: str) -> Iterator[Json]:
        if words == self._last_words and not self._has_steps:
            return
        self._is_in_step = False
        yield from self._begin_step()
        yield {"type": "text-start", "id": "notice", "providerMetadata": {"aip": {"notice": subject}}}
        yield {"type": "text-delta", "id": "notice", "delta": words}
        yield {"type": "text-end", "id": "notice"}

    def _call(self, id: str, name: str, arguments: Any) -> Iterator[Json]:
        yield from self._end_text()
        yield from self._begin_step()
        self._step.add(id)
        self._unfinished[id] = {}
        # `providerExecuted` keeps the client from running a tool of that name itself.
        call = {"toolCallId": id, "toolName": name, "input": arguments, "providerExecuted": True}
        yield {"type": "tool-input-available", **call}

    def _result(self, id: str, result: str) -> Iterator[Json]:
        if id not in self._unfinished:
            if id not in self._calls or self._had_calls.get(id) not in UNFINISHED:
                return
            # The call is in an earlier message, which a stream cannot change.
            yield from self._call(id, self._calls[id]["name"], self._calls[id]["arguments"])
        yield from self._end_text()
        self._is_in_step, approval = False, self._unfinished.pop(id).get("approval", {})
        if self._decided.get(approval.get("id")) is False:
            yield {"type": "tool-output-denied", "toolCallId": id}
        elif result.startswith(("error: ", "refused: ")):
            yield {"type": "tool-output-error", "toolCallId": id, "errorText": result}
        else:
            yield {"type": "tool-output-available", "toolCallId": id, "output": _value_of(result)}

    def _fail_calls(self) -> Iterator[Json]:
        for id in list(self._unfinished):
            yield from self._result(id, "error: the call has ended without a result")

    def _end(self, end: Json) -> Iterator[Json]:
        own = [asked for asked in end["interrupts"] if asked["id"].startswith(f"{self._turn}/")]
        mine = {approval_id(asked): asked for asked in own if asked["kind"] == "approval" and asked["mine"]}
        for id in [id for id in self._unfinished if id.startswith(APPROVAL) and id not in mine]:
            yield from self._result(id, "approved" if id in self._decided else "error: this no longer waits")
        if end["state"] not in OPEN:
            yield from self._fail_calls()
        if end["answer"] is not None and not self._has_text:
            yield from self._text(as_text(end["answer"]))
        for subject, words in _notices(end, [asked for asked in own if not asked["mine"]]):
            yield from self._notice(subject, words)
        calls = {self._call_of(asked): id for id, asked in mine.items()}
        is_in_place = len(calls) == len(mine) and calls.keys() == self._step & self._unfinished.keys()
        self._is_in_step = False
        for id, asked in mine.items():
            if not is_in_place and id not in self._unfinished:
                yield from self._call(id, asked["capability"] or "approval", asked["arguments"])
            request = {"approvalId": id, "toolCallId": self._call_of(asked) if is_in_place else id}
            yield {"type": "tool-approval-request", **request, "reason": asked["question"]}
        yield from self._end_step()

    def _call_of(self, asked: Json) -> str:
        """Return the id of the model's call if that is exactly what an approval is for, or else ""."""
        call = self._calls.get(id := self._id_of(asked["tool_call"]), {})
        is_same = (call.get("name"), call.get("arguments")) == (asked["capability"], asked["arguments"])
        return id if is_same else ""


def _notices(end: Json, of_others: Sequence[Json]) -> Iterator[tuple[str, str]]:
    """Yield the subject and the words of each notice at a turn's end. `of_others` has what other people must decide."""
    for subject, words in (
        ("turn", end.get("notice")),
        ("left_out", note_of(end)),
        ("repeated", repeated_in_words(end)),
    ):
        if words:
            yield subject, words
    for asked in of_others:
        yield "approval", approval_in_words(asked)
    for asked in [asked for asked in end["interrupts"] if asked["kind"] == "question" and asked["mine"]][:1]:
        yield asked["id"], question_in_words(asked)
    if end["state"] in OPEN and not (end["interrupts"] or end.get("notice")):
        yield "turn", IN_DOUBT if end["error"] else "This work waits, and continues by itself."


def _value_of(result: str) -> Any:
    """Return the object or list that a tool's result holds as JSON, or else the text."""
    with suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(result) if result.startswith(("{", "[")) else result
    return result


def parts_of(turn: Json) -> list[Json]:
    """Return the parts that a client makes of a turn's whole stream. The error of a failed turn is a notice."""
    end = {**turn, "type": "end"}
    if turn["state"] not in (*OPEN, "done", "cancelled"):
        end["notice"] = in_words(error_in(turn))
    answer, parts, calls = Answer(turn, ""), list[dict[str, Any]](), dict[str, dict[str, Any]]()
    for chunk in (chunk for event in (*turn["events"], end) for chunk in answer.take(event)):
        fields = {name: value for name, value in chunk.items() if name not in ("type", "id", "toolName")}
        match chunk["type"]:
            case "start-step":
                parts.append({"type": "step-start"})
            case "text-start":
                parts.append({"type": "text", "text": "", "state": "done", **fields})
            case "text-delta":
                parts[-1]["text"] += chunk["delta"]
            case "tool-input-available":
                parts.append({"type": f"tool-{chunk['toolName']}", "state": "input-available", **fields})
                calls[chunk["toolCallId"]] = parts[-1]
            case "tool-approval-request":
                approval = {"id": chunk["approvalId"], "requestReason": chunk["reason"]}
                calls[chunk["toolCallId"]] |= {"state": "approval-requested", "approval": approval}
            case "tool-output-available" | "tool-output-error" as kind:
                calls[chunk["toolCallId"]] |= {"state": kind.removeprefix("tool-"), **fields}
    return [*parts]
