"""Chat in the broker: requests about a person's conversations, and the delivery of their turns.

    send       conversation and message in one write → fsync → the turn
    deliver    `ask_stream(prompt, history)` → each part into the turn's log, in memory → the log into the journal
    events     a reader asks for what lies behind its cursor, and waits up to `WAIT_S` for it

The log is journaled whenever an attempt ends. If the broker dies before, the next attempt says the same again as far as its steps
are on record (`aip/messaging/turn_log.py`). `aip/messaging/chats.py` has the order of turns and the limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import msgspec

from aip.errors import AIPError, ApprovalDenied, NotFound, UsageError
from aip.ids import new_id, unversioned
from aip.messaging import Message, NewMessage, QueueFull, State, chat_views, chats
from aip.messaging.chat_output import Answering
from aip.messaging.chats import OPEN, WAITS, Chat, Output, Turn
from aip.messaging.messages import RETRY_AFTER_S, Progress
from aip.messaging.turn_log import Cursor, TurnLog
from aip.results.chat import ConversationRow, ConversationView, Interrupt, TurnEvent, TurnView
from aip.runtime import codec
from aip.runtime.chat_history import exchanges
from aip.runtime.conversations import conversation_key
from aip.runtime.question import decode_answers, encode_answers

from ..base.process import only_clients
from ..clients.broker import Answer, BrokerClient, ChatNews, Who
from ..clients.client_cell import sender_of
from ..ipc.request import handles
from .approvals import BrokerApprovals
from .requests import LISTED_MAX, WAIT_S

if TYPE_CHECKING:
    from .process import Broker, ProjectMessages

CAPABILITY = "ask_stream"
# Of the turns in one answer. Those that were open at the limit may have added to it.
VIEW_BYTES_MAX = 16 * 2**20


class LiveTurns:
    """The turns of one project that are at work, and the readers that wait for news of a conversation."""

    def __init__(self, project: ProjectMessages) -> None:
        self._project = project
        self._chats = project.messages.chats
        self._answering: dict[str, Answering] = {}
        self._readers: dict[tuple[str, str], set[asyncio.Future[None]]] = {}
        self._chats.on_change = self._wake

    def arguments(self, message: Message, manifest: Mapping[str, Any]) -> bytes:
        """The arguments of a turn's attempt. An agent that takes no `history` remembers by itself."""
        if "history" not in manifest["capabilities"].get(CAPABILITY, {}).get("input", {}).get(
            "properties", {}
        ):
            return message.payload
        if "history" in (given := codec.decode(message.payload)):  # It continues the work of an earlier turn.
            return message.payload
        return codec.encode({**given, "history": self._chats.history(message.id)})

    async def gather(self, id: str, parts: AsyncGenerator[Any, None]) -> bytes:
        """Log the parts of an attempt, and return its answer."""
        chat, turn = self._chats.turn(id)
        answering = self._answering[id] = Answering(turn.output)
        try:
            async with aclosing(parts):
                async for part in parts:
                    answering.add(part)
                    self._wake(chat)
            answering.log.finish()
        finally:
            del self._answering[id]
            if id in self._chats and (output := answering.output()) != turn.output:
                self._project.delivery.write(self._chats.say(id, output))
        return turn.output.answer or codec.encode(turn.said)

    def output(self, turn: Turn) -> Output:
        answering = self._answering.get(turn.id)
        return answering.output() if answering else turn.output

    def log(self, turn: Turn) -> TurnLog:
        answering = self._answering.get(turn.id)
        return answering.log if answering else TurnLog(turn.output.events)

    def _wake(self, chat: Chat) -> None:
        for reader in self._readers.pop((chat.sender, chat.id), ()):
            _release(reader)

    async def change(self, chat: Chat, until: float) -> None:
        """Return at the next news of a conversation, and at this time of the loop at the latest."""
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


def _release(reader: asyncio.Future[None]) -> None:
    if not reader.done():
        reader.set_result(None)


class BrokerChat:
    def __init__(self, broker: Broker, approvals: BrokerApprovals) -> None:
        self._broker = broker
        self._approvals = approvals

    def _own(self, who: Who) -> tuple[ProjectMessages, str]:
        only_clients("use the conversations of people")
        return self._broker.project(who.tenant), sender_of(who.person)

    def _find(self, who: Who, conversation: str) -> tuple[ProjectMessages, Chat]:
        project, sender = self._own(who)
        return project, project.messages.chats.get(sender, conversation)

    # Turns ----------------------------------------------------------------------------------------------------------

    @handles(BrokerClient.chat_send)
    async def _send(
        self,
        who: Who,
        message: NewMessage,
        agent: str,
        conversation: str,
        history: list[dict[str, Any]],
        temporary: bool,
        context: str = "",
        branch: bool = False,
        fresh: bool = False,
    ) -> TurnView:
        broker, (project, sender) = self._broker, self._own(who)
        messages, prompt, given = project.messages, codec.decode(message.payload), exchanges(history)
        asked = f"{context}\n\n{prompt}" if context and prompt.strip() else prompt
        chats.check_prompt(asked)
        chats.check_given(given)
        if not agent and not conversation:
            raise UsageError("a message needs an agent or a conversation", hint="name one of them")
        agent = agent or messages.chats.get(sender, conversation).agent
        await broker.admitted([])  # For the guard's placement.
        record = await broker.types.current(who.tenant, agent)
        if not chats.is_for_chat(record.manifest):
            raise UsageError(
                f"{agent} cannot be chatted with: it has no stream `ask_stream(prompt)`",
                hint="choose an LLMAgent, or an agent of an adapter",
            )
        # From here to the write nothing is awaited: of two requests with one history, the second begins a branch.
        if fresh and message.id not in messages:  # Else this request is repeated.
            messages.release_key(message.key)
        if not (id := self._sent_before(project, message.key, prompt, agent, "" if branch else conversation)):
            now, trunk = broker.clock(), None
            if conversation:
                chat = messages.chats.find(sender, chats.check_id(conversation))
                if chat and branch and not (chat.agent == agent and chats.has_history(chat, given)):
                    trunk, chat, conversation = chat, None, ""
            else:
                chat = messages.chats.with_history(sender, agent, given) if given else None
            if chat is None:
                made = new_id("c", now, broker.rng)
                # Never the agent of a deleted conversation that had the same id.
                address = f"{record.name}/{conversation_key(who.person, f'chat {made}')}"
                labels = broker.guard.policy.labels
                if trunk is not None:  # Its answers are in the history.
                    labels.pass_on(unversioned(trunk.address), unversioned(address))
                for origins in (
                    messages.chats.origins(sender, given) if given and labels.store.count() else ()
                ):
                    labels.pass_on_common(map(unversioned, origins), unversioned(address))
                title = chats.first_title([*(one.prompt for one in given), prompt])
                turns = chats.given_turns(given, now)
                chat = Chat(sender, conversation or made, agent, address, title, now, now, temporary, turns)
            _check_next(chat, agent)
            addressed = msgspec.structs.replace(
                message,
                sender=sender,
                recipient=f"{record.name}/{chat.key}",
                payload=codec.encode({"prompt": asked}),
                capability=CAPABILITY,
                tenant=who.tenant,
                conversation=chat.id,
            )
            id = self._accept(project, chat, prompt, addressed)
        chat, turn = messages.chats.turn(id)
        line = messages.get(id)[0].line
        await project.journal.durable()
        project.delivery.serve(line)
        return self._whole(who, project, chat, turn)

    def _accept(self, project: ProjectMessages, chat: Chat, prompt: str, given: NewMessage) -> str:
        (message,) = self._broker.guard.admit([given])
        if isinstance(message, AIPError):
            raise message
        turn = Turn(message.id, prompt, message.accepted_at)
        written = project.messages.chats.send(chat, message.recipient, turn)
        project.delivery.write(*project.messages.accept(message), *written)
        return message.id

    def _sent_before(self, project: ProjectMessages, key: str, prompt: str, agent: str, id: str) -> str:
        """The turn that has this idempotency key; "" for none. Raises `UsageError` if it is another message."""
        known = project.messages.with_key(key)
        if known in project.messages.chats:
            chat, turn = project.messages.chats.turn(known)
            if (turn.prompt, chat.agent) == (prompt, agent) and id in ("", chat.id):
                return known
        if known:
            raise UsageError(
                f"this idempotency key belongs to another message, {known}", hint="send with a new key"
            )
        return ""

    @handles(BrokerClient.chat_events)
    async def _events(
        self, who: Who, conversation: str, turn: str, after: str, told: str, wait: bool
    ) -> ChatNews:
        loop, cursor = asyncio.get_running_loop(), Cursor.parse(after)
        until = loop.time() + WAIT_S
        while True:
            project, chat = self._find(who, conversation)
            found, now_told = self._news(who, project, chat, _turn_of(chat, turn), cursor, told, wait)
            if found or loop.time() >= until:
                break
            await project.turns.change(chat, until)
        if found and found[-1]["type"] in ("end", "interrupt"):
            await project.journal.durable()
        return {"events": found, "told": now_told}

    def _news(
        self,
        who: Who,
        project: ProjectMessages,
        chat: Chat,
        turn: Turn,
        cursor: Cursor,
        told: str,
        wait: bool,
    ) -> tuple[list[TurnEvent], str]:
        log, found = project.turns.log(turn), list[TurnEvent]()
        first = turn if turn.state not in OPEN or turn.state == State.WORKING else chat.first_open() or turn
        is_at_work = turn.state in OPEN and first.state not in WAITS
        behind = log.after(cursor)
        # After a crash of the broker a reader may be ahead of the attempt that says the same again.
        if behind is None and not (is_at_work and cursor.position > log.end.position):
            cursor = Cursor()
            found.append({"type": "reset", "cursor": str(cursor)})
            behind = log.after(cursor)
        found += [chat_views.event(*one) for one in behind or ()]
        at = found[-1]["cursor"] if found else str(cursor)
        interrupts: list[Interrupt] = []
        doubt = _doubt_of(project, first)
        if first.state in OPEN and first.state != State.WORKING:
            progress = project.messages.get(first.id)[1]
            interrupts = self._interrupts(who, project, first) if first.state in WAITS else []
            if (status := f"{first.id} {progress.state} {progress.at}") != told:
                told = status
                if interrupts:
                    found.append(
                        {"type": "interrupt", "cursor": at, "turn": first.id, "interrupts": interrupts}
                    )
                elif doubt:
                    found.append({"type": "doubt", "cursor": at, "error": doubt})
                elif first is turn and progress.state is State.ACCEPTED and progress.error:
                    error = chat_views.error(progress.error)
                    found.append({"type": "retry", "cursor": at, "error": error, "due_at_s": progress.due_at})
        if turn.state not in OPEN or not (wait or is_at_work):
            outcome = chat_views.outcome(turn, project.turns.output(turn), interrupts)
            end: TurnEvent = {"type": "end", "cursor": at}
            found.append({**end, **outcome, "error": doubt or outcome["error"]})
        return found, told

    def _interrupts(self, who: Who, project: ProjectMessages, turn: Turn) -> list[Interrupt]:
        if turn.id not in project.messages.pending:
            return []
        waits = self._approvals.waits(*project.messages.get(turn.id), who.person, who.role)
        return [
            one
            for wait in waits
            if wait["kind"] != "doubt"
            for one in chat_views.interrupts(wait, turn.output.events)
        ]

    def _whole(self, who: Who, project: ProjectMessages, chat: Chat, turn: Turn) -> TurnView:
        shown = chat_views.whole(chat, turn, project.turns.output(turn), self._interrupts(who, project, turn))
        return {**shown, "error": _doubt_of(project, turn) or shown["error"]}

    @handles(BrokerClient.chat_resume)
    async def _resume(self, who: Who, conversation: str, answers: list[Answer]) -> TurnView:
        project, chat = self._find(who, conversation)
        ids = {one.id.partition("/")[0] for one in answers}
        if len(ids) != 1:
            raise UsageError(
                "give answers to the interrupts of one turn", hint="take their ids from its events"
            )
        turn = _turn_of(chat, ids.pop())
        waiting = {one["id"]: one for one in self._interrupts(who, project, turn)}
        new = [one for one in answers if one.id in waiting]
        for one in answers:
            if one.id not in waiting:
                _check_repeated(project, turn, one)
            elif not waiting[one.id]["mine"]:  # Refused before any other answer counts.
                await self._decide(who, project, turn, one)
            elif (one.answer is not None) != (one.approve and waiting[one.id]["kind"] == "question"):
                wanted = "asks for an answer" if one.answer is None else "takes no answer with this decision"
                raise UsageError(
                    f"{one.id} {wanted}",
                    hint="an answer is only valid for a question that is not declined",
                )
        if answered := {_name(one): one.answer for one in new if waiting[one.id]["kind"] == "question"}:
            message, progress = project.messages.get(turn.id)
            given = decode_answers(progress.answers) | answered
            project.delivery.write(
                project.messages.answer(turn.id, encode_answers(given), self._broker.clock())
            )
            await project.journal.durable()
            project.delivery.serve(message.line)
        for one in new:
            if _name(one) not in answered:
                await self._decide(who, project, turn, one)
        await project.journal.durable()
        return self._whole(who, project, chat, turn)

    async def _decide(self, who: Who, project: ProjectMessages, turn: Turn, answer: Answer) -> None:
        tenant, by, role = who
        try:
            await self._approvals.decide(
                turn.id, _name(answer), answer.approve, by, role, answer.comment, tenant
            )
        except UsageError:  # The same request may have come twice at once.
            _check_repeated(project, turn, answer)

    @handles(BrokerClient.chat_stop)
    async def _stop(self, who: Who, conversation: str, turn: str) -> ConversationRow:
        project, chat = self._find(who, conversation)
        for one in [_turn_of(chat, turn)] if turn else chat.open_turns():
            if one.state in OPEN:
                project.delivery.cancel(one.id)
        await project.journal.durable()
        return chat_views.conversation(chat)

    # Conversations --------------------------------------------------------------------------------------------------

    @handles(BrokerClient.chat_list)
    async def _list(self, who: Who, agent: str, limit: int, before: str) -> list[ConversationRow]:
        project, sender = self._own(who)
        found = list(project.messages.chats.of(sender))
        if before:
            found = found[[one.id for one in found].index(self._find(who, before)[1].id) + 1 :]
        found = [one for one in found if agent in ("", one.agent)]
        return [chat_views.conversation(one) for one in found[: max(0, min(limit, LISTED_MAX))]]

    @handles(BrokerClient.chat_show)
    async def _show(self, who: Who, conversation: str, last: int) -> ConversationView:
        project, chat = self._find(who, conversation)
        turns, size_bytes = list[TurnView](), 0
        for turn in reversed(chat.turns):
            if len(turns) >= last or (size_bytes := size_bytes + chats.size_of(turn)) > VIEW_BYTES_MAX:
                break
            turns.append(self._whole(who, project, chat, turn))
        return {**chat_views.conversation(chat), "turns": turns[::-1]}

    @handles(BrokerClient.chat_rename)
    async def _rename(self, who: Who, conversation: str, title: str) -> ConversationRow:
        project, chat = self._find(who, conversation)
        project.delivery.write(project.messages.chats.rename(chat, title))
        await project.journal.durable()
        return chat_views.conversation(chat)

    @handles(BrokerClient.chat_delete)
    async def _delete(self, who: Who, conversation: str) -> None:
        project, chat = self._find(who, conversation)
        messages, mark = project.messages, chat.key.rpartition("+")[2]
        ids = [
            message.id
            for message, _ in messages.listed()
            if mark in message.recipient or (message.timer and mark in message.sender)
        ]
        project.delivery.write(messages.chats.delete(chat))
        await project.delivery.erase(ids)
        await project.journal.compact()


def _doubt_of(project: ProjectMessages, turn: Turn) -> dict[str, Any] | None:
    """The error of an effect in doubt that holds a turn. It is no interrupt: no answer in the chat ends it."""
    waits = project.messages.get(turn.id)[1].waits if turn.state == State.HELD else ()
    return chat_views.error(next((one.error for one in waits if one.kind == "doubt"), None))


def _check_next(chat: Chat, agent: str) -> None:
    if chat.agent != agent:
        raise UsageError(
            f"the conversation {chat.id} is with {chat.agent}, not with {agent}", hint="begin a new one"
        )
    if len(chat.open_turns()) >= chats.OPEN_MAX:
        raise QueueFull(
            f"{chats.OPEN_MAX} messages wait in this conversation, the limit",
            hint="wait for their answers, or stop them",
            retry_after_s=RETRY_AFTER_S,
        )


def _turn_of(chat: Chat, id: str) -> Turn:
    found = next((turn for turn in reversed(chat.turns) if turn.id == id), None)
    if found is None:
        raise NotFound(f"the conversation {chat.id} has no turn {id[:80]!r}")
    return found


def _name(answer: Answer) -> str:
    """The digest of an approval, or the id of a question."""
    return answer.id.partition("/")[2]


def _check_repeated(project: ProjectMessages, turn: Turn, answer: Answer) -> None:
    """Raises `UsageError` unless this answer was given before, and `NotFound` for an interrupt that had none."""
    name, approves = _name(answer), answer.approve
    progress = project.messages.get(turn.id)[1] if turn.id in project.messages else Progress(State.DONE, 0.0)
    known = decode_answers(progress.answers)
    if any(grant.digest == name for grant in progress.approved):
        is_same = approves
    elif name in known:
        is_denial = isinstance(known[name], dict) and "denied_by" in known[name]
        is_same = not approves if is_denial or known[name] is None else answer.answer == known[name]
    elif turn.error is not None and turn.error.code == ApprovalDenied.code:
        is_same = not approves
    else:
        raise NotFound(
            f"no interrupt {answer.id[:120]!r} waits: its turn is {turn.state}",
            hint="read the conversation again",
        )
    if not is_same:
        raise UsageError(f"{answer.id} already has a different answer", hint="read the conversation again")
