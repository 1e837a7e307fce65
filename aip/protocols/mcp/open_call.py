"""`OpenCall`: a call to an external server that is in progress, with the questions that the server asks during it.

A call runs in its own task, since it may outlive the turn that made it: when a person is asked, the turn ends, and its message
is redelivered with the answer (`aip/runtime/guard/question.py`). The server sees one call, and one answer to each question.

    if the turn that awaits the call    then the call
    answers the server's question       continues
    ends with `InputNeeded`             waits up to `FOLLOWED_WITHIN_S` for the next turn to await it
    is cancelled, times out, or fails   is cancelled
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any

import mcp_types as types
from mcp.shared.dispatcher import ProgressFnT

from ...errors import InputNeeded

# How long a call stays open for a person's answer. If the person takes longer, the call is made again.
FOLLOWED_WITHIN_S = 600.0

Respond = Callable[[types.InputRequest], Awaitable[types.InputResponse]]


@dataclass(frozen=True, slots=True, eq=False)
class _Question:
    request: types.InputRequest
    answer: asyncio.Future[types.InputResponse | types.ErrorData]


class OpenCall:
    def __init__(self, work: Callable[[OpenCall], Coroutine[Any, Any, types.Result]]) -> None:
        self._loop = asyncio.get_running_loop()
        self._asked: list[_Question] = []
        self._news: asyncio.Future[None] = self._loop.create_future()
        self._progress: ProgressFnT | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._task = self._loop.create_task(work(self), context=contextvars.Context())
        self._task.add_done_callback(self._ended)

    @property
    def is_asking(self) -> bool:
        """Whether the server waits for an answer."""
        return bool(self._asked)

    @property
    def can_be_followed(self) -> bool:
        return not self._task.done() or (not self._task.cancelled() and self._task.exception() is None)

    # For the session --------------------------------------------------------------------------------------------------------

    async def report(self, progress: float, total: float | None, message: str | None) -> None:
        if self._progress is not None:
            await self._progress(progress, total, message)

    async def ask(self, request: types.InputRequest) -> types.InputResponse | types.ErrorData:
        """Pass a server's question to the turn and return the answer, or an error if the call is cancelled first."""
        question = _Question(request, self._loop.create_future())
        self._asked.append(question)
        self._wake()
        try:
            return await question.answer
        finally:
            if question in self._asked:
                self._asked.remove(question)

    # For the turn -----------------------------------------------------------------------------------------------------------

    async def follow(self, respond: Respond, progress: ProgressFnT, timeout_s: float) -> types.Result:
        """Wait for the call's result.

        `respond` answers the server's questions, and that time does not count towards the timeout.

        Raises `TimeoutError`, and the errors of the call and of `respond`.
        """
        if self._expiry is not None:
            self._expiry.cancel()
        self._progress = progress
        left_s, is_left_open = timeout_s, False
        try:
            while not self._task.done():
                if self._asked:
                    await self._answer(respond)
                    continue
                if left_s <= 0:
                    raise TimeoutError
                began = self._loop.time()
                timer = self._later(left_s, self._wake)
                try:
                    await asyncio.wait([self._news])
                finally:
                    timer.cancel()
                self._news = self._loop.create_future()
                left_s -= self._loop.time() - began
            return self._task.result()
        except InputNeeded:
            is_left_open = True
            raise
        finally:
            self._progress = None
            if is_left_open:
                self._expiry = self._later(FOLLOWED_WITHIN_S, self.cancel)
            else:
                self.cancel()

    async def _answer(self, respond: Respond) -> None:
        """Answer the server's pending questions with `respond`.

        All questions for a person are asked at once, since asking ends the turn. Other questions are answered one by one.
        """
        forms = [q for q in self._asked if isinstance(q.request, types.ElicitRequest)]
        batch = forms or self._asked[:1]
        answers = await asyncio.gather(*(respond(q.request) for q in batch))
        for question, answer in zip(batch, answers, strict=True):
            if question in self._asked:
                self._asked.remove(question)
            if not question.answer.done():
                question.answer.set_result(answer)

    def cancel(self) -> None:
        """Cancel the call if it is still running, which notifies the server."""
        self._task.cancel()
        for question in self._asked:
            if not question.answer.done():
                gone = types.ErrorData(code=types.INTERNAL_ERROR, message="the call was cancelled")
                question.answer.set_result(gone)

    def _ended(self, task: asyncio.Task[types.Result]) -> None:
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, since the turn may be gone.
        self._wake()

    def _later(self, after_s: float, action: Callable[[], None]) -> asyncio.TimerHandle:
        """Call `action` after `after_s` seconds, without inheriting the current context variables.

        The event loop keeps a timer's context until the timer is due, even if it is cancelled. The turn's context references
        the agent, which must be freed at once when a newer instance of the agent replaces it.
        """
        return self._loop.call_later(after_s, action, context=contextvars.Context())

    def _wake(self) -> None:
        if not self._news.done():
            self._news.set_result(None)
