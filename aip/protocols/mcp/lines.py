"""Splits MCP's stdio stream into size-limited JSON-RPC lines, and finds messages among other text. Uses no I/O and no SDK.

A line over the limit is discarded as it arrives, and only its two ends are kept. Every JSON-RPC library writes the id near one
end, so the call that the line answers can still be identified.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import NamedTuple, TypeVar

T = TypeVar("T")

MESSAGE_BYTES_MAX = 16 * 2**20  # The platform's frame limit; a larger message could not be passed on.
# The maximum number of messages to find in a malformed line. Each search may read the full line.
LINE_MESSAGES_MAX = 16
EDGE_BYTES = 256  # The bytes kept from each end of an oversized line; enough to find its JSON-RPC id.

_ID = rb'"id"\s*:\s*(\d{1,15}|"[^"\\]{0,128}")\s*'
_VERSION = rb'"jsonrpc"\s*:\s*"2\.0"\s*'
_ID_FIRST = re.compile(rb"\A\s*\{\s*(?:" + _VERSION + rb",\s*)?" + _ID + rb",")
_ID_LAST = re.compile(rb",\s*(?:" + _VERSION + rb",\s*)?" + _ID + rb"(?:,\s*" + _VERSION + rb")?\}\s*\Z")
_MESSAGE_BEGINS = re.compile(rb'\{\s*"(?:jsonrpc|id|result|error|method|params)"\s*:')
_JSON = json.JSONDecoder()


class LongLine(NamedTuple):
    """A line that exceeded the limit, reduced to its first and last bytes and its size."""

    head: bytes
    tail: bytes
    size_bytes: int


class LineSplitter:
    """Splits a byte stream into lines, without their newlines."""

    def __init__(self, size_bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self._size_bytes_max = size_bytes_max
        self._parts: list[bytes] = []  # The pieces of the unfinished line.
        self._size_bytes = 0

    def feed(self, data: bytes) -> list[bytes | LongLine]:
        """Add bytes, and return the lines that they complete."""
        *ends, rest = data.split(b"\n")
        lines = []
        for end in ends:
            self._add(end)
            lines.append(self.rest())
        self._add(rest)
        return lines

    def rest(self) -> bytes | LongLine:
        """End the current line and return it. The result is empty if no line has begun."""
        parts, size_bytes = self._parts, self._size_bytes
        self._parts, self._size_bytes = [], 0
        if size_bytes > self._size_bytes_max:
            return LongLine(parts[0], parts[1], size_bytes)
        return b"".join(parts)

    def _add(self, part: bytes) -> None:
        if not part:
            return
        was_long = self._size_bytes > self._size_bytes_max
        self._size_bytes += len(part)
        if was_long:
            head, tail = self._parts
            self._parts = [(head + part[:EDGE_BYTES])[:EDGE_BYTES], (tail + part[-EDGE_BYTES:])[-EDGE_BYTES:]]
            return
        self._parts.append(part)
        if self._size_bytes > self._size_bytes_max:
            line = b"".join(self._parts)
            self._parts = [line[:EDGE_BYTES], line[-EDGE_BYTES:]]


def answered_id(head: bytes, tail: bytes) -> int | str | None:
    """Extract the JSON-RPC id from a message's first bytes (`head`) or last bytes (`tail`). Return None if there is no id.

    A malicious server could make this return a wrong id. That would harm only other calls to the same server.
    """
    match = _ID_FIRST.search(head) or _ID_LAST.search(tail)
    if match is None:
        return None
    return match[1][1:-1].decode(errors="replace") if match[1].startswith(b'"') else int(match[1])


def find_messages(line: bytes, read: Callable[[bytes], T], is_request: Callable[[T], bool]) -> list[T]:
    """Return the JSON-RPC messages in a line, if any. `read` must raise `ValueError` for anything that is not a message.

    A line may hold more than one message, if two threads of the server print at once. It may also begin with other text that
    the server printed without a newline, such as a byte order mark, escape sequences or "searching... ". A request found among
    other text is ignored, since it is usually one of our own requests echoed in a log.
    """
    try:
        return [read(line)]
    except ValueError, RecursionError:
        pass
    messages: list[T] = []
    end = 0
    for _ in range(LINE_MESSAGES_MAX):
        begin = _MESSAGE_BEGINS.search(line, end)
        if begin is None:
            break
        end = begin.end()
        try:
            text = line[begin.start() :].decode(errors="surrogateescape")
            raw = text[: _JSON.raw_decode(text)[1]].encode(errors="surrogateescape")
            message = read(raw)
        except ValueError, RecursionError:
            continue
        end = begin.start() + len(raw)
        if not is_request(message):
            messages.append(message)
    return messages
