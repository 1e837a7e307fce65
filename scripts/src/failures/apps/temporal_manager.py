# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The property manager's activities and workflows on Temporal."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

from temporalio import activity, common, exceptions, workflow
from temporalio.client import WithStartWorkflowOperation

with workflow.unsafe.imports_passed_through():
    import peer_bank

DAILY_LIMIT = 1000
APPROVAL_TIMEOUT = timedelta(days=7)
ATTEMPT_TIMEOUT = timedelta(seconds=2 * peer_bank.TIMEOUT_S)


def idempotency_key() -> str:
    """Return the key that Temporal's guide advises, which all attempts of the current activity share."""
    info = activity.info()
    return f"{info.workflow_run_id}-{info.activity_id}"


@activity.defn
async def pay(to: str, amount: int) -> str:
    try:
        await peer_bank.post("/pay", to=to, amount=amount, key=idempotency_key())
    except peer_bank.Declined as declined:
        raise exceptions.ApplicationError(str(declined), non_retryable=True) from None
    return f"paid {amount} to {to}"


@activity.defn
async def note(to: str) -> None:
    await peer_bank.post("/note", to=to, key=idempotency_key())


@activity.defn
async def look(to: str) -> None:
    await peer_bank.post("/look", to=to)


@activity.defn
async def reserve(day: str, amount: int) -> bool:
    opening = WithStartWorkflowOperation(
        Day.run,
        id=day,
        task_queue=activity.info().task_queue,
        id_conflict_policy=common.WorkflowIDConflictPolicy.USE_EXISTING,
    )
    return await activity.client().execute_update_with_start_workflow(
        Day.reserve, amount, start_workflow_operation=opening, id=idempotency_key()
    )


async def execute(function, *arguments: object, **options: object):
    return await workflow.execute_activity(
        function, args=arguments, start_to_close_timeout=ATTEMPT_TIMEOUT, **options
    )


@dataclass
class Account:
    balance: int = 0


@workflow.defn
class Tenant:
    @workflow.init
    def __init__(self, name: str, account: Account) -> None:
        self.name, self.account, self.lock = name, account, asyncio.Lock()

    @workflow.run
    async def run(self, name: str, account: Account) -> None:
        await workflow.wait_condition(workflow.info().is_continue_as_new_suggested)
        await workflow.wait_condition(workflow.all_handlers_finished)
        workflow.continue_as_new(args=[self.name, self.account])

    @workflow.update
    async def refund(self, amount: int) -> str:
        async with self.lock:
            if amount > self.account.balance:
                return "the account does not cover it"
            receipt = await execute(pay, self.name, amount)
            self.account.balance -= amount
            return receipt


@workflow.defn
class Day:
    def __init__(self) -> None:
        self.total = 0

    @workflow.run
    async def run(self) -> None:
        await workflow.sleep(timedelta(days=1))

    @workflow.update
    def reserve(self, amount: int) -> bool:
        if self.total + amount > DAILY_LIMIT:
            return False
        self.total += amount
        return True


@workflow.defn
class Payment:
    @workflow.run
    async def run(self, to: str, amount: int) -> str:
        return await execute(pay, to, amount)


@workflow.defn
class Payout:
    @workflow.run
    async def run(self, day: str, to: str, amount: int) -> str:
        is_reserved = await execute(reserve, day, amount)
        return await execute(pay, to, amount) if is_reserved else "the day's limit is reached"


@workflow.defn
class MoveIn:
    @workflow.run
    async def run(self) -> str:
        await execute(pay, "agency", 50)
        await execute(look, "references")
        return await execute(pay, "owner", 900)


class NeedsApproval:
    def __init__(self) -> None:
        self.is_approved = False

    @workflow.signal
    def approve(self) -> None:
        self.is_approved = True

    async def approval(self) -> None:
        await workflow.wait_condition(lambda: self.is_approved, timeout=APPROVAL_TIMEOUT)


@workflow.defn
class Deposit(NeedsApproval):
    @workflow.run
    async def run(self, amount: int) -> str:
        cleaning = 80
        await execute(pay, "cleaner", cleaning)
        await execute(note, "inspected")
        await self.approval()
        return await execute(pay, "tenant", amount - cleaning)


@workflow.defn
class Repair(NeedsApproval):
    @workflow.run
    async def run(self) -> str:
        await execute(note, "booked")
        try:
            await self.approval()
            return await execute(pay, "plumber", 200)
        except Exception, asyncio.CancelledError:
            await execute(note, "released")
            raise


def unpaid(payees, outcomes: list) -> list[str]:
    return [to for to, outcome in zip(payees, outcomes, strict=True) if not isinstance(outcome, str)]


@workflow.defn
class Split:
    @workflow.run
    async def run(self) -> list[str]:
        shares = {"a": 1, "b": 2, "c": 3}
        payments = (execute(pay, *share) for share in shares.items())
        outcomes = await asyncio.gather(*payments, return_exceptions=True)
        await execute(look, "statement")
        return unpaid(shares, outcomes)


@workflow.defn
class Batch:
    @workflow.run
    async def run(self, day: str, owners: list[str]) -> list[str]:
        children = (
            workflow.execute_child_workflow(Payment.run, args=[owner, 100], id=f"{day}-{owner}")
            for owner in owners
        )
        return unpaid(owners, await asyncio.gather(*children, return_exceptions=True))


ACTIVITIES = [pay, note, look, reserve]
FLOWS = {
    "payment": Payment,
    "payout": Payout,
    "move_in": MoveIn,
    "deposit": Deposit,
    "repair": Repair,
    "split": Split,
    "batch": Batch,
}
