"""Issues tokens that prove an agent's identity to external systems. A connector uses them if it has `identity: AUDIENCE`.

A token replaces a stored secret. It is a JSON Web Token, valid for five minutes, with the claims of RFC 8693, 4.1. `sub` is the
person for whom the agent acts, and `act.sub` is the agent. `jti` is the effect's idempotency key, which is the same for every
attempt.

AIP's HTTP gateway publishes the public key, like any OpenID Connect issuer, so that receivers can verify tokens. Tokens are
signed with ES256, which cloud providers accept for workload identities.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Mapping
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from ...base.ids import check_address
from ...runtime.envelope import Envelope
from ...runtime.guard.credential import Credentials

ALGORITHM = "ES256"
LIFE_S = 300.0


class Identities:
    """Issues the JWTs that identify agents to external systems, signed with the platform's private `key`."""

    def __init__(self, key: ec.EllipticCurvePrivateKey, credentials: Credentials) -> None:
        self._key = key
        self._key_id = key_set(key)["keys"][0]["kid"]
        self._credentials = credentials

    def token(self, issuer: str, audience: str, cause: Envelope, effect_key: str, now: float) -> str:
        """Issue the token for an effect that an agent requested while handling the message `cause`."""
        claims = {
            "iss": issuer,
            "aud": audience,
            "sub": self._credentials.of(cause).claims.person,
            "act": {"sub": check_address(cause.recipient)},
            "jti": effect_key,
            "iat": int(now),
            "exp": int(now + LIFE_S),
            **({"run": cause.run} if cause.run else {}),
            **({"tenant": cause.tenant} if cause.tenant else {}),
        }
        return jwt.encode(claims, self._key, algorithm=ALGORITHM, headers={"kid": self._key_id})


def key_set(key: ec.EllipticCurvePrivateKey) -> dict[str, Any]:
    """Return the public key as a JSON Web Key Set (RFC 7517), with its thumbprint (RFC 7638) as key id."""
    public: dict[str, Any] = json.loads(ECAlgorithm.to_jwk(key.public_key()))
    return {"keys": [{**public, "kid": thumbprint(public), "use": "sig", "alg": ALGORITHM}]}


def thumbprint(public: Mapping[str, str]) -> str:
    required = {name: public[name] for name in ("crv", "kty", "x", "y")}
    digest = hashlib.sha256(json.dumps(required, separators=(",", ":")).encode()).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def discovery(issuer: str) -> dict[str, Any]:
    """Return the discovery document that points receivers to the key set (OpenID Connect Discovery 1.0, section 3)."""
    return {
        "issuer": issuer,
        "jwks_uri": f"{issuer}/.well-known/jwks.json",
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": [ALGORITHM],
    }
