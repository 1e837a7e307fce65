"""Requests to the key keeper, which runs in the audit log's process, and to the key share holders in the node agents."""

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
CHANGE_WITHIN_S = 600.0  # A key change takes a minute longer for each key share holder that is down.


class KeyRow(TypedDict):
    """A key of the data directory. Only a key that is secret-shared among nodes has the optional fields."""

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
    """The client of the key keeper, which manages the keys that are secret-shared among nodes.

    The requests that change a key take two common arguments. `holders` is the number of share holders, where 0 keeps the
    current number. `without` lists the holders or nodes that get no share. A change continues even if its caller exits.
    """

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
            raise PlatformUnavailable("the key share holders have not answered in time", hint=hint) from None

    @at_most_once
    async def keys(self, action: Encoded, /) -> Encoded:
        """Carry any other request of this client to the key keeper.

        `action` is an encoded mapping of the request's arguments, with the request's name under the key "action".
        """

    @idempotent
    async def sign(self, public: bytes, document: Signable) -> bytes: ...

    @idempotent
    async def nodes(self) -> dict[str, dict[str, str]]:
        """Return `{key name: {holder name: node}}` for each secret-shared key. Only the share holders that respond are listed."""

    @at_most_once
    async def spread(self, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Split the key that signs credentials into secret shares, and distribute them. `holders` is the number of shares."""

    @at_most_once
    async def refresh(self, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Distribute new shares of all secret-shared keys."""

    @at_most_once
    async def replace(self, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
        """Have the holders make a new issuing key."""


class HolderClient(Client):
    """The client of a key holder, which runs in a node agent."""

    @at_most_once
    async def holder(self, request: Encoded, /) -> Encoded:
        """Handle a request about the key shares that this node stores (`threshold/requests.py`).

        Only the key keeper may send it. The shares are in the folder that the setting `consensus.folder` names.
        """
