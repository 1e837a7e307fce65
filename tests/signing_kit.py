"""A client that signs its HTTP requests (RFC 9421)."""

import secrets
from datetime import UTC, datetime

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from http_message_signatures import HTTPMessageSigner, MappingKeyResolver, algorithms

from aip.identity.http_signature import WINDOW_S, Message


def sign(
    key: Ed25519PrivateKey,
    method: str,
    verb: str,
    url: str,
    body: bytes,
    now: float,
    covered: tuple[str, ...] = ("@method", "@target-uri", "@authority"),
) -> dict[str, str]:
    """The headers that sign a request, in the name of the verification method."""
    keys = MappingKeyResolver(public_keys={}, private_keys={method: key})
    message = Message(verb, url, {})
    HTTPMessageSigner(signature_algorithm=algorithms.ED25519, key_resolver=keys).sign(
        message,
        key_id=method,
        created=datetime.fromtimestamp(now, UTC),
        expires=datetime.fromtimestamp(now + WINDOW_S, UTC),
        nonce=secrets.token_hex(16),
        label="sig1",
        include_alg=False,
        covered_component_ids=covered,
        body=body or None,
    )
    return {name.lower(): value for name, value in message.headers.items()}
