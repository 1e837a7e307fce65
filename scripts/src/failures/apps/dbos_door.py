# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The door of the property manager on DBOS, which keeps its state in SQLite."""

import importlib
import itertools
import os
from datetime import UTC, datetime

from dbos import DBOS, SetWorkflowID
from dbos_manager import FLOWS, Tenant, one_at_a_time, rent

STATES = {
    "SUCCESS": "done",
    "ERROR": "failed",
    "CANCELLED": "cancelled",
    "MAX_RECOVERY_ATTEMPTS_EXCEEDED": "held",
}
# The version is fixed, as the guide on patching asks. By default, a release would not recover the work of an earlier one.
DBOS(config={"name": "manager", "application_version": "1"})
if "MODEL_URL" in os.environ:
    FLOWS["chat"] = importlib.import_module("dbos_chat").chat


async def launch() -> None:
    DBOS.launch()
    await DBOS.register_queue_async("objects", partition_concurrency=1)


async def start(flow: str, key: str, *arguments: object) -> None:
    with SetWorkflowID(key):
        await DBOS.start_workflow_async(FLOWS[flow], *arguments)


async def status(key: str) -> dict:
    workflow = await DBOS.get_workflow_status_async(key)
    if state := STATES.get(workflow.status):
        return {"state": state, "result": workflow.output, "reason": workflow.error and repr(workflow.error)}
    # A `recv` records its deadline as a sleep when it begins, and itself when it has a message.
    steps = {step["function_name"] for step in await DBOS.list_workflow_steps_async(key)}
    return {"state": "waiting" if "DBOS.sleep" in steps and "DBOS.recv" not in steps else "working"}


async def retry(key: str) -> None:
    """Rewind the workflow to its first step that has not succeeded."""
    done = {step["function_id"] for step in await DBOS.list_workflow_steps_async(key) if not step["error"]}
    await DBOS.rewind_workflow_async(key, start_step=next(n for n in itertools.count(1) if n not in done))


async def approve(key: str) -> None:
    await DBOS.send_async(key, True, "approval")


async def cancel(key: str) -> None:
    await DBOS.cancel_workflow_async(key)


async def open_account(tenant: str, amount: int) -> None:
    await one_at_a_time(tenant, Tenant.ref(tenant).open, amount)


async def refund(tenant: str, amount: int) -> str:
    return await one_at_a_time(tenant, Tenant.ref(tenant).refund, amount)


async def schedule_rent(times_s: list[int]) -> None:
    first, second = (datetime.fromtimestamp(time_s, UTC) for time_s in times_s)
    monthly = f"{first.minute},{second.minute} {first.hour} {first.day} * *"
    await DBOS.create_schedule_async(schedule_name="rent", workflow_fn=rent, schedule=monthly)


async def retry_batch(key: str, day: str, owners: list[str]) -> str:
    await start("batch", again := f"{key}-again", day, owners)
    return again
