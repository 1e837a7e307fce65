"""Budgets: a tree of accounts that hundreds of agents can share without overspending it.

An account is a path, `plan/task/agent`. Its parent is the part before the last slash, unless `open` names another. An account
may limit any unit (tokens, usd_micro, tool_calls, messages, …). If neither the account nor an ancestor limits a unit, spending
of that unit is just counted. All amounts are integers.

Each run has one `Ledger`, which is the authority. A cell reserves a part of an account at the ledger in advance, as a
`BudgetLease`. The cell spends from that lease, so a message costs no round trip. `BudgetCheck` charges each message to the
lease of its account. A reservation has this life cycle:

    reserve ──┬─► open ──settle──► closed      the reservation's spending is charged, and the rest is freed
    draw ─────┘   │ ▲  ──lost────► closed      the whole reservation counts as spent, since its holder is gone
                  └─┘ report, draw again       `report` charges the spending so far; `draw` enlarges the reservation

For every account and unit, after every operation:

    spent, reserved = the account's own + its children's; a closed child's spending becomes its parent's own
    spent + reserved <= limit + overrun

`overrun` grows only when `report` or `settle` charges more than the limit allows. That can happen because the price of a
model's answer is known only afterwards.

Guarantees. `reserve` and `draw` check the account and all its ancestors before they change anything. They grant all or nothing,
and never more than a limit allows. Actual spending is always charged in full. If an account exceeds any limit, it and its
sub-accounts grant nothing in any unit until the limit is raised. A report states the total spent so far, so a repeated or late
report changes nothing. The same operations always give the same ledger. `to_state` converts a ledger to plain data for
comparison.

Not guaranteed. The ledger does not notice that the holder of a reservation is gone: the caller must call `lost`. Reserved
budget is unavailable to other spenders. So `draw` grants at most a quarter of the remaining budget, unless the immediate need
is larger. Leases therefore shrink as the budget runs out (guided self-scheduling: Polychronopoulos and Kuck, 1987).

A refusal is *returned* as `BudgetExceeded`, since running out of budget is expected. Only misuse raises (`NotFound`,
`UsageError`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ..base.formats.amounts import AMOUNT_MAX as AMOUNT_MAX, figure, unit_name, unit_of
from ..errors import AIPError, BudgetExceeded, BudgetNotDrawn, NotFound, UsageError

if TYPE_CHECKING:
    from ..runtime.envelope import Envelope

ACCOUNTS_MAX = 250_000  # Twice the maximum number of items in a `for_each`.
RESERVATIONS_MAX = 250_000
DEPTH_MAX = 16  # Allows plan/task/agent, plus levels for agents that delegate parts of their budget.
UNITS_MAX = 16

DRAW_SHARE = 4  # Beyond what it needs at once, a draw gets at most 1/4 of what is left.


LEASES_MAX = 10_000  # The maximum number of budget accounts from which one cell may spend at a time.
LOW_WATER = 4  # A lease requests more budget when less than 1/4 of its usual request (`CHUNKS`) is left.
SPENT_SHARE = 4  # The amount that a lease requests in advance grows to 1/4 of what the lease has spent.
GROWTH_MAX = 64  # The amount that a lease requests in advance grows to at most this multiple of `CHUNKS`.
# A lease requests at most 1/64 of the ledger's remaining budget in advance, so that unused leases do not starve other cells.
LEFT_SHARE = 64
# For a unit that is not in `CHUNKS`, a lease requests this multiple of the amount currently needed.
CHUNK_OF_NEED = 4

Amounts = Mapping[str, int]

MESSAGE_COST: Amounts = {"messages": 1}
CHUNKS: Amounts = {  # The budget that a cell first reserves in advance, by unit: a few seconds' worth.
    "messages": 64,
    "tool_calls": 8,
    "tokens": 20_000,
    "usd_micro": 50_000,
}

RunsLow = Callable[[str], None]


Path = list[tuple[str, "_Account"]]  # An account and its ancestors, with the root last.


def account_of(*names: str) -> str:
    """Join names into an account path. Slashes inside a name become colons: `r-1/audit/greeter:ada`."""
    return "/".join(name.replace("/", ":") for name in names)


def task_of(account: str) -> str:
    """Return the name of the task (or of the service's agent) that owns an account of a run."""
    return account.split("/")[1]


def parent_of(account: str) -> str:
    return account.rpartition("/")[0]


def check_amounts(amounts: Amounts) -> None:
    for unit, amount in amounts.items():
        if not isinstance(amount, int) or isinstance(amount, bool) or not 0 <= amount <= AMOUNT_MAX:
            raise UsageError(
                f"{unit}: {amount!r} is not an amount that a budget can count",
                hint="use a whole number that is not negative",
            )


def add(total: dict[str, int], amounts: Amounts) -> None:
    for unit, amount in amounts.items():
        total[unit] = total.get(unit, 0) + amount


def positive(amounts: Amounts) -> dict[str, int]:
    return {unit: amount for unit, amount in amounts.items() if amount}


@dataclass(frozen=True, slots=True)
class CountCost:
    """Work for a task's unit has had this cost. The cell `holder` sends its costs in the order of their `number`."""

    task: str
    unit: int
    cost: dict[str, int]
    holder: str
    number: int


@dataclass(frozen=True, slots=True)
class Reservation:
    """Budget set aside for the spender `holder`. `amounts` is the total reserved so far, `spent` the total reported as spent."""

    id: str
    account: str
    holder: str
    amounts: Amounts
    spent: Amounts


@dataclass(frozen=True, slots=True)
class Statement:
    """A report of one account. `spent` and `reserved` include all of its sub-accounts."""

    account: str
    limits: Amounts
    spent: Amounts
    reserved: Amounts
    overrun: Amounts


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """A lease's request to the ledger: record what was spent, then grant from `at_least` to `wanted` of each unit."""

    account: str
    holder: str
    spent: Amounts
    wanted: Amounts
    at_least: Amounts


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """The ledger's answer to a `LeaseRequest`. `refusal` is set if the `reservation` could not be enlarged."""

    reservation: Reservation
    refusal: BudgetExceeded | None
    left: Amounts = field(default_factory=dict)  # The amount that can still be drawn, for each limited unit.


@dataclass(frozen=True, slots=True)
class LeaseReturn:
    """The final report of a lease that closes, for `Ledger.settle`."""

    reservation: str
    spent: Amounts


@dataclass(slots=True)
class _Account:
    limits: dict[str, int]
    parent: str
    children: int = 0
    holds: int = 0  # The number of open reservations on this account, excluding its sub-accounts.
    # The amounts spent by this account itself or by its closed children.
    own: dict[str, int] = field(default_factory=dict)
    spent: dict[str, int] = field(default_factory=dict)
    reserved: dict[str, int] = field(default_factory=dict)
    overrun: dict[str, int] = field(default_factory=dict)

    def left(self, unit: str) -> int | None:
        """Return the remaining limit of a unit (negative if exceeded), or None if the unit has no limit."""
        limit = self.limits.get(unit)
        return None if limit is None else limit - self.spent.get(unit, 0) - self.reserved.get(unit, 0)


@dataclass(slots=True)
class _Hold:
    account: str
    holder: str
    granted: dict[str, int]
    spent: dict[str, int] = field(default_factory=dict)

    def outstanding(self, unit: str) -> int:
        return max(0, self.granted.get(unit, 0) - self.spent.get(unit, 0))


class Ledger:
    """The authoritative record of a tree of budget accounts. It is not thread-safe: one actor owns it."""

    def __init__(self) -> None:
        self._accounts: dict[str, _Account] = {}
        self._holds: dict[str, _Hold] = {}
        self._by_holder: dict[str, dict[str, None]] = {}  # Each holder's reservation ids, oldest first.
        self._units: set[str] = set()
        self._number = 0
        self.unsettled: dict[str, int] = {}  # Spending that open reservations have reported.

    # Accounts

    def open(self, account: str, limits: Amounts | None = None, parent: str = "") -> None:
        """Open an account under an open parent, or a root if the path has one name."""
        _check_path(account)
        self._admit(limits or {})
        if account in self._accounts:
            raise UsageError(f"account {account} is open already")
        if len(self._accounts) >= ACCOUNTS_MAX:
            raise UsageError(
                f"too many accounts are open: the limit is {ACCOUNTS_MAX}",
                hint="close those whose work has ended",
            )
        if parent := parent or parent_of(account):
            self._account(parent).children += 1
        self._accounts[account] = _Account(dict(limits or {}), parent)

    def part(self, account: str, part: str, limits: Amounts) -> bool:
        """Open the sub-account `part` of `account`, or else replace its limits. Return whether it is new."""
        if parent_of(part) != account:
            raise UsageError(f"{part} is not a part (a direct sub-account) of {account}")
        existing = self._accounts.get(part)
        if existing is None:
            self.open(part, limits)
        else:
            self.replace_limits(part, limits)
        return existing is None

    def close(self, account: str) -> None:
        """Close an account without open children and reservations. What it has spent becomes its parent's own spending."""
        node = self._account(account)
        if node.children or node.holds:
            raise UsageError(
                f"cannot close the account: {account} has {node.children} open children and {node.holds} open reservations",
                hint="close the children and settle the reservations first; call `lost` if a reservation's holder is gone",
            )
        del self._accounts[account]
        parent = self._accounts.get(node.parent)
        if parent is not None:
            parent.children -= 1
            add(parent.own, node.spent)

    def limit(self, account: str, unit: str, amount: int) -> None:
        """Change a limit while the account is in use. It cannot be lowered below the amount spent and reserved."""
        node = self._account(account)
        self._admit({unit: amount})
        used = node.spent.get(unit, 0) + node.reserved.get(unit, 0)
        if amount < used and amount < node.limits.get(unit, amount + 1):
            raise UsageError(
                f"{account} has used {figure(unit, used)} {unit_name(unit)}; its limit cannot become {figure(unit, amount)}"
            )
        node.limits[unit] = amount

    def replace_limits(self, account: str, limits: Amounts) -> None:
        """Replace an account's limits regardless of its usage. An account that exceeds a limit grants nothing more."""
        self._admit(limits)
        self._account(account).limits = dict(limits)

    def statement(self, account: str) -> Statement:
        node = self._account(account)
        spent, reserved = positive(node.spent), positive(node.reserved)
        return Statement(account, dict(node.limits), spent, reserved, positive(node.overrun))

    def accounts(self) -> Iterator[str]:
        return iter(self._accounts)

    def lineage(self, account: str) -> list[str]:
        """Return the names of the account and its ancestors, with the root last."""
        return [name for name, _ in self._path(account)]

    def available(self, account: str, unit: str) -> int | None:
        """Return the amount that can be reserved under all limits up to the root, or None if the unit is unlimited."""
        room = [left for _, node in self._path(account) if (left := node.left(unit)) is not None]
        return max(0, min(room)) if room else None

    # Reservations

    def reserve(self, account: str, amounts: Amounts, *, holder: str = "") -> Reservation | BudgetExceeded:
        """Reserve all of `amounts`. If they do not fit, reserve nothing and return the error."""
        return self.draw(account, amounts, amounts, holder=holder)

    def draw(
        self, account: str, wanted: Amounts, at_least: Amounts, *, into: str | None = None, holder: str = ""
    ) -> Reservation | BudgetExceeded:
        """Reserve between `at_least` and `wanted` of each unit. With `into`, enlarge that open reservation instead."""
        self._admit(at_least)
        self._admit(wanted)
        hold = None if into is None else self._hold(into)
        if hold is not None and hold.account != account:
            raise UsageError(f"reservation {into} belongs to {hold.account}, not to {account}")
        path = self._path(account)
        granted = self._grant(path, {**at_least, **wanted}, at_least)
        if isinstance(granted, BudgetExceeded):
            return granted
        if hold is None or into is None:
            into = self._open_hold(account, holder)
            hold = self._holds[into]
        for unit, amount in granted.items():
            # The holder may have spent more than it was granted. That excess is already charged, so it must not use up the new
            # `amount`. Therefore add `amount` to the larger of the granted and the spent total.
            before = hold.outstanding(unit)
            hold.granted[unit] = max(hold.granted.get(unit, 0), hold.spent.get(unit, 0)) + amount
            for _, node in path:
                node.reserved[unit] = node.reserved.get(unit, 0) + hold.outstanding(unit) - before
        return self._reservation(into, hold)

    def grant(self, request: LeaseRequest) -> LeaseGrant:
        """Charge the spending reported in `request`, then open or enlarge the requesting cell's reservation on that account.

        The reservation exists even if nothing can be granted, because what was spent has to be counted somewhere.
        """
        account = request.account
        ids = (id for id in self._by_holder.get(request.holder, ()) if self._holds[id].account == account)
        id = next(ids, None) or self._open_hold(account, request.holder)
        self.report(id, request.spent)
        answer = self.draw(account, request.wanted, request.at_least, into=id)
        # Report the remaining budget of every unit that has a limit, even if the lease never spends that unit. Policies may
        # read these figures.
        units = dict.fromkeys(unit for _, node in self._path(account) for unit in node.limits)
        left = {unit: least for unit in units if (least := self.available(account, unit)) is not None}
        return LeaseGrant(self.reservation(id), answer if isinstance(answer, BudgetExceeded) else None, left)

    def report(self, reservation: Reservation | str, spent: Amounts) -> None:
        """Charge the reservation's total spending so far. A report with a lower total than before is stale, and is ignored."""
        _, hold = self._known(reservation)
        self._charge(hold, spent, closing=False)

    def settle(self, reservation: Reservation | str, spent: Amounts) -> None:
        """Close the reservation: charge `spent` in total, even if it exceeds what was reserved, and free the rest."""
        id, hold = self._known(reservation)
        self._charge(hold, spent, closing=True)
        self._drop_hold(id, hold)

    def release(self, reservation: Reservation | str) -> None:
        """Close a reservation without charging more than was already reported."""
        self.settle(reservation, {})

    def lost(self, holder: str) -> None:
        """Close all reservations of a holder that is gone. It can no longer report, so its reserved amounts count as spent."""
        for id in list(self._by_holder.get(holder, ())):
            self.settle(id, self._holds[id].granted)

    def reservation(self, id: str) -> Reservation:
        return self._reservation(id, self._hold(id))

    def reservations(self) -> list[Reservation]:
        return [self._reservation(id, hold) for id, hold in self._holds.items()]

    # State

    def to_state(self) -> dict[str, Any]:
        """Return the ledger as plain data, without the derived totals."""
        return {
            "number": self._number,
            "accounts": [
                [name, dict(node.limits), positive(node.own), positive(node.overrun)]
                for name, node in self._accounts.items()
            ],
            "reservations": [
                [id, hold.account, hold.holder, dict(hold.granted), dict(hold.spent)]
                for id, hold in self._holds.items()
            ],
        }

    # Internals

    def _grant(self, path: Path, wanted: Amounts, at_least: Amounts) -> dict[str, int] | BudgetExceeded:
        """Compute how much of each unit all limits on the path allow, without changing the ledger."""
        for name, node in path:
            for unit in node.limits:
                if (node.left(unit) or 0) < 0:
                    return _exceeded(name, node, unit, at_least.get(unit, 0))
        granted = {}
        for unit, most in wanted.items():
            least = at_least.get(unit, 0)
            rooms = [(left, name, node) for name, node in path if (left := node.left(unit)) is not None]
            room, name, node = min(rooms, key=lambda entry: entry[0]) if rooms else (most, *path[0])
            if least > room:
                return _exceeded(name, node, unit, least)
            share = room // DRAW_SHARE if rooms else most
            granted[unit] = max(least, min(most, share))
        return granted

    def _charge(self, hold: _Hold, spent: Amounts, *, closing: bool) -> None:
        self._admit(spent)
        path, own = self._path(hold.account), self._accounts[hold.account].own
        for unit in dict.fromkeys((*hold.granted, *spent)):
            before = hold.outstanding(unit)
            new = max(0, spent.get(unit, 0) - hold.spent.get(unit, 0))
            hold.spent[unit] = hold.spent.get(unit, 0) + new
            _charge_path(path, unit, new, before - (0 if closing else hold.outstanding(unit)))
            own[unit] = own.get(unit, 0) + new
            self.unsettled[unit] = self.unsettled.get(unit, 0) + new - (hold.spent[unit] if closing else 0)

    def _account(self, account: str) -> _Account:
        node = self._accounts.get(account)
        if node is None:
            raise NotFound(f"there is no open account {account!r}")
        return node

    def _path(self, account: str) -> Path:
        """Return the account and its ancestors, with the root last."""
        path = [(account, self._account(account))]
        while account := path[-1][1].parent:
            path.append((account, self._accounts[account]))
        return path

    def _hold(self, id: str) -> _Hold:
        hold = self._holds.get(id)
        if hold is None:
            raise NotFound(
                f"there is no open reservation {id!r}", hint="it was settled, released or lost before"
            )
        return hold

    def _known(self, reservation: Reservation | str) -> tuple[str, _Hold]:
        id = reservation if isinstance(reservation, str) else reservation.id
        return id, self._hold(id)

    def _open_hold(self, account: str, holder: str) -> str:
        if len(self._holds) >= RESERVATIONS_MAX:
            raise UsageError(
                f"limit of {RESERVATIONS_MAX} open reservations reached", hint="settle or release some"
            )
        self._number += 1
        id = str(self._number)
        self._account(account).holds += 1
        self._holds[id] = _Hold(account, holder, {})
        self._by_holder.setdefault(holder, {})[id] = None
        return id

    def _drop_hold(self, id: str, hold: _Hold) -> None:
        self._accounts[hold.account].holds -= 1
        del self._holds[id]
        held_ids = self._by_holder[hold.holder]
        del held_ids[id]
        if not held_ids:
            del self._by_holder[hold.holder]

    def _reservation(self, id: str, hold: _Hold) -> Reservation:
        return Reservation(id, hold.account, hold.holder, dict(hold.granted), dict(hold.spent))

    def _admit(self, amounts: Amounts) -> None:
        """Refuse amounts that are not valid, and more than UNITS_MAX units."""
        check_amounts(amounts)
        if not self._units.issuperset(amounts):
            units = self._units.union(amounts)
            if len(units) > UNITS_MAX:
                raise UsageError(
                    f"a budget can have at most {UNITS_MAX} units, not {', '.join(sorted(units))}"
                )
            self._units = units


def _check_path(account: str) -> None:
    names = account.split("/")
    if not all(names) or len(names) > DEPTH_MAX:
        raise UsageError(
            f"{account!r} is not an account", hint=f"write 1 to {DEPTH_MAX} names with slashes between them"
        )


def _charge_path(path: Path, unit: str, spent: int, freed: int) -> None:
    """Add `spent` to each account in `path`, subtract `freed` from its reserved amount, and record any overrun of its limit."""
    for _, node in path:
        above_before = max(0, -(node.left(unit) or 0))
        node.spent[unit] = node.spent.get(unit, 0) + spent
        node.reserved[unit] = node.reserved.get(unit, 0) - freed
        above = max(0, -(node.left(unit) or 0)) - above_before
        if above > 0:
            node.overrun[unit] = node.overrun.get(unit, 0) + above


def _exceeded(account: str, node: _Account, unit: str, wanted: int) -> BudgetExceeded:
    spent, reserved, limit = node.spent.get(unit, 0), node.reserved.get(unit, 0), node.limits.get(unit, 0)
    return BudgetExceeded(
        f"{account} has {figure(unit, max(0, limit - spent - reserved))} of {figure(unit, limit)} {unit_name(unit)} left, "
        f"and {figure(unit, wanted)} are needed",
        account=account,
        unit=unit,
        limit=limit,
        spent=spent,
        reserved=reserved,
        wanted=wanted,
    )


class BudgetLease:
    """The part of an account that one cell may spend without asking the ledger.

        EMPTY ──request, granted──► OPEN ──request, granted──► OPEN ──close──► CLOSING ──closed──► EMPTY

    Only one request to the ledger is in flight at a time: until its answer arrives, `request` returns None. If the answer is
    lost, `request_failed` allows a new request. The ledger then enlarges the existing reservation and answers with totals, so
    nothing is counted twice or leaks. While CLOSING, the lease spends nothing, and `close` returns the same final report until
    `closed` is called.

    `holder` identifies the cell's current process. If that process crashes, `Ledger.lost(holder)` counts all its leases as
    spent.
    """

    __slots__ = (
        "_asked",
        "_beside",
        "_chunks",
        "_closing",
        "_drawing",
        "_dry",
        "_granted",
        "_held",
        "_low",
        "_reported",
        "_reservation",
        "_spent",
        "account",
        "holder",
        "runs_low",
    )

    def __init__(
        self, account: str, holder: str, chunks: Amounts = CHUNKS, runs_low: RunsLow | None = None
    ) -> None:
        if not holder:
            raise UsageError(
                "a budget lease needs a holder",
                hint="pass the address and incarnation of the cell that spends",
            )
        self.account = account
        self.holder = holder
        self.runs_low = runs_low
        self._chunks = chunks
        self._held: dict[str, int] = {}
        self._empty()

    def _empty(self) -> None:
        self._reservation = ""
        self._asked = self._drawing = self._closing = False
        self._granted: dict[str, int] = {}
        self._spent: dict[str, int] = {}
        self._reported: dict[str, int] = {}
        self._beside: Amounts = {}  # The budget that the ledger had left when it last answered this lease.
        self._low: dict[str, int] = {}  # The lease calls `runs_low` when it falls below these amounts.
        # Units that the ledger has run out of; they are requested only on demand.
        self._dry: set[str] = set()

    @property
    def has_unreported(self) -> bool:
        """Whether the ledger may not know this lease's spending or requests.

        That is the case if the lease has spent or requested budget, but has no reservation yet.
        """
        return not self._reservation and bool(self._asked or self._spent)

    @property
    def idle(self) -> bool:
        """Whether the lease has not requested, spent or set aside any budget."""
        return not (self._asked or self._spent or self._held)

    def left(self, unit: str) -> int:
        """Return the amount of a unit that may be spent now. It is negative after a charge that exceeded the lease."""
        return self._granted.get(unit, 0) - self._spent.get(unit, 0) - self._held.get(unit, 0)

    def left_in_all(self) -> dict[str, int]:
        """Return the account's remaining budget for each unit that has a limit.

        This is the unused part of this lease, plus the unreserved budget that the ledger last reported.
        """
        granted, spent, held = self._granted, self._spent, self._held
        return {
            unit: beside + granted.get(unit, 0) - spent.get(unit, 0) - held.get(unit, 0)
            for unit, beside in self._beside.items()
        }

    def spent_beside(self, amounts: Amounts) -> None:
        """Record that `amounts` were spent from the same account without using this lease. This lowers `left_in_all`."""
        self._beside = {unit: max(0, left - amounts.get(unit, 0)) for unit, left in self._beside.items()}

    def covers(self, amounts: Amounts) -> bool:
        if self._closing:
            return False
        # This runs for every message, so it avoids generators and calls.
        for unit, amount in amounts.items():
            left = self._granted.get(unit, 0) - self._spent.get(unit, 0) - self._held.get(unit, 0)
            if left < amount:
                return False
        return True

    def spend(self, amounts: Amounts) -> BudgetNotDrawn | None:
        """Spend all of `amounts`. If they do not fit, spend nothing and return the error."""
        return self._put(self._spent, amounts)

    def unspend(self, amounts: Amounts) -> None:
        """Undo a `spend`, because the action that it paid for did not happen.

        Call this at once, since spending cannot be undone after it was reported to the ledger.
        """
        for unit, amount in amounts.items():
            if self._spent.get(unit, 0) - amount < self._reported.get(unit, 0):
                raise UsageError(
                    f"{amount} {unit} of {self.account} cannot be refunded: it exceeds the spending since the last report"
                )
        for unit, amount in amounts.items():
            self._spent[unit] -= amount

    def hold(self, amounts: Amounts) -> BudgetNotDrawn | None:
        """Set `amounts` aside for work whose price is known only afterwards. If they do not fit, return the error instead."""
        return self._put(self._held, amounts)

    def _put(self, where: dict[str, int], amounts: Amounts) -> BudgetNotDrawn | None:
        low = False
        for unit, amount in amounts.items():
            left = self._granted.get(unit, 0) - self._spent.get(unit, 0) - self._held.get(unit, 0) - amount
            if left < 0 or self._closing:
                return not_drawn(self.account, amounts)
            low = low or left < self._low.get(unit, 0)
        for unit, amount in amounts.items():
            where[unit] = where.get(unit, 0) + amount
        if low and not self._drawing and self.runs_low is not None:
            self.runs_low(self.account)
        return None

    def unhold(self, amounts: Amounts) -> None:
        """Release the `amounts` that `hold` set aside for a call.

        The caller must then `charge` the actual cost of that call at once.
        """
        for unit, amount in amounts.items():
            left = self._held.get(unit, 0) - amount
            if left < 0:
                raise UsageError(
                    f"{amount} {unit} of {self.account} were not reserved with `hold`, so `unhold` cannot free them"
                )
            if left:
                self._held[unit] = left
            else:
                self._held.pop(unit, None)

    def charge(self, amounts: Amounts) -> None:
        """Charge the actual cost of finished work. This is never refused: the ledger records any excess as an overrun."""
        check_amounts(amounts)
        add(self._spent, amounts)

    def request(self, need: Amounts | None = None) -> LeaseRequest | None:
        """Return a request for more budget from the ledger. It covers `need`, plus a reserve for later spending.

        Return None if no request is needed, or if another request is in flight.
        """
        if self._drawing or self._closing:
            return None
        need = need or {}
        wanted, at_least = {}, {}
        for unit in dict.fromkeys((*need, *self._granted, *self._spent, *self._held)):
            left = max(0, self.left(unit))
            chunk = self._chunk(unit) or CHUNK_OF_NEED * need.get(unit, 0)
            short = max(0, need.get(unit, 0) - left)
            if short or (left * LOW_WATER < chunk and unit not in self._dry):
                wanted[unit], at_least[unit] = short + chunk, short
        # If `has_unreported` is true, send a request even though no more budget is wanted. The ledger then learns of the
        # spending, or repeats an answer that was lost.
        if not wanted and not self.has_unreported:
            return None
        self._asked = self._drawing = True
        self._reported = dict(self._spent)
        return LeaseRequest(self.account, self.holder, dict(self._spent), wanted, at_least)

    def _chunk(self, unit: str) -> int:
        """Return the amount of a unit to lease in advance, or 0 if the unit has no chunk size."""
        least = self._chunks.get(unit, 0)
        left = self._beside.get(unit, AMOUNT_MAX)
        return max(
            least, min(self._spent.get(unit, 0) // SPENT_SHARE, least * GROWTH_MAX, left // LEFT_SHARE)
        )

    def granted(self, grant: LeaseGrant) -> BudgetExceeded | None:
        """Apply the ledger's answer and return its refusal, if any. A repeated answer changes nothing."""
        self._drawing = False
        self._reservation = grant.reservation.id
        self._beside = {**self._beside, **grant.left}
        for unit, amount in grant.reservation.amounts.items():
            (self._dry.discard if amount > self._granted.get(unit, 0) else self._dry.add)(unit)
            self._granted[unit] = amount
        # The ledger may have recorded more spending for this reservation than the lease has counted. Keep the higher figure.
        for unit, amount in grant.reservation.spent.items():
            self._spent[unit] = max(self._spent.get(unit, 0), amount)
        self._low = {unit: self._chunk(unit) // LOW_WATER for unit in self._granted if unit not in self._dry}
        return grant.refusal

    def request_failed(self) -> None:
        """Note that the pending budget request to the ledger got no answer, so that `request` may issue a new one."""
        self._drawing = False

    def close(self) -> LeaseReturn | None:
        """Begin to close the lease, and return its final spending report for the ledger.

        Return None if the lease has no reservation, or if a request to the ledger is in flight. Also return None while `hold`
        has budget set aside for an unfinished call. The code that called `hold` then closes the lease after the call.
        """
        if self._drawing or not self._reservation or self._held:
            return None
        if not self._closing:
            self._closing = True
            self._reported = dict(self._spent)
        return LeaseReturn(self._reservation, dict(self._reported))

    def closed(self) -> None:
        """Reset the lease once the ledger has settled its reservation."""
        late = {unit: amount - self._reported.get(unit, 0) for unit, amount in self._spent.items()}
        self._empty()
        add(self._spent, positive(late))  # Spending since the final report goes to the next reservation.


class BudgetLeases:
    """The budget leases of one cell, by account."""

    def __init__(self, holder: str, chunks: Amounts = CHUNKS, runs_low: RunsLow | None = None) -> None:
        """The callback `runs_low` receives the name of an account whose leased budget is nearly used up, possibly repeatedly."""
        self._holder = holder
        self._runs_low = runs_low
        self._chunks = chunks
        self._leases: dict[str, BudgetLease] = {}

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[BudgetLease]:
        return iter(self._leases.values())

    def of(self, account: str) -> BudgetLease:
        lease = self._leases.get(account)
        if lease is None:
            if len(self._leases) >= LEASES_MAX:
                self.forget_idle()
            if len(self._leases) >= LEASES_MAX:
                raise UsageError(
                    f"this cell spends from too many accounts: the limit is {LEASES_MAX}",
                    hint="close the budget leases of accounts that are no longer in use",
                )
            lease = self._leases[account] = BudgetLease(account, self._holder, self._chunks, self._runs_low)
        return lease

    def find(self, account: str) -> BudgetLease | None:
        return self._leases.get(account)

    def limits(self, account: str, unit: str) -> bool:
        """Return whether the ledger has told the account's lease of a limit of `unit`, be it for a period or for good."""
        lease = self._leases.get(account)
        return lease is not None and unit in map(unit_of, lease.left_in_all())

    def forget(self, account: str) -> None:
        """Drop the lease of an account if it is idle."""
        if (lease := self._leases.get(account)) is not None and lease.idle:
            del self._leases[account]

    def forget_idle(self) -> None:
        self._leases = {account: lease for account, lease in self._leases.items() if not lease.idle}


class BudgetCheck:
    """The guard's budget check. It charges the fixed `cost` of a message to the account that the message names.

    Each cell spends from a lease, a part of the account that it has reserved at the ledger. If the lease does not cover the
    cost, the check returns `BudgetNotDrawn`. The cell then requests more from the ledger, and runs the guard again. If the
    ledger refuses, the message fails with `BudgetExceeded`. A sent message is never refunded, whatever its outcome. The agent's
    context charges the turn's other costs (tokens, money) to the lease.
    """

    name = "budget"
    cost = MESSAGE_COST

    def __init__(self, leases: BudgetLeases) -> None:
        self.leases = leases

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        if not envelope.budget:
            return None
        lease = self.leases.find(envelope.budget)
        return (
            None if lease is not None and lease.covers(self.cost) else not_drawn(envelope.budget, self.cost)
        )

    def take(self, envelope: Envelope, now: float) -> AIPError | None:
        if not envelope.budget:
            return None
        lease = self.leases.find(envelope.budget)
        return not_drawn(envelope.budget, self.cost) if lease is None else lease.spend(self.cost)

    def give_back(self, envelope: Envelope, now: float) -> None:
        if envelope.budget:
            self.leases.of(envelope.budget).unspend(self.cost)

    def settle(self, envelope: Envelope, now: float, duration_s: float, error: AIPError | None) -> None:
        """Do nothing: a sent message stays paid for, whatever its outcome."""


def not_drawn(account: str, amounts: Amounts) -> BudgetNotDrawn:
    return BudgetNotDrawn(
        f"the budget lease of {account} has to be enlarged first", account=account, needed=dict(amounts)
    )
