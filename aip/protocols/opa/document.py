"""Reads, writes and patches the `data` document by path, like OPA's storage. Writes return a new document.

A path is the part of the URL after `/v1/data`. In a patch it may go through lists, where `-` means after the last item. Writing
creates missing parent objects, and never goes through a non-object. Patches support OPA's subset of RFC 6902 (add, remove,
replace), and a request applies all of them or none.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from .errors import CONFLICT, Rejected, invalid, not_found

DEPTH_MAX = 64  # The same limit as for payloads; deeper JSON can crash recursive parsers.
PATCHES_MAX = 1_000
DataPath = tuple[str, ...]
_INDEX = re.compile(r"(?:0|[1-9]\d{0,8})\Z")


class Missing:
    """The type of `MISSING`, which stands for a path without a value."""


MISSING = Missing()


def get(document: Any, path: DataPath) -> Any:
    """Return the value at the path, or `MISSING`."""
    for part in path:
        if isinstance(document, Mapping) and part in document:
            document = document[part]
        elif isinstance(document, list) and _INDEX.match(part) and int(part) < len(document):
            document = document[int(part)]
        else:
            return MISSING
    return document


def put(document: Mapping[str, Any], path: DataPath, value: Any) -> dict[str, Any]:
    """Return the document with `value` at the path, creating any missing parent objects."""
    if not path:
        if not isinstance(value, dict):
            raise invalid("invalid value: the root of `data` must be an object")
        return value
    head, rest = path[0], path[1:]
    inner = document.get(head, {})
    if rest and not isinstance(inner, dict):
        raise Rejected(404, CONFLICT, f"storage_write_conflict_error: {head} is not an object")
    return {**document, head: put(inner, rest, value) if rest else value}


def remove(document: Mapping[str, Any], path: DataPath) -> dict[str, Any]:
    """Return the document without the value at the path."""
    if not path:
        return {}
    if get(document, path) is MISSING:
        raise not_found("document does not exist")
    changed = _patched(document, path, "remove", None)
    assert isinstance(changed, dict)
    return changed


def patch(document: Mapping[str, Any], base: DataPath, patches: Any) -> dict[str, Any]:
    """Return the document with all patches applied, relative to `base`."""
    if not isinstance(patches, list) or len(patches) > PATCHES_MAX:
        raise invalid(f"invalid patch: it must be a list of at most {PATCHES_MAX} operations")
    changed: Any = document
    for entry in patches:
        operation, path, value = _operation(entry)
        changed = _patched(changed, (*base, *path), operation, value)
    if not isinstance(changed, dict):
        raise invalid("invalid patch: the root of `data` must stay an object")
    return changed


def _operation(entry: Any) -> tuple[str, DataPath, Any]:
    if not isinstance(entry, dict) or not isinstance(entry.get("path"), str):
        raise invalid("a patch operation must be an object with op, path and, except for remove, value")
    operation = entry.get("op")
    if operation not in ("add", "remove", "replace"):
        raise invalid(f"patch operation {operation!r} is none of add, remove, replace")
    if operation != "remove" and "value" not in entry:
        raise invalid(f"patch operation {operation} has no value")
    text = entry["path"].strip("/")
    parts = text.split("/") if text else []
    return operation, tuple(part.replace("~1", "/").replace("~0", "~") for part in parts), entry.get("value")


def _patched(document: Any, path: DataPath, operation: str, value: Any) -> Any:
    if not path:
        return {} if operation == "remove" else value
    head, rest = path[0], path[1:]
    if isinstance(document, Mapping):
        if (rest or operation != "add") and head not in document:
            raise not_found("document does not exist")
        if rest:
            return {**document, head: _patched(document[head], rest, operation, value)}
        members = {key: item for key, item in document.items() if key != head or operation != "remove"}
        return members if operation == "remove" else {**members, head: value}
    if isinstance(document, list):
        return _patched_list(document, head, rest, operation, value)
    raise not_found("document does not exist")


def _patched_list(items: Sequence[Any], head: str, rest: DataPath, operation: str, value: Any) -> list[Any]:
    if head == "-" and not rest and operation == "add":
        return [*items, value]
    if not _INDEX.match(head):
        raise invalid(f"{head!r} is not a valid list index")
    index = int(head)
    last = len(items) if operation == "add" and not rest else len(items) - 1
    if index > last:
        raise not_found("array index out of range")
    if rest:
        return [*items[:index], _patched(items[index], rest, operation, value), *items[index + 1 :]]
    behind = items[index if operation == "add" else index + 1 :]
    return [*items[:index], *([] if operation == "remove" else [value]), *behind]


def too_deep(value: Any, left: int = DEPTH_MAX) -> bool:
    if not isinstance(value, dict | list):
        return False
    inner = value.values() if isinstance(value, dict) else value
    return left == 0 or any(too_deep(item, left - 1) for item in inner)
