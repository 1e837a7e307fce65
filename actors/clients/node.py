"""Requests to node agents. Each node agent is named after its node."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

import msgspec

from ..ipc.paths import CONTROL
from ..ipc.request import Client, Encoded, idempotent

if TYPE_CHECKING:
    from aip.governance.session_labels import Fact
    from aip.results.nodes import ProcessRow
    from aip.telemetry.metrics import MetricsReport


class NodeTotals(TypedDict):
    """A node's metrics: the totals (`series`), the usage of each process, and the address that Prometheus scrapes."""

    series: list[tuple[str, float, str]]
    processes: list[ProcessRow]
    exporter: str


class Cosignature(TypedDict):
    line: str
    key: str


class NodeClient(Client):
    late_types = {"Fact": "aip.governance.session_labels", "MetricsReport": "aip.telemetry.metrics"}

    @idempotent
    async def measured(self, report: MetricsReport, /) -> None: ...

    @idempotent
    async def metrics(self) -> NodeTotals: ...

    @idempotent
    async def sightings(self, known: int, /) -> list[Fact]:
        """Return the node's records of which session has seen which data label, except the first `known` records.

        See `ipc/label_sync.py`.
        """

    @idempotent
    async def witness(self, old_size: int, proof: list[bytes], note: str, key: str) -> Cosignature:
        """Cosign a checkpoint of the audit log. Raises `WitnessRefused`."""

    @idempotent
    async def code(self, digest: str) -> str:
        """Fetch a code bundle from the control node, once and atomically, and return its folder."""


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """Complete lines of a file, from byte `start` on."""

    name: str
    start: int
    data: bytes


class SyncRequest(msgspec.Struct, frozen=True):
    """A node agent's sync request: the new lines of its files, and a summary of the state that it already has."""

    node: str
    policy: str = ""  # The fingerprint of the node's policy.
    known: dict[str, int] = {}  # The size of this node's copy of each other node's log of spawned agents.
    spawns: tuple[Piece, ...] = msgspec.field(default=(), name="births")
    logs: tuple[Piece, ...] = ()
    policy_loaded: int = 0  # The `Versions.number` of the policy that all processes of the node have loaded.


class SyncResponse(msgspec.Struct, frozen=True):
    policy: str = ""
    files: dict[str, bytes] | None = None  # All policy files, if the fingerprint has changed.
    spawns: tuple[Piece, ...] = msgspec.field(default=(), name="births")


class ControlClient(Client):
    """The requests of other nodes to the agent of the control node."""

    process = CONTROL

    @idempotent
    async def visit(self, request: SyncRequest, /) -> SyncResponse: ...

    @idempotent
    async def code(self, digest: str) -> tuple[bytes, dict[str, str]]:
        """Return a code bundle as a tar file without its large files, and their hashes by name. Raises `NotFound`."""

    @idempotent
    async def code_part(self, digest: str, name: str, start: int) -> bytes:
        """Return a part of a bundle's large file, or nothing after its end. Raises `NotFound`."""

    @idempotent
    async def documents(self, digest: str) -> dict[str, bytes]:
        """Decrypt and return the document files of a code bundle. Raises `NotFound`.

        Worker nodes keep the decrypted files only in memory.
        """

    @idempotent
    async def secret(self, name: str, public: bytes) -> Encoded:
        """Return a secret, encrypted for a cell's public key. Raises `Denied` if the caller is not a cell, and `NotFound`."""
