"""Tracks a run's budget while cells spend from it (semantics R4).

The run's state machine sees only two moments. It reserves a task's whole budget at the start, and it learns an attempt's cost
at the end. In between, agents in other processes spend from *leases*. A lease is a portion of the budget that a cell may spend
without asking again. `LedgerClient` requests leases from the `RunLedger` in the run's process. Each task has an account:

    kind of task          its account
    with its own budget   It has a separate ledger. The plan's ledger reserves the whole budget, so no other task spends it.
    any other             It is in the plan's ledger, under the plan's limits.

Some calls learn their price only afterwards (`ctx.reserve`). Such a call uses no lease. It gets a *hold*, which reserves its
maximum cost in the ledger. The hold is journaled before the call begins. If the call's cell is lost, the hold is charged in
full. A new hold may have to wait until other holds are released (`hold_queue.py`).

When the run's process restarts, it builds a new ledger from the journaled spending and holds. Cells may still have leases from
the old ledger. Each lease reports its total spending with its next request, or when it closes. The new ledger then charges any
amount that it has not recorded. A lease's name includes the `life` number of its ledger, so the lease never settles another
ledger's reservation.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from aip.errors import BudgetExceeded, ErrorRecord, NotFound, UsageError, to_record
from aip.orchestration.budget import Amounts, LeaseRequest, Ledger, check_amounts, parent_of

from ..clients.ledger import Grant, Reserve
from ..clients.ledger import cell_of as cell_of
from .hold_queue import HoldQueue

# The maximum number of budget parts (`ctx.split`) kept per account, so that repeated calls find them again. Each takes about a
# kilobyte.
PARTS_KEPT_MAX = 10_000


class Hold(NamedTuple):
    account: str
    amounts: Amounts
    ledger: Ledger
    reservation: str


class RunLedger:
    def __init__(self, run: str, life: int, limits: Amounts, spent: Amounts) -> None:
        self._run = run
        self._life = life
        self._spent_before = dict(spent)
        self._plan = Ledger()
        self._plan.open(run, {unit: max(0, limit - spent.get(unit, 0)) for unit, limit in limits.items()})
        # For each task account with its own budget: its ledger, its generation, and its reservation's id in the plan's ledger.
        self._own: dict[str, tuple[Ledger, int, str]] = {}
        self._reported: dict[str, dict[str, int]] = {}
        self._drawn_on: set[str] = set()  # Accounts that may have spent something since `newly_spent`.
        self._parts: dict[str, dict[str, None]] = {}  # Each account's parts, oldest first.
        self.holds: dict[str, Hold] = {}  # Holds by name: `cell#generation+number`.
        self.queue = HoldQueue(self)
        self._cells: set[str] = set()  # The cells that may have leases or holds.

    def begin(self, account: str, generation: int, budget: Amounts) -> None:
        """Open the account of an attempt. `budget` is what the task's own budget still allows, if it has one."""
        entry = self._own.get(account)
        if entry is not None and entry[1] != generation:
            self.end(account)
        if account in self._reported:
            return
        self._reported[account] = {}
        if not budget:
            self._plan.open(account)
            return
        own = Ledger()
        own.open(self._run)
        own.open(account, budget)
        earmark = self._plan.reserve(self._run, budget, holder=account)
        self._own[account] = (own, generation, earmark.id if not isinstance(earmark, Exception) else "")

    def end(self, account: str) -> None:
        """Close the account of a task that has its own budget, and return the unspent part of that budget to the plan."""
        entry = self._own.pop(account, None)
        if entry is not None:
            self._parts.pop(account, None)
            ledger, _, earmark = entry
            if earmark:
                self._plan.settle(earmark, ledger.statement(account).spent)
            self._reported.pop(account, None)
            self._drawn_on.discard(account)
            for name, hold in list(self.holds.items()):
                if hold.ledger is ledger:
                    self.adopt(name, self._run, hold.amounts)

    def has(self, name: str) -> bool:
        return name in self.holds

    def grant(self, hold: Reserve) -> ErrorRecord | None:
        return self.hold(hold.name, hold.account, hold.amounts)

    def accounts_of(self, hold: Reserve) -> Iterator[str]:
        account = hold.account
        while account:
            yield account
            account = "" if account in self._own else parent_of(account)

    def fillers(self, hold: Reserve, account: str, unit: str) -> Iterator[str]:
        payer = self.payer_of(hold.account)
        for name, other in reversed(self.holds.items()):
            if (
                other.ledger is payer
                and other.amounts.get(unit)
                and f"{other.account}/".startswith(f"{account}/")
            ):
                yield name

    def owned(self) -> list[str]:
        return list(self._own)

    def draw(self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts) -> Grant:
        self._cells.add(holder)
        drawn = self.payer_of(account).grant(LeaseRequest(account, holder, spent, wanted, at_least))
        granted = drawn.reservation
        refusal = None if drawn.refusal is None else to_record(drawn.refusal)
        name = f"{self._life}:{granted.id}"
        amounts, spent = dict(granted.amounts), dict(granted.spent)
        return Grant(name, granted.account, granted.holder, amounts, spent, refusal, dict(drawn.left))

    def settle(self, account: str, holder: str, reservation: str, spent: Amounts) -> bool:
        """Close the budget lease `reservation` and charge `spent`. Return False if the lease was already closed.

        The lease may date from before a restart of the run's process. Its total spending is charged in that case too.
        """
        life, _, name = reservation.partition(":")
        ledger = self.payer_of(account)
        if int(life) != self._life:
            name = ledger.grant(LeaseRequest(account, holder, spent, {}, {})).reservation.id
        try:
            ledger.settle(name, spent)
        except NotFound:
            return False  # The lease was already settled, but the reply was lost.
        return True

    def hold(self, name: str, account: str, amounts: Amounts) -> ErrorRecord | None:
        """Reserve the maximum cost of one call, or return the refusal. Idempotent."""
        if name not in self.holds:
            ledger = self.payer_of(account)
            self._cells.add(cell_of(name))
            reserved = ledger.reserve(account, amounts, holder=name)
            if isinstance(reserved, BudgetExceeded):
                return to_record(reserved)
            self.holds[name] = Hold(account, amounts, ledger, reserved.id)
        return None

    def adopt(self, name: str, account: str, amounts: Amounts) -> None:
        """Reserve `amounts` under `name` for a call that is already in progress, even if that exceeds the limits.

        If `account` is not open, the plan's account pays.
        """
        ledger, account = (
            (self.payer_of(account), account) if account in self._reported else (self._plan, self._run)
        )
        opened = ledger.grant(LeaseRequest(account, name, {}, amounts, amounts))
        self.holds[name] = Hold(account, amounts, ledger, opened.reservation.id)

    def limits(self, name: str, unit: str) -> bool:
        """Return whether `unit` is limited by the plan, or by an account that pays for the reservation `name`."""
        hold = self.holds.get(name)
        payers = [
            (self._plan, self._run),
            *([(hold.ledger, hold.ledger.reservation(hold.reservation).account)] if hold else ()),
        ]
        return any(ledger.available(account, unit) is not None for ledger, account in payers)

    def unhold(self, name: str, account: str, spent: Amounts) -> None:
        """Close the budget reservation `name` of one call: charge the actual cost `spent`, and release the rest. Idempotent."""
        check_amounts(spent)
        if (hold := self.holds.pop(name, None)) is not None:
            hold.ledger.settle(hold.reservation, spent)
        self.queue.ended(name)

    def charge(self, account: str, holder: str, spent: Amounts) -> None:
        """Charge `account` with the total that the ended child run `holder` has spent."""
        ledger = self.payer_of(account)
        ledger.settle(ledger.grant(LeaseRequest(account, holder, spent, {}, {})).reservation.id, spent)

    def newly_spent(self, account: str) -> dict[str, int]:
        """Return what the account has spent since the last call of this method."""
        reported = self._reported.get(account)
        if reported is None:
            return {}
        spent = dict(self.payer_of(account).statement(account).spent)
        self._reported[account] = spent
        self._drawn_on.discard(account)
        return dict(Counter(spent) - Counter(reported))

    def mark_reported(self, account: str, spent: Amounts) -> None:
        """Mark `spent` as reported, so that `newly_spent` leaves it out. Never mark more than is still unreported."""
        if part := self.unreported(account, spent):
            self._reported[account] = dict(Counter(self._reported[account]) + Counter(part))

    def unreported(self, account: str, spent: Amounts) -> dict[str, int]:
        """Return the part of these amounts that the next `newly_spent` would report."""
        reported = self._reported.get(account)
        if reported is None:
            return {}
        entry = self._own.get(account)
        total = (self._plan if entry is None else entry[0]).statement(account).spent
        return dict((Counter(total) - Counter(reported)) & Counter(spent))

    def drawn_on(self) -> list[str]:
        """Return the accounts that may have spending for `newly_spent` to report. Leave out accounts with their own budget."""
        return [account for account in self._drawn_on if account not in self._own]

    def spent(self) -> dict[str, int]:
        """Return what the run has spent since this ledger was opened, including by running tasks."""
        total = Counter(self._plan.statement(self._run).spent)
        for account, (own, _, _) in self._own.items():
            total.update(own.statement(account).spent)
        return dict(total)

    def taken(self, unit: str) -> tuple[int, int]:
        """Return the amount of `unit` that is spent or reserved, and the part of that which is settled."""
        statement = self._plan.statement(self._run)
        spent = self._spent_before.get(unit, 0) + statement.spent.get(unit, 0)
        return spent + statement.reserved.get(unit, 0), spent - self._plan.unsettled.get(unit, 0)

    def used_up(self) -> str:
        """Return a unit whose plan limit is exhausted by settled spending, or "" if there is none."""
        for unit, limit in self._plan.statement(self._run).limits.items():
            if self.taken(unit)[1] - self._spent_before.get(unit, 0) >= limit:
                return unit
        return ""

    def lost(self, is_there: Callable[[str], bool]) -> None:
        """Charge the leases and holds of dead cells in full."""
        if gone := {cell for cell in self._cells if not is_there(cell)}:
            self._cells -= gone
            self.queue.drop_cells(is_there)
            for holder in {
                lease.holder for lease in self._plan.reservations() if cell_of(lease.holder) in gone
            }:
                self._plan.lost(holder)
                self.holds.pop(holder, None)
                self.queue.ended(holder)

    def set_limits(self, limits: Mapping[str, int]) -> None:
        """Change the limits, but not below what is spent and leased."""
        statement = self._plan.statement(self._run)
        for unit, limit in limits.items():
            used = statement.spent.get(unit, 0) + statement.reserved.get(unit, 0)
            self._plan.limit(self._run, unit, max(used, limit - self._spent_before.get(unit, 0)))

    def replace_limits(self, limits: Amounts) -> None:
        """Apply an updated plan's limits, even if they are below what is already spent."""
        left = {unit: max(0, limit - self._spent_before.get(unit, 0)) for unit, limit in limits.items()}
        self._plan.replace_limits(self._run, left)

    def split(self, account: str, part: str, limits: Amounts) -> None:
        """Open a sub-account for an agent to which work is delegated. It closes with its parent account."""
        self.payer_of(account).part(account, part, limits)
        run, task, *_ = account.split("/")
        self._parts.setdefault(f"{run}/{task}", {})[part] = None

    def close_parts(self, account: str, most: int) -> None:
        """Close an account's oldest sub-accounts until `most` remain, except those in use. Their spending still counts."""
        parts = self._parts.get(account, {})
        if len(parts) <= most:
            return
        for part in list(islice(parts, len(parts) - most)):
            with contextlib.suppress(UsageError):  # A sub-account that is still in use refuses to close.
                self.payer_of(account).close(part)
                del parts[part]

    def payer_of(self, account: str) -> Ledger:
        """Return the ledger that pays for an account or for a part of it. Raises `NotFound` if the account is not open."""
        above = account
        while above not in self._reported:
            above = parent_of(above)
            if not above:
                raise NotFound(
                    f"budget account not open: no work of {self._run} is using the account {account}"
                )
        self._drawn_on.add(above)
        entry = self._own.get(above)
        return self._plan if entry is None else entry[0]
