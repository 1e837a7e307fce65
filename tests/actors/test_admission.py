"""A node that joins gets the platform's key if its evidence is as the rules demand, and nobody else can take it from the way."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from snp_machine import MEASUREMENT, RULES, SnpMachine

from aip.actors.ipc.paths import NodePaths
from aip.actors.ipc.platform_keys import platform_key
from aip.actors.nodes import agent as node_agent, cluster
from aip.actors.nodes.admission import JoiningNode, seal_for_node
from aip.actors.nodes.agent import NodeAgent
from aip.actors.nodes.cluster import REFUSED_AGAIN_S, ClusterNodes
from aip.compute.attestation.claims import NotAttested
from aip.compute.attestation.evidence import Evidence, ask_kernel
from aip.errors import AIPError, Denied, NotFound, Unavailable
from aip.runtime.supervision.supervisor import ChildState
from aip.storage.crypto.sealed_box import KEY_BYTES
from aip.storage.settings.file import SettingsInvalid

SECRET = b"the platform's key, 32 bytes ..."
CONTROL, OTHER = "c" * 56, "a1b2c3d4" + "0" * 48
NAME = "node-a1b2c3d4"


def test_a_node_decrypts_the_key_encrypted_for_it() -> None:
    node = JoiningNode()
    assert node.opened(seal_for_node(node.public, SECRET)) == SECRET


def test_encrypting_a_key_twice_gives_different_ciphertexts() -> None:
    node = JoiningNode()
    one, other = (seal_for_node(node.public, SECRET) for _ in range(2))
    assert one[:KEY_BYTES] != other[:KEY_BYTES]
    assert one[KEY_BYTES:] != other[KEY_BYTES:]
    assert SECRET not in one


def test_another_node_cannot_decrypt_the_key() -> None:
    with pytest.raises(Denied):
        JoiningNode().opened(seal_for_node(JoiningNode().public, SECRET))


@pytest.mark.parametrize("place", [0, KEY_BYTES, -1])
def test_an_altered_ciphertext_is_refused(place: int) -> None:
    node = JoiningNode()
    box = bytearray(seal_for_node(node.public, SECRET))
    box[place] ^= 1
    with pytest.raises(Denied):
        node.opened(bytes(box))


def test_a_malformed_public_key_is_refused() -> None:
    with pytest.raises(Denied):
        seal_for_node(b"short", SECRET)
    with pytest.raises(Denied):
        JoiningNode().opened(b"short")


# Nodes that have to prove what they are


class Handle:
    """A node agent of this process, called as through Ray."""

    def __init__(self, agent: NodeAgent) -> None:
        self._agent = agent
        self.box: bytes | None = None

    def __getattr__(self, name: str) -> Any:
        async def admit(box: bytes) -> None:
            self.box = box

        method = admit if name == "admit" else getattr(self._agent, name)
        return type("Method", (), {"remote": staticmethod(method)})

    @property
    def key(self) -> bytes | None:
        """The platform's key, if it was handed over."""
        return None if self.box is None else self._agent._joining.opened(self.box)


class Joining:
    """A control node with rules for the kind `confidential`, and a node that joins."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.site = NodePaths("p", str(folder / "home"), str(folder / "s"), CONTROL)
        self.site.home.make()
        self.write("aip.yaml", "nodes: {confidential: {attest: rules.yaml}}")
        self.write("rules.yaml", RULES)
        self.notes: list[tuple[str, Any]] = []
        self.started: list[str] = []
        self.now = 1_000.0
        monkeypatch.setattr(cluster.time, "monotonic", lambda: self.now)
        self.nodes = ClusterNodes(
            self.site,
            self,  # type: ignore[arg-type]
            lambda kind, _, detail: self.notes.append((kind, detail)),
            lambda: {NAME},
        )

    def write(self, name: str, text: str) -> None:
        (self.site.home.root / name).write_text(text)

    async def join(self, slots: str = "confidential_slots") -> Handle:
        """Have the node join. Raises what it is refused with."""
        self.look(slots)
        handle = Handle(NodeAgent(self.site, NAME, 1))
        await self.nodes.admit(NAME, handle)
        return handle

    def look(self, slots: str = "confidential_slots") -> None:
        self.nodes.update([{"NodeID": OTHER, "Alive": True, "Resources": {"CPU": 1, slots: 10}}])

    # The supervisor of node agents, where each start has failed.

    def state(self, name: str) -> ChildState:
        return ChildState.FINISHED

    def add(self, child: Any) -> None:
        self.started.append(child.spec.child)

    def remove(self, name: str) -> None: ...


@pytest.fixture
def joining(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Joining:
    return Joining(tmp_path, monkeypatch)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SnpMachine:
    """The node's machine, whose kernel gives evidence."""
    machine, reports = SnpMachine(), tmp_path / "report"
    reports.mkdir()
    machine.trust(monkeypatch)
    machine.kernel(reports, monkeypatch)
    monkeypatch.setattr(node_agent, "ask_kernel", lambda data: ask_kernel(data, reports))
    return machine


async def test_a_guest_with_the_right_image_gets_the_key(joining: Joining, machine: SnpMachine) -> None:
    assert (await joining.join()).key == platform_key(joining.site.home)
    ((kind, detail),) = [note for note in joining.notes if note[0] != "node.joined"]
    assert (kind, detail["measurement"]) == ("node.attested", MEASUREMENT)
    assert joining.nodes.refused == {}


async def test_a_node_of_another_kind_is_not_asked_for_evidence(joining: Joining) -> None:
    assert (await joining.join("agent_slots")).key == platform_key(joining.site.home)
    joining.write("aip.yaml", "nodes: {agent: {attest: rules.yaml}}")
    with pytest.raises(Unavailable, match="gives no evidence"):
        await joining.join("agent_slots")


@pytest.mark.parametrize(
    ("name", "text", "error", "message"),
    [
        ("rules.yaml", RULES.replace(MEASUREMENT, "12" * 48), NotAttested, "another image"),
        ("rules.yaml", "tdx: {}", SettingsInvalid, "is missing"),
        ("aip.yaml", "nodes: {confidential: {attest: other.yaml}}", NotFound, "no rules"),
        ("aip.yaml", "nodes: {confidential: {atest: rules.yaml}}", SettingsInvalid, "no setting `atest`"),
    ],
)
async def test_a_node_that_fails_attestation_is_refused_with_the_reason(
    joining: Joining, machine: SnpMachine, name: str, text: str, error: type[AIPError], message: str
) -> None:
    joining.write(name, text)
    with pytest.raises(error, match=message):
        await joining.join()
    assert joining.notes[-1][0] == "node.refused"
    assert message in joining.nodes.refused[NAME]


async def test_evidence_of_an_earlier_challenge_or_for_another_key_is_refused(
    joining: Joining, machine: SnpMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[Evidence] = []
    ask = node_agent.ask_kernel
    monkeypatch.setattr(node_agent, "ask_kernel", lambda data: given.append(ask(data)) or given[0])
    assert (await joining.join()).key is not None
    with pytest.raises(NotAttested, match="another challenge"):
        await joining.join()


async def test_a_refused_node_is_asked_again_after_a_while(joining: Joining) -> None:
    with pytest.raises(Unavailable):
        await joining.join()
    joining.started.clear()
    joining.look()
    assert joining.started == []
    joining.now += REFUSED_AGAIN_S
    joining.look()
    assert joining.started == [NAME]
    joining.nodes.update([])
    assert joining.nodes.refused == {}
