# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The door and the further workflows of the extra scenarios on DBOS."""

import os

import dbos_door
import peer_bank
from dbos import DBOS, SetEnqueueOptions, SetWorkflowID
from dbos_door import approve, retry, start, status
from dbos_manager import FLOWS, pay, payment

__all__ = ["approve", "enqueue", "launch", "read_again", "retry", "start", "status"]


@DBOS.step()
async def read_statement() -> dict:
    return await peer_bank.post("/look", None, to="statement", key=str(os.getpid()))


@DBOS.workflow()
async def settle() -> str:
    await pay("agency", 50)
    statement = await read_statement()
    due = statement["due"]
    if due <= 0:
        raise ValueError(f"the statement asks for {due}")
    return await pay("owner", due)


FLOWS["settle"] = settle


async def launch() -> None:
    await dbos_door.launch()
    await DBOS.register_queue_async("payments", global_concurrency=1)


async def enqueue(key: str, to: str, amount: int, is_urgent: bool) -> None:
    with SetWorkflowID(key), SetEnqueueOptions(priority=1 if is_urgent else 2):
        await DBOS.enqueue_workflow_async("payments", payment, to, amount)


async def read_again(key: str) -> None:
    steps = await DBOS.list_workflow_steps_async(key)
    (read,) = (step["function_id"] for step in steps if step["function_name"] == "read_statement")
    await DBOS.rewind_workflow_async(key, start_step=read)
