"""An upgrade that begins with a share of the agents, and the way back: no line is lost, and no effect is done twice."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, strategies as st
from test_upgrade import NEW, NEWER, OLD, Shard

from aip.errors import Fenced, NotFound, UsageError
from aip.runtime.ports import Activated
from aip.runtime.state.upgrades import RETURN_S
from aip.runtime.state.version_routing import ALL, MOVES_MAX, Watch, goes_first

KEYS = [f"{number}" for number in range(1_000)]


def share_of(shard: Shard, kind: str) -> set[str]:
    """The keys of the agents that a version continues, whichever version a message names."""
    found = [{key for key in KEYS if not shard.activate(f"{name}/{key}").successor} for name in (OLD, NEW)]
    assert not found[0] & found[1]
    assert len(found[0] | found[1]) == len(KEYS)
    return found[kind == NEW]


def test_a_tenth_of_a_thousand_agents_moves_and_stays_among_a_larger_share() -> None:
    """A6‴."""
    shard = Shard()
    for key in KEYS:
        shard.live(f"{OLD}/{key}", key.encode())
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 10))
    assert shard.table.upgrades.count_inherited(NEW) == (sum(goes_first(key, 10) for key in KEYS), 0)
    first = share_of(shard, NEW)
    assert 70 <= len(first) <= 130
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 50))
    assert first < share_of(shard, NEW)
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD]))
    assert share_of(shard, NEW) == set(KEYS)


AMONG, OTHER = (next(key for key in KEYS if goes_first(key, 10) is first) for first in (True, False))


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("before", [False, True])
def test_rollback_keeps_the_current_or_the_earlier_state(before: bool, snapshot: bool) -> None:
    """A6‴."""
    shard = Shard()
    last = shard.live(f"{OLD}/{AMONG}", b"one")
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 10))
    last = shard.live(f"{NEW}/{AMONG}", b"one, two")
    shard.keep(shard.table.decide_begin(f"{NEW}/{AMONG}", last, "mail", False)[1])
    born = shard.live(f"{NEW}/new", b"born") if goes_first("new", 10) else 0
    shard.crash(snapshot)
    shard.keep(shard.table.upgrades.decide_return(NEW, before))
    shard.crash(snapshot)
    assert shard.activate(f"{NEW}/{AMONG}").successor == f"{OLD}/{AMONG}"
    state, author = (b"one", "") if before else (b"one, two", NEW)
    assert shard.activate(f"{OLD}/{AMONG}") == Activated(last + 1, state, written_by=author)
    assert shard.table.decide_begin(f"{OLD}/{AMONG}", last + 1, "mail", False)[0].status == "doubt"
    assert not born or shard.activate(f"{OLD}/new").state == (None if before else b"born")
    with pytest.raises(NotFound, match="no upgrade"):
        shard.table.upgrades.decide_return(NEW, before)


def test_busy_agent_finishes_its_turn_and_the_rollback_discards_its_writes() -> None:
    shard = Shard()
    shard.live(f"{OLD}/{AMONG}", b"one")
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 10))
    working = shard.activate(f"{NEW}/{AMONG}", "new-cell").incarnation
    shard.save(f"{NEW}/{AMONG}", working, b"bad")
    shard.keep(shard.table.upgrades.decide_return(NEW, before=True))
    assert shard.table.upgrades.outdated() == {"new-cell": {f"{NEW}/{AMONG}": working}}
    assert shard.activate(f"{OLD}/{AMONG}").held_by == "new-cell"
    shard.save(f"{NEW}/{AMONG}", working, b"worse")
    # The same version comes again: what is at work there does not know the state of its agent.
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 10))
    with pytest.raises(Fenced):
        shard.save(f"{NEW}/{AMONG}", working, b"worst")
    shard.keep(shard.table.upgrades.decide_return(NEW, before=True))
    shard.release(f"{NEW}/{AMONG}", working)
    assert shard.activate(f"{OLD}/{AMONG}").state == b"one"


def test_a_day_after_all_agents_have_moved_an_upgrade_is_final() -> None:
    shard = Shard()
    shard.live(f"{OLD}/lobby", b"one")
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 50))
    assert list(shard.table.upgrades.decide_final(0.0)) == [], "it is on trial as long as it takes"
    shard.succeed(NEW, OLD)
    shard.live(f"{NEW}/lobby", b"two")
    for now, left in ((0.0, 1), (RETURN_S - 1, 1), (RETURN_S, 0)):
        for record in list(shard.table.upgrades.decide_final(now)):
            shard.keep(record)
        assert len(shard.table.succession.upgrades) == left
    with pytest.raises(NotFound):
        shard.table.upgrades.decide_return(NEW, before=True)
    assert b"one" not in shard.table.snapshot()
    assert shard.table.upgrades.decide_succeed(NEW, [OLD], 10) is None, (
        "there is no other version for the rest"
    )


def test_a_second_upgrade_is_refused_while_one_is_on_trial_or_came_first() -> None:
    shard = Shard()
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 10))
    for share in (10, ALL):
        with pytest.raises(UsageError, match="a canary for 10 %"):
            shard.table.upgrades.decide_succeed(NEWER, [NEW, OLD], share)
    shard.succeed(OLD, NEW)  # The same command with the older code goes back.
    assert shard.table.succession.upgrades == {}
    seen = shard.table.upgrades.in_charge([OLD])
    shard.succeed(NEW, OLD)
    with pytest.raises(UsageError, match="came first"):
        shard.table.upgrades.decide_succeed(NEWER, [OLD], seen=seen)
    assert shard.table.upgrades.decide_succeed(NEW, [OLD], seen=seen) is None, "it was the same one"


def test_same_command_continues_a_watch_and_a_new_share_starts_a_new_watch() -> None:
    shard = Shard()
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 10))
    for now, duration_s, is_new, watch in (
        (100.0, 60.0, True, Watch(100.0, 160.0, False)),
        (130.0, 60.0, False, Watch(100.0, 160.0, False)),
        (130.0, 90.0, False, Watch(100.0, 190.0, False)),
        (140.0, 60.0, True, Watch(140.0, 200.0, False)),
    ):
        shard.keep(shard.table.upgrades.decide_watch(NEW, duration_s, False, now, is_new=is_new))
        assert shard.table.succession.upgrades[NEW].watch == watch


def test_a_share_only_grows() -> None:
    shard = Shard()
    shard.live(f"{OLD}/lobby", b"one")
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 50))
    with pytest.raises(UsageError, match="has 50 % of the agents already"):
        shard.table.upgrades.decide_succeed(NEW, [OLD], 10)
    assert shard.table.upgrades.version_beside(NEW, [OLD], 60) == OLD
    shard.succeed(NEW, OLD)
    assert shard.table.upgrades.decide_succeed(NEW, [OLD], 10) is None, (
        "the command from the shell's history moves nobody back"
    )
    assert shard.table.upgrades.version_beside(NEW, [OLD], 10) == ""


def test_open_effect_keeps_its_idempotency_key_across_upgrades() -> None:
    """So that the receiver recognises a repeat by the new version, and by the one after it."""
    shard = Shard()
    old = shard.activate(f"{OLD}/lobby").incarnation
    shard.keep(shard.table.decide_begin(f"{OLD}/lobby", old, "pay", True)[1])
    shard.release(f"{OLD}/lobby", old)
    for address, *upgrade in ((f"{NEW}/lobby", NEW, OLD), (f"{NEWER}/lobby", NEWER, NEW, OLD)):
        shard.succeed(*upgrade)
        incarnation = shard.activate(address).incarnation
        for _ in range(2):
            grant, record = shard.table.decide_begin(address, incarnation, "pay", True)
            assert (grant.status, grant.result) == ("go", f"{OLD}/lobby".encode())
            shard.keep(record)
        shard.release(address, incarnation)


def test_agents_outside_of_the_share_go_to_the_version_that_has_most_of_them() -> None:
    """A version that somebody only tried with one call does not get them all."""
    shard = Shard()
    for key in KEYS[:20]:
        shard.live(f"{OLD}/{key}", b"book")
    shard.live(f"{NEW}/tried", b"test")
    shard.keep(shard.table.upgrades.decide_succeed(NEWER, [NEW, OLD], 10))
    assert shard.activate(f"{OLD}/{OTHER}").state in (b"book", None)
    assert shard.table.succession.upgrades[NEWER].before == OLD


class Book:
    """What a person expects of one agent, whichever version has it."""

    def __init__(self) -> None:
        self.lines: list[bytes] = []
        self.before: list[bytes] | None = None  # The lines when the version on trial took it over.
        self.incarnation = 0
        self.paid: set[str] = set()
        self.at_work = ""  # Its address there.
        self.forgets = False


class Library:
    """Books under random upgrades, shares, ways back and crashes, each at work or at rest."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.shard = rng, Shard()
        self.kinds = [f"book@{number:012x}" for number in range(4)]
        self.books = {key: Book() for key in rng.sample(KEYS, 5)}
        self.current, self.trial, self.share = self.kinds[0], "", ALL
        self.shard.live(f"{self.current}/any", b"")

    def is_on_trial(self, key: str) -> bool:
        return bool(self.trial) and goes_first(key, self.share)

    def begin(self, key: str, book: Book) -> None:
        """Activate the agent, by a name that may be that of the other version."""
        address = f"{self.rng.choice([self.current, self.trial or self.current])}/{key}"
        for _ in range(MOVES_MAX):
            if not (answer := self.shard.activate(address, f"cell of {address}")).successor:
                break
            address = answer.successor
        assert address == f"{self.trial if self.is_on_trial(key) else self.current}/{key}"
        assert answer.incarnation > book.incarnation
        assert (answer.state or b"") == b"".join(book.lines)
        for effect in book.paid:
            grant, _ = self.shard.table.decide_begin(address, answer.incarnation, effect, False)
            assert grant.status == "done"
        book.incarnation, book.at_work = answer.incarnation, address
        if self.is_on_trial(key) and book.before is None:
            book.before = list(book.lines)

    def write(self, book: Book) -> None:
        """Pay and write a line in a turn that may have begun before the last upgrade."""
        address, incarnation, table = book.at_work, book.incarnation, self.shard.table
        effect, line = f"pay-{len(book.paid)}", b"%d;" % self.rng.randrange(1_000)
        try:
            self.shard.keep(table.decide_begin(address, incarnation, effect, False)[1])
            self.shard.keep(table.decide_end(address, effect, b"paid"))
            book.paid.add(effect)
            self.shard.save(address, incarnation, b"".join([*book.lines, line]))
        except Fenced:
            self.end(book)  # The caller learns that the line was not written.
            return
        if not book.forgets:
            book.lines.append(line)

    def end(self, book: Book) -> None:
        self.shard.release(book.at_work, book.incarnation)
        book.at_work, book.forgets = "", False

    def upgrade(self, new: str, share: int) -> None:
        was = {key for key in self.books if self.is_on_trial(key)}
        self.trial, self.share = new, share
        older = [kind for kind in reversed(self.kinds) if kind != new]
        self.shard.keep(self.shard.table.upgrades.decide_succeed(new, older, share))
        for key in self.books.keys() - was:
            book = self.books[key]
            is_there = self.is_on_trial(key) and book.at_work.startswith(new)
            book.before = list(book.lines) if is_there else None
        if share == ALL:
            self.current, self.trial = new, ""

    def take_back(self, before: bool) -> None:
        self.shard.keep(self.shard.table.upgrades.decide_return(self.trial, before))
        for book in self.books.values():
            if before and book.before is not None:
                book.lines = book.before
                book.forgets = book.at_work.startswith(self.trial)
        self.trial = ""

    def step(self) -> None:
        key = self.rng.choice(list(self.books))
        book = self.books[key]
        match self.rng.choice(["work"] * 8 + ["end"] * 3 + ["try", "more", "back", "crash"]):
            case "work" if book.at_work:
                self.write(book)
            case "work":
                self.begin(key, book)
            case "end" if book.at_work:
                self.end(book)
            case "try" if not self.trial:
                new = self.rng.choice([kind for kind in self.kinds if kind != self.current])
                self.upgrade(new, self.rng.randrange(1, ALL))
            case "more" if self.trial:
                self.upgrade(self.trial, self.rng.randrange(self.share, ALL + 1))
            case "back" if self.trial:
                self.take_back(before=self.rng.random() < 0.5)
            case "crash":
                self.shard.crash(snapshot=self.rng.random() < 0.5)


@given(st.randoms(use_true_random=False))
def test_each_agent_keeps_its_lines_and_effects_over_any_upgrades_and_crashes(rng: random.Random) -> None:
    library = Library(rng)
    for _ in range(70):
        library.step()


def test_agents_of_runs_are_in_no_share() -> None:
    shard, agent = Shard(), "r-01jd5x0000abcdefgh.book.0"
    shard.keep(shard.table.upgrades.decide_succeed(NEW, [OLD], 99))
    answers: list[Any] = [shard.activate(f"{kind}/{agent}") for kind in (OLD, NEW)]
    assert [answer.incarnation for answer in answers] == [1, 1]
