"""The bank's books: nothing is lost, made or paid twice, whatever is repeated, expires or is replayed."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from aip.economy import bank
from aip.economy.bank import Ahead, BankFull, Books, Entry, NoFunds, Settlement, Written, problems
from aip.errors import NotFound, UsageError

BANK, ACME, BETA = "outside:wire", "project:acme", "project:beta"


def do(books: Books, written: list[Written]) -> int:
    for kind, payload in written:
        books.fold(kind, payload)
    return len(written)


def funded(usd_micro: int = 1_000) -> Books:
    books = Books()
    do(books, books.transfer(Entry("d", 0.0, BANK, ACME, usd_micro)))
    return books


def test_a_project_pays_up_to_its_credit() -> None:
    books = funded()
    do(books, books.transfer(Entry("a", 1.0, ACME, BETA, 1_000, "translate")))
    with pytest.raises(NoFunds) as refused:
        books.transfer(Entry("b", 1.0, ACME, BETA, 1))
    assert refused.value.details["free"] == 0
    do(books, books.allow(ACME, 5))
    do(books, books.transfer(Entry("b", 1.0, ACME, BETA, 5)))
    assert books.balance(ACME).usd_micro == -5
    assert books.total == 0


ACCOUNTS = st.sampled_from([BANK, ACME, BETA, "project:gamma", "project:delta", "no account"])


@given(st.lists(st.tuples(st.sampled_from("defgh"), ACCOUNTS, ACCOUNTS, st.sampled_from([0, 400, 1_000]))))
def test_transfers_that_are_journaled_together_are_decided_as_one_by_one(
    asked: list[tuple[str, str, str, int]],
) -> None:
    def decide(books: Books, entry: Entry, ahead: Ahead | None = None) -> list[Written] | str:
        try:
            return books.transfer(entry, ahead)
        except (NoFunds, BankFull, UsageError) as refusal:
            return refusal.code

    apart, together, ahead = funded(), funded(), Ahead()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bank, "ACCOUNTS_MAX", 4)
        for id, source, target, usd_micro in asked:
            entry = Entry(id, 1.0, source, target, usd_micro)
            alone = decide(apart, entry)
            assert decide(together, entry, ahead) == alone
            do(apart, [] if isinstance(alone, str) else alone)


def test_hold_can_be_captured_once_and_partially() -> None:
    books = funded()
    do(books, books.hold(Entry("h", 1.0, ACME, BETA, 700, until=10.0)))
    with pytest.raises(NoFunds):
        books.hold(Entry("i", 1.0, ACME, BETA, 301, until=10.0))
    with pytest.raises(UsageError, match="more than the 700 reserved"):
        books.post("h", 701, 2.0)
    assert do(books, books.post("h", 200, 2.0)) == 1
    assert do(books, books.post("h", 200, 3.0)) == 0
    with pytest.raises(UsageError, match="has ended"):
        books.void("h", 3.0)
    assert (books.balance(ACME).usd_micro, books.balance(ACME).held, books.balance(BETA).usd_micro) == (
        800,
        0,
        200,
    )
    assert books.paid("h") == 200


def test_hold_expires_at_its_deadline() -> None:
    books = funded()
    do(books, books.hold(Entry("h", 1.0, ACME, BETA, 700, until=10.0)))
    assert books.outdated(9.9) == []
    assert do(books, books.outdated(10.0)) == 1
    assert books.balance(ACME).held == 0
    with pytest.raises(UsageError, match="different amount paid: 0 micro-dollars"):
        books.post("h", 700, 11.0)


def test_the_same_id_is_the_same_payment() -> None:
    books = funded()
    assert do(books, books.transfer(Entry("a", 1.0, ACME, BETA, 10))) == 1
    assert do(books, books.transfer(Entry("a", 2.0, ACME, BETA, 10))) == 0
    for other in (
        Entry("a", 1.0, ACME, BETA, 11),
        Entry("a", 1.0, BETA, ACME, 10),
        Entry("a", 1.0, ACME, BETA, 10, "x"),
    ):
        with pytest.raises(UsageError, match="another payment"):
            books.transfer(other)
    with pytest.raises(UsageError, match="another payment"):
        books.hold(Entry("a", 1.0, ACME, BETA, 10, until=5.0))


@pytest.mark.parametrize(
    "wrong",
    [
        lambda books: books.transfer(Entry("x", 1.0, ACME, BETA, 0)),
        lambda books: books.transfer(Entry("x", 1.0, ACME, BETA, -5)),
        lambda books: books.transfer(Entry("x", 1.0, ACME, BETA, True)),
        lambda books: books.transfer(Entry("x", 1.0, ACME, BETA, 1.5)),  # type: ignore[arg-type]
        lambda books: books.transfer(Entry("x", 1.0, BANK, BETA, 2**53)),
        lambda books: books.transfer(Entry("x", 1.0, ACME, ACME, 1)),
        lambda books: books.transfer(Entry("x", 1.0, "acme", BETA, 1)),
        lambda books: books.transfer(Entry("x", 1.0, ACME, "project:../x", 1)),
        lambda books: books.transfer(Entry("", 1.0, ACME, BETA, 1)),
        lambda books: books.transfer(Entry("x", 1.0, ACME, BETA, 1, "p" * 201)),
        lambda books: books.hold(Entry("x", 1.0, ACME, BETA, 1, until=1.0)),
        lambda books: books.allow(ACME, -1),
    ],
)
def test_invalid_payment_is_refused(wrong: Callable[[Books], object]) -> None:
    with pytest.raises(UsageError):
        wrong(funded())


def test_capturing_an_unknown_hold_raises_not_found() -> None:
    with pytest.raises(NotFound):
        funded().post("h", 1, 1.0)


def test_a_statement_has_a_line_for_each_day_pair_and_purpose() -> None:
    books = funded()
    for number in range(3):
        do(books, books.transfer(Entry(f"a{number}", 90_000.0, ACME, BETA, 10, "acme/translate")))
    do(books, books.transfer(Entry("b", 90_000.0, BETA, ACME, 4)))
    shown = [
        (one.day, one.account, one.purpose, one.count, one.usd_micro) for one in books.statement(ACME, 1)
    ]
    assert shown == [(1, BETA, "acme/translate", 3, -30), (1, BETA, "", 1, 4)]
    assert [(one.account, one.usd_micro) for one in books.statement(BETA)] == [(ACME, 30), (ACME, -4)]
    do(books, books.transfer(Entry("c", 90_000.0 + 401 * 86_400, ACME, BETA, 1)))
    assert [one.day for one in books.statement(ACME)] == [402]


def test_each_list_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bank, "ACCOUNTS_MAX", 3)
    monkeypatch.setattr(bank, "HOLDS_MAX", 1)
    monkeypatch.setattr(bank, "REMEMBERED_MAX", 2)
    monkeypatch.setattr(bank, "LINES_MAX", 1)
    books = funded()
    do(books, books.transfer(Entry("a", 1.0, ACME, BETA, 1)))
    with pytest.raises(BankFull):
        books.transfer(Entry("b", 1.0, ACME, "project:gamma", 1))
    do(books, books.hold(Entry("h", 1.0, ACME, BETA, 1, until=9.0)))
    assert books.hold(Entry("h", 1.0, ACME, BETA, 1, until=9.0)) == []
    with pytest.raises(BankFull):
        books.hold(Entry("i", 1.0, ACME, BETA, 1, until=9.0))
    for number in range(3):
        do(books, books.transfer(Entry(f"c{number}", 1.0, ACME, BETA, 1, f"call {number}")))
    assert books.paid("a") is None
    assert [(one.purpose, one.count) for one in books.statement(BETA)] == [("", 4)]


ACCOUNTS = st.sampled_from([BANK, ACME, BETA, "project:gamma"])
IDS = st.sampled_from([f"id{number}" for number in range(12)])
AMOUNTS = st.integers(1, 50)


class Trade(RuleBasedStateMachine):
    """Against a list of what was paid. What the journal has gives the same books at any moment."""

    def __init__(self) -> None:
        super().__init__()
        self.books, self.journal, self.now = Books(), list[Written](), 0.0
        self.balances: dict[str, int] = {}
        self.held: dict[str, Entry] = {}
        self.done: set[str] = set()

    def carry_out(self, decide: Callable[[], list[Written]]) -> bool:
        try:
            written = decide()
        except NoFunds, UsageError, NotFound:
            return False
        self.journal += written
        do(self.books, written)
        return bool(written)

    def pay(self, source: str, target: str, usd_micro: int) -> None:
        self.balances[source] = self.balances.get(source, 0) - usd_micro
        self.balances[target] = self.balances.get(target, 0) + usd_micro

    @rule(id=IDS, payer=ACCOUNTS, payee=ACCOUNTS, usd_micro=AMOUNTS)
    def transfer(self, id: str, payer: str, payee: str, usd_micro: int) -> None:
        if self.carry_out(lambda: self.books.transfer(Entry(id, self.now, payer, payee, usd_micro))):
            assert id not in self.done | self.held.keys()
            self.done.add(id)
            self.pay(payer, payee, usd_micro)

    @rule(id=IDS, payer=ACCOUNTS, payee=ACCOUNTS, usd_micro=AMOUNTS, lasts_s=st.integers(1, 5))
    def hold(self, id: str, payer: str, payee: str, usd_micro: int, lasts_s: int) -> None:
        entry = Entry(id, self.now, payer, payee, usd_micro, until=self.now + lasts_s)
        if self.carry_out(lambda: self.books.hold(entry)):
            assert id not in self.done | self.held.keys()
            self.held[id] = entry

    @rule(id=IDS, usd_micro=st.integers(0, 60))
    def post(self, id: str, usd_micro: int) -> None:
        if self.carry_out(lambda: self.books.post(id, usd_micro, self.now)):
            held = self.held.pop(id)
            self.done.add(id)
            self.pay(held.source, held.target, usd_micro)

    @rule(passed_s=st.integers(1, 3))
    def wait(self, passed_s: int) -> None:
        self.now += passed_s
        self.carry_out(lambda: self.books.outdated(self.now))
        late = [id for id, held in self.held.items() if held.until <= self.now]
        self.done.update(late)
        for id in late:
            del self.held[id]

    @rule(account=st.sampled_from([ACME, BETA]), usd_micro=AMOUNTS)
    def allow(self, account: str, usd_micro: int) -> None:
        if (
            usd_micro >= self.books.balance(account).credit
        ):  # The owner may also lower it: what is owed stays.
            self.carry_out(lambda: self.books.allow(account, usd_micro))

    @rule(cut=st.floats(0, 1))
    def restart(self, cut: float) -> None:
        """From a snapshot of an earlier moment, and the records behind it."""
        at = int(cut * len(self.journal))
        before = Books()
        do(before, self.journal[:at])
        self.books = Books()
        self.books.restore(before.snapshot())
        do(self.books, self.journal[at:])

    @invariant()
    def adds_up(self) -> None:
        assert problems(self.books) == []
        assert {one.account: one.usd_micro for one in self.books.balances() if one.usd_micro} == {
            account: usd_micro for account, usd_micro in self.balances.items() if usd_micro
        }
        stated = [sum(line.usd_micro for line in self.books.statement(account)) for account in self.balances]
        assert stated == list(self.balances.values())


TestTrade = Trade.TestCase


def test_a_settlement_keeps_what_is_held_until_its_outcome_is_known() -> None:
    books = Books()
    entry = Entry("h", 1.0, BANK, ACME, 5, "acme/echo", until=10.0)
    asked = Settlement("h", 1.0, "https://example.com", b"{}", "acme/echo", "0x1", "eip155:1")
    with pytest.raises(NotFound):
        books.settle(asked)
    do(books, books.hold(entry))
    do(books, books.settle(asked))
    assert books.outdated(1e9) == []
    again = Books()
    again.restore(books.snapshot())
    assert again.settlements == {"h": asked}
    do(again, again.post("h", 5, 20.0))
    assert again.outdated(20.0) == []  # The payer can still fetch his answer.
    assert do(again, again.outdated(1.0 + bank.COLLECT_S)) == 1
    assert not again.settlements
    assert again.close("h") == []


def test_no_more_settlements_begin_when_many_are_in_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bank, "SETTLEMENTS_MAX", 1)
    books = Books()
    for id in ("a", "b"):
        do(books, books.hold(Entry(id, 1.0, BANK, ACME, 5, until=10.0)))
    first, second = (Settlement(id, 1.0, "", b"", "", "", "") for id in ("a", "b"))
    do(books, books.settle(first))
    with pytest.raises(BankFull, match="in doubt"):
        books.settle(second)
    do(books, books.close("a"))
    assert do(books, books.settle(second)) == 1
