"""The part of a platform's interface that reads transcripts. A data directory offers it without a running platform."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from ..results.transcripts import TranscriptPage, TranscriptView


class TranscriptSource(Protocol):
    """Reads the transcripts of durable work (docs/guides/debugging.md)."""

    def transcripts(
        self,
        *,
        run: str = "",
        task: str = "",
        agent: str = "",
        limit: int = 50,
        before: str = "",
        search: str = "",
        rating: str = "",
        state: str = "",
        person: str = "",
        since_s: float = 0.0,
        until_s: float = 0.0,
    ) -> TranscriptPage:
        """Return a page of transcript summaries, latest first, under the key `transcripts`.

        Args:
            run: Only transcripts of the run with this id.
            task: Only transcripts of the task with this name.
            agent: Only transcripts of `SERVICE.AGENT`, `AGENT` or `SERVICE`. A key selects one agent: `shop.order/A17`.
            limit: The maximum number of rows.
            before: The `next` of the previous page; it is None on the last page.
            search: Words to find in prompts, answers, errors or tool calls.
            rating: Only the turns that were rated `good`, or `bad`.
            state: Only work that is `running`, `waiting`, `interrupted`, `succeeded`, `failed` or `tool_failed`.
            person: Only the work for this person.
            since_s: Only work that last changed at or after this Unix time.
            until_s: Only work that began up to this time.
        """

    def transcript(self, id: str, *, whole: bool = False) -> TranscriptView:
        """Return the attempts and steps of a piece of work.

        Args:
            id: The `id` of a row of `transcripts`.
            whole: Return each model request in full. By default a request shows only what was added since the previous one.
        """
