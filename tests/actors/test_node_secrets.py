"""Agents on other nodes resolve the secrets of the control node, and nothing on the way can read them."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aip import secret
from aip.actors.clients.node import ControlClient
from aip.actors.nodes import secrets
from aip.actors.nodes.secrets import ControlSecrets, answer
from aip.errors import Denied, NotFound, PlatformUnavailable
from aip.runtime.delivery.peer_identity import PEER, VISITOR, PeerIdentity, PeerProver, PeerVerifier, peer_key
from aip.runtime.ports import NotSent
from aip.storage.settings import Home

LINK_KEY, CELL = b"the platform's link key", PeerIdentity("cell-a-0", 3)
VALUE = "sesame"


async def allowed(cell: str, name: str) -> bool:
    return True


class ControlNode:
    """Answers like the agent of the control node, and keeps what was sent."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._verifier = PeerVerifier("node-0", LINK_KEY)
        self.answers: list[bytes] = []
        self.is_away = 0

    async def by_name(self, name: str, ask: Any) -> tuple[bytes, None]:
        assert name == "node-0"
        if self.is_away:
            self.is_away -= 1
            raise NotSent(name)
        serve = type("Serve", (), {"remote": staticmethod(self._serve)})
        return await ask(type("Agent", (), {"serve": serve}))  # type: ignore[no-any-return]

    async def _serve(self, method: str, payload: bytes, seal: bytes) -> tuple[bytes, None]:
        PEER.set(self._verifier.open(seal, method, payload, time.time()))
        self.answers.append(
            await ControlClient.secret.by(partial(answer, self._home, allowed))[method](payload)
        )
        return self.answers[-1], None


@pytest.fixture
def control(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ControlNode:
    """The control node with a secret in its home, and a cell on another node."""
    home = Home(tmp_path / "home")
    secret.keep_in_file("DOOR", VALUE, home)
    control = ControlNode(home)
    monkeypatch.setattr(secrets, "by_name", control.by_name)
    monkeypatch.setattr(secret, "elsewhere", ControlSecrets(prover(CELL), time.time))
    monkeypatch.setattr(secret, "from_keyring", lambda name: "")
    monkeypatch.setenv("AIP_HOME", str(tmp_path / "node"))
    return control


def prover(peer: PeerIdentity) -> PeerProver:
    return PeerProver(lambda: peer, lambda one: peer_key(LINK_KEY, one))


def test_a_secret_of_the_control_node_is_found_and_travels_sealed(control: ControlNode) -> None:
    assert secret.resolve("secret:DOOR") == VALUE
    assert VALUE.encode() not in control.answers[0]


async def test_a_secret_resolves_inside_an_event_loop(control: ControlNode) -> None:
    assert secret.resolve("secret:DOOR") == VALUE


def test_the_environment_of_the_agent_comes_first(
    control: ControlNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOOR", "mine")
    assert secret.resolve("secret:DOOR") == "mine"
    assert control.answers == []


def test_a_missing_secret_error_names_the_control_nodes_paths(control: ControlNode) -> None:
    with pytest.raises(NotFound, match=r"no secret GATE: .*/home/secrets/GATE"):
        secret.resolve("secret:GATE")


def test_secret_lookup_waits_for_a_restarting_control_node_then_times_out(
    control: ControlNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    control.is_away = 1
    assert secret.resolve("secret:DOOR") == VALUE
    monkeypatch.setattr(secrets, "WAIT_S", -1.0)
    control.is_away = 1
    with pytest.raises(PlatformUnavailable, match="does not answer"):
        secret.resolve("secret:DOOR")


@pytest.mark.parametrize("peer", [VISITOR, PeerIdentity("run-1", 1), PeerIdentity("node-a1b2c3d4", 1)])
def test_no_other_process_gets_secrets(
    control: ControlNode, monkeypatch: pytest.MonkeyPatch, peer: PeerIdentity
) -> None:
    monkeypatch.setattr(secret, "elsewhere", ControlSecrets(prover(peer), time.time))
    with pytest.raises(Denied, match="gets no secrets"):
        secret.resolve("secret:DOOR")
