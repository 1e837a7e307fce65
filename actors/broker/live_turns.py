"""Tracks the chat turns in progress, and the clients that read them.

A tool call is journaled before its agent continues, and its result on arrival, so a stopped turn records everything that it may
have done, even after a crash. Text is journaled with the next such record, or at the end of the attempt
(`aip/messaging/turn_log.py`).

The newest text stays in the agent's cell, from which readers stream it (`aip/runtime/delivery/live_text.py`). The broker
fetches it when a stream breaks off, and to show a turn in progress.

A front end's stop button only closes its connection, which looks the same as a network failure. So a turn is first marked as
*left*, and is stopped unless a reader reconnects in time. Such a stop lets a running effect finish: a closed tab must not put a
payment in doubt.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Mapping
from contextlib import aclosing, suppress
from typing import Any

import msgspec

from aip.errors import AIPError
from aip.messaging import Delivery, Message, State
from aip.messaging.chat_context import is_shortened
from aip.messaging.chat_log import OPEN, Chat, Output, Turn
from aip.messaging.chat_order import agent_state
from aip.messaging.chat_output import Answering, OpenPassage, with_charge
from aip.messaging.chats import Chats, parameters
from aip.messaging.turn_log import TurnLog, text_of
from aip.models.input.chat_history import SHORTENED, UNNAMED_USER
from aip.runtime import codec
from aip.runtime.delivery.live_text import LIVE
from aip.runtime.guard.conversations import TEMPORARY
from aip.runtime.guard.sessions import REPLACED, turn_mark
from aip.runtime.new_message import ANSWER
from aip.runtime.ports import CellLost, NotSent

from ..clients.cell import CellClient
from ..ipc.peers import Peers

# How long a reader has to reconnect. OpenAI's SDKs retry after half a second, and then after one second.
RECONNECT_S = 2.0
EFFECT_S_MAX = 30.0  # The maximum time for which a running effect may continue after its turn is stopped.
EMPTY_ANSWERS_PER_S = 100  # The rate limit for empty long-poll replies, across all readers of a project.
CATCH_UP_S = 5.0  # The timeout for fetching live text from a cell.
CHARGES_MAX = 10_000  # This many charge ids are remembered, since a cell may send a charge twice.
RETRY_S = 3_600.0  # An abandoned turn is remembered this long, in case a program resends its request.


class LiveTurns:
    """The chat turns in progress in one project, and the readers that wait for a conversation's events."""

    def __init__(self, chats: Chats, delivery: Delivery) -> None:
        self._delivery = delivery
        self._chats = chats
        self._answering: dict[str, Answering] = {}
        self._peers: Peers  # The connections of the client cell that runs the attempts.
        self._readers: dict[tuple[str, str], set[asyncio.Future[None]]] = {}
        self.left: dict[str, asyncio.TimerHandle] = {}
        self._charges: OrderedDict[str, None] = OrderedDict()
        self._chats.on_change = self._wake

    def arguments(self, message: Message, manifest: Mapping[str, Any]) -> bytes:
        """Return the encoded arguments for a turn's attempt. An agent without a `history` parameter keeps its own history."""
        if "history" not in parameters(manifest):
            return message.payload
        # A message that retries an earlier turn already has the chat history in its payload.
        if "history" in (arguments := codec.decode(message.payload)):
            return message.payload
        if message.cancels:
            history = self._chats.history_in(message.sender, message.conversation, message.cancels.id)
        else:
            history = self._chats.history(message.id)
        return codec.encode({**arguments, "history": history})

    def labels(self, id: str) -> list[tuple[str, str]]:
        """Return the (name, value) labels to put on the call that makes an attempt at the chat turn `id`.

        `LIVE` holds the number of characters that earlier attempts produced. `REPLACED` lists the earlier turns on other
        branches of the conversation, if any. `SHORTENED` is set if the oldest turns were cut from the history. `ANSWER` names the
        person's request.
        """
        chat, place = self._chats.place(id)
        on_branch = set(chat.branch(place))
        marks = [turn_mark(chat.turns[at].id) for at in range(place) if at not in on_branch]
        live = LIVE, str(len(text_of(chat.turns[place].output.events)))
        labels = [live, (REPLACED, " ".join(marks))] if marks else [live]
        labels.append((ANSWER, f"{chat.turns[place].request or id} {id}"))
        labels += [(UNNAMED_USER, "1")] if chat.user else []
        labels += [(TEMPORARY, chat.key)] if chat.is_unremembered else []
        return [*labels, (SHORTENED, "1")] if is_shortened(chat, place) else labels

    def charge(self, turn: Turn, id: str, usage: Mapping[str, int]) -> None:
        """Add usage to a turn's cost. This also works after the turn has ended, which is when a stopped stream is charged."""
        if id in self._charges:
            return
        self._charges[id] = None
        if len(self._charges) > CHARGES_MAX:
            self._charges.popitem(last=False)
        if answering := self._answering.get(turn.id):
            answering.charge(usage)
        output = msgspec.structs.replace(
            turn.output, events=(), state=b"", usage=with_charge(turn.output.usage, usage)
        )
        self._delivery.write(self._chats.say(turn.id, output, is_added=True))

    async def gather(self, id: str, parts: AsyncGenerator[Any], peers: Peers) -> bytes:
        """Write the streamed parts of an attempt to the turn's log, and return the complete answer."""
        chat, place = self._chats.place(id)
        turn, self._peers = chat.turns[place], peers
        answering = self._answering[id] = Answering(turn.output, agent_state(chat, place))
        try:
            async with aclosing(parts):
                async for part in parts:
                    if turn.state not in OPEN and isinstance(part, dict) and "call" in part:
                        break
                    if answering.add(part):
                        self._save(id, answering)
                    self._wake(chat)
                    if turn.state not in OPEN and not answering.effects:
                        break
                else:
                    answering.passage = None
                    answering.log.finish()
        finally:
            if answering.passage:
                await _to_its_end(self.catch_up(id, is_last=True))
            del self._answering[id]
            self._save(id, answering)
        return turn.output.answer or codec.encode(turn.said)

    def is_ending(self, turn: Turn) -> bool:
        """Return whether the turn's stream has delivered its answer, so that the turn's next change is the attempt's end."""
        return turn.state == State.WORKING and bool(turn.output.answer) and turn.id not in self._answering

    def passage(self, id: str) -> OpenPassage | None:
        answering = self._answering.get(id)
        return answering.passage if answering else None

    async def catch_up(self, id: str, *, is_last: bool = False) -> None:
        """Add the text buffered in the agent's cell to a turn's log. The text is lost if the cell has died."""
        if (passage := self.passage(id)) is None:
            return
        answering = self._answering[id]
        with suppress(AIPError, CellLost, NotSent, TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                text = await CellClient(self._peers, passage.cell).passage.once(passage.ticket, is_last)
            answering.catch_up(passage, text)
        if is_last and self._answering.get(id) is answering:
            self._save(id, answering)

    def _save(self, id: str, answering: Answering) -> None:
        if id in self._chats:
            self._delivery.write(self._chats.say(id, *answering.unsaved()))
            answering.saved()

    def leave(self, chat: Chat, turn: Turn, stops: bool) -> None:
        """Record that a turn's reader has disconnected, and wake the other readers so that they poll again."""
        if turn.state in OPEN:
            self._wait(turn.id, stops)
            self._wake(chat)

    def _wait(self, id: str, stops: bool) -> None:
        self.attend(id)
        after_s, then = (RECONNECT_S, self._give_up) if stops else (RETRY_S, self.attend)
        self.left[id] = asyncio.get_running_loop().call_later(after_s, then, id)

    def _give_up(self, id: str) -> None:
        self.stop(id)
        # The turn may have finished before `stop` took effect. Keep it in `left` for a while, to record that no client has read
        # its answer.
        self._wait(id, stops=False)

    def attend(self, id: str) -> None:
        if timer := self.left.pop(id, None):
            timer.cancel()

    def stop(self, id: str, *, at_once: bool = False) -> None:
        self.attend(id)
        answering = self._answering.get(id)
        if id in self._chats and (answering or self._chats.turn(id)[1].state in OPEN):
            cuts = at_once or not (answering and answering.effects)
            self._delivery.cancel(id, cuts=cuts)
            if not cuts:
                asyncio.get_running_loop().call_later(EFFECT_S_MAX, lambda: self.stop(id, at_once=True))

    def output(self, turn: Turn) -> Output:
        answering = self._answering.get(turn.id)
        return answering.output() if answering else turn.output

    def log(self, turn: Turn) -> TurnLog:
        answering = self._answering.get(turn.id)
        return answering.log if answering else TurnLog(turn.output.events)

    def _wake(self, chat: Chat) -> None:
        for reader in self._readers.pop((chat.sender, chat.id), ()):
            _release(reader)

    def wait_s(self, least_s: float) -> float:
        """Return the long-poll timeout. It grows with the number of readers, so that the cost of polling stays bounded."""
        return max(least_s, len(self._readers) / EMPTY_ANSWERS_PER_S)

    async def change(self, chat: Chat, until: float) -> None:
        """Wait until the conversation changes, or until the loop time `until`."""
        loop, key = asyncio.get_running_loop(), (chat.sender, chat.id)
        reader: asyncio.Future[None] = loop.create_future()
        readers = self._readers.setdefault(key, set())
        readers.add(reader)
        timer = loop.call_at(until, _release, reader)
        try:
            await reader
        finally:
            timer.cancel()
            readers.discard(reader)
            if not readers and self._readers.get(key) is readers:
                del self._readers[key]


async def _to_its_end(work: Awaitable[None]) -> None:
    """Await `work` to completion despite further cancellations, for an attempt that is ending anyway."""
    task = asyncio.ensure_future(work)
    while not task.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait({task})
    task.result()


def _release(reader: asyncio.Future[None]) -> None:
    if not reader.done():
        reader.set_result(None)
