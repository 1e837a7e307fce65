"""Keys for agents of other platforms: `POST /v1/keys` takes a credential instead of a secret.

    the agent          presents a credential of its platform to this gateway, signed with its own key (`aip.identity.credential`)
    gateway.yaml       names the issuer, and the project, role and capabilities of its agents
    the answer         an ordinary key, which expires after `KEY_S`

A presentation can be used only once across all replicas: each key stores the digest of its presentation, and only one process
at a time changes the key file. The issuer's status list is fetched for each request, from the address in gateway.yaml, but only
after the issuer and the signature are verified. A key issued before a revocation stays valid until it expires.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from typing import Any

from ..client.documents import fetch_document
from ..governance.projects import ProjectStore, Role
from ..governance.projects.project import AccessKey, mint
from ..governance.projects.project_store import KEYS_MAX, Record
from ..identity.credential import MAY, Verified, verify_presentation
from ..identity.did import ProofRefused, keys_of
from ..identity.proof import Json, read_document
from ..identity.status import is_revoked
from ..runtime.guard.credential import CALL, condition, is_named
from .claims import plain_claims
from .rate_limits import TooOften
from .settings import CredentialIssuer

# The lifetime of a key. An agent can keep working for at most this long after its credential is revoked.
KEY_S = 900.0
REMEMBERED_S = 600.0  # Used presentations are remembered for longer than any presentation is valid.
# The maximum number of exchanged keys at a time. The other half is left for people's keys.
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
        """Issue a key for a presentation. Blocks while it fetches the issuer's status list. Raises `ProofRefused`."""
        now = self._clock()
        presented = verify_presentation(
            read_document(data), self._audience, self._issuers, now, is_revoked=self._is_revoked
        )
        if len(presented.credentials) != 1:
            raise ProofRefused("present one credential", reason="size")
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
                    f"the status list is at {url[:200]}, not at {place} as gateway.yaml says", reason="status"
                )
            return self._fetch(url)

        return is_revoked(found, self._issuers, self._clock(), read)


def give_once(projects: ProjectStore, key: AccessKey, record: Record, now: float) -> None:
    """Store a key, unless a replica has already issued one for the same presentation. Raises `ProofRefused` or `TooOften`."""
    with projects.changed(record) as page:
        _forget_old(page.keys, now)
        issued = [other for other in page.keys.values() if other.presentation]
        if any(other.presentation == key.presentation for other in issued):
            raise ProofRefused("this presentation was used before", reason="replay", hint="make a new one")
        if len(issued) >= GIVEN_MAX:
            raise TooOften(f"limit of {GIVEN_MAX} valid keys for credentials reached", retry_after_s=KEY_S)
        page.add_key(key)


def _allowed(by_issuer: object, here: tuple[str, ...]) -> tuple[str, ...]:
    """Return the capabilities that both the credential and gateway.yaml allow. If either lists none, it sets no limit."""
    if by_issuer is None:
        return here
    named: list[Any] = by_issuer if isinstance(by_issuer, list) else [by_issuer]
    condition(CALL, named)  # This raises if an entry is not a capability name.
    allowed = tuple(name for name in named if not here or is_named(name, frozenset(here)))
    if not allowed:
        raise ProofRefused("the credential allows nothing that gateway.yaml allows", reason="issuer")
    return allowed


def _forget_old(keys: dict[str, AccessKey], now: float) -> None:
    """Remove expired keys that were issued for presentations, so that they do not fill the key file."""
    for key in [key for key in keys.values() if key.presentation]:
        if now > max(key.expires_at, key.created_at + REMEMBERED_S):
            del keys[key.id]
