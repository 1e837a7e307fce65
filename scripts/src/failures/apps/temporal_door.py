# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The door of the property manager on Temporal. Its process is the worker too, and the server outlasts it."""

import asyncio
import importlib
import os
from datetime import UTC, datetime

import temporalio.client as api
from temporal_manager import ACTIVITIES, FLOWS, Account, Day, Payment, Tenant
from temporalio import common
from temporalio.api.enums.v1 import EventType, WorkflowTaskFailedCause as Cause
from temporalio.worker import Worker

QUEUE = os.environ["TRIAL"]
# A workflow task that fails for one of these causes, or for being slow on a busy machine, succeeds at its next attempt.
PASSING_CAUSES = (
    Cause.WORKFLOW_TASK_FAILED_CAUSE_UNHANDLED_COMMAND,
    Cause.WORKFLOW_TASK_FAILED_CAUSE_RESET_WORKFLOW,
)
SLOW_TASK, TOO_LARGE = "TMPRL1101", "TMPRL1103"
client: api.Client
workers: list[asyncio.Task] = []


async def launch(**options: object) -> None:
    global client  # noqa: PLW0603 - A client can only be made on the running loop.
    plugins = []
    if "MODEL_URL" in os.environ:
        assistant = importlib.import_module("temporal_chat")
        FLOWS["chat"], plugins = assistant.Chat, [assistant.PydanticAIPlugin()]
    client = await api.Client.connect(os.environ["TEMPORAL_ADDRESS"], plugins=plugins)
    serve(QUEUE, workflows=[Tenant, Day, *FLOWS.values()], **options)


def serve(queue: str, **options: object) -> None:
    worker = Worker(client, task_queue=queue, activities=ACTIVITIES, **options)
    workers.append(asyncio.create_task(worker.run()))


async def start(flow: str, key: str, *arguments: object, **options: object) -> None:
    await client.start_workflow(FLOWS[flow].run, args=arguments, id=key, task_queue=QUEUE, **options)


async def status(key: str) -> dict:
    handle = client.get_workflow_handle(key)
    description = await handle.describe()
    state = description.status
    if state is api.WorkflowExecutionStatus.CANCELED:
        return {"state": "cancelled"}
    if state is not api.WorkflowExecutionStatus.RUNNING:
        return {"state": "done", "result": await handle.result()}  # It raises the workflow's failure.
    for pending in description.raw_description.pending_activities:
        if (
            TOO_LARGE in pending.last_failure.message
        ):  # The activity is retried without end, and shown as failing.
            return {"state": "held", "reason": pending.last_failure.message}
    events = (await handle.fetch_history()).events
    for event in reversed(events):
        if event.event_type == EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED:
            break
        task = event.workflow_task_failed_event_attributes
        if task.cause and task.cause not in PASSING_CAUSES and SLOW_TASK not in task.failure.message:
            return {"state": "held", "reason": task.failure.message[:300]}
    # The only timer of these flows is the deadline of an approval.
    return {"state": "waiting" if events[-1].event_type == EventType.EVENT_TYPE_TIMER_STARTED else "working"}


async def approve(key: str) -> None:
    await client.get_workflow_handle(key).signal("approve")


async def cancel(key: str) -> None:
    await client.get_workflow_handle(key).cancel()


async def open_account(tenant: str, amount: int) -> None:
    await client.start_workflow(
        Tenant.run,
        args=[tenant, Account(amount)],
        id=f"{QUEUE}-{tenant}",
        task_queue=QUEUE,
        id_conflict_policy=common.WorkflowIDConflictPolicy.USE_EXISTING,
    )


async def refund(tenant: str, amount: int) -> str:
    return await client.get_workflow_handle(f"{QUEUE}-{tenant}").execute_update(Tenant.refund, amount)


async def schedule_rent(times_s: list[int]) -> None:
    first, second = (datetime.fromtimestamp(time_s, UTC) for time_s in times_s)
    monthly = api.ScheduleSpec(
        cron_expressions=[f"{first.minute},{second.minute} {first.hour} {first.day} * *"]
    )
    name = f"{QUEUE}-rent"
    action = api.ScheduleActionStartWorkflow(Payment.run, args=["rent", 900], id=name, task_queue=QUEUE)
    await client.create_schedule(name, api.Schedule(action, monthly))


async def retry_batch(key: str, day: str, owners: list[str]) -> str:
    await start("batch", again := f"{key}-again", day, owners)
    return again
