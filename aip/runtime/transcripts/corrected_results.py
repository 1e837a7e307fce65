"""Checks the result that a person gives in place of a step's recorded one, and gives it the step's types (`durable/redo.py`).

The request has no access to the agent's code, so it compares the JSON with the recorded value, part by part. That leaves open
what the record does not show, such as the type behind a None. So the replay also validates the JSON against the return
annotation of the step's function, if that has one.
"""

from __future__ import annotations

import contextlib
import functools
import typing
from collections.abc import Callable
from typing import Any

from ...errors import InvalidPayload, UsageError
from .. import codec
from . import typed_values
from .transcript import Step, StepsDiverged
from .typed_values import TYPE, TYPED

GIVEN = b"given"  # The key under which a corrected result of a `ctx.step` has the person's JSON.
_TEXTS = (
    "datetime:",
    "decimal:",
    "uuid:",
    "fractions:",
)  # These types check their texts, and import no user code.


def recorded(name: str, given: Any, step: Step) -> Any:
    """Return the record of `given` as the result of `step`. Raises `InvalidPayload` if it does not fit the recorded value."""
    before = codec.decode(step.ended.result) if step.ended and step.ended.result else None
    if step.begun.kind != "step":
        return _like(given, codec.as_json(before), f"the result of {name}")
    tree = _like(given, typed_values.tree_of(before) or before, f"the result of {name}")
    return {TYPED: tree, GIVEN: given}


def _like(given: Any, before: Any, path: str) -> Any:
    """Return `given` as a tree with the types that `before` has (`typed_values.py`)."""
    if type(given) is dict and TYPE in given:
        raise InvalidPayload(f"{path} may not have the key {TYPE}", hint="give plain JSON")
    if given is not None and type(before) is dict and TYPE in before:
        return _typed(given, before, path)
    is_number = type(given) is int and type(before) is float
    if not (given is None or before is None or is_number or type(given) is type(before)):
        raise InvalidPayload(
            f"{path} must be of the type {type(before).__name__}, not {type(given).__name__}",
            hint="`aip transcript show` has the recorded value",
        )
    if type(given) is dict:
        return {key: _like(item, (before or {}).get(key), f"{path}.{key}") for key, item in given.items()}
    if type(given) is list:
        models = before or [None]
        return [
            _like(item, models[min(at, len(models) - 1)], f"{path}[{at}]") for at, item in enumerate(given)
        ]
    return float(given) if is_number else given


def _typed(given: Any, before: dict[str, Any], path: str) -> dict[str, Any]:
    kind, content = before[TYPE], before["value"]
    if kind == "decimal:Decimal" and type(given) in (int, float):
        given = str(given)
    if type(content) is dict and type(given) is dict and given.keys() != content.keys():
        raise InvalidPayload(
            f"{path} must have the fields {', '.join(content)} of {kind.partition(':')[2]}",
            hint="give the whole value",
        )
    tree = {key: part for key, part in before.items() if key != "member"} | {
        "value": _like(given, content, path)
    }
    if kind.startswith(_TEXTS):
        tree |= {"more": [{}, 0]} if "more" in tree else {}  # The text has the offset of a time.
        try:
            typed_values.unpack({TYPED: tree})
        except StepsDiverged, ArithmeticError:
            raise InvalidPayload(f"{path} is no {kind.partition(':')[2]}: {given!r:.80}") from None
    return tree


def unpack(result: Any, function: Callable[..., Any] | None) -> Any:
    """Restore a step's result. Raises `StepsDiverged` if it is a corrected one that `function` could not have returned."""
    if GIVEN not in result:
        return typed_values.unpack(result)
    from .result_types import reader

    while isinstance(function, functools.partial):
        function = function.func
    convert = None
    with contextlib.suppress(
        NameError, TypeError, KeyError, UsageError
    ):  # It has no annotation that can be checked.
        if (kind := typing.get_type_hints(function, include_extras=True)["return"]) is not Any:
            convert = reader(kind, "the corrected step")
    try:
        return convert(result[GIVEN]) if convert else typed_values.unpack(result)
    except InvalidPayload as error:
        raise StepsDiverged(error.message, hint="redo the step with another result, or without one") from None
