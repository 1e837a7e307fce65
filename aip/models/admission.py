"""Adjusts how many model calls go to a vendor, and how fast, according to the vendor's responses.

All calls to a vendor pass a concurrency and rate limiter, called its *gate* (`routing/vendor_gate.py`).

    the vendor's response                         effect on the gate                  effect on the call
    a quick answer                                allows more concurrent calls        succeeds
    a slow answer from a server that queues       allows fewer concurrent calls       succeeds
    a timeout, 503 or 529                         allows half as many calls           uses one of the model's `retries`
    429, except as below                          pauses, and learns the rate limit   stays queued, or uses a fallback
    a rare 429, or any after a call's third 429   none                                backs off on its own
    429 that affects only this call               none                                backs off on its own
    429 with a delay too long for a chat user     none                                fails, and so does the chat turn
    429 with a delay above `WAIT_S_MAX`           none                                fails, since a quota is used up
    nothing but 429 for `WAIT_S_MAX` seconds      fails all waiting calls             fails

A vendor may refuse a single request for its size, but report that as a rate limit. Such a refusal should not delay other calls.
So a 429 with a long delay, or a repeated 429, pauses the gate only if other calls are affected too. That means that another
call was also refused, or is waiting for the rate limit. One call causes at most one long pause of the gate.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Mapping

from ..runtime.backoff import CHAT_WAIT_S_MAX, Backoff
from .config import ModelConfig
from .errors import CutOff, ModelFailed, RateLimited
from .extra_settings import reference_in
from .meter import Usage
from .rate_headers import RateHeaders
from .routing.vendor_call import BATCH, CHAT, VendorCall
from .routing.vendor_gate import Lane

OWN_SERVERS = ("", "ollama")  # Self-hosted model servers, which may queue requests until they time out.
WINDOW_OWN, WINDOW_HOSTED = 8, 64
ACCOUNT_HEADERS = ("openai-organization", "openai-project")
WAIT_S_MAX = 900.0
UNUSED_S_MAX = 2.0
ASKED_S_MIN = 0.1
FALLBACK_AFTER_S = 1.0
CHAT_LOOK_S = 5.0  # How often a queued chat call checks whether a rate limit would delay it for too long.
# The maximum number of times that one call's 429 responses may pause all calls to the vendor. Without it, an oversized request
# that is always refused would block the others.
PAUSES_MAX = 3
REFUSALS_MAX = 30  # The maximum number of 429 responses for one call. Reaching it takes about twenty minutes.
# A 429 response normally pauses all calls to a vendor, but occasional ones are tolerated. Each request earns TOLERATED credits,
# up to about TOLERANCE_MAX in total. Tolerating a 429 costs one credit. A 429 is never tolerated if it requests a pause above
# TOLERATED_S_MAX seconds.
TOLERATED, TOLERANCE_MAX, TOLERATED_S_MAX = 0.1, 3.0, 2.0
# An answer is early if it takes less than the fraction EARLY of the model's timeout. It is late if it takes more than the
# fraction LATE.
EARLY, LATE = 1 / 16, 1 / 4
BACKOFF = Backoff(initial_s=0.25, max_s=60.0)


def lane_of(config: ModelConfig) -> Lane:
    """Return the id and concurrency limit of the queue in which a model's calls wait.

    Models share a queue if they have the same URL, model name and account. The account is identified by the names of its
    secrets.
    """
    headers: Mapping[str, str] = {name.lower(): value for name, value in config.headers.items()}
    account = sorted(
        header for header in headers.items() if header[0] in ACCOUNT_HEADERS or reference_in(header[1])
    )
    gate = hashlib.sha256(repr((config.base_url, config.model, config.api_key, account)).encode()).hexdigest()
    window = WINDOW_OWN if config.provider in OWN_SERVERS else WINDOW_HOSTED
    return Lane(gate[:32], config.concurrency or window, config.concurrency is not None)


class Admission:
    """Admits one model call through its vendor's concurrency and rate limiter. Use `async with` around each attempt.

    `falls_back` means that the call has a fallback model. Such a call gives up after the model's configured `retries`, instead
    of waiting out a rate limit.
    """

    def __init__(self, call: VendorCall, config: ModelConfig, headers: RateHeaders, falls_back: bool) -> None:
        self._call, self._queue = call, call.queue
        self._config = config
        self._headers = headers
        self._falls_back = falls_back
        self._now = asyncio.get_running_loop().time
        self._sent_at = self._alone_s = 0.0
        self._strain: float | None = None
        self._refusals = 0
        # Identifies this call in the vendor's shared queue. Storing `self` there would keep the call's data in memory.
        self._mark = object()
        self._has_paused_long = False
        self._patient_until = math.inf  # The time after which a chat no longer waits out rate limits.

    async def __aenter__(self) -> None:
        await self._enter()
        self._has_slot = True
        self._unused = asyncio.get_running_loop().call_later(UNUSED_S_MAX, self._give_back)

    def _give_back(self) -> None:
        """Free this call's concurrency slot for other runs, while this call waits for a budget reservation."""
        self._has_slot = False
        self._call.give_back()

    async def _enter(self) -> None:
        call, queue = self._call, self._queue
        if self._alone_s:
            with call.waiting():
                await asyncio.sleep(self._alone_s)
            self._alone_s = 0.0
        if not self._falls_back or self._config.retries:
            return await (self._enter_for_chat() if call.rank == CHAT else call.enter())
        while queue.pause_s < FALLBACK_AFTER_S:
            try:
                async with asyncio.timeout(FALLBACK_AFTER_S * (1 if queue.is_paced else queue.crowding)):
                    return await call.enter()
            except TimeoutError:
                if queue.is_paced:
                    break
        raise RateLimited(f"{self._config.model} is at its rate limit", after_s=queue.pause_s or None)

    async def _enter_for_chat(self) -> None:
        queue = self._queue
        while not (queue.pause_s and self._is_too_long_for_chat(queue.pause_s)):
            try:
                async with asyncio.timeout(CHAT_LOOK_S * queue.crowding):
                    return await self._call.enter()
            except TimeoutError:
                continue
        raise RateLimited(
            f"{self._config.model} is at its rate limit", after_s=queue.pause_s, ends_chat_turn=True
        )

    def _is_too_long_for_chat(self, pause_s: float) -> bool:
        now = self._now()
        self._patient_until = min(self._patient_until, now + CHAT_WAIT_S_MAX)
        return self._call.rank == CHAT and now + pause_s > self._patient_until

    async def __aexit__(self, *raised: object) -> None:
        self._unused.cancel()
        if self._has_slot:
            self._queue.leave()

    async def sending(self) -> None:
        self._unused.cancel()
        if not self._has_slot:
            await self._call.enter()
            self._has_slot = True
        self._call.check_orders()
        self._sent_at, self._strain = self._now(), None
        queue = self._queue
        queue.tolerance = min(TOLERANCE_MAX + TOLERATED * queue.running, queue.tolerance + TOLERATED)

    def streaming(self) -> None:
        if self._strain is None:
            self._strain = (self._now() - self._sent_at) / self._config.idle_timeout_s
            # If the first chunk of a stream arrives quickly, the server has spare capacity. That counts in favour of a higher
            # concurrency limit.
            self._queue.news.widen += self._strain < EARLY

    def answered(self, usage: Usage) -> None:
        queue, took_s = self._queue, self._now() - self._sent_at
        strain = max(self._strain or 0.0, took_s / self._config.timeout_s)
        queue.quickest, queue.refusing_since = min(queue.quickest, strain), math.inf
        if queue.last_refusal is not None and queue.last_refusal[0] <= self._sent_at:
            queue.last_refusal = None
        queue.news.told_per_s = advertised = self._headers.allowed_per_s(usage, took_s)
        if strain < EARLY or advertised is not None or self._config.provider not in OWN_SERVERS:
            queue.news.widen += 3
        else:
            queue.news.widen += -1 if strain > max(LATE, 1.5 * queue.quickest) else 1

    def failed(self, error: ModelFailed) -> bool:
        """Report a failed attempt to the vendor's concurrency and rate limiter.

        Return True if the call should wait and try again, without counting against the model's configured `retries`.
        """
        queue = self._queue
        if isinstance(error, RateLimited):
            return self._refused(error)
        is_overloaded = isinstance(error, CutOff) or error.details.get("status") in (503, 529)
        if is_overloaded and self._sent_at > queue.overloaded_at:
            queue.overloaded_at, queue.news.is_overloaded = self._now(), True
        return False

    def _refused(self, error: RateLimited) -> bool:
        call, queue, now = self._call, self._queue, self._now()
        error.details["refused_before"] = self._refusals
        self._refusals += 1
        queue.news.refused += 1
        call.was_refused = True
        queue.refusing_since = min(queue.refusing_since, now)
        pause_s = error.after_s or BACKOFF.plain_s(self._refusals)
        if self._is_too_long_for_chat(pause_s):
            error.details["ends_chat_turn"] = True
            return False
        if pause_s > WAIT_S_MAX:
            return False
        if now - queue.refusing_since > WAIT_S_MAX:
            queue.refusing_since = math.inf
            queue.give_up(lambda: RateLimited(error.message, after_s=error.after_s))
            return False
        is_long = pause_s > TOLERATED_S_MAX
        if self._refusals > PAUSES_MAX:
            self._alone_s = max(pause_s, BACKOFF.plain_s(self._refusals - PAUSES_MAX))
        elif (is_long and self._has_paused_long) or ((is_long or self._refusals > 1) and self._is_alone()):
            self._alone_s = pause_s
        elif (
            self._refusals < PAUSES_MAX
            and call.rank == BATCH
            and queue.tolerance >= 1
            and pause_s <= TOLERATED_S_MAX
        ):
            queue.tolerance -= 1
            self._alone_s = pause_s
        else:
            self._has_paused_long |= is_long
            queue.pause(pause_s)
        queue.last_refusal = now, self._mark
        # True if nothing suggests that waiting will help. The vendor requested no pause, and no other call has used this
        # endpoint.
        is_blind = (error.after_s or 0.0) < ASKED_S_MIN and queue.calls == 1 and queue.quickest == math.inf
        uses_retries = self._falls_back or (is_blind and "retries" in self._config.model_fields_set)
        refusals_max = self._config.retries if uses_retries else REFUSALS_MAX
        return self._refusals <= refusals_max and pause_s < call.remaining_s()

    def _is_alone(self) -> bool:
        """Return whether the vendor's refusal appears to affect only this call."""
        queue = self._queue
        if queue.last_refusal is not None and queue.last_refusal[1] is not self._mark:
            return False
        return not (queue.is_paced and queue.calls > 1)
