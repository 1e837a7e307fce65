"""Avoids storing a chat's history again in each turn's transcript, by replacing its messages with references.

    reference                               where                 stands for
    {"history": null}                       the turn's arguments  the whole history (`aip/messaging/chat_context.py`)
    {"aip_history": [FIRST, COUNT]}         a model request       COUNT messages of the history, from index FIRST
    {"aip_history": [AT, 1, CHARS, END]}    a model request       message AT cut to CHARS characters, plus the text END

The broker attaches a digest of the arguments to the message that starts a chat turn. A transcript uses references only if the
call's arguments match that digest. A history message is recognised even if a framework has changed its format. A replay need
not expand the references, because it compares digests of requests.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ...runtime import codec
from ...runtime.transcripts.transcript import Addition, Attempt, Entry, StepBegun
from .chat_history import History, alternating, model_messages

LABEL, REFERENCE = "aip.history", "aip_history"
INLINE_BYTES_MAX = 2_000  # Shorter arguments are stored in full.
# A message is looked up in the history by this many first characters, as its end may be cut off.
BEGINNING_CHARS = 60
END_CHARS_MAX = 200  # The maximum length of the notice that the window appends to a truncated text.
GONE = "[This message has expired with its conversation.]"


def labels(payload: bytes) -> list[tuple[str, str]]:
    return [(LABEL, hashlib.sha256(payload).hexdigest()[:32])] if len(payload) > INLINE_BYTES_MAX else []


class HistoryRefs:
    """Shrinks the transcript of one attempt at a chat turn, by replacing messages of the chat's history with references."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self.arguments = codec.encode({**arguments, "history": None})
        self._texts: list[str] = []
        self._places: dict[bytes, list[int]] = {}
        for place, message in enumerate(_messages(arguments["history"])):
            self._texts.append(_text(message))
            self._places.setdefault(_key(message), []).append(place)

    @classmethod
    def of(cls, payload: bytes, label: str | None) -> HistoryRefs | None:
        return cls(codec.decode(payload)) if label and labels(payload) == [(LABEL, label)] else None

    def shortened(self, addition: bytes) -> bytes:
        added, messages, end = msgspec.msgpack.decode(addition, type=Addition), list[Any](), 0
        for raw in added.messages:
            reference, last = None, messages[-1] if messages else None
            # User code may send malformed messages.
            with suppress(AttributeError, KeyError, TypeError, msgspec.DecodeError):
                reference = self._reference(msgspec.msgpack.decode(raw), end)
            if reference == [end, 1] and isinstance(last, dict) and len(last[REFERENCE]) == 2:
                last[REFERENCE][1] += 1
            else:
                messages.append({REFERENCE: reference} if reference else raw)
            end = reference[0] + 1 if reference else end
        return msgspec.msgpack.encode(msgspec.structs.replace(added, messages=messages))

    def _reference(self, message: Any, start: int) -> list[Any] | None:
        text, places = _text(message), self._places.get(_key(message), ())
        prefix = text[: max(text.rfind("\n[cut: ", -END_CHARS_MAX), 0)]
        for at in (place for place in places if place >= start):
            if self._texts[at] == text:
                return [at, 1]
            if prefix and self._texts[at].startswith(prefix):
                return [at, 1, len(prefix), text[len(prefix) :]]
        return None


def _messages(history: History) -> History:
    return model_messages(alternating(history, "")[0])


def _text(message: Any) -> str:
    content = message.get("content") or ""
    return content if isinstance(content, str) else "".join(part["text"] for part in content)


def _key(message: Any) -> bytes:
    calls = [
        (call["id"], call["function"]["name"], msgspec.json.decode(call["function"]["arguments"]))
        for call in message.get("tool_calls") or ()
    ]
    return msgspec.json.encode(
        (message["role"], message.get("tool_call_id"), calls, _text(message)[:BEGINNING_CHARS])
    )


def refers(first: Entry) -> bool:
    """Return whether the transcript that begins with the entry `first` stores the chat's history as references."""
    arguments = codec.decode(first.arguments) if isinstance(first, Attempt) and first.arguments else {}
    return isinstance(arguments, dict) and arguments.get("history", ()) is None


def resolved(entries: list[Entry], history: History | None) -> Iterator[Entry]:
    """Yield the entries with their references expanded. `history` is None if the conversation has expired."""
    messages = _messages(history or [])

    def expanded(raw: msgspec.Raw) -> list[Any]:
        match msgspec.msgpack.decode(raw):
            case {"aip_history": [int(at), 1, int(chars), str(end)]} if 0 <= at < len(messages):
                return [{**messages[at], "content": _text(messages[at])[:chars] + end}]
            case {"aip_history": [int(at), int(count), *_]} if count < 2**16:
                return messages[at : at + count] or [{"role": "user", "content": GONE}] * count
        return [raw]

    for entry in entries:
        if isinstance(entry, Attempt) and entry.arguments:
            restored = [{"role": "assistant", "content": GONE}] if history is None else history
            yield msgspec.structs.replace(
                entry, arguments=codec.encode({**codec.decode(entry.arguments), "history": restored})
            )
        elif isinstance(entry, StepBegun) and entry.kind == "model":
            added = msgspec.msgpack.decode(entry.request, type=Addition)
            added = msgspec.structs.replace(
                added, messages=[message for raw in added.messages for message in expanded(raw)]
            )
            yield msgspec.structs.replace(entry, request=msgspec.msgpack.encode(added))
        else:
            yield entry
