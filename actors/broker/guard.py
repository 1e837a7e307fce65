"""The broker's checks of a message: its sender, the capability that it addresses, and the guard.

The guard checks each message as if it were a call by its sender: on acceptance, and again before each attempt and each lease. A
message that needs an approval is accepted, and held at its first attempt.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from operator import attrgetter
from typing import Any
from urllib.parse import urlsplit

import msgspec

from aip.base.ids import (
    TOPIC,
    check_address,
    is_channel,
    is_well_known,
    new_id,
    plain_type,
    project_account,
    type_of,
    unversioned,
    well_known,
)
from aip.base.shield import shield
from aip.errors import AIPError, ApprovalNeeded, NotFound, PlatformUnavailable, from_record, to_record
from aip.message import is_message
from aip.messaging import Message, NewMessage, addressed
from aip.messaging.addresses import is_url
from aip.runtime import codec
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER, VISITOR
from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.envelope import CAUSES_MAX, WAITED_S_MAX, Envelope, Kind
from aip.runtime.guard.approval import Grant, Grants
from aip.runtime.guard.authority import Authority
from aip.runtime.guard.checks import Guard
from aip.runtime.guard.credential import CredentialInvalid, end_after
from aip.runtime.new_message import OPENING, checked_priority

from ..base.process import Process
from ..clients.registry import RegistryClient
from ..guard.local_policy import LocalPolicy
from ..guard.plan_rules import current_label
from ..guard.principal import PrincipalCheck
from ..ipc.peers import Peers
from ..records.deployed_types import TypeRecord, current_types, may_be_durable
from ..records.name_resolution import unknown

ATTEMPT_S = 3_600.0  # The deadline of one attempt. Longer work belongs in a run.
TYPES_FOR_S = 1.0
RECIPIENTS_MAX = 10_000  # The maximum size of each cache that is keyed by recipient address.
LOOK_EVERY_S = 1.0  # The polling interval for messages that are due again, or whose lease or pause has ended.

_parties = attrgetter("sender", "recipient", "tenant", "credential", "budget", "run")


class TypeCache:
    """A short-lived cache of the registry's manifests of deployed agent types."""

    def __init__(self, peers: Peers) -> None:
        self._registry = RegistryClient(peers)
        self._types: dict[str, TypeRecord] = {}
        self._read_at = float("-inf")  # This stays -inf while the registry has not answered.
        self._reading: asyncio.Future[None] | None = None  # The latest read of the registry.
        self._has_begun = True  # Whether the latest registry read has already sent its request.

    async def read(self, recipients: Iterable[str]) -> None:
        """Refresh the cache if it is stale or lacks the type of one of these recipients.

        If the registry is unavailable, the cached entries stay valid, since a type's manifest never changes.
        """
        wanted = {described_type(recipient) for recipient in recipients} - {""}
        if wanted and (self._is_old() or not wanted <= self._types.keys()):
            await self._read()

    async def records(self, is_fresh: bool = False) -> Iterable[TypeRecord]:
        """Return all deployed types. Raises `PlatformUnavailable`."""
        if is_fresh or self._is_old():
            await self._read()
        if self._read_at < 0:
            raise PlatformUnavailable("the registry does not answer")
        return self._types.values()

    async def takes_any_file(self, project: str, is_fresh: bool = False) -> bool:
        """Return whether any service of the project has a workspace. Raises `PlatformUnavailable`."""
        current = current_types(await self.records(is_fresh), project)
        return any(record.manifest.get("takes_any_file") for record in current.values())

    def _is_old(self) -> bool:
        return time.monotonic() - self._read_at > TYPES_FOR_S

    async def current(self, project: str, name: str) -> TypeRecord:
        """Return the newest version of the type with this unversioned name. Raises `NotFound`."""
        record = None if self._is_old() else current_types(self._types.values(), project).get(name)
        if record is None:
            await self._read()
            record = current_types(self._types.values(), project).get(name)
        if record is None:
            if self._read_at < 0:
                raise PlatformUnavailable(f"the registry did not answer whether {name[:80]!r} is deployed")
            raise unknown(name[:80])
        return record

    async def _read(self) -> None:
        """Read the registry.

        Callers that arrive during a read all share the next read. A lock would be slower, since it admits only one caller per
        loop cycle.
        """
        if self._reading is None or self._has_begun:
            self._reading, self._has_begun = asyncio.ensure_future(self._read_after(self._reading)), False
        await shield(self._reading)

    async def _read_after(self, before: asyncio.Future[None] | None) -> None:
        if before is not None and not before.done():
            await asyncio.wait([before])
        self._has_begun = True
        try:
            records = await self._registry.manifests()
        except PlatformUnavailable:
            self._read_at = float("-inf")
            return
        self._types = {record.name: record for record in records}
        self._read_at = time.monotonic()

    def manifest(self, kind: str) -> Mapping[str, Any]:
        """Return the cached manifest of a type. Raises `NotFound`."""
        if kind in self._types:
            return self._types[kind].manifest
        if self._read_at < 0:
            raise PlatformUnavailable(f"the registry did not answer whether {kind!r} is deployed")
        if is_well_known(kind):  # Built-in types, such as memory, are deployed only by their first message.
            return {"type": kind, "open_ended": True, "capabilities": {}}
        raise NotFound(f"no agent type {kind!r} is deployed", hint="see `aip agents list`")

    def may_be_durable(self, message: Message) -> bool:
        """Return True if the message's capability is durable, or if its manifest is not cached."""
        kind = described_type(message.recipient)
        if not kind or is_well_known(kind):
            return False
        return kind not in self._types or may_be_durable(self._types[kind].manifest, message.capability)

    async def streams(self, message: Message) -> bool:
        """Return whether the addressed capability streams its answer."""
        kind = type_of(message.recipient)
        if kind not in self._types:  # A type's description never changes.
            await self.read([message.recipient])
        return bool(self.manifest(kind)["capabilities"].get(message.capability, {}).get("kind") == "stream")


class BrokerGuard:
    """Applies the guard's checks to messages in the broker. `placement` comes from the broker's current client cell."""

    def __init__(self, broker: Process, types: TypeCache) -> None:
        self._broker = broker
        self._types = types
        self.placement = Placement(Membership(epoch=0))
        self.policy = LocalPolicy(
            broker.site.home,
            broker.feed.note,
            lambda agent: self.placement.isolation(agent),  # noqa: PLW0108 - the placement is replaced
            known=lambda agent: self.placement.known(agent),  # noqa: PLW0108
            level=broker.kill_check.level,
            epoch=broker.kill_check.epoch,
            clock=broker.clock,
        )

    async def open(self) -> None:
        kill_check = self._broker.kill_check
        await self.policy.open()
        self._broker.task(self.policy.follow())
        principal = PrincipalCheck(self.policy.credentials, kill_check.credential)
        self._guard = Guard(kill_check, again=(principal, self.policy.check))

    def own_address(self, recipient: str) -> str:
        """Return the address of the agent to which a service forwards the messages for `recipient`, or else `recipient`."""
        addresses = self.placement.addresses
        public = addresses.public(recipient)
        service, name = addresses.served(public, recipient)
        return service.own_address(name, public.partition("/")[2]) if service else recipient

    def admit(self, given: Sequence[NewMessage]) -> list[Message | AIPError]:
        """Check messages from the current peer. Return each as a normalised `Message`, or the error that refuses it."""
        checked: list[Message | AIPError] = []
        for _, group in itertools.groupby(given, _parties):
            alike = list(group)
            first = alike[0]
            try:
                self._check_sender(first.sender, first.run, first.budget, first.tenant)
                _known_address(first.recipient)
                self.own_address(first.recipient)  # This refuses a key that is too long for its service.
                checked += self.checked(alike)
            except Exception as error:  # noqa: BLE001 - any error fails only these messages
                if isinstance(error, SenderNotAllowed):
                    self._note_refusal(first, error)
                checked += [_typed(error)] * len(alike)
        return checked

    def checked(self, alike: Sequence[NewMessage]) -> list[Message | AIPError]:
        """Check messages from a verified sender. Return each as a `Message`, or the error that refuses it.

        All messages in `alike` have the same sender, recipient, tenant, credential, budget and run.
        """
        sender, recipient, tenant, credential, budget, run = _parties(alike[0])  # All share these strings.
        kind, judged = described_type(recipient), judged_recipient(recipient, tenant)
        now, rng = self._broker.clock(), self._broker.rng
        checked: list[Message | AIPError] = []
        for new in alike:
            try:
                capability, payload = new.capability, new.payload
                decoded = codec.decode_exact(payload)
                is_whole = not new.work and is_message(decoded)
                cancels = new.timer is not None and new.timer.cancels
                if new.work:
                    self._types.manifest(kind)
                elif kind and not cancels:
                    capability, arguments = addressed(self._types.manifest(kind), capability, decoded)
                    payload = codec.encode_exact(arguments, self._broker.site.limits)
                message = Message(
                    new.id or new_id("m", now, rng),
                    sender,
                    recipient,
                    capability,
                    payload,
                    now,
                    new.key,
                    new.work,
                    tenant,
                    credential,
                    budget,
                    run,
                    codec.unmarked(decoded.get("conversation", "")) if is_whole else new.conversation,
                    (new.payload,) if is_whole else (),
                    timer=new.timer,
                    session=new.session,
                    untrusted=new.untrusted,
                    causes=new.causes[:CAUSES_MAX],
                    given_key=new.given_key if kind else "",
                    keeps_marks=True,
                    repeats=new.repeats,
                    priority=checked_priority(new.priority),
                )
                if new.chat:
                    message = msgspec.structs.replace(
                        message, chat=new.chat, opens_turn=self._opens_turn(message, new.chat)
                    )
                if not cancels:
                    try:  # noqa: SIM105 - `suppress` costs a microsecond for each message
                        self._check(message, judged, self._authority(message, credential, new.data), now)
                    except ApprovalNeeded:
                        pass
                    if new.data and run:
                        self.policy.labels.add_to(_route(message), new.data.split(","))
                checked.append(message)
            except Exception as error:  # noqa: BLE001 - any error fails only this message
                checked.append(_typed(error))
        return checked

    def _opens_turn(self, message: Message, chat: str) -> bool:
        """Return whether a message brings a prompt, and nothing else, to the agent of the conversation whose work sends it."""
        if message.capability not in OPENING or not (kind := described_type(message.recipient)):
            return False
        if message.capability == "ask" and self._types.manifest(kind).get("own_ask"):
            return False  # A turn runs `ask_stream`, and would skip the author's code.
        arguments, agent = codec.decode(message.payload), self.placement.addresses.public(message.recipient)
        is_prompt = list(arguments) == ["prompt"] and isinstance(arguments["prompt"], str)
        return is_prompt and unversioned(agent) == chat.partition(" ")[2]

    def renewed(self, message: Message, approved: Sequence[Grant] = ()) -> Authority:
        """Check the message again and return the authority for its next attempt. Raise the guard's refusal, if any."""
        now = self._broker.clock()
        credential = self.policy.credentials.renewed(
            message.credential, end_after(now + ATTEMPT_S + WAITED_S_MAX)
        )
        data = ",".join(self.policy.labels.store.seen(_route(message))) if message.run else ""
        authority = self._authority(message, credential, data)
        self._check(message, judged_recipient(message.recipient, message.tenant), authority, now, approved)
        return authority

    def _authority(self, message: Message, credential: str, data: str) -> Authority:
        """Return a message's authority under the current rules of its plan, which may have been updated while it waited."""
        rules = message.run and current_label(self._broker.site.home, message.run)
        return Authority.of_message(message, credential, rules, data)

    def holds_back(self, message: Message) -> bool:
        """Return whether a kill order makes the message wait, as it would in an agent's mailbox."""
        now, judged = self._broker.clock(), judged_recipient(message.recipient, message.tenant)
        return self._guard.fence.waits(
            _envelope(message, judged, Authority.of_message(message, ""), now), now
        )

    def _check_sender(self, sender: str, run: str, budget: str, tenant: str) -> None:
        """Raise `SenderNotAllowed` unless the requesting process may send as `sender` and charge the account `budget`.

        A cell may send only for the agents of its pool. A client may not send on behalf of a run. As for a call, `budget` must
        be an account of the sender's run or project (B3).
        """
        peer = PEER.get()
        if peer is None:
            return
        if run if peer == VISITOR else not self.placement.hosts(peer.name, sender):
            raise SenderNotAllowed(f"{peer.name} may not send as {sender}{f' for {run}' if run else ''}")
        if budget and budget.partition("/")[0] not in (run, project_account(tenant)):
            raise SenderNotAllowed(
                f"{sender} may not pay from {budget}, which is not an account of its run or project"
            )

    def _check(
        self, message: Message, judged: str, authority: Authority, now: float, approved: Sequence[Grant] = ()
    ) -> None:
        """Run the guard as if in the sender's process, and raise its refusal, if any."""
        envelope = _envelope(message, judged, authority, now)
        if approved:
            envelope = msgspec.structs.replace(
                envelope, labels=(*envelope.labels, *Grants(approved).as_labels())
            )
        refusal, rules = self._guard.arrives(envelope, now), self.policy.rules
        if refusal is None and rules.applies(envelope) and not described_type(message.recipient):
            refusal = rules.on_channel(envelope, leaves=type_of(message.recipient) != TOPIC)
        if refusal is not None:
            if not isinstance(refusal, ApprovalNeeded):
                self._note_refusal(message, refusal)
            raise refusal

    def _note_refusal(self, message: Message | NewMessage, refusal: AIPError) -> None:
        detail = {"code": refusal.code, "id": message.id, "run": message.run, "sender": message.sender}
        if message.tenant:
            detail["tenant"] = message.tenant
        if message.credential:
            with suppress(CredentialInvalid):  # An invalid credential identifies no person.
                detail["person"] = self.policy.credentials.verify(message.credential).claims.person
        self._broker.feed.note("message.refused", message.recipient, detail)


def _envelope(message: Message, judged: str, authority: Authority, now: float) -> Envelope:
    """Return the envelope that the guard checks for a message. `judged` is the recipient's address for that check."""
    return authority.envelope(
        message.id, Kind.CALL, message.sender, judged, message.capability, message.payload, 0, now + ATTEMPT_S
    )


def _route(message: Message) -> str:
    """Return the name under which the store of labels has the data labels that were declared for a message of a run.

    A timer's firings, a retry and a clean-up have new ids. So the labels belong to all messages that one agent sends in one
    session to one capability of one class, in any version. The name begins with the run's id, so it is removed with the run.
    """
    to = plain_type(message.recipient) if described_type(message.recipient) else message.recipient
    route = msgspec.msgpack.encode((message.session, message.sender, to, message.capability))
    return f"{message.run}/sent {hashlib.sha256(route).hexdigest()[:32]}"


def _typed(error: Exception) -> AIPError:
    return error if isinstance(error, AIPError) else from_record(to_record(error))


_known_address = lru_cache(RECIPIENTS_MAX)(check_address)


@lru_cache(RECIPIENTS_MAX)
def described_type(recipient: str) -> str:
    """Return the agent type whose manifest describes the recipient, or "" for a queue, a topic or a URL."""
    return "" if is_channel(recipient) or is_url(recipient) else type_of(recipient)


@lru_cache(RECIPIENTS_MAX)
def judged_recipient(recipient: str, tenant: str) -> str:
    """Return the recipient address that the guard checks. A queue, topic or URL is treated as an agent of the project."""
    if is_url(recipient):
        return f"{well_known('webhook', tenant)}/{urlsplit(recipient).hostname}"
    if is_channel(recipient):
        kind, name = recipient.split("/")
        return f"{well_known(kind, tenant)}/{name}"
    return recipient
