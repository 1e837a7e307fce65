"""Data never arrives on a node before its labels: each call and each answer says how much its node has seen."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from aip.actors.ipc.label_sync import LabelSync
from aip.governance.session_labels import Fact, SessionLabels


class Cluster:
    """Nodes that ask each other directly, and count how often."""

    def __init__(self, folder: Path, *names: str) -> None:
        self.asked = 0
        self.labels = {name: SessionLabels(folder / name) for name in names}
        self.nodes = {name: LabelSync(labels, name, self._ask) for name, labels in self.labels.items()}

    async def _ask(self, node: str, known: int) -> list[Fact]:
        self.asked += 1
        return self.labels[node].since(known)

    async def send(self, sender: str, receiver: str) -> None:
        """Catch up with the sender's labels, as a node does before it handles a message."""
        await self.nodes[receiver].catch_up(self.nodes[sender].position())


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, "a", "b", "c")
    yield made
    for labels in made.labels.values():
        labels.close()


async def test_session_labels_reach_the_node_that_receives_a_message(
    cluster: Cluster,
) -> None:
    """N2."""
    cluster.labels["a"].add("r-1", ("secret",), 1.0)
    await cluster.send("a", "b")
    assert cluster.labels["b"].seen("r-1") == ("secret",)


async def test_session_labels_propagate_transitively(cluster: Cluster) -> None:
    cluster.labels["a"].add("r-1", ("secret",), 1.0)
    await cluster.send("a", "b")
    await cluster.send("b", "c")
    assert cluster.labels["c"].seen("r-1") == ("secret",)


async def test_labels_are_fetched_only_when_there_are_new_ones(cluster: Cluster) -> None:
    await cluster.send("a", "b")
    cluster.labels["a"].add("r-1", ("secret", "personal"), 1.0)
    for _ in range(3):
        await cluster.send("a", "b")
    assert cluster.asked == 1


async def test_label_sync_between_two_nodes_converges(cluster: Cluster) -> None:
    cluster.labels["a"].add("r-1", ("secret",), 1.0)
    for sender, receiver in [("a", "b"), ("b", "a")] * 3:
        await cluster.send(sender, receiver)
    assert cluster.asked == 2, "each has asked the other once for what it did not know"
    assert cluster.labels["a"].count() == cluster.labels["b"].count() == 1


def test_forgetting_sessions_preserves_other_sessions_and_sync_positions(tmp_path: Path) -> None:
    one, other = SessionLabels(tmp_path), SessionLabels(tmp_path)
    for session in ("gone", "kept", "gone too", "kept too"):
        one.add(session, ("secret",), 0.0)
    assert other.seen("gone") == ("secret",)
    one.forget(lambda session: session.startswith("gone"))
    assert (one.count(), one.has_doubled()) == (4, False)
    other.add("kept", ("personal",), 0.0)
    assert (one.seen("kept"), one.seen("gone"), one.seen("")) == (("personal", "secret"), (), ())
    assert [(fact.session, fact.label) for fact in one.since(4)] == [("kept", "personal")]
    assert [fact.session for fact in one.since(1)] == ["kept", "kept too", "kept"]
    one.forget(lambda session: session == "kept too")
    other.recount()
    assert (other.count(), other.since(5), len(other.since(0))) == (5, [], 2)


async def test_a_new_process_gets_only_the_facts_that_its_node_lacks(tmp_path: Path) -> None:
    here, there, received = SessionLabels(tmp_path / "a"), SessionLabels(tmp_path / "b"), list[int]()

    async def ask(node: str, known: int) -> list[Fact]:
        answer = there.since(known)
        received.append(len(answer))
        return answer

    sender = LabelSync(there, "b", ask)
    for labels in (("personal", "secret"), (), ("web",)):
        there.add("s", labels, 0.0)
        await LabelSync(here, "a", ask, tmp_path).catch_up(sender.position())
    assert (received, here.seen("s")) == ([2, 1], ("personal", "secret", "web"))
