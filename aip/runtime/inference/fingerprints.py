"""Identifies step functions by their code and closures, and finds the errors that a `try` block catches."""

from __future__ import annotations

import contextlib
import dis
import functools
import hashlib
import inspect
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from enum import Enum
from itertools import islice
from types import CodeType, FrameType, MethodType
from typing import Any

from ...errors import AIPError
from ..durable.introspection import CODE_BYTES, CODES_MAX, TEXT_MODULES, guarded_lines
from ..transcripts.transcript import ENDS_THE_ATTEMPT

VALUES_MAX = 200  # The maximum number of values of one variable that a fingerprint covers.
TEXT_CHARS_MAX = 4_096  # A fingerprint covers only this many characters at each end of a text.
DEPTH_MAX = 6

_WRAPPERS = ("aip.agent.method_calls", "aip.agent.transactions")
_CONTAINERS = (list, dict, set, deque)


def numbers_of(frame: FrameType) -> dict[str, int]:
    """Return a frame's integer variables, and the length of each container under the key `len(NAME)`."""
    variables = frame.f_locals.items()
    lengths = {f"len({name})": len(value) for name, value in variables if type(value) in _CONTAINERS}
    return {name: value for name, value in variables if type(value) is int} | lengths


def fingerprint(action: Any, *, with_attributes: bool = False) -> bytes:
    """Return two concatenated digests: of a function's code, and of its bound values. Both are the same in every process.

    A lambda or nested function is identified by the names and constants that it uses. Any other function is identified by its
    name, so that its body may be edited.

    A bound object that is not plain data, such as a client, contributes only its class. With `with_attributes`, it also
    contributes the attributes that the function's code mentions.
    """
    code, values = parts_of(action)
    if str(getattr(action, "__module__", "")).startswith("aip.") and not with_attributes:
        code, values = None, []  # AIP's own steps are identified by name alone.
    if isinstance(code, CodeType) and with_attributes:
        held = (getattr(owner, "__dict__", {}) for owner in tuple(values))
        values += [attributes[name] for attributes in held for name in code.co_names if name in attributes]
    texts = ["\0".join(islice(_words(value, DEPTH_MAX), VALUES_MAX)) for value in values]
    return _digest(_code_name(code)) + _digest("\1".join(texts))


def parts_of(action: Any) -> tuple[Any, list[Any]]:
    """Return a function's code and its bound values.

    `action` may instead be a mapping that describes a request to a connector. The result is then `(None, [that mapping])`.
    """
    if isinstance(action, Mapping):
        return None, [dict(action)]
    if isinstance(action, functools.partial):
        code, values = parts_of(action.func)
        return code, [*values, *action.args, action.keywords]
    if not isinstance(getattr(action, "__code__", None), CodeType):
        return action, []
    # Skip AIP's wrapper around a guarded capability or a transaction.
    if hasattr(action, "__wrapped__") and getattr(action, "__globals__", {}).get("__name__") in _WRAPPERS:
        inner, owner = action.__wrapped__, getattr(action, "__self__", None)
        return parts_of(inner if owner is None else MethodType(inner, owner))
    values = [getattr(action, "__self__", None), *(action.__defaults__ or ()), action.__kwdefaults__]
    for cell in action.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            values.append(cell.cell_contents)
    return action.__code__, values


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode(errors="replace")).digest()[:CODE_BYTES]


def _code_name(code: Any) -> str:
    if not isinstance(code, CodeType):
        return str(getattr(code, "__qualname__", type(code).__qualname__))
    if "<" not in code.co_qualname:
        return code.co_qualname
    return repr([code.co_names, *(list(_words(constant, DEPTH_MAX)) for constant in _constants(code))])


@functools.lru_cache(CODES_MAX)
def _constants(code: CodeType) -> list[Any]:
    """Return a function's constants in the order of their first use, as records from Python 3.11 have them.

    `co_consts` lacks small integers, which are part of their instructions, and has whole slices in place of their bounds.
    """
    used = [code.co_consts[0]] if code.co_flags & inspect.CO_HAS_DOCSTRING else []
    try:
        instructions = list(dis.get_instructions(code))
    except ValueError:  # `dis` cannot print a number with thousands of digits.
        instructions, used = [], list(code.co_consts)
    for instruction in instructions:
        if instruction.opname in ("LOAD_CONST", "LOAD_SMALL_INT"):
            value = instruction.argval
            used += [value.start, value.stop, value.step] if isinstance(value, slice) else [value]
    distinct = {(type(value), *_words(value, DEPTH_MAX)): value for value in used if value is not None}
    return list(distinct.values())


def _words(value: Any, depth: int) -> Iterator[str]:
    kind = type(value)
    if isinstance(value, str | bytes):
        yield f"{len(value)} {value[:TEXT_CHARS_MAX]!r} {value[TEXT_CHARS_MAX:][-TEXT_CHARS_MAX:]!r}"
    elif isinstance(value, int):
        yield hex(value)
    elif isinstance(value, float | Enum) or kind.__module__.partition(".")[0] in TEXT_MODULES:
        yield str(value)
    elif kind is CodeType:
        yield _code_name(value)
    elif not depth:
        return
    elif isinstance(value, set | frozenset) and len(value) <= VALUES_MAX:
        yield from sorted("".join(_words(item, 1)) for item in list(value))
    else:
        yield kind.__name__
        for item in _items(value):
            yield from _words(item, depth - 1)


def _items(value: Any) -> list[Any]:
    kind = type(value)
    if isinstance(value, dict | list | tuple):
        return [len(value), *islice(value.items() if isinstance(value, dict) else value, VALUES_MAX)]
    if kind.__name__ in ("function", "method", "partial"):
        code, values = parts_of(value)
        return [_code_name(code), *values]
    for fields in ("__pydantic_fields__", "__dataclass_fields__", "__struct_fields__"):
        if hasattr(kind, fields):
            return [getattr(value, name, None) for name in getattr(kind, fields)]
    return []


def handled(frame: FrameType) -> list[str]:
    """Return the codes of the errors that should end the attempt (`ENDS_THE_ATTEMPT`) but are swallowed in `frame`.

    An error is swallowed if an `except` or `suppress` around the current line catches it without re-raising.
    """
    handlers = _handlers(frame.f_code, frame.f_code.co_filename)
    return [code for lines, code in handlers if frame.f_lineno in lines]


@functools.lru_cache(CODES_MAX)
def _handlers(function: CodeType, file: str) -> list[tuple[range, str]]:
    kinds = (kind for kind in AIPError.by_code.values() if kind.__name__ in function.co_names)
    codes = {kind.__name__: kind.code for kind in kinds if issubclass(kind, ENDS_THE_ATTEMPT)}
    if not codes:
        return []
    if (guarded := guarded_lines(function, file)) is None:
        return [(range(sys.maxsize), code) for code in codes.values()]
    return [(lines, codes[name]) for lines, names in guarded for name in names & codes.keys()]
