"""Converts an answer or a run's outputs to the `result_type` that a client or an agent has asked for."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError

from ...errors import InvalidPayload, UsageError
from ...file import SCHEME
from .. import codec
from .message_values import Receiver, Refuses

PROBLEMS_SHOWN = 5
TYPES_CACHED = 256


class _Typed(NamedTuple):
    adapter: TypeAdapter[Any]
    receiver: Receiver
    has_files: bool


def _typed(kind: Any) -> _Typed:
    """Return the validator of a type. Equal types may differ in the order of a union's members, which their texts show."""
    try:
        hash(kind)
    except TypeError:
        return _built.__wrapped__(kind, "")
    return _built(kind, repr(kind))


@functools.lru_cache(maxsize=TYPES_CACHED)
def _built(kind: Any, _text: str) -> _Typed:
    adapter = TypeAdapter(kind)
    adapter.rebuild()  # This raises if the type refers to an undefined name.
    schema = repr(adapter.core_schema)
    return _Typed(adapter, Receiver(kind, "'function" in schema), SCHEME in schema)


def has_files(kind: Any) -> bool:
    """Return whether a value of a type that `reader` has accepted may contain an `aip.File`."""
    return _typed(kind).has_files


def reader(kind: Any, source: str, *, is_json: bool = False) -> Callable[[Any], Any]:
    """Return a function that converts a result to the type `kind`. Raises `UsageError` at once for an unusable type.

    `source` names the result's origin in error messages, such as "run 42".
    """
    name = kind.__name__ if isinstance(kind, type) else repr(kind)
    try:
        adapter, receiver, _ = _typed(kind)
        needs_bytes = is_json and "'format': 'binary'" in repr(adapter.json_schema())
    except Exception as error:  # Pydantic's schema errors have no common base class.
        hint = "pass a type that pydantic validates, such as a model, a dataclass or list[int]"
        raise UsageError(f"{name} cannot be a result_type", hint=hint) from error
    if needs_bytes:  # A `bytes` field would silently get the base64 text instead of the data.
        raise UsageError(
            f"result_type cannot have a `bytes` field, because {source} returns its bytes in base64",
            hint="declare the field as pydantic.Base64UrlBytes",
        )

    def validate(value: Any) -> Any:
        # Be lenient: decimals and dates arrive as text, and fields are keyed by name instead of by alias.
        try:
            return adapter.validate_python(value, strict=False, by_name=True)
        except ValidationError as error:
            faults = error.errors()[:PROBLEMS_SHOWN]
            problems = "; ".join(
                f"{'.'.join(map(str, fault['loc'])) or name}: {fault['msg']}" for fault in faults
            )
            raise InvalidPayload(
                f"the result of {source} does not fit {name}: {problems}",
                hint="correct `result_type`; the work itself succeeded, and its raw result is in this error's `details`",
                result=value,
            ) from error

    def convert(value: Any) -> Any:
        try:
            return receiver.read(value, validate, f"the result of {source}", Refuses.CHANGES, by_name=True)
        except InvalidPayload as error:
            error.details.setdefault("result", codec.unmarked(value))
            raise

    return convert
