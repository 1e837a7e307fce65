"""Shows the arguments of a `ctx.effect` to the rules that read `effect.args` (docs/guides/rules.md).

An effect that such a rule names is reviewed like a call: it counts in the rule's running total, and its approver sees its
arguments. An approval covers one effect with exactly those arguments.

In a rule on an effect, `args` holds the arguments of the call that the agent is handling. Released rules depend on that, so an
effect's argument never takes their place. If the two differ under a name that a rule reads, the effect is refused.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from ...base.signatures import signature_of
from ...errors import AIPError, EffectFailed, EffectInDoubt, InvalidPayload, UsageError
from .. import codec
from ..durable.arguments import is_of_turn
from ..envelope import Envelope
from ..guard.arguments import plain_values
from ..guard.checks import ALL_ARGUMENTS
from ..terms import Terms
from .effect_attempts import Tries
from .review import Review
from .rules import capability_of, effect_callee, judge_as_effect
from .turn import CellTurn, NoteRaised, PartTurn

WARNINGS_MAX = 1_024  # How many warnings a process remembers, so as not to repeat them.
OTHER_ARGUMENT = (
    "the rule %(rule)s reads `args.%(name)s` of the call, but the effect %(effect)r has another `%(name)s`, which the rule "
    "does not limit; write `effect.args.%(name)s` for the effect's, or `call.args.%(name)s` for the call's"
)
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.

Bound = Callable[[], Any]


def review_of(turn: CellTurn, effect: Envelope, bound: Bound | None, digest: bytes) -> EffectReview | None:
    """Return the review of an effect, or None if no rule that names it reads `effect.args`.

    `bound` is the effect's function with its arguments, if it is in this process. `digest` identifies those arguments.
    """
    assert turn.cell.guard.judge is not None
    reads = turn.cell.guard.judge.effect_reads(effect)
    # For a framework's tool of this name, the rules have read the tool's own arguments.
    is_whole_call = effect.capability == turn.envelope.capability and capability_of(turn)[1].effect
    if (
        reads.of_call
        and effect.capability not in turn.keys.functions
        and not capability_of(turn)[1].recorded_as
    ):
        if not is_whole_call:
            _refuse_other_arguments(turn, effect, bound, reads.of_call)
        elif bound is not None:
            _warn_of_other_arguments(turn, effect, bound, reads.of_call)
    return EffectReview(turn, effect, bound, digest, reads.of_effect) if reads.of_effect else None


class EffectReview(Review):
    """Checks one effect against rules and their approvals. `read` names the arguments that the rules read."""

    def __init__(
        self, turn: CellTurn, effect: Envelope, bound: Bound | None, digest: bytes, read: Collection[str]
    ) -> None:
        # Approvals, totals and failed tries identify the effect by its key and its own arguments, whichever call performs it.
        key = f"effect {effect.idempotency_key or turn.idempotency_key} {digest.hex()}"
        as_call = msgspec.structs.replace(
            effect, recipient=turn.agent, idempotency_key=key, payload=codec.encode({})
        )
        super().__init__(PartTurn(turn, as_call), None, Terms(effect=True))
        self._can_correct = False
        self._effect_key = effect.idempotency_key or turn.idempotency_key
        self._performer, self._effect = turn, effect
        self._arguments: dict[str, Any] = {}
        values: Mapping[str, Any] | AIPError
        try:
            self._arguments = _arguments_of(bound, read)
            values = {
                name: _plain(name, value)
                for name, value in self._arguments.items()
                if name in read or ALL_ARGUMENTS in read
            }
        except AIPError as unreadable:
            values = unreadable
        self._callee = effect_callee(turn, effect)._replace(effect_arguments=values, demand=self._demand)

    async def refusal(self) -> AIPError | None:
        """Return why the effect may not begin. Otherwise count it in the rules' running totals, and return None."""
        self._tries = Tries(self._performer, self._sent, "", ())
        await self._tries.read()
        try:
            await self._admit_and_count()
        except AIPError as refusal:
            self._recall = None  # The refused effect is in no total.
            return refusal
        return None

    async def around(
        self,
        perform: Callable[[NoteRaised | None], Awaitable[Any]],
        idempotent: bool,
        note_outer: NoteRaised | None,
    ) -> Any:
        """Await `perform`, which calls `refusal`. If the effect has certainly not acted, take it out of the totals again."""
        has_raised = False

        async def note_raised() -> None:
            nonlocal has_raised
            has_raised = True
            if note_outer is not None:
                await note_outer()
            if not idempotent:
                await self.note_raised()

        try:
            result = await perform(note_raised)
        except Exception as error:
            # An idempotent effect whose outcome is unknown raises its function's own error.
            is_unknown = isinstance(error, EffectInDoubt) or (
                idempotent and not isinstance(error, EffectFailed)
            )
            await self._failed(error, has_raised or is_unknown)
            raise
        await self._record("succeeded")
        return result

    async def _check(self, recalls: bool) -> None:
        judge = self._turn.cell.guard.judge
        assert judge is not None
        callee = self._callee._replace(is_replay=self.answer is not None)
        if judge.remembers(self._effect):
            counted = msgspec.structs.replace(self._sent, recipient=self._effect.recipient)
            self._recall = await judge.recall(counted, callee._replace(repeat=self._repeat), "")
        judge_as_effect(self._performer, self._effect, callee._replace(recall=self._recall))

    def _validated(self, given: Any) -> Any:
        """Return the arguments as an approver sees them. As for a capability, JSON hides the values of secrets."""
        return {name: _shown(value) for name, value in self._arguments.items()}


def _arguments_of(bound: Bound | None, read: Collection[str]) -> dict[str, Any]:
    """Return an effect's arguments by name, with the defaults that rules read. Raises `UsageError` if a name cannot be found."""
    if bound is None:
        raise UsageError(
            "the effect's arguments are out of reach, as in a sandbox: make the effect a capability with effect=True"
        )
    function: Callable[..., Any] = bound
    args, kwargs = tuple[Any, ...](), dict[str, Any]()
    while isinstance(function, functools.partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    named, defaults, unnamed = dict(kwargs), {}, args
    # A decorator may add or reorder arguments, so the signature of the function that it wraps could give them wrong names.
    with suppress(TypeError, ValueError):  # Some built-in functions have no signature.
        signature = signature_of(function, follow_wrapped=False)
        given, unnamed = signature.bind(*args, **kwargs).arguments, ()
        named = {}
        for name, parameter in signature.parameters.items():
            if parameter.kind is parameter.VAR_POSITIONAL:
                unnamed = given.get(name, ())
                named |= {name: unnamed} if unnamed else {}
            elif parameter.kind is parameter.VAR_KEYWORD:
                named = given.get(name, {}) | named
            elif name in given:
                named[name] = given[name]
            elif name in read or ALL_ARGUMENTS in read:
                defaults[name] = parameter.default
    named |= defaults
    # Without this refusal, `has(effect.args.NAME)` would excuse an argument that was passed.
    if unnamed and (missing := sorted(set(read) - {ALL_ARGUMENTS, *named})):
        raise UsageError(
            f"the effect's function has no names for its positional arguments: pass `{missing[0]}` by keyword"
        )
    return {name: value for name, value in named.items() if not is_of_turn(value)}


def shown_arguments_of(bound: Bound) -> dict[str, Any]:
    """Return the arguments of an effect's function by name, as JSON values."""
    return {name: _shown(value) for name, value in _arguments_of(bound, ()).items()}


def _plain(name: str, value: Any) -> Any:
    try:
        return plain_values(value)
    except (InvalidPayload, RecursionError) as error:
        raise UsageError(f"the effect's argument `{name}` is not plain data: {error}") from None


def _shown(value: Any) -> Any:
    with suppress(InvalidPayload):
        if not isinstance(value, Iterator):  # Reading an iterator would use it up.
            return codec.as_json(value)
    return f"<{type(value).__name__}>"


def _refuse_other_arguments(
    turn: CellTurn, effect: Envelope, bound: Bound | None, reads: Collection[tuple[str, str]]
) -> None:
    """Raise `UsageError` unless each `args.NAME` has one value for the call and the effect, or is missing in both."""
    of_call = effect_callee(turn, effect).arguments()
    for rule, name in reads:
        with suppress(AIPError, RecursionError):  # A value that cannot be read may differ.
            both = _arguments_of(bound, (name,)), of_call if isinstance(of_call, Mapping) else {}
            own, called = (
                plain_values({key: value for key, value in given.items() if name in (key, ALL_ARGUMENTS)})
                for given in both
            )
            if own == called:
                continue
        field = "" if name == ALL_ARGUMENTS else f".{name}"
        raise turn.keys.broken(
            UsageError(
                f"the rule {rule} reads `args{field}`, which is not the same for the effect {effect.capability!r} and for "
                f"the call of {turn.envelope.capability}",
                hint=f"write `effect.args{field}` in the rule for the effect's own, or `call.args{field}` for the call's",
            )
        )


def _warn_of_other_arguments(
    turn: CellTurn, effect: Envelope, bound: Bound, reads: Collection[tuple[str, str]]
) -> None:
    for rule, name in reads:
        with suppress(AIPError, RecursionError):  # A value that cannot be read cannot be compared.
            own = _arguments_of(bound, (name,))
            of_call: Any = effect_callee(turn, effect).arguments() if name in own else None
            has_both = isinstance(of_call, Mapping) and name in of_call
            if has_both and plain_values(own[name]) != plain_values(of_call[name]):
                _warn_once(rule, effect.capability, name)


@functools.lru_cache(WARNINGS_MAX)
def _warn_once(rule: str, effect: str, name: str) -> None:
    _log.warning(OTHER_ARGUMENT, {"rule": rule, "effect": effect, "name": name})
