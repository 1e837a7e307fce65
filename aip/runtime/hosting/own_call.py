"""Runs an agent's calls to itself within a turn, such as its model's tool calls.

If such a call went through the mailbox, it would deadlock with the turn that made it. So it skips the mailbox, but passes the
same checks as any message, and then runs as a separate turn alongside its caller:

    envelope ──► guard ──► audit log ──► a turn with its own idempotency key, cost, time limit and kill orders ──► trace

The call's target is a capability of the agent, or another framework's function that runs under a capability name. Unlike a
normal turn, this turn does not count in a canary's statistics and does not trigger `on_failure`, since the caller is the agent
itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from ...errors import AIPError, Cancelled, DeadlineExceeded, UsageError
from .. import codec
from ..agent_error import log_exception
from ..envelope import Envelope
from ..state.repeat_table import Fact, unlisted
from ..terms import OF_FUNCTIONS, Approval, Function, Terms, result_in
from ..transcripts import typed_values
from ..transcripts.transcript import AGAIN
from ..turns.claimed_acts import counting
from ..turns.handling import perform
from ..turns.key_use import check_keyless
from ..turns.once_per import once_per
from ..turns.own_effect import of_call
from ..turns.repeated_tools import as_text, audited, check_first_attempt, once_per_of
from ..turns.repeats import held, keyed_effect
from ..turns.review import Review
from ..turns.tool_calls import count_call
from ..turns.turn import CURRENT, CellTurn
from .host import Host

if TYPE_CHECKING:
    from ..durable.playback import Player
    from ..durable.recorder import Recorder

HELD_LOOK_S = 0.1  # How often a call held back by a kill order is re-checked, as for mailbox messages.


class OwnTurn(CellTurn):
    """The turn of an agent's call to itself. It runs a capability or, if given, the function `action` in the caller's context."""

    __slots__ = ("_action", "_caller", "_function", "_has_acted", "_inner_effects", "_needs")

    def __init__(
        self,
        caller: CellTurn,
        envelope: Envelope,
        action: Callable[[], Awaitable[object]] | None,
        needs: Approval | None,
        function: Function | None = None,
    ):
        super().__init__(caller.cell, caller.activation, envelope)
        self._caller = caller
        self._action = action
        self._has_acted = False
        self._needs = needs  # The approval that the call requires, if any.
        self._function = function or Function()
        self._inner_effects: asyncio.Lock | None = None  # Set once this turn runs an effect capability.
        # The budget accounts that `ctx.split` opened. They are shared with the caller, and settled when the caller's turn ends.
        self.parts = caller.parts

    @property
    def reported(self) -> Envelope:
        return self._caller.reported

    @property
    def recording(self) -> Recorder | Player | None:
        return self.recorder or self._caller.recording

    def tell_caller(self, text: str) -> None:
        self._caller.hear(None, text)

    def alone(self) -> AbstractAsyncContextManager[object]:
        """Return a lock, so that a non-reentrant agent runs only one capability with side effects at a time (O2).

        Such a capability may call others of its kind while it holds the agent's lock. These nested calls get a separate lock,
        which they share with each other.
        """
        if self.activation.reentrant:
            return nullcontext()
        self._inner_effects, caller = asyncio.Lock(), self._caller
        while isinstance(caller := caller.whole, OwnTurn):
            if caller._inner_effects is not None:
                return caller._inner_effects
            caller = caller._caller
        self.activation.acting = self.activation.acting or asyncio.Lock()
        return self.activation.acting

    async def answered(self, host: Host) -> bytes:
        """Run the call and return the answer's payload.

        The turn is registered with `host`, so that deadlines and kill orders can stop it.
        """
        await self._wait_while_held()
        host.turns[self.envelope.id] = self
        self.cell.ticker.wake()
        host.next_deadline = min(host.next_deadline, self.envelope.deadline)
        task = self.task = self.cell.tasks.start(self._outcome())
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            self.stop(Cancelled("the caller was cancelled"))
            await asyncio.wait([task])  # The agent's next turn must not overlap this call (O2).
            raise
        finally:
            host.turns.pop(self.envelope.id, None)
        outcome: bytes | AIPError = task.result()
        if isinstance(outcome, AIPError):
            raise outcome
        return outcome

    async def _wait_while_held(self) -> None:
        cell, envelope, fence = self.cell, self.envelope, self.cell.guard.fence
        if not fence.holds():
            return
        while fence.waits(envelope, cell.clock()):
            if cell.clock() >= envelope.deadline:
                raise DeadlineExceeded(f"a kill order held {envelope.capability} back until its deadline")
            await asyncio.sleep(HELD_LOOK_S)
        fence.begin(envelope, cell.clock())

    async def _outcome(self) -> bytes | AIPError:
        if self._action is None:
            CURRENT.set(self)
        self.begun = True
        try:
            return await perform(self, self._answer if self._action else None)
        except BaseException as raised:
            if self.cell.tasks.ends(raised, self.task):
                raise
            if isinstance(raised, asyncio.CancelledError) and self._caller.keys.has_ended_waits:
                # The function waited in a step of its caller, in a task that the caller's cancellation does not reach.
                self.stop(Cancelled("the attempt has ended"))
            error = self.error_for(raised, is_unrecorded=self._has_acted)
            log_exception(self.envelope.capability, raised, error)
            return error

    async def _answer(self) -> bytes:
        terms = Terms(approval=self._needs, schema=self._function.schema, doc=self._function.doc)
        name, function = self.envelope.capability, self._function
        if not (fields := once_per_of(self, name)):
            await check_keyless(self)
            return await Review(self, None, terms, function).run(self._count_and_act)
        if function.only_admits or function.only_delegates or self._caller.recording is None:
            keys = self._caller.keys
            keys.refusal = UsageError(  # The author must see this, and not only the model.
                f"the plan's `once_per` cannot hold for {name}: it needs durable work in which a framework runs the tool",
                hint="give the capability durable=True; code that carries a call out itself uses `ctx.effect` with `ctx.once`",
            )
            raise keys.refusal
        terms = replace(terms, acts_once=True, once_per=fields, once_as=OF_FUNCTIONS + name)
        if self.cell.player_of is not None:
            return await Review(self, None, terms, function).run(self._act)
        return await once_per(self, None, terms, self._act_once, function, lambda result: [as_text(result)])

    async def _count(self) -> None:
        """Count the call of a framework's tool. A corrected call that is only admitted comes again under another key."""
        comes_again = self._function.only_admits and self._function.correction
        if self.envelope.is_counted and not comes_again and await count_call(self):
            caller = (
                self._caller.whole
            )  # The tool runs in its caller's turn, in the scope that its key names.
            caller.counted_tools |= {self.idempotency_key.removeprefix(f"{caller.idempotency_key}:")}

    async def _count_and_act(self) -> bytes:
        await self._count()
        return await self._act()

    async def _act_once(self) -> bytes:
        """Run a framework's tool as an effect. Other work gets its result as a text, without its changes to the context."""
        name, answers = self.envelope.capability, list[bytes]()
        await self._count()

        async def action() -> object:
            with counting(self._caller, self.business_key):  # The tool acts through its caller's context.
                answers.append(await self._act())
            match record := codec.decode(answers[0]):
                case [_, {"raised": packed}]:
                    raise typed_values.unpack_error(packed)
            return next(iter(result_in(record)), None)

        self.keys.functions.append(name)  # The rules have judged the call.
        async with keyed_effect(self, name, ""):
            result = await of_call(self, name).run(
                action, None, self.review.note_raised if self.review else None
            )
        return answers[0] if answers else self.reply([as_text(result)])

    async def _act(self) -> bytes:
        assert self._action is not None
        if self._function.only_delegates:  # The tool only makes guarded calls, which get their own checks.
            self._has_acted = True
            return self.reply(await self._action())
        if AGAIN in self.idempotency_key and unlisted(
            [self.envelope.capability], self._caller.repeated_tools
        ):
            self.check_may_act(self.envelope.capability, self.idempotency_key)
        name, functions = self.envelope.capability, self._caller.keys.functions
        await check_first_attempt(self._caller, name)
        facts = {
            # A person sees each call whose framework demands an approval.
            Fact.APPROVED: self._needs,
            Fact.KEYED: self.business_key,
            Fact.DECLARED: not unlisted([name], self._caller.repeated_tools),
        }
        async with held(self, name, self.idempotency_key, facts):
            functions.append(name)
            self._has_acted = True
            try:
                # Durable work audits the tool itself, after it has looked for an earlier call.
                if self._function.only_admits or self._caller.recording is not None:
                    return self.reply(await self._action())
                return self.reply(await audited(self._caller, name, self.idempotency_key, self._action))
            finally:
                functions.remove(name)
