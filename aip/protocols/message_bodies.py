"""The request bodies for durable messages that `/v1` and `/acp/messages` share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from ..messaging.queues import LEASE_S

Address = Annotated[str, Field(max_length=4_096)]


class Draft(NamedTuple):
    """A client's message, before its recipient is resolved."""

    recipient: str
    payload: str | Mapping[str, Any]
    capability: str = ""
    key: str = ""
    conversation: str = ""
    priority: str = ""


class RequestBody(BaseModel):
    model_config = ConfigDict(extra="forbid")


class TakeBody(RequestBody):
    queue: Address
    count: Annotated[int, Field(ge=1)] = 1
    lease_s: Annotated[float, Field(gt=0)] = LEASE_S
    wait_s: Annotated[float, Field(ge=0)] = 0.0


class SettleBody(RequestBody):
    lease: Address
    error: Annotated[str, Field(max_length=2_000)] = ""


class SubscribeBody(RequestBody):
    topic: Address
    to: Address
    capability: Address = ""
