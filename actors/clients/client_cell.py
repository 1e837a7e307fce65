"""The cell of a client: a process without Ray that calls agents.

It hosts no agents. It has an endpoint for replies, reads the kill orders and writes to the audit log, so that its messages are
checked and recorded like those of agents. A call that has to wait for an approval or a time continues as a durable message
(`waiting_calls.py`).
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import os
import random
import secrets
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict, cast

import msgspec

from aip.base.ids import is_well_known, sender_of
from aip.base.system.ownership import owned
from aip.errors import (
    PARTLY_DONE,
    AgentLost,
    AIPError,
    ApprovalNeeded,
    DeadlineExceeded,
    EffectInDoubt,
    InputNeeded,
    PlatformUnavailable,
    Sleeping,
    Upgraded,
)
from aip.governance.audit.feed import AuditFeed
from aip.governance.kill import Fence, KillCheck
from aip.runtime import codec
from aip.runtime.delivery.calls import Listener
from aip.runtime.delivery.peer_identity import PeerProver
from aip.runtime.delivery.placement import Placement
from aip.runtime.envelope import Envelope, Kind, redirected
from aip.runtime.guard.authority import Authority
from aip.runtime.guard.checks import Guard
from aip.runtime.guard.credential import CALL, Claims, Credentials, condition, end_after, person_of
from aip.runtime.guard.question import encode_answers
from aip.runtime.hosting.cell import Cell
from aip.runtime.hosting.host import INNER_CLIENTS
from aip.runtime.new_message import NewMessage, given_key
from aip.runtime.outages import outside_cause
from aip.runtime.ports import CellLost, Checkpoints, NotSent
from aip.runtime.state.version_routing import MOVES_MAX
from aip.runtime.turns.caller_log import LogReader
from aip.storage.settings import Limits

from ..guard.principal import PrincipalCheck
from ..ipc.link import Endpoint
from ..ipc.peers import Peers
from ..ipc.request import TIMEOUT_S, handlers_of, handles
from ..records.membership import adopt, decode
from .audit import APPEND_WITHIN_S, AuditClient
from .cell import CellClient, PeerTransport
from .orchestrator import OrchestratorClient
from .ready_gate import ReadyGate
from .registry import RegistryClient

if TYPE_CHECKING:
    from .broker import BrokerClient

RENEW_EVERY_S = 5.0
ACCEPTED_WITHIN_S = 60.0  # The lifetime of a message's credential. The broker renews it for later attempts.
ASK_TIMEOUT_S = 10.0  # The request timeout. It is long enough for a killed actor to restart.


class Rights(TypedDict, total=False):
    """The rights with which a message is sent.

    It is sent on behalf of `person`, in the project `tenant`. `may` lists the allowed capabilities, and the account `budget`
    pays.
    """

    person: Claims | None
    may: Sequence[str]
    tenant: str
    budget: str


class OnDemandCell:
    """A client cell that connects on demand and disconnects when idle, since a connected cell keeps the platform running."""

    def __init__(self, make: Callable[[], ClientCell]) -> None:
        self._make = make
        self._cell: ClientCell | None = None
        self._users = 0  # The number of open `async with` blocks.
        self._used_at = time.monotonic()
        self._changing = asyncio.Lock()

    @property
    def is_there(self) -> bool:
        return self._cell is not None

    async def __aenter__(self) -> ClientCell:
        """Return the cell, and connect it first if necessary. It stays connected until the block ends."""
        if self._cell is None:
            async with self._changing:
                if self._cell is None:
                    cell = self._make()
                    await cell.join()
                    self._cell = cell
        self._users += 1
        return self._cell

    async def __aexit__(self, *_: object) -> None:
        self._users -= 1
        self._used_at = time.monotonic()

    async def leave(self, after_s: float) -> None:
        """Disconnect from the platform if the cell has been unused for `after_s`."""
        async with self._changing:
            if self._cell is not None and not self._users and time.monotonic() - self._used_at >= after_s:
                cell, self._cell = self._cell, None
                await cell.leave()


class ClientCell:
    def __init__(
        self,
        sockets: Path,
        name: str,
        fence: Fence,
        limits: Limits,
        credentials: Credentials,
        prover: PeerProver | None = None,
        peers: Peers | None = None,
    ) -> None:
        """`prover` authenticates the name; without it the cell is an anonymous client.

        `peers` replaces the default connections.
        """
        self.name = name
        self._credentials = credentials
        self._limits = limits
        self.address = f"client/{name}"
        self.peers = peers or owned(Peers(sockets, prover), Peers.abandon)
        self._is_of_program = peers is not None
        self._fence = fence
        self.gate = ReadyGate(self.peers, lambda: self.placement.membership)
        self._sequence = 0
        # Every message needs a key, because its request is repeated if the broker exits meanwhile.
        self._idempotency_keys = map(f"{secrets.token_hex(8)}-{{}}".format, itertools.count())
        self.orchestrator = OrchestratorClient(self.peers, timeout_s=ASK_TIMEOUT_S)
        self.registry = RegistryClient(self.peers, timeout_s=ASK_TIMEOUT_S)
        self._tasks: list[asyncio.Task[None]] = []

    @cached_property
    def broker(self) -> BrokerClient:
        from .broker import BrokerClient  # Most CLI commands do not need the broker.

        return BrokerClient(self.peers, timeout_s=ASK_TIMEOUT_S)

    async def join(self) -> None:
        payload = await self._join()
        self.placement = Placement(decode(payload))
        self.peers.where = self.placement.node
        self._feed = AuditFeed(
            self.name,
            AuditClient(self.peers, timeout_s=APPEND_WITHIN_S).append,
            time.time,
            self._credentials.salt,
        )
        self._kill_check = KillCheck(self._fence.revision, self._fence.orders)
        self._cell = Cell(
            self.name,
            1,
            types={},
            locator=self.placement,
            transport=PeerTransport(self.peers),
            checkpoints=cast(Checkpoints, None),  # Only agents use checkpoints, and this cell has none.
            audit=self._feed,
            guard=Guard(self._kill_check, [PrincipalCheck(self._credentials, self._kill_check.credential)]),
            clock=time.time,
            rng=random.Random(os.urandom(16)),
            credentials=self._credentials,
            wake=self._wake,
            successors=self._successors,
            limits=self._limits,
        )
        self.live_text, self.current = self._cell.live_text, self._cell.current
        self._cell.start()
        self._endpoint = Endpoint(handlers_of(self) | CellClient.deliver.by(self._cell.receive))
        if not self._is_of_program:
            owned(self._endpoint, Endpoint.abort)
        await self._endpoint.open(self.peers.socket(self.name))
        self._tasks = [asyncio.ensure_future(self._feed.run()), asyncio.ensure_future(self._renew())]

    async def call(
        self,
        target: str,
        capability: str,
        arguments: Mapping[str, Any] | msgspec.Raw,
        timeout_s: float,
        *,
        person: Claims | None = None,
        may: Sequence[str] = (),
        on_progress: Listener | None = None,
        log: LogReader | None = None,
        answers: Mapping[str, Any] | None = None,
        is_exact: bool = False,
        **fields: Any,
    ) -> Any:
        """Call an agent on behalf of `person` (by default the platform's owner), limited to the capabilities in `may`.

        `on_progress` receives the agent's progress, and `log` its log lines. Cancelling the awaiting task cancels the call at
        the agent. `fields` are further fields of the envelope, such as `tenant` and `idempotency_key`. With `is_exact`,
        the answer keeps its marks (`aip/runtime/marks.py`).

        If the agent asks a question, this raises `InputNeeded` with an idempotency key in its details. Repeat the call with
        that key and with `answers`. `ApprovalNeeded` and `Sleeping` carry the key too, and also the `message_id` under which
        the work continues. So does an error that may leave the work half done, but without a `message_id`.
        """
        if self.gate.is_closed:
            timeout_s = await self.gate.admit(timeout_s)
        await self._catch_up(target)
        if person is not None:
            fields["credential"] = self.credential(person, may, timeout_s)
        if answers:
            fields["answers"] = encode_answers(answers)
        if log is not None:
            fields["log_level"] = log.level
        envelope = self._envelope(Kind.CALL, target, capability, arguments, timeout_s, fields)
        try:
            answer = await self._cell.follow(envelope, on_progress, log)
        except InputNeeded as needed:
            needed.details["idempotency_key"] = envelope.idempotency_key or envelope.id
            raise
        except (ApprovalNeeded, Sleeping, EffectInDoubt) as waits:
            return await self._hand_over(envelope, waits, is_exact)
        except AIPError as error:
            raise self._with_cure(envelope, error) from None
        return (codec.decode_exact if is_exact else codec.decode)(answer or codec.NIL)

    def _with_cure(self, call: Envelope, error: AIPError) -> AIPError:
        """Add the call's idempotency key to an error that may leave work half done, since only that key continues the work."""
        is_cut_off = isinstance(error, AgentLost | DeadlineExceeded)
        if self.name.startswith(INNER_CLIENTS) or not (is_cut_off or PARTLY_DONE in error.details):
            return error
        error = copy.copy(error)  # One error may end several calls.
        key = error.details["idempotency_key"] = call.idempotency_key or call.id
        if PARTLY_DONE in error.details:
            cure = "the work may be partly done, so check what it has done before a new call repeats that"
            cure += f", or continue it under the idempotency key {key!r}" if error.retryable else ""
            error.hint = f"{error.hint}; {cure}" if error.hint else cure
            if outside_cause(error):  # Such an error invites a retry, and some clients show no hint.
                error.message += " (the work may be partly done)"
                error.args = (error.message,)
        return error

    async def _hand_over(self, call: Envelope, waits: AIPError, is_exact: bool) -> Any:
        from . import waiting_calls

        # A waiting call normally becomes a durable message, but not if the broker or the bank made it. The broker's call
        # already delivers a durable message. The bank needs the answer itself, in order to charge for the sale.
        if self.name.startswith(INNER_CLIENTS):
            raise waits
        sender = sender_of(person_of(call.credential) or self._credentials.owner)
        answer = await waiting_calls.outcome(self.broker, sender, call, waits)
        return answer if is_exact else codec.unmarked(answer)

    async def stream(
        self,
        target: str,
        capability: str,
        arguments: Mapping[str, Any] | msgspec.Raw,
        timeout_s: float,
        *,
        person: Claims | None = None,
        may: Sequence[str] = (),
        answers: Mapping[str, Any] | bytes | None = None,
        is_exact: bool = False,
        **fields: Any,
    ) -> AsyncGenerator[Any]:
        """Like `call`, but yield the parts of the answer as they arrive. Closing the generator cancels the call.

        `answers` holds the answers to the agent's questions, as a mapping or already encoded.
        """
        timeout_s = await self.gate.admit(timeout_s)
        await self._catch_up(target)
        if person is not None:
            fields["credential"] = self.credential(person, may, timeout_s)
        if answers:
            fields["answers"] = answers if isinstance(answers, bytes) else encode_answers(answers)
        count = chars = 0
        last_move = None
        for move in range(MOVES_MAX + 1):
            envelope = self._envelope(Kind.STREAM, target, capability, arguments, timeout_s, fields)
            envelope = redirected(envelope, last_move)
            try:
                async with aclosing(self._cell.dispatch_stream(envelope)) as parts:
                    async for part in parts:
                        value = (codec.decode_exact if is_exact else codec.decode)(part)
                        count, chars = count + 1, chars + (len(value) if isinstance(value, str) else 0)
                        yield value
                return
            except (ApprovalNeeded, Sleeping, EffectInDoubt) as waits:
                from .waiting_calls import rest

                for value in rest(await self._hand_over(envelope, waits, is_exact), count, chars):
                    yield value
                return
            except InputNeeded as needed:
                needed.details["idempotency_key"] = envelope.idempotency_key or envelope.id
                raise
            except Upgraded as moved:  # This is raised before the first part, so a retry repeats no output.
                if move == MOVES_MAX:
                    raise
                target, last_move = moved.details["address"], moved
            except AIPError as error:
                raise self._with_cure(envelope, error) from None

    def send(self, recipient: str, payload: str | Mapping[str, Any], **fields: Any) -> asyncio.Future[str]:
        """Submit a `new_message`, and return a future for its id."""
        return self.broker.submit(self.new_message(recipient, payload, **fields))

    def new_message(
        self,
        recipient: str,
        payload: str | Mapping[str, Any],
        capability: str = "",
        *,
        by: str,
        person: Claims | None = None,
        may: Sequence[str] = (),
        tenant: str = "",
        budget: str = "",
        key: str = "",
        conversation: str = "",
        id: str = "",
        shares_key: bool = False,
        priority: str = "",
    ) -> NewMessage:
        """Build a message from the person `by`, with the same rights as for `call`. Raises `InvalidPayload`.

        With `shares_key`, the recipient handles the message under `key`, as it would a call.
        """
        sender = sender_of(by)
        credential = self.credential(person, may, ACCEPTED_WITHIN_S) if person else ""
        return Authority(tenant, credential, budget=budget).message(
            sender,
            recipient,
            codec.encode_exact(payload, self._limits),
            capability,
            f"{sender} {key or next(self._idempotency_keys)}",
            priority,
            id=id,
            conversation=conversation,
            given_key=given_key(key) if shares_key else "",
        )

    def credential(self, person: Claims, may: Sequence[str], timeout_s: float) -> str:
        """Issue a credential for `person`, which `may` restricts to some capabilities."""
        claims = msgspec.structs.replace(
            person, epoch=self._kill_check.epoch(), expires_at=end_after(time.time() + timeout_s)
        )
        return self._credentials.issue(claims, [condition(CALL, may)] if may else [])

    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None:
        """Write an entry into the audit log."""
        self._feed.note(kind, subject, detail)

    def _envelope(
        self,
        kind: Kind,
        target: str,
        capability: str,
        arguments: Mapping[str, Any] | msgspec.Raw,
        timeout_s: float,
        fields: Mapping[str, Any],
    ) -> Envelope:
        self._sequence += 1
        return self._cell.request(
            self.address,
            self._sequence,
            target,
            capability,
            arguments,
            kind=kind,
            timeout_s=timeout_s,
            **fields,
        )

    async def _join(self) -> bytes:
        return await self.orchestrator.join.within(TIMEOUT_S)(self.name)

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(RENEW_EVERY_S)
            try:
                adopt(self.placement, self._cell, await self._join())
            except PlatformUnavailable as away:
                await self.end_lost_calls(away)

    async def end_lost_calls(self, away: PlatformUnavailable) -> None:
        """Ping the cells that have calls pending, and fail the calls to any dead cell.

        The orchestrator normally reports dead cells, so this is needed while it is down. Calls that still wait for a cell to
        start fail with `away`.
        """
        router = self._cell.router

        async def check(cell: str) -> None:
            try:
                async with asyncio.timeout(RENEW_EVERY_S):
                    await CellClient(self.peers, cell).ping.once(b"")
            except NotSent, CellLost:
                router.calls.fail_calls_to(cell)
            except TimeoutError, AIPError:
                return  # The cell is alive and may still answer.

        router.give_up(away)
        await asyncio.gather(*map(check, {call.cell for call in router.calls if call.cell}))

    async def _catch_up(self, target: str) -> None:
        """Fetch the current list of cells and agent types if the cached list lacks the type of `target`.

        The orchestrator pushes updates, but they may be late or lost.
        """
        kind = target.partition("/")[0]
        if kind not in self.placement.membership.types and not is_well_known(kind):
            adopt(self.placement, self._cell, await self._join())

    @handles(CellClient.membership)
    async def _membership(self, membership: bytes) -> None:
        adopt(self.placement, self._cell, membership)

    async def _successors(self, agents: list[str]) -> list[str]:
        from .shard import ShardClient  # Most clients never use an address of replaced code.

        return await ShardClient(self.peers).successors(agents)

    async def _wake(self, address: str) -> None:
        """Ask the orchestrator to start the processes that the agent needs."""
        try:
            await self.orchestrator.wake.within(TIMEOUT_S)(address)
        except PlatformUnavailable as away:
            if self.peers.has_platform_ended():
                self._cell.router.give_up(away)

    async def leave(self) -> None:
        for task in self._tasks:
            task.cancel()
        try:
            await self._feed.flush()
        except AIPError:
            # The platform is down, so the unsent audit entries are lost. Record the loss in the feed's `dropped` counter.
            self._feed.dropped += 1
        finally:  # This also runs if the client has timed out.
            await self._endpoint.close()
            await self._cell.stop()
            self.peers.close()
