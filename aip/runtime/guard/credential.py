"""Issues and verifies credentials, which state on whose behalf a message is sent, with which rights, and until when.

A credential is a macaroon (Birgisson et al., "Macaroons: Cookies with Contextual Caveats for Decentralized Authorization in the
Cloud", NDSS 2014). It consists of claims, followed by conditions. The claims are signed with HMAC-SHA256 under the platform's
credential key. Each condition is then signed with the previous signature as its key. This has three consequences:

- Anyone who holds a credential can restrict it by adding a condition. This needs no key (`narrowed`).
- Changing, removing or reordering a claim or condition invalidates the signature.
- Issuing new claims needs the credential key. Cells under the platform's account can read that key; sandboxed agents cannot.

Every credential expires at `Claims.expires_at` (see `end_after`). A kill order of level `revoke` or above invalidates all
earlier credentials (`Claims.epoch`, semantics K10).

An empty credential is not a macaroon. In the default project, it stands for the platform's owner. In other projects, it stands
for a user without any rights.

A condition is a line of text: a keyword followed by capability patterns (`tools.git.git_log`, `tools.git.*`, `*`). Every
condition must hold:

    condition       what it limits                                                  set by
    call PATTERN…   the person's own requests (gateway calls, tasks of a run)       an API key's `may`
    may PATTERN…    the calls of all agents that work on the request                a task's `may`, and `ctx.only`

A condition with any other keyword is refused, since an unknown limit cannot be enforced.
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
from ...base.principals import folded, kind_of
from ...errors import Denied, UsageError
from ..envelope import Envelope

CREDENTIAL_BYTES_MAX = 16 * 2**10  # The size limit of a credential, which every resulting message carries.
# The maximum number of conditions in a credential. Each task, API key or agent that restricts the credential adds one. More
# than this many are rarely needed.
CONDITIONS_MAX = 32
PATTERNS_MAX = 256  # The maximum number of capability patterns in one condition.
CACHED_MAX = 10_000  # The size of each credential cache in a process. An entry takes about 1 KB.
# How long a credential stays valid after its call's deadline, for agents that keep working.
LATER_S = 3_600.0
# Expiry times are rounded up to this step, so that a person's calls share one credential, which is verified once.
STEP_S = 600.0
OWNER_ROLE = "operator"
# The attribute of a person who is an account of the platform's own machine, and needs no key. All such accounts share their
# idempotency keys.
LOCAL = ("aip.local", True)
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
    person: str  # The person's id, such as "user:ada".
    roles: tuple[str, ...] = ()
    attributes: tuple[tuple[str, Scalar | tuple[Scalar, ...]], ...] = ()
    project: str = ""  # The project in which the credential is valid; "" for the default project.
    epoch: int = 0  # The epoch of the newest kill order when the credential was issued.
    expires_at: float = 0.0  # Seconds since the Unix epoch.
    paid_by: str = ""  # The person whose budget pays instead of `person`: the one who started a rehearsal.


class _Sealed(msgspec.Struct, frozen=True, array_like=True):
    """The wire form of a credential. `claims` stays as bytes, so that exactly the signed data is verified."""

    claims: bytes
    conditions: tuple[str, ...]
    seal: bytes


class Credential(msgspec.Struct, frozen=True):
    """A credential with its claims and conditions parsed."""

    claims: Claims
    call: tuple[frozenset[str], ...] = ()
    may: tuple[frozenset[str], ...] = ()

    def allows(self, names: Iterable[str], capability: str, *, by_agent: bool) -> bool:
        """Return whether every applicable condition permits this capability, in any spelling, on an agent with one of `names`."""
        agents = tuple(names)
        limits = self.may if by_agent else self.call
        return all(any(_names_tool(agent, capability, patterns) for agent in agents) for patterns in limits)

    def allows_connector(self, connector: str) -> bool:
        """Return whether every `may` condition permits this connector. Connector names must match exactly."""
        return all(is_named(f"effects.{connector}", patterns) for patterns in self.may)


NOBODY = Credential(Claims("user:nobody"))  # Named after the Unix account without rights.
_sealed = msgspec.msgpack.Decoder(_Sealed)
_claims = msgspec.msgpack.Decoder(Claims)


class Credentials:
    """Issues and verifies the credentials of one platform. It has no clock, so the caller must check expiry."""

    def __init__(self, key: bytes, owner: str, epoch: Callable[[], int] = lambda: 0) -> None:
        """`owner` is the principal of default-project messages without a credential. `epoch` returns the newest kill epoch."""
        self.owner = owner
        self._epoch = epoch
        self._key = key
        self._salts = hashlib.blake2s(key=hmac.digest(key, b"aip audit salts\x01", "sha256"), digest_size=16)
        # This key encrypts the secrets in transcripts (`transcripts/sealed_secrets.py`).
        self.records_key = hmac.digest(key, b"aip records\x01", "sha256")
        self._of_owner = Credential(Claims(owner, (OWNER_ROLE,)))
        self._verified: dict[str, Credential] = {}
        # The cache of issued credentials. Claims are encoded in the key, since Python would treat 1 and True as equal.
        self._issued: dict[tuple[bytes, tuple[str, ...]], str] = {}

    def issue(self, claims: Claims, conditions: Sequence[str] = ()) -> str:
        """Return a credential for `Envelope.credential`, cached for equal claims. Raises `UsageError` if it is too large."""
        data = _encode(claims)
        cache_key = data, tuple(conditions)
        token = self._issued.get(cache_key)
        if token is None:
            seal = hmac.digest(self._key, data, "sha256")
            token = _text(data, (), seal, conditions)
            if len(self._issued) >= CACHED_MAX:
                self._issued.clear()
            self._issued[cache_key] = token
        return token

    def salt(self, name: str) -> bytes:
        """Derive the secret audit log salt for one message or key. One salt reveals nothing about the others."""
        hasher = self._salts.copy()
        hasher.update(name.encode(errors="surrogatepass"))
        return hasher.digest()

    def of(self, envelope: Envelope) -> Credential:
        """Return a message's verified credential, or the default one if it carries none. Raises `CredentialInvalid`."""
        if envelope.credential:
            return self.verify(envelope.credential)
        return NOBODY if envelope.tenant else self._of_owner

    def is_personal(self, claims: Claims) -> bool:
        """Return whether work is done for a person. That of a trigger, a local account or the platform's owner is not."""
        is_of_platform = claims.person in (self.owner, NOBODY.claims.person) or LOCAL in claims.attributes
        return not is_of_platform and kind_of(claims.person) != "trigger"

    def narrowed(self, envelope: Envelope, condition: str, ends_at: float) -> str:
        """Return the credential of `envelope`, restricted by `condition`.

        If the message has no credential, issue one for its default principal that expires at `ends_at`.
        """
        if envelope.credential:
            return narrowed(envelope.credential, condition)
        claims = msgspec.structs.replace(
            self.of(envelope).claims, project=envelope.tenant, epoch=self._epoch(), expires_at=ends_at
        )
        return self.issue(claims, (condition,))

    def of_account(self, envelope: Envelope, account: str, now: float) -> str:
        """Return the credential of a local client's message, with another `account` of the machine as its person."""
        ends_at = end_after(max(envelope.deadline_max, envelope.deadline) or now)
        claims = Claims(account, (OWNER_ROLE,), (LOCAL,), envelope.tenant, self._epoch(), ends_at)
        return self.issue(claims, _decoded(envelope.credential).conditions if envelope.credential else ())

    def renewed(self, credential: str, ends_at: float) -> str:
        """Reissue a credential with the current epoch and a new expiry; "" stays "". Raises `CredentialInvalid`."""
        if not credential:
            return ""
        claims = msgspec.structs.replace(
            self.verify(credential).claims, epoch=self._epoch(), expires_at=ends_at
        )
        return self.issue(claims, _decoded(credential).conditions)

    def verify(self, credential: str) -> Credential:
        """Verify a credential's signature and parse it. Raises `CredentialInvalid`."""
        parsed = self._verified.get(credential)
        if parsed is None:
            parsed = self._verify(credential)
            if len(self._verified) >= CACHED_MAX:
                self._verified.clear()
            self._verified[credential] = parsed
        return parsed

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
    """Return the person named in an already verified credential, or "" for the platform's owner."""
    try:
        return _read(_decoded(credential)).claims.person if credential else ""
    except CredentialInvalid:
        return ""


# This stands for the `owner_digest` of work without a person. An earlier release has left that field empty for all work.
NO_PERSON = "-"


@lru_cache(CACHED_MAX)
def owner_digest(person: str) -> str:
    """Return the digest by which an erasure finds a person's states and results (`actors/shard/erasure.py`). "" stays ""."""
    return person and hashlib.sha256(folded(person).encode(errors="surrogatepass")).hexdigest()[:16]


def writers_of(credential: str) -> tuple[str, ...]:
    """Return the `owner_digest` of each person whose data a message may hold. "" stands for unknown people.

    An account of the platform's machine is also that of an application, which calls on behalf of anybody.
    """
    own = owner_digest(person_of(credential))
    return (own or NO_PERSON, "") if not own or is_local(credential, "") else (own,)


def is_outsider(credential: str) -> bool:
    """Return whether an already verified credential is that of an end user or a buyer, who must learn nothing of others.

    Operators are no outsiders, and neither are triggers or the platform's owner.
    """
    if not (person := person_of(credential)) or kind_of(person) == "trigger":
        return False
    # A buyer has the name of its account, and an operator's role in the seller's project.
    return not (person.startswith("user:") and OWNER_ROLE in _read(_decoded(credential)).claims.roles)


@lru_cache(CACHED_MAX)
def is_local(credential: str, tenant: str) -> bool:
    """Return whether an already verified credential stands for an account of the platform's own machine."""
    try:
        return LOCAL in _read(_decoded(credential)).claims.attributes if credential else not tenant
    except CredentialInvalid:
        return False


def end_after(deadline: float) -> float:
    """Return the expiry time for the credential of a call with this deadline."""
    return math.ceil((deadline + LATER_S) / STEP_S) * STEP_S


def narrowed(credential: str, condition: str) -> str:
    """Return the credential with one more condition. Raises `CredentialInvalid`, or `UsageError` if there are too many."""
    sealed = _decoded(credential)
    return _text(sealed.claims, sealed.conditions, sealed.seal, (condition,))


def condition(word: str, patterns: Sequence[str]) -> str:
    """Build a `call` or `may` condition from capability patterns. Raises `UsageError` if a pattern is invalid."""
    if not 0 < len(patterns) <= PATTERNS_MAX:
        raise UsageError(
            f"a credential must be narrowed to between 1 and {PATTERNS_MAX} capabilities, not {len(patterns)}"
        )
    for pattern in patterns:
        if not isinstance(pattern, str) or not re.fullmatch(CAPABILITIES_FORM, pattern):
            raise UsageError(
                f"{pattern!r} is not a valid capability pattern",
                hint="write AGENT.CAPABILITY, such as tools.git.git_log, or AGENT.* for all of one agent",
            )
    return " ".join((word, *patterns))


def attributes_of(given: Mapping[str, Any]) -> tuple[tuple[str, Scalar | tuple[Scalar, ...]], ...]:
    """Convert attributes to the sorted tuples that claims hold, so that equal attributes give the same credential."""
    return tuple(
        (name, tuple(value) if isinstance(value, list | tuple) else value)
        for name, value in sorted(given.items())
    )


def _text(claims: bytes, known: tuple[str, ...], seal: bytes, more: Sequence[str]) -> str:
    if len(known) + len(more) > CONDITIONS_MAX:
        raise UsageError(
            f"too many conditions: a credential has at most {CONDITIONS_MAX} conditions",
            hint="narrow the credential once, to the capabilities that the work needs",
        )
    for condition in more:
        seal = hmac.digest(seal, condition.encode(), "sha256")
    data = _encode(_Sealed(claims, (*known, *more), seal))
    if len(data) > CREDENTIAL_BYTES_MAX:
        raise UsageError(
            f"a credential of {len(data)} bytes is larger than {CREDENTIAL_BYTES_MAX}",
            hint="copy fewer claims from the sign-in token into the caller's attributes, or list fewer capabilities",
        )
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decoded(credential: str) -> _Sealed:
    if len(credential) > CREDENTIAL_BYTES_MAX * 4 // 3 + 4:
        raise CredentialInvalid(
            f"a credential of {len(credential)} characters is not read: it is too long", reason="size"
        )
    try:
        padded = credential + "=" * (-len(credential) % 4)
        sealed = _sealed.decode(base64.b64decode(padded, b"-_", validate=True))
    except binascii.Error, ValueError, msgspec.DecodeError:
        raise CredentialInvalid("the credential of a message cannot be read", reason="form") from None
    if len(sealed.conditions) > CONDITIONS_MAX:
        raise CredentialInvalid(
            f"a credential has {len(sealed.conditions)} conditions; the limit is {CONDITIONS_MAX}",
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
    names = [pattern.removeprefix(f"{agent}.") for pattern in patterns if pattern.startswith(f"{agent}.")]
    return any(
        normal_name(capability).startswith(f"{normal_name(name.removesuffix('.*'))}.")
        if name.endswith(".*")
        else identity(name) == identity(capability)
        for name in names
    )


def is_named(asked: str, patterns: frozenset[str]) -> bool:
    """Return whether a pattern matches `agent.capability`, exactly or as a wildcard such as `agent.*`."""
    if asked in patterns or "*" in patterns:
        return True
    at = asked.rfind(".")
    while at > 0:
        if f"{asked[:at]}.*" in patterns:
            return True
        at = asked.rfind(".", 0, at)
    return False
