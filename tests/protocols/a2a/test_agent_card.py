"""Agent cards, read by the SDK of A2A's authors."""

import pytest
from a2a.types import AgentCard
from a2a.utils.proto_utils import validate_proto_required_fields
from a2a.utils.signing import InvalidSignaturesError, create_signature_verifier
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from google.protobuf.json_format import ParseDict

import aip
from aip.agent import manifest
from aip.identity.did import did_of, method_of
from aip.protocols.a2a.card import agent_card, sign_card

URL = "https://agents.example.com"


class Greeter(aip.Agent):
    @aip.capability("people.greet")
    async def greet(self, name: str) -> str:
        """Say hello to Zoë."""
        return name


class Tool(aip.Agent):
    open_ended = True


@pytest.mark.parametrize("kind", [Greeter, Tool])
def test_a_card_has_what_the_protocol_requires_and_its_signature_holds(kind: type[aip.Agent]) -> None:
    key = Ed25519PrivateKey.generate()
    card = sign_card(agent_card("greeter", manifest(kind), URL), key)
    read = ParseDict(card, AgentCard())
    validate_proto_required_fields(read)
    kid = method_of(did_of(key.public_key()))
    keys = {kid: key.public_key()}
    verify = create_signature_verifier(lambda kid, jku: keys[str(kid)], ["EdDSA"])  # type: ignore[arg-type,return-value]
    verify(read)
    read.description = "another"
    with pytest.raises(InvalidSignaturesError):
        verify(read)


def test_each_capability_is_a_skill_with_its_documentation() -> None:
    card = agent_card("greeter", manifest(Greeter), URL)
    assert card["skills"] == [
        {
            "id": "people.greet",
            "name": "people.greet",
            "description": "Say hello to Zoë.",
            "tags": ["greeter", "people"],
        }
    ]
    assert {one["url"] for one in card["supportedInterfaces"]} == {f"{URL}/a2a/greeter"}
