"""The client of one council's replicas. It trusts only answers on which f + 1 replicas agree."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TypeVar

import msgspec

from aip.consensus.council.agenda import OPEN_MAX, Agenda, Item, Question, Vote
from aip.consensus.council.messages import Kind, NotProven, Signer, decode, digest_of, encode
from aip.consensus.council.proofs import Decision, Outcome
from aip.errors import Denied, NotFound, PlatformUnavailable, UsageError
from aip.runtime.backoff import Backoff

from ..clients.councils import Position, ReplicaClient, replica_name
from ..ipc.peers import Peers
from .replica import NO_ANSWER, Frame

ANSWER_S = 1.0  # A replica that takes longer is left out of this round.
AGREED_WITHIN_S = 25.0  # Enough time for the replicas to start, and for two view changes.
BACKOFF = Backoff(initial_s=0.02, max_s=0.5)

T = TypeVar("T")


class CouncilClient:
    """The client of a council. Its requests are safe to repeat.

    They raise `PlatformUnavailable` if too few replicas answer, but may still take effect later.
    """

    def __init__(self, clerk: Signer, peers: Peers) -> None:
        self.council = clerk.council
        self.agenda = Agenda()  # The newest agenda that f + 1 replicas have confirmed.
        # The position that each replica reported in the last round. These are not verified.
        self.positions: dict[str, Position] = {}
        self._executed = 0
        self._clerk = clerk
        self._peers = peers
        self._asking = asyncio.Lock()  # Serialises submissions, since each question takes the next number.

    async def read(self) -> None:
        await anext(self._rounds())

    def item(self, number: int) -> Item:
        if number not in self.agenda.items:
            name = self.council.name
            is_old = 0 < number <= self.agenda.asked
            hint = "aip audit query --kind council.decided" if is_old else f"aip council show {name}"
            raise NotFound(
                f"{name} has no question {number}{' any more' if is_old else ''}", hint=f"see `{hint}`"
            )
        return self.agenda.items[number]

    async def ask(self, question: Question) -> None:
        async with self._asking:
            async for _ in self._rounds():
                if (item := self.agenda.find(question)) is not None:
                    # A run with an outdated journal may repeat a question that the council has already closed.
                    if item.is_closed:
                        raise Denied(f"question {item.number} is closed already", hint="retry the task")
                    return
                if not self.agenda.has_room(question.project):
                    raise Denied(
                        f"{question.project} has {OPEN_MAX} open questions in {self.council.name} already",
                        hint="retry the task when the council has decided a question",
                    )
                await self._submit(Kind.ASK, self.agenda.asked + 1, encode(question))

    async def close(self, number: int) -> None:
        async for _ in self._rounds():
            if all(item.number != number for item in self.agenda.unclosed()):
                return
            await self._submit(Kind.CLOSE, number)

    async def vote(self, number: int, member: str, vote: Vote) -> None:
        """Have a member's replica sign its vote, and wait until it is counted. Raises `NotFound`, `UsageError`."""
        async for _ in self._rounds():
            item = self.item(number)
            if member in item.votes and item.votes[member].approve == vote.approve:
                return
            item.check_open()
            try:
                await self._request(member, lambda replica: replica.vote.once(number, vote))
            except UsageError:
                raise
            except NO_ANSWER:
                continue  # The replica is being restarted, or has not executed the question yet.

    async def decision(self, number: int) -> Decision:
        """Return a question's decision with f + 1 signatures. Raises `NotFound`, or `UsageError` if it is undecided."""
        signatures: dict[str, bytes] = {}
        async for _ in self._rounds():
            item = self.item(number)
            if not item.decision:
                hint = f"see `aip council show {self.council.name} {number}`"
                raise UsageError(f"question {number} has no decision: it is {item.state}", hint=hint)
            outcome = Outcome.of(item)
            signed = await self._request_all(lambda replica: replica.sign.once(number))
            for member, signature in signed.items():
                if outcome.is_signed(self.council, member, signature):
                    signatures[member] = signature
            if len(signatures) > self.council.faulty_max:
                break
        return Decision(self.council.name, outcome, signatures)

    async def _rounds(self) -> AsyncIterator[None]:
        """Poll the replicas for the council's agenda, and yield whenever f + 1 of them agree on it.

        Raise `PlatformUnavailable` after `AGREED_WITHIN_S`.
        """
        deadline, rounds = time.monotonic() + AGREED_WITHIN_S, 0
        while time.monotonic() < deadline:
            if await self._refresh():
                yield
            rounds += 1
            await asyncio.sleep(BACKOFF.plain_s(rounds))
        silent = ", ".join(member for member in self.council.projects if member not in self.positions)
        raise PlatformUnavailable(
            f"the council {self.council.name} has not agreed in time"
            + (f": no answer from {silent}" if silent else ""),
            hint="repeat this; `aip status` shows the replicas",
        )

    async def _refresh(self) -> bool:
        positions = self.positions = await self._request_all(lambda replica: replica.position.once())
        counts = Counter((position.executed, position.digest) for position in positions.values())
        confirmed = [state for state, count in counts.items() if count > self.council.faulty_max]
        if not confirmed:
            return False
        executed, digest = max(confirmed)
        for member, position in positions.items():
            if executed > self._executed and position.digest == digest:
                with contextlib.suppress(*NO_ANSWER):  # On failure, try the next replica.
                    state = await self._request(member, lambda replica: replica.agenda.once())
                    if digest_of(state) == digest and executed > self._executed:
                        self.agenda, self._executed = decode(state, Agenda), executed
        return executed <= self._executed

    async def _submit(self, kind: Kind, number: int, body: bytes = b"") -> None:
        frame = encode(Frame([self._clerk.message(kind, 0, number, body)]))
        await self._request_all(lambda replica: replica.step.once(frame))

    async def _request(self, member: str, send: Callable[[ReplicaClient], Awaitable[T]]) -> T:
        try:
            async with asyncio.timeout(ANSWER_S):
                return await send(ReplicaClient(self._peers, replica_name(self.council.name, member)))
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise NotProven(f"malformed answer: {str(error)[:200]}") from None

    async def _request_all(self, send: Callable[[ReplicaClient], Awaitable[T]]) -> dict[str, T]:
        """Send a request to all replicas, and return the answers of those that respond."""
        answers: dict[str, T] = {}

        async def request(member: str) -> None:
            with contextlib.suppress(*NO_ANSWER):
                answers[member] = await self._request(member, send)

        await asyncio.gather(*map(request, self.council.projects))
        return answers
