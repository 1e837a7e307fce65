"""Converts the events of turns to the chunks of a UI message stream of Vercel's AI SDK. Does no I/O.

A turn is always read from its first event, and only what the page lacks is sent. The stream of a `POST` can change only one
message, so that message also takes the late outcomes of other turns. Each part names its turn, by which later requests find it
again: a tool part in its id, and a text in its `providerMetadata`, together with its position in the turn's text.

A *notice* is a text of AIP, such as that staff must approve. It is an ordinary text part, so that every page shows it.

With `lastAssistantMessageIsCompleteWithApprovalResponses`, the client sends a response to an approval once all calls of the
message's last step have a result or a response, and sends it again for as long as that holds. So an approval gets a tool
part in a step of its own if another call is unfinished, and no stream leaves a response in the last step. An approval also gets
its own part if it is not for the very call that the model made, since the user must see what she approves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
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
    has_failed,
    in_words,
    question_in_words,
    repeated_in_words,
)

APPROVAL = "approval-"  # The prefix of the ids of approvals. A tool part that shows nothing else has such an id at its end.
# The states of a tool part that has no result yet.
UNFINISHED = ("input-streaming", "input-available", "approval-requested", "approval-responded")
NO_RESULT = "error: the call has ended without a result"


def approval_id(asked: Json) -> str:
    """Return the id of one request for approval. A later request for the same call has another, and needs a new response."""
    return APPROVAL + digest(asked["id"], asked["tool_call"], asked["expires_at_s"])


def _marks_in(part: Json) -> Json:
    return dict(part.get("providerMetadata", {}).get("aip", {}))


def notice_in(part: Json) -> str:
    """Return the subject of a notice, or "" for any other part."""
    return str(_marks_in(part).get("notice", ""))


def turn_in(part: Json) -> str:
    """Return the id of the turn that a part names, or "" if it names none."""
    turn, dot, _ = part["toolCallId"].partition(".")
    return str(turn if dot else _marks_in(part).get("turn", ""))


class Answer:
    """The client's message `id`, into which a stream writes."""

    def __init__(self, id: str, held: Sequence[Json] = ()) -> None:
        """`held` has the parts that the message has already."""
        self.id = id
        self._held = {p["toolCallId"]: p for p in held if p["toolCallId"] and p["state"] in UNFINISHED}
        self._step = set[str]()  # The calls in the message's last step.
        for part in held:
            self._step = set() if part["type"] == "step-start" else self._step | {part["toolCallId"]}

    def begin(self, turn: Json, shown: Sequence[Json] = ()) -> None:
        """Start to read a turn, of which the page has the parts `shown`, in this message or in others."""
        self._turn, self._decisions = turn["turn"], turn["decisions"]
        self._had_texts, self._chars, end = list[tuple[int, str]](), 0, 0
        for part in shown:
            if part["type"] == "text" and not notice_in(part):
                start = at if isinstance(at := _marks_in(part).get("at"), int) else end
                self._had_texts.append((start, part["text"]))
                end = start + len(part["text"])
        self._had_texts.sort()
        self._had_notices = {part["text"] for part in shown if notice_in(part)}
        self._had_calls = {part["toolCallId"] for part in shown}
        self._finished = {part["toolCallId"] for part in shown if part["state"] not in UNFINISHED}
        self._asked = {p.get("approval", {}).get("id") for p in shown if p["state"] == "approval-requested"}
        self._unfinished = {id: part for id, part in self._held.items() if id in self._had_calls}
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
                yield from self._fail_calls()
                self._had_texts, self._had_calls, self._finished, self._had_notices = [], set(), set(), set()
                self._chars, self._calls, self._counts = 0, {}, Counter()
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

    def _start_text(self, id: str, **marks: object) -> Json:
        return {"type": "text-start", "id": id, "providerMetadata": {"aip": {"turn": self._turn, **marks}}}

    def _end_text(self) -> Iterator[Json]:
        if self._is_in_text:
            self._is_in_text = False
            yield {"type": "text-end", "id": "text"}

    def _text(self, text: str) -> Iterator[Json]:
        self._has_text = True
        for start, had in self._had_texts:
            at = self._chars - start
            if at >= 0 and text.startswith(known := had[at : at + len(text)]):
                text, self._chars = text[len(known) :], self._chars + len(known)
        if text:
            yield from self._begin_step()
            if not self._is_in_text:
                self._is_in_text = True
                yield self._start_text("text", at=self._chars)
            self._had_texts, self._chars = [], self._chars + len(text)
            yield {"type": "text-delta", "id": "text", "delta": text}

    def _notice(self, subject: str, words: str) -> Iterator[Json]:
        states = (self._unfinished.get(id, {}).get("state") for id in self._step)
        if words in self._had_notices and not self._has_steps and "approval-responded" not in states:
            return
        self._is_in_step = False
        yield from self._begin_step()
        yield self._start_text("notice", notice=subject)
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

    def _verdicts(self, id: str) -> list[bool]:
        """Return whether each decision on the call of a tool part has approved it, oldest first."""
        call = id.partition(f".{APPROVAL}")[0]
        return [d["decision"] == "approved" for d in self._decisions if self._id_of(d["tool_call"]) == call]

    def _result(self, id: str, result: str) -> Iterator[Json]:
        if id not in self._unfinished:
            if id not in self._calls or id in self._finished:
                return
            # The call is in another message, which this stream cannot change.
            yield from self._call(id, self._calls[id]["name"], self._calls[id]["arguments"])
        yield from self._end_text()
        self._finished.add(id)
        self._is_in_step, approval = False, self._unfinished.pop(id).get("approval", {})
        is_error = result.startswith(("error: ", "refused: "))
        # A decision that is made while the turn is being read is not among its `decisions` yet.
        verdicts = self._verdicts(id) or [not (approval and result.startswith("refused: "))]
        is_denied = not verdicts[-1] and (is_error or bool(approval))
        if is_denied and not approval:  # The client's schema demands an approval in each denied part.
            approval = {"id": APPROVAL + digest(id)}
            yield {"type": "tool-approval-request", "approvalId": approval["id"], "toolCallId": id}
        if approval and approval.get("approved") is not (not is_denied):  # It was decided elsewhere.
            yield {"type": "tool-approval-response", "approvalId": approval["id"], "approved": not is_denied}
        if is_denied:
            yield {"type": "tool-output-denied", "toolCallId": id}
        elif is_error:
            yield {"type": "tool-output-error", "toolCallId": id, "errorText": result}
        else:
            yield {"type": "tool-output-available", "toolCallId": id, "output": _value_of(result)}

    def _fail_calls(self) -> Iterator[Json]:
        for id in {**self._unfinished, **self._calls}:
            yield from self._result(id, NO_RESULT)

    def _end(self, end: Json) -> Iterator[Json]:
        own = [asked for asked in end["interrupts"] if asked["id"].startswith(f"{self._turn}/")]
        mine = {approval_id(asked): asked for asked in own if asked["kind"] == "approval" and asked["mine"]}
        for id in [id for id in self._unfinished if APPROVAL in id and id.rpartition(".")[2] not in mine]:
            is_approved = set(self._verdicts(id)) == {True}
            yield from self._result(id, "approved" if is_approved else "error: this no longer waits")
        if end["state"] not in OPEN:
            yield from self._fail_calls()
        if end["answer"] is not None and not self._has_text:
            yield from self._text(as_text(end["answer"]))
        for subject, words in _notices(end, [asked for asked in own if not asked["mine"]]):
            yield from self._notice(subject, words)
        # A second request for the same approval would wipe out a response that the user gives during this stream.
        yield from self._requests({id: asked for id, asked in mine.items() if id not in self._asked})
        yield from self._end_step()

    def _requests(self, mine: Mapping[str, Json]) -> Iterator[Json]:
        calls = {self._call_of(asked) for asked in mine.values()}
        is_in_place = len(calls) == len(mine) and calls == self._step & self._unfinished.keys()
        self._is_in_step = False
        for id, asked in mine.items():
            part = self._call_of(asked) if is_in_place else f"{self._id_of(asked['tool_call'])}.{id}"
            if part not in self._unfinished:
                yield from self._call(part, asked["capability"] or "approval", asked["arguments"])
            yield {
                "type": "tool-approval-request",
                "approvalId": id,
                "toolCallId": part,
                "reason": asked["question"],
            }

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


def with_error_as_notice(event: Json) -> Json:
    """Return an event. The end of a failed turn that has no notice gets its error as one."""
    is_mute = event["type"] == "end" and has_failed(event) and not event.get("notice")
    return {**event, "notice": in_words(error_in(event))} if is_mute else event


def stored_events(turn: Json) -> list[Json]:
    """Return the events of a turn so far. A turn at work has no `end` yet."""
    return [*turn["events"], *([] if is_at_work(turn) else [with_error_as_notice({**turn, "type": "end"})])]


def is_at_work(turn: Json) -> bool:
    return turn["state"] in ("accepted", "working")


def parts_of(turn: Json) -> list[Json]:
    """Return the parts that a client makes of a turn's stream so far."""
    answer, parts, calls = Answer(""), list[dict[str, Any]](), dict[str, dict[str, Any]]()
    answer.begin(turn)
    for chunk in (chunk for event in stored_events(turn) for chunk in answer.take(event)):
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
                approval = {"id": chunk["approvalId"]} | (
                    {"requestReason": chunk["reason"]} if "reason" in chunk else {}
                )
                calls[chunk["toolCallId"]] |= {"state": "approval-requested", "approval": approval}
            case "tool-approval-response":  # It follows its request at once.
                approval["approved"] = chunk["approved"]
            case "tool-output-available" | "tool-output-error" | "tool-output-denied" as kind:
                calls[chunk["toolCallId"]] |= {"state": kind.removeprefix("tool-"), **fields}
    return [*parts]
