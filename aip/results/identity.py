"""Result types for signed cards, access keys, and the public keys of councils (docs/advanced.md)."""

from __future__ import annotations

from typing import Any, TypedDict


class SignedCard(TypedDict, total=False):
    """An agent's signed card.

    `id` is the agent's DID, and `owner` is the signer's DID. Another platform's card may lack fields.
    """

    id: str
    address: str
    description: str
    version: str
    project: str
    owner: str
    capabilities: dict[str, dict[str, Any]]
    endpoints: dict[str, str]
    authentication: dict[str, str]
    credentials: list[dict[str, Any]]
    proof: dict[str, Any]


class IssuedKey(TypedDict):
    """A short-lived access key. `key` is the secret."""

    key: str
    id: str
    project: str
    role: str
    person: str
    expires_at_s: float


class CouncilRow(TypedDict):
    """A council and its members. Each member has a `project` and a public `key` in base64."""

    name: str
    members: list[dict[str, str]]
    needed: int
    clerk_key: str
