"""Asks the cell that holds an agent to hand it over, and waits for as long as that cell answers (semantics A4).

    new owner                            old owner
    Claim ─────────────────────────────► the agent is idle: `on_stop`, checkpoint
    `on_start` ◄── HandOver ──────────── its waiting mail in order, and the last sequence of each sender

    Claim ─────────────────────────────► the agent is in a turn, after which it stops
    claims again later ◄── Busy ────────

A reentrant agent's turn may depend on a later message, such as its callee's call back. So such an agent goes on at the old
owner, whose `Busy` offers room in its mailbox, and the new owner forwards its mail there. The old owner stops the agent only
when a claim finds it idle. Mail and claims travel in order, so no forwarded message is under way then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from ...errors import Fenced
from ..envelope import Busy, Claim, HandOver
from ..turns.activation import Activation
from ..turns.turn import CellPort

HAND_OVER_WAIT_S = 10.0  # An old owner that answers no claim for this long is fenced.
CLAIMS_MAX = 4  # The number of claims in that time, since a claim or its answer may be lost.
CLAIM_AGAIN_S = HAND_OVER_WAIT_S / CLAIMS_MAX


@dataclass(slots=True, eq=False)
class _Claiming:
    holder: str
    has_news: asyncio.Event
    answer: Busy | HandOver | None = None
    forwards: bool = False  # Whether new mail ends the pause before the next claim.


class Claims:
    """The agents that a cell is claiming."""

    def __init__(self, cell: CellPort) -> None:
        self._cell = cell
        self._open: dict[str, _Claiming] = {}
        self.is_closing = False

    def __iter__(self) -> Iterator[str]:
        return iter(self._open)

    def holder(self, agent: str) -> str:
        """Return the cell from which the agent is being claimed, or ""."""
        return claiming.holder if (claiming := self._open.get(agent)) else ""

    async def claim(self, activation: Activation, holder: str) -> tuple[HandOver | None, bool]:
        """Return the agent's hand-over, or None if `holder` does not answer, and whether the agent was busy at first.

        Raises `Fenced` if the agent is busy, and this cell is stopping or has no mail left for it.
        """
        cell, agent = self._cell, activation.address
        claiming = self._open[agent] = _Claiming(holder, asyncio.Event())
        unanswered, was_busy = 0, False
        try:
            while unanswered < CLAIMS_MAX and not isinstance(claiming.answer, HandOver):
                claiming.answer, claiming.forwards = None, False
                cell.router.send(holder, Claim(agent, cell.name, cell.locator.epoch))
                answer = await _news(claiming)
                unanswered = 0 if answer else unanswered + 1
                if isinstance(answer, Busy):
                    was_busy, claiming.forwards = True, answer.room > 0
                    queue = activation.mailbox.queue
                    for _ in range(min(answer.room, len(queue))):
                        cell.router.forward(holder, queue.popleft())
                    cell.router.has_room(agent)
                    if not (queue and claiming.forwards):
                        answer = await _news(claiming)
                    if isinstance(answer, Busy) and (self.is_closing or (claiming.forwards and not queue)):
                        raise Fenced(f"cannot start {agent} here: it is still at work in {holder}")
        finally:
            del self._open[agent]
        return claiming.answer if isinstance(claiming.answer, HandOver) else None, was_busy

    def answered(self, answer: Busy | HandOver) -> bool:
        """Pass on the old owner's answer, and return whether a claim awaits it."""
        claiming = self._open.get(answer.agent)
        if claiming is None or isinstance(claiming.answer, HandOver):
            return False
        if claiming.answer is None or isinstance(answer, HandOver):
            claiming.answer = answer
            claiming.has_news.set()
        return True

    def has_mail(self, agent: str) -> None:
        if (claiming := self._open.get(agent)) and claiming.forwards:
            claiming.has_news.set()

    def end(self, gone: list[str]) -> None:
        """Stop waiting for the cells in `gone`, and for the agents that this cell no longer owns."""
        for agent, claiming in self._open.items():
            if claiming.holder in gone or self._cell.locator.locate(agent) not in (None, self._cell.name):
                self.answered(HandOver(agent, 0, (), {}))


async def _news(claiming: _Claiming) -> Busy | HandOver | None:
    claiming.has_news.clear()
    with suppress(TimeoutError):
        async with asyncio.timeout(CLAIM_AGAIN_S):
            await claiming.has_news.wait()
    return claiming.answer
