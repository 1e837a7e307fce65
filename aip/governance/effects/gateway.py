"""The effect gateway, which performs each effect in a fixed order of steps. Its dependencies are passed in as arguments.

    step      action                                                                 outcome if the effect stops here
    stamp     verify the cell's MAC on the request, which must be fresh and unused   refused; only the refusal is recorded
    request   validate the request for its connector, and describe it for people     refused
    fence     check the kill orders on the work and on the connector's name          refused
    grant     check that the plan grants this agent the connector                    refused
    policy    ask for a decision on the described request                            refused, also if there is no decision
    room      check the connector's rate limit, and wait for a slot                  refused, retryable
    intent    fsync "about to begin" to the ledger, the durable record of effects    refused, the earlier result, or in doubt
    audit     fsync `effect.begun` to the audit log; nothing happens without it      failed
    prepare   do all reversible work, which the receiver may notice                  failed
    commit    check the kill orders and make the irreversible call, in one step      failed, if a kill order applies
    outcome   wait for the result                                                    done, failed, or in doubt
    record    fsync the outcome to the ledger, and write its audit entry             in doubt if it could not be recorded

"Failed" means that nothing happened, so the same idempotency key may be tried again. "In doubt" means that the outcome is
unknown. The step `intent` passes only if the key is new and the request comes from the agent's current instance (incarnation).
Earlier steps leave no trace in the ledger. A connector can be configured to queue effects while their receiver is unavailable
(`store_and_forward.py`).

**The commit step** never waits or yields. It reads the revision counter of the kill orders, checks the orders, and reads the
counter again. If the counter changed, the step starts over. Otherwise the connector's call follows immediately. A new kill
order may arrive at any point:

    the order is issued         result
    before the second read      nothing is committed
    before the call returns     the effect happens, and its audit entry has the flag `raced`
    after the call returns      the effect came before the order

The second case has a window of a few microseconds, or longer if the kernel suspends this process. The issuer of an order can
wait for that window to close (`commit_barrier.py`). `aip kill` waits in this way, so nothing is committed after that command
returns.

An HTTP status is a result, except that 408 or 5xx leaves a write in doubt. These end in an outage (`runtime/outages.py`):

    no connection, or HTTP 429                               `Outage`
    HTTP 503 or a time-out, for a read                       `Outage`
    the same for a write with `repeat_in_doubt`              `Unanswered`, while the record stays open and its doubt hidden

**At most once.** `runtime/state/effect_table.py` decides whether a request acts, gets the recorded result, is refused or is in
doubt. A connector whose receiver deduplicates (`repeat_in_doubt`) counts as idempotent there. The policy looks the record up
before it would ask for an approval or count a sum.

Nothing is guaranteed for a process that bypasses this gateway.

Source: Kleppmann, "How to do distributed locking" (2016), for fencing tokens.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Protocol

import msgspec

from ...base.shield import shield
from ...errors import (
    SERVICE_CHARS_MAX,
    AIPError,
    DeadlineExceeded,
    Denied,
    EffectInDoubt,
    InvalidPayload,
    NotFound,
    Outage,
    PlatformUnavailable,
    Refused,
    from_record,
    to_record,
)
from ...runtime import codec
from ...runtime.backoff import ASKED_S_MAX, asked_in, retry_after_s
from ...runtime.envelope import OWN, Envelope, work_ids
from ...runtime.guard.checks import Recall, action_of
from ...runtime.guard.credential import person_of
from ...runtime.ports import ANY_REQUEST, EffectGrant, EffectRequest
from ...runtime.running_effects import Try
from ...runtime.state import effect_table
from ...runtime.state.doubt import OTHER_REQUEST, VERIFIED, is_running, report, work_in
from ...runtime.state.effect_table import ENDINGS, Outcome, Record, State
from ...runtime.state.shared_keys import BUSINESS, unmarked
from ...runtime.unknown_outcome import UNKNOWN
from .connector import (
    Connector,
    ConnectorBusy,
    ConnectorLimits,
    Dated,
    EffectFailed,
    Personal,
    Prepared,
    Unanswered,
    one_line,
)
from .request_auth import Stamp, StampVerifier, request_digest
from .store_and_forward import ATTEMPT_SHARE, KEPT, Keeper, Keeping, KeptEffect, NotTaken, key_reused
from .vault import Vault

# The size limit of an effect's request, the same as for any message (`payload_bytes_max`). Larger data belongs in an artifact.
REQUEST_BYTES_MAX = 8 * 2**20
RESULT_BYTES_MAX = 8 * 2**20  # The size limit of a result, which is journaled and returned in one piece.
# An effect's receiver may go down while the effect waits for a concurrency slot. After a wait this long, the gateway asks the
# broker again whether the receiver is down.
ASK_AGAIN_S = 0.5
NO_ANSWER = "no answer in time"
# A commit rereads the kill orders if they change during its check. After this many rereads in a row, the effect is refused.
COMMIT_TRIES_MAX = 16


class Step(StrEnum):
    STAMP = "stamp"
    REQUEST = "request"
    FENCE = "fence"
    GRANT = "grant"
    POLICY = "policy"
    ROOM = "room"
    INTENT = "intent"
    AUDIT = "audit"
    PREPARE = "prepare"
    COMMIT = "commit"
    OUTCOME = "outcome"
    RECORD = "record"


BEFORE_RECORD = frozenset(
    {Step.STAMP, Step.REQUEST, Step.FENCE, Step.GRANT, Step.POLICY, Step.ROOM, Step.INTENT}
)


@dataclass(frozen=True, slots=True)
class Proposal:
    """An effect as it is presented to the policy. `description` is shown to a person who is asked for approval."""

    connector: str
    kind: str
    request: Any
    description: str
    key: str
    stamp: Stamp
    # The persons who already approved the effect, if it is being resent from the retry queue.
    approved: tuple[str, ...] | None = None
    wish: Any = None  # The request as the connector has validated it.
    # Returns whether the effect's record answers the request. The gateway then never acts, so it needs no approval and no sum.
    is_answered: Callable[[], Awaitable[bool]] | None = None


@dataclass(frozen=True, slots=True)
class Ruling:
    """The policy's decision on an effect.

    `obligations` are conditions that the policy attached and that are still unmet. The gateway cannot meet them, so it refuses
    an effect that has any.
    """

    allow: bool
    reasons: tuple[str, ...] = ()
    revision: str = ""
    id: str = ""
    obligations: tuple[Mapping[str, Any], ...] = ()
    # Audit log fields with the policy revision and decision id from an external Open Policy Agent server. It is empty if no
    # such server took part.
    elsewhere: Mapping[str, str] = field(default_factory=dict)
    approved: tuple[str, ...] = ()  # The persons who have approved the effect.
    # The audit log fields that identify the approvals used.
    used: Mapping[str, Any] = field(default_factory=dict)
    counted: Recall | None = None  # The effect's part in the running totals of rules.

    def named(self) -> dict[str, Any]:
        """Return the audit log fields that identify this policy decision and the approvals that it used."""
        return {"policy": self.revision, "decision": self.id, **self.elsewhere, **self.used}


_UNDECIDED = Ruling(False)


class Grants(Protocol):
    async def check(self, stamp: Stamp) -> None:
        """Raise `NotGranted` unless the plan grants the agent this connector (`request_auth.py`)."""


class Policy(Protocol):
    async def rule(self, proposal: Proposal) -> Ruling: ...


class Ledger(Protocol):
    """The durable record of which effects began and how they ended, by agent and idempotency key.

    `begin_effect` raises `Fenced` if `cell` does not host the agent.
    """

    def begin_effect(
        self, agent: str, incarnation: int, key: str, idempotent: bool, cell: str, request: EffectRequest
    ) -> Awaitable[EffectGrant]: ...
    def find_effect(self, agent: str, incarnation: int, key: str) -> Awaitable[EffectGrant]: ...
    def end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> Awaitable[None]: ...


class Audit(Protocol):
    def note(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None: ...
    async def record(self, kind: str, subject: str, detail: Mapping[str, Any]) -> None: ...


class Fence(Protocol):
    def revision(self) -> int: ...
    def against(self, envelope: Envelope, now: float) -> AIPError | None: ...


@dataclass(slots=True)
class _Effect:
    """The state of one effect as it passes through the gateway's steps."""

    stamp: Stamp
    request: bytes
    envelope: Envelope
    step: Step = Step.STAMP
    connector: Connector | None = None
    plain: Any = None  # The request, decoded.
    wish: Any = None  # The request as the connector's own model.
    description: str = ""
    ruling: Ruling = _UNDECIDED
    asked: EffectRequest = ANY_REQUEST  # The request as the ledger knows it.
    answer: Record | None = None  # The record that answers the request, if the policy has found one.
    keep_s: float = 0.0  # How long the effect may be kept for retries.
    kept: bool = False
    committed: bool = False
    keeps_amounts: bool = False  # Whether the effect may have acted, and so stays in the sums of rules.
    is_other: bool = False  # Whether a try with another request is in doubt under the effect's key.
    raced: bool = False
    revision: int = 0
    begun_by: str = ""  # The version of the agent that began the effect, if that was before an upgrade.
    time: asyncio.Timeout | None = None
    why_unknown: str = "it was cancelled"
    is_unanswered: bool = False  # Whether its receiver has answered 503, or not in time.
    asked_s: float | None = None  # The receiver's `Retry-After`.

    def outage(self, why: str, hint: str = "") -> Outage:
        return Outage(self.stamp.connector[:SERVICE_CHARS_MAX], why, retry_after_s=self.asked_s, hint=hint)

    @property
    def only_reads(self) -> bool:
        """Whether the request changes nothing. One under a business key counts as a write, whatever its method."""
        connector: object = self.connector
        is_read = isinstance(connector, Keeping) and not connector.keeps(self.wish)
        return is_read and BUSINESS not in self.stamp.key

    @property
    def retried_by(self) -> str:
        """The work that repeats the effect after a crash, or looks it up, without a person; "" if there is none."""
        labels = dict(self.stamp.labels)
        repeats = self.keep_s or (self.connector and self.connector.config.repeat_in_doubt)
        return work_in(labels) if repeats or VERIFIED in labels else ""

    @property
    def ledger_key(self) -> str:
        return f"{self.stamp.connector}:{self.stamp.key}"

    def refusal(self, fence: Fence, now: float) -> AIPError | None:
        """Return the refusal of a kill order on the agent's work, or on the effect under any name that a rule has for it."""
        agent, name = self.stamp.agent, self.stamp.connector
        action = action_of(getattr(self.wish, "__dict__", self.wish))
        domains = name, f"effects.{name}", self.connector.kind if self.connector else name
        named = (
            msgspec.structs.replace(
                self.envelope, sender=agent, recipient=OWN, capability=f"{domain}.{action}".rstrip(".")
            )
            for domain in domains
        )
        return next(filter(None, (fence.against(message, now) for message in (self.envelope, *named))), None)

    def person(self) -> dict[str, str]:
        """Return the audit log field `person`, which names the person for whom the agent acts.

        The dict is empty if that person is the platform's owner. It is also empty until the request's signature (stamp) is
        verified.
        """
        person = person_of(self.stamp.credential) if self.step is not Step.STAMP else ""
        return {"person": person} if person else {}


_encode = msgspec.msgpack.Encoder().encode
_request = msgspec.msgpack.Decoder()


class Gateway:
    """Performs effects through connectors. An instance belongs to one event loop."""

    def __init__(
        self,
        connectors: Mapping[str, Connector],
        *,
        stamps: StampVerifier,
        grants: Grants,
        policy: Policy,
        fence: Fence,
        ledger: Ledger,
        audit: Audit,
        vault: Vault,
        clock: Callable[[], float],
        step: Callable[[], AbstractContextManager[None]] = nullcontext,
        keeper: Keeper | None = None,
        ledger_of_kept: Ledger | None = None,
    ) -> None:
        """Create a gateway.

        `keeper` queues undeliverable effects at the broker for retries. Without a `keeper`, no effect is queued.

        `ledger` durably records the start and outcome of each effect. `ledger_of_kept` writes to the same store, but does not
        wait for the disk. It is used for effects that may be queued, since the broker already stores a queued effect durably.
        """
        self._stamps = stamps
        self._grants = grants
        self._policy = policy
        self._fence = fence
        self._ledger = ledger
        self._audit = audit
        self._vault = vault
        self._clock = clock
        self._step = step
        self._keeper = keeper
        self._ledger_of_kept = ledger_of_kept or ledger
        self._connectors: Mapping[str, Connector] = {}
        self._limits: dict[str, ConnectorLimits] = {}
        # The connectors that keep undeliverable effects, each with its retention time.
        self._keeping: dict[str, tuple[Keeping, float]] = {}
        self.under_way = 0
        self.replace(connectors)

    def replace(self, connectors: Mapping[str, Connector]) -> None:
        """Replace the connectors. Effects in progress finish with the connectors that they started with."""
        now = self._clock()
        limits = {}
        for name, connector in connectors.items():
            config, before = connector.config, self._connectors.get(name)
            if before is not None and before.config == config:
                limits[name] = self._limits[name]
            else:
                limits[name] = ConnectorLimits(name, config.concurrency, config.rate_per_s, config.burst, now)
        self._connectors, self._limits = dict(connectors), limits
        # This is computed once, since `isinstance` with a protocol is slower than checking a request.
        self._keeping = {
            name: (connector, connector.config.keep_s)
            for name, connector in connectors.items()
            if self._keeper and connector.config.keep_s and isinstance(connector, Keeping)
        }

    async def perform(self, stamp: Stamp, request: bytes) -> Any:
        """Perform an effect and return its result as a plain value. The module docstring lists how each step can fail."""
        effect = _Effect(stamp, request, stamp.as_envelope())
        (running := Try(effect.ledger_key)).begin()
        try:
            try:
                return await self._counted(self._perform(effect))
            finally:
                running.end()
        except EffectInDoubt:
            raise self._redacted(await self._report(effect)) from None
        except asyncio.CancelledError:
            if effect.committed and effect.step is not Step.RECORD:
                await shield(self._report(effect))
            raise

    async def send_kept(self, kept: KeptEffect, credential: str) -> None:
        """Try to deliver an effect queued for retries, after checking the kill orders, the policy and the connector's rules
        again.

        A retryable error such as `NotTaken` means that the effect must stay queued. Any other error refuses it permanently.
        """
        stamp = msgspec.structs.replace(kept.stamp, credential=credential)
        effect = _Effect(stamp, bytes(kept.request), stamp.as_envelope(), keep_s=kept.keep_s, kept=True)
        await self._counted(self._send_kept(effect, kept))

    async def _counted(self, work: Awaitable[Any]) -> Any:
        """Await an effect, counting it as in progress meanwhile, and redact secrets from its outcome."""
        self.under_way += 1
        try:
            return self._vault.redact(await work)
        except AIPError as error:
            raise self._redacted(error) from None
        finally:
            self.under_way -= 1

    async def describe(self, connector: str, request: Any) -> str:
        """Describe an effect for people without performing it. Raises the connector's error if it would refuse the request."""
        target = self._find(connector)
        return str(self._vault.redact(one_line(target.describe(target.check(request)))))

    # The steps ------------------------------------------------------------------------------------------------------

    async def _perform(self, effect: _Effect) -> Any:
        try:
            connector = self._admit(effect)
            left_s = min(effect.stamp.deadline - self._clock(), connector.config.timeout_s)
            async with asyncio.timeout(left_s) as effect.time:
                effect.step = Step.GRANT
                await self._grants.check(effect.stamp)
                await self._rule(effect, connector)
                effect.step = Step.ROOM
                # If the connector can queue effects for retries, do not take a concurrency slot yet. Such an effect needs a
                # slot only while it is being sent.
                if effect.keep_s or effect.answer:
                    return await self._once(effect, connector)
                async with self._slot(effect):
                    return await self._once(effect, connector)
        except AIPError as error:
            if effect.step in BEFORE_RECORD:
                decided = effect.ruling.named() if effect.ruling.id else {}
                self._note(effect, "effect.refused", code=error.code, why=error.message, **decided)
            raise
        except TimeoutError:
            if effect.committed and effect.only_reads:
                raise effect.outage(NO_ANSWER) from None
            if effect.committed:
                effect.is_unanswered = True
                raise self._doubt(effect, "its time ended") from None
            raise DeadlineExceeded(
                f"the effect was not done: its time ran out at step {effect.step.value}"
            ) from None
        finally:
            if effect.ruling.counted is not None and not effect.keeps_amounts:
                await effect.ruling.counted.failed(waits=False, has_acted=False)

    def _admit(self, effect: _Effect) -> Connector:
        """Run the checks that need no other process: the request's signature (stamp), its content, and the kill orders."""
        stamp = effect.stamp
        if len(effect.request) > REQUEST_BYTES_MAX:
            raise InvalidPayload(f"a request of {len(effect.request)} bytes exceeds {REQUEST_BYTES_MAX}")
        self._stamps.verify(stamp, effect.request, self._clock())
        return self._check(effect)

    def _check(self, effect: _Effect) -> Connector:
        """Validate the effect's request, and return its connector.

        Raises if a kill order applies or too many effects are waiting.
        """
        stamp = effect.stamp
        effect.step = Step.REQUEST
        connector = effect.connector = self._find(stamp.connector)
        effect.plain, asked = _decode(effect.request), EffectRequest(request_digest(effect.request))
        effect.asked = effect_table.asked_by(
            asked, stamp.key, stamp.credential, dict(stamp.labels).get("offer", "")
        )
        effect.wish = connector.check(effect.plain)
        effect.description = str(self._vault.redact(one_line(connector.describe(effect.wish))))
        keeping, keep_s = self._keeping.get(stamp.connector, (None, 0.0))
        if keeping is not None and keeping.keeps(effect.wish):
            effect.keep_s = keep_s
        effect.step = Step.FENCE
        if (refusal := effect.refusal(self._fence, self._clock())) is not None:
            raise refusal
        effect.step = Step.ROOM
        # Refuse now if too many effects wait for this connector, which saves the costly policy decision.
        self._limits[stamp.connector].refuse_full()
        return connector

    async def _rule(
        self, effect: _Effect, connector: Connector, approved: tuple[str, ...] | None = None
    ) -> None:
        effect.step = Step.POLICY
        stamp = effect.stamp
        proposal = Proposal(
            stamp.connector,
            connector.kind,
            effect.plain,
            effect.description,
            stamp.key,
            stamp,
            approved,
            effect.wish,
            None if effect.kept else functools.partial(self._is_answered, effect),
        )
        try:
            ruling = effect.ruling = await self._policy.rule(proposal)
        except AIPError:
            raise
        except Exception as error:  # noqa: BLE001 - an engine that fails has not allowed anything
            raise Denied(f"policy could not decide on {effect.description}: {_reason(error)}") from None
        if not ruling.allow:
            reasons = "; ".join(ruling.reasons) or "no rule allows it"
            raise Denied(
                f"policy denies: {effect.description}: {reasons}",
                revision=ruling.revision,
                decision=ruling.id,
            )
        if ruling.obligations:
            names = sorted({str(obligation.get("kind", obligation)) for obligation in ruling.obligations})
            raise Denied(
                f"policy allows {effect.description} under obligations that the effect gateway cannot meet: {', '.join(names)}",
                decision=ruling.id,
            )

    def _slot(self, effect: _Effect) -> AbstractAsyncContextManager[None]:
        """Return a context manager that counts the effect against its connector's concurrency limit. Raises `ConnectorBusy`."""
        return self._limits[effect.stamp.connector].slot(self._clock())

    async def _is_answered(self, effect: _Effect) -> bool:
        stamp = effect.stamp
        grant = await self._ledger.find_effect(stamp.agent, stamp.incarnation, effect.ledger_key)
        record = effect_table.read(grant, is_of_connector=True)
        effect.answer = record if effect_table.decide(record, effect.asked).is_final else None
        return effect.answer is not None

    async def _once(self, effect: _Effect, connector: Connector) -> Any:
        effect.step = Step.INTENT
        record = effect.answer or effect_table.read(
            await self._intend(effect, connector), is_of_connector=True
        )
        match effect_table.decide(record, effect.asked).step:
            case effect_table.Step.REPLAY:
                return _decode(record.result)
            case effect_table.Step.REFUSE:
                raise effect_table.foreign(record, effect.asked, effect.stamp.connector) or key_reused(
                    effect.stamp
                )
            case effect_table.Step.DOUBT:
                effect.keeps_amounts = True
                effect.is_other = record.request.arguments not in (b"", effect.asked.arguments)
                raise self._doubt(effect, "an earlier attempt did not end")
        effect.begun_by, effect.keeps_amounts = record.begun_by, True
        try:
            if effect.keep_s:
                result = await self._deliver_or_keep(effect, connector)
            else:
                result = self._settled(effect, connector, await self._commit_recorded(effect, connector))
        except BaseException as error:  # noqa: BLE001 - a cancellation, too, ends an effect one way or the other
            raise await self._record_error(effect, error) from None
        return await self._record_result(effect, result)

    def _settled(self, effect: _Effect, connector: Connector, answer: Any) -> Any:
        """Return a receiver's answer, unless its HTTP status says that a write was not taken, or leaves that open."""
        status = answer.get("status") if isinstance(answer, dict) else None
        if (
            not isinstance(status, int)
            or (outcome := effect_table.outcome_of_status(status)) is Outcome.RETURNED
        ):
            return answer
        if not isinstance(connector, Keeping) or (effect.only_reads and status not in (429, 503)):
            return answer
        effect.asked_s = self._not_taken(answer).details["retry_after_s"]
        if outcome is Outcome.UNKNOWN and not effect.only_reads:
            effect.is_unanswered = status == 503
            raise EffectInDoubt(f"the receiver answered {status}")
        raise effect.outage(f"the receiver answered {status}")

    def _not_taken(self, answer: Any) -> NotTaken:
        asked_s = retry_after_s(answer.get("headers", {}).get("retry-after"), self._clock())
        return NotTaken(
            f"not accepted for now: the receiver answered {answer['status']}",
            away=False,
            retry_after_s=asked_s,
        )

    async def _intend(self, effect: _Effect, connector: Connector) -> EffectGrant:
        """Record that the effect is about to begin, in the durable record of effects (the ledger).

        If the effect times out during this write, it is also recorded as ended without a result. Otherwise its outcome would
        look unknown, although it never began.
        """
        ledger, repeat = self._ledger, connector.config.repeat_in_doubt
        if effect.keep_s:
            ledger, repeat = self._ledger_of_kept, True
        written = asyncio.ensure_future(self._begin(effect, ledger, repeat))
        try:
            return await shield(written)
        except asyncio.CancelledError:
            grant = await written
            if grant.status == "go":
                await shield(self._end(effect, Outcome.FAILED))
            raise

    @staticmethod
    def _begin(effect: _Effect, ledger: Ledger, repeat: bool) -> Awaitable[EffectGrant]:
        stamp, key = effect.stamp, effect.ledger_key
        return ledger.begin_effect(stamp.agent, stamp.incarnation, key, repeat, stamp.cell, effect.asked)

    async def _commit_recorded(self, effect: _Effect, connector: Connector) -> Any:
        """Log the effect's start, prepare and commit the effect, and return its result.

        The ledger must already show it as begun.
        """
        if not effect.kept:
            await self._record_begun(effect)
        effect.step = Step.PREPARE
        if isinstance(connector, Personal):
            connector = connector.on_behalf(effect.envelope)
        elif isinstance(connector, Dated):
            connector = connector.asked_at(effect.stamp.at)
        prepared = await connector.prepare(effect.wish, self._outer_key(effect), self._clock())
        try:
            # A retry of a queued effect logs `effect.begun` only after it has connected to the receiver. Otherwise a day of
            # failed connection attempts would flood the audit log.
            if effect.kept:
                await self._record_begun(effect)
            self._commit(effect, prepared)
            effect.step = Step.OUTCOME
            return await prepared.result()
        finally:
            await prepared.discard()

    async def _record_begun(self, effect: _Effect) -> None:
        effect.step = Step.AUDIT
        begun = self._audit.record("effect.begun", effect.stamp.agent, self._detail(effect))
        # If the connector can queue effects, the effect's start was stored without waiting for the disk. The effect is now
        # being sent instead of queued, so store its start durably first.
        if effect.keep_s and not effect.kept:
            await asyncio.gather(begun, self._begin(effect, self._ledger, repeat=True))
        else:
            await begun

    def _commit(self, effect: _Effect, prepared: Prepared) -> None:
        """Check the kill orders and commit in one step, without yielding to the event loop."""
        effect.step = Step.COMMIT
        with self._step():
            for _ in range(COMMIT_TRIES_MAX):
                revision = self._fence.revision()
                if (refusal := effect.refusal(self._fence, self._clock())) is not None:
                    raise refusal
                if self._fence.revision() == revision:
                    break
            else:
                raise PlatformUnavailable(
                    "the effect was not done: kill orders were issued faster than they could be read"
                )
            effect.revision = revision
            effect.committed = True
            prepared.commit()
            effect.raced = self._fence.revision() != revision

    # Effects that are kept (`store_and_forward.py`) -----------------------------------------------------------------------------

    async def _deliver_or_keep(self, effect: _Effect, connector: Connector) -> Any:
        """Try to deliver the effect and return the receiver's answer. If that fails, queue it at the broker and return `KEPT`."""
        assert self._keeper is not None
        effect.step = Step.AUDIT
        kept = KeptEffect(
            says=effect.description,
            request=msgspec.Raw(effect.request),
            key=self._outer_key(effect),
            keep_s=effect.keep_s,
            approved=effect.ruling.approved,
            stamp=msgspec.structs.replace(effect.stamp, mac=b"", credential=""),
        )
        queued, why = (kept, effect.stamp.credential), "others wait"
        if not await self._keeper.keep_behind(*queued):
            away, began = False, self._clock()
            left_s = min(effect.stamp.deadline - began, connector.config.timeout_s)
            try:
                async with asyncio.timeout(ATTEMPT_SHARE * left_s), self._slot(effect):
                    # The receiver may have gone down during a long wait for a concurrency slot. So ask the broker again, which
                    # then queues the effect without a delivery attempt.
                    if self._clock() - began < ASK_AGAIN_S or not await self._keeper.keep_behind(*queued):
                        return await self._deliver(effect, connector)
            except NotTaken as error:
                why, away = error.message, error.details["away"]
                if asked_s := min(asked_in(error.details), ASKED_S_MAX):
                    queued = msgspec.structs.replace(kept, not_before=self._clock() + asked_s), queued[1]
            except ConnectorBusy as error:
                why = error.message
            except TimeoutError:
                why, away = NO_ANSWER, effect.step is not Step.AUDIT
            await self._keeper.keep(*queued, str(self._vault.redact(why)) if away else "")
        effect.kept = True
        self._note(effect, "effect.kept", why=why)
        return KEPT

    async def _deliver(self, effect: _Effect, connector: Connector) -> Any:
        """Deliver the effect and return the receiver's answer. Raises `NotTaken` if a retry may help, or else the final error."""
        try:
            answer = await self._commit_recorded(effect, connector)
        except TimeoutError, NotTaken:
            raise
        except Exception as error:
            # A non-retryable `AIPError` is final, except in the step `prepare`. There, even the refusal of a private address
            # leads to a retry. While the network is down, some routers answer all DNS queries with their own private address.
            is_final = isinstance(error, AIPError) and not (
                isinstance(error, EffectFailed) and error.retryable
            )
            if is_final and effect.step is not Step.PREPARE:
                raise
            raise NotTaken(_reason(error), away=True) from None
        if isinstance(connector, Keeping) and not connector.takes(answer):
            raise self._not_taken(answer)
        return answer

    async def _send_kept(self, effect: _Effect, kept: KeptEffect) -> None:
        try:
            self._stamps.refuse_void(effect.stamp)
            if effect.stamp.connector not in self._connectors:
                raise NotTaken(
                    "the queued effect cannot be sent: effects.yaml does not have the connector any more",
                    away=True,
                )
            connector = self._check(effect)
            async with asyncio.timeout(connector.config.timeout_s):
                await self._rule(effect, connector, kept.approved)
                async with self._slot(effect):
                    await self._deliver(effect, connector)
        except TimeoutError:
            self._note_kept(effect, error := NotTaken(NO_ANSWER, away=True))
            raise error from None
        except AIPError as error:
            self._note_kept(effect, error)
            raise
        self._note(effect, "effect.done", raced=effect.raced)

    def _note_kept(self, effect: _Effect, error: AIPError) -> None:
        """Write an audit entry for a failed retry of a queued effect.

        Nothing is written if the error is temporary and occurred before sending began.
        """
        if effect.step in (Step.COMMIT, Step.OUTCOME) or not error.retryable:
            kind = "effect.refused" if isinstance(error, Refused) else "effect.failed"
            self._note(effect, kind, why=error.message, code=error.code)

    # Records and errors -----------------------------------------------------------------------------------------------

    async def _record_result(self, effect: _Effect, result: Any) -> Any:
        """Make the result durable before it is returned."""
        effect.step = Step.RECORD
        if effect.time is not None and not effect.time.expired():
            # The effect finished in time, so the deadline must not interrupt recording its result.
            effect.time.reschedule(None)
        result = self._vault.redact(result)
        data = _encode(result)
        try:
            if len(data) > RESULT_BYTES_MAX:
                raise InvalidPayload(
                    f"the result of {len(data)} bytes exceeds {RESULT_BYTES_MAX} bytes, the limit for an effect"
                )
            ended = self._end(effect, Outcome.RETURNED, data)
            # The broker has stored a queued effect durably, and would recognise a repeat. So there is no need to wait until the
            # gateway's own record reaches the disk.
            if effect.kept:
                ended.add_done_callback(self._recorded)
                return result
            await shield(ended)
        except AIPError as error:
            why = f"it was done, and that could not be recorded: {error.message}"
            self._note(effect, ENDINGS[Outcome.UNKNOWN].audited_as, why=why)
            raise self._doubt(effect, why) from None
        self._note(effect, ENDINGS[Outcome.RETURNED].audited_as, raced=effect.raced)
        return result

    def _recorded(self, ended: asyncio.Future[None]) -> None:
        if not ended.cancelled() and (error := ended.exception()) is not None:
            self._audit.note("effect.unrecorded", "", {"why": _reason(error)})

    async def _record_error(self, effect: _Effect, error: BaseException) -> BaseException:
        """Record that a started effect ended with `error`, and return the exception to raise to the caller."""
        why = _reason(error)
        outcome = Outcome.REFUSED if isinstance(error, Refused) else Outcome.FAILED
        is_late_read = effect.only_reads and effect.time is not None and effect.time.expired()
        if effect.committed and not (isinstance(error, EffectFailed) or is_late_read):
            outcome = Outcome.UNKNOWN
        elif isinstance(error, EffectFailed) and BUSINESS in effect.stamp.key and "status" in error.details:
            # Another platform knows a retry by its agent, but the next holder of a business key may be any agent.
            is_open = effect_table.outcome_of_status(error.details["status"]) is Outcome.UNKNOWN
            outcome = Outcome.UNKNOWN if is_open else outcome
            effect.is_unanswered = error.details["status"] == 503
        if (ending := ENDINGS[outcome]).state is State.OPEN:
            self._note(effect, ending.audited_as, why=why, raced=effect.raced)
            return self._doubt(effect, why) if isinstance(error, Exception) else error
        self._note(effect, ending.audited_as, why=why, code=getattr(error, "code", ""))
        effect.keeps_amounts = False
        try:
            await shield(self._end(effect, outcome))
        except AIPError as lost:
            # The effect did not happen, but that could not be stored. Its record still says "begun", so its outcome counts as
            # unknown, which is the safe assumption.
            self._note(effect, "effect.unrecorded", why=lost.message)
        if isinstance(error, EffectFailed) and _is_away(effect, error):
            return effect.outage(error.message, error.hint)
        if isinstance(error, AIPError) or not isinstance(error, Exception):
            return error
        return EffectFailed(f"{effect.description}: {why}", step=effect.step.value)

    def _end(self, effect: _Effect, outcome: Outcome, result: bytes = codec.NIL) -> asyncio.Future[None]:
        """Start recording the effect's outcome in the ledger.

        Await the returned future with `shield`, so that cancelling the caller does not cancel the write.
        """
        stamp, ledger = effect.stamp, self._ledger_of_kept if effect.kept else self._ledger
        stored = effect_table.ended(effect.asked, outcome, result)
        return asyncio.ensure_future(
            ledger.end_effect(stamp.agent, stamp.incarnation, effect.ledger_key, stored)
        )

    @staticmethod
    def _doubt(effect: _Effect, why: str) -> EffectInDoubt:
        effect.why_unknown = why
        return EffectInDoubt(f"effect {effect.ledger_key!r} was begun and its outcome is not known: {why}")

    async def _report(self, effect: _Effect) -> AIPError:
        stamp, labels = effect.stamp, dict(effect.stamp.labels)
        may_repeat = effect.connector is not None and effect.connector.config.repeat_in_doubt
        waits = bool(effect.is_unanswered and may_repeat and work_in(labels))
        # An earlier try may still be under way here, and then reports its own end.
        has_ended = effect.committed or not is_running(effect.ledger_key)
        doubt = effect_table.new_doubt(
            f"{stamp.cell} {stamp.generation} {stamp.nonce} {stamp.at}",
            stamp.agent,
            effect.ledger_key,
            stamp.connector,
            stamp.at,
            str(self._vault.redact(effect.why_unknown)),
            run=stamp.run,
            project=stamp.tenant,
            person=person_of(stamp.credential),
            says="" if effect.is_other else effect.description,
            work=work_in(labels),
            is_retried=waits or bool(VERIFIED in labels and work_in(labels)),
            process="effects" * has_ended,
            ended_at=self._clock() * has_ended,
        )
        error = await report(self._ledger, doubt, is_audited=effect.committed)
        if waits:
            (outage := effect.outage(doubt.why)).details[UNKNOWN] = True
            return Unanswered(outage.message, **outage.details)
        error.details |= {OTHER_REQUEST: True} if effect.is_other else {}
        return error

    def _find(self, name: str) -> Connector:
        connector = self._connectors.get(name)
        if connector is None:
            names = ", ".join(sorted(self._connectors)) or "none"
            raise NotFound(f"there is no connector {name!r}", hint=f"effects.yaml has: {names}")
        return connector

    @staticmethod
    def _outer_key(effect: _Effect) -> str:
        """Return the idempotency key for the receiver.

        It is an opaque hash, stable across attempts and distinct for each agent.
        """
        named = f"{effect.begun_by or effect.stamp.agent}\x00{unmarked(effect.ledger_key)}".encode()
        return request_digest(named).hex()

    def _detail(self, effect: _Effect) -> dict[str, Any]:
        stamp = effect.stamp
        return {
            **({"retried_by": effect.retried_by} if effect.retried_by else {}),
            "effect": stamp.connector,
            "kind": effect.connector.kind if effect.connector else "",
            "key": effect.ledger_key,
            "run": stamp.run,
            "says": effect.description,
            "request": effect.asked.arguments.hex(),
            "cell": f"{stamp.cell}#{stamp.generation}",
            "incarnation": stamp.incarnation,
            "envelope": stamp.envelope,
            **({"work": list(work)} if (work := work_ids(stamp.labels, stamp.run)) else {}),
            **effect.person(),
            **effect.ruling.named(),
        }

    def _note(self, effect: _Effect, kind: str, **more: Any) -> None:
        stamp = effect.stamp
        # Readers of the audit log match an effect's start and end by the field `key`. An effect that never began must not
        # match, so its key goes in the field `asked`.
        key = "asked" if effect.step in BEFORE_RECORD and not effect.kept else "key"
        detail = {"effect": stamp.connector, key: effect.ledger_key, "run": stamp.run}
        if effect.committed:
            detail["fence"] = str(effect.revision)
        event = {**detail, **effect.person(), "step": effect.step.value, **more}
        self._audit.note(kind, stamp.agent, self._vault.redact(event))

    def _redacted(self, error: AIPError) -> AIPError:
        """Return the error with secrets redacted, since an external system may echo a secret in its error text."""
        record = to_record(error)
        hidden = msgspec.structs.replace(
            record, message=self._vault.redact(record.message), details=self._vault.redact(record.details)
        )
        return error if hidden == record else from_record(hidden)


def _is_away(effect: _Effect, error: EffectFailed) -> bool:
    """Return whether a connector's own error shows an outage. That of another platform has the HTTP status."""
    status, may_repeat = (
        error.details.get("status"),
        effect.connector and effect.connector.config.repeat_in_doubt,
    )
    return bool(error.details.get("is_unreachable") or status == 429 or (status == 503 and may_repeat))


def _decode(request: bytes) -> Any:
    try:
        return _request.decode(request)
    except msgspec.DecodeError as error:
        raise InvalidPayload(f"the request is not MessagePack: {error}") from None


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError | asyncio.CancelledError):
        return "its time ended, or it was cancelled"
    return error.message if isinstance(error, AIPError) else f"{type(error).__name__}: {error}"[:2_000]
