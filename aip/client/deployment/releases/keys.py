"""Loads the keys that sign and publish releases. Each key is labelled with its file's name, to show people whose it is."""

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
NAME = "x-aip-name"  # The TUF specification allows custom fields in a key.


def label(key: Key) -> str:
    """Return a key's name with the first digits of its id, since two keys may have the same name."""
    return f"{str(key.unrecognized_fields.get(NAME, 'key'))[:64]}:{key.keyid[:8]}"


def public_key(path: Path) -> Key:
    """Load the public key from a file such as ada.pub.pem. Raises `NotFound` or `UsageError`."""
    data = _read(path)
    try:
        key = load_pem_public_key(data)
    except ValueError, UnsupportedAlgorithm:
        raise UsageError(
            f"{path} has no public key",
            hint=f"pass the public key file {name_of(path)}.pub.pem, and never share the private key",
        ) from None
    if not isinstance(key, Ed25519PublicKey):
        raise UsageError(f"{path} has no Ed25519 key", hint="create one with `aip release key FILE`")
    return _named(key, path)


def signer(path: Path, passphrase: Callable[[], str]) -> CryptoSigner:
    """Load the private key from a file such as ada.pem. `passphrase` is called only if the key is encrypted."""
    data = _read(path)
    if is_exposed(path):
        raise Denied(f"others can read {path}, so it is refused for signing", hint=f"chmod 600 {path}")
    try:
        encrypted = b"ENCRYPTED PRIVATE KEY" in data
        key = load_pem_private_key(data, passphrase().encode() if encrypted else None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        why = "has another passphrase than the one given" if encrypted else "has no private key"
        raise UsageError(f"{path} {why}", hint="`aip release key FILE` creates a key") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise UsageError(f"{path} has no Ed25519 key", hint="create one with `aip release key FILE`")
    return CryptoSigner(key, _named(key.public_key(), path))


def _named(key: Ed25519PublicKey, path: Path) -> SSlibKey:
    named = SSlibKey.from_crypto(key)
    named.unrecognized_fields[NAME] = name_of(path)
    return named


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise NotFound(
            f"cannot read {path}: {error.strerror}", hint="`aip release key FILE` creates a key"
        ) from None
