"""Applies rules 2 and 4 of `aip/v2` to a framework's tools: a tool that raised may have had an effect, so an identical call
gets the same error instead of running again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from ..errors import AIPError
from ..models.input.model_tools import NOT_REPEATED, error_text
from ..runtime.agent_error import mark_acted, may_have_acted
from ..runtime.durable.recorder import ENDS_THE_ATTEMPT
from ..runtime.transcripts import typed_values
from ..runtime.turns.own_effect import has_failed
from ..runtime.turns.repeated_tools import unlisted

# A pydantic-ai tool raises these exceptions to ask to be called again.
_CALL_AGAIN = frozenset({"ModelRetry", "ToolRetryError", "ApprovalRequired", "CallDeferred"})


class RaisedTools:
    """The tool calls that raised during one attempt, by the digest of their name and arguments.

    A replay skips the calls inside a finished node. So each error is also added to the records of the enclosing calls, which
    `around` returns.
    """

    def __init__(
        self, repeatable: Sequence[str] | None, around: Callable[[], Iterable[dict[str, Any]]]
    ) -> None:
        self._around = around
        self._repeatable = repeatable  # None means that every tool may be repeated.
        self._errors: dict[str, Exception] = {}
        # The error texts for failed calls to other agents, as the model reads them.
        self.texts: dict[str, str] = {}

    def note_call(self, call: str, error: AIPError) -> None:
        if may_have_acted(error):
            self.restore({call: error_text(error) + NOT_REPEATED})

    def restore(self, recorded: dict[str, Any]) -> None:
        """Load the tool errors from a replayed step's `recorded` data, and add them to the records of the enclosing calls."""
        for call, error in recorded.items():
            if isinstance(error, str):
                self.texts[call] = error
            else:
                mark_acted(self._errors.setdefault(call, typed_values.unpack_error(error)))
        for record in self._around():
            record.update(recorded)

    def marking(self, tool: str, run: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        """Wrap a tool so that its exceptions are marked as possibly having had an effect."""

        async def marked() -> Any:
            try:
                return await run()
            except Exception as error:
                if not (has_failed(error) or isinstance(error, ENDS_THE_ATTEMPT) or _asks_again(error)):
                    mark_acted(error)
                raise

        return marked if unlisted([tool], self._repeatable) else run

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


def _asks_again(error: Exception) -> bool:
    return any(
        kind.__name__ in _CALL_AGAIN and kind.__module__.startswith("pydantic_ai")
        for kind in type(error).__mro__
    )
