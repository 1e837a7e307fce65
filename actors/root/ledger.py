"""The orchestrator's ledger of budgets and quotas (`aip/orchestration/platform_ledger.py`; semantics R4, X1).

A change is journaled before it is acknowledged, so it survives `kill -9` of any process.

A *hold* reserves an amount for a call in progress. A periodic sweep looks for holds whose process has died. After two sweeps
such a hold is charged in full, and other requests stop waiting for its release. If a cell's request does not fit the budget
yet, it waits here, in arrival order. A proxy for an external program does not wait, but retries its request.

Calls through the gateway belong to no run. Their cost is reserved here, from the project's quota minus what the project's runs
use. Cells get budget allowances for such calls, and may divide them with `ctx.split`. An in-memory `RunLedger` tracks these
allowances, and sets no limits of its own.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Protocol

import msgspec

from aip.base.formats.amounts import UNPRICED_USD_MICRO
from aip.base.ids import CALLS, PROJECT_PAYS, pool_of, project_account, project_of_pool
from aip.errors import AIPError, ErrorRecord, to_record
from aip.governance.audit.feed import FLUSH_EVERY_S, ROWS_MAX
from aip.governance.projects import DEFAULT
from aip.governance.projects.quota import DAY_S, exceeded
from aip.orchestration import platform_ledger as core
from aip.orchestration.budget import AMOUNT_MAX, Amounts, check_amounts
from aip.orchestration.machine.run_events import SHARES_KEPT_MAX
from aip.orchestration.platform_ledger import (
    USD,
    Account,
    Forget,
    Hold,
    Refused,
    Settle,
    Terms,
    Used,
    pseudonym,
)
from aip.results.approvals import BudgetStatus
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER, VISITOR
from aip.runtime.spending import Charge
from aip.runtime.tick import Ticker
from aip.storage import stores
from aip.storage.settings import Home
from aip.telemetry.metrics import Measure

from ..clients.ledger import CellChange, Grant, PayerClient, PlatformLedgerClient, Release, Reserve, cell_of
from ..clients.orchestrator import OrchestratorClient
from ..clients.proxy_ledger import WAITS, Change, Changed, ProxyLedgerClient
from ..clients.run import run_process
from ..ipc.request import handles
from ..records.stored_ledger import open_ledger
from ..runs.budget import RunLedger
from ..runs.hold_queue import HoldQueue
from .rule_memory import RuleMemoryKeeper

# How often to charge the budget reservations of dead processes. A restarted orchestrator finds all running processes within
# this time, so it does not mistake them for dead.
SWEEP_EVERY_S = 60.0
HELD_S_MAX = DAY_S  # No call takes this long, so the settlement of an older hold must have been lost.

Note = Callable[[str, str, dict[str, Any]], None]


class Quotas(Protocol):
    """The part of `ProjectQuotas` that limits a project's money."""

    async def usage(self, tenant: str) -> object: ...

    def money(self, tenant: str, now: float) -> tuple[int, int]: ...

    def left_for_calls(self, tenant: str, now: float) -> int: ...

    def has_ended(self, run: str) -> bool: ...


class LedgerKeeper:
    """Manages the ledger of budgets and quotas. The callback `is_there` returns whether a cell or client is running."""

    def __init__(
        self,
        home: Home,
        term: int,
        quotas: Quotas,
        is_there: Callable[[str], bool],
        note: Note = lambda *_: None,
    ) -> None:
        self._note, self._ticker = note, Ticker()
        self._home, self._term, self._quotas, self._is_there = home, term, quotas, is_there
        self.clock: Callable[[], float] = time.time
        self.queue = HoldQueue(self)
        self._calls: dict[str, RunLedger] = {}  # The ledgers of gateway calls, by tenant.
        self._orphans: set[str] = set()
        self.rules = RuleMemoryKeeper(home, time.time, note)

    @cached_property
    def state(self) -> core.PlatformLedger:
        state, self._journal = open_ledger(self._home, OrchestratorClient.process)
        return state

    @property
    def _is_used(self) -> bool:
        return "state" in vars(self) or stores.LEDGER.at(self._home).exists()

    async def close(self) -> None:
        await self.rules.close()
        if "state" in vars(self):
            self.log_sums()
            await self._journal.close()

    def log_sums(self) -> None:
        """Write each spending total to the audit log if it has increased. A restored platform recovers the totals from there."""
        rows = self.state.take_grown() if "state" in vars(self) else []
        for start in range(0, len(rows), ROWS_MAX):
            self._note("budget.sums", "ledger", {"rows": rows[start : start + ROWS_MAX]})

    @handles(OrchestratorClient.count_spending)
    async def _count_spending(self, sums: list[tuple[int, str, int]]) -> None:
        _check_client()
        for ends_s, name, amount in sums:
            if not ends_s or ends_s > self.clock():
                self.state.raise_to(ends_s, name, amount)
        if "state" in vars(self):
            self._write(Forget(""), self.clock())  # This changes nothing, but a snapshot needs a new record.
            await self._journal.compact()

    def _write(self, change: core.Change, now: float) -> None:
        if not self.state.is_known(change, now):
            self._journal.append((core.CHANGE, core.encode((now, change))))
            self.state.change(change, now)
            self._ticker.wake()

    def _reserve(self, hold: Hold) -> ErrorRecord | None:
        check_amounts(hold.amounts)
        now, payer = self.clock(), hold.account.payer
        if hold.name in self.state.holds:  # This is a retry after a lost reply.
            return None
        left = self._quotas.left_for_calls(_tenant_of(payer), now) if payer else AMOUNT_MAX
        if (refusal := self.state.refusal(hold, now, left)) is not None:
            return to_record(refusal)
        if not _is_probe(hold.amounts):
            self._write(hold, now)
        return None

    def _final(self, hold: Hold, refusal: ErrorRecord) -> ErrorRecord:
        """Return the error to send to a caller after the reservation `hold` was refused. `refusal` is the ledger's own error.

        If a budget was exceeded, journal the refusal for the operator and return it unchanged. If the project's quota was
        exceeded, return a quota error instead.
        """
        details, tenant, now = refusal.details, _tenant_of(hold.account.payer), self.clock()
        if "budget" in details and not _is_probe(hold.amounts):
            self._write(Refused(hold, details["budget"]), now)
        elif hold.account.payer and details.get("account") == project_account(tenant):
            quota, of_runs = self._quotas.money(tenant, now)
            used = of_runs + details["spent"] + details["reserved"]
            return to_record(exceeded(tenant or DEFAULT, "usd_a_day", quota, used, details["wanted"]))
        return refusal

    def _holders(self, hold: Hold, account: str, unit: str) -> Iterator[tuple[str, int]]:
        """Yield (name, amount) for each reservation that competes with the reservation `hold` for one limit.

        `account` and `unit` identify that limit. Reservations of dead processes are skipped.
        """
        for meter in core.meters(hold.account, hold.person, self.clock()):
            if meter.unit == unit and account in (meter.name, meter.account.name):
                holders = reversed(self.state.holders(meter).items())
                yield from (held for held in holders if self._is_there(cell_of(held[0])))

    # The methods that `HoldQueue` calls (its `Room` protocol)

    def has(self, name: str) -> bool:
        return name in self.state.holds

    def grant(self, hold: Reserve) -> ErrorRecord | None:
        return self._reserve(_hold_of(hold))

    def accounts_of(self, hold: Reserve) -> Iterator[str]:
        for meter in core.meters(_hold_of(hold).account, hold.person, self.clock()):
            yield meter.name if meter.account.run else meter.account.name

    def fillers(self, hold: Reserve, account: str, unit: str) -> Iterator[str]:
        return (name for name, _ in self._holders(_hold_of(hold), account, unit))

    def unhold(self, name: str, account: str, spent: Amounts) -> None:
        check_amounts(spent)
        self._write(Settle(name, dict(spent)), self.clock())
        self.queue.ended(name)

    # Cells

    @handles(PlatformLedgerClient.shared_holds)
    async def _shared_holds(self, changes: Sequence[CellChange], /) -> list[ErrorRecord | None]:
        answers = [await self._of_cell(change) for change in changes]
        await self._commit_holds(changes)
        return answers

    async def _commit_holds(self, changes: Sequence[object]) -> None:
        """With a database, wait for the commit of new reservations, since the disk may be lost during their calls."""
        if (
            any(isinstance(change, Reserve | Hold) for change in changes)
            and "state" in vars(self)
            and self._home.has_database
        ):
            await self._journal.durable()

    async def _of_cell(self, change: CellChange) -> ErrorRecord | None:
        try:
            if isinstance(change, Release):
                _check_cell(cell_of(change.name))
                self.unhold(change.name, change.account, change.spent)
            elif isinstance(change, Used):
                _check_cell(cell_of(change.name), change.tenant)
                self._write(change, self.clock())
            else:
                account = (hold := _hold_of(change)).account
                _check_cell(cell_of(change.name), account.tenant)
                if change.shared is None:
                    await self._quotas.usage(account.tenant)
                elif account.payer or not account.name.startswith(f"plan:{account.tenant}/"):
                    raise SenderNotAllowed(
                        f"cannot reserve budget: {account.name} is not a plan of this cell's project"
                    )
                if (refusal := self.queue.ask(change)) is not None:
                    return self._final(hold, refusal)
        except AIPError as error:
            return to_record(error)
        return None

    @handles(PlatformLedgerClient.decided_shared_holds)
    async def _decided_shared_holds(self, account: str, holder: str) -> list[str]:
        _check_cell(holder)
        return await self.queue.news(holder)

    @handles(PlatformLedgerClient.report_terms)
    async def _report_terms(self, terms: Terms) -> None:
        if (peer := PEER.get()) is not None and peer.name != run_process(terms.account.run):
            raise SenderNotAllowed(f"{peer} may not report the budget of {terms.account.run}")
        self._write(terms, self.clock())

    # Budgets of gateway calls, which belong to no run

    def _calls_of(self, account: str, holder: str) -> RunLedger:
        _check_cell(holder, tenant := _tenant_of(account))
        if tenant not in self._calls:
            self._calls[tenant] = RunLedger(project_account(tenant), self._term, {}, {})
            self._calls[tenant].begin(f"{project_account(tenant)}/{CALLS}", 0, {})
        self._calls[tenant].lost(self._is_there)
        return self._calls[tenant]

    @handles(PayerClient.draw)
    async def _draw(
        self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts
    ) -> Grant:
        await self._quotas.usage(tenant := _tenant_of(account))
        granted, now = (
            self._calls_of(account, holder).draw(account, holder, spent, wanted, at_least),
            self.clock(),
        )
        left = self._quotas.left_for_calls(tenant, now) - sum(self.state.of_calls(account, now))
        # Report no more money as left than the project's quota still allows.
        granted.left[USD] = max(0, min(left, granted.left.get(USD, left)))
        return granted

    @handles(PayerClient.settle)
    async def _settle(self, account: str, holder: str, reservation: str, spent: dict[str, int]) -> None:
        self._calls_of(account, holder).settle(account, holder, reservation, spent)

    @handles(PayerClient.split)
    async def _split(self, account: str, part: str, limits: dict[str, int]) -> bool:
        calls = self._calls_of(account, str(PEER.get() or ""))
        is_new = calls.split(account, part, limits)
        calls.close_parts(f"{account.partition('/')[0]}/{CALLS}", SHARES_KEPT_MAX)
        return is_new

    @handles(PayerClient.holds)
    async def _holds(self, changes: list[Reserve | Release], /) -> list[ErrorRecord | None]:
        def change(entry: Reserve | Release) -> ErrorRecord | None:
            try:
                calls = self._calls_of(entry.account, cell_of(entry.name))
                if isinstance(entry, Reserve):
                    return calls.queue.ask(entry)
                calls.unhold(entry.name, entry.account, entry.spent)
            except AIPError as error:
                return to_record(error)
            return None

        return [change(entry) for entry in changes]

    @handles(PayerClient.decided_holds)
    async def _decided_holds(self, account: str, holder: str) -> list[str]:
        return await self._calls_of(account, holder).queue.news(holder)

    # Budgets of external programs and access keys

    @handles(ProxyLedgerClient.budget_used)
    async def _used(self, account: str) -> dict[str, int]:
        return self.state.used(account)

    @handles(ProxyLedgerClient.change_budgets)
    async def _change(self, changes: list[Change], /) -> Changed:
        _check_client()
        holds = self.state.holds
        charged = [
            holds[entry.name][0].account
            for entry in changes
            if isinstance(entry, Settle) and entry.name in holds
        ]
        answers = [await self._of_proxy(change) for change in changes]
        await self._commit_holds(changes)
        return Changed(answers, {account.name: self.state.left(account) for account in charged})

    async def _of_proxy(self, change: Change) -> ErrorRecord | None:
        try:
            if isinstance(change, Settle):
                self.unhold(change.name, "", change.spent)
            elif not isinstance(change, Hold):
                self._write(change, self.clock())
            else:
                if change.account.payer:
                    await self._quotas.usage(_tenant_of(change.account.payer))
                if (refusal := self._reserve(change)) is not None:
                    details, final = refusal.details, self._final(change, refusal)
                    missing = details["spent"] + details["reserved"] + details["wanted"] - details["limit"]
                    returning = sum(
                        amount for _, amount in self._holders(change, details["account"], details["unit"])
                    )
                    return msgspec.structs.replace(
                        final, details={**final.details, WAITS: missing <= returning}
                    )
        except AIPError as error:
            return to_record(error)
        return None

    # Reports, metrics and cleanup

    def budgets(self, tenant: str | None = None) -> list[BudgetStatus]:
        return [*self.state.budgets(self.clock(), tenant)] if self._is_used else []

    @handles(OrchestratorClient.budgets)
    async def _budgets(self, tenant: str | None = None) -> list[BudgetStatus]:
        return self.budgets(tenant)

    def measures(self) -> Iterator[Measure]:
        with suppress(AIPError):  # A damaged ledger gives no metrics. Budget requests report the damage.
            states = [(budget["state"], budget["people"]) for budget in self.budgets()]
            for state in ("low", "spent"):
                yield Measure("aip_budgets", states.count((state, None)), state)
                yield Measure(
                    "aip_person_budgets", sum(people or 0 for kind, people in states if kind == state), state
                )

    @handles(OrchestratorClient.erase_spender)
    async def _erase(self, person: str, tenant: str | None) -> None:
        _check_client()
        self.state.spending.erase(person, tenant)
        await self._journal.compact()
        await self.rules.erase(pseudonym(person), tenant)

    def run_left(self, run: str) -> None:
        """Forget a run if it has ended."""
        if not self._is_used:
            return
        state, now = self.state, self.clock()
        is_known = run in state.runs or run in state.today(now).runs
        if is_known and (self._quotas.has_ended(run) or not (self._home.runs / run).exists()):
            self._write(Forget(run), now)

    async def keep_logging(self) -> None:
        while True:
            await self._ticker.next(lambda: "state" in vars(self) and self.state.grown, FLUSH_EVERY_S)
            self.log_sums()

    async def keep(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_EVERY_S)
            with suppress(AIPError):  # On a full disk, the next sweep retries.
                if self._is_used:
                    self.sweep(self.clock())

    def sweep(self, now: float) -> None:
        """Charge the budget reservations of dead processes in full, and forget expired accounts and ended runs."""
        state = self.state
        self.queue.drop_cells(self._is_there)
        orphans = {name for name in state.holds if not self._is_there(cell_of(name))}
        for name, (hold, at_s) in [*state.holds.items()]:
            if (name in orphans and name in self._orphans) or at_s < now - HELD_S_MAX:
                self.unhold(name, "", hold.amounts)
                if usd_micro := hold.amounts.get(USD):
                    tenant, charge = (
                        hold.account.tenant or _tenant_of(hold.account.payer),
                        Charge("", 0, 0, usd_micro, is_estimated=True),
                    )
                    self._write(Used(f"{name}+1", tenant, None, charge, hold.account.run), now)
        self._orphans = orphans
        for account in [account for account in state.accounts.values() if 0 < account.kept_until_s < now]:
            self._write(Forget(account.name), now)
        for run in [*state.runs]:
            self.run_left(run)


def _is_probe(amounts: Amounts) -> bool:
    """Return whether `amounts` is the huge reservation with which `money_limit` tests whether any money limit applies."""
    return amounts == {USD: UNPRICED_USD_MICRO}


def _hold_of(hold: Reserve) -> Hold:
    account = hold.shared or Account("", payer=hold.account, tenant=_tenant_of(hold.account))
    return Hold(hold.name, account, hold.amounts, hold.person, hold.former)


def _tenant_of(account: str) -> str:
    project = account.partition("/")[0].removeprefix(PROJECT_PAYS)
    return "" if project == DEFAULT else project


def _check_cell(holder: str, tenant: str | None = None) -> None:
    """Raise `SenderNotAllowed` unless the calling process is the one named `holder`.

    If `tenant` is given, the caller must also be a cell of the project `tenant`.
    """
    peer = PEER.get()
    if peer is not None and (
        str(peer) != holder or tenant not in (None, project_of_pool(pool_of(peer.name)))
    ):
        raise SenderNotAllowed(
            f"{peer} may not spend for the project {tenant or DEFAULT} as {holder}: "
            "only that process itself may, and only for its own project"
        )


def _check_client() -> None:
    if (peer := PEER.get()) not in (None, VISITOR):
        raise SenderNotAllowed(f"{peer} may not make ledger changes that are reserved for clients")
