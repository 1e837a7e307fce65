"""Assigns idempotency keys within one turn to effects that have no explicit key.

    effect                          its key
    the first with a given name     the key of the turn
    each further one of that name   that key plus a sequence number: KEY#2, KEY#3, …
    one equal to an earlier effect  that effect's key if it failed or is in doubt; after a success, see `repeats.py`

While an effect is in doubt, any different effect of the same name is reported as in doubt too (E3).
The numbers follow the order in which the effects start, within their scope (`durable/turn_keys.py`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from collections import Counter
from collections.abc import Awaitable, Sequence
from dataclasses import astuple, dataclass, field, replace
from types import FrameType
from typing import Any

from ...errors import AIPError, EffectInDoubt
from ..durable.api_versions import Action, Perform, where
from ..durable.guesses import GIVE_A_KEY, equal_effect_text, note_guess
from ..durable.introspection import frames_of, module_of, waiting_frames
from ..durable.turn_keys import History, TurnKeys, Unsettled
from ..transcripts.transcript import StepsDiverged
from ..transcripts.typed_values import BY, ITEM, VALUE
from .fingerprints import fingerprint, numbers_of, parts_of

# A loop may request a finished effect again although nothing has failed. That counts as a retry at most this many times. Beyond
# that, the loop probably means to perform the effect again.
GUESSED_RETRIES_MAX = 100

_log = logging.getLogger("aip.agent")  # The logger of `ctx.log`.


@dataclass(slots=True)
class _Effect:
    """A keyless effect of this turn, with the key derived from its position."""

    key: str
    parts: Any  # The code and the values of the effect's function.
    state: str = "begun"  # One of begun, done, failed and doubt.
    callers: Callers | None = None  # The callers of the latest request for this effect.
    # The turn's failure and wait counts at the latest request.
    history: History = field(default_factory=History)
    guessed_retries: int = 0  # How many equal effects got this result although no error was raised.
    # The integer variables and container lengths in each caller's frame, as of the latest request for this effect.
    numbers: dict[FrameType, dict[str, int]] = field(default_factory=dict)
    # Set if this effect deliberately repeats an equal effect. It is the stack frame whose source code ruled out a retry.
    repeated_in: FrameType | None = None


@dataclass(frozen=True, slots=True)
class Callers:
    """The call stack that requests an effect.

    `lines` holds the stack's (frame, bytecode offset) pairs, innermost first. `tasks` holds the asyncio tasks that the stack
    runs in. `rounds` has one marker per task. Tasks have equal markers if they were started together, as by `asyncio.gather`.
    """

    lines: Sequence[tuple[FrameType, int]]
    tasks: tuple[object, ...] = ()
    rounds: tuple[object, ...] = ()

    def is_beside(self, other: Callers) -> bool:
        apart = (
            at for at, pair in enumerate(zip(self.tasks, other.tasks, strict=False)) if pair[0] != pair[1]
        )
        return (at := next(apart, None)) is not None and self.rounds[at] == other.rounds[at]


@dataclass(slots=True)
class _Effects:
    """The keyless effects of one name in one scope."""

    count: int = 0
    by_fingerprint: dict[bytes, list[_Effect]] = field(default_factory=dict)
    unsettled: Unsettled = field(default_factory=Unsettled)

    def note_failure(self, effect: _Effect, error: BaseException) -> None:
        has_ended = isinstance(error, Exception) and not isinstance(error, EffectInDoubt)
        effect.state = "failed" if has_ended else "doubt"
        if not has_ended:
            self.unsettled.keys[effect.key] = None


class NumberedEffects:
    """The keyless effects of one turn."""

    def __init__(self, keys: TurnKeys) -> None:
        self._keys = keys
        # The turn's effects, by (key scope, effect name).
        self._effects: dict[tuple[str, str], _Effects] = {}
        # If effects change their order in a retry, one function can get another function's stored result. For each (effect
        # name, code digest), this counts the results given to other functions, minus the results received from them.
        self._lent: Counter[tuple[str, bytes]] = Counter()

    async def effect(self, name: str, action: Any, perform: Perform, idempotent: bool = False) -> Any:
        """Derive an idempotency key from the effect's position in the turn, and call `perform` with that key.

        For the first effect of each name, `perform` may get "". That stands for the turn's own idempotency key.
        """

        if self._keys.refusal is not None:
            raise self._keys.refusal
        scope, callers = self._keys.scope().name, self._callers()
        before, parts = self._effects.setdefault((scope, name), _Effects()), parts_of(action)
        alike = before.by_fingerprint.setdefault(fingerprint(action, with_attributes=True), [])
        effect, refusal, repeated_in = self._repeated(name, alike, parts, callers)
        if effect is None and before.unsettled.keys and not callable(action):
            # An earlier effect of this name was interrupted. Reuse its idempotency key: the gateway then refuses this request
            # unless it equals the interrupted request.
            effect = _Effect(next(iter(before.unsettled.keys)), parts)
        if effect is None:
            before.count += 1
            effect = _Effect(self._key(scope, before.count), parts, repeated_in=repeated_in)
            self._keys.made.add(effect.key)
            if refusal is not None and self._keys.branches is not None:
                self._keys.branches.refuse(effect.key, refusal)
            if self._keys.code is None and not idempotent:
                # Raise if the outcome of an earlier effect of this name is unknown. Durable work makes this check later, and
                # only if its journal has no outcome for the new effect.
                await before.unsettled.check(perform)
            alike.append(effect)
        elif effect.state == "done":
            # A retry uses up a sequence number too. Earlier AIP releases performed it as a new effect, and later effects must
            # keep the keys that those releases gave them.
            before.count += 1
            _log.warning(
                "effect %r was done already, and this is taken for its retry, which gets that result; "
                "to do it again, give each one its own key=",
                name,
            )
        effect.callers, effect.history = callers, replace(self._keys.history)
        effect.numbers = {frame: numbers_of(frame) for frame, _ in callers.lines}
        before.unsettled.keys.pop(effect.key, None)
        effect.state = "done" if (was_done := effect.state == "done") else "begun"
        try:
            result = await perform(effect.key)
        except BaseException as error:
            if not was_done:
                before.note_failure(effect, error)
            raise
        finally:  # Fingerprint the function again, since running it may have changed its closure's values.
            before.by_fingerprint.setdefault(fingerprint(action, with_attributes=True), []).append(effect)
        effect.state = "done"
        return result

    def _repeated(
        self, name: str, alike: list[_Effect], parts: Any, callers: Callers
    ) -> tuple[_Effect | None, AIPError | None, FrameType | None]:
        """Return the effect that a request retries, or its refusal if that is unsure, and the frame that rules a retry out."""
        ended = (earlier for earlier in reversed(alike) if earlier.state != "begun")
        effect = next((earlier for earlier in ended if _is_alike(earlier.parts, parts)), None)
        if effect is None or effect.state != "done":
            return effect, None, None
        verdict, repeated_in = self._verdict(effect, callers)
        note_guess(where(callers.lines), equal_effect_text(name), GIVE_A_KEY)
        refusal = _unsure(name, callers) if verdict == "unknown" else None
        if refusal is not None and self._keys.branches is None:
            self._keys.refusal = refusal
            raise refusal
        return effect if verdict == "retry" else None, refusal, repeated_in

    def _key(self, scope: str, count: int) -> str:
        key = f"{self._keys.key}:{scope}" if scope else self._keys.key if count > 1 else ""
        return f"{key}#{count}" if count > 1 else key

    def _callers(self) -> Callers:

        task, turn_task = asyncio.current_task(), self._keys.task
        frames = list(frames_of(task, sys._getframe(1)))
        is_apart = self._keys.branches is None and turn_task is not None and turn_task is not task
        frames += reversed(list(waiting_frames(turn_task))) if is_apart and turn_task else ()
        lines = [
            (frame, frame.f_lasti)
            for frame in frames
            if not module_of(frame).startswith(("aip.", "asyncio."))
        ]
        if self._keys.branches is not None:
            started_by, path, born = self._keys.branches.position()
            return Callers([*lines, *started_by], path, born)
        return (
            Callers(lines, (task,), (getattr(turn_task, "_fut_waiter", None),))
            if is_apart
            else Callers(lines)
        )

    def _verdict(self, done: _Effect, callers: Callers) -> tuple[str, FrameType | None]:
        """Classify an effect that equals a finished effect as a `retry`, as meant to happen `again`, or as `unknown`."""

        from .repeats import Between, judge

        assert done.callers is not None
        between = self._keys.history.since(done.history)
        # Effects in sibling tasks, as in `asyncio.gather`, are not retries of each other. Only durable work also recognises
        # this for tasks that the siblings start.
        if callers.is_beside(done.callers):
            return "unknown" if between.failures and self._keys.branches is None else "again", None
        verdict, frame = judge(
            done.callers.lines, callers.lines, Between(*map(bool, astuple(between))), done.numbers
        )
        done.guessed_retries += verdict == "retry" and not between.failures
        if verdict == "retry" and done.guessed_retries > GUESSED_RETRIES_MAX:
            return "unknown", frame
        is_one_of_several = done.repeated_in is not None and all(
            caller is not done.repeated_in for caller, _ in callers.lines
        )
        return "unknown" if verdict == "retry" and is_one_of_several else verdict, frame

    async def checked(self, name: str, action: Action, perform: Perform) -> Any:
        """Perform an effect that has no explicit idempotency key, in work that is not durable.

        The key is derived from the effect's position in the turn. If a retry loops over different items, the key may match
        another item's stored result. In that case, raise `StepsDiverged`.
        """

        from .values import values_of

        code_id, values = fingerprint(action), values_of(action, self._callers().lines)
        # Omit the loop variables: in a retry loop they change, although the effect stays the same.
        value_digests = values.held.replace(values.items, b"")
        mark = {BY: code_id, ITEM: [values.items, value_digests]} if values.is_in_loop else {BY: code_id}

        def begin() -> Any:
            if self._lent[name, code_id] > 0:
                raise StepsDiverged(
                    f"the order of effects changed: an earlier attempt has done effect {name!r} at another position",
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
        if items != values.items and held != value_digests:
            self._keys.refusal = StepsDiverged(
                f"{values.where}: an earlier attempt has done effect {name!r} for another item at this place of the loop",
                hint="give each effect its own key=, or mark the capability durable=True and read the items in `ctx.step`",
            )
            raise self._keys.refusal
        if type(result) is dict and result.get(BY, code_id) != code_id:
            self._lent[name, result[BY]] += 1
            self._lent[name, code_id] -= 1
        return result


def _unsure(name: str, callers: Callers) -> AIPError:

    return StepsDiverged(
        f"{where(callers.lines)}: effect {name[:200]!r} was done already with the same function and values, and AIP "
        "cannot tell whether this is its retry or a further one; give it a key=",
        hint="one key= for all tries of an effect, and another for each that is to happen: key=f'{customer}-{month}'",
    )


def _is_alike(first: Any, other: Any) -> bool:
    try:
        return bool(first == other)
    except TypeError, ValueError:  # Comparing arrays or data frames gives no single truth value.
        return False
