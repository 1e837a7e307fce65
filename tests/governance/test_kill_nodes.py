"""Node reports, read from files without a process to ask."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.errors import UsageError
from aip.governance.kill import nodes
from aip.governance.kill.lease import LIFE_S, NodeReport
from aip.governance.kill.nodes import NodeReports, node_states


def test_every_node_is_listed_with_its_last_report_even_if_unreachable(tmp_path: Path) -> None:
    now = [1_000.0]
    book = NodeReports(tmp_path, clock=lambda: now[0])
    book.store("node-0", NodeReport(epoch=2, has_lease=False))
    book.store("node-a", NodeReport(epoch=1, agents=7))
    book.store("node-b", NodeReport(epoch=2, agents=5))
    now[0] += LIFE_S + 1
    book.store("node-0", NodeReport(epoch=2, has_lease=False))
    told = node_states(book.nodes(), ["node-0", "node-a", "node-c"])
    assert {name: row["state"] for name, row in told.items()} == {
        "node-0": "answers",
        "node-a": "silent",
        "node-b": "lost",
        "node-c": "empty",
    }
    assert (told["node-0"]["lease"], told["node-a"]["lease"]) == ("not needed", "lapsed")
    assert (told["node-a"]["agents"], told["node-a"]["epoch"], told["node-a"]["heard_s"]) == (7, 1, 3.0)
    book.forget("node-a")
    assert [node.name for node in book.nodes()] == ["node-0", "node-b"]
    book.clear()
    assert book.nodes() == []


def test_full_disk_loses_a_nodes_report_but_not_its_heartbeat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path, data: bytes, **options: bool) -> None:
        raise OSError(28, "No space left on device")

    now = [1_000.0]
    book = NodeReports(tmp_path, clock=lambda: now[0])
    book.store("node-a", NodeReport(agents=7))
    now[0] += 60
    monkeypatch.setattr(nodes, "write_private", full)
    book.store("node-a", NodeReport(agents=8))
    assert [(node.reachable, node.census.agents) for node in book.nodes()] == [(True, 7)]


def test_node_name_is_validated_before_use_as_a_file_name(tmp_path: Path) -> None:
    with pytest.raises(UsageError):
        NodeReports(tmp_path).store("../orders.jsonl")
