"""Reads transcripts with the earlier turns that they refer to (`aip/models/input/history_refs.py`), without a platform."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...base.ids import key_of
from ...errors import Corrupt
from ...models.input.chat_history import History
from ...runtime.journal.log import open_copy
from ...runtime.journal.state_journal import replay
from ...runtime.transcripts.transcript import Work
from ...storage.settings import Home
from .transcript_reader import TranscriptReader, Viewer

if TYPE_CHECKING:
    from ...messaging.chat_log import Chat
    from ...messaging.chats import Chats
    from ...runtime.work_filter import AgentPattern


def transcript_reader(
    home: Home, viewer: Viewer | None = None, now: float | None = None, records_key: bytes = b""
) -> TranscriptReader:
    """Return a reader. Only one for a replay gets `Credentials.records_key`, with which it reads secrets unmasked."""
    turns = _StoredTurns(home)

    def pattern_of(agent: str) -> AgentPattern:
        from .named_agents import agent_pattern  # Imported late because it loads the catalog of runs.

        return agent_pattern(home, agent)

    return TranscriptReader(home.state, viewer, now, turns.history, turns.rating, pattern_of, records_key)


class _StoredTurns:
    """Looks up the history and rating of chat turns. It reads each project's message journal only once."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._chats: dict[str, Chats] = {}

    def history(self, work: Work) -> History | None:
        from ...messaging import chat_context

        # A retried chat turn must be shown with the history of the original turn. Its idempotency key is the original turn's
        # id, so try that key first.
        located = self._find(work, work.idempotency_key) or self._find(work, work.labels.get("message"))
        return located and chat_context.history(*located)

    def rating(self, work: Work) -> tuple[str, str]:
        if "conversation" in work.labels and (located := self._find(work, work.labels.get("message"))):
            turn = located[0].turns[located[1]]
            return turn.rating, turn.comment
        return "", ""

    def _find(self, work: Work, id: str | None, tries: int = 3) -> tuple[Chat, int] | None:
        from ...messaging import messages  # Imported late because most transcripts are not part of a chat.

        sender = f"client/{key_of(work.person)}" if work.person else work.labels.get("sender", "")
        try:
            if work.tenant not in self._chats:
                stored = messages.Messages()
                replay(open_copy(messages.folder(self._home, work.tenant), messages.FORM), stored)
                self._chats[work.tenant] = stored.chats
            chat = self._chats[work.tenant].find(sender, work.labels.get("conversation", ""))
        except Corrupt:  # A concurrent journal compaction can cause this error, so read again.
            self._chats.pop(work.tenant, None)
            if tries == 1:
                raise
            return self._find(work, id, tries - 1)
        ids = [turn.id for turn in chat.turns] if chat else []
        return (chat, ids.index(id)) if chat and id in ids else None
