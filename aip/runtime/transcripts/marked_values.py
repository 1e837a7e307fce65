"""Gives a validated value what the marks of its message say (`marks.py`): its unset fields, and the types of its texts."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import time
from enum import Enum
from typing import Any

from typing_extensions import is_typeddict

from ...errors import InvalidPayload
from .. import codec
from ..marks import SCALARS, Fields, Member, Number, Text
from . import record_fit
from .differences import declared_classes, has_fields, parts_of


def with_marks(
    sent: Any, validate: Callable[[Any], Any], annotation: Any, has_validators: bool = True
) -> tuple[Any, Any]:
    """Return the plain data of a result of `codec.decode_exact`, and the value that `validate` makes of it."""
    value = validate(plain := codec.unmarked(sent))
    if plain is not sent:
        walk = _Walk(has_validators)
        exact = walk.apply(sent, value, annotation)
        if walk.has_originals:
            walk.apply(sent, value := validate(exact), annotation)
    return plain, value


class _Walk:
    """Goes through marked data beside its validated form."""

    def __init__(self, has_validators: bool) -> None:
        self._has_validators = has_validators
        self.has_originals = False

    def apply(self, sent: Any, value: Any, annotation: Any) -> Any:
        """Unset the fields of `value` that its sender had not set, and return the plain data of `sent`.

        Where validation has made another type of a text than its original's, and `annotation` declares that one too, the result
        has the original.
        """
        if type(sent) in (Text, Number):
            if type(original := sent.original) is Member:
                is_member = isinstance(value, Enum) and type(value).__name__ == original.kind
                original = value if is_member else _found(original, annotation)
            # Only the original has the zone of a time of day, and the fold.
            is_read = type(value) is type(original) and not (
                isinstance(value, time) or getattr(original, "fold", None)
            )
            if is_read or type(original) not in declared_classes(annotation):
                return codec.unmarked(sent)
            self.has_originals = True
            return original
        if type(sent) not in (dict, Fields, list):
            return sent
        names, declared, is_root = _fields(type(value))
        if is_root:
            return self.apply(sent, value.root, declared["root"])
        parts = parts_of(value) or {}
        if type(sent) is list:
            return [self.apply(item, part, annotation) for item, part in self._paired(sent, parts)]
        if type(sent) is Fields and hasattr(value, "__pydantic_fields_set__"):
            value.__pydantic_fields_set__.difference_update([names.get(key, key) for key in sent.unset])
        if isinstance(value, dict):
            declared = annotation.__annotations__ if is_typeddict(annotation) else {}
            if len(value) == len(sent):  # Validation may convert the keys of a dict, but keeps their order.
                parts = {key: value.get(key, part) for key, part in zip(sent, value.values(), strict=True)}
        plain = dict(sent)
        for key, part in sent.items():
            if type(part) not in SCALARS:
                name = names.get(key, key)
                plain[key] = self.apply(part, parts.get(name), declared.get(name, annotation))
        return plain

    def _paired(self, sent: list[Any], parts: Mapping[int, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield each item with its validated form. A validator may have sorted or filtered a list of models."""
        equal: dict[bytes, deque[Any]] = {}
        if self._has_validators and not {dict, Fields}.isdisjoint(map(type, sent)):
            with suppress(InvalidPayload):
                for part in parts.values():
                    equal.setdefault(codec.encode(part), deque()).append(part)
        for at, item in enumerate(sent):
            found = equal and equal.get(codec.encode(item))
            yield item, found.popleft() if found else parts.get(at)


def _found(member: Member, annotation: Any) -> Any:
    """Return the member of the declared enum with this name, or `member` itself if there is none."""
    for kind in declared_classes(annotation):
        if issubclass(kind, Enum) and kind.__name__ == member.kind:
            with suppress(ValueError):
                return kind(member.value)
    return member


@record_fit.cached_for_class
def _fields(kind: type) -> tuple[dict[str, str], dict[str, Any], bool]:
    """Return a class's field names by their aliases, the fields' types, and whether it is a root model."""
    fields = record_fit.fields_of(kind) if has_fields(kind) else {}
    names = {alias: name for name, field in fields.items() for alias in field.aliases if alias not in fields}
    declared = {name: field.annotation for name, field in fields.items()}
    return names, declared, getattr(kind, "__pydantic_root_model__", False)
