"""Resets: the documents that operators sign in order to lower a kill order.

One authorised person can issue an order alone and at once. But lowering an order takes a reset, which is a small JSON file that
operators pass around. A reset needs a configured number of Ed25519 signatures (RFC 8032), each by a different registered key.
The signatures cover its canonical JSON (RFC 8785).

A reset names the platform (`fence`), the order's target (`scope`) and the order's sequence number (`epoch`). It gives the level
that stays in force (`level`, null for none). It also has a reason, an expiry time and a nonce.

    a reset is refused if                  this prevents
    it names another platform              using a test platform's reset in production
    it has expired, or is valid too long   using a forgotten signature a month later
    its nonce was used                     using a reset twice
    it does not name the order in force    lowering an order that was issued after the signatures were given
    its level is not milder                raising an order with a reset
    a signature is invalid                 changing a signed reset, or signing with an unregistered key
    it has too few signers                 one person acting alone, even with one key under two names

Operators' keys are files: `AIP_HOME/operators/NAME.pub` registers an operator, and `NAME.key` is the private key. Anybody with
write access to that folder can register keys. So if two operators must sign, each should keep their private key elsewhere and
pass it with `--key`.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ...base.formats.canonical_json import canonical, from_base64
from ...base.ids import KEY
from ...base.system.listing import is_litter
from ...base.system.private_file import is_exposed, write_private
from ...errors import Corrupt, Denied, InvalidPayload, NotFound, UsageError
from ...storage import stores
from ...storage.crypto.key_pair import PRIVATE_HEAD
from ...storage.settings import Home
from .orders import KillOrder, KillOrders, Level

# This tag is part of the signed bytes. So a signature on another kind of document can never lower a kill order.
KIND = "aip.kill.reset/1"
LIFE_DEFAULT_S = 3_600  # A reset is valid for an hour by default, long enough to reach a second signer.
LIFE_MAX_S = 86_400  # After a day, operators should reassess the situation and sign a new reset.
SIGNATURES_MAX = 16
DOCUMENT_BYTES_MAX = 64 * 2**10
OPERATOR_KEY_HEAD = "aip-operator"
OPERATORS_MAX = 1_000
KEY_FILE_BYTES_MAX = 4_096


class ResetRefused(Denied):
    """The reset of a kill order lacks signatures, has expired, was already used, or names another order or platform."""

    code = "refused.reset"
    default_hint = "see `aip kill status`, and `aip kill reset make TARGET` for a fresh one"


class Reset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    fence: str
    scope: str
    epoch: int
    reason: str
    expires_at: int  # Seconds since the Unix epoch.
    nonce: str
    level: Level | None = None
    # The turns per second allowed if `level` is a throttle. It is an integer, because JSON encoders format floats differently,
    # which would break the signatures.
    rate: int = 0

    def payload(self) -> bytes:
        """Return the canonical JSON bytes that operators sign."""
        return canonical({"kind": KIND, **msgspec.to_builtins(self)})


class Signature(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    operator: str
    signature: str  # The Ed25519 signature in Base64.


class SignedReset(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A signed document that lowers a kill order. Pass it to `Platform.submit_reset`; `decode_reset` parses one.

    Args:
        reset: The order to lower, and the level that stays in force.
        signatures: The signatures of the operators who have signed so far.
    """

    reset: Reset
    signatures: tuple[Signature, ...] = ()

    def signed(self, operator: str, key: Ed25519PrivateKey) -> SignedReset:
        """Add an operator's signature, or replace an earlier one of the same name.

        Args:
            operator: The name under which the platform knows the operator's public key.
            key: The operator's private key.
        """
        signature = Signature(operator, base64.b64encode(key.sign(self.reset.payload())).decode())
        others = tuple(other for other in self.signatures if other.operator != operator)
        return SignedReset(self.reset, (*others, signature))

    def encode(self) -> bytes:
        """Return the document as JSON, in the format that `aip kill reset make` writes."""
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def decode_reset(document: bytes) -> SignedReset:
    """Parse a reset document. Raises `InvalidPayload`.

    Args:
        document: The JSON that `aip kill reset make` or `sign` has written.
    """
    if len(document) > DOCUMENT_BYTES_MAX:
        raise InvalidPayload(
            f"reset too large: a reset has at most {DOCUMENT_BYTES_MAX} bytes, not {len(document)}"
        )
    try:
        signed = msgspec.json.decode(document, type=SignedReset)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidPayload(
            f"not a reset document: {error}", hint="create one with `aip kill reset make TARGET`"
        ) from None
    if len(signed.signatures) > SIGNATURES_MAX:
        raise InvalidPayload(
            f"the reset has {len(signed.signatures)} signatures; the maximum is {SIGNATURES_MAX}"
        )
    return signed


def make_reset(
    order: KillOrder,
    fence: str,
    reason: str,
    now: float,
    nonce: str,
    life_s: int,
    level: Level | None,
    rate: int,
) -> Reset:
    if not 0 < life_s <= LIFE_MAX_S:
        raise ResetRefused(f"a reset may be valid for {LIFE_MAX_S} s at most, not {life_s}")
    reset = Reset(fence, order.target, order.epoch, reason, int(now) + life_s, nonce, level, rate)
    _check_milder(reset, order)
    return reset


def lift_order(
    signed: SignedReset,
    orders: KillOrders,
    *,
    fence: str,
    operators: Mapping[str, bytes],
    signers: int,
    now: float,
    by: str,
) -> KillOrder:
    """Verify a signed reset, and return the kill history entry that lowers the order it names. Raises `ResetRefused`.

    `fence` is this platform's id in resets. `operators` holds the public keys by name, and `signers` is the number of
    signatures required.
    """
    reset = signed.reset
    if reset.fence != fence:
        raise ResetRefused("this reset was made for another platform")
    if now >= reset.expires_at:
        raise ResetRefused(f"this reset expired {now - reset.expires_at:.0f} s ago")
    if reset.expires_at > now + LIFE_MAX_S:
        raise ResetRefused(f"this reset would be valid for more than {LIFE_MAX_S} s")
    if not reset.nonce or reset.nonce in orders.spent:
        raise ResetRefused("this reset was used before")
    order = orders.standing.get(reset.scope)
    if order is None:
        raise ResetRefused(f"no kill order is in force for {reset.scope}")
    if order.epoch != reset.epoch:
        raise ResetRefused(
            f"a kill order on {reset.scope} was issued after this reset was made (it is order {order.epoch}; the "
            f"reset is for order {reset.epoch})"
        )
    _check_milder(reset, order)
    names = _signers(signed, operators)
    if len(names) < signers:
        raise ResetRefused(
            f"the reset has only {len(names)} of {signers} signatures: {', '.join(names) or 'nobody'} signed",
            hint="have another operator run `aip kill reset sign FILE`, then `aip kill reset submit FILE`",
            needed=signers,
            signed=list(names),
        )
    return KillOrder(
        reset.scope,
        now,
        by,
        reset.reason,
        lifted=True,
        remains=reset.level,
        rate=float(reset.rate),
        nonce=reset.nonce,
        signers=names,
    )


def _check_milder(reset: Reset, order: KillOrder) -> None:
    level = reset.level
    if level is Level.THROTTLE and reset.rate < 1:
        raise ResetRefused(
            "the reset's rate is too low: a throttle that stays in force needs a rate of at least 1 a second"
        )
    same = level is order.level
    if level is not None and (level > order.level or (same and not _slower(order, reset.rate))):
        raise ResetRefused(
            f"the reset's level {level} is not milder than the kill order on {order.target}: {order.level}"
        )


def _slower(order: KillOrder, rate: float) -> bool:
    return order.level is Level.THROTTLE and order.rate < rate


def _signers(signed: SignedReset, operators: Mapping[str, bytes]) -> tuple[str, ...]:
    """Verify the signatures and return one signer's name per distinct key. Raises `ResetRefused` if a signature is invalid."""
    payload = signed.reset.payload()
    names: dict[bytes, str] = {}
    for signer in signed.signatures:
        key = operators.get(signer.operator)
        if key is None:
            raise ResetRefused(
                f"{signer.operator!r} is not an operator of this platform",
                hint="see `aip kill reset operators`",
            )
        try:
            Ed25519PublicKey.from_public_bytes(key).verify(from_base64(signer.signature), payload)
        except InvalidSignature, ValueError:
            raise ResetRefused(
                f"the signature of {signer.operator} is invalid: the reset was changed after it was signed"
            ) from None
        names.setdefault(key, signer.operator)
    return tuple(names.values())


def operators_folder(home: Home) -> Path:
    return stores.OPERATORS.at(home)


def check_operator(name: str) -> str:
    if not KEY.match(name):
        raise UsageError(f"not an operator's name: {name!r}", hint="letters, digits and . _ : + = -")
    return name


def operator_keys(home: Home) -> dict[str, bytes]:
    """Return the operators' public keys by name. An invalid file raises `Corrupt`, so that no operator is silently ignored."""
    keys: dict[str, bytes] = {}
    paths = sorted(path for path in operators_folder(home).glob("*.pub") if not is_litter(path))
    for path in paths[:OPERATORS_MAX]:
        words = path.read_text(errors="replace").split()
        try:
            head, name, key = words
            raw = base64.b64decode(key, validate=True)
        except ValueError:
            head, name, raw = "", "", b""
        if head != OPERATOR_KEY_HEAD or len(raw) != 32 or name != path.stem:
            raise Corrupt(
                f"{path}: not an operator's key; it should read: {OPERATOR_KEY_HEAD} {path.stem} BASE64"
            )
        keys[name] = raw
    return keys


def create_operator(home: Home, name: str, key_path: Path | None = None) -> Path:
    """Create an operator's key pair, register the public key, and return the private key's path.

    The private key is written to `key_path`, or by default beside the public key.
    """
    folder = operators_folder(home)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    public = folder / f"{check_operator(name)}.pub"
    private = key_path or folder / f"{name}.key"
    if public.exists() or private.exists():
        raise UsageError(
            f"operator {name} has a key already", hint=f"remove {public} and {private} to replace it"
        )
    key = Ed25519PrivateKey.generate()
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write_private(private, PRIVATE_HEAD + pem)
    raw = key.public_key().public_bytes_raw()
    write_private(public, f"{OPERATOR_KEY_HEAD} {name} {base64.b64encode(raw).decode()}\n", mode=0o644)
    return private


def operator_private_key(home: Home, name: str, key_path: Path | None = None) -> Ed25519PrivateKey:
    """Load an operator's private key. Raises `NotFound`, or `UsageError` if others can read it or it is not an Ed25519 key."""
    path = key_path or operators_folder(home) / f"{check_operator(name)}.key"
    if not path.is_file():
        raise NotFound(
            f"operator {name} has no key at {path}", hint=f"create one with `aip kill reset key {name}`"
        )
    if is_exposed(path):
        raise UsageError(
            f"the private key {path} may be read by others", hint=f"restrict access with chmod 600 {path}"
        )
    data = path.read_bytes()[:KEY_FILE_BYTES_MAX]
    try:
        key = serialization.load_pem_private_key(data, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise UsageError(f"{path} holds no private key: {error}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise UsageError(f"{path} holds no Ed25519 key")
    return key
