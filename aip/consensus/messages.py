"""Messages and stored records of the members of a Raft group."""

from __future__ import annotations

from enum import IntEnum, auto

import msgspec

NOBODY = 0  # Means "no member"; real member ids start at 1.
# Recipient ids for a member's own disk and state machine, which get messages if `Options.writes_later` is set.
DISK, STATE = -1, -2


class EntryKind(IntEnum):
    DATA = 0
    MEMBERS = 1  # A `MembersChange`. Empty data ends joint consensus.


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of the log. Term and index together identify it."""

    term: int = 0
    index: int = 0
    kind: EntryKind = EntryKind.DATA
    data: bytes = b""


class MemberIds(msgspec.Struct, frozen=True, array_like=True):
    """A group's membership as stored in snapshots. `outgoing` holds the old voters during joint consensus."""

    voters: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    ends_by_itself: bool = False


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """The state produced by applying the entries up to `index`."""

    index: int
    term: int
    members: MemberIds
    state: bytes = b""


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state that a member must persist across restarts, in addition to its log."""

    term: int = 0
    vote: int = NOBODY
    commit: int = 0


class Kind(IntEnum):
    PROPOSE = auto()
    APPEND = auto()
    APPENDED = auto()
    SNAPSHOT = auto()  # Answered with `APPENDED`.
    HEARTBEAT = auto()
    HEARTBEAT_HEARD = auto()
    PRE_VOTE = auto()
    PRE_VOTED = auto()
    VOTE = auto()
    VOTED = auto()
    TRANSFER = auto()  # Asks the leader to transfer leadership to the sender.
    CAMPAIGN_NOW = auto()
    READ = auto()
    READ_AT = auto()
    # The following kinds of message are local: a member exchanges them with its own disk or state machine.
    WRITE = auto()
    WRITTEN = auto()
    APPLY = auto()
    APPLIED = auto()


class Message(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A Raft message. `index` and `log_term` identify a log entry."""

    kind: Kind
    to: int = NOBODY
    sender: int = NOBODY
    term: int = 0
    log_term: int = 0
    index: int = 0
    entries: tuple[Entry, ...] = ()
    commit: int = 0
    vote: int = NOBODY
    snapshot: Snapshot | None = None
    is_refused: bool = False
    hint: int = 0  # In a rejection of an append, this is an index at which the two logs may match.
    context: bytes = b""
    answers: tuple[Message, ...] = ()  # The messages to send once a `WRITE` has completed.
