"""Obtains budget leases and budget reservations ("holds") for a cell.

Each run has a ledger (`runs/budget.py`), and so does the platform (`root/ledger.py`). If a plan has limits per period, a call
needs a reservation at both ledgers. The run's ledger signals this by replying `SHARED`.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from aip.base.formats.amounts import unit_of
from aip.base.ids import PROJECT_PAYS
from aip.base.shield import shield
from aip.errors import AIPError, BudgetExceeded, ErrorRecord, NotFound, from_record, to_record
from aip.orchestration.budget import (
    MESSAGE_COST,
    Amounts,
    BudgetLease,
    BudgetLeases,
    CountCost,
    LeaseGrant,
    LeaseRequest,
    LeaseReturn,
    Reservation,
    check_amounts,
)
from aip.orchestration.platform_ledger import USD, Account, Terms, Used, former_pseudonym, pseudonym
from aip.runtime.batcher import Batcher
from aip.runtime.spending import Charge
from aip.runtime.turns.turn import CURRENT

from ..ipc.peers import Peers
from ..ipc.request import Client, Request, idempotent
from .orchestrator import OrchestratorClient
from .run import RunClient

WAITS = ErrorRecord(
    "waits", "other calls have reserved this budget"
)  # The ledger's reply to a budget reservation that must wait. It is never raised.
# A reply code of a run's ledger. It means that the reservation is granted, but the platform's ledger must grant it too. The
# reply's details contain the plan's `Account`.
SHARED = "shared"
# The pause between two polls of the ledger. A poll asks which budget reservations no longer have to wait.
LISTEN_AGAIN_S = 0.02
ASK_AGAIN_S = 10.0  # A waiting hold is requested again this often, since a restarted ledger has forgotten it.


class Reserve(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="r"):
    """A request to reserve the maximum cost of one call. Without a `turn`, it does not wait for budget to become free."""

    name: str  # The reservation's id, in the form `CELL#GENERATION+NUMBER`.
    account: str
    amounts: dict[str, int]
    turn: str = ""
    agent: str = ""
    callers: tuple[str, ...] = ()
    # Only the platform's ledger reads the next fields. `person` is the caller's pseudonym. `shared` is the account that all
    # runs of the plan share, or None if a project pays.
    person: str = ""
    shared: Account | None = None
    former: str = ""  # The pseudonym that an earlier version of AIP used for the person.


class Release(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="u"):
    """A request to charge a call's actual cost and release the rest of its hold."""

    name: str
    account: str
    spent: dict[str, int]


CellChange = Reserve | Release | Used


def cell_of(holder: str) -> str:
    """Return the `cell#generation` part of the name of a hold or a lease's holder."""
    return holder.partition("+")[0]


class Grant(msgspec.Struct, frozen=True):
    """The answer to a request for a lease."""

    id: str
    account: str
    holder: str
    amounts: dict[str, int]
    spent: dict[str, int]
    refusal: ErrorRecord | None = None
    left: dict[str, int] = {}


class PayerClient(Client):
    """Requests to the ledger that keeps an account: the orchestrator's ledger or a run's. A passivated run is revived first."""

    def __init__(self, peers: Peers, account: str) -> None:
        payer = account.partition("/")[0]
        is_project = payer.startswith(PROJECT_PAYS)
        self._payer = OrchestratorClient(peers) if is_project else RunClient(peers, payer, brings_back=True)
        super().__init__(peers, self._payer.process)

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        return await self._payer.retrying(request, payload, timeout_s)

    @idempotent
    async def draw(
        self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts
    ) -> Grant:
        """Charge `spent` to a budget lease, and extend the lease by between `at_least` and `wanted` of each budget unit."""

    @idempotent
    async def settle(self, account: str, holder: str, reservation: str, spent: dict[str, int]) -> None:
        """Close the budget lease of `holder` on `account`, and charge the amounts in `spent`."""

    @idempotent
    async def holds(self, changes: list[Reserve | Release], /) -> list[ErrorRecord | None]:
        """Reserve and release budget in order, in one write, and return a result for each change.

        A result is None on success, `WAITS` if a reservation must wait for free budget, or else an error.
        """

    @idempotent
    async def count_costs(self, costs: list[CountCost], /) -> list[None]:
        """Journal what the work for a run's tasks and items has cost."""

    @idempotent
    async def decided_holds(self, account: str, holder: str) -> list[str]:
        """Long-poll briefly for the names of those budget reservations of the cell `holder` that no longer have to wait."""

    @idempotent
    async def split(self, account: str, part: str, limits: dict[str, int]) -> bool:
        """Open a sub-account for an agent to which work is delegated. Return whether it is new."""


class PlatformLedgerClient(Client):
    process = OrchestratorClient.process

    @idempotent
    async def shared_holds(self, changes: Sequence[CellChange], /) -> list[ErrorRecord | None]:
        """Reserve and release budget like `PayerClient.holds`, and also record costs for the spending report."""

    @idempotent
    async def decided_shared_holds(self, account: str, holder: str) -> list[str]: ...

    @idempotent
    async def report_terms(self, terms: Terms) -> None: ...


class _Holds:
    """A cell's budget reservations at one ledger. Changes are sent in order, so a reservation can use what was just released."""

    def __init__(
        self,
        change: Callable[[Any], Awaitable[list[ErrorRecord | None]]],
        decided: Callable[[str, str], Awaitable[list[str]]],
        holder: str,
        gather_s: Callable[[], float],
    ) -> None:
        self._change, self._decided = change, decided
        self._holder = holder
        self.changes = Batcher(self._send, _no_size, gather_s)
        self._waiting: dict[str, asyncio.Future[None]] = {}
        self._listening: asyncio.Task[None] | None = None

    async def _send(self, changes: list[CellChange]) -> Sequence[ErrorRecord | None]:
        try:
            return await self._change(changes)
        # Return the error instead of raising it, since no turn may be left to await the result.
        except AIPError as error:
            return [to_record(error)] * len(changes)

    async def reserve(self, hold: Reserve) -> ErrorRecord | None:
        while (refusal := await self.changes.submit(hold)) == WAITS:
            decided = self._waiting[hold.name] = asyncio.get_running_loop().create_future()
            if self._listening is None or self._listening.done():
                self._listening = asyncio.create_task(self._listen(hold.account))
            try:
                await asyncio.wait([decided], timeout=ASK_AGAIN_S)
            finally:
                self._waiting.pop(hold.name, None)
        return refusal

    async def _listen(self, account: str) -> None:
        with suppress(AIPError):  # A waiting reservation is retried later, and then gets the error itself.
            while self._waiting:
                for name in await self._decided(account, self._holder):
                    if (decided := self._waiting.pop(name, None)) is not None:
                        decided.set_result(None)
                await asyncio.sleep(LISTEN_AGAIN_S)


def _no_size(request: object) -> int:
    return 0


class LedgerClient:
    """Spends a cell's budget leases, and renews them from the ledger of the run or project that pays.

    A lease is renewed in the background when it runs low. A message waits for the ledger only if its account is new, or if it
    spends faster than the ledger answers. Turns that need a lease or end at the same time share one request.
    """

    def __init__(self, peers: Peers, holder: str, *, has_journal: bool = True) -> None:
        """`has_journal` is false for a ledger that ends with this process, so that every cost may come from a lease."""
        self._has_journal = has_journal
        self.gather_s = 0.0  # The batching delay. A busy cell on a worker node sets it.
        self.leases = BudgetLeases(holder, runs_low=self._renew_ahead)
        self._holder = holder
        self._peers = peers
        # Keyed by account. The references are weak, so that unused entries disappear.
        self._requests: WeakValueDictionary[str, Batcher[Amounts | None, None]] = WeakValueDictionary()
        self._ledgers: WeakValueDictionary[str, _Holds] = WeakValueDictionary()
        self._costs: WeakValueDictionary[str, Batcher[CountCost, None]] = WeakValueDictionary()  # By run.
        self._ahead: dict[str, asyncio.Task[None]] = {}  # Background lease renewals, by account.
        self._numbers = count(1)
        # A run outlives its cells, and a later cell may have the same name and generation.
        self._counter = f"{holder}+{os.urandom(4).hex()}"
        root = PlatformLedgerClient(peers)
        self._platform = _Holds(root.shared_holds, root.decided_shared_holds, holder, lambda: self.gather_s)
        # The open budget reservations, grouped by (account, person, amounts) and then by turn. Each is a pair of its name and
        # the ledgers that granted it. Reservations with equal account, person and amounts are interchangeable.
        self._holds: dict[
            tuple[str, str, frozenset[tuple[str, int]]], dict[str, list[tuple[str, list[_Holds]]]]
        ] = {}
        # The last release in flight, by account and by whether it goes to the platform's ledger.
        self._released: dict[tuple[str, bool], asyncio.Future[ErrorRecord | None]] = {}
        self._counted: asyncio.Future[ErrorRecord | None] | None = None

    async def spend(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        """Spend from an account. Raises `BudgetExceeded`."""
        try:
            while not self._needs_hold(account, amounts):
                if self.leases.of(account).spend(amounts) is None:
                    return
                await self.fill(account, amounts)
        except BudgetExceeded as refusal:
            details = refusal.details
            if (
                not details.get("reserved")
                or details["spent"] + details["wanted"] > details["limit"]
                or CURRENT.get() is None
            ):
                raise
        # The amounts cannot come from a lease, for example because running calls have reserved the remaining budget. Use a
        # reservation instead, since a reservation can wait for budget to become free.
        await self.hold(account, amounts, person)
        self.unhold(account, amounts, amounts, person)

    def _needs_hold(self, account: str, amounts: Mapping[str, int]) -> bool:
        """Return whether `amounts` must be journaled first, and so cannot be spent from a lease, which a crash would forget.

        A run leases only the count of messages, unless the platform's ledger limits that. The first lease reveals such a limit.
        """
        if account.startswith(PROJECT_PAYS):
            return USD in amounts
        return (self._has_journal and amounts != MESSAGE_COST) or any(
            "." in limit and unit_of(limit) in amounts for limit in self.leases.of(account).left_in_all()
        )

    async def hold(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        """Reserve the amounts at each ledger that limits the account.

        The hold is journaled when this returns. Raises `BudgetExceeded`.
        """
        # The ledger could not decode an invalid amount, and would fail the other changes of its batch too.
        check_amounts(amounts)
        name, turn = f"{self._holder}+{next(self._numbers)}", CURRENT.get()
        caller = ("", "", ()) if turn is None else (turn.envelope.id, turn.agent, turn.envelope.chain)
        hold, is_project = Reserve(name, account, dict(amounts), *caller), account.startswith(PROJECT_PAYS)
        ledgers: list[_Holds] = []  # The ledgers that may have granted this reservation.
        try:
            answer = None
            if not is_project or account.count("/") > 1:
                ledgers.append(self._ledger(account))
                answer = await ledgers[0].reserve(hold)
                if answer is not None and answer.code != SHARED and self.leases.find(account) is not None:
                    # Give this cell's unused leased budget back to the ledger, and try again.
                    await self._ask(account, None)
                    answer = await ledgers[0].reserve(hold)
            if answer is not None and answer.code == SHARED:
                shared, answer = msgspec.convert(answer.details[SHARED], Account), None
                hold = msgspec.structs.replace(
                    hold, person=pseudonym(person), shared=shared, former=former_pseudonym(person)
                )
            if answer is None and (is_project or hold.shared):
                ledgers.append(self._platform)
                answer = await self._platform.reserve(hold)
            if answer is not None:
                raise from_record(answer)
        except BaseException as error:
            for ledger in ledgers[:-1] if isinstance(error, BudgetExceeded) else ledgers:
                self._release(ledger, Release(name, account, {}))
            raise
        equal = self._holds.setdefault((account, person, frozenset(amounts.items())), {})
        equal.setdefault(hold.turn, []).append((name, ledgers))

    def unhold(
        self, account: str, held: Mapping[str, int], spent: Mapping[str, int], person: str = ""
    ) -> None:
        key, turn = (account, person, frozenset(held.items())), CURRENT.get()
        equal = self._holds[key]
        owner = turn.envelope.id if turn is not None and turn.envelope.id in equal else next(iter(equal))
        name, ledgers = equal[owner].pop()
        if not equal[owner]:
            del equal[owner]
        if not equal:
            del self._holds[key]
        if (lease := self.leases.find(account)) is not None:
            lease.spent_beside(spent)
        for ledger in ledgers:
            self._release(ledger, Release(name, account, dict(spent)))

    def count(self, tenant: str, person: str, charge: Charge, run: str) -> None:
        used = Used(f"{self._holder}+{next(self._numbers)}", tenant, person, charge, run)
        self._counted = self._platform.changes.submit(used)

    def count_for(self, attempt: str, cost: dict[str, int]) -> asyncio.Future[None]:
        run, task, unit, _ = attempt.split("/")
        if (costs := self._costs.get(run)) is None:
            send = PayerClient(self._peers, run).count_costs
            costs = self._costs[run] = Batcher(send, _no_size, lambda: self.gather_s)
        return costs.submit(CountCost(task, int(unit), cost, self._counter, next(self._numbers)))

    async def flush(self, timeout_s: float) -> None:
        """Wait until the platform's ledger has received this cell's costs for the spending report, or until `timeout_s`."""
        if self._counted is not None:
            await asyncio.wait([self._counted], timeout=timeout_s)

    def _release(self, ledger: _Holds, release: Release) -> None:
        def forget(done: object) -> None:
            if self._released.get(key) is done:
                del self._released[key]

        key = release.account, ledger is self._platform
        sent = self._released[key] = ledger.changes.submit(release)
        sent.add_done_callback(forget)

    def _ledger(self, account: str) -> _Holds:
        name = account.partition("/")[0]
        if (ledger := self._ledgers.get(name)) is None:
            payer = PayerClient(self._peers, account)
            ledger = self._ledgers[name] = _Holds(
                payer.holds, payer.decided_holds, self._holder, lambda: self.gather_s
            )
        return ledger

    def left(self, account: str) -> Mapping[str, int]:
        """Return an account's remaining budget as far as this cell knows, for policies. It is empty without a lease."""
        lease = self.leases.find(account)
        return {unit: left for unit, left in lease.left_in_all().items() if "." not in unit} if lease else {}

    def limits(self, account: str, unit: str) -> bool:
        return self.leases.limits(account, unit)

    async def split(self, account: str, part: str, limits: Mapping[str, int]) -> bool:
        return await PayerClient(self._peers, account).split(account, part, dict(limits))

    async def fill(self, account: str, need: Mapping[str, int]) -> None:
        """Renew the budget lease on `account` until it covers the amounts in `need`. Raises `BudgetExceeded`."""
        if not self.leases.of(account).covers(need):
            await self._ask(account, need)

    def _renew_ahead(self, account: str) -> None:
        if account not in self._ahead:
            self._ahead[account] = asyncio.get_running_loop().create_task(self._renewed_ahead(account))

    async def _renewed_ahead(self, account: str) -> None:
        try:
            await self._ask(account, {})
        except AIPError:
            return  # No caller awaits this renewal. The next request reports the error.
        finally:
            del self._ahead[account]

    async def _request(self, lease: BudgetLease, draw: LeaseRequest) -> BudgetExceeded | None:
        try:
            drawn = await self._draw(draw)
        except BaseException:
            lease.request_failed()
            raise
        return lease.granted(drawn)

    async def close(self, account: str) -> None:
        """Report the spending of a turn to the ledger, before the turn is answered."""
        # Budget reservations are released in order, so it suffices to await the latest release at each ledger.
        releases = self._released.get((account, False)), self._released.get((account, True))
        if self.leases.find(account) is not None:
            await self._ask(account, None)
        for released in filter(None, releases):
            # Ignore `NotFound`: the run has ended, and has already charged the reservation in full.
            if (failed := await shield(released)) and failed.code != NotFound.code:
                raise from_record(failed)

    def _ask(self, account: str, need: Amounts | None) -> asyncio.Future[None]:
        """Ask the ledger to extend an account's budget lease until the lease covers the amounts in `need`.

        If `need` is empty, the lease is only renewed. If `need` is None, the lease is closed.
        """
        if (requests := self._requests.get(account)) is None:
            requests = self._requests[account] = Batcher(
                partial(self._serve, account), _no_size, lambda: self.gather_s
            )
        return requests.submit(need)

    async def _serve(self, account: str, needs: list[Amounts | None]) -> list[AIPError | None]:
        if None in needs:
            await self._close_lease(account)
        total = Counter[str]()
        for need in needs:
            total.update(need)
        lease = self.leases.of(account) if total else self.leases.find(account)
        if lease is None or (draw := lease.request(total)) is None:
            return [None] * len(needs)
        if (refusal := await self._request(lease, draw)) is None:
            return [None] * len(needs)
        answers: list[AIPError | None] = []
        asked: Amounts = total
        for need in needs:  # The budget does not cover all needs, so try them one by one.
            if need and need != asked and not lease.covers(need) and (draw := lease.request(need)):
                asked, refusal = need, await self._request(lease, draw) or refusal
            answers.append(from_record(to_record(refusal)) if need and not lease.covers(need) else None)
        return answers

    async def _close_lease(self, account: str) -> None:
        if (lease := self.leases.find(account)) is None:
            return
        if lease.has_unreported and (draw := lease.request()) is not None:
            await self._request(lease, draw)
        if (returned := lease.close()) is not None:
            await self._give_back(account, returned)
            lease.closed()
        self.leases.forget(account)

    async def _draw(self, draw: LeaseRequest) -> LeaseGrant:
        payer = PayerClient(self._peers, draw.account)
        granted = await payer.draw(
            draw.account, draw.holder, dict(draw.spent), dict(draw.wanted), dict(draw.at_least)
        )
        reservation = Reservation(granted.id, granted.account, granted.holder, granted.amounts, granted.spent)
        error = None if granted.refusal is None else from_record(granted.refusal)
        return LeaseGrant(reservation, error if isinstance(error, BudgetExceeded) else None, granted.left)

    async def _give_back(self, account: str, given: LeaseReturn) -> None:
        payer = PayerClient(self._peers, account)
        with suppress(NotFound):  # The run has ended, and its ledger with it.
            await payer.settle(account, self._holder, given.reservation, dict(given.spent))
