"""The cell extension for model calls: fallbacks, history references in transcripts, and vendor queues."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...runtime import codec
from ...runtime.envelope import Envelope, Kind
from ...runtime.executor import Tasks
from ...runtime.turns.turn import CellTurn

if TYPE_CHECKING:
    from ..input.history_refs import HistoryRefs
    from .fallback import Fallback
    from .vendor_queue import Gates, VendorQueues


class ModelCalls:
    """A cell's plug-in for model calls: fallbacks, references to chat history, and queues for vendors' rate limits.

    Each of the three is imported on first use, since many cells need none of them.
    """

    def __init__(self, gates: Gates | None = None) -> None:
        self._gates = gates
        self._queues: VendorQueues | None = None

    def fallback(self, turn: CellTurn, failed: Envelope, timeout_s: float | None) -> Fallback | None:
        if failed.capability != ("chat_stream" if failed.kind is Kind.STREAM else "chat"):
            return None
        from .fallback import Fallback

        arguments = codec.decode(failed.payload)
        return Fallback(
            turn, failed.recipient, failed.capability, arguments, timeout_s, failed.idempotency_key
        )

    def references(self, envelope: Envelope) -> HistoryRefs | None:
        from ..input.history_refs import LABEL, HistoryRefs

        return HistoryRefs.of(envelope.payload, dict(envelope.labels).get(LABEL))

    def queues(self, tasks: Tasks) -> VendorQueues:
        if self._queues is None:
            from .vendor_queue import VendorQueues

            self._queues = VendorQueues(tasks, self._gates)
        return self._queues
