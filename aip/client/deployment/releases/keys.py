"""The keys of signers and publishers. In a root each has the name of its file, so that people see who may sign."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_pem_public_key
from securesystemslib.signer import CryptoSigner, Key, SSlibKey

from ....base.system.private_file import is_exposed
from ....errors import Denied, NotFound, UsageError
from ....storage.crypto.key_pair import name_of

FILE_BYTES_MAX = 16 * 2**10
NAME = "x-aip-name"  # The specification lets a key have further fields.


def label(key: Key) -> str:
    """The name and the first digits of the id, since two keys may have one name."""
    return f"{str(key.unrecognized_fields.get(NAME, 'key'))[:64]}:{key.keyid[:8]}"


def public_key(path: Path) -> Key:
    """The key in a file such as ada.pub.pem. Raises `NotFound` and `UsageError`."""
    data = _read(path)
    try:
        found = load_pem_public_key(data)
    except (ValueError, UnsupportedAlgorithm):
        raise UsageError(
            f"{path} has no public key",
            hint=f"give {name_of(path)}.pub.pem, and keep the private key to yourself",
        ) from None
    if not isinstance(found, Ed25519PublicKey):
        raise UsageError(f"{path} has no Ed25519 key", hint="aip release key FILE")
    return _named(found, path)


def signer(path: Path, passphrase: Callable[[], str]) -> CryptoSigner:
    """The private key in a file such as ada.pem. `passphrase` is asked if it is encrypted."""
    data = _read(path)
    if is_exposed(path):
        raise Denied(f"others can read {path}, so it is refused for signing", hint=f"chmod 600 {path}")
    try:
        encrypted = b"ENCRYPTED PRIVATE KEY" in data
        found = load_pem_private_key(data, passphrase().encode() if encrypted else None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        why = "has another passphrase" if encrypted else "has no private key"
        raise UsageError(f"{path} {why}", hint="aip release key FILE creates a key") from None
    if not isinstance(found, Ed25519PrivateKey):
        raise UsageError(f"{path} has no Ed25519 key", hint="aip release key FILE")
    return CryptoSigner(found, _named(found.public_key(), path))


def _named(key: Ed25519PublicKey, path: Path) -> SSlibKey:
    found = SSlibKey.from_crypto(key)
    found.unrecognized_fields[NAME] = name_of(path)
    return found


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise NotFound(
            f"cannot read {path}: {error.strerror}", hint="aip release key FILE creates a key"
        ) from None
