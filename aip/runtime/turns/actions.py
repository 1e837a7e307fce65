"""The actions of an agent: calls, messages, checkpoints, effects and spending. `Context` is their public interface."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import re
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, aclosing, nullcontext, suppress
from datetime import UTC, datetime
from typing import Any, cast

import msgspec

from ...agent import Context, Principal, turn_of
from ...agent.verify import take_look_up
from ...base.ids import (
    ACROSS_RUNS,
    base_type,
    check_address,
    is_channel,
    is_standing,
    is_well_known,
    key_as_written,
    levels_below,
    plain_type,
    type_name,
    type_of,
)
from ...errors import (
    AIPError,
    EffectFailed,
    EffectInDoubt,
    Fenced,
    InvalidPayload,
    Sleeping,
    Undelivered,
    Upgraded,
    UsageError,
)
from ...redaction import with_redacted_results
from .. import codec
from ..agent_error import sendable
from ..durable.arguments import digest_of
from ..durable.open_calls import OpenCall
from ..durable.step_request import kind_of
from ..envelope import WAITED_S_MAX, Envelope, Kind, ProgressUpdate, redirected, work_ids
from ..guard import question
from ..guard.approval import with_label
from ..guard.credential import MAY, condition, end_after, owner_digest, writers_of
from ..guard.sessions import agent_name
from ..new_message import CHAT, NewMessage, Timer
from ..outages import note_callee
from ..ports import Act, Logged
from ..state.doubt import VERIFIED
from ..state.owners import declared_owner
from ..state.repeat_table import Fact, id_of, is_shared
from ..state.version_routing import MOVES_MAX
from ..terms import Approval, Function
from ..transcripts.transcript import StepsDiverged
from ..unknown_outcome import UNKNOWN
from ..waits import WAITS
from . import own_effect, updates
from .acts import acting, acts_of, plain_acts_of
from .audit_note import PREFIX, audit_note
from .bookings import (
    before_update,
    following,
    log_of_reports,
    note_call,
    note_effect,
    note_update,
    only_reads,
    stream_key,
)
from .call_order import in_order
from .chat_charges import note_charge
from .claimed_acts import note_act, with_claims
from .client_call import before_call
from .effect_doubts import describe_doubt
from .effect_ledger import check_rivals, sharing
from .recorded_costs import durable_acts_of, spend_once
from .repeats import carried, check_method_call, has_clients_key, held, keyed_effect, note_kind, with_labels
from .rules import capability_of, judge_tell, label_untrusted
from .tool_calls import beyond_own_call, count_call, counted, is_counted_by_callee, is_limited
from .turn import CURRENT, CellTurn, PartTurn, is_placed
from .verify import verified

PART = re.compile(r"[a-z][a-z0-9_-]{0,31}\Z")
SENT = "aip.send"
OWN_CALL_S_MAX = 3_600.0  # The timeout of an agent's call to itself, in a turn without a deadline.
URI_CHARS_MAX = 2_000  # Browsers reject longer URIs.
# The maximum number of sub-budgets that `ctx.split` creates in one turn. More suggests a loop that should reuse one.
PARTS_MAX = 256
LIMIT_RENEWED = (
    "%s sleeps past the %g s of its call, and that limit begins anew when it wakes; "
    "for a deadline that lasts, race the call against ctx.sleep with ctx.first"
)


class _Done:
    """An already completed awaitable, so that `ctx.progress` works with or without `await`."""

    __slots__ = ()

    def __await__(self) -> Generator[None]:
        return
        yield


_DONE = _Done()


def cell_turn(ctx: Context) -> CellTurn:
    """Return the `CellTurn` behind a context. Only for AIP's built-in agents, which never run in a sandbox."""
    turn: CellTurn = cast(Any, turn_of(ctx)).turn
    return turn


def _unversioned(target: str) -> str:
    """Return an address as it is written, but without a code digest, so that a key made from it survives an upgrade."""
    return f"{base_type(target)}/{target.partition('/')[2]}"


def _across_runs(turn: CellTurn, id: str) -> str:
    """Return the idempotency key for the message `id` if its sender's key holds across runs, and otherwise ""."""
    return (
        f"{turn.idempotency_key}:aip.sent.{id}" if id and turn.idempotency_key.startswith(ACROSS_RUNS) else ""
    )


def _is_final(error: BaseException) -> bool:
    """Return whether a request that raises `error` has certainly changed nothing, and has not merely lost its answer."""
    return not isinstance(error, Undelivered)


class Actions:
    """Implements `aip.agent.Turn` in a cell. It is stateless, and delegates undefined attributes to its `turn`."""

    __slots__ = ("turn",)
    is_durable = False

    def __init__(self, turn: CellTurn) -> None:
        self.turn = turn

    def __getattr__(self, name: str) -> Any:
        return getattr(self.turn, name)

    @property
    def principal(self) -> Principal:
        claims = self.turn.cell.services.credentials.of(self.turn.envelope).claims
        return Principal(claims.person, claims.roles, dict(claims.attributes))

    @property
    def is_personal(self) -> bool:
        return self.turn.cell.services.is_personal(self.turn.envelope)

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
        *,
        falls_back: bool = True,
    ) -> Any:
        turn = self.turn
        if not is_placed(target):
            target = await turn.find(target, capability, key)
        if turn.may_record_call and kind_of(target, capability) == "call":
            await before_call(turn)
        is_tool = key and (key in turn.keys.model_calls or levels_below(target) is not None)
        is_counted = bool(is_tool) and await is_counted_by_callee(turn, target, capability, key)
        arguments = with_redacted_results(capability, arguments)
        envelope = turn.new_envelope(Kind.CALL, target, capability, arguments, timeout_s, key)
        envelope = with_labels(turn, with_claims(turn, counted(envelope, is_counted)))
        follow = functools.partial(turn.cell.follow, listener=turn.hear)
        try:
            answer = (
                acts.call(envelope, False, follow)
                if key and (acts := plain_acts_of(turn))
                else follow(envelope)
            )
            payload = await answer
            await note_call(turn, capability, key, target)
            return codec.decode_exact(payload or codec.NIL)
        except AIPError as error:
            note_callee(error, target, capability)
            wakes_at_s = error.details.get("until_s") if isinstance(error, Sleeping) else None
            if timeout_s is not None and isinstance(wakes_at_s, float) and wakes_at_s > envelope.deadline:
                Context(cast(Any, turn)).log.warning(LIMIT_RENEWED, capability, timeout_s)
            if not falls_back or (fallback := turn.fallback(envelope, timeout_s)) is None:
                raise
            return await fallback.call(error)

    async def call_own(
        self,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        action: Callable[[], Awaitable[Any]] | None = None,
        needs: Approval | None = None,
        function: Function | None = None,
    ) -> Any:
        turn = self.turn
        timeout_s = WAITED_S_MAX + turn.remaining_s() if turn.envelope.deadline else OWN_CALL_S_MAX
        await before_call(turn)
        is_counted = (function is not None or key in turn.keys.model_calls) and await is_limited(turn)
        envelope = turn.new_envelope(Kind.CALL, turn.agent, capability, arguments, timeout_s, key)
        envelope = counted(envelope, is_counted)
        envelope = with_labels(
            turn,
            with_claims(turn, envelope),
            action is not None and not (function and function.only_delegates),
        )

        async def call(act: Callable[[], Awaitable[Any]] | None, sent: Envelope = envelope) -> bytes:
            answer = await turn.cell.dispatch_own(turn, sent, act, needs, function)
            await note_call(turn, capability, key, turn.agent)
            return answer

        if action is None and (acts := plain_acts_of(turn)):
            await check_method_call(turn, capability, envelope.payload)
            return codec.decode_exact(await acts.call(envelope, True, lambda sent: call(None, sent)))
        if action and function and function.group:
            return codec.decode(
                await in_order(turn, function.group, action, call, holds_others=needs is None)
            )
        return (codec.decode if action else codec.decode_exact)(await call(action))

    async def tell(self, target: str, capability: str, arguments: Mapping[str, Any], key: str = "") -> None:
        turn, id = self.turn, ""
        turn.check_in_order()
        if acts := plain_acts_of(turn):
            id = acts.numbered(
                "tell", _unversioned(target), capability, codec.encode(arguments, turn.cell.limits)
            )
        # Durable work passes a key of its own, since its replays skip the tells that are recorded.
        key = _across_runs(turn, key or id)
        async with acting(turn, id, f"tell {capability}", has_failed=lambda _: True) as logged:
            if logged is None:
                await self._tell(target, capability, arguments, key)

    async def _tell(self, target: str, capability: str, arguments: Mapping[str, Any], key: str) -> None:
        turn = self.turn
        if not is_placed(target):
            target = await turn.find(target, capability)
        # If a chat turn caused this tell, report the tell to that chat turn. Do so before the envelope gets its sequence
        # number, since a later await could reorder messages.
        if turn.envelope.labels:
            await turn.cell.services.note_started(turn.envelope, capability)
        envelope = turn.new_envelope(Kind.TELL, target, capability, arguments, None, key)
        for label in carried(turn, key):
            envelope = with_label(envelope, *label)
        if turn.has_rules():
            judge_tell(turn, envelope)
        await turn.cell.dispatch_tell(envelope)

    async def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str,
        timer: Mapping[str, Any] | None = None,
        given_key: str = "",
        priority: str = "",
        counted: tuple[str, int] | None = None,
    ) -> str:
        turn = self.turn
        turn.check_running()
        turn.check_in_order()
        payload, id = codec.encode_exact(message, turn.cell.limits), ""
        # Each scope, such as a step, numbers its sends separately. A retry may skip a scope, which would shift a shared count.
        counted = counted or turn.keys.count(SENT)
        if (acts := plain_acts_of(turn)) and not acts.is_durable:
            id = acts.numbered(
                "send",
                _unversioned(target),
                capability,
                codec.identity(payload),
                timer and sendable(timer["key"]),
                given_key,
            )
            # Concurrent sends may be numbered in another order than before.
            if made := acts.earlier.made.get(id):
                counted = msgspec.msgpack.decode(made.data, type=tuple[str, int])
        data, what = (
            msgspec.msgpack.encode(counted),
            f"send {capability}".strip() if capability else "send of a message",
        )
        async with acting(turn, id, what, data=data, is_logged=bool(id), has_failed=_is_final) as logged:
            if logged is not None:
                return logged.decode()
            sent = await self._send(
                target, payload, capability, timer, given_key, priority, counted, given_key or id
            )
        if acts and id:
            await acts.keep(id, sent.encode())
        return sent

    async def _send(
        self,
        target: str,
        payload: bytes,
        capability: str,
        timer: Mapping[str, Any] | None,
        given_key: str,
        priority: str,
        counted: tuple[str, int],
        replica_key: str,
    ) -> str:
        turn = self.turn
        services, cause = turn.cell.services, turn.envelope
        if "/" not in target:
            target = await services.named(
                turn.run, target, replica_key or f"{turn.idempotency_key} {counted}"
            )
        to = _unversioned(target)
        if not (is_placed(target) or is_channel(target)):
            target = turn.under_orders(await turn.completed(target), capability)
        # These values go into the new message's idempotency key, so they must be equal in every attempt and replica. The key
        # also covers the new message's payload. On a retry a model may write a different text, which must not be dropped as a
        # duplicate.
        work = (
            question.asker(turn.agent, turn.run),
            cause.capability,
            codec.identity(cause.payload),
            turn.idempotency_key,
        )
        (name, number), content = counted, codec.identity(payload)
        about = (*work, number if name == SENT else (name, number), to, capability, content)
        if timer is not None:
            name = sendable(timer["key"])
            # Without a key, each start of the agent would add another repeating timer.
            if not name and Timer(**timer).repeats:
                name = hashlib.sha256(msgspec.msgpack.encode((to, capability, content))).hexdigest()[:32]
            timer = {**timer, "key": name}
        # The key omits the timer's time, which a retry may compute differently.
        key = hashlib.sha256(msgspec.msgpack.encode(about if timer is None else (*about, name))).hexdigest()
        if turn.idempotency_key.startswith(ACROSS_RUNS) and not (
            given_key or (timer and Timer(**timer).repeats)
        ):
            # The recipient is left out, since its address may name the run.
            given_key = _across_runs(turn, id_of(work, counted, capability, content))
        # A message that a key of its own identifies, or that replaces a timer, is no new work.
        is_new_work = not (is_shared(turn.idempotency_key, given_key) or (timer and timer["key"]))
        new = turn.authority().message(
            turn.agent,
            sendable(target),
            payload,
            sendable(capability),
            key,
            priority,
            timer=None if timer is None else Timer(**timer),
            causes=work_ids(cause.labels, turn.run),
            given_key=sendable(given_key),
            chat=turn.labels.get(CHAT, ""),
            repeats=carried(turn, given_key, is_new_work and not is_channel(target)),
        )
        if not (is_new_work and is_channel(target)):
            return await self._submit(new)
        # AIP does not see what the reader of a queue or a URL does, so the message itself counts as the act.
        facts = {Fact.DECLARED: capability_of(turn)[1].may_repeat, Fact.KEYED: turn.whole.business_key}
        async with held(turn, f"send {to}", key, facts, lambda: digest_of(codec.decode(content))):
            return await self._submit(new)

    async def _submit(self, new: NewMessage) -> str:
        turn, services = self.turn, self.turn.cell.services
        if not (new.timer and new.timer.cancels):
            await turn.stand_for_twin(new.recipient)  # A durable message does not inherit this turn's labels.
            # A memory's consolidation is no act of the turn: it is safe to repeat, and never reports back.
            if not (new.capability == "consolidate" and is_well_known(new.recipient)):
                await services.note_started(turn.envelope, new.capability or "an agent")
        return await services.send(new)

    async def stream(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str = "",
        *,
        falls_back: bool = True,
    ) -> AsyncGenerator[Any]:
        turn = self.turn
        asked, acts = (
            None,
            None if key or kind_of(target or "", capability) != "call" else plain_acts_of(turn),
        )
        if acts is not None:
            # The key lets the callee recognise the stream in a further attempt.
            id = acts.numbered(
                "stream", _unversioned(target or ""), capability, codec.encode(arguments, turn.cell.limits)
            )
            asked, key = acts.ask(id, f"call {capability}"), f"{turn.idempotency_key}:aip.stream.{id}"
        if not is_placed(target):
            target = await turn.find(target, capability, key)
        arguments = with_redacted_results(capability, arguments)
        is_call, last_move, noted_as, listener = kind_of(target, capability) == "call", None, "", None
        if turn.may_record_call and is_call:
            await before_call(turn)
        for move in range(MOVES_MAX + 1):
            envelope = with_claims(
                turn, turn.new_envelope(Kind.STREAM, target, capability, arguments, timeout_s, key)
            )
            envelope = redirected(envelope, last_move)
            if is_call:
                noted_as = noted_as or stream_key(turn, target, envelope.payload)
                envelope, listener = following(turn, envelope, noted_as)
            waiting: AbstractContextManager[None] = nullcontext()
            if acts and asked:
                envelope = acts.labelled(envelope, asked)
                waiting = acts.waiting(asked, OpenCall(target, capability, envelope.payload, key))
            try:
                with waiting:
                    async with aclosing(turn.cell.dispatch_stream(envelope, listener)) as parts:
                        async for part in parts:
                            falls_back = False
                            if turn.keys.reports:
                                await note_call(turn, capability, noted_as, target)
                            yield codec.decode_exact(part)
                await note_call(turn, capability, noted_as, target)
                return
            # The target has moved to new code. No part was yielded yet, so retrying is safe.
            except Upgraded as moved:
                if move == MOVES_MAX:
                    raise
                target, last_move = moved.details["address"], moved
            except AIPError as error:
                note_callee(error, target, capability)
                if not falls_back or (fallback := turn.fallback(envelope, timeout_s)) is None:
                    raise
                async with aclosing(fallback.stream(error)) as others:
                    async for other in others:
                        yield other
                return

    async def step(self, name: str, action: Callable[[], Any]) -> Any:
        raise self._not_durable("ctx.step")

    @property
    def work(self) -> str:
        """The id of the work whose updates must outlast a crash, or "" if no attempt would follow one."""
        return acts.work if (acts := plain_acts_of(self.turn)) and acts.writes_ahead else ""

    async def update(self, name: str, key: str, action: Callable[[], Awaitable[Any]]) -> Any:
        """Apply a `ctx.update`, unless an earlier attempt has. `action` returns the result in its recorded form."""
        turn = self.turn
        turn.check_in_order()
        async with acting(turn, key, f"update {name}", has_failed=_is_final) as logged:
            if logged is not None:
                note_update(turn)
                return codec.decode(logged)
            await before_update(turn, name)
            result = await action()
        if acts := plain_acts_of(turn):
            await acts.keep(key, codec.encode(result))
        return result

    def update_in_one_commit(
        self, name: str, key: str, change: Callable[[updates.Commit], Awaitable[Any]]
    ) -> Awaitable[Any]:
        """Apply a `ctx.update` like `update`. Only code in the cell's own process can store it in one commit."""
        self.turn.check_in_order()
        return updates.update(self.turn, key, name, change, self.checkpoint)

    async def ask_caller(self, asked: question.Question) -> Any:
        turn = self.turn
        if (acts := plain_acts_of(turn)) is None:
            return await turn.ask_caller(asked)
        with acts.waiting(acts.ask(acts.numbered("question", asked), "question")):
            return await turn.ask_caller(asked)

    async def sleep(self, name: str, duration_s: float) -> None:
        raise self._not_durable("ctx.sleep")

    async def event(self, step: str, name: str, timeout_s: float) -> list[Any]:
        raise self._not_durable("ctx.wait_for_event")

    async def patched(self, step: str) -> bool:
        raise self._not_durable("ctx.patched")

    async def claim_event(self, name: str, step: str, until_s: float) -> tuple[list[Any], float]:
        """Return `[data]` and the time of its arrival if the event `name` has arrived, or [] and `until_s` once that has passed.

        Otherwise raise `Sleeping`. `step` names the step that waits for the event.
        """
        turn = self.turn
        wait, is_over = self._wait_id(name, step), turn.cell.clock() >= until_s
        if (claimed := await turn.cell.services.claim_event(self._work(), name, wait, until_s)) is not None:
            label_untrusted(turn, "an event")
            event, arrived_s = codec.decode_exact(claimed[0]), claimed[1]
            return [
                event["data"] if isinstance(event, dict) and event.keys() == {"data"} else event
            ], arrived_s
        if is_over:
            return [], until_s
        until = datetime.fromtimestamp(until_s, UTC).isoformat(timespec="seconds")
        raise Sleeping(f"waits for the event {name} until {until}", until_s=until_s, event=name, wait=wait)

    async def release_events(self, waits: Sequence[tuple[str, str]]) -> None:
        """Release the events claimed by these (name, step) waits. This works even after the turn has stopped."""
        work = msgspec.structs.replace(self.turn.envelope, payload=b"")
        await self.turn.cell.services.release_events(
            work, [(name, self._wait_id(name, step)) for name, step in waits]
        )

    def _wait_id(self, name: str, step: str) -> str:
        turn = self.turn
        work = question.asker(turn.agent, turn.run), turn.envelope.capability, turn.idempotency_key
        return hashlib.sha256(msgspec.msgpack.encode((*work, step, name))).hexdigest()[:32]

    def _not_durable(self, what: str) -> UsageError:
        return UsageError(
            f"{what}: {self.turn.envelope.capability} of {self.turn.agent} records no steps: it is not durable",
            hint="mark the capability: @aip.capability(durable=True)",
        )

    def progress(self, fraction: float | None, text: str) -> Awaitable[None]:
        turn = self.turn
        reported = turn.reported
        # Only a plain call can receive progress: a tell has no caller, and a stream carries only its own output.
        if reported.kind == Kind.CALL:
            # Convert to built-in types: a numpy value would make the whole frame unsendable, with its other messages.
            done = None if fraction is None else float(fraction)
            item = ProgressUpdate(reported.id, done, sendable(str(text)[:500]))
            turn.cell.tasks.call(turn.cell.router.send, reported.origin, item)
        return _DONE

    async def spawn(self, kind: str, key: str | None) -> str:
        turn = self.turn
        activation = turn.activation
        name = kind if "@" in kind else self._spawned_type(kind)
        acts = acts_of(turn)
        id = turn.keys.numbered(f"aip.spawn.{base_type(kind)}/{key or ''}") if acts else ""
        made: list[Act] = []
        if (plain := plain_acts_of(turn)) and not plain.is_durable:
            made = [plain.ask(id, f"spawn {base_type(kind)}")]
            await plain.admit(made[0])
        if acts and id in acts.earlier.results:
            child = acts.earlier.results[id].decode()
        elif activation.spawned >= turn.cell.limits.spawn_per_agent_max:
            raise UsageError(
                f"{turn.agent} has spawned {activation.spawned} agents, the limit",
                hint="spawn fewer and give each more work, or let the children spawn their own agents",
            )
        else:
            activation.spawned += 1
            parent = turn.agent.partition("/")[2]
            # Outside of runs, agents of different types may have the same key, and must not share their children.
            if is_standing(turn.agent) and base_type(name) != base_type(turn.agent):
                parent += f".{zlib.crc32(base_type(turn.agent).encode()):08x}"
            child = key or f"{parent}.{activation.incarnation}-{activation.spawned}"
        address = check_address(f"{name}/{child}")
        if acts and id not in acts.earlier.results:
            await acts.keep(id, child.encode(), *made)
        if key and "@" not in kind:
            address = self._in_plan(f"{kind}/{key}") or address
        await turn.cell.services.note_started(turn.envelope, plain_type(name))
        await self.call(address, "aip.start", {}, None, "")
        return address

    def _in_plan(self, target: str) -> str:
        """Return the address of the agent that a short address means in this agent's service, or "" if it means no single one."""
        turn = self.turn
        book = turn.cell.locator.addresses
        if (service := book.service_of(turn.agent)) is None:
            return ""
        try:
            address = book.resolve(target, turn.agent) or ""
        except UsageError:
            return ""
        return address if type_of(address) in service.types.values() else ""

    def _spawned_type(self, kind: str) -> str:
        """Return the full name of the agent type `kind`, for a spawn.

        `kind` may also be the name of this agent's class. Unless a type of that name exists, the result is then this agent's
        type.
        """
        turn = self.turn
        named, own = turn.of_own_code(kind), turn.activation.kind.name
        is_own_class = kind in (plain_type(own), type_name(type(turn.activation.instance)))
        if turn.cell.locator.locate(f"{named}/any") is not None:
            return named
        return own if is_own_class else type_of(self._in_plan(f"{kind}/any")) or named

    async def kill(self, target: str, reason: str) -> None:
        turn = self.turn
        turn.cell.services.check_live("ctx.kill")
        if "/" in target:
            target = turn.agent if target == turn.keys.first_address else await turn.completed(target)
        fence, now = turn.cell.guard.fence, turn.cell.clock()
        await turn.cell.threads.run(CURRENT.get(), lambda: fence.stop(turn.agent, target, reason, now))

    async def checkpoint(self, state: Any, logged: Logged | None = None) -> None:
        turn = self.turn
        data = codec.encode_exact(state, turn.cell.limits)
        if len(data) > turn.cell.limits.checkpoint_bytes_max:
            raise InvalidPayload(f"checkpoint of {len(data)} bytes exceeds the limit `checkpoint_bytes_max`")
        activation = turn.activation
        if activation.instance is not None and activation.instance.keeps_conversation:
            turn.cell.services.keep_labels(turn.as_call(turn.agent, ""))
        if activation.labels is not None:
            activation.labels.exchange(turn, saves=True)
        if turn.whole.business_key and turn.running is not None and logged is None:
            await note_act(turn, syncs=False)
        # An update has only its own turn's data, but a checkpoint may have that of any earlier turn.
        is_update = hasattr(activation.instance, "State") and not turn.is_lifecycle
        writers = writers_of(turn.envelope.credential) if is_update else activation.served
        if (owner := _declared_owner(turn)) or any(writers):
            logged = msgspec.structs.replace(logged or Logged([]), writers=writers, owner=owner)
        activation.saving = activation.saving or asyncio.Lock()
        # Serialise concurrent saves, so that an earlier one cannot overwrite a later one (A5).
        async with activation.saving:
            await turn.unless_fenced(turn.stand_for_twin(turn.agent))
            await turn.unless_fenced(
                turn.cell.checkpoints.save(turn.agent, activation.incarnation, data, logged)
            )

    async def ask_effect(self, connector: str, request: Any, key: str | None, timeout_s: float | None) -> Any:
        """Perform an effect through the effect gateway, which handles kill orders, policy, the effect record and auditing."""
        turn, look_up = self.turn, take_look_up()
        turn.check_running()
        async with keyed_effect(
            turn, connector, key, lambda: digest_of(request), only_reads(request)
        ) as own_key:
            ask = functools.partial(
                self._ask_effect,
                connector,
                request,
                own_key or turn.idempotency_key,
                timeout_s,
                look_up is not None,
            )
            answer = await verified(turn, look_up, lambda found: codec.encode(found, turn.cell.limits), ask)
        if not only_reads(request):
            await note_effect(turn, connector, key)
        return answer

    async def _ask_effect(
        self, connector: str, request: Any, key: str, timeout_s: float | None, is_verified: bool
    ) -> Any:
        turn = self.turn
        until = turn.cell.clock() + (turn.cell.limits.call_timeout_s if timeout_s is None else timeout_s)
        if turn.envelope.deadline:
            until = min(until, turn.envelope.deadline)
        activation = turn.activation
        if await is_limited(turn):  # This also gets the lease from which the policy reads the budget.
            await count_call(turn, f"{connector}:{key}")
        note = functools.partial(
            turn.cell.services.note_effect, turn.envelope, turn.agent, f"{connector}:{key}"
        )
        is_read = only_reads(request)
        if not is_read:
            await check_rivals(turn, connector, key)
            await note(connector)
        try:
            return await turn.cell.services.effects.perform(
                with_label(turn.envelope, VERIFIED, "1") if is_verified else turn.envelope,
                turn.agent,
                activation.incarnation,
                connector,
                request,
                key + await sharing(turn, key),
                until,
                turn.in_queue() if timeout_s is None else None,
            )
        except Fenced as error:
            turn.cell.fence_out(activation, error)
            raise
        except AIPError as error:
            if not (is_read or isinstance(error, EffectInDoubt) or error.details.get(UNKNOWN)):
                with suppress(AIPError):
                    await note("")
            if isinstance(error, EffectFailed):
                own_effect.speak_only_for(connector, error)
            elif isinstance(error, EffectInDoubt):
                # This note lasts, whereas a replay that is refused or asks for approval removes the note above.
                with suppress(AIPError):
                    await turn.cell.services.note_outside_call(turn.envelope)
                await describe_doubt(turn, connector, request, error)
            raise

    async def effect(
        self,
        name: str,
        action: Callable[[], Any],
        key: str | None,
        idempotent: bool,
        timeout_s: float | None,
        arguments: bytes = b"",
        bound: Callable[[], Any] | None = None,
        marks: tuple[bytes, ...] = (),
    ) -> Any:
        look_up = take_look_up()
        async with keyed_effect(self.turn, name, key, lambda: arguments) as own_key:
            result = await own_effect.of_function(
                self.turn,
                name,
                own_key,
                arguments,
                idempotent,
                bound,
                marks,
                action,
                timeout_s,
                look_up,
            )
        await note_effect(self.turn, name, key)
        return result

    async def spend(self, amounts: Mapping[str, int], kind: str = "spend") -> None:
        turn, acts = self.turn, acts_of(self.turn)
        if has_clients_key(turn):
            await note_kind(turn)
        if acts:
            amounts = await spend_once(turn, acts, amounts, kind)
        elif amounts := beyond_own_call(turn, amounts):
            await turn.cell.services.spend(turn.envelope, amounts)
        await note_charge(turn, {"usd_micro": amounts.get("usd_micro", 0)})

    async def hold(self, amounts: Mapping[str, int]) -> None:
        await self.turn.cell.services.hold(self.turn.envelope, amounts)

    async def unhold(self, held: Mapping[str, int], spent: Mapping[str, int]) -> None:
        turn = self.turn
        turn.cell.services.unhold(turn.envelope, held, spent)
        await note_charge(turn, {"usd_micro": spent.get("usd_micro", 0)})

    async def store_file(self, name: str, data: bytes, is_read: bool) -> None:
        await self.turn.cell.services.files.store_file(self._work(), name, data, is_read)

    async def read_file(self, link: str, is_whole: bool) -> tuple[bytes, str, str]:
        content = await self.turn.cell.services.files.read_file(self._work(), link, is_whole)
        label_untrusted(self.turn, "a file")
        return content

    async def view_file(self, link: str, page: int) -> bytes:
        view = await self.turn.cell.services.files.view_file(self._work(), link, page)
        label_untrusted(self.turn, "a file")
        return view

    async def read_files(self, call: bytes) -> Any:
        result = await self.turn.cell.services.files.read_files(self._work(), call)
        label_untrusted(self.turn, "a file")
        return result

    def _work(self) -> Envelope:
        self.turn.check_running()
        return msgspec.structs.replace(self.turn.envelope, payload=b"")

    async def reads_untrusted(self) -> None:
        label_untrusted(self.turn, "a file or a workspace")

    async def is_called_by_agent(self) -> bool:
        return bool(self.turn.envelope.chain)

    async def plan_models(self) -> list[Any]:
        return await self.turn.cell.services.plan_models(self.turn.run)

    async def resource_updated(self, uri: str) -> None:
        self.turn.check_running()
        if not 0 < len(uri) <= URI_CHARS_MAX:
            raise UsageError(
                f"the URI of a resource is too long: {len(uri)} characters, limit {URI_CHARS_MAX}"
            )
        await self.turn.cell.services.resource_updated(sendable(uri))

    async def data_labels(self, more: Sequence[str]) -> Sequence[str]:
        turn = self.turn
        turn.check_running()
        services, origin = turn.cell.services, f"the agent {agent_name(turn.agent)}" if more else ""
        return sorted(
            {label for reader in turn.readers() for label in services.data_labels(reader, more, origin)}
        )

    async def add_tasks(self, tasks: Mapping[str, Any]) -> None:
        turn = self.turn
        turn.check_running()
        await note_act(turn)
        await turn.cell.services.add_tasks(turn.envelope, turn.run, turn.labels.get("attempt", ""), tasks)

    async def note(
        self, kind: str, detail: Mapping[str, Any], person: str, personal: Mapping[str, Any]
    ) -> None:
        turn = self.turn
        # A turn that was stopped only to wait, as for an approval, may still write an audit entry.
        if not isinstance(turn.stopped, WAITS):
            turn.check_running()
        cell, envelope = turn.cell, turn.envelope
        entry, size_bytes = audit_note(kind, detail, person, personal, cell.limits)
        # A step's function that runs again does its work again, so only the notes outside of steps are logged.
        acts = None if turn.keys.scope().name else durable_acts_of(turn)
        id = acts.numbered("note", kind, entry["said"]) if acts else ""
        if acts and id in acts.earlier.results:
            return
        if (wait_s := turn.activation.note(size_bytes, cell.clock(), cell.limits)) > 0:
            await asyncio.sleep(wait_s)
        tenant = {"tenant": envelope.tenant} if envelope.tenant else {}
        await cell.audit.record(
            PREFIX + kind, turn.agent, {"id": envelope.id, "run": turn.run, **tenant, **entry}
        )
        if acts:
            await acts.keep(id, b"")

    def only(self, capabilities: Sequence[str]) -> Actions:
        turn = self.turn
        cause, now = turn.envelope, turn.cell.clock()
        limit, ends_at = (
            condition(MAY, capabilities),
            end_after(max(cause.deadline_max, cause.deadline) or now),
        )
        credential = turn.cell.services.credentials.narrowed(cause, limit, ends_at)
        return Actions(PartTurn(turn, msgspec.structs.replace(cause, credential=credential)))

    async def split(self, name: str, amounts: Mapping[str, int]) -> Actions:
        turn = self.turn
        if not PART.match(name):
            raise UsageError(
                f"split({name!r}): invalid name for a part of the budget",
                hint="use a short name in lower case, such as draft or web-search",
            )
        if not amounts:
            raise UsageError(
                f"split({name!r}): no amount is given", hint="pass an amount, such as tokens=20_000"
            )
        account = turn.envelope.budget or self._unpaid_account()
        # All attempts at a piece of work get the same sub-budget name, so that a retry does not get a fresh budget.
        work = hashlib.sha256(f"{turn.agent}\0{turn.idempotency_key}".encode()).hexdigest()[:12]
        # The log has the share of an earlier attempt, whose agent may have had the address of another release.
        acts, id = log_of_reports(turn), f"aip.split.{account}/{name}"
        logged = acts.earlier.results.get(id, b"").decode() if acts else ""
        part = logged or f"{account}/{name}.{work}"
        if part not in turn.parts and len(turn.parts) >= PARTS_MAX:
            raise UsageError(f"{turn.agent} cannot split its budget more than {PARTS_MAX} times in one turn")
        if (limits := turn.parts.get(part, amounts)) != amounts:
            raise UsageError(
                f"{part} was opened before with the limits {limits}, not {amounts}",
                hint="within one task a name stands for one part of the budget: choose another name for the new part",
            )
        turn.parts[part] = amounts
        if await turn.cell.services.split(account, part, amounts) and logged:
            raise turn.keys.broken(
                StepsDiverged(
                    f"the share {name!r} of the budget is forgotten, so this work might spend it a second time",
                    hint="a retry goes on with a full share; a task's `budget` or a rule's `total` lasts for good",
                )
            )
        if acts and not logged:
            await acts.keep(id, part.encode())
        return Actions(PartTurn(turn, msgspec.structs.replace(turn.envelope, budget=part)))

    def _unpaid_account(self) -> str:
        """Return the name of the current task's budget account, for a plan that sets no budget.

        That account is unlimited. `ctx.split` needs it as the parent of its sub-budgets.
        """
        turn = self.turn
        task = turn.labels.get("task")
        if not turn.run or not task:
            raise UsageError(
                "this work has no budget account: there is no budget to split",
                hint="run it as a task of a plan",
            )
        return f"{turn.run}/{task}"


def _declared_owner(turn: CellTurn) -> str:
    """Return the `owner_digest` of the person whom the agent's `belongs_to` names, or ""."""
    pattern = getattr(turn.activation.instance, "belongs_to", "")
    key = key_as_written(turn.agent) if pattern and isinstance(pattern, str) else ""
    return owner_digest(declared_owner(pattern, key))
