"""Builds the authentication headers for requests to a facilitator.

Source of Coinbase's token: `cdp/auth/utils/jwt.py` of the package cdp-sdk.
"""

from __future__ import annotations

import base64
import secrets
from contextlib import suppress
from urllib.parse import urlsplit

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from ...errors import UsageError
from ...governance.effects.http import check_headers
from ...governance.effects.vault import Vault
from .settings import FacilitatorSettings

TOKEN_S = 120  # The token's lifetime, the same as in Coinbase's own clients.
# Coinbase encodes an Ed25519 key as its seed followed by its public key, each of this length.
SEED_BYTES = 32


def login_headers(settings: FacilitatorSettings, vault: Vault, url: str, now: float) -> dict[str, str]:
    """Return the headers for a POST to `url`, or {} if `url` is not the configured facilitator's. Errors contain no secrets."""
    if url.rpartition("/")[0] != settings.url:
        return {}
    try:  # Check here, since the HTTP client's own error would quote the secret.
        headers = check_headers({name: vault.expand(value) for name, value in settings.headers.items()})
    except ValueError as error:
        raise UsageError(f"the headers under `facilitator` are invalid: {error}") from None
    if settings.coinbase_key:
        headers["Authorization"] = f"Bearer {_coinbase_token(settings, vault, url, int(now))}"
    return headers


def _coinbase_token(settings: FacilitatorSettings, vault: Vault, url: str, now: int) -> str:
    key, algorithm = _key(vault.resolve(settings.coinbase_key), settings.coinbase_key)
    parts = urlsplit(url)
    claims = {
        "iss": "cdp",
        "sub": settings.coinbase_key_id,
        "aud": ["cdp_service"],
        "nbf": now,
        "exp": now + TOKEN_S,
        "uris": [f"POST {parts.netloc}{parts.path}"],
    }
    return jwt.encode(
        claims, key, algorithm, {"kid": settings.coinbase_key_id, "nonce": secrets.token_hex(16)}
    )


def _key(text: str, name: str) -> tuple[ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey, str]:
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        if "-----BEGIN" in text:  # A key copied from Coinbase's JSON file has its newlines written as \n.
            key = load_pem_private_key(text.replace("\\n", "\n").encode(), None)
            if isinstance(key, ec.EllipticCurvePrivateKey) and isinstance(key.curve, ec.SECP256R1):
                return key, "ES256"
        elif len(pair := base64.b64decode(text)) == 2 * SEED_BYTES:
            return ed25519.Ed25519PrivateKey.from_private_bytes(pair[:SEED_BYTES]), "EdDSA"
    raise UsageError(f"{name} is not an API key of Coinbase: neither Ed25519 in base64 nor P-256 in PEM")
