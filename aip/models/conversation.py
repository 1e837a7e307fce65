"""The history that an `LLMAgent` keeps in its checkpoint. It serves calls outside a chat, for which there is no chat log."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from .input.chat_history import Details, Exchange, model_messages
from .input.model_tools import cut
from .input.window import size_bytes

# The size limit for the extra fields (`chat.py`) and tool calls of all turns together.
EXTRA_BYTES_MAX = 1 * 2**20
WORK_BYTES_MAX = 16 * 2**10  # The size limit for one turn's tool calls. The latest ones are kept.
RESULT_CHARS_MAX = 2_000
# The version of the checkpoint format. Version 2 lacked the answers' vendor-specific fields. Only the key `turns` is required.
STATE_VERSION = 3


class Conversation:
    """The last turns of a conversation, oldest first, bounded by their number and by bytes.

    A turn is a question and its answer. Tool calls and vendor-specific fields, such as the model's reasoning, have a separate
    size limit. That is because the reasoning is often longer than the answer. These fields must be kept. DeepSeek, for one,
    refuses a request with tools (400) if an earlier answer lacks its `reasoning_content`.

    The agent's checkpoint holds the entire history. A save writes only one byte range, which covers all changes since the
    previous checkpoint (`runtime/state/checkpoint.py`). To keep that range small, turns are encoded separately, newest first.
    Dropped turns also stay in the checkpoint until they outnumber the remaining turns. So each turn is written at most twice.
    """

    def __init__(self, turns_max: int, bytes_max: int) -> None:
        self.summary = ""  # A summary of the dropped turns, if the agent requests one.
        # How many bytes of history fit the model's window (`window.py`), or 0 if unknown.
        self.room_bytes = 0
        self.cleared_at_s = 0.0  # When the history was cleared. Chat turns before then are hidden too.
        self.has_gap = False  # Whether turns were dropped without a summary.
        self._turns: deque[Exchange] = deque()
        # The encoded turns. The first `_forgotten` of them have already been dropped from the history.
        self._frames: deque[bytes] = deque()
        self._forgotten = 0
        self._bytes = 0
        self._extra_bytes = 0
        self._turns_max = turns_max
        self._bytes_max = bytes_max

    def __len__(self) -> int:
        return len(self._turns)

    def __iter__(self) -> Iterator[Exchange]:
        return iter(self._turns)

    def forget(self, turns: Sequence[Exchange]) -> None:
        """Drop these turns from the start of the history, if they are still there."""
        for turn in turns:
            if self._turns and self._turns[0] is turn:
                self._forget_oldest()

    def _forget_oldest(self) -> None:
        self._count(self._turns.popleft(), -1)
        self._forgotten += 1

    def add(
        self, asked: str, answered: str, own: dict[str, Any] | None = None, details: Details | None = None
    ) -> None:
        """Store the prompt `asked` and its answer.

        If together they exceed three quarters of the history's size limit, each is cut to a quarter of that limit.
        """
        if len(f"{asked}{answered}".encode()) > self._bytes_max * 3 // 4:
            asked, answered = (
                cut(text, len(text.encode()[: self._bytes_max // 4].decode(errors="ignore")))
                for text in (asked, answered)
            )
        bounded = _bounded(details or Details())
        if details and len(bounded.work) < len(details.work):
            answered += "\n\n[Earlier tool calls of this turn are not shown.]"
        turn = Exchange(asked, answered, own or {}, bounded)
        self._append(turn, zlib.compress(msgspec.msgpack.encode(turn if own or details else turn[:2])))

    def _append(self, turn: Exchange, frame: bytes) -> None:
        self._turns.append(turn)
        self._frames.append(frame)
        self._count(turn, 1)
        while self._turns and (
            len(self._turns) > self._turns_max
            or self._bytes > self._bytes_max
            or self._extra_bytes > EXTRA_BYTES_MAX
        ):
            self._forget_oldest()
            self.has_gap = True
        if self._forgotten > len(self._turns):
            for _ in range(self._forgotten):
                self._frames.popleft()
            self._forgotten = 0

    def messages(self) -> Iterator[dict[str, Any]]:
        return iter(model_messages(self._turns))

    def to_state(self) -> dict[str, Any]:
        # The fields that change with each turn are adjacent, which keeps the checkpoint diff small.
        return {
            "version": STATE_VERSION,
            "cleared_at_s": self.cleared_at_s,
            **({"has_gap": True} if self.has_gap else {}),
            "summary": self.summary,
            "room_bytes": self.room_bytes,
            "kept": len(self._turns),
            "turns": list(reversed(self._frames)),
        }

    def restore(self, state: Any) -> None:
        """Restore the result of `to_state`, applying the current limits."""
        if isinstance(state, dict) and state.get("version") in (2, STATE_VERSION):
            self.summary, self.room_bytes = state.get("summary", ""), state.get("room_bytes", 0)
            self.cleared_at_s = state.get("cleared_at_s", 0.0)
            for frame in reversed(state["turns"]):
                turn: list[Any] = [*msgspec.msgpack.decode(zlib.decompress(frame)), {}, {}][:4]
                self._append(msgspec.convert(turn, Exchange), frame)
            kept = state.get("kept", len(state["turns"]))
            while len(self._turns) > kept:
                self._forget_oldest()
            self.has_gap = (
                state.get("has_gap", False) or len(self._turns) < kept or (self.has_gap and not self.summary)
            )

    def _count(self, turn: Exchange, sign: int) -> None:
        question, answered, extra, details = turn
        self._bytes += sign * (len(question.encode()) + len(answered.encode()))
        self._extra_bytes += sign * size_bytes(extra, details.work)


def _bounded(details: Details) -> Details:
    work = [
        {**message, "content": cut(message["content"] or "", RESULT_CHARS_MAX)}
        if message["role"] == "tool"
        else message
        for message in details.work
    ]
    first, held_bytes = len(work), 0
    for place in reversed(range(len(work))):
        if (held_bytes := held_bytes + size_bytes(work[place])) <= WORK_BYTES_MAX and work[place][
            "role"
        ] != "tool":
            first = place
    return Details(details.number, details.at_s, work[first:])
