"""References from the transcript of a chat's turn to its conversation, so that no turn stores the earlier ones again. Pure.

    {"history": null}                       in the arguments: the turn's history (`aip/messaging/chat_context.py`)
    {"aip_history": [FIRST, COUNT]}         in a model's request: these messages of the history
    {"aip_history": [AT, 1, CHARS, END]}    one that the window has cut

The broker labels a turn with the digest of its arguments, and only work with exactly these refers to them. A message counts as
the same if a framework has only written it in its own way. A replay needs none of this: it compares digests of requests.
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
INLINE_BYTES_MAX = 2_000  # Shorter arguments stay whole.
BEGINNING_CHARS = 60  # Fewer than a window leaves of any text.
END_CHARS_MAX = 200  # Of the window's mark on a cut text.
GONE = "[This message has expired with its conversation.]"


def labels(payload: bytes) -> list[tuple[str, str]]:
    return [(LABEL, hashlib.sha256(payload).hexdigest()[:32])] if len(payload) > INLINE_BYTES_MAX else []


class HistoryRefs:
    """Shortens the entries of one attempt."""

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
        added, found, end = msgspec.msgpack.decode(addition, type=Addition), list[Any](), 0
        for raw in added.messages:
            reference, last = None, found[-1] if found else None
            with suppress(
                AttributeError, KeyError, TypeError, msgspec.DecodeError
            ):  # Code may send anything.
                reference = self._reference(msgspec.msgpack.decode(raw), end)
            if reference == [end, 1] and isinstance(last, dict) and len(last[REFERENCE]) == 2:
                last[REFERENCE][1] += 1
            else:
                found.append({REFERENCE: reference} if reference else raw)
            end = reference[0] + 1 if reference else end
        return msgspec.msgpack.encode(msgspec.structs.replace(added, messages=found))

    def _reference(self, message: Any, start: int) -> list[Any] | None:
        text, places = _text(message), self._places.get(_key(message), ())
        kept = text[: max(text.rfind("\n[cut: ", -END_CHARS_MAX), 0)]
        for at in (one for one in places if one >= start):
            if self._texts[at] == text:
                return [at, 1]
            if kept and self._texts[at].startswith(kept):
                return [at, 1, len(kept), text[len(kept) :]]
        return None


def _messages(history: History) -> History:
    return model_messages(alternating(history, "")[0])


def _text(message: Any) -> str:
    content = message.get("content") or ""
    return content if isinstance(content, str) else "".join(part["text"] for part in content)


def _key(message: Any) -> bytes:
    calls = [
        (one["id"], one["function"]["name"], msgspec.json.decode(one["function"]["arguments"]))
        for one in message.get("tool_calls") or ()
    ]
    return msgspec.json.encode(
        (message["role"], message.get("tool_call_id"), calls, _text(message)[:BEGINNING_CHARS])
    )


def refers(first: Entry) -> bool:
    """Whether the labelled work with this first entry has references."""
    arguments = codec.decode(first.arguments) if isinstance(first, Attempt) and first.arguments else {}
    return isinstance(arguments, dict) and arguments.get("history", ()) is None


def resolved(entries: list[Entry], history: History | None) -> Iterator[Entry]:
    """The entries with what they refer to; `history` is None for a conversation that has expired."""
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
            known = [{"role": "assistant", "content": GONE}] if history is None else history
            yield msgspec.structs.replace(
                entry, arguments=codec.encode({**codec.decode(entry.arguments), "history": known})
            )
        elif isinstance(entry, StepBegun) and entry.kind == "model":
            added = msgspec.msgpack.decode(entry.request, type=Addition)
            added = msgspec.structs.replace(
                added, messages=[one for raw in added.messages for one in expanded(raw)]
            )
            yield msgspec.structs.replace(entry, request=msgspec.msgpack.encode(added))
        else:
            yield entry
