"""Delivers the platform's key to a joining node, encrypted for the public key of its node agent.

    the orchestrator                     the node's agent
    introduce                    ──►     makes a key pair, and returns the public key
    attest(challenge)            ──►     returns evidence over `signed_data`: SHA-512 of challenge and public key
    verifies the evidence
    admit(encrypted key)         ──►     decrypts the key, and lets this node's processes start

`attest` is called only on node kinds that have attestation rules (`nodes` in aip.yaml). The evidence covers the public key, so
only the attested virtual machine can decrypt the platform's key. The challenge is new each time, so evidence cannot be
replayed.

The plaintext key appears neither in an actor's arguments, nor in Ray's store, nor on the network. This is no defence against
the owner of the cluster's token, who can start actors on a node and so read its files.
"""

from __future__ import annotations

import hashlib
import os

from aip.errors import Denied
from aip.storage.crypto import sealed_box

CHALLENGE_BYTES = 32


class JoiningNode:
    """The node agent's side of the admission handshake. It holds the private key."""

    def __init__(self) -> None:
        self._private = os.urandom(sealed_box.KEY_BYTES)

    @property
    def public(self) -> bytes:
        return sealed_box.public_of(self._private)

    def opened(self, box: bytes) -> bytes:
        """Decrypt a message that was encrypted for this node. Raises `Denied` if it was altered or is meant for another node."""
        if (secret := sealed_box.unseal(self._private, box)) is None:
            raise Denied("the data handed to this node was not encrypted for it")
        return secret


def signed_data(challenge: bytes, public: bytes) -> bytes:
    """Return the digest that a joining node's attestation evidence must cover."""
    return hashlib.sha512(challenge + public).digest()


def seal_for_node(public: bytes, secret: bytes) -> bytes:
    """Encrypt a secret for a node's public key. Raises `Denied` for an invalid key."""
    try:
        return sealed_box.seal(public, secret, os.urandom(sealed_box.KEY_BYTES))
    except ValueError:
        raise Denied("a node introduced itself with an invalid public key") from None
