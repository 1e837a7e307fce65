"""The Raft core: decides what a member writes, sends and applies. It has no clock, disk, network or randomness of its own.

    raft.step(message), raft.tick(), raft.propose(data)      feed in events
    ready = raft.ready()                                     get the work: write, then send, then apply
    raft.advance()                                           report that the work is done

With `Options.writes_later`, the work to write and to apply comes as messages to `DISK` and `STATE`, and `advance` is not
called. Handle each recipient's messages in order, and send a message's `answers` once its work is done.

    role           changes to
    FOLLOWER       PRE_CANDIDATE, or CANDIDATE without pre-votes, when the election timer expires
    PRE_CANDIDATE  CANDIDATE, when a majority would vote for it
    CANDIDATE      LEADER, with the votes of a majority
    any role       FOLLOWER, when another member leads, a newer term has begun, or a leader reaches no majority

Guarantees, as long as a majority keeps what it has written
  - At most one member leads in a term.
  - Committed entries are never lost, and every member applies the same entries in the same order.
  - `read` yields an index: a state that has applied the log up to it includes everything committed before the call.

Source: D. Ongaro, "Consensus: Bridging Theory and Practice" (2014). Where the thesis leaves a choice, this code follows etcd's
library.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from enum import Enum

import msgspec

from ..errors import AIPError, UsageError
from .log import NO_LIMIT, Compacted, Log, Storage, size_bytes
from .members import Members, MembersChange, Outcome, decode_change, encode_change
from .messages import DISK, NOBODY, STATE, Entry, EntryKind, HardState, Kind, Message, Snapshot
from .progress import Flow, Progress

TRANSFER = b"transfer"  # The `context` of vote requests that a leadership transfer causes.
ANSWERS = frozenset({Kind.APPENDED, Kind.HEARTBEAT_HEARD, Kind.PRE_VOTED, Kind.VOTED, Kind.READ_AT})
VOTES = {Kind.VOTE: Kind.VOTED, Kind.PRE_VOTE: Kind.PRE_VOTED}
# These responses promise state that must survive a crash, so they are sent only after that state is written.
PROMISES = frozenset({Kind.APPENDED, Kind.VOTED, Kind.PRE_VOTED})
FROM_LEADER = frozenset({Kind.APPEND, Kind.HEARTBEAT, Kind.SNAPSHOT})


class NotProposed(AIPError):
    """The Raft group rejected the entry: it has no leader, is changing its leader, or has too many entries in flight."""

    code = "consensus.not_proposed"
    retryable = True


class NoMember(AIPError):
    """A response came from a process that is not a member of the Raft group."""

    code = "consensus.no_member"


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Options(msgspec.Struct, frozen=True):
    """Raft options, with times in ticks. An election begins after one to two times `election_ticks` without a leader."""

    election_ticks: int = 10
    heartbeat_ticks: int = 1
    # Poll the voters before an election, so that a member returning from a partition does not disrupt the group.
    pre_vote: bool = True
    # A leader steps down if it loses contact with a majority, and members with a live leader ignore vote requests.
    check_quorum: bool = True
    reads_by_lease: bool = False  # Serve reads without a quorum check, trusting that clocks do not drift.
    writes_later: bool = False
    forwards_proposals: bool = True
    checks_changes: bool = True  # Refuse a membership change while another is in progress.
    leaves_when_removed: bool = True  # A leader steps down when it is no longer a voter.
    append_bytes_max: int = 2**20  # The maximum size of the entries in one message.
    applying_bytes_max: int = 2**24  # The maximum size of the entries handed out but not yet applied.
    uncommitted_bytes_max: int = 2**26  # The maximum size of a leader's uncommitted entries.
    sent_max: int = 256  # The maximum number of unacknowledged appends per follower.
    sent_bytes_max: int = 0  # The maximum unacknowledged bytes per follower; 0 means no limit.


class Ready(msgspec.Struct, frozen=True):
    """The work that the caller of `Raft.ready` must do, in this order: write, send, apply."""

    leader: int | None = None  # The leader's id; None unless the leader or this member's role has changed.
    role: Role | None = None
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    snapshot: Snapshot | None = None
    messages: tuple[Message, ...] = ()
    committed: tuple[Entry, ...] = ()  # The entries to apply.
    reads: tuple[tuple[int, bytes], ...] = ()  # The (index, context) results of `read` calls.
    must_sync: bool = False  # Whether the writes must be fsynced before the messages are sent.


class Raft:
    """The Raft state machine of one member. Methods queue their resulting work for `ready`. Not thread-safe."""

    def __init__(
        self,
        id: int,
        storage: Storage,
        rng: random.Random,
        options: Options | None = None,
        *,
        applied: int = 0,
    ) -> None:
        """`applied` is the last index that the state machine had applied before a restart."""
        self.id = id
        self.options = options or Options()
        self._rng = rng
        self.log = Log(storage, self.options.applying_bytes_max)
        self.term, self.vote = 0, NOBODY
        self.role, self.leader = Role.FOLLOWER, NOBODY
        self.members = Members()
        self.progress: dict[int, Progress] = {}  # The leader's view of each member.
        self.votes: dict[int, bool] = {}
        self.successor = NOBODY  # The target of an ongoing leadership transfer.
        self.election_timeout = 0
        self._since_leader = self._since_heartbeat = 0
        self._change_at = 0  # The index of the last entry that may be a membership change.
        self._uncommitted_bytes = 0
        self._reads = _Reads()
        self._early_reads: list[Message] = []  # Reads received before this leader's first commit.
        self._found_reads: list[tuple[int, bytes]] = []
        self._messages: list[Message] = []
        self._promises: list[Message] = []  # Messages that wait for a write.
        self._on_advance: list[Message] = []

        hard, ids = storage.initial()
        self._set_members(Members.of(ids))
        if hard != HardState():
            self.log.commit(hard.commit)
            self.term, self.vote = hard.term, hard.vote
        if applied:
            self.log.apply(applied)
        self._follow(self.term, NOBODY)
        self._told = (self.leader, self.role)
        self._written = self.hard_state

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    # Events ---------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the election and heartbeat timers by one tick."""
        self._since_leader += 1
        if self.role is not Role.LEADER:
            if self._can_lead and self._since_leader >= self.election_timeout:
                self._since_leader = 0
                self.campaign()
            return
        self._since_heartbeat += 1
        if self._since_leader >= self.options.election_ticks:
            self._since_leader = 0
            if self.options.check_quorum:
                self._check_quorum()
            self.successor = NOBODY
        if self.role is Role.LEADER and self._since_heartbeat >= self.options.heartbeat_ticks:
            self._since_heartbeat = 0
            self._send_heartbeats()

    def campaign(self) -> None:
        """Start an election."""
        self._campaign(Role.PRE_CANDIDATE if self.options.pre_vote else Role.CANDIDATE)

    def propose(self, data: bytes) -> None:
        """Propose an entry, forwarding it to the leader if needed. Raises `NotProposed`.

        The proposal may still be lost at any time before the entry is applied.
        """
        self._propose(Entry(data=data))

    def propose_change(self, change: MembersChange) -> None:
        """Propose a membership change. The caller must call `apply_change` once the change is committed. Raises `NotProposed`."""
        self._propose(Entry(kind=EntryKind.MEMBERS, data=encode_change(change)))

    def apply_change(self, change: MembersChange) -> Members:
        """Apply a committed membership change. Raises `UsageError` if the change is impossible."""
        self._set_members(self.members.changed(change))
        return self.members

    def read(self, context: bytes) -> None:
        """Request the index for a linearizable read, which arrives in `Ready.reads`. Dropped if there is no leader."""
        self._step(Message(kind=Kind.READ, entries=(Entry(data=context),)))

    def transfer(self, to: int) -> None:
        """Transfer leadership to another member."""
        self._step(Message(kind=Kind.TRANSFER, sender=to))

    def forget_leader(self) -> None:
        """Forget a leader that is known to be dead, so that this member can vote for another immediately."""
        if self.role is Role.FOLLOWER and not self.options.reads_by_lease:
            self.leader = NOBODY

    def unreachable(self, member: int) -> None:
        """Report that a message to a member was probably lost."""
        if self.role is Role.LEADER and (peer := self.progress.get(member)) and peer.flow is Flow.REPLICATE:
            peer.probe()

    def snapshot_sent(self, member: int, *, is_there: bool) -> None:
        """Report whether a snapshot reached `member`.

        The leader then sends that member no entries until the member responds, for example to a heartbeat.
        """
        if self.role is Role.LEADER and (peer := self.progress.get(member)) and peer.flow is Flow.SNAPSHOT:
            if not is_there:
                peer.pending_snapshot = 0
            peer.probe()
            peer.is_waiting = True

    def step(self, message: Message) -> None:
        """Handle a message. Raises `NoMember` for an unknown responder, and `NotProposed` for a refused forwarded proposal."""
        if message.kind in ANSWERS and message.sender not in self.progress:
            raise NoMember(f"{message.sender} is not a member")
        self._step(message)

    # Work -------------------------------------------------------------------------------------------------------------

    @property
    def has_ready(self) -> bool:
        log = self.log
        return bool(
            self._told != (self.leader, self.role)
            or self._written != self.hard_state
            or self._messages
            or self._promises
            or self._found_reads
            or log.snapshot_to_write()
            or log.to_write()
            or log.has_to_apply(unwritten=not self.options.writes_later)
        )

    def ready(self) -> Ready:
        """Return the pending work. Each piece of work is returned only once."""
        log, later, hard = self.log, self.options.writes_later, self.hard_state
        entries, snapshot = tuple(log.to_write()), log.snapshot_to_write()
        committed = tuple(log.to_apply(unwritten=not later))
        status = (self.leader, self.role)
        is_new, is_hard_new = status != self._told, hard != self._written
        must_sync = bool(entries) or (hard.term, hard.vote) != (self._written.term, self._written.vote)
        messages = list(self._messages)
        written = self._written_answer(snapshot) if log.new or snapshot else None
        applied = Message(kind=Kind.APPLIED, to=self.id, sender=STATE, entries=committed)
        if later:
            if entries or is_hard_new or snapshot or self._promises:
                answers = (*self._promises, written) if written else tuple(self._promises)
                write = Message(
                    kind=Kind.WRITE,
                    to=DISK,
                    sender=self.id,
                    entries=entries,
                    snapshot=snapshot,
                    answers=answers,
                )
                if is_hard_new:
                    write = msgspec.structs.replace(write, term=hard.term, vote=hard.vote, commit=hard.commit)
                messages.append(write)
            if committed:
                apply = Message(
                    kind=Kind.APPLY, to=STATE, sender=self.id, entries=committed, answers=(applied,)
                )
                messages.append(apply)
        else:
            if self._on_advance:
                raise UsageError("the previous `Ready` is not done yet", hint="call `advance` first")
            messages += [promise for promise in self._promises if promise.to != self.id]
            self._on_advance = [promise for promise in self._promises if promise.to == self.id]
            self._on_advance += [written] if written else []
            self._on_advance += [applied] if committed else []
        ready = Ready(
            leader=self.leader if is_new else None,
            role=self.role if is_new else None,
            hard_state=hard if is_hard_new else None,
            entries=entries,
            snapshot=snapshot,
            messages=tuple(messages),
            committed=committed,
            reads=tuple(self._found_reads),
            must_sync=must_sync,
        )
        self._told, self._written = status, hard
        self._messages, self._promises, self._found_reads = [], [], []
        log.begin_writing()
        if committed:
            log.begin_applying(committed, unwritten=not later)
        return ready

    def advance(self) -> None:
        """Report that the work of the last `ready` call has been written, sent and applied."""
        done, self._on_advance = self._on_advance, []
        for message in done:
            self._step(message)

    def _written_answer(self, snapshot: Snapshot | None) -> Message:
        """Build the message with which the disk will acknowledge a write.

        The message names the last entry and the current term.

        This member ignores an acknowledgement from an earlier term, because another leader may have replaced the entries
        meanwhile. So each acknowledgement covers the whole log, which makes up for any ignored ones.
        """
        index, term = (self.log.last, self.log.last_term) if self.log.new else (0, 0)
        return Message(
            kind=Kind.WRITTEN,
            to=self.id,
            sender=DISK,
            term=self.term,
            index=index,
            log_term=term,
            snapshot=snapshot,
        )

    # Messages -------------------------------------------------------------------------------------------------------

    def _send(self, kind: Kind, to: int, **fields: object) -> None:
        self._post(msgspec.structs.replace(Message(kind=kind, to=to, term=self.term), **fields))

    def _post(self, message: Message) -> None:
        if message.sender == NOBODY:
            message = msgspec.structs.replace(message, sender=self.id)
        (self._promises if message.kind in PROMISES else self._messages).append(message)

    def _step(self, message: Message) -> None:
        if message.term > self.term:
            if self._ignores_vote(message):
                return
            if message.kind is not Kind.PRE_VOTE and (
                message.kind is not Kind.PRE_VOTED or message.is_refused
            ):
                self._follow(message.term, message.sender if message.kind in FROM_LEADER else NOBODY)
        elif 0 < message.term < self.term:
            self._step_outdated(message)
            return
        common = _COMMON.get(message.kind)
        if common is not None:
            common(self, message)
        elif (handler := _BY_ROLE[self.role].get(message.kind)) is not None:
            handler(self, message)

    def _ignores_vote(self, message: Message) -> bool:
        """Return whether to ignore a vote request because the leader is alive and has not requested a transfer."""
        is_led = self.leader != NOBODY and self._since_leader < self.options.election_ticks
        return message.kind in VOTES and self.options.check_quorum and is_led and message.context != TRANSFER

    def _step_outdated(self, message: Message) -> None:
        """Handle a message from an earlier term, whose sender may be stuck in that term."""
        options = self.options
        if message.kind in (Kind.HEARTBEAT, Kind.APPEND) and (options.check_quorum or options.pre_vote):
            self._send(Kind.APPENDED, message.sender)  # This reply's newer term makes the sender step down.
        elif message.kind is Kind.PRE_VOTE:
            self._send(Kind.PRE_VOTED, message.sender, is_refused=True)
        elif message.kind is Kind.WRITTEN and message.snapshot is not None:
            self._snapshot_written(message.snapshot)

    def _on_written(self, message: Message) -> None:
        if message.index:
            self.log.written(message.index, message.log_term)
        if message.snapshot is not None:
            self._snapshot_written(message.snapshot)

    def _snapshot_written(self, snapshot: Snapshot) -> None:
        self.log.snapshot_written(snapshot.index)
        self._applied(snapshot.index)

    def _on_applied(self, message: Message) -> None:
        self._applied(message.entries[-1].index, size_bytes(message.entries))
        self._uncommitted_bytes = max(0, self._uncommitted_bytes - _payload_bytes(message.entries))

    def _applied(self, index: int, freed_bytes: int = 0) -> None:
        self.log.apply(index, freed_bytes)
        if self.role is Role.LEADER and self.members.ends_by_itself and self.log.applied >= self._change_at:
            try:
                self.propose_change(MembersChange())
            except NotProposed:
                # A leadership transfer blocks the proposal. The next leader will propose the change. If the transfer fails,
                # this member tries again when it applies its next entry.
                return

    # Elections ------------------------------------------------------------------------------------------------------

    @property
    def _can_lead(self) -> bool:
        return self.id in self.members.all_voters and self.log.snapshot is None

    def _begin_role(self, role: Role, term: int, leader: int = NOBODY) -> None:
        if term != self.term:
            self.term, self.vote = term, NOBODY
        self.role, self.leader, self.successor, self.votes = role, leader, NOBODY, {}
        self._since_leader = self._since_heartbeat = 0
        ticks = self.options.election_ticks
        self.election_timeout = ticks + self._rng.randrange(ticks)
        self._change_at = self._uncommitted_bytes = 0
        self._reads = _Reads()
        last = self.log.last
        self.progress = {
            id: self._new_progress(last + 1, last if id == self.id else 0) for id in self.progress
        }

    def _new_progress(self, next: int, match: int = 0) -> Progress:
        return Progress(next, self.options.sent_max, self.options.sent_bytes_max, match)

    def _follow(self, term: int, leader: int) -> None:
        self._begin_role(Role.FOLLOWER, term, leader)

    def _lead(self) -> None:
        self._begin_role(Role.LEADER, self.term, self.id)
        progress = self.progress[self.id]
        progress.replicate()
        progress.is_active = True
        self._change_at = self.log.last  # Assume that any unapplied entry may be a membership change.
        self._append([Entry()])  # Entries of earlier terms commit only together with an entry of this term.
        self._send_appends()

    def _campaign(self, role: Role, context: bytes = b"") -> None:
        if self.role is Role.LEADER or not self._can_lead or self._has_change_to_apply():
            return
        if role is Role.PRE_CANDIDATE:
            self.role, self.leader, self.votes = role, NOBODY, {}
            kind, term = Kind.PRE_VOTE, self.term + 1
        else:
            self._begin_role(role, self.term + 1)
            self.vote = self.id
            kind, term = Kind.VOTE, self.term
        for member in sorted(self.members.all_voters):
            if member == self.id:  # The candidate's own vote counts only once it is written.
                self._send(VOTES[kind], member, term=term)
            else:
                last = {"index": self.log.last, "log_term": self.log.last_term}
                self._send(kind, member, term=term, context=context, **last)

    def _has_change_to_apply(self) -> bool:
        waiting = self.log.entries(self.log.applied + 1, self.log.committed + 1)
        return any(entry.kind is EntryKind.MEMBERS for entry in waiting)

    def _on_vote(self, message: Message) -> None:
        """Grant or refuse a vote. Learners vote too, since a learner may have been promoted without knowing it yet."""
        is_free = (
            self.vote == message.sender
            or (self.vote == NOBODY and self.leader == NOBODY)
            or (message.kind is Kind.PRE_VOTE and message.term > self.term)
        )
        if is_free and not self.log.is_newer(message.log_term, message.index):
            # Respond with the request's term, or the candidate would ignore the response.
            self._send(VOTES[message.kind], message.sender, term=message.term)
            if message.kind is Kind.VOTE:
                self._since_leader = 0
                self.vote = message.sender
        else:
            self._send(VOTES[message.kind], message.sender, is_refused=True)

    def _on_voted(self, message: Message) -> None:
        if message.kind is not (Kind.PRE_VOTED if self.role is Role.PRE_CANDIDATE else Kind.VOTED):
            return
        self.votes.setdefault(message.sender, not message.is_refused)
        outcome = self.members.outcome(self.votes)
        if outcome is Outcome.LOST:
            self._follow(self.term, NOBODY)
        elif outcome is Outcome.WON and self.role is Role.PRE_CANDIDATE:
            self._campaign(Role.CANDIDATE)
        elif outcome is Outcome.WON:
            self._lead()

    def _check_quorum(self) -> None:
        """Step down unless a majority has responded recently, since the other members may have elected another leader."""
        active = {id: self.progress[id].is_active for id in self.members.all_voters if id in self.progress}
        if self.members.outcome(active) is not Outcome.WON:
            self._follow(self.term, NOBODY)
        for member, peer in self.progress.items():
            if member != self.id:
                peer.is_active = False

    def _on_transfer(self, message: Message) -> None:
        to, peer = message.sender, self.progress.get(message.sender)
        if peer is None or to in self.members.learners or to == self.successor:
            return
        self.successor = NOBODY
        if to == self.id:
            return
        self._since_leader = 0  # Restart the timer that cancels the transfer after an election timeout.
        self.successor = to
        if peer.match == self.log.last:
            self._send(Kind.CAMPAIGN_NOW, to)
        else:
            self._send_append(to)

    def _on_campaign_now(self, message: Message) -> None:
        self._campaign(Role.CANDIDATE, TRANSFER)

    # Followers ------------------------------------------------------------------------------------------------------

    def _pass_on(self, message: Message) -> None:
        """Forward a request to the leader."""
        is_proposal = message.kind is Kind.PROPOSE
        if self.leader == NOBODY or (is_proposal and not self.options.forwards_proposals):
            if is_proposal:
                raise NotProposed(
                    "the request cannot be forwarded to a leader", hint="try again, or ask the leader itself"
                )
            return
        term = self.term if message.kind is Kind.TRANSFER else 0
        self._post(msgspec.structs.replace(message, to=self.leader, term=term))

    def _refuse_proposal(self, message: Message) -> None:
        raise NotProposed("the group has no leader yet")

    def _hear_leader(self, message: Message) -> None:
        if self.role is not Role.FOLLOWER:
            self._follow(message.term, message.sender)
        self._since_leader, self.leader = 0, message.sender
        if message.kind is Kind.APPEND:
            self._take(message)
        elif message.kind is Kind.SNAPSHOT:
            if message.snapshot is not None and self._restore(message.snapshot):
                self._send(Kind.APPENDED, message.sender, index=self.log.last)
            else:
                self._send(Kind.APPENDED, message.sender, index=self.log.committed)
        else:
            self.log.commit(message.commit)
            self._send(Kind.HEARTBEAT_HEARD, message.sender, context=message.context)

    def _take(self, message: Message) -> None:
        if message.index < self.log.committed:
            self._send(Kind.APPENDED, message.sender, index=self.log.committed)
            return
        last = self.log.take(message.index, message.log_term, message.entries, message.commit)
        if last is not None:
            self._send(Kind.APPENDED, message.sender, index=last)
            return
        hint, term = self.log.may_agree(min(message.index, self.log.last), message.log_term)
        self._send(
            Kind.APPENDED, message.sender, index=message.index, is_refused=True, hint=hint, log_term=term
        )

    def _restore(self, snapshot: Snapshot) -> bool:
        """Restart the log from a snapshot.

        Returns False if the log already covers the snapshot or the snapshot omits this member.
        """
        members = Members.of(snapshot.members)
        if snapshot.index <= self.log.committed or self.id not in members.everybody:
            return False
        if self.log.has(snapshot.index, snapshot.term):
            self.log.commit(snapshot.index)
            return False
        self.log.restore(snapshot)
        self.progress = {}
        self._set_members(members)
        return True

    def _on_read_at(self, message: Message) -> None:
        self._found_reads.append((message.index, message.entries[0].data))

    # Leaders --------------------------------------------------------------------------------------------------------

    def _propose(self, entry: Entry) -> None:
        self._step(Message(kind=Kind.PROPOSE, sender=self.id, entries=(entry,)))

    def _on_propose(self, message: Message) -> None:
        if self.id not in self.progress or self.successor != NOBODY:
            raise NotProposed("this member is handing over leadership, or was removed")
        entries = list(message.entries)
        for place, entry in enumerate(entries):
            if entry.kind is EntryKind.MEMBERS:
                if self.options.checks_changes and not self._may_change(decode_change(entry.data)):
                    # Replace the refused membership change with an empty entry, so that later entries keep their indexes.
                    entries[place] = Entry()
                else:
                    self._change_at = self.log.last + place + 1
        if not self._append(entries):
            raise NotProposed("too many entries are waiting for a majority", hint="try again in a moment")
        self._send_appends()

    def _may_change(self, change: MembersChange) -> bool:
        """Return whether a membership change may start. The previous change must have been applied first."""
        return self._change_at <= self.log.applied and bool(self.members.outgoing) == (not change.steps)

    def _append(self, entries: list[Entry]) -> bool:
        size = _payload_bytes(entries)
        if size and self._uncommitted_bytes and self._uncommitted_bytes + size > self._uncommitted_max:
            return False
        self._uncommitted_bytes += size
        first = self.log.last + 1
        self.log.append(
            [
                msgspec.structs.replace(entry, term=self.term, index=first + place)
                for place, entry in enumerate(entries)
            ]
        )
        # The leader's own copy counts toward the majority only once it is written.
        self._send(Kind.APPENDED, self.id, index=self.log.last)
        return True

    @property
    def _uncommitted_max(self) -> int:
        return self.options.uncommitted_bytes_max or NO_LIMIT

    def _send_appends(self) -> None:
        for member in sorted(self.progress):
            if member != self.id:
                self._send_append(member)

    def _send_append(self, to: int, *, also_empty: bool = True) -> bool:
        """Send a follower its next entries, or a snapshot if they were compacted. Returns False if nothing was sent."""
        peer = self.progress[to]
        if peer.is_paused:
            return False
        before = peer.next - 1
        try:
            term = self.log.term(before)
            # An empty append detects whether the appends in flight were lost.
            is_full = peer.flow is Flow.REPLICATE and peer.is_full
            entries = (
                () if is_full else tuple(self.log.entries(peer.next, None, self.options.append_bytes_max))
            )
        except Compacted:
            return self._send_snapshot(to, peer)
        if not entries and not also_empty:
            return False
        commit = self.log.committed
        self._send(Kind.APPEND, to, index=before, log_term=term, entries=entries, commit=commit)
        peer.append_sent(len(entries), _payload_bytes(entries))
        peer.sent_commit = commit
        return True

    def _send_snapshot(self, to: int, known: Progress) -> bool:
        snapshot = self.log.newest_snapshot() if known.is_active else None
        if snapshot is None:
            return False
        known.send_snapshot(snapshot.index)
        self._send(Kind.SNAPSHOT, to, snapshot=snapshot)
        return True

    def _send_heartbeats(self) -> None:
        context = self._reads.context()
        for member in sorted(self.progress):
            if member != self.id:
                peer = self.progress[member]
                commit = min(peer.match, self.log.committed)
                self._send(Kind.HEARTBEAT, member, commit=commit, context=context)
                peer.sent_commit = commit

    def _commit(self) -> bool:
        """Commit the entries that a majority has written. Entries of earlier terms commit only with an entry of this term."""
        index = self.members.agreed({id: peer.match for id, peer in self.progress.items()})
        if index <= self.log.committed or not self.log.has(index, self.term):
            return False
        self.log.commit(index)
        return True

    def _on_appended(self, message: Message) -> None:
        peer = self.progress.get(message.sender)
        if peer is None:
            return
        peer.is_active = True
        if message.is_refused:
            hint = message.hint
            if message.log_term:
                hint, _ = self.log.may_agree(hint, message.log_term)
            if peer.retreat(message.index, hint):
                if peer.flow is Flow.REPLICATE:
                    peer.probe()
                self._send_append(message.sender)
            return
        is_news = peer.advance(message.index)
        if not is_news and not (peer.match == message.index and peer.flow is Flow.PROBE):
            return
        if peer.flow is Flow.PROBE:
            peer.replicate()
        elif peer.flow is Flow.SNAPSHOT and peer.match + 1 >= self.log.first:
            peer.probe()
            peer.replicate()
        elif peer.flow is Flow.REPLICATE:
            peer.answered(message.index)
        self._follow_up(message.sender, peer)

    def _follow_up(self, member: int, known: Progress) -> None:
        """After an acknowledgement, advance the commit index and send any further entries."""
        if self._commit():
            early, self._early_reads = self._early_reads, []
            for read in early:
                self._begin_read(read)
            self._send_appends()
        elif member != self.id and known.learns_by(self.log.committed):
            self._send_append(member)
        if member == self.id:
            return
        while self._send_append(member, also_empty=False):
            pass
        if member == self.successor and known.match == self.log.last:
            self._send(Kind.CAMPAIGN_NOW, member)

    def _on_heartbeat_heard(self, message: Message) -> None:
        peer = self.progress.get(message.sender)
        if peer is None:
            return
        peer.is_active, peer.is_waiting = True, False
        if peer.match < self.log.last or peer.flow is Flow.PROBE:
            self._send_append(message.sender)
        if message.context and not self.options.reads_by_lease:
            self._reads.heard(message.sender, message.context)
            for index, read in self._reads.confirmed(self.members):
                self._answer_read(read, index)

    # Reads ----------------------------------------------------------------------------------------------------------

    def _on_read(self, message: Message) -> None:
        if self.members.all_voters == {self.id}:
            self._answer_read(message, self.log.committed)
        # Defer the read until this leader has committed an entry in its term; its commit index may be stale before that.
        elif not self.log.has(self.log.committed, self.term):
            self._early_reads.append(message)
        else:
            self._begin_read(message)

    def _begin_read(self, message: Message) -> None:
        """Start a read, which is answered once a majority confirms that this member still leads."""
        if self.options.reads_by_lease:
            self._answer_read(message, self.log.committed)
            return
        self._reads.add(self.log.committed, message)
        self._reads.heard(self.id, self._reads.context())
        self._send_heartbeats()

    def _answer_read(self, read: Message, index: int) -> None:
        if read.sender in (NOBODY, self.id):
            self._found_reads.append((index, read.entries[0].data))
        else:
            self._send(Kind.READ_AT, read.sender, index=index, entries=read.entries)

    # Members --------------------------------------------------------------------------------------------------------

    def _set_members(self, members: Members) -> None:
        self.members = members
        previous, self.progress = self.progress, {}
        for member in members.everybody:
            if member not in previous:
                previous[member] = self._new_progress(max(self.log.last, 1))
                # Count a new member as responsive: it had no time to reply.
                previous[member].is_active = True
            self.progress[member] = previous[member]
        if self.role is not Role.LEADER:
            return
        if self.id not in members.all_voters:
            if self.options.leaves_when_removed:
                self._follow(self.term, NOBODY)
            return
        if self._commit():
            self._send_appends()
        else:
            for member in sorted(self.progress):
                if member != self.id:
                    self._send_append(member, also_empty=False)
        if self.successor not in members.all_voters:
            self.successor = NOBODY


class _Reads:
    """The numbered read requests that wait until a majority confirms this member as leader.

    Each heartbeat carries the number of the newest read. A response to that heartbeat confirms all reads up to that number.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[int, Message]] = []
        self._done = 0
        self._heard: dict[int, int] = {}

    def add(self, index: int, message: Message) -> None:
        self._waiting.append((index, message))

    def context(self) -> bytes:
        return (self._done + len(self._waiting)).to_bytes(8, "little") if self._waiting else b""

    def heard(self, member: int, context: bytes) -> None:
        self._heard[member] = max(self._heard.get(member, 0), int.from_bytes(context, "little"))

    def confirmed(self, members: Members) -> list[tuple[int, Message]]:
        count = max(0, members.agreed(self._heard) - self._done)
        reads, self._waiting = self._waiting[:count], self._waiting[count:]
        self._done += count
        return reads


def _payload_bytes(entries: tuple[Entry, ...] | list[Entry]) -> int:
    return sum(len(entry.data) for entry in entries)


Handler = Callable[[Raft, Message], None]

_COMMON: Mapping[Kind, Handler] = {
    Kind.VOTE: Raft._on_vote,
    Kind.PRE_VOTE: Raft._on_vote,
    Kind.WRITTEN: Raft._on_written,
    Kind.APPLIED: Raft._on_applied,
}
_LED: Mapping[Kind, Handler] = dict.fromkeys(FROM_LEADER, Raft._hear_leader)
_CAMPAIGNING: Mapping[Kind, Handler] = {
    **_LED,
    Kind.VOTED: Raft._on_voted,
    Kind.PRE_VOTED: Raft._on_voted,
    Kind.PROPOSE: Raft._refuse_proposal,
}
_BY_ROLE: Mapping[Role, Mapping[Kind, Handler]] = {
    Role.FOLLOWER: {
        **_LED,
        Kind.PROPOSE: Raft._pass_on,
        Kind.TRANSFER: Raft._pass_on,
        Kind.READ: Raft._pass_on,
        Kind.READ_AT: Raft._on_read_at,
        Kind.CAMPAIGN_NOW: Raft._on_campaign_now,
    },
    Role.PRE_CANDIDATE: _CAMPAIGNING,
    Role.CANDIDATE: _CAMPAIGNING,
    Role.LEADER: {
        Kind.PROPOSE: Raft._on_propose,
        Kind.APPENDED: Raft._on_appended,
        Kind.HEARTBEAT_HEARD: Raft._on_heartbeat_heard,
        Kind.TRANSFER: Raft._on_transfer,
        Kind.READ: Raft._on_read,
    },
}
