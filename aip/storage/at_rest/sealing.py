"""Authenticated encryption of small files, under the key of the data directory's owner.

    sealed = version (1 byte) · key id (8) · nonce (12) · ciphertext and tag (AES-256-GCM)

Each folder has its own data key, so each run has one too. The code calls the folder `kind`. A data key is derived from the
owner's key (HKDF with SHA-256, RFC 5869). The associated data are the version, key id, folder and file name. So a changed,
truncated, moved or renamed file fails to decrypt.

No plaintext can be mistaken for an encrypted file. The version byte never occurs in UTF-8 (RFC 3629). In MessagePack it is the
number -8, so it cannot begin a longer value.

A nonce is 96 random bits, so one key is good for 2^32 files (NIST SP 800-38D section 8.3).
"""

from __future__ import annotations

import os
from collections.abc import Callable

from ...errors import Corrupt, UserError

VERSION = b"\xf8"
KEY_ID_BYTES = 8
NONCE_BYTES = 12
TAG_BYTES = 16
HEAD_BYTES = len(VERSION) + KEY_ID_BYTES
OVERHEAD_BYTES = HEAD_BYTES + NONCE_BYTES + TAG_BYTES
# HKDF does not slow down guesses, so the key has to be random: 32 hexadecimal digits are 128 bits.
OWNER_KEY_CHARS_MIN = 32


class HomeKeyNeeded(UserError):
    """The data directory is encrypted at rest, and its key is missing or wrong. The files are unchanged."""

    code = "user.home_key"


def is_sealed(data: bytes) -> bool:
    return data.startswith(VERSION)


class Seal:
    """Encrypts and decrypts bytes under one owner's key. `entropy` is `os.urandom` outside of tests."""

    def __init__(self, owner_key: str, entropy: Callable[[int], bytes] = os.urandom) -> None:
        if len(owner_key) < OWNER_KEY_CHARS_MIN:
            raise HomeKeyNeeded(
                f"the key that encrypts this data directory has fewer than {OWNER_KEY_CHARS_MIN} characters, and "
                "could be guessed",
                hint="make a random one: openssl rand -hex 32",
            )
        self._owner_key = owner_key.encode()
        self._entropy = entropy
        self.key_id = self._derived("id", KEY_ID_BYTES)

    def seal(self, kind: str, name: str, data: bytes) -> bytes:
        return self.cipher(kind, name).seal(data)

    def open(self, kind: str, name: str, sealed: bytes) -> bytes:
        """Decrypt bytes. Raises `HomeKeyNeeded` if another key encrypted them, and `Corrupt` if they were altered or moved."""
        return self.cipher(kind, name).open(sealed)

    def cipher(self, kind: str, name: str) -> Cipher:
        key = self._derived(f"key/{kind}", 32)
        return Cipher(VERSION + self.key_id, key, f"{kind}/{name}", self._entropy)

    def _derived(self, purpose: str, size_bytes: int) -> bytes:
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        info = f"aip/at-rest/1/{purpose}".encode()
        return HKDF(SHA256(), size_bytes, salt=None, info=info).derive(self._owner_key)


class Cipher:
    """Encrypts and decrypts the data of one file, such as the lines of a log."""

    def __init__(self, head: bytes, key: bytes, place: str, entropy: Callable[[int], bytes]) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._head = head
        self._key = AESGCM(key)
        self._place = place
        self._bound = head + place.encode()
        self._entropy = entropy

    def seal(self, data: bytes) -> bytes:
        nonce = self._entropy(NONCE_BYTES)
        return self._head + nonce + self._key.encrypt(nonce, data, self._bound)

    def open(self, sealed: bytes) -> bytes:
        """Decrypt bytes. Raises the same errors as `Seal.open`."""
        from cryptography.exceptions import InvalidTag

        if not is_sealed(sealed) or len(sealed) < OVERHEAD_BYTES:
            raise Corrupt(
                f"{self._place} is not a complete encrypted file",
                hint="restore it from a backup, or remove it",
            )
        if not sealed.startswith(self._head):
            theirs, ours = sealed[1:HEAD_BYTES].hex(), self._head[1:].hex()
            raise HomeKeyNeeded(
                f"{self._place} was encrypted with the key {theirs}, but the provided key is {ours}",
                hint="provide the key that encrypted it, or restore the file from a backup of this data directory",
            )
        nonce = sealed[HEAD_BYTES : HEAD_BYTES + NONCE_BYTES]
        try:
            return self._key.decrypt(nonce, sealed[HEAD_BYTES + NONCE_BYTES :], self._bound)
        except InvalidTag:
            raise Corrupt(
                f"{self._place} fails authentication: it was changed, or moved",
                hint="restore it from a backup, or remove it",
            ) from None
