"""The three interfaces behind which the versions of the rules differ. The journal, the sequencer and the ledger are shared.

    interface       it decides                           `aip/v2`                         `aip/v1`, in `runtime/inference`
    `StepRules`     which step or effect this is         `explicit_steps.py`              `step_rules.py`
    `StateRules`    what a replay sees of the agent      none: `declarations.py` refuses  `state_view.py`
    `ContextRules`  what a framework's call has changed  `adapters/declared_context.py`   `context_rules.py`

No module imports `runtime/inference`. Work under `aip/v1` gets it from `inference()`.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from importlib import import_module
from types import FrameType
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, cast

if TYPE_CHECKING:
    from ..transcripts.transcript import Origin, StateRecords, StepsDiverged, Transcript, Values

WHERE_CHARS_MAX = 120  # `Values.where` takes no more.

Action = Callable[[], Any]
Perform = Callable[..., Awaitable[Any]]  # Takes the key, and after a doubt another action.
# This watches a framework's call for a test. It takes the call's name, roots and contexts, and its result is called at the end.
WatchCall = Callable[[str, Sequence[Any], Sequence[Any]], Callable[[], None]]
Line = tuple[FrameType, int]  # A frame, and the offset of the instruction at which it was.
Stop = Literal["", "waiting", "cut"]  # Why the platform has cancelled the attempt's code, if it has.


class StepRules(Protocol):
    """The identity of the steps and effects of one turn. `lines` are the author's that ask, the innermost first."""

    def check(self, what: str, function: Action) -> None:
        """Raise `UsageError` for the function of a step or an effect that a replay could not recognise."""

    async def effect(self, name: str, action: Any, perform: Perform, idempotent: bool = False) -> Any:
        """Choose the key of an effect that has none, and have it performed. "" stands for the key of the turn."""

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        send: Callable[[str], Awaitable[Any]],
    ) -> Any:
        """Choose the idempotency key of a call that has none, and have it sent."""

    async def unrecorded(self, name: str, action: Action, key: str, record: Perform) -> Any:
        """Have the function of an effect performed in work that is not durable."""

    def fingerprint(self, action: Any) -> bytes:
        """Return the digest by which a replay knows this function or request."""

    def values(self, action: Any, lines: Sequence[Line], started_by: Sequence[Line]) -> Values | None:
        """Describe a step for its record. `started_by` are the lines that have started its task."""

    def site(self, frames: Sequence[FrameType]) -> int:
        """Return `Origin.site`."""

    def handled(self, frames: Sequence[FrameType]) -> Iterable[str]:
        """Return the codes of the waits that these frames handle without `ctx.handling`."""

    def running(self, action: Action | None, origin: Origin) -> AbstractContextManager[object]:
        """Return a context manager for the time in which the function of a step may run."""

    def wants_map(self, value: Any, origin: Origin, lines: Sequence[Line], is_declared: bool) -> bool:
        """Whether the code gets this typed result as plain values. `is_declared`: its class has `step_results = "plain"`."""

    def hint_for(self, error: BaseException) -> str:
        """Return the cure for an exception of the capability, or ""."""


class StateRules(Protocol):
    """An agent's attributes in one attempt at durable work."""

    refusal: StepsDiverged | None

    def asks(self, lines: Sequence[Line]) -> None: ...
    def resumes(self, place: float) -> None: ...
    def performs(self) -> None: ...
    def flush(self) -> None: ...
    def checkpoint(
        self,
        state: Any,
        save: Callable[[Any], Awaitable[None]],
        step: Callable[[Callable[[], Awaitable[None]]], Awaitable[Any]],
    ) -> Awaitable[None]: ...
    def close(self, error: BaseException | None) -> None: ...
    def forget(self) -> None: ...


class CodeOf(NamedTuple):
    """Stands for a tool, a node or a callback among the objects that its call may change. Only `aip/v1` looks into it."""

    holder: Any


class CallChanges(Protocol):
    """The changes of one call of a tool, a node or a callback."""

    @property
    def group(self) -> int:
        """Calls with the same number run in turn; 0 lets this one run beside others."""

    def begin(self) -> None:
        """The call is about to run."""

    def end(self) -> dict[str, Any]:
        """Return the entries of its record (`adapters/recorded_call.py`)."""

    def drop(self) -> None:
        """The call has ended, with or without a record."""

    def written(self) -> None:
        """Its record is in the journal."""

    def restore(self, record: dict[str, Any]) -> None:
        """Make the recorded changes again, in place of the call. Raises `StepsDiverged`."""


class ContextRules(Protocol):
    """The contexts of the frameworks' runs in one attempt."""

    def start(self, context: Any) -> None:
        """A run begins with this context. Raises `UsageError`."""

    def of_call(self, name: str, what: str, roots: Sequence[Any], parent: Any) -> CallChanges:
        """Return the changes of a call that may change `roots`, within the call that has the changes `parent`."""

    def resume(self, context: Any, state: dict[str, Any], turn: str) -> Callable[[], None]:
        """Give a new context what the earlier turns of its chat have kept. The result brings `state` up to date.

        `state` has what is kept `after` the latest `turn`, and what was kept `before` it, for its further attempts.
        """


class Guess(NamedTuple):
    """A place at which `aip/v1` has done what `aip/v2` would refuse or lose (`guesses.py`)."""

    place: str
    text: str
    cure: str


class Inference(Protocol):
    """The package `runtime/inference`."""

    def steps(self, keys: Any) -> StepRules: ...
    def state(
        self,
        agent: object,
        records: StateRecords,
        write: Callable[[bytes], None],
        current: Callable[[], Any],
        stopped: Callable[[], Stop],
    ) -> StateRules: ...
    def contexts(self, ctx: Any) -> ContextRules: ...
    def guesses_in(self, transcript: Transcript, work_key: str, work: str) -> Iterable[Guess]: ...


def inference() -> Inference:
    return cast(Inference, import_module("aip.runtime.inference"))


def where(lines: Sequence[Line]) -> str:
    """The innermost of these lines, as `file.py:12`."""
    for frame, offset in lines:
        code = frame.f_code
        line = frame.f_lineno
        if frame.f_lasti != offset:
            line = next((one or 0 for first, last, one in code.co_lines() if first <= offset < last), 0)
        return f"{os.path.basename(code.co_filename)}:{line}"[-WHERE_CHARS_MAX:]
    return ""
