"""The bank's ledger: who owes whom, in whole micro-dollars.

    operation        what it does
    transfer         moves money from one account to another
    hold             reserves an account's money for another account, until an expiry time; the reservation is a "hold"
      post           pays all or part of a hold, and releases the rest
      void           releases the whole hold, as expiry does
      settle         records a payment request to an outside party; the hold stays until the outcome is known

    account               purpose
    project:NAME          holds a project's money
    stake:PROJECT/OFFER   holds a seller's deposit for paying penalties
    slots:KIND            receives the runs' payments for execution slots on nodes of that kind (`slots.py`)
    outside:NAME          lets money enter and leave the platform

Budgets and quotas limit what may be spent; the bank records who owes whom.

Guarantees
  - Double entry: the balances of all accounts add up to 0 after each record.
  - An account is never overdrawn by more than its credit limit, which defaults to 0. `outside` accounts have no limit.
  - Each operation has an id from its caller. Repeating an id moves no money; reusing it for a different operation is refused.

`Books` does no I/O. Its methods return changes as journal records, which the caller writes and then passes to `apply`.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from ..base.formats.amounts import dollars
from ..errors import NotFound, Refused, UsageError
from ..runtime.journal.records import FIRST, Record
from ..storage import stores
from ..storage.settings import Home

ACCOUNT = re.compile(
    r"(?:(?:project|outside|slots):[A-Za-z0-9][\w.-]{0,63}|stake:[a-z][a-z0-9-]{0,23}/[a-z][a-z0-9-]{0,23})\Z",
    re.ASCII,
)
OUTSIDE, STAKE = "outside:", "stake:"
# The largest amount, in micro-dollars (about nine billion dollars). JSON parsers may round larger integers.
USD_MICRO_MAX = 2**53 - 1
TEXT_CHARS_MAX = 200  # The maximum length of an operation's id or purpose.
ACCOUNTS_MAX = 100_000
HOLDS_MAX = 100_000  # The maximum number of open reservations of money. Each paid call in progress has one.
SETTLEMENTS_MAX = 1_000  # New settlements are refused while this many are unresolved.
REMEMBERED_MAX = 250_000  # The maximum finished operations kept to detect repeats (about 95 MB).
# The maximum number of statement lines per day. A line normally sums the payments between two accounts for one purpose. Beyond
# the limit, payments with new purposes share one line per pair of accounts.
LINES_MAX = 100_000
DAYS_KEPT = 400  # Statements are kept for a year, plus time to read them.
DAY_S = 86_400
COLLECT_S = DAY_S  # How long a client can still fetch the response to a paid call that it has not received.

FORM = FIRST  # The version of the journal's format.

Written = tuple[int, bytes]
Pair = tuple[str, str, str]  # A payment's source account, target account and purpose.
_MOVED, _HELD, _SETTLED, _CREDIT, _ASKED, _CLOSED = 1, 2, 3, 4, 5, 6


class NoFunds(Refused):
    """The project's account has too little money for this payment."""

    code = "refused.funds"
    default_hint = "the platform's owner adds money: aip bank deposit PROJECT AMOUNT"


class BankFull(Refused):
    """The bank has reached its limit of accounts or of open reservations."""

    code = "refused.bank_full"
    retryable = True


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transfer between two accounts or, if `until` is set, a reservation of money for a later transfer."""

    id: str
    at: float
    source: str
    target: str
    usd_micro: int
    purpose: str = ""
    until: float = 0.0  # The time at which a reservation expires; 0 for a transfer.
    call: bytes = b""  # The digest of a sold call's arguments; empty in the entries of earlier releases.

    def repeats(self, known: Entry) -> bool:
        return (self.source, self.target, self.usd_micro, self.purpose, bool(self.until)) == (
            known.source,
            known.target,
            known.usd_micro,
            known.purpose,
            bool(known.until),
        )


class Payment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client's request for a transfer."""

    id: str
    source: str
    target: str
    usd_micro: int
    by: str  # The person who requests the payment.
    purpose: str = ""


class Ended(msgspec.Struct, frozen=True, array_like=True, gc=False):
    entry: Entry
    paid: int  # The amount paid. For a reservation, it is between 0 and the amount reserved.


class Settlement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to an outside payment service to pay a reserved amount. The outcome is unknown until the service responds."""

    id: str  # The id of the reservation that this request pays.
    at: float
    url: str  # The URL to which the payment request is sent.
    request: bytes  # The body of the payment request.
    purpose: str
    payer: str
    network: str
    call: bytes = b""  # A digest of the call being paid for.


class Line(msgspec.Struct, frozen=True):
    """A line of a statement: the payments of one day between two accounts, for one purpose."""

    day: int  # Days since 1970, in UTC.
    account: str  # The other party's account.
    purpose: str
    count: int
    usd_micro: int  # The amount is negative if this account paid.


class Balance(msgspec.Struct, frozen=True):
    account: str
    usd_micro: int
    held: int  # The part of the balance that is reserved for pending payments.
    credit: int

    @property
    def free(self) -> int:
        """The maximum amount that the account can pay now."""
        return max(0, self.usd_micro + self.credit - self.held)


class Ahead:
    """A batch of transfers that are not yet in the journal. The funds check of each new transfer takes them into account."""

    __slots__ = ("entries", "moved")

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.moved: dict[str, int] = {}  # The pending change in each account's balance.

    def add(self, entry: Entry) -> None:
        moved = self.moved
        self.entries[entry.id] = entry
        moved[entry.source] = moved.get(entry.source, 0) - entry.usd_micro
        moved[entry.target] = moved.get(entry.target, 0) + entry.usd_micro


_NOTHING_AHEAD = Ahead()


class _Snapshot(msgspec.Struct, frozen=True, array_like=True):
    balances: dict[str, int]
    credit: dict[str, int]
    held: list[Entry]
    ended: list[Ended]
    days: dict[int, list[tuple[Pair, int, int]]]
    settlements: list[Settlement] = []


_encode = msgspec.msgpack.Encoder().encode
_entry = msgspec.msgpack.Decoder(Entry)
_settled = msgspec.msgpack.Decoder(tuple[str, int, float])
_credit = msgspec.msgpack.Decoder(tuple[str, int])
_asked = msgspec.msgpack.Decoder(Settlement)
_closed = msgspec.msgpack.Decoder(str)
_snapshot = msgspec.msgpack.Decoder(_Snapshot)


def folder(home: Home) -> Path:
    return stores.BANK.at(home)


def account_of(project: str) -> str:
    return f"project:{project}"


def stake_of(offer: str) -> str:
    """Return the name of the account with the seller's deposit for `offer` (PROJECT/NAME).

    The deposit compensates a buyer if an answer is late or does not match its schema.
    """
    return f"{STAKE}{offer}"


class Books:
    def __init__(self) -> None:
        self._balances: dict[str, int] = {}
        self._credit: dict[str, int] = {}
        self.held: dict[str, Entry] = {}  # The open reservations of money by id, oldest first.
        self._held_of: Counter[str] = Counter()
        # Finished operations, oldest first. A plain dict would be slow to find its first entry after many deletions.
        self._ended: OrderedDict[str, Ended] = OrderedDict()
        self._days: dict[int, dict[Pair, tuple[int, int]]] = {}  # The count and sum of payments per day.
        # The requests to outside payment services, by reservation id, oldest first. A request stays here until its outcome is
        # known. After a successful payment, it stays until the payer has received the response to the paid call.
        self.settlements: dict[str, Settlement] = {}

    # Queries ----- --------------------------------------------------------------------------------------------------

    @property
    def total(self) -> int:
        """The sum of all balances, which must always be 0."""
        return sum(self._balances.values())

    def balance(self, account: str) -> Balance:
        return Balance(
            account, self._balances.get(account, 0), self._held_of[account], self._credit.get(account, 0)
        )

    def balances(self) -> list[Balance]:
        return [self.balance(account) for account in sorted(self._balances.keys() | self._credit.keys())]

    def stakes(self) -> list[Balance]:
        return [self.balance(account) for account in self._balances if account.startswith(STAKE)]

    def statement(self, account: str, since_day: int = 0, until_day: int = USD_MICRO_MAX) -> Iterator[Line]:
        """Yield an account's payments, summed by day, counterparty and purpose."""
        for day, pairs in self._days.items():
            if since_day <= day <= until_day:
                for (source, target, purpose), (count, usd_micro) in sorted(pairs.items()):
                    if target == account:
                        yield Line(day, source, purpose, count, usd_micro)
                    if source == account:
                        yield Line(day, target, purpose, count, -usd_micro)

    def paid(self, id: str) -> int | None:
        """Return the amount that the operation `id` paid, or None if the operation is unknown or unfinished."""
        ended = self._ended.get(id)
        return None if ended is None else ended.paid

    def paid_for_other(self, id: str, call: bytes) -> bool:
        """Return whether the finished operation `id` was for a call with other arguments."""
        return self._ended[id].entry.call not in (b"", call)

    @property
    def ended(self) -> Collection[Ended]:
        """The finished operations that are remembered to detect repeats, oldest first."""
        return self._ended.values()

    # Decisions ------------------------------------------------------------------------------------------------------

    def transfer(self, entry: Entry, ahead: Ahead | None = None) -> list[Written]:
        """Return the journal records for the transfer `entry`, or none if it was already made. Add it to the batch `ahead`.

        Raises `NoFunds`, `UsageError` or `BankFull`.
        """
        if entry.until:
            entry = msgspec.structs.replace(entry, until=0.0)
        written = self._begin(entry, _MOVED, ahead or _NOTHING_AHEAD)
        if written and ahead:
            ahead.add(entry)
        return written

    def hold(self, entry: Entry) -> list[Written]:
        """Return the journal records that reserve money until `entry.until`, unless already done. Raises like `transfer`."""
        if not entry.until > entry.at:
            raise UsageError(f"the reservation {entry.id!r} is invalid: it must expire after it starts")
        if len(self.held) >= HOLDS_MAX and entry.id not in self.held:
            raise BankFull(f"limit of {HOLDS_MAX} pending payments reached", hint="try again in a moment")
        return self._begin(entry, _HELD, _NOTHING_AHEAD)

    def post(self, id: str, usd_micro: int, now: float) -> list[Written]:
        """Return the journal records that pay the reservation `id`, unless already done. Raises `NotFound` or `UsageError`."""
        _check_amount(usd_micro, least=0)
        if (ended := self._ended.get(id)) is not None and ended.entry.until:
            if ended.paid != usd_micro:
                raise UsageError(
                    f"the reservation {id!r} has ended with a different amount paid: {ended.paid} micro-dollars"
                )
            return []
        held = self.held.get(id)
        if held is None:
            raise NotFound(f"there is no reservation {id!r}")
        if usd_micro > held.usd_micro:
            raise UsageError(
                f"{usd_micro} micro-dollars are more than the {held.usd_micro} reserved under {id!r}"
            )
        return [(_SETTLED, _encode((id, usd_micro, now)))]

    def void(self, id: str, now: float) -> list[Written]:
        """Return the journal records that release the reservation `id` without paying. Raises like `post`."""
        return self.post(id, 0, now)

    def settle(self, settlement: Settlement) -> list[Written]:
        """Return the journal record for a request to an outside payment service.

        The service is asked to pay a reserved amount. That reservation no longer expires; only `post` or `void` ends it.
        """
        if settlement.id not in self.held:
            raise NotFound(f"cannot settle the payment: there is no reservation {settlement.id!r}")
        if len(self.settlements) >= SETTLEMENTS_MAX:
            raise BankFull(
                f"limit reached: {SETTLEMENTS_MAX} settlements are in progress or in doubt (payments by outside services)",
                hint="list those with an unknown outcome: `aip bank doubts`",
            )
        return [(_ASKED, _encode(settlement))]

    def close(self, id: str) -> list[Written]:
        """Forget the outside payment `id`, once its payer has received the call's response or a refund."""
        return [(_CLOSED, _encode(id))] if id in self.settlements else []

    def outdated(self, now: float) -> list[Written]:
        """Return the journal records that release expired reservations and remove old settlements.

        A settlement is old if its payer has not fetched the response to the paid call within `COLLECT_S`.
        """
        freed = [
            (_SETTLED, _encode((id, 0, now)))
            for id, held in self.held.items()
            if held.until <= now and id not in self.settlements
        ]
        left = (
            id for id, item in self.settlements.items() if id not in self.held and item.at <= now - COLLECT_S
        )
        return freed + [(_CLOSED, _encode(id)) for id in left]

    def allow(self, account: str, usd_micro: int) -> list[Written]:
        """Set an account's credit: the amount by which its balance may go below 0."""
        _check_account(account)
        _check_amount(usd_micro, least=0)
        self._check_room(account)
        return [] if self._credit.get(account, 0) == usd_micro else [(_CREDIT, _encode((account, usd_micro)))]

    def _begin(self, entry: Entry, kind: int, ahead: Ahead) -> list[Written]:
        if not 0 < len(entry.id) <= TEXT_CHARS_MAX or len(entry.purpose) > TEXT_CHARS_MAX:
            raise UsageError(
                f"invalid id or purpose: the limit is {TEXT_CHARS_MAX} characters, and an id cannot be empty"
            )
        ended = self._ended.get(entry.id)
        earlier = ended.entry if ended else self.held.get(entry.id) or ahead.entries.get(entry.id)
        if earlier is not None:
            if not entry.repeats(earlier):
                raise UsageError(
                    f"the id {entry.id!r} already belongs to another payment", hint="use a new id"
                )
            return []
        has_new_account = entry.source not in self._balances or entry.target not in self._balances
        if has_new_account:
            _check_account(entry.source)
            _check_account(entry.target)
        _check_amount(entry.usd_micro, least=1)
        if entry.source == entry.target:
            raise UsageError(f"the source and target accounts are the same: {entry.source} would pay itself")
        if has_new_account:
            self._check_room(*{entry.source, entry.target, *ahead.moved})
        if not entry.source.startswith(OUTSIDE):
            now = self.balance(entry.source)
            free = max(0, now.usd_micro + ahead.moved.get(entry.source, 0) + now.credit - now.held)
            if entry.usd_micro > free:
                raise NoFunds(
                    f"insufficient funds: {entry.source} has {dollars(free)} of the {dollars(entry.usd_micro)} that are needed",
                    account=entry.source,
                    free=free,
                )
        return [(kind, _encode(entry))]

    def _check_room(self, *accounts: str) -> None:
        unknown = [
            account for account in accounts if account not in self._balances and account not in self._credit
        ]
        if unknown and len(self._balances.keys() | self._credit.keys()) + len(unknown) > ACCOUNTS_MAX:
            raise BankFull(f"the bank has reached its limit of {ACCOUNTS_MAX} accounts")

    # The journal ----------------------------------------------------------------------------------------------------

    def apply(self, record: Record) -> None:
        self.fold(record.kind, record.payload)

    def fold(self, kind: int, payload: bytes) -> None:
        if kind == _MOVED:
            entry = _entry.decode(payload)
            self._pay(entry, entry.usd_micro, entry.at)
        elif kind == _HELD:
            entry = _entry.decode(payload)
            self.held[entry.id] = entry
            self._held_of[entry.source] += entry.usd_micro
        elif kind == _SETTLED:
            id, paid, at = _settled.decode(payload)
            entry = self.held.pop(id)
            self._held_of[entry.source] -= entry.usd_micro
            self._pay(entry, paid, at)
        elif kind == _CREDIT:
            account, usd_micro = _credit.decode(payload)
            self._credit[account] = usd_micro
        elif kind == _ASKED:
            settlement = _asked.decode(payload)
            self.settlements[settlement.id] = settlement
        elif kind == _CLOSED:
            del self.settlements[_closed.decode(payload)]

    def _pay(self, entry: Entry, usd_micro: int, at: float) -> None:
        self._ended[entry.id] = Ended(entry, usd_micro)
        if len(self._ended) > REMEMBERED_MAX:
            self._ended.popitem(last=False)
        if not usd_micro:
            return
        self._balances[entry.source] = self._balances.get(entry.source, 0) - usd_micro
        self._balances[entry.target] = self._balances.get(entry.target, 0) + usd_micro
        day = int(at // DAY_S)
        lines = self._days.get(day)
        if lines is None:
            lines = self._days[day] = {}
            for old in [stored for stored in self._days if stored <= day - DAYS_KEPT]:
                del self._days[old]
        pair = entry.source, entry.target, entry.purpose
        if pair not in lines and len(lines) >= LINES_MAX:
            pair = entry.source, entry.target, ""
        count, total = lines.get(pair, (0, 0))
        lines[pair] = count + 1, total + usd_micro

    def snapshot(self) -> bytes:
        days = {
            day: [(pair, count, total) for pair, (count, total) in lines.items()]
            for day, lines in self._days.items()
        }
        held, ended = list(self.held.values()), list(self._ended.values())
        settlements = list(self.settlements.values())
        return _encode(_Snapshot(self._balances, self._credit, held, ended, days, settlements))

    def restore(self, snapshot: bytes) -> None:
        state = _snapshot.decode(snapshot)
        self._balances, self._credit = state.balances, state.credit
        self.held = {entry.id: entry for entry in state.held}
        for entry in state.held:
            self._held_of[entry.source] += entry.usd_micro
        self._ended = OrderedDict((item.entry.id, item) for item in state.ended)
        self.settlements = {item.id: item for item in state.settlements}
        self._days = {
            day: {pair: (count, total) for pair, count, total in lines} for day, lines in state.days.items()
        }


class CheckedBooks(Books):
    """A ledger that checks, while replaying a journal, that each payment preserves the sum of the balances."""

    def __init__(self) -> None:
        super().__init__()
        self.unbalanced: list[str] = []  # The ids of the payments that changed the sum of all balances.

    def _pay(self, entry: Entry, usd_micro: int, at: float) -> None:
        before = self._both(entry)
        super()._pay(entry, usd_micro, at)
        if self._both(entry) != before:
            self.unbalanced.append(entry.id)

    def _both(self, entry: Entry) -> int:
        return self._balances.get(entry.source, 0) + self._balances.get(entry.target, 0)


def problems(books: Books) -> Sequence[str]:
    """Return a description of each violated ledger invariant; the result is empty for a consistent ledger."""
    faults = [] if books.total == 0 else [f"the balances add up to {books.total}, not to 0"]
    if isinstance(books, CheckedBooks):
        faults += [f"the payment {id} does not add up" for id in books.unbalanced]
    for balance in books.balances():
        if not balance.account.startswith(OUTSIDE) and balance.usd_micro + balance.credit < balance.held:
            faults.append(
                f"{balance.account} is {balance.held - balance.usd_micro - balance.credit} below its credit"
            )
    return faults


def _check_account(account: str) -> None:
    if not ACCOUNT.match(account):
        raise UsageError(
            f"not an account: {account[:80]!r}", hint="use the form project:NAME, slots:KIND or outside:NAME"
        )


def _check_amount(usd_micro: int, *, least: int) -> None:
    if type(usd_micro) is not int or not least <= usd_micro <= USD_MICRO_MAX:
        raise UsageError(
            f"not an amount in micro-dollars: {str(usd_micro)[:80]}", hint="give the amount as a whole number"
        )
