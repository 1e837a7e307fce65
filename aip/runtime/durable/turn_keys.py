"""The scopes of one turn, and the idempotency keys that are numbered within them.

Keys are numbered in the order in which steps start. A replay skips the code inside recorded steps, framework tools and graph
nodes, which would shift all later numbers. So such code runs in a *scope*, whose name is part of its keys and whose steps are
counted separately. In durable work a recorded step keeps its recorded key (`state/repeat_table.py`).
"""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from ...errors import AIPError

if TYPE_CHECKING:
    from ..state.repeat_table import Followed
    from ..transcripts.transcript import Origin
    from .explicit_steps import KeylessActs
    from .introspection import Line

Action = Callable[[], Any]
Send = Callable[["Origin", Any], Awaitable[Any]]


@dataclass(frozen=True, slots=True)
class Scope:
    """A part of a turn whose steps are numbered separately.

    If `single` is true, the scope makes only one call, and a replay finds its record by name, ignoring the arguments.
    """

    name: str = ""
    single: bool = False
    # Set only inside a `ctx.step`: the name of the scope that called the outermost step. Effects inside the step belong to that
    # scope.
    around: str | None = None

    @property
    def of_effects(self) -> str:
        """The name of the scope within which an equal effect counts as a repeat.

        That scope is the whole work, one tool call, or one run of a graph node.
        """
        return self.name if self.around is None else self.around


WHOLE = Scope()
# These context variables store each value together with the `TurnKeys` of the turn that set it. A turn's task can inherit
# values from its caller's turn. The pairing lets the task recognise and ignore them.
_SCOPE: ContextVar[tuple[TurnKeys, Callable[[], Scope]] | None] = ContextVar("aip_scope", default=None)
_HANDLED: ContextVar[tuple[TurnKeys, tuple[str, ...]] | None] = ContextVar("aip_handled", default=None)


class Code(Protocol):
    """The recorder's interface to the agent's running code. It is implemented by `Branches`, and by a proxy for sandboxes."""

    is_remote: bool
    has_begun: bool  # False until the agent's code starts running; a sandbox must start first.

    def origin(self, key: str | None = None, action: Any = None) -> Origin: ...
    async def ask(self, origin: Origin, send: Send, action: Action | None = None, kind: str = "") -> Any: ...
    async def settle(self, inspects: bool = False) -> set[int]: ...
    def gives(self, origin: Origin, place: float) -> None:
        """Report that the step `origin` is about to receive its outcome, which is stored at the journal position `place`."""

    def cancel(self, place: float) -> None:
        """Raise `CancelledError` in the capability. Its later steps, such as those in `finally` blocks, still run.

        `place` is the journal position of the cancellation.
        """

    def close(self) -> None: ...


class Local(Protocol):
    """The interface of `Branches` that an agent's `Context` uses."""

    is_past_records: bool  # True once the code has received an outcome that no earlier attempt had.
    work: str

    def position(self) -> tuple[Sequence[Line], tuple[int, ...]]: ...
    def refuse(self, key: str, error: AIPError) -> None: ...
    def check_checkpoint(self) -> None: ...


class TurnKeys:
    """The scopes and effects of one turn, in the process that runs the agent's code."""

    __slots__ = (
        "_counts",
        "_keyless",
        "adapter",
        "at_end",
        "branches",
        "cancelled_tools",
        "code",
        "effects_begun",
        "first_address",
        "followed",
        "from_record",
        "functions",
        "graph_tasks",
        "has_begun_tools",
        "has_effect",
        "has_ended_waits",
        "has_own_act",
        "has_updated",
        "hidden_rivals",
        "is_unpatched",
        "key",
        "lasting",
        "long_values",
        "misuse",
        "model_calls",
        "refusal",
        "report_log",
        "reports",
        "steps_run",
        "task",
        "undecided",
    )

    def __init__(self, idempotency_key: str, task: asyncio.Task[Any] | None) -> None:
        self.key = idempotency_key
        self._keyless: KeylessActs | None = None
        # An optional callback that is awaited after the durable capability returns, to save the agent's state again.
        self.at_end: Callable[[], Awaitable[None]] | None = None
        self.task = task  # The turn's main asyncio task.
        # The number of effects that have begun, excluding those that definitely failed.
        self.effects_begun = 0
        self.refusal: AIPError | None = None  # This error ends the turn, even if the code catches it.
        # The first error for breaking a rule of durable code. Once this error is set, the turn performs no more side effects.
        self.misuse: AIPError | None = None
        # `code` with its full interface; None if the code runs in another process.
        self.branches: Local | None = None
        self._counts: Counter[str] = Counter()
        self.functions: list[str] = []  # The framework tools that are running in this turn's context.
        # Returns the ids of the graph's tasks in which the calling code runs, the outermost first.
        self.graph_tasks: Callable[[], Sequence[str]] = tuple
        # Maps each group of tool calls to a future. The future resolves when the guard has decided on the group's latest call
        # (`turns/call_order.py`).
        self.undecided: dict[int, asyncio.Future[Any]] = {}
        # The task that asks the effect ledger whether an earlier attempt ran tools. Concurrent tool calls await this one task.
        self.has_begun_tools: asyncio.Task[bool | AIPError] | None = None
        self.followed: tuple[Followed, ...] = ()  # The acts under shared keys since the last update.
        self.has_effect = False  # Whether an effect of this attempt or of a callee has ended well.
        # Whether an effect or a call under a key of this work has followed the last update.
        self.has_own_act = False
        self.has_updated = False
        self.reports: dict[str, list[str]] = {}  # The callees' reports that are not taken yet, by call.
        # The name and key of the calls and effects that have got the result of other work.
        self.from_record: set[tuple[str, str]] = set()
        self.report_log: Any = None  # The `Acts` that keep the reports if the capability is AIP's own.
        # The rivals of each key whose text is only a digest (`key_spellings.py`).
        self.hidden_rivals: dict[str, Sequence[str]] = {}
        self.long_values: tuple[str, ...] = ()  # The texts from `ctx.once` whose values exceed the limit.
        # The name of the effect for each lasting key that the attempt has reached, by the key's name and scope.
        self.lasting: dict[tuple[str, str], str] = {}
        self.is_unpatched = False  # Whether the work has taken the old branch of a `ctx.patched`.
        self.steps_run = 0  # How many steps this attempt has performed rather than replayed.
        # The calls of a framework's tools that the code has cancelled in this attempt, by name and arguments.
        self.cancelled_tools: dict[tuple[str, bytes], bool] = {}
        # The arguments of each tool call that a model requested, by idempotency key. Lists and objects that the model sent as
        # JSON strings are decoded here. The transcript keeps the arguments as the model sent them.
        self.model_calls: dict[str, dict[str, Any]] = {}
        self.first_address = (
            ""  # The value of `ctx.agent` in durable work, which a replay must find unchanged.
        )
        self.code: Code | None = None  # Set only in durable work.
        self.has_ended_waits = False  # Whether the end of a durable attempt has cancelled a step that waited.
        # The turn's `aip.adapters.TurnLimits`; None until an agent framework is used.
        self.adapter: Any = None

    @property
    def keyless(self) -> KeylessActs:
        if self._keyless is None:
            from .explicit_steps import KeylessActs  # Imported lazily, since most turns have no effect.

            self._keyless = KeylessActs(self)
        return self._keyless

    def broken(self, error: AIPError) -> AIPError:
        """Record that the code has broken a rule of durable code, and return the error to raise.

        The error is remembered because code that catches it, as `gather(return_exceptions=True)` does, could skip a side effect
        or take another path.
        """
        self.misuse, self.refusal = self.misuse or error, self.refusal or error
        return error

    @property
    def seed(self) -> int:
        """A seed for the current scope that is the same in every attempt."""
        return zlib.crc32(f"{self.key}:{self.scope().name}".encode(errors="replace"))

    def scope(self) -> Scope:
        """Return the scope in which the calling code runs."""
        entry = _SCOPE.get()
        return entry[1]() if entry is not None and entry[0] is self else WHOLE

    def numbered(self, name: str) -> str:
        """Return `name` prefixed with the current scope and suffixed with its next sequence number there."""
        return "{}-{}".format(*self.count(name))

    def upcoming(self, name: str) -> str:
        """Return the next result of `numbered` without consuming it."""
        scoped = _joined(self.scope().name, name)
        return f"{scoped}-{self._counts[scoped] + 1}"

    def count(self, name: str) -> tuple[str, int]:
        """Count a use of `name` in the current scope. Return the scoped name and the count."""
        scoped = _joined(self.scope().name, name)
        self._counts[scoped] += 1
        return scoped, self._counts[scoped]

    def count_effect(self, name: str) -> int:
        """Count an effect, and return its sequence number among the effects of that name."""
        self._counts[scoped := f"{self.scope().of_effects} effect {name}"] += 1
        return self._counts[scoped]

    @contextmanager
    def within(self, scope: Scope) -> Iterator[None]:
        """Run the enclosed code in this scope. A generator must not yield inside the block."""
        token = _SCOPE.set((self, lambda: scope))
        try:
            yield
        finally:
            _SCOPE.reset(token)

    def handled(self) -> tuple[str, ...]:
        """Return the codes of the errors that the calling code has named in `ctx.handling`."""
        entry = _HANDLED.get()
        return entry[1] if entry is not None and entry[0] is self else ()

    @contextmanager
    def handling(self, codes: Sequence[str]) -> Iterator[None]:
        token = _HANDLED.set((self, (*self.handled(), *codes)))
        try:
            yield
        finally:
            with suppress(ValueError):  # `reset` fails if the coroutine is closed from another context.
                _HANDLED.reset(token)

    def follow(self, name: Callable[[], str]) -> None:
        """Call `name` to get the current scope's name from now on, in this task and in the tasks that it starts."""
        _SCOPE.set((self, lambda: Scope(name())))


def _joined(scope: str, name: str) -> str:
    return f"{scope}/{name}" if scope else name
