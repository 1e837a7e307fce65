"""The key that signs credentials and agent cards. It is in a local file (`ipc/platform_keys.py`), or shared among nodes."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

from aip.errors import Corrupt
from aip.governance.effects.request_auth import KEY_BYTES
from aip.storage.settings import SHARED_KEYS, Home

from ..ipc.platform_keys import ISSUER_FILE, RECOVERED_FILE, key_pair_in, read_private, whole_issuer_files

if TYPE_CHECKING:
    from aip.identity.proof import SigningKey


def issuing_key(home: Home) -> SigningKey:
    """Return the key that signs credentials and cards, creating it on first use. Raise `Denied` if others can read it."""
    # Another process may be splitting the key into shares. It first makes `is_spread` true, and then erases the key files. So
    # list the files first: the opposite order could find neither shares nor files, and create a new key.
    whole = whole_issuer_files(home)
    if is_spread(home):
        from . import client, files

        if (record := files.record_of(home, files.ISSUING)) is not None:
            return client.SpreadKey(home, record)
    return whole_issuing_key(whole[0] if whole else home.platform / ISSUER_FILE)


def is_spread(home: Home) -> bool:
    """Return whether the issuing key is secret-shared among nodes."""
    return (home.root / SHARED_KEYS["issuing"]).exists()


def whole_issuing_key(path: Path) -> SigningKey:
    from cryptography.hazmat.primitives.asymmetric import ed25519

    if path.name == RECOVERED_FILE:
        from .client import RecoveredKey

        with contextlib.suppress(ValueError):
            if len(secret := bytes.fromhex(read_private(path).decode())) == KEY_BYTES:
                return RecoveredKey(secret)
        raise Corrupt(f"{path} is damaged", hint="restore it from a backup of this data directory")
    key = key_pair_in(path, ed25519.Ed25519PrivateKey.generate)
    assert isinstance(key, ed25519.Ed25519PrivateKey)
    return key
