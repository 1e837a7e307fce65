"""ANP's documents: pages that lead to every agent, interfaces whose references hold, and foreign descriptions as cards."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from pydantic import BaseModel

import aip
from aip.agent import manifest
from aip.errors import InvalidPayload
from aip.protocols.anp.description import agent_description, card_of, collection_page, place_of

URL = "https://agents.example.com"


class Room(BaseModel):
    number: int


class Hotel(aip.Agent):
    """Lets rooms."""

    @aip.capability
    async def book(self, room: Room, name: str = "Ada") -> list[Room]:
        """Book a room.

        It is yours for one night."""
        return [room]

    @aip.capability
    async def numbers(self) -> AsyncIterator[int]:
        yield 1


def test_pages_lead_to_every_agent_once() -> None:
    agents = [(f"agent{number}", place_of(URL, f"agent{number}")) for number in range(201)]
    found, page = [], 1
    while True:
        shown = collection_page(URL, agents, page)
        found += [one["@id"] for one in shown["items"]]
        if "next" not in shown:
            break
        page += 1
        assert shown["next"] == f"{URL}/.well-known/agent-descriptions?page={page}"
    assert (page, found) == (3, [f"{place}/ad.json" for _, place in agents])
    assert collection_page(URL, [], 1)["items"] == []
    for wrong in (0, 4):
        with pytest.raises(InvalidPayload):
            collection_page(URL, agents, wrong)


def references(value: Any) -> list[str]:
    if isinstance(value, list):
        return [found for one in value for found in references(one)]
    if not isinstance(value, dict):
        return []
    own = [value["$ref"]] if "$ref" in value else []
    return own + [found for one in value.values() for found in references(one)]


def test_each_capability_is_a_method_whose_schemas_are_in_the_document() -> None:
    shown = agent_description("hotel", manifest(Hotel), URL, place_of(URL, "hotel"), "did:key:z6Mk")
    content = shown["interfaces"][0]["content"]
    (method,) = content["methods"]  # A stream has more than one answer.
    assert [(one["name"], one["required"]) for one in method["params"]] == [("room", True), ("name", False)]
    assert (method["summary"], content["servers"][0]["url"]) == ("Book a room.", f"{URL}/anp/hotel")
    found = references(content)
    assert found
    for reference in found:
        assert reference.removeprefix("#/components/schemas/") in content["components"]["schemas"]
    assert "$defs" not in json.dumps(shown)


def test_a_foreign_description_is_a_card_of_its_own_did() -> None:
    did = "did:wba:partner.example:eve"
    shown = agent_description("hotel", manifest(Hotel), URL, place_of(URL, "hotel"), did)
    card = card_of(shown, did)
    assert (card.id, card.owner, card.address, sorted(card.capabilities)) == (did, did, "hotel", ["book"])
    assert card.endpoints == {"anp": f"{URL}/anp/hotel/ad.json"}
    assert (
        card_of(
            {"name": "x", "interfaces": [1, {"content": {"methods": [2, {"name": 3}]}}]}, did
        ).capabilities
        == {}
    )
    for wrong in ({}, {"name": 1}, {"name": "x", "description": 1}, shown | {"did": "did:wba:other"}):
        with pytest.raises(InvalidPayload):
            card_of(wrong, did)
