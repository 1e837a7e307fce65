"""Fits a framework's requests into the model's context window (`model_input/window.py`). The framework keeps all its messages.

A `View` is the shortened request. It depends only on the messages and on the known window size (`Room`).

A retry must build the same requests, because a graph's recorded answers are looked up by request digest. But AIP learns the
window size from the model's responses, and a retry skips the requests of finished graph nodes. The retry could therefore assume
a different size. So each graph task or agent loop records the window size when it starts.

This module also answers the model's calls of `read_more` and of the tools that read linked files
(`model_input/reading_tools.py`). The framework never sees those calls.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ...agent import Context, turn_of
from ...errors import AIPError
from ...models.input.model_tools import TOOLS_MAX, Tool, error_text, result_text
from ...models.input.reading_tools import Library
from ...models.input.tool_list import ends_the_ask
from ...models.input.window import FREED_PART, READ, READ_TOOL, Message, Window, room_bytes, size_bytes
from ...runtime.durable.turn_keys import Scope

# A request of up to this many bytes is shortened only after the model rejects it as too long. So the size of the context window
# need not be recorded for such a request.
SMALL_BYTES = 8_192
# The most times in a row that a model may call `read_more` or a similar tool. That suffices to read the longest tool result,
# page by page.
READS_MAX = 50


@dataclass(slots=True)
class Room:
    """The size of the model's context window in bytes; 0 if unknown."""

    size_bytes: int = 0


@dataclass(slots=True)
class Views:
    """Fits each model request of one turn into the model's context window.

    `room` holds the window's size. Later turns reuse that object.
    """

    ctx: Context
    capped: Container[str]
    library: Library
    prompt: str = ""
    room: Room = field(default_factory=Room)
    # The chat's first prompt. A request may begin with this prompt. The model is then also shown `greeting`, and is told
    # whether earlier chat turns were dropped.
    first_prompt: str | None = None
    has_gap: bool = False
    greeting: str = ""
    is_cut: bool = False  # Whether the latest answer hit the output token limit.
    # Maps the name of each concurrent branch of the turn to the context window size that the branch assumes.
    _rooms: dict[str, Room] = field(default_factory=dict)
    # The model's calls of reading tools such as `read_more`, with their results. Each list is stored under the id of the
    # model's next ordinary tool call.
    _reads: dict[str, list[Message]] = field(default_factory=dict)

    async def of(self, arguments: Mapping[str, Any], scope: Scope) -> View:
        async def known() -> int:
            return self.room.size_bytes

        name = "" if scope.single else scope.name
        if name not in self._rooms and size_bytes(arguments["messages"]) > SMALL_BYTES:
            self._rooms[name] = Room(
                await (self.ctx.step("aip.window", known) if turn_of(self.ctx).is_durable else known())
            )
        view = View(self, arguments, self._rooms.get(name, Room()), self._reads if scope.single else {})
        first = next((msg.get("content") for msg in arguments["messages"] if msg["role"] == "user"), "")
        if first == self.first_prompt:
            # Unless `scope.single` is set, a replay finds the recorded answer by the request's digest. Omit the chat's greeting
            # in that case. Earlier AIP releases sent no greeting, so adding one would change the digests of their recorded
            # requests.
            view.begin_with(self.has_gap, self.greeting if scope.single else "")
        return view


class View:
    """One request, fitted to the context window.

    AIP itself answers the model's calls of tools such as `read_more`, so the framework's history lacks those calls. `reads`
    supplies them. It maps the id of an ordinary tool call to the preceding calls of such tools, with their results. Those
    messages are inserted before that ordinary call.
    """

    def __init__(
        self, views: Views, arguments: Mapping[str, Any], room: Room, reads: dict[str, list[Message]]
    ) -> None:
        self._views, self._arguments, self._room, self._reads = views, arguments, room, reads
        self._read: list[Message] = []
        self._tools: list[Any] = arguments.get("tools", [])
        self.messages: list[Message] = []
        for message in arguments["messages"]:
            self.messages += [
                *(reads.get(message["tool_calls"][0]["id"], ()) if message.get("tool_calls") else ()),
                message,
            ]
        views.library.note(self.messages)
        names = [tool["function"]["name"] for tool in self._tools]
        is_free = arguments.get("schema") is None and arguments.get("tool_choice") in (
            None,
            "auto",
            "required",
        )
        self._reading: Mapping[str, Tool] = views.library.offered(names, self.messages) if is_free else {}
        self._window = Window.of(self.messages, views.prompt, size_bytes(self._tools), views.capped)
        if not _has_files(self.messages):
            self._window.fit(room.size_bytes)

    def begin_with(self, has_gap: bool, greeting: str) -> None:
        self._window.has_gap, self._window.greeting = has_gap, greeting

    def request(self) -> dict[str, Any]:
        added = [*(tool.as_json() for tool in self._reading.values()), *[READ_TOOL] * self._may_read()]
        more: dict[str, Any] = {"tools": [*self._tools, *added]} if added else {}
        if added and not self._tools and len(self._read) >= 2 * READS_MAX:
            more["tool_choice"] = "none"
        elif len(self._read) >= 2 * READS_MAX:
            self._reading, more = {}, {}
        return {**self._arguments, **more, "messages": self._window.messages()}

    def shortened(self, error: AIPError) -> bool:
        """Shorten the request if `error` says that it was too long, and return whether to send it again."""
        if error.code != "model.too_long":
            return False
        refused = self._window.size_bytes()
        self._room.size_bytes = refused - refused // FREED_PART
        return self._window.fit(self._room.size_bytes) or bool(self._window.shorten())

    async def reads_on(self, answer: Mapping[str, Any], sent: Sequence[Message]) -> bool:
        """Run the calls of reading tools such as `read_more` in `answer`. Return whether the model must be called again."""
        if not answer.get("instead_of") and not _has_files(sent):
            room = room_bytes(answer, self._window.size_bytes(), self._arguments.get("max_output_tokens"))
            self._room.size_bytes = room or self._room.size_bytes
            self._views.room.size_bytes = self._room.size_bytes or self._views.room.size_bytes
        calls = answer["tool_calls"]
        readers = {*self._reading, *[READ] * self._may_read()} if len(self._read) < 2 * READS_MAX else set()
        if all(call["name"] not in readers for call in calls):
            if calls and self._read:
                self._reads[calls[0]["id"]] = self._read
            return False
        named = [
            {**raw, "id": call["id"]}
            for raw, call in zip(answer["message"]["tool_calls"], calls, strict=True)
        ]
        message = {**answer["message"], "tool_calls": named}
        results = [
            {"role": "tool", "tool_call_id": call["id"], "content": await self._result(call)}
            for call in calls
        ]
        self._read += [message, *results]
        self.messages += [message, *results]
        self._window.add_round(message, results)
        self._window.fit(self._room.size_bytes)
        return True

    def _may_read(self) -> bool:
        names = [tool["function"]["name"] for tool in self._tools]
        # `READ` is offered before any text is cut, so that the list of tools stays the same.
        has_room = self._window.has_cuts or len(names) + len(self._reading) < TOOLS_MAX
        return has_room and bool(names) and READ not in names and len(self._read) < 2 * READS_MAX

    async def _result(self, call: Mapping[str, Any]) -> str:
        try:
            arguments = msgspec.json.decode(call["arguments"], type=dict)
        except msgspec.DecodeError, UnicodeEncodeError, RecursionError:
            arguments = {}
        if call["name"] == READ:
            return self._window.read(arguments)
        if (tool := self._reading.get(call["name"])) is None:
            return (
                f"error: not called; call it again, without {' or '.join([READ, *self._reading])} beside it"
            )
        try:
            return result_text(await self._views.library.read(tool, arguments))
        except AIPError as error:
            if ends_the_ask(None, error):
                raise
            return error_text(error)


def _has_files(messages: Sequence[Message]) -> bool:
    """Return whether messages contain pictures or files, whose byte size says nothing about their token count."""
    lists = (
        msg["content"]
        for msg in messages
        if msg["role"] != "assistant" and isinstance(msg.get("content"), list)
    )
    return any(part.get("type") != "text" for parts in lists for part in parts)
