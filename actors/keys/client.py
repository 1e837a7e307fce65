"""Requests to the keeper, and the forms of the issuing key that are no ordinary private key."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from aip.errors import PlatformUnavailable
from aip.identity.proof import Signable, SigningKey
from aip.settings import Home
from aip.threshold import frost
from aip.threshold.groups import ED25519
from aip.threshold.records import KeyRecord

from ..ipc.peers import Peers
from ..records.running import find, sockets_of

ANSWER_WITHIN_S = 60.0
CHANGE_WITHIN_S = 600.0  # Each holder that falls silent costs a minute.


def ask_keeper(home: Home, action: str, **arguments: Any) -> Any:
    """It blocks, and may be called on an event loop. Raises `PlatformUnavailable`, or the keeper's error."""
    platform, is_change = find(home), action not in ("sign", "nodes")
    if platform is None:
        raise PlatformUnavailable(
            "this needs the nodes of a running platform, and no platform is running", hint="aip up"
        )

    async def ask() -> bytes:
        with closing(Peers(sockets_of(platform))) as peers:
            send = peers.request_at_most_once if is_change else peers.request_with_retry
            async with asyncio.timeout(CHANGE_WITHIN_S if is_change else ANSWER_WITHIN_S):
                return await send("audit", "keys", msgspec.msgpack.encode({"action": action, **arguments}))

    try:
        with ThreadPoolExecutor(1) as thread:
            return msgspec.msgpack.decode(thread.submit(asyncio.run, ask()).result())
    except TimeoutError:
        raise PlatformUnavailable("the holders have not answered in time", hint="see `aip keys`") from None


class SpreadKey:
    def __init__(self, home: Home, record: KeyRecord) -> None:
        self._home = home
        self._public = record.key.public

    def public_key(self) -> Ed25519PublicKey:
        return Ed25519PublicKey.from_public_bytes(self._public)

    def sign_document(self, document: Signable) -> bytes:
        return bytes(ask_keeper(self._home, "sign", public=self._public, document=document))


class RecoveredKey:
    def __init__(self, secret: bytes) -> None:
        self.secret = secret

    def public_key(self) -> Ed25519PublicKey:
        return Ed25519PublicKey.from_public_bytes(ED25519.public(self.secret))

    def sign_document(self, document: Signable) -> bytes:
        return frost.sign_alone(self.secret, document.message, os.urandom)


def secret_of(key: SigningKey) -> bytes:
    """The scalar of a whole key."""
    if isinstance(key, Ed25519PrivateKey):
        return ED25519.of_seed(key.private_bytes_raw())
    assert isinstance(key, RecoveredKey)
    return key.secret
