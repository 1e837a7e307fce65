"""Converts turn events to the AG-UI events that bring a client's messages up to date. Does no I/O.

Each step of a turn becomes one assistant message with the step's text and tool calls. Each tool result becomes a tool message.
Reading a turn again gives the same message ids. So content that the client already has is recognised and not sent again.

The client may have different content under the same ids, for example if the turn was retried after a crash. A snapshot event
then replaces the turn's messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from .host import Json, as_text

NOTICE = "/notice"  # The id of the message that reports on a turn without an answer ends so.
_NAMED = re.compile(r"([A-Za-z0-9_.:-]{1,128})/(m-[0-9a-z]{1,40})/.+")


def place_of(turn: Json) -> str:
    """Return the common prefix of the ids of a turn's messages."""
    return f"{turn['conversation']}/{turn['turn']}"


def turn_named(id: str) -> tuple[str, str] | None:
    """Extract the conversation and turn from a message or interrupt id. Return None for any other id."""
    match = _NAMED.fullmatch(id)
    return match and (match[1], match[2])


def call_id(turn: str, id: str) -> str:
    """Prefix a tool call id with its turn, since models reuse ids across turns."""
    return f"{turn}.{id}"


def result_id(turn: Json, call: str) -> str:
    return f"{place_of(turn)}/result.{call}"


class Messages:
    """Mirrors the client's messages, as updated by the events sent so far."""

    def __init__(self, given: Sequence[dict[str, Any]]) -> None:
        self._held = {msg["id"]: msg for msg in given}
        self._open = ""  # The id of the message whose text is being sent.

    def begin(self, turn: Json) -> None:
        """Start processing the events of this turn."""
        self._turn, self._place = turn, f"{place_of(turn)}/"
        # For each message id of the turn, the number of characters read so far.
        self._read: dict[str, int] = {}
        self._step, self._has_calls, self._has_results = 1, False, False
        # True once the turn's events have been read past the content that the client already has.
        self._has_caught_up = False

    def take(self, event: Json) -> Iterator[Json]:
        match event["type"]:
            case "text" if event["text"]:
                yield from self._text(self._assistant(self._has_calls), event["text"])
            case "notice":
                yield from self._close()
                yield from self._text(place_of(self._turn) + NOTICE, event["text"])
            case "tool_call":
                yield from self._call(event)
            case "tool_result":
                yield from self._result(event)
            case "reset":
                self.begin(self._turn)
                yield from self._drop_unread()
            case "end":
                yield from self._close()
                yield from self._drop_unread()

    def _assistant(self, is_next: bool) -> str:
        if is_next:
            self._step, self._has_calls, self._has_results = self._step + 1, False, False
        id = f"{self._place}{self._step}"
        self._read.setdefault(id, 0)
        return id

    def _text(self, id: str, text: str) -> Iterator[Json]:
        start = self._read.setdefault(id, 0)
        overlap = self._text_of(id)[start : start + len(text)]
        if not text.startswith(overlap):
            overlap = ""
        self._read[id] += len(overlap)
        if delta := text[len(overlap) :]:
            yield from self._drop_unread()
            self._read[id] += len(delta)
            if self._open != id:
                self._open = id
                yield {"type": "TEXT_MESSAGE_START", "messageId": id, "role": "assistant"}
            content = self._text_of(id) + delta
            self._held.setdefault(id, {"id": id, "role": "assistant"})["content"] = content
            yield {"type": "TEXT_MESSAGE_CONTENT", "messageId": id, "delta": delta}

    def _call(self, event: Json) -> Iterator[Json]:
        yield from self._close()
        id, call = self._assistant(self._has_results), call_id(self._turn["turn"], event["id"])
        function = {"name": event["name"], "arguments": as_text(event["arguments"])}
        is_held = any((c["id"], c.get("function")) == (call, function) for c in self._calls_of(id))
        if not is_held:
            yield from self._drop_unread()
        self._has_calls, self._read[call] = True, 0
        if is_held:
            return
        calls = [*self._calls_of(id), {"id": call, "type": "function", "function": function}]
        self._held.setdefault(id, {"id": id, "role": "assistant"})["toolCalls"] = calls
        yield {
            "type": "TOOL_CALL_START",
            "toolCallId": call,
            "toolCallName": event["name"],
            "parentMessageId": id,
        }
        yield {"type": "TOOL_CALL_ARGS", "toolCallId": call, "delta": function["arguments"]}
        yield {"type": "TOOL_CALL_END", "toolCallId": call}

    def _result(self, event: Json) -> Iterator[Json]:
        yield from self._close()
        id = result_id(self._turn, event["id"])
        self._has_calls = self._has_results = True
        fields = {"toolCallId": call_id(self._turn["turn"], event["id"]), "content": as_text(event["result"])}
        if self._held.get(id, {}).get("content") != fields["content"]:
            yield from self._drop_unread()
            self._held[id] = {"id": id, "role": "tool", **fields}
            yield {"type": "TOOL_CALL_RESULT", "messageId": id, "role": "tool", **fields}
        self._read[id] = 0

    def _close(self) -> Iterator[Json]:
        if self._open:
            yield {"type": "TEXT_MESSAGE_END", "messageId": self._open}
            self._open = ""

    def _drop_unread(self) -> Iterator[Json]:
        """Yield a snapshot that removes stale content of the current turn from the client's messages.

        Content is stale if it did not appear in the turn's events read so far.
        """
        if self._has_caught_up:
            return
        self._has_caught_up, kept = True, {}
        for id, message in self._held.items():
            if not id.startswith(self._place) or (id in self._read and message["role"] == "tool"):
                kept[id] = message
            elif id in self._read:
                kept[id] = dict(message)
                if self._text_of(id):
                    kept[id]["content"] = self._text_of(id)[: self._read[id]]
                if self._calls_of(id):
                    kept[id]["toolCalls"] = [call for call in self._calls_of(id) if call["id"] in self._read]
        if kept != self._held:
            self._held = kept
            yield from self._close()
            yield {"type": "MESSAGES_SNAPSHOT", "messages": [dict(msg) for msg in kept.values()]}

    def _text_of(self, id: str) -> str:
        content = self._held.get(id, {}).get("content")
        return content if isinstance(content, str) else ""

    def _calls_of(self, id: str) -> Sequence[Json]:
        return self._held.get(id, {}).get("toolCalls") or ()
