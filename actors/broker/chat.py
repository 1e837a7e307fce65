"""Chat in the broker: requests about a person's conversations, and the delivery of their turns.

  - Sending: the broker journals the conversation and the message in one write. After the fsync, it returns the new turn.
  - Delivery: the broker calls the agent's `ask_stream(prompt, history)`. Each part of the answer goes to the turn's log and to
    the journal (`live_turns.py`).
  - Reading: a client long-polls the broker for the events after its cursor. It streams live text from the agent's cell.

`aip/messaging/chat_order.py` defines the order of turns, and `aip/messaging/chats.py` the limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import islice
from typing import Any

import msgspec

from aip.base.ids import name_of_key, new_id, unversioned
from aip.errors import AIPError, ApprovalDenied, NotFound, UsageError
from aip.file import SCHEME
from aip.messaging import Messages, NewMessage, QueueFull, State, chat_branches, chat_order, chat_views, chats
from aip.messaging.approvals import waits_of
from aip.messaging.chat_branches import Place
from aip.messaging.chat_log import OPEN, WAITS, Chat, Turn
from aip.messaging.chat_output import NAME_CHARS_MAX
from aip.messaging.message_limits import KEPT_S, RETRY_AFTER_S
from aip.messaging.states import MessageProgress
from aip.messaging.turn_log import Cursor
from aip.models.input.chat_history import Exchange, exchanges
from aip.results.chat import ConversationRow, ConversationView, Interrupt, TurnEvent, TurnView
from aip.runtime import codec
from aip.runtime.envelope import Envelope
from aip.runtime.guard import transitions
from aip.runtime.guard.approval import denial_in
from aip.runtime.guard.conversations import conversation_key, conversation_mark
from aip.runtime.guard.correction import corrections
from aip.runtime.guard.question import decode_answers, encode_answers

from ..base.process import Process, only_clients
from ..clients.broker import Answer, BrokerClient, ChatCaller, ChatNews
from ..clients.broker_partition import PartitionClient
from ..ipc.request import handles
from .approvals import BrokerApprovals
from .deleted_chats import clear, erase_traces, follow, memories_of_chat
from .files import no_file
from .history import note_answers
from .partitions import LISTED_MAX
from .project import ProjectMessages
from .requests import WAIT_S
from .store import MessageStore

CAPABILITY = "ask_stream"
AFTER = "after:"  # A reader names the next turn, which need not exist yet, by this prefix and the id of the one before.


class BrokerChat:
    def __init__(self, broker: Process, store: MessageStore, approvals: BrokerApprovals) -> None:
        self._broker = broker
        self._store = store
        self._approvals = approvals

    def _own(self, who: ChatCaller) -> tuple[ProjectMessages, str]:
        only_clients("use the conversations of people")
        return self._store.of_person(who.tenant, who.person)

    def _find(self, who: ChatCaller, conversation: str) -> tuple[ProjectMessages, Chat]:
        project, sender = self._own(who)
        return project, project.messages.chats.get(sender, conversation)

    # Turns ----------------------------------------------------------------------------------------------------------

    @handles(BrokerClient.chat_send)
    async def _send(
        self,
        who: ChatCaller,
        message: NewMessage,
        agent: str,
        conversation: str,
        history: list[dict[str, Any]],
        temporary: bool,
        context: str = "",
        branch: bool = False,
        fresh: bool = False,
        user: str = "",
        tool_choice: str = "",
        run: str = "",
    ) -> TurnView:
        broker, (project, sender) = self._broker, self._own(who)
        messages, prompt, given = project.messages, codec.decode(message.payload), exchanges(history)
        full_prompt = f"{context}\n\n{prompt}" if context and prompt.strip() else prompt
        chats.check_prompt(full_prompt)
        chats.check_given(given)
        if not agent and not conversation:
            raise UsageError("a message needs an agent or a conversation", hint="name one of them")
        agent = agent or messages.chats.get(sender, conversation).agent
        await project.journal.keep_up()
        # This call admits nothing, but makes the broker load the agents' locations, which the guard needs.
        await self._store.admitted([])
        record = await self._store.types.current(who.tenant, agent)
        if not chats.is_for_chat(record.manifest):
            raise UsageError(
                f"{agent} cannot be chatted with: it has no stream `ask_stream(prompt)`",
                hint="choose an LLMAgent, or an agent of an adapter",
            )
        payload = codec.encode({"prompt": full_prompt, **_choice(agent, record.manifest, tool_choice)})
        if (
            SCHEME in prompt
            and not record.manifest.get("takes_any_file")
            and await self._store.types.takes_any_file(who.tenant)
        ):
            head = messages.chats.head(sender, conversation)
            await project.files.check_readable(sender, head.key if head else "", prompt)
        # This method does not await until the journal write. So if two requests have the same history, the second sees the
        # first one's turn, and starts a branch.
        now = broker.clock()
        is_new = message.id not in messages  # A known id means that this request is a repeat.
        known = None if fresh and is_new else _sent_before(messages, sender, message.key, now)
        if known and run and is_new and (last := known[1]).state not in OPEN:
            known = (
                known
                if last.state == State.DONE and (last.run == run or last.id in project.turns.left)
                else None
            )
        if known is None:
            for file in project.files.missing(sender, prompt):
                raise no_file(file.name)
            place, trunk = _place(
                messages.chats, sender, user, agent, conversation, given, prompt, branch, now
            )
            carried: list[Turn] = []
            if not (place or given) and (same := _sent_before(messages, sender, message.key, now)):
                place = (
                    chat_branches.first_again(*same, same[1].id in project.turns.left, now) if run else None
                )
                if not (place or conversation) and (
                    carried := chat_branches.effects_before(same[0], prompt, now)
                ):
                    trunk = same[0]
            turn = Turn("", prompt, now, is_detailed=chats.has_model_loop(record.manifest), run=run)
            if place is not None:
                turn.request = chat_branches.request_again(place, prompt, given)
            elif trunk and given:
                turn.request = chat_branches.request_again(
                    chat_branches.place_in(trunk, given), prompt, given
                )
            elif not conversation and (same := _sent_before(messages, sender, message.key, now)):
                turn.request = chat_branches.request_before(same[1], now)
            if place is None:
                new_chat_id = new_id("c", now, broker.rng)
                # The agent's key comes from a new random id, so a conversation that reuses the id of a deleted conversation
                # gets a new agent.
                address = f"{record.name}/{conversation_key(who.person, f'chat {new_chat_id}')}"
                title = chats.first_title([*(exchange.prompt for exchange in given), prompt])
                id = new_chat_id if trunk else conversation or new_chat_id
                place = Place(Chat(sender, id, agent, address, title, now, now, temporary, user=user))
                place.chat.is_unremembered = temporary and not branch
            chat = place.chat
            _check_next(chat, agent)
            self._pass_labels(project, chat, trunk, given[place.known :])
            addressed = msgspec.structs.replace(
                message,
                sender=sender,
                recipient=f"{record.name}/{chat.key}",
                payload=payload,
                capability=CAPABILITY,
                tenant=who.tenant,
                conversation=chat.id,
            )
            turn.allows_background = chats.allows_background(record.manifest)
            known = self._accept(project, place, given[place.known :], turn, addressed, carried)
            prompts = [prompt, *(exchange.prompt for exchange in given[place.known :])]
            project.files.hold(sender, chat.key, prompts, trunk.key if trunk and trunk.user == user else "")
            if trunk and trunk.user == user and given:
                project.files.fork_workspace(trunk, given, chat.key, known[0].turns[-2].id)
            _give_way(project, known[0], is_front_end=branch, is_named=bool(conversation))
        chat, turn = known
        if (turn.prompt, chat.agent) != (prompt, agent) or not (branch or conversation in ("", chat.id)):
            raise _key_taken(turn.id)
        project.turns.attend(turn.id)
        await project.journal.durable()
        if turn.id in messages:
            project.delivery.serve(messages.get(turn.id)[0].line)
        return self._whole(who, project, chat, turn)

    def _pass_labels(
        self, project: ProjectMessages, chat: Chat, trunk: Chat | None, given: Sequence[Exchange]
    ) -> None:
        """Copy data labels to `chat` from the conversations that its history came from.

        One source is `trunk`, the conversation that `chat` forks from. `given` is the history that the client sent. Any
        conversation with an answer in `given` is a source too.
        """
        labels, to = self._store.guard.policy.labels, unversioned(chat.address)
        if trunk is not None:
            labels.pass_on(unversioned(trunk.address), to)
        if given and labels.store.count():
            for origins in chat_branches.origins(project.messages.chats, chat.sender, given):
                labels.pass_on_common(map(unversioned, origins), to)

    def _accept(
        self,
        project: ProjectMessages,
        place: Place,
        given: Sequence[Exchange],
        turn: Turn,
        new: NewMessage,
        carried: Sequence[Turn],
    ) -> tuple[Chat, Turn]:
        (message,) = self._store.guard.admit([new])
        if isinstance(message, AIPError):
            raise message
        messages, count, now = project.messages, len(place.chat.turns), message.accepted_at
        turn.id, turn.key = message.id, message.key
        turns = [*chats.given_turns(given, now, count + 1), turn]
        turns[0].back, turn.reach = (
            len(carried) + count - place.after,
            place.reach and place.reach + len(given),
        )
        written = messages.chats.send(place.chat, message.recipient, *carried, *turns)
        project.delivery.write(*messages.accept(message), *written)
        project.delivery.write(*messages.surplus())
        return messages.chats.turn(message.id)

    @handles(BrokerClient.chat_effect)
    async def _effect(self, work: Envelope, id: str, name: str) -> None:
        if match := self._turn_behind(work):
            project, turn = match
            project.delivery.write(
                *project.messages.chats.act(turn, id[:NAME_CHARS_MAX], name[:NAME_CHARS_MAX])
            )
            await project.journal.durable()

    @handles(BrokerClient.chat_charge)
    async def _charge(self, work: Envelope, id: str, usage: dict[str, int]) -> None:
        if match := self._turn_behind(work):
            project, turn = match
            project.turns.charge(turn, id[:NAME_CHARS_MAX], usage)

    def _turn_behind(self, work: Envelope) -> tuple[ProjectMessages, Turn] | None:
        """Return the project and the chat turn that the message `work` belongs to.

        Return None if there is no such turn, or if the message's credential names someone other than the chat's owner.
        """
        claims = self._store.guard.policy.credentials.of(work).claims
        if not claims.person or claims.project != work.tenant:
            return None
        project, sender = self._store.of_person(work.tenant, claims.person)
        if (id := dict(work.labels).get("message", "")) not in project.messages.chats:
            return None
        chat, turn = project.messages.chats.turn(id)
        return (project, turn) if chat.sender == sender else None

    @handles(BrokerClient.chat_leave)
    async def _leave(self, who: ChatCaller, conversation: str, turn: str, stops: bool) -> None:
        project, chat = self._find(who, conversation)
        target = _turn_of(chat, turn)
        if all(chat.turns[at] is not target for at in chat.branch()):
            project.turns.stop(turn)
        # A turn has `pauses` if a later turn ran while it waited for an approval. Ignore a disconnect then, because the reader
        # may have been waiting for the later turn.
        elif not target.pauses:
            project.turns.leave(chat, target, stops)

    @handles(BrokerClient.chat_events)
    async def _events(
        self,
        who: ChatCaller,
        conversation: str,
        turn: str,
        after: str,
        told: str,
        wait: bool,
        ticket: str = "",
    ) -> ChatNews:
        loop, cursor = asyncio.get_running_loop(), Cursor.parse(after)
        project, chat = self._find(who, conversation)
        until = loop.time() + project.turns.wait_s(WAIT_S)
        if turn.startswith(AFTER):
            earlier = turn.removeprefix(AFTER)
            while (last := _turn_of(chat, earlier)) is chat.turns[-1]:
                if loop.time() >= until:
                    return {"events": [], "told": told, "passage": None}
                await project.turns.change(chat, until)
                project, chat = self._find(who, conversation)
            turn = chat.turns[chat.turns.index(last) + 1].id
        project.turns.attend(_turn_of(chat, turn).id)
        while True:
            if project.turns.passage(turn) and _turn_of(chat, turn).state not in OPEN:
                await project.turns.catch_up(turn, is_last=True)
                project, chat = self._find(who, conversation)
            events, now_told = self._news(who, project, chat, _turn_of(chat, turn), cursor, told, wait)
            passage = project.turns.passage(turn)
            if not events and passage and passage.ticket == ticket:
                passage = None
            # The last text waits for the turn's end, which follows at once. That spares the reader a further request.
            has_news = events and not project.turns.is_ending(_turn_of(chat, turn))
            if has_news or passage or loop.time() >= until or turn in project.turns.left:
                break
            await project.turns.change(chat, until)
            project, chat = self._find(who, conversation)
        if events and events[-1]["type"] in ("end", "interrupt"):
            await project.journal.durable()
        follow = (passage.cell, passage.ticket, str(passage.start)) if passage else None
        return {"events": events, "told": now_told, "passage": follow}

    def _news(
        self,
        who: ChatCaller,
        project: ProjectMessages,
        chat: Chat,
        turn: Turn,
        cursor: Cursor,
        told: str,
        wait: bool,
    ) -> tuple[list[TurnEvent], str]:
        log, events = project.turns.log(turn), list[TurnEvent]()
        first = chat_order.blocker(chat, turn) or turn
        is_at_work = turn.state in OPEN and first.state not in WAITS
        behind = log.after(cursor)
        # If the cursor is not in the turn's log, make the reader start again from the beginning. The exception is a cursor
        # beyond the end of a running turn's log. After a broker crash, the new attempt repeats the output and will reach that
        # cursor.
        if behind is None and not (is_at_work and cursor.position > log.end.position):
            cursor = Cursor()
            events.append({"type": "reset", "cursor": str(cursor)})
            behind = log.after(cursor)
        events += [chat_views.event(*entry) for entry in behind or ()]
        at = events[-1]["cursor"] if events else str(cursor)
        interrupts: list[Interrupt] = []
        doubt, notice = _doubt_of(project, first), _notice_of(project, chat, turn)
        if first.state in OPEN and first.state != State.WORKING:
            progress = project.messages.get(first.id)[1]
            interrupts = self._interrupts(who, project, first) if first.state in WAITS else []
            if (status := f"{first.id} {progress.state} {progress.at}") != told:
                told = status
                if interrupts:
                    events.append(
                        {"type": "interrupt", "cursor": at, "turn": first.id, "interrupts": interrupts}
                    )
                    if turn.is_in_background:
                        events[-1]["in_background"] = True
                    if notice:
                        events[-1]["notice"] = notice
                elif doubt:
                    events.append({"type": "doubt", "cursor": at, "error": doubt, "notice": notice})
                elif first is turn and progress.state is State.ACCEPTED and progress.error:
                    error = chat_views.error(progress.error)
                    events.append(
                        {"type": "retry", "cursor": at, "error": error, "due_at_s": progress.due_at}
                    )
        if turn.state not in OPEN or not (wait or is_at_work):
            outcome = chat_views.outcome(turn, project.turns.output(turn), interrupts)
            end: TurnEvent = {"type": "end", "cursor": at}
            if notice:
                end["notice"] = notice
            if repeated := chat_branches.repeated(chat, turn):
                end["repeated"] = repeated
            events.append({**end, **outcome, "error": doubt or outcome["error"]})
        return events, told

    def _interrupts(self, who: ChatCaller, project: ProjectMessages, turn: Turn) -> list[Interrupt]:
        if turn.id not in project.messages.pending:
            return []
        waits = self._approvals.waits(*project.messages.get(turn.id), who.person, who.role)
        return [
            interrupt
            for wait in waits
            if wait["kind"] != "doubt"
            for interrupt in chat_views.interrupts(wait, turn.output.events)
        ]

    def _whole(self, who: ChatCaller, project: ProjectMessages, chat: Chat, turn: Turn) -> TurnView:
        view = chat_views.whole(chat, turn, project.turns.output(turn), self._interrupts(who, project, turn))
        if notice := _notice_of(project, chat, turn):
            view["notice"] = notice
        if turn.id in project.messages:
            view["changed_at_s"] = project.messages.get(turn.id)[1].at
        return {**view, "error": _doubt_of(project, turn) or view["error"]}

    @handles(BrokerClient.chat_resume)
    async def _resume(self, who: ChatCaller, conversation: str, answers: list[Answer]) -> TurnView:
        project, chat = self._find(who, conversation)
        ids = {answer.id.partition("/")[0] for answer in answers}
        if len(ids) != 1:
            raise UsageError(
                "give answers to the interrupts of one turn",
                hint="take the interrupt ids from the turn's events",
            )
        turn = _turn_of(chat, ids.pop())
        waiting = {interrupt["id"]: interrupt for interrupt in self._interrupts(who, project, turn)}
        new = [answer for answer in answers if answer.id in waiting]
        for answer in answers:
            if answer.id not in waiting:
                _check_repeated(project, turn, answer)
            # The caller has no right to answer this interrupt. Let `_decide` raise the error now, before any other answer takes
            # effect.
            elif not waiting[answer.id]["mine"]:
                await self._decide(who, project, turn, answer)
            else:
                transitions.verdict_of(answer.id, waiting[answer.id]["kind"], _decision(answer))
        if answered := {
            _name(answer): answer.answer for answer in new if waiting[answer.id]["kind"] == "question"
        }:
            message, progress = project.messages.get(turn.id)
            merged = decode_answers(progress.answers) | answered
            written = project.messages.answer(turn.id, encode_answers(merged), self._broker.clock())
            note_answers(self._broker, self._store, (message, progress), merged, who.person)
            await project.commit(written)
            project.delivery.serve(message.line)
        for answer in new:
            if _name(answer) not in answered:
                await self._decide(who, project, turn, answer)
        await project.journal.durable()
        return self._whole(who, project, chat, turn)

    async def _decide(self, who: ChatCaller, project: ProjectMessages, turn: Turn, answer: Answer) -> None:
        tenant, by, role = who
        try:
            await self._approvals.decide(turn.id, _name(answer), _decision(answer), by, role, tenant)
        except UsageError:  # The same request may have arrived twice concurrently.
            if any(interrupt["id"] == answer.id for interrupt in self._interrupts(who, project, turn)):
                raise
            _check_repeated(project, turn, answer)

    @handles(BrokerClient.chat_stop)
    async def _stop(self, who: ChatCaller, conversation: str, turn: str) -> ConversationRow:
        project, chat = self._find(who, conversation)
        stopped = [_turn_of(chat, turn)] if turn else list(chat.turns)
        for target in stopped:
            project.turns.stop(target.id, at_once=True)
        for target in stopped:
            await project.turns.catch_up(target.id, is_last=True)
        await project.journal.durable()
        return chat_views.conversation(chat)

    # Conversations --------------------------------------------------------------------------------------------------

    @handles(BrokerClient.chat_list)
    async def _list(self, who: ChatCaller, agent: str, limit: int, before: str) -> list[ConversationRow]:
        project, sender = self._own(who)
        heads = project.messages.chats.of(sender, self._find(who, before)[1] if before else None)
        matching = (head for head in heads if agent in ("", head.agent))
        return list(map(chat_views.conversation, islice(matching, max(0, min(limit, LISTED_MAX)))))

    @handles(BrokerClient.chat_people)
    async def _people(self, tenant: str, before_s: float) -> list[str]:
        only_clients("list the people who have conversations")
        senders = self._store.project(tenant).messages.chats.senders(before_s)
        return sorted(name_of_key(sender.partition("/")[2]) for sender in senders)

    @handles(BrokerClient.chat_turns)
    async def _turns(self, who: ChatCaller, conversation: str) -> list[str]:
        return [turn.id for turn in self._find(who, conversation)[1].turns]

    @handles(BrokerClient.chat_memories)
    async def _memories(self, who: ChatCaller, conversation: str) -> list[str]:
        mark = conversation_mark(self._find(who, conversation)[1].address)
        return await asyncio.to_thread(memories_of_chat, self._broker.site.home, who.tenant, who.person, mark)

    @handles(BrokerClient.chat_show)
    async def _show(self, who: ChatCaller, conversation: str, last: int) -> ConversationView:
        project, chat = self._find(who, conversation)
        for turn in chat.open_turns() if last else ():
            await project.turns.catch_up(turn.id)
        project, chat = self._find(who, conversation)
        views = {
            place: self._whole(who, project, chat, chat.turns[place])
            for place in chat_views.latest(chat, last)
        }
        return {
            **chat_views.conversation(chat),
            "turns": list(views.values()),
            "messages": chat_views.messages(chat, views),
        }

    @handles(BrokerClient.chat_rename)
    async def _rename(self, who: ChatCaller, conversation: str, title: str) -> ConversationRow:
        project, chat = self._find(who, conversation)
        await project.commit(project.messages.chats.rename(chat, title))
        return chat_views.conversation(chat)

    @handles(BrokerClient.chat_rate)
    async def _rate(self, who: ChatCaller, conversation: str, turn: str, rating: str, comment: str) -> None:
        project, chat = self._find(who, conversation)
        await project.commit(project.messages.chats.rate(chat, _turn_of(chat, turn), rating, comment))

    @handles(BrokerClient.chat_delete)
    async def _delete(self, who: ChatCaller, conversation: str) -> None:
        project, chat = self._find(who, conversation)
        mark, first = chat.key.rpartition("+")[2], self._store.partitions.first
        # Partition 0 (`first`) stores the conversation's timers. Erase them before the conversation is deleted, so that a retry
        # after a crash can still find them.
        while first:
            await first.erase_of_chat(who.tenant, mark)
            project, chat = self._find(who, conversation)
            if not (turns := _of_chat(project.messages, mark)):
                break
            await project.delivery.erase(turns)  # Loop again: these turns may have set a new timer.
        ids = _of_chat(project.messages, mark)
        project.delivery.write(project.messages.chats.delete(chat, is_followed=True))
        await project.delivery.erase(ids)
        await project.files.erase_released()
        if not await clear(self._broker, self._store, project, mark):
            self._broker.task(follow(self._broker, self._store, project, mark))
        await project.journal.compact()
        # Erase the timers again. A cancelled turn may have set a timer that reached partition 0 only after the loop above.
        if first:
            await first.erase_of_chat(who.tenant, mark)

    @handles(PartitionClient.clear_after_chat)
    async def _clear_after_chat(self, tenant: str, mark: str) -> bool:
        return await erase_traces(self._broker, self._store, tenant, mark)

    @handles(PartitionClient.erase_of_chat)
    async def _erase_of_chat(self, tenant: str, mark: str) -> None:
        project = self._store.project(tenant)
        if ids := _of_chat(project.messages, mark):
            await project.delivery.erase(ids)
            await project.journal.compact()


def _of_chat(messages: Messages, mark: str) -> list[str]:
    """Return the ids of the messages to a conversation's agent, and of the timers that the agent has set.

    `mark` is the hash that identifies the conversation in its agent's address.
    """
    return [
        message.id
        for message, _ in messages.listed()
        if mark in message.recipient or (message.timer and mark in message.sender)
    ]


def _sent_before(messages: Messages, sender: str, key: str, now: float) -> tuple[Chat, Turn] | None:
    """Return the turn with this idempotency key. Raise `UsageError` if a message that is not a turn has the key."""
    if not (id := messages.with_key(key)):
        return messages.chats.with_key(sender, key, now - KEPT_S)
    if id not in messages.chats:
        raise _key_taken(id)
    return messages.chats.turn(id)


def _key_taken(id: str) -> UsageError:
    return UsageError(f"this idempotency key belongs to another message, {id}", hint="send with a new key")


def _choice(agent: str, manifest: Any, tool_choice: str) -> dict[str, str]:
    if tool_choice and "tool_choice" in chats.parameters(manifest):
        return {"tool_choice": tool_choice}
    if tool_choice and chats.has_model_loop(manifest):
        raise UsageError(
            f"{agent} cannot answer without its tools: its `ask_stream` has no parameter `tool_choice`",
            hint="leave tool_choice out, or add that parameter and `aip submit --update` the service",
            param="tool_choice",
        )
    return {}


def _place(
    known: chats.Chats,
    sender: str,
    user: str,
    agent: str,
    id: str,
    given: Sequence[Exchange],
    prompt: str,
    branch: bool,
    now: float,
) -> tuple[Place | None, Chat | None]:
    """Decide whether a new turn continues a stored conversation or starts a new conversation.

    To continue, return `(place, None)`, where `place` holds the conversation and the position in it. To start anew, return
    `(None, trunk)`, where `trunk` is the conversation to fork from, or None.
    """
    if id:
        chat = known.find(sender, chats.check_id(id))
        if chat is None or (branch and (chat.agent, chat.user or user) != (agent, user)):
            return None, chat
        return chat_branches.place_in(chat, given) if branch else Place(
            chat, len(chat.turns) - 1, len(given)
        ), None
    place = chat_branches.find(known, sender, user, agent, given, prompt, now) if given else None
    if place is None:
        return None, None
    # The client's history may diverge from the stored history. A chat front end sets `branch`, and then gets a new branch of
    # the same conversation. Any other client gets a new conversation.
    goes_on = branch or (
        place.known == len(given) and not place.reach and (place.is_last or place.repeats(prompt))
    )
    is_full = place.reach and not chats.has_room(place.chat, place.after, 1, chats.PROMPT_BYTES_MAX)
    return (place, None) if goes_on and not is_full else (None, place.chat)


def _give_way(project: ProjectMessages, chat: Chat, *, is_front_end: bool, is_named: bool) -> None:
    """Stop the earlier turns that the user abandoned by sending the newest turn.

    A turn may have told its reader to wait, such as for an approval. That wait does not count as abandonment, unless the newest
    turn is on another branch.
    """
    earlier = chat.open_turns()[:-1]
    on_branch = {chat.turns[at].id for at in chat.branch()} if earlier else ()
    for turn in earlier:
        is_left = turn.id in project.turns.left
        if turn.id in on_branch:
            if is_front_end and not turn.opened_by and (is_left or not turn.has_waited):
                project.turns.stop(turn.id)
        elif is_left or is_named or turn.has_waited or not is_front_end:
            project.turns.stop(turn.id)
        # A front end may request alternative answers in parallel, so an earlier one is stopped only if it has no reader.
        else:
            project.turns.leave(chat, turn, stops=True)


def _doubt_of(project: ProjectMessages, turn: Turn) -> dict[str, Any] | None:
    """Return the error of the in-doubt effect that blocks a turn.

    This is not an interrupt, since no answer in the chat can resolve it.
    """
    waits = project.messages.get(turn.id)[1].waits if turn.state == State.HELD else ()
    return chat_views.error(next((wait.error for wait in waits if wait.kind == "doubt"), None))


def _notice_of(project: ProjectMessages, chat: Chat, turn: Turn) -> str:
    """Return a text for the user if a restore, an effect in doubt or a waiting earlier turn blocks `turn`, or else ""."""
    earlier = chat_order.blocker(chat, turn) or turn
    if earlier.state == State.HELD and project.messages.get(earlier.id)[1].before:
        return "This conversation was restored from a backup, and goes on when an operator has checked it."
    if earlier is turn or earlier.state not in WAITS:
        return chat_views.IN_DOUBT if _doubt_of(project, turn) else ""
    return chat_views.notice({wait.kind for wait in waits_of(*project.messages.get(earlier.id))})


def _check_next(chat: Chat, agent: str) -> None:
    if chat.agent != agent:
        raise UsageError(
            f"the conversation {chat.id} is with {chat.agent}, not with {agent}",
            hint="begin a new conversation",
        )
    if len(chat.open_turns()) >= chats.OPEN_MAX:
        raise QueueFull(
            f"{chats.OPEN_MAX} messages wait in this conversation, which is the limit",
            hint="wait for their answers, or stop them",
            retry_after_s=RETRY_AFTER_S,
        )


def _turn_of(chat: Chat, id: str) -> Turn:
    match = next((turn for turn in reversed(chat.turns) if turn.id == id), None)
    if match is None:
        raise NotFound(f"the conversation {chat.id} has no turn {id[:80]!r}")
    return match


def _decision(answer: Answer) -> transitions.Decision:
    return transitions.Decision(answer.approve, answer.comment, answer.answer, answer.arguments)


def _name(answer: Answer) -> str:
    """Return the approval digest or question id that an answer refers to."""
    return answer.id.partition("/")[2]


def _check_repeated(project: ProjectMessages, turn: Turn, answer: Answer) -> None:
    """Raise `UsageError` if the interrupt was answered differently before, and `NotFound` if it was never answered."""
    name, approves = _name(answer), answer.approve
    progress = (
        project.messages.get(turn.id)[1] if turn.id in project.messages else MessageProgress(State.DONE, 0.0)
    )
    answers = decode_answers(progress.answers)
    if any(grant.digest == name for grant in progress.approved):
        correction = next((given for given in corrections(progress.approved) if given.digest == name), None)
        is_same = approves and answer.arguments == (correction and correction.applied(answer.arguments or {}))
    elif name in answers:
        is_same = (
            not approves
            if denial_in(answers, name) or answers[name] is None
            else answer.answer == answers[name]
        )
    elif turn.error is not None and turn.error.code == ApprovalDenied.code:
        is_same = not approves
    else:
        raise NotFound(
            f"no interrupt {answer.id[:120]!r} waits: its turn is {turn.state}",
            hint="read the conversation again",
        )
    if not is_same:
        raise UsageError(f"{answer.id} already has a different answer", hint="read the conversation again")
