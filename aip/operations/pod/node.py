"""The Ray node that a pod runs while it is not the head. The node stops when the Ray head process stops."""

from __future__ import annotations

import os
import tempfile
import time
import uuid

from aip.actors.ipc.paths import NODE_NUMBER, node_name
from aip.actors.launch import local_nodes
from aip.actors.launch.ray_head import LaunchOptions, temp_root
from aip.actors.records import processes
from aip.actors.records.platform import PlatformRecord, nodes_of

from ...base.system.private_file import write_private
from ...storage.settings import Home
from ..cluster.node import PORT, SILENCE

# The seconds that a stopping node gives its agents to move to other nodes. Ray always waits the full time, because the node's
# Raft process never exits by itself.
DRAIN_S = 20
END_S = 5  # The extra seconds that Ray gets to exit after `DRAIN_S`.


class Node:
    def __init__(self, ip: str, head_ip: str, token: str, slots: int) -> None:
        folder = tempfile.mkdtemp(prefix="aip-", dir=temp_root())
        token_path = os.path.join(folder, "token")
        self._record = PlatformRecord(
            uuid.uuid4().hex, f"{head_ip}:{PORT}", token_path, 0, time.time(), folder, ip
        )
        self._scratch = Home.find(folder)
        write_private(self._scratch.root / "token", token, replace=True, sync=False)
        options = LaunchOptions(slots_per_node=slots, ray_environment=SILENCE)
        # A pod has node number 0 both as head and as node, because its replica's folder is named after that number.
        environment = {NODE_NUMBER: "0", "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": str(DRAIN_S)}
        self._process, self._node = local_nodes.begin(self._record, options, environment=environment)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    @property
    def name(self) -> str:
        """The platform's name for this node; empty until it has joined."""
        return next((node_name(node.node_id) for node in nodes_of(self._record) if node.node_id), "")

    def last_words(self) -> str:
        return "\n".join(local_nodes.log_tail(self._node))

    def drain(self) -> None:
        """Make Ray mark the node as draining, so that its agents move to other nodes."""
        self._process.terminate()

    def kill(self) -> None:
        processes.end(self._scratch, self._record, grace_s=0.0)
