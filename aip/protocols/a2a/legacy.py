"""Support for A2A 0.3, which most published agents use. Does no I/O.

AIP works with 1.0 objects, and the SDK translates them (`a2a.compat.v0_3`). This module fills the gaps in that translation.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec
from a2a.compat.v0_3.conversions import to_compat_task
from a2a.server.request_handlers.response_helpers import agent_card_to_dict
from a2a.types import AgentCard, Artifact, Message, Part, Task, TaskArtifactUpdateEvent, TaskStatusUpdateEvent
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message import Message as Proto
from pydantic import BaseModel

from .card import JSON, TEXT
from .integers import restored

P = TypeVar("P", bound=Proto)


def card_for_both(card: Mapping[str, Any]) -> dict[str, Any]:
    """Return a 1.0 card extended with the members that 0.3 clients read."""
    return agent_card_to_dict(ParseDict(dict(card), AgentCard()))


def with_files(value: P) -> P:
    """Convert text and data parts that have a file name to file parts, in place, since in 0.3 only files have names."""
    for part in _parts_in(value):
        if part.filename and part.HasField("text"):
            part.raw, part.media_type = part.text.encode(), part.media_type or TEXT
        elif part.filename and part.HasField("data"):
            part.raw = msgspec.json.encode(restored(MessageToDict(part.data)))
            part.media_type = part.media_type or JSON
    return value


def _parts_in(value: Proto) -> list[Part]:
    holders: list[Message | Artifact] = []
    if isinstance(value, Task):
        holders = [value.status.message, *value.artifacts, *value.history]
    elif isinstance(value, TaskStatusUpdateEvent):
        holders = [value.status.message]
    elif isinstance(value, TaskArtifactUpdateEvent):
        holders = [value.artifact]
    elif isinstance(value, Message):
        holders = [value]
    return [part for holder in holders for part in holder.parts]


def task_json(task: Task) -> dict[str, Any]:
    return json_of(to_compat_task(with_files(task)))


def json_of(model: BaseModel) -> dict[str, Any]:
    """Serialize an A2A 0.3 object for JSON-RPC."""
    return model.model_dump(mode="json", by_alias=True, exclude_none=True)
