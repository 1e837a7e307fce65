"""The conversation that an `LLMAgent` keeps in its checkpoint."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

EXTRA_BYTES_MAX = 1 * 2**20  # The extra fields of all turns together (`chat.py`).
STATE_VERSION = 3  # Version 2 had no extra fields. `summary`, `room_bytes` and `kept` are optional.
Turn = tuple[str, str, dict[str, Any]]  # Question, answer, and the answer's extra fields.


def messages_of(turns: Iterable[Turn]) -> Iterator[dict[str, Any]]:
    for asked, answered, own, *_ in turns:
        yield {"role": "user", "content": asked}
        yield {"role": "assistant", "content": answered, **own}


class Conversation:
    """The last turns of a conversation, oldest first, bounded by their number and by bytes.

    A turn is a question and its answer. Tool calls and their results are not kept: they can be made again. An answer's extra
    fields are kept under a bound of their own, since thinking is often longer than the answer: DeepSeek refuses a request with
    tools (400) where one answer in it has lost its `reasoning_content`.

    The checkpoint holds the whole memory, and a shard journals only the one place that differs from the checkpoint before
    (`runtime/checkpoint.py`). So turns are encoded one by one, the newest first, and forgotten turns stay in the state until they
    outnumber the others. A turn is thus written at most twice, however long the conversation is.
    """

    def __init__(self, turns_max: int, bytes_max: int) -> None:
        self.summary = ""  # Of the turns that have left, if the agent asks for one.
        self.room_bytes = 0  # The most that fit into the model's window (`window.py`); 0: not known.
        self._turns: deque[Turn] = deque()
        self._frames: deque[bytes] = deque()  # The encoded turns, after `_forgotten` older ones.
        self._forgotten = 0
        self._bytes = 0
        self._extra_bytes = 0
        self._turns_max = turns_max
        self._bytes_max = bytes_max

    def __len__(self) -> int:
        return len(self._turns)

    def __iter__(self) -> Iterator[Turn]:
        return iter(self._turns)

    def forget(self, turns: Sequence[Turn]) -> None:
        """Forget these oldest turns, as far as they are still there."""
        for turn in turns:
            if self._turns and self._turns[0] is turn:
                self._forget_oldest()

    def _forget_oldest(self) -> None:
        self._count(self._turns.popleft(), -1)
        self._forgotten += 1

    def add(self, asked: str, answered: str, own: dict[str, Any] | None = None, *_: Any) -> None:
        """Remember a turn. One that is too large by itself is forgotten, with all that came before it."""
        turn = (asked, answered, own or {})
        self._append(turn, zlib.compress(msgspec.msgpack.encode(turn if own else turn[:2])))

    def _append(self, turn: Turn, frame: bytes) -> None:
        self._turns.append(turn)
        self._frames.append(frame)
        self._count(turn, 1)
        while self._turns and (
            len(self._turns) > self._turns_max
            or self._bytes > self._bytes_max
            or self._extra_bytes > EXTRA_BYTES_MAX
        ):
            self._forget_oldest()
        if self._forgotten > len(self._turns):
            for _ in range(self._forgotten):
                self._frames.popleft()
            self._forgotten = 0

    def messages(self) -> Iterator[dict[str, Any]]:
        return messages_of(self._turns)

    def to_state(self) -> dict[str, Any]:
        # The parts that change with each turn stand together.
        return {
            "version": STATE_VERSION,
            "summary": self.summary,
            "room_bytes": self.room_bytes,
            "kept": len(self._turns),
            "turns": list(reversed(self._frames)),
        }

    def restore(self, state: Any) -> None:
        """Restore the result of `to_state`, within today's bounds."""
        if isinstance(state, dict) and state.get("version") in (2, STATE_VERSION):
            self.summary, self.room_bytes = state.get("summary", ""), state.get("room_bytes", 0)
            for frame in reversed(state["turns"]):
                asked, answered, *own = msgspec.msgpack.decode(zlib.decompress(frame))
                self._append((asked, answered, own[0] if own else {}), frame)
            while len(self._turns) > state.get("kept", len(self._turns)):
                self._forget_oldest()

    def _count(self, turn: Turn, sign: int) -> None:
        asked, answered, own = turn
        self._bytes += sign * (len(asked.encode()) + len(answered.encode()))
        self._extra_bytes += sign * (len(msgspec.json.encode(own)) if own else 0)
