"""The books of the bank: who owes whom, in whole micro-dollars.

    transfer         moves money from one account to another
    hold             sets money of an account aside for another one, until a time
      post           pays what was held, or a part of it; the rest is free again
      void           frees all of it, as does the time
      settle         notes that money outside of the bank is asked for: what is held stays, until its outcome is known

Accounts are `project:NAME`; `stake:PROJECT/OFFER`, with what a seller pays for broken promises; `slots:KIND`, which gets what
runs pay for slots on nodes of a kind (`slots.py`); and `outside:NAME`, through which money enters and leaves. Budgets and quotas
say what may be spent: the bank says who owes whom.

Guarantees
  - Double entry: the balances of all accounts add up to 0 after each record.
  - An account never goes below its credit, which is 0 unless the owner allows more. Those of `outside` have no limit.
  - Each operation has an id from its caller. The same id again is a repeat, and moves nothing; with other contents it is refused.

`Books` is pure. Each method that changes something returns journal records, which the caller journals and applies (`apply`).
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
# The largest whole number that every JSON reader takes exactly: nine billion dollars.
USD_MICRO_MAX = 2**53 - 1
TEXT_CHARS_MAX = 200  # Of an id, and of what an operation is for.
ACCOUNTS_MAX = 100_000
HOLDS_MAX = 100_000  # Open ones. Each call that is being paid has one.
SETTLEMENTS_MAX = 1_000  # If so many are in doubt, no more should follow.
REMEMBERED_MAX = 250_000  # Ended operations whose repetition is recognised: some 95 MB.
# Of the statements of one day. What is beyond them has a common line for each pair of accounts.
LINES_MAX = 100_000
DAYS_KEPT = 400  # Of statements: a year, and time to read it.
DAY_S = 86_400
COLLECT_S = DAY_S  # Until then a payer can fetch an answer that came late.

FORM = FIRST  # The format of the journal, by version.

Written = tuple[int, bytes]
Pair = tuple[str, str, str]  # Source and target of money, and what it was for.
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
    """Money that moved, or is held until a time."""

    id: str
    at: float
    source: str
    target: str
    usd_micro: int
    purpose: str = ""
    until: float = 0.0  # Of a hold.

    def repeats(self, known: Entry) -> bool:
        return (self.source, self.target, self.usd_micro, self.purpose, bool(self.until)) == (
            known.source,
            known.target,
            known.usd_micro,
            known.purpose,
            bool(known.until),
        )


class Payment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transfer, as clients ask for it."""

    id: str
    source: str
    target: str
    usd_micro: int
    by: str  # The person.
    purpose: str = ""


class Ended(msgspec.Struct, frozen=True, array_like=True, gc=False):
    entry: Entry
    paid: int  # Of a hold, 0 to what was held.


class Settlement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to somebody outside to pay what is held. It is in doubt until he has answered."""

    id: str  # Of the hold.
    at: float
    url: str  # Who is asked,
    request: bytes  # and what.
    purpose: str
    payer: str
    network: str
    call: bytes = b""  # A digest of what is paid for.


class Line(msgspec.Struct, frozen=True):
    """A line of a statement: the payments of one day between two accounts, for one purpose."""

    day: int  # Since 1970, in UTC.
    account: str  # The other one.
    purpose: str
    count: int
    usd_micro: int  # Negative: paid.


class Balance(msgspec.Struct, frozen=True):
    account: str
    usd_micro: int
    held: int  # Of the balance, for what is in progress.
    credit: int

    @property
    def free(self) -> int:
        """The most that the account can pay now."""
        return max(0, self.usd_micro + self.credit - self.held)


class Ahead:
    """Transfers that go into the journal in one write: the decision on the next one counts those before it."""

    __slots__ = ("entries", "moved")

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}  # By id.
        self.moved: dict[str, int] = {}  # By account, what its balance gains.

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
    """The account with what a project pays if it breaks the promise of its offer PROJECT/NAME."""
    return f"{STAKE}{offer}"


class Books:
    def __init__(self) -> None:
        self._balances: dict[str, int] = {}
        self._credit: dict[str, int] = {}
        self.held: dict[str, Entry] = {}  # By id, in the order in which they began.
        self._held_of: Counter[str] = Counter()
        # The oldest first. A dict would search for its first entry behind all those that were removed.
        self._ended: OrderedDict[str, Ended] = OrderedDict()
        self._days: dict[int, dict[Pair, tuple[int, int]]] = {}  # Number and sum of payments.
        # Those in doubt, and those whose payers have paid and have no answer yet. By their hold's id, the oldest first.
        self.settlements: dict[str, Settlement] = {}

    # Known amounts --------------------------------------------------------------------------------------------------

    @property
    def total(self) -> int:
        """The sum of all balances, which is 0."""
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
        """The payments of an account, by day, other account and purpose."""
        for day, pairs in self._days.items():
            if since_day <= day <= until_day:
                for (source, target, purpose), (count, usd_micro) in sorted(pairs.items()):
                    if target == account:
                        yield Line(day, source, purpose, count, usd_micro)
                    if source == account:
                        yield Line(day, target, purpose, count, -usd_micro)

    def paid(self, id: str) -> int | None:
        """The amount that an ended operation has paid; None for one that is not known, or is held."""
        known = self._ended.get(id)
        return None if known is None else known.paid

    @property
    def ended(self) -> Collection[Ended]:
        """The operations whose repetition is recognised, the oldest first."""
        return self._ended.values()

    # Decisions ------------------------------------------------------------------------------------------------------

    def transfer(self, entry: Entry, ahead: Ahead | None = None) -> list[Written]:
        """Move money. Nothing for a repeat. `ahead` gets the entry. Raises `NoFunds`, `UsageError`, `BankFull`."""
        if entry.until:
            entry = msgspec.structs.replace(entry, until=0.0)
        written = self._begin(entry, _MOVED, ahead or _NOTHING_AHEAD)
        if written and ahead:
            ahead.add(entry)
        return written

    def hold(self, entry: Entry) -> list[Written]:
        """Set money aside until `entry.until`. Nothing for a repeat. Raises as `transfer`."""
        if not entry.until > entry.at:
            raise UsageError(f"the hold {entry.id!r} ends before it begins")
        if len(self.held) >= HOLDS_MAX and entry.id not in self.held:
            raise BankFull(f"limit of {HOLDS_MAX} reservations reached", hint="try again in a moment")
        return self._begin(entry, _HELD, _NOTHING_AHEAD)

    def post(self, id: str, usd_micro: int, now: float) -> list[Written]:
        """Pay a part of what is held, or all. Nothing for a repeat. Raises `NotFound`, `UsageError`."""
        _check_amount(usd_micro, least=0)
        if (known := self._ended.get(id)) is not None and known.entry.until:
            if known.paid != usd_micro:
                raise UsageError(f"the hold {id!r} has ended: {known.paid} micro-dollars were paid")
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
        """Free what is held. Raises as `post`."""
        return self.post(id, 0, now)

    def settle(self, settlement: Settlement) -> list[Written]:
        """Note that somebody outside is asked to pay what is held. Only `post` and `void` end such a hold, and no time."""
        if settlement.id not in self.held:
            raise NotFound(f"there is no reservation {settlement.id!r}")
        if len(self.settlements) >= SETTLEMENTS_MAX:
            raise BankFull(
                f"{SETTLEMENTS_MAX} settlements are in progress or in doubt, the limit",
                hint="see `aip bank doubts`",
            )
        return [(_ASKED, _encode(settlement))]

    def close(self, id: str) -> list[Written]:
        """Forget a settlement whose payer has his answer, or his money."""
        return [(_CLOSED, _encode(id))] if id in self.settlements else []

    def outdated(self, now: float) -> list[Written]:
        """Free what is held for too long, and close settlements whose answers nobody has fetched."""
        freed = [
            (_SETTLED, _encode((id, 0, now)))
            for id, held in self.held.items()
            if held.until <= now and id not in self.settlements
        ]
        left = (
            id for id, one in self.settlements.items() if id not in self.held and one.at <= now - COLLECT_S
        )
        return freed + [(_CLOSED, _encode(id)) for id in left]

    def allow(self, account: str, usd_micro: int) -> list[Written]:
        """Let an account go below 0 by an amount."""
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
        known = ended.entry if ended else self.held.get(entry.id) or ahead.entries.get(entry.id)
        if known is not None:
            if not entry.repeats(known):
                raise UsageError(f"the id {entry.id!r} belongs to another payment", hint="use a new one")
            return []
        has_new_account = entry.source not in self._balances or entry.target not in self._balances
        if has_new_account:
            _check_account(entry.source)
            _check_account(entry.target)
        _check_amount(entry.usd_micro, least=1)
        if entry.source == entry.target:
            raise UsageError(f"{entry.source} would pay itself")
        if has_new_account:
            self._check_room(*{entry.source, entry.target, *ahead.moved})
        if not entry.source.startswith(OUTSIDE):
            now = self.balance(entry.source)
            free = max(0, now.usd_micro + ahead.moved.get(entry.source, 0) + now.credit - now.held)
            if entry.usd_micro > free:
                raise NoFunds(
                    f"{entry.source} has {dollars(free)} of the {dollars(entry.usd_micro)} that are needed",
                    account=entry.source,
                    free=free,
                )
        return [(kind, _encode(entry))]

    def _check_room(self, *accounts: str) -> None:
        unknown = [
            account for account in accounts if account not in self._balances and account not in self._credit
        ]
        if unknown and len(self._balances.keys() | self._credit.keys()) + len(unknown) > ACCOUNTS_MAX:
            raise BankFull(f"the bank has {ACCOUNTS_MAX} accounts, the limit")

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
            for old in [one for one in self._days if one <= day - DAYS_KEPT]:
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
        found = _snapshot.decode(snapshot)
        self._balances, self._credit = found.balances, found.credit
        self.held = {entry.id: entry for entry in found.held}
        for entry in found.held:
            self._held_of[entry.source] += entry.usd_micro
        self._ended = OrderedDict((one.entry.id, one) for one in found.ended)
        self.settlements = {one.id: one for one in found.settlements}
        self._days = {
            day: {pair: (count, total) for pair, count, total in lines} for day, lines in found.days.items()
        }


class CheckedBooks(Books):
    """Books that add up each payment while they are read from a journal."""

    def __init__(self) -> None:
        super().__init__()
        self.unbalanced: list[str] = []  # The ids of payments after which the sum was another one.

    def _pay(self, entry: Entry, usd_micro: int, at: float) -> None:
        before = self._both(entry)
        super()._pay(entry, usd_micro, at)
        if self._both(entry) != before:
            self.unbalanced.append(entry.id)

    def _both(self, entry: Entry) -> int:
        return self._balances.get(entry.source, 0) + self._balances.get(entry.target, 0)


def problems(books: Books) -> Sequence[str]:
    """Sums that are wrong, in words; none in good books."""
    found = [] if books.total == 0 else [f"the balances add up to {books.total}, not to 0"]
    if isinstance(books, CheckedBooks):
        found += [f"the payment {id} does not add up" for id in books.unbalanced]
    for one in books.balances():
        if not one.account.startswith(OUTSIDE) and one.usd_micro + one.credit < one.held:
            found.append(f"{one.account} is {one.held - one.usd_micro - one.credit} below its credit")
    return found


def _check_account(account: str) -> None:
    if not ACCOUNT.match(account):
        raise UsageError(
            f"not an account: {account[:80]!r}", hint="write project:NAME, slots:KIND or outside:NAME"
        )


def _check_amount(usd_micro: int, *, least: int) -> None:
    if type(usd_micro) is not int or not least <= usd_micro <= USD_MICRO_MAX:
        raise UsageError(
            f"not an amount in micro-dollars: {str(usd_micro)[:80]}", hint="it is a whole number"
        )
