"""Request handlers and metrics for sharing each model vendor's capacity among cells (`aip/models/routing/vendor_gate.py`)."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator

from aip.models.routing.vendor_gate import SILENT_S, ConcurrencyReport, Share, VendorGates
from aip.results.runs import Waiting
from aip.telemetry.metrics import Measure

from ..base.process import check_sender
from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles


class Vendors:
    def __init__(self) -> None:
        self.gates = VendorGates()

    def await_survivors(self) -> None:
        """Grant no model vendor capacity until the cells that outlived the previous orchestrator have reported their share."""
        self.gates = VendorGates(time.monotonic() + SILENT_S)

    @handles(OrchestratorClient.vendor_shares)
    async def _shares(self, cell: str, reports: list[ConcurrencyReport]) -> list[Share]:
        check_sender(cell)
        return self.gates.share(cell, reports, time.monotonic())

    @handles(OrchestratorClient.waiting)
    async def _waiting(self) -> dict[str, list[Waiting]]:
        by_run: dict[str, list[Waiting]] = {}
        for (run, name, reason), calls in sorted(self.gates.waiting().items()):
            by_run.setdefault(run, []).append({"name": name, "reason": reason, "calls": calls})
        return by_run

    def waiting_by_run(self) -> Counter[str]:
        by_run: Counter[str] = Counter()
        for (run, _, _), calls in self.gates.waiting().items():
            by_run[run] += calls
        return by_run

    def measures(self) -> Iterator[Measure]:
        reasons: Counter[str] = Counter()
        for (_, _, reason), calls in self.gates.waiting().items():
            reasons[reason] += calls
        for reason, calls in reasons.items():
            yield Measure("aip_vendor_calls_waiting", calls, reason)
        yield Measure("aip_vendor_calls", self.gates.running())
        yield Measure("aip_vendor_refusals_total", self.gates.refused)
