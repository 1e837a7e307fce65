"""Converts between A2A's message and artifact parts and AIP's parts (docs/guides/tools.md). Does no I/O.

    AIP                                              A2A
    {"type": "text", "text"}                         text
    {"type": "data", "data"}                         data
    {"type": "image" | "audio", "mime", "data"}      raw, with its media type
    {"type": "blob", "uri", "mime", "data"}          raw, with a file name, which is the end of the URI
    {"type": "resource", "uri", "mime", "text"}      text, with a file name
    {"type": "link", "uri", "name", "mime"}          url
    any other answer: a text, bytes, a value         text, raw, data

An A2A part's file name and media type become `name` and `mime` in AIP's text and data parts. Any part may have `metadata`.
Unknown fields of an AIP part are sent as A2A metadata. Integers stay integers (`integers.py`).

Data nested deeper than `LEVELS_MAX` is sent as JSON text. Otherwise protobuf would refuse the whole task.

**Chunks.** An A2A server stores a streamed artifact as one part per chunk. Nothing in the task shows whether an artifact was
streamed. So an artifact's adjacent text parts are joined if they have the same file name and media type. The key `UNCHUNKED` in
the artifact's metadata turns this off. Separate artifacts are never joined, nor are the parts of a message.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any, TypeVar

import msgspec
from a2a.types import Artifact, Part
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from google.protobuf.struct_pb2 import Struct, Value

from ...errors import InvalidPayload
from ...message import is_message
from ...runtime.codec import as_json
from .card import JSON, TEXT
from .integers import protected, restored

OCTETS = "application/octet-stream"
MEDIA = ("image", "audio")
# Protobuf allows 100 nesting levels. Each JSON level uses three, and the task uses a few more.
LEVELS_MAX = 24
ANSWER = "answer"  # The id and name of the artifact that holds the answer of an AIP task.
UNCHUNKED = "aip.unchunked"
# The members that AIP's part formats define.
MEMBERS = ("type", "text", "data", "uri", "name", "mime", "metadata")
V = TypeVar("V", Value, Struct)


def read_part(part: Part) -> dict[str, Any]:
    """Convert an A2A part to the format that agents receive. Raise `InvalidPayload` if it is empty."""
    return _content(part) | ({"metadata": value_of(part.metadata)} if part.metadata.fields else {})


def _content(part: Part) -> dict[str, Any]:
    name, mime = part.filename, part.media_type
    match part.WhichOneof("content"):
        case "text":
            return {"type": "text", "text": part.text, **_described(name, mime, TEXT)}
        case "data":
            return {"type": "data", "data": value_of(part.data), **_described(name, mime, JSON)}
        case "url":
            return {"type": "link", "uri": part.url, "name": name, "mime": mime}
        case "raw":
            kind = mime.partition("/")[0]
            fields = {"mime": mime or OCTETS, "data": base64.b64encode(part.raw).decode()}
            if kind in MEDIA and not name:
                return {"type": kind, **fields}
            return {"type": "blob", "uri": name, **fields} | ({"name": name} if "/" in name else {})
    raise InvalidPayload("a part has no content", hint="give it one of: text, raw, url, data")


def _described(name: str, mime: str, usual: str) -> dict[str, str]:
    return ({"name": name} if name else {}) | ({"mime": mime} if mime not in ("", usual) else {})


def value_of(value: Value | Struct) -> Any:
    """Convert a protobuf value to plain JSON. Raise `InvalidPayload` for NaN and infinite numbers."""
    try:
        return restored(MessageToDict(value))
    except ValueError:
        raise InvalidPayload("data has NaN or an infinite number", hint="send null or a text") from None


def read_message_answer(parts: Sequence[Part]) -> Any:
    """Convert the parts of a reply message to a single text, a single value, or otherwise a list of parts."""
    return _plain([read_part(part) for part in parts if part.WhichOneof("content")])


def read_artifacts(artifacts: Sequence[Artifact]) -> Any:
    """Convert a task's artifacts to a single text, a single value, or otherwise a list of parts with their artifact names."""
    result: list[dict[str, Any]] = []
    for artifact in artifacts:
        parts = [read_part(part) for part in artifact.parts if part.WhichOneof("content")]
        is_named = artifact.name and (artifact.name != ANSWER or len(artifacts) > 1)
        name = {"artifact": artifact.name} if is_named else {}
        result += [part | name for part in (parts if UNCHUNKED in artifact.metadata else _joined(parts))]
    return _plain(result)


def _joined(parts: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Join the text chunks among an artifact's parts. Drop the empty chunks with which servers begin and end a stream."""
    joined: list[dict[str, Any]] = []
    filled = [part for part in parts if part.get("text") != "" or "name" in part] or parts
    for (kind, *_), group in groupby(filled, lambda part: (part["type"], part.get("name"), part.get("mime"))):
        same = list(group)
        joined += [{**same[0], "text": "".join(part["text"] for part in same)}] if kind == "text" else same
    return joined


def _plain(parts: list[dict[str, Any]]) -> Any:
    match parts:
        case [{"type": "text", "text": value} | {"type": "data", "data": value}]:
            return value
    return parts or None


def parts_of(answer: Any) -> list[Part]:
    """Convert an agent's answer, or a piece of it, to A2A parts. None yields no parts."""
    if answer is None:
        return []
    if is_message(answer):
        answer = answer["parts"]
    if isinstance(answer, Sequence) and not isinstance(answer, str | bytes) and answer:
        parts = [_known(part) for part in answer]
        if all(parts):
            return [part for part in parts if part is not None]
    return [_known(answer) or _other(answer)]


def _other(value: Any) -> Part:
    if isinstance(value, str):
        return Part(text=value)
    if isinstance(value, bytes):
        return Part(raw=value, media_type=OCTETS)
    return _data(value)


def _data(value: Any) -> Part:
    plain = as_json(value)
    data = fitted(plain, Value())
    if data is None:
        return Part(text=msgspec.json.encode(plain).decode(), media_type=JSON)
    return Part(data=data)


def fitted(plain: Any, into: V) -> V | None:
    """Convert plain JSON to a protobuf value. Return None if it nests deeper than `LEVELS_MAX`."""
    tagged = protected(plain)
    if _nests_deeper(tagged, LEVELS_MAX):  # In protobuf 5, `ParseDict`'s own limit ignores lists.
        return None
    try:
        return ParseDict(tagged, into)
    except ParseError:
        return None


def _nests_deeper(plain: Any, levels: int) -> bool:
    if not isinstance(plain, dict | list):
        return False
    items = plain.values() if isinstance(plain, dict) else plain
    return levels == 0 or any(_nests_deeper(item, levels - 1) for item in items)


def _known(part: Any) -> Part | None:
    """Convert one of AIP's content dicts (text, data, image, file, link) to an A2A part. Return None for any other value."""
    match part:
        case {"type": "text", "text": str(text)}:
            result = Part(text=text)
        case {"type": "data", "data": data}:
            result = _data(data)
        case {"type": "image" | "audio" | "blob", "data": str() | bytes() as data}:
            if (raw := _bytes(data)) is None:
                return None
            result = Part(raw=raw, media_type=OCTETS, filename=_filename(part))
        case {"type": "resource", "uri": str(), "text": str(text)}:
            result = Part(text=text, filename=_filename(part))
        case {"type": "link", "uri": str(uri)}:
            result = Part(url=uri)
        case _:
            return None
    result.filename = _text(part, "name") or result.filename
    result.media_type = _text(part, "mime") or result.media_type
    if (more := _metadata(part)) and (metadata := fitted(as_json(more), Struct())) is not None:
        result.metadata.CopyFrom(metadata)
    return result


def _metadata(part: Mapping[str, Any]) -> dict[str, Any]:
    others = {name: value for name, value in part.items() if name not in MEMBERS}
    metadata = part.get("metadata") or {}
    return others | (dict(metadata) if isinstance(metadata, Mapping) else {"metadata": metadata})


def _bytes(data: str | bytes) -> bytes | None:
    if isinstance(data, bytes):
        return data
    try:
        return base64.b64decode(data, validate=True)
    except ValueError:
        return None


def _filename(part: Mapping[str, Any]) -> str:
    return _text(part, "uri").rpartition("/")[2]


def _text(part: Mapping[str, Any], name: str) -> str:
    value = part.get(name)
    return value if isinstance(value, str) else ""
