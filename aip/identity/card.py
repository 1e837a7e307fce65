"""Cards: one record of an agent for third parties, signed by its platform.

A card has what the registry knows of the agent, whose it is, where and how it is called, and its credentials. Protocols show
the same record in forms of their own, and sign it as they say: A2A's with `proof.sign_jws`.

`verify_card` guarantees that a trusted platform says this of the agent. A card is no credential: it has no end and no
revocation, so read it anew where it matters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from . import proof
from .credential import Issuers
from .did import ProofRefused, did_of, method_of
from .proof import Json, SigningKey, time_text


class Card(msgspec.Struct, frozen=True):
    id: str  # The agent's DID.
    address: str
    description: str = ""
    version: str = ""  # The digest of its code.
    project: str = ""
    owner: str = ""  # The platform's DID, or that of an agent that signs for itself.
    capabilities: dict[str, dict[str, Any]] = {}  # Each with its documentation and schemas.
    endpoints: dict[str, str] = {}  # By protocol; none while no gateway is open.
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
    """The card of an agent, from its type's manifest. `url` is the gateway's."""
    kind = address.partition("/")[0]
    return Card(
        did,
        address,
        manifest.get("doc", ""),
        version,
        project,
        owner,
        {
            name: {part: known[part] for part in ("doc", "input", "output") if part in known}
            for name, known in manifest["capabilities"].items()
        },
        {
            "rest": f"{url}/v1/agents/{address}",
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
    """The record, if its owner is trusted and signed it. Raises `ProofRefused`."""
    owner = str(document.get("owner"))
    if owner not in issuers:
        raise ProofRefused(f"the owner {owner[:200]} is not trusted here", reason="issuer")
    proof.verify(document, issuers[owner], now)
    try:
        return msgspec.convert({name: value for name, value in document.items() if name != "proof"}, Card)
    except msgspec.ValidationError as error:
        raise ProofRefused(f"not a card: {error}", reason="form") from None
