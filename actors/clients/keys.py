"""Requests to the keeper of shared keys, which lives in the audit log's process, and to the holders in the node agents."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

import msgspec

from aip.errors import PlatformUnavailable

from ..ipc.request import Client, Encoded, Request, at_most_once, idempotent

if TYPE_CHECKING:
    from aip.identity.proof import Signable

ANSWER_WITHIN_S = 60.0
CHANGE_WITHIN_S = 600.0  # Each holder that falls silent costs a minute.


class KeyRow(TypedDict):
    """A key of a home. Only one that nodes hold has the optional fields."""

    key: str
    use: str
    held_by: str
    made_at_s: int
    recovery: str | None
    public: NotRequired[str]
    epoch: NotRequired[int]
    dealt_at_s: NotRequired[int]
    need: NotRequired[int]
    holders: NotRequired[list[dict[str, str | None]]]
    endorsement: NotRequired[Any]


class KeeperClient(Client):
    """A change deals to so many `holders` (0: as before), `without` some holders or nodes. It outlives its caller."""

    process = "audit"
    late_types = {"Signable": "aip.identity.proof"}

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        carrier: Request[..., Any] = Request(KeeperClient.keys.declaration, request.is_idempotent)
        action = msgspec.msgpack.encode({"action": request.name, **msgspec.msgpack.decode(payload)})
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S if request.is_idempotent else CHANGE_WITHIN_S):
                return await super().retrying(carrier, action, timeout_s)
        except TimeoutError:
            hint = "see `aip keys`"
            raise PlatformUnavailable("the holders have not answered in time", hint=hint) from None

    @at_most_once
    async def keys(self, action: Encoded, /) -> Encoded:
        """Carries each request below: its arguments, and its name as `action`."""

    @idempotent
    async def sign(self, public: bytes, document: Signable) -> bytes: ...

    @idempotent
    async def nodes(self) -> dict[str, dict[str, str]]:
        """By key and holder, the nodes that answer."""

    @at_most_once
    async def spread(self, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Secret-share the issuing key."""

    @at_most_once
    async def refresh(self, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Deal new shares of all shared keys."""

    @at_most_once
    async def replace(self, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Have the holders make a new issuing key."""


class HolderClient(Client):
    """Its process is the agent of a node."""

    @at_most_once
    async def holder(self, request: Encoded, /) -> Encoded:
        """The holder's folder (`consensus.folder`) and a request of `threshold/requests.py`. Only the keeper may send it."""
