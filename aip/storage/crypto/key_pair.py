"""Ed25519 key pairs for signing policies and releases: `ops.pem` holds the private key, and `ops.pub.pem` the public key."""

from __future__ import annotations

from pathlib import Path

from ...base.system.private_file import write_private
from ...errors import UsageError

PUBLIC_ENDING = ".pub.pem"
# PEM encryption uses only 2,048 rounds of PBKDF2, the most that `cryptography` offers, so short passphrases are unsafe.
PASSPHRASE_CHARS_MIN = 12
# The first line of a private key, by which bundles recognise and omit the file. PEM readers skip it (RFC 7468, section 2).
PRIVATE_HEAD = b"This is a signing key of AIP. Keep it secret.\n"


def create(path: Path, passphrase: str = "") -> Path:
    """Write a new pair, and return the path of the public key. Raises `UsageError` if a file exists already."""
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    if passphrase and len(passphrase) < PASSPHRASE_CHARS_MIN:
        raise UsageError(
            f"a passphrase needs at least {PASSPHRASE_CHARS_MIN} characters",
            hint="a few words are easy to remember",
        )
    public = path.with_name(name_of(path) + PUBLIC_ENDING)
    if public == path:
        raise UsageError(
            f"cannot write a private key to {path}: that is the name of a public key",
            hint=f"name the private key {name_of(path)}.pem",
        )
    if public.exists():
        raise UsageError(f"{public} exists already", hint="name another file, or remove it first")
    new = Ed25519PrivateKey.generate()
    private_pem = new.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(passphrase.encode())
        if passphrase
        else serialization.NoEncryption(),
    )
    public_pem = new.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    try:
        write_private(path, PRIVATE_HEAD + private_pem)
        write_private(public, public_pem, mode=0o644)
    except FileExistsError as error:
        raise UsageError(str(error), hint="name another file, or remove it first") from None
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from None
    return public


def name_of(path: Path) -> str:
    """Return the name of a key pair: `ops` for both ops.pem and ops.pub.pem."""
    return path.name.removesuffix(".pem").removesuffix(".pub")
