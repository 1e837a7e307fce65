"""A client that signs its HTTP requests (RFC 9421)."""

import base64
import hashlib
import secrets

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aip.identity.http_signature import DIGEST, INPUT, SIGNATURE, WINDOW_S, _base


def sign(key: Ed25519PrivateKey, method: str, verb: str, url: str, body: bytes, now: float) -> dict[str, str]:
    """The headers that sign a request, in the name of the verification method."""
    fields, components = dict[str, str](), ["@method", "@target-uri", "@authority"]
    if body:
        fields[DIGEST] = f"sha-256=:{base64.b64encode(hashlib.sha256(body).digest()).decode()}:"
        components.append(DIGEST)
    named = " ".join(f'"{one}"' for one in components)
    times = f"created={int(now)};expires={int(now + WINDOW_S)}"
    parameters = f'({named});{times};nonce="{secrets.token_hex(16)}";keyid="{method}"'
    signature = key.sign(_base(components, parameters, fields, verb, url))
    return {
        **fields,
        INPUT: f"sig1={parameters}",
        SIGNATURE: f"sig1=:{base64.b64encode(signature).decode()}:",
    }
