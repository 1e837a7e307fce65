"""The broker: accepts messages and delivers them despite any crash. `aip.messaging` defines their states.

To accept a message, the broker validates its content, capability and arguments, and runs the guard in the sender's name. It
then journals the message, and returns the message's id after the fsync.

To deliver a message, the broker runs the guard again. Its client cell then calls the recipient, on behalf of the person for
whom the message was sent. The outcome is journaled.

`store.py` accepts messages, and this module delivers them. `guard.py` has the checks, `requests.py` the requests of people and
protocols, `approvals.py` decisions, `failed_work.py` retries, `chat.py` conversations, and
`opened_turns.py` the turns that agents open.

Each project has its own journal in `state/broker`, so that no project can fill another project's journal, and disk usage is
attributed to the right project. The process starts at its first use. Its client cell, which keeps the platform running,
disconnects when no message is queued or scheduled. `partitions.py` divides the chats among several broker processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from functools import partial
from typing import Any

import msgspec

from aip.base.ids import BEGAN_IN, TOPIC, plain_type, type_of, unversioned
from aip.errors import (
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    DeadlineExceeded,
    InvalidPayload,
    Killed,
    NotFound,
    PlatformUnavailable,
    UsageError,
)
from aip.file import LEFT_OUT
from aip.governance.effects.connector import KeyedSemaphore
from aip.governance.projects import DEFAULT
from aip.messaging import Message, Messages, joined, queues, restored
from aip.messaging.addresses import is_url
from aip.messaging.chat_output import LEFT_OUT_MAX
from aip.messaging.delivery import PartlyRead
from aip.messaging.retries import probe_labels
from aip.models.input import history_refs
from aip.runtime import codec
from aip.runtime.delivery.calls import RECEIPTS
from aip.runtime.envelope import WAITED_S_MAX, causes_label
from aip.runtime.guard.approval import COMMENT_CHARS_MAX, Grant, Grants, digest
from aip.runtime.guard.authority import Authority
from aip.runtime.guard.credential import person_of
from aip.runtime.guard.restore_record import Action, last_restore
from aip.runtime.hosting.drain import Step, Work
from aip.runtime.journal.disk_space import with_room
from aip.runtime.marks import UNMARKED
from aip.runtime.new_message import CHAT, GIVEN_KEY, SCHEDULED_AT
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.service_limits import NOT_STARTED, REPORT_START, STARTED
from aip.runtime.transcripts.lifetime import FIRST_DUE, ServiceEnded
from aip.runtime.waits import CANCEL
from aip.storage.settings import Home
from aip.telemetry.metrics import Measure

from ..base.process import Process, only_clients
from ..clients.broker import BrokerClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.shard import ShardClient
from ..clients.worker import WorkerClient
from ..ipc.link import Handler
from ..ipc.request import handlers_of, handles
from ..records.pool import service_pool_name
from .approvals import BrokerApprovals
from .backlog import BrokerBacklog, service_named_in
from .chat import BrokerChat
from .ended_services import EndedServices
from .erasure import BrokerErasure
from .expiry import BrokerExpiry, erase_ended_chats
from .failed_work import FailedWork
from .file_requests import FileRequests
from .guard import ATTEMPT_S, LOOK_EVERY_S
from .history import BrokerHistory
from .kept_effects import EFFECTS, KeptEffects
from .opened_turns import OpenedTurns
from .outside_events import OutsideEvents
from .partitions import Partitions
from .project import ProjectMessages, has_ended
from .rebalance import rebalance, until_balanced
from .requests import BrokerRequests
from .store import MessageStore
from .stranded_work import StrandedWork
from .triggers import BrokerTriggers
from .webhooks import request
from .workspaces import BrokerWorkspaces

# The maximum number of concurrent deliveries to one recipient, from different senders. This is below the size of a mailbox.
AT_ONCE = 100
UPKEEP_EVERY_S = 5.0
EXPIRE_EVERY_S = 600.0
EXPIRE_PAUSE_S = 0.1  # The pause between two batches, which lets other work and snapshots run.
LEAVE_AFTER_S = 30.0  # The client cell disconnects after this long without a waiting message.
# The requests whose work goes before any backlog, since a person waits for it.
OF_PEOPLE = BrokerClient.chat_send.name, BrokerClient.decide.name, BrokerClient.answer.name

COPIES = "copies"  # The detail of an unfinished publication's error that counts the copies made so far.


class Broker(Process):
    role = "broker"

    async def opened(self) -> None:
        partitions, home = Partitions(self), self.site.home
        if partitions.first:
            await until_balanced(home, partitions.count)
        else:
            await rebalance(home, partitions.count, f"{self.name}#{self.generation}")
        store = self.store = MessageStore(self, self.deliver, partitions)
        await store.open()
        self._places = KeyedSemaphore(AT_ONCE)
        approvals, self._kept_effects = BrokerApprovals(self, store), KeptEffects(self, store)
        self._failed_work, self._backlog = FailedWork(self, store), BrokerBacklog(self, store)
        requests, self._stranded = BrokerRequests(self, store), StrandedWork(self, store)
        self._events = OutsideEvents(self, store, requests.hand_out)
        self._opened_turns = OpenedTurns(self, store)
        parts = requests, self._events, BrokerChat(self, store, approvals), BrokerExpiry(store)
        self.methods |= handlers_of(
            store,
            approvals,
            self._kept_effects,
            BrokerErasure(store),
            files := FileRequests(store),
            BrokerWorkspaces(store, files.owner),
            BrokerHistory(store),
            self._failed_work,
            self._backlog,
            self._stranded,
            BrokerTriggers(store, self._failed_work, self.site.home),
            EndedServices(store, self.site.home),
            RestoredMessages(self, store),
            self._opened_turns,
            *parts,
        )
        self.methods |= {name: partial(self._for_person, self.methods[name]) for name in OF_PEOPLE}
        partitions.route(self.methods, store.holds)

    def _for_person(self, handler: Handler, payload: bytes) -> Awaitable[bytes]:
        for project in self.store.projects.values():
            project.admission.make_way()
        return handler(payload)

    def measures(self) -> Iterable[Measure]:
        parts = self._kept_effects, self._failed_work, self._backlog, self._stranded
        return [measure for part in parts for measure in part.measures()]

    def begin(self) -> None:
        self.task(with_room(self._upkeep))
        self.task(self._backlog.learn_services())
        self.task(self._expire_outdated())
        self.task(self._events.follow())
        self.task(with_room(self._follow_orders))
        self.task(self.store.keep_trail())

    async def _follow_orders(self) -> None:
        while True:
            for project in self.store.projects.values():
                self.store.orders.release(project)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _upkeep(self) -> None:
        while True:
            for project in self.store.projects.values():
                project.delivery.serve_all()
                project.delivery.set_alarm()
                project.delivery.write(*queues.overdue(project.messages, self.clock(), self.rng))
                if project.notifying.done():
                    project.notifying = self.task(project.notifications.run())
                project.updates.forget_unwatched()
                project.copied = {id: ids for id, ids in project.copied.items() if id in project.messages}
            self.task(self._take_resolved(None))
            if any(project.messages.has_sleepers() for project in self.store.projects.values()):
                self.task(self._stay())
            elif all(project.delivery.is_idle for project in self.store.projects.values()):
                await self.store.cell.leave(LEAVE_AFTER_S)
            await asyncio.sleep(UPKEEP_EVERY_S)

    @handles(BrokerClient.take_resolved)
    async def _take_resolved(self, messages: list[str] | None) -> None:
        for project in list(self.store.projects.values()):
            if waits := project.delivery.doubts(messages):
                with contextlib.suppress(NotSent, CellLost):  # The next upkeep retries.
                    ended = await ShardClient(self.peers).resolved.once([doubt for _, doubt in waits])
                    project.delivery.resolved(ended, [id for id, doubt in waits if doubt in ended])

    async def _stay(self) -> None:
        """Keep the idle platform from shutting down, by connecting the broker's client cell."""
        with contextlib.suppress(AIPError):  # The orchestrator may be restarting.
            async with self.store.joined():
                pass

    async def _expire_outdated(self) -> None:
        while True:
            for project in self.store.projects.values():
                # In its own task, so that a full disk does not end this loop.
                self.task(self._expire(project))
            await asyncio.sleep(EXPIRE_EVERY_S)

    async def _expire(self, project: ProjectMessages) -> None:
        if project.older:
            project.older.renew()
        first = self.store.partitions.first
        try:  # The reminders of all conversations are in the first partition.
            project.messages.busy_elsewhere = await first.busy_chats(math.inf) if first else set()
        except PlatformUnavailable:
            return  # Everything stays until the next sweep.
        while written := project.messages.outdated(self.clock()):
            project.delivery.write(*written)
            await asyncio.sleep(EXPIRE_PAUSE_S)
            await project.journal.keep_up()
        self.task(erase_ended_chats(self, self.store, project))
        project.messages.events.expire(self.clock())
        project.messages.starts.expire(self.clock())
        await project.files.erase_released()
        if not project.files.is_sweep_due:
            return
        with contextlib.suppress(PlatformUnavailable):  # The files stay until the next sweep.
            stranded = (await OrchestratorClient(self.peers).in_use()).kept()
            elsewhere = await first.busy_senders(project.tenant) if first else set()
            await project.files.sweep(
                lambda: elsewhere | stranded | project.busy_senders(),
                lambda run: run not in stranded and has_ended(self.site.home, run),
            )

    @handles(WorkerClient.drain)
    async def _drain(self, step: Step) -> Work:
        """Perform one step of the broker's shutdown, and report no remaining work.

        The agents' cells report the deliveries in progress. A post to a URL is not awaited, since it will be repeated.
        """
        for project in list(self.store.projects.values()):
            project.delivery.hold()
            if step >= Step.CUT:
                project.delivery.cut()
            if step == Step.FLUSH:
                await project.journal.durable()
        if step == Step.FLUSH:
            self.store.write_trail()
            await self.feed.flush()
        return Work()

    async def closing(self) -> None:
        await self.store.cell.leave(0.0)
        for project in self.store.projects.values():
            await project.journal.close()

    # Delivering -----------------------------------------------------------------------------------------------------

    async def deliver(self, message: Message, answers: bytes) -> bytes | PartlyRead:
        """Make one delivery attempt and return the agent's answer. Raises the error that ended the attempt."""
        project = self.store.project(message.tenant)
        if project.older:
            project.older.check_retry(message)
        try:
            return await self._attempt(message, answers)
        except ApprovalNeeded as needed:
            if needed.details.pop(NOT_STARTED, False):
                project.admission.started(message.id, counts=False)
            raise
        except (Killed, DeadlineExceeded) as error:
            outcome = self.store.orders.outcome(project.messages, message, error)
            is_unstarted = isinstance(outcome, DeadlineExceeded) and project.admission.awaiting_start(
                message.id
            )
            if is_unstarted and self.store.lacks_process(message.recipient):
                project.admission.started(message.id, counts=False)
                raise PlatformUnavailable(
                    f"{plain_type(message.recipient)} has had no process for a whole attempt",
                    hint="`aip status` shows whether it waits for slots",
                ) from None
            raise outcome from None
        except NotFound:
            name = service_named_in(message.recipient, message.tenant)
            pools = {service.pool for service in self.store.guard.placement.addresses.services}
            if name and service_pool_name(message.tenant, name) not in pools:
                raise ServiceEnded(
                    f"the service {name} was cancelled, or has ended otherwise, before this message had ended",
                    hint="submit the plan again, and then `aip messages retry`",
                ) from None
            raise

    async def _attempt(self, message: Message, answers: bytes) -> bytes | PartlyRead:
        if type_of(message.recipient) == EFFECTS:
            async with self.store.joined():  # Stay connected, or the idle platform may shut down.
                await self._kept_effects.send(message)
            return b""
        if type_of(message.recipient) == TOPIC or is_url(message.recipient):
            # Connect the client cell. It tells the guard where agents run, and keeps the platform running.
            async with self.store.joined():
                return await self._pass_on(message)
        if message.opens_turn:
            return await self._opened_turns.attempt(message)
        async with self._places.acquire(message.recipient), self.store.joined() as cell:
            await cell.gate.until_open()  # Wait first, because a refusal would count as a failed attempt.
            message = msgspec.structs.replace(message, recipient=await cell.current(message.recipient))
            approved = self.store.approved(message)
            try:
                authority = self.store.guard.renewed(message, approved)
            except AIPError:
                self.store.project(message.tenant).admission.started(message.id, counts=False)
                raise
            if message.run and message.budget.startswith(f"{message.run}/"):
                await asyncio.to_thread(check_payer, self.site.home, message)
            project, payload = self.store.project(message.tenant), message.payload
            is_turn, chat = message.id in project.messages.chats, message.chat
            # Rules trust a value that the person has typed, which the prompt of an opened turn is not.
            opener = project.messages.chats.turn(message.id)[1].opened_by if is_turn else ""
            labels = [("message", message.work_of), ("sender", opener or message.sender), *authority.labels]
            labels += causes_label((message.id, *message.causes) if message.cancels else message.causes)
            if person := person_of(authority.credential):
                labels.append(("person", person))
            if message.conversation:
                labels.append(("conversation", message.conversation))
            if planned := message.planned:
                labels.append((SCHEDULED_AT, planned))
            if message.given_key and not (project.older and project.older.runs_under_own_id(message)):
                labels.append((GIVEN_KEY, message.given_key))
            progress = project.messages.get(message.id)[1]
            labels[:0] = probe_labels(progress, self.clock())
            if answers or progress.failures or progress.stalls or progress.since is not None:
                labels.append((FIRST_DUE, repr(message.first_due_at)))
            if message.cancels:
                labels.append((CANCEL, "1"))
            labels += [(BEGAN_IN, message.began_in)] if message.began_in else []
            if is_turn and any(turn.pauses for turn in project.messages.chats.turn(message.id)[0].turns):
                await project.journal.durable()  # The chat history depends on the order of turns; persist it.
            if is_turn or (message.cancels and message.cancels.is_turn):
                await self.store.types.read([message.recipient])
                manifest = self.store.types.manifest(type_of(message.recipient))
                payload = project.turns.arguments(message, manifest)
                chat = f"{message.conversation} {unversioned(message.recipient)}"
                labels += [(RECEIPTS, "call"), *history_refs.labels(payload)]
                labels += project.turns.labels(message.id) if is_turn else []
            labels += [(CHAT, chat)] if chat else []
            labels += [(UNMARKED, "1")] if message.has_lost_marks else []
            labels += () if is_turn else message.repeats
            if ticket := project.admission.awaiting_start(message.id):
                labels.append(REPORT_START)
                if ticket.limits_starts:
                    await project.journal.durable()  # After a crash, the state `working` counts as a start.
            if approved:
                labels += _as_sent_by(cell.address, message, payload, approved).as_labels()
            fields: dict[str, Any] = {
                "idempotency_key": message.work or message.id,
                **authority.fields(),
                "labels": tuple(labels),  # Those of a probe must come first, and those of approvals last.
                "deadline_max": self.clock() + ATTEMPT_S + WAITED_S_MAX,
            }
            call_args = message.recipient, message.capability, msgspec.Raw(payload), ATTEMPT_S
            if is_turn:
                parts = cell.stream(*call_args, answers=answers, **fields)
                return await project.turns.gather(message.id, parts, cell.peers)
            if await self.store.types.streams(message):
                parts = cell.stream(*call_args, answers=answers, is_exact=True, **fields)
                return await self._gather(message.id, project, parts)
            replies = codec.decode_exact(answers) if answers else None
            left_out: list[str] = []

            def told(_: float | None, text: str) -> None:
                if text == STARTED:
                    project.admission.started(message.id)
                    return
                project.updates.tell(message.id, text)
                if text.startswith(LEFT_OUT) and len(left_out) < LEFT_OUT_MAX:
                    left_out.append(text.removeprefix(LEFT_OUT))

            answer = codec.encode_exact(
                await cell.call(*call_args, answers=replies, on_progress=told, is_exact=True, **fields)
            )
            return PartlyRead(answer, tuple(left_out)) if left_out else answer

    async def _pass_on(self, message: Message) -> bytes:
        """Make one delivery attempt for a message to a topic or a URL."""
        while self.store.guard.holds_back(message):  # noqa: ASYNC110 - shared memory must be polled
            await asyncio.sleep(LOOK_EVERY_S)
        authority = self.store.guard.renewed(message, self.store.approved(message))
        if type_of(message.recipient) == TOPIC:
            return await self._publish(message, authority)
        sent = {"message": message.id, "sender": message.sender, "content": codec.decode(message.payload)}
        headers, body = request("message.sent", sent, message.id, self.clock(), message.accepted_at)
        await self.store.webhook_sender.post(message.tenant, message.recipient, headers, body)
        return b""

    async def _gather(self, id: str, project: ProjectMessages, parts: AsyncIterator[Any]) -> bytes:
        """Join a streamed answer into one text or list of parts. Watchers get each part as it arrives."""
        gathered, size_bytes, limit = [], 0, self.site.limits.payload_bytes_max
        async for part in parts:
            data = codec.encode_exact(part, self.site.limits)
            project.admission.started(id)
            project.updates.add_part(id, data)
            gathered.append(part)
            size_bytes += len(data)
            if size_bytes > limit:
                raise InvalidPayload(
                    f"the answer has more than {limit} bytes",
                    hint="write large results to files instead of returning them",
                )
        return codec.encode_exact(joined(gathered), self.site.limits)

    async def _publish(self, message: Message, authority: Authority) -> bytes:
        """Send a copy of a message to each subscriber of its topic.

        Return an encoded list with each subscriber's address, and its copy's id or the error. Each copy has an idempotency key,
        so a retry sends no duplicates. A project that lacks room forgets ended copies with their keys, so the broker also
        remembers which copies it has made.
        """
        project, public = self.store.project(message.tenant), self.store.guard.placement.addresses.public
        subscribers = project.messages.topics.recipients(message.recipient, public)
        copied = project.copied.get(message.id, {})
        unserved = [subscriber for subscriber in subscribers if subscriber.to not in copied]
        await self.store.types.read(subscriber.to for subscriber in unserved)
        copies: list[Message | AIPError] = []
        for subscriber in unserved:
            copy = authority.message(
                message.sender,
                subscriber.to,
                message.payload,
                subscriber.capability,
                f"{message.id} {subscriber.to}",
                conversation=message.conversation,
                causes=message.as_cause,
                chat=message.chat,
                repeats=message.repeats,
            )
            (checked,) = self.store.guard.checked([copy])
            if message.planned and isinstance(checked, Message):
                checked = msgspec.structs.replace(checked, scheduled_at=message.planned)
            copies.append(checked)
        if message.id not in project.copied:
            _check_copies(project.messages, message, copies)
        errors, left, project.copied[message.id] = dict[str, str](), None, copied
        for subscriber, result in zip(unserved, await self.store.keep(copies), strict=True):
            if isinstance(result, str):
                copied[subscriber.to] = result
            else:
                errors[subscriber.to] = result.message
                left = result if result.retryable else left
        if left is not None:
            left.details[COPIES] = len(copied)
            raise left
        project.copied.pop(message.id, None)
        return codec.encode(
            [
                {"to": to, "message": copied[to]} if to in copied else {"to": to, "error": errors[to]}
                for to in (subscriber.to for subscriber in subscribers)
            ]
        )


def _check_copies(messages: Messages, message: Message, copies: Sequence[Message | AIPError]) -> None:
    """Raise `UsageError` if a publication was interrupted by a restart, and some of its copies have been forgotten."""
    error = messages.get(message.id)[1].error
    made = error.details.get(COPIES, 0) if error else 0
    if made > sum(isinstance(copy, Message) and bool(messages.with_key(copy.key)) for copy in copies):
        raise UsageError(
            f"{made} subscribers had this message when the broker restarted, and the project had no room to remember which",
            hint="`aip messages retry` sends it to all subscribers again; publish a link instead of large data",
        )


def _as_sent_by(client: str, message: Message, payload: bytes, approved: Sequence[Grant]) -> Grants:
    """Return the approvals to attach to the call by which `client` delivers `message`.

    An approval is tied to a digest of the message, and that digest includes the sender. The delivering call has another sender,
    `client`, and so another digest. Each approval of the message is therefore copied for the call's digest.
    """
    original, call = (
        digest(message.run, sender, message.recipient, message.capability, sent)
        for sender, sent in ((message.sender, message.payload), (client, payload))
    )
    return Grants(
        [*approved, *(Grant(call, grant.by) for grant in approved if grant.digest == original != call)]
    )


def check_payer(home: Home, message: Message) -> None:
    """Raise `BudgetExceeded` if the run that pays for a message has ended."""
    run = message.run
    if has_ended(home, run):
        raise BudgetExceeded(
            f"run {run} has ended, and with it the budget that pays for this message",
            hint="`aip messages retry` sends it at your own expense",
        )


# Releases, resolves or cancels the messages that were put on hold by a restore (`aip/messaging/restored.py`).
#
# Each decision is audited first.


class RestoredMessages:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store

    @handles(BrokerClient.end_hold)
    async def _end_hold(
        self, ids: Sequence[str], action: Action, by: str, comment: str = "", until_s: float = 0.0
    ) -> list[str]:
        only_clients("decide on restored work")
        ended = []
        for project in self._store.projects_of(None):
            if held := _held(project, ids):
                detail = {"act": action, "by": by, "rows": held, "comment": comment[:COMMENT_CHARS_MAX]}
                await self._broker.feed.record("restored.decided", project.tenant or DEFAULT, detail)
                ended += self._apply(project, _held(project, held), action, until_s)
                await project.journal.durable()
        return ended

    def _apply(self, project: ProjectMessages, ids: list[str], action: Action, until_s: float) -> list[str]:
        messages, delivery = project.messages, project.delivery
        now = last_restore(self._broker.site.home).released_at_s(self._broker.clock())
        for id in ids:
            if action == "cancel":
                delivery.cancel(id)
            elif action == "resolve":
                delivery.write(restored.resolve(messages, id, now, until_s or now))
            else:
                delivery.write(restored.release(messages, id, now))
        # The next turn of a conversation may have been waiting for a turn that has just ended.
        lines = {messages.get(id)[0].line for id in ids}
        delivery.serve(*lines)
        for _, recipient in lines:
            project.look_at_events(recipient)
        return ids


def _held(project: ProjectMessages, ids: Sequence[str]) -> list[str]:
    """Return the ids in `ids` whose messages are on hold, in the order of their acceptance."""
    messages = project.messages
    held = (id for id in dict.fromkeys(ids) if id in messages and messages.get(id)[1].before)
    return sorted(held, key=lambda id: messages.get(id)[0].accepted_at)
