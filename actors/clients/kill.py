"""Requests to the kill switch. Kill orders are not among them: their issuers write them directly (`kill/service.py`)."""

from __future__ import annotations

from typing import Literal

from aip.governance.kill.lease import Grant, Renewal

from ..ipc.request import Client, at_most_once, idempotent


class KillClient(Client):
    process = "kill"

    @at_most_once
    async def observe(
        self,
        kind: Literal["spent", "quorum"],
        run: str = ...,
        unit: str = ...,
        amount: int = ...,
        held: bool = ...,
    ) -> None:
        """Report to the detectors how much of a unit a run has spent (`amount`), or whether the replicas have a quorum
        (`held`).
        """

    @idempotent
    async def lease(self, renewal: Renewal, /) -> Grant:
        """Renew a node's lease. Return at once if the kill orders have changed, or else after `renewal.wait_s`.

        Kill orders that were issued on the node are durable when this returns.
        """

    @idempotent
    async def good_bye(self, node: str) -> None:
        """Forget a node whose node agent is shutting down because the node's last cell has exited."""
