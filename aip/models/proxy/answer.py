"""Reads the usage and text of a vendor's response while it is relayed. An unreadable response is still relayed. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ..chat import Answer, as_mapping
from ..dialect import CODECS
from ..errors import Garbage, ModelFailed

# The size limit of a response or event. It fits 2,048 embeddings of 3,072 numbers as text.
BUFFER_BYTES_MAX = 128 * 2**20
EVENT_ENDS = (b"\n\n", b"\r\n\r\n")
IDS_MAX = 256  # The maximum number of ids to collect from one response and its items.

# These patterns search raw JSON. Text inside a JSON string cannot match them by accident, because its quotes are escaped.
_ID = re.compile(rb'"id": ?"([\w-]{1,200})"')
_NO_USAGE = re.compile(rb', ?"usage": ?null')
_NO_CHOICES = re.compile(rb'"choices": ?\[\]')
_USAGE_EVENT = re.compile(rb'^data:(?=.*"choices": ?\[\])(?=.*"usage": ?\{).*\n\r?\n', re.MULTILINE)


class _Embedded(msgspec.Struct):
    usage: Any = None


class AnswerReader:
    """Parses a relayed response.

    `feed` returns only complete events, so that an error event can be appended at any time. `rest` holds the bytes of an
    incomplete event.

    `hides_usage` removes the usage from a stream, if the proxy requested it and the client does not expect it.
    """

    def __init__(self, api: str, *, is_stream: bool, hides_usage: bool = False) -> None:
        self.rest = bytearray()
        self.answer: Answer | None = None
        self.failure: ModelFailed | None = None
        self.texts: list[str] = []
        self.ids: set[bytes] = set()  # The ids by which later requests can refer to this response.
        self._api = api
        self._stream = CODECS[api].stream() if is_stream and api in CODECS else None
        self._hides_usage = hides_usage

    def feed(self, data: bytes) -> bytes:
        """Add bytes, and return the events that they complete. Raises `Garbage` above the size limit."""
        rest, searched = self.rest, max(0, len(self.rest) - 3)  # The end of an event may span two parts.
        if len(rest) + len(data) > BUFFER_BYTES_MAX:
            raise Garbage(
                f"the vendor's answer has more than {BUFFER_BYTES_MAX:,} bytes", hint="ask for less"
            )
        rest += data
        if self._stream is None:
            return b""
        if self.failure is None:
            try:
                self.texts += self._stream.feed(data)
            except ModelFailed as error:
                self.failure = error
        end = max(
            (at + len(mark) for mark in EVENT_ENDS if (at := rest.rfind(mark, searched)) >= 0), default=0
        )
        events = bytes(rest[:end])
        del rest[:end]
        self._find_ids(events)
        if not self._hides_usage:
            return events
        return _NO_USAGE.sub(b"", _USAGE_EVENT.sub(b"", events) if _NO_CHOICES.search(events) else events)

    def usage(self, *, is_whole: bool) -> Mapping[str, Any] | None:
        """Finish reading. Return the final usage in the chat completions format, or None if there is none.

        `is_whole` means that the body was read to its end. A stream also counts as finished once its last event has arrived.
        """
        if self.failure is not None or not (is_whole or (self._stream and self._stream.done)):
            return None
        body = bytes(self.rest)
        if self._api not in CODECS:
            with suppress(ValueError, RecursionError):
                return {
                    "completion_tokens": 0,
                    **(as_mapping(msgspec.json.decode(body, type=_Embedded).usage) or {}),
                }
            return None
        self._find_ids(body)
        try:
            self.answer = self._stream.whole() if self._stream else CODECS[self._api].read_answer(body)
        except ModelFailed as error:
            self.failure = error
            return None
        return self.answer.usage

    def _find_ids(self, data: bytes) -> None:
        if self._api == "responses":
            self.ids.update(_ID.findall(data)[: IDS_MAX - len(self.ids)])
