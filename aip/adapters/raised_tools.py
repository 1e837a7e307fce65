"""Rules 2 and 4 of `aip/v2` for a framework's tools: one that has raised may have acted, so an equal call gets its error."""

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

# With these exceptions a tool of pydantic-ai asks to be called again.
_CALL_AGAIN = frozenset({"ModelRetry", "ToolRetryError", "ApprovalRequired", "CallDeferred"})


class RaisedTools:
    """The calls of one attempt that have raised, by the digests of their names and arguments.

    A replay skips the calls within a node. So `around` gives the records of the calls that run now, which get each such call too.
    """

    def __init__(
        self, repeatable: Sequence[str] | None, around: Callable[[], Iterable[dict[str, Any]]]
    ) -> None:
        self._around = around
        self._repeatable = repeatable  # None lets all tools be repeated.
        self._errors: dict[str, Exception] = {}
        self.texts: dict[str, str] = {}  # A model reads these for the calls of other agents.

    def note_call(self, call: str, error: AIPError) -> None:
        if may_have_acted(error):
            self.restore({call: error_text(error) + NOT_REPEATED})

    def restore(self, recorded: dict[str, Any]) -> None:
        """Take note of the calls in the record of a call around them."""
        for call, error in recorded.items():
            if isinstance(error, str):
                self.texts[call] = error
            else:
                mark_acted(self._errors.setdefault(call, typed_values.unpack_error(error)))
        for record in self._around():
            record.update(recorded)

    def marking(self, tool: str, run: Callable[[], Awaitable[Any]]) -> Callable[[], Awaitable[Any]]:
        """Wrap a tool, so that its exception is on record as one that may have acted."""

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
        """Raise the exception of an equal call, or keep that of the call within."""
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
