"""Stores the chat conversations of one project, and enforces their order and limits.

A turn is a message from a person to their own agent (`aip/runtime/guard/conversations.py`). The turn has that message's id and
state. Its prompt, events and answer outlive the message, and stay until the conversation is deleted.

**Order.** `chat_order.py` decides when a turn is delivered. Every attempt at a turn gets the same `history` argument, so a
retry continues the same durable work. The agent needs no state of its own to remember the conversation.

**Storage.** Like `Messages`, `Chats` does no I/O, and the two share a journal. A conversation is kept in memory if it has open
turns or was recently used. All conversations are stored in a sorted on-disk map, in which each person's keys are adjacent. In
the keys below, lower-case letters are literal. A time with a minus sign is negated, so that the newest sorts first:

    key                                   content
    p PERSON                              the number and total size of the person's conversations
    p PERSON c ID 0                       a conversation without its turns
    p PERSON c ID 0 INDEX                 one turn of that conversation
    p PERSON r -CHANGED_AT ID             the index for listing a person's conversations
    p PERSON t DIGEST -CREATED_AT ID      the index by prompt, answer or idempotency key
    e IS_TEMPORARY CHANGED_AT PERSON ID   the index for expiry; its value is the KEY of the agent's address, TYPE/KEY
    x MARK                                an expired conversation whose memory is still to be erased; its value is IS_TEMPORARY
    y MARK                                a deleted conversation whose work may still leave something to erase
    m ID                                  a message that has moved to disk (`failures.py`)
"""

from __future__ import annotations

import hashlib
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from struct import Struct
from typing import Any

import msgspec

from ..errors import ErrorRecord, InvalidPayload, NotFound, Refused, UsageError
from ..models.input.chat_history import Exchange, History
from ..results.chat import RATINGS
from ..runtime.guard.conversations import HASH_CHARS
from ..runtime.journal.paged_map import PagedMap, Root
from . import chat_context, chat_order
from .chat_log import (
    CANCELLED,
    DONE,
    GIVEN,
    OPEN,
    WAITS,
    Chat,
    Decision,
    Output,
    Turn,
    output_bytes,
    size_of,
    squeezed,
)
from .states import Wait
from .turn_log import Event, merged, text_of

PROMPT_BYTES_MAX = 256 * 2**10  # About 60,000 tokens.
GIVEN_BYTES_MAX = 2 * 2**20  # The maximum size of a history that a client supplies.
TURNS_MAX = 1_000  # The maximum number of turns in one branch.
GIVEN_TURNS_MAX = TURNS_MAX - 1  # A supplied history leaves room for the new turn.
LOG_TURNS_MAX = 5_000  # The maximum number of turns in all branches of a conversation.
OPEN_MAX = 20  # The maximum number of unfinished turns in one conversation.
# The maximum number of conversations per person. A "person" may be a front end with many users.
CONVERSATIONS_MAX = 1_000_000
CONVERSATION_BYTES_MAX = 64 * 2**20  # A whole conversation is in memory during a turn.
PERSON_BYTES_MAX = 4 * 2**30
CACHED_BYTES_MAX = 8 * 2**20  # The cache size for conversations without an open turn.
TAGGED_MAX = 200  # The maximum number of conversations that a search by tag returns, newest first.
REMOVED_AT_ONCE_MAX = 1_000
# A turn records this many effects in full. After that, it records an effect only if the effect's name is new to the turn. It
# never records more than twice this number.
EFFECTS_MAX = 100
TITLE_CHARS_MAX = 200
COMMENT_CHARS_MAX = 2_000
FIRST_TITLE_CHARS = 60
TEMPORARY_S = 7 * 86_400.0

CHAT = 32  # The journal record kind of changes to conversations.

Written = tuple[int, bytes]
# Ids of only dots are excluded, since `..` cannot be a URL path segment.
_ID = re.compile(r"(?!\.+\Z)[A-Za-z0-9_.:-]{1,128}")


class ChatLimit(Refused):
    """A conversation is full, or a person or project has too many conversations."""

    code = "refused.chat_limit"
    default_hint = "delete conversations that are no longer needed"


class _Sent(msgspec.Struct, array_like=True, tag="sent"):
    sender: str
    id: str
    address: str
    turn: Turn


class _Said(msgspec.Struct, array_like=True, tag="said"):
    turn: str
    output: Output
    is_added: bool = False  # The events are appended to the turn's events instead of replacing them.


class _Acted(msgspec.Struct, array_like=True, tag="acted"):
    turn: str
    id: str
    name: str  # The effect's name; "" removes the effect from the turn, because it was not performed.


class _Renamed(msgspec.Struct, array_like=True, tag="renamed"):
    sender: str
    id: str
    title: str


class _Rated(msgspec.Struct, array_like=True, tag="rated"):
    sender: str
    id: str
    place: int
    rating: str
    comment: str


class _Deleted(msgspec.Struct, array_like=True, tag="deleted"):
    sender: str
    id: str
    has_expired: bool = False
    is_followed: bool = False


_Change = Chat | _Sent | _Said | _Acted | _Renamed | _Rated | _Deleted
_decode = msgspec.msgpack.Decoder(_Change).decode


def _record(change: _Change) -> Written:
    return CHAT, msgspec.msgpack.encode(change)


class Stored(msgspec.Struct, array_like=True):
    """The conversations in a snapshot."""

    root: Root = msgspec.field(default_factory=Root)
    turns: dict[str, tuple[str, str, int]] = {}


_head = msgspec.msgpack.Decoder(Chat).decode
_turn = msgspec.msgpack.Decoder(Turn).decode
_USE = Struct(">qq")


class Chats:
    def __init__(self) -> None:
        self.map = PagedMap()
        # The sender, conversation and index of each turn whose message still exists.
        self._turns: dict[str, tuple[str, str, int]] = {}
        self._open: dict[tuple[str, str], Chat] = {}
        self._cached: OrderedDict[tuple[str, str], tuple[Chat, int]] = OrderedDict()
        self._cached_bytes = 0
        # Ids of open turns that have changed since they were written to `self.map`.
        self._unstored: dict[str, None] = {}
        self.on_change: Callable[[Chat], None] = lambda chat: None
        self.on_remove: Callable[[Chat], None] = lambda chat: None
        self.busy: Callable[[], set[str]] = set  # Returns the marks of the conversations that messages need.

    def __contains__(self, turn: str) -> bool:
        return turn in self._turns

    def head(self, sender: str, id: str) -> Chat | None:
        """Return a conversation without its turns, or None if it does not exist."""
        encoded = None if "\0" in id else self.map.get(_key(sender, id))
        return None if encoded is None else _head(encoded)

    def of(self, sender: str, before: Chat | None = None) -> Iterator[Chat]:
        """Yield the conversations of `sender`, most recently used first. Their turns are not loaded.

        To get the next page of a listing, pass the previous page's last conversation as `before`.
        """
        prefix = _person(sender) + b"r"
        for key, _ in self.map.scan(prefix, _listed(before)[0] + b"\0" if before else b""):
            yield _head(self.map.get(_key(sender, key[len(prefix) + 8 :].decode())) or b"")

    def idle(self, before_s: float, *, is_temporary: bool) -> Iterator[Chat]:
        """Yield the conversations that have been idle since the time `before_s`, oldest first.

        A conversation with an unfinished turn is not idle. The turns of the yielded conversations are not loaded.
        """
        for key, _ in self.map.scan(b"e%d" % is_temporary):
            head = _head(self.map.get(key[10:27] + b"c" + key[27:] + b"\0") or b"")
            if head.changed_at >= before_s:
                return
            if head.state not in OPEN:
                yield head

    def agent_keys(self) -> Iterator[str]:
        """Yield, for every conversation, the KEY in its agent's address `TYPE/KEY`."""
        return (value.decode() for _, value in self.map.scan(b"e"))

    def senders(self, before_s: float) -> set[str]:
        """Return the people who began a conversation before this time."""
        senders: dict[bytes, str] = {}
        for key, _ in self.map.scan(b"e"):
            if (person := key[10:27]) not in senders:
                head = _head(self.map.get(person + b"c" + key[27:] + b"\0") or b"")
                if head.created_at < before_s:
                    senders[person] = head.sender
        return set(senders.values())

    def tagged(self, sender: str, tag: bytes) -> list[str]:
        """Return the ids of a person's conversations that have this tag, newest first."""
        prefix = _person(sender) + b"t" + tag
        return [key[len(prefix) + 8 :].decode() for key, _ in islice(self.map.scan(prefix), TAGGED_MAX)]

    def with_key(self, sender: str, key: str, since: float) -> tuple[Chat, Turn] | None:
        """Return the sender's latest turn after the time `since` that has this idempotency key, with its conversation.

        The turn is found even if its message has been deleted.
        """
        chats = [self.get(sender, id) for id in self.tagged(sender, _digest("key", key))[:2]]
        matches = [
            (chat, turn) for chat in chats for turn in chat.turns if turn.key == key and turn.at > since
        ]
        return max(matches, key=lambda match: match[1].at, default=None)

    def find(self, sender: str, id: str) -> Chat | None:
        if chat := self._open.get((sender, id)):
            return chat
        if (sender, id) in self._cached:
            self._cached.move_to_end((sender, id))
            return self._cached[sender, id][0]
        if chat := self.head(sender, id):
            chat.turns = [_turn(encoded) for _, encoded in islice(self.map.scan(_key(sender, id)), 1, None)]
            self._hold(chat)
        return chat

    def get(self, sender: str, id: str) -> Chat:
        """Return a conversation. Raises `NotFound` if it does not exist or belongs to another person."""
        if (chat := self.find(sender, id)) is None:
            raise NotFound(f"you have no conversation {id[:80]!r}", hint="list yours, or begin a new one")
        return chat

    def place(self, id: str) -> tuple[Chat, int]:
        sender, conversation, place = self._turns[id]
        return self.get(sender, conversation), place

    def turn(self, id: str) -> tuple[Chat, Turn]:
        chat, place = self.place(id)
        return chat, chat.turns[place]

    def is_behind(self, id: str) -> bool:
        """Return whether a message is a chat turn that is blocked by an earlier turn."""
        return id in self._turns and chat_order.blocker(*self.turn(id)) is not None

    def history(self, id: str) -> History:
        """Return the history that the agent receives for this turn."""
        return chat_context.history(*self.place(id))

    def history_in(self, sender: str, conversation: str, id: str) -> History:
        """Return a turn's history like `history`, even if its message has been deleted. Raises `NotFound`."""
        chat = self.get(sender, conversation)
        if (place := next((at for at, turn in enumerate(chat.turns) if turn.id == id), None)) is None:
            raise NotFound(f"the conversation {conversation} no longer has the turn {id}")
        return chat_context.history(chat, place)

    # Decisions ------------------------------------------------------------------------------------------------------

    def send(self, chat: Chat, address: str, *turns: Turn) -> list[Written]:
        """Add turns to a new or existing conversation, evicting temporary conversations if needed. Raises `ChatLimit`."""
        is_new = self.find(chat.sender, chat.id) is None
        size_bytes, branch = sum(map(size_of, turns)), chat.branch(len(chat.turns) - turns[0].back)
        if not has_room(chat, len(chat.turns) - turns[0].back, len(turns), size_bytes):
            raise ChatLimit(
                f"this conversation is full: the limits are {TURNS_MAX} turns and {CONVERSATION_BYTES_MAX >> 20} MiB",
                hint="begin a new one",
            )
        written = [self.expire(old) for old in self._in_the_way(chat, is_new, size_bytes)]
        turns[-1].has_waited = any(
            chat.turns[at].has_waited and chat.turns[at].state in OPEN for at in branch
        )
        return [
            *written,
            *([_record(chat)] if is_new else []),
            *(_record(_Sent(chat.sender, chat.id, address, turn)) for turn in turns),
        ]

    def _in_the_way(self, chat: Chat, is_new: bool, size_bytes: int) -> Iterator[Chat]:
        count, held_bytes = self._use(chat.sender)
        count, excess = count + is_new - CONVERSATIONS_MAX, held_bytes + size_bytes - PERSON_BYTES_MAX
        oldest = islice(self._passing(float("inf")), 10 * REMOVED_AT_ONCE_MAX)
        candidates = (head for head in oldest if head.sender == chat.sender and head.id != chat.id)
        while count > 0 or excess > 0:
            if (evicted := next(candidates, None)) is None:
                raise ChatLimit(
                    f"you have reached the limit of {CONVERSATIONS_MAX} conversations, or of {PERSON_BYTES_MAX >> 30} GiB total"
                )
            count, excess = count - 1, excess - evicted.size_bytes
            yield evicted

    def say(self, turn: str, output: Output, is_added: bool = False) -> Written:
        return _record(_Said(turn, output, is_added))

    def act(self, turn: Turn, id: str, name: str) -> list[Written]:
        """Return the journal records that add the effect `id` to a turn under this name, or remove it if `name` is empty."""
        room = EFFECTS_MAX if name in turn.effects.values() else 2 * EFFECTS_MAX
        if turn.effects.get(id, "") == name or (name and len(turn.effects) >= room):
            return []
        return [_record(_Acted(turn.id, id, name))]

    def rename(self, chat: Chat, title: str) -> Written:
        """Return the record that sets a conversation's title. Raises `UsageError` if the title is empty or too long."""
        title = _one_line(title)
        if not 0 < len(title) <= TITLE_CHARS_MAX:
            raise UsageError(
                f"a title must have 1 to {TITLE_CHARS_MAX} characters, but this one has {len(title)}"
            )
        return _record(_Renamed(chat.sender, chat.id, title))

    def rate(self, chat: Chat, turn: Turn, rating: str, comment: str) -> Written:
        """Return the record that rates a turn. Raises `UsageError` for an invalid rating or an overlong comment."""
        if rating not in (*RATINGS, ""):
            raise UsageError(f"{rating[:40]!r} is not a rating", hint='write good or bad; "" removes it')
        if len(comment) > COMMENT_CHARS_MAX:
            raise UsageError(f"comment too long: {len(comment):,} characters, limit {COMMENT_CHARS_MAX:,}")
        return _record(_Rated(chat.sender, chat.id, chat.turns.index(turn), rating, comment))

    def delete(self, chat: Chat, *, is_followed: bool = False) -> Written:
        """Return the record that deletes a conversation. `is_followed` lists it among the `followed` ones."""
        return _record(_Deleted(chat.sender, chat.id, is_followed=is_followed))

    def followed(self) -> list[str]:
        """Return the marks of the deleted conversations whose work may still leave something to erase."""
        return [key[1:].decode() for key, _ in self.map.scan(b"y")]

    def unfollow(self, mark: str) -> None:
        """Take a mark off the `followed` ones. Like `unlist`, this needs no record."""
        if self.map.get(key := b"y" + mark.encode()) is not None:
            self.map.put(key, None)

    def expire(self, chat: Chat) -> Written:
        """Return the record that deletes a conversation, and lists it among the `expired` ones.

        One that was asked for as temporary is `followed` too, so that the messages that it has sent end with it.
        """
        return _record(_Deleted(chat.sender, chat.id, has_expired=True, is_followed=chat.is_unremembered))

    def expired(self) -> dict[str, bool]:
        """Return a batch of the expired conversations that have left something to erase, as whether each mark's was temporary."""
        listed = islice(self.map.scan(b"x"), REMOVED_AT_ONCE_MAX)
        return {key[1:].decode(): value == b"1" for key, value in listed}

    def is_expired(self, mark: str) -> bool:
        return self.map.get(b"x" + mark.encode()) is not None

    def unlist(self, mark: str) -> None:
        """Take a mark off the `expired` ones. This needs no record, since a restart would only repeat the erasure."""
        if self.is_expired(mark):
            self.map.put(b"x" + mark.encode(), None)

    def outdated(self, now: float) -> list[Written]:
        """Return the records that delete a batch of expired temporary conversations."""
        return list(map(self.expire, islice(self._passing(now - TEMPORARY_S), REMOVED_AT_ONCE_MAX)))

    def _passing(self, before_s: float) -> Iterator[Chat]:
        """Yield the idle temporary conversations, except those with a reminder or other work that outlasts retention."""
        busy = cache(self.busy)
        return (
            chat for chat in self.idle(before_s, is_temporary=True) if chat.key[-HASH_CHARS:] not in busy()
        )

    # The journal ----------------------------------------------------------------------------------------------------

    def apply(self, payload: bytes) -> None:
        change = _decode(payload)
        if isinstance(change, Chat):
            self.add(change)
        elif isinstance(change, _Said):
            self._say(change)
        elif isinstance(change, _Acted):
            chat, turn = self.turn(change.turn)
            turn.effects = {id: name for id, name in {**turn.effects, change.id: change.name}.items() if name}
            self._changed(chat, turn)
        elif isinstance(change, _Deleted):
            self._remove(chat := self.get(change.sender, change.id))
            if change.has_expired:
                self.map.put(b"x" + chat.key[-HASH_CHARS:].encode(), b"%d" % chat.is_temporary)
            if change.is_followed:
                self.map.put(b"y" + chat.key[-HASH_CHARS:].encode(), b"1")
        elif isinstance(change, _Rated):
            chat = self.get(change.sender, change.id)
            turn = chat.turns[change.place]
            turn.rating, turn.comment = change.rating, change.comment
            self._store_turn(chat, change.place)
        elif isinstance(change, _Renamed):
            chat = self.get(change.sender, change.id)
            chat.title = change.title
            self._store(chat)
        else:
            chat = self.get(change.sender, change.id)
            for key in _listed(chat):
                self.map.put(key, None)
            chat.address, chat.changed_at = change.address, change.turn.at
            self._append(chat, change.turn)

    def add(self, chat: Chat) -> None:
        """Add a new conversation, or a complete one from a snapshot of journal version 5 or older."""
        turns, chat.turns, chat.size_bytes = chat.turns, [], 0
        self.unlist(chat.key[-HASH_CHARS:])  # A client may use the id of an expired conversation again.
        self._grow(chat, 0, 1)
        self._append(chat, *turns)

    def _append(self, chat: Chat, *turns: Turn) -> None:
        for place, turn in enumerate(turns, len(chat.turns)):
            chat.turns.append(turn)
            if not turn.is_given:
                self._turns[turn.id] = chat.sender, chat.id, place
            self._grow(chat, size_of(turn))
            _add_usage(chat, {}, turn.output.usage)
            self._store_turn(chat, place)
        chat.turn_count = len(chat.branch())
        for key, value in zip(_listed(chat), (b"", chat.key.encode()), strict=True):
            self.map.put(key, value)
        self._store(chat)

    def _say(self, change: _Said) -> None:
        chat, turn = self.turn(change.turn)
        self._untag(chat, turn)
        before, turn.output = turn.output, change.output
        if change.is_added:
            events = (*before.events[:-1], *merged((*before.events[-1:], *change.output.events)))
            turn.output = msgspec.structs.replace(
                change.output, events=events, state=change.output.state or before.state
            )
            before = msgspec.structs.replace(before, events=(), state=change.output.state and before.state)
        self._grow(chat, output_bytes(change.output) - output_bytes(before))
        _add_usage(chat, before.usage, turn.output.usage)
        self._changed(chat, turn)

    def changed(
        self,
        id: str,
        state: str,
        error: ErrorRecord | None,
        decisions: Sequence[Decision] = (),
        waits: Sequence[Wait] = (),
    ) -> None:
        """Update the turn of the message `id` after that message has changed its state."""
        chat, turn = self.turn(id)
        turn.state, turn.error = state, None if state in OPEN or state == CANCELLED else error
        turn.decisions += tuple(decisions)
        for overtaken in chat_order.advance(chat, turn, waits):
            self._grow(chat, output_bytes(overtaken.output))
            self._unstored[overtaken.id] = None
        for waiting in chat.open_turns() if state in WAITS else ():
            waiting.has_waited = True
            self._store_turn(chat, self._turns[waiting.id][2])
        self._changed(chat, turn)
        self.on_change(chat)

    def _changed(self, chat: Chat, turn: Turn) -> None:
        if turn.state in OPEN:  # An open turn may change thousands of times, so it is stored later.
            self._unstored[turn.id] = None
        else:
            self._store_turn(chat, self._turns[turn.id][2])
        self._store(chat)

    def forget(self, id: str) -> None:
        """Unlink a deleted message from its turn, which stays in the conversation."""
        self._turns.pop(id, None)

    def _remove(self, chat: Chat) -> None:
        self.on_remove(chat)
        self._release(chat)
        self._grow(chat, -chat.size_bytes, -1)
        keys = [key for key, _ in self.map.scan(_key(chat.sender, chat.id))]
        for key in (*keys, *_listed(chat), *(key for turn in chat.turns for key in _tags(chat, turn))):
            self.map.put(key, None)
        for turn in chat.turns:
            self._turns.pop(turn.id, None)
            self._unstored.pop(turn.id, None)
        self.on_change(chat)

    def stored(self) -> Stored:
        for id in list(self._unstored):
            self._store_turn(*self.place(id))
        return Stored(self.map.root, self._turns)

    def restore(self, stored: Stored) -> None:
        self.map.restore(stored.root)
        self._turns = stored.turns

    # The map and the cache ------------------------------------------------------------------------------------------

    def _store(self, chat: Chat) -> None:
        chat.state = (chat.first_open() or chat.turns[-1]).state if chat.turns else DONE
        self.map.put(
            _key(chat.sender, chat.id), msgspec.msgpack.encode(msgspec.structs.replace(chat, turns=[]))
        )
        self._hold(chat)

    def _store_turn(self, chat: Chat, place: int) -> None:
        turn = chat.turns[place]
        self._unstored.pop(turn.id, None)
        self.map.put(_key(chat.sender, chat.id) + place.to_bytes(4), msgspec.msgpack.encode(turn))
        for key in _tags(chat, turn):
            self.map.put(key, b"")

    def _untag(self, chat: Chat, turn: Turn) -> None:
        """Remove the index entries that lead from an ended turn's content to `chat`.

        Call this before changing the turn's output.

        A stopped turn's answer can still change. The entries are computed from that answer, so they could not be found
        afterwards.
        """
        if turn.state not in OPEN:
            for key in _tags(chat, turn).difference(
                *(_tags(chat, other) for other in chat.turns if other is not turn)
            ):
                self.map.put(key, None)

    def _use(self, sender: str) -> tuple[int, ...]:
        return _USE.unpack(self.map.get(_person(sender)) or bytes(_USE.size))

    def _grow(self, chat: Chat, size_bytes: int, more: int = 0) -> None:
        count, held_bytes = self._use(chat.sender)
        self.map.put(
            _person(chat.sender), _USE.pack(count + more, held_bytes + size_bytes) if count + more else None
        )
        chat.size_bytes += size_bytes

    def _hold(self, chat: Chat) -> None:
        self._release(chat)
        if chat.state in OPEN:
            self._open[chat.sender, chat.id] = chat
            return
        while self._cached_bytes > CACHED_BYTES_MAX:
            self._cached_bytes -= self._cached.popitem(last=False)[1][1]
        self._cached[chat.sender, chat.id] = chat, chat.size_bytes
        self._cached_bytes += chat.size_bytes

    def _release(self, chat: Chat) -> None:
        self._open.pop((chat.sender, chat.id), None)
        self._cached_bytes -= self._cached.pop((chat.sender, chat.id), (None, 0))[1]


def _add_usage(chat: Chat, before: dict[str, int], after: dict[str, int]) -> None:
    for unit, amount in after.items():
        chat.usage[unit] = chat.usage.get(unit, 0) + amount - before.get(unit, 0)


def _digest(*texts: str) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(texts)).digest()[:16]


def _person(sender: str) -> bytes:
    return b"p" + _digest(sender)


def _key(sender: str, id: str) -> bytes:
    return b"%sc%s\0" % (_person(sender), id.encode())


def _time(at: float) -> bytes:
    return (2**63 + round(at * 1e6)).to_bytes(8)


def _listed(chat: Chat) -> tuple[bytes, bytes]:
    person, id, at = _person(chat.sender), chat.id.encode(), chat.changed_at
    return b"%sr%s%s" % (person, _time(-at), id), b"e%d%s%s%s" % (chat.is_temporary, _time(at), person, id)


def prompt_tag(user: str, agent: str, prompt: str) -> bytes:
    return _digest("prompt", user, agent, squeezed(prompt))


def answer_tag(text: str, *, has_waited: bool = False) -> bytes:
    """Return the digest of an answer's text, which is a key in the index of conversations.

    Clients alter the answer of a turn that had to wait, as for an approval. For such a turn, pass its prompt as `text` and set
    `has_waited`.
    """
    return _digest("waited" if has_waited else "answer", squeezed(text))


def _tags(chat: Chat, turn: Turn) -> set[bytes]:
    tags = [prompt_tag(chat.user, chat.agent, turn.prompt)]
    tags += [_digest("key", turn.key)] if turn.key else []
    tags += [answer_tag(turn.prompt, has_waited=True)] if turn.has_waited else []
    if turn.state not in OPEN:
        tags += [answer_tag(text) for text in {turn.said, text_of(turn.output.events)} if text.strip()]
    person, rest = _person(chat.sender), _time(-chat.created_at) + chat.id.encode()
    return {b"%st%s%s" % (person, tag, rest) for tag in tags}


def has_room(chat: Chat, after: int, count: int, size_bytes: int) -> bool:
    """Return whether `count` turns of this total size can be added after the turn at index `after`."""
    is_long = len(chat.branch(after)) + count > TURNS_MAX or len(chat.turns) + count > LOG_TURNS_MAX
    return not is_long and chat.size_bytes + size_bytes <= CONVERSATION_BYTES_MAX


def check_id(id: str) -> str:
    """Return the conversation id that a client chose, or raise `UsageError` if it is invalid."""
    if not _ID.fullmatch(id):
        raise UsageError(
            f"{id[:80]!r} is not a valid conversation id", hint="write 1 to 128 of A-Z a-z 0-9 _ . : -"
        )
    return id


def check_prompt(prompt: str) -> None:
    """Raise `InvalidPayload` if the prompt is empty or too long."""
    if not prompt.strip():
        raise InvalidPayload("the message has no text")
    if (size_bytes := len(prompt.encode())) > PROMPT_BYTES_MAX:
        raise InvalidPayload(f"message too long: {size_bytes} bytes, limit {PROMPT_BYTES_MAX}")


def check_given(given: Sequence[Exchange]) -> None:
    """Raise `InvalidPayload` if the history that a client supplied is too long."""
    size_bytes = sum(len(turn.prompt.encode()) + len(turn.answer.encode()) for turn in given)
    if size_bytes > GIVEN_BYTES_MAX or len(given) > GIVEN_TURNS_MAX:
        raise InvalidPayload(
            f"history too long: {len(given)} turns of {size_bytes} bytes, limits {GIVEN_TURNS_MAX} and {GIVEN_BYTES_MAX}",
            hint="leave out its oldest messages, or begin a new conversation",
        )


def given_turns(given: Sequence[Exchange], now: float, first: int = 1) -> list[Turn]:
    """Convert a history that a client supplied to finished turns, numbered from `first`.

    Only prompts and answer texts are kept: vendor-specific fields are never accepted from clients.
    """
    return [
        Turn(
            f"{GIVEN}{number}",
            exchange.prompt,
            now,
            DONE,
            Output((Event("text", exchange.answer),) if exchange.answer else ()),
        )
        for number, exchange in enumerate(given, first)
    ]


def first_title(prompts: Iterable[str]) -> str:
    prompts = (re.sub(r"\[([^][]*)]\(aip-file:[^()]*\)", r"\1", prompt) for prompt in prompts)
    title = next(filter(None, (_one_line(prompt.strip()[:TITLE_CHARS_MAX]) for prompt in prompts)), "")
    return title if len(title) <= FIRST_TITLE_CHARS else f"{title[: FIRST_TITLE_CHARS - 1]}…"


def _one_line(text: str) -> str:
    return " ".join(re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", text).split())


def parameters(manifest: Any) -> Any:
    """Return the schemas of the parameters of `ask_stream`, by name."""
    return manifest["capabilities"].get("ask_stream", {}).get("input", {}).get("properties", {})


def has_model_loop(manifest: Any) -> bool:
    """Return whether `manifest` describes an `LLMAgent` or a framework adapter, judging by its configuration fields."""
    return {"model", "tools", "steps_max", "budget"} <= set(
        (manifest.get("config") or {}).get("properties", ())
    )


def allows_background(manifest: Any) -> bool:
    """Return whether this agent type lets later turns run while a turn awaits approval.

    The agent must take a `history` parameter, or it could not see the waiting turn.
    """
    return manifest.get("chat_approvals") == "background" and "history" in parameters(manifest)


def is_for_chat(manifest: Any) -> bool:
    """Return whether a type supports chat, which requires the streaming capability `ask_stream(prompt)`."""
    capability = manifest["capabilities"].get("ask_stream", {})
    schema = capability.get("input", {})
    return (
        capability.get("kind") == "stream"
        and schema.get("properties", {}).get("prompt", {}).get("type") == "string"
        and set(schema.get("required", ())) <= {"prompt", "history"}
    )
