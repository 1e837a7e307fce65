"""The chat API for programs, `platform.chat`, on this machine or behind a gateway (docs/guides/chat.md).

turn = platform.chat.send("Where is my order?", agent="desk.support")
for event in platform.chat.events(turn["conversation"], turn["turn"]):
    print(event.get("text", ""), end="")
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from ..errors import AIPError, ErrorRecord, from_record

if TYPE_CHECKING:
    from ..file import File, Files
    from ..results.chat import ChatAgent, ConversationRow, ConversationView, MemoryItem, TurnEvent, TurnView

Maps = Sequence[Mapping[str, Any]]

LISTED = 100
TURNS = 1_000


class ChatAPI(Protocol):
    """Access to one person's conversations. A request for another person's conversation raises `NotFound`."""

    def agents(self) -> list[ChatAgent]:
        """List the agents that are available for chat."""

    def send(
        self,
        text: str,
        *,
        agent: str = "",
        conversation: str = "",
        history: Maps | None = None,
        key: str = "",
        temporary: bool = False,
        files: Files = (),
    ) -> TurnView:
        """Add a turn to a conversation, or start a conversation with `agent`. The turn is on disk before this returns.

        Args:
            text: The person's message.
            agent: A name that the method `agents` lists. A service's agent is named `PLAN.AGENT`.
            conversation: The id of the conversation to continue. Without it a new one begins.
            history: Earlier messages as `{"role", "content"}`. Without a `conversation`, these select the conversation to
                continue. If no conversation has this history, a new one begins.
            key: An idempotency key: for seven days, the same key returns the same turn.
            temporary: Delete the conversation after seven idle days, or earlier if the person's storage is full.
                It adds nothing to a memory that outlasts it.
            files: Up to 20 attachments, as `aip.File` or paths.

        Raises:
            UsageError: Neither `agent` nor `conversation` is given.
            InvalidPayload: The text is empty, or has more than 256 KiB; or a file cannot be read.
            QueueFull: The conversation has 20 open turns.
            ChatLimit: The conversation is full, or the person or project has too many conversations.
        """

    def upload(self, file: File) -> str:
        """Store a file and return its link. The file is kept only if a turn or a call uses the link within an hour."""

    def download(self, link: str) -> File:
        """Download one of this person's files by its link, for example from an event's `files`. Raises `NotFound`."""

    def events(
        self, conversation: str, turn: str, *, after: str = "", wait: bool = False
    ) -> Generator[TurnEvent]:
        """Yield the events of a turn (docs/guides/chat.md). The last event is `end`; pass it to `error_of` to detect a failure.

        Args:
            turn: The turn's id. `after:ID` stands for the turn that follows the turn ID, and waits until there is one.
            after: The `cursor` of the last event that was read, to reconnect.
            wait: Keep reading while the turn sleeps or waits for a person.
        """

    def resume(self, conversation: str, answers: Maps) -> TurnView:
        """Answer the approvals and questions that a conversation's turn waits for. The request is safe to repeat.

        Args:
            answers: One map per approval or question, with `id`, `approve`, and optionally `answer`, `arguments` and `comment`.
        """

    def stop(self, conversation: str, turn: str = "") -> ConversationRow:
        """Cancel the given turn, or else all unfinished turns of the conversation."""

    def conversations(
        self, *, agent: str = "", limit: int = LISTED, before: str = ""
    ) -> list[ConversationRow]:
        """List this person's conversations, most recently used first.

        Args:
            agent: List only conversations with this agent.
            limit: The maximum number of rows; by default 100.
            before: The id of the last conversation on the previous page.
        """

    def conversation(self, conversation: str, *, last: int = TURNS) -> ConversationView:
        """Return a conversation with its most recent turns."""

    def rename(self, conversation: str, title: str) -> ConversationRow:
        """Set the conversation's title. Raises `UsageError` unless the title has 1 to 200 characters."""

    def rate(self, conversation: str, turn: str, rating: str, comment: str = "") -> None:
        """Rate a turn, replacing any earlier rating. Raises `UsageError`.

        Args:
            rating: `good` or `bad`; "" removes the rating.
            comment: The reason, up to 2,000 characters, which the turn's transcript shows.
        """

    def delete(self, conversation: str) -> None:
        """Remove a conversation from the disk, with its transcripts, its agent's state and its items in the person's memories.

        An item stays in a shared memory, or if other work has stored the same text. The conversation's timers are cancelled.
        Its messages to other agents run on, and their traces are erased afterwards (docs/reference/limits.md).
        """

    def memory(self, *, after: int = 0, limit: int = LISTED) -> list[MemoryItem]:
        """List the items of this person's memory (docs/guides/memory.md), the oldest first.

        Args:
            after: The id of the last item on the previous page.
            limit: The maximum number of items, up to 1,000; by default 100.
        """

    def forget(self, ids: Sequence[int]) -> int:
        """Remove items of this person's memory from the disk, and return how many went.

        A message takes its facts with it, and a fact the exchanges that it was made of. Raises `NotFound` for an id that the
        memory never had.

        Args:
            ids: The ids that the method `memory` lists.
        """


def error_of(event: Mapping[str, Any]) -> AIPError | None:
    """Return the error of a turn, or of an `end` or `retry` event, as an exception of its original class; None if there is
    none.
    """
    error = event.get("error")
    return from_record(ErrorRecord(**error)) if error else None
