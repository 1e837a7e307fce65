"""The three interfaces that `aip/v1` and `aip/v2` implement differently. The journal, sequencer and ledger are shared.

    interface       what it decides                       module for `aip/v2`              module for `aip/v1` (`inference/`)
    `StepRules`     how steps and effects are identified  `explicit_steps.py`              `inferred_steps.py`
    `StateRules`    which attribute values a replay sees  none (see `declarations.py`)     `state_view.py`
    `ContextRules`  what a framework's call has changed   `declared_context.py` (adapters) `inferred_contexts.py`

`runtime/inference` is built on this package. So the cell or sandbox that runs a turn gives it a function that loads the
inference (`TurnKeys.inference`), which work under `aip/v1` calls.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from types import FrameType
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

if TYPE_CHECKING:
    from ..transcripts.transcript import Origin, StateRecords, StepsDiverged, Values

WHERE_CHARS_MAX = 120  # The length limit of the `file.py:12` location that is recorded with a step.

Action = Callable[[], Any]
# Runs an effect, given its idempotency key. An optional second argument is a function to run instead of the effect's own.
# `Unsettled.check` uses it to look up an effect's outcome without performing the effect.
Perform = Callable[..., Awaitable[Any]]
# A test hook that watches a framework's call. It takes the call's name, the objects that the call may change, and the
# framework's context objects. It returns a function to call when the call ends.
WatchCall = Callable[[str, Sequence[Any], Sequence[Any]], Callable[[], None]]
Line = tuple[FrameType, int]  # A frame, and the offset of the instruction that it was executing.
Stop = Literal["", "waiting", "cut"]  # Why the platform has cancelled the attempt's code, if it has.


class StepRules(Protocol):
    """Identifies the steps and effects of one turn.

    In its methods, `lines` are the lines of the agent's source code that requested the step, innermost first.
    """

    def check(self, what: str, function: Action) -> None:
        """Raise `UsageError` if a replay could not recognise this function of a step or an effect."""

    async def effect(self, name: str, action: Any, perform: Perform, idempotent: bool = False) -> Any:
        """Choose an idempotency key for an effect that has none, and call `perform` with that key.

        Passing "" to `perform` selects the turn's own idempotency key.
        """

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        send: Callable[[str], Awaitable[Any]],
    ) -> Any:
        """Choose an idempotency key for a call that has none, and call `send` with it."""

    async def unrecorded(self, name: str, action: Action, key: str, record: Perform) -> Any:
        """Run an effect in non-durable work, by passing its function `action` to `record`, which performs it."""

    def fingerprint(self, action: Any) -> bytes:
        """Return the digest by which a replay identifies this function or request."""

    def values(self, action: Any, lines: Sequence[Line], started_by: Sequence[Line]) -> Values | None:
        """Return the source location and value digests to record for a step. `started_by` are the lines that started its task."""

    def site(self, frames: Sequence[FrameType]) -> int:
        """Return a number that identifies the place in the source from which the stack `frames` requests a step."""

    def handled(self, frames: Sequence[FrameType]) -> Iterable[str]:
        """Return the codes of the attempt-ending errors that the stack `frames` would catch.

        These are found from the source code, so the author need not have declared them with `ctx.handling`.
        """

    def running(self, action: Action | None, origin: Origin) -> AbstractContextManager[object]:
        """Return a context manager that is active while the function of a step may run."""

    def wants_map(self, value: Any, origin: Origin, lines: Sequence[Line], is_declared: bool) -> bool:
        """Return whether to convert a step's result, `value`, from its Python types to plain dicts and lists.

        `is_declared` is true if the agent's class sets `step_results` to "plain".
        """

    def hint_for(self, error: BaseException) -> str:
        """Return a hint on how to fix an exception that the capability raised, or ""."""


class StateRules(Protocol):
    """Controls how one attempt at durable work sees and changes the agent's attributes."""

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
    """Wraps the code of a tool, node or callback, so that it can be told apart from data.

    The wrapper appears in the list of objects that a call may change. Only `aip/v1` inspects the wrapped code.
    """

    holder: Any


class CallChanges(Protocol):
    """Tracks the context changes made by one call of a tool, node or callback."""

    @property
    def group(self) -> int:
        """The call's group. Calls of the same group run one at a time; 0 lets the call run concurrently."""

    def begin(self) -> None:
        """Start tracking the call's changes to the framework's context, just before the call runs."""

    def end(self) -> dict[str, Any]:
        """Return the call's changes to the framework's context, for its record (`adapters/calls/recorded_call.py`)."""

    def drop(self) -> None:
        """Stop tracking changes, whether or not the call was recorded."""

    def written(self) -> None:
        """Notify the tracker that the call's record has been written to the journal."""

    def restore(self, record: dict[str, Any]) -> None:
        """Reapply the context changes in `record` instead of running the call. Raise `StepsDiverged` if that is impossible."""


class ContextRules(Protocol):
    """Tracks changes to the context objects that agent frameworks share among their tools, during one attempt."""

    def start(self, context: Any) -> None:
        """Register the user's context object at the start of an agent framework's run. Raise `UsageError` if it is unsuitable."""

    def of_call(self, name: str, what: str, roots: Sequence[Any], parent: Any) -> CallChanges:
        """Return a tracker for a call's changes to the objects in `roots`. `parent` is the tracker of the enclosing call."""

    def resume(self, context: Any, state: dict[str, Any], turn: str) -> Callable[[], None]:
        """Restore the data that a chat's earlier turns saved in `state` into a new `context`.

        Return a function that saves the context's data to `state`. In `state`, `turn` names the latest turn, `after` holds the
        data from its end, and `before` holds the data from its start, for retries.
        """


class Guess(NamedTuple):
    """A source line that works under `aip/v1`, but would be refused or lose data under `aip/v2` (`guesses.py`)."""

    place: str
    text: str
    cure: str


class Inference(Protocol):
    """The interface of the package `runtime/inference`, which implements the rules of `aip/v1`."""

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


def where(lines: Sequence[Line]) -> str:
    """Format the innermost of these lines as `file.py:12`."""
    for frame, offset in lines:
        code = frame.f_code
        line = frame.f_lineno
        if frame.f_lasti != offset:
            line = next((number or 0 for first, last, number in code.co_lines() if first <= offset < last), 0)
        return f"{os.path.basename(code.co_filename)}:{line}"[-WHERE_CHARS_MAX:]
    return ""
