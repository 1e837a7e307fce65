"""Fallback among models: a call that meets an outage goes to the next model of its `fallback` list (docs/guides/models.md).

Each fallback call is a message of the caller's turn. So the guard checks it with the caller's rights, security labels and
budget. It also appears in the trace and the audit log. For replay, the original call and its fallbacks form one step, which
records only the final answer.

    outcome of a call                         what happens next
    any model has an outage                   the next model is called
    the call to a fallback model is denied    the next model is called
    any other failure                         the caller gets that error

A fallback's own fallbacks come before the rest of the list. Models that have already failed are skipped. If every model fails,
the first model that was merely rate-limited is called again, and this call waits for the rate limit. If no model was
rate-limited, the caller gets the original model's error. A stream falls back only before its first part.

A model lists its fallbacks in its outage error. If the call never reached the model's agent, the list is read from that agent's
description.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any

from ...base.ids import name_in_plan, plain_type
from ...errors import AIPError, BulkheadFull, CircuitOpen, DeadlineExceeded, Denied, Killed
from ...runtime.durable.recorder import kind_of
from ...runtime.turns.actions import Actions
from ...runtime.turns.turn import CellTurn

OUTAGES = frozenset(
    {
        "model.unreachable",
        "model.unable",
        "model.rate_limited",
        "model.quota",
        "model.cut_off",
        "model.garbage",
    }
)
UNANSWERED = (CircuitOpen, BulkheadFull, DeadlineExceeded)
NEXT = "next_models"  # The key in an outage error's details that lists the fallbacks.
MODELS = "models."
REASON_CHARS_MAX = 300


def model_name(address: str) -> str:
    """Return the name that a model has in its plan."""
    return (name_in_plan(address) or plain_type(address)).removeprefix(MODELS)


class Fallback:
    """Continues a call whose first model has failed, by trying its fallbacks. `timeout_s` applies to each model separately."""

    def __init__(
        self,
        turn: CellTurn,
        first: str,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
    ) -> None:
        self._turn = turn
        self._actions = Actions(turn)
        self._first = first
        self._capability = capability
        self._arguments = arguments
        self._timeout_s = timeout_s
        self._key = key
        self._waiting: list[str] = []
        self._limited = ""  # The first model that failed because of its rate limit.
        self._waits = False
        self._failed: dict[str, AIPError] = {}
        self._used: dict[str, Any] = {}  # The total usage of the models that failed.

    async def call(self, error: AIPError) -> Any:
        """Return the answer of the first fallback that succeeds. Raises `error` if it is not an outage."""
        await self._begin(error)
        while name := self._next():
            address = await self._address(name)
            try:
                answer = await self._actions.call(
                    address, self._capability, self._rest(), self._timeout_s, self._key, falls_back=False
                )
            except AIPError as failure:
                await self._pass_over(address, failure)
            else:
                return self._marked(answer)
        raise self._told(error)

    async def stream(self, error: AIPError) -> AsyncGenerator[Any]:
        """Like `call`, but yield the parts of a streamed answer."""
        await self._begin(error)
        while name := self._next():
            address, has_begun = await self._address(name), False
            parts = self._actions.stream(
                address, self._capability, self._rest(), self._timeout_s, self._key, falls_back=False
            )
            try:
                async with aclosing(parts):
                    async for part in parts:
                        has_begun = True
                        yield part if "delta" in part else self._marked(part)
                return
            except AIPError as failure:
                if has_begun:
                    raise self._told(failure) from None
                await self._pass_over(address, failure)
        raise self._told(error)

    async def _begin(self, error: AIPError) -> None:
        if kind_of(self._first, self._capability) != "model" or not self._is_outage(error):
            raise error
        self._waiting = await self._fallbacks(self._first, error)
        if not self._waiting:
            raise error
        self._count(self._first, error)

    async def _pass_over(self, address: str, error: AIPError) -> None:
        if self._is_outage(error):
            self._waiting[:0] = await self._fallbacks(address, error)
        elif not isinstance(error, Denied):
            raise self._told(error)
        self._count(address, error)

    def _is_outage(self, error: AIPError) -> bool:
        if isinstance(error, DeadlineExceeded):
            # After a timeout, the cost of the call is unknown. So a call with a spending `limit` gets no fallback, which might
            # exceed that limit.
            return self._turn.remaining_s() > 0 and not self._arguments.get("limit")
        return error.code in OUTAGES or isinstance(error, UNANSWERED)

    async def _fallbacks(self, address: str, error: AIPError) -> list[str]:
        if not isinstance(error, UNANSWERED):
            if error.code == "model.rate_limited" and NEXT in error.details:
                self._limited = self._limited or model_name(address)
            return list(error.details.pop(NEXT, ()))
        try:
            described = await self._actions.call(address, "aip.describe", {}, self._timeout_s, "")
        except Killed:
            raise
        except AIPError:
            return []  # The fallbacks are unknown, so the caller gets the error of the model call.
        return list(described.get("fallback", ()))

    def _next(self) -> str:
        self._waiting = [name for name in self._waiting if name not in self._failed]
        if not self._waiting and self._limited and not self._waits:
            self._waits, self._arguments = True, {**self._arguments, "wait": True}
            return self._limited
        return self._waiting.pop(0) if self._waiting else ""

    async def _address(self, name: str) -> str:
        """Return the address of the named model in the same plan as the first model."""
        of_first = self._first.partition("/")[2].partition(".")[0]
        run = of_first if name_in_plan(self._first) else self._turn.run
        return await self._turn.cell.services.named(run, MODELS + name)

    def _count(self, address: str, error: AIPError) -> None:
        self._failed.setdefault(model_name(address), error)
        self._used = _sum(self._used, error.details.get("usage") or {})

    def _rest(self) -> Mapping[str, Any]:
        """Return the call's arguments, with `limit` reduced by what the failed models used."""
        limit = self._arguments.get("limit")
        if not limit:
            return self._arguments
        left = {unit: max(0, most - self._used.get(unit, 0)) for unit, most in limit.items()}
        return {**self._arguments, "limit": left}

    def _marked(self, answer: Mapping[str, Any]) -> dict[str, Any]:
        return {**answer, "usage": _sum(self._used, answer["usage"]), "instead_of": self._passed()}

    def _passed(self) -> list[dict[str, str]]:
        return [{"model": name, "code": error.code} for name, error in self._failed.items()]

    def _told(self, error: AIPError) -> AIPError:
        """Add the other models' failures and usage to the error, and return it for the caller."""
        others = {name: failure for name, failure in self._failed.items() if failure is not error}
        is_counted = len(others) < len(self._failed)
        if used := self._used if is_counted else _sum(self._used, error.details.get("usage") or {}):
            error.details["usage"] = used
        error.details["models"] = self._passed()
        if is_counted:
            for name, failure in others.items():
                error.message += f"; its fallback {name}: {failure.message[:REASON_CHARS_MAX]}"
            error.args = (error.message,)
        return error


def _sum(first: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Add two dicts of token usage and cost. Numbers are summed, and a flag is true only if it is true in both."""
    total = {**first, **other}
    for unit in first.keys() & other.keys():
        total[unit] = (
            first[unit] and other[unit] if isinstance(first[unit], bool) else first[unit] + other[unit]
        )
    return total
