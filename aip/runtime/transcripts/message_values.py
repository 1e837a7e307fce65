"""Checks that the models and dataclasses in a message reach their receiver unchanged (semantics D6). No I/O.

A message is plain data. Policy rules and approvers judge that data, and it may come from anybody. So the receiver always
validates it, and its marks (`marks.py`) cannot override the result. Validation may change a value (`differences.py`), and each
side raises `InvalidPayload` for what it can see:

    side        finding                                                         from the level
    sender      an object's own class does not read its plain data back
    receiver    a field is given by its name, and only its alias is read        ALIASES
    receiver    the data has exactly the fields of a subclass or union member   CLASSES
    receiver    the object's class would not read it back                       CHANGES
    receiver    a model drops a field, or a date or `Decimal` is misread        DROPS

The level depends on who may have sent the data (`Refuses`).
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import IntEnum
from sys import float_info
from typing import Any

from ...base.formats.validation import validated
from ...errors import InvalidPayload
from .. import codec
from ..marks import with_unset
from . import record_fit
from .differences import (
    Difference,
    adapter_of,
    declared_classes,
    differences,
    has_fields,
    parts_of,
)
from .marked_values import with_marks

WARNINGS_MAX = 1_024  # A process remembers this many warnings, so as to give each once.
# These words in a class's core schema show that it may not read its own plain data back.
_NOT_FLAT = (
    "'function",
    "union'",
    "_alias'",
    "'post_init': '",
    "'post_init': True",
    "'init': False",
    "'definition-ref'",
)
_TAG = "declare its class in a union, and give each member a `Literal` field of its own"
_BY_NAME = "set `validate_by_name=True` in the class's config"

_log = logging.getLogger("aip.agent")


class Refuses(IntEnum):
    ALIASES = 0  # Data that was never an object, such as a webhook's or a model's answer.
    CLASSES = 1  # An event, whose sender has checked its objects, if it had any.
    CHANGES = 2  # A result. Its sender has acted already, and so has refused nothing.
    DROPS = 3  # A capability's arguments.


def check_sent(value: Any) -> None:
    """Raise `InvalidPayload` for an application's model or dataclass that its class would read back as another value."""
    with suppress(RecursionError):  # The encoder refuses a value that contains itself.
        for change, cure in _changes_in_transit(value):
            raise InvalidPayload(change, hint=f"{cure}; or send a dict")


def _changes_in_transit(value: Any) -> Iterator[tuple[str, str]]:
    if not has_fields(kind := type(value)):
        for part in value if isinstance(value, set | frozenset) else (parts_of(value) or {}).values():
            if codec.has_objects(part):
                yield from _changes_in_transit(part)
    elif record_fit.is_authors_class(kind) and not _is_flat(kind):
        # The encoder refuses what cannot be sent, and the receiver refuses what does not validate.
        with suppress(Exception):
            validate = functools.partial(adapter_of(kind).validate_python, by_name=True)
            _, read = with_marks(codec.decode_exact(codec.encode_exact(value)), validate, kind)
            yield from _described(value, read)


@record_fit.cached_for_class
def _is_flat(kind: type) -> bool:
    """Return whether a class has no validators, serializers, aliases, unions or nested objects, and so needs no check."""
    try:
        schema = repr(adapter_of(kind).core_schema)
    except Exception:  # noqa: BLE001 - pydantic's schema errors have no common base class
        return True  # No receiver can declare this class.
    return schema.count("'cls':") == 1 and not any(word in schema for word in _NOT_FLAT)


def changes_of(written: Any, read: Any) -> Iterator[Difference]:
    """Yield the differences that a message does not have by design.

    A message has no private or excluded fields. A zone without a name becomes an offset, and an object in a field without a
    type becomes a map.
    """
    for found in differences(written, read):
        is_untyped = type(found.read) in (dict, list) and type(found.written) is not type(found.read)
        is_equal = not found.is_other_class and _is_equal(found.written, found.read)
        if not (is_untyped or is_equal or any(map(_is_withheld, found.owners, found.path, strict=False))):
            yield found


def _is_equal(written: Any, read: Any) -> bool:
    if isinstance(written, datetime) and isinstance(read, datetime) and written.tzinfo and read.tzinfo:
        return written.timestamp() == read.timestamp()  # `==` is false in the hour that a zone repeats.
    return bool(written == read)


def _is_withheld(owner: Any, key: Any) -> bool:
    field = getattr(type(owner), "__pydantic_fields__", {}).get(key)
    return key in getattr(type(owner), "__private_attributes__", ()) or bool(field and field.exclude)


def warn_of_changes(written: Any, read: Any) -> None:
    for change, cure in _described(written, read):
        _warn(f"{change}: {cure}")


def _described(written: Any, read: Any) -> Iterator[tuple[str, str]]:
    for found in changes_of(written, read):
        cure = (
            _TAG
            if type(found.written) is not type(found.read)
            else "make its validator idempotent and its serializer exact"
        )
        yield f"{found.place} is sent as plain data, which its class reads back {found.change}", cure


class Receiver:
    """Checks the objects that were validated from a message against its plain data.

    `annotation` is their declared type. Reading is faster if it is known to have no validators.
    """

    def __init__(self, annotation: Any, has_validators: bool = True) -> None:
        self._annotation, self._has_validators = annotation, has_validators
        classes = {
            kind: others
            for kind, others in declared_classes(annotation).items()
            if has_fields(kind) and record_fit.is_authors_class(kind)
        }
        self._others = {kind: others for kind, others in classes.items() if others}
        self._aliased = {kind: names for kind in classes if (names := _aliased_fields(kind))}
        self.has_checks = bool(self._others or self._aliased)

    def read(
        self, sent: Any, validate: Callable[[Any], Any], what: str, refuses: Refuses, *, by_name: bool = False
    ) -> Any:
        """Return the value that `validate` makes of a result of `codec.decode_exact`. Raises `InvalidPayload`."""
        plain, value = with_marks(sent, validate, self._annotation, self._has_validators)
        self.check(plain, value, what, refuses, by_name=by_name)
        for change, cure in _changes_in_transit(value) if refuses >= Refuses.CHANGES else ():
            raise InvalidPayload(f"{what}: {change}", hint=cure)
        return value

    def check(
        self, plain: Any, value: Any, what: str, refuses: Refuses = Refuses.ALIASES, *, by_name: bool = False
    ) -> None:
        """Raise `InvalidPayload` if `value` has ignored a field of `plain`. With `by_name`, it was validated by names too."""
        is_strict = refuses is Refuses.DROPS
        if is_strict and type(plain) in (str, float):
            _check_scalar(plain, value, what)
        if not (self.has_checks or is_strict) or type(plain) not in (dict, list):
            return
        kind, parts = type(value), parts_of(value) or {}
        given = parts_of(plain) or {}
        if getattr(kind, "__pydantic_root_model__", False):
            given = {"root": plain}
        elif has_fields(kind) and type(plain) is dict:
            self._check_class(plain, kind, what, refuses)
            for name, keys in self._aliased.get(kind, {}).items():
                if (key := next((key for key in keys if key in plain), None)) is not None:
                    given[name] = plain[key]
                elif not by_name and name in plain and _is_ignored(plain[name], value, name):
                    raise InvalidPayload(
                        f"{what}: the field `{name}` of {kind.__name__} is read only under its alias `{keys[0]}`",
                        hint=f"{_BY_NAME}, or send the field under its alias",
                    )
        for key in parts.keys() & given.keys():
            if type(part := given[key]) in (dict, list) or type(part) is not type(parts[key]):
                self.check(given[key], parts[key], what, refuses, by_name=by_name)

    def _check_class(self, plain: Mapping[Any, Any], kind: type, what: str, refuses: Refuses) -> None:
        for other in self._others.get(kind, ()) if refuses >= Refuses.CLASSES else ():
            if plain.keys() == _written_names(other) and _fits(other, plain):
                raise InvalidPayload(
                    f"{what}: a value is read as {kind.__name__}, but may have been sent as {other.__name__}",
                    hint=_TAG,
                )
        known = _kept_keys(kind) if refuses is Refuses.DROPS else None
        if known and (dropped := sorted(map(str, plain.keys() - known))):
            raise InvalidPayload(
                f"{what}: {kind.__name__} has no field `{dropped[0][:80]}`",
                hint=f'its fields are {", ".join(record_fit.fields_of(kind))}; to drop others, give it extra="ignore"',
            )


def _check_scalar(plain: str | float, value: Any, what: str) -> None:
    if isinstance(plain, str) and isinstance(value, date) and plain.isdigit():
        raise InvalidPayload(
            f"{what}: the text {plain!r:.40} is no date", hint="write YYYY-MM-DD, or a Unix time as a number"
        )
    if (
        isinstance(plain, float)
        and isinstance(value, Decimal)
        and float(f"{plain:.{float_info.dig}g}") != plain
    ):
        raise InvalidPayload(
            f"{what}: the number {plain} may have been rounded", hint="send a Decimal as text"
        )


def _fits(kind: type, plain: Any) -> bool:
    with suppress(Exception):  # The class's validators may raise anything.
        return adapter_of(kind).validate_python(plain, by_name=True) is not None
    return False


@record_fit.cached_for_class
def _kept_keys(kind: Any) -> set[Any]:
    """Return the keys of an author's class's plain data, or none if the class states what becomes of other keys."""
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    if config.get("extra") or not record_fit.is_authors_class(kind):
        return set()
    aliases = (key for keys in _aliased_fields(kind).values() for key in keys)
    return {*record_fit.fields_of(kind), *_written_names(kind), *aliases}


def _is_ignored(plain: Any, owner: Any, name: str) -> bool:
    """Return whether a field has got its default, although it was given as another value."""
    with suppress(InvalidPayload):
        is_set = name in getattr(owner, "model_fields_set", ())
        return not is_set and plain != codec.decode(codec.encode(getattr(owner, name, None)))
    return False


@record_fit.cached_for_class
def _written_names(kind: type) -> set[str]:
    excluded = {name for name, field in getattr(kind, "__pydantic_fields__", {}).items() if field.exclude}
    return {*record_fit.fields_of(kind), *getattr(kind, "model_computed_fields", ())} - excluded


def _aliased_fields(kind: Any) -> dict[str, list[Any]]:
    """Return the keys under which each field that has an alias is read. Of an alias that is a path, this is its first key."""
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    is_by_name = config.get("validate_by_name") or config.get("populate_by_name")
    aliased = {}
    for name, field in getattr(kind, "__pydantic_fields__", {}).items():
        if (alias := field.validation_alias) is not None and config.get("validate_by_alias", True):
            keys = [getattr(choice, "path", [choice])[0] for choice in getattr(alias, "choices", [alias])]
            aliased[name] = [*keys, name] if is_by_name else keys
    return aliased


def received(annotation: Any, plain: Any, what: str, refuses: Refuses = Refuses.CLASSES) -> Any:
    """Validate plain data that no policy rule reads by its aliases, such as an event's. Raises `InvalidPayload`."""
    from pydantic import TypeAdapter

    adapter = TypeAdapter(annotation)
    return Receiver(annotation).read(
        plain,
        lambda data: validated(adapter, data, what, by_name=True),
        what,
        refuses,
        by_name=True,
    )


def answered(annotation: Any, reply: Any, with_defaults: Any) -> Any:
    """Validate the reply to a question, which `with_defaults` has with the form's defaults. Raises `InvalidPayload`."""
    from pydantic import TypeAdapter

    if isinstance(reply, dict) and isinstance(annotation, type):
        for name, keys in _aliased_fields(annotation).items():
            is_default = keys[0] not in reply and keys[0] in with_defaults
            if is_default and name in reply and reply[name] != with_defaults[keys[0]]:
                raise InvalidPayload(f"the answer: give the field `{name}` as `{keys[0]}`")
    if isinstance(reply, dict):
        unset = [*(with_defaults.keys() - reply.keys()), *getattr(reply, "unset", ())]
        with_defaults = with_unset(with_defaults | reply, unset)
    adapter = TypeAdapter(annotation)
    return with_marks(with_defaults, lambda data: validated(adapter, data, "the answer"), annotation)[1]


@functools.lru_cache(WARNINGS_MAX)
def _warn(text: str) -> None:
    _log.warning("%s", text)
