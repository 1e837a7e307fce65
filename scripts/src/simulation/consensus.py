"""A Raft group on a virtual clock, with faults drawn from a seed (`scripts/simulate consensus`).

Messages are lost, doubled, delayed and cut off; members crash and lose what was not synced; disks are slow; clocks run apart;
members come and go; logs are compacted. Held against after each event

    leader      at most one in a term
    applied     every member applies the same entries at the same places, from snapshots too
    read        the index of a read has all that was applied anywhere when it was asked for
    internal    the core raises no error
    live        after the faults, the group takes an entry, and all of its members apply it
"""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import msgspec

from aip.consensus.log import Compacted
from aip.consensus.members import MembersChange, Step, Transition, decode_change
from aip.consensus.messages import (
    DISK,
    STATE,
    Entry,
    EntryKind,
    HardState,
    Kind,
    MemberIds,
    Message,
    Snapshot,
)
from aip.consensus.raft import NoMember, NotProposed, Options, Raft, Ready, Role
from aip.errors import UsageError

from .invariants import Violation
from .simulate import Result

PLACES = 6  # Members that there may be; the group begins with three or five of them.
LAST_FAULT_AT = 400.0  # In ticks.
PATIENCE = 400.0  # For the group to work again without faults.
TAIL_EVENTS = 60
FIRST = 1  # The index of the snapshot with which all begin.


class Written(msgspec.Struct, frozen=True):
    """The content of a disk."""

    snapshot: Snapshot
    hard: HardState = HardState()
    base: int = 0  # The last compacted entry, and its term.
    base_term: int = 0
    log: tuple[Entry, ...] = ()


class MemoryDisk:
    """A disk in memory. What is written since the last `sync` is lost in a crash."""

    def __init__(self, members: MemberIds, index: int = 0, term: int = 0) -> None:
        self.now = self.safe = Written(Snapshot(index, term, members), base=index, base_term=term)

    @property
    def first(self) -> int:
        return self.now.base + 1

    @property
    def last(self) -> int:
        return self.now.base + len(self.now.log)

    def initial(self) -> tuple[HardState, MemberIds]:
        return self.now.hard, self.now.snapshot.members

    def term(self, index: int) -> int:
        if index < self.now.base:
            raise Compacted(f"entry {index} is no longer in the log")
        return self.now.base_term if index == self.now.base else self.now.log[index - self.first].term

    def entries(self, begin: int, end: int) -> Sequence[Entry]:
        if begin < self.first:
            raise Compacted(f"entry {begin} is no longer in the log")
        return self.now.log[begin - self.first : end - self.first]

    def snapshot(self) -> Snapshot | None:
        return self.now.snapshot

    def write(self, hard: HardState | None, entries: Sequence[Entry], snapshot: Snapshot | None) -> None:
        changes: dict[str, Any] = {} if hard is None else {"hard": hard}
        if snapshot is not None:
            changes |= {"snapshot": snapshot, "base": snapshot.index, "base_term": snapshot.term, "log": ()}
        if entries:
            changes["log"] = (*self.now.log[: entries[0].index - self.first], *entries)
        self.now = msgspec.structs.replace(self.now, **changes)

    def keep_snapshot(self, snapshot: Snapshot) -> None:
        """Have a newer snapshot for others. The log stays."""
        self.now = msgspec.structs.replace(self.now, snapshot=snapshot)

    def compact(self, index: int) -> None:
        """Drop the entries up to `index`."""
        left = self.now.log[index - self.now.base :]
        self.now = msgspec.structs.replace(self.now, base_term=self.term(index), base=index, log=left)

    def sync(self) -> None:
        self.safe = self.now

    def crash(self) -> None:
        self.now = self.safe


class Member:
    """A member with its disk and state. `raft` is None while it is down."""

    def __init__(self, id: int, group: Group, members: MemberIds, index: int) -> None:
        self.id = id
        self._group = group
        self.disk = MemoryDisk(members, index, 1 if index else 0)
        self.raft: Raft | None = None
        self.life = 0  # Counts restarts: what an earlier life has begun does not end in this one.
        self.pace = group.rng.uniform(0.8, 1.25)  # Its clock's.
        self.applied, self.state = 0, b""

    def start(self) -> None:
        """Start the member, if it is down."""
        if self.raft is not None:
            return
        self.life += 1
        snapshot = self.disk.now.snapshot
        self.applied, self.state = snapshot.index, snapshot.state
        self.raft = Raft(self.id, self.disk, self._group.rng, self._group.options, applied=snapshot.index)
        self._tick(self.life)

    def crash(self) -> None:
        self.raft = None
        self.disk.crash()

    def _tick(self, life: int) -> None:
        if self.raft is not None and self.life == life:
            self.act(lambda raft: raft.tick())
            self._group.after(self.pace, lambda: self._tick(life))

    def act(self, what: Callable[[Raft], None]) -> None:
        """Do something, and all that follows from it."""
        if self.raft is None:
            return
        with contextlib.suppress(NotProposed, NoMember):
            what(self.raft)
        while self.raft is not None and self.raft.has_ready:
            self._follow(self.raft, self.raft.ready())

    def _follow(self, raft: Raft, ready: Ready) -> None:
        group = self._group
        if ready.role is Role.LEADER:
            group.check_leader(raft.term, self.id)
        for index, context in ready.reads:
            group.check_read(index, context)
        if group.options.writes_later:
            for message in ready.messages:
                self._send(message)
            return
        if group.is_faulty and group.rng.random() < 0.002:
            group.crash(self)
            return
        self.disk.write(ready.hard_state, ready.entries, ready.snapshot)
        if ready.must_sync or ready.snapshot is not None:
            if group.is_faulty and group.rng.random() < 0.005:
                group.crash(self)  # Written, and not synced: nobody has heard of it.
                return
            self.disk.sync()
        for message in ready.messages:
            self._send(message)
        if ready.snapshot is not None:
            self._restore(ready.snapshot)
        self.apply(ready.committed)
        raft.advance()

    def _send(self, message: Message) -> None:
        life = self.life
        if message.to in (DISK, STATE):  # In order, since each takes the same time.
            delay = self._group.disk_ticks if message.to == DISK else 0.1
            self._group.after(delay, lambda: self._write(message, life))
        else:
            self._group.send(message)

    def _write(self, message: Message, life: int) -> None:
        if self.raft is None or self.life != life:
            return
        if message.to == STATE:
            self.apply(message.entries)
        else:
            hard = HardState(message.term, message.vote, message.commit)
            self.disk.write(None if hard == HardState() else hard, message.entries, message.snapshot)
            if message.answers:
                self.disk.sync()
            if message.snapshot is not None:
                self._restore(message.snapshot)
        for answer in message.answers:
            if answer.to == self.id:
                self.act(lambda raft, one=answer: raft.step(one))  # type: ignore[misc]
            else:
                self._group.send(answer)

    def _restore(self, snapshot: Snapshot) -> None:
        self.applied, self.state = snapshot.index, snapshot.state
        self._group.check_state(snapshot.index, snapshot.state)

    def apply(self, entries: Sequence[Entry]) -> None:
        assert self.raft is not None
        for entry in entries:
            self.applied = entry.index
            self.state = hashlib.sha256(self.state + entry.data).digest()[:8]
            members = self.disk.now.snapshot.members
            if entry.kind is EntryKind.MEMBERS:
                members = self.raft.apply_change(decode_change(entry.data)).ids
            self._group.check_applied(entry, self.state)
            self.disk.keep_snapshot(Snapshot(entry.index, entry.term, members, self.state))
        if entries:
            self.disk.sync()


class Group:
    def __init__(self, seed: int, tail: int | None = TAIL_EVENTS) -> None:
        self.rng = rng = random.Random(f"{seed} consensus")
        self.options = Options(
            election_ticks=10,
            pre_vote=rng.random() < 0.7,
            check_quorum=rng.random() < 0.7,
            writes_later=rng.random() < 0.4,
            append_bytes_max=rng.choice([64, 2**20]),
            applying_bytes_max=rng.choice([128, 2**24]),
            sent_max=rng.choice([2, 256]),
        )
        self.now = 0.0
        self.events = 0
        self.is_faulty = True
        self.disk_ticks = rng.choice([0.05, 0.5, 3.0])
        self._loss = rng.choice([0.0, 0.02, 0.15])
        self._waiting: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._cut: set[tuple[int, int]] = set()  # From whom to whom nothing gets through.
        self.violations: list[Violation] = []
        self.tail: deque[tuple[float, str]] = deque(maxlen=tail)
        self._digest = hashlib.sha256()
        self._leaders: dict[int, int] = {}
        self._entries: dict[int, Entry] = {}
        self._states: dict[int, bytes] = {}
        self.highest = FIRST  # Applied anywhere.
        self._asked: dict[bytes, int] = {}
        self.injected: Counter[str] = Counter()
        first = tuple(range(1, 1 + rng.choice([3, 3, 5])))
        self.members = {
            id: Member(
                id, self, MemberIds(first) if id in first else MemberIds(), FIRST if id in first else 0
            )
            for id in range(1, PLACES + 1)
        }
        for member in self.members.values():
            member.start()

    # Time and messages

    def after(self, ticks: float, what: Callable[[], None]) -> None:
        heapq.heappush(self._waiting, (self.now + ticks, next(self._numbers), what))

    def send(self, message: Message) -> None:
        if self.is_faulty and ((message.sender, message.to) in self._cut or self.rng.random() < self._loss):
            if message.kind is Kind.SNAPSHOT:
                self.after(5.0, lambda: self._snapshot_sent(message, is_there=False))
            return
        for _ in range(2 if self.is_faulty and self.rng.random() < 0.02 else 1):
            self.after(self.rng.expovariate(4.0), lambda: self._deliver(message))

    def _deliver(self, message: Message) -> None:
        member = self.members[message.to]
        if member.raft is None:
            return
        self.say(
            f"{message.kind.name} {message.sender} -> {message.to} term {message.term} index {message.index}"
        )
        member.act(lambda raft: raft.step(message))
        if message.kind is Kind.SNAPSHOT:
            self._snapshot_sent(message, is_there=True)

    def _snapshot_sent(self, message: Message, *, is_there: bool) -> None:
        self.members[message.sender].act(lambda raft: raft.snapshot_sent(message.to, is_there=is_there))

    def say(self, text: str) -> None:
        self.tail.append((self.now, text))
        self._digest.update(text.encode())

    # What must hold

    def violate(self, row: str, text: str) -> None:
        self.violations.append(Violation(row, text, self.now))

    def check_leader(self, term: int, member: int) -> None:
        self.say(f"{member} leads term {term}")
        if self._leaders.setdefault(term, member) != member:
            self.violate("leader", f"{member} and {self._leaders[term]} lead term {term}")

    def check_applied(self, entry: Entry, state: bytes) -> None:
        if self._entries.setdefault(entry.index, entry) != entry:
            self.violate("applied", f"two entries {entry.index}: {entry} and {self._entries[entry.index]}")
        self.check_state(entry.index, state)
        self.highest = max(self.highest, entry.index)

    def check_state(self, index: int, state: bytes) -> None:
        if self._states.setdefault(index, state) != state:
            self.violate("applied", f"two states at {index}")

    def check_read(self, index: int, context: bytes) -> None:
        if index < self._asked[context]:
            self.violate("read", f"a read saw {index}, and {self._asked[context]} was applied before")

    # What happens

    def crash(self, member: Member) -> None:
        self.injected["crash"] += 1
        self.say(f"{member.id} crashes")
        member.crash()
        self.after(self.rng.expovariate(0.05), member.start)

    def _client(self) -> None:
        """Somebody writes or reads, anywhere."""
        number = str(next(self._numbers)).encode()
        member = self.rng.choice(list(self.members.values()))
        if self.rng.random() < 0.3:
            self._asked[number] = self.highest
            member.act(lambda raft: raft.read(number))
        else:
            member.act(lambda raft: raft.propose(number))
        if self.is_faulty:
            self.after(self.rng.expovariate(0.5), self._client)

    def _fault(self) -> None:
        if not self.is_faulty:
            return
        rng, member = self.rng, self.rng.choice(list(self.members.values()))
        fault = rng.choice(
            ["crash", "cut", "heal", "heal", "change", "change", "transfer", "compact", "forget"]
        )
        self.injected[fault] += 1
        if fault == "crash" and member.raft is not None:
            self.crash(member)
        elif fault == "cut":
            some = {one for one in self.members if rng.random() < 0.5}
            pairs = {(one, other) for one in some for other in self.members if other not in some}
            self._cut = pairs if rng.random() < 0.3 else pairs | {(other, one) for one, other in pairs}
        elif fault == "heal":
            self._cut = set()
        elif fault == "change":
            self._change(member)
        elif fault == "transfer":
            member.act(lambda raft: raft.transfer(rng.choice(list(self.members))))
        elif fault == "forget":
            member.act(lambda raft: raft.forget_leader())
        elif fault == "compact" and member.raft is not None and member.applied > member.disk.first + 2:
            member.disk.compact(member.applied - rng.randrange(3))
            member.disk.sync()
        self.after(rng.expovariate(0.15), self._fault)

    def _change(self, member: Member) -> None:
        rng = self.rng
        steps = [
            (
                rng.choice([Step.ADD_VOTER, Step.ADD_VOTER, Step.REMOVE, Step.ADD_LEARNER]),
                rng.choice(list(self.members)),
            )
            for _ in range(rng.choice([1, 1, 2]))
        ]
        transition = rng.choice([Transition.AUTO, Transition.AUTO, Transition.TWO_STEPS])

        def propose(raft: Raft) -> None:
            change = MembersChange(tuple(steps), transition)
            try:
                left = raft.members.changed(change).voters
            except UsageError:
                return  # The application asks for what is possible.
            if len(left) >= 2:
                raft.propose_change(change)

        member.act(propose)

    def run(self) -> None:
        self.after(0.0, self._client)
        self.after(0.0, self._fault)
        try:
            self._until(lambda: self.now >= LAST_FAULT_AT)
            self._heal()
            self._until(lambda: self.now >= LAST_FAULT_AT + PATIENCE or self._works())
        except Exception as error:  # noqa: BLE001 - whatever the core raises, it should not
            self.violate("internal", f"{type(error).__name__}: {error}")
        if not self.violations and not self._works():
            self.violate("live", f"nobody leads, or not all follow, {PATIENCE:g} ticks after the last fault")

    def _heal(self) -> None:
        self.is_faulty, self._cut = False, set()
        for member in self.members.values():
            member.start()
        self._goal = self.highest + 1
        self._ask()

    def _ask(self) -> None:
        self._client()
        self.after(20.0, self._ask)

    def _until(self, is_over: Callable[[], bool]) -> None:
        while not is_over() and not self.violations:
            self.now, _, what = heapq.heappop(self._waiting)
            self.events += 1
            what()

    def _works(self) -> bool:
        """Whether there is a leader, and all of its group have applied an entry that came after the faults."""
        leaders = [one.raft for one in self.members.values() if one.raft and one.raft.role is Role.LEADER]
        newest = max(leaders, key=lambda raft: raft.term, default=None)
        return newest is not None and all(
            self.members[one].applied >= self._goal for one in newest.members.everybody
        )

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()[:16]


def simulate(seed: int, *, verbose: bool = False) -> Result:
    """One group from its seed to its end, or to its first violation."""
    group = Group(seed, None if verbose else TAIL_EVENTS)
    group.run()
    return Result(
        seed,
        "later" if group.options.writes_later else "at once",
        group.events,
        group.digest,
        group.violations,
        list(group.tail),
        injected=group.injected,
    )
