"""A council with lying replicas, on a network and disks with faults drawn from a seed (`scripts/simulate council`).

The seed chooses the attack, 4 or 7 members, and whether the first primary lies: `len(SCENARIOS)` seeds in a row have each
combination. A liar runs the real replica, and its attack rewrites what that sends. Twins are two replicas with one key, each of
which talks to its own part of the council. Faults of the network and power cuts end; the liars go on. Time is in ticks.

    agreement    honest replicas commit the same request under a number, and have the same agenda after it
    validity     the agenda has only questions of the clerk, and of an honest member only the vote that it gave
    honesty      an honest replica never contradicts itself, is never accused, and none of its messages is refused
    decision     f + 1 signatures exist for one outcome of a question only
    live         after the faults every question is decided and closed at every honest replica
"""

from __future__ import annotations

import hashlib
import heapq
import itertools
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from aip.consensus.council.agenda import Agenda, Question, Vote
from aip.consensus.council.log import WINDOW, Entry, Log
from aip.consensus.council.members import CLERK, SIZES, Council, Member
from aip.consensus.council.messages import (
    BINDING,
    Certificate,
    Kind,
    Message,
    NewView,
    NotProven,
    Signer,
    Stable,
    ViewChange,
    decode,
    digest_of,
    encode,
)
from aip.consensus.council.pbft import Replica
from aip.consensus.council.proofs import Decision, Outcome
from aip.errors import UsageError
from aip.runtime.journal.records import Record

from .invariants import Violation
from .simulate import Result

PROJECTS = ("acme", "globex", "initech", "umbrella", "hooli", "stark", "wayne")
QUESTIONS = 4
LAST_FAULT_AT = 50.0
PATIENCE = 1_500.0  # Several views at the longest timeout.
TAIL_EVENTS = 60


def signers_of(size: int) -> dict[str, Signer]:
    """The clerk and the members of a council whose keys follow from their names."""
    names = (CLERK, *PROJECTS[:size])
    keys = {one: Ed25519PrivateKey.from_private_bytes(hashlib.sha256(one.encode()).digest()) for one in names}
    clerk, *members = (Member(one, key.public_key().public_bytes_raw()) for one, key in keys.items())
    council = Council("trade", tuple(members), 2 * size // 3 + 1, clerk.key)
    return {one: Signer(council, one, cache(key.sign)) for one, key in keys.items()}


def question(number: int) -> Question:
    return Question("acme", f"r-{number}", "agree", 1, f"Buy lot {number}?")


# Attacks: the messages that a liar sends in place of one


def silence(liar: Node, message: Message) -> Iterator[Message]:
    yield from ()


def twins(liar: Node, message: Message) -> Iterator[Message]:
    yield message


def omission(liar: Node, message: Message) -> Iterator[Message]:
    if liar.rng.random() < 0.4:
        yield message


def equivocation(liar: Node, message: Message) -> Iterator[Message]:
    if message.sender != liar.name or liar.rng.random() < 0.5:
        yield message
    elif message.kind is Kind.VOTE:
        vote = decode(message.body, Vote)
        yield liar.reworded(message, encode(replace(vote, approve=not vote.approve)))
    else:
        yield liar.reworded(message, b"")


def forgery(liar: Node, message: Message) -> Iterator[Message]:
    """Requests in the names of others, alone and in pre-prepares."""
    asked = liar.replica.log.agenda.asked
    vote = liar.signer.message(Kind.VOTE, 0, asked, encode(Vote(True, "user:forged", "")))
    ask = liar.signer.message(Kind.ASK, 0, asked + 1, encode(question(-1)))
    victim = liar.rng.choice(liar.world.honest).name
    forged = liar.rng.choice([replace(vote, sender=victim), replace(ask, sender=CLERK), ask])
    yield liar.reworded(message, encode(forged)) if message.kind is Kind.PRE_PREPARE else forged


def replay(liar: Node, message: Message) -> Iterator[Message]:
    """Old messages of anybody, and old requests under new numbers."""
    old = liar.rng.choice(liar.received or [message])
    yield liar.reworded(message, encode(old)) if message.kind is Kind.PRE_PREPARE else message
    if message.kind is Kind.STATUS:
        yield old


def censorship(liar: Node, message: Message) -> Iterator[Message]:
    """Null requests in place of one member's votes."""
    is_request = message.kind is Kind.PRE_PREPARE and message.body
    is_unwanted = is_request and decode(message.body, Message).sender == liar.world.honest[0].name
    yield liar.reworded(message, b"") if is_unwanted else message


def leap(liar: Node, message: Message) -> Iterator[Message]:
    """Sequence numbers that leave gaps or the window, and views far ahead."""
    if message.kind is Kind.PRE_PREPARE:
        sequence = message.sequence + liar.rng.choice([2, WINDOW, 2**40])
        yield liar.signer.message(message.kind, message.view, sequence, message.body)
    else:
        view = message.view + liar.rng.choice([1, 2**40])
        yield liar.signer.message(Kind.VIEW_CHANGE, view, 0, encode(ViewChange(Stable(), ())))


def false_state(liar: Node, message: Message) -> Iterator[Message]:
    """Checkpoints, states and certificates of what never happened."""
    state = Agenda(asked=99).snapshot()
    if message.kind is Kind.CHECKPOINT:
        false = liar.signer.message(message.kind, 0, message.sequence, digest=digest_of(state))
        yield false
        yield liar.signer.message(Kind.STABLE, 0, 0, encode(Stable((false,) * len(PROJECTS), state)))
    elif message.kind is Kind.STABLE:
        yield liar.reworded(message, encode(replace(decode(message.body, Stable), state=state)))
    elif message.kind is Kind.COMMITTED:
        yield liar.reworded(message, encode(liar.emptied(decode(message.body, Certificate))))
    else:
        yield message


def false_view_change(liar: Node, message: Message) -> Iterator[Message]:
    """Certificates hidden or invented. Commits are held back, so that views change."""
    if message.kind is Kind.VIEW_CHANGE:
        change = decode(message.body, ViewChange)
        prepared = liar.rng.choice([(), tuple(map(liar.emptied, change.prepared))])
        yield liar.reworded(message, encode(replace(change, prepared=prepared)))
    elif message.kind is not Kind.COMMIT:
        yield message


def false_new_view(liar: Node, message: Message) -> Iterator[Message]:
    """New views that drop what was prepared, or that no quorum has asked for."""
    if message.kind is Kind.NEW_VIEW:
        new = decode(message.body, NewView)
        nulls = tuple(liar.reworded(one, b"") for one in new.proposals)
        yield liar.reworded(message, encode(replace(new, proposals=nulls)))
    elif message.kind is Kind.COMMIT:
        view = next(
            one for one in itertools.count(message.view + 1) if liar.world.council.primary(one) == liar.name
        )
        own = liar.signer.message(Kind.VIEW_CHANGE, view, 0, encode(ViewChange(Stable(), ())))
        yield liar.signer.message(Kind.NEW_VIEW, view, 0, encode(NewView((own,), ())))
    else:
        yield message


class Scenario(NamedTuple):
    attack: Callable[[Node, Message], Iterator[Message]]
    size: int
    role: str  # Of the first liar, in view 0. Further liars follow it as primaries.

    def __str__(self) -> str:
        return f"{self.attack.__name__} of a {self.role} among {self.size}"


ATTACKS = (
    twins,
    silence,
    omission,
    equivocation,
    forgery,
    replay,
    censorship,
    leap,
    false_state,
    false_view_change,
    false_new_view,
)
SCENARIOS = [Scenario(*one) for one in itertools.product(ATTACKS, SIZES, ("primary", "backup"))]


class Node:
    """A replica with its disk."""

    def __init__(self, world: World, signer: Signer, side: int, *, lies: bool) -> None:
        self.world, self.rng, self.signer, self.name = world, world.rng, signer, signer.name
        self.side, self.lies = side, lies
        self.received: list[Message] = []
        self.checked = 0  # The last executed number after which the agenda was checked.
        self._snapshot = Log(world.council).snapshot()
        self._records: list[Record] = []
        self._durable = 0
        self.restart()

    def restart(self) -> None:
        """Cut the power: the outbox is lost, and any end of the records that were not synced."""
        log = Log(self.world.council)
        log.restore(self._snapshot)
        for record in self._records[: self.rng.randint(self._durable, len(self._records))]:
            log.apply(record)
        self._snapshot, self._records, self._durable = log.snapshot(), [], 0
        self.replica = Replica(self.signer, log, lambda one: self._records.append(Record(0, 0, *one)))

    def flush(self) -> None:
        """Sync, then send; or lose the power before both."""
        world = self.world
        fresh = self._records[self._durable :]
        if fresh and world.now < LAST_FAULT_AT and self.rng.random() < 0.02:
            world.inject("power cut", self.name)
            self.restart()
            return
        self._durable = len(self._records)
        outbox = self.replica.take_outbox()
        if not self.lies:
            world.check(self, fresh, [message for _, message in outbox])
        for recipient, message in outbox:
            for sent in world.scenario.attack(self, message) if self.lies else (message,):
                world.send(self, recipient, sent)

    def reworded(self, message: Message, body: bytes) -> Message:
        return self.signer.message(message.kind, message.view, message.sequence, body)

    def emptied(self, certificate: Certificate) -> Certificate:
        return replace(certificate, proposal=self.reworded(certificate.proposal, b""))


class World:
    def __init__(self, seed: int, extra_liars: int, tail_events: int | None) -> None:
        self.rng = random.Random(seed)
        self.scenario = SCENARIOS[seed % len(SCENARIOS)]
        signers = signers_of(self.scenario.size)
        self._clerk = signers[CLERK]
        self.council = council = self._clerk.council
        liars = council.projects[self.scenario.role == "backup" :][: council.faulty_max + extra_liars]
        honest = [one for one in council.projects if one not in liars]
        self.honest = [Node(self, signers[one], at % 2, lies=False) for at, one in enumerate(honest)]
        sides = (0, 1) if self.scenario.attack is twins else (0,)
        self.nodes = self.honest + [
            Node(self, signers[one], side, lies=True) for one in liars for side in sides
        ]
        self.now, self.events = 0.0, 0
        self.violations: list[Violation] = []
        self.injected: Counter[str] = Counter()
        self.outcomes: Counter[str] = Counter()
        self.tail: deque[tuple[float, str]] = deque(maxlen=tail_events)
        self.digest = hashlib.sha256()
        self._waiting: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._fault, self._victim = "", self.honest[0]
        self._first: dict[tuple[object, ...], object] = {}

    def run(self) -> None:
        for node in self.nodes:
            self._after(self.rng.random(), partial(self._tick, node))
        self._change_fault()
        try:
            while not self.violations and not self._is_done():
                self.now, _, event = heapq.heappop(self._waiting)
                self.events += 1
                event()
                self._hold(self.now < LAST_FAULT_AT + PATIENCE, "live", "questions are left open")
            if not self.violations:
                self._check_decisions()
        except Exception as error:  # noqa: BLE001 - any exception of the core is a finding
            self._hold(False, "internal", f"{type(error).__name__}: {error}")

    def _is_done(self) -> bool:
        agendas = (node.replica.log.agenda for node in self.honest)
        return all(one.asked == QUESTIONS and not one.unclosed() for one in agendas)

    def _after(self, ticks: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._waiting, (self.now + ticks, next(self._order), event))

    def _note(self, text: str) -> None:
        self.tail.append((self.now, text))
        self.digest.update(text.encode())

    # Clerk and voters

    def _tick(self, node: Node) -> None:
        replica, agenda = node.replica, node.replica.log.agenda
        replica.tick()
        if agenda.asked < QUESTIONS and self.rng.random() < 0.3:
            replica.step(
                self._clerk.message(Kind.ASK, 0, agenda.asked + 1, encode(question(agenda.asked + 1)))
            )
        for item in agenda.unclosed():
            if item.decision and not node.lies:
                replica.step(self._clerk.message(Kind.CLOSE, 0, item.number))
            elif item.state == "open" and self.rng.random() < 0.3:
                with suppress(UsageError):  # The forged vote of a liar may have come back to it.
                    replica.vote(item.number, self._vote_of(node, item.number))
        node.flush()
        self._after(self.rng.uniform(0.9, 1.1), partial(self._tick, node))

    def _vote_of(self, node: Node, number: int) -> Vote:
        """Honest members vote alike, so that they decide without the liars. Twins differ in their comments."""
        return Vote(bool(number % 2) != node.lies, f"user:{node.name}", str(node.side))

    # Faults

    def inject(self, fault: str, name: str) -> None:
        self.injected[fault] += 1
        self._note(f"{fault}: {name}")

    def _change_fault(self) -> None:
        self._fault = ""
        if self.now < LAST_FAULT_AT:
            self._fault = self.rng.choice(["loss", "delay", "partition", "isolation", "lone commit"])
            self._victim = self.rng.choice(self.honest)
            self.inject(self._fault, self._victim.name)
            self._after(self.rng.uniform(5, 25), self._change_fault)

    def _is_lost(self, source: Node, target: Node, message: Message) -> bool:
        has_twin = self.scenario.attack is twins and (source.lies or target.lies)
        if source.side != target.side and (has_twin or self._fault == "partition"):
            return True
        if self._fault == "isolation":
            return self._victim in (source, target)
        # One replica executes what the others must carry into the next view.
        if self._fault == "lone commit":
            return message.kind in (Kind.COMMIT, Kind.COMMITTED) and target is not self._victim
        return self._fault == "loss" and self.rng.random() < 0.3

    def send(self, source: Node, recipient: str, message: Message) -> None:
        for target in self.nodes:
            if target.name == recipient and not self._is_lost(source, target, message):
                deliver = partial(self._deliver, source, target, message)
                self._after(self.rng.uniform(0.01, 6.0 if self._fault == "delay" else 0.1), deliver)
                if self._fault and self.rng.random() < 0.03:
                    self._after(self.rng.uniform(0, 20), deliver)

    def _deliver(self, source: Node, target: Node, message: Message) -> None:
        said = f"{message.kind} of {message.sender} {message.view}/{message.sequence} {message.digest[:6]}"
        self._note(f"{source.name} > {target.name}: {said}")
        if target.lies:
            target.received.append(message)
        try:
            target.replica.step(message)
        except NotProven as refusal:
            self.outcomes["refused"] += 1
            self._hold(source.lies, "honesty", f"{target.name} refuses from {source.name}: {refusal.message}")
        target.flush()

    # Invariants

    def _hold(self, holds: bool, row: str, otherwise: str) -> None:
        if not holds:
            self.violations.append(Violation(row, otherwise, self.now))

    def _hold_same(self, row: str, key: tuple[object, ...], value: object) -> None:
        if self._first.setdefault(key, value) != value:
            self._hold(False, row, f"two versions of {' '.join(map(str, key))}")

    def check(self, node: Node, records: list[Record], sent: list[Message]) -> None:
        """Check what an honest replica has just synced, and is about to send."""
        log = node.replica.log
        for message in sent:
            if message.sender == node.name and message.kind in BINDING:
                self._hold_same("honesty", message.slot, message.digest)
        for record in records:
            self.outcomes[Entry(record.kind).name.lower()] += 1
            if record.kind == Entry.COMMITTED:
                proposal = decode(record.payload, Certificate).proposal
                self._hold_same("agreement", ("request", proposal.sequence), proposal.digest)
            elif record.kind == Entry.STABLE and decode(record.payload, Stable).state:
                self.outcomes["state transfer"] += 1
        for proof in node.replica.unreported():
            proof.verify(self.council)
            self._hold(
                all(one.name != proof.member for one in self.honest), "honesty", f"accused: {proof.charge}"
            )
            node.replica.mark_reported(proof)
        if node.checked != log.executed:
            node.checked = log.executed
            self._hold_same("agreement", ("the agenda after", log.executed), log.agenda.snapshot())
            for number, item in log.agenda.items.items():
                voters = [one for one in self.honest if one.name in item.votes]
                is_true = all(item.votes[one.name] == self._vote_of(one, number) for one in voters)
                self._hold(is_true and item.question == question(number), "validity", f"{number} is forged")

    def _check_decisions(self) -> None:
        for number, item in self.honest[0].replica.log.agenda.items.items():
            outcome = Outcome.of(item)
            signed = {one.name: one.replica.sign_decision(number) for one in self.honest}
            Decision(self.council.name, outcome, signed).verify(self.council)
            false = replace(outcome, decision="deny" if item.decision == "approve" else "approve")
            lies = [
                one.signer.message(Kind.DECISION, 0, number, digest=false.digest)
                for one in self.nodes
                if one.lies
            ]
            try:
                Decision(self.council.name, false, {one.sender: one.signature for one in lies}).verify(
                    self.council
                )
            except NotProven:
                continue
            self._hold(False, "decision", f"the liars prove the opposite of decision {number}")


def simulate(seed: int, *, verbose: bool = False, extra_liars: int = 0) -> Result:
    """One council from its seed to its end, or to its first violation. It has f liars, and `extra_liars` more."""
    world = World(seed, extra_liars, None if verbose else TAIL_EVENTS)
    world.run()
    return Result(
        seed,
        str(world.scenario),
        world.events,
        world.digest.hexdigest()[:16],
        world.violations,
        list(world.tail),
        injected=world.injected,
        outcomes=world.outcomes,
    )
