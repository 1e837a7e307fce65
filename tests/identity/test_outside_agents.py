"""Outside agents: who may announce a card, which one counts, and how many a project has."""

from __future__ import annotations

import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aip.identity import outside_agents
from aip.identity.card import Card
from aip.identity.did import ProofRefused, did_of
from aip.identity.outside_agents import CARD_BYTES_MAX, OutsideAgents, RegistryFull

NOW = 1_800_000_000.0
ADA, EVE = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2))


def did(key: Ed25519PrivateKey) -> str:
    return did_of(key.public_key())


def card(owner: Ed25519PrivateKey = ADA, agent: str = "", now: float = NOW, **more: Any) -> bytes:
    plain = Card(agent or did(owner), "clerk/eve", owner=did(owner), **more)
    return json.dumps(plain.signed(owner, now)).encode()


def announce(agents: OutsideAgents, document: bytes, project: str = "", **more: Any) -> str:
    agent, written = agents.announce(project, document, "user:ada", NOW + 100, **more)
    for one in written:
        agents.fold(*one)
    return agent


def reason(document: bytes, agents: OutsideAgents | None = None, **more: Any) -> str:
    with pytest.raises(ProofRefused) as refused:
        announce(agents or OutsideAgents(), document, **more)
    return str(refused.value.details["reason"])


def test_card_needs_its_owners_signature() -> None:
    agents = OutsideAgents()
    assert announce(agents, card()) == did(ADA)
    assert agents.of("")[did(ADA)].card.address == "clerk/eve"
    assert not agents.of("acme"), "projects have agents of their own"
    changed = json.loads(card()) | {"description": "better"}
    assert reason(json.dumps(changed).encode()) == "signature"
    unsigned = {name: value for name, value in json.loads(card()).items() if name != "proof"}
    assert reason(json.dumps(unsigned).encode()) == "signature"
    assert reason(json.dumps(unsigned | {"owner": "did:web:partner.example"}).encode()) == "key"
    assert reason(card(agent="ada")) == "form"
    assert reason(card(description="x" * CARD_BYTES_MAX)) == "size"
    assert reason(b"[") == "form"


def test_only_its_owner_changes_a_card_and_never_to_an_older_one() -> None:
    agents = OutsideAgents()
    announce(agents, card(now=NOW, description="new"))
    assert reason(card(EVE, did(ADA)), agents) == "holder"
    assert reason(card(now=NOW - 10), agents) == "replay"
    announce(agents, card(now=NOW + 10, description="newer"))
    assert agents.of("")[did(ADA)].card.description == "newer"


def test_the_same_card_again_is_not_journaled() -> None:
    agents = OutsideAgents()
    announce(agents, card())
    assert agents.announce("", card(), "user:ada", NOW) == (did(ADA), [])


def test_agent_with_a_proven_did_may_announce_only_its_own_unsigned_card() -> None:
    agents, eve = OutsideAgents(), "did:wba:partner.example:eve"
    plain = {"id": eve, "owner": eve, "address": "Eve", "more": 1}
    assert announce(agents, json.dumps(plain).encode(), proven=eve) == eve
    assert reason(json.dumps(plain).encode(), proven="did:wba:partner.example:bob") == "holder"
    assert reason(json.dumps(plain | {"address": 1}).encode(), proven=eve) == "form"


def test_a_full_project_takes_a_new_agent_in_place_of_a_lost_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_agents, "AGENTS_MAX", 1)
    agents = OutsideAgents()
    announce(agents, card(ADA))
    with pytest.raises(RegistryFull):
        announce(agents, card(EVE))
    announce(agents, card(EVE), project="acme")
    announce(agents, card(EVE), lost=did(ADA))
    assert list(agents.of("")) == [did(EVE)]


def test_the_cards_of_a_project_have_a_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside_agents, "PROJECT_BYTES_MAX", int(len(card()) * 1.5))
    agents = OutsideAgents()
    announce(agents, card(ADA))
    with pytest.raises(RegistryFull):
        announce(agents, card(EVE))
    announce(agents, card(ADA, now=NOW + 1))
    agents.fold(*agents.withdraw("", did(ADA)))
    announce(agents, card(EVE))


def test_a_snapshot_has_all_agents() -> None:
    agents, later = OutsideAgents(), OutsideAgents()
    for key, project in ((ADA, ""), (EVE, "acme")):
        announce(agents, card(key), project)
    later.restore(agents.snapshot())
    assert later.snapshot() == agents.snapshot()
    assert list(later.of("acme")) == [did(EVE)]
