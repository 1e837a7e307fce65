"""Serializes a graph's state in LangGraph's format, and keeps types that LangGraph's own serializer changes.

That serializer turns a tuple into a list, and a `Counter` or `OrderedDict` into a dict. It drops the `maxlen` of a deque, and
gives a time with a `ZoneInfo` a fixed offset. But its format can name a constructor for each of these. A reader that does not
allow a constructor takes its argument instead, so an earlier release of AIP reads a tuple as the list that it always got.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import Counter, OrderedDict, deque
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

from langgraph.checkpoint.serde import jsonplus
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer, _create_msgpack_ext_hook
from pydantic import BaseModel

# The constructors that a reader must allow besides LangGraph's safe types.
CONTAINERS = frozenset({("builtins", "tuple"), ("collections", "Counter"), ("collections", "OrderedDict")})
_DATETIME_FIELDS = ("year", "month", "day", "hour", "minute", "second", "microsecond", "tzinfo", "fold")


class _EveryClass(set[tuple[str, ...]]):
    def __contains__(self, _: object) -> bool:
        return True


class ExactSerializer(JsonPlusSerializer):
    @classmethod
    def in_memory(cls) -> ExactSerializer:
        """Return a serializer that allows every class, for data that never leaves this process."""
        return cls(__unpack_ext_hook__=_create_msgpack_ext_hook(_EveryClass()))

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        return super().dumps_typed(self._exact(obj))

    def _exact(self, value: Any) -> Any:
        """Return a copy of `value` in which each part that would change is already encoded."""
        kind = type(value)
        if kind.__module__.startswith(("langchain_core.", "langgraph.")):
            return value
        if kind is list:
            return [*map(self._exact, value)]
        if kind is dict:
            return {key: self._exact(part) for key, part in value.items()}
        if kind in (tuple, set, frozenset):
            return self._call(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, kind, list(value))
        if kind in (Counter, OrderedDict):
            return self._call(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, kind, dict(value))
        if kind is deque:
            return self._call(jsonplus.EXT_CONSTRUCTOR_POS_ARGS, kind, [list(value), value.maxlen])
        if kind is datetime and isinstance(value.tzinfo, ZoneInfo):
            fields = {name: getattr(value, name) for name in _DATETIME_FIELDS}
            return self._call(jsonplus.EXT_CONSTRUCTOR_KW_ARGS, kind, fields)
        if isinstance(value, BaseModel):
            return self._call(jsonplus.EXT_PYDANTIC_V2, kind, value.model_dump())
        if isinstance(value, tuple) and hasattr(kind, "_asdict"):
            return tuple.__new__(kind, map(self._exact, value))
        if dataclasses.is_dataclass(kind):
            value = copy.copy(value)
            for field in dataclasses.fields(kind):
                object.__setattr__(value, field.name, self._exact(getattr(value, field.name)))
        return value

    def _call(self, code: int, kind: type, arguments: Any) -> Any:
        encoded = self.dumps_typed([kind.__module__, kind.__name__, arguments])[1]
        return jsonplus.ormsgpack.Ext(code, encoded)  # type: ignore[attr-defined]
