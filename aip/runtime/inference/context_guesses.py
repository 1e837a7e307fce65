"""Reports the parts of a framework's context that `aip/v2` would refuse or not restore (`durable/guesses.py`)."""

from __future__ import annotations

import inspect
import os
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from types import FunctionType
from typing import Any

from ...errors import InvalidPayload
from ..durable.guesses import DECLARE_FIELD, callers_line, note_guess
from ..turns import context_data
from ..turns.object_forms import is_authors, value_of
from ..turns.tool_functions import parts_with_code

SEARCHED_MAX = 1_000  # The maximum number of parts of a tool to search for the author's function.


def note_fields(context: Any) -> None:
    for name, value in () if context_data.is_constant(context) else context_data.fields(context).items():
        try:
            context_data.picture(context, name, value)
        except InvalidPayload as error:
            note_guess(line_of(type(context)), error.message, DECLARE_FIELD)


def note_changes(
    what: str,
    code: Sequence[Any],
    record: dict[str, Any] | None,
    variables: Iterable[str],
    roots: Sequence[Any],
    contexts: Sequence[Any],
) -> None:
    """Report the changes that a replay of the call `what` would not restore.

    These are changes to global variables, to objects outside `contexts`, and to objects shared between people.
    """
    places = [f"the global variable {name}" for name in variables]
    for change in record["changes"] if record else ():
        root = roots[value_of(change["path"])[0]] if "path" in change else None
        if "is_shared" in change or not any(root is context for context in contexts):
            places.append(change["shown"])
    for place in places:
        note_guess(_line_in(code), f"{what} changes {place}, which a replay would not restore", DECLARE_FIELD)


def line_of(kind: type) -> str:
    with suppress(OSError, TypeError):
        if is_authors(kind.__module__):
            return f"{os.path.basename(inspect.getfile(kind))}:{inspect.getsourcelines(kind)[1]}"
    return callers_line()


def _line_in(holders: Sequence[Any]) -> str:
    waiting = deque(holders)
    for _ in range(SEARCHED_MAX):
        if not waiting:
            break
        if isinstance(part := waiting.popleft(), FunctionType) and is_authors(
            part.__globals__.get("__name__", "")
        ):
            return f"{os.path.basename(part.__code__.co_filename)}:{part.__code__.co_firstlineno}"
        waiting += parts_with_code(part)
    return ""
