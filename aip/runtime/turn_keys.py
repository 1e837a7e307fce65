"""Idempotency keys within one turn, for effects that name none.

    the first effect of a name      has the key of the turn
    each further one                has that key and its number: KEY#2, KEY#3, …
    the same one after a failure    has the key of its failed try, so that a repeated attempt finds the outcome of the retry
    any after one in doubt          has the key of that one, and is in doubt too (E3)

The numbers follow the order in which the effects start. That holds only while a repeated attempt runs the same code again, and an
attempt skips what is on record: a step, a tool of a framework, a node of a graph. So such code runs in a *scope*, whose name is
part of its keys, and whose effects are counted apart.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ..errors import EffectInDoubt


@dataclass(frozen=True, slots=True)
class Scope:
    """A part of a turn. `single`: it makes one call, which is known by the scope's name, whatever its arguments are."""

    name: str = ""
    single: bool = False


WHOLE = Scope()
# With its turn's keys: the task of another turn inherits the variables of the task whose message started it.
_SCOPE: ContextVar[tuple[TurnKeys, Callable[[], Scope]] | None] = ContextVar("aip_scope", default=None)


@dataclass(slots=True)
class _Effect:
    """An effect of this turn, under the key that its place gives it."""

    likeness: tuple[Any, ...]
    state: str = "begun"  # Or done, failed, doubt.


class TurnKeys:
    """The scopes and effects of one turn, in the process that runs the agent's code."""

    __slots__ = ("_counts", "_effects", "_key", "functions")

    def __init__(self, idempotency_key: str) -> None:
        self._key = idempotency_key
        self._effects: dict[tuple[str, str], list[_Effect]] = {}  # By scope and name.
        self._counts: Counter[str] = Counter()
        self.functions: list[str] = []  # Tools of another framework that run now, in this turn's context.

    def scope(self) -> Scope:
        """The scope in which the calling code runs."""
        found = _SCOPE.get()
        return found[1]() if found is not None and found[0] is self else WHOLE

    def numbered(self, name: str) -> str:
        """`name` within the current scope, with the number of this use of it there."""
        return "{}-{}".format(*self.count(name))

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

    def follow(self, name: Callable[[], str]) -> None:
        """Take the name of the scope from a framework, for the rest of this task and in those that it starts."""
        _SCOPE.set((self, lambda: Scope(name())))

    async def effect(self, name: str, action: Any, perform: Callable[[str], Awaitable[Any]]) -> Any:
        """Have an effect performed under the key of its place; "" stands for the key of the turn."""
        scope = self.scope().name
        before, likeness = self._effects.setdefault((scope, name), []), _likeness(action)
        place = _place(before, likeness)
        if place == len(before):
            before.append(_Effect(likeness))
        effect = before[place]
        effect.state = "begun"
        key = f"{self._key}:{scope}" if scope else self._key if place else ""
        try:
            result = await perform(f"{key}#{place + 1}" if place else key)
        except BaseException as error:
            has_ended = isinstance(error, Exception) and not isinstance(error, EffectInDoubt)
            effect.state = "failed" if has_ended else "doubt"
            raise
        effect.state = "done"
        return result


def _joined(scope: str, name: str) -> str:
    return f"{scope}/{name}" if scope else name


def _place(before: list[_Effect], likeness: tuple[Any, ...]) -> int:
    for place, effect in enumerate(before):
        if effect.state == "doubt" or (effect.state == "failed" and _is_alike(effect.likeness, likeness)):
            return place
    return len(before)


def _likeness(action: Any) -> tuple[Any, ...]:
    """The request, or the code of a function with the values that it was given: equal for a retry, also with a new lambda."""
    if isinstance(action, Mapping):
        return (dict(action),)
    if isinstance(action, functools.partial):
        return (*_likeness(action.func), *action.args, *action.keywords.values())
    code = getattr(action, "__code__", None)
    if code is None:
        return (action,)
    values = [getattr(action, "__self__", None), *(action.__defaults__ or ())]
    for cell in action.__closure__ or ():
        try:
            values.append(cell.cell_contents)
        except ValueError:  # The variable has no value yet.
            values.append(None)
    return (code, *values)


def _is_alike(one: tuple[Any, ...], other: tuple[Any, ...]) -> bool:
    try:
        return one == other
    except (TypeError, ValueError):  # Arrays and frames have no truth value.
        return False
