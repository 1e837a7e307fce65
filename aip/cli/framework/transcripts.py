"""Looks up the transcripts that a command's arguments refer to."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from ...base.ids import LAST
from ...errors import NotFound
from .session import Json, Session, current_session

if TYPE_CHECKING:
    from ...client.interface import TranscriptSource


@contextmanager
def transcripts_of(session: Session) -> Iterator[TranscriptSource]:
    """Yield a source of transcripts: the local files, or the gateway in a remote context."""
    _, place = session.place
    if place is None:
        from ...orchestration.stored_runs.transcripts import transcript_reader

        yield transcript_reader(session.home, now=session.clock())
        return
    from ...client import RemotePlatform

    with RemotePlatform(place) as platform:
        yield platform


def find_transcript(source: TranscriptSource, typed: str) -> str:
    """Return the given transcript id, resolving `last` to the newest readable transcript."""
    if typed != LAST:
        return typed
    for row in transcript_rows(source, 50):
        if row["readable"]:
            return str(row["id"])
    raise NotFound(
        "there are no transcripts yet",
        hint="run durable work first, such as the `ask` capability of an LLMAgent",
    )


def views_of_run(source: TranscriptSource, run: str) -> Iterator[Json]:
    """Yield every transcript of a run that the user may read."""
    for row in transcript_rows(source, sys.maxsize, run=run):
        if row["readable"]:
            # The transcript may be gone since it was listed: it expired, or its work ended under `transcripts: off`.
            with suppress(NotFound):
                yield source.transcript(row["id"])


def transcript_rows(
    source: TranscriptSource, most: int, before: str | None = "", **filters: Any
) -> Iterator[Json]:
    """Yield up to `most` transcripts from any number of pages. If more may exist, the last row has their cursor `next`."""
    from ...orchestration.stored_runs.transcript_reader import LISTED_MAX

    while before is not None and most > 0:
        page = source.transcripts(limit=min(most, LISTED_MAX), before=before, **filters)
        for id in page["damaged"]:
            current_session().say(f"{id} is damaged, and is not listed")
        rows: list[Json] = [*page["transcripts"]]
        before, most = page["next"], most - len(rows)
        if before and not most:
            rows[-1] = {**rows[-1], "next": before}
        yield from rows
