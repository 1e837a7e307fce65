"""Single messages at a replica, the rules of the agenda, and the limits of both."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace
from simulation.council import question, signers_of

from aip.consensus.council.agenda import CLOSED_KEPT_MAX, OPEN_MAX, Agenda, Vote
from aip.consensus.council.log import WINDOW, Log
from aip.consensus.council.members import CLERK
from aip.consensus.council.messages import (
    BODY_BYTES_MAX,
    Certificate,
    Kind,
    Message,
    NewView,
    NotProven,
    Stable,
    ViewChange,
    decode,
    encode,
)
from aip.consensus.council.pbft import Replica
from aip.errors import UsageError

SIGNERS = signers_of(4)
COUNCIL = SIGNERS[CLERK].council


def replica() -> Replica:
    return Replica(SIGNERS["umbrella"], Log(COUNCIL), lambda record: None)


def ask(number: int) -> Message:
    return SIGNERS[CLERK].message(Kind.ASK, 0, number, encode(question(number)))


def proposal(view: int, body: bytes) -> Message:
    return SIGNERS[COUNCIL.primary(view)].message(Kind.PRE_PREPARE, view, 1, body)


def prepared(view: int, body: bytes) -> Certificate:
    one = proposal(view, body)
    return Certificate(
        one,
        tuple(
            SIGNERS[name].message(Kind.PREPARE, view, 1, digest=one.digest)
            for name in ("initech", "umbrella")
        ),
    )


LATEST = encode(ask(1))
CHANGES = tuple(
    SIGNERS[name].message(Kind.VIEW_CHANGE, 2, 0, encode(ViewChange(Stable(), certificates)))
    for name, certificates in {
        "acme": (prepared(1, LATEST),),
        "globex": (prepared(0, b""),),
        "initech": (),
    }.items()
)


def new_view(changes: tuple[Message, ...], *bodies: bytes, sender: str = "initech") -> Message:
    return SIGNERS[sender].message(
        Kind.NEW_VIEW, 2, 0, encode(NewView(changes, tuple(proposal(2, one) for one in bodies)))
    )


def test_a_new_view_proposes_what_was_prepared_last() -> None:
    one = replica()
    one.step(new_view(CHANGES, LATEST))
    assert (one.log.view, one.log.accepted[1].body) == (2, LATEST)


@pytest.mark.parametrize(
    ("message", "why"),
    [
        (new_view(CHANGES, b""), "does not follow"),
        (new_view(CHANGES), "does not follow"),
        (new_view(CHANGES[:2], LATEST), "no quorum"),
        (new_view(CHANGES[:1] * 3, LATEST), "no quorum"),
        (new_view(CHANGES, LATEST, sender="acme"), "of a backup"),
        (SIGNERS["acme"].message(Kind.PREPARE, 0, 1), "of the primary"),
        (SIGNERS[CLERK].message(Kind.COMMIT, 0, 1), "wrong sender"),
        (SIGNERS["acme"].message(Kind.CLOSE, 0, 1), "wrong sender"),
        (SIGNERS["acme"].message(Kind.COMMITTED, 0, 0, encode(prepared(0, b""))), "no quorum"),
        (signers_of(7)["acme"].message(Kind.COMMIT, 0, 1), "forged"),
        (replace(ask(1), body=ask(2).body), "forged"),
    ],
)
def test_a_false_message_changes_nothing(message: Message, why: str) -> None:
    one = replica()
    with pytest.raises(NotProven, match=why):
        one.step(message)
    assert (one.log, one.take_outbox()) == (Log(COUNCIL), [])


@given(
    st.sampled_from([ask(1), proposal(0, LATEST), CHANGES[0], new_view(CHANGES, LATEST)]),
    st.integers(0),
    st.binary(max_size=4),
)
def test_a_damaged_message_raises_nothing_but_a_refusal(message: Message, place: int, junk: bytes) -> None:
    def damaged(data: bytes) -> bytes:
        at = place % len(data)
        return data[:at] + junk + data[at + max(1, len(junk)) :]

    with contextlib.suppress(NotProven):
        replica().step(decode(damaged(encode(message)), Message))
    for kind in BODY_BYTES_MAX:
        with contextlib.suppress(NotProven):
            replica().step(
                SIGNERS[message.sender].message(kind, message.view, message.sequence, damaged(message.body))
            )


def test_the_largest_messages_fit_into_those_that_enclose_them() -> None:
    def largest(kind: Kind) -> Message:
        return Message(kind, "m" * 24, 2**53, 2**53, "0" * 64, bytes(64), bytes(BODY_BYTES_MAX.get(kind, 0)))

    all_seven = (largest(Kind.CHECKPOINT),) * 7
    certificate = Certificate(largest(Kind.PRE_PREPARE), all_seven)
    item_bytes = BODY_BYTES_MAX[Kind.ASK] + 7 * BODY_BYTES_MAX[Kind.VOTE] + 512
    bodies = {
        Kind.PRE_PREPARE: largest(Kind.ASK),
        Kind.COMMITTED: certificate,
        Kind.VIEW_CHANGE: ViewChange(Stable(all_seven), (certificate,) * WINDOW),
        Kind.NEW_VIEW: NewView((largest(Kind.VIEW_CHANGE),) * 7, (certificate.proposal,) * WINDOW),
        Kind.STABLE: Stable(all_seven, bytes((CLOSED_KEPT_MAX + 8 * OPEN_MAX) * item_bytes)),
    }
    assert [kind for kind, body in bodies.items() if len(encode(body)) > BODY_BYTES_MAX[kind]] == []


@pytest.mark.parametrize(
    ("needed", "votes", "state"),
    [
        (3, "++-", "open"),
        (3, "++-+", "approved"),
        (3, "--++", "denied"),
        (4, "-", "denied"),
        (2, "--++", "approved"),
    ],
)
def test_a_question_is_denied_when_it_can_no_longer_be_approved(needed: int, votes: str, state: str) -> None:
    agenda, council = Agenda(), replace(COUNCIL, needed=needed)
    agenda.execute(ask(1), council)
    for member, vote in zip(council.projects, votes, strict=False):
        for approve in (vote == "+", vote != "+"):  # The second vote of a member does not count.
            agenda.execute(SIGNERS[member].message(Kind.VOTE, 0, 1, encode(Vote(approve, "", ""))), council)
    assert agenda.items[1].state == state


def test_the_agenda_is_bounded_and_a_forgotten_question_is_not_asked_again() -> None:
    agenda = Agenda()
    for number in range(1, CLOSED_KEPT_MAX + 2 * OPEN_MAX):
        agenda.execute(ask(number), COUNCIL)
        if number <= CLOSED_KEPT_MAX + 1:
            agenda.execute(SIGNERS[CLERK].message(Kind.CLOSE, 0, number), COUNCIL)
            assert not agenda.is_changed_by(ask(1))
    assert (len(agenda.items), min(agenda.items)) == (CLOSED_KEPT_MAX + OPEN_MAX, 2)
    assert agenda.has_room("globex")


def test_a_replica_signs_one_vote_also_before_it_is_counted() -> None:
    one = replica()
    one.log.agenda.execute(ask(1), COUNCIL)
    with pytest.raises(UsageError, match="too long"):
        one.vote(1, Vote(True, "user:ada", "x" * 1_024))
    assert [one.vote(1, Vote(True, by, "")) for by in ("user:ada", "user:bob")] == [True, False]
    with pytest.raises(UsageError, match="final"):
        one.vote(1, Vote(False, "user:ada", ""))
