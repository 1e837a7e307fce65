"""Lets an agent speak first: a message from a conversation's work to that conversation's agent becomes a turn (semantics Q26).

    the person's turn ─► timers, messages, other agents ─► a message to `ask` ─► a turn that the agent opens
    label `CHAT`         each carries the label on         `opens_turn`          `Turn.opened_by`

The message stays where it was accepted, in partition 0. Each attempt at it asks the person's partition for its turn, which the
first request opens. The turn is found by the id of the message's work, so no crash opens a second one.

    the turn                                the message
    runs                                    waits for it within its attempt
    waits, or has no room yet               sleeps, and asks again
    is done                                 is done, with the same answer
    was stopped                             is cancelled; cancelling the message stops durable work in turn
    met an outage before it had acted       stalls, and its next attempt opens a turn that replaces this one
    has failed, or its conversation is gone is a dead letter

So a reminder waits out an outage like any timer, and yet no turn keeps the person's next message waiting for that long.
"""

from __future__ import annotations

import asyncio
from itertools import takewhile

import msgspec

from aip.base.ids import new_id, sender_of, unversioned
from aip.errors import AIPError, ErrorRecord, Killed, NotFound, Sleeping, from_record
from aip.governance.projects import DEFAULT
from aip.messaging import Message, State, chat_order, chat_views, chats
from aip.messaging.chat_branches import may_have_acted
from aip.messaging.chat_log import CANCELLED, DONE, OPEN, WAITS, Chat, Turn
from aip.models.input.chat_history import NOT_OF_USER
from aip.runtime import codec
from aip.runtime.guard.credential import person_of
from aip.runtime.notifications import AGE_MAX_S
from aip.runtime.outages import outside_cause

from ..base.process import Process, check_sender
from ..clients.broker import BrokerClient, Spoken
from ..clients.broker_partition import PartitionClient, TurnProgress
from ..clients.kill import KillClient
from ..ipc.request import handles
from .backlog import service_named_in
from .chat import CAPABILITY
from .project import ProjectMessages
from .requests import WAIT_S
from .store import MessageStore

# An agent opens no turn while this many are open, so that the person can still write.
OPEN_MAX = chats.OPEN_MAX // 2
# A message whose turn waits sleeps for this share of the time since it was due, up to the maximum.
SLEEP_SHARE, SLEEP_S_MAX = 0.05, 900.0


class OpenedTurns:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store

    async def attempt(self, message: Message) -> bytes:
        """Make one attempt at a message that opens a turn, and return the turn's answer. Raises the turn's error."""
        store, project = self._store, self._store.project(message.tenant)
        async with store.joined() as cell:
            await cell.gate.until_open()
            project.admission.started(message.id)
            credential = store.guard.renewed(message, store.approved(message)).credential
            await project.journal.durable()  # After a crash, a repeating timer would fire under another id.
            sender = sender_of(person_of(credential) or store.guard.policy.credentials.owner)
            holder = store.partitions.holder_of(sender)
            ask = holder.open_turn if holder else self._open_turn
            sent = msgspec.msgpack.encode(msgspec.structs.replace(message, credential=credential))
            state, answer, error = await ask(sender, sent, True)
            while state == State.WORKING:
                state, answer, error = await ask(sender, sent, False)
        if state in OPEN:
            now = self._broker.clock()
            pause_s = min((now - message.first_due_at) * SLEEP_SHARE, SLEEP_S_MAX)
            raise Sleeping("it follows a turn that waits in its conversation", until_s=now + pause_s)
        if state == CANCELLED and not message.cancels:
            project.delivery.cancel(message.id, cuts=False, cleans_up=False)
        elif error:
            raise from_record(error)
        return answer

    @handles(PartitionClient.open_turn)
    async def _open_turn(self, sender: str, sent: bytes, is_first: bool) -> TurnProgress:
        message, loop = msgspec.msgpack.decode(sent, type=Message), asyncio.get_running_loop()
        project, until = self._store.project(message.tenant), loop.time() + WAIT_S
        await project.journal.keep_up()
        await self._store.admitted([])  # This connects the client cell, which the guard needs.
        id, _, address = message.chat.partition(" ")
        key = f"opened {message.work or message.id}"
        while True:
            chat = project.messages.chats.find(sender, id)
            if chat is None or unversioned(chat.address) != address:
                raise NotFound(
                    "the conversation of this message was deleted, or has expired",
                    hint="dismiss it: aip messages dismiss",
                )
            turn = next((turn for turn in reversed(chat.turns) if turn.key == key), None)
            if message.cancels:
                project.turns.stop(turn.id if turn else "")
                await project.journal.durable()
                return TurnProgress(CANCELLED)
            if turn is None or (is_first and _is_tried_again(turn, message)):
                if len(chat.open_turns()) >= OPEN_MAX:
                    return TurnProgress(State.SCHEDULED)
                await self._open(project, chat, message, key, turn)
            elif turn.state not in OPEN:
                progress = TurnProgress(turn.state, codec.encode(turn.said), _error_of(turn))
                await project.journal.durable()
                return progress._replace(answer=turn.output.answer or progress.answer)
            elif (chat_order.blocker(chat, turn) or turn).state in WAITS:
                return TurnProgress(State.SCHEDULED)
            elif loop.time() >= until:
                return TurnProgress(State.WORKING)
            else:
                await project.turns.change(chat, until)
            is_first = False

    async def _open(
        self, project: ProjectMessages, chat: Chat, message: Message, key: str, failed: Turn | None
    ) -> None:
        """Add the turn of `message`, unless the conversation changes meanwhile. The caller then looks again."""
        count, messages = len(chat.turns), project.messages
        record = await self._store.types.current(message.tenant, chat.agent)
        if messages.chats.find(chat.sender, chat.id) is not chat or len(chat.turns) != count:
            return
        now, is_detailed = self._broker.clock(), chats.has_model_loop(record.manifest)
        chats.check_prompt(prompt := codec.decode(message.payload)["prompt"])
        prompt += NOT_OF_USER if is_detailed else ""
        recipient = f"{record.name}/{chat.key}"
        is_served = service_named_in(recipient, message.tenant)  # A service pays for its agents itself.
        # The person's name as the sender puts the turn into the delivery queue of the conversation's other turns.
        own = Message(
            new_id("m", now, self._broker.rng),
            chat.sender,
            recipient,
            CAPABILITY,
            codec.encode({"prompt": prompt}),
            now,
            tenant=message.tenant,
            credential=message.credential,
            budget="" if is_served else message.budget,
            run="" if is_served else message.run,
            conversation=chat.id,
            untrusted=message.untrusted,
            causes=message.as_cause,
            chat=message.chat,
            keeps_marks=True,
            priority=message.priority,
        )
        for session in {message.session, message.run} - {"", unversioned(recipient)}:
            self._store.guard.policy.labels.pass_on(session, unversioned(recipient))
        turn = Turn(own.id, prompt, now, is_detailed=is_detailed, key=key, opened_by=message.sender)
        turn.allows_background = chats.allows_background(record.manifest)
        turn.back += failed.back if failed is not None and failed is chat.turns[-1] else 0
        written = messages.chats.send(chat, recipient, turn)
        await project.commit(*messages.accept(own), *written)
        project.delivery.serve(own.line)

    @handles(BrokerClient.chat_spoken)
    async def _spoken(self, since_s: float) -> list[Spoken]:
        check_sender(KillClient.process)
        since_s, rows = max(since_s, self._broker.clock() - AGE_MAX_S), list[Spoken]()
        for project in list(self._store.projects.values()):
            messages = project.messages
            ended = map(messages.get, reversed(messages.spoken))
            rows += [
                Spoken(project.tenant or DEFAULT, own.sender, own.recipient, own.conversation, own.id)
                for own, _ in takewhile(lambda entry: entry[1].at >= since_s, ended)
            ]
            await project.journal.durable()
        return rows[::-1]


def _is_passing(turn: Turn) -> bool:
    """Return whether a turn has failed for a cause that passes, such as an outage or a kill order, and has done nothing."""
    error = turn.error
    return bool(error and (outside_cause(error) or isinstance(from_record(error), Killed))) and not (
        may_have_acted(turn)
    )


def _is_tried_again(turn: Turn, message: Message) -> bool:
    """Return whether `message` needs a new turn in the place of `turn`. A person's retry repeats no effect."""
    is_retried = bool(message.retry_of) and turn.at < message.accepted_at and not may_have_acted(turn)
    return turn.state not in (DONE, *OPEN) and (is_retried or _is_passing(turn))


def _error_of(turn: Turn) -> ErrorRecord | None:
    """Return the error with which a turn's message ends, or stalls."""
    if turn.state in (DONE, CANCELLED) or _is_passing(turn):
        return turn.error
    error = chat_views.final_error(turn) or ErrorRecord(AIPError.code, f"its turn is {turn.state}", False)
    return msgspec.structs.replace(error, retryable=False)
