"""Model calls of a guarded program or a gateway key, as messages to the agents `models.openai` and `models.anthropic`.

    request ──► envelope ──► kill orders, principal, policy ──► turn: reserve ──► vendor ──► client ──► settle ──► transcript

The agents live in the process that has the client's connection (`guard_cell.py`), so an answer passes through no other process.
A kill order stops the turn, which closes the connection to the vendor.
"""

from __future__ import annotations

import time
from collections import Counter

import msgspec

from aip.errors import Cancelled, to_record
from aip.models.proxy.exchange import ProxyExchange, Reply
from aip.models.proxy.request import ROUTES, ProxyRequest
from aip.models.proxy.upstream import Upstream
from aip.runtime.spending import Charge

from ..clients.proxy_ledger import SharedBudget
from .guard_cell import GuardCell, Origin
from .proxy_transcript import ProxyTranscript

KINDS = tuple(f"models.{vendor}" for vendor in ROUTES)
CALL_TIMEOUT_S = 3_600.0  # This equals the longest `timeout_s` that a plan's model may have.


class ModelProxy:
    """Forwards one account's model calls. Without `records_text`, its transcript has only model names and usage."""

    def __init__(
        self, cell: GuardCell, budget: SharedBudget, transcript: ProxyTranscript, *, records_text: bool = True
    ) -> None:
        self.budget = budget
        self.transcript = transcript
        self.spent: Counter[str] = Counter()
        self.estimated = 0  # Calls that were charged their whole reservation.
        self.shortened = 0  # Answers cut short by a token limit that the proxy added.
        self._cell = cell
        self._records_text = records_text

    async def forward(self, origin: Origin, upstream: Upstream, request: ProxyRequest, reply: Reply) -> None:
        """Write the vendor's answer to `reply`. Raises the error that refuses or stops the call."""
        cell, kind, at_s = self._cell, f"models.{request.vendor}", time.time()
        exchange = ProxyExchange(upstream, request, self.budget, reply)
        await cell.joined()
        arguments = cell.encoded(request.document)
        if request.api == "free":
            await cell.call(origin, kind, request.capability, arguments, exchange.run, CALL_TIMEOUT_S)
            return
        part = await self.transcript.part()
        failure: BaseException | None = None
        try:
            await cell.call(origin, kind, request.capability, arguments, exchange.run, CALL_TIMEOUT_S)
        except BaseException as raised:
            if isinstance(raised, Exception):
                failure = raised
            elif not (exchange.used.requests and exchange.used.reported):
                failure = Cancelled("the client hung up")
            raise
        finally:
            used, result = exchange.used, exchange.result()
            self.spent.update(usd_micro=used.usd_micro, tokens=used.tokens, model_calls=used.requests)
            if used.tokens or used.usd_micro:
                work = self.transcript.work
                cell.ledger.count(
                    work.tenant, work.person, Charge.of(request.model, result["usage"], not used.reported)
                )
            self.estimated += not used.reported
            self.shortened += bool(exchange.added) and result["finish"] == "length"
            failure = failure or exchange.failure
            step, error = request.as_step() | exchange.added, to_record(failure) if failure else None
            if not self._records_text:
                step, result = {"model": request.model}, {"model": request.model, "usage": result["usage"]}
            if error is not None:
                message = error.message if self._records_text else ""
                error = msgspec.structs.replace(
                    error, message=message, details=result if used.requests else {}
                )
            part.model(at_s, cell.address(kind), request.capability, step, result, error)
