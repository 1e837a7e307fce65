"""One run of a replay check (`replay_check.py`), on a copy of the test's platform.

The run records all actions of the agents, and is interrupted at most once.

    interruption point                      state at that point
    before a call, a message or an effect   The code has run up to that step, which is not recorded yet.
    after a step                            The step's outcome is recorded, but the agent has not seen it.
    before a wait or the end                All code has run, but the attempt's outcome is not recorded yet.
    after the answer                        The agent has finished, but its caller has not received the answer.

A run is never interrupted while any of its branches performs an effect or a model request. An interrupted effect would be in
doubt, which is safe and needs no test. An interrupted model request would use up one of the script's answers.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import re
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from ..base.ids import type_of
from ..errors import AgentLost, AIPError
from ..runtime import codec
from ..runtime.durable.recorder import StepRequest, kind_of
from ..runtime.envelope import Envelope
from ..runtime.hosting.cell import Cell
from ..runtime.new_message import NewMessage
from ..runtime.ports import EffectGrant
from ..runtime.state import effect_table
from ..runtime.state.checkpoint import CheckpointTable
from ..runtime.transcripts.transcript import ACTS, Outcome, State, StepBegun, StepEnded, Work, decode_entry
from ..runtime.transcripts.typed_values import unpack
from ..runtime.turns.turn import CURRENT
from .local_platform import LocalPlatform
from .ports import Outside

# The results of `ctx.step`, keyed by the work, the step's name and its inputs.
Steps = dict[tuple[Any, ...], bytes]

_ENDS = {"waiting": "before its wait", "succeeded": "before its end"}
_SLEEP = re.compile(r"(^|/)sleep-\d+\Z")
_EFFECT: ContextVar[StepRequest | None] = ContextVar("aip_effect", default=None)


@dataclass(slots=True)
class Act:
    """An effect, a message or a request for approval. `closure` is a digest of the values that a function has captured."""

    name: str
    arguments: Any = None
    closure: bytes = b""
    result: Any = None


@dataclass(frozen=True, slots=True)
class Interruption:
    """The 1-based number of the point at which to interrupt, and whether the interruption is a crash."""

    point: int
    is_crash: bool


@dataclass(slots=True)
class Seen:
    """The observed behaviour of one run of a replay check."""

    acts: list[Act] = field(default_factory=list)
    # The values to compare: the answer, each checkpoint, and each object of the test's `world`. The keys name them in errors.
    values: dict[str, Any] = field(default_factory=dict)
    error: AIPError | None = None
    points: int = 0
    interrupted: str = ""  # A description of where the run was interrupted.


class Trial(LocalPlatform):
    def __init__(
        self, of: LocalPlatform, data_dir: Path, steps: Steps, interruption: Interruption | None
    ) -> None:
        """Copy the platform `of`. The first run stores its step results in `steps`, and later runs reuse them."""
        kinds = [copy.copy(kind) for kind in of._kinds]
        for kind in kinds:
            kind.data_dir = lambda: data_dir
        checks, budget, effects, policy = of._options
        watched = {name: self._connector(name, outside) for name, outside in effects.items()}
        super().__init__(kinds, 1, of.limits, checks, budget, watched, of.answers, of.approver, policy, True)
        self.checkpoints.table = CheckpointTable.restore(of.checkpoints.table.snapshot())
        self.steps.table.restore(of.steps.table.snapshot())
        self.clock.skipped_s = of.clock.skipped_s
        self.files |= of.files
        self.labels, self.is_service = of.labels, of.is_service
        self.serve(*of.membership.services)
        self.seen = Seen()
        self.saved: set[str] = set()  # Agents that have written a checkpoint.
        self._results, self._interruption = steps, interruption
        self._is_cut = False  # Whether the current attempt at the test's call was interrupted.
        self._crashed: tuple[str, int] | None = None  # The crashed agent and its incarnation.
        self._agents: dict[str, str] = {}  # Agent addresses, by work id.
        self._attempts: dict[str, int] = {}
        self._lost: set[tuple[str, int]] = set()  # Interrupted attempts, which may record nothing more.
        self._names: dict[tuple[str, int], str] = {}
        self._effects: dict[tuple[str, str], Act] = {}  # Agents' own effects that are in progress.
        self._requests = 0  # The number of connector requests in progress.
        self._sent: dict[str, str] = {}  # The ids of sent messages, by idempotency key.
        (self._cell,) = self.cells.values()
        cell: Any = self._cell
        cell.steps = _Port(self.steps, watch=self.make, open=self._open, append=self._append)
        cell.checkpoints = _Port(
            self.checkpoints,
            save=self._save,
            begin_effect=self._begin_effect,
            end_effect=self._end_effect,
            doubt_effect=self._doubt_effect,
        )
        services = cell.services
        services.send = functools.partial(self._send, services.send)
        services.effects.perform = functools.partial(self._request, services.effects.perform)

    # Interruptions --------------------------------------------------------------------------------------------------

    async def _attempt(self, cell: Cell, envelope: Envelope) -> bytes | None:
        try:
            answer = await cell.dispatch(envelope)
            if not self._interrupts(envelope.recipient, f"after its answer to {envelope.capability}"):
                return answer
        except AIPError as error:
            if not (self._is_cut and error.retryable):
                raise
        finally:
            self._is_cut = False
        self._sequence += 1
        return await cell.dispatch(
            msgspec.structs.replace(envelope, id=cell.new_id(), sequence=self._sequence)
        )

    def _interrupts(self, agent: str, where: str) -> bool:
        """Count an interruption point, and return whether this run is interrupted there.

        If so, stop the agent's turns. For a crash, also drop the agent.
        """
        seen, wanted, host = self.seen, self._interruption, self._cell.host
        asks = (kind_of(call.envelope.recipient, call.envelope.capability) for call in self._cell.calls)
        if self._effects or self._requests or "model" in asks or agent not in host.agents:
            return False
        seen.points += 1
        if wanted is None or seen.interrupted or seen.points < wanted.point:
            return False
        seen.interrupted = f"{agent} {where}"
        self._is_cut, activation = True, host.agents[agent]
        self._lost |= {(id, self._attempts[id]) for id, owner in self._agents.items() if owner == agent}
        error = AgentLost(f"the replay check has interrupted {agent}")
        if wanted.is_crash:
            self._crashed = agent, activation.incarnation
            host.drop(activation, error)
        for turn in list(host.turns.values()):
            if turn.activation is activation:
                turn.stop(error)
        return True

    async def _open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        attempt, entries = await self.steps.open(work, first)
        self._agents[work.id], self._attempts[work.id] = work.agent, attempt
        return attempt, entries

    def _append(self, id: str, attempt: int, number: int, data: bytes, state: State) -> asyncio.Future[None]:
        entry, agent = decode_entry(data), self._agents[id]
        if (id, attempt) in self._lost:
            return _lost()
        if isinstance(entry, StepBegun):
            name = self._names[id, entry.number] = f"step {entry.number} ({entry.name})"
            if entry.kind in ACTS and self._interrupts(agent, f"before {name}"):
                return _lost()
        if isinstance(entry, Outcome) and state in _ENDS and self._interrupts(agent, _ENDS[state]):
            return _lost()
        written = self.steps.append(id, attempt, number, data, state)
        if isinstance(entry, StepEnded) and entry.replays:
            name = self._names.get((id, entry.number), f"step {entry.number}")
            if self._interrupts(agent, f"after {name}"):
                return _lost()
        return written

    async def _save(self, agent: str, incarnation: int, *more: Any) -> None:
        if (agent, incarnation) == self._crashed:
            raise asyncio.CancelledError
        self.saved.add(agent)
        await self.checkpoints.save(agent, incarnation, *more)

    # Acts -----------------------------------------------------------------------------------------------------------

    async def make(self, asked: StepRequest, make: Callable[..., Awaitable[bytes]], *given: Any) -> bytes:
        """Execute a step that has no recorded result. A `ctx.step` returns its result from the first run."""
        turn = CURRENT.get()
        token = _EFFECT.set(asked if asked.kind == "effect" else None)
        try:
            result = await make(*given)
        finally:
            _EFFECT.reset(token)
        if asked.kind == "tell" and asked.target:
            name = f"tell {asked.target}.{asked.capability}"
            self.seen.acts.append(Act(name, codec.decode(asked.payload)))
        if asked.kind != "step" or asked.runs_framework or turn is None or _SLEEP.search(asked.name):
            return result
        work = type_of(turn.agent), turn.envelope.capability, turn.idempotency_key
        return self._results.setdefault((*work, asked.name, asked.payload, asked.origin.fingerprint), result)

    async def _begin_effect(
        self, agent: str, incarnation: int, key: str, name: str, *more: Any, **named: Any
    ) -> EffectGrant:
        grant = await self.checkpoints.begin_effect(agent, incarnation, key, name, *more, **named)
        if grant.status not in ("done", "doubt"):
            act, asked, turn = Act(f"effect {name}"), _EFFECT.get(), CURRENT.get()
            if turn is not None and f".{name}".endswith(f".{turn.envelope.capability}"):
                act.arguments = codec.decode(turn.envelope.payload)
            if asked is not None and asked.capability == name:
                act.arguments, act.closure = codec.decode(asked.payload), asked.origin.fingerprint
            self._effects[agent, key] = act
            self.seen.acts.append(act)
        return grant

    async def _end_effect(self, agent: str, incarnation: int, key: str, result: bytes | None) -> None:
        if (act := self._effects.pop((agent, key), None)) and result is not None:
            act.result = unpack(codec.decode(effect_table.read(EffectGrant("done", result)).result))
        await self.checkpoints.end_effect(agent, incarnation, key, result)

    async def _doubt_effect(self, doubt: Any, is_audited: bool) -> str:
        self._effects.pop((doubt.agent, doubt.key), None)
        return await self.checkpoints.doubt_effect(doubt, is_audited)

    def _connector(self, name: str, outside: Outside) -> Outside:
        def call(request: Any) -> Any:
            self.seen.acts.append(act := Act(f"effect {name}", copy.deepcopy(request)))
            answer = outside(request)
            if not isinstance(answer, Awaitable):
                act.result = answer
                return answer

            async def awaited() -> Any:
                act.result = await answer
                return act.result

            return awaited()

        return call

    async def _request(self, perform: Callable[..., Awaitable[Any]], *given: Any, **named: Any) -> Any:
        self._requests += 1
        try:
            return await perform(*given, **named)
        finally:
            self._requests -= 1

    async def _send(self, send: Callable[[NewMessage], Awaitable[str]], message: NewMessage) -> str:
        if message.key not in self._sent:  # Like the broker, ignore a message with a duplicate key.
            self._sent[message.key] = await send(message)
            name = f"message to {message.recipient} {message.capability}".rstrip()
            self.seen.acts.append(Act(name, codec.decode(message.payload)))
        return self._sent[message.key]


class _Port:
    """A port of a cell, with some of its methods replaced."""

    def __init__(self, port: object, **replaced: Any) -> None:
        self.__dict__.update(replaced, _port=port)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._port, name)


def _lost() -> asyncio.Future[None]:
    lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    lost.cancel()
    return lost
