"""Requests to the key keeper, and classes for an issuing key that is secret-shared or was recovered from shares."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from aip.errors import PlatformUnavailable
from aip.identity.proof import Signable, SigningKey
from aip.identity.threshold import frost
from aip.identity.threshold.groups import ED25519
from aip.identity.threshold.records import KeyRecord
from aip.storage.settings import Home

from ..clients.keys import KeeperClient, KeyRow
from ..clients.replicas import blocking
from ..records.running import find

T = TypeVar("T")


def with_keeper(home: Home, send: Callable[[KeeperClient], Awaitable[T]]) -> T:
    """Send a request to the key keeper and block until it answers.

    This works even on an event loop. Raises `PlatformUnavailable` or the keeper's error.
    """
    if (platform := find(home)) is None:
        raise PlatformUnavailable(
            "this needs the nodes of a running platform, and no platform is running",
            hint="start one with aip up",
        )
    return blocking(platform, lambda peers: send(KeeperClient(peers)))


def deal(home: Home, action: str, holders: int, without: Sequence[str], by: str) -> list[KeyRow]:
    """Have the key keeper distribute new key shares to `holders` nodes, excluding those in `without`.

    `action` is "spread" (split the issuing key), "refresh" (renew all shares) or "replace" (create a new issuing key).
    """

    def send(keeper: KeeperClient) -> Awaitable[list[KeyRow]]:
        changes = {"spread": keeper.spread, "refresh": keeper.refresh, "replace": keeper.replace}
        return changes[action](holders, without, by)

    return with_keeper(home, send)


class SpreadKey:
    def __init__(self, home: Home, record: KeyRecord) -> None:
        self._home = home
        self._public = record.key.public

    def public_key(self) -> Ed25519PublicKey:
        return Ed25519PublicKey.from_public_bytes(self._public)

    def sign_document(self, document: Signable) -> bytes:
        return with_keeper(self._home, lambda keeper: keeper.sign(self._public, document))


class RecoveredKey:
    def __init__(self, secret: bytes) -> None:
        self.secret = secret

    def public_key(self) -> Ed25519PublicKey:
        return Ed25519PublicKey.from_public_bytes(ED25519.public(self.secret))

    def sign_document(self, document: Signable) -> bytes:
        return frost.sign_alone(self.secret, document.message, os.urandom)


def secret_of(key: SigningKey) -> bytes:
    """Return the secret scalar of an unshared key."""
    if isinstance(key, Ed25519PrivateKey):
        return ED25519.of_seed(key.private_bytes_raw())
    assert isinstance(key, RecoveredKey)
    return key.secret
