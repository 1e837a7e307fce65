"""Reads and writes checkpoints, in which a log signs its size and Merkle root (C2SP signed-note, tlog-checkpoint).

A checkpoint with its signatures is called a signed note. For example:

    aip.example/audit                                          origin: which log
    42                                                         size: how many entries
    CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=               root: the Merkle root over them

    — aip.example/audit Az3grlgtzPICa5OS8npVmf1Myq/5...        the log's signature, then any witnesses' cosignatures

A key is identified by its name and a key id. The id is the first four bytes of SHA-256(name, newline, type, public key). Logs
use type 0x01 (Ed25519). Witnesses are independent parties that cosign checkpoints. They use type 0x04 (Ed25519 cosignature/v1,
C2SP tlog-cosignature), which signs the time too.

`verify` takes a list of trusted keys, and guarantees three things. First, the log named as the origin signed the text with a
trusted key. Second, every signature by a trusted key is valid, as the specification advises. Third, at least `witnesses_min`
trusted witnesses cosigned the text. Signatures by unknown keys are ignored.

A log's signature alone does not rule out a conflicting checkpoint of the same size. Only witnesses prevent that.
"""

from __future__ import annotations

import base64
import hashlib
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ...base.formats.canonical_json import from_base64
from ...base.system.private_file import is_exposed
from ...errors import AIPError, UsageError
from ...storage.at_rest import opener_at, write_file
from ...storage.at_rest.sealing import is_sealed
from .merkle_tree import EMPTY_ROOT, HASH_BYTES, Unverified

ED25519 = 0x01
COSIGNATURE = 0x04
KEY_BYTES = 32
SIGNATURE_BYTES = 64
# This leaves room for three lines of text and at least 16 signatures, even post-quantum ones.
NOTE_BYTES_MAX = 64 * 2**10
SIGNATURES_MAX = 32  # The specification requires support for at least 16 signatures.
KEY_FILE_BYTES_MAX = 4_096
_MARK = "— "
_PRIVATE = "PRIVATE+KEY"


class KeyUnsafe(AIPError):
    """The file of a signing key is invalid, or readable by other users."""

    code = "audit.key_unsafe"


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A log's statement that its first `size` entries have this Merkle root."""

    origin: str
    size: int
    root: bytes
    extensions: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        lines = (self.origin, *self.extensions)
        if any(not line or not line.isprintable() for line in lines):
            raise UsageError(
                "a checkpoint's origin and extensions must be lines of printable text, none empty"
            )
        if self.size < 0 or len(self.root) != HASH_BYTES:
            raise UsageError("a checkpoint must have a size of 0 or more and a root of 32 bytes")
        if self.size == 0 and self.root != EMPTY_ROOT:
            raise UsageError("the root of an empty log must be the SHA-256 of the empty string")

    @property
    def text(self) -> str:
        root = base64.b64encode(self.root).decode()
        return "".join(f"{line}\n" for line in (self.origin, self.size, root, *self.extensions))


@dataclass(frozen=True, slots=True)
class Verifier:
    """A named public key. Its text form is C2SP's vkey: `name+keyid+base64(type and key)`."""

    name: str
    public: bytes
    kind: int = ED25519

    def __post_init__(self) -> None:
        _check_name(self.name)
        if self.kind not in (ED25519, COSIGNATURE) or len(self.public) != KEY_BYTES:
            raise UsageError(f"the key {self.name!r} is not an Ed25519 key of type 1 (log) or 4 (witness)")

    @property
    def key_id(self) -> bytes:
        key = bytes((self.kind,)) + self.public
        return hashlib.sha256(self.name.encode() + b"\n" + key).digest()[:4]

    def __str__(self) -> str:
        key = base64.b64encode(bytes((self.kind,)) + self.public).decode()
        return f"{self.name}+{self.key_id.hex()}+{key}"

    @classmethod
    def parse(cls, vkey: str) -> Verifier:
        name, kind, public = _parse_key(vkey.strip(), "verifier key", "name+keyid+key")
        verifier = cls(name, public, kind)
        if str(verifier) != vkey.strip():
            raise UsageError(f"the key id of {name!r} does not fit its key", hint="copy the whole key again")
        return verifier

    def line(self, signature: bytes) -> str:
        """Format a signature made by this key as a signature line of a signed note."""
        return f"{_MARK}{self.name} {base64.b64encode(self.key_id + signature).decode()}\n"

    def check(self, text: str, signature: bytes) -> int | None:
        """Verify a signature, or raise `Unverified`. Returns the timestamp of a witness's signature, and None for a log's."""
        message, at, proper = text.encode(), None, signature
        if self.kind == COSIGNATURE:
            if len(signature) != SIGNATURE_BYTES + 8:
                raise Unverified(f"the cosignature of {self.name} has the wrong length")
            (at,) = struct.unpack(">Q", signature[:8])
            message, proper = cosigned(text, at), signature[8:]
        try:
            Ed25519PublicKey.from_public_bytes(self.public).verify(proper, message)
        except InvalidSignature:
            raise Unverified(f"the signature of {self.name} is invalid") from None
        return at


@dataclass(frozen=True, slots=True)
class Signer:
    """A named private key. `str` gives the *public* key; `private_text` is the content of a key file."""

    name: str
    seed: bytes
    kind: int = ED25519

    @property
    def verifier(self) -> Verifier:
        return Verifier(self.name, self._key.public_key().public_bytes_raw(), self.kind)

    @property
    def private_text(self) -> str:
        key = base64.b64encode(bytes((self.kind,)) + self.seed).decode()
        return f"{_PRIVATE}+{self.name}+{self.verifier.key_id.hex()}+{key}"

    @classmethod
    def parse(cls, text: str) -> Signer:
        text = text.strip()
        if not text.startswith(f"{_PRIVATE}+"):
            raise UsageError("not a signing key", hint=f"a signing key begins with {_PRIVATE}+")
        name, kind, seed = _parse_key(text.removeprefix(f"{_PRIVATE}+"), "signing key", "name+keyid+key")
        signer = cls(name, seed, kind)
        if signer.private_text != text:
            raise UsageError(f"the key id of {name!r} does not fit its key")
        return signer

    def line(self, text: str, at_s: int | None = None) -> str:
        """Sign `text` and return the signature line. A witness's signature includes the time `at_s`."""
        message, stated = text.encode(), b""
        if self.kind == COSIGNATURE:
            if at_s is None or not 0 < at_s < 2**63:
                raise UsageError("`at_s` is missing or out of range: a cosignature needs a valid time")
            message, stated = cosigned(text, at_s), struct.pack(">Q", at_s)
        return self.verifier.line(stated + self._key.sign(message))

    @property
    def _key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self.seed)

    def __repr__(self) -> str:
        return f"Signer({self.verifier})"

    def __str__(self) -> str:
        return str(self.verifier)


@dataclass(frozen=True, slots=True)
class VerifiedNote:
    """A checkpoint with the names of the trusted keys that signed it, and the timestamp of each witness's signature."""

    checkpoint: Checkpoint
    log_keys: tuple[str, ...]
    witnessed: dict[str, int]


def sign(checkpoint: Checkpoint, signer: Signer) -> str:
    """Sign a checkpoint and return it as a C2SP signed note. The key's name must equal the checkpoint's origin."""
    if signer.name != checkpoint.origin:
        raise UsageError(f"{signer.name} can sign only its own log, not {checkpoint.origin}")
    return f"{checkpoint.text}\n{signer.line(checkpoint.text)}"


def parse(note: str) -> Checkpoint:
    """Parse a signed note's checkpoint *without* verifying it, for example to find out which key to verify it with."""
    return _checkpoint(_parts(note)[0])


def verify(note: str, verifiers: Iterable[Verifier], witnesses_min: int = 0) -> Checkpoint:
    """Verify a signed note against the trusted keys `verifiers`, and return its checkpoint.

    The note needs signatures from the log that it names, and from `witnesses_min` witnesses. Otherwise this raises
    `Unverified`.
    """
    opened = open_note(note, verifiers)
    checkpoint = opened.checkpoint
    if checkpoint.origin not in opened.log_keys:
        raise Unverified(f"{checkpoint.origin} has not signed its checkpoint with a key that is trusted here")
    if len(opened.witnessed) < witnesses_min:
        raise Unverified(
            f"only {len(opened.witnessed)} of the {witnesses_min} witnesses required have cosigned the checkpoint"
        )
    return checkpoint


def open_note(note: str, verifiers: Iterable[Verifier]) -> VerifiedNote:
    """Check all signatures by keys in `verifiers`. Raises `Unverified` if one is wrong, or if there is none."""
    text, lines = _parts(note)
    trusted = {(verifier.name, verifier.key_id): verifier for verifier in verifiers}
    log_keys: list[str] = []
    witnessed: dict[str, int] = {}
    for name, signature in lines:
        verifier = trusted.get((name, signature[:4]))
        if verifier is None:
            continue
        at = verifier.check(text, signature[4:])
        if at is None:
            log_keys.append(name)
        else:
            witnessed[name] = at
    if not log_keys and not witnessed:
        raise Unverified("no key that is trusted here signed the note")
    return VerifiedNote(_checkpoint(text), tuple(log_keys), witnessed)


def _parts(note: str) -> tuple[str, list[tuple[str, bytes]]]:
    """Split a signed note into its text and its signatures.

    Each signature is a pair: key name, and key id plus signature bytes.
    """
    if len(note) > NOTE_BYTES_MAX:
        raise Unverified(f"the signed note has more than {NOTE_BYTES_MAX} bytes")
    if any((letter < " " and letter != "\n") or "\ud800" <= letter <= "\udfff" for letter in note):
        raise Unverified("a signed note must be UTF-8 and have no control characters except newlines")
    text, gap, signatures = note.rpartition("\n\n")
    if not gap or not signatures.endswith("\n"):
        raise Unverified("not a signed note: expected a text, an empty line, signature lines")
    lines = signatures.removesuffix("\n").split("\n")
    if len(lines) > SIGNATURES_MAX:
        raise Unverified(f"the signed note has more than {SIGNATURES_MAX} signatures")
    return f"{text}\n", [_signature(line) for line in lines]


def _signature(line: str) -> tuple[str, bytes]:
    name, gap, encoded = line.removeprefix(_MARK).partition(" ")
    try:
        signature = from_base64(encoded)
    except ValueError:
        signature = b""
    if not line.startswith(_MARK) or not gap or not _is_name(name) or len(signature) < 5:
        raise Unverified("not a signature line: expected a dash, a name, key id and signature in base64")
    return name, signature


def _checkpoint(text: str) -> Checkpoint:
    origin, *rest = text.removesuffix("\n").split("\n")
    try:
        size, root, *extensions = rest
        decoded = from_base64(root)
        if not size.isascii() or not size.isdigit() or str(int(size)) != size:
            raise ValueError(f"{size!r} is not a valid size")
        return Checkpoint(origin, int(size), decoded, tuple(extensions))
    except (ValueError, UsageError) as error:
        raise Unverified(
            f"not a checkpoint: {error}",
            hint="a checkpoint has three lines: the log's origin, its size and its Merkle root",
        ) from None


def cosigned(text: str, at_s: int) -> bytes:
    """Return the bytes that a witness signs for a checkpoint's text at time `at_s`."""
    return f"cosignature/v1\ntime {at_s}\n{text}".encode()


def _parse_key(text: str, what: str, form: str) -> tuple[str, int, bytes]:
    parts = text.split("+", 2)
    try:
        name, _, encoded = parts
        key = from_base64(encoded)
    except ValueError:
        raise UsageError(f"not a {what}: {text[:80]!r}", hint=f"the format is {form}") from None
    if len(key) != KEY_BYTES + 1:
        raise UsageError(f"the {what} {name!r} is not an Ed25519 key")
    return name, key[0], key[1:]


def _check_name(name: str) -> None:
    if not _is_name(name):
        raise UsageError(
            f"{name!r} is not a valid key name",
            hint="use a name like example.org/log: no spaces, no plus signs",
        )


def _is_name(name: str) -> bool:
    return bool(name) and "+" not in name and not any(letter.isspace() for letter in name)


def signer_of(path: Path, prefix: str, entropy: Callable[[int], bytes], kind: int = ED25519) -> Signer:
    """Load the signing key from a file, creating the file on first use.

    The file holds C2SP's text form of the key. A new key is named `prefix`, a slash, and eight random bytes in hex. That name
    identifies the log or the witness, and never changes. The file is refused if other users can read it, since they could then
    sign with the key.
    """
    try:
        return _read(path)
    except FileNotFoundError:
        signer = Signer(f"{prefix}/{entropy(8).hex()}", entropy(KEY_BYTES), kind)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):
            write_file(path, f"{signer.private_text}\n".encode(), replace=False)
        # Read the file back, so that processes that start together all use the first key written.
        return _read(path)


def _read(path: Path) -> Signer:
    with path.open("rb") as file:
        exposed = is_exposed(file.fileno())
        data = file.read(KEY_FILE_BYTES_MAX)
    if exposed:
        raise KeyUnsafe(
            f"others can read the signing key {path}",
            hint=f"create a new key, or restrict this one with chmod 600 {path}",
        )
    if is_sealed(data):
        data = opener_at(path).open(data)
    try:
        return Signer.parse(data.decode("utf-8", "replace"))
    except UsageError as error:
        raise KeyUnsafe(f"{path}: {error}", hint="restore the correct key from a copy") from None
