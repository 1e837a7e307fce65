"""`Context`: the platform services that an agent can use while it handles a message."""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, date, datetime, timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Literal,
    ParamSpec,
    Self,
    TypeVar,
    TypeVarTuple,
    Unpack,
    cast,
    overload,
)

from ..base import ids
from ..errors import AIPError, EventTimeout, UsageError
from ..redaction import redacted
from ..runtime.codec import unmarked
from ..runtime.new_message import SCHEDULED_AT, Priority, checked_priority
from ..runtime.terms import check_once_name, seconds_of, timer_of
from .answers import answer_reader, each_read
from .calls import call_agent, call_own, check_takes_key, sent
from .effects import EffectOptions, check_name, check_undoable, run_effect, run_step, unbroken
from .references import (
    AgentRef as AgentRef,
    CapabilityRef as CapabilityRef,
    ModelRef as ModelRef,
)
from .reservation import Reservation, whole_amounts
from .turn import Principal as Principal, Turn as Turn, address_of_memory
from .verify import Verify

if TYPE_CHECKING:
    from enum import Enum
    from pathlib import Path
    from random import Random
    from uuid import UUID

    from ..file import File

P = ParamSpec("P")
Args = TypeVarTuple("Args")
T = TypeVar("T")
U = TypeVar("U")


class Context:
    """The context of a turn: its sender, principal and deadline, and the platform's services for the agent."""

    __slots__ = ("_turn",)

    def __init__(self, turn: Turn) -> None:
        self._turn = turn

    @property
    def agent(self) -> str:
        """This agent's address, `type@digest/key`. Durable work keeps the one with which it began, which stays valid."""
        return ids.as_written((self._turn.is_durable and self._turn.keys.first_address) or self._turn.agent)

    @property
    def agent_key(self) -> str:
        """This agent's key as its callers write it: `A17` for `order/A17`. A replica, a sub-agent and `order/any` have ""."""
        return "" if (key := ids.key_as_written(ids.escaped(self.agent))) == ids.ANY else key

    @property
    def sender(self) -> str:
        """The address of the sender of the message that this turn handles."""
        return ids.as_written(self._turn.sender)

    @property
    def run(self) -> str:
        """The id of the plan run that this turn belongs to, or "" outside of a run."""
        return self._turn.run

    @property
    def idempotency_key(self) -> str:
        """The key that all attempts at this message or task share.

        Pass it to external systems, so that they can detect a retry.
        """
        return self._turn.idempotency_key

    def key(self, *parts: str | int | UUID | date | Enum, across_runs: bool = False) -> str:
        """Build an idempotency key from `parts`, specific to the current message or task and equal in all its attempts.

            await ctx.effect("charge", pay, 10, key=ctx.key(month))

        For an effect that must happen once whoever asks, use `once`.

        Args:
            parts: The values that tell this effect or call from others.
            across_runs: Whether the key holds in all messages, tasks and runs of this plan instead
                ("Older keys" in docs/reference/limits.md).

        Raises:
            UsageError: No part is given, or a part has a type whose string form may differ in the next attempt.
        """
        from ..runtime.durable.key_spellings import noted_text
        from ..runtime.state.repeat_table import in_utc, key_text

        if not across_runs:
            return f"{self._turn.idempotency_key}:key:{key_text(in_utc(parts))}"
        return ids.ACROSS_RUNS + noted_text(parts, key_text, self._turn.keys.hidden_rivals)

    def once(self, *parts: str | int | UUID | date | Enum, name: str = "") -> str:
        """Build a business key, under which an effect happens once in the project, whoever asks (docs/guides/effects.md).

            await ctx.effect("pay", pay, order, key=ctx.once(order.id))

        An equal request gets the first one's result. One with other arguments, or of another end user, raises `AlreadyDone`.
        To have the updates after the effect happen once too, give the capability `durable=True` and `once_per` instead.

        Args:
            parts: The values that identify the business.
            name: The key's name. By default it is `CLASS.EFFECT`, as in `account.pay`.

        Raises:
            UsageError: No part is given, or a part is empty or has another type.
        """
        from ..runtime.durable.key_spellings import is_too_long, noted_text
        from ..runtime.state.repeat_table import business_text

        text = noted_text(parts, business_text, self._turn.keys.hidden_rivals)
        if is_too_long(parts):
            self._turn.keys.long_values += (text,)
        return f"{ids.ONCE}{name and check_once_name(name)}/{text}"

    @property
    def labels(self) -> Mapping[str, str]:
        """The message's labels, which are not verified."""
        return self._turn.labels

    @property
    def scheduled_at(self) -> datetime | None:
        """The time for which a timer, a cron trigger or a schedule has planned this work, in that one's time zone; else None.

        It is the same in each attempt and retry, however late. Calls and child plans inherit it, and messages do not.
        """
        planned = self._turn.labels.get(SCHEDULED_AT)
        return datetime.fromisoformat(planned) if planned else None

    @property
    def principal(self) -> Principal:
        """The authenticated person on whose behalf this message was sent, directly or through other agents."""
        return self._turn.principal

    @property
    def restored(self) -> Any:
        """The state saved by the last `checkpoint`, for use in `on_start`. None if the agent has never saved one."""
        return self._turn.restored

    @property
    def remaining_s(self) -> float:
        """Seconds until this turn's deadline; infinite without one."""
        return self._turn.remaining_s()

    @property
    def data_dir(self) -> Path:
        """The folder for the agent's own files, such as an SQLite database. It outlasts runs and updates.

        The plan names the folder with `data:`, as in `agents: {clerk: {use: …, data: books}}`. Else raises `UsageError`.
        """
        return self._turn.data_dir()

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """A logger for `aip logs` and MCP clients. Its lines carry the agent's address and the run."""
        return logging.LoggerAdapter(
            logging.getLogger("aip.agent"), {"agent": self._turn.agent, "run": self._turn.run}
        )

    async def call(
        self,
        target: str | None = None,
        capability: str = "",
        arguments: Mapping[str, Any] | None = None,
        *,
        timeout_s: float | None = None,
        idempotency_key: str = "",
        result_type: Any = None,
    ) -> Any:
        """Ask an agent and wait for its answer.

        Args:
            target: An address (`type/key`) or a name in this run's plan. With None the registry picks a live agent.
            timeout_s: Seconds; by default `limits.call_timeout_s` (60). Never longer than this turn has left.
            idempotency_key: Becomes the receiver's `ctx.idempotency_key`. Pass the same key in a retry; `ctx.key` builds one.
                Repeating a call needs a key. Otherwise this message or task stops before the receiver's effect.
            result_type: The type or pydantic model to which the answer is converted. Without it, a model arrives as a dict.

        Raises:
            AgentFailed: The receiver's code raised. An `AIPError` arrives as its own class.
            UserError: The agent or capability is unknown, or the arguments do not fit.
            Refused: A kill order, policy, budget or circuit breaker forbids the call.
            Undelivered: No answer came, as with `DeadlineExceeded` and `AgentLost`. The work may have happened.
        """
        read = answer_reader(self._turn, result_type, capability)
        return await read(
            await call_agent(self._turn, target, capability, arguments, timeout_s, idempotency_key)
        )

    async def call_own(
        self,
        capability: str,
        arguments: Mapping[str, Any] | None = None,
        *,
        idempotency_key: str = "",
        result_type: Any = None,
    ) -> Any:
        """Call one of this agent's own capabilities within this turn, in the way that an `LLMAgent` calls its tools.

        The call is checked by the guard, charged, limited in time and traced. Its time limit is the rest of this turn, or the
        capability's `timeout_s`. `idempotency_key` and `result_type` are as for `call`.
        """
        turn, given = unbroken(self._turn), sent(arguments or {})
        read = answer_reader(turn, result_type, capability)
        return await read(await call_own(turn, capability, given, idempotency_key))

    async def tell(self, target: str, capability: str, arguments: Mapping[str, Any] | None = None) -> None:
        """Send a message without waiting for an answer. It is delivered at most once (docs/reference/semantics.md, D2).

        If its receiver demands an approval, it is listed as stranded work. `send` waits for one instead.
        """
        await unbroken(self._turn).tell(ids.escaped(target), capability, sent(arguments or {}))

    async def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        at: datetime | float | None = None,
        after: str | float | timedelta | None = None,
        every: str | float | timedelta | None = None,
        key: str = "",
        cron: str = "",
        timezone: str = "",
        overlap: Literal["", "skip", "queue", "allow"] = "",
        catch_up: Literal["", "none", "one", "all"] = "",
        idempotency_key: str = "",
        priority: Priority = "",
    ) -> str:
        """Send a durable message, and return its id once it is on disk (docs/reference/semantics.md, Q1).

            await ctx.send("archive", {"text": report}, "store")
            await ctx.send("reviewer", "Please look at chapter 2")      # fills the capability's one text parameter

        This method does not return the receiver's answer. The answer is stored with the message.

        If a time is given, the message becomes a timer (docs/guides/messages.md):

            await ctx.send(ctx.agent, {"order": "A17"}, "remind", after="3d", key="A17")
            await ctx.send(ctx.agent, {}, "tidy", every="1h", key="tidy")       # repeating this call keeps the due time

        Args:
            target: An address (`type/key`), a name in this run's plan, `queue/NAME` or `topic/NAME`.
            message: The arguments by name, or a text for the capability's one text parameter.
            capability: The capability to call. By default the receiver's only capability, or `ask` if it has several.
            at: A datetime with a time zone, or seconds since the Unix epoch.
            after: Seconds, a `timedelta` or a text such as `3d`, up to 366 days.
            every: The period of a repeating timer, written like `after`. `at` or `after` then sets the first delivery. If `at`
                has a `ZoneInfo` and the period is whole days, the timer fires at the same local hour despite daylight saving.
            key: Names the timer for `cancel_timer`. The new timer replaces any timer of this agent with the same key.
            cron: A schedule in place of `at`, `after` and `every`, such as `0 9 * * 1-5`.
            timezone: The time zone of `cron`, such as `Europe/Zurich`; by default UTC.
            overlap: What a repeating timer does while its last message is unfinished: `skip` the time, `queue` it, or `allow`
                it at once. By default the time is skipped, and listed for a person.
            catch_up: How many of the times that a repeating timer has missed are made up for: `none`, the latest `one`, or
                `all` of the latest ten. By default the latest is sent, and the others are listed for a person.
            idempotency_key: Becomes the receiver's `ctx.idempotency_key`, as for `call`.
            priority: The message's place in a backlog; by default that of this work.

        Raises:
            UsageError: A time is invalid, both `at` and `after` are given, or `key` is given without a time. Or
                `idempotency_key` is given for a queue, a topic or a repeating timer.
            QueueFull: Too many messages or timers are waiting. Nothing was accepted.
        """
        if idempotency_key:
            check_takes_key(target, every is not None or bool(cron))
        is_now = (at, after, every) == (None,) * 3 and not (key or cron or timezone or overlap or catch_up)
        timer = None if is_now else timer_of(at, after, every, key, cron, timezone, overlap, catch_up)
        check_undoable(turn := unbroken(self._turn), idempotency_key)
        return await turn.send(
            ids.escaped(target), sent(message), capability, timer, idempotency_key, checked_priority(priority)
        )

    async def cancel_timer(self, key: str) -> None:
        """Cancel this agent's timer with this key, if there is one. A message that is already due is still delivered."""
        if not isinstance(key, str) or not key:
            raise UsageError(
                f"cancel_timer: {key!r} is not a valid key",
                hint="pass the `key` that you passed to `ctx.send`",
            )
        await self._turn.send(ids.escaped(self.agent), {}, "aip.cancel_timer", {"key": key, "cancels": True})

    def stream(
        self,
        target: str | None = None,
        capability: str = "",
        arguments: Mapping[str, Any] | None = None,
        *,
        timeout_s: float | None = None,
        result_type: Any = None,
    ) -> AsyncIterator[Any]:
        """Like `call`, but iterate over the parts of the answer as they arrive. Close the iterator to cancel the call."""
        target, read = target and ids.escaped(target), answer_reader(self._turn, result_type, capability)
        given = sent(arguments or {})
        return each_read(unbroken(self._turn).stream(target, capability, given, timeout_s), read)

    @overload
    async def step(
        self, name: str, function: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def step(self, name: str, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a function once in a piece of durable work: a repeated attempt gets its recorded result (docs/guides/durable.md).

            invoices = await ctx.step("unpaid", load_unpaid, customer)

        Use it for anything that may differ in the next attempt: a database, a file, a web page. A synchronous function runs in
        a thread. Its result or exception keeps its type. A step runs again if it was interrupted, or if its exception ended the
        attempt, so side effects belong in `effect`.

        Args:
            name: Names the step in the record, so do not rename it while work is waiting. Steps may share a name.
            function: The function itself, async or not, and not its result.
            args: With `kwargs`, the arguments of the function. They are recorded, and a replay stops if they differ.
            kwargs: The function's keyword arguments.

        Raises:
            InvalidPayload: An argument cannot be recorded.
            UsageError: The capability is not durable, or `name` is not 1 to 100 letters, digits and `_.:-`.
        """
        return await run_step(self._turn, name, function, args, kwargs)

    async def update(
        self, function: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Change the agent's `State`, and return the function's result once the change is in the journal.

            left = await ctx.update(Books.take, usd)

        `function` gets a copy of the current state, and changes that copy in place. If `function` raises, the state is
        unchanged. An update takes effect once, however often its message or task starts again.

        Args:
            function: A synchronous function of the state and the arguments, such as a method of the state's class.
            args: The function's arguments after the state. All arguments are recorded, and a replay stops if they differ.
            kwargs: The function's keyword arguments.

        Raises:
            UsageError: The agent's class has no `State`, or the state is not valid for the `State` class.
            InvalidPayload: An argument or the result cannot be recorded, or the state exceeds `limits.checkpoint_bytes_max`.
        """
        from .state import update

        return cast(T, await update(unbroken(self._turn), function, args, kwargs))

    async def state(self) -> Any:
        """Return a copy of the agent's `State`. In durable work this is a recorded step, so a replay gets the same value."""
        from .state import read

        async def current() -> Any:
            return await read(self._turn)

        return await (self.step("aip.state", current) if self._turn.is_durable else current())

    def handling(self, *errors: type[AIPError]) -> AbstractContextManager[None]:
        """Let durable code catch `errors` within a `with` block.

        Outside such a block, these errors suspend the current message or task.

            with ctx.handling(aip.EffectInDoubt):
                try:
                    await ctx.effect("mail", send, text)
                except aip.EffectInDoubt:
                    ...

        Args:
            errors: Classes of `aip.errors`, such as `EffectInDoubt`, `ApprovalNeeded` or `AgentLost`.
        """
        if not errors or not all(isinstance(kind, type) and issubclass(kind, AIPError) for kind in errors):
            raise UsageError(
                "handling() got no argument, or one that is not a subclass of `AIPError`",
                hint="pass a class such as `aip.EffectInDoubt`",
            )
        return self._turn.keys.handling([kind.code for kind in errors])

    async def now(self) -> datetime:
        """Return the current time in UTC. This is a recorded step of durable work, so a replay gets the same time."""

        async def read() -> float:
            return self._turn.now_s()

        return datetime.fromtimestamp(await self.step("aip.now", read), UTC)

    async def uuid(self) -> UUID:
        """Return a new random UUID. This is a recorded step of durable work, so a replay gets the same UUID."""
        from uuid import UUID

        return UUID(hex=await self.step("aip.uuid", _random_hex), version=4)

    async def random(self) -> Random:
        """Return a random generator whose seed is a recorded step, so a replay draws the same numbers. Not for secrets."""
        from random import Random

        return Random(await self.step("aip.random", _random_hex))

    async def sleep(self, duration: str | float | timedelta) -> None:
        """Wait in durable work: the time is recorded, and survives restarts.

        A short wait happens within the turn. A longer wait ends the turn with `Sleeping`, and occupies no process: the run or
        the broker sends the message again when it is due, and the work continues after its recorded steps.

        Args:
            duration: Seconds, a `timedelta` or a text such as `3d`.

        Raises:
            UsageError: The capability is not durable, or the duration is not from 0 to 366 days.
        """
        keys, duration_s = self._turn.keys, seconds_of(duration, "sleep")
        await self._turn.sleep(keys.numbered("sleep"), duration_s)

    async def wait_for_event(
        self,
        name: str,
        schema: Any = None,
        *,
        timeout: str | float | timedelta = "7d",  # noqa: ASYNC109 - it outlasts the process
    ) -> Any:
        """Wait in durable work for an outside event, and return its data. The wait holds no process, and survives restarts.

            payment = await ctx.wait_for_event(f"paid:{order}", Payment, timeout="3d")

        `aip event`, `send_event`, `POST /v1/events` or a webhook delivers the event, even before the wait begins. Names are
        shared within a project, and each event ends one wait. If a wait is cancelled, its event goes to the next wait.

        Args:
            name: The name under which the event is sent: 1 to 200 visible characters.
            schema: The type or pydantic model to which the data is converted.
            timeout: Seconds, or a text such as `3d`, from the beginning of the wait.

        Raises:
            EventTimeout: No event has come in time.
            InvalidPayload: The data does not fit the schema. The event is used up.
            UsageError: The capability is not durable, or the timeout is not from 0 to 366 days.
        """
        keys, timeout_s = self._turn.keys, seconds_of(timeout, "wait_for_event")
        ids.event_queue(name)
        events = await self._turn.event(keys.numbered("aip.event"), name, timeout_s)
        if not events:
            raise EventTimeout(f"the event {name} has not come within {timeout_s:g} s", event=name)
        if schema is None:
            return unmarked(events[0])
        from ..runtime.transcripts.message_values import received

        return received(schema, events[0], f"the event {name}")

    def first(self, /, **waits: Awaitable[Any]) -> Awaitable[tuple[str, Any]]:
        """Race several waits, and return the name and the result of the one that has ended first.

            winner, data = await ctx.first(paid=ctx.wait_for_event(f"paid:{order}"), late=ctx.sleep("2d"))

        Events and sleeps count by when they arrived and expired, also if the work could not run then. A replay gets the same
        winner. The other waits are cancelled, so their events stay in their queues. If the winner has raised, so does this.

        Args:
            waits: Coroutines by name, such as `ctx.wait_for_event`, `ctx.sleep`, `ctx.question`, `ctx.call` or your own.
        """
        from .races import first

        return first(waits)

    async def patched(self, name: str) -> bool:
        """Declare a change of durable code. Return False in work that older code has already taken past this point.

            if await ctx.patched("confirm-first"):
                await ctx.effect("confirm", confirm, order)

        A piece of work gets the same answer for a name at every place and in every attempt (docs/guides/durable.md).

        Args:
            name: The name of the change: 1 to 100 letters, digits and `_.:-`.

        Raises:
            UsageError: The capability is not durable, or the name is invalid.
        """
        from ..runtime.durable.step_request import PATCHED

        check_name("patched", name)
        return await self._turn.patched(self._turn.keys.numbered(PATCHED + name))

    def progress(self, fraction: float | None = None, text: str = "") -> Awaitable[None]:
        """Report this turn's progress to its caller. Reports are cheap, and may be coalesced.

        The call itself makes the report, so you need not `await` the result.

        Args:
            fraction: The part that is done, from 0 to 1, or None if that is unknown.
            text: A line about the current work. It is cut after 500 characters.
        """
        return self._turn.progress(fraction, text)

    async def question(self, text: str, schema: Any = str, *, name: str = "") -> Any:
        """Ask the person who started this work (human-in-the-loop), and return the answer.

            colour = await ctx.question("Which colour?")
            if await ctx.question(f"Delete {path}?", bool): ...
            seat = await ctx.question("Where do you want to sit?", Seat)      # a pydantic model, or a JSON Schema

        An answer is a string, a number, a boolean, a choice, or an object of these. With the schema `aip.Message`, the answer
        is a whole message. That message can have files if the caller's protocol supports them.

        If there is no answer yet, the turn ends here with `InputNeeded`. The caller then resends its message with the answer,
        and the capability runs again from its beginning. So ask before you act, or give each effect an idempotency key.
        Concurrent questions (`asyncio.gather`) are presented together.

        Args:
            text: The question as the person reads it. If the answer is invalid, the question is repeated with the reason.
            schema: The type of the answer, a pydantic model, or a JSON Schema.
            name: A name under which callers can answer in advance. Any caller may answer, so use `Approval` to authorise actions.

        Raises:
            InputDeclined: The caller declined, or cannot answer.
            UsageError: The schema is unusable, or no caller waits, as in `on_start` or after a `tell`.
        """
        from .questions import ask_until_valid

        return await ask_until_valid(self._turn, redacted(text), schema, name)

    async def sample(self, prompt: str, *, system: str = "", tokens_max: int = 1_000, name: str = "") -> str:
        """Ask the caller's model (MCP sampling), as `question` asks a person. Callers without a model decline.

        For a model of your own, name it in the plan: `ctx.model`.

        Args:
            prompt: The message that the caller's model answers.
            system: The system prompt to ask for; none by default.
            tokens_max: The maximum length of the answer in tokens, which the caller is asked to respect.
            name: The name under which callers can answer in advance.
        """
        from .questions import ask_model

        return await ask_model(self._turn, prompt, system, tokens_max, name)

    async def roots(self) -> list[dict[str, Any]]:
        """Ask an MCP client for its folders (`uri`, perhaps `name`), as `question` asks a person. Other callers decline."""
        from .questions import ask_roots

        return await ask_roots(self._turn)

    async def spawn(self, kind: type | str, key: str | None = None) -> str:
        """Start an agent of a type that is deployed with the same code as this one, and return its address.

        Its `on_start` has succeeded when this returns. It inherits this agent's run, so a kill of the run reaches it.
        An agent of this agent's own class gets the same `config`, unless that class is also deployed without one.

        Args:
            kind: The new agent's class, or the name of its type, such as `counter`.
            key: The key in its address; by default a new one. Outside a service, an agent with a given key keeps its state
                and its idempotency keys across runs.

        Raises:
            UsageError: This activation has reached its limit of spawned agents.
        """
        name = kind if isinstance(kind, str) else ids.type_name(kind)
        key = key and ids.escaped(f"{ids.base_type(name)}/{key}").partition("/")[2]
        return ids.as_written(await self._turn.spawn(name, key))

    async def kill(self, target: str, reason: str = "") -> None:
        """Issue a kill order, which is in force and on disk when this returns. Only people can revoke it.

        Args:
            target: This agent (`ctx.agent`), or the address of one of its descendants. Any other target raises `Denied`.
            reason: A text for the operators, which is kept with the order.
        """
        await self._turn.kill(ids.escaped(target), reason)

    async def checkpoint(self, state: Any) -> None:
        """Persist the agent's state for the next activation; returns when it is in the journal.

        Durable code uses `update` instead.

        Args:
            state: Any value that a message can carry. It replaces the last checkpoint, and comes back as `ctx.restored`.

        Raises:
            InvalidPayload: The state cannot be serialised, or exceeds `limits.payload_bytes_max` or `checkpoint_bytes_max`.
            Fenced: This agent has since been started elsewhere, so this outdated instance may not save.
        """
        from ..runtime.durable.state_marks import marked

        turn = self._turn
        if hasattr(turn.instance, "State"):
            from .state import check_checkpoint

            check_checkpoint(turn)
        if turn.is_durable and turn.keys.branches is not None:
            turn.keys.branches.check_checkpoint()
        await turn.checkpoint(marked(turn.instance, state))

    # A `ParamSpec` cannot be combined with extra keywords. So these overloads fully type-check a call only if it passes either
    # effect options or the function's keyword arguments, not both.
    @overload
    async def effect(
        self,
        name: str,
        action: Callable[[*Args], Awaitable[T]],
        *args: *Args,
        **options: Unpack[EffectOptions],
    ) -> T: ...
    @overload
    async def effect(
        self, name: str, action: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def effect(
        self, name: str, action: Callable[[*Args], T], *args: *Args, **options: Unpack[EffectOptions]
    ) -> T: ...
    @overload
    async def effect(self, name: str, action: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def effect(self, name: str, action: Mapping[str, Any], **options: Unpack[EffectOptions]) -> Any: ...
    # The remaining overloads cover calls that mix effect options with the function's keywords, and do not check those keywords.
    @overload
    async def effect(
        self, name: str, action: Callable[..., Any], *, key: str | None, **kwargs: Any
    ) -> Any: ...
    @overload
    async def effect(
        self, name: str, action: Callable[..., Any], *, idempotent: bool, **kwargs: Any
    ) -> Any: ...
    @overload
    async def effect(
        self, name: str, action: Callable[..., Any], *, timeout_s: float | None, **kwargs: Any
    ) -> Any: ...
    @overload
    async def effect(
        self, name: str, action: Callable[..., Any], *, verify: Verify, **kwargs: Any
    ) -> Any: ...
    @overload
    async def effect(
        self,
        name: str,
        action: Callable[Concatenate[T, ...], Any],
        first: T,
        /,
        *,
        key: str | None,
        **kwargs: Any,
    ) -> Any: ...
    @overload
    async def effect(
        self,
        name: str,
        action: Callable[Concatenate[T, U, ...], Any],
        first: T,
        second: U,
        /,
        *,
        key: str | None,
        **kwargs: Any,
    ) -> Any: ...
    async def effect(  # type: ignore[misc]  # A function's own keyword may be named like an option.
        self,
        name: str,
        action: Callable[..., Any] | Mapping[str, Any],
        *args: Any,
        key: str | None = None,
        idempotent: bool = False,
        timeout_s: float | None = None,
        **kwargs: Any,
    ) -> Any:
        """Perform a side effect at most once, and record its start and its result (docs/reference/semantics.md, E1-E6).

            await ctx.effect("tickets", {"method": "POST", "url": "https://…", "json": {…}})   # the gateway does it
            await ctx.effect("pay", pay, invoice)                                               # this agent does it

        If `action` is a mapping, it is a request to the connector `name`. That connector must be defined in the platform's
        effects.yaml, and the plan must grant it to this agent (`effects:`). The effect gateway checks the policy and the kill
        switch, and then performs the request (docs/guides/effects.md). Only that gateway has the connector's secrets. The
        connector decides whether an effect with an unknown outcome may be repeated.

        If `action` is a function, the agent performs the effect itself. A synchronous function runs in a thread. One
        that `aip.transaction` has made is never in doubt.

        Args:
            name: For a request, the connector's name. For a function, any name; it identifies the effect to people.
            action: The request for the connector, or the function that performs the effect.
            args: The function's positional arguments. All arguments are recorded, and a retry stops if they differ.
            key: The idempotency key, as from `ctx.key`. This agent does not repeat an effect with the same key for 90 days,
                and no agent of its class ever repeats one whose key comes from `ctx.once`.
                Without a key, repeating the same name and arguments stops the message or task (docs/concepts.md).
            idempotent: Whether the function may run again when its outcome is unknown.
            timeout_s: Seconds. By default the rest of this turn for a function, or `limits.call_timeout_s` (60) for a request.
            kwargs: The function's keyword arguments. A request takes none. A function under `verify` is not passed on: it
                looks the effect up when that is in doubt. It gets the same arguments, or the request, and returns
                `aip.Happened`, `aip.NotHappened`, or None if it does not know (docs/guides/effects.md).

        Raises:
            EffectInDoubt: This attempt or an earlier one began the effect, and its outcome is unknown, as after a timeout.
            EffectFailed: The connector or the function changed nothing, so the same key can be tried again.
            Refused: A kill order or the policy forbids the effect, or the plan does not grant the connector.
            InvalidPayload: An argument cannot be recorded.
        """
        return await run_effect(
            self._turn, name, action, args, kwargs, key=key, idempotent=idempotent, timeout_s=timeout_s
        )

    async def spend(self, **amounts: int) -> None:
        """Charge this turn's budget: `await ctx.spend(tokens=120)`.

        The charge counts once for a message or task. A replay that names a higher amount pays only the excess.

        Args:
            amounts: Whole numbers by unit, such as `tokens`, `tool_calls` and `usd_micro` (millionths of a dollar).
                Whole dollars in `usd` count as `usd_micro` too.

        Raises:
            BudgetExceeded: The budget has too little left.
            UsageError: An amount is negative, or not an integer.
        """
        await self._turn.spend(whole_amounts(amounts, "spend"))

    def reserve(self, **amounts: int) -> Reservation:
        """Reserve budget for something whose price is known only afterwards:

            async with ctx.reserve(tokens=5_000) as held:     # `BudgetExceeded` here: nothing was done
                answer = await ...
                held.settle(tokens=answer.tokens)             # the rest is free again

        A reservation that is not settled counts as spent in full, because its cost is unknown. So does one in which
        durable work waits. A replay does not pay again for one that has ended, even if it names other amounts.

        Args:
            amounts: The maximum cost of the work, in whole numbers by unit, such as `tokens` and `usd_micro`.
        """
        return Reservation(self._turn, amounts)

    async def split(self, name: str, **amounts: int) -> Context:
        """Return a context with a share of this turn's budget: its calls, models and tools spend at most these amounts.

            draft = await ctx.split("draft", tokens=20_000, usd_micro=50_000)
            await draft.call("writer", "draft", {...})        # and all that the writer causes

        The shares may add up to more than the budget, but the budget itself is never overspent. Unspent amounts stay available.
        A share belongs to the current message or task, so a further attempt gets only what earlier ones left of it, also after a
        restart. A share covers sent messages and a topic's subscribers, but not the agents of another service.
        Kill orders and cancellation also apply to the returned context.

        Args:
            name: The share's name: up to 32 lower-case letters, digits, `_` and `-`, beginning with a letter.
            amounts: The share's limits, in whole numbers by unit, such as `tokens` and `usd_micro`.

        Raises:
            UsageError: The name or amounts are invalid, the turn has 256 shares, or it has neither a budget nor a task.
        """
        return Context(await self._turn.split(name, whole_amounts(amounts, "split")))

    def only(self, *capabilities: str) -> NarrowedContext:
        """Restrict this turn's permissions: return a context that may call these capabilities and no others.

            careful = ctx.only("tools.git.git_log", "models.*")
            await careful.call("historian", "explain", {...})      # raises `Denied`: not in the list above

        The restriction is inherited: it also applies to any calls that the called agents make. Calling `only` on a restricted
        context allows just the capabilities that are in both lists.

        Args:
            capabilities: Each is `AGENT.CAPABILITY`, with the agent's name in the plan or its type, or `effects.CONNECTOR`. A
                pattern such as `models.*` allows several.
        """
        return NarrowedContext(self._turn.only(capabilities))

    async def files(self, text: str) -> list[File]:
        """Load the files that a prompt or an answer links to.

        Raises:
            NotFound: This person, or this conversation, has no such file.
        """
        from ..file import links_in, load

        return [load(file, *(await self._turn.read_file(file.link, True))[:2]) for file in links_in(text)]

    async def resource_updated(self, uri: str) -> None:
        """Notify the MCP clients that subscribe to a resource, such as "notes://ada", that it has changed."""
        await self._turn.resource_updated(uri)

    async def add_tasks(self, tasks: Mapping[str, Mapping[str, Any]]) -> None:
        """Add tasks to the run that this turn works for.

            await ctx.add_tasks({"part_1": {"agent": "writer", "capability": "draft", "with": {"chapter": 1}}})

        The new tasks are durable when this returns. Other tasks may depend on the task that this turn executes. Those
        dependents also wait for the new tasks, and can read their outcomes as `tasks.NAME.added`. The plan's
        `limits.dynamic_tasks` limits the number of added tasks. Adding the same tasks again changes nothing. They stay within the
        adding task's `may`, `budget` and data labels, and within `ctx.only`.

        Raises `PlanInvalid`, which lists every mistake in `tasks`, `Denied` if this turn may not call their capabilities, or
        `UsageError` if the run accepts no more tasks or this turn spends from a part of a budget.

        Args:
            tasks: The new tasks by name, each written as in a plan's `tasks:`.
        """
        await self._turn.add_tasks(tasks)

    async def data_labels(self, *more: str) -> Sequence[str]:
        """Add sensitivity labels (`more`), such as `pii`, to this turn's answer. Return all labels of the run or conversation.

        Policies can test these labels. The labels belong to the run, or to the conversation if there is no run. They are not
        attached to data that an agent stores. So if an agent stores data for others, it should store the labels too. It should
        then add those labels to each answer that contains the data.
        """
        return await self._turn.data_labels(more)

    async def note(
        self,
        kind: str,
        detail: Mapping[str, Any] | None = None,
        *,
        person: str = "",
        personal: Mapping[str, Any] | None = None,
    ) -> None:
        """Write a permanent entry to the audit log. It is on disk when this returns.

            await ctx.note("mail.sent", {"template": "welcome"}, person="ada@example.org", personal={"name": "Ada Lovelace"})

        A note has up to 16 KiB, and a sustained rate above ten a second is throttled (docs/operate/security.md).
        A replay of durable work writes no note again, unless a crash has followed that note at once.
        Other attempts repeat their notes.

        Args:
            kind: A short name in lower case. `mail.sent` gives an entry of the kind `note.mail.sent`.
            detail: The entry's values. They cannot be erased, so keep personal data out of them.
            person: The person whom `personal` is about, by the name that `aip audit erase` takes.
            personal: Values that are encrypted with that person's key, which `aip audit erase` destroys.

        Raises:
            UsageError: `kind` is not a short name in lower case, or only one of `person` and `personal` is given.
            InvalidPayload: The note is too large, or cannot be serialised.
        """
        await self._turn.note(kind, detail or {}, person, personal or {})

    def agent_at(self, address: str) -> AgentRef:
        """Return a proxy whose methods call the agent: `await ctx.agent_at("greeter/ada").greet(name="Ada")`."""
        return AgentRef(self, address)

    def model(self, name: str) -> ModelRef:
        """Return a proxy for a model in the plan's `models:`, as in `await ctx.model("writer").chat(messages=[...])`."""
        return ModelRef(self, f"models.{name}")

    def memory(self, name: str | None = None) -> AgentRef:
        """Return a proxy for a persistent memory: `await ctx.memory("ada").recall(query="where does Ada live?")`.

        Args:
            name: The name of a memory that all callers share. The default is this agent's key, so `guestbook/ada` uses the
                memory `ada`. An agent without a key, as in a run, has a private memory for each person.
        """
        return AgentRef(self, ids.as_written(address_of_memory(self._turn, name)))

    def tool(self, name: str) -> AgentRef:
        """Return a proxy for a tool server in the plan's `tools:`, as in `await ctx.tool("git").git_log(repo_path=".")`.

        `await ctx.tool("notes").resources.read(uri="notes://ada")` reads one of its resources.
        """
        return AgentRef(self, f"tools.{name}")


async def _random_hex() -> str:
    return os.urandom(16).hex()


def turn_of(ctx: Context) -> Turn:
    """Return the turn behind a context, for use by AIP's built-in agents, adapters and sandboxes."""
    return ctx._turn


class NarrowedContext(Context):
    """The restricted context that `ctx.only` returns. It can be used directly, or awaited like the result of `ctx.split`."""

    __slots__ = ()

    def __await__(self) -> Generator[None, None, Self]:
        yield from ()
        return self
