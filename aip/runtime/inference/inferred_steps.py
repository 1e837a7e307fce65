"""The `StepRules` of `aip/v1`, which identify a step by its function's code and closure, and by the source around it."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any

from ..durable import guesses
from ..durable.api_versions import Action, Line, Perform, where
from ..durable.explicit_steps import hidden_values
from ..durable.turn_keys import TurnKeys
from ..transcripts.transcript import Origin, Values
from .effects import NumberedEffects
from .fingerprints import fingerprint, handled

if TYPE_CHECKING:  # `values` is imported only when needed, since agents that only call models never use it.
    from .values import Edits


class InferredSteps:
    def __init__(self, keys: TurnKeys) -> None:
        self._keys = keys
        self._edits: Edits | None = None
        self._classes: set[str] = set()  # The class names of the step results so far.

    @functools.cached_property
    def _effects(self) -> NumberedEffects:
        return NumberedEffects(self._keys)

    def check(self, what: str, function: Action) -> None:
        if guesses.is_collecting() and (hidden := hidden_values(function)):
            guesses.note_guess(guesses.callers_line(), f"{what} is known by {hidden}", guesses.GIVE_ARGUMENTS)

    async def effect(self, name: str, action: Any, perform: Perform, idempotent: bool = False) -> Any:
        return await self._effects.effect(name, action, perform, idempotent)

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        send: Callable[[str], Awaitable[Any]],
    ) -> Any:
        return await send("")

    async def unrecorded(self, name: str, action: Action, key: str, record: Perform) -> Any:
        return await (
            self._effects.checked(name, action, record) if key in self._keys.made else record(action)
        )

    def fingerprint(self, action: Any) -> bytes:
        return fingerprint(action)

    def values(self, action: Any, lines: Sequence[Line], started_by: Sequence[Line]) -> Values | None:
        if not lines and not started_by:
            return None
        from .values import Edits, is_in_loop, values_of

        self._edits = self._edits or Edits()
        if str(getattr(action, "__module__", "")).startswith("aip."):
            action = None
        is_branch = bool(lines and started_by)
        return values_of(action, lines or started_by, is_in_loop(started_by), is_branch, self._edits)

    def site(self, frames: Sequence[FrameType]) -> int:
        return hash(tuple((id(frame.f_code), frame.f_lineno) for frame in frames))

    def handled(self, frames: Sequence[FrameType]) -> Iterable[str]:
        for frame in frames:
            for code in handled(frame):
                if guesses.is_collecting() and code not in self._keys.handled():
                    text = f"the source decides that an `except` handles {code}"
                    guesses.note_guess(where([(frame, frame.f_lasti)]), text, guesses.DECLARE_HANDLING)
                yield code

    def running(self, action: Action | None, origin: Origin) -> contextlib.AbstractContextManager[object]:
        is_watched = action and origin.values and origin.values.held
        return self._edits.by(action) if self._edits and is_watched else contextlib.nullcontext()

    def wants_map(self, value: Any, origin: Origin, lines: Sequence[Line], is_declared: bool) -> bool:
        """Return whether the agent's code expects the step result `value` to be a dict.

        Early AIP releases converted objects in step results to dicts, and some programs rely on that.
        """
        from .source import reads_map

        if is_declared or not (origin.values and origin.values.held):
            return is_declared and bool(origin.values and origin.values.held)
        self._classes.update(type(item).__name__ for item in (value[:1] if type(value) is list else [value]))
        if any(hasattr(value, name) for name in ("__getitem__", "get", "items", "keys", "values")):
            return False
        if not any(reads_map(frame.f_code, frame.f_code.co_filename, offset) for frame, offset in lines[:1]):
            return False
        guesses.note_guess(
            where(lines), "the source decides that a step's result is a map", guesses.READ_ATTRIBUTES
        )
        return True

    def hint_for(self, error: BaseException) -> str:
        """Return a hint if the exception comes from treating a step's result as a map; otherwise ""."""
        if isinstance(error, TypeError | AttributeError) and any(
            name in str(error) for name in self._classes
        ):
            return (
                "a step or an effect returns what its function returns, with its class; to get maps instead, "
                'set step_results = "plain" in the agent\'s class'
            )
        return ""
