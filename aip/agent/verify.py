"""The answers of a `verify=` function, and the checks of its declaration. `runtime/turns/verify.py` asks that function."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from ..base.signatures import signature_of
from ..errors import UsageError

AFTER_S_MAX = 7 * 86_400.0  # No message is kept for longer.
NO_RESULT: Final = object()

Verify = Callable[..., Any]
# The look-up of the `ctx.effect` that is being asked for, with its arguments.
LOOK_UP: ContextVar[Callable[[], Any] | None] = ContextVar("aip_look_up", default=None)
IS_LOOKING = ContextVar("aip_is_looking", default=False)


@dataclass(frozen=True, slots=True)
class Happened:
    """The answer of a `verify=` function that has found its effect. The work goes on with `result`.

    Args:
        result: What the effect would have returned. Leave it out if that is nothing. A result that is None, false or empty
            counts as "not known", since a search that finds nothing returns such a value.
    """

    result: Any = NO_RESULT


@dataclass(frozen=True, slots=True, kw_only=True)
class NotHappened:
    """The answer of a `verify=` function that has searched for its effect, and has found that it has not happened.

    Args:
        after_s: The seconds for which a request may still be on its way. The answer counts only if the search began at least so
            long after the end of the effect's thread or process. Until then, the work sleeps and asks again.
    """

    after_s: float

    def __post_init__(self) -> None:
        is_number = isinstance(self.after_s, int | float) and not isinstance(self.after_s, bool)
        if not (is_number and 0 < self.after_s <= AFTER_S_MAX):
            raise UsageError(
                f"NotHappened(after_s={self.after_s!r:.40}): expected seconds, above 0 and up to {AFTER_S_MAX:.0f}",
                hint="give the longest time after which a request can still arrive and show up in the search",
            )


def take_look_up() -> Callable[[], Any] | None:
    """Return the look-up of the effect that is being asked for, and hide it from all that this effect starts."""
    look_up = LOOK_UP.get()
    LOOK_UP.set(None)
    return look_up


def bound_look_up(verify: Verify, /, *args: Any, **kwargs: Any) -> Callable[[], Any]:
    """Bind `verify` to copies of the effect's arguments, since the effect may change those in place."""
    from ..runtime.durable.arguments import is_of_turn

    def copied(value: Any) -> Any:
        return value if is_of_turn(value) else copy.deepcopy(value)

    return functools.partial(verify, *map(copied, args), **{name: copied(kwargs[name]) for name in kwargs})


def check_fit(what: str, verify: Verify, /, *args: Any, **kwargs: Any) -> None:
    """Raise `UsageError` now if `verify` could not take its effect's arguments, since it runs only after a rare failure."""
    with suppress(ValueError):  # Some built-in functions have no signature.
        try:
            signature_of(verify, follow_wrapped=False).bind(*args, **kwargs)
        except TypeError as error:
            raise UsageError(
                f"{what}: `verify` does not take the effect's arguments: {error}",
                hint='give it the same parameters; a capability names a method of its agent by a text, as in verify="find"',
            ) from None


def check_verify(
    owner: type, name: str, function: Verify, verify: Verify | str, is_effect: bool, context: str | None
) -> None:
    """Check the `verify` of the capability `name`. `context` is the name of its parameter for the context."""
    what = f"{owner.__name__}.{name}"
    if not is_effect:
        raise UsageError(
            f"{what}: `verify` needs effect=True",
            hint="add it, or pass `verify` to the `ctx.effect` that acts",
        )
    found = getattr(owner, verify, None) if isinstance(verify, str) else verify
    if not callable(found):
        raise UsageError(f"{what}: verify={verify!r:.80} is neither a function nor the name of a method")
    takes_self = isinstance(verify, str) and inspect.isfunction(inspect.getattr_static(owner, verify))
    names = [other for other in list(signature_of(function).parameters)[1:] if other != context]
    check_fit(what, found, *[None] * takes_self, **dict.fromkeys(names))


def check_not_looking() -> None:
    """Refuse a use of the context in a `verify=` function. A record could answer it, with what was true before."""
    if IS_LOOKING.get():
        raise UsageError(
            "a `verify` function cannot make calls, steps or effects through `ctx`",
            hint="let it ask the outside system directly",
        )
