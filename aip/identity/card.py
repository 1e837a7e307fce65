"""Agent cards: descriptions of agents for third parties, signed by their platform.

A card holds the agent's registry entry, its owner, where and how to call it, and its credentials. Each protocol presents the
same record in its own format and with its own kind of signature; A2A uses `proof.sign_jws`.

`verify_card` guarantees that a trusted platform signed the card. Unlike a credential, a card neither expires nor can be
revoked, so fetch it again when freshness matters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ..base.ids import as_written, url_path
from . import proof
from .credential import Issuers
from .did import ProofRefused, did_of, method_of
from .proof import Json, SigningKey, time_text


class Card(msgspec.Struct, frozen=True):
    id: str  # The agent's DID.
    address: str
    description: str = ""
    version: str = ""  # The digest of the agent's code.
    project: str = ""
    owner: str = ""  # The platform's DID, or the agent's if it signs its own card.
    capabilities: dict[str, dict[str, Any]] = {}  # Each capability's documentation and schemas.
    endpoints: dict[str, str] = {}  # The URL for each protocol; empty while no gateway is open.
    authentication: dict[str, str] = {}
    credentials: list[Json] = []

    def signed(self, key: SigningKey, now: float) -> Json:
        document: Json = msgspec.to_builtins(self)
        return proof.sign(document, key, method_of(did_of(key.public_key())), created=time_text(now))


def card(
    did: str,
    address: str,
    manifest: Mapping[str, Any],
    *,
    owner: str,
    version: str,
    project: str,
    url: str = "",
    credentials: Iterable[Json] = (),
) -> Card:
    """Build the public description (card) of an agent from the manifest of its agent type. `url` is the gateway's URL."""
    kind = address.partition("/")[0]
    return Card(
        did,
        address,
        manifest.get("doc", ""),
        version,
        project,
        owner,
        {
            name: {part: spec[part] for part in ("doc", "input", "output") if part in spec}
            for name, spec in manifest["capabilities"].items()
        },
        {
            "rest": f"{url}/v1/agents/{url_path(as_written(address))}",
            "mcp": f"{url}/mcp/{kind}",
            "a2a": f"{url}/a2a/{kind}",
            "anp": f"{url}/anp/{kind}",
        }
        if url
        else {},
        {"scheme": "bearer", "keys": f"{url}/v1/keys"} if url else {},
        list(credentials),
    )


def verify_card(document: Mapping[str, Any], issuers: Issuers, now: float) -> Card:
    """Return the card in a document if a trusted owner signed it. Raises `ProofRefused` otherwise."""
    owner = str(document.get("owner"))
    if owner not in issuers:
        raise ProofRefused(f"the owner {owner[:200]} is not trusted here", reason="issuer")
    proof.verify(document, issuers[owner], now)
    try:
        return msgspec.convert({name: value for name, value in document.items() if name != "proof"}, Card)
    except msgspec.ValidationError as error:
        raise ProofRefused(f"not a card: {error}", reason="form") from None
