"""Credentials: on behalf of which person a message is sent, with which rights, and until when.

A credential is a macaroon (Birgisson et al., "Macaroons: Cookies with Contextual Caveats for Decentralized Authorization in the
Cloud", NDSS 2014): claims and conditions, each sealed with an HMAC-SHA256 that is keyed by the seal before it. The first key is
the platform's credential key. So

    narrow      a holder adds a condition to its credential without any key (`narrowed`)
    widen       a claim or condition that was changed, removed or reordered breaks the seal
    forge       making claims takes the credential key; cells of the platform's account can read it, sandboxed agents cannot

`Claims.expires_at` ends every credential (`end_after`), and a kill order of level `revoke` or above makes void what was issued
before it (`Claims.epoch`, semantics K10). An empty credential is no macaroon: it stands for the platform's owner in the home's
own project, and for nobody, without any rights, in others.

A condition is a line of text, a word and capabilities (`tools.git.git_log`, `tools.git.*`, `*`). Each of them has to hold:

    call PATTERN…   limits what the person asks for: calls over the gateway, tasks of a run. An API key with `may` has it
    may PATTERN…    limits what agents ask for while they work on it, however many are in between: `may` of a task, `ctx.only`

A condition with another word is refused, since a limit that is not understood cannot be kept.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from ...base.formats.spelling import identity, normal_name
from ...errors import Denied, UsageError
from ..envelope import Envelope

CREDENTIAL_BYTES_MAX = 16 * 2**10  # Travels with every message that the call causes.
CONDITIONS_MAX = 32  # One for each task, key or agent that narrows it: deeper chains of delegation are rare.
PATTERNS_MAX = 256  # Of one condition.
CACHED_MAX = 10_000  # Verified credentials of one process, and issued ones, at about 1 KB each.
LATER_S = 3_600.0  # Agents may go on for so long after the deadline of the call that has started them.
STEP_S = 600.0  # Ends are rounded up to these steps, so that one person's calls share a credential, which is verified once.
OWNER_ROLE = "operator"
CALL, MAY = "call", "may"
_WORD = r"[A-Za-z0-9_-]{1,64}"
CAPABILITIES_FORM = rf"^(\*|{_WORD}(\.{_WORD}){{0,8}}\.({_WORD}|\*))$"  # AGENT.CAPABILITY, AGENT.* or *

Scalar = str | int | float | bool | None

_encode = msgspec.msgpack.Encoder().encode


class CredentialInvalid(Denied):
    """The credential of a message does not verify, has expired, or does not allow the message."""

    code = "refused.credential"
    default_hint = "call again: each call over the gateway and each attempt of a run gets a new credential"


class Claims(msgspec.Struct, frozen=True, array_like=True):
    person: str  # Such as user:ada.
    roles: tuple[str, ...] = ()
    attributes: tuple[tuple[str, Scalar | tuple[Scalar, ...]], ...] = ()
    project: str = ""  # The tenant that the credential counts in; "" for the home's own project.
    epoch: int = 0  # The newest kill order's epoch when it was issued.
    expires_at: float = 0.0  # Seconds since the Unix epoch.
    paid_by: str = ""  # In a rehearsal: the person who started it.


class _Sealed(msgspec.Struct, frozen=True, array_like=True):
    """The encoded form. `claims` stay bytes, so that exactly what was sealed is verified."""

    claims: bytes
    conditions: tuple[str, ...]
    seal: bytes


class Credential(msgspec.Struct, frozen=True):
    """A credential whose claims and conditions were read."""

    claims: Claims
    call: tuple[frozenset[str], ...] = ()
    may: tuple[frozenset[str], ...] = ()

    def allows(self, names: Iterable[str], capability: str, *, by_agent: bool) -> bool:
        """Whether all conditions on such a message name this capability, in any spelling, of an agent that has these names."""
        agents = tuple(names)
        limits = self.may if by_agent else self.call
        return all(any(_names_tool(agent, capability, patterns) for agent in agents) for patterns in limits)

    def allows_connector(self, connector: str) -> bool:
        """Whether all conditions on agents name this connector, which has one spelling."""
        return all(is_named(f"effects.{connector}", patterns) for patterns in self.may)


NOBODY = Credential(Claims("user:nobody"))  # As Unix calls the account without rights.
_sealed = msgspec.msgpack.Decoder(_Sealed)
_claims = msgspec.msgpack.Decoder(Claims)


class Credentials:
    """Issues and verifies the credentials of one platform. Pure: the key is handed in, and expiry is for the caller to check."""

    def __init__(self, key: bytes, owner: str, epoch: Callable[[], int] = lambda: 0) -> None:
        """`owner`: the person of messages without a credential, in the home's own project. `epoch`: the newest kill order's."""
        self.owner = owner
        self._epoch = epoch
        self._key = key
        self._salts = hashlib.blake2s(key=hmac.digest(key, b"aip audit salts\x01", "sha256"), digest_size=16)
        self._of_owner = Credential(Claims(owner, (OWNER_ROLE,)))
        self._verified: dict[str, Credential] = {}
        # By what is in them, encoded: for a dict of claims 1 and True would be the same.
        self._issued: dict[tuple[bytes, tuple[str, ...]], str] = {}

    def issue(self, claims: Claims, conditions: Sequence[str] = ()) -> str:
        """A credential for `Envelope.credential`, one for equal claims. Raises `UsageError` where it would be too large."""
        data = _encode(claims)
        made_of = data, tuple(conditions)
        known = self._issued.get(made_of)
        if known is None:
            seal = hmac.digest(self._key, data, "sha256")
            known = _text(data, (), seal, conditions)
            if len(self._issued) >= CACHED_MAX:
                self._issued.clear()
            self._issued[made_of] = known
        return known

    def salt(self, name: str) -> bytes:
        """A secret for one message or key in the audit log. It tells nothing of the others."""
        made = self._salts.copy()
        made.update(name.encode(errors="surrogatepass"))
        return made.digest()

    def of(self, envelope: Envelope) -> Credential:
        """The credential of a message, also of one that carries none. Raises `CredentialInvalid`."""
        if envelope.credential:
            return self.verify(envelope.credential)
        return NOBODY if envelope.tenant else self._of_owner

    def narrowed(self, envelope: Envelope, condition: str, ends_at: float) -> str:
        """The credential of a message with one more condition. One for its owner is made where it carries none."""
        if envelope.credential:
            return narrowed(envelope.credential, condition)
        claims = msgspec.structs.replace(
            self.of(envelope).claims, project=envelope.tenant, epoch=self._epoch(), expires_at=ends_at
        )
        return self.issue(claims, (condition,))

    def renewed(self, credential: str, ends_at: float) -> str:
        """The same claims and conditions, issued now; "" for none. Raises `CredentialInvalid`."""
        if not credential:
            return ""
        claims = msgspec.structs.replace(
            self.verify(credential).claims, epoch=self._epoch(), expires_at=ends_at
        )
        return self.issue(claims, _decoded(credential).conditions)

    def verify(self, credential: str) -> Credential:
        """Read a credential whose seal holds. Raises `CredentialInvalid`."""
        known = self._verified.get(credential)
        if known is None:
            known = self._verify(credential)
            if len(self._verified) >= CACHED_MAX:
                self._verified.clear()
            self._verified[credential] = known
        return known

    def _verify(self, credential: str) -> Credential:
        sealed = _decoded(credential)
        seal = hmac.digest(self._key, sealed.claims, "sha256")
        for condition in sealed.conditions:
            seal = hmac.digest(seal, condition.encode(), "sha256")
        if not hmac.compare_digest(seal, sealed.seal):
            raise CredentialInvalid(
                "the credential does not verify: it was changed, or another platform issued it",
                reason="forged",
            )
        return _read(sealed)


@lru_cache(CACHED_MAX)
def person_of(credential: str) -> str:
    """The person of a credential that was verified already; "" for the platform's owner."""
    try:
        return _read(_decoded(credential)).claims.person if credential else ""
    except CredentialInvalid:
        return ""


def end_after(deadline: float) -> float:
    """When the credential of a call with this deadline ends."""
    return math.ceil((deadline + LATER_S) / STEP_S) * STEP_S


def narrowed(credential: str, condition: str) -> str:
    """The credential with one more condition. Raises `CredentialInvalid`, or `UsageError` where it has too many."""
    sealed = _decoded(credential)
    return _text(sealed.claims, sealed.conditions, sealed.seal, (condition,))


def condition(word: str, patterns: Sequence[str]) -> str:
    """The condition `call` or `may` with these capabilities. Raises `UsageError`."""
    if not 0 < len(patterns) <= PATTERNS_MAX:
        raise UsageError(f"a credential is narrowed to 1 to {PATTERNS_MAX} capabilities, not {len(patterns)}")
    for pattern in patterns:
        if not isinstance(pattern, str) or not re.fullmatch(CAPABILITIES_FORM, pattern):
            raise UsageError(
                f"{pattern!r} names no capability of an agent",
                hint="write AGENT.CAPABILITY, such as tools.git.git_log, or AGENT.* for all of one agent",
            )
    return " ".join((word, *patterns))


def attributes_of(given: Mapping[str, Any]) -> tuple[tuple[str, Scalar | tuple[Scalar, ...]], ...]:
    """Attributes as claims hold them, in one order, so that equal ones are one credential."""
    return tuple(
        (name, tuple(value) if isinstance(value, list | tuple) else value)
        for name, value in sorted(given.items())
    )


def _text(claims: bytes, known: tuple[str, ...], seal: bytes, more: Sequence[str]) -> str:
    if len(known) + len(more) > CONDITIONS_MAX:
        raise UsageError(
            f"a credential has at most {CONDITIONS_MAX} conditions",
            hint="narrow once, to what the work needs",
        )
    for condition in more:
        seal = hmac.digest(seal, condition.encode(), "sha256")
    data = _encode(_Sealed(claims, (*known, *more), seal))
    if len(data) > CREDENTIAL_BYTES_MAX:
        raise UsageError(
            f"a credential of {len(data)} bytes is larger than {CREDENTIAL_BYTES_MAX}",
            hint="take fewer claims of the token as attributes, or shorter lists of capabilities",
        )
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decoded(credential: str) -> _Sealed:
    if len(credential) > CREDENTIAL_BYTES_MAX * 4 // 3 + 4:
        raise CredentialInvalid(f"a credential of {len(credential)} characters is not read", reason="size")
    try:
        padded = credential + "=" * (-len(credential) % 4)
        sealed = _sealed.decode(base64.b64decode(padded, b"-_", validate=True))
    except (binascii.Error, ValueError, msgspec.DecodeError):
        raise CredentialInvalid("the credential of a message cannot be read", reason="form") from None
    if len(sealed.conditions) > CONDITIONS_MAX:
        raise CredentialInvalid(
            f"a credential has {len(sealed.conditions)} conditions; {CONDITIONS_MAX} are the most",
            reason="size",
        )
    return sealed


def _read(sealed: _Sealed) -> Credential:
    try:
        claims = _claims.decode(sealed.claims)
    except msgspec.DecodeError:
        raise CredentialInvalid("the claims of a credential cannot be read", reason="form") from None
    limits: dict[str, list[frozenset[str]]] = {CALL: [], MAY: []}
    for condition in sealed.conditions:
        word, *patterns = condition.split(" ")
        if word not in limits:
            raise CredentialInvalid(
                f"a credential has an unknown condition: {word[:40]!r}", reason="condition"
            )
        limits[word].append(frozenset(patterns))
    return Credential(claims, tuple(limits[CALL]), tuple(limits[MAY]))


@lru_cache(CACHED_MAX)
def _names_tool(agent: str, capability: str, patterns: frozenset[str]) -> bool:
    if is_named(f"{agent}.{capability}", patterns):
        return True
    own = [one.removeprefix(f"{agent}.") for one in patterns if one.startswith(f"{agent}.")]
    return any(
        normal_name(capability).startswith(f"{normal_name(one.removesuffix('.*'))}.")
        if one.endswith(".*")
        else identity(one) == identity(capability)
        for one in own
    )


def is_named(asked: str, patterns: frozenset[str]) -> bool:
    """Whether a pattern names `agent.capability`: by its full name, or by a beginning that ends at a dot."""
    if asked in patterns or "*" in patterns:
        return True
    at = asked.rfind(".")
    while at > 0:
        if f"{asked[:at]}.*" in patterns:
            return True
        at = asked.rfind(".", 0, at)
    return False
