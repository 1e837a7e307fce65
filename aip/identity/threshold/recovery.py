"""The recovery key: a key pair whose private half exists only as shares that people keep.

The platform's keys are split into shares, which nodes hold. Whenever a node gets a new share, it encrypts a copy with the
public recovery key. Recovery decrypts and combines these copies, so it works even if a platform key never existed in one place.

The people's shares therefore stay valid when a platform key is refreshed or replaced. They are useless without the encrypted
copies in the data directory. A person's share is encoded as follows:

    code = format (1 byte) · id of the recovery key (4) · index (1) · share (32) · checksum (4, of SHA-256)

A share file contains the code as 84 hexadecimal digits. Case, spaces, line breaks and email quote marks are ignored. The letter
O is read as 0, and the letters I and L as 1.
"""

from __future__ import annotations

import hashlib
import re
import textwrap
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, field

from ...errors import Corrupt, UsageError, UserError
from ...storage.crypto import sealed_box
from .groups import ED25519, Entropy
from .records import HOLDERS_MAX, KeyRecord, Recovery, digest_of, group_named, name_of
from .sharing import is_share, polynomial, secret_of, share_at

FORMAT = 1
DIGITS = 84
PEOPLE_MAX = HOLDERS_MAX
_PERSON = re.compile(r"\w[\w.@+-]{0,59}\Z")  # The name becomes a file name.
_BEGIN, _END = "BEGINAIPRECOVERYSHARE", "ENDAIPRECOVERYSHARE"


class BadShare(UserError):
    """A recovery share is damaged, or does not belong with the others. Nothing was changed."""

    code = "user.recovery_share"
    default_hint = "compare it with the original, or take the share of another person"


@dataclass(frozen=True, slots=True)
class PersonShare:
    source: str  # Names the share in errors, usually by its file name.
    recovery: str
    index: int
    value: bytes = field(repr=False)


def deal(people: Sequence[str], need: int, now_s: int, entropy: Entropy) -> tuple[Recovery, list[str]]:
    """Create a recovery key, and return it with the text of each person's share file. Raises `UsageError`."""
    for person in people:
        if not _PERSON.match(person):
            raise UsageError(
                f"invalid name of a person: {person[:80]!r} cannot name a share file",
                hint="use up to 60 letters, digits and . @ + -",
            )
    if len({person.casefold() for person in people}) < len(people):
        raise UsageError("a person is named twice", hint="list each person once, since each gets one share")
    if not 2 <= need <= len(people) <= PEOPLE_MAX:
        raise UsageError(
            f"invalid recovery threshold: a recovery cannot need {need} of {len(people)} people",
            hint=f"name 2 to {PEOPLE_MAX} people, and require the shares of at least 2 of them",
        )
    coefficients = polynomial(ED25519, ED25519.random(entropy), need, entropy)
    public = sealed_box.public_of(_private(coefficients[0]))
    recovery = Recovery(tuple(people), tuple(map(ED25519.public, coefficients)), public, now_s)
    indices = range(1, len(people) + 1)
    return recovery, [text_of(recovery, index, share_at(ED25519, coefficients, index)) for index in indices]


def text_of(recovery: Recovery, index: int, value: bytes) -> str:
    code = bytes([FORMAT, *bytes.fromhex(recovery.id), index, *value])
    return (
        f"This is the share of {recovery.people[index - 1]} in the recovery key {recovery.id}. Keep it secret.\n"
        f"Any {recovery} can run: aip keys recover FILE...\n\n"
        "-----BEGIN AIP RECOVERY SHARE-----\n"
        f"{textwrap.fill((code + _checksum(code)).hex(' ', 2).upper(), 34)}\n"
        "-----END AIP RECOVERY SHARE-----\n"
    )


def parse(text: str, source: str) -> PersonShare:
    """Parse a share from between its BEGIN and END markers, or from a text of only its digits. Raises `BadShare`."""
    plain = "".join(filter(str.isalnum, unicodedata.normalize("NFKC", text))).upper()
    codes = {part.partition(_END)[0] for part in plain.split(_BEGIN)[1:] or [plain]}
    if len(codes) > 1:
        raise BadShare(f"{source} has several shares", hint="give each a file of its own")
    digits = codes.pop().translate(str.maketrans("OIL", "011"))
    if stray := re.search("[^0-9A-F]", digits):
        if _BEGIN not in plain and len(digits) != DIGITS:
            raise BadShare(
                f"{source} has no recovery share",
                hint="a share starts with the line 'BEGIN AIP RECOVERY SHARE'",
            )
        raise BadShare(
            f"{source} has {stray.group()!r} in group {stray.start() // 4 + 1}, which is not a hex digit"
        )
    if len(digits) != DIGITS:
        raise BadShare(f"{source} has {len(digits)} digits in place of {DIGITS}: it was cut or mistyped")
    code = bytes.fromhex(digits)
    if code[-4:] != _checksum(code[:-4]):
        raise BadShare(f"{source} has a wrong digit: its checksum does not fit")
    if code[0] != FORMAT:
        raise BadShare(f"{source} was written by a later AIP", hint="recover with that version")
    return PersonShare(source, code[1:5].hex(), code[5], code[6:-4])


def private_key(recovery: Recovery, shares: Sequence[PersonShare]) -> bytes:
    """Reconstruct the private recovery key from people's shares. Raises `BadShare` if any share is wrong."""
    valid: dict[int, PersonShare] = {}
    for share in shares:
        if share.recovery != recovery.id:
            raise BadShare(
                f"{share.source} is a share of the recovery key {share.recovery}, not of {recovery.id}",
                hint=f"it belongs to another data directory or set of shares; use the shares of {recovery}",
            )
        is_known = 1 <= share.index <= len(recovery.people)
        if not is_known or not is_share(ED25519, recovery.commitments, share.index, share.value):
            raise BadShare(f"verification failed: {share.source} is not the share that was dealt")
        if share.index in valid:
            raise BadShare(
                f"{valid[share.index].source} and {share.source} are both the share of "
                f"{recovery.people[share.index - 1]}",
                hint=f"a recovery needs the shares of {recovery}",
            )
        valid[share.index] = share
    if len(valid) < recovery.need:
        raise BadShare(
            f"too few shares: a recovery needs the shares of {recovery}",
            hint=f"bring {recovery.need - len(valid)} more",
        )
    return _private(secret_of(ED25519, {index: share.value for index, share in valid.items()}))


def recover(record: KeyRecord, shares: Sequence[PersonShare]) -> bytes:
    """Reconstruct a shared key's secret. Raises `BadShare`, or `Corrupt` if too many holders left invalid shares."""
    committee = record.committee
    private, group = private_key(committee.recovery, shares), group_named(committee.group)
    good, liars = {}, []
    for confirmation in record.confirmations:
        index, share = committee.index(confirmation.author), sealed_box.unseal(private, confirmation.body)
        if share is not None and is_share(group, record.key.commitments, index, share):
            good[index] = share
        else:
            liars.append(name_of(confirmation.author))
    if len(good) < committee.need:
        raise Corrupt(
            f"cannot recover the key: the holders {', '.join(liars)} stored invalid shares",
            hint="restore the key's record in keys/ from an earlier backup of this data directory",
        )
    return secret_of(group, good)


def _private(secret: bytes) -> bytes:
    return digest_of(("aip/threshold/1", "recovery", secret))


def _checksum(code: bytes) -> bytes:
    return hashlib.sha256(code).digest()[:4]
