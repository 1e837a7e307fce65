"""The platform services that a turn uses besides messaging: credentials, the registry, plans, budgets and the effect gateway.

A cell may lack any of them. Using a missing service raises an error that names it.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from ...base.ids import CALLER, type_of
from ...errors import AIPError, BudgetExceeded, ErrorRecord, NotFound, UsageError, from_record, to_record
from ..agent_error import sendable
from ..envelope import Envelope
from ..guard.conversations import conversation_owner
from ..guard.credential import Claims, CredentialInvalid, Credentials, person_of
from ..new_message import IN_BACKGROUND, OUTSIDE_CALL, NewMessage
from ..ports import Audit, Budgets, DataLabels, Effects, PlanKeys, PlannedTools, Resolver

LABEL = re.compile(r"[a-z][a-z0-9_.-]{0,62}\Z")
if TYPE_CHECKING:
    from ...results.status import SlowStep
    from ..spending import Charge

_ONE_MESSAGE = {"messages": 1}
STARTED_CHARS_MAX = 100  # The length limit for the name of background work that a chat turn starts.
# How many reports of started background work a cell remembers, so that it does not send the broker the same report twice.
NOTED_MAX = 1_000
_ATTEMPT = re.compile(r"r-\w+/[^/]+/[0-9]{1,9}/[0-9.]+")  # This matches RUN/TASK/UNIT/GENERATION.NUMBER.
_COST_UNITS = ("usd_micro", "tokens")
_COST_MAX = 2**40  # The cap on one cost, so that sums fit in 64 bits.


class TurnServices:
    def __init__(
        self,
        audit: Audit,
        resolver: Resolver | None,
        budgets: Budgets | None,
        effects: Effects | None,
        credentials: Credentials | None,
        labels: DataLabels | None,
        holds: Callable[[str, Any], bool] | None = None,
    ) -> None:
        self.holds = holds  # Evaluates an approval's condition. If None, every call needs the approval.
        self._audit = audit
        self._credentials = credentials
        # A cell without credentials is a simulation's, whose transcripts are only in memory.
        self.records_key = credentials.records_key if credentials else bytes(32)
        self._resolver = resolver
        self.budgets = budgets
        self.spent_budgets = SpentBudgets(self)
        # The last cost of each running turn that is on its way to a run, by the id of the turn's message.
        self.counting: dict[str, asyncio.Future[None]] = {}
        self._effects = effects
        self._labels = labels
        self.claiming: set[str] = (
            set()
        )  # This cell's attempts that hold a business key, or ask for one (`once.py`).
        # The function that describes each slow step of this cell, by its watch (`slow_steps.py`).
        self.slow_steps: dict[object, Callable[[], SlowStep]] = {}
        self._noted: dict[tuple[str, str], None] = {}
        # Moves an agent type to the control node. Only cells on the other nodes have this callback.
        self.keep_at_control: Callable[[str], Awaitable[None]] | None = None

    @property
    def credentials(self) -> Credentials:
        if self._credentials is None:
            raise UsageError(
                "this cell has no credential service, so it cannot tell on whose behalf a message was sent"
            )
        return self._credentials

    def person(self, envelope: Envelope) -> str:
        """Return the person in a message's credential, or "" if the credential is missing or invalid."""
        if not envelope.credential or self._credentials is None:
            return ""
        try:
            return self._credentials.verify(envelope.credential).claims.person
        except CredentialInvalid:
            return ""

    def acting_for(self, envelope: Envelope) -> str:
        """Return the person behind an admitted message, including the platform's owner, who needs no credential."""
        return self.claims(envelope).person

    def claims(self, envelope: Envelope) -> Claims:
        return Claims("") if self._credentials is None else self._credentials.of(envelope).claims

    def is_personal(self, envelope: Envelope) -> bool:
        return self._credentials is not None and self._credentials.is_personal(self.claims(envelope))

    def check_live(self, act: str) -> None:
        """Do nothing. A rehearsal's cell overrides this to refuse actions that its guard does not check."""

    def skip_rehearsed(self, agent: str, cause: AIPError) -> None:
        """In a rehearsal, exclude this agent's turn from the comparison, even if its code catches the error."""

    def note_blocked(self, agent: str, attempt: str) -> None:
        """In a rehearsal, report that this agent's code tried to perform a side effect directly."""

    def data_labels(self, envelope: Envelope, more: Sequence[str], origin: str) -> Sequence[str]:
        for label in more:
            if not LABEL.match(label):
                raise UsageError(
                    f"invalid data label: {label[:80]!r}", hint="use a name such as secret, pii or internal"
                )
        if self._labels is None:
            raise UsageError("data labels are unavailable: this cell has no policy that tracks them")
        return self._labels.data_labels(envelope, more, origin)

    def seen_labels(self, envelope: Envelope, more: Sequence[str], origin: str = "") -> Sequence[str]:
        """Add the data labels in `more` to the work that `envelope` belongs to. Invalid labels are ignored.

        Return all data labels of that work, or () if there is no policy.
        """
        if self._labels is None:
            return ()
        seen = self._labels.data_labels(envelope, ())
        missing = [label for label in more if label not in seen]
        return self._labels.data_labels(envelope, missing, origin) if missing else seen

    def label_facts(self) -> int:
        return 0 if self._labels is None else self._labels.label_facts()

    def keep_labels(self, envelope: Envelope) -> None:
        if self._labels is not None:
            self._labels.keep_labels(envelope)

    def restore_labels(self, envelope: Envelope) -> None:
        if self._labels is not None:
            self._labels.restore_labels(envelope)

    async def resolve(self, capability: str, person: str, waiting: Sequence[str]) -> str:
        if self._resolver is None:
            raise UsageError(
                "this cell has no registry to find an agent by capability: name the agent to call"
            )
        return await self._resolver.resolve(capability, person, waiting)

    async def named(self, run: str, name: str, key: str = "") -> str:
        """Return the address of the agent that has this name in the plan of `run`."""
        if not run or self._resolver is None:
            raise UsageError(
                f"{name!r} is not an address, and this turn works for no run, so no plan can resolve the name",
                hint="an address is type/key, such as greeter/ada",
            )
        return await self._resolver.named(run, name, key)

    async def plan_name(self, run: str) -> str:
        return await self._resolver.plan_name(run) if self._resolver is not None else ""

    async def plan_keys(self, run: str) -> PlanKeys:
        return await self._resolver.plan_keys(run) if self._resolver is not None else PlanKeys()

    async def planned_tools(self, run: str) -> PlannedTools:
        return await self._resolver.planned_tools(run) if run and self._resolver else {}

    async def is_open(self, tenant: str, root: str, asker: str = "") -> bool | None:
        return await self._resolver.is_open(tenant, root, asker) if self._resolver is not None else None

    async def plan_models(self, run: str) -> list[Any]:
        return await self._resolver.models(run) if run and self._resolver is not None else []

    @property
    def files(self) -> Resolver:
        if self._resolver is None:
            raise NotFound("files are unavailable: this cell has no broker to store them")
        return self._resolver

    async def resource_updated(self, uri: str) -> None:
        if self._resolver is None:
            raise UsageError("cannot publish a resource update: this cell has no registry of subscribers")
        await self._resolver.resource_updated(uri)

    async def send(self, message: NewMessage) -> str:
        """Submit a durable message to the broker. It costs the sender's account as much as a call."""
        if self._resolver is None:
            raise UsageError("cannot send a durable message, since this cell has no broker: use ctx.tell")
        if message.budget:
            await self._budgets_of(message.budget).spend(message.budget, _ONE_MESSAGE)
        return await self._resolver.send(message)

    async def note_effect(self, work: Envelope, agent: str, key: str, name: str) -> None:
        """Report to the chat turn that caused `work`, if any, that the effect `name` is starting.

        An empty `name` reports that the effect with this `key` was not performed after all.
        """
        if self._resolver is not None and {"conversation", "message"} <= dict(work.labels).keys():
            id = hashlib.sha256(f"{agent} {key}".encode(errors="surrogatepass")).hexdigest()[:16]
            await self._resolver.note_effect(msgspec.structs.replace(work, payload=b""), id, name)

    async def note_started(self, work: Envelope, name: str) -> None:
        """Report to the chat turn that caused `work`, if any, that the background job `name` is starting.

        The job may outlive that chat turn, so it is reported as an effect.
        """
        await self._note_once(work, sendable(str(name)[:STARTED_CHARS_MAX]) + IN_BACKGROUND)

    async def note_outside_call(self, work: Envelope) -> None:
        """Report to the chat turn that caused `work`, if any, that it may have acted through a call to the outside."""
        await self._note_once(work, OUTSIDE_CALL)

    async def _note_once(self, work: Envelope, name: str) -> None:
        labels = dict(work.labels)
        if "conversation" not in labels:
            return
        if (noted := (labels.get("message", ""), name)) not in self._noted:
            await self.note_effect(work, "", name, name)
            self._noted[noted] = None
            if len(self._noted) > NOTED_MAX:
                del self._noted[next(iter(self._noted))]

    async def claim_event(
        self, work: Envelope, name: str, wait: str, until_s: float
    ) -> tuple[bytes, float] | None:
        self.check_live("ctx.wait_for_event")
        if self._resolver is None:
            raise UsageError("this cell has no broker, so no event can reach it")
        return await self._resolver.claim_event(work, name, wait, until_s)

    async def release_events(self, work: Envelope, waits: list[tuple[str, str]]) -> None:
        if self._resolver is not None:
            await self._resolver.release_events(work, waits)

    async def add_tasks(self, envelope: Envelope, run: str, attempt: str, tasks: Mapping[str, Any]) -> None:
        if not run or not attempt or self._resolver is None:
            raise UsageError(
                "cannot add tasks: this turn is not part of a task of a run",
                hint="run it as a task of a plan",
            )
        may = () if self._credentials is None else self._credentials.of(envelope).may
        await self._resolver.add_tasks(run, attempt, tasks, [*map(sorted, may)], envelope.budget)

    async def spend(self, envelope: Envelope, amounts: Mapping[str, int]) -> None:
        if account := envelope.budget:  # Work without an account has no budget.
            await self._budgets_of(account).spend(account, amounts, self._spender(envelope))
        self._count(envelope, amounts, None)

    async def hold(self, envelope: Envelope, amounts: Mapping[str, int]) -> None:
        if account := envelope.budget:
            await self._budgets_of(account).hold(account, amounts, self._spender(envelope))

    def unhold(
        self,
        envelope: Envelope,
        held: Mapping[str, int],
        spent: Mapping[str, int],
        of_model: Charge | None = None,
    ) -> None:
        if envelope.budget and self.budgets is not None:
            self.budgets.unhold(envelope.budget, held, spent, self._spender(envelope))
        self._count(envelope, spent, of_model)

    def _count(self, envelope: Envelope, spent: Mapping[str, int], of_model: Charge | None) -> None:
        if self.budgets is not None and (of_model or spent.get("usd_micro")):
            from ..spending import Charge  # Imported lazily: a client's cell runs no turns.

            self.budgets.count(
                envelope.tenant, self._spender(envelope), of_model or Charge.of("", spent), envelope.run
            )
        if cost := {unit: min(spent[unit], _COST_MAX) for unit in _COST_UNITS if spent.get(unit)}:
            self._count_for_task(envelope, cost)

    def _count_for_task(self, envelope: Envelope, cost: dict[str, int]) -> None:
        """Report a cost to the run whose task has caused it, by any chain of calls. A budget's accounts know no items."""
        labels = dict(envelope.labels)
        attempt = labels.get("attempt") or labels.get(CALLER, "").partition(" ")[2]

        def forget(done: asyncio.Future[None]) -> None:
            if self.counting.get(envelope.id) is done:
                del self.counting[envelope.id]
            error = None if done.cancelled() else done.exception()
            if error is not None and not isinstance(error, NotFound):  # An ended run counts nothing more.
                self._audit.note("budget.not_settled", attempt, {"error": str(error)[:500]})

        if self.budgets and _ATTEMPT.fullmatch(attempt) and (sent := self.budgets.count_for(attempt, cost)):
            self.counting[envelope.id] = sent
            sent.add_done_callback(forget)

    def _spender(self, envelope: Envelope) -> str:
        """Return the person whose budget pays. `on_start` has no credential, so it is billed to its conversation's owner."""
        if envelope.credential:
            return (person := self.person(envelope)) and (self.claims(envelope).paid_by or person)
        owners = map(conversation_owner, (*envelope.chain, envelope.sender))
        return next(filter(None, owners), "") or self.acting_for(envelope)

    async def know_budget(self, account: str) -> None:
        """Make this cell learn the account's remaining budget, which a policy may need in order to decide on an effect."""
        if account and self.budgets is not None:
            try:
                # Borrow a minimal amount from the budget ledger, because its reply shows the remaining budget. The cell returns
                # the amount when the turn ends.
                await self.budgets.fill(account, _ONE_MESSAGE)
            except BudgetExceeded, NotFound:
                return  # Either the budget is known to be exhausted, or the run has ended and has no ledger.

    @property
    def effects(self) -> Effects:
        self.check_live("ctx.effect")
        if self._effects is None:
            raise UsageError(
                "cannot use a connector: there is no effect gateway here",
                hint="pass a function to ctx.effect, to perform the effect in the agent",
            )
        return self._effects

    async def split(self, account: str, part: str, limits: Mapping[str, int]) -> bool:
        return await self._budgets_of(account).split(account, part, limits)

    def _budgets_of(self, account: str) -> Budgets:
        if self.budgets is None:
            raise BudgetExceeded(
                f"the budget account {account} cannot be reached: this cell has no budget service"
            )
        return self.budgets

    async def settle_account(self, account: str) -> None:
        """Report this cell's spending from a budget account to the ledger. A failure is written to the audit log, not raised."""
        if self.budgets is not None:
            try:
                await self.budgets.close(account)
            except AIPError as error:
                self._audit.note("budget.not_settled", account, {"error": error.message[:500]})


# Checks whether a budget is exhausted, before a request whose cost is unknown (`ungoverned.py`).
#
# A budget seldom reaches zero. A model call first reserves its cost, and is refused if less than that remains. So a budget
# counts as exhausted in two cases. In the first, nothing is left. In the second, the budget recently refused an amount to the
# same agent and person, and still cannot cover that amount.


LEAST = {"tokens": 1, "usd_micro": 1}
REMEMBERED_S = 300.0  # Refusals expire, so that one oversized call does not block smaller ones for ever.
REFUSALS_MAX = 10_000


class Reservations(Protocol):
    """The part of `TurnServices` that reserves amounts of a budget."""

    async def hold(self, envelope: Envelope, amounts: Mapping[str, int]) -> None: ...

    def unhold(self, envelope: Envelope, held: Mapping[str, int], spent: Mapping[str, int]) -> None: ...


class SpentBudgets:
    """Caches a cell's recent budget refusals, with their times."""

    def __init__(self, services: Reservations) -> None:
        self._services = services
        self._refusals: dict[tuple[str, str, str], tuple[ErrorRecord, float]] = {}

    def note(self, envelope: Envelope, error: AIPError) -> None:
        """Remember the error that has ended a turn, if it says that a budget is spent."""
        if _is_spent(error) and self.refusal(envelope) is None:
            self._refusals[self._key(envelope)] = to_record(error), time.monotonic()
            if len(self._refusals) > REFUSALS_MAX:
                del self._refusals[next(iter(self._refusals))]

    def refusal(self, envelope: Envelope) -> AIPError | None:
        """Return the cached refusal for this work, unless it has expired. This is safe to call from any thread."""
        cached = self._refusals.get(self._key(envelope))
        return from_record(cached[0]) if cached and time.monotonic() - cached[1] < REMEMBERED_S else None

    async def check(self, envelope: Envelope, timeout_s: float) -> None:
        """Test whether the budget is exhausted, and update the cached refusal.

        The test reserves the last refused amount, or a minimal one, and releases it again.
        """
        refusal = self.refusal(envelope)
        amounts = LEAST | ({refusal.details["unit"]: refusal.details["wanted"]} if refusal else {})
        try:
            async with asyncio.timeout(timeout_s):
                await self._services.hold(envelope, amounts)
        except AIPError as error:
            self.note(envelope, error)
        except TimeoutError:
            return
        else:
            self._services.unhold(envelope, amounts, {})
            self._refusals.pop(self._key(envelope), None)

    def _key(self, envelope: Envelope) -> tuple[str, str, str]:
        return envelope.budget, type_of(envelope.recipient), person_of(envelope.credential)


def _is_spent(error: AIPError) -> bool:
    """Return whether the error shows an exhausted budget: the amount would not fit even with all reservations released."""
    details = error.details
    if not isinstance(error, BudgetExceeded) or not details.keys() >= {"unit", "limit", "spent", "wanted"}:
        return False
    return bool(details["spent"] + details["wanted"] > details["limit"])
