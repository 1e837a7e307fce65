"""The ledger of guarded programs and of gateway keys, in the orchestrator. They belong to no run that could keep it.

A hold is in the journal before it is answered, so it survives `kill -9` of any process. It counts in full until it is settled,
and for good if its process dies. The limits come with each hold, so a budget is raised by naming a higher one.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Container, Iterable
from functools import cached_property
from pathlib import Path

import msgspec

from aip.errors import AIPError, BudgetExceeded, ErrorRecord, to_record
from aip.orchestration.budget import Ledger, add, check_amounts
from aip.projects.quota import USD, QuotaExceeded
from aip.runtime.disk import DiskStorage
from aip.runtime.frame_auth import SenderNotAllowed
from aip.runtime.journal import open_copy
from aip.runtime.journal_format import Form, Record
from aip.runtime.peer_identity import PEER, VISITOR
from aip.runtime.state_journal import StateJournal, replay
from aip.settings import Home

from ..clients.proxy_ledger import WAITS, Account, Change, Changed, Forget, Hold, ProxyLedgerClient, Settle
from ..ipc.request import handles
from ..runs.budget import cell_of
from .project_quotas import ProjectQuotas

FORM = Form()
CHANGE = 1
SWEEP_EVERY_S = 7_200.0  # Longer than a call may take: a hold that two sweeps find has lost its process.

_encode = msgspec.msgpack.Encoder().encode
_change: msgspec.msgpack.Decoder[Change] = msgspec.msgpack.Decoder(Change)
_changes = msgspec.msgpack.Decoder(list[Change])


def _folder(home: Home) -> Path:
    return home.state / "proxy"


class ProxyAccounts:
    """The journaled state: a `Ledger` of accounts without parents, and its holds by name."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.holds: dict[str, tuple[Hold, str]] = {}  # Each with its reservation.
        self._ledger = Ledger()

    def reserve(self, hold: Hold, limits: dict[str, int]) -> BudgetExceeded | None:
        account = hold.account.name
        if account not in self.accounts:
            self._ledger.open(account)
        self.accounts[account] = hold.account
        self._ledger.replace_limits(account, limits)
        reserved = self._ledger.reserve(account, hold.amounts, holder=hold.name)
        if isinstance(reserved, BudgetExceeded):
            return reserved
        self.holds[hold.name] = hold, reserved.id
        return None

    def change(self, change: Change) -> None:
        match change:
            case Hold():
                self.reserve(change, {})
            case Settle():
                self._ledger.settle(self.holds.pop(change.name)[1], change.spent)
            case Forget() if change.account in self.accounts:
                for hold in self.holds_of(change.account):
                    self.change(Settle(hold.name, {}))
                self._ledger.close(self.accounts.pop(change.account).name)

    def holds_of(self, account: str) -> list[Hold]:
        return [hold for hold, _ in self.holds.values() if hold.account.name == account]

    def used(self, account: str) -> dict[str, int]:
        if account not in self.accounts:
            return {}
        found = self._ledger.statement(account)
        return dict(Counter(found.spent) + Counter(found.reserved))

    def left(self, account: Account) -> dict[str, int]:
        spent = self._ledger.statement(account.name).spent if account.name in self.accounts else {}
        return {unit: max(0, limit - spent.get(unit, 0)) for unit, limit in account.limits.items()}

    def apply(self, record: Record) -> None:
        self.change(_change.decode(record.payload))

    def snapshot(self) -> bytes:
        changes: list[Change] = [hold for hold, _ in self.holds.values()]
        for name, account in self.accounts.items():
            changes += Hold("", account, {}), Settle("", dict(self._ledger.statement(name).spent))
        return _encode(changes)

    def restore(self, snapshot: bytes) -> None:
        for change in _changes.decode(snapshot):
            self.change(change)


def stored_accounts(home: Home) -> ProxyAccounts:
    """The accounts as another process reads them, with or without a running platform."""
    found = ProxyAccounts()
    replay(open_copy(_folder(home), FORM), found)
    return found


class ProxyBudgets:
    """`clients` are the cells that have joined the platform. The journal is opened by the first request."""

    def __init__(self, home: Home, quotas: ProjectQuotas, clients: Container[str]) -> None:
        self._home = home
        self._quotas = quotas
        self._clients = clients
        self._sweep_at_s = 0.0
        self._old_holds: set[str] = set()

    @cached_property
    def _state(self) -> ProxyAccounts:
        state, storage = ProxyAccounts(), DiskStorage(_folder(self._home), holder=ProxyLedgerClient.process)
        try:
            self._journal = StateJournal(storage, state, form=FORM)
        except BaseException:
            storage.close()
            raise
        return state

    async def close(self) -> None:
        if "_state" in vars(self):
            await self._journal.close()

    @handles(ProxyLedgerClient.budget_used)
    async def _used(self, account: str) -> dict[str, int]:
        return self._state.used(account)

    @handles(ProxyLedgerClient.change_budgets)
    async def _change(self, changes: list[Change], /) -> Changed:
        if (peer := PEER.get()) not in (None, VISITOR):
            raise SenderNotAllowed(f"{peer} may not spend from the budgets of guarded programs")
        if time.monotonic() >= self._sweep_at_s:
            self.sweep(time.time())
        answers: list[ErrorRecord | None] = []
        state = self._state
        names = {one.name for one in changes if isinstance(one, Settle)}
        settled = (state.holds[name][0] for name in names if name in state.holds)
        charged = {hold.account.name: hold.account for hold in settled}
        for change in changes:
            try:
                if isinstance(change, Hold):
                    await self._hold(change)
                else:
                    self._end(change)
            except AIPError as error:
                answers.append(to_record(error))
            else:
                answers.append(None)
        return Changed(answers, {name: state.left(account) for name, account in charged.items()})

    async def _hold(self, hold: Hold) -> None:
        state, payer = self._state, hold.account.payer
        if payer and hold.name not in state.holds:
            try:
                await self._quotas.hold_for_proxy(hold.name, payer, hold.amounts)
            except QuotaExceeded as over:
                missing = over.details["used"] + over.details["asked"] - over.details["quota"]
                of_project = (one for one, _ in state.holds.values() if one.account.payer == payer)
                over.details[WAITS] = missing <= self._in_progress(of_project)[USD]
                raise
        if hold.name in state.holds:  # The answer was lost.
            return
        try:
            if (refusal := state.reserve(hold, hold.account.limits)) is not None:
                refusal.details[WAITS] = self._may_fit_later(hold)
                raise refusal
            self._journal.append((CHANGE, _encode(hold)))
        except BaseException:
            if hold.name in state.holds:
                state.change(Settle(hold.name, {}))
            if payer:
                self._quotas.settle_for_proxy(hold.name, payer, {})
            raise

    def _may_fit_later(self, hold: Hold) -> bool:
        """Whether the hold fits if the calls of living processes cost nothing."""
        needed = Counter(self._state.used(hold.account.name)) + Counter(hold.amounts)
        needed -= self._in_progress(self._state.holds_of(hold.account.name))
        return all(needed[unit] <= limit for unit, limit in hold.account.limits.items())

    def _in_progress(self, holds: Iterable[Hold]) -> Counter[str]:
        total: Counter[str] = Counter()
        for hold in holds:
            if cell_of(hold.name) in self._clients:
                add(total, hold.amounts)
        return total

    def _end(self, change: Settle | Forget) -> None:
        state = self._state
        if isinstance(change, Settle):
            if change.name not in state.holds:
                return
            check_amounts(change.spent)
            if payer := state.holds[change.name][0].account.payer:
                self._quotas.settle_for_proxy(change.name, payer, change.spent)
        self._journal.append((CHANGE, _encode(change)))
        state.change(change)

    def sweep(self, now: float) -> None:
        """Charge the holds that were open at the last sweep, and forget the accounts that have expired."""
        state = self._state
        for name in self._old_holds & state.holds.keys():
            self._end(Settle(name, state.holds[name][0].amounts))
        for account in [one for one in state.accounts.values() if 0 < one.kept_until_s < now]:
            self._end(Forget(account.name))
        self._old_holds, self._sweep_at_s = set(state.holds), time.monotonic() + SWEEP_EVERY_S
