"""The turn of a durable capability, as its agent sees it: each call, effect and step goes through the `Recorder`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import msgspec

from ..errors import ApprovalNeeded, Sleeping
from . import approval, codec
from .question import decode_answers
from .recorder import Asked, Recorder, kind_of
from .transcript import StepKind, party
from .turn_keys import Scope

if TYPE_CHECKING:
    from .playback import Player
    from .turn import CellTurn

UNRECORDED = "aip."  # Starting and describing an agent: repeats change nothing, and an activation asks once.
SLEEP_HERE_S_MAX = 2.0  # A longer sleep ends the turn: the agent's other messages would wait for it.


class DurableTurn:
    """A `Turn`. All that is not a step is that of the turn beneath."""

    __slots__ = ("_recorder", "_turn")
    is_durable = True

    def __init__(self, turn: CellTurn, recorder: Recorder | Player) -> None:
        self._turn = turn
        self._recorder = recorder

    def __getattr__(self, name: str) -> Any:
        return getattr(self._turn, name)

    def only(self, capabilities: Sequence[str]) -> DurableTurn:
        return DurableTurn(self._turn.only(capabilities), self._recorder)

    async def split(self, name: str, amounts: Mapping[str, int]) -> DurableTurn:
        return DurableTurn(await self._turn.split(name, amounts), self._recorder)

    async def call(
        self,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
        key: str,
    ) -> Any:
        turn = self._turn
        if capability.startswith(UNRECORDED):
            return await turn.call(target, capability, arguments, timeout_s, key)
        asked = await self._message(turn.keys.scope(), target, capability, arguments, key)
        return await self._step(asked, lambda to, key: turn.call(to, capability, _raw(asked), timeout_s, key))

    async def call_own(
        self,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        action: Callable[[], Awaitable[Any]] | None = None,
    ) -> Any:
        turn = self._turn
        asked = await self._message(turn.keys.scope(), turn.agent, capability, arguments, key, "call")
        asked.is_exact = action is None
        return await self._step(asked, lambda _, key: turn.call_own(capability, _raw(asked), key, action))

    async def tell(self, target: str, capability: str, arguments: Mapping[str, Any]) -> None:
        turn = self._turn
        asked = await self._message(turn.keys.scope(), target, capability, arguments, "", "tell")
        await self._step(asked, lambda to, _: turn.tell(to, capability, _raw(asked)))

    def stream(
        self, target: str | None, capability: str, arguments: Mapping[str, Any], timeout_s: float | None
    ) -> AsyncIterator[Any]:
        return self._stream(self._turn.keys.scope(), target, capability, arguments, timeout_s)

    async def _stream(
        self,
        scope: Scope,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        timeout_s: float | None,
    ) -> AsyncGenerator[Any, None]:
        asked = await self._message(scope, target, capability, arguments, "")
        asked.name += " stream"

        async def make(to: str, key: str) -> AsyncGenerator[bytes, None]:
            try:
                async with aclosing(self._turn.stream(to, capability, _raw(asked), timeout_s, key)) as parts:
                    async for part in parts:
                        yield codec.encode(part)
            except ApprovalNeeded as needed:
                raise self._unapproved(needed) from None

        async with aclosing(self._recorder.stream(asked, make, lambda: self._check(asked))) as parts:
            async for part in parts:
                yield codec.decode(part)

    async def effect(
        self, name: str, action: Callable[[], Any], key: str | None, idempotent: bool, timeout_s: float | None
    ) -> Any:
        asked = self._effect(name, None, key)
        return await self._step(asked, lambda *_: self._turn.effect(name, action, key, idempotent, timeout_s))

    async def ask_effect(self, connector: str, request: Any, key: str | None, timeout_s: float | None) -> Any:
        asked = self._effect(connector, request, key)
        return await self._step(asked, lambda *_: self._turn.ask_effect(connector, request, key, timeout_s))

    async def step(self, name: str, action: Callable[[], Any]) -> Any:
        """`name` has its scope and its number."""

        async def make(*_: str) -> Any:
            if inspect.iscoroutinefunction(action):
                return await action()
            result = await self._turn.in_thread(action)
            return await result if inspect.isawaitable(result) else result

        return await self._step(Asked("step", Scope(), name, is_exact=False), make)

    async def sleep(self, name: str, duration_s: float) -> None:
        turn, clock = self._turn, self._turn.cell.clock

        async def due(*_: str) -> float:
            return clock() + duration_s

        until_s = await self._step(
            Asked("step", Scope(), name, codec.encode({"duration_s": duration_s})), due
        )
        left_s = until_s - clock()
        if left_s > min(SLEEP_HERE_S_MAX, turn.remaining_s() / 2):
            until = datetime.fromtimestamp(until_s, UTC).isoformat(timespec="seconds")
            raise Sleeping(f"{turn.agent} sleeps until {until}", until_s=until_s)
        await asyncio.sleep(max(0.0, left_s))

    async def _message(
        self,
        scope: Scope,
        target: str | None,
        capability: str,
        arguments: Mapping[str, Any],
        key: str,
        kind: StepKind | None = None,
    ) -> Asked:
        turn = self._turn
        payload = codec.encode(arguments, turn.cell.limits)
        address = target if target == turn.agent else await turn.find(target, capability)
        name = f"{party(address) if target else 'any'}.{capability}"
        return Asked(kind or kind_of(address, capability), scope, name, payload, address, capability, key)

    def _effect(self, name: str, request: Any, key: str | None) -> Asked:
        turn = self._turn
        payload, key = codec.encode(request, turn.cell.limits), key or turn.idempotency_key
        return Asked("effect", turn.keys.scope(), f"effect {name}", payload, "", name, key, is_exact=False)

    async def _step(self, asked: Asked, make: Callable[[str, str], Awaitable[Any]]) -> Any:
        async def encoded(target: str, key: str) -> bytes:
            try:
                return codec.encode(await make(target, key), self._turn.cell.limits)
            except ApprovalNeeded as needed:
                raise self._unapproved(needed) from None

        return codec.decode(await self._recorder.step(asked, encoded, lambda: self._check(asked)))

    def _unapproved(self, needed: ApprovalNeeded) -> Exception:
        return approval.in_durable_work(needed, decode_answers(self._turn.envelope.answers))

    def _check(self, asked: Asked) -> None:
        self._turn.check_orders(asked.target, asked.capability)


def _raw(asked: Asked) -> Any:
    """The arguments of a step, which are encoded already: the agent may have changed its own since."""
    return msgspec.Raw(asked.payload)
