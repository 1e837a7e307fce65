"""Encrypts a secret for the owner of a public key. Keys have 32 bytes, and any 32 random bytes are a valid private key.

Sources: RFC 7748 (X25519), RFC 5869 (HKDF), RFC 8439 (ChaCha20-Poly1305). Each box has its own key pair, so that the constant
nonce is used once.
"""

from __future__ import annotations

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

KEY_BYTES = 32
_NONCE = bytes(12)


def public_of(private: bytes) -> bytes:
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


def seal(public: bytes, secret: bytes, ephemeral: bytes) -> bytes:
    """Encrypt a secret for `public`. `ephemeral` is a single-use private key. Raises `ValueError` for an invalid key."""
    sender = public_of(ephemeral)
    return sender + _cipher(ephemeral, public, sender + public).encrypt(_NONCE, secret, None)


def unseal(private: bytes, box: bytes) -> bytes | None:
    """Decrypt a box. Return None if it was encrypted for another key, or altered."""
    sender, sealed = box[:KEY_BYTES], box[KEY_BYTES:]
    try:
        return _cipher(private, sender, sender + public_of(private)).decrypt(_NONCE, sealed, None)
    except InvalidTag, ValueError:
        return None


def _cipher(private: bytes, public: bytes, parties: bytes) -> ChaCha20Poly1305:
    shared = X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(public))
    return ChaCha20Poly1305(HKDF(hashes.SHA256(), 32, salt=None, info=b"aip box" + parties).derive(shared))
