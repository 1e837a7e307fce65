"""Issues access keys to agents of other platforms, in exchange for a verifiable credential (`POST /v1/keys`).

The agent gets a credential from its own platform, and signs it with the agent's own key (`aip.identity.credential`). The signed
result is a "presentation", which the agent sends to the gateway. gateway.yaml lists the accepted issuers of credentials. For
each issuer, it sets the agents' project, role and capabilities. The response is an ordinary access key, which expires after
`KEY_S`.

A presentation can be used only once, even with several replicas. Each issued key stores the digest of its presentation, and
only one process at a time changes the file of keys.

For each request, the gateway first verifies the issuer and the signature. Only then does it fetch the issuer's revocation list,
from the address in gateway.yaml. A key issued before a revocation stays valid until it expires.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from typing import Any

from ...client.documents import fetch_document
from ...governance.projects import ProjectStore, Role
from ...governance.projects.project import AccessKey, mint
from ...governance.projects.project_store import KEYS_MAX, Record
from ...identity.credential import MAY, Verified, verify_presentation
from ...identity.did import ProofRefused, keys_of
from ...identity.proof import Json, read_document
from ...identity.status import is_revoked
from ...runtime.guard.credential import CALL, condition, is_named
from ..settings import CredentialIssuer
from ..transport.rate_limits import TooOften
from .claims import plain_claims

# The lifetime of an issued access key. An agent can keep working for at most this long after its credential is revoked.
KEY_S = 900.0
# To prevent replay, a used credential presentation is remembered for longer than it is valid.
REMEMBERED_S = 600.0
# The maximum number of access keys that agents of other platforms may hold, so that room is left for people's keys.
GIVEN_MAX = KEYS_MAX // 2


class CredentialExchange:
    def __init__(
        self,
        accepted: Sequence[CredentialIssuer],
        projects: ProjectStore,
        audience: str,
        fetch: Callable[[str], Json] = fetch_document,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Accept credentials of the `accepted` issuers. Presentations must be made for `audience`, the gateway's own URL."""
        self._accepted = {rules.issuer: rules for rules in accepted}
        self._issuers = {did: keys_of(did) for did in self._accepted}
        self._projects = projects
        self._audience = audience
        self._fetch = fetch
        self._clock = clock

    def exchange(self, data: bytes, record: Record) -> Json:
        """Issue an access key in exchange for `data`, an agent's signed presentation of a verifiable credential.

        `record` writes the audit entries. Blocks while it fetches the issuer's revocation list. Raises `ProofRefused`.
        """
        now = self._clock()
        presented = verify_presentation(
            read_document(data), self._audience, self._issuers, now, is_revoked=self._is_revoked
        )
        if len(presented.credentials) != 1:
            raise ProofRefused("the presentation must contain exactly one credential", reason="size")
        (verified,) = presented.credentials
        rules = self._accepted[verified.issuer]
        lasts_s = KEY_S if verified.valid_until is None else min(KEY_S, verified.valid_until - now)
        key, text = mint(
            rules.project,
            Role.named(rules.role),
            f"user:{presented.holder}",
            now,
            lasts_s=lasts_s,
            scopes=("agents", "mcp"),
            may=_allowed(verified.claims.get(MAY), rules.may),
            attributes=plain_claims(verified.claims, rules.attributes),
            presentation=hashlib.sha256(f"{presented.holder} {presented.nonce}".encode()).hexdigest(),
        )
        give_once(self._projects, key, record, now)
        return {
            "key": text,
            "id": key.id,
            "project": key.project,
            "role": str(key.role),
            "person": key.person,
            "expires_at_s": key.expires_at,
        }

    def _is_revoked(self, found: Verified) -> bool:
        place = f"{self._accepted[found.issuer].url}/"

        def read(url: str) -> Json:
            if not url.startswith(place):
                raise ProofRefused(
                    f"the credential's revocation list is at {url[:200]}, but gateway.yaml requires {place}",
                    reason="status",
                )
            return self._fetch(url)

        return is_revoked(found, self._issuers, self._clock(), read)


def give_once(projects: ProjectStore, key: AccessKey, record: Record, now: float) -> None:
    """Store `key`, which an outside agent gets in exchange for a signed credential (`key.presentation`).

    Raises `ProofRefused` if any replica has already issued a key for that presentation. Raises `TooOften` at `GIVEN_MAX` keys.
    """
    with projects.changed(record) as page:
        _forget_old(page.keys, now)
        issued = [other for other in page.keys.values() if other.presentation]
        if any(other.presentation == key.presentation for other in issued):
            raise ProofRefused("this presentation was used before", reason="replay", hint="sign a new one")
        if len(issued) >= GIVEN_MAX:
            raise TooOften(
                f"too many keys were issued in exchange for credentials: the limit is {GIVEN_MAX}",
                retry_after_s=KEY_S,
            )
        page.add_key(key)


def _allowed(by_issuer: object, here: tuple[str, ...]) -> tuple[str, ...]:
    """Return the capabilities that both the credential and gateway.yaml allow. If either lists none, it sets no limit."""
    if by_issuer is None:
        return here
    named: list[Any] = by_issuer if isinstance(by_issuer, list) else [by_issuer]
    condition(CALL, named)  # Called only to validate: raises if an entry is not a capability name.
    allowed = tuple(name for name in named if not here or is_named(name, frozenset(here)))
    if not allowed:
        raise ProofRefused("the credential and gateway.yaml allow no capability in common", reason="issuer")
    return allowed


def _forget_old(keys: dict[str, AccessKey], now: float) -> None:
    """Remove the expired keys that were issued in exchange for credentials, so that they do not fill the key file."""
    for key in [key for key in keys.values() if key.presentation]:
        if now > max(key.expires_at, key.created_at + REMEMBERED_S):
            del keys[key.id]
