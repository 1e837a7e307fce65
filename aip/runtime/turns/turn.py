"""The state of a turn, in which one agent handles one message, and the construction of the messages that it sends.

A turn ends in exactly one outcome for its caller. It may be stopped from outside, because its caller cancelled, its deadline
passed, or a kill order covers it. `stopped` then holds the error, and the agent gets an ordinary `CancelledError` at its next
await, so that it can clean up.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeGuard, TypeVar, cast

import msgspec

from ...base.ids import (
    BEGAN_IN,
    CALLER,
    FOR_TWIN,
    SERVERS,
    WORKSPACE,
    is_standing,
    is_well_known,
    name_in_plan,
    served_key,
    served_parts,
    type_of,
)
from ...errors import AIPError, Fenced, InputDeclined, NotFound, UsageError
from .. import codec
from ..addresses import of_same_code
from ..agent_error import agent_error, note_cure, sendable
from ..current_turn import TURNS
from ..durable.turn_keys import TurnKeys
from ..envelope import WAITED_S_MAX, Envelope, Kind, Part, ProgressUpdate
from ..guard import question
from ..guard.authority import Authority
from ..guard.conversations import HASH_CHARS, conversation_key, conversation_of
from ..guard.credential import is_outsider, person_of
from ..guard.question import Question
from ..guard.sessions import agent_session
from ..outages import RESTARTS, outside_cause
from ..ports import Audit, PlatformCheckpoints
from .activation import Activation

if TYPE_CHECKING:
    from pathlib import Path

    from ...agent import Context
    from ...storage.settings import Limits
    from ..delivery.calls import Listener
    from ..delivery.live_text import LiveText
    from ..delivery.router import Router
    from ..durable.playback import Player
    from ..durable.recorder import Recorder, References
    from ..executor import Tasks, Threads
    from ..guard.checks import Guard
    from ..ports import Checkpoints, Clock, Locator, PlannedTools
    from ..state.effect_table import Record
    from ..terms import Approval, Function, Terms
    from ..tick import Ticker
    from ..transcripts.transcript import Steps
    from .services import TurnServices

# The running turn, to which logs are attributed.
CURRENT: ContextVar[CellTurn | None] = ContextVar("aip_turn", default=None)
TURNS.append(CURRENT)

# A call with this message label must have no effects (W2). A replay adds the label to a new, unrecorded call while some
# recorded side effects have not been replayed yet.
DIVERGED = "aip.diverged"
REPORT = "aip.follows "  # The beginning of a callee's report of its effects (`repeats.py`).
_NONE: frozenset[str] = frozenset()
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.

# A callback that records that an effect raised, and may have acted.
NoteRaised = Callable[[], Awaitable[None]]


T = TypeVar("T")


class Fallback(Protocol):
    """Retries a failed call on fallback agents. It re-raises the error if no fallback applies."""

    async def call(self, error: AIPError) -> Any: ...
    def stream(self, error: AIPError) -> AsyncGenerator[Any]: ...


class Extension(Protocol):
    """A plug-in that gives some capabilities special handling in a cell, as `aip/models/routing/model_calls.py` does."""

    def fallback(self, turn: CellTurn, failed: Envelope, timeout_s: float | None) -> Fallback | None: ...
    def references(self, envelope: Envelope) -> References | None: ...


class EffectReview(Protocol):
    """The part of `Review` (`review.py`) that an effect uses. A `Review` checks the rules and approvals of a call."""

    answer: Record | None  # The record that answers the reviewed call or effect, which then is no new act.

    async def note_done_before(self) -> None: ...
    async def run_effect(
        self, effect: Envelope, key: str, perform: Callable[[NoteRaised | None], Awaitable[Any]]
    ) -> Any: ...
    async def note_raised(self) -> None: ...
    def note_used(self, digest: str) -> None: ...
    def approved_by(self) -> set[str]: ...
    def shown_arguments(self) -> Any: ...


class CellPort(Protocol):
    """The interface of a cell (`hosting/cell.py`) that its turns and its host use."""

    name: str
    clock: Clock
    limits: Limits
    audit: Audit
    guard: Guard
    locator: Locator
    router: Router
    live_text: LiveText
    checkpoints: Checkpoints
    steps: Steps | None
    services: TurnServices
    tasks: Tasks
    threads: Threads
    ticker: Ticker
    extension: Extension | None
    player_of: Callable[[Envelope], Player | None] | None

    def new_id(self) -> str: ...
    @property
    def context_of(self) -> Callable[[CellTurn], Context]: ...
    async def successor(self, address: str) -> str: ...
    async def follow(
        self, envelope: Envelope, listener: Callable[[float | None, str], None] | None = None
    ) -> bytes | None: ...
    async def dispatch_own(
        self,
        caller: CellTurn,
        envelope: Envelope,
        action: Callable[[], Awaitable[Any]] | None,
        needs: Approval | None,
        function: Function | None = None,
    ) -> bytes: ...
    async def dispatch_tell(self, envelope: Envelope) -> None: ...
    def dispatch_stream(
        self, envelope: Envelope, listener: Listener | None = None
    ) -> AsyncGenerator[bytes]: ...
    def note_refusal(self, envelope: Envelope, refusal: AIPError) -> None: ...
    def postpone(self, message: str, since: float, until: float, behind: tuple[str, ...] = ()) -> None: ...
    def in_queue(self, message: str) -> AbstractContextManager[None]: ...
    def fence_out(self, activation: Activation, error: AIPError) -> None: ...


class CellTurn:
    """The state of one agent's handling of one message in a cell."""

    __slots__ = (
        "_keys",
        "_ungoverned",
        "activation",
        "acts",
        "agent",
        "begun",
        "behind",
        "business_key",
        "cell",
        "client_call",
        "counted_tools",
        "credited",
        "envelope",
        "has_entered",
        "has_failed",
        "has_noted_kind",
        "may_record_call",
        "on_thread",
        "parts",
        "planned_tools",
        "questions",
        "recorder",
        "restored",
        "review",
        "running",
        "runs_unrecorded",
        "sent",
        "started",
        "stopped",
        "streamed",
        "task",
        "time_limits",
        "waited_until",
        "wake",
    )

    def __init__(self, cell: CellPort, activation: Activation, envelope: Envelope) -> None:
        self.cell = cell
        self.activation = activation
        self.envelope = envelope
        self.has_entered = (
            False  # Whether the capability has passed its rules and approvals, and so may have acted.
        )
        self.sent = envelope.payload  # The arguments before any correction by an approver.
        self.agent = activation.address
        self.running: Terms | None = None  # The terms of the capability, while it runs.
        self.acts: Any = None  # The `Acts` of the work, from their first use on (`acts.py`).
        # The write that records a client's call (`client_call.py`); False if there is none, and None before the first act.
        self.client_call: asyncio.Future[Any] | Literal[False] | None = None
        self.may_record_call = not envelope.chain  # False once `before_call` has nothing left to do.
        # A built-in agent's turn has this from its plan (`planned_tools.py`).
        self.planned_tools: PlannedTools | None = None
        self.has_noted_kind = False  # True once the ledger knows how this work is declared (`repeats.py`).
        self.has_failed = False  # True once a capability that is not durable has ended in an error or a wait.
        self.business_key = (
            ""  # The marked key whose claim this call holds, if it has `once_per` (`once.py`).
        )
        self.streamed = b""  # The answer that `reply` has sent as a stream's only part.
        self.restored: Any = None
        self.started = self.waited_until = cell.clock()
        self.behind: tuple[str, ...] = ()
        self.stopped: AIPError | None = None
        self.begun = False
        self.runs_unrecorded = False  # True once the code of a non-durable capability has started.
        self.task: asyncio.Task[Any] | None = None
        self.on_thread: Callable[[], None] | None = (
            None  # Called on the cell's loop when the turn gets a thread.
        )
        self.time_limits: tuple[asyncio.Timeout, ...] = ()  # The default limits that move with the deadline.
        self.credited = 0
        self.wake: asyncio.Event | None = None
        self.parts: dict[str, Mapping[str, int]] = {}  # The limits of this turn's `ctx.split`, by account.
        self.counted_tools = _NONE  # The scopes of the tools whose count covers their first `tool_calls`.
        self.questions: dict[str, Question] | None = None  # The questions asked of the caller, by id.
        self._keys: TurnKeys | None = None
        self._ungoverned: frozenset[str] = _NONE  # The ungoverned requests that are already reported.
        self.recorder: Recorder | Player | None = None  # Set while a durable capability runs.
        # Set while a call runs that is subject to rules or approvals.
        self.review: EffectReview | None = None

    @property
    def context(self) -> Context:
        """The `Context` through which the agent uses this turn."""
        return self.cell.context_of(self)

    @property
    def whole(self) -> CellTurn:
        return self  # A `PartTurn` has the turn that it is a view of here.

    @property
    def keys(self) -> TurnKeys:
        if self._keys is None:
            self._keys = TurnKeys(self.idempotency_key, self.task)
        return self._keys

    @property
    def reported(self) -> Envelope:
        """The message whose sender receives this turn's progress updates and log output."""
        return self.envelope

    @property
    def instance(self) -> object:
        return self.activation.instance

    def now_s(self) -> float:
        return self.cell.clock()

    @property
    def sender(self) -> str:
        return self.envelope.sender

    @property
    def run(self) -> str:
        return self.envelope.run or self.activation.works_for

    async def stand_for_twin(self, heir: str) -> None:
        """Let the record of the service's agent `heir` outlast the service, if this turn works for a caller of a twin (A10)."""
        activation, is_own = self.activation, heir == self.agent
        if (is_own and activation.stands_for_twin) or not (run := served_parts(heir)[0]):
            return
        if (FOR_TWIN, run) not in self.envelope.labels or not self.cell.locator.addresses.twins(heir):
            return
        try:
            checkpoints = cast(PlatformCheckpoints, self.cell.checkpoints)
            await checkpoints.stand_for_twin(self.agent, activation.incarnation, heir)
        except Fenced as error:
            self.cell.fence_out(activation, error)
            raise
        activation.stands_for_twin |= is_own

    def as_begun(self, address: str) -> str:
        """Return the address that an agent of this turn's service had in the run in which the turn's work began."""
        return address.replace(f"/{self.run}.", f"/{self.labels.get(BEGAN_IN, self.run)}.", 1)

    def as_twin(self) -> list[Envelope]:
        """Return the forms in which the agent's twin may have received this turn's message, if the agent has taken one over.

        Work that the twin began is recorded under one of them. Its message came from the service, or from another run or none.
        After the service has ended, the roles are reversed. The agent under an earlier name of its class counts as a twin here,
        and for cancelled work so does the agent in an earlier run of its service.
        """
        message = self.envelope
        renamed = [msgspec.structs.replace(message, recipient=old) for old in self.activation.renamed_from]
        if earlier := self.labels.get(BEGAN_IN):
            renamed.append(msgspec.structs.replace(message, recipient=self.as_begun(self.agent), run=earlier))
        if not (twin := self.activation.twin):
            return renamed
        run, _, attempt = self.labels.get(CALLER, "").partition(" ")
        forms = dict.fromkeys([(self.run, ""), (served_parts(twin)[0], ""), (run, attempt)])
        return renamed + [
            msgspec.structs.replace(
                message, recipient=twin, run=run, labels=(*message.labels, ("attempt", attempt))
            )
            for run, attempt in forms
        ]

    @property
    def idempotency_key(self) -> str:
        return self.envelope.idempotency_key or self.envelope.id

    @property
    def labels(self) -> Mapping[str, str]:
        return dict(self.envelope.labels)

    def remaining_s(self) -> float:
        if not self.envelope.deadline:
            return float("inf")
        return max(0.0, self.envelope.deadline - self.cell.clock())

    @contextlib.contextmanager
    def moving(self, limit: asyncio.Timeout) -> Iterator[None]:
        """Let a default time limit stand still while this turn's deadline does (D1′)."""
        turn = self.whole
        turn.time_limits += (limit,)
        try:
            yield
        finally:
            turn.time_limits = tuple(other for other in turn.time_limits if other is not limit)

    def in_queue(self) -> AbstractContextManager[None]:
        return self.cell.in_queue(self.envelope.id)

    def data_dir(self) -> Path:
        if self.activation.kind.data_dir is None:
            raise UsageError(
                f"ctx.data_dir: {self.agent} has no data folder",
                hint="add `data: NAME` to the agent's entry in the plan",
            )
        return self.activation.kind.data_dir()

    @property
    def refuses_ungoverned(self) -> bool:
        return self.activation.kind.refuses_ungoverned

    @property
    def repeated_tools(self) -> tuple[str, ...]:
        return self.activation.kind.repeated_tools or ()

    @property
    def recording(self) -> Recorder | Player | None:
        """The recorder of this turn, or of the enclosing turn."""
        return self.recorder

    def note_ungoverned(self, what: str, why: str) -> None:
        """Report a request that bypasses the guard (`ungoverned.py`). This is safe to call from any thread."""
        from ..durable.recorder import Recorder
        from ..transcripts.transcript import REHEARSAL, Ungoverned
        from . import ungoverned

        if what in self._ungoverned or len(self._ungoverned) >= ungoverned.REPORTS_MAX or self.task is None:
            return
        if asyncio._get_running_loop() is not (loop := self.task.get_loop()):
            loop.call_soon_threadsafe(self.note_ungoverned, what, why)
            return
        self._ungoverned |= {what}
        envelope, recorder, is_rehearsal = self.envelope, self.recording, REHEARSAL in self.labels
        is_refused = is_rehearsal or self.refuses_ungoverned
        detail = {
            "what": what,
            "why": why,
            "capability": envelope.capability,
            "id": envelope.id,
            "run": self.run,
            **({"code": ungoverned.UngovernedRefused.code} if is_refused else {}),
            **({"tenant": envelope.tenant} if envelope.tenant else {}),
            **person_detail(envelope),
        }
        self.cell.audit.note(ungoverned.REFUSED if is_refused else ungoverned.PASSED, self.agent, detail)
        if isinstance(recorder, Recorder):
            # An error is safe to ignore: either the attempt has ended, or its next step fails with the same error.
            with contextlib.suppress(AIPError):
                recorder.note_ungoverned(Ungoverned(self.cell.clock(), what, why, is_refused))
        elif is_rehearsal:
            self.cell.services.skip_rehearsed(self.agent, ungoverned.refusal(what, why, is_rehearsal))

    def note_blocked(self, attempt: str) -> None:
        self.cell.services.note_blocked(self.agent, attempt)

    def stop(self, error: AIPError) -> None:
        """End this turn from outside with `error` as its outcome."""
        if self.stopped is None:
            self.stopped = error
            # A turn that has not begun, or that is stopping itself, needs no cancellation: it raises the error itself.
            if self.begun and self.task is not None and self.task is not asyncio.current_task():
                self.task.cancel()

    def error_for(self, raised: BaseException, *, is_unrecorded: bool = False) -> AIPError:
        """Convert an exception to the error for the caller.

        If the cause is an outage and a retry would rerun user code, mark the error. The retry then first checks whether the
        outage is over (`probe.py`).
        """
        if self.stopped is not None:
            return self.stopped
        error = agent_error(raised, self.activation.kind.code_root)
        self.cell.services.spent_budgets.note(self.envelope, error)
        if self.envelope.for_model:
            note_cure(error)
        if not outside_cause(error) or hasattr(type(self.instance), "_passes_on"):
            return error
        if is_unrecorded or RESTARTS in error.details or (self.runs_unrecorded and self.is_authors):
            error.details[RESTARTS] = self.activation.kind.name
        return error

    @property
    def has_come_to_act(self) -> bool:
        """Whether this unfinished attempt has come to an effect, an update or a call, also in a replay."""
        return (
            self.keys.effects_begun > 0
            or getattr(self.recorder, "has_acted", False)
            or (self.acts is not None and self.acts.is_used)
        )

    @property
    def is_authors(self) -> bool:
        """Whether the capability is a user's code, and not one of AIP's own."""
        from ..durable.branches import is_authors_capability

        agent = self.activation.instance
        return hasattr(agent, "_is_sandboxed") or is_authors_capability(agent, self.envelope.capability)

    async def unless_fenced(self, request: Awaitable[T]) -> T:
        """Await a request in the name of this incarnation. If a newer one exists, stop the agent here, and raise `Fenced`."""
        try:
            return await request
        except Fenced as error:
            self.cell.fence_out(self.activation, error)
            raise

    def check_running(self) -> None:
        if self.stopped is not None:
            raise self.stopped

    async def uncancel(self) -> None:
        """Clear any pending cancellation of this turn's task, because the same task runs later turns (D1)."""
        task = self.task
        if task is None or not task.cancelling() or self.cell.tasks.ended:
            return
        while task.uncancel() > 0:
            continue
        with contextlib.suppress(asyncio.CancelledError):
            # Absorb an undelivered cancellation here, so that it does not hit later work.
            await asyncio.sleep(0)

    def has_rules(self) -> bool:
        judge = self.cell.guard.judge
        return judge is not None and judge.applies(self.envelope)

    def limit_on(
        self, capability: str, has_cost: bool, arguments: Callable[[], Any] | None = None, kind: str = ""
    ) -> str:
        """Name the limit that a call of `capability` as a method would bypass, or return "" (`agent/method_calls.py`).

        Without `arguments`, any rule on it counts. `kind` is the type of its agent, if that is not the turn's own.
        """
        if has_cost and self.envelope.budget:
            return "its `cost`"
        if (judge := self.cell.guard.judge) is None:
            return ""
        call = self.as_call(f"{kind}/any" if kind else self.agent, capability)
        rule = judge.rule_on(call, arguments) if judge.applies(self.envelope) else ""
        if rule or self.activation.instance is None or not self.is_authors:
            return rule
        return self.cell.tasks.result_of(judge.policy_on, call)

    async def load_rules(self) -> None:
        if (judge := self.cell.guard.judge) is not None:
            await judge.load(self.envelope)

    def alone(self) -> AbstractAsyncContextManager[object]:
        """Return the lock that runs the agent's effect capabilities one at a time.

        This default does not lock, since the mailbox serialises messages. The turn of an agent's call to itself overrides it.
        """
        return contextlib.nullcontext()

    @property
    def is_lifecycle(self) -> bool:
        """Whether this turn runs `on_start` or `on_stop`."""
        return self.envelope.capability == "aip.lifecycle"

    def in_thread(
        self, action: Callable[[], Any], *, is_effect: bool = False, is_step: bool = False
    ) -> Awaitable[Any]:
        """Run the agent's blocking code in a thread. `is_effect` says that `action` is the whole function of an effect."""
        return self.cell.threads.run(
            CURRENT.get(), action, self._check_in_thread, is_effect=is_effect, is_step=is_step
        )

    def _check_in_thread(self) -> None:
        """Raise if the turn was stopped, or a kill order arrived, while it waited for a thread (K1)."""
        refusal = self.stopped or self.cell.guard.fence.peek(self.envelope, self.cell.clock())
        if refusal is not None:
            raise refusal
        if on_thread := self.on_thread:
            self.cell.tasks.call(on_thread)

    def reply(self, answer: Any) -> bytes:
        """Encode the answer as the reply's payload. For a stream, send the answer as its only part."""
        if self._keys is not None and self._keys.refusal is not None:
            raise self._keys.refusal
        data = codec.encode_exact(answer, self.cell.limits)
        if self.envelope.kind != Kind.STREAM:
            return data
        self.streamed = data
        self.cell.router.send(self.envelope.origin, Part(self.envelope.id, 0, data))
        return codec.encode(1)

    def hear(self, fraction: float | None, text: str, id: str = "") -> None:
        """Take a callee's progress report, which may tell of its effects. It is kept under `id`, or else under its call's."""
        if text.startswith(REPORT):
            call, _, line = text.partition("=")
            self.keys.reports.setdefault(id or call, []).append(line)

    def tell_caller(self, text: str) -> None:
        self.cell.router.send(self.envelope.origin, ProgressUpdate(self.envelope.id, None, text))

    def credit(self, number: int) -> None:
        """Let the stream continue, since its reader has consumed the parts up to `number`."""
        self.credited = max(self.credited, number)
        if self.wake is not None:
            self.wake.set()

    def fallback(self, failed: Envelope, timeout_s: float | None) -> Fallback | None:
        return self.cell.extension.fallback(self, failed, timeout_s) if self.cell.extension else None

    def check_orders(self, target: str, capability: str) -> None:
        """Raise if this turn has been stopped, or if a kill order forbids this call."""
        self._check(capability or "step")
        if target and (
            refusal := self.cell.guard.fence.enters(self.as_call(target, capability), self.cell.clock())
        ):
            note_refusal(self.cell.audit, self.as_call(target, capability), refusal)
            raise refusal

    def as_call(self, target: str, capability: str) -> Envelope:
        chain = (*self.envelope.chain, self.agent)
        fields = {"sender": self.agent, "recipient": target, "capability": capability, "run": self.run}
        return msgspec.structs.replace(self.envelope, chain=chain, **fields)

    @property
    def for_model(self) -> bool:
        return self.envelope.for_model

    @property
    def is_for_outsider(self) -> bool:
        return is_outsider(self.envelope.credential)

    def authority(self, *, is_awaited: bool = False) -> Authority:
        """Return the authority of the work that this turn starts.

        Outside of runs, a call finds its session by its chain of callers. One-way and durable messages have no such chain, so
        they name the session of the first agent in it.
        """
        cause, run = self.envelope, self.activation.works_for
        if is_awaited or cause.run or run:
            return Authority.of(cause, run)
        return Authority.of(cause, session=agent_session(cause.chain[0] if cause.chain else self.agent))

    def readers(self) -> tuple[Envelope, ...]:
        """Return the messages whose senders see this turn's data. Their work must inherit the turn's data labels.

        The first is the turn's own message. That message may come from outside, rather than from a run or another agent. A
        dummy message from this agent then follows, unless this is one of the platform's built-in agents.
        """
        cause = self.envelope
        if cause.run or cause.chain or is_well_known(self.agent):
            return (cause,)
        return cause, self.as_call(self.agent, "")

    def seen_labels(self, more: Sequence[str]) -> Sequence[str]:
        return self.cell.services.seen_labels(self.as_call(self.agent, ""), more)

    async def ask_caller(self, asked: Question, before: int | None = None) -> Any:
        """Return the caller's answer to a question, or raise `InputNeeded`.

        `before` is the number of identical questions that the work has already asked. Only durable work passes it. The turn
        then does not collect the unanswered questions, since durable work does that itself.
        """
        self.check_running()
        cause = self.envelope
        if self.reported.kind == Kind.TELL:
            raise UsageError(
                f"{self.agent} has no caller to ask: nobody waits for an answer to this message",
                hint="ask in a capability that is called; on_start and on_stop have no caller",
            )
        asked = question.checked(asked)
        questions: dict[str, Question] = {}
        if before is None:
            questions = self.questions = self.questions or {}
            question.check_count(self.agent, len(questions))
            before = sum(msgspec.structs.replace(earlier, id="") == asked for earlier in questions.values())
        own_id = question.question_id(asked, before, self.agent, cause)
        answers = question.decode_answers(cause.answers)
        former_ids = (question.question_id(asked, before, form.recipient, form) for form in self.as_twin())
        own_id = next((id for id in former_ids if id in answers), own_id)
        questions[own_id] = msgspec.structs.replace(asked, id=own_id)
        for key in (own_id, asked.name):
            if key in answers:
                if answers[key] is None:
                    raise InputDeclined(f"{self.agent} asked and got no answer: {asked.text or asked.kind}")
                return answers[key]
        await asyncio.sleep(0)  # Yield, so that concurrent questions reach the caller together.
        missing = {
            key: other for key, other in questions.items() if key not in answers and other.name not in answers
        }
        raise question.input_needed(missing, self.agent)

    def of_own_code(self, kind: str) -> str:
        return of_same_code(kind, self.agent)

    async def completed(self, target: str) -> str:
        """Complete an address that omits the code digest (`aip/runtime/addresses.py`)."""
        if "@" in target:
            return target
        book, (kind, _, key) = self.cell.locator.addresses, target.partition("/")
        if address := book.resolve(target, self.agent):
            return address
        if self.run and "@" in self.agent and kind != WORKSPACE and kind.partition(".")[0] not in SERVERS:
            with contextlib.suppress(NotFound, UsageError):  # Then delivery reports the unknown type.
                kind = type_of(await self.cell.services.named(self.run, kind))
            if "@" in kind:
                return book.standing(kind, key)
        return f"{self.of_own_code(kind)}/{key}"

    def check_in_order(self) -> None:
        """Raise `StepsDiverged` if the current call may only read, since its caller has parted from an earlier attempt."""
        if self.envelope.labels and (parted := self.labels.get(DIVERGED)):
            from ..transcripts.transcript import StepsDiverged

            raise self.keys.broken(StepsDiverged(parted))

    def check_may_act(self, name: str, key: str) -> None:
        """Raise `StepsDiverged` if the current call must not perform the effect `name`.

        There are two such cases. A replay made the call after diverging from its records. Or the idempotency key `key` marks
        the call as a duplicate of an earlier one.
        """
        from ..transcripts.transcript import AGAIN, StepsDiverged

        self.check_in_order()
        if AGAIN in key:
            raise StepsDiverged(
                f"a call without an idempotency key equals an earlier one of its work, and would repeat the effect {name}",
                hint="give the call idempotency_key=ctx.key(…): the same key for retries, a new key for each intended repeat",
            )

    # Envelopes ------------------------------------------------------------------------------------------------------

    async def find(self, target: str | None, capability: str, key: str = "") -> str:
        """Return the full address of a target. Among replicas, one idempotency `key` always finds the same."""
        return target if is_placed(target) else await self._find(target, capability, key)

    async def _find(self, target: str | None, capability: str, key: str) -> str:
        """Resolve a target to a full address: by capability, by its name in the plan, or by a type without a digest."""
        self._check(capability)
        if target is None:
            person, waiting = person_of(self.envelope.credential), (*self.envelope.chain, self.agent)
            return await self.cell.services.resolve(capability, person, waiting)
        if "/" in target:
            return self.under_orders(await self.completed(target), capability)
        address = await self.cell.services.named(self.run, target, key)
        if target == WORKSPACE and not capability.startswith("aip."):
            return f"{type_of(address)}/{self._workspace_key()}"
        return address

    def under_orders(self, address: str, capability: str) -> str:
        """Return the public address of a service's agent if a kill order covers that, since a peer must not bypass the order."""
        fence, now = self.cell.guard.fence, self.cell.clock()
        if (public := self.cell.locator.addresses.public(address)) == address or is_standing(address):
            return address
        call = self.as_call(public, capability)
        return public if fence.enters(call, now) or fence.waits(call, now) else address

    def restore_labels(self) -> None:
        """Give this turn the data labels of the agent's stored conversation, which its twin may have begun."""
        own = self.as_call(self.agent, "")
        self.cell.services.restore_labels(own)
        if twin := self.activation.twin:
            self.cell.services.restore_labels(msgspec.structs.replace(own, sender=twin))

    def _workspace_key(self) -> str:
        """Return the key of the workspace agent for this conversation or, without one, for this piece of work."""
        cause, person = self.reported, self.cell.services.acting_for(self.reported)
        key = next(filter(None, map(conversation_of, (cause.conversation, *cause.chain, self.agent))), "")
        if not key:
            # A task with `for_each` runs once per item, and a plan may give all items the same idempotency key. So include the
            # item.
            item = self.labels.get("attempt", "").rpartition(".")[0]
            work = self.run, item, name_in_plan(self.agent), cause.idempotency_key or cause.id
            key = conversation_key(
                person, "\0".join(work) + hashlib.sha256(codec.identity(cause.payload)).hexdigest()
            )
        # The key holds the person's name and ends in a hash. If it is too long, keep only the hash. That is safe, since the
        # broker stores each person's files separately anyway.
        is_short = len(f"{self.run}.{WORKSPACE}:{key}") + 2 * key.count(".") <= 128
        return served_key(self.run, WORKSPACE, key if is_short else key[-HASH_CHARS:])

    def _check(self, capability: str) -> None:
        if self.stopped is not None:
            raise self.stopped
        if not capability:
            raise UsageError("the capability is missing: write `ctx.call(address, 'capability', {...})`")

    def new_envelope(
        self,
        kind: Kind,
        target: str,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
    ) -> Envelope:
        self._check(capability)
        cause, cell, activation = self.envelope, self.cell, self.activation
        if not (
            type(target) is type(capability) is type(key) is str and f"{target}{capability}{key}".isascii()
        ):
            target, capability, key = (
                sendable(str.__str__(text or "")) for text in (target, capability, key)
            )
        deadline = deadline_max = 0.0
        if kind is not Kind.TELL:
            deadline = cell.clock() + float(cell.limits.call_timeout_s if timeout_s is None else timeout_s)
            deadline_max = deadline + WAITED_S_MAX if timeout_s is None else deadline
            if cause.deadline:
                deadline = min(deadline, cause.deadline)
                deadline_max = min(deadline_max, max(cause.deadline_max, cause.deadline))
        of_model = self._keys.model_calls.get(key) if self._keys is not None else None
        # Positional arguments: keywords would double the cost of this function.
        return self.authority(is_awaited=kind is not Kind.TELL).envelope(
            cell.new_id(),
            kind,
            self.agent,
            target,
            capability,
            codec.encode_exact(of_model or arguments, cell.limits),
            activation.next_sequence(),
            deadline,
            cell.name,  # origin
            key,
            cause.id,  # causation
            cause.trace,
            () if kind is Kind.TELL else (*cause.chain, self.agent),
            activation.incarnation,
            cause.answers,
            deadline_max,
            of_model is not None,
        )


class PartTurn(CellTurn):
    """A restricted view of a turn: it spends from a sub-budget, or may call only some capabilities."""

    __slots__ = ("whole",)

    def __init__(self, parent: CellTurn, envelope: Envelope) -> None:
        whole = parent.whole
        super().__init__(whole.cell, whole.activation, envelope)
        self.whole: CellTurn = whole
        self.restored = whole.restored
        self.parts = whole.parts
        self.review = whole.review
        self.planned_tools = whole.planned_tools
        self._keys = whole.keys

    @property
    def reported(self) -> Envelope:
        return self.whole.reported

    @property
    def recording(self) -> Recorder | Player | None:
        return self.whole.recording

    def note_ungoverned(self, what: str, why: str) -> None:
        self.whole.note_ungoverned(what, why)

    async def ask_caller(self, asked: Question, before: int | None = None) -> Any:
        return await self.whole.ask_caller(asked, before)

    def _check(self, capability: str) -> None:
        self.whole.check_running()
        self.check_running()
        super()._check(capability)

    def check_running(self) -> None:
        super().check_running()
        # The underlying turn's deadline is extended while that turn waits for a model vendor. Copy the current deadline.
        if self.envelope.deadline != (deadline := self.whole.envelope.deadline):
            self.envelope = msgspec.structs.replace(self.envelope, deadline=deadline)

    def remaining_s(self) -> float:
        return self.whole.remaining_s()


def note_refusal(audit: Audit, envelope: Envelope, refusal: AIPError) -> None:
    """Write an audit entry for a message that was refused in its receiver's cell."""
    detail = {
        "sender": envelope.sender,
        "capability": envelope.capability,
        "code": refusal.code,
        "id": envelope.id,
        "run": envelope.run,
        **({"tenant": envelope.tenant} if envelope.tenant else {}),
        **person_detail(envelope),
    }
    audit.note("message.refused", envelope.recipient, detail)


def person_detail(envelope: Envelope) -> dict[str, str]:
    """Return the `person` field of an audit entry for an admitted message, or {} if it has no credential."""
    person = person_of(envelope.credential)
    return {"person": person} if person else {}


def is_placed(target: str | None) -> TypeGuard[str]:
    """Whether this is a complete address, with the digest of its code, which needs no resolution."""
    return target is not None and "@" in target and "/" in target
