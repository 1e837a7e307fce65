"""One replica of PBFT, without clock, I/O or randomness.

    replica = Replica(signer, log, journal.append)
    replica.step(message); replica.tick(); replica.vote(number, vote)
    messages = replica.take_outbox(); await journal.durable(); send(messages)       in this order

    request ─► pre-prepare of the primary ─► 2f prepares ─► 2f + 1 commits ─► executed in order ─► checkpoint
       └─ not executed in time ─► view-change ─► 2f + 1 of them ─► new-view of the next primary

Guarantees, as long as at most f of the 3f + 1 replicas are faulty
  - Honest replicas execute the same requests in the same order, whatever the network does and however often they restart.
  - If an honest replica has received a request, the request is executed once network delays stay below the timeout.
  - If a member contradicts itself within the current view and water marks, a replica keeps both received messages as proof.

A replica that has lost its journal may contradict itself, and counts as faulty.

Source: Castro and Liskov, "Practical Byzantine Fault Tolerance" (OSDI 1999), section 4. Choices of this implementation:
  - Every message is signed, and a pre-prepare has one request.
  - Messages may be lost. Each replica sends its status, and the others resend what it lacks. A replica can thus drop messages
    from other views or outside the water marks. This bounds the memory that a dishonest member can fill.
  - 2f + 1 commits are accepted in any view. If one replica changes views alone, it still executes what the others commit.
  - The timer tracks the oldest pending request, so a primary cannot hold back one member's vote by serving the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ...errors import NotFound, UsageError
from ...runtime.journal.records import Record
from .agenda import Question, Vote
from .log import WINDOW, Entry, Log
from .members import CLERK
from .messages import (
    BODY_BYTES_MAX,
    PHASES,
    REQUESTS,
    Certificate,
    Kind,
    Message,
    NewView,
    Signer,
    Stable,
    Status,
    ViewChange,
    decode,
    digest_of,
    encode,
    require,
)
from .proofs import Equivocation, Outcome

TIMEOUT_TICKS = 8  # The view-change timeout. It doubles with each view that executes no pending request.
DOUBLINGS_MAX = 5  # Caps the timeout, so that a council recovers quickly after a long outage.
# The status interval of an idle replica. A waiting replica broadcasts its status at every tick.
IDLE_STATUS_TICKS = 10


class Replica:
    def __init__(self, signer: Signer, log: Log, append: Callable[[tuple[int, bytes]], None]) -> None:
        """`append` writes a record to the journal of `log`. If it raises, a later `step` or `tick` retries the protocol step."""
        self.name, self.council, self.log = signer.name, signer.council, log
        self._sign = signer.message
        self._append = append
        self._outbox: list[tuple[str, Message]] = []
        # The first message seen per (kind, sender, view, sequence number), including this replica's own.
        self._heard: dict[tuple[Kind, str, int, int], Message] = {}
        self._changes: dict[str, Message] = {}  # The latest valid view-change of each member.
        self._answered: set[str] = set()  # Members whose status was answered in this tick.
        self._ticks = self._waited_ticks = self._doublings = 0
        if log.view_change is not None:
            self._changes[self.name] = log.view_change
        for message in (*log.accepted.values(), *log.pending):
            self._remember(message)

    def step(self, message: Message) -> None:
        """Handle a message from any sender. Raises `NotProven` if no honest sender could have produced it."""
        if message.kind in (Kind.PREPARE, Kind.COMMIT) and self._heard.get(message.slot) == message:
            return
        self._check(message, message.kind)
        match message.kind:
            case Kind.ASK | Kind.VOTE | Kind.CLOSE:
                self._on_request(message)
            case Kind.PRE_PREPARE:
                self._on_pre_prepare(message)
            case Kind.VIEW_CHANGE:
                self._on_view_change(message)
            case Kind.NEW_VIEW:
                self._on_new_view(message)
            case Kind.STATUS:
                self._on_status(message)
            case Kind.COMMITTED:
                self._on_committed(decode(message.body, Certificate))
            case Kind.STABLE:
                stable = decode(message.body, Stable)
                self._check_stable(stable)
                self._adopt(stable)
        self._advance()

    def tick(self) -> None:
        log = self.log
        self._answered.clear()
        self._heard = {slot: message for slot, message in self._heard.items() if self._is_current(message)}
        # During a view change, the timer runs only once a quorum has asked for the change. A lone replica therefore waits for
        # the others, instead of moving through ever higher views.
        left = sum(change.view >= log.view for change in self._changes.values())
        is_timed = bool(log.pending) if log.is_active else left >= self.council.quorum
        self._waited_ticks = self._waited_ticks + 1 if is_timed else 0
        if self._waited_ticks > TIMEOUT_TICKS << self._doublings:
            self._change_view(log.view + 1)
        self._advance()
        is_behind = log.executed < max([log.stable.sequence, *log.accepted])
        if is_timed or is_behind or log.pending or self._ticks % IDLE_STATUS_TICKS == 0:
            status = Status(log.stable.sequence, log.is_active)
            self._broadcast(self._sign(Kind.STATUS, log.view, log.executed, encode(status)))
        if log.pending:
            self._broadcast(log.pending[0])
        self._ticks += 1

    def vote(self, number: int, vote: Vote) -> bool:
        """Sign the member's one vote on a question. Returns False for a repeat. Raises `NotFound`, `UsageError`."""
        item = self.log.agenda.items.get(number)
        hint = f"see `aip council show {self.council.name}`"
        if item is None:
            raise NotFound(f"{self.council.name} has no question {number}", hint=hint)
        waiting = (
            request for request in self.log.pending if request.slot == (Kind.VOTE, self.name, 0, number)
        )
        earlier = next((decode(request.body, Vote) for request in waiting), item.votes.get(self.name))
        if earlier is not None:
            if earlier.approve != vote.approve:
                raise UsageError(
                    f"{self.name} has already voted differently on question {number}, and a vote is final",
                    hint=hint,
                )
            return False
        item.check_open()
        body = encode(vote)
        if (excess := len(body) - BODY_BYTES_MAX[Kind.VOTE]) > 0:
            raise UsageError(f"the vote is {excess} bytes too long", hint="shorten the comment")
        request = self._sign(Kind.VOTE, 0, number, body)
        self._write(Entry.REQUEST, request)
        self._broadcast(request)
        self._advance()
        return True

    def sign_decision(self, number: int) -> bytes:
        """Return this replica's signature on the outcome of a question, or empty bytes if it has no decision yet."""
        item = self.log.agenda.items.get(number)
        if item is None or not item.decision:
            return b""
        return self._sign(Kind.DECISION, 0, number, digest=Outcome.of(item).digest).signature

    def unreported(self) -> list[Equivocation]:
        return [proof for charge, proof in self.log.equivocations.items() if charge not in self.log.reported]

    def mark_reported(self, proof: Equivocation) -> None:
        self._write(Entry.REPORTED, proof.charge)

    def take_outbox(self) -> list[tuple[str, Message]]:
        """Drain the outbox of (recipient, message) pairs. Send them only after all records written so far are durable."""
        outbox, self._outbox = self._outbox, []
        return outbox

    def _write(self, entry: Entry, value: object) -> None:
        payload, oldest = encode(value), self.log.pending[:1]
        self._append((entry, payload))
        self.log.apply(Record(0, 0, entry, payload))
        if self.log.is_active and oldest and oldest != self.log.pending[:1]:
            self._waited_ticks = self._doublings = 0

    def _broadcast(self, message: Message) -> None:
        self._outbox += [(member, message) for member in self.council.projects if member != self.name]

    # Validation of received messages

    def _check(self, message: Message, kind: Kind) -> None:
        """Validate a received message, standalone or nested in another, and remember it."""
        require(message.kind is kind, f"got a {message.kind} in place of a {kind}")
        require(
            message.has_its_body() and message.is_signed(self.council),
            f"a forged {kind}: its body or signature is invalid",
        )
        require(
            (message.sender == CLERK) == (kind in (Kind.ASK, Kind.CLOSE)),
            f"the {kind} message has the wrong sender",
        )
        is_primary = message.sender == self.council.primary(message.view)
        require(
            is_primary or kind not in (Kind.PRE_PREPARE, Kind.NEW_VIEW), f"a {kind} of a backup is invalid"
        )
        require(not is_primary or kind is not Kind.PREPARE, "a prepare of the primary is invalid")
        require(
            not message.view or kind not in (*REQUESTS, Kind.CHECKPOINT), f"the view of a {kind} must be 0"
        )
        require(
            not message.sequence or kind not in (Kind.VIEW_CHANGE, Kind.NEW_VIEW),
            f"a {kind} must be unnumbered",
        )
        self._remember(message)
        if kind is Kind.ASK:
            decode(message.body, Question)
        elif kind is Kind.VOTE:
            decode(message.body, Vote)
        elif kind is Kind.PRE_PREPARE and message.body:
            request = decode(message.body, Message)
            require(request.kind in REQUESTS, "the pre-prepare contains no request")
            self._check(request, request.kind)

    def _check_quorum(self, messages: Sequence[Message], kind: Kind) -> None:
        senders = {message.sender for message in messages}
        require(len(messages) == len(senders) >= self._needed(kind), f"no quorum of {kind} messages")
        for message in messages:
            self._check(message, kind)

    def _check_matching(self, messages: Sequence[Message], kind: Kind, like: Message) -> None:
        self._check_quorum(messages, kind)
        claims = {(message.view, message.sequence, message.digest) for message in (like, *messages)}
        require(len(claims) == 1, f"the {kind} messages do not match")

    def _check_certificate(self, certificate: Certificate, kind: Kind) -> None:
        self._check(certificate.proposal, Kind.PRE_PREPARE)
        self._check_matching(certificate.matching, kind, certificate.proposal)

    def _check_stable(self, stable: Stable) -> None:
        if stable.matching:
            first = stable.matching[0]
            self._check_matching(stable.matching, Kind.CHECKPOINT, first)
            require(
                not stable.state or digest_of(stable.state) == first.digest,
                "the state does not match its checkpoint",
            )

    def _check_view_change(self, message: Message) -> None:
        change = decode(message.body, ViewChange)
        self._check_stable(change.stable)
        for certificate in change.prepared:
            proposal = certificate.proposal
            fits = proposal.view < message.view and 0 < proposal.sequence - change.stable.sequence <= WINDOW
            require(fits, "a certificate is outside the view-change's window")
            self._check_certificate(certificate, Kind.PREPARE)

    def _needed(self, kind: Kind) -> int:
        """Return how many matching messages of `kind` make a quorum.

        Prepares need one fewer, because the primary's pre-prepare counts as its prepare.
        """
        return self.council.quorum - (kind is Kind.PREPARE)

    def _is_current(self, message: Message) -> bool:
        log = self.log
        if message.kind in PHASES:
            return message.view == log.view and log.is_in_window(message.sequence)
        if message.kind is Kind.CHECKPOINT:
            return log.is_in_window(message.sequence)
        if message.kind is Kind.VOTE:
            return message.sequence in log.agenda.items
        return message.kind in (Kind.VIEW_CHANGE, Kind.NEW_VIEW) and 0 <= message.view - log.view <= 1

    def _remember(self, message: Message) -> None:
        if not self._is_current(message):
            return
        first = self._heard.setdefault(message.slot, message)
        if first.digest != message.digest:
            proof = Equivocation.of(self.council, first, message)
            if proof.charge not in self.log.equivocations:
                self._write(Entry.EQUIVOCATION, proof)

    # The normal case, and checkpoints

    def _on_request(self, request: Message) -> None:
        if self.log.agenda.is_changed_by(request) and all(
            pending.slot != request.slot for pending in self.log.pending
        ):
            self._write(Entry.REQUEST, request)

    def _on_pre_prepare(self, proposal: Message) -> None:
        if self.log.is_active and self._is_current(proposal) and proposal.sequence not in self.log.accepted:
            self._write(Entry.ACCEPTED, proposal)

    def _advance(self) -> None:
        """Take every protocol step that the log and the messages received so far allow."""
        log = self.log
        for proposal in list(log.accepted.values()):
            self._agree(proposal)
        for sequence, state in list(log.checkpoints.items()):
            if log.is_in_window(sequence):
                checkpoint = self._heard.get((Kind.CHECKPOINT, self.name, 0, sequence))
                checkpoint = checkpoint or self._say(Kind.CHECKPOINT, 0, sequence, digest_of(state))
                if matching := self._quorum_for(Kind.CHECKPOINT, checkpoint):
                    self._adopt(Stable(matching))
        if self.council.primary(log.view) == self.name:
            if not log.is_active:
                self._begin_view()
            if log.is_active:
                self._propose()

    def _propose(self) -> None:
        log = self.log
        proposed = {item.body for item in log.accepted.values() if item.sequence > log.executed}
        for body in map(encode, log.pending):
            sequence = max([log.stable.sequence, *log.accepted]) + 1
            if body not in proposed and log.is_in_window(sequence):
                proposal = self._sign(Kind.PRE_PREPARE, log.view, sequence, body)
                self._write(Entry.ACCEPTED, proposal)
                self._broadcast(proposal)

    def _agree(self, proposal: Message) -> None:
        view, sequence = proposal.view, proposal.sequence
        if proposal.sender != self.name:
            self._say(Kind.PREPARE, view, sequence, proposal.digest)
        prepared = self.log.prepared.get(sequence)
        if prepared is None or prepared.proposal.view < view:
            if not (prepares := self._quorum_for(Kind.PREPARE, proposal)):
                return
            self._write(Entry.PREPARED, Certificate(proposal, prepares))
        self._say(Kind.COMMIT, view, sequence, proposal.digest)
        if sequence not in self.log.committed and (commits := self._quorum_for(Kind.COMMIT, proposal)):
            self._write(Entry.COMMITTED, Certificate(proposal, commits))

    def _say(self, kind: Kind, view: int, sequence: int, digest: str) -> Message:
        """Sign and broadcast a message, unless this replica has already sent it."""
        slot = (kind, self.name, view, sequence)
        if slot not in self._heard:
            self._heard[slot] = self._sign(kind, view, sequence, digest=digest)
            self._broadcast(self._heard[slot])
        return self._heard[slot]

    def _quorum_for(self, kind: Kind, like: Message) -> tuple[Message, ...]:
        """Return the received messages of `kind` that match `like`, or an empty tuple if they are not a quorum."""
        heard = (
            self._heard.get((kind, member, like.view, like.sequence)) for member in self.council.projects
        )
        matching = tuple(
            message for message in heard if message is not None and message.digest == like.digest
        )
        return matching if len(matching) >= self._needed(kind) else ()

    def _adopt(self, stable: Stable) -> None:
        low = self.log.stable.sequence
        if stable.sequence > low or (stable.state and self.log.executed < low == stable.sequence):
            self._write(Entry.STABLE, stable)

    # View changes

    def _change_view(self, view: int) -> None:
        change = ViewChange(self.log.stable, tuple(self.log.prepared.values()))
        message = self._sign(Kind.VIEW_CHANGE, view, 0, encode(change))
        self._write(Entry.VIEW_CHANGE, message)
        self._changes[self.name] = message
        self._waited_ticks, self._doublings = 0, min(self._doublings + 1, DOUBLINGS_MAX)
        self._broadcast(message)

    def _on_view_change(self, message: Message) -> None:
        latest = self._changes.get(message.sender)
        if latest is None or latest.view < message.view:
            self._check_view_change(message)
            self._changes[message.sender] = message
        ahead = sorted(
            (change.view for change in self._changes.values() if change.view > self.log.view), reverse=True
        )
        if len(ahead) > self.council.faulty_max:  # At least one of these members is honest.
            self._change_view(ahead[self.council.faulty_max])

    def _begin_view(self) -> None:
        view = self.log.view
        changes = tuple(change for change in self._changes.values() if change.view == view)
        if len(changes) >= self.council.quorum:
            stable, bodies = carried_over(changes)
            proposals = tuple(self._sign(Kind.PRE_PREPARE, view, *pair) for pair in bodies)
            message = self._sign(Kind.NEW_VIEW, view, 0, encode(NewView(changes, proposals)))
            self._enter_view(message, stable)
            self._broadcast(message)

    def _on_new_view(self, message: Message) -> None:
        if message.view < self.log.view or (message.view == self.log.view and self.log.is_active):
            return
        new = decode(message.body, NewView)
        require(
            all(part.view == message.view for part in (*new.changes, *new.proposals)),
            "the new-view has parts of another view",
        )
        self._check_quorum(new.changes, Kind.VIEW_CHANGE)
        for change in new.changes:
            self._check_view_change(change)
        stable, bodies = carried_over(new.changes)
        follows = [(item.sequence, item.body) for item in new.proposals] == bodies
        require(follows, "the new-view does not follow from its view-changes")
        for proposal in new.proposals:
            self._check(proposal, Kind.PRE_PREPARE)
        self._enter_view(message, stable)

    def _enter_view(self, message: Message, stable: Stable) -> None:
        # Adopt the checkpoint first, so that the new primary reuses no lower sequence number.
        self._adopt(stable)
        self._write(Entry.NEW_VIEW, message)
        self._waited_ticks = 0

    # Catching up

    def _on_status(self, message: Message) -> None:
        if message.sender != self.name and message.sender not in self._answered:
            self._answered.add(message.sender)
            lacking = self._lacking(message.view, message.sequence, decode(message.body, Status))
            self._outbox += [(message.sender, missed) for missed in lacking]

    def _lacking(self, view: int, executed: int, status: Status) -> Iterator[Message]:
        """Yield the messages that a replica with this status may have missed."""
        log, low = self.log, self.log.stable.sequence
        state = log.checkpoints.get(low, b"") if executed < low else b""
        if state or status.stable < low:
            yield self._sign(Kind.STABLE, 0, 0, encode(Stable(log.stable.matching, state)))
        for sequence, certificate in log.committed.items():
            if sequence > executed:
                yield self._sign(Kind.COMMITTED, 0, 0, encode(certificate))
        if (view, status.is_active) <= (log.view, False) and (latest := log.view_change or log.new_view):
            yield latest
        slots = [(Kind.CHECKPOINT, self.name, 0, at) for at in log.checkpoints if at > status.stable]
        for sequence, proposal in log.accepted.items():
            if view == log.view and sequence > executed and sequence not in log.committed:
                yield proposal
                slots += [(kind, self.name, view, sequence) for kind in (Kind.PREPARE, Kind.COMMIT)]
        yield from (self._heard[slot] for slot in slots if slot in self._heard)

    def _on_committed(self, certificate: Certificate) -> None:
        self._check_certificate(certificate, Kind.COMMIT)
        sequence = certificate.proposal.sequence
        if self.log.is_in_window(sequence) and sequence not in self.log.committed:
            self._write(Entry.COMMITTED, certificate)


def carried_over(messages: Sequence[Message]) -> tuple[Stable, list[tuple[int, bytes]]]:
    """Compute the start of a new view from the view-change `messages`.

    Return the latest stable checkpoint, and the (sequence number, request) pairs to propose after it. If several requests were
    prepared for one number, the request from the highest view wins. If none was, the number gets the null request.
    """
    changes = [decode(message.body, ViewChange) for message in messages]
    stable = max((item.stable for item in changes), key=lambda item: item.sequence)
    proposals = sorted(
        (item.proposal for change in changes for item in change.prepared), key=lambda item: item.view
    )
    bodies = {proposal.sequence: proposal.body for proposal in proposals}
    return stable, [
        (at, bodies.get(at, b"")) for at in range(stable.sequence + 1, max(bodies, default=0) + 1)
    ]
