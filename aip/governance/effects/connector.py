"""The interface of a connector, its limits and its errors.

A connector is a named way to the outside. It holds the secret or the socket, and acts in two movements:

    check(request)              pure: the request as this connector's own model, or an error that names the field
    describe(wish)              one line for people: what is about to be done, without secrets and without bodies
    prepare(wish, key, …)       all that can be taken back: resolve, connect, log in, write a draft, start a child at its gate
    prepared.commit()           the irreversible call: synchronous, never waits, as near to one system call as the outside allows
    prepared.result()           the outcome
    prepared.discard()          always called once at the end, committed or not: releases what is still held

The split lets the gateway read the kill fence and commit in one step: between the two lies no `await`.

After `commit` was called, the kind of an error matters:

    EffectFailed                it is certain that nothing happened; the same key may be tried again
    anything else               the outcome is unknown: the effect is in doubt

A connector that has to guess raises the second. An answer of the outside that reports an error (an HTTP 500, exit code 3) is a
known outcome and therefore a result, not a failure.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, ClassVar, Protocol, runtime_checkable

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from ...errors import Denied, InvalidPayload, Refused
from ...errors import EffectFailed as EffectFailed
from ...runtime.envelope import Envelope
from ...runtime.token_bucket import TokenBucket

TIMEOUT_S_MAX = 3_600.0  # A longer effect is a job to be started and asked about, not one to be waited for.
CONCURRENCY_MAX = 1_000  # Sockets of one connector; beyond it file descriptors run out first.
RATE_PER_S_MAX = 100_000.0
WAITING_MAX = 1_000  # Effects that wait for a slot of one connector; each holds its request in memory.
DESCRIPTION_CHARS_MAX = 300  # One line of a screen or of an approval.
PROBLEMS_SHOWN_MAX = 5

_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode


class NotAllowed(Denied):
    """The connector's allow-list or bounds refuse the request. The effect was not performed."""

    code = "refused.effect"
    default_hint = "what a connector allows is in the operator's effects.yaml: see docs/guides/effects.md"


class ConnectorBusy(Refused):
    """The connector's rate limit or queue is exhausted. Details: `retry_after_s`."""

    code = "refused.effect_busy"
    retryable = True
    default_hint = "ask for fewer effects at once, or raise rate_per_s or concurrency of the connector"


class ConnectorConfig(BaseModel):
    """The part of the configuration that all connectors share."""

    # A key that was pasted here by mistake must not be quoted by the complaint about it.
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    timeout_s: float = Field(default=30.0, gt=0, le=TIMEOUT_S_MAX)  # Of one effect, from asking to result.
    concurrency: int = Field(default=16, ge=1, le=CONCURRENCY_MAX)  # At the same time; the others wait.
    rate_per_s: float = Field(default=100.0, gt=0, le=RATE_PER_S_MAX)  # More is refused, retryable.
    burst: int = Field(default=100, ge=1, le=100_000)  # So many at once after a pause.
    # Whether an effect in doubt is done again under the same key: only where the outside recognises repeats by that key.
    repeat_in_doubt: bool = False

    @property
    def keep_s(self) -> float:
        """How long an effect is kept that cannot be delivered; 0: not at all, as with all connectors but those over HTTP."""
        return 0.0


class Prepared(Protocol):
    """An effect that is ready to be committed."""

    def commit(self) -> None: ...
    async def result(self) -> Any: ...
    async def discard(self) -> None: ...


class Connector(Protocol):
    kind: ClassVar[str]

    @property
    def config(self) -> ConnectorConfig: ...
    def check(self, request: Any) -> Any: ...
    def describe(self, wish: Any) -> str: ...
    async def prepare(self, wish: Any, key: str, now: float) -> Prepared: ...


@runtime_checkable
class Personal(Protocol):
    """A connector that proves to the outside on whose behalf it acts."""

    def on_behalf(self, cause: Envelope) -> Connector:
        """This connector for one effect, which is asked for in the turn of the message `cause`."""


@runtime_checkable
class Dated(Protocol):
    """A connector that tells the outside when the agent has asked for an effect, which may be days before it is sent."""

    def asked_at(self, at: float) -> Connector:
        """This connector for one effect."""


class Request(BaseModel):
    """Base of the connectors' request models."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    @classmethod
    def of(cls, value: Any) -> Any:
        """`value` as this model. Raises `InvalidPayload` that names each wrong field and quotes none."""
        try:
            return cls.model_validate(value)
        except ValidationError as error:
            problems = [
                f"{'.'.join(map(str, item['loc'])) or 'request'}: {item['msg']}"
                for item in error.errors(include_url=False, include_input=False, include_context=False)
            ]
            shown = "; ".join(problems[:PROBLEMS_SHOWN_MAX])
            raise InvalidPayload(f"{cls.__name__}: {shown}", problems=problems[:20]) from None


def json_body(value: Any) -> bytes:
    """A body. Raises `InvalidPayload` for a value without a JSON form."""
    try:
        return _json(value).encode()
    except (TypeError, ValueError) as error:
        raise InvalidPayload(f"it has no JSON form: {error}") from None


def one_line(text: str) -> str:
    """Text as one bounded line for people: an agent's text must not draw on their screen."""
    shown = text
    if not text.isprintable():
        shown = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)
    return shown if len(shown) <= DESCRIPTION_CHARS_MAX else shown[: DESCRIPTION_CHARS_MAX - 1] + "…"


class ConnectorLimits:
    """The rate of one connector, and its slots with their bounded queue.

    Without a token of the rate an effect is refused at once: waiting for a rate would only move the flood. Effects wait for a
    slot in order, each up to its own deadline.
    """

    def __init__(self, name: str, concurrency: int, rate_per_s: float, burst: int, now: float) -> None:
        self._name = name
        self._rate = TokenBucket(rate_per_s, burst, now)
        self._slots = asyncio.Semaphore(concurrency)
        self._waiting = 0

    def refuse_full(self) -> None:
        """Raises `ConnectorBusy` where the queue is full."""
        if self._waiting >= WAITING_MAX:
            raise ConnectorBusy(f"{WAITING_MAX} effects wait for {self._name} already")

    @asynccontextmanager
    async def slot(self, now: float) -> AsyncIterator[None]:
        """Hold a slot. Raises `ConnectorBusy`."""
        if wait_s := self._rate.try_acquire(now):
            raise ConnectorBusy(f"{self._name} has used up its rate", retry_after_s=round(wait_s, 3))
        self.refuse_full()
        self._waiting += 1
        try:
            await self._slots.acquire()
        finally:
            self._waiting -= 1
        try:
            yield
        finally:
            self._slots.release()


class KeyedSemaphore:
    """A semaphore for each name, so that requests to one connector do not hold up those to another.

    A cell holds one for its agents' effects. They wait there, so their messages wait, and so do the senders of those: a gateway
    that was asked for more than it can do would spend its time on refusing.
    """

    def __init__(self, of_each: int) -> None:
        self._of_each = of_each
        self._semaphores: dict[str, tuple[asyncio.Semaphore, list[None]]] = {}

    @asynccontextmanager
    async def acquire(self, name: str) -> AsyncIterator[None]:
        """Hold the semaphore of this name. A name is kept only while somebody holds it or waits for it."""
        if name not in self._semaphores:
            self._semaphores[name] = asyncio.Semaphore(self._of_each), []
        semaphore, present = self._semaphores[name]
        present.append(None)
        try:
            async with semaphore:
                yield
        finally:
            present.pop()
            if not present:
                del self._semaphores[name]

    def __len__(self) -> int:
        return len(self._semaphores)
