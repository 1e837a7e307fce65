"""How a node that joins receives the platform's key: sealed for the public key of its node agent.

    the orchestrator                     the node's agent
    introduce                    ──►     makes a key pair, and returns the public key
    attest(challenge)            ──►     returns evidence over `signed_data`: SHA-512 of challenge and public key
    verifies it by the rules
    admit(sealed key)            ──►     opens it, and lets the processes of this node open

`attest` is only for the kinds of nodes that have rules (`nodes` in aip.yaml). The public key is in the evidence, so that only the
guest that gave it can open the answer; the challenge is new each time, so that no evidence can be used twice.

So the key appears neither in an actor's arguments, nor in Ray's store, nor on the network. This is no defence against the owner
of the cluster's token, who can start actors on a node and so read its files.
"""

from __future__ import annotations

import hashlib
import os

from aip.errors import Denied
from aip.storage.crypto import sealed_box

CHALLENGE_BYTES = 32


class JoiningNode:
    """The node agent's side."""

    def __init__(self) -> None:
        self._private = os.urandom(sealed_box.KEY_BYTES)

    @property
    def public(self) -> bytes:
        return sealed_box.public_of(self._private)

    def opened(self, box: bytes) -> bytes:
        """Open the sealed key. Raises `Denied` if it was sealed for another node, or altered."""
        if (secret := sealed_box.unseal(self._private, box)) is None:
            raise Denied("the data handed to this node was not encrypted for it")
        return secret


def signed_data(challenge: bytes, public: bytes) -> bytes:
    """The data that the evidence of a joining node is over."""
    return hashlib.sha512(challenge + public).digest()


def seal_for_node(public: bytes, secret: bytes) -> bytes:
    """Seal a secret for a node's public key. Raises `Denied` for an invalid key."""
    try:
        return sealed_box.seal(public, secret, os.urandom(sealed_box.KEY_BYTES))
    except ValueError:
        raise Denied("a node introduced itself with an invalid public key") from None
