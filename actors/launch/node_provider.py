"""The node provider for Ray's autoscaler: starts and ends nodes as processes of this machine.

It runs in the autoscaler's process, a child of the head. The state of a node is in its folder (`local_nodes.py`), so that
nothing is lost with that process, and `aip down` also finds a node that is still starting.

Sources: `NodeProvider` in ray.autoscaler.node_provider, and how v2 calls it (NodeProviderAdapter), of Ray 2.61.
"""

from __future__ import annotations

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from ray.autoscaler.node_provider import NodeProvider
from ray.autoscaler.tags import (
    NODE_KIND_HEAD,
    STATUS_UP_TO_DATE,
    TAG_RAY_NODE_KIND,
    TAG_RAY_NODE_STATUS,
    TAG_RAY_USER_NODE_TYPE,
)

from ..records.platform import LOOPBACK, LocalNode, PlatformRecord, nodes_of
from ..records.running import leader_is_alive
from . import local_nodes
from .local_nodes import HEAD, instance_settings
from .ray_head import LaunchOptions, session_port

END_GRACE_S = 5.0  # A short grace period suffices, because Ray has already drained the node.
HEAD_TAGS = {
    TAG_RAY_NODE_KIND: NODE_KIND_HEAD,
    TAG_RAY_USER_NODE_TYPE: HEAD,
    TAG_RAY_NODE_STATUS: STATUS_UP_TO_DATE,
}


class ProcessNodes(NodeProvider):  # type: ignore[misc]  # Ray's class has no types.
    """Runs autoscaled nodes as local processes.

    Instance names are never reused, but a node's number is reused once its folder is gone.
    """

    def __init__(self, provider_config: dict[str, Any], cluster_name: str) -> None:
        super().__init__(provider_config, cluster_name)
        self._platform = PlatformRecord(**provider_config["platform"])
        self._options = LaunchOptions(**provider_config["options"])

    def non_terminated_nodes(self, tag_filters: dict[str, str]) -> list[str]:
        tags = {HEAD: HEAD_TAGS, **{name: _notes(node)["tags"] for name, node in self._living().items()}}
        return [name for name, has in tags.items() if tag_filters.items() <= has.items()]

    def is_running(self, node_id: str) -> bool:
        return node_id == HEAD or node_id in self._living()

    def is_terminated(self, node_id: str) -> bool:
        return not self.is_running(node_id)

    def node_tags(self, node_id: str) -> dict[str, str]:
        node = self._living().get(node_id)
        return HEAD_TAGS if node is None else dict(_notes(node)["tags"])

    def internal_ip(self, node_id: str) -> str:
        return LOOPBACK

    external_ip = internal_ip

    def create_node_with_resources_and_labels(
        self,
        node_config: dict[str, Any],
        tags: dict[str, str],
        count: int,
        resources: dict[str, float],
        labels: dict[str, str],
    ) -> None:
        """Start the processes of new nodes. The autoscaler waits until Ray is ready in them."""
        self._remove_failed()
        port = session_port(self._platform.temp_dir, "gcs_server_port")
        for _ in range(count):
            instance = uuid.uuid4().hex
            local_nodes.begin(
                replace(self._platform, address=f"{LOOPBACK}:{port}"),
                self._options,
                environment=instance_settings(instance, tags[TAG_RAY_USER_NODE_TYPE]),
                notes={"instance": instance, "tags": tags},
            )

    def terminate_node(self, node_id: str) -> None:
        self.terminate_nodes([node_id])

    def terminate_nodes(self, node_ids: list[str]) -> None:
        living = self._living()
        doomed = [living[name] for name in node_ids if name in living]
        with ThreadPoolExecutor(max_workers=max(1, len(doomed))) as executor:
            list(executor.map(lambda node: local_nodes.end(self._platform, node, END_GRACE_S), doomed))

    def _remove_failed(self) -> None:
        """Remove the folders of failed nodes to free their numbers. The autoscaler does not clean these up."""
        living = {node.number for node in self._living().values()}
        for node in nodes_of(self._platform):
            if node.number not in living:
                local_nodes.end(self._platform, node, grace_s=0.0)

    def _living(self) -> dict[str, LocalNode]:
        return {
            _notes(node)["instance"]: node
            for node in nodes_of(self._platform)
            if leader_is_alive(node.pid, self._platform.platform_id)
        }


def _notes(node: LocalNode) -> dict[str, Any]:
    notes: dict[str, Any] = json.loads((Path(node.folder) / local_nodes.NOTES).read_text())
    return notes
