"""The conversations of one project that people have by chat: their turns, their order, and their limits.

A turn is a message to the person's own agent (`aip/runtime/conversations.py`), and has that message's id and state. Its prompt,
events and answer stay here when the message is forgotten, until the conversation is deleted.

**Order.** A turn is delivered when all before it have ended, also while one of them waits for a person outside its line. So the
turns before it never change again, and each of its attempts gets the same `history`: the attempts are one piece of durable work,
and the agent needs no state to remember.

`Chats` is pure, as `Messages` is, whose journal has its records.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec

from ..errors import ErrorRecord, InvalidPayload, NotFound, Refused, UsageError
from ..runtime import codec
from ..runtime.chat_history import Exchange, History
from .turn_log import EVENT_BYTES, Event, text_of

PROMPT_BYTES_MAX = 256 * 2**10  # Some 60,000 tokens.
GIVEN_BYTES_MAX = 2 * 2**20  # Of a history that a client gives.
HISTORY_BYTES_MAX = 512 * 2**10  # Of the turns that an agent gets with each new one.
TURNS_MAX = 1_000  # Of one conversation.
OPEN_MAX = 20  # Turns of one conversation that have not ended.
CONVERSATIONS_MAX = 10_000  # Of one person.
CONVERSATION_BYTES_MAX = 8 * 2**20  # One answer to a client has all of it.
PERSON_BYTES_MAX = 32 * 2**20
PROJECT_BYTES_MAX = 256 * 2**20  # They are in memory.
OVERHEAD_BYTES = 500  # Of a turn in memory beside its texts.
TITLE_CHARS_MAX = 200
FIRST_TITLE_CHARS = 60
BEGINNING_CHARS = 60
TEMPORARY_S = 7 * 86_400.0

CHAT = 32  # The kind of its records.
GIVEN = "h-"  # Begins the ids of the turns of a given history.
DONE, CANCELLED = "done", "cancelled"
WAITS = frozenset({"asking", "held", "scheduled"})
OPEN = WAITS | {"accepted", "working"}

Written = tuple[int, bytes]
_ID = re.compile(r"(?!\.+\Z)[A-Za-z0-9_.:-]{1,128}")  # `..` is no part of a URL's path.


class ChatLimit(Refused):
    """A conversation is full, or a person or project has too many conversations."""

    code = "refused.chat_limit"
    default_hint = "delete conversations that are no longer needed"


class Output(msgspec.Struct, frozen=True, array_like=True):
    """All that an agent has said in a turn. `answer` and `extra` (`chat_history.py`) are encoded."""

    events: tuple[Event, ...] = ()
    usage: dict[str, int] = {}
    answer: bytes = b""
    extra: bytes = b""


class Turn(msgspec.Struct, array_like=True):
    id: str
    prompt: str
    at: float
    state: str = "accepted"
    output: Output = Output()
    error: ErrorRecord | None = None  # That has ended it.
    has_waited: bool = False  # For a person or a time, or behind a turn that did.

    @property
    def said(self) -> str:
        """The answer as later turns remember it. That of a stopped turn is its text so far."""
        answer = codec.decode(self.output.answer) if self.output.answer else None
        if answer is None:
            return text_of(self.output.events)
        return answer if isinstance(answer, str) else msgspec.json.encode(answer).decode()


class Chat(msgspec.Struct, array_like=True, tag="begun"):
    sender: str
    id: str
    agent: str  # By the name that people call it.
    address: str  # Of its last turn's recipient.
    title: str
    created_at: float
    changed_at: float
    is_temporary: bool = False
    turns: list[Turn] = []
    size_bytes: int = 0

    @property
    def key(self) -> str:
        """The key of its agent."""
        return self.address.partition("/")[2]

    def open_turns(self) -> list[Turn]:
        """A turn that was stopped while it waited may lie between them."""
        return [turn for turn in self.turns if turn.state in OPEN]

    def first_open(self) -> Turn | None:
        return next((turn for turn in self.turns if turn.state in OPEN), None)


class _Sent(msgspec.Struct, array_like=True, tag="sent"):
    sender: str
    id: str
    address: str
    turn: Turn


class _Said(msgspec.Struct, array_like=True, tag="said"):
    turn: str
    output: Output


class _Renamed(msgspec.Struct, array_like=True, tag="renamed"):
    sender: str
    id: str
    title: str


class _Deleted(msgspec.Struct, array_like=True, tag="deleted"):
    sender: str
    id: str


_Change = Chat | _Sent | _Said | _Renamed | _Deleted
_decode = msgspec.msgpack.Decoder(_Change).decode


def _record(change: _Change) -> Written:
    return CHAT, msgspec.msgpack.encode(change)


class Chats:
    def __init__(self) -> None:
        self._by_sender: dict[str, dict[str, Chat]] = {}  # Each by id, the one that was used last at the end.
        self._turns: dict[str, tuple[Chat, Turn]] = {}  # Those that are messages.
        self._sizes: Counter[str] = Counter()  # By sender.
        self.size_bytes = 0
        self.on_change: Callable[[Chat], None] = lambda chat: None

    def __contains__(self, turn: str) -> bool:
        return turn in self._turns

    def all(self) -> list[Chat]:
        return [chat for chats in self._by_sender.values() for chat in chats.values()]

    def of(self, sender: str) -> Iterator[Chat]:
        """The conversations of a person, the one that was used last first."""
        return reversed(self._by_sender.get(sender, {}).values())

    def find(self, sender: str, id: str) -> Chat | None:
        return self._by_sender.get(sender, {}).get(id)

    def get(self, sender: str, id: str) -> Chat:
        """Raises `NotFound`, also for the conversation of another person."""
        if (chat := self.find(sender, id)) is None:
            raise NotFound(f"you have no conversation {id[:80]!r}", hint="list yours, or begin a new one")
        return chat

    def turn(self, id: str) -> tuple[Chat, Turn]:
        return self._turns[id]

    def is_behind(self, id: str) -> bool:
        """Whether a message is a turn that waits for an earlier one."""
        found = self._turns.get(id)
        return found is not None and found[0].first_open() is not found[1]

    def history(self, id: str) -> History:
        """The turns before this one, for its agent.

        Beyond the limit the older half is left out at once, so that the next turns begin alike, for a model's prompt cache.
        """
        chat, turn = self._turns[id]
        kept: list[tuple[int, History]] = []
        size_bytes = first = 0
        for earlier in chat.turns:
            if earlier is turn:
                break
            if not _is_remembered(earlier):
                continue
            said, extra = earlier.said, earlier.output.extra
            answer = {
                "role": "assistant",
                "content": said,
                **({"extra": codec.decode(extra)} if extra else {}),
            }
            size = len(earlier.prompt.encode()) + len(said.encode()) + len(extra)
            kept.append((size, [{"role": "user", "content": earlier.prompt}, answer]))
            size_bytes += size
            if size_bytes > HISTORY_BYTES_MAX:
                while size_bytes > HISTORY_BYTES_MAX // 2 and first < len(kept) - (size <= HISTORY_BYTES_MAX):
                    size_bytes, first = size_bytes - kept[first][0], first + 1
        return [one for _, pair in kept[first:] for one in pair if one["content"]]

    def with_history(self, sender: str, agent: str, given: Sequence[Exchange]) -> Chat | None:
        """The person's conversation that a client has shown as this history; none if another one began alike."""
        alike = [
            one for one in self.of(sender) if one.agent == agent and has_history(one, given, or_more=True)
        ]
        return alike[0] if len(alike) == 1 and has_history(alike[0], given) else None

    def origins(self, sender: str, given: Sequence[Exchange]) -> list[set[str]]:
        """For each answer in a client's history that is known, the addresses of the person's conversations that have it.

        The answer to a turn that has waited is shown with a note, so it is known by its prompt.
        """
        answers = {_squeezed(one.answer): set[str]() for one in given if one.answer.strip()}
        prompts = {_squeezed(one.prompt): set[str]() for one in given}
        for chat in self.of(sender):
            for turn in chat.turns:
                for text in {turn.said, text_of(turn.output.events)}:
                    answers.get(_squeezed(text), set()).add(chat.address)
                if turn.has_waited:
                    prompts.get(_squeezed(turn.prompt), set()).add(chat.address)
        return [one for one in (*answers.values(), *prompts.values()) if one]

    # Decisions ------------------------------------------------------------------------------------------------------

    def send(self, chat: Chat, address: str, turn: Turn) -> list[Written]:
        """Add a turn to a conversation, which may be new. Temporary ones make room for it. Raises `ChatLimit`."""
        is_new = self.find(chat.sender, chat.id) is None
        size_bytes = size_of(turn) + (sum(map(size_of, chat.turns)) if is_new else 0)
        if len(chat.turns) >= TURNS_MAX or chat.size_bytes + size_bytes > CONVERSATION_BYTES_MAX:
            raise ChatLimit(
                f"this conversation is full: the limits are {TURNS_MAX} turns and {CONVERSATION_BYTES_MAX >> 20} MiB",
                hint="begin a new one",
            )
        written = [self.delete(one) for one in self._in_the_way(chat, is_new, size_bytes)]
        turn.has_waited = any(one.has_waited for one in chat.open_turns())
        return [
            *written,
            *([_record(chat)] if is_new else []),
            _record(_Sent(chat.sender, chat.id, address, turn)),
        ]

    def _in_the_way(self, chat: Chat, is_new: bool, size_bytes: int) -> list[Chat]:
        own = self._by_sender.get(chat.sender, {})
        count = len(own) + is_new - CONVERSATIONS_MAX
        excess = self._sizes[chat.sender] + size_bytes - PERSON_BYTES_MAX
        dropped = {id(one): one for one in _freeing(own.values(), chat, count, excess)}
        freed = sum(one.size_bytes for one in dropped.values())
        if len(dropped) < count or freed < excess:
            raise ChatLimit(
                f"you have reached the limit of {CONVERSATIONS_MAX} conversations, or of {PERSON_BYTES_MAX >> 20} MiB in them"
            )
        if (excess := self.size_bytes + size_bytes - freed - PROJECT_BYTES_MAX) <= 0:
            return list(dropped.values())
        others = sorted((one for one in self.all() if id(one) not in dropped), key=lambda one: one.changed_at)
        more = list(_freeing(others, chat, 0, excess))
        if sum(one.size_bytes for one in more) < excess:
            raise ChatLimit(
                f"the conversations of this project take {PROJECT_BYTES_MAX >> 20} MiB, the limit"
            )
        return [*dropped.values(), *more]

    def say(self, turn: str, output: Output) -> Written:
        return _record(_Said(turn, output))

    def rename(self, chat: Chat, title: str) -> Written:
        """Raises `UsageError`."""
        title = _one_line(title)
        if not 0 < len(title) <= TITLE_CHARS_MAX:
            raise UsageError(
                f"a title must have 1 to {TITLE_CHARS_MAX} characters, and this one {len(title)}"
            )
        return _record(_Renamed(chat.sender, chat.id, title))

    def delete(self, chat: Chat) -> Written:
        return _record(_Deleted(chat.sender, chat.id))

    def outdated(self, now: float) -> list[Written]:
        """Forget the temporary conversations that are no longer used."""
        return [
            self.delete(one) for one in self.all() if now - one.changed_at >= TEMPORARY_S and _may_go(one)
        ]

    # The journal ----------------------------------------------------------------------------------------------------

    def apply(self, payload: bytes) -> None:
        change = _decode(payload)
        if isinstance(change, Chat):
            self.add(change)
            return
        if isinstance(change, _Said):
            chat, turn = self._turns[change.turn]
            before, turn.output = size_of(turn), change.output
            self._grow(chat, size_of(turn) - before)
            return
        chats = self._by_sender[change.sender]
        chat = chats[change.id]
        if isinstance(change, _Renamed):
            chat.title = change.title
        elif isinstance(change, _Sent):
            chat.address, chat.changed_at = change.address, change.turn.at
            chat.turns.append(change.turn)
            chats[chat.id] = chats.pop(chat.id)
            self._turns[change.turn.id] = chat, change.turn
            self._grow(chat, size_of(change.turn))
        else:
            self._remove(chat)

    def add(self, chat: Chat) -> None:
        self._by_sender.setdefault(chat.sender, {})[chat.id] = chat
        self._turns.update({one.id: (chat, one) for one in chat.turns if not one.id.startswith(GIVEN)})
        chat.size_bytes = 0
        self._grow(chat, sum(map(size_of, chat.turns)))

    def _remove(self, chat: Chat) -> None:
        self._grow(chat, -chat.size_bytes)
        for turn in chat.turns:
            self._turns.pop(turn.id, None)
        del self._by_sender[chat.sender][chat.id]
        if not self._by_sender[chat.sender]:
            del self._by_sender[chat.sender], self._sizes[chat.sender]
        self.on_change(chat)

    def _grow(self, chat: Chat, size_bytes: int) -> None:
        chat.size_bytes += size_bytes
        self._sizes[chat.sender] += size_bytes
        self.size_bytes += size_bytes

    def changed(self, id: str, state: str, error: ErrorRecord | None) -> None:
        """Take over the new state of a message, if it is a turn."""
        if (found := self._turns.get(id)) is None:
            return
        chat, turn = found
        turn.state, turn.error = state, None if state in OPEN or state == CANCELLED else error
        if state in WAITS:
            for one in chat.open_turns():
                one.has_waited = True
        self.on_change(chat)


def check_id(id: str) -> str:
    """The id that a client has chosen for a conversation. Raises `UsageError`."""
    if not _ID.fullmatch(id):
        raise UsageError(
            f"{id[:80]!r} is not a valid conversation id", hint="write 1 to 128 of A-Z a-z 0-9 _ . : -"
        )
    return id


def check_prompt(prompt: str) -> None:
    """Raises `InvalidPayload`."""
    if not prompt.strip():
        raise InvalidPayload("the message has no text")
    if (size_bytes := len(prompt.encode())) > PROMPT_BYTES_MAX:
        raise InvalidPayload(f"message too long: {size_bytes} bytes, limit {PROMPT_BYTES_MAX}")


def check_given(given: Sequence[Exchange]) -> None:
    """Raises `InvalidPayload`."""
    size_bytes = sum(len(one.prompt.encode()) + len(one.answer.encode()) for one in given)
    if size_bytes > GIVEN_BYTES_MAX or len(given) >= TURNS_MAX:
        raise InvalidPayload(
            f"history too long: {len(given)} turns of {size_bytes} bytes, limits {TURNS_MAX - 1} and {GIVEN_BYTES_MAX}",
            hint="leave out its oldest messages, or begin a new conversation",
        )


def given_turns(given: Sequence[Exchange], now: float) -> list[Turn]:
    """The turns of a history that a client gives. Fields for the model's endpoint are not taken from clients."""
    return [
        Turn(
            f"{GIVEN}{number}",
            one.prompt,
            now,
            DONE,
            Output((Event("text", one.answer),) if one.answer else ()),
        )
        for number, one in enumerate(given, 1)
    ]


def first_title(prompts: Iterable[str]) -> str:
    title = next(filter(None, (_one_line(one.strip()[:TITLE_CHARS_MAX]) for one in prompts)), "")
    return title if len(title) <= FIRST_TITLE_CHARS else f"{title[: FIRST_TITLE_CHARS - 1]}…"


def _one_line(text: str) -> str:
    return " ".join(re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", text).split())


def _is_remembered(turn: Turn) -> bool:
    """Failed turns are not, nor are those that were stopped before their agent said anything."""
    return turn.state == DONE or (turn.state == CANCELLED and bool(turn.output.events))


def has_history(chat: Chat, given: Sequence[Exchange], *, or_more: bool = False) -> bool:
    """A client may or may not show a turn that is not remembered.

    Its answer to a turn that has waited has a note on that, and the next answer may begin with the outcome.
    """
    if len(chat.turns) < len(given):
        return False
    place, is_after_wait = 0, False
    for turn in chat.turns:
        shown = given[place] if place < len(given) else None
        is_noted = is_after_wait or turn.has_waited or (turn.state != DONE and turn.state not in OPEN)
        if (
            shown is not None
            and _same(shown.prompt, turn.prompt)
            and (
                is_noted or _same(shown.answer, text_of(turn.output.events)) or _same(shown.answer, turn.said)
            )
        ):
            place, is_after_wait = place + 1, turn.has_waited
        elif turn.state in OPEN or _is_remembered(turn):
            return or_more and shown is None
    return place == len(given)


def _squeezed(text: str) -> str:
    return text.replace(" ", "").replace("\n", "").replace("\r", "").replace("\t", "")


def _same(one: str, other: str) -> bool:
    """Without white space. The beginnings first, since each request compares all conversations of its person."""
    if one == other:
        return True
    begun, other_begun = "".join(one[:BEGINNING_CHARS].split()), "".join(other[:BEGINNING_CHARS].split())
    is_alike = begun.startswith(other_begun) or other_begun.startswith(begun)
    return is_alike and "".join(one.split()) == "".join(other.split())


def _may_go(chat: Chat) -> bool:
    return chat.is_temporary and chat.first_open() is None


def _freeing(chats: Iterable[Chat], kept: Chat, count: int, size_bytes: int) -> Iterator[Chat]:
    """The first temporary conversations, until they are so many and so large."""
    for chat in chats:
        if count <= 0 and size_bytes <= 0:
            return
        if chat is not kept and _may_go(chat):
            count, size_bytes = count - 1, size_bytes - chat.size_bytes
            yield chat


def size_of(turn: Turn) -> int:
    output = turn.output
    events = sum(EVENT_BYTES + len(one.text.encode()) for one in output.events)
    return OVERHEAD_BYTES + len(turn.prompt.encode()) + events + len(output.answer) + len(output.extra)


def is_for_chat(manifest: Any) -> bool:
    """Whether agents of a type can be chatted with: they have the stream `ask_stream(prompt)`."""
    asked = manifest["capabilities"].get("ask_stream", {})
    schema = asked.get("input", {})
    return (
        asked.get("kind") == "stream"
        and schema.get("properties", {}).get("prompt", {}).get("type") == "string"
        and set(schema.get("required", ())) <= {"prompt", "history"}
    )
