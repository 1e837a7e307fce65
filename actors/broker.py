"""The broker: accepts messages, and delivers them whatever dies. `aip.messaging` has their states.

    accept     content → capability and arguments → guard, as the sender → journal → fsync → the message's id
    deliver    guard, as the sender → call by a client cell, on behalf of the sender's person → journal

Each project has a journal of its own in `state/broker`, so that one cannot fill the other's, and its size is the project's. The
process lives from its first use on. Its client cell, which keeps a platform up, leaves when no message waits.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import lru_cache
from operator import attrgetter
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from aip.errors import (
    AIPError,
    BudgetExceeded,
    InvalidPayload,
    NotFound,
    PlatformUnavailable,
    UsageError,
    from_record,
    to_record,
)
from aip.governance.effects.connector import KeyedSemaphore
from aip.ids import (
    QUEUE,
    TOPIC,
    base_type,
    check_address,
    is_channel,
    is_well_known,
    new_id,
    project_account,
    type_of,
    well_known,
)
from aip.message import is_message
from aip.messaging import (
    ENDED,
    Ahead,
    Delivery,
    Message,
    Messages,
    NewMessage,
    State,
    Updates,
    Webhook,
    addressed,
    queues,
)
from aip.messaging.messages import FORM, Progress, folder, progress_then, series
from aip.messaging.topics import Subscription
from aip.messaging.webhooks import Webhooks
from aip.notifications import Delivery as Notifications
from aip.notifications import NotDelivered, Notification, Send
from aip.projects import DEFAULT
from aip.runtime import codec
from aip.runtime.credential import end_after, person_of
from aip.runtime.disk import DiskStorage
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.frame_auth import BROKER as CLIENT
from aip.runtime.frame_auth import SenderNotAllowed
from aip.runtime.guard import Guard
from aip.runtime.peer_identity import PEER, VISITOR, PeerIdentity
from aip.runtime.placement import AgentFacts, Membership, Placement
from aip.runtime.question import encode_answers
from aip.runtime.state_journal import StateJournal
from aip.settings import Home
from aip.stored_runs import last_view
from aip.telemetry.metrics import Measure

from .client_cell import ClientCell, OnDemandCell
from .deployed_types import TypeRecord
from .kept_effects import EFFECTS, KeptEffects
from .local_policy import Isolation, LocalPolicy
from .platform_keys import prover_of
from .principal import PrincipalCheck
from .process import Process, rpc
from .webhooks import WebhookSender, form_named, request

NAME = "broker"
REGISTRY = "registry"
ATTEMPT_S = 3_600.0  # The deadline of one attempt. Longer work belongs in a run.
AT_ONCE = 100  # Messages of different senders that one recipient has at the same time. Its mailbox has room for more.
TYPES_FOR_S = 1.0
UPKEEP_EVERY_S = 5.0
EXPIRE_EVERY_S = 600.0
LEAVE_AFTER_S = 30.0  # Without a message that waits.
LISTED_MAX = 1_000
WAIT_S = 5.0  # Of one request for a message that does not change: less than a client tries to reach the next broker.
RECIPIENTS_MAX = 10_000  # Of which it is remembered what follows from their addresses.
LOOK_EVERY_S = 1.0  # For messages that are due again, or whose lease or pause has ended.

_decode_types = msgspec.msgpack.Decoder(list[TypeRecord]).decode
_new_messages = msgspec.msgpack.Decoder(list[NewMessage])
_encode = msgspec.msgpack.Encoder().encode
_parties = attrgetter("sender", "recipient", "tenant", "credential", "budget", "run")


class ProjectMessages:
    """The messages of one project, in their journal."""

    def __init__(self, broker: Broker, path: Path) -> None:
        self.messages = Messages()
        self.updates = Updates(self.messages, broker.clock)
        self._changed: asyncio.Event | None = None  # For those who wait.
        storage = DiskStorage(path, holder=f"{broker.name}#{broker.generation}")
        self.journal = StateJournal(
            storage, self.messages, form=FORM, executor=broker.executor, start_task=broker.task
        )
        webhooks = self.messages.webhooks
        self.notifications = Notifications(
            webhooks.queue,
            Senders(webhooks, lambda one: broker.notify(self.messages, one)),
            keep=lambda records: self.journal.append(*map(webhooks.notified, records)),
            note=broker.feed.note,
            clock=broker.clock,
            rng=broker.rng,
            kinds=("webhook.told", "webhook.failed", "webhook.given_up"),
        )
        self.notifying = broker.task(self.notifications.run())
        self.delivery = Delivery(
            self.messages,
            self._append,
            broker.deliver,
            clock=broker.clock,
            rng=broker.rng,
            start_task=broker.task,
        )

    def _append(self, *written: tuple[int, bytes]) -> None:
        self.journal.append(*written)
        if self.messages.webhooks:
            self.notifications.wake()
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    async def change(self, wait_s: float) -> None:
        """Return at the next change of a message, and after `wait_s` at the latest."""
        self._changed = self._changed or asyncio.Event()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), wait_s)

    def accept(self, messages: Iterable[Message]) -> list[str | AIPError]:
        """Journal new messages in one write: of each its id, or the error that refuses it. The same key is the same message."""
        answers: list[str | AIPError] = []
        ahead = Ahead()
        for message in messages:
            try:
                if not (id := self.messages.known(message, ahead)):
                    self.messages.accept(message, ahead)
                answers.append(id or message.id)
            except AIPError as refusal:
                answers.append(refusal)
        self._append(*ahead.written)
        self.messages.take_over(ahead)
        return answers


class Senders(Mapping[str, Send]):
    """One sender for all webhooks of a project."""

    def __init__(self, webhooks: Webhooks, send: Send) -> None:
        self._webhooks = webhooks
        self._send = send

    def __getitem__(self, receiver: str) -> Send:
        return self._send

    def __iter__(self) -> Iterator[str]:
        return iter(self._webhooks.receivers())

    def __len__(self) -> int:
        return len(self._webhooks)


class Broker(Process):
    role = "broker"

    async def opened(self) -> None:
        home = self.site.home
        self.executor = ThreadPoolExecutor(4, thread_name_prefix="journal")
        self._placement = Placement(Membership(epoch=0))
        self.policy = LocalPolicy(
            home,
            self.feed.note,
            self._isolation,
            known=self._known,
            level=self.kill_check.level,
            epoch=self.kill_check.epoch,
            clock=self.clock,
        )
        await self.policy.open()
        self.task(self.policy.follow())
        principal = PrincipalCheck(self.policy.credentials, self.kill_check.credential)
        self._guard = Guard(self.kill_check, again=(principal, self.policy.check))
        self._types: dict[str, TypeRecord] = {}
        self._types_read_at = float("-inf")  # Without an answer of the registry.
        self._places = KeyedSemaphore(AT_ONCE)
        self._cell = OnDemandCell(self._client)
        self._webhook_sender = WebhookSender(home)
        root = folder(home, "").parent
        root.mkdir(parents=True, exist_ok=True)
        self._projects = {path.name: ProjectMessages(self, path) for path in root.iterdir() if path.is_dir()}
        self.methods.update(
            send=self._send,
            exchange=rpc(self._exchange),
            messages=rpc(self._list),
            sent=rpc(self._sent),
            settled=rpc(self._settled),
            watch=rpc(self._watch),
            updates=rpc(self._updates),
            message=rpc(self._show),
            cancel=rpc(self._cancel),
            retry=rpc(self._retry),
            answer=rpc(self._answer),
            take=rpc(self._take),
            settle=rpc(self._settle),
            subscribe=rpc(self._subscribe),
            unsubscribe=rpc(self._unsubscribe),
            subscriptions=rpc(self._subscriptions),
            webhooks=rpc(self._webhooks),
            add_webhook=rpc(self._add_webhook),
            remove_webhook=rpc(self._remove_webhook),
        )
        self._kept_effects = KeptEffects(self, self._project, self._projects, self._keep)

    # The placement is that of the present client cell.

    def _isolation(self, agent: str) -> Isolation:
        return self._placement.isolation(agent)

    def _known(self, agent: str) -> AgentFacts:
        return self._placement.known(agent)

    def measures(self) -> Iterable[Measure]:
        return self._kept_effects.measures()

    def begin(self) -> None:
        self.task(self._upkeep())
        self.task(self._expire_outdated())

    async def _upkeep(self) -> None:
        while True:
            for one in self._projects.values():
                one.delivery.serve(*one.messages.lines())  # After a start, and after a full disk.
                one.delivery.write(*queues.overdue(one.messages, self.clock(), self.rng))
                if one.notifying.done():
                    one.notifying = self.task(one.notifications.run())
                one.updates.forget_unwatched()
            if all(one.delivery.is_idle for one in self._projects.values()):
                await self._cell.leave(LEAVE_AFTER_S)
            await asyncio.sleep(UPKEEP_EVERY_S)

    async def _expire_outdated(self) -> None:
        while True:
            for one in self._projects.values():
                self.task(self._expire(one))  # On its own: a full disk ends only this attempt.
            await asyncio.sleep(EXPIRE_EVERY_S)

    async def _expire(self, project: ProjectMessages) -> None:
        if written := project.messages.outdated(self.clock()):
            project.delivery.write(*written)

    async def closing(self) -> None:
        await self._cell.leave(0.0)
        for one in self._projects.values():
            await one.journal.close()

    # Accepting ------------------------------------------------------------------------------------------------------

    async def _send(self, payload: bytes) -> bytes:
        """Accept messages, durably: a list with the id of each, or the error that refuses it.

        The same `key` is the same message.
        """
        answers = await self._accept(_new_messages.decode(payload))
        return _encode([one if isinstance(one, str) else to_record(one) for one in answers])

    async def _accept(self, given: Sequence[NewMessage]) -> list[str | AIPError]:
        if not self._cell.is_there:
            async with self._joined():
                pass  # For its placement.
        await self._read_types({one.recipient for one in given})
        checked: list[Message | AIPError] = []
        now = self.clock()
        for _, group in itertools.groupby(given, _parties):
            alike = list(group)
            first = alike[0]
            try:
                self._check_sender(first.sender, first.run, first.budget, first.tenant)
                _known_address(first.recipient)
                checked += self._checked(alike, now)
            except Exception as error:  # noqa: BLE001 - whatever it is, it is the answer to these messages alone
                checked += [_typed(error)] * len(alike)
        return await self._keep(checked)

    def _checked(self, alike: Sequence[NewMessage], now: float) -> list[Message | AIPError]:
        """New messages that have the same `_parties`: each as its recipient takes it, or the error that refuses it."""
        sender, recipient, tenant, credential, budget, run = _parties(alike[0])  # One copy in memory for all.
        kind = described_type(recipient)
        checked: list[Message | AIPError] = []
        for given in alike:
            try:
                capability, payload = given.capability, given.content
                content = codec.decode(payload)
                is_whole = is_message(content)
                if kind:
                    capability, arguments = addressed(self._manifest(kind), capability, content)
                    payload = codec.encode(arguments, self.site.limits)
                made = Message(
                    given.id or new_id("m", now, self.rng),
                    sender,
                    recipient,
                    capability,
                    payload,
                    now,
                    given.key,
                    "",
                    tenant,
                    credential,
                    budget,
                    run,
                    content.get("conversation", "") if is_whole else given.conversation,
                    (given.content,) if is_whole else (),
                )
                self._check(made, credential, now)
                checked.append(made)
            except Exception as error:  # noqa: BLE001 - whatever it is, it is the answer to this message alone
                checked.append(_typed(error))
        return checked

    async def _keep(self, checked: Sequence[Message | AIPError]) -> list[str | AIPError]:
        """Journal new messages, and have them delivered: their ids, when they are durable. Errors stay in their places."""
        by_project: defaultdict[str, list[Message]] = defaultdict(list)
        for one in checked:
            if isinstance(one, Message):
                by_project[one.tenant].append(one)
        answers: dict[str, Iterator[str | AIPError]] = {}
        for tenant, found in by_project.items():
            try:
                answers[tenant] = iter(self._project(tenant).accept(found))
            except AIPError as error:
                answers[tenant] = itertools.repeat(error)
        for tenant, found in by_project.items():
            project = self._project(tenant)
            try:
                # Also for repetitions, which may come before the first ones are on disk.
                await project.journal.durable()
                project.delivery.serve(*(alike[0].line for alike in series(found)))
            except AIPError as error:
                answers[tenant] = itertools.repeat(error)
        return [next(answers[one.tenant]) if isinstance(one, Message) else one for one in checked]

    async def _exchange(
        self, wait: bool = True, webhook: dict[str, Any] | None = None, **message: Any
    ) -> dict[str, Any]:
        """Accept a message as `_send` does, and return it; with `wait` when it has ended or asks, or after `WAIT_S`.

        `webhook` has the arguments of `_add_webhook`. Where it may not be there, the message is not accepted.
        """
        tenant = message.get("tenant", "")
        if webhook:
            await self._webhook_sender.check(tenant, webhook["url"])
        (id,) = await self._accept([NewMessage(**message)])
        if isinstance(id, AIPError):
            raise id
        if webhook:
            await self._add_webhook(id, tenant=tenant, **webhook)
        return await (self._settled(id, tenant) if wait else self._show(id, tenant))

    def _project(self, tenant: str) -> ProjectMessages:
        found = self._projects.get(tenant or DEFAULT)
        if found is None:
            path = folder(self.site.home, tenant)
            found = self._projects[path.name] = ProjectMessages(self, path)
        return found

    def _check_sender(self, sender: str, run: str, budget: str, tenant: str) -> None:
        """A cell sends for the agents of its pool, a client outside of runs; both pay as for a call (B3).

        Raises `SenderNotAllowed`.
        """
        peer = PEER.get()
        if peer is None:
            return
        if run if peer == VISITOR else not self._placement.hosts(peer.name, sender):
            raise SenderNotAllowed(f"{peer.name} may not send as {sender}{f' for {run}' if run else ''}")
        if budget and budget.partition("/")[0] not in (run, project_account(tenant)):
            raise SenderNotAllowed(
                f"{sender} would pay from {budget}, which is no account of its run or project"
            )

    def _check(self, message: Message, credential: str, now: float) -> None:
        """The guard, as where the sender is. Raises what refuses the message."""
        if (refusal := self._guard.arrives(self._envelope(message, credential, now), now)) is not None:
            detail = {"code": refusal.code, "id": message.id, "run": message.run}
            self.feed.note("message.refused", message.recipient, detail)
            raise refusal

    def _envelope(self, message: Message, credential: str, now: float) -> Envelope:
        """A message as the guard judges it."""
        return Envelope(
            message.id,
            Kind.CALL,
            message.sender,
            judged_recipient(message.recipient, message.tenant),
            message.capability,
            message.payload,
            deadline=now + ATTEMPT_S,
            run=message.run,
            credential=credential,
            tenant=message.tenant,
        )

    async def _read_types(self, recipients: Iterable[str]) -> None:
        """Read the descriptions of the deployed types again, if they are old or lack that of one of these agents.

        Without the registry the known ones stay: the description of a type never changes.
        """
        wanted = {described_type(one) for one in recipients} - {""}
        is_old = time.monotonic() - self._types_read_at > TYPES_FOR_S
        if wanted and (is_old or not wanted <= self._types.keys()):
            try:
                found = _decode_types(await self.peers.request_with_retry(REGISTRY, "manifests"))
            except PlatformUnavailable:
                self._types_read_at = float("-inf")
                return
            self._types = {one.name: one for one in found}
            self._types_read_at = time.monotonic()

    def _manifest(self, kind: str) -> Mapping[str, Any]:
        """The description of a type, among those that were read. Raises `NotFound`."""
        if kind in self._types:
            return self._types[kind].manifest
        if self._types_read_at < 0:
            raise PlatformUnavailable(f"the registry does not say whether {kind!r} is deployed")
        if is_well_known(kind):  # Its first message deploys it.
            return {"type": kind, "open_ended": True, "capabilities": {}}
        raise NotFound(f"no agent type {kind!r} is deployed", hint="see `aip agents list`")

    # Delivering -----------------------------------------------------------------------------------------------------

    async def deliver(self, message: Message, answers: bytes) -> bytes:
        """One attempt: the agent's answer. Raises the error that ended it."""
        if type_of(message.recipient) == EFFECTS:
            async with self._joined():  # So that the platform stays up.
                await self._kept_effects.send(message)
            return b""
        if type_of(message.recipient) == TOPIC or is_url(message.recipient):
            while self._guard.fence.waits(self._envelope(message, "", now := self.clock()), now):  # noqa: ASYNC110 - shared memory wakes nobody
                await asyncio.sleep(LOOK_EVERY_S)  # As in the mailbox of an agent.
            credential = self._renewed(message)
            if type_of(message.recipient) == TOPIC:
                return await self._publish(message, credential)
            sent = {"message": message.id, "sender": message.sender, "content": codec.decode(message.payload)}
            headers, body = request("message.sent", sent, message.id, self.clock())
            await self._webhook_sender.post(message.tenant, message.recipient, headers, body)
            return b""
        async with self._places.acquire(message.recipient), self._joined() as cell:
            credential = self._renewed(message)
            if message.run:
                await asyncio.to_thread(check_payer, self.site.home, message)
            labels = [("message", message.id), ("sender", message.sender)]
            if person := person_of(credential):
                labels.append(("person", person))
            if message.conversation:
                labels.append(("conversation", message.conversation))
            updates = self._project(message.tenant).updates
            fields: dict[str, Any] = {
                "idempotency_key": message.work or message.id,
                "credential": credential,
                "tenant": message.tenant,
                "run": message.run,
                "budget": message.budget,
                "labels": tuple(labels),
            }
            what = message.recipient, message.capability, codec.decode(message.payload), ATTEMPT_S
            if await self._streams(message):
                parts = cell.stream(*what, answers=answers, **fields)
                return await self._gather(message.id, updates, parts)
            given = codec.decode(answers) if answers else None
            answer = await cell.call(
                *what, answers=given, on_progress=lambda _, text: updates.tell(message.id, text), **fields
            )
            return codec.encode(answer)

    def _renewed(self, message: Message) -> str:
        """A new credential for an attempt, for which the guard has checked the message again. Raises what refuses it."""
        ends_at = end_after(self.clock() + ATTEMPT_S)
        credential = self.policy.credentials.renewed(message.credential, ends_at)
        self._check(message, credential, self.clock())
        return credential

    async def _streams(self, message: Message) -> bool:
        """Whether the agent's answer comes in parts."""
        kind = type_of(message.recipient)
        if kind not in self._types:  # A type's description never changes.
            await self._read_types([message.recipient])
        known = self._manifest(kind)
        return bool(known["capabilities"].get(message.capability, {}).get("kind") == "stream")

    async def _gather(self, id: str, updates: Updates, parts: AsyncIterator[Any]) -> bytes:
        """A streamed answer as one: the text, or the list of the parts. Watchers get each part as it comes."""
        gathered, size_bytes, most = [], 0, self.site.limits.payload_bytes_max
        async for part in parts:
            data = codec.encode(part, self.site.limits)
            updates.add_part(id, data)
            gathered.append(part)
            size_bytes += len(data)
            if size_bytes > most:
                raise InvalidPayload(f"the answer has more than {most} bytes", hint="write files instead")
        return codec.encode(joined(gathered), self.site.limits)

    async def _publish(self, message: Message, credential: str) -> bytes:
        """Send a message to the subscribers of its topic. The answer names each with the id of its message, or the error.

        Another attempt sends to those that are left: the others have it under the same key.
        """
        subscribers = self._project(message.tenant).messages.topics.of(message.recipient)
        await self._read_types(one.to for one in subscribers)
        copies: list[Message | AIPError] = []
        for one in subscribers:
            copy = NewMessage(
                sender=message.sender,
                recipient=one.to,
                content=message.payload,
                capability=one.capability,
                key=f"{message.id} {one.to}",
                tenant=message.tenant,
                credential=credential,
                run=message.run,
                budget=message.budget,
                conversation=message.conversation,
            )
            copies += self._checked([copy], self.clock())
        answer, left = list[dict[str, str]](), None
        for one, made in zip(subscribers, await self._keep(copies), strict=True):
            if isinstance(made, str):
                answer.append({"to": one.to, "message": made})
            else:
                answer.append({"to": one.to, "error": made.message})
                left = made if made.retryable else left
        if left is not None:
            raise left
        return codec.encode(answer)

    def _client(self) -> ClientCell:
        name = f"{CLIENT}{os.getpid()}-{self.rng.getrandbits(24):06x}"
        credentials, limits = self.policy.credentials, self.site.limits
        prover = prover_of(self.site.home, PeerIdentity(name, 1))
        return ClientCell(Path(self.site.sockets), name, self.fence, limits, credentials, prover)

    @asynccontextmanager
    async def _joined(self) -> AsyncIterator[ClientCell]:
        """The client cell, by whose placement messages are checked."""
        async with self._cell as cell:
            self._placement = cell.placement
            yield cell

    # People ---------------------------------------------------------------------------------------------------------

    def _of(self, tenant: str | None) -> list[ProjectMessages]:
        """The messages of a project; of all for the platform's owner (None)."""
        return list(self._projects.values()) if tenant is None else [self._project(tenant)]

    def _find(self, id: str, tenant: str | None, sender: str = "") -> ProjectMessages:
        """Raises `NotFound`, also for a message of another project, or of another sender than this one."""
        projects = self._of(tenant)
        found = next((one for one in projects if id in one.messages), None)
        if found is None or sender not in ("", found.messages.get(id)[0].sender):
            raise NotFound(f"there is no message {id[:80]!r}", hint="see `aip messages list`")
        return found

    async def _list(
        self, tenant: str | None = None, state: str = "", limit: int = LISTED_MAX
    ) -> list[dict[str, Any]]:
        """The newest messages first."""
        found = [
            _line(message, progress)
            for project in self._of(tenant)
            for message, progress in itertools.islice(project.messages.listed(state), min(limit, LISTED_MAX))
        ]
        return sorted(found, key=lambda one: one["accepted_at"], reverse=True)[:limit]

    async def _show(self, id: str, tenant: str | None = None, sender: str = "") -> dict[str, Any]:
        return _view(*self._find(id, tenant, sender).messages.get(id))

    async def _settled(self, id: str, tenant: str | None = None, sender: str = "") -> dict[str, Any]:
        """A message when it has ended or asks, and after `WAIT_S` as it is then."""
        await self._find(id, tenant, sender).updates.settled(id, WAIT_S)
        return await self._show(id, tenant)

    async def _sent(
        self,
        sender: str,
        tenant: str | None = None,
        type: str = "",
        conversation: str = "",
        states: Sequence[str] = (),
        since: float = 0.0,
        before: tuple[float, str] | None = None,
        limit: int = LISTED_MAX,
    ) -> dict[str, Any]:
        """Messages of a sender to agents of a type, the one that changed last first, and how many there are.

        `before`: time and id of the last one that was seen.
        """
        found = [
            (message, progress)
            for project in self._of(tenant)
            for message, progress in project.messages.of_sender(sender)
            if progress.at >= since
            and (not type or base_type(message.recipient) == type)
            and (not conversation or message.conversation == conversation)
            and (not states or progress.state in states)
        ]
        found.sort(key=lambda one: (one[1].at, one[0].id), reverse=True)
        later = found if before is None else [one for one in found if (one[1].at, one[0].id) < tuple(before)]
        shown = [_view(*one) for one in later[: min(limit, LISTED_MAX)]]
        return {"messages": shown, "total": len(found), "more": len(later) > len(shown)}

    async def _watch(self, id: str, tenant: str | None = None, sender: str = "") -> dict[str, Any]:
        """A message with the parts of its answer so far, and the number after which its updates begin."""
        project = self._find(id, tenant, sender)
        parts = [codec.decode(part) for part in project.updates.parts(id)]
        return {**_view(*project.messages.get(id)), "parts": parts, "number": project.updates.position(id)}

    async def _updates(
        self, id: str, after: int, tenant: str | None = None, sender: str = ""
    ) -> list[dict[str, Any]]:
        """The updates after this number, when there are some; none after a while without one."""
        project = self._find(id, tenant, sender)
        found = await project.updates.after(id, after, WAIT_S)
        message = project.messages.get(id)[0] if id in project.messages else None
        return [
            {
                "number": one.number,
                "message": _view(message, one.progress) if message and one.progress else None,
                "text": one.text,
                "part": codec.decode(one.part) if one.part else None,
            }
            for one in found
        ]

    async def _cancel(self, id: str, tenant: str | None = None, sender: str = "") -> dict[str, Any]:
        project = self._find(id, tenant, sender)
        project.delivery.cancel(id)
        await project.journal.durable()
        return await self._show(id, tenant)

    async def _retry(self, id: str, tenant: str | None = None, budget: str = "") -> dict[str, Any]:
        """Send an ended message again, as a new one, for which the person who does so pays."""
        again = self._find(id, tenant).messages.again(id, self.clock(), self.rng, budget)
        (made,) = await self._keep([again])
        if isinstance(made, AIPError):
            raise made
        return await self._show(made, tenant)

    async def _answer(
        self,
        id: str,
        answers: dict[str, Any],
        tenant: str | None = None,
        sender: str = "",
        said: Sequence[Any] = (),
        wait: bool = False,
    ) -> dict[str, Any]:
        """Answer the questions of a message's agent, by their ids or names. `said` is added to the conversation."""
        project = self._find(id, tenant, sender)
        known = project.messages.get(id)[1].answers
        given = {**(codec.decode(known) if known else {}), **answers}
        written = [project.messages.answer(id, encode_answers(given), self.clock())]
        if said:
            written.append(project.messages.say(id, *map(codec.encode, said)))
        project.delivery.write(*written)
        await project.journal.durable()
        project.delivery.serve(project.messages.get(id)[0].line)
        return await (self._settled(id, tenant) if wait else self._show(id, tenant))

    # Queues and topics ----------------------------------------------------------------------------------------------

    async def _take(
        self,
        queue: str,
        count: int = 1,
        lease_s: float = queues.LEASE_S,
        wait_s: float = 0.0,
        tenant: str = "",
    ) -> list[dict[str, Any]]:
        """Take messages from a queue, each under a lease. Without one that is due: after `wait_s`, none."""
        project, until = self._project(tenant), time.monotonic() + min(wait_s, WAIT_S)
        while True:
            now = self.clock()
            project.delivery.write(*queues.overdue(project.messages, now, self.rng))
            found = queues.take(project.messages, queue, count, lease_s, now, self.rng)
            taken = [id for id, record in found.items() if self._hand_out(project, id, record)]
            if taken or time.monotonic() >= until:
                break
            await project.change(min(LOOK_EVERY_S, until - time.monotonic()))
        await project.journal.durable()
        return [_taken(*project.messages.get(id)) for id in taken]

    def _hand_out(self, project: ProjectMessages, id: str, lease: tuple[int, bytes]) -> bool:
        """Lease a message to a consumer, unless a kill order holds it back, or the guard refuses it now."""
        message, now = project.messages.get(id)[0], self.clock()
        if self._guard.fence.waits(self._envelope(message, "", now), now):
            return False
        project.delivery.write(lease)
        try:
            self._renewed(message)
        except AIPError as refusal:
            project.delivery.write(project.messages.failed(id, refusal, now, self.rng))
            return False
        return True

    async def _settle(
        self, id: str, lease: str, error: str = "", tenant: str | None = None
    ) -> dict[str, Any]:
        """End the lease of a message: it is done, or with an `error` given back. Raises `LeaseEnded`."""
        project = self._find(id, tenant)
        project.delivery.write(queues.settle(project.messages, id, lease, error, self.clock(), self.rng))
        await project.journal.durable()
        return await self._show(id, tenant)

    async def _subscribe(
        self, topic: str, to: str, capability: str = "", by: str = "", tenant: str = ""
    ) -> dict[str, Any]:
        """Send what is sent to a topic to an agent, a queue or a URL as well."""
        if is_url(to):
            await self._webhook_sender.check(tenant, to)
        elif type_of(to) != QUEUE:
            await self._read_types([check_address(to)])
            self._manifest(type_of(to))
        project, wanted = self._project(tenant), Subscription(check_name(topic, TOPIC), to, capability, by)
        project.delivery.write(*project.messages.topics.subscribe(wanted))
        await project.journal.durable()
        return msgspec.structs.asdict(wanted)

    async def _unsubscribe(self, topic: str, to: str, tenant: str = "") -> None:
        """Raises `NotFound`."""
        project = self._project(tenant)
        if not (written := project.messages.topics.unsubscribe(topic, to)):
            raise NotFound(f"{to} has not subscribed to {topic}", hint="see `aip messages subscriptions`")
        project.delivery.write(*written)
        await project.journal.durable()

    async def _subscriptions(self, topic: str = "", tenant: str = "") -> list[dict[str, Any]]:
        found = self._project(tenant).messages.topics
        return [msgspec.structs.asdict(one) for one in (found.of(topic) if topic else found.all())]

    # Webhooks -------------------------------------------------------------------------------------------------------

    async def _add_webhook(
        self,
        id: str,
        url: str,
        form: str = "messages",
        config: dict[str, Any] | None = None,
        webhook: str = "",
        tenant: str | None = None,
        sender: str = "",
    ) -> dict[str, Any]:
        """Post the present state of a message to `url`, and each change from then on.

        `form` names the protocol's function that makes the requests (`webhooks.FORMS`); it gets `config`. A `webhook` that the
        message has is replaced.
        """
        project = self._find(id, tenant, sender)
        await self._webhook_sender.check(project.messages.get(id)[0].tenant, url)
        made = Webhook(id, webhook or new_id("w", self.clock(), self.rng), url, form, config or {})
        project.delivery.write(project.messages.webhooks.add(made, self.clock()))
        project.notifications.wake()
        await project.journal.durable()
        return _webhook(made)

    async def _webhooks(self, id: str, tenant: str | None = None, sender: str = "") -> list[dict[str, Any]]:
        return [_webhook(one) for one in self._find(id, tenant, sender).messages.webhooks.of(id)]

    async def _remove_webhook(
        self, id: str, webhook: str, tenant: str | None = None, sender: str = ""
    ) -> dict[str, Any]:
        """Raises `NotFound`."""
        project = self._find(id, tenant, sender)
        found = project.messages.webhooks.get(f"{id}/{webhook}")
        if found is None:
            raise NotFound(f"message {id} has no webhook {webhook[:80]!r}")
        project.delivery.write(project.messages.webhooks.remove(found))
        await project.journal.durable()
        return _webhook(found)

    async def notify(self, messages: Messages, notification: Notification) -> None:
        """Post a change of a message to a webhook. Raises `AIPError`."""
        webhook = messages.webhooks.get(notification.receiver)
        if webhook is None:
            return  # It has just been removed.
        message, progress = messages.get(webhook.message)
        shown = _view(message, progress_then(notification.body, progress))
        try:
            headers, body = form_named(webhook.form)(shown, notification.id, self.clock(), webhook.config)
        except Exception as error:
            raise NotDelivered(f"no request could be made: {error}", final=True) from error
        await self._webhook_sender.post(message.tenant, webhook.url, headers, body)


def check_payer(home: Home, message: Message) -> None:
    """Raises `BudgetExceeded` where the run that pays for a message has ended."""
    run = message.run
    if message.budget.startswith(f"{run}/") and (last_view(home, run) or {}).get("finished_at_s"):
        raise BudgetExceeded(
            f"run {run} has ended, and with it the budget that pays for this message",
            hint="`aip messages retry` sends it at your own expense",
        )


def joined(parts: list[Any]) -> Any:
    """The parts of a streamed answer as one value."""
    return "".join(parts) if parts and all(isinstance(part, str) for part in parts) else parts


def _typed(error: Exception) -> AIPError:
    return error if isinstance(error, AIPError) else from_record(to_record(error))


def _view(message: Message, progress: Progress) -> dict[str, Any]:
    return {
        **_line(message, progress),
        "arguments": codec.decode(message.payload),
        "said": [codec.decode(one) for one in message.said],
        "answer": codec.decode(progress.answer) if progress.answer else None,
        "error": None if progress.error is None else msgspec.structs.asdict(progress.error),
    }


_known_address = lru_cache(RECIPIENTS_MAX)(check_address)


@lru_cache(RECIPIENTS_MAX)
def described_type(recipient: str) -> str:
    """The type of agents whose description says what the recipient takes; "" for a queue, a topic and a URL."""
    return "" if is_channel(recipient) or is_url(recipient) else type_of(recipient)


@lru_cache(RECIPIENTS_MAX)
def judged_recipient(recipient: str, tenant: str) -> str:
    """The recipient as the guard judges it: a queue, a topic and a URL are like an agent of the project."""
    if is_url(recipient):
        return f"{well_known('webhook', tenant)}/{urlsplit(recipient).hostname}"
    if is_channel(recipient):
        kind, name = recipient.split("/")
        return f"{well_known(kind, tenant)}/{name}"
    return recipient


def is_url(recipient: str) -> bool:
    return recipient.startswith(("https://", "http://"))


def check_name(address: str, kind: str) -> str:
    """Return the address of a queue or topic, or raise `UsageError`."""
    if type_of(check_address(address)) != kind:
        raise UsageError(f"not a {kind}: {address[:80]!r}", hint=f"write {kind}/NAME")
    return address


def _taken(message: Message, progress: Progress) -> dict[str, Any]:
    """A message as its consumer gets it."""
    return {
        "message": message.id,
        "sender": message.sender,
        "content": codec.decode(message.payload),
        "accepted_at": message.accepted_at,
        "failures": progress.failures,
        "lease": progress.lease,
        "until": progress.due_at,
    }


def _webhook(webhook: Webhook) -> dict[str, Any]:
    return {"webhook": webhook.id, "url": webhook.url, "form": webhook.form, "config": webhook.config}


def _line(message: Message, progress: Progress) -> dict[str, Any]:
    """A message as lists show it."""
    return {
        "message": message.id,
        "state": str(progress.state),
        "sender": message.sender,
        "recipient": message.recipient,
        "capability": message.capability,
        "conversation": message.conversation,
        "accepted_at": message.accepted_at,
        "changed_at": progress.at,
        "ended_at": progress.at if progress.state in ENDED else None,
        "failures": progress.failures,
        "due_at": progress.due_at if progress.state is State.ACCEPTED and progress.due_at else None,
    }
