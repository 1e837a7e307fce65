"""The interface of a connector, its limits and its errors.

A connector is a named channel to an external system, and holds the secret or socket for that system. It performs an effect in
two phases: `prepare` is reversible, and `commit` is not.

    method                      purpose
    check(request)              pure: returns the validated request (`wish` below), or raises an error that names the field
    describe(wish)              returns one line that tells people what will be done, without secrets or bodies
    prepare(wish, key, …)       does all reversible work: resolve, connect, log in, write a draft, start a waiting child process
    prepared.commit()           the irreversible call: synchronous, never waits, and is a single system call where possible
    prepared.result()           returns the outcome
    prepared.discard()          always called once at the end, committed or not: releases what is still held

The two phases let the gateway check for kill orders and commit in one step, with no `await` in between.

Once `commit` has been called, the type of any exception tells the gateway what happened:

    exception                   meaning
    EffectFailed                it is certain that nothing happened; the same key may be tried again
    anything else               the outcome is unknown: the effect is in doubt

A connector must raise `EffectFailed` only if it is sure that nothing happened. The external system may answer with an error,
such as HTTP 404 or exit code 3. The connector returns that as a result, and the gateway judges an HTTP status.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, ClassVar, Protocol, runtime_checkable

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from ...errors import AIPError, Denied, EffectFailed as EffectFailed, InvalidPayload, Refused
from ...runtime.envelope import Envelope
from ...runtime.token_bucket import TokenBucket

TIMEOUT_S_MAX = 3_600.0  # Longer work should be started as a job and polled, not awaited as one effect.
# The highest `concurrency` allowed. Each effect needs a socket, and more would exhaust the file descriptors.
CONCURRENCY_MAX = 1_000
RATE_PER_S_MAX = 100_000.0
# The maximum number of effects that may wait for a slot of one connector. Each holds its request in memory.
WAITING_MAX = 1_000
DESCRIPTION_CHARS_MAX = 300  # A description must fit one line of a screen or of an approval request.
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


class Unanswered(AIPError):
    """A connector with `repeat_in_doubt` has met HTTP 503 or a time-out. The effect may have happened, and is repeated."""

    code = "effect.unanswered"
    retryable = True


class ConnectorConfig(BaseModel):
    """The part of the configuration that all connectors share."""

    # Errors hide the input, so that a secret pasted here by mistake is not quoted.
    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    # The time limit of one effect, from request to result.
    timeout_s: float = Field(default=30.0, gt=0, le=TIMEOUT_S_MAX)
    # The maximum number of effects that run at once. Others wait.
    concurrency: int = Field(default=16, ge=1, le=CONCURRENCY_MAX)
    # Effects beyond this rate get a retryable refusal.
    rate_per_s: float = Field(default=100.0, gt=0, le=RATE_PER_S_MAX)
    # The maximum number of effects admitted at once after an idle period.
    burst: int = Field(default=100, ge=1, le=100_000)
    # Whether an effect with an unknown outcome is retried under the same idempotency key. This is safe only if the receiver
    # deduplicates by that key.
    repeat_in_doubt: bool = False

    @property
    def keep_s(self) -> float:
        """How long an undeliverable effect is kept for retries, or 0 for not at all.

        Only connectors over HTTP can keep effects.
        """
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
    """A connector that tells the external system, with proof, which person an agent is acting for."""

    def on_behalf(self, cause: Envelope) -> Connector:
        """Return this connector bound to one effect, which an agent requested while handling the message `cause`."""


@runtime_checkable
class Dated(Protocol):
    """A connector that tells the receiver when the agent requested an effect. Delivery may happen days later."""

    def asked_at(self, at: float) -> Connector:
        """Return this connector bound to one effect, which the agent requested at time `at`."""


class Request(BaseModel):
    """Base of the connectors' request models."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    @classmethod
    def of(cls, value: Any) -> Any:
        """Validate `value` as this model. Raises `InvalidPayload`, which names each invalid field but never quotes its value."""
        try:
            return cls.model_validate(value)
        except ValidationError as error:
            problems = [
                f"{'.'.join(map(str, item['loc'])) or 'request'}: {item['msg']}"
                for item in error.errors(include_url=False, include_input=False, include_context=False)
            ]
            summary = "; ".join(problems[:PROBLEMS_SHOWN_MAX])
            raise InvalidPayload(f"{cls.__name__}: {summary}", problems=problems[:20]) from None


def json_body(value: Any) -> bytes:
    """Encode `value` as a JSON request body. Raises `InvalidPayload` if it has no JSON form."""
    try:
        return _json(value).encode()
    except (TypeError, ValueError) as error:
        raise InvalidPayload(f"the body has no JSON form: {error}") from None


def one_line(text: str) -> str:
    """Return `text` as one printable line of bounded length, so that an agent cannot send control characters to a screen."""
    line = text
    if not text.isprintable():
        line = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)
    return line if len(line) <= DESCRIPTION_CHARS_MAX else line[: DESCRIPTION_CHARS_MAX - 1] + "…"


class ConnectorLimits:
    """The rate limit of one connector, and its concurrency slots with their bounded queue.

    An effect over the rate limit is refused at once, since waiting would only postpone the overload. Effects wait for a slot in
    order, each up to its own deadline.
    """

    def __init__(self, name: str, concurrency: int, rate_per_s: float, burst: int, now: float) -> None:
        self._name = name
        self._rate = TokenBucket(rate_per_s, burst, now)
        self._slots = asyncio.Semaphore(concurrency)
        self._waiting = 0

    def refuse_full(self) -> None:
        """Raise `ConnectorBusy` if the queue for this connector's slots is full."""
        if self._waiting >= WAITING_MAX:
            raise ConnectorBusy(f"{WAITING_MAX} effects are already waiting for {self._name}")

    @asynccontextmanager
    async def slot(self, now: float) -> AsyncIterator[None]:
        """Wait for one of the connector's concurrency slots and hold it. Raises `ConnectorBusy` over the rate or queue limit."""
        if wait_s := self._rate.try_acquire(now):
            raise ConnectorBusy(f"{self._name} has used up its rate limit", retry_after_s=round(wait_s, 3))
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

    Each cell has one instance for its agents' effects. An agent that waits here cannot finish its current message, so that
    message's sender waits too. Without this backpressure, an overloaded gateway would spend its time refusing requests.
    """

    def __init__(self, of_each: int) -> None:
        self._of_each = of_each
        self._semaphores: dict[str, tuple[asyncio.Semaphore, list[None]]] = {}

    @asynccontextmanager
    async def acquire(self, name: str) -> AsyncIterator[None]:
        """Hold the semaphore for `name`. The semaphore is deleted once no task holds it or waits for it."""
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
