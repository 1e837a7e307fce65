"""Handles cells' requests to a run's ledger (`budget.py`), and journals the spending (semantics R4).

Spending is journaled as soon as it is settled, without waiting for the end of the attempt. Otherwise a crash would lose it for
good, because the next attempt replays finished calls without paying again. One budget unit is an exception: the count of sent
messages is journaled when the attempt ends.

Each share (`ctx.split`) is journaled with what it has spent of the units that it limits.

The totals that a budget limits also go to the audit log, from which a restored run learns what its backup lacks (semantics H7).
A total of the run is named `UNIT`, and one of a task `TASK GENERATION UNIT`, since a person's retry renews that budget.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import batched
from typing import Any

from aip.base.formats.amounts import UNPRICED_USD_MICRO
from aip.errors import AIPError, ErrorRecord, NotFound, to_record
from aip.governance.audit.feed import FLUSH_EVERY_S, ROWS_MAX
from aip.orchestration.budget import MESSAGE_COST, Amounts, account_of, parent_of, task_of
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import TaskRun
from aip.orchestration.plan import Plan
from aip.orchestration.platform_ledger import Account, Terms, is_low, plan_account
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.delivery.placement import CellRecord
from aip.runtime.spending import MODEL_CALLS
from aip.runtime.tick import Ticker

from ..clients.ledger import SHARED, Grant, PayerClient, PlatformLedgerClient, Release, Reserve, cell_of
from ..ipc.request import handles
from .budget import Pool, RunLedger

REPORT_AGAIN_S = 0.2

Note = Callable[[str, str, dict[str, Any]], None]


class RunAccounts:
    def __init__(
        self,
        run: str,
        plan: Plan,
        driver: RunDriver,
        tenant: str,
        note: Note,
        *,
        has_database: bool = False,
    ) -> None:
        """With `has_database`, a hold waits for its commit, since the disk may be lost."""
        self._has_database = has_database
        self._tenant = tenant
        self._refused: set[str] = set()  # The units for which the plan's budget refused the last call.
        self.changed = asyncio.Event()  # Set when the limits or the spending change.
        self._id = run
        self._driver = driver
        self._logged: dict[str, int] = {}  # The totals that the audit log has got from this process.
        self._logged_spent: dict[str, int] = {}  # The run's spending at that time.
        self._note, self.ticker = note, Ticker()
        self._take(plan)

    def _take(self, plan: Plan) -> None:
        self._plan = plan
        tasks = (*plan.tasks.values(), *plan.closing.values())
        self._has_periods = any("." in limit for limit in plan.limits.budget)
        self.has_budget = bool(plan.limits.budget) or any(task.budget for task in tasks)

    @property
    def _run(self) -> Run:
        return self._driver.machine.run

    def open(self, life: int) -> RunLedger:
        """Build the run's ledger from the journal, and return it.

        Some calls may have been in flight when the run's previous process ended. Their budget is reserved again.

        `life` is the generation number of the run's process. It tells this ledger's reservations from those of earlier
        processes.
        """
        run = self._run
        self._ledger = RunLedger(self._id, life, run.ledger.statement(self._id).limits, run.spent)
        for agent in self._plan.serves:
            self._ledger.begin(account_of(self._id, agent), 0, {})
        for call in run.calls_in_flight.values():
            task = run.tasks.get(task_of(call.account))
            if task is not None and not task.state.terminal:
                self.begin(task)
            account = call.account if self._open_share(call.account) else self._account(call.account)
            self._ledger.adopt(call.reservation, account, call.amounts)
        return self._ledger

    def _totals(self) -> Iterator[tuple[str, TaskRun | None, str, int]]:
        """Yield the name, task, unit and amount of each limited total. A total comes after those that count towards it."""
        run = self._run
        for task in reversed(run.order):
            for unit, left in task.shared_budget_left().items() if task.spec.budget else ():
                yield f"{task.name} {task.generation} {unit}", task, unit, task.spec.budget[unit] - left
        for unit in run.ledger.statement(self._id).limits:
            yield unit, None, unit, run.spent.get(unit, 0)

    def raise_totals(self, logged: Amounts) -> None:
        """Charge what a restored run has spent after its backup, by the totals that the original has `logged`."""
        if not self.has_budget or self._run.has_ended:
            return
        if self._logged:
            self.log_spent()
        for name, task, unit, total in self._totals() if logged else ():
            if (lost := {unit: logged.get(name, 0) - total})[unit] > 0:
                self._driver.record(msg.Charge(lost, task.name if task else "", is_restored=True))
                names = [task.name, *(f"{other.name}+added" for other in task.lineage())] if task else []
                self._ledger.count_lost([account_of(self._id, part) for part in names], lost)
                self.changed.set()
        self.log_spent(is_growth=False)

    def log_spent(self, *, is_growth: bool = True) -> None:
        """Write the totals that have changed to the audit log, each with what this process has added to it."""
        if not self.has_budget or self._run.spent == self._logged_spent:
            return
        totals = {name: total for name, _, _, total in self._totals() if total}
        rows = [
            (0, name, total, max(0, total - before) * is_growth)
            for name, total in totals.items()
            if total != (before := self._logged.get(name, 0))
        ]
        for page in batched(rows, ROWS_MAX, strict=False):
            self._note("budget.sums", self._id, {"rows": page})
        self._logged, self._logged_spent = totals, dict(self._run.spent)

    async def keep_logging(self) -> None:
        while True:
            await self.ticker.next(
                lambda: self.has_budget and self._run.spent != self._logged_spent, FLUSH_EVERY_S
            )
            self.log_spent()

    def begin(self, task: TaskRun) -> str:
        """Open the task's account, within the budgets of the tasks that have added it, and return the account's name."""
        account = account_of(self._id, task.name)
        if not self._ledger.is_open(account, task.generation):
            sharing = [
                other for other in task.lineage() if other.spec.budget and self._plan.limits.dynamic_tasks
            ]
            pools = [
                Pool(
                    account_of(self._id, f"{other.name}+added"),
                    other.shared_budget_left(),
                    other.started_at_s,
                )
                for other in reversed(sharing)
            ]
            self._ledger.begin(account, task.generation, task.budget_left(), pools)
        return account

    def payer(self, agent: str, callers_account: str) -> str:
        """Return the account that pays for a call which a service forwards to `agent`.

        A topic reaches its subscribers in this way, also from within the service. So a share of this run stays the payer,
        and pays for nothing once the service has forgotten it.
        """
        if callers_account.startswith(f"{self._id}/") and callers_account.count("/") > 1:
            return callers_account
        return account_of(self._id, agent) if self.has_budget else ""

    def update(self, plan: Plan) -> None:
        """Switch to a service's updated plan, whose limits are already journaled."""
        self._take(plan)
        self.changed.set()
        self._ledger.replace_limits(self._run.ledger.statement(self._id).limits)
        for agent in plan.serves:
            self._ledger.begin(account_of(self._id, agent), 0, {})

    def _plan_account(self, *, by_period: bool) -> Account:
        limits = self._run.ledger.statement(self._id).limits
        chosen = {name: limit for name, limit in limits.items() if "." in name or not by_period}
        return plan_account(self._tenant, self._plan.name, self._id, chosen)

    async def report(self, ledger: PlatformLedgerClient) -> None:
        """Keep the platform's ledger informed of the run's budget limits, and of which limits are nearly used up.

        A service sends its first report at once. Other runs usually wait until a limit is nearly used up.
        """
        reported, account = None, self._plan_account(by_period=False)
        is_watched = self._plan.serves or self._run.spent or any("." in name for name in account.limits)
        while True:
            self.changed.clear()
            before, account = account.limits, self._plan_account(by_period=False)
            self._refused -= {unit for unit in before if before[unit] != account.limits.get(unit)}
            spent = {unit: self._run.spent.get(unit, 0) for unit in account.limits if "." not in unit}
            low = {
                unit: used
                for unit, used in spent.items()
                if unit in self._refused or is_low(used, account.limits[unit])
            }
            terms = Terms(account, low, tuple(sorted(self._refused)))
            if terms != reported and (reported or low or is_watched):
                try:
                    await ledger.report_terms(terms)
                    reported = terms
                except AIPError:  # Report again later: the orchestrator may be down, or its disk full.
                    self.changed.set()
            await asyncio.sleep(REPORT_AGAIN_S)
            await self.changed.wait()

    def _answered(self, wanted: Amounts, refusal: ErrorRecord | None) -> None:
        if refusal is None:
            self._refused -= {unit for unit, amount in wanted.items() if amount}
        elif refusal.details.get("account") == self._id and refusal.details["wanted"] != UNPRICED_USD_MICRO:
            self._refused.add(refusal.details["unit"])
        self.changed.set()

    def spent_by(self, dispatch: msg.Dispatch) -> dict[str, int]:
        """Return what the task of `dispatch` has spent since this method last reported on that task.

        Parallel attempts of a task share one account.

        A task's messages can still cost money after the task has ended. Such late costs are added to the result for another
        task: the next one that has no budget of its own.
        """
        spent = Counter(self._ledger.newly_spent(dispatch.budget_account))
        for account in () if dispatch.budget else self._ledger.drawn_on():
            task = self._run.tasks.get(task_of(account))
            if task is not None and task.state.terminal:
                spent.update(self._ledger.newly_spent(account))
        return dict(spent)

    @handles(PayerClient.draw)
    async def draw(
        self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts
    ) -> Grant:
        self._admit(account, holder)
        granted = self._ledger.draw(account, holder, spent, wanted, at_least)
        self._answered(at_least, granted.refusal)
        return granted

    @handles(PayerClient.settle)
    async def settle(self, account: str, holder: str, reservation: str, spent: dict[str, int]) -> None:
        _check_holder(holder)
        self._open_share(account)
        if not self._ledger.settle(account, holder, reservation, spent):
            return
        self._charge_shares(account, spent)
        if not spent.keys() <= MESSAGE_COST.keys():
            self._driver.flush()
            # `spent` is the total of a budget lease, and part of it may be journaled already. A lease reports its spending each
            # time it asks for more. Any attempt that ends afterwards journals that amount. So journal only the rest.
            self._journal(account, self._ledger.unreported(self._account(account), spent))
            await self._driver.written()

    @handles(PayerClient.holds)
    async def holds(self, changes: list[Reserve | Release], /) -> list[ErrorRecord | None]:
        with self._driver.one_write():
            answers = [self._change(change) for change in changes]
        needs_commit = self._has_database and any(isinstance(change, Reserve) for change in changes)
        await (self._driver.durable() if needs_commit else self._driver.written())
        return answers

    def _change(self, change: Reserve | Release) -> ErrorRecord | None:
        try:
            if isinstance(change, Release):
                _check_holder(cell_of(change.name))
                self._unhold(change.name, change.account, change.spent)
                return None
            if self._run.has_ended:
                raise NotFound(f"the run {self._id} has ended, and pays for no more calls")
            self._admit(change.account, cell_of(change.name))
            if (refusal := self._ledger.queue.ask(change)) is None:
                self._driver.record(msg.Reserve(change.name, change.account, change.amounts))
        except AIPError as error:
            return to_record(error)
        self._answered(change.amounts, refusal)
        if refusal is None and self._has_periods:
            return ErrorRecord(SHARED, "", details={SHARED: self._plan_account(by_period=True)})
        return refusal

    @handles(PayerClient.count_costs)
    async def count_costs(self, costs: list[msg.CountCost], /) -> list[None]:
        with self._driver.one_write():
            for cost in costs:
                _check_holder(cell_of(cost.holder))
                self._driver.record(cost)
        await self._driver.written()
        return [None] * len(costs)

    @handles(PayerClient.decided_holds)
    async def decided_holds(self, account: str, holder: str) -> list[str]:
        _check_holder(holder)
        return await self._ledger.queue.news(holder)

    def charge_lost(self, holds: Iterable[str], cells: Iterable[CellRecord]) -> None:
        """Charge in full the `holds` whose cells are no longer among `cells`, since their calls may have cost that much."""
        living = {f"{cell.cell_id}#{cell.generation}" for cell in cells}
        self._ledger.queue.drop_cells(living.__contains__)
        for name in holds:
            if cell_of(name) not in living and (hold := self._ledger.holds.get(name)) is not None:
                self._unhold(name, hold.account, dict(hold.amounts))

    @handles(PayerClient.split)
    async def split(self, account: str, part: str, limits: dict[str, int]) -> bool:
        name = task_of(account)
        task = self._run.tasks.get(name)
        if name not in self._plan.serves and (task is None or task.state.terminal):
            raise NotFound(f"no task of {self._id} is using the account {account}")
        if task is not None and not self.has_budget:
            self.begin(task)
        self._open_share(account)
        before = self._run.shares.get(part)
        self._ledger.split(account, part, limits, spent := before.spent if before else {})
        if before is None or before.limits != limits:
            self._driver.record(msg.ChangeShare(part, limits, spent))
            await self._driver.written()
        return before is None

    def _open_share(self, account: str) -> bool:
        """Open the journaled share `account` unless it is open, and return whether it is open then."""
        if (share := self._run.shares.get(account)) and not self._ledger.has_part(account):
            self._open_share(parent_of(account))
            with suppress(NotFound):  # Its task has ended, or the share around it is forgotten.
                self._ledger.split(parent_of(account), account, share.limits, share.spent)
        return self._ledger.has_part(account)

    def _charge_shares(self, account: str, spent: Amounts) -> None:
        """Journal `spent` for the share `account` and the shares around it, as far as they limit its units."""
        while share := self._run.shares.get(account):
            if limited := Counter({unit: spent[unit] for unit in share.limits if spent.get(unit)}):
                self._driver.record(
                    msg.ChangeShare(account, share.limits, dict(Counter(share.spent) + limited))
                )
            account = parent_of(account)

    def _account(self, account: str) -> str:
        """Return the task's account, given either that account or one of its sub-accounts."""
        return account_of(self._id, task_of(account))

    def _admit(self, account: str, holder: str) -> None:
        _check_holder(holder)
        task = self._run.tasks.get(task_of(account))
        # A task's account closes when the task ends, but the task's messages may still cost money. So reopen the account if it
        # is closed.
        if task is not None and not task.spec.budget:
            self.begin(task)
        self._open_share(account)

    def _unhold(self, name: str, account: str, spent: dict[str, int]) -> None:
        self._driver.flush()
        if MODEL_CALLS in spent and not self._ledger.limits(name, MODEL_CALLS):
            spent = {unit: amount for unit, amount in spent.items() if unit != MODEL_CALLS}
        self._ledger.unhold(name, account, spent)
        if (call := self._run.calls_in_flight.get(name)) is not None:
            self._charge_shares(call.account, spent)
            self._journal(call.account, spent, name)

    def _journal(self, account: str, spent: dict[str, int], hold: str = "") -> None:
        task = self._run.tasks.get(task_of(account))
        if task is None or not task.is_in_flight:
            self._ledger.mark_reported(self._account(account), spent)
        self.changed.set()
        if not self._run.has_ended:
            self._driver.record(msg.Charge(spent, task_of(account), hold))


def _check_holder(holder: str) -> None:
    """Raise `SenderNotAllowed` if the calling process tries to spend under another holder's name."""
    peer = PEER.get()
    if peer is not None and holder != str(peer):
        raise SenderNotAllowed(f"{peer} may not spend budget under the name of another process, {holder}")
