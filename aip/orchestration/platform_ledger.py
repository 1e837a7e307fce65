"""The platform's ledger: it tracks the spending report's totals, and all budgets except those of single runs. Pure.

    limit                        counts the spending of                    resets (UTC)
    usd_micro                    an API key or an outside program          never
    per_day.usd_micro            all runs of a plan, or a project's calls  daily (`per_month.…`: monthly)
    per_person.per_day.tokens    one person, in all runs of a plan         daily
    triggers.NAME.per_day.tokens one trigger, in all runs of a plan        daily

A `Hold` is a reservation of budget, made before a call. Each reservation carries its own limits, so sending a higher limit
raises the budget. A reservation that exceeds any of its limits is refused. Otherwise its full amount counts until it is settled
with the actual cost. It always counts towards the day or month in which it was granted.

Spending totals are stored per day or month, and are dropped with that period. A reservation updates only the totals for its own
limits. So the update does not slow down as people or days are added.

A single run's own budget is recorded in that run's journal (`budget.py`). The run only reports that budget's status to this
ledger (`Terms`).
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

import msgspec

from ..base.formats.amounts import OF_TRIGGER, PER_DAY, PER_MONTH, PER_PERSON, figure, unit_name, unit_of
from ..base.principals import TRIGGERS, folded, trigger_id
from ..errors import BudgetExceeded, BulkheadFull
from ..results.approvals import BudgetStatus
from ..runtime.journal.records import Form, Lift, Record
from ..runtime.spending import DAY_S, Charge, Days, Spending, period_end_s
from .budget import AMOUNT_MAX

FORM = Form((Lift(),))  # Version 2 has the estimated part of each sum of the spending report.
CHANGE = 1
USD = "usd_micro"
NEARLY_PERCENT = 80
# The maximum number of spending totals in one day or month. Each person needs one per budget limit, of about 200 bytes.
SUMS_MAX = 1_000_000


class Account(msgspec.Struct, frozen=True, array_like=True):
    """A named set of budget limits.

    `payer` names a project account whose quota also applies. If `kept_until_s` is not 0, the account's recorded spending is
    deleted after that time.
    """

    name: str
    limits: dict[str, int] = {}
    payer: str = ""
    kept_until_s: float = 0.0
    tenant: str = ""
    run: str = ""


class Hold(msgspec.Struct, frozen=True, array_like=True, tag="h"):
    name: str  # The hold's id, in the form `cell+number`.
    account: Account
    amounts: dict[str, int]
    person: str = ""  # The person's `pseudonym`.
    former: str = ""  # The hash that older ledgers used for this person (`former_pseudonym`).


class Settle(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    name: str
    spent: dict[str, int]


class Forget(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    account: str  # The budget account to remove from the ledger, or the id of an ended run to remove.


class Used(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    """Reports the cost of a call for the spending report, even if no budget limits the call.

    `name` is a unique id, used to detect duplicates.
    """

    name: str
    tenant: str
    person: str | None
    charge: Charge
    run: str = ""


class Terms(msgspec.Struct, frozen=True, array_like=True, tag="t"):
    """A run's budget status.

    `account` has the run's budget limits. `spent` maps each nearly exhausted limit to the amount spent. `refused` names the
    limits that blocked the run's last call.
    """

    account: Account
    spent: dict[str, int] = {}
    refused: tuple[str, ...] = ()


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="n"):
    hold: Hold
    limit: str


Change = Hold | Settle | Forget | Used | Terms | Refused


class Period(msgspec.Struct, array_like=True):
    spent: dict[str, int] = {}  # The amount spent, by `Meter.name`.
    # The people who have nearly or fully used up a run's budget limit: {`Meter.mark`: {person: whether fully used up}}.
    low: dict[str, dict[str, bool]] = {}
    runs: dict[str, int] = {}  # The money that each run has spent on this day.
    # The money that each ended run spent on this day, by run id. Only runs with daily or monthly limits are listed.
    ended: dict[str, int] = {}
    counted: dict[str, int] = {}  # The sequence number of the last cost report (`Used`) from each cell.


class Meter(NamedTuple):
    """Identifies one spending total, which is compared with one budget limit of an account.

    A per-person limit has a separate total for each person. A daily or monthly limit has one for each period.
    """

    account: Account
    limit: str
    unit: str
    person: str
    ends_s: int  # The end of the period; 0 if the limit never renews.

    @property
    def name(self) -> str:
        return f"{self.account.name} {self.limit} {self.person}"

    @property
    def most(self) -> int:
        return self.account.limits[self.limit]

    @property
    def mark(self) -> str:
        return f"{self.account.run} {self.limit} {self.most}"


encode = msgspec.msgpack.Encoder().encode
_record = msgspec.msgpack.Decoder(tuple[float, Change])
_snapshot = msgspec.msgpack.Decoder(
    tuple[
        dict[str, Account],
        dict[str, dict[str, int]],
        dict[int, Period],
        dict[str, Terms],
        list[tuple[Hold, float]],
        Days,
    ]
)


def pseudonym(person: str) -> str:
    """Return the hash that identifies a person in budgets. It is kept if their data is erased, so erasure resets no budget."""
    return _digest(folded(person))


def former_pseudonym(person: str) -> str:
    """Return the hash that identified `person` in older ledgers, or "" if it equals `pseudonym(person)`.

    Older ledgers hashed email addresses without normalising their case.
    """
    return _digest(person) if folded(person) != person else ""


def _digest(person: str) -> str:
    return hashlib.sha256(person.encode(errors="surrogatepass")).hexdigest()[:24]


def plan_account(tenant: str, plan: str, run: str, limits: Mapping[str, int]) -> Account:
    return Account(f"plan:{tenant}/{plan}", dict(limits), tenant=tenant, run=run)


def is_low(spent: int, limit: int) -> bool:
    return spent * 100 >= limit * NEARLY_PERCENT


def meters(account: Account, person: str, at_s: float, quota: int = AMOUNT_MAX) -> Iterator[Meter]:
    """Yield a `Meter` for each limit of `account` that applies to `person`.

    `person` is a hashed identity, or "" to select all limits. It may identify a trigger. The trigger's own limits then replace
    the per-person limits of the same budget unit.

    If a project pays for the account, also yield a `Meter` for `quota`, the project's daily limit.
    """
    trigger_limits = [
        limit
        for limit in account.limits
        if limit.startswith(OF_TRIGGER) and _is_trigger(account, limit, person)
    ]
    for limit in account.limits:
        scope, _, unit = limit.rpartition(".")
        whose, _, period = scope.rpartition(".")
        if whose == PER_PERSON:
            applies = not any(unit_of(other) == unit for other in trigger_limits)
        else:
            applies = not whose or not person or limit in trigger_limits
        if applies:
            yield Meter(
                account, limit, unit, person if whose == PER_PERSON else "", period_end_s(period, at_s)
            )
    if account.payer:
        yield from meters(Account(account.payer.partition("/")[0], {f"{PER_DAY}.{USD}": quota}), "", at_s)


def _is_trigger(account: Account, limit: str, person: str) -> bool:
    """Return whether `person` is the hashed identity of the trigger that `limit` (`triggers.NAME.…`) belongs to."""
    service, name = account.name.partition("/")[2], limit.split(".")[1]
    return any(pseudonym(trigger_id(kind, service, name)) == person for kind in TRIGGERS)


class PlatformLedger:
    """The state of the platform's budget ledger, which is rebuilt from a journal.

    To make a change, the caller first checks `refusal`. It then journals the change with its time, and finally calls `change`.
    """

    def __init__(self) -> None:
        # The accounts of API keys and of outside programs that use the guard.
        self.accounts: dict[str, Account] = {}
        # Maps the name of each account in `self.accounts` to its total spending, by budget unit.
        self._totals: dict[str, dict[str, int]] = {}
        self._periods: dict[int, Period] = {}  # The periods, keyed by their end time.
        self.runs: dict[str, Terms] = {}
        self.holds: dict[str, tuple[Hold, float]] = {}
        self.spending = Spending()
        # The open reservations against each budget limit: {(period end, `Meter.name`): {reservation id: amount}}.
        self._holders: dict[tuple[int, str], dict[str, int]] = {}
        self._reserved = Counter[tuple[int, str]]()
        # The (period end, name) of each spending total that has grown since `take_grown` last ran.
        self.grown: set[tuple[int, str]] = set()

    def take_grown(self) -> list[tuple[int, str, int]]:
        """Return (period end, name, amount) for each spending total that has grown since the last call.

        The period end is 0 for a total that never resets.
        """
        grown, self.grown = sorted(self.grown), set()
        places = ((ends_s, name, *self._place_of(ends_s, name)) for ends_s, name in grown)
        return [(ends_s, name, sums[key]) for ends_s, name, sums, key in places if key in sums]

    def raise_to(self, ends_s: int, name: str, amount: int) -> None:
        """Raise the spending total `name` of the period that ends at `ends_s` to at least `amount`.

        The change is not journaled, so it survives a restart only if a snapshot follows.
        """
        if not ends_s:  # The account may have had its first call after the backup.
            self._totals.setdefault(name.rpartition(" ")[0], {})
        sums, key = self._place_of(ends_s, name)
        sums[key] = max(sums.get(key, 0), min(amount, AMOUNT_MAX))

    def _place_of(self, ends_s: int, name: str) -> tuple[dict[str, int], str]:
        if ends_s:
            return self._period(ends_s).spent, name
        account, _, unit = name.rpartition(" ")
        return self._totals.get(account, {}), unit

    def spent(self, meter: Meter) -> int:
        if not meter.ends_s:
            return self._totals.get(meter.account.name, {}).get(meter.unit, 0)
        return self._period(meter.ends_s).spent.get(meter.name, 0)

    def reserved(self, meter: Meter) -> int:
        return self._reserved[meter.ends_s, meter.name]

    def holders(self, meter: Meter) -> dict[str, int]:
        return self._holders.get((meter.ends_s, meter.name), {})

    def of_calls(self, payer: str, now: float) -> tuple[int, int]:
        """Return the money that a project's calls have spent today, and the money that they have reserved."""
        (meter,) = meters(Account("", payer=payer), "", now)
        return self.spent(meter), self.reserved(meter)

    def of_run(self, run: str, now: float, whole: int) -> int:
        """Return the money that `run` has spent today.

        Daily spending is tracked only for runs with daily or monthly limits. For other runs, return `whole`, the run's total
        spending.
        """
        today, terms = self.today(now), self.runs.get(run)
        if terms is not None and any("." in limit for limit in terms.account.limits):
            return today.runs.get(run, 0)
        return today.ended.get(run, whole)

    def holds_of(self, account: str) -> list[Hold]:
        return [hold for hold, _ in self.holds.values() if hold.account.name == account]

    def used(self, account: str) -> dict[str, int]:
        held = (Counter(hold.amounts) for hold in self.holds_of(account))
        return dict(sum(held, +Counter(self._totals.get(account, {}))))

    def left(self, account: Account) -> dict[str, int]:
        spent = self._totals.get(account.name, {})
        return {unit: max(0, limit - spent.get(unit, 0)) for unit, limit in account.limits.items()}

    def today(self, now: float) -> Period:
        return self._period(period_end_s(PER_DAY, now))

    def _period(self, ends_s: int) -> Period:
        return self._periods.get(ends_s) or self._periods.setdefault(ends_s, Period())

    def refusal(self, hold: Hold, now: float, quota: int = AMOUNT_MAX) -> BudgetExceeded | None:
        """Return the error if the reservation `hold` would exceed a budget limit, else None.

        Several limits may be exceeded. Some may be exceeded only because other reservations are still open. Such a limit is
        reported only if no limit is exceeded without those reservations.
        """
        error = None
        for meter in meters(hold.account, hold.person, now, quota):
            spent, reserved, wanted = self.spent(meter), self.reserved(meter), hold.amounts.get(meter.unit, 0)
            if meter.person and hold.former:
                spent += self.spent(meter._replace(person=hold.former))
            if meter.person and not spent and len(self._period(meter.ends_s).spent) >= SUMS_MAX:
                raise BulkheadFull(
                    f"cannot track another person: this period has reached the limit of {SUMS_MAX:,} per-person budgets"
                )
            if spent + wanted > meter.most:
                return _exceeded(meter, spent, reserved, wanted)
            if wanted and spent + reserved + wanted > meter.most and (error is None or meter.person):
                error = _exceeded(meter, spent, reserved, wanted)
        return error

    def is_known(self, change: Change, now: float) -> bool:
        """Return whether a change is a duplicate, which must not be applied again."""
        match change:
            case Hold():
                return change.name in self.holds
            case Settle():
                return change.name not in self.holds
            case Used():
                cell, _, number = change.name.rpartition("+")
                return any(self.today(at).counted.get(cell, 0) >= int(number) for at in (now, now - DAY_S))
            case Terms():
                return self.runs.get(change.account.run) == change
            case Refused():
                meter = _meter_of(change, now)
                return self._period(meter.ends_s).low.get(meter.mark, {}).get(meter.person, False)
        return False

    def change(self, change: Change, now: float) -> None:
        # Ended periods are kept for a day, in case the clock is set back.
        for ends_s in [end for end in self._periods if end < now - DAY_S]:
            del self._periods[ends_s]
        match change:
            case Hold():
                self._reserve(change, now)
                for meter in meters(change.account, change.person, now):
                    self._mark(meter, False if change.amounts.get(meter.unit) else None)
            case Settle():
                self._settle(change)
            case Refused():
                self._mark(_meter_of(change, now), True)
            case Terms():
                self.runs[change.account.run] = change
            case Used():
                today, (cell, _, number) = self.today(now), change.name.rpartition("+")
                today.counted[cell] = int(number)
                self.spending.add(change.tenant, change.person, change.charge, now)
                _add(today.runs, change.run, change.charge.usd_micro if change.run else 0)
            case Forget(account) if account in self.accounts:
                for hold in self.holds_of(account):
                    self._settle(Settle(hold.name, hold.amounts))
                del self.accounts[account]
                self._totals.pop(account, None)
            case Forget(run):
                if (spent := self.of_run(run, now, -1)) >= 0:
                    self.today(now).ended[run] = spent
                self.runs.pop(run, None)
                self.today(now).runs.pop(run, None)

    def _held(self, hold: Hold, at_s: float) -> Iterator[tuple[tuple[int, str], int]]:
        """Yield ((period end, `Meter.name`), amount) for each limit against which `hold` reserves budget.

        For an API key's account, budget units without a limit are included too, since a later hold may set a limit for them.
        """
        account = hold.account
        if account.name in self.accounts:
            account = msgspec.structs.replace(account, limits={**account.limits, **hold.amounts})
        for meter in meters(account, hold.person, at_s):
            if amount := hold.amounts.get(meter.unit):
                yield (meter.ends_s, meter.name), amount

    def _reserve(self, hold: Hold, at_s: float) -> None:
        self.holds[hold.name] = hold, at_s
        if hold.account.name and not hold.account.run:
            self.accounts[hold.account.name] = hold.account
        for key, amount in self._held(hold, at_s):
            self._holders.setdefault(key, {})[hold.name] = amount
            self._reserved[key] += amount

    def _settle(self, settle: Settle) -> None:
        hold, at_s = self.holds.pop(settle.name)
        for key, _ in self._held(hold, at_s):
            self._reserved[key] -= self._holders[key].pop(hold.name)
            if not self._holders[key]:
                del self._holders[key], self._reserved[key]
        for unit, amount in settle.spent.items() if hold.account.name in self.accounts else ():
            _add(self._totals.setdefault(hold.account.name, {}), unit, amount)
            self.grown.add((0, f"{hold.account.name} {unit}"))
        for meter in meters(hold.account, hold.person, at_s):
            if meter.ends_s:
                _add(self._period(meter.ends_s).spent, meter.name, settle.spent.get(meter.unit, 0))
                self.grown.add((meter.ends_s, meter.name))
                self._mark(meter, None)

    def _mark(self, meter: Meter, is_refused: bool | None) -> None:
        """Record whether a run has nearly or fully used up the budget limit `meter`.

        `is_refused` says whether the limit has just blocked a call. If it is None, the previously recorded value is kept.
        """
        if meter.account.run:
            low, spent = self._period(meter.ends_s).low, self.spent(meter)
            people = low.setdefault(meter.mark, {})
            was_refused = people.pop(meter.person, False)
            is_spent = (was_refused if is_refused is None else is_refused) or spent >= meter.most
            if is_spent or is_low(spent, meter.most):
                people[meter.person] = is_spent
            elif not people:
                del low[meter.mark]

    def budgets(self, now: float, tenant: str | None = None) -> Iterator[BudgetStatus]:
        """Yield the status of the budget limits of unfinished runs.

        Daily and monthly limits are always included. Other limits are included only if they are nearly used up.
        """
        for terms in self.runs.values():
            for meter in meters(terms.account, "", now) if tenant in (None, terms.account.tenant) else ():
                if meter.ends_s or meter.limit in terms.spent:
                    yield self._status(terms, meter)

    def _status(self, terms: Terms, meter: Meter) -> BudgetStatus:
        low = self._period(meter.ends_s).low.get(meter.mark, {})
        spent = self.spent(meter) if meter.ends_s else terms.spent[meter.limit]
        refused, is_personal = sum(low.values()), meter.limit.startswith(f"{PER_PERSON}.")
        is_spent = refused or meter.limit in terms.refused or spent >= meter.most
        return {
            "project": terms.account.tenant,
            "plan": terms.account.name.partition("/")[2],
            "run": terms.account.run,
            "budget": meter.limit,
            "limit": meter.most,
            "spent": None if is_personal else spent,
            "reserved": None if is_personal or not meter.ends_s else self.reserved(meter),
            "people": refused or len(low) if is_personal else None,
            "state": "spent" if is_spent else "low" if low or is_low(spent, meter.most) else "ok",
            "renews_at_s": meter.ends_s or None,
        }

    def apply(self, record: Record) -> None:
        now, change = _record.decode(record.payload)
        self.change(change, now)

    def snapshot(self) -> bytes:
        holds = [*self.holds.values()]
        return encode((self.accounts, self._totals, self._periods, self.runs, holds, self.spending.days))

    def restore(self, snapshot: bytes) -> None:
        accounts, self._totals, self._periods, self.runs, holds, days = _snapshot.decode(snapshot)
        for hold, at_s in holds:
            self._reserve(hold, at_s)
        self.accounts, self.spending = accounts, Spending(days)


def _add(sums: dict[str, int], name: str, amount: int) -> None:
    if amount:
        sums[name] = min(sums.get(name, 0) + amount, AMOUNT_MAX)


def _meter_of(refused: Refused, now: float) -> Meter:
    hold = refused.hold
    return next(meter for meter in meters(hold.account, hold.person, now) if meter.limit == refused.limit)


def _exceeded(meter: Meter, spent: int, reserved: int, wanted: int) -> BudgetExceeded:
    account, unit, limit = meter.account, meter.unit, unit_name(meter.limit)
    owner = "this person" if meter.person else account.name.partition("/")[2] if account.run else account.name
    if limit.startswith(OF_TRIGGER):
        owner = f"the trigger {limit.split('.')[1]}"
    period = "" if not meter.ends_s else " this month" if PER_MONTH in meter.limit else " today"
    error = BudgetExceeded(
        f"{owner} has {figure(unit, max(0, meter.most - spent - reserved))} of {figure(unit, meter.most)} "
        f"{unit_name(unit)} left{period}, and {figure(unit, wanted)} are needed",
        account=meter.name if account.run else account.name,
        unit=unit,
        limit=meter.most,
        spent=spent,
        reserved=reserved,
        wanted=wanted,
    )
    if account.run:
        error.details.update(budget=meter.limit, renews_at_s=meter.ends_s)
        error.hint = f"raise the limit: aip resume {account.run} --budget {limit}=AMOUNT"
        if wanted <= meter.most:
            error.hint = (
                f"wait until {datetime.fromtimestamp(meter.ends_s, UTC):%Y-%m-%d} 00:00 UTC, or {error.hint}"
            )
        elif unit in ("tokens", "usd_micro"):
            error.hint = f"let a model reserve less with `max_output_tokens`, or {error.hint}"
    return error
