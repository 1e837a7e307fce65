# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The property manager's steps and workflows on DBOS."""

import asyncio
from dataclasses import dataclass
from datetime import datetime

import peer_bank
from dbos import DBOS, DurableObject, SetEnqueueOptions, SetWorkflowID

DAILY_LIMIT = 1000
APPROVAL_TIMEOUT_S = 7 * 24 * 3600


def idempotency_key() -> str:
    """Return a key that all attempts of the current step share."""
    return f"{DBOS.workflow_id}-{DBOS.step_id}"


@DBOS.step()
async def pay(to: str, amount: int) -> str:
    await peer_bank.post("/pay", to=to, amount=amount, key=idempotency_key())
    return f"paid {amount} to {to}"


@DBOS.step()
async def note(to: str) -> None:
    await peer_bank.post("/note", to=to, key=idempotency_key())


@DBOS.step(retries_allowed=True)
async def look(to: str) -> None:
    await peer_bank.post("/look", to=to)


async def approval() -> bool:
    return bool(await DBOS.recv_async("approval", APPROVAL_TIMEOUT_S))


async def one_at_a_time(partition: str, method, amount: int):
    """Run a durable object's method behind all others of the partition, since DBOS does not serialise them itself."""
    with SetEnqueueOptions(queue_partition_key=partition):
        handle = await DBOS.enqueue_workflow_async("objects", method, amount)
    return await handle.get_result()


@dataclass
class Account:
    balance: int = 0


@DBOS.durable_object("Tenant")
class Tenant(DurableObject):
    @DBOS.workflow()
    async def open(self, amount: int) -> None:
        await self.state.set_async("account", Account(amount))

    @DBOS.workflow()
    async def refund(self, amount: int) -> str:
        account = await self.state.get_async("account")
        if amount > account.balance:
            return "the account does not cover it"
        receipt = await pay(self.object_id, amount)
        account.balance -= amount
        await self.state.set_async("account", account)
        return receipt


@DBOS.durable_object("Day")
class Day(DurableObject):
    @DBOS.workflow()
    async def reserve(self, amount: int) -> bool:
        total = amount + await self.state.get_async("total", 0)
        if total > DAILY_LIMIT:
            return False
        await self.state.set_async("total", total)
        return True


@DBOS.workflow()
async def payment(to: str, amount: int) -> str:
    return await pay(to, amount)


@DBOS.workflow()
async def payout(day: str, to: str, amount: int) -> str:
    is_reserved = await one_at_a_time(day, Day.ref(day).reserve, amount)
    return await pay(to, amount) if is_reserved else "the day's limit is reached"


@DBOS.workflow()
async def move_in() -> str:
    await pay("agency", 50)
    await look("references")
    return await pay("owner", 900)


@DBOS.workflow()
async def deposit(amount: int) -> str:
    cleaning = 80
    await pay("cleaner", cleaning)
    await note("inspected")
    return await pay("tenant", amount - cleaning) if await approval() else "not approved"


@DBOS.workflow()
async def repair() -> str:
    await note("booked")
    try:
        if not await approval():
            raise RuntimeError("the repair is not approved")
        return await pay("plumber", 200)
    except BaseException:
        await note("released")
        raise


@DBOS.workflow()
async def split() -> list[str]:
    shares = {"a": 1, "b": 2, "c": 3}
    outcomes = await asyncio.gather(*(pay(*share) for share in shares.items()), return_exceptions=True)
    await look("statement")
    return [to for to, outcome in zip(shares, outcomes, strict=True) if isinstance(outcome, Exception)]


@DBOS.workflow()
async def rent(_due: datetime, _context: None) -> str:
    return await pay("rent", 900)


@DBOS.workflow()
async def batch(day: str, owners: list[str]) -> list[str]:
    handles, declined = {}, []
    for owner in owners:
        with SetWorkflowID(f"{day}-{owner}"):
            handles[owner] = await DBOS.start_workflow_async(payment, owner, 100)
    for owner, handle in handles.items():
        try:
            await handle.get_result()
        except peer_bank.Declined:
            declined.append(owner)
    return declined


FLOWS = {
    "payment": payment,
    "payout": payout,
    "move_in": move_in,
    "deposit": deposit,
    "repair": repair,
    "split": split,
    "batch": batch,
}
