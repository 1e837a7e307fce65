"""Builds A2A 1.0 agent cards, which a client reads before it sends an agent its first message. Does no I/O.

A card is built from an agent type's manifest. Each capability becomes an A2A skill, which a client selects by putting the
skill's id in a message's metadata. Empty fields are omitted, so that every client computes the same canonical JSON to verify
the card's signature (A2A 1.0, 8.4.1).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...identity.did import did_of, method_of
from ...identity.proof import SigningKey, sign_jws
from ...messaging.content import file_parameter
from ...models.input.model_tools import DOC_CHARS_MAX, cut

PATH, VERSION, LEGACY = "/a2a", "1.0", "0.3"
WELL_KNOWN = "/.well-known/agent-card.json"
BINDINGS = ("JSONRPC", "HTTP+JSON")  # The first one is preferred.
SCOPE = "a2a"  # The scope that a scoped API key needs for A2A.
TEXT, JSON = "text/plain", "application/json"

Json = dict[str, Any]
FILES = ("application/pdf", "image/*", "application/octet-stream")


def agent_card(name: str, manifest: Mapping[str, Any], url: str, *, version: str = "1") -> Json:
    """Build the card for an agent type served by the gateway at `url`."""
    place = f"{url}{PATH}/{name}"
    skills = [_skill(name, skill, spec) for skill, spec in sorted(manifest["capabilities"].items())]
    inputs = (cap.get("input", {}).get("properties", {}) for cap in manifest["capabilities"].values())
    return {
        "name": name,
        "description": _text(manifest.get("doc"), name),
        "version": version,
        "supportedInterfaces": [
            {"url": place, "protocolBinding": binding, "protocolVersion": spoken}
            for spoken in (VERSION, LEGACY)
            for binding in BINDINGS
        ],
        "capabilities": {"streaming": True, "pushNotifications": True, "extendedAgentCard": True},
        "securitySchemes": {"key": {"httpAuthSecurityScheme": {"scheme": "Bearer"}}},
        "securityRequirements": [{"schemes": {"key": {"list": [SCOPE]}}}],
        "defaultInputModes": [TEXT, JSON, *(FILES if any(map(file_parameter, inputs)) else ())],
        "defaultOutputModes": [TEXT, JSON],
        "skills": skills or [{"id": name, "name": name, "description": name, "tags": [name]}],
    }


def sign_card(card: Mapping[str, Any], key: SigningKey, *readings: Mapping[str, Any]) -> Json:
    """Return the agent card signed with `key`, which the signature identifies by its `did:key`.

    Some clients drop fields before verifying. `readings` are the card as those clients see it, and each gets a signature too.
    """
    unsigned = {name: value for name, value in card.items() if name != "signatures"}
    method = method_of(did_of(key.public_key()))
    return {**unsigned, "signatures": [sign_jws(form, key, method) for form in (unsigned, *readings)]}


def _skill(agent: str, name: str, said: Mapping[str, Any]) -> Json:
    return {
        "id": name,
        "name": name,
        "description": _text(said.get("doc"), name),
        "tags": [agent, *name.split(".")[:-1]],
    }


def _text(doc: object, name: str) -> str:
    return cut(str(doc or name), DOC_CHARS_MAX)
