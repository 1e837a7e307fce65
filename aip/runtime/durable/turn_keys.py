"""Idempotency keys within one turn, for effects that name none.

    the first effect of a name      has the key of the turn
    each further one                has that key and its number: KEY#2, KEY#3, …
    the very same one again         has the key of one that has failed or is in doubt; after a success `repeats.py` decides
    another after one in doubt      is in doubt too, until the outcome of that one is known (E3)

The numbers follow the order in which the effects start. That holds only while a repeated attempt runs the same code again, and an
attempt skips what is on record: a step, a tool of a framework, a node of a graph. So such code runs in a *scope*, whose name is
part of its keys, and whose effects are counted apart. In durable work a recorded step keeps its recorded key (`StepKeys`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
import zlib
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import astuple, dataclass, field, replace
from types import FrameType
from typing import TYPE_CHECKING, Any, Protocol

from ...errors import AIPError, EffectInDoubt, EventTimeout, UsageError

if TYPE_CHECKING:
    from ..transcripts.transcript import Origin, StepBegun

Action = Callable[[], Any]
Send = Callable[["Origin", Any], Awaitable[Any]]

PERIOD_S_MIN = 3_600.0  # A sleep of this length is too long to be taken for the pause before a retry.
GUESSED_RETRIES_MAX = 100  # A loop that goes on for longer waits for the effect that it does not get.

_log = logging.getLogger("aip.agent")  # The logger of `ctx.log`.
Perform = Callable[..., Awaitable[Any]]  # Takes the key, and after a doubt another action.


@dataclass(frozen=True, slots=True)
class Scope:
    """A part of a turn. `single`: it makes one call, which is known by the scope's name, whatever its arguments are."""

    name: str = ""
    single: bool = False


WHOLE = Scope()
# With its turn's keys: the task of another turn inherits the variables of the task whose message started it.
_SCOPE: ContextVar[tuple[TurnKeys, Callable[[], Scope]] | None] = ContextVar("aip_scope", default=None)


@dataclass(slots=True)
class History:
    """Counts what has happened in a turn. The difference of two says what lies between two equal effects."""

    failures: int = 0  # It counts the calls, steps and effects that have raised.
    pauses: int = 0  # It counts the sleeps that were shorter than `PERIOD_S_MIN`.
    periods: int = 0  # It counts the other sleeps.
    answers: int = 0  # It counts the events that have come, and the questions.
    lapses: int = 0  # It counts the waits that have timed out, or that the code has cancelled.

    def since(self, earlier: History) -> History:
        return History(*(now - then for now, then in zip(astuple(self), astuple(earlier), strict=True)))


@dataclass(slots=True)
class _Effect:
    """An effect of this turn, under the key that its place gives it."""

    key: str
    parts: Any  # Its code and its values.
    state: str = "begun"  # Or done, failed, doubt.
    callers: Callers | None = None  # When it was last asked for.
    history: History = field(default_factory=History)  # That of the turn, until then.
    guessed_retries: int = 0  # Equal effects that have got its result though nothing had raised.
    # The counters of its callers then, and the lengths of their containers.
    numbers: dict[FrameType, dict[str, int]] = field(default_factory=dict)
    repeated_in: FrameType | None = None  # The frame that has made it the repetition of an equal one.


@dataclass(frozen=True, slots=True)
class Callers:
    """The lines that ask for an effect, the innermost first. Equal `rounds` mean tasks that were started together."""

    lines: Sequence[tuple[FrameType, int]]
    tasks: tuple[object, ...] = ()
    rounds: tuple[object, ...] = ()

    def is_beside(self, other: Callers) -> bool:
        apart = (
            at for at, pair in enumerate(zip(self.tasks, other.tasks, strict=False)) if pair[0] != pair[1]
        )
        return (at := next(apart, None)) is not None and self.rounds[at] == other.rounds[at]


class Unsettled:
    """The keys of effects of one name that were cut off. A further one may be their retry with other values."""

    def __init__(self) -> None:
        self.keys: dict[str, None] = {}
        self._asking = asyncio.Lock()

    async def check(self, perform: Perform) -> None:
        """Raise `EffectInDoubt` unless their outcomes are known by now."""
        async with self._asking:
            while self.keys:
                key = next(iter(self.keys))
                try:
                    await perform(key, _not_done)
                except UsageError as error:
                    if "is_not_done" not in error.details:
                        raise
                self.keys.pop(key, None)


@dataclass(slots=True)
class _Effects:
    """The keyless effects of one name in one scope."""

    count: int = 0
    by_fingerprint: dict[bytes, list[_Effect]] = field(default_factory=dict)
    unsettled: Unsettled = field(default_factory=Unsettled)


@dataclass(slots=True)
class Progress:
    """How far the function of a step has come, by its own steps."""

    asked: int = 0
    waiting: int = 0  # Its steps that have not returned.
    has_part: bool = False  # Of its latest step, a stream.
    has_tasks: bool = False  # The author's, which may run while it waits.
    before_move: Callable[[], None] | None = None

    @property
    def is_waiting(self) -> bool:
        return self.waiting > 0

    @property
    def may_run(self) -> bool:
        return self.has_tasks or not self.waiting

    @property
    def position(self) -> int:
        """The same for the same code in each attempt: odd while it waits for its latest step, and even after that."""
        return 2 * self.asked - (self.is_waiting and not self.has_part)

    def moves(self) -> None:
        if self.before_move is not None:
            self.before_move()


class Code(Protocol):
    """The agent's code as the recorder sees it: `Branches`, or a sandbox that has them."""

    is_remote: bool
    has_begun: bool  # False while a sandbox starts.
    behind: int  # Set by the recorder: the functions that have yet to get back to where they were cut off.

    def origin(self, key: str | None = None, action: Any = None) -> Origin: ...
    async def ask(
        self, origin: Origin, send: Send, action: Action | None = None, kind: str = "", is_part: bool = False
    ) -> Any: ...
    async def settle(self, inspects: bool = False) -> set[int]: ...
    def gives(self, origin: Origin, place: float) -> None:
        """The outcome of this step has that place in the records."""

    def performs(self) -> None:
        """The function of a step is about to run."""

    def cancel(self, place: float) -> None:
        """Raise `CancelledError` in the capability, whose steps go on."""

    def close(self) -> None: ...


class Local(Protocol):
    """`Branches`, as an agent's context uses them."""

    behind: int

    def callers(self, lines: Sequence[tuple[FrameType, int]]) -> Callers: ...
    def progress(self) -> Progress: ...
    def refuse(self, key: str, error: AIPError) -> None: ...
    def checkpoint(
        self, state: Any, save: Callable[[Any], Awaitable[None]], step: Callable[[Action], Awaitable[Any]]
    ) -> Awaitable[None] | None: ...


class TurnKeys:
    """The scopes and effects of one turn, in the process that runs the agent's code."""

    __slots__ = (
        "_counts",
        "_effects",
        "_key",
        "_lent",
        "adapter",
        "branches",
        "code",
        "effects_begun",
        "functions",
        "has_begun_tools",
        "history",
        "made",
        "refusal",
        "task",
        "undecided",
    )

    def __init__(self, idempotency_key: str, task: asyncio.Task[Any] | None = None) -> None:
        self._key = idempotency_key
        self.task = task  # The turn's own.
        self.history = History()
        self.effects_begun = 0  # Less those that have certainly failed.
        self.refusal: AIPError | None = None  # It ends the turn, also if the code catches it.
        self.branches: Local | None = None  # `code`, in the process that runs it.
        self._effects: dict[tuple[str, str], _Effects] = {}  # By scope and name.
        self._counts: Counter[str] = Counter()
        self.functions: list[str] = []  # Tools of another framework that run now, in this turn's context.
        self.undecided: dict[int, asyncio.Future[Any]] = {}  # For `turns/call_order.py`.
        self.has_begun_tools: asyncio.Task[bool | AIPError] | None = None  # In an earlier attempt.
        self._lent: Counter[tuple[str, bytes]] = Counter()  # Effects whose results others have got.
        self.made: set[str | None] = set()  # The keys that were numbered here.
        self.code: Code | None = None  # Of durable work.
        self.adapter: Any = None  # `aip.adapters.TurnLimits`, once a framework works in this turn.

    @property
    def seed(self) -> int:
        """A number for the current scope, the same in each attempt."""
        return zlib.crc32(f"{self._key}:{self.scope().name}".encode(errors="replace"))

    def scope(self) -> Scope:
        """The scope in which the calling code runs."""
        found = _SCOPE.get()
        return found[1]() if found is not None and found[0] is self else WHOLE

    def numbered(self, name: str) -> str:
        """`name` within the current scope, with the number of this use of it there."""
        return "{}-{}".format(*self.count(name))

    def upcoming(self, name: str) -> str:
        """The next result of `numbered`, without using it up."""
        whole = _joined(self.scope().name, name)
        return f"{whole}-{self._counts[whole] + 1}"

    def next_key(self, name: str) -> str:
        """An idempotency key for this use of `name`."""
        self.made.add(key := f"{self._key}:{self.numbered(name)}")
        return key

    def count(self, name: str) -> tuple[str, int]:
        """The same, as the name within the scope, and the number."""
        whole = _joined(self.scope().name, name)
        self._counts[whole] += 1
        return whole, self._counts[whole]

    @contextmanager
    def within(self, scope: Scope) -> Iterator[None]:
        """Run code in this scope. Do not yield from a generator meanwhile."""
        token = _SCOPE.set((self, lambda: scope))
        try:
            yield
        finally:
            _SCOPE.reset(token)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count a failure of the step within."""
        try:
            yield
        except BaseException:
            self.history.failures += 1
            raise

    @contextmanager
    def waiting(self, sleep_s: float | None = None) -> Iterator[None]:
        """Count the sleep within, or without `sleep_s` the wait for an event, by the way in which it ends."""
        try:
            yield
        except (asyncio.CancelledError, EventTimeout):
            self.history.lapses += 1
            raise
        except BaseException:
            self.history.failures += 1
            raise
        if sleep_s is None:
            self.history.answers += 1
        elif sleep_s < PERIOD_S_MIN:
            self.history.pauses += 1
        else:
            self.history.periods += 1

    def follow(self, name: Callable[[], str]) -> None:
        """Take the name of the scope from a framework, for the rest of this task and in those that it starts."""
        _SCOPE.set((self, lambda: Scope(name())))

    async def effect(self, name: str, action: Any, perform: Perform, idempotent: bool = False) -> Any:
        """Have an effect performed under the key of its place; "" stands for the key of the turn."""
        from .introspection import fingerprint, numbers_of, parts_of  # Most turns have no effect.

        if self.refusal is not None:
            raise self.refusal
        scope, callers = self.scope().name, self._callers()
        before, parts = self._effects.setdefault((scope, name), _Effects()), parts_of(action)
        alike = before.by_fingerprint.setdefault(fingerprint(action, with_attributes=True), [])
        ended = (one for one in reversed(alike) if one.state != "begun")
        effect, refusal, repeated_in = (
            next((one for one in ended if _is_alike(one.parts, parts)), None),
            None,
            None,
        )
        if effect is not None and effect.state == "done":
            verdict, repeated_in = self._verdict(effect, callers)
            refusal = _unsure(name, callers) if verdict == "unknown" else None
            effect = effect if verdict == "retry" else None
        if refusal is not None and self.branches is None:
            self.refusal = refusal
            raise refusal
        if effect is None and before.unsettled.keys and not callable(action):
            # The gateway refuses another request under that key.
            effect = _Effect(next(iter(before.unsettled.keys)), parts)
        if effect is None or effect.state == "done":
            before.count += 1  # Also for a retry, which earlier versions performed under this number.
        if effect is None:
            key = f"{self._key}:{scope}" if scope else self._key if before.count > 1 else ""
            effect = _Effect(
                f"{key}#{before.count}" if before.count > 1 else key, parts, repeated_in=repeated_in
            )
            self.made.add(effect.key)
            if refusal is not None and self.branches is not None:
                self.branches.refuse(effect.key, refusal)
            if self.code is None and not idempotent:  # Durable work checks when the effect is not replayed.
                await before.unsettled.check(perform)
            alike.append(effect)
        elif effect.state == "done":
            _log.warning(
                "effect %r was done already, and this is taken for its retry, which gets that result; "
                "to do it again, give each one its own key=",
                name,
            )
        effect.callers, effect.history = callers, replace(self.history)
        effect.numbers = {frame: numbers_of(frame) for frame, _ in callers.lines}
        before.unsettled.keys.pop(effect.key, None)
        was_done, effect.state = effect.state == "done", "done" if effect.state == "done" else "begun"
        try:
            result = await perform(effect.key)
        except BaseException as error:
            if not was_done:
                has_ended = isinstance(error, Exception) and not isinstance(error, EffectInDoubt)
                effect.state = "failed" if has_ended else "doubt"
                if not has_ended:
                    before.unsettled.keys[effect.key] = None
            raise
        finally:  # The function may have changed its own values, such as a list of receipts.
            before.by_fingerprint.setdefault(fingerprint(action, with_attributes=True), []).append(effect)
        effect.state = "done"
        return result

    def _callers(self) -> Callers:
        from .introspection import frames_of, module_of, waiting_frames

        task, own = asyncio.current_task(), self.task
        frames = list(frames_of(task, sys._getframe(1)))
        is_apart = self.branches is None and own is not None and own is not task
        frames += reversed(list(waiting_frames(own))) if is_apart and own else ()
        lines = [(one, one.f_lasti) for one in frames if not module_of(one).startswith(("aip.", "asyncio."))]
        if self.branches is not None:
            return self.branches.callers(lines)
        return Callers(lines, (task,), (getattr(own, "_fut_waiter", None),)) if is_apart else Callers(lines)

    def _verdict(self, done: _Effect, callers: Callers) -> tuple[str, FrameType | None]:
        """Whether an effect that equals a finished one is a `retry`, is meant `again`, or that is `unknown`."""
        from .repeats import Between, judge

        assert done.callers is not None
        between = self.history.since(done.history)
        if callers.is_beside(done.callers):  # Only durable work knows the tasks between these and the turn's.
            return "unknown" if between.failures and self.branches is None else "again", None
        verdict, frame = judge(
            done.callers.lines, callers.lines, Between(*map(bool, astuple(between))), done.numbers
        )
        done.guessed_retries += verdict == "retry" and not between.failures
        if verdict == "retry" and done.guessed_retries > GUESSED_RETRIES_MAX:
            return "unknown", frame
        is_one_of_several = done.repeated_in is not None and all(
            one is not done.repeated_in for one, _ in callers.lines
        )
        return "unknown" if verdict == "retry" and is_one_of_several else verdict, frame

    async def checked(self, name: str, action: Callable[[], Any], perform: Perform) -> Any:
        """Perform a keyless effect of work that records no steps. Its number must not give it the result of another item."""
        from ..transcripts.transcript import StepsDiverged
        from ..transcripts.typed_values import BY, ITEM, VALUE
        from .introspection import fingerprint
        from .values import values_of

        own, values = fingerprint(action), values_of(action, self._callers().lines)
        told = values.held.replace(values.items, b"")  # A retry loop has other items too, and equal values.
        mark = {BY: own, ITEM: [values.items, told]} if values.is_in_loop else {BY: own}

        def begin() -> Any:
            if self._lent[name, own] > 0:
                raise StepsDiverged(
                    f"an earlier attempt has done effect {name!r} with these values, at another place of its order",
                    hint="give each effect its own key=, or mark the capability durable=True",
                    outcome_unknown=False,
                )
            result = action()
            return marked(result) if inspect.isawaitable(result) else {**mark, VALUE: result}

        async def marked(result: Awaitable[Any]) -> Any:
            return {**mark, VALUE: await result}

        async def on_loop() -> Any:
            return await begin()

        result = await perform(on_loop if inspect.iscoroutinefunction(action) else begin)
        items, held = result.get(ITEM, (values.items, b"")) if type(result) is dict else (values.items, b"")
        if items != values.items and held != told:
            self.refusal = StepsDiverged(
                f"{values.where}: an earlier attempt has done effect {name!r} for another item at this place of the loop",
                hint="give each effect its own key=, or mark the capability durable=True and read the items in `ctx.step`",
            )
            raise self.refusal
        if type(result) is dict and result.get(BY, own) != own:
            self._lent[name, result[BY]] += 1
            self._lent[name, own] -= 1
        return result


def _unsure(name: str, callers: Callers) -> AIPError:
    from ..transcripts.transcript import StepsDiverged
    from .values import where

    return StepsDiverged(
        f"{where(callers.lines)}: effect {name[:200]!r} was done already with the same function and values, and AIP "
        "cannot tell whether this is its retry or a further one; give it a key=",
        hint="one key= for all tries of an effect, and another for each that is to happen: key=f'{customer}-{month}'",
    )


async def _not_done() -> None:
    raise UsageError("it was cut off before it had happened", is_not_done=True, outcome_unknown=False)


class StepKeys:
    """The numbered keys of a piece of durable work: after a change of its code, a number may belong to another step."""

    def __init__(self) -> None:
        # Calls without an answer, by lane, family and digest: their retry in the code is the same call.
        self.cut_off: dict[tuple[str, str, bytes], StepBegun] = {}
        self.unsettled: defaultdict[tuple[str, str], Unsettled] = defaultdict(
            Unsettled
        )  # By lane and family.
        self._taken: set[tuple[str, str]] = set()
        self._given: dict[tuple[str, str], str] = {}

    def reserve(self, name: str, key: str) -> None:
        self._taken.add((name, key))

    def recorded(self, name: str, proposed: str, key: str) -> None:
        self._given[name, proposed] = key

    def fresh(self, name: str, proposed: str, number: int) -> str:
        """The key of the new step of this number."""
        free = f"{proposed}~{number}" if (name, proposed) in self._taken else proposed
        return self._given.setdefault((name, proposed), free)


def _joined(scope: str, name: str) -> str:
    return f"{scope}/{name}" if scope else name


def _is_alike(one: Any, other: Any) -> bool:
    try:
        return bool(one == other)
    except (TypeError, ValueError):  # Arrays and frames have no truth value.
        return False
