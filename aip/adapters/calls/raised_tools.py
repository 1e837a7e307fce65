"""Keeps a framework from running a tool call again after that call has raised an exception.

The tool may have had a side effect before it raised. So an identical call gets the same exception, and does not run. This
applies rules 2 and 4 of durable code (docs/guides/durable.md).

A framework's own time limit for a tool leaves the call in doubt (semantics E4). Work that is not durable cannot wait for a
person, so it treats a time-out or a cancellation like an exception.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from ...errors import AIPError, EffectInDoubt
from ...models.input.model_tools import NOT_REPEATED, error_text
from ...runtime.agent_error import mark_acted, may_have_acted
from ...runtime.durable.recorder import ENDS_THE_ATTEMPT
from ...runtime.state.repeat_table import unlisted
from ...runtime.transcripts import typed_values
from ...runtime.turns.own_effect import has_failed
from ...runtime.unknown_outcome import lacks_mcp_answer

# A pydantic-ai tool raises these exceptions to ask to be called again.
_CALL_AGAIN = frozenset({"ModelRetry", "ToolRetryError", "ApprovalRequired", "CallDeferred"})
CUT_OFF = "the call was cut off, and may have acted before that"


class TimeLimitReached(TimeoutError):
    """A tool has exceeded the time limit that its framework gives it."""


class RaisedTools:
    """Remembers the errors of the tool calls in one attempt. A call is identified by a digest of its name and arguments.

    A tool call may be nested in another recorded call, such as a graph node. A replay skips a finished node and the calls
    inside it. So each error is also stored in the records of the enclosing calls. The callback `around` returns those records.
    """

    def __init__(
        self,
        repeatable: Sequence[str],
        around: Callable[[], Iterable[dict[str, Any]]],
        is_durable: bool,
    ) -> None:
        self._around, self._is_durable = around, is_durable
        self._repeatable = repeatable
        self._errors: dict[str, Exception] = {}
        # The error texts for failed calls to other agents, as the model reads them.
        self.texts: dict[str, str] = {}

    def note_call(self, call: str, error: AIPError) -> None:
        if may_have_acted(error):
            self.restore({call: error_text(error) + NOT_REPEATED})

    def restore(self, recorded: dict[str, Any]) -> None:
        """Remember the tool errors in `recorded`, which maps the digest of each call to its error.

        Also add the errors to the record of each enclosing call, such as a graph node.
        """
        for call, error in recorded.items():
            if isinstance(error, str):
                self.texts[call] = error
            else:
                mark_acted(self._errors.setdefault(call, typed_values.unpack_error(error)))
        for record in self._around():
            record.update(recorded)

    def is_effect(self, tool: str) -> bool:
        return bool(unlisted([tool], self._repeatable))

    def marking(
        self, tool: str, call: str, run: Callable[[], Awaitable[Any]]
    ) -> Callable[[], Awaitable[Any]]:
        """Return a wrapper of `run`, the function that executes `tool`.

        If the tool raises, the wrapper flags the exception. The flag says that the tool may already have had a side effect.
        """

        async def marked() -> Any:
            try:
                return await run()
            except asyncio.CancelledError:
                # Durable work finds the repeat among its steps, and holds it in doubt.
                if not self._is_durable:
                    mark_acted(self._errors.setdefault(call, TimeLimitReached(CUT_OFF)))
                raise
            except Exception as error:
                if (is_late := _has_timed_out(error)) and self._is_durable:
                    raise EffectInDoubt("it was cut off before its answer") from error
                if is_late or not (
                    has_failed(error) or isinstance(error, ENDS_THE_ATTEMPT) or _asks_again(error)
                ):
                    mark_acted(error)
                raise

        return marked if self.is_effect(tool) else run

    @contextmanager
    def remembering(self, call: str) -> Iterator[None]:
        """Raise the error of an earlier identical call, if any. Otherwise run the block and remember its error."""
        if call in self._errors:
            raise self._errors[call]
        try:
            yield
        except Exception as error:
            if may_have_acted(error):
                self._errors[call] = error
                for record in self._around():
                    record[call] = typed_values.pack_error(error)
            raise


def _has_timed_out(error: Exception) -> bool:
    """pydantic-ai turns a time-out or an MCP server's lost answer into `ModelRetry`, and raises another error from that."""
    cause = error.__cause__
    if cause is not None and _asks_again(cause):
        return isinstance(cause.__context__, TimeoutError) or lacks_mcp_answer(cause)
    return isinstance(error, TimeLimitReached)


def _asks_again(error: BaseException) -> bool:
    return any(
        kind.__name__ in _CALL_AGAIN and kind.__module__.startswith("pydantic_ai")
        for kind in type(error).__mro__
    )
