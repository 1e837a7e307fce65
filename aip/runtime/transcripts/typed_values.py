"""Encodes the results and exceptions of steps as message values, preserving their Python types (semantics W14).

    Decimal("12")          {"$type": "decimal:Decimal", "value": "12"}
    Order(usd=3)           {"$type": "shop:Order", "value": {"usd": 3}, …}

A result made of JSON types and bytes is stored unchanged. Any other result becomes the map `{b"typed": TREE}`, whose key cannot
occur in external JSON. Only the process that runs the agent's code unpacks it. Models and dataclasses are not validated again,
but `record_fit.py` checks that they still fit their classes.
"""

from __future__ import annotations

import builtins
import contextlib
import dataclasses
import importlib
import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta, timezone
from enum import Enum
from types import FrameType, MemberDescriptorType
from typing import Any, cast

import msgspec

from ...errors import AIPError, InvalidPayload
from ...file import File
from ...migrations.class_paths import current
from ...redaction import redacted
from .. import codec
from ..agent_error import OWN_ATTRIBUTES, remove_secrets
from . import record_fit
from .transcript import StepsDiverged

TYPED, TYPE = b"typed", "$type"
# The keys of a record that pairs a result (`VALUE`) with the fingerprint of the function that made it (`turn_keys.py`).
BY, VALUE = b"by", b"value"
# The record of a result from a loop also has this key. Its value holds digests of the current loop item and of the variables of
# the step's function.
ITEM = b"item"
ATTRIBUTE_BYTES_MAX = 64 * 2**10  # The size limit of one recorded attribute of an exception.
CAUSES_MAX = 4  # How many links of an exception's chain of `__cause__` are recorded.

IsPlain = Callable[[type], bool]  # Selects further classes whose objects are recorded by their attributes.
FindClass = Callable[[str], type]

_PLAIN = frozenset({type(None), bool, int, float, str, bytes})
_SEQUENCES = (tuple, set, frozenset, deque)
_MAPS = (dict, OrderedDict, Counter, defaultdict)
_TEXT_MODULES = codec.WRITTEN_AS_TEXT | {"decimal", "fractions", "uuid", "pathlib", "pathlib._local"}
FACTORIES = (list, dict, set, int, float, str)
_RESPONSE = ("status_code", "status", "reason", "reason_phrase", "text")
RECORDED_MODULES: dict[str, str] = {}  # An application's `__main__` is recorded under the name of its file.
_HINT = "return JSON-like values, bytes, dates, Decimals, enums, dataclasses or pydantic models"


def pack(value: Any, is_plain: IsPlain | None = None) -> Any:
    """Convert a result to its recorded form. Raise `InvalidPayload` if it could not be restored exactly."""
    try:
        return value if _is_plain(value) else {TYPED: _tree(value, is_plain)}
    except RecursionError:
        raise InvalidPayload("cannot be recorded: nested too deep, or contains itself", hint=_HINT) from None
    except InvalidPayload as error:
        field = codec.field_at_fault(value, lambda part: _tree(part, is_plain))
        raise InvalidPayload(error.message + field, hint=error.hint) from None


def tree_of(packed: Any) -> Any:
    """Return the typed tree of a packed result; None for a plain result."""
    return packed.get(TYPED) if type(packed) is dict else None


def unpack(packed: Any, is_plain: IsPlain | None = None, find: FindClass | None = None) -> Any:
    """Restore the result that was passed to `pack`. Raise `StepsDiverged` if one of its classes is gone or no longer fits.

    `find` replaces `class_named`.
    """
    if type(packed) is dict and BY in packed:
        return packed[VALUE]
    tree = tree_of(packed)
    try:
        return packed if tree is None else _value(tree, is_plain, find)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        raise StepsDiverged(f"a recorded value does not fit this code: {error}") from None


def without_types(tree: Any) -> Any:
    """Strip the type information from a tree, for display."""
    if isinstance(tree, list):
        return [without_types(item) for item in tree]
    if not isinstance(tree, dict):
        return tree
    return (
        without_types(tree.get("value")) if TYPE in tree else {k: without_types(v) for k, v in tree.items()}
    )


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        return all(type(key) is str and _is_plain(item) for key, item in value.items())
    return all(map(_is_plain, value)) if type(value) is list else type(value) in _PLAIN


def _tree(value: Any, is_plain: IsPlain | None) -> Any:
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind.__module__ == codec.FROZEN_DATES:
        return _tree(codec.thawed(value), is_plain)
    # This is the `text` of LangChain's messages.
    if kind.__name__ == "TextAccessor" and isinstance(value, str):
        return str.__str__(value)
    if kind is list:
        return [_tree(item, is_plain) for item in value]
    if kind is dict and all(type(key) is str and key != TYPE for key in value):
        return {key: _tree(item, is_plain) for key, item in value.items()}
    is_object = is_plain is not None and is_plain(kind) and field_names(kind) is None
    content, more = (attributes_of(value), None) if is_object else _content(value)
    extra = {"more": _tree(more, is_plain)} if more else {}
    if isinstance(value, Enum):
        extra["member"] = record_fit.member_mark(value)
    elif record_fit.is_authors_class(kind):
        if isinstance(value, tuple):
            extra["names"] = list(value._fields)  # type: ignore[attr-defined]
        fields = dict(zip(extra["names"], content, strict=True)) if "names" in extra else content
        extra["loose"] = record_fit.loose_names(kind, fields)
    return {TYPE: _name(kind), "value": _tree(content, is_plain), **extra}


@record_fit.cached_for_class
def slots_of(kind: type) -> dict[str, MemberDescriptorType]:
    members = (pair for base in kind.__mro__ if "__slots__" in vars(base) for pair in vars(base).items())
    return {name: slot for name, slot in members if type(slot) is MemberDescriptorType and name[:2] != "__"}


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes in an object's slots and `__dict__`, without invoking `__getattr__`."""
    attributes = {}
    for name, slot in slots_of(type(value)).items():
        with contextlib.suppress(AttributeError):
            attributes[name] = slot.__get__(value)
    with contextlib.suppress(AttributeError):
        attributes |= object.__getattribute__(value, "__dict__")
    return attributes


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an attribute without running `__setattr__` or a property."""
    if slot := slots_of(type(owner)).get(name):
        slot.__set__(owner, value)
    else:
        vars(owner)[name] = value


def _content(value: Any) -> tuple[Any, Any]:
    """Return the content of an object, and the extra data that `_made` needs to rebuild it."""
    kind = type(value)
    more: Any = None
    if isinstance(value, Enum):
        content = value.value
    # The classes are not compared, because freezegun replaces them in this module too.
    elif kind.__module__ == "datetime" and isinstance(value, (datetime, time)):
        content, more = value.isoformat(), [_zone(value), value.fold]
    elif (kind.__module__ == "datetime" and isinstance(value, date)) or kind.__module__ in _TEXT_MODULES:
        content = str(value)
    elif kind is timedelta:
        content = [value.days, value.seconds, value.microseconds]
    elif kind in (bytearray, memoryview):
        content = bytes(value)
    elif kind is File:  # A file that is only a link has no bytes.
        content = attributes_of(value)
    elif kind in _SEQUENCES or (isinstance(value, tuple) and hasattr(kind, "_make")):
        content, more = list(value), value.maxlen if kind is deque else None
    elif kind in _MAPS and (factory := getattr(value, "default_factory", None)) in (None, *FACTORIES):
        content, more = [list(pair) for pair in value.items()], factory and factory.__name__
    elif hasattr(kind, "model_construct"):
        fields = {name: item for name, item in vars(value).items() if name in kind.model_fields}
        content = fields | (value.model_extra or {}) | fields
        more = [sorted(value.model_fields_set), _recordable(value.__pydantic_private__ or {})]
    elif (names := field_names(kind)) is not None:
        others = {name: item for name, item in getattr(value, "__dict__", {}).items() if name not in names}
        content = {name: getattr(value, name) for name in names if hasattr(value, name)} | _recordable(others)
    else:
        name = f"{kind.__module__}.{kind.__qualname__}"
        raise InvalidPayload(
            f"cannot be recorded: {name} is not a supported type", hint=codec.hint_for(name, _HINT)
        )
    return content, more


def field_names(kind: type) -> list[str] | None:
    """Return the field names of a dataclass, or of an attrs or msgspec class; None for other classes."""
    if issubclass(kind, msgspec.Struct):
        return list(kind.__struct_fields__)
    fields = (
        dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else getattr(kind, "__attrs_attrs__", None)
    )
    return None if fields is None else [field.name for field in fields]


def _zone(value: datetime | time) -> dict[str, str]:
    zone = value.tzinfo
    if zone is None:
        return {}
    if key := getattr(zone, "key", None):
        return {"key": key}
    # A pytz time has a fixed offset, so it can be recorded.
    if zone.utcoffset(None) is None and not hasattr(zone, "localize"):
        raise InvalidPayload(
            f"cannot be recorded: the time zone {zone!r} is not supported", hint="use zoneinfo.ZoneInfo"
        )
    return {"name": value.tzname() or ""}


def _value(tree: Any, is_plain: IsPlain | None, find: FindClass | None) -> Any:
    if type(tree) is list:
        return [_value(item, is_plain, find) for item in tree]
    if type(tree) is not dict:
        return tree
    if TYPE not in tree:
        return {key: _value(item, is_plain, find) for key, item in tree.items()}
    kind = (find or class_named)(tree[TYPE])
    content = _value(tree["value"], is_plain, find)
    if issubclass(kind, Enum):
        return record_fit.member_of(kind, content, tree.get("member"))
    if "names" in tree:
        content = dict(zip(tree["names"], content, strict=True))
    if type(content) is dict:
        content = record_fit.fitted(kind, content, tree.get("loose"))
    if is_plain is None or not is_plain(kind):
        return _made(kind, content, _value(tree.get("more"), is_plain, find))
    instance: Any = kind.__new__(kind)
    for name, item in content.items():
        set_attribute(instance, name, item)
    return instance


def _made(kind: Any, content: Any, more: Any) -> Any:
    if kind in (datetime, time):
        value = _in_zone(kind.fromisoformat(content), more[0]).replace(fold=more[1])
    elif kind is date:
        value = date.fromisoformat(content)
    elif kind is timedelta:
        value = timedelta(*content)
    elif kind is deque:
        value = deque(content, more)
    elif kind in _MAPS:
        value = (
            kind(more and getattr(builtins, more), content) if kind is defaultdict else kind(dict(content))
        )
    elif issubclass(kind, bytearray | memoryview) or kind in _SEQUENCES or kind.__module__ in _TEXT_MODULES:
        value = kind(content)
    elif issubclass(kind, tuple):
        value = kind(
            *([content[name] for name in record_fit.fields_of(kind)] if type(content) is dict else content)
        )
    elif hasattr(kind, "model_construct"):
        # `more` is empty if the class was not yet a pydantic model when recorded.
        more = more or [list(content), {}]
        gone = sorted(more[1].keys() - kind.__private_attributes__.keys())
        if gone and kind.__private_attributes__.keys() - more[1].keys() and record_fit.is_authors_class(kind):
            # Since the recording, the class has lost one private attribute and gained another. That is probably a rename, so
            # stop rather than lose the recorded value.
            raise record_fit.missing_field(kind, gone[0])
        containers = content.items() if kind.__pydantic_post_init__ else ()
        copies = {name: item.copy() for name, item in containers if type(item) in (list, dict, set)}
        value = kind.model_construct(_fields_set=set(more[0]), **content)
        content |= {name: item for name, item in copies.items() if item != content[name]}
        # Set the fields again: `model_construct` takes a field's name for another field's alias, and runs `model_post_init`.
        fields = record_fit.fields_of(kind)
        vars(value).update({name: item for name, item in content.items() if name in fields})
        if value.__pydantic_extra__ is not None:
            extra = {name: item for name, item in content.items() if name not in fields}
            object.__setattr__(value, "__pydantic_extra__", extra)
        # Restore the set of assigned fields, since OpenAI's models would mark all fields as set.
        object.__setattr__(value, "__pydantic_fields_set__", set(more[0]))
        for name, item in more[1].items():
            setattr(value, name, item)
    elif issubclass(kind, msgspec.Struct):
        value = kind(**content)
    elif kind is File or field_names(kind) is not None:
        value = object.__new__(kind)
        for name, item in content.items():
            object.__setattr__(value, name, item)
    else:
        raise TypeError(f"{_name(kind)} is not a class whose values can be recorded")
    return value


def _in_zone(value: Any, zone: Mapping[str, str]) -> Any:
    if "key" in zone:
        from zoneinfo import ZoneInfo

        return value.replace(tzinfo=ZoneInfo(zone["key"]))
    is_named = zone.get("name") and zone["name"] != value.tzname()
    return value.replace(tzinfo=timezone(value.utcoffset(), zone["name"])) if is_named else value


def _name(kind: type) -> str:
    return f"{RECORDED_MODULES.get(kind.__module__, kind.__module__)}:{kind.__qualname__}"


def class_named(name: str) -> type:
    """Find a class by name: in its module, among the locals of calling functions, or among the classes created at run time."""
    module, _, path = current(name).partition(":")
    with contextlib.suppress(ImportError, AttributeError):
        target: Any = importlib.import_module(module)
        for part in path.split("."):
            target = getattr(target, part)
        if isinstance(target, type):
            return target
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        for local in list(frame.f_locals.values()):
            if isinstance(local, type) and _name(local) == name:
                return local
        frame = frame.f_back
    waiting: list[type] = [object]
    while waiting:
        kind = waiting.pop()
        if kind.__qualname__ == path and _name(kind) == name:
            return kind
        waiting += type.__subclasses__(kind)
    raise StepsDiverged(
        f"a recorded value does not fit this code: the class {name} is gone",
        hint=f"keep the name {path} in {module} until this work has ended, if only as an alias; {record_fit.CONTINUE}",
    )


# Exceptions -------------------------------------------------------------------------------------------------------------


class RecordedResponse:
    """The HTTP response of a replayed exception. Its request is not recorded, since that contains the credentials."""

    def __init__(self, parts: dict[str, Any]) -> None:
        from email.message import Message  # `Message` serves as a case-insensitive map.

        self.text, self.headers = "", Message()
        for name, value in parts.pop("headers").items():
            self.headers[name] = value
        vars(self).update(parts)

    def json(self) -> Any:
        return json.loads(self.text)


def pack_error(error: BaseException, causes_max: int = CAUSES_MAX) -> bytes:
    """Encode the class, the arguments and the recordable attributes of an exception, and those of its `__cause__`.

    Resolved secrets are removed, also from the exception itself.
    """
    remove_secrets(error)
    attributes, args = attributes_of(error), list(error.args)
    if isinstance(error, OSError) and error.filename:
        attributes["filename"] = error.filename
    # An object that is recorded as its text, such as a URL, may still have a secret, and is then left out.
    recorded = {
        name: value
        for name, value in _recordable(attributes).items()
        if name.startswith(OWN_ATTRIBUTES) or redacted(packed := pack(value)) is packed
    }
    record: dict[str, Any] = {"class": _name(type(error)), "attributes": pack(recorded)}
    if (loose := record_fit.loose_names(type(error), recorded)) is not None:
        record["loose"] = loose
    if isinstance(error, BaseExceptionGroup):
        args, record["group"] = [error.message], [pack_error(inner) for inner in error.exceptions]
    elif hasattr(error, "from_exception_data"):
        invalid: Any = error  # The error is pydantic's ValidationError.
        problems = invalid.json(include_url=False, include_context=False)
        args, record["problems"] = [invalid.title], redacted(problems)
    record["args"] = pack(
        [arg if _recordable({"": arg}) else redacted(ascii(arg))[:ATTRIBUTE_BYTES_MAX] for arg in args]
    )
    if isinstance(headers := getattr(response := attributes.get("response"), "headers", None), Mapping):
        parts: dict[str, Any] = {}
        for name in _RESPONSE:
            # Each HTTP library has only some of these attributes, and the body may be unread.
            with contextlib.suppress(Exception):
                parts[name] = getattr(response, name)
        safe_headers = {
            str(name): str(value) for name, value in headers.items() if "cookie" not in name.lower()
        }
        record["response"] = redacted(_recordable(parts) | {"headers": safe_headers})
    if causes_max and error.__cause__ is not None:
        record |= _recordable({"cause": pack_error(error.__cause__, causes_max - 1)})
    return msgspec.msgpack.encode(record)


def unpack_error(data: bytes) -> Exception:
    """Restore the exception that was passed to `pack_error`, without running its `__init__`. Raises `StepsDiverged`."""
    record = codec.decode(data)
    try:
        kind: Any = class_named(record["class"])
        error = _error(kind, unpack(record["args"]), record)
        for name, value in record_fit.fitted(kind, unpack(record["attributes"]), record.get("loose")).items():
            object.__setattr__(error, name, value)
    except (AttributeError, LookupError, TypeError, ValueError) as failure:
        raise StepsDiverged(f"a recorded exception does not fit this code: {failure}") from None
    if "response" in record:
        set_attribute(error, "response", RecordedResponse(record["response"]))
    if "cause" in record:
        # Most causes are never read, so one whose class no longer fits does not stop the work.
        with contextlib.suppress(AIPError):
            error.__cause__ = unpack_error(record["cause"])
    return error


def _error(kind: Any, args: list[Any], record: Mapping[str, Any]) -> Exception:
    if "problems" in record:
        from pydantic_core import PydanticCustomError

        problems = [
            {
                "type": PydanticCustomError(problem["type"], problem["msg"]),
                "loc": tuple(problem["loc"]),
                "input": problem["input"],
            }
            for problem in json.loads(record["problems"])
        ]
        return cast(Exception, kind.from_exception_data(*args, problems))
    if "group" in record:
        args.append([unpack_error(inner) for inner in record["group"]])
    base: Any = next((cls for cls in kind.__mro__ if cls.__module__ == "builtins"), object)
    if not issubclass(base, Exception):
        raise TypeError(f"{_name(kind)} is not an exception class")
    try:
        error = base.__new__(kind, *args)
    except TypeError:  # The class comes from an extension module, or has two built-in bases.
        error = kind.__new__(kind, *args)
    base.__init__(error, *args)
    return cast(Exception, error)


def error_named(error: AIPError) -> Exception:
    """Rebuild an exception from an old record that has only its class name and arguments; return `error` if that fails."""
    module, _, name = str(error.details.get("type")).rpartition(".")
    if error.details.keys() != {"type", "args"} or not hasattr(sys.modules.get(module), name):
        return error
    try:
        return _error(getattr(sys.modules[module], name), list(error.details["args"]), {})
    except AttributeError, TypeError:
        return error


def _recordable(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the attributes that can be recorded, omitting connections, locks and large values."""
    recordable = {}
    for name, value in attributes.items():
        with contextlib.suppress(InvalidPayload):
            if len(codec.encode(pack(value))) <= ATTRIBUTE_BYTES_MAX:
                recordable[name] = value
    return recordable
