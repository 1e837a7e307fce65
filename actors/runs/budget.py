"""Tracks a run's budget while cells spend from it (semantics R4).

The run's state machine sees only two moments. It reserves a task's whole budget at the start, and it learns an attempt's cost
at the end. In between, agents in other processes spend from *leases*. A lease is a portion of the budget that a cell may spend
without asking again. `LedgerClient` requests leases from the `RunLedger` in the run's process.

Each task has an account under the plan's, so the plan's limits hold for it in every unit. If the task has its own budget, an
*earmark* reserves the unused part of that budget, so that no other task spends it. The earmark is lifted during each request of
its own task. A task that may add tasks shares its budget with them through a *pool*, which is an account above theirs.

A crash forgets leases, so cells lease only the count of messages. Any other cost gets a *hold*, which reserves the call's
maximum cost in the ledger. The hold is journaled before the call begins. If the call's cell is lost, the hold is charged in
full. A new hold may have to wait until other holds are released (`hold_queue.py`).

When the run's process restarts, it builds a new ledger from the journaled spending and holds, and opens each journaled share
when it is used. Cells may still have leases from the old ledger. Each lease reports its total spending with its next request, or
when it closes. The new ledger then charges any amount that it has not recorded. A lease's name includes the `life` number of its
ledger, so the lease never settles another ledger's reservation.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from aip.errors import BudgetExceeded, ErrorRecord, NotFound, UsageError, to_record
from aip.orchestration.budget import Amounts, LeaseRequest, Ledger, check_amounts

from ..clients.ledger import Grant, Reserve, cell_of
from .hold_queue import HoldQueue


class Hold(NamedTuple):
    account: str
    amounts: Amounts
    reservation: str


class Pool(NamedTuple):
    """The budget that a task shares with the tasks that it adds."""

    account: str
    left: Amounts
    started_at_s: float | None  # The task's start. A person's retry changes it, and renews the budget.


class RunLedger:
    def __init__(self, run: str, life: int, limits: Amounts, spent: Amounts) -> None:
        self._run = run
        self._life = life
        self._spent_before = dict(spent)
        self._plan = Ledger()
        self._plan.open(run, {unit: max(0, limit - spent.get(unit, 0)) for unit, limit in limits.items()})
        self._own: dict[str, int] = {}  # The generation of each task account that has its own budget.
        self._earmarks: dict[str, str] = {}  # The id of each such account's earmark.
        self._pools: dict[str, float | None] = {}  # The `started_at_s` of each open pool.
        self._reported: dict[str, dict[str, int]] = {}
        self._drawn_on: set[str] = set()  # Accounts that may have spent something since `newly_spent`.
        self._parts: dict[str, dict[str, None]] = {}  # Each account's parts, oldest first.
        self.holds: dict[str, Hold] = {}  # Holds by name: `cell#generation+number`.
        self.queue = HoldQueue(self)
        self._cells: set[str] = set()  # The cells that may have leases or holds.

    def is_open(self, account: str, generation: int) -> bool:
        return account in self._reported and self._own.get(account, generation) == generation

    def begin(self, account: str, generation: int, budget: Amounts, pools: Sequence[Pool] = ()) -> None:
        """Open the account of an attempt. `budget` is what the task's own budget still allows, if it has one.

        `pools` are the pools above the account, with the outermost first.
        """
        if self.is_open(account, generation):
            return
        self.end(account)
        parent = self._run
        for pool, left, started_at_s in pools:
            if pool not in self._pools:
                self._plan.open(pool, left, parent)
            elif self._pools[pool] != started_at_s:
                spent = self._plan.statement(pool).spent
                self._plan.replace_limits(pool, {unit: left[unit] + spent.get(unit, 0) for unit in left})
            parent, self._pools[pool] = pool, started_at_s
        self._plan.open(account, budget, parent)
        self._reported[account] = {}
        if budget:
            self._own[account] = generation
            self._earmark(account)

    def end(self, account: str) -> None:
        """Close the account of a task that has its own budget, and return the unspent part of that budget to the plan.

        Calls that are still in progress move to the account above.
        """
        if self._own.pop(account, None) is None:
            return
        above = self._plan.lineage(account)[1]
        self._earmarks.pop(account, None)
        for held in self._plan.reservations():
            if held.holder == account or f"{held.account}/".startswith(f"{account}/"):
                self._plan.release(held)
                if held.holder in self.holds:
                    self._adopt(held.holder, above, held.amounts)
        for part in (*reversed(self._parts.pop(account, {})), account):
            self._plan.close(part)
        del self._reported[account]
        self._drawn_on.discard(account)

    def _earmark(self, account: str) -> None:
        units = self._plan.statement(account).limits
        unused = {unit: self._plan.available(account, unit) or 0 for unit in units}
        if not isinstance(earmark := self._plan.reserve(self._run, unused, holder=account), BudgetExceeded):
            self._earmarks[account] = earmark.id

    @contextlib.contextmanager
    def _paying(self, account: str) -> Iterator[None]:
        """Enclose a change to an account or to a part of it, during which its task's earmark is lifted."""
        task = _task_account(account)
        if task in self._reported:
            self._drawn_on.add(task)
        if earmark := self._earmarks.pop(task, ""):
            self._plan.release(earmark)
        try:
            yield
        finally:
            if task in self._own:
                self._earmark(task)

    def has(self, name: str) -> bool:
        return name in self.holds

    def grant(self, hold: Reserve) -> ErrorRecord | None:
        return self.hold(hold.name, hold.account, hold.amounts)

    def accounts_of(self, hold: Reserve) -> Iterator[str]:
        with contextlib.suppress(NotFound):  # The account of an ended task is closed.
            yield from self._plan.lineage(hold.account)

    def fillers(self, hold: Reserve, account: str, unit: str) -> Iterator[str]:
        for name, other in reversed(self.holds.items()):
            if other.amounts.get(unit) and account in self._plan.lineage(other.account):
                # A call's unused reservation returns to its task's earmark, and not to the plan.
                task = _task_account(other.account)
                if (
                    account != self._run
                    or task not in self._own
                    or unit not in self._plan.statement(task).limits
                ):
                    yield name

    def owned(self) -> list[str]:
        return list(self._own)

    def draw(self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts) -> Grant:
        self._cells.add(holder)
        self._check_open(account)
        with self._paying(account):
            drawn = self._plan.grant(LeaseRequest(account, holder, spent, wanted, at_least))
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
        self._check_open(account)
        with self._paying(account):
            if int(life) != self._life:
                name = self._plan.grant(LeaseRequest(account, holder, spent, {}, {})).reservation.id
            try:
                self._plan.settle(name, spent)
            except NotFound:
                return False  # The lease was already settled, but the reply was lost.
        return True

    def hold(self, name: str, account: str, amounts: Amounts) -> ErrorRecord | None:
        """Reserve the maximum cost of one call, or return the refusal. Idempotent."""
        if name not in self.holds:
            self._check_open(account)
            self._cells.add(cell_of(name))
            with self._paying(account):
                reserved = self._plan.reserve(account, amounts, holder=name)
            if isinstance(reserved, BudgetExceeded):
                return to_record(reserved)
            self.holds[name] = Hold(account, amounts, reserved.id)
        return None

    def adopt(self, name: str, account: str, amounts: Amounts) -> None:
        """Reserve `amounts` under `name` for a call that is already in progress, even if that exceeds the limits.

        If `account` is not open, the plan's account pays.
        """
        with self._paying(account):
            self._adopt(
                name, account if account in self._reported or self.has_part(account) else self._run, amounts
            )

    def _adopt(self, name: str, account: str, amounts: Amounts) -> None:
        opened = self._plan.grant(LeaseRequest(account, name, {}, amounts, amounts))
        self.holds[name] = Hold(account, amounts, opened.reservation.id)

    def limits(self, name: str, unit: str) -> bool:
        """Return whether `unit` is limited by the plan, or by an account that pays for the reservation `name`."""
        hold = self.holds.get(name)
        return self._plan.available(hold.account if hold else self._run, unit) is not None

    def unhold(self, name: str, account: str, spent: Amounts) -> None:
        """Close the budget reservation `name` of one call: charge the actual cost `spent`, and release the rest. Idempotent."""
        check_amounts(spent)
        if (hold := self.holds.pop(name, None)) is not None:
            with self._paying(hold.account):
                self._plan.settle(hold.reservation, spent)
        self.queue.ended(name)

    def charge(self, account: str, holder: str, spent: Amounts) -> None:
        """Charge `account` with the total that the ended child run `holder` has spent."""
        self._check_open(account)
        with self._paying(account):
            self._plan.settle(
                self._plan.grant(LeaseRequest(account, holder, spent, {}, {})).reservation, spent
            )

    def count_lost(self, accounts: Sequence[str], spent: Amounts) -> None:
        """Take spending that a restore had lost out of the plan's budget, and out of those of `accounts` that are open."""
        self._spent_before = dict(Counter(self._spent_before) + Counter(spent))
        for account in (self._run, *accounts):
            with contextlib.suppress(NotFound), self._paying(account):
                limits = self._plan.statement(account).limits
                left = {unit: max(0, limit - spent.get(unit, 0)) for unit, limit in limits.items()}
                self._plan.replace_limits(account, left)

    def newly_spent(self, account: str) -> dict[str, int]:
        """Return what the account has spent since the last call of this method."""
        reported = self._reported.get(account)
        if reported is None:
            return {}
        spent = dict(self._plan.statement(account).spent)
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
        total = self._plan.statement(account).spent
        return dict((Counter(total) - Counter(reported)) & Counter(spent))

    def drawn_on(self) -> list[str]:
        """Return the accounts that may have spending for `newly_spent` to report. Leave out accounts with their own budget."""
        return [account for account in self._drawn_on if account not in self._own]

    def spent(self) -> dict[str, int]:
        """Return what the run has spent since this ledger was opened, including by running tasks."""
        return dict(self._plan.statement(self._run).spent)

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

    def split(self, account: str, part: str, limits: Amounts, spent: Amounts | None = None) -> bool:
        """Open a sub-account for an agent to which work is delegated. It closes with its parent account.

        `spent` is its journaled total, of which this ledger may know only the latest part.
        """
        self._check_open(account)
        before = Counter(spent) - Counter(self._plan.statement(part).spent if self.has_part(part) else {})
        is_new = self._plan.part(
            account, part, {unit: max(0, limits[unit] - before[unit]) for unit in limits}
        )
        self._parts.setdefault(_task_account(account), {})[part] = None
        return is_new

    def close_parts(self, account: str, most: int) -> None:
        """Close an account's oldest sub-accounts until `most` remain, except those in use. Their spending still counts."""
        parts = self._parts.get(account, {})
        if len(parts) <= most:
            return
        for part in list(islice(parts, len(parts) - most)):
            with contextlib.suppress(UsageError):  # A sub-account that is still in use refuses to close.
                self._plan.close(part)
                del parts[part]

    def has_part(self, account: str) -> bool:
        return account in self._parts.get(_task_account(account), ())

    def _check_open(self, account: str) -> None:
        if _task_account(account) not in self._reported:
            raise NotFound(f"budget account not open: no work of {self._run} is using the account {account}")
        if account != _task_account(account) and not self.has_part(account):
            raise NotFound(
                f"the share {account} of the budget is gone: its task has ended, or its service keeps only later shares",
                hint="`aip messages retry` sends a failed message at your own expense; "
                "send later work with `ctx`, and let its recipient call `ctx.split`",
            )


def _task_account(account: str) -> str:
    """Return a task's account, given either that account or one of its parts."""
    return "/".join(account.split("/")[:2])
