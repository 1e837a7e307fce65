"""`ApiKey`: the key of one model, which may change while the model runs.

    when the key is fetched                  what model calls do meanwhile
    at the first request, or after expiry    they wait for the key
    `AHEAD_S` seconds before expiry          they use the old key, even if the fetch fails
    after the endpoint has refused the key   they are resent once if the key has changed (a refused call is not billed)

Only one fetch runs at a time, in a thread, and all calls share its outcome. Cancelling a call does not cancel the fetch. The
key comes from a secret (`aip/secret.py`) or from the machine's cloud credentials (`cloud.py`).
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from .. import secret
from ..errors import AIPError
from ..redaction import Redaction
from .errors import ModelFailed, Rejected, Unreachable

AHEAD_S = 300.0  # Renew a key this long before it expires, as Azure's and Google's own clients do.
EXPIRED_S = 30.0  # A key with less time left might expire in transit, or by the endpoint's clock.
# The minimum interval between renewals of an unexpired key. Each refused request asks for a renewal, so an endpoint that
# refuses every key could otherwise flood the login service.
PAUSE_S = 10.0
WAIT_S_MAX = 30.0  # The longest that a call waits for a key. A slower login service is considered down.
REFUSED = (401, 403)  # AWS answers 403 to credentials that have expired.

_log = logging.getLogger("aip.models")


@dataclass(frozen=True, slots=True)
class Token:
    """A key with its expiry time, in seconds since the epoch."""

    value: str = field(repr=False)
    expires_at_s: float = math.inf


class ApiKey:
    """Caches and renews the key that `read` returns. `read` may block, and must raise only AIP errors that contain no key."""

    def __init__(
        self,
        read: Callable[[], Token],
        first: Token | None = None,
        *,
        pause_s: float = 0.0,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._read = read
        self._token = first
        self._pause_s = pause_s
        self._clock = clock
        self.hide = Redaction(
            [first.value] if first else []
        )  # This removes the key and its predecessors from a text.
        self._reading: asyncio.Task[AIPError | None] | None = None
        self._paused_until_s = -math.inf

    @classmethod
    def fixed(cls, value: str) -> ApiKey:
        """Return a key that never changes. Use "" for an endpoint that needs none."""
        return cls(lambda: Token(value), Token(value))

    @classmethod
    def of_secret(cls, reference: str) -> ApiKey:
        """Return the key stored in `secret:NAME`. This reads it at once, so it blocks, and raises as `secret.resolve` does."""

        def read() -> Token:
            value = secret.resolve(reference)
            # A key in `.env` is read for each request, so that an edit takes effect immediately.
            return Token(value, 0.0 if secret.in_env_files(reference) else math.inf)

        return cls(read, read())

    async def current(self, wait_s: float) -> str:
        """Return the key for a request. Raises `Rejected` or `Unreachable` if none is available within `wait_s`."""
        left_s = self._token.expires_at_s - self._clock() if self._token else 0.0
        if left_s <= EXPIRED_S:
            await self._wait(self._begin(), wait_s)
        elif left_s <= AHEAD_S:
            self._begin_unless_paused()
        assert self._token is not None
        return self._token.value

    async def renewed(self, refused: str, wait_s: float) -> bool:
        """Try to renew a key that the endpoint refused, and return whether the key has changed. Raises as `current` does."""
        assert self._token is not None
        if refused and self._token.value == refused and (reading := self._begin_unless_paused()):
            await self._wait(reading, wait_s)
        return self._token.value != refused

    def _begin_unless_paused(self) -> asyncio.Task[AIPError | None] | None:
        if self._reading is None and self._clock() >= self._paused_until_s:
            self._paused_until_s = self._clock() + self._pause_s
            self._begin()
        return self._reading

    def _begin(self) -> asyncio.Task[AIPError | None]:
        if self._reading is None:
            self._reading = asyncio.create_task(self._renew())
        return self._reading

    async def _renew(self) -> AIPError | None:
        """Fetch the key. An error is returned instead of raised, because no call may be waiting for it."""
        try:
            self._token = await asyncio.to_thread(self._read)
        except AIPError as error:
            _log.warning("a model's key was not renewed: %s", error.message)
            return error
        finally:
            self._reading = None
        self.hide.add(self._token.value)
        return None

    @staticmethod
    async def _wait(reading: asyncio.Task[AIPError | None], wait_s: float) -> None:
        wait_s = max(0.0, min(wait_s, WAIT_S_MAX))
        await asyncio.wait([reading], timeout=wait_s)
        if not reading.done():
            raise Unreachable(
                f"the model's key could not be fetched within {wait_s:.3g} s",
                hint="can this machine reach the login service, or the keyring?",
            )
        if (error := reading.result()) is not None:
            # Several model calls may wait for the same key, so each gets its own error object. These two error types keep the
            # call from being charged to a budget.
            kind: type[ModelFailed] = Unreachable if isinstance(error, Unreachable) else Rejected
            raise kind(error.message, hint=error.hint, is_of_key=True)
